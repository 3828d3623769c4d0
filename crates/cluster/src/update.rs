//! The decisions of `orca update`: the order of the nodes, the health verdict and the rollback.
//!
//! Each node stores its own progress, and every step is derived from the current status of all nodes. A lost response
//! or a rerun of the command therefore needs no special handling. Only one node changes its binary at a time.

use std::time::Duration;

use orca_model::collections::SortedSet;
use orca_model::id::ReplicaId;
use orca_model::release::installation::{InstallPhase, NodeUpdate};
use orca_model::report::replica::{Engine, Phase};
use orca_model::state::NodeRole;
use orca_model::status::{NodeCondition, NodeStatus, Status};

/// How long a node must stay healthy with the new binary.
pub const HEALTHY_FOR: Duration = Duration::from_secs(10);
/// How long a node waits for the confirmation of a new binary before it rolls back.
pub const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(90);
/// The time limit for the update or the rollback of one node. It covers the reload and the wait for confirmation.
pub const NODE_UPDATE_TIMEOUT: Duration = Duration::from_secs(180);
/// How long the nodes remain reserved for a command that has stopped sending requests.
pub const LEASE_DURATION: Duration = Duration::from_secs(30);

/// The current status of one node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeView {
    pub name: String,
    pub rank: Rank,
    /// Why the node is not healthy.
    pub problem: Option<String>,
    /// Absent if the node did not respond.
    pub update: Option<NodeUpdate>,
}

/// Nodes are updated in this order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Rank {
    Agent,
    Follower,
    Leader,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    Wait,
    Install(String),
    Confirm(String),
    RollBack(String),
    /// Every node runs the release and is healthy.
    Complete,
    /// The rollback has finished. The `remaining` nodes may still run the new binary.
    Failed {
        cause: String,
        remaining: Vec<String>,
    },
}

/// One run of the command. Times are measured from its start.
#[derive(Debug, Default)]
pub struct Update {
    failure: Option<String>,
    /// The node that was selected last, and when the update last made progress.
    selected_node: Option<String>,
    last_progress_at: Duration,
    /// When a node was last seen during its reload.
    switching_at: Duration,
    healthy_since: Option<Duration>,
    /// Nodes that may run the new binary.
    changed_nodes: SortedSet<String>,
    /// Nodes that the rollback no longer waits for.
    skipped: SortedSet<String>,
}

/// The problem on one node that makes the update fail.
#[derive(Debug, thiserror::Error)]
#[error("{node}: {problem}")]
struct NodeFailure {
    node: String,
    problem: String,
}

impl NodeView {
    /// `before` is the status at the start of the update. Faults that it already had are not blamed on the release.
    pub fn new(node: &NodeStatus, update: Result<NodeUpdate, String>, status: &Status, before: &Status) -> NodeView {
        let rank = match node.role {
            NodeRole::Agent => Rank::Agent,
            NodeRole::Server if node.is_leader => Rank::Leader,
            NodeRole::Server => Rank::Follower,
        };
        let problem = match &update {
            Err(cause) => Some(cause.clone()),
            Ok(update) => unavailability(node)
                .or_else(|| update.replication_error.clone())
                .or_else(|| regression(node, status, before)),
        };
        NodeView { name: node.name.clone(), rank, problem, update: update.ok() }
    }

    fn failure(&self, problem: &str) -> NodeFailure {
        NodeFailure { node: self.name.clone(), problem: problem.to_owned() }
    }

    fn phase(&self) -> Option<InstallPhase> {
        self.update.as_ref()?.phase()
    }

    fn runs_release(&self) -> bool {
        self.update.as_ref().is_some_and(NodeUpdate::runs_release)
    }
}

impl Update {
    /// Starts the rollback. The first cause is kept.
    pub fn fail(&mut self, cause: String, now: Duration) {
        if self.failure.is_none() {
            self.failure = Some(cause);
            self.selected_node = None;
            self.last_progress_at = now;
        }
    }

