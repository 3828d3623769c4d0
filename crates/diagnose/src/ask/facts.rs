//! The inputs of the analysis: the cluster's status, events and findings.

use std::sync::Arc;

use ipnet::IpNet;
use orca_cluster::view::View;
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::diagnosis::finding::Finding as DoctorFinding;
use orca_model::diagnosis::health::Health;
use orca_model::event::Event;
use orca_model::id::{Label, ServiceName};
use orca_model::report::waiting::WaitReason;
use orca_model::secret::SecretName;
use orca_model::spec::edge::{Edge, RateLimit};
use orca_model::spec::{Host, Service};
use orca_model::status::{NodeStatus, ServiceStatus};
use orca_model::time::Timestamp;

use crate::finding::Finding;
use crate::health::Evaluation;
use crate::status;

/// A snapshot limited to the services that the caller may see. It contains no variable values.
#[derive(Debug, Clone, Default)]
pub struct Facts {
    /// Wall-clock time, like all other times here.
    pub now: Timestamp,
    pub services: SortedMap<ServiceName, ServiceFacts>,
    pub nodes: Vec<NodeStatus>,
    /// Oldest first.
    pub events: Vec<Arc<Event>>,
    /// The `orca doctor` checks of the responding server.
    pub findings: Vec<DoctorFinding>,
    /// The result of the cluster's health checks.
    pub health: Health,
    /// The findings of those checks.
    pub problems: Vec<Finding>,
}

/// The status, finding and relevant settings of one service.
#[derive(Debug, Clone)]
pub struct ServiceFacts {
    pub status: ServiceStatus,
    pub finding: Option<Finding>,
    pub hosts: SortedSet<String>,
    /// The secrets that it refers to.
    pub secrets: Vec<SecretName>,
    /// The proxy's configured rejection rules: the HTTP status, the key, and a description of the setting.
    pub rejection_rules: Vec<(u16, &'static str, String)>,
}

impl Facts {
    /// The caller adds the server's own findings. `can_read` is called for each project, and once for items without a
    /// project. `evaluation` must be limited to the same scope.
    pub fn of(
        view: View<'_>,
        waiting: &SortedMap<ServiceName, Vec<WaitReason>>,
        mut evaluation: Evaluation,
        can_read: impl Fn(Option<&Label>) -> bool,
    ) -> Facts {
        let status = status::status_of(view, waiting, |name| can_read(Some(&name.project)));
        let services = status.services.into_iter().filter_map(|status| {
            let name = status.name.clone();
            let spec = view.state.services.get(&name)?.spec();
            let secrets = spec.secrets().into_iter().filter_map(|secret| view.state.secret(&name.project, secret));

            let service = ServiceFacts {
                status,
                finding: evaluation.services.remove(&name),
                hosts: hosts(spec),
                secrets: secrets.map(|(secret, _)| secret).collect(),
                rejection_rules: rejection_rules(&spec.edge),
            };
            Some((name, service))
        });
        let services = services.collect();

        let events = view.state.events.iter();
        let events = events.filter(|event| can_read(event.service.as_ref().map(|service| &service.project)));
        Facts {
            now: status.at,
            services,
            nodes: status.nodes,
            events: events.cloned().collect(),
            findings: Vec::new(),
            health: evaluation.health,
            problems: evaluation.findings,
        }
    }

    /// Whether the service has a problem worth reporting.
    pub fn is_unhealthy(&self, name: &ServiceName) -> bool {
        self.services.get(name).is_some_and(|service| service.is_unhealthy() || service.lacks_backup())
    }
}

impl ServiceFacts {
    pub fn is_unhealthy(&self) -> bool {
        self.finding.as_ref().is_some_and(Finding::is_problem)
    }

    /// Whether a volume was not backed up last time, or cannot be restored.
    pub fn lacks_backup(&self) -> bool {
        self.status.backups.iter().any(|backup| backup.record.current_error().is_some())
    }
}

fn rejection_rules(edge: &Edge) -> Vec<(u16, &'static str, String)> {
    let rate = edge.rate_limit.map(|limit| {
        let RateLimit { requests_per_second, burst } = limit;
        let mut text = format!("each client may send {requests_per_second} requests a second, and {burst} at once");
        if !edge.rate_limit_paths.is_empty() {
            text.push_str(&format!(", to {}", Vec::from_iter(edge.rate_limit_paths.iter().cloned()).join(", ")));
        }
        (429, "rate_limit", text)
    });
    let body = edge.max_body.map(|limit| (413, "max_body", format!("the body of a request may have {limit}")));
    let login = (!edge.basic_auth.is_empty()).then(|| (401, "basic_auth", "clients have to log in".to_owned()));

    let allow = (403, "allow", format!("only clients from {} may pass", join_networks(&edge.allow)));
    let deny = (403, "deny", format!("clients from {} may not pass", join_networks(&edge.deny)));
    let addresses = [(&edge.deny, deny), (&edge.allow, allow)].into_iter().filter(|(list, _)| !list.is_empty());
    [rate, body, login].into_iter().flatten().chain(addresses.map(|(_, rule)| rule)).collect()
}

fn hosts(spec: &Service) -> SortedSet<String> {
    let hosts = spec.routes.iter().filter_map(|route| match &route.host {
        Host::Exact(name) | Host::Wildcard(name) => Some(name.clone()),
        Host::Any => None,
    });
    hosts.collect()
}

fn join_networks(networks: &SortedSet<IpNet>) -> String {
    networks.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}
