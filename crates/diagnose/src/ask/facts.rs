//! The inputs of the analysis: the cluster's status and the dependencies between services.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use ipnet::IpNet;
use orca_cluster::view::View;
use orca_model::diagnosis::finding::Finding;
use orca_model::diagnosis::health::Health;
use orca_model::diagnosis::{Code, Diagnosis};
use orca_model::event::Event;
use orca_model::id::{Label, ReplicaId, ServiceName};
use orca_model::report::waiting::WaitReason;
use orca_model::resource::Memory;
use orca_model::secret::SecretName;
use orca_model::spec::edge::{Edge, RateLimit};
use orca_model::spec::template::Template;
use orca_model::spec::{Host, Service};
use orca_model::state::{SecretRecord, State};
use orca_model::status::{NodeStatus, ServiceState, ServiceStatus};
use orca_model::time::Timestamp;

use crate::{status, why};

/// The maximum number of diagnoses considered per service.
const DIAGNOSES_MAX: usize = 6;

/// A snapshot limited to the services that the caller may see. It contains no variable values.
#[derive(Debug, Clone, Default)]
pub struct Facts {
    /// Wall-clock time, like all other times here.
    pub now: Timestamp,
    pub services: BTreeMap<ServiceName, ServiceFacts>,
    pub nodes: Vec<NodeStatus>,
    /// Oldest first.
    pub events: Vec<Arc<Event>>,
    /// The recent log lines that were fetched, oldest first.
    pub lines: BTreeMap<ServiceName, Vec<Line>>,
    /// The `orca doctor` checks of the responding server.
    pub findings: Vec<Finding>,
    /// The result of the cluster's health checks.
    pub health: Health,
}

/// The status, diagnoses and relevant settings of one service.
#[derive(Debug, Clone)]
pub struct ServiceFacts {
    pub status: ServiceStatus,
    /// Its diagnoses, worst first.
    pub diagnoses: Vec<Diagnosis>,
    pub port: Option<u16>,
    pub memory: Option<Memory>,
    pub hosts: BTreeSet<String>,
    /// The services in `depends_on` and those that its variables name as a host.
    pub dependencies: BTreeSet<ServiceName>,
    /// The secrets that it refers to.
    pub secrets: BTreeMap<SecretName, SecretVersion>,
    /// The proxy's configured rejection rules: the HTTP status, the key, and a description of the setting.
    pub rejection_rules: Vec<(u16, &'static str, String)>,
}

/// When and by whom a secret's current value was set.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SecretVersion {
    pub at: Timestamp,
    pub by: String,
    /// Whether the secret had a different value before.
    pub is_changed: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Line {
    pub at: Timestamp,
    pub replica: Option<ReplicaId>,
    pub text: String,
}

impl Facts {
    /// The caller adds log lines, findings and health. `can_read` is called for each project, and once for items
    /// without a project.
    pub fn of(
        view: View<'_>,
        waiting: &BTreeMap<ServiceName, Vec<WaitReason>>,
        can_read: impl Fn(Option<&Label>) -> bool,
    ) -> Facts {
        let status = status::status(view, waiting);
        let services = status.services.into_iter().filter(|service| can_read(Some(&service.name.project)));
        let services = services.filter_map(|status| {
            let name = status.name.clone();
            let spec = view.state.services.get(&name)?.spec();
            let waiting = waiting.get(&name).map_or(&[][..], Vec::as_slice);
            let mut dependencies = find_dependencies(view.state, &name, spec);
            dependencies.retain(|dependency| can_read(Some(&dependency.project)));
            let service = ServiceFacts {
                diagnoses: why::diagnoses(view, &name, waiting, DIAGNOSES_MAX),
                port: spec.port,
                memory: spec.resources.memory,
                hosts: hosts(spec),
                dependencies,
                secrets: secrets(view.state, &name.project, spec),
                rejection_rules: rejection_rules(&spec.edge),
                status,
            };
            Some((name, service))
        });

        Facts {
            now: status.at,
            services: services.collect(),
            nodes: status.nodes,
            events: view
                .state
                .events
                .iter()
                .filter(|event| can_read(event.service.as_ref().map(|service| &service.project)))
                .cloned()
                .collect(),
            lines: BTreeMap::new(),
            findings: Vec::new(),
            health: Health::default(),
        }
    }

