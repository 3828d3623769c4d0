//! Backups of the cluster state. Only servers write and read them, because servers already hold the state. If each
//! server has its own repository, each gets a copy, so any surviving disk is sufficient for recovery.

use std::collections::BTreeSet;
use std::time::Instant;

use orca_model::backup::state::{StateBackup, choose};
use orca_model::backup::{BackupUpdate, Drill, Snapshot, VolumeName};
use orca_model::id::{NodeId, ServiceName};
use orca_model::state::{NodeRole, State};
use orca_model::time::Timestamp;
use orca_model::volume::VolumeStatus;
use orca_wire::cause::chain;
use orca_wire::message::backup::{Access, BackupStep, BackupTask};
use orca_wire::message::client::Refused;
use orca_wire::message::volume::RestoreTarget;
use orca_wire::stream::Item;
use tokio::time::timeout;
use tracing::warn;

use super::{BackupCall, ProgressSender, SILENCE_MAX, access, ask, host, list, note, remember, say, snapshots_on};
use crate::api::{Core, conflict, failed, not_found, volume};
use crate::clock::now;
use crate::pki::vault::Origin;
use crate::raft::archive;
use crate::raft::archive::{Archive, Exported};

/// Backs the state up. Returns the nodes whose repository has it now.
pub async fn create(core: &Core, access: &Access, tell: &ProgressSender) -> BTreeSet<NodeId> {
    let state = core.raft.state();
    let (at, mut made, mut failures) = (now(), Vec::<(NodeId, StateBackup)>::new(), Vec::new());
    let mut incomplete = Vec::new();
    match archive::export(&core.raft, &core.blobs).await {
        Ok(Exported { file: bytes, without_module }) => {
            incomplete = without_module;
            for node in servers(core, &state).await {
                // All nodes see the same repository.
                if !made.is_empty() && !access.repository.is_directory() {
                    break;
                }
                let name = state.node_name(node);
                match write(core, access, node, &host(&state), at, &bytes, &made).await {
                    Ok(Some(backup)) => {
                        remember(core, node, access).await;
                        made.push((node, backup));
                    }
                    Ok(None) => remember(core, node, access).await,
                    Err(why) => failures.push(format!("{name}: {why}")),
                }
            }
            if made.is_empty() && failures.is_empty() {
                failures.push("no server is connected to write the backup".to_owned());
            }
        }
        Err(why) => failures.push(why),
    }
    if let Some((_, backup)) = made.first() {
        note(core, BackupUpdate::StateMade(backup.clone())).await;
        say(tell, BackupStep::StateMade(backup.clone())).await;
    }
    // A bucket holds only one copy. With directories, a server that has no copy is worth reporting.
    if !made.is_empty() && !access.repository.is_directory() {
        failures.clear();
    }
    failures.extend(incomplete.iter().map(|service| format!("the module of {service} is missing; deploy it again")));
    if !failures.is_empty() {
        fail(core, failures.join("; "), tell).await;
    }
    made.into_iter().map(|(node, _)| node).collect()
}

pub async fn fail(core: &Core, why: String, tell: &ProgressSender) {
    warn!(why, "the cluster's state was not backed up");
    note(core, BackupUpdate::StateFailed { why: why.clone() }).await;
    say(tell, BackupStep::StateFailed { why }).await;
}

async fn servers(core: &Core, state: &State) -> Vec<NodeId> {
    let is_server = |node: &NodeId| state.nodes.get(node).is_some_and(|node| node.role == NodeRole::Server);
    let mut servers = core.sessions.workers().await;
    servers.retain(is_server);
    // This server first, which avoids a network transfer.
    servers.sort_by_key(|node| *node != core.raft.id().node());
    servers
}

