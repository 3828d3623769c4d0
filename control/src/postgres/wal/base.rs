//! Takes the base backups that [WAL archives](orca_model::postgres::wal) need.

use orca_cluster::postgres::wal::{ArchivedDatabase, may_await_restore};
use orca_model::backup::VolumeName;
use orca_model::postgres::wal::WalBase;
use orca_wire::message::backup::BackupStep;
use tokio::sync::mpsc;

use crate::backup::ProgressSender;
use crate::backup::create::create_base;
use crate::backup::listing::list;
use crate::core::Core;
use crate::operation::OperationFailure;

/// Backs up a database. Fails with the reason unless the backup is a base.
pub async fn take_base(core: &Core, database: &ArchivedDatabase) -> Result<(), String> {
    if may_await_restore(&core.raft.state(), database) {
        let listing = Box::pin(list(core)).await.map_err(|refused| refused.message)?;
        if listing.snapshots.iter().any(|snapshot| snapshot.volume == database.volume) {
            let service = &database.service;
            return Err(format!(
                "the repository has backups of earlier data with this name, which a base of the new database would \
                 displace; restore them with `orca backup restore {service}`, or keep the new database with `orca backup \
                 create {service}`"
            ));
        }
    }

    let previous_base = recorded_base(core, &database.volume);
    let (sender, mut steps) = mpsc::channel(1);
    let progress = ProgressSender::new(sender);

    let backup = async move { Box::pin(create_base(core, &database.service, &progress)).await };
    let messages = async {
        let mut failure = None;
        let mut notes = Vec::new();
        while let Some(step) = steps.recv().await {
            match step {
                Ok(BackupStep::Failed { reason, .. }) => failure = Some(reason),
                Ok(BackupStep::Note(text)) => notes.push(text),
                Ok(_) | Err(_) => {}
            }
        }
        (failure, notes)
    };

    let (result, (failure, mut notes)) = tokio::join!(backup, messages);
    match (result, failure) {
        _ if recorded_base(core, &database.volume).is_some_and(|base| Some(base) != previous_base) => Ok(()),
        (_, Some(reason)) => Err(reason),
        (Err(OperationFailure::Cancelled(refused) | OperationFailure::Failed(refused)), None) => Err(refused.message),
        // A node reports a failure of the backup mode in a note.
        (Ok(()), None) => {
            notes.push("the backup has no data directory of a PostgreSQL server that archives its WAL".to_owned());
            Err(notes.join("; "))
        }
    }
}

fn recorded_base(core: &Core, volume: &VolumeName) -> Option<WalBase> {
    core.raft.state().backups.volumes.get(volume)?.wal.as_ref()?.base
}
