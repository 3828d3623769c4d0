//! Restores the volumes of a service.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use orca_cluster::plan::backup::restore::{self as planning, RESTORED_KEPT, Restore};
use orca_diagnose::status;
use orca_model::backup::set::{Selection, SnapshotQuery, Unavailable};
use orca_model::backup::{BackupUpdate, Snapshot, VolumeName, set};
use orca_model::command::Command;
use orca_model::command::volume::{NewCopy, VolumeUpdate};
use orca_model::event::EventKind;
use orca_model::id::{NodeId, ServiceName};
use orca_model::state::State;
use orca_model::status::ServiceState;
use orca_model::volume::{Location, RetainedReason};
use orca_wire::message::backup::{Access, BackupStep, BackupTask, Staging};
use orca_wire::message::client::Refused;
use tokio::time::{Instant, sleep, timeout};
use tracing::{info, warn};

use super::{
    PAUSE, ProgressSender, access, announce, ask, host, name_work, note, obstacle, say, snapshots_on, storable, turn,
};
use crate::api::{Core, failed, invalid, not_found};
use crate::auth::{Caller, Object, Verb};
use crate::clock::{now, steady};

/// The interval for polling whether a service is ready.
const READY_POLL: Duration = Duration::from_millis(200);
/// How long services may take to stop for a restore, including draining.
const STOP_MAX: Duration = Duration::from_secs(15 * 60);

/// Restarts the services that a restore stopped, if the leader was lost during that restore.
pub async fn resume(core: &Core) {
    // The restore may still be running on this server, from an earlier term as leader.
    let _turn = core.backups.lock().await;
    let state = core.raft.state();
    if state.backups.stopped.is_empty() {
        return;
    }
    name_work(core, "the cleanup of an interrupted restore".to_owned());
    let stopped = state.backups.stopped.iter();
    let homes: BTreeSet<NodeId> = stopped.filter_map(|name| state.data_node(name)).collect();
    if let Ok(access) = access(core, &state) {
        for node in homes {
            // A node that is swapping the volumes responds when it has finished. An unreachable node is not notified,
            // and the services start anyway.
            if let Err(why) = ask(core, node, &access, BackupTask::Discard).await.end().await {
                warn!(why, "staged restore data stays on disk until the next backup or restore");
            }
        }
    }
    while !note(core, BackupUpdate::Resume).await {
        sleep(PAUSE).await;
    }
}

/// Restored data that is ready to replace the volumes.
#[derive(Default)]
struct Staged {
    snapshots: Vec<Snapshot>,
    /// Empty if the volumes have no records: the node then keeps the data beside them.
    spares: BTreeMap<VolumeName, Location>,
}

/// Replaces a service's volumes by one set of backups: the newest, or the one that has the snapshot `id`. They are restored on
/// `node`, which defaults to their own. No service stops before the data is verified, and all start again in any case.
pub async fn restore(
    core: &Core,
    caller: &Caller,
    service: &ServiceName,
    id: Option<String>,
    node: Option<NodeId>,
    tell: &ProgressSender,
) -> Result<(), Refused> {
    if let Some(id) = id.as_ref().filter(|id| !Snapshot::is_id(id)) {
        let hint = Some("`orca backup list` lists the backups; without `--snapshot`, the newest is used");
        return Err(invalid(format!("`{id}` is not a valid backup ID prefix"), hint));
    }
    planning::plan(&*core.read().await?, service, node).map_err(obstacle)?;
    let turn = turn(core, &format!("the restore of {service}"), tell).await?;
    let state = core.read().await?;
    let access = access(core, &state)?;
    let mut plan = planning::plan(&state, service, node).map_err(obstacle)?;
    plan.stops(&state).map_err(obstacle)?;
    core.authorise(caller, Verb::Operate, Object::Project(&service.project))?;
    let (task, warnings) = choose(core, caller, &state, &access, &mut plan, id).await?;
    for warning in warnings {
        say(tell, BackupStep::Note(format!("warning: {warning}"))).await;
    }
    let staged = stage(core, &access, &plan, task, tell).await?;

    // The services may have changed while the backup was read.
    let stops = match core.read().await.and_then(|state| plan.stops(&state).map_err(obstacle)) {
        Ok(stops) => stops,
        Err(refused) => {
            discard(core, plan.node, &access).await;
            return Err(refused);
        }
    };
    let replaced = match free(core, caller, &plan, &stops, tell).await {
        Ok(()) => replace(core, caller, &state, &plan, &staged, &access).await,
        Err(why) => Err(why),
    };
    let mut down = Vec::new();
    for stopped in &stops {
        say(tell, BackupStep::Note(format!("starting {stopped}"))).await;
        if let Err(refused) = core.propose(caller, Command::Start { service: stopped.clone() }).await {
            down.push(format!("{stopped} could not be started again ({refused}): orca start {stopped}"));
        }
    }
    note(core, BackupUpdate::Stopping(BTreeSet::new())).await;
    if replaced.is_err() {
        discard(core, plan.node, &access).await;
    }
    // Every error must also mention any service that is down.
    let with_down = |refused: Refused| {
        let texts: Vec<&str> = [&refused.message].into_iter().chain(&down).map(String::as_str).collect();
        Refused { message: texts.join("; "), ..refused }
    };
    let kept = replaced.map_err(|why| with_down(failed(format!("{service} was not restored: {why}"))))?;
    let snapshots = staged.snapshots.iter().map(|snapshot| storable(core, snapshot)).collect();
    let update = BackupUpdate::Restored { service: service.clone(), snapshots };
    core.propose(caller, Command::Backup(Box::new(update))).await.map_err(with_down)?;
    for snapshot in staged.snapshots {
        info!(volume = %snapshot.volume, snapshot = snapshot.short_id(), by = caller.name, "backup restored");
        say(tell, BackupStep::Restored(snapshot)).await;
    }
    for text in kept {
        announce(core, EventKind::BackupRestored, Some(service), &text).await;
        say(tell, BackupStep::Note(text)).await;
    }
    if !down.is_empty() {
        return Err(failed(down.join("; ")));
    }
    drop(turn);
    for stopped in &stops {
        wait_until_ready(core, stopped).await?;
    }
    Ok(())
}

