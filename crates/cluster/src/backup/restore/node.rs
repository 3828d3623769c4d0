//! Chooses the node of a restore, and writes the instructions that lead to one. `orca why` and the refusals of a restore
//! use the same checks as the restore itself, so a command that they print is accepted.

use orca_model::keys::{self, Keys};
use std::fmt;

use orca_model::backup::VolumeName;
use orca_model::collections::StableSort as _;
use orca_model::id::{NodeId, ServiceName};
use orca_model::report::waiting::NodeRejection;
use orca_model::state::State;
use orca_model::state::volume::moving::VolumeGroup;
use orca_model::volume::{VolumeRecord, VolumeStatus};

use crate::schedule::Capacity;
use crate::view::View;
use crate::volume::moving::{UnsuitableTarget, check_target};

/// The volumes that a restore replaces.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RestoreSubject {
    Service(ServiceName),
    Volume {
        volume: VolumeName,
        /// The arguments of `orca backup restore` that select the volume and its backup.
        arguments: String,
    },
}

/// Why a restore cannot use a node, and the next step.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeRefusal {
    pub message: String,
    pub hint: String,
}

impl RestoreSubject {
    /// The subject whose restore returns this volume to a service.
    pub fn of_mount(state: &State, service: &ServiceName, volume: &VolumeName) -> RestoreSubject {
        if state.backed_up_volumes(service).contains(volume) {
            return RestoreSubject::Service(service.clone());
        }
        RestoreSubject::of_volume(state, volume)
    }

    /// A service that backs up the volume, because its volumes are restored together, or else the volume alone.
    pub fn of_volume(state: &State, volume: &VolumeName) -> RestoreSubject {
        let mut users = state.services_using(volume).into_iter();
        match users.find(|service| state.backed_up_volumes(service).contains(volume)) {
            Some(service) => RestoreSubject::Service(service),
            None => RestoreSubject::Volume { volume: volume.clone(), arguments: format!("--volume {volume}") },
        }
    }

    pub fn command(&self) -> String {
        match self {
            RestoreSubject::Service(service) => format!("orca backup restore {service}"),
            RestoreSubject::Volume { arguments, .. } => format!("orca backup restore {arguments}"),
        }
    }

    /// The command that removes the subject's dead node and restores all its volumes, if that restores the subject.
    pub fn lost_node_command(&self, state: &State) -> Option<String> {
        if matches!(self, RestoreSubject::Volume { .. }) {
            return None;
        }

        let group = self.group(state);
        let is_lost_with_cluster =
            group.volumes.iter().any(|volume| state.backups.volumes.get(volume).is_some_and(|record| record.lost));
        // That command never prefers a backup to the data of a standby.
        let has_standby =
            records_of(state, &group).any(|record| record.standby.copy.as_ref().is_some_and(|copy| copy.has_data));
        if is_lost_with_cluster || has_standby {
            return None;
        }

        let record = records_of(state, &group).find(|record| !is_alive(state, record.node))?;
        Some(format!("orca backup restore --lost-node {}", state.plain_node_name(record.node)))
    }

    /// The volumes and services that must be on one node.
    fn group(&self, state: &State) -> VolumeGroup {
        match self {
            RestoreSubject::Service(service) => {
                state.volume_group(state.volumes_of(service).iter().chain(&state.backed_up_volumes(service)))
            }
            RestoreSubject::Volume { volume, .. } => state.volume_group([volume]),
        }
    }
}

impl fmt::Display for RestoreSubject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            RestoreSubject::Service(service) => write!(f, "{service}"),
            RestoreSubject::Volume { volume, .. } => write!(f, "{volume}"),
        }
    }
}

