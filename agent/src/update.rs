//! The node's side of `orca update`: verifies a release, and passes it to the [`guard`] for installation.
//!
//! A systemd unit of its own runs the guard, because the server process is replaced during an update and its successor
//! may not work. The two communicate through the [`store`]. No file is written unless this process is the main process
//! of the Orca unit.

pub mod guard;
mod stage;
mod store;
mod unit;

use std::sync::OnceLock;

use orca_model::release;
use orca_model::release::installation::{InstallPhase, NodeUpdate};
use orca_model::version::ClusterVersion;
use orca_wire::Stream;
use orca_wire::message::update::{UpdateOperation, UpdateResponse, UpdateRpc};
use orca_wire::stream::StreamError;

pub use self::store::UpdateError;
use self::store::{OWN_BINARY, Store, UpdateRecord, sha256};
use crate::clock::now;

const VERSION: &str = env!("CARGO_PKG_VERSION");

pub async fn serve(rpc: UpdateRpc, mut stream: Stream) -> Result<(), StreamError> {
    let response = match handle(rpc, &mut stream).await {
        Ok(status) => UpdateResponse::Status(Box::new(status)),
        Err(UpdateError::Locked) => UpdateResponse::Locked,
        Err(UpdateError::Failed(failed)) => UpdateResponse::Failed { reason: failed },
    };
    stream.respond(&response).await
}

/// Removes the guard and all files of an update. The installed binary is kept. The server must be stopped.
pub fn uninstall() -> Result<(), UpdateError> {
    unit::stop_guard()?;
    unit::remove_guard()?;
    Store::system().delete()
}

/// The cluster version that this node reports. While it can roll back, that is the version of its previous binary, so
/// that the leader does not raise the cluster beyond it.
pub fn reported_cluster_version() -> ClusterVersion {
    // An unreadable record is reported by the next `orca update`.
    supported_version(Store::system().record().ok().flatten().as_ref())
}

fn supported_version(record: Option<&UpdateRecord>) -> ClusterVersion {
    record
        .filter(|record| limits_cluster_version(record))
        .map_or(ClusterVersion::NEWEST, |record| record.previous_cluster_version)
}

/// Whether the node may still return to the previous binary of this record.
fn limits_cluster_version(record: &UpdateRecord) -> bool {
    let phase = record.installation.phase;
    // If the versions differ, another version was installed manually, and the record does not apply to it.
    record.installation.version == VERSION && (phase.is_reversible() || phase == InstallPhase::RollingBack)
}

async fn handle(rpc: UpdateRpc, stream: &mut Stream) -> Result<NodeUpdate, UpdateError> {
    let UpdateRpc { lease_owner: owner, operation } = rpc;
    let mut upload = None;
    if let UpdateOperation::Stage { release_list: list, signature, archive_name: file } = &operation {
        run_blocking(move || Store::system().lock()?.renew(owner, now())).await?;
        let release = stage::verify(&stage::trusted_keys()?, list, signature, file, VERSION)?;
        let archive = stage::receive(&Store::system(), &release, stream).await?;
        upload = Some((release, archive));
    }

    run_blocking(move || {
        let store = Store::system();
        if matches!(operation, UpdateOperation::Acquire) {
            unit::own_unit()?;
            store.create()?;
            store.lock()?.acquire(owner, now())?;
        }

        let running_digest = running_binary_digest()?;
        let locked = store.lock()?;
        locked.renew(owner, now())?;

        let old_record = store.record()?;
        let new_record = match upload {
            Some((release, archive)) => Some(stage::unpack(old_record.as_ref(), &release, archive, &running_digest)?),
            None => transition(old_record.clone(), &operation, &running_digest)?,
        };

        match (&old_record, &new_record) {
            (Some(old_record), Some(new_record))
                if old_record.installation.phase == InstallPhase::Staged
                    && new_record.installation.phase == InstallPhase::Switching =>
            {
                // The guard starts before the phase is stored, so that the phase never lacks a guard. It waits for the
                // lock.
                unit::start_guard(&store, &new_record.previous_path())?;
            }
            (Some(old_record), None) => old_record.remove_binaries(),
            _ => {}
        }

        if new_record != old_record {
            locked.write(new_record.as_ref())?;
        }
        if matches!(operation, UpdateOperation::Release) {
            locked.release()?;
        }

        let installation = new_record.map(|record| record.installation);
        Ok(NodeUpdate {
            target: release::current_platform(),
            running: running_digest,
            installation,
            replication_error: None,
        })
    })
    .await
}

