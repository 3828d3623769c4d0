//! Runs blocking work in synchronous code that an async task calls, such as a destructor.

use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::task::block_in_place;

/// Runs `work` on this thread, after handing the thread's other tasks to another one if the runtime allows that. A write
/// with fsync can take seconds on a busy disk, and must not delay the node's heartbeats.
pub fn run_in_place<T>(work: impl FnOnce() -> T) -> T {
    let is_multi_threaded =
        Handle::try_current().is_ok_and(|runtime| runtime.runtime_flavor() == RuntimeFlavor::MultiThread);

    if is_multi_threaded { block_in_place(work) } else { work() }
}