/// Returns `None` if the node's repository already has the state, as with a directory that several servers share.
async fn write(
    core: &Core,
    access: &Access,
    node: NodeId,
    host: &str,
    at: Timestamp,
    bytes: &[u8],
    made: &[(NodeId, StateBackup)],
) -> Result<Option<StateBackup>, String> {
    if !made.is_empty() {
        let mut asked = ask(core, node, access, BackupTask::List).await;
        let mut is_there = false;
        while let Some(step) = asked.next().await {
            if let BackupStep::StatesListed(states) = step {
                is_there |= states.iter().any(|state| made.iter().any(|(_, made)| made.id == state.id));
            }
        }
        asked.end().await?;
        if is_there {
            return Ok(None);
        }
    }
    let task = BackupTask::CreateState { host: host.to_owned(), at, bytes: bytes.len() as u64 };
    let mut asked = ask(core, node, access, task).await;
    asked.give(bytes).await;
    let mut backup = None;
    while let Some(step) = asked.next().await {
        if let BackupStep::StateMade(made) = step {
            backup = Some(made);
        }
    }
    asked.end().await?;
    backup.map(Some).ok_or_else(|| "the server reported no result for the state backup".to_owned())
}

impl BackupCall {
    /// Sends a file after the request. Errors surface in the response.
    async fn give(&mut self, bytes: &[u8]) {
        let Some(stream) = &mut self.stream else { return };
        let given = async {
            stream.send_bytes(bytes).await?;
            stream.finish().await
        };
        if timeout(SILENCE_MAX, given).await.is_err() {
            self.ended = Err(format!("{} did not accept the cluster state", self.node));
            self.stream = None;
        }
    }

    /// Receives the requested file.
    async fn file(mut self, size: u64) -> Result<Vec<u8>, String> {
        let mut file = Vec::new();
        self.ended?;
        while let Some(stream) = &mut self.stream {
            let said = timeout(SILENCE_MAX, stream.next_item::<BackupStep>()).await;
            match said.map_err(|_| format!("{} stopped sending the backup", self.node))? {
                Ok(Some(Item::Bytes(bytes))) if (file.len() + bytes.len()) as u64 > size => {
                    return Err(format!("it is larger than the {size} bytes that were backed up"));
                }
                Ok(Some(Item::Bytes(bytes))) => file.extend_from_slice(&bytes),
                Ok(Some(Item::Message(BackupStep::Failed { why, .. }))) => return Err(why),
                Ok(Some(Item::Message(_))) => {}
                Ok(None) => break,
                Err(error) => return Err(format!("lost the connection to {}: {}", self.node, chain(&error))),
            }
        }
        Ok(file)
    }
}

/// The file of a backup, if it is a state that this version can read.
async fn read(core: &Core, access: &Access, node: NodeId, backup: &StateBackup) -> Result<Vec<u8>, String> {
    let task = BackupTask::ReadState { id: backup.id.clone() };
    let file = ask(core, node, access, task).await.file(backup.bytes).await?;
    if file.len() as u64 != backup.bytes {
        return Err(format!("it has {} bytes, but {} were backed up", file.len(), backup.bytes));
    }
    let saved = Archive::read(&file).map_err(|error| format!("this version cannot read it: {}", chain(&error)))?;
    match saved.store.state.cluster {
        Some(_) => Ok(file),
        None => Err("it contains no cluster".to_owned()),
    }
}

/// Reads the newest backup back, in each repository that has one.
pub async fn drill(core: &Core, access: &Access, tell: &ProgressSender) -> Result<(), Refused> {
    let state = core.read().await?;
    let own = host(&state);
    let mut newest = std::collections::BTreeMap::<NodeId, StateBackup>::new();
    let listed = list(core).await?;
    for (node, backup) in listed.states.into_iter().filter(|(_, backup)| backup.cluster == own) {
        if newest.get(&node).is_none_or(|known| known.at < backup.at) {
            newest.insert(node, backup);
        }
    }
    let (at, begun) = (now(), Instant::now());
    let (mut tried, mut snapshot) = (BTreeSet::new(), None);
    let mut why = None;
    for (node, backup) in newest {
        if tried.insert(backup.id.clone()) {
            let fault = read(core, access, node, &backup).await.err();
            why = why.or(fault.map(|why| format!("{}: {why}", state.node_name(node))));
            snapshot = snapshot.max(Some((backup.at, backup.id)));
        }
    }
    if tried.is_empty() {
        let none = || "no backup exists".to_owned();
        why = Some(listed.unread.into_iter().next().unwrap_or_else(none));
    }
    let took_ms = u64::try_from(begun.elapsed().as_millis()).unwrap_or(u64::MAX);
    let snapshot = snapshot.filter(|_| why.is_none()).map(|(at, id)| (id, at));
    let drill = Drill { at, snapshot, took_ms, why };
    note(core, BackupUpdate::StateDrilled(drill.clone())).await;
    say(tell, BackupStep::StateDrilled(drill)).await;
    Ok(())
}

