//! Translates the stored revisions of a service into the specification that a node needs to run one replica.
//!
//! A replica combines two revisions. Its *template* is the revision from which its container is created, and provides
//! settings such as the image and the environment. A later revision that needs no new containers, for example because
//! it changes only a probe, shares that template, and its settings apply to the running replicas.

#[cfg(test)]
mod delta_tests;

use std::time::Duration;

use orca_model::collections::SortedMap;
use orca_model::desired::{Container, DesiredModule, DesiredPhase, DesiredReplica, ProbeTimeoutPolicy, Workload};
use orca_model::id::{Revision, ServiceName};
use orca_model::secret::SecretName;
use orca_model::spec::container::PullPolicy;
use orca_model::spec::{Check, HttpRequest, Probe, Protocol, Scheme, Service, Source, Transport};
use orca_model::state::{RevisionRecord, State};
use orca_model::time::Timestamp;

/// The desired state of one replica: its immutable settings from `template`, and the others from `newest`.
/// `resolve_secret` finds the stored secret for the `NAME` in `${secrets.NAME}`. `runs` are the scheduled commands that
/// the replica must run, as cron expressions with their due times.
pub(crate) fn desired_replica(
    service: &ServiceName,
    revision: Revision,
    phase: DesiredPhase,
    template: &RevisionRecord,
    newest: &RevisionRecord,
    resolve_secret: impl Fn(&str) -> Option<SecretName>,
    runs: SortedMap<String, Timestamp>,
) -> DesiredReplica {
    let spec = &template.spec;
    let secret_names = spec.secrets().into_iter().chain(newest.spec.probe_secrets());
    let secrets = secret_names.filter_map(|name| Some((name.to_owned(), resolve_secret(name)?))).collect();

    DesiredReplica {
        service: service.clone(),
        revision,
        phase,
        attach_timeout: None,
        has_private_output: false,
        input: None,
        workload: workload(spec, template),
        port: spec.main_port().map(|(port, _)| port),
        is_udp_only: matches!(spec.main_port(), Some((_, Transport::Udp))),
        env: spec.env.clone(),
        secrets,
        resources: spec.resources,
        liveness: newest.spec.liveness.as_ref().map(|probe| adapt_probe(probe, &newest.spec)),
        readiness: newest.spec.readiness.as_ref().map(|probe| adapt_probe(probe, &newest.spec)),
        startup_request: startup_request(&newest.spec),
        probe_timeouts: ProbeTimeoutPolicy::Fail,
        depends_on: newest.spec.depends_on.clone(),
        shutdown_step: None,
        runs,
        deploy: newest.spec.deploy.clone(),
    }
}

/// Adds the login from the cluster's `[[registry]]` settings to a replica that may pull its image and has no
/// credentials of its own.
pub(crate) fn add_cluster_login(desired: &mut DesiredReplica, state: &State) {
    let Workload::Container(container) = &mut desired.workload else { return };

    let has_own_login = container.registry.is_some();
    // `content` identifies an image that no registry has, which nodes copy from each other.
    let uses_local_image = container.content.is_some() && !container.pull;
    let never_pulls = container.options.pull_policy == PullPolicy::Never;
    if has_own_login || uses_local_image || never_pulls {
        return;
    }

    let login = state.registry_login(&desired.service.project, &container.image);
    container.cluster_login = login.cloned().map(Box::new);
}

/// Turns the desired state of a replica into that of an attempt: one run of a job, a release command or a one-off
/// command. An attempt is never probed or routed to. `command` replaces the service's command.
pub(crate) fn desired_attempt(desired: DesiredReplica, command: Option<&[String]>) -> DesiredReplica {
    let mut workload = desired.workload;
    if let (Workload::Container(container), Some(command)) = (&mut workload, command) {
        container.command = command.to_vec();
    }

    DesiredReplica {
        workload,
        port: None,
        is_udp_only: false,
        liveness: None,
        readiness: None,
        runs: SortedMap::new(),
        ..desired
    }
}

/// How long the start of a container waits for a client to attach to its output. The wait is long enough for a leader
/// change. It counts towards a job's timeout, so it is limited to half of that: if the client has disconnected, the job
/// still has time to run.
pub(crate) fn attach_timeout(spec: &Service) -> Duration {
    const ATTACH_TIMEOUT: Duration = Duration::from_secs(15);
    spec.job.as_ref().map_or(ATTACH_TIMEOUT, |job| ATTACH_TIMEOUT.min(job.timeout / 2))
}

fn adapt_probe(probe: &Probe, spec: &Service) -> Probe {
    let mut probe = probe.clone();
    if let Check::Http(_) = probe.check {
        probe.http = adapt_request(probe.http, spec);
    }
    probe
}

/// The HTTP request that checks the start of a container that has routes but no readiness probe.
fn startup_request(spec: &Service) -> Option<HttpRequest> {
    let is_needed = spec.readiness.is_none() && !spec.is_module() && spec.served_routes().next().is_some();
    if !is_needed {
        return None;
    }

    let mut request = adapt_request(HttpRequest::default(), spec);

    // If the domain is routed to another port, the probed port may have no certificate for it, so the host is omitted.
    if spec.edge.protocol == Protocol::Https {
        let routes = &spec.edge.port_routes;
        let is_routed_to_other_port = request.host.is_some() && routes.iter().any(|route| route.domain == request.host);
        if is_routed_to_other_port {
            request.host = None;
        }
    }

    Some(request)
}