/// The nodes that can take the restored volumes, best first. A dead node counts as lost.
pub fn suitable_nodes(view: View<'_>, subject: &RestoreSubject) -> Result<Vec<NodeId>, NodeRefusal> {
    let state = view.state;
    let group = subject.group(state);
    let live_records: Vec<&VolumeRecord> =
        records_of(state, &group).filter(|record| is_alive(state, record.node)).collect();
    if let Some(record) = live_records.iter().find(|record| has_data(record)) {
        return Ok(vec![record.node]);
    }

    let former_node = live_records.first().map(|record| record.node);
    let capacity = Capacity::without_transient_load(view);
    let mut candidates: Vec<NodeId> =
        state.nodes.keys().copied().filter(|node| is_alive(state, *node) && !state.is_witness(*node)).collect();
    candidates.stable_sort_by_key(|node| {
        (!is_backup_reader(state, &group, *node), Some(*node) != former_node, capacity.load(*node))
    });

    let mut nodes = Vec::new();
    let mut rejections = Vec::new();
    for node in candidates {
        match check_placement(view, &group, node) {
            Ok(()) => nodes.push(node),
            Err(rejection) => rejections.push(rejection),
        }
    }

    // The volumes can always return to their own node, where `orca why` then explains the placement.
    if nodes.is_empty() {
        nodes.extend(former_node);
    }
    if nodes.is_empty() { Err(no_node_refusal(state, subject, &rejections)) } else { Ok(nodes) }
}

/// The command that restores the volumes on a suitable node, or the steps that lead to such a node.
pub fn restore_instructions(view: View<'_>, subject: &RestoreSubject) -> String {
    match (suitable_nodes(view, subject), subject.lost_node_command(view.state)) {
        (Ok(_), Some(command)) => command,
        (Ok(nodes), None) => format!("{} --node {}", subject.command(), view.state.node_name(nodes[0])),
        (Err(refusal), _) => refusal.hint,
    }
}

/// The advice for volumes on the member `node`, which does not respond.
pub fn unreachable_node_instructions(view: View<'_>, subject: &RestoreSubject, node: &str) -> String {
    let restore = restore_instructions(view, subject);
    let includes_removal = subject.lost_node_command(view.state).is_some_and(|command| restore.ends_with(&command));
    let removal = if includes_removal { String::new() } else { format!("orca node rm {node} --force, then ") };

    format!("bring {node} back; only if it is lost: {removal}{restore}")
}

/// Checks a node that the user has chosen. Without `force`, no other member may have data of the volumes.
pub fn check_requested_node(
    view: View<'_>,
    subject: &RestoreSubject,
    node: NodeId,
    force: bool,
) -> Result<(), NodeRefusal> {
    let state = view.state;
    let group = subject.group(state);
    if records_of(state, &group).all(|record| record.node == node) && !group.volumes.is_empty() {
        return Ok(());
    }

    if !force {
        check_no_data_elsewhere(state, subject, node)?;
    }

    let Err(rejection) = check_placement(view, &group, node) else { return Ok(()) };
    let message = rejection.to_string();
    let hint = match suitable_nodes(view, subject) {
        Ok(nodes) => {
            let leaves_member = records_of(state, &group).any(|record| has_data(record) && record.node != nodes[0]);
            let option = if leaves_member { " --force" } else { "" };
            format!("{} --node {}{option}", subject.command(), state.node_name(nodes[0]))
        }
        Err(refusal) => refusal.hint,
    };
    Err(NodeRefusal { message, hint })
}

/// Fails if a restore on `node` would supersede data on another member. A queued restore checks this again when it starts,
/// because an earlier operation may have restored or moved the volumes.
pub fn check_no_data_elsewhere(state: &State, subject: &RestoreSubject, node: NodeId) -> Result<(), NodeRefusal> {
    let group = subject.group(state);
    let holder = records_of(state, &group).find(|record| record.node != node && has_data(record));
    holder.map_or(Ok(()), |record| Err(member_refusal(state, subject, record.node, node)))
}

fn records_of<'a>(state: &'a State, group: &'a VolumeGroup) -> impl Iterator<Item = &'a VolumeRecord> {
    group.volumes.iter().filter_map(|volume| state.volumes.get(volume))
}

fn has_data(record: &VolumeRecord) -> bool {
    matches!(record.status, VolumeStatus::New | VolumeStatus::Ready)
}

