//! The inputs and the result of a check.

use std::fmt::Display;
use std::sync::Arc;

use orca_cluster::view::View;
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::diagnosis::Diagnosis;
use orca_model::diagnosis::health::HealthCode;
use orca_model::id::{NodeId, ReplicaId, ServiceName};
use orca_model::replication::ReplicationReport;
use orca_model::report::replica::Phase;
use orca_model::report::symptoms::{ConnectResult, ServiceSymptoms, Symptoms};
use orca_model::report::waiting::WaitReason;
use orca_model::rights::Projects;
use orca_model::state::{DeployedService, PlacementState};
use orca_model::time::Timestamp;

use crate::finding::Finding;
use crate::log::history::TimedLine;

/// The leader's measurements.
#[derive(Debug, Clone, Copy)]
pub struct Inputs<'a> {
    pub view: View<'a>,
    pub waiting: &'a SortedMap<ServiceName, Vec<WaitReason>>,
    pub scope: Scope<'a>,
    pub replication: Option<&'a ReplicationReport>,
    pub disk: &'a DiskProbe,
    /// The expiry time of each user-provided certificate; `None` if it cannot be read.
    pub supplied_certificates: &'a SortedMap<ServiceName, Option<Timestamp>>,
    /// The recent lines of replicas, oldest first. Only those of the services in scope and their dependencies in the same
    /// project are read.
    pub logs: &'a SortedMap<ReplicaId, Arc<[TimedLine]>>,
}

/// The part of the cluster to report on. A narrower scope has only the findings that affect its services.
#[derive(Debug, Clone, Copy)]
pub enum Scope<'a> {
    Cluster,
    /// Includes their preview environments.
    Projects(&'a Projects),
    Service(&'a ServiceName),
}

/// The result of a test write to the leader's data directory.
#[derive(Debug, Clone)]
pub enum DiskProbe {
    Responds,
    Pending,
    Hangs(Diagnosis),
}

impl<'a> Inputs<'a> {
    pub(crate) fn includes(&self, name: &ServiceName) -> bool {
        match self.scope {
            Scope::Cluster => true,
            Scope::Projects(projects) => projects.contains(self.view.state.owner(&name.project)),
            Scope::Service(service) => service == name,
        }
    }

    pub(crate) fn services(&self) -> Vec<(&'a ServiceName, &'a DeployedService)> {
        self.view.state.services.iter().filter(|(name, _)| self.includes(name)).collect()
    }

    /// The services for which a node has counted requests or connections recently. Most have none in a large cluster.
    pub(crate) fn services_with_symptoms(&self) -> Vec<(&'a ServiceName, &'a DeployedService)> {
        let nodes = self.symptoms().into_iter();
        let names: SortedSet<&ServiceName> = nodes.flat_map(|(_, symptoms)| symptoms.services.keys()).collect();

        let state = self.view.state;
        let selected = names.into_iter().filter(|name| self.includes(name));
        selected.filter_map(|name| state.services.get_key_value(name)).collect()
    }

    /// The reasons for which the planner makes no progress with a service.
    pub(crate) fn wait_reasons(&self, name: &ServiceName) -> &'a [WaitReason] {
        self.waiting.get(name).map_or(&[], Vec::as_slice)
    }

    /// Whether the node's last report is current.
    pub(crate) fn is_reporting(&self, node: NodeId) -> bool {
        self.view.inventory.last_report_at(node).is_some() && !self.view.inventory.is_unreachable(node, self.view.now)
    }

    /// Whether the node has been unreachable for longer than a restart or a short stall explains.
    pub(crate) fn is_unreachable(&self, node: NodeId) -> bool {
        let View { state, inventory, now, .. } = self.view;
        let is_dead = state.nodes.get(&node).is_some_and(|record| record.dead);
        inventory.is_unreachable(node, now) && (is_dead || now >= inventory.declared_dead_at(node))
    }

    /// The measurements that a node reports for the health checks, if its report is current.
    pub(crate) fn symptoms_of(&self, node: NodeId) -> Option<&'a Symptoms> {
        let inventory = self.view.inventory;
        inventory.node_report(node).filter(|_| self.is_reporting(node))?.symptoms.as_deref()
    }

    /// The current symptoms of each node that reports them.
    pub(crate) fn symptoms(&self) -> Vec<(NodeId, &'a Symptoms)> {
        self.view.state.nodes.keys().filter_map(|node| Some((*node, self.symptoms_of(*node)?))).collect()
    }

    /// The reason why the symptoms of workloads are incomplete, if they are.
    pub(crate) fn missing_measurements(&self) -> Option<String> {
        let nodes = self.view.state.nodes.iter().filter(|(id, node)| !node.witness && self.symptoms_of(**id).is_none());
        let names: Vec<&str> = nodes.map(|(_, node)| node.name.as_str()).collect();
        (!names.is_empty()).then(|| format!("no current measurements from {}", names.join(", ")))
    }

    /// Whether the node reports that the replica is not up, as in a crash loop. There is nothing to measure then.
    pub(crate) fn is_down(&self, node: NodeId, replica: ReplicaId) -> bool {
        let report = self.view.inventory.replica(node, replica);
        report.is_some_and(|report| !matches!(report.phase, Phase::Ready | Phase::Unready))
    }

    /// The services that have a serving replica on a node.
    pub(crate) fn services_serving_on(&self, node: NodeId) -> SortedSet<ServiceName> {
        let placements = self.view.state.placements.values();
        let serving = placements.filter(|placement| placement.node == node && placement.state == PlacementState::Serve);
        serving.map(|placement| placement.service.clone()).collect()
    }
}

#[derive(Debug)]
pub(crate) struct Check {
    pub name: &'static str,
    /// The statement that holds if the check passes.
    pub success_text: &'static str,
    /// The reason why the check is incomplete.
    pub unknown_reason: Option<String>,
    pub findings: Vec<Finding>,
}

impl Check {
    pub fn new(name: &'static str, success_text: &'static str) -> Check {
        Check { name, success_text, unknown_reason: None, findings: Vec::new() }
    }

    /// Removes the services outside the scope, and the findings that affect no others. For this to be sufficient, the
    /// texts of a finding that spans projects must not name services.
    pub fn restrict_to_scope(mut self, inputs: &Inputs<'_>) -> Check {
        if matches!(inputs.scope, Scope::Cluster) {
            return self;
        }

        let before = self.findings.len();
        self.findings.retain_mut(|finding| {
            finding.services.retain(|service| inputs.includes(service));
            !finding.services.is_empty()
        });
        if self.findings.len() < before {
            self.success_text = "no problem affects the selected services";
        }
        self
    }
}

/// A warning without services, nodes or evidence. `id` distinguishes it from others with the same code.
pub(crate) fn warning(code: impl Into<HealthCode>, id: impl Display, cause: String, fix: String) -> Finding {
    Finding::new(code, cause, fix).with_key(&id)
}

/// The TCP connections of the last minute whose result matches.
pub(crate) fn count_connections(symptoms: &ServiceSymptoms, matches: impl Fn(ConnectResult) -> bool) -> u64 {
    let all = symptoms.by_name.iter().chain(&symptoms.by_port);
    all.filter(|(result, _)| matches(**result)).map(|(_, count)| count.last_minute).sum()
}

pub(crate) fn is_connect_failure(result: ConnectResult) -> bool {
    !matches!(result, ConnectResult::Connected | ConnectResult::AddressDenied)
}
