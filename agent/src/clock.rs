//! The agent's clocks: monotonic time for the reconciler, and wall-clock time for timestamps shown to users.

use orca_model::time::Timestamp;
pub use orca_wire::clock::{monotonic_now, wall_now as now};

/// Waits until a monotonic time, or forever if `None`.
pub async fn sleep_until_deadline(time: Option<Timestamp>) {
    match time {
        Some(time) => tokio::time::sleep(time.since(monotonic_now())).await,
        None => std::future::pending().await,
    }
}
