//! Commands about nodes and join tokens.

use std::collections::{BTreeMap, BTreeSet};

use super::{Change, Detail, NewNode, Refusal};
use crate::event::EventKind;
use crate::id::NodeId;
use crate::secret::TokenId;
use crate::spec::Source;
use crate::state::JoinToken;
use crate::state::Node;
use crate::state::Availability;
use crate::state::NodeRole;
use crate::state::State;
use crate::time::Timestamp;
use crate::volume::VolumeStatus;

/// Servers that are made if nobody says what a machine is to become: with three, one may be lost.
const SERVERS_WANTED: usize = 3;

impl State {
    /// What the next machine becomes that joins, if that was not said.
    pub fn next_role(&self) -> NodeRole {
        let servers = self.nodes.values().filter(|node| node.role == NodeRole::Server).count();
        if servers < SERVERS_WANTED { NodeRole::Server } else { NodeRole::Agent }
    }

    /// Leaves this server alone with everything: the others of a restored cluster have to join again. What they ran is
    /// placed anew.
    pub fn refound(&mut self, id: NodeId, node: NewNode, now: Timestamp) {
        let NewNode { name, address, sealing_key, role, token: _, root } = node;
        let (dead, duty) = (false, Availability::Serve);
        let node = Node { name, address, sealing_key, admitted: now, dead, role, duty, root };
        self.nodes = BTreeMap::from([(id, node)]);
        self.placements = crate::state::Placements::default();
        self.join_tokens = BTreeMap::new();
        self.moves.clear();
        self.unpin_local_images();
        // A version 1 state has no volume records, without which services would start empty.
        super::version::raise_to_newest(self);
        self.lose_volumes(now);
        // All of it is in the repository that is set now, which this node has to find there.
        let written = self.backups.written.pop_first();
        self.backups.written = written.map(|(_, repository)| (id, repository)).into_iter().collect();
    }

    /// The images of current revisions that no registry has.
    pub fn local_images(&self) -> BTreeSet<String> {
        let records = self.services.values().map(|deployed| deployed.target_record());
        let images = records.filter_map(|record| match &record.spec.source {
            Source::Image(image) if !record.built_on.is_empty() => Some(image.clone()),
            Source::Image(_) | Source::Module(_) => None,
        });
        images.collect()
    }

    /// The nodes that had these images are gone, and an image that is built again has another ID.
    fn unpin_local_images(&mut self) {
        let names: Vec<_> = self.services.keys().cloned().collect();
        for name in names {
            let Some(deployed) = self.services.get_mut(&name) else { continue };
            let local = deployed.revisions.values().filter(|record| !record.built_on.is_empty());
            let templates: BTreeSet<_> = local.map(|record| record.template).collect();
            for record in deployed.revisions.values_mut().filter(|record| templates.contains(&record.template)) {
                record.built_on.clear();
                record.digest = None;
            }
        }
    }

    /// The volumes were on nodes that are gone, so their services wait for a restore.
    fn lose_volumes(&mut self, now: Timestamp) {
        self.lose_volume_records(|_| true);
        let lost = self.volumes.iter().filter(|(_, record)| record.status == VolumeStatus::Lost);
        for (volume, _) in lost {
            // The repository may have newer backups than this state knows of.
            if self.settings.backup.is_some() || self.backups.volumes.contains_key(volume) {
                self.backups.volumes.entry(volume.clone()).or_default().lost = true;
            }
        }
        // What was due while there was no cluster is not made up for.
        self.backups.begun.values_mut().for_each(|begun| *begun = now);
    }
}