    /// Excludes a node from the rollback. Its binary is unknown, so the result lists it as remaining.
    pub fn skip(&mut self, node: &str) {
        self.changed_nodes.insert(node.to_owned());
        self.skipped.insert(node.to_owned());
    }

    pub fn skipped(&self) -> &SortedSet<String> {
        &self.skipped
    }

    pub fn failure(&self) -> Option<&str> {
        self.failure.as_deref()
    }

    /// Unless the update has failed, the release must be staged on every node.
    pub fn next(&mut self, nodes: &[NodeView], now: Duration) -> Step {
        for node in nodes.iter().filter(|node| node.update.is_some()) {
            if node.phase().is_some_and(|phase| phase.is_reversible() || phase == InstallPhase::RollingBack) {
                self.changed_nodes.insert(node.name.clone());
            } else {
                self.changed_nodes.remove(&node.name);
            }
        }

        let cause = match self.failure.clone() {
            Some(cause) => cause,
            None => match self.advance(nodes, now) {
                Ok(step) => return step,
                Err(failure) => failure.to_string(),
            },
        };

        self.fail(cause.clone(), now);
        self.roll_back(nodes, now)
            .unwrap_or_else(|| Step::Failed { cause, remaining: self.changed_nodes.iter().cloned().collect() })
    }

    fn advance(&mut self, nodes: &[NodeView], now: Duration) -> Result<Step, NodeFailure> {
        let healthy_since = self.healthy_since.take();
        for node in nodes {
            let Some(installation) = node.update.as_ref().and_then(|update| update.installation.as_ref()) else {
                continue;
            };
            if matches!(installation.phase, InstallPhase::RollingBack | InstallPhase::RolledBack) {
                let cause = installation.cause.as_deref().unwrap_or("it rolled back");
                return Err(node.failure(cause));
            }
        }

        if let Some(node) = node_in_phase(nodes, InstallPhase::Switching) {
            self.switching_at = now;
            return self.wait(node, "the new binary did not take over", now, NODE_UPDATE_TIMEOUT);
        }

        if let Some(node) = node_in_phase(nodes, InstallPhase::Trial) {
            let other_binary = (!node.runs_release()).then_some("it does not run the binary of the release");
            if let Some(problem) = node.problem.as_deref().or(other_binary) {
                // Fail no later than the node's own timeout, which reports a less specific cause.
                return self.wait(
                    node,
                    problem,
                    now,
                    self.switching_at.saturating_sub(self.last_progress_at) + CONFIRMATION_TIMEOUT,
                );
            }
            let healthy_since = *self.healthy_since.insert(healthy_since.unwrap_or(now));
            if now.saturating_sub(healthy_since) < HEALTHY_FOR {
                return Ok(Step::Wait);
            }
            self.last_progress_at = now;
            self.healthy_since = None;
            return Ok(Step::Confirm(node.name.clone()));
        }

        if let Some((node, problem)) = nodes.iter().find_map(|node| Some((node, node.problem.as_deref()?))) {
            return self.wait(node, problem, now, NODE_UPDATE_TIMEOUT);
        }

        // Prefer the node that is already selected, because its install request may still arrive.
        let outdated = nodes.iter().filter(|node| !node.runs_release());
        let Some(node) = outdated.min_by_key(|node| (self.selected_node.as_ref() != Some(&node.name), node.rank))
        else {
            return Ok(Step::Complete);
        };

        if node.phase() != Some(InstallPhase::Staged) {
            return Err(node.failure("its binary was replaced during the update"));
        }

        self.select(node, now);
        self.wait(node, "it did not start the installation", now, NODE_UPDATE_TIMEOUT)?;
        self.changed_nodes.insert(node.name.clone());
        Ok(Step::Install(node.name.clone()))
    }

    fn wait(&self, node: &NodeView, problem: &str, now: Duration, max: Duration) -> Result<Step, NodeFailure> {
        if now.saturating_sub(self.last_progress_at) < max { Ok(Step::Wait) } else { Err(node.failure(problem)) }
    }

