//! Restores the volumes of a service.

use std::collections::BTreeSet;
use std::time::Duration;

use orca_cluster::backup::{Snapshot, Update, VolumeName};
use orca_cluster::command::Command;
use orca_cluster::id::{NodeId, ServiceName};
use orca_cluster::plan::backup::{self, Obstacle, Restore};
use orca_wire::message::backup::{Access, BackupStep, BackupTask};
use orca_wire::message::client::Refused;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use super::{PAUSE, Tell, access, ask, host, name_work, note, obstacle, say, turn};
use crate::api::{Core, failed, invalid, not_found};
use crate::auth::{Caller, Object, Verb};

/// Between two looks at whether a node is connected.
const CONNECTED_EVERY: Duration = Duration::from_millis(200);
/// How long services may take to stop for a restore, with all that they drain.
const STOP_MAX: Duration = Duration::from_secs(15 * 60);

/// Starts the services again that a restore has stopped, if the leader that restored was lost on the way.
pub async fn resume(core: &Core) {
    // The restore may be one of this server's own, from when it led before.
    let _turn = core.backups.lock().await;
    let state = core.raft.state();
    if state.backups.stopped.is_empty() {
        return;
    }
    name_work(core, "the end of a restore that was broken off".to_owned());
    let stopped = state.backups.stopped.iter();
    let homes: BTreeSet<NodeId> = stopped.filter_map(|name| state.services.get(name)?.home).collect();
    if let Ok(access) = access(core, &state) {
        for node in homes {
            // Right after a start, no node is connected. One that is away is told nothing, and the services start all the same.
            let connected = async {
                while !core.sessions.connected().contains(&node) {
                    sleep(CONNECTED_EVERY).await;
                }
            };
            let _ = timeout(PAUSE, connected).await;
            // A node that is just exchanging the volumes answers when it is done with that.
            if let Err(why) = ask(core, node, &access, BackupTask::Discard).await.end().await {
                warn!(why, "a backup that was not restored is on the disk until the next errand");
            }
        }
    }
    while !note(core, Update::Resume).await {
        sleep(PAUSE).await;
    }
}

/// Fails for names that are wrong, before anybody waits for a turn. A rollout may be over by then.
async fn check_restorable(core: &Core, service: &ServiceName, id: Option<&str>) -> Result<(), Refused> {
    if let Some(id) = id.filter(|id| !Snapshot::is_id(id)) {
        let hint = Some("`orca backup list` shows them; without `--snapshot` it is the newest");
        return Err(invalid(format!("`{id}` is not the beginning of a backup's ID"), hint));
    }
    let state = core.read().await?;
    match backup::restore(&state, service, None) {
        Ok(_) | Err(Obstacle::Busy(_)) => Ok(()),
        Err(other) => Err(obstacle(other)),
    }
}

