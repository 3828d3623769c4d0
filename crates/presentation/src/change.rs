//! The actions that `orca tui` and `orca web` offer on a service.

use orca_model::id::Revision;

/// An operation on a service or job.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Change {
    Restart,
    Redeploy,
    Stop,
    Start,
    Scale(u32),
    /// Promotes the canary. `shown` is the service's revision in the prompt, and the cluster refuses any other.
    Promote {
        shown: Option<Revision>,
    },
    /// Returns to the revision `to`, or else to the one that the cluster selects.
    Rollback {
        to: Option<Revision>,
        shown: Option<Revision>,
    },
    /// Removes the service and keeps its volumes.
    Remove,
    /// Starts a run of a job.
    Run,
    /// Stops the run of the job that has this number.
    StopAttempt(u64),
}
