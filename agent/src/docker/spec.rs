//! Reads the specification of a container, for the operations on containers, images and storage.

use std::path::Path;
use std::time::Duration;

use bollard::models::{Mount, MountType};
use orca_model::desired::{Container, DesiredReplica, Workload};
use orca_model::report::replica::Cause;

/// The limit on processes and threads per container. It stops a fork bomb and is far above the needs of normal
/// services.
pub const PIDS_MAX: i64 = 4096;
/// The mount of a PostgreSQL server's WAL spool, which belongs to Orca and is not data of the service.
pub const SPOOL_IN_CONTAINER: &str = "/run/orca-wal/spool";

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

/// The engine accepts only whole seconds, so a grace period is rounded up.
pub fn grace_seconds(grace: Duration) -> i32 {
    i32::try_from(grace.as_secs() + u64::from(grace.subsec_nanos() > 0)).unwrap_or(i32::MAX)
}

pub fn bind_mount(source: &Path, target: &str, read_only: bool) -> Mount {
    Mount {
        target: Some(target.to_owned()),
        source: Some(source.to_string_lossy().into_owned()),
        typ: Some(MountType::BIND),
        read_only: Some(read_only),
        ..Default::default()
    }
}