/// Adapts a probe's request to match the proxy's: it uses the replicas' protocol and, unless overridden, the host that
/// clients use. Many frameworks reject unknown hosts.
fn adapt_request(mut request: HttpRequest, spec: &Service) -> HttpRequest {
    match spec.edge.protocol {
        Protocol::Https => request.scheme = Scheme::Https,
        protocol @ (Protocol::Http1 | Protocol::H2c) => request.protocol = protocol,
    }
    request.host = request.host.or_else(|| spec.probe_host().map(str::to_owned));
    request
}

/// The container or module of a revision. Fields that depend on the rest of the cluster state, such as the mounts and
/// the GPUs, are left empty for the caller.
pub(crate) fn workload(spec: &Service, record: &RevisionRecord) -> Workload {
    // Once the tag has been resolved to a digest, all replicas must run that image, so it is not resolved again.
    let is_pull_requested = record.pull || spec.container.pull_policy == PullPolicy::Always;
    let pull = is_pull_requested && record.digest.is_none();

    match &spec.source {
        Source::Image(image) => Workload::Container(Container {
            image: image.clone(),
            digest: record.digest.clone(),
            awaits_digest: false,
            content: record.local_image.as_ref().map(|local| local.content.clone()),
            pull,
            previous_image: None,
            image_user: None,
            registry: spec.registry.clone(),
            cluster_login: None,
            command: spec.command.clone(),
            secrets_as: spec.secrets_as,
            volumes: spec.volumes.clone(),
            mounts: SortedMap::new(),
            host: spec.host,
            init: spec.init,
            options: Box::new(spec.container.clone()),
            gpus: Vec::new(),
            wal: None,
            postgres: None,
        }),
        Source::Module(module) => Workload::Module(DesiredModule {
            path: module.path.clone(),
            digest: module.digest.clone().unwrap_or_default(),
            files_digest: module.files_digest.clone(),
            limits: spec.limits.clone(),
        }),
    }
}

#[cfg(test)]
mod tests {

    use orca_config::toml::{SourceFile, project};
    use orca_model::collections::SortedSet;
    use orca_model::event::Actor;
    use orca_model::id::Label;

    use super::*;

    /// Revision 1 of the service `web`, with the additional keys in `text`.
    pub fn record(text: &str) -> RevisionRecord {
        let text = format!("[[service]]\nname = \"web\"\nimage = \"a\"\nport = 80\n{text}");
        let file = SourceFile { name: "service.toml".to_owned(), text };
        let spec = project(&file, &Label::new("shop").unwrap()).unwrap().services.into_values().next().unwrap();
        RevisionRecord {
            spec,
            template: Revision(1),
            digest: None,
            built_on: SortedSet::new(),
            local_image: None,
            pull: false,
            at: Timestamp(1),
            by: Actor::Orca,
            note: String::new(),
            awaits_release_command: false,
            awaited_dependencies: Default::default(),
            update_group: Default::default(),
            scaled: false,
            promoted: false,
            commit: None,
            predecessor: None,
            host_nodes: Default::default(),
        }
    }

    #[test]
    fn a_pull_needs_only_the_secrets_of_the_registry() {
        let record =
            record("env.KEY = \"${secrets.KEY}\"\nregistry = { username = \"ci\", password = \"${secrets.PULL}\" }\n");
        let service: ServiceName = "shop/web".parse().unwrap();

        // The service has one revision, which is both the template and the newest.
        let desired = desired_replica(
            &service,
            Revision(1),
            DesiredPhase::Run,
            &record,
            &record,
            |name| name.parse().ok(),
            SortedMap::new(),
        );
        assert_eq!(desired.pull_secret_names(), [&desired.secrets["PULL"]]);
    }

    #[test]
    fn probes_use_the_newest_revision_with_its_host_and_secrets() {
        let template = record("domain = \"old.test\"\ncommand = [\"a\", \"${secrets.A}\"]\n");
        let newest = record(
            "domains = [\"new.test\", \"also.test\"]\nliveness.exec = [\"check\", \"${secrets.B}\"]\nreadiness.path = \"/\"\n",
        );
        let service: ServiceName = "shop/web".parse().unwrap();
        let resolve_secret = |name: &str| name.parse().ok();
        let desired = |newest: &RevisionRecord| {
            desired_replica(
                &service,
                Revision(1),
                DesiredPhase::Run,
                &template,
                newest,
                resolve_secret,
                SortedMap::new(),
            )
        };

        let DesiredReplica { readiness, secrets, .. } = desired(&newest);
        assert_eq!(readiness.unwrap().http.host.as_deref(), Some("new.test"));
        assert_eq!(secrets.keys().collect::<Vec<_>>(), ["A", "B"]);
        assert_eq!(desired(&newest).replica_secrets(), SortedSet::from([&secrets["A"]]), "only the probe uses B");

        // An explicit host is kept. Without a domain, the address is used.
        let explicit_host = record("domain = \"new.test\"\nreadiness = { path = \"/\", host = \"own.test\" }\n");
        assert_eq!(desired(&explicit_host).readiness.unwrap().http.host.as_deref(), Some("own.test"));
        assert_eq!(desired(&record("readiness.path = \"/\"\n")).readiness.unwrap().http.host, None);
        assert_eq!(desired(&record("domain = \"a.test\"\nreadiness.tcp = true\n")).readiness.unwrap().http.host, None);

        // A probe uses the protocol with which the proxy connects to the replica.
        let mut with_protocol = record("readiness.path = \"/\"\n");
        with_protocol.spec.edge.protocol = Protocol::H2c;
        assert_eq!(desired(&with_protocol).readiness.unwrap().http.protocol, Protocol::H2c);

        with_protocol.spec.edge.protocol = Protocol::Https;
        assert_eq!(desired(&with_protocol).readiness.unwrap().http.scheme, Scheme::Https);
    }
}