/// Selects the snapshots, and limits the plan to their volumes. Returns the task that stages them, and warnings.
async fn choose(
    core: &Core,
    caller: &Caller,
    state: &State,
    access: &Access,
    plan: &mut Restore,
    id: Option<String>,
) -> Result<(BackupTask, Vec<String>), Refused> {
    let cluster = host(state);
    let has_records = plan.volumes.iter().all(|volume| state.volumes.contains_key(volume));
    if !has_records && id.is_none() {
        return Ok((BackupTask::Stage { volumes: plan.volumes.clone(), snapshot: None, host: cluster }, Vec::new()));
    }
    let mut all = snapshots_on(core, plan.node, access).await.map_err(unchanged)?;
    all.retain(|one| state.is_own_backup(one) || (id.is_some() && caller.project.is_none()));
    let wanted =
        SnapshotQuery { volumes: &plan.volumes, required: &plan.required, id: id.as_deref(), cluster: &cluster };
    let Selection { snapshots, mut warnings } = set::select(&all, wanted).map_err(|error| {
        let hint = Some("`orca backup list` shows all backups");
        match &error {
            Unavailable::UnknownId(_) => not_found(error.to_string(), hint),
            Unavailable::AmbiguousId(_) | Unavailable::OtherVolume { .. } => invalid(error.to_string(), hint),
            Unavailable::NoBackup(volume) if plan.required.contains(volume) => unchanged(format!(
                "{error} in the repository of {}; to start with an empty volume: `orca volume rm {volume}`",
                state.node_name(plan.node)
            )),
            Unavailable::NoBackup(_) => unchanged(error.to_string()),
        }
    })?;
    if !has_records {
        let is_named = |one: &&Snapshot| id.as_ref().is_some_and(|id| one.id.starts_with(id));
        plan.volumes = snapshots.iter().filter(is_named).map(|one| one.volume.clone()).collect();
        return Ok((BackupTask::Stage { volumes: plan.volumes.clone(), snapshot: id, host: cluster }, Vec::new()));
    }
    plan.volumes = snapshots.iter().map(|one| one.volume.clone()).collect();
    if id.is_none() {
        warnings.extend(plan.newer_elsewhere(state, &all));
        warnings.extend(snapshots.iter().filter_map(|chosen| planning::recreated_volume_warning(chosen, &all)));
    }
    let copies = snapshots.into_iter().map(|Snapshot { id, volume, .. }| {
        let (location, in_place) = (state.volume_location(&volume), !plan.required.contains(&volume));
        let is_elsewhere = state.volumes.get(&volume).is_some_and(|record| record.node != plan.node);
        (volume, Staging { snapshot: id, location, in_place, is_elsewhere })
    });
    Ok((BackupTask::StageCopies { copies: copies.collect() }, warnings))
}

fn unchanged(why: String) -> Refused {
    Refused { hint: Some("nothing was changed; `orca backup list` shows other backups".to_owned()), ..failed(why) }
}

async fn stage(
    core: &Core,
    access: &Access,
    plan: &Restore,
    task: BackupTask,
    tell: &ProgressSender,
) -> Result<Staged, Refused> {
    let (mut staged, mut why) = (Staged::default(), None);
    let mut asked = ask(core, plan.node, access, task).await;
    while let Some(step) = asked.next().await {
        match step {
            BackupStep::Failed { volume: Some(volume), why: because } => why = Some(format!("{volume}: {because}")),
            BackupStep::Spare { volume, location } => _ = staged.spares.insert(volume, location),
            BackupStep::Staged(snapshot) => {
                staged.snapshots.push(snapshot.clone());
                say(tell, BackupStep::Staged(snapshot)).await;
            }
            step => say(tell, step).await,
        }
    }
    let Some(why) = asked.end().await.err().or(why) else { return Ok(staged) };
    discard(core, plan.node, access).await;
    Err(unchanged(why))
}