    fn select(&mut self, node: &NodeView, now: Duration) {
        if self.selected_node.as_ref() != Some(&node.name) {
            self.selected_node = Some(node.name.clone());
            self.last_progress_at = now;
        }
    }

    /// Returns nothing when no node is left.
    fn roll_back(&mut self, nodes: &[NodeView], now: Duration) -> Option<Step> {
        let candidates = nodes.iter().filter(|node| !self.skipped.contains(&node.name));
        let keyed = candidates.filter_map(|node| {
            Some((
                (
                    rollback_priority(node, &self.changed_nodes)?,
                    self.selected_node.as_ref() != Some(&node.name),
                    node.rank,
                ),
                node,
            ))
        });
        let (_, node) = keyed.min_by_key(|(key, _)| *key)?;
        self.select(node, now);
        if now.saturating_sub(self.last_progress_at) >= NODE_UPDATE_TIMEOUT {
            // Without a leader no node responds, and one timeout covers them all.
            let unreachable = nodes.iter().filter(|node| node.update.is_none());
            self.skipped.extend(unreachable.chain([node]).map(|node| node.name.clone()));
            return Some(Step::Wait);
        }

        let is_reversible = node.phase().is_some_and(InstallPhase::is_reversible);
        Some(if is_reversible { Step::RollBack(node.name.clone()) } else { Step::Wait })
    }
}

fn node_in_phase(nodes: &[NodeView], phase: InstallPhase) -> Option<&NodeView> {
    nodes.iter().find(|node| node.phase() == Some(phase))
}

/// Nodes with a lower value are rolled back first. `None` if the node needs no rollback.
fn rollback_priority(node: &NodeView, changed_nodes: &SortedSet<String>) -> Option<u8> {
    match node.phase() {
        Some(InstallPhase::RollingBack) => Some(0),
        Some(InstallPhase::Switching | InstallPhase::Trial) => Some(1),
        // It must be healthy again before the next node hands over, or two servers could be unavailable.
        Some(InstallPhase::RolledBack) if node.problem.is_some() => Some(2),
        None if node.update.is_none() && changed_nodes.contains(&node.name) => Some(2),
        Some(InstallPhase::Confirmed) => Some(3),
        Some(InstallPhase::Staged | InstallPhase::Finishing | InstallPhase::RolledBack) | None => None,
    }
}

/// Why a node is down, if it is.
pub fn unavailability(node: &NodeStatus) -> Option<String> {
    let problem = match node.condition {
        NodeCondition::Alive if node.restarting => "it is restarting",
        NodeCondition::Alive => return None,
        NodeCondition::Suspect | NodeCondition::Dead | NodeCondition::NotReported => "it does not report to the leader",
        NodeCondition::Unknown => "its status is unknown",
    };
    Some(problem.to_owned())
}

/// Something on the node that worked before the update and does not work now.
fn regression(node: &NodeStatus, status: &Status, before: &Status) -> Option<String> {
    let earlier = before.nodes.iter().find(|earlier| earlier.id == node.id).and_then(|node| node.facts.as_ref());
    if let (Some(earlier), Some(facts)) = (earlier, &node.facts) {
        if let (None, Some(error)) = (&earlier.error_message, &facts.error_message) {
            return Some(error.clone());
        }
        if matches!(earlier.container_engine, Engine::Ready { .. })
            && !matches!(facts.container_engine, Engine::Ready { .. })
        {
            return Some("it cannot reach Docker".to_owned());
        }
    }

    let replicas = before.services.iter().flat_map(|service| &service.replicas);
    let were_ready: SortedSet<ReplicaId> = replicas
        .filter(|replica| replica.phase == Phase::Ready && !replica.is_one_off)
        .map(|replica| replica.id)
        .collect();
    status.services.iter().find_map(|service| {
        let mut on_node = service.replicas.iter().filter(|replica| replica.node == node.id && !replica.leaving);
        let replica = on_node.find(|replica| were_ready.contains(&replica.id) && replica.phase != Phase::Ready)?;
        Some(format!("replica {} of {} is no longer ready", replica.id, service.name))
    })
}

#[cfg(test)]
mod tests;
