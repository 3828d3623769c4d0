//! Commands about nodes and join tokens.

use orca_model::collections::SortedMap;
use orca_model::command::{CommandDetail, NewNode, Refusal};
use orca_model::event::EventKind;
use orca_model::id::NodeId;
use orca_model::secret::TokenId;
use orca_model::state::{Availability, JoinToken, Node, NodeRole, State};
use orca_model::time::Timestamp;
use orca_model::version::ClusterVersion;

use crate::state_change::StateChange;

/// More replicas than a cluster creates in one burst, such as a restart of all services.
const SKIPPED_REPLICA_IDS_MIN: u64 = 10_000;

impl StateChange<'_> {
    pub(super) fn admit(&mut self, node: NewNode) -> Result<Option<CommandDetail>, Refusal> {
        let id = NodeId(self.index);
        let NewNode { name, address, sealing_key, role, token, root, witness } = node;
        if let Some(token) = &token {
            let now = self.wall_time();
            let record = self.state.join_tokens.get(token).ok_or_else(|| Refusal::NoToken(token.clone()))?;
            if let Some(used_by) = record.used_by {
                // The node is retrying because the response was lost.
                return match self.state.nodes.get(&used_by) {
                    Some(known) if known.sealing_key == sealing_key => Ok(Some(CommandDetail::Node(used_by))),
                    Some(_) | None => Err(Refusal::JoinTokenUsed { by: self.state.node_name(used_by) }),
                };
            }
            if now >= record.expires {
                return Err(Refusal::JoinTokenExpired);
            }
        }

        if self.state.nodes.values().any(|node| node.name == name) {
            return Err(Refusal::NodeNameTaken { name });
        }
        if token.is_some() {
            // Services of a previously single-node cluster may have no addresses.
            self.state.allocate_addresses();
        }

        if let Some(record) = token.and_then(|token| self.state.join_tokens.get_mut(&token)) {
            record.used_by = Some(id);
        }

        self.emit_change(EventKind::NodeAdmitted, &name, "admitted to the cluster");
        let node = Node {
            name,
            address,
            sealing_key,
            admitted: self.wall_time(),
            dead: false,
            role,
            availability: Availability::Serve,
            root,
            witness,
        };

        self.state.nodes.insert(id, node);
        Ok(Some(CommandDetail::Node(id)))
    }

    pub(super) fn create_join_token(
        &mut self,
        id: TokenId,
        token: JoinToken,
    ) -> Result<Option<CommandDetail>, Refusal> {
        let now = self.wall_time();
        self.state.join_tokens.retain(|_, token| now < token.expires);

        let grant = match token.role {
            _ if self.state.version.is_replay_before(ClusterVersion::V3) => "",
            Some(NodeRole::Agent) => " for an agent",
            Some(NodeRole::Server) => " for a server",
            None => " for a server or an agent",
        };
        self.emit(EventKind::TokenCreated, None, format!("join token {id} created{grant}"));
        self.state.join_tokens.insert(id, token);
        Ok(Some(CommandDetail::None))
    }

    pub(super) fn set_node_availability(
        &mut self,
        id: NodeId,
        availability: Availability,
    ) -> Result<Option<CommandDetail>, Refusal> {
        let is_last_server = !self.state.nodes.iter().any(|(other, node)| {
            *other != id && node.role == NodeRole::Server && node.availability != Availability::Leave
        });
        let node = self.state.nodes.get_mut(&id).ok_or(Refusal::NoNode(id))?;
        if node.availability == availability {
            return Ok(None);
        }
        if availability == Availability::Leave && node.role == NodeRole::Server && is_last_server {
            return Err(Refusal::LastServer(node.name.clone()));
        }

        node.availability = availability;
        let name = node.name.clone();
        let change = match availability {
            Availability::Serve => "accepts replicas again",
            Availability::Drain => "is being drained",
            Availability::Leave => "is being drained and will then be removed",
        };

        self.emit_change(EventKind::NodeDrained, &name, change);
        Ok(Some(CommandDetail::None))
    }

    pub(crate) fn remove_node(&mut self, id: NodeId) -> Result<Option<CommandDetail>, Refusal> {
        let node = self.state.nodes.get(&id).ok_or(Refusal::NoNode(id))?;
        let name = node.name.clone();
        let server_count = self.state.nodes.values().filter(|node| node.role == NodeRole::Server).count();
        if node.role == NodeRole::Server && server_count == 1 {
            return Err(Refusal::LastServer(name));
        }

        let replicas: Vec<_> =
            self.state.placements.iter().filter(|(_, placement)| placement.node == id).map(|(id, _)| *id).collect();
        for replica in replicas {
            self.state.placements.remove(&replica);
        }

        self.state.nodes.remove(&id);
        self.state.record_removed_node(id, name.clone());
        self.state.mark_volumes_lost(|node| node == id);
        self.emit(EventKind::NodeRemoved, None, format!("node {name} removed"));
        Ok(Some(CommandDetail::None))
    }

    pub(super) fn move_node(&mut self, id: NodeId, address: String) -> Result<Option<CommandDetail>, Refusal> {
        let node = self.state.nodes.get_mut(&id).ok_or(Refusal::NoNode(id))?;
        if node.address == address {
            return Ok(None);
        }
        node.address = address;
        Ok(Some(CommandDetail::None))
    }
}