async fn discard(core: &Core, node: NodeId, access: &Access) {
    if let Err(why) = ask(core, node, access, BackupTask::Discard).await.end().await {
        warn!(why, "staged restore data stays on disk until the next backup or restore");
    }
}

/// Makes the staged data current. `state` is the one that it was staged for. Returns a notice for each retained copy.
async fn replace(
    core: &Core,
    caller: &Caller,
    state: &State,
    plan: &Restore,
    staged: &Staged,
    access: &Access,
) -> Result<Vec<String>, String> {
    let node = plan.node;
    if staged.spares.is_empty() {
        let swapped = ask(core, node, access, BackupTask::Swap { volumes: plan.volumes.clone() }).await.end().await;
        return swapped.map(|()| Vec::new());
    }
    let expires = now() + RESTORED_KEPT;
    let (mut in_place, mut on_host) = (BTreeMap::<VolumeName, NewCopy>::new(), BTreeMap::<VolumeName, NewCopy>::new());
    let (mut fresh, mut copies, mut kept) = (BTreeMap::new(), Vec::new(), Vec::new());
    for (volume, spare) in &staged.spares {
        let record = state.volumes.get(volume).ok_or_else(|| format!("{volume} has no record"))?;
        let generation = record.generation;
        if plan.required.contains(volume) {
            fresh.insert(volume.clone(), NewCopy { generation, location: spare.clone(), previous: None });
            copies.push((spare.clone(), None));
        } else {
            let copy = NewCopy { generation, location: record.location.clone(), previous: Some(spare.clone()) };
            copies.push((spare.clone(), Some(record.location.clone())));
            // Orca never deletes a host directory, so it announces no expiry for one.
            let (switched, until) = match spare {
                Location::Docker(_) => (&mut in_place, format!("{}; `orca volume ls` lists it", expires.to_minute())),
                Location::Host(_) => (&mut on_host, "you delete it".to_owned()),
            };
            switched.insert(volume.clone(), copy);
            kept.push(format!("the replaced data of {volume} is kept in the {spare} until {until}"));
        }
    }
    // The replaced data is recorded before it moves, and a new copy after it is permanent, so a crash loses neither.
    switch(core, caller, node, in_place, RetainedReason::Restored, Some(expires)).await?;
    switch(core, caller, node, on_host, RetainedReason::Restored, None).await?;
    ask(core, node, access, BackupTask::Commit { copies }).await.end().await?;
    switch(core, caller, node, fresh, RetainedReason::Superseded, None).await?;
    Ok(kept)
}

async fn switch(
    core: &Core,
    caller: &Caller,
    node: NodeId,
    copies: BTreeMap<VolumeName, NewCopy>,
    reason: RetainedReason,
    expires: Option<orca_model::time::Timestamp>,
) -> Result<(), String> {
    if copies.is_empty() {
        return Ok(());
    }
    let update = VolumeUpdate::Switch { node, copies, reason, expires };
    core.propose(caller, Command::Volume(update)).await.map(drop).map_err(|refused| refused.message)
}

/// Stops the services, and waits until the volumes are free.
async fn free(
    core: &Core,
    caller: &Caller,
    plan: &Restore,
    stops: &[ServiceName],
    tell: &ProgressSender,
) -> Result<(), String> {
    // If this leader is lost before it starts them again, the next one does.
    if !note(core, BackupUpdate::Stopping(stops.iter().cloned().collect())).await {
        return Err("the cluster state could not be updated, so no service was stopped".to_owned());
    }
    for service in stops {
        say(tell, BackupStep::Note(format!("stopping {service}"))).await;
        core.propose(caller, Command::Stop { service: service.clone() }).await.map_err(|refused| refused.message)?;
    }
    let mut states = core.raft.watch();
    let free = async {
        tokio::select! {
            free = states.wait_for(|state| plan.is_free(state)) => free.is_ok(),
            // The next leader starts the services. Volumes that were exchanged after that would undo its own restores.
            () = core.given_up() => false,
        }
    };
    match timeout(STOP_MAX, free).await {
        Ok(true) => Ok(()),
        Ok(false) => Err("this server is no longer the leader".to_owned()),
        Err(_) => Err(format!("a container is still using a volume after {} minutes", STOP_MAX.as_secs() / 60)),
    }
}

/// Fails if the service keeps crashing, or is not ready within its `ready_timeout`.
async fn wait_until_ready(core: &Core, name: &ServiceName) -> Result<(), Refused> {
    let started = Instant::now();
    loop {
        let overview = core.overview().await?;
        let Some(deployed) = overview.state.services.get(name) else { return Ok(()) };
        let status = status::service(overview.view(steady()), name, deployed, &[]);
        if status.ready >= status.wanted || status.job || deployed.stopped {
            return Ok(());
        }
        if status.state == ServiceState::CrashLooping || started.elapsed() > deployed.spec().deploy.ready_timeout {
            let hint = Some(format!("`orca why {name}` shows the cause"));
            return Err(Refused { hint, ..failed(format!("the volumes were restored, but {name} is not ready")) });
        }
        sleep(READY_POLL).await;
    }
}
