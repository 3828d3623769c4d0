//! The desired state of one node. It is complete and numbered, so delivery is idempotent and an outdated one is
//! rejected. Its secrets are sealed to the node's key, so the node's checkpoint contains no plaintext secrets.

mod changes;
mod forwarding;
mod volumes;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use crate::certificate::KeyName;
use crate::id::Generation;
use crate::id::DesiredStateVersion;
use crate::id::Label;
use crate::id::ReplicaId;
use crate::id::Revision;
use crate::id::ServiceName;
use crate::resource::Resources;
use crate::route::Tables;
use crate::secret::{Sealed, SecretName};
use crate::spec::container::PullPolicy;
use crate::spec::template::{Template, argument_secrets};
use crate::spec::{
    Check, ContainerOptions, Deploy, HostAccess, ModuleLimits, Probe, Registry, SecretsAs, Service, Source, Transport,
    Volume,
};
use crate::state::RevisionRecord;
use crate::time::Timestamp;
use crate::volume::scan::Mount;
use crate::volume::scan::DesiredVolumes;
pub use changes::MapDelta;
pub use changes::DesiredStateDelta;
pub use forwarding::LogDestinations;
pub(crate) use volumes::copies_on;

/// A scheduled run may begin this long after it was due: time enough to give a silent node up and to have another replica
/// ready elsewhere.
pub const RUN_WITHIN: Duration = Duration::from_secs(5 * 60);

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct DesiredState {
    pub number: DesiredStateVersion,
    /// Of the state it was derived from.
    pub generation: Generation,
    /// Shared by the goals in which they are the same.
    pub replicas: BTreeMap<ReplicaId, Arc<DesiredReplica>>,
    pub tables: Tables,
    /// Every secret that its replicas or its tables refer to, newest version, for this node only.
    pub secrets: BTreeMap<SecretName, Sealed>,
    /// The private keys of the certificates in its tables, and what proxies have of their own, for this node only.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub keys: BTreeMap<KeyName, Sealed>,
    #[serde(default, skip_serializing_if = "LogDestinations::is_nowhere")]
    pub forwarding: LogDestinations,
    /// `[policy] allow_outbound`.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub allow_outbound: BTreeSet<IpNet>,
    #[serde(default, skip_serializing_if = "DesiredVolumes::is_empty")]
    pub volumes: DesiredVolumes,
}

