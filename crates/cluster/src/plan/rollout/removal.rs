//! Drains, stops and forgets leaving replicas, and deletes a removed service once it has none left.

use orca_model::command::step::Step;
use orca_model::report::waiting::Waiting;
use orca_model::route::Tables;
use orca_model::state::PlacementState;
use orca_model::version::ClusterVersion;

use super::Pass;
use crate::plan::volume;

impl Pass<'_> {
    /// Advances the leaving replicas by one step.
    pub(super) fn advance_leaving(&mut self, tables: &Tables) {
        let is_served = tables.services.get(self.name).is_some_and(|upstream| !upstream.backends.is_empty());
        for placed in self.leaving.clone() {
            let replica = placed.id;
            match placed.placement.state {
                PlacementState::Serve | PlacementState::Once { .. } => {}
                // The replica has never run, so the data in its volumes is not its own.
                PlacementState::Prepare => self.step(Step::Stop { replica, erase: false }),
                PlacementState::Drain { since, .. } => {
                    // A proxy that applies the tables late may have just sent the replica a request.
                    let unrouted = self.view.inventory.unrouted_since(replica);
                    let until = unrouted.unwrap_or(self.view.now) + self.spec.deploy.drain_timeout;
                    let busy = self.view.busy(replica);
                    let skipped = if is_served { 0 } else { u64::from(busy.connections) + u64::from(busy.flows) };
                    let in_flight = self.view.in_flight(replica).saturating_sub(skipped);
                    let is_drained = in_flight == 0 && self.view.acknowledged(since);

                    // The state of an unreachable node's proxy is unknown.
                    let has_timed_out = unrouted.is_some() && self.view.now >= until && !placed.unreachable;
                    if placed.lost || is_drained || has_timed_out {
                        let erase = self.deployed.removal.is_some_and(|removal| removal.volumes);
                        if busy.connections > 0 && self.view.state.version >= ClusterVersion::V2 {
                            self.step(Step::Cut { replica, connections: busy.connections });
                        }
                        self.step(Step::Stop { replica, erase });
                    } else {
                        self.wait(Waiting::ForDrain { replica, in_flight, until });
                    }
                }
                // The volumes that it has left behind are recorded before a successor is planned.
                PlacementState::Stop { .. }
                    if placed.lost
                        || placed.is_gone() && !volume::is_unscanned(self.view, placed.placement.node, replica) =>
                {
                    self.step(Step::Forget { replica });
                }
                PlacementState::Stop { .. } => self.wait(Waiting::ForStop { replica }),
            }
        }
    }

    pub(super) fn remove(&mut self, erase_volumes: bool) {
        for replica in self.fresh.iter().chain(&self.stale).map(|replica| replica.id).collect::<Vec<_>>() {
            self.step(Step::Drain { replica });
        }

        let groups = [&self.fresh, &self.stale, &self.leaving, &self.attempts];
        if groups.into_iter().any(|group| !group.is_empty()) {
            return;
        }

        if self.view.state.has_volume_records() {
            if !(erase_volumes && self.erases_volumes()) {
                self.step(Step::Delete { service: self.name.clone() });
            }
            return;
        }

        let home = self.deployed.home.filter(|home| self.view.state.nodes.get(home).is_some_and(|node| !node.dead));
        match home {
            Some(node) if erase_volumes => self.step(Step::Erase { service: self.name.clone(), node }),
            Some(_) | None => self.step(Step::Delete { service: self.name.clone() }),
        }
    }
}