/// Makes this server the only node of a restored cluster. The other nodes must rejoin, and their replicas are
/// rescheduled.
pub fn bootstrap_restored_cluster(state: &mut State, id: NodeId, node: NewNode, now: Timestamp) {
    let NewNode { name, address, sealing_key, role, token: _, root, witness } = node;
    let node = Node {
        name,
        address,
        sealing_key,
        admitted: now,
        dead: false,
        role,
        availability: Availability::Serve,
        root,
        witness,
    };
    let previous_nodes = std::mem::replace(&mut state.nodes, SortedMap::from([(id, node)]));
    state.placements = orca_model::state::Placements::default();
    skip_lost_replica_ids(state, now);
    state.join_tokens = SortedMap::new();
    state.moves.clear();
    state.unpin_local_images();

    // A version 1 state has no volume records, without which services would start empty.
    super::version::raise_to_newest(state);
    state.allocate_overlay();
    state.mark_all_volumes_lost(now);
    for record in state.volumes.values_mut() {
        crate::postgres::standby::apply::await_copies(record, now);
    }
    for (previous_id, previous) in previous_nodes {
        state.record_removed_node(previous_id, previous.name);
    }

    // All backups are in the currently configured repository, which must exist for this node.
    let written = state.backups.written_repositories.pop_first();
    state.backups.written_repositories = written.map(|(_, repository)| (id, repository)).into_iter().collect();
}

/// Skips the IDs that the cluster may have allocated after this outdated state. Nodes may still have containers with
/// them, and would mistake those for the new replicas.
///
/// One more ID is skipped for each second of the state's age, so that a second recovery from the same state also
/// avoids the IDs of the first.
pub(super) fn skip_lost_replica_ids(state: &mut State, wall_time: Timestamp) {
    let age = state.events.back().map(|event| wall_time.since(event.at)).unwrap_or_default();
    state.replicas_created += SKIPPED_REPLICA_IDS_MIN + age.as_secs();
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use orca_model::backup::{BackupUpdate, CopyConsistency, Snapshot};
    use orca_model::command::{Announcement, Command};
    use orca_model::id::ServiceName;
    use orca_model::secret::{OpaqueBytes, SealingPublicKey};
    use orca_model::volume::VolumeStatus;

    use super::*;
    use crate::apply::service::tests::{apply, deploy};
    use crate::backup::services_without_data;

    const DB: &str =
        "[[service]]\nname = \"db\"\nimage = \"db:1\"\n[[service.volume]]\nname = \"data\"\npath = \"/data\"\n";

    #[test]
    fn a_restored_cluster_marks_its_volumes_lost_until_they_are_restored() {
        let mut state = State { version: ClusterVersion::V1, ..State::default() };
        deploy(&mut state, "shop", DB);
        let db: ServiceName = "shop/db".parse().unwrap();
        state.services.get_mut(&db).unwrap().data_node = Some(NodeId(7));
        let snapshot = Snapshot {
            id: "0123456789abcdef".to_owned(),
            volume: "shop/data".parse().unwrap(),
            at: Timestamp(1),
            bytes: 1,
            added_bytes: 1,
            resized_files: Vec::new(),
            has_failed: false,
            is_misdated: false,
            consistency: CopyConsistency::AtRest,
            reason: None,
            origin: None,
        };
        apply(&mut state, Command::Backup(Box::new(BackupUpdate::Created(snapshot.clone()))));
        assert_eq!(services_without_data(&state), []);

        let node = NewNode::server("n1", "", SealingPublicKey(OpaqueBytes(vec![])));
        bootstrap_restored_cluster(&mut state, NodeId(9), node, Timestamp(2));
        let (_, record) = state.unavailable_volume(&db, state.services[&db].spec()).expect("the service waits");
        assert_eq!(record.status, VolumeStatus::Lost, "also from a version 1 state");
        assert_eq!(services_without_data(&state), std::slice::from_ref(&db));
        let restored = BackupUpdate::Restored { service: db, snapshots: vec![snapshot] };
        apply(&mut state, Command::Backup(Box::new(restored)));
        assert_eq!(services_without_data(&state), []);
    }

    #[test]
    fn an_outdated_state_does_not_allocate_the_replica_ids_of_its_successors() {
        let mut outdated = State { version: ClusterVersion::NEWEST, ..State::default() };
        deploy(&mut outdated, "shop", DB);
        let saved_at = outdated.events.back().unwrap().at;
        let last_lost_id = outdated.replicas_created + 500;

        let mut recovered = outdated.clone();
        let kind = EventKind::ClusterRecovered;
        let announcement = Announcement { kind, service: None, replica: None, text: String::new() };
        apply(&mut recovered, Command::Announce(vec![announcement]));
        assert!(recovered.replicas_created >= last_lost_id);

        let [first, second] = [60, 600].map(|seconds| {
            let mut restored = outdated.clone();
            let node = NewNode::server("n1", "", SealingPublicKey(OpaqueBytes(vec![])));
            bootstrap_restored_cluster(&mut restored, NodeId(9), node, saved_at + Duration::from_secs(seconds));
            restored.replicas_created
        });
        assert!(first >= last_lost_id && second >= first + 500, "{first}, {second}");
    }
}