/// The record after an operation. An operation that does not apply to the phase changes nothing: it is a repetition,
/// or the guard was faster, and the caller sees the phase in the response.
fn transition(
    record: Option<UpdateRecord>,
    operation: &UpdateOperation,
    running_digest: &str,
) -> Result<Option<UpdateRecord>, UpdateError> {
    let Some(mut record) = record else { return Ok(None) };
    let phase = record.installation.phase;
    record.installation.phase = match (operation, phase) {
        (UpdateOperation::Install, InstallPhase::Staged) if record.previous_binary != running_digest => {
            return Err(UpdateError::Failed("its binary was replaced after the release was staged".to_owned()));
        }
        (UpdateOperation::Install, InstallPhase::Staged) => InstallPhase::Switching,
        (UpdateOperation::Confirm, InstallPhase::Trial) => InstallPhase::Confirmed,
        (UpdateOperation::RollBack, _) if phase.is_reversible() => InstallPhase::RollingBack,
        (UpdateOperation::Finish, InstallPhase::Confirmed) => InstallPhase::Finishing,
        // An operator has installed another binary since an interrupted update. A rollback would overwrite it.
        (UpdateOperation::Acquire, InstallPhase::Confirmed) if record.installation.binary != running_digest => {
            InstallPhase::Finishing
        }
        (UpdateOperation::Finish | UpdateOperation::Release, InstallPhase::Staged | InstallPhase::RolledBack) => {
            return Ok(None);
        }
        _ => phase,
    };
    Ok(Some(record))
}

/// The SHA-256 of this process's binary.
fn running_binary_digest() -> Result<String, UpdateError> {
    static DIGEST: OnceLock<String> = OnceLock::new();
    if let Some(digest) = DIGEST.get() {
        return Ok(digest.clone());
    }
    let digest = sha256(OWN_BINARY.as_ref())?;
    Ok(DIGEST.get_or_init(|| digest).clone())
}

async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, UpdateError> + Send + 'static,
) -> Result<T, UpdateError> {
    orca_task::spawn_blocking(work).await.map_err(|error| UpdateError::Failed(error.to_string()))?
}

#[cfg(test)]
mod tests {
    use orca_model::release::installation::Installation;

    use super::*;

    fn record(phase: InstallPhase) -> UpdateRecord {
        let version = VERSION.to_owned();
        let archive = "archive".to_owned();
        let binary = "new".to_owned();
        UpdateRecord {
            installation: Installation { version, archive, binary, phase, cause: None },
            unit: "orca".to_owned(),
            program: "/usr/local/bin/orca".into(),
            previous_binary: "old".to_owned(),
            previous_cluster_version: ClusterVersion::V1,
        }
    }

    #[test]
    fn a_node_reports_its_previous_cluster_version_while_it_can_roll_back() {
        for phase in [InstallPhase::Switching, InstallPhase::Trial, InstallPhase::Confirmed, InstallPhase::RollingBack]
        {
            assert_eq!(supported_version(Some(&record(phase))), ClusterVersion::V1, "{phase:?}");
        }
        assert_eq!(supported_version(Some(&record(InstallPhase::Finishing))), ClusterVersion::NEWEST);
        assert_eq!(supported_version(None), ClusterVersion::NEWEST);
    }

    #[test]
    fn a_late_operation_does_not_undo_a_rollback() {
        let rolling_back = Some(record(InstallPhase::RollingBack));
        for operation in [UpdateOperation::Install, UpdateOperation::Confirm, UpdateOperation::Finish] {
            assert_eq!(transition(rolling_back.clone(), &operation, "new").unwrap(), rolling_back);
        }
    }

    #[test]
    fn an_interrupted_update_is_kept_unless_the_binary_was_replaced() {
        let acquire = |running| transition(Some(record(InstallPhase::Confirmed)), &UpdateOperation::Acquire, running);
        assert_eq!(acquire("new").unwrap(), Some(record(InstallPhase::Confirmed)));
        assert_eq!(acquire("other").unwrap(), Some(record(InstallPhase::Finishing)));
    }
}