    /// Whether the service has a problem worth reporting.
    pub fn is_unhealthy(&self, name: &ServiceName) -> bool {
        self.services.get(name).is_some_and(|service| service.is_unhealthy() || service.lacks_backup())
    }
}

impl ServiceFacts {
    pub fn is_unhealthy(&self) -> bool {
        self.diagnoses.iter().any(is_problem)
            || match self.status.state {
                ServiceState::Running
                | ServiceState::Starting
                | ServiceState::Stopped
                | ServiceState::Removing
                | ServiceState::Updating => false,
                ServiceState::RollingBack
                | ServiceState::Canary
                | ServiceState::Degraded
                | ServiceState::Unknown
                | ServiceState::Failing
                | ServiceState::CrashLooping => true,
            }
    }

    /// Whether a volume was not backed up last time, or cannot be restored.
    pub fn lacks_backup(&self) -> bool {
        self.status.backups.iter().any(|backup| backup.record.current_error().is_some())
    }

    /// Whether requests or connections to it fail now.
    pub fn is_down(&self) -> bool {
        self.status.ready == 0 && !self.status.job
    }
}

fn rejection_rules(edge: &Edge) -> Vec<(u16, &'static str, String)> {
    let rate = edge.rate_limit.map(|limit| {
        let RateLimit { requests_per_second, burst } = limit;
        let text = format!("each client may send {requests_per_second} requests a second, and {burst} at once");
        (429, "rate_limit", text)
    });
    let body = edge.max_body.map(|limit| (413, "max_body", format!("the body of a request may have {limit}")));
    let login = (!edge.basic_auth.is_empty()).then(|| (401, "basic_auth", "clients have to log in".to_owned()));

    let allow = (403, "allow", format!("only clients from {} may pass", join_networks(&edge.allow)));
    let deny = (403, "deny", format!("clients from {} may not pass", join_networks(&edge.deny)));
    let addresses = [(&edge.deny, deny), (&edge.allow, allow)].into_iter().filter(|(list, _)| !list.is_empty());
    [rate, body, login].into_iter().flatten().chain(addresses.map(|(_, rule)| rule)).collect()
}

fn hosts(spec: &Service) -> BTreeSet<String> {
    let hosts = spec.routes.iter().filter_map(|route| match &route.host {
        Host::Exact(name) | Host::Wildcard(name) => Some(name.clone()),
        Host::Any => None,
    });
    hosts.collect()
}

fn find_dependencies(state: &State, name: &ServiceName, spec: &Service) -> BTreeSet<ServiceName> {
    let mut dependencies: BTreeSet<ServiceName> =
        spec.depends_on.iter().map(|label| ServiceName::new(name.project.clone(), label.clone())).collect();

    // A variable may still contain a host name after its secrets are removed.
    for value in spec.env.values().map(without_secrets) {
        let hosts = value.split(['/', '@', ',', ' ']).filter_map(|part| part.split(':').next());
        dependencies.extend(hosts.filter_map(|host| resolve_host(state, name, host)));
    }

    dependencies.remove(name);
    dependencies
}

/// The service that a container of `from` reaches by this name.
fn resolve_host(state: &State, from: &ServiceName, host: &str) -> Option<ServiceName> {
    let (service, project) = match host.split_once('.') {
        Some((service, project)) => (service, Label::new(project).ok()?),
        None => (host, from.project.clone()),
    };
    let name = ServiceName::new(project, Label::new(service).ok()?);
    state.services.contains_key(&name).then_some(name)
}

fn secrets(state: &State, project: &Label, spec: &Service) -> BTreeMap<SecretName, SecretVersion> {
    let records = spec.secrets().into_iter().filter_map(|name| state.secret(project, name));
    records.map(|(name, record)| (name, current_version(record))).collect()
}

fn current_version(record: &SecretRecord) -> SecretVersion {
    SecretVersion { at: record.at, by: record.by.to_string(), is_changed: record.version > 1 }
}

fn is_problem(diagnosis: &Diagnosis) -> bool {
    // After a reboot, the service's state shows whether it has recovered.
    !matches!(
        diagnosis.code,
        Code::Starting | Code::LocalOnlyDns | Code::Stopped | Code::Removing | Code::EndedWithEngine
    )
}

fn join_networks(networks: &BTreeSet<IpNet>) -> String {
    networks.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}

fn without_secrets(value: &Template) -> String {
    value.resolve(|_| Some(String::new())).unwrap_or_default()
}