impl DesiredState {
    /// The secrets that it refers to.
    pub fn secret_names(&self) -> BTreeSet<&SecretName> {
        let of_replicas = self.replicas.values().flat_map(|replica| replica.secrets.values());
        let of_tables = self.tables.services.values().flat_map(|upstream| upstream.secrets.values());
        of_replicas.chain(of_tables).chain(self.forwarding.secrets.values()).collect()
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DesiredReplica {
    pub service: ServiceName,
    /// The template it was made from; it never changes in a replica's life.
    pub revision: Revision,
    pub duty: DesiredPhase,
    /// How long the start of the container waits for a client to attach to its output.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub attach_timeout: Option<Duration>,
    pub workload: Workload,
    pub port: Option<u16>,
    /// Whether that port is for datagrams only: nothing accepts connections there.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub datagrams: bool,
    pub env: BTreeMap<String, Template>,
    /// Which secret each name in a template means: the project's own, else the global one. A name that is absent
    /// has no secret behind it.
    pub secrets: BTreeMap<String, SecretName>,
    pub resources: Resources,
    pub liveness: Option<Probe>,
    pub readiness: Option<Probe>,
    /// The scheduled runs that are its to make, once: when each was due, by the schedule's cron expression.
    #[serde(default)]
    pub runs: BTreeMap<String, Timestamp>,
    pub deploy: Deploy,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DesiredPhase {
    /// Be up; whether requests come is for the tables to say.
    Run,
    /// Have the image and the container ready to start, and do not start: another replica has to end first.
    Prepare,
    /// Run to its end, once: what has ended is not started again, and what may have begun is not made anew.
    Once,
    /// Stop with the grace the service asks for, then be gone.
    Stop,
    /// As [`Stop`](DesiredPhase::Stop), and take the service's volumes along.
    StopAndErase,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Workload {
    Container(Container),
    Module(DesiredModule),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Container {
    /// As written.
    pub image: String,
    /// `sha256:…` once the first replica of the revision has resolved it: every later one runs the same bytes.
    pub digest: Option<String>,
    /// Ask the registry even when an image of this name is here (`orca redeploy`).
    pub pull: bool,
    pub registry: Option<Registry>,
    pub command: Vec<String>,
    pub secrets_as: SecretsAs,
    pub volumes: Vec<Volume>,
    /// The storage of the volumes that have records, by the path in the container. A named volume without an entry is
    /// created under its plain name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub mounts: BTreeMap<String, Mount>,
    pub host: HostAccess,
    /// Whether an init is process 1. Not said: unless the image brings its own.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub init: Option<bool>,
    #[serde(default, skip_serializing_if = "ContainerOptions::is_default")]
    pub options: Box<ContainerOptions>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DesiredModule {
    /// For people.
    pub path: String,
    /// Hex SHA-256: how the node asks a control node for its bytes.
    pub digest: String,
    pub limits: ModuleLimits,
}

impl DesiredReplica {
    pub fn is_running(&self) -> bool {
        self.duty == DesiredPhase::Run
    }

    /// The secrets in its variables, arguments and files; see [`Service::replica_secrets`].
    pub fn replica_secrets(&self) -> BTreeSet<&SecretName> {
        let mut names: Vec<&str> = self.env.values().flat_map(Template::secrets).collect();
        if let Workload::Container(container) = &self.workload {
            names.extend(container.command.iter().flat_map(|argument| argument_secrets(argument)));
            names.extend(container.options.secrets());
        }
        names.into_iter().filter_map(|name| self.secrets.get(name)).collect()
    }

    /// The port that accepts connections once the replica is up.
    pub fn accepts_on(&self) -> Option<u16> {
        self.port.filter(|_| !self.datagrams)
    }

    /// The project's network: containers of a project reach each other by service name, and no others.
    pub fn network(&self) -> String {
        network_name(&self.service)
    }

    /// What its container is called on its node.
    pub fn container_name(&self, replica: ReplicaId) -> String {
        format!("orca-{}-{}-{replica}", self.service.project, self.service.service)
    }
}

/// What the network of a service's project is called on its node.
pub fn network_name(service: &ServiceName) -> String {
    format!("orca-{}", service.project.hyphenated())
}

/// The project whose network is called so.
pub fn project_of_network(name: &str) -> Option<Label> {
    Label::new(name.strip_prefix("orca-")?).ok()
}

/// One replica as its node needs it: what never changes in its life, and what newer revisions may change.
/// `means` says which secret a name in a template stands for; `runs` are those it was given.
pub(crate) fn replica_goal(
    service: &ServiceName,
    revision: Revision,
    duty: DesiredPhase,
    template: &RevisionRecord,
    newest: &RevisionRecord,
    means: impl Fn(&str) -> Option<SecretName>,
    runs: BTreeMap<String, Timestamp>,
) -> DesiredReplica {
    let spec = &template.spec;
    let named = spec.secrets().into_iter().chain(newest.spec.probe_secrets());
    let secrets = named.filter_map(|name| Some((name.to_owned(), means(name)?))).collect();
    let probe = |probe: &Option<Probe>| probe.as_ref().map(|probe| as_asked(probe, &newest.spec));
    DesiredReplica {
        service: service.clone(),
        revision,
        duty,
        attach_timeout: None,
        workload: workload(spec, template),
        port: spec.listens_on().map(|(port, _)| port),
        datagrams: matches!(spec.listens_on(), Some((_, Transport::Udp))),
        env: spec.env.clone(),
        secrets,
        resources: spec.resources,
        liveness: probe(&newest.spec.liveness),
        readiness: probe(&newest.spec.readiness),
        runs,
        deploy: newest.spec.deploy.clone(),
    }
}

/// The same of an attempt: nothing asks it anything and nobody reaches it, whatever its service is otherwise.
pub(crate) fn attempt_goal(goal: DesiredReplica, command: Option<&[String]>) -> DesiredReplica {
    let mut workload = goal.workload;
    if let (Workload::Container(container), Some(command)) = (&mut workload, command) {
        container.command = command.to_vec();
    }
    let (port, datagrams, liveness, readiness) = (None, false, None, None);
    DesiredReplica { workload, port, datagrams, liveness, readiness, runs: BTreeMap::new(), ..goal }
}

/// How long a container waits for its client: long enough for a leader change. The wait counts towards a job's timeout, so
/// it leaves half of that to a job whose client has gone.
pub(crate) fn attach_timeout(spec: &Service) -> Duration {
    const ATTACH_TIMEOUT: Duration = Duration::from_secs(15);
    spec.job.as_ref().map_or(ATTACH_TIMEOUT, |job| ATTACH_TIMEOUT.min(job.timeout / 2))
}

/// A probe as the proxy would ask: in the protocol that the replicas speak, and naming the host which clients name, if it
/// was not told another. Many frameworks refuse what they do not know.
fn as_asked(probe: &Probe, spec: &Service) -> Probe {
    let mut probe = probe.clone();
    if let Check::Http(_) = probe.check {
        probe.http.protocol = spec.edge.protocol;
        probe.http.host = probe.http.host.or_else(|| spec.probe_host().map(str::to_owned));
    }
    probe
}

pub(crate) fn workload(spec: &Service, record: &RevisionRecord) -> Workload {
    match &spec.source {
        Source::Image(image) => Workload::Container(Container {
            image: image.clone(),
            digest: record.digest.clone(),
            pull: (record.pull || spec.container.pull_policy == PullPolicy::Always) && record.digest.is_none(),
            registry: spec.registry.clone(),
            command: spec.command.clone(),
            secrets_as: spec.secrets_as,
            volumes: spec.volumes.clone(),
            mounts: BTreeMap::new(),
            host: spec.host,
            init: spec.init,
            options: Box::new(spec.container.clone()),
        }),
        Source::Module(module) => Workload::Module(DesiredModule {
            path: module.path.clone(),
            digest: module.digest.clone().unwrap_or_default(),
            limits: spec.limits.clone(),
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::event::Actor;
    use crate::id::Label;
    use crate::spec::Protocol;
    use crate::spec::toml::{SourceFile, project};

    pub fn record(text: &str) -> RevisionRecord {
        let text = format!("[[service]]\nname = \"web\"\nimage = \"a\"\nport = 80\n{text}");
        let file = SourceFile { name: "service.toml".to_owned(), text };
        let spec = project(&file, &Label::new("shop").unwrap()).unwrap().services.into_values().next().unwrap();
        RevisionRecord {
            spec,
            template: Revision(1),
            digest: None,
            built_on: BTreeSet::new(),
            pull: false,
            at: Timestamp(1),
            by: Actor::Orca,
            note: String::new(),
            unreleased: false,
            awaits: Default::default(),
            scaled: false,
            promoted: false,
        }
    }

    #[test]
    fn probes_are_those_of_now_with_their_host_and_their_secrets() {
        let made_from = record("domain = \"old.test\"\ncommand = [\"a\", \"${secrets.A}\"]\n");
        let newest = record(
            "domains = [\"new.test\", \"also.test\"]\nliveness.exec = [\"check\", \"${secrets.B}\"]\nreadiness.path = \"/\"\n",
        );
        let service: ServiceName = "shop/web".parse().unwrap();
        let means = |name: &str| name.parse().ok();
        let goal = |newest: &RevisionRecord| {
            replica_goal(&service, Revision(1), DesiredPhase::Run, &made_from, newest, means, BTreeMap::new())
        };
        let DesiredReplica { readiness, secrets, .. } = goal(&newest);
        assert_eq!(readiness.unwrap().http.host.as_deref(), Some("new.test"));
        assert_eq!(secrets.keys().collect::<Vec<_>>(), ["A", "B"]);
        assert_eq!(goal(&newest).replica_secrets(), BTreeSet::from([&secrets["A"]]), "only the probe uses B");
        // What was asked for is asked, and without a domain it is the address.
        let own = record("domain = \"new.test\"\nreadiness = { path = \"/\", host = \"own.test\" }\n");
        assert_eq!(goal(&own).readiness.unwrap().http.host.as_deref(), Some("own.test"));
        assert_eq!(goal(&record("readiness.path = \"/\"\n")).readiness.unwrap().http.host, None);
        assert_eq!(goal(&record("domain = \"a.test\"\nreadiness.tcp = true\n")).readiness.unwrap().http.host, None);
        let mut h2c = record("readiness.path = \"/\"\n");
        h2c.spec.edge.protocol = Protocol::H2c;
        assert_eq!(goal(&h2c).readiness.unwrap().http.protocol, Protocol::H2c);
    }
}