/// Replaces a service's volumes by their newest backups, or one of them by this backup. Nothing is stopped before all that
/// is to be restored lies ready, and what was stopped starts again whatever happens.
pub async fn restore(
    core: &Core,
    caller: &Caller,
    service: &ServiceName,
    id: Option<String>,
    tell: &Tell,
) -> Result<(), Refused> {
    check_restorable(core, service, id.as_deref()).await?;
    let _turn = turn(core, &format!("the restore of {service}"), tell).await?;
    let state = core.read().await?;
    let access = access(core, &state)?;
    let whole = backup::restore(&state, service, None).map_err(obstacle)?;
    let only = match &id {
        Some(id) => Some(volume_of(core, whole.node, &access, id).await?),
        None => None,
    };
    let plan = backup::restore(&state, service, only.as_ref()).map_err(obstacle)?;
    for stops in &plan.stops {
        core.authorise(caller, Verb::Operate, Object::Project(&stops.project))?;
    }

    let (mut staged, mut why) = (Vec::new(), None);
    let task = BackupTask::Stage { volumes: plan.volumes.clone(), snapshot: id, host: host(&state) };
    let mut asked = ask(core, plan.node, &access, task).await;
    while let Some(step) = asked.next().await {
        match step {
            BackupStep::Failed { volume: Some(volume), why: because } => why = Some(format!("{volume}: {because}")),
            BackupStep::Staged(snapshot) => {
                staged.push(snapshot.clone());
                say(tell, BackupStep::Staged(snapshot)).await;
            }
            step => say(tell, step).await,
        }
    }
    if let Some(why) = asked.end().await.err().or(why) {
        let hint = "nothing was changed; `orca backup list` shows other backups";
        return Err(Refused { hint: Some(hint.to_owned()), ..failed(why) });
    }

    // The services may have changed while the backup was read.
    let changed = core.read().await;
    let changed = changed.and_then(|state| backup::restore(&state, service, only.as_ref()).map_err(obstacle));
    let plan = match changed {
        Ok(plan) => plan,
        Err(refused) => {
            if let Err(why) = ask(core, plan.node, &access, BackupTask::Discard).await.end().await {
                warn!(why, "a backup that was not restored is on the disk until the next errand");
            }
            return Err(refused);
        }
    };
    let replaced = replace(core, caller, &plan, &access, tell).await;
    let mut down = Vec::new();
    for stopped in &plan.stops {
        say(tell, BackupStep::Note(format!("starting {stopped}"))).await;
        if let Err(refused) = core.propose(caller, Command::Start { service: stopped.clone() }).await {
            down.push(format!("{stopped} could not be started again ({refused}): orca start {stopped}"));
        }
    }
    note(core, Update::Stopping(BTreeSet::new())).await;
    // Whatever else there is to say, nobody may overlook a service that is down.
    let with_down = |refused: Refused| {
        let texts: Vec<&str> = [&refused.message].into_iter().chain(&down).map(String::as_str).collect();
        Refused { message: texts.join("; "), ..refused }
    };
    replaced.map_err(|why| with_down(failed(format!("{service} was not restored: {why}"))))?;
    let update = Update::Restored { service: service.clone(), snapshots: staged.clone() };
    core.propose(caller, Command::Backup(Box::new(update))).await.map_err(with_down)?;
    for snapshot in staged {
        info!(volume = %snapshot.volume, snapshot = snapshot.short_id(), by = caller.name, "a backup was restored");
        say(tell, BackupStep::Restored(snapshot)).await;
    }
    if down.is_empty() { Ok(()) } else { Err(failed(down.join("; "))) }
}

/// Stops whoever has the volumes, and puts what was staged in their place.
async fn replace(core: &Core, caller: &Caller, plan: &Restore, access: &Access, tell: &Tell) -> Result<(), String> {
    let freed = free(core, caller, plan, tell).await;
    let task = match &freed {
        Ok(()) => BackupTask::Swap { volumes: plan.volumes.clone() },
        Err(_) => BackupTask::Discard,
    };
    let done = ask(core, plan.node, access, task).await.end().await;
    freed.and(done)
}

/// Stops whoever has the volumes, and waits until they are free.
async fn free(core: &Core, caller: &Caller, plan: &Restore, tell: &Tell) -> Result<(), String> {
    // If this leader is lost before it starts them again, the next one does.
    if !note(core, Update::Stopping(plan.stops.iter().cloned().collect())).await {
        return Err("the state could not be written, so no service was stopped".to_owned());
    }
    for stops in &plan.stops {
        say(tell, BackupStep::Note(format!("stopping {stops}"))).await;
        core.propose(caller, Command::Stop { service: stops.clone() }).await.map_err(|refused| refused.message)?;
    }
    let mut states = core.raft.watch();
    let free = async {
        tokio::select! {
            free = states.wait_for(|state| backup::is_free(state, &plan.volumes)) => free.is_ok(),
            // The next leader starts the services. Volumes that were exchanged after that would undo its own restores.
            () = core.given_up() => false,
        }
    };
    match timeout(STOP_MAX, free).await {
        Ok(true) => Ok(()),
        Ok(false) => Err("this server does not lead any more".to_owned()),
        Err(_) => Err(format!("a container still has a volume after {} minutes", STOP_MAX.as_secs() / 60)),
    }
}

/// Whose backup has an ID that begins like this.
async fn volume_of(core: &Core, node: NodeId, access: &Access, id: &str) -> Result<VolumeName, Refused> {
    let mut found = BTreeSet::new();
    let mut asked = ask(core, node, access, BackupTask::List).await;
    while let Some(step) = asked.next().await {
        if let BackupStep::Listed(snapshots) = step {
            found.extend(snapshots.into_iter().filter(|snapshot| snapshot.id.starts_with(id)).map(|one| one.volume));
        }
    }
    asked.end().await.map_err(failed)?;
    let hint = Some("`orca backup list` shows all backups");
    match found.pop_first() {
        None => Err(not_found(format!("there is no backup {id}"), hint)),
        Some(_) if !found.is_empty() => Err(invalid(format!("more than one backup begins with {id}"), hint)),
        Some(volume) => Ok(volume),
    }
}
