//! Reads the specification of a container, for the operations on containers, images and storage.

use orca_model::desired::{Container, DesiredReplica, Workload};
use orca_model::report::replica::Cause;

/// The limit on processes and threads per container. It stops a fork bomb and is far above the needs of normal
/// services.
pub const PIDS_MAX: i64 = 4096;

/// The parts of a desired state that concern a container; a module has none.
pub fn container_spec(desired: &DesiredReplica) -> Result<&Container, Cause> {
    match &desired.workload {
        Workload::Container(container) => Ok(container),
        Workload::Module(module) => {
            Err(Cause::Refused { reason: format!("{} is a module, not a container", module.path) })
        }
    }
}

/// Converts a limit to the signed type of Docker's API.
pub fn saturating_i64(limit: u64) -> i64 {
    i64::try_from(limit).unwrap_or(i64::MAX)
}
