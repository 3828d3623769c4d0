//! Exports the keys that restore the cluster without any of its machines. An administrator can already obtain the root
//! key by joining a server, so this grants no new access. The keys are returned only after the event is recorded.

use orca_model::backup::BackupUpdate;
use orca_model::command::{Announcement, Command};
use orca_model::event::EventKind;
use orca_model::secret::OpaqueBytes;
use orca_wire::message::client::Response;
use orca_wire::message::recovery::{KeyText, RECOVERY_FILE_VERSION, RecoveryFile};

use crate::auth::{Action, Caller, Object};
use crate::backup::create::access_for_writing;
use crate::core::{ApiResult, Core};
use crate::refusal::conflict;

pub async fn export(core: &Core, caller: &Caller) -> ApiResult {
    core.authorize(caller, Action::MANAGE_BACKUP_KEY, Object::Cluster)?;
    let access = access_for_writing(core).await?;
    let state = core.raft.state();

    let is_bucket = !access.repository.is_directory();
    let file = RecoveryFile {
        version: RECOVERY_FILE_VERSION,
        cluster: state.cluster.as_ref().map(|cluster| cluster.name.to_string()).unwrap_or_default(),
        cluster_id: Some(core.identity.cluster),
        incarnations: state.recovery.incarnations.clone(),
        repository: access.repository.clone(),
        region: is_bucket.then(|| access.region.clone()),
        access_key: is_bucket.then(|| key_text(&access.access_key)),
        secret_key: is_bucket.then(|| key_text(&access.secret_key)),
        repository_key: key_text(&access.password),
        root_key: Some(core.vault.export_root().as_str().to_owned().into()),
        unseal_key: None,
    };

    let text = "recovery file exported, with the keys of the backups and of the secrets".to_owned();
    let announcement = Announcement { kind: EventKind::BackupKeyUsed, service: None, replica: None, text };
    core.propose(caller, Command::Announce(vec![announcement])).await?;

    Ok(Response::RecoveryFile(Box::new(file)))
}

pub async fn record_export(core: &Core, caller: &Caller) -> ApiResult {
    core.authorize(caller, Action::MANAGE_BACKUP_KEY, Object::Cluster)?;
    let Some(version) = core.read().await?.backups.key.as_ref().map(|key| key.version) else {
        return Err(conflict("the backups have no key yet".to_owned(), "orca backup key --recovery-file FILE"));
    };
    Ok(core.propose(caller, Command::Backup(Box::new(BackupUpdate::KeyExported(version)))).await?.response())
}

fn key_text(key: &OpaqueBytes) -> KeyText {
    String::from_utf8_lossy(&key.0).into_owned().into()
}
