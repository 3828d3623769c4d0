//! The link between the process, which learns that the machine is shutting down, and the event loop, which stops the replicas.

use tokio_util::sync::CancellationToken;

#[derive(Debug, Clone, Default)]
pub struct MachineShutdown {
    pub requested: CancellationToken,
    /// No replica runs any more.
    pub completed: CancellationToken,
}
