//! Drives the leader's state machine: elections, proposals and the delivery of desired states.

use std::sync::Arc;
use std::time::Duration;

use orca_cluster::leader::{Leader, LeaderAction};
use orca_cluster::plan::rebalance;
use orca_cluster::view::View;
use orca_diagnose::why::explain_failure;
use orca_model::collections::SortedMap;
use orca_model::command::Command;
use orca_model::desired::DesiredStateDelta;
use orca_model::event::Actor;
use orca_model::status::rebalance::Rebalance;
use rand::Rng;

use super::{DesiredStateUpdate, SimEvent, World, invariant};

impl World {
    /// Passes the current state to the leader, and executes its actions.
    pub(super) fn notify_leader_of_state(&mut self) {
        if let Some(leader) = &mut self.leader {
            leader.handle_state(Arc::clone(&self.state), self.now);
        }
        self.run_leader();
    }

    pub(super) fn commit_proposal(&mut self, term: u64, command: Command) {
        // A proposal of a lost term was either replicated in time or not.
        if term != self.term && self.rng.random_bool(0.5) {
            return;
        }

        self.commit(command, Actor::Orca);
        if let Some(leader) = &mut self.leader {
            leader.handle_state(Arc::clone(&self.state), self.now);
            if term == self.term {
                leader.handle_proposed(self.now);
            }
        }

        self.run_leader();
    }

    pub(super) fn elect(&mut self) {
        self.term += 1;
        self.record(format!("leader of term {}", self.term));
        let mut leader = Leader::new(self.term, Arc::clone(&self.state), self.now, explain_failure);
        leader.set_default_min_healthy(self.default_min_healthy);
        leader.compare_with_full_plan();
        leader.handle_clock(self.wall_clock(), self.now);

        // Agents stay in contact with every server, so a new leader knows when each was last seen.
        for node in self.nodes.values() {
            node.last_contact.into_iter().for_each(|at| leader.handle_contact(node.id, at));
        }

        self.leader = Some(leader);
        self.next_leader_wakeup = None;
        self.notify_leader_of_restarts();
        self.run_leader();
    }

    pub(super) fn run_leader(&mut self) {
        let Some(leader) = &mut self.leader else { return };
        let mut actions = Vec::new();
        while let Some(action) = leader.poll_action() {
            actions.push(action);
        }

        let wake = leader.poll_timeout(self.now);
        invariant::reports_before_decisions::check(self, actions.len());
        for action in actions {
            match action {
                LeaderAction::Propose(command) => {
                    invariant::rollout_availability::check(self, &command);
                    invariant::route_continuity::check_drains(self, &command);
                    invariant::drain_before_stop::record_stops_without_replacement(self, &command);
                    invariant::safe_rebalance::check_proposal(self, &command);
                    let term = self.term;
                    let delay = self.rng.random_range(1..30);
                    self.schedule(delay, SimEvent::Commit { term, command });
                }
                LeaderAction::SendDesiredState(id, desired) => {
                    let now = self.now;
                    let term = self.term;
                    let Some(node) = self.nodes.get_mut(&id) else { continue };
                    if node.cut_off {
                        // This closes its session, and the next one starts with a full desired state.
                        node.last_sent = None;
                        continue;
                    }

                    let session = (term, node.incarnation);
                    let before =
                        node.last_sent.take().filter(|(term, incarnation, _)| (*term, *incarnation) == session);
                    let update = match before {
                        Some((_, _, before)) => {
                            DesiredStateUpdate::Delta(Box::new(DesiredStateDelta::between(&before, &desired)))
                        }
                        None => DesiredStateUpdate::Full(desired.clone()),
                    };

                    node.last_sent = Some((term, node.incarnation, *desired));
                    let arrives = (now + Duration::from_millis(self.rng.random_range(1..20)))
                        .max(node.last_desired_state_arrival);
                    node.last_desired_state_arrival = arrives;

                    let incarnation = node.incarnation;
                    let delay = arrives.since(now).as_millis() as u64;
                    self.schedule(delay, SimEvent::UpdateArrives { node: id, incarnation, update });
                }
            }
        }

        let wake = wake.map(|(at, _)| at.max(self.now + Duration::from_millis(1)));
        if wake != self.next_leader_wakeup {
            self.next_leader_wakeup = wake;
            if let Some(at) = wake {
                let term = self.term;
                self.schedule(at.since(self.now).as_millis() as u64, SimEvent::LeaderWakes { term });
            }
        }
    }

    /// Replaces the leader immediately.
    pub fn change_leader(&mut self) {
        self.elect();
    }

    /// Passes announced restarts to the leader. Nodes announce them to all control nodes, so a new leader has them too.
    pub(super) fn notify_leader_of_restarts(&mut self) {
        if let Some(leader) = &mut self.leader {
            leader.handle_restarts(self.nodes.values().filter_map(|node| Some((node.id, node.restarting?))).collect());
        }
    }

    /// Calls `read` with the leader's view of the cluster. Returns `None` while there is no leader.
    pub fn with_view<T>(&self, read: impl FnOnce(View<'_>) -> T) -> Option<T> {
        let leader = self.leader.as_ref()?;
        let recent = SortedMap::new();
        let inventory = leader.inventory();
        let sent = leader.sent_versions();
        Some(read(View { state: &self.state, inventory, sent_versions: sent, recent_traffic: &recent, now: self.now }))
    }

    pub fn plan_rebalance(&self) -> Rebalance {
        self.with_view(rebalance::plan).unwrap_or_default()
    }

    /// The command that executes the current rebalance plan.
    pub fn rebalance_command(&self) -> Command {
        Command::Rebalance { parent: self.state.generation, targets: self.plan_rebalance().targets() }
    }
}