impl Change<'_> {
    pub(super) fn admit(&mut self, node: NewNode) -> Result<Option<Detail>, Refusal> {
        let id = NodeId(self.index);
        let NewNode { name, address, sealing_key, role, token, root } = node;
        if let Some(token) = &token {
            let now = self.wall();
            let record = self.state.join_tokens.get(token).ok_or_else(|| Refusal::NoToken(token.clone()))?;
            if let Some(by) = record.used {
                // It asks again because the answer was lost.
                return match self.state.nodes.get(&by) {
                    Some(known) if known.sealing_key == sealing_key => Ok(Some(Detail::Node(by))),
                    Some(_) | None => Err(Refusal::JoinTokenUsed { by: self.state.node_name(by) }),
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
            // Those of a cluster that had one node until now may have none.
            self.state.allocate_addresses();
        }
        if let Some(record) = token.and_then(|token| self.state.join_tokens.get_mut(&token)) {
            record.used = Some(id);
        }
        self.say(EventKind::NodeAdmitted, None, format!("node {name} admitted to the cluster"));
        let (admitted, dead, duty) = (self.wall(), false, Availability::Serve);
        self.state.nodes.insert(id, Node { name, address, sealing_key, admitted, dead, role, duty, root });
        Ok(Some(Detail::Node(id)))
    }

    pub(super) fn create_join_token(&mut self, id: TokenId, token: JoinToken) -> Result<Option<Detail>, Refusal> {
        let now = self.wall();
        self.state.join_tokens.retain(|_, token| now < token.expires);
        self.say(EventKind::TokenCreated, None, format!("join token {id} created"));
        self.state.join_tokens.insert(id, token);
        Ok(Some(Detail::None))
    }

    pub(super) fn set_node_duty(&mut self, id: NodeId, duty: Availability) -> Result<Option<Detail>, Refusal> {
        let stays = |(other, node): (&NodeId, &Node)| {
            *other != id && node.role == NodeRole::Server && node.duty != Availability::Leave
        };
        let is_last = !self.state.nodes.iter().any(stays);
        let node = self.state.nodes.get_mut(&id).ok_or(Refusal::NoNode(id))?;
        if node.duty == duty {
            return Ok(None);
        }
        if duty == Availability::Leave && node.role == NodeRole::Server && is_last {
            return Err(Refusal::LastServer(node.name.clone()));
        }
        node.duty = duty;
        let name = node.name.clone();
        let text = match duty {
            Availability::Serve => format!("node {name} accepts replicas again"),
            Availability::Drain => format!("node {name} is being drained"),
            Availability::Leave => format!("node {name} is being drained and will then be removed"),
        };
        self.say(EventKind::NodeDrained, None, text);
        Ok(Some(Detail::None))
    }

    pub(crate) fn remove_node(&mut self, id: NodeId) -> Result<Option<Detail>, Refusal> {
        let node = self.state.nodes.get(&id).ok_or(Refusal::NoNode(id))?;
        let name = node.name.clone();
        let is_server = |node: &Node| node.role == NodeRole::Server;
        if is_server(node) && self.state.nodes.values().filter(|node| is_server(node)).count() == 1 {
            return Err(Refusal::LastServer(name));
        }
        let here: Vec<_> = self.state.placements.iter().filter(|(_, p)| p.node == id).map(|(id, _)| *id).collect();
        for replica in here {
            self.state.placements.remove(&replica);
        }
        self.state.nodes.remove(&id);
        self.state.lose_volume_records(|node| node == id);
        self.say(EventKind::NodeRemoved, None, format!("node {name} removed"));
        Ok(Some(Detail::None))
    }

    pub(super) fn move_node(&mut self, id: NodeId, address: String) -> Result<Option<Detail>, Refusal> {
        let node = self.state.nodes.get_mut(&id).ok_or(Refusal::NoNode(id))?;
        if node.address == address {
            return Ok(None);
        }
        node.address = address;
        Ok(Some(Detail::None))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::CopyConsistency;
    use crate::backup::Snapshot;
    use crate::backup::BackupUpdate;
    use crate::command::Command;
    use crate::command::service::tests::{apply, deploy};
    use crate::id::ServiceName;
    use crate::plan::backup::without_data;
    use crate::secret::{Opaque, SealingPublicKey};

    const DB: &str =
        "[[service]]\nname = \"db\"\nimage = \"db:1\"\n[[service.volume]]\nname = \"data\"\npath = \"/data\"\n";

    #[test]
    fn a_restored_cluster_marks_its_volumes_lost_until_they_are_restored() {
        let mut state = State::default();
        deploy(&mut state, "shop", DB);
        let db: ServiceName = "shop/db".parse().unwrap();
        state.services.get_mut(&db).unwrap().home = Some(NodeId(7));
        let made = Snapshot {
            id: "0123456789abcdef".to_owned(),
            volume: "shop/data".parse().unwrap(),
            at: Timestamp(1),
            bytes: 1,
            added: 1,
            resized: Vec::new(),
            copied: CopyConsistency::AtRest,
            why: None,
            origin: None,
        };
        apply(&mut state, Command::Backup(Box::new(BackupUpdate::Made(made.clone()))));
        assert_eq!(without_data(&state), []);

        let node = NewNode::server("n1", "", SealingPublicKey(Opaque(vec![])));
        state.refound(NodeId(9), node, Timestamp(2));
        let (_, record) = state.unavailable_volume(&db, state.services[&db].spec()).expect("the service waits");
        assert_eq!(record.status, VolumeStatus::Lost, "also from a version 1 state");
        assert_eq!(without_data(&state), std::slice::from_ref(&db));
        let restored = BackupUpdate::Restored { service: db, snapshots: vec![made] };
        apply(&mut state, Command::Backup(Box::new(restored)));
        assert_eq!(without_data(&state), []);
    }
}
