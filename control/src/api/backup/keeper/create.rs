//! Creates backups and applies the retention policy.

use std::collections::BTreeSet;

use orca_cluster::backup::Update;
use orca_cluster::id::ServiceName;
use orca_cluster::plan::backup::{self, Batch, Before};
use orca_wire::message::backup::{BackupStep, BackupTask};
use orca_wire::message::client::Refused;
use tracing::warn;

use super::{
    Tell, UNSAID, access, ask, batches, check, host, name_work, note, remember, say, set_password, settings, state,
    turn,
};
use crate::api::Core;

/// Backs up all volumes, or those of one service.
pub async fn create(core: &Core, only: Option<&ServiceName>, tell: &Tell) -> Result<(), Refused> {
    check(core, only).await?;
    let _turn = turn(core, "the backup of all volumes", tell).await?;
    let state = core.read().await?;
    let settings = settings(&state)?.clone();
    if state.backups.key.is_none() {
        set_password(core, None).await?;
    }
    let access = access(core, &core.raft.state())?;
    let host = host(&state);
    let mut nodes = BTreeSet::new();
    let mut batches = batches(core, only).await?;
    // Who names a service wants what it has now.
    let lost = if only.is_none() { backup::leave_out_lost(&state, &mut batches) } else { Vec::new() };
    for (service, volume) in lost {
        let why = format!(
            "the cluster was made anew from its saved state, and this volume is not restored yet: `orca backup restore \
             {service}`; to keep what is in it now: `orca backup create {service}`"
        );
        note(core, Update::Failed { volume: volume.clone(), why: why.clone() }).await;
        say(tell, BackupStep::Failed { volume: Some(volume), why }).await;
    }
    for batch in batches {
        let node = batch.node;
        let mut left = batch.volumes.clone();
        name_work(core, doing(&batch));
        let done = match begin(batch, &host, &settings.exclude) {
            Err(why) => Err(why),
            Ok(task) => {
                let mut asked = ask(core, node, &access, task).await;
                while let Some(step) = asked.next().await {
                    match &step {
                        BackupStep::Made(snapshot) => {
                            left.remove(&snapshot.volume);
                            if nodes.insert(node) {
                                remember(core, node, &access).await;
                            }
                            note(core, Update::Made(snapshot.clone())).await;
                        }
                        BackupStep::Failed { volume: Some(volume), why } => {
                            left.remove(volume);
                            note(core, Update::Failed { volume: volume.clone(), why: why.clone() }).await;
                        }
                        _ => {}
                    }
                    say(tell, step).await;
                }
                asked.end().await
            }
        };
        let why = done.err().unwrap_or_else(|| UNSAID.to_owned());
        for volume in left {
            note(core, Update::Failed { volume: volume.clone(), why: why.clone() }).await;
            say(tell, BackupStep::Failed { volume: Some(volume), why: why.clone() }).await;
        }
    }
    // After the volumes, so that it knows of their backups.
    if only.is_none() {
        let has_state = state::create(core, &access, tell).await;
        if !has_state.is_empty() {
            say(tell, BackupStep::Note(state::keys(core))).await;
        }
        nodes.extend(has_state);
    }
    if !settings.keep.is_all() {
        // One repository, or one for each node.
        let nodes = nodes.into_iter().take(if settings.repository.is_directory() { usize::MAX } else { 1 });
        for node in nodes {
            let task = BackupTask::Forget { keep: settings.keep, host: host.clone() };
            if let Err(why) = ask(core, node, &access, task).await.end().await {
                warn!(why, "old backups could not be deleted");
                say(tell, BackupStep::Note(format!("old backups could not be deleted: {why}"))).await;
            }
        }
    }
    Ok(())
}

/// In words, for those who wait.
fn doing(batch: &Batch) -> String {
    match &batch.before {
        Before::Run { command, .. } => {
            let program = command.first().map(String::as_str).unwrap_or_default();
            format!("the backup of {}, which runs `{program}` before", batch.service)
        }
        Before::Nothing | Before::Nobody => format!("the backup of {}", batch.service),
    }
}

fn begin(batch: Batch, host: &str, exclude: &[String]) -> Result<BackupTask, String> {
    let Batch { service, volumes, copied, before, .. } = batch;
    let before = match before {
        Before::Nothing => None,
        Before::Run { replica, command } => Some((replica, command)),
        Before::Nobody => {
            return Err(format!(
                "no replica of {service} runs that could run its command before the backup; see `orca why {service}`"
            ));
        }
    };
    Ok(BackupTask::Create { volumes, host: host.to_owned(), copied, before, exclude: exclude.to_vec() })
}