fn is_alive(state: &State, node: NodeId) -> bool {
    state.nodes.get(&node).is_some_and(|node| !node.dead)
}

/// Whether the node has found a backup of the group in its repository directory.
fn is_backup_reader(state: &State, group: &VolumeGroup, node: NodeId) -> bool {
    let mut records = group.volumes.iter().filter_map(|volume| state.backups.volumes.get(volume));
    records.any(|record| record.readers.contains(&node))
}

/// Whether the services of the group could run on the node after the restore, which overrides pins to lost nodes.
fn check_placement(view: View<'_>, group: &VolumeGroup, node: NodeId) -> Result<(), UnsuitableTarget> {
    let mut restored = view.state.clone();
    for volume in &group.volumes {
        if let Some(record) = restored.volumes.get_mut(volume).filter(|record| record.node != node) {
            record.node = node;
            restored.override_pins_to_lost_nodes(volume);
        }
    }

    check_target(View { state: &restored, ..view }, group, node)
}

fn member_refusal(state: &State, subject: &RestoreSubject, member: NodeId, target: NodeId) -> NodeRefusal {
    let member_name = state.node_name(member);
    let target_name = state.node_name(target);
    let command = subject.command();

    let message =
        format!("the volumes of {subject} are on {member_name}, which is still a member and may have newer data");
    let hint = match is_alive(state, member) {
        true => format!(
            "to move the current data: orca volume move {subject} --to {target_name}; to use the backup instead: \
             {command} --node {target_name} --force"
        ),
        false => format!(
            "bring {member_name} back; only if it is lost: orca node rm {member_name} --force, then {command} --node \
             {target_name}"
        ),
    };
    NodeRefusal { message, hint }
}

fn no_node_refusal(state: &State, subject: &RestoreSubject, rejections: &[UnsuitableTarget]) -> NodeRefusal {
    let reasons: String = rejections.iter().map(|rejection| format!("; {rejection}")).collect();
    let message = format!("no node can take the volumes of {subject}{reasons}");

    // A pin to a live node rejects all others, so that node's own reason is the relevant one.
    let relevant = rejections.iter().min_by_key(|rejection| {
        (matches!(rejection.reason, NodeRejection::Pinned { .. }), rejection.reason == NodeRejection::Unreachable)
    });
    let preparation = relevant.map_or_else(|| "add a node".to_owned(), |rejection| preparation_for(state, rejection));
    let command = subject.lost_node_command(state).unwrap_or_else(|| subject.command());
    let hint = format!("{preparation}, then {command}");
    NodeRefusal { message, hint }
}

/// The change after which a node can run the service.
fn preparation_for(state: &State, rejection: &UnsuitableTarget) -> String {
    let UnsuitableTarget { service, node, reason, .. } = rejection;
    let Keys { placement, labels, resources, .. } =
        service.as_ref().map_or(&keys::SERVICE, |name| Keys::of(state, name));
    match reason {
        NodeRejection::Pinned { .. } => format!("set `node = \"{node}\"` in {placement} and run `orca deploy`"),
        NodeRejection::Label { key, required, .. } => {
            format!("add a node with the label {key}={required}, or change {labels} and run `orca deploy`")
        }
        NodeRejection::Memory { .. } | NodeRejection::Cpu { .. } | NodeRejection::Gpu(_) => {
            format!("add a node with enough capacity, or lower {resources} and run `orca deploy`")
        }
        NodeRejection::Architecture { required, has } => {
            format!("add a node for {required}, or run `orca deploy` with an image for {has}")
        }
        NodeRejection::ImageElsewhere { image, .. } => {
            format!("push {image} to a registry or load it on {node}, and run `orca deploy`")
        }
        NodeRejection::Unreachable
        | NodeRejection::Drained
        | NodeRejection::NoEngine { .. }
        | NodeRejection::VolumeElsewhere { .. } => reason.next_step(node).unwrap_or_else(|| "add a node".to_owned()),
    }
}
