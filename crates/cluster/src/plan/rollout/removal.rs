//! Drains and stops terminating replicas, removes their placements, and deletes a removed service once it has none
//! left.

use orca_model::command::step::Step;
use orca_model::id::ReplicaId;
use orca_model::report::waiting::WaitReason;
use orca_model::route::Tables;
use orca_model::state::PlacementState;

use super::RolloutPass;
use crate::view::View;
use crate::volume;

impl RolloutPass<'_> {
    /// Advances the terminating replicas by one step.
    pub(super) fn advance_terminating(&mut self, tables: &Tables) {
        let has_backends = tables.services.get(self.name).is_some_and(|upstream| !upstream.backends.is_empty());
        for placed in self.terminating.clone() {
            let replica = placed.id;
            match placed.placement.state {
                PlacementState::Serve | PlacementState::Standby | PlacementState::RunOnce { .. } => {}
                // The replica has never run, so the data in its volumes is not its own.
                PlacementState::Prepare => self.step(Step::Stop { replica, erase: false }),
                PlacementState::Drain { since, .. } => {
                    // A proxy that applies the tables late may have just sent the replica a request.
                    let unrouted_since = self.view.inventory.unrouted_since(replica);
                    let until = unrouted_since.unwrap_or(self.view.now) + self.spec.deploy.drain_timeout;
                    let activity = self.view.open_traffic(replica);
                    let in_flight = awaited_requests(self.view, replica, has_backends);
                    let is_drained = in_flight == 0 && self.view.acknowledged(since);

                    // The state of an unreachable node's proxy is unknown.
                    let has_timed_out =
                        unrouted_since.is_some() && self.view.now >= until && !placed.is_node_unreachable;
                    if placed.is_node_dead || is_drained || has_timed_out {
                        let erase = self.deployed.removal.is_some_and(|removal| removal.volumes);
                        if activity.connections > 0 {
                            self.step(Step::CutConnections { replica, connections: activity.connections });
                        }
                        self.step(Step::Stop { replica, erase });
                    } else {
                        self.wait(WaitReason::ForDrain { replica, in_flight, until });
                    }
                }
                PlacementState::Stop { .. } if self.may_run_on_dead_node(&placed) => {
                    self.wait_for_node(placed.placement.node);
                }
                // The volumes that it has left behind are recorded before a successor is planned.
                PlacementState::Stop { .. }
                    if placed.is_node_dead
                        || placed.is_gone()
                            && !volume::plan::awaits_volume_scan(self.view, placed.placement.node, replica) =>
                {
                    self.step(Step::Forget { replica });
                }
                PlacementState::Stop { .. } => self.wait(WaitReason::ForStop { replica }),
            }
        }
    }

    /// Drains the replicas of a removed service, and deletes the service once none is left.
    pub(super) fn remove(&mut self, erase_volumes: bool) {
        for replica in self.updated.iter().chain(&self.outdated).map(|replica| replica.id).collect::<Vec<_>>() {
            self.step(Step::Drain { replica });
        }

        self.stop_standby();

        let groups = [&self.updated, &self.outdated, &self.terminating, &self.attempts];
        if self.standby.is_some() || groups.into_iter().any(|group| !group.is_empty()) {
            return;
        }

        if !(erase_volumes && self.waits_for_volume_deletion()) {
            self.step(Step::Delete { service: self.name.clone() });
        }
    }
}

/// The requests, connections and scheduled runs that the drain of a replica waits for. Without another serving replica,
/// waiting for connections and flows would only extend the outage.
pub(super) fn awaited_requests(view: View<'_>, replica: ReplicaId, has_backends: bool) -> u64 {
    let activity = view.open_traffic(replica);
    let ignored = if has_backends { 0 } else { u64::from(activity.connections) + u64::from(activity.flows) };
    view.in_flight(replica).saturating_sub(ignored)
}