/// Returns a state backup and its time: the newest, or the one whose ID starts with `id`.
pub async fn fetch(core: &Core, id: Option<&str>) -> Result<(Vec<u8>, Timestamp), Refused> {
    let state = core.read().await?;
    let access = access(core, &state)?;
    let listed = list(core).await?;
    let hint = Some("`orca backup list --all` shows all backups");
    let chosen = choose(listed.states, id, &host(&state), |(_, backup)| backup);
    let (node, backup) = chosen.ok_or_else(|| match (id, listed.unread.first()) {
        (_, Some(why)) => failed(format!("the repository cannot be read: {why}")),
        (Some(id), None) => not_found(format!("there is no backup {id} of a cluster's state"), hint),
        (None, None) => not_found("there is no backup of a cluster's state".to_owned(), hint),
    })?;
    let file = read(core, &access, node, &backup).await;
    let file = file.map_err(|why| failed(format!("backup {} cannot be restored: {why}", backup.short_id())))?;
    Ok((file, backup.at))
}

/// The node for a service whose volumes were lost with all servers: a suitable one whose repository has the newest backup, or
/// the one with this ID. `None` for any other service, and for one that was never backed up.
pub async fn recovery_node(core: &Core, service: &ServiceName, id: Option<&str>) -> Result<Option<NodeId>, Refused> {
    let state = core.read().await?;
    let volumes = state.backed_up_volumes(service);
    let record = |volume: &VolumeName| state.backups.volumes.get(volume);
    let is_lost = |volume: &VolumeName| {
        record(volume).is_some_and(|record| record.lost)
            && state.volumes.get(volume).is_some_and(|record| record.status == VolumeStatus::Lost)
    };
    if volumes.is_empty() || !volumes.iter().all(is_lost) {
        return Ok(None);
    }
    let access = access(core, &state)?;
    let (mut found, mut reasons) = (Vec::new(), Vec::new());
    // A node that had the volumes earlier has older backups of them.
    let known = volumes.iter().filter_map(|volume| record(volume)?.last.as_ref()).map(|last| last.at).max();
    let is_wanted = |one: &&Snapshot| {
        volumes.contains(&one.volume) && id.map_or(Some(one.at) >= known, |id| one.id.starts_with(id))
    };
    for node in core.sessions.workers().await {
        match snapshots_on(core, node, &access).await {
            Ok(all) => found.extend(all.iter().filter(is_wanted).map(|one| one.at).max().map(|at| (at, node))),
            Err(why) => reasons.push(format!("{}: {why}", state.node_name(node))),
        }
    }
    if found.is_empty() && reasons.is_empty() && known.is_none() {
        return Ok(None);
    }
    let newest = found.iter().map(|(at, _)| *at).max();
    found.retain(|(at, _)| Some(*at) == newest);
    found.sort_by_key(|(_, node)| state.kept_on(*node).count());
    for (_, node) in found {
        let target = RestoreTarget { node: state.node_name(node), force: false };
        match volume::restore_node(core, service, Some(target)).await {
            Ok(node) => return Ok(node),
            Err(refused) => reasons.push(refused.message),
        }
    }
    reasons.insert(0, format!("no connected node both has this backup of {service} and can run the service"));
    Err(conflict(reasons.join("; "), "join the machine that holds the repository, or select a node with `--node`"))
}

/// Describes the keys needed, besides the repository, to restore the cluster from these backups.
pub fn keys(core: &Core) -> String {
    format!(
        "To restore the cluster after losing all servers, you need two keys. Store both outside the cluster: the \
         repository key, which `orca backup key` displays, and the cluster's unseal key, which is {}.",
        unseal_key(core)
    )
}

/// The location of the unseal key, as a phrase that follows "it is".
pub fn unseal_key(core: &Core) -> String {
    let server = core.raft.state().node_name(core.raft.id().node());
    match &core.unseal {
        Origin::File(path) => format!("in {} on {server}", path.display()),
        Origin::Variable => format!("in the environment of `orca server` on {server}"),
        Origin::Server => {
            "in a file on the server where the cluster was created (`orca doctor` on that server shows the path)".into()
        }
    }
}
