//! The cluster version that each key of `cluster.toml` and `service.toml` needs. During an upgrade, an older node would
//! ignore a key that it does not know, so the key is refused until every node supports it.
//!
//! A [`Requirement`] is a cluster version with the name of the feature that needs it, which the refusal shows. Each
//! function returns the requirement of the type that it is named after, which is the strictest requirement of its
//! fields ([`Requirement::all`]). `field: _` means that the field needs no newer version than the type that contains
//! it. `Requirement::all` also accepts an `Option`, and an absent value requires nothing. A function is called as
//! `self::name` where a field of the same name hides it.
//!
//! No pattern here has `..` or a `_` arm, so that a new field or variant stops the build until it is classified; see
//! [`version`](crate::version). This is also the purpose of the functions that always return the same requirement.

use super::{AUTOSCALE, ClusterVersion, GPUS, Requirement};
use crate::autoscale::Autoscale;
use crate::event::EventKind;
use crate::resource::{GpuRequest, GpuVendor, Resources};
use crate::secret::Scope;
use crate::spec::acme::{Acme, DnsProvider, DnsZone, ExternalAccount, KeyAlgorithm};
use crate::spec::ai::Ai;
use crate::spec::backup::{Repository, RetentionPolicy};
use crate::spec::container::{File, LogLimits, Owner, PullPolicy, Ulimit};
use crate::spec::edge::{HeaderRules, Headers, RateLimit, Redirect, RedirectFrom, Sticky, Tls};
use crate::spec::gitops::GitOps;
use crate::spec::host::is_monitoring_mount;
use crate::spec::notify::Email;
use crate::spec::public_dns::PublicDns;
use crate::spec::template::Template;
use crate::spec::{
    Allowance, AutoPromote, AutoUpdate, BackupSettings, BuildSpec, Check, Condition, ContainerOptions, Deploy, Edge,
    ExposedPort, Exposure, Host, HostAccess, HostLimits, HttpRequest, Job, Module, ModuleLimits, Notify, Observability,
    Placement, PlacementStrategy, PortLimits, Probe, Protocol, Receiver, Registry, Release, Route, Schedule, Scheme,
    SecretsAs, Service, ServiceBackup, Settings, Source, Strategy, Transport, Update, Volume, VolumeSource,
};

/// The requirement of `cluster.toml`.
pub fn settings(value: &Settings) -> Requirement {
    let Settings {
        name: _,
        domain: _,
        apps_domain,
        log_level: _,
        acme_email: _,
        acme_directory: _,
        acme,
        public_dns,
        allow_host,
        allow_outbound,
        grants,
        service_cidr: _,
        xdp,
        container_cidr,
        tunnel,
        tunnel_port,
        connections_per_second,
        proxy,
        floating_address,
        gitops,
        ai,
        update,
        backup,
        registries,
        observability,
        notify,
    } = value;

    Requirement::all([
        Requirement::when(apps_domain.is_some(), ClusterVersion::V3, "`[cluster] apps_domain`"),
        Requirement::when(!xdp.is_auto(), ClusterVersion::V2, "`[network] xdp`"),
        Requirement::when(container_cidr.is_some(), ClusterVersion::V2, "`[network] container_cidr`"),
        Requirement::when(!tunnel.is_default(), ClusterVersion::V2, "`[network] tunnel`"),
        Requirement::when(tunnel_port.is_some(), ClusterVersion::V2, "`[network] tunnel_port`"),
        Requirement::when(connections_per_second.is_some(), ClusterVersion::V2, "`[network] connections_per_second`"),
        Requirement::when(proxy.is_some(), ClusterVersion::V2, "`[proxy]`"),
        Requirement::when(
            proxy.as_ref().is_some_and(|proxy| proxy.half_close_timeout.is_some()),
            ClusterVersion::V4,
            "`[proxy] half_close_timeout_secs`",
        ),
        Requirement::when(
            proxy.iter().any(|proxy| !proxy.ban_exempt.is_empty()),
            ClusterVersion::V4,
            "`[proxy] ban_exempt`",
        ),
        Requirement::when(floating_address.is_some(), ClusterVersion::V3, "`[floating_address]`"),
        Requirement::all(allow_host.iter().map(allowance)),
        Requirement::when(!allow_outbound.is_empty(), ClusterVersion::V2, "`[policy] allow_outbound`"),
        Requirement::when(!grants.is_empty(), ClusterVersion::V3, "`[project]` in cluster.toml"),
        Requirement::all(gitops.iter().map(self::gitops)),
        Requirement::all(acme.as_deref().map(self::acme)),
        Requirement::all(public_dns.as_deref().map(self::public_dns)),
        Requirement::all(ai.iter().map(self::ai)),
        Requirement::all(update.iter().map(self::update)),
        Requirement::all(backup.iter().map(self::backup)),
        Requirement::when(!registries.is_empty(), ClusterVersion::V3, "`[[registry]]`"),
        Requirement::all(observability.as_deref().map(self::observability)),
        Requirement::all(notify.iter().map(self::notify)),
    ])
}

const ACME: Requirement = Requirement::new(ClusterVersion::V2, "`[acme]`");

fn acme(value: &Acme) -> Requirement {
    let Acme { eab, dns } = value;
    Requirement::all([
        ACME,
        Requirement::all(eab.iter().map(external_account)),
        Requirement::all(dns.iter().map(dns_zone)),
    ])
}

fn external_account(value: &ExternalAccount) -> Requirement {
    let ExternalAccount { key_id: _, hmac_key: _ } = value;
    ACME
}

fn dns_zone(value: &DnsZone) -> Requirement {
    let DnsZone { zone: _, provider, name_servers: _, propagation_timeout: _ } = value;
    match provider {
        DnsProvider::Cloudflare { token: _ } | DnsProvider::Exec { program: _ } => ACME,
        DnsProvider::Rfc2136 { server: _, key_name: _, key_algorithm, key: _ } => match key_algorithm {
            KeyAlgorithm::HmacSha256 | KeyAlgorithm::HmacSha384 | KeyAlgorithm::HmacSha512 => ACME,
        },
    }
}

pub(super) const PUBLIC_DNS: Requirement = Requirement::new(ClusterVersion::V3, "`[public_dns]`");

fn public_dns(value: &PublicDns) -> Requirement {
    let PublicDns { names: _, types: _, ttl_secs: _, allow_private: _, addresses: _ } = value;
    PUBLIC_DNS
}

fn allowance(value: &Allowance) -> Requirement {
    match value {
        Allowance::PathTree(_) | Allowance::Capability(_) | Allowance::Network | Allowance::Privileged => {
            Requirement::NONE
        }
        Allowance::Monitoring | Allowance::Nfs(_) => {
            Requirement::new(ClusterVersion::V3, "a monitoring or NFS entry in `[policy] allow_host`")
        }
        Allowance::Device(_) | Allowance::DockerSocket | Allowance::Sysctl(_) => {
            Requirement::new(ClusterVersion::V2, "a device, socket or sysctl entry in `[policy] allow_host`")
        }
    }
}

fn gitops(value: &GitOps) -> Requirement {
    let GitOps { repo: _, branch, path: _, interval_secs: _, credential, prune: _, allow_hosts: _ } = value;
    Requirement::all([
        Requirement::all(credential.iter().map(|name| secret_scope(&name.scope()))),
        Requirement::all(branch.iter().map(|branch| branch.requirement())),
    ])
}

pub fn secret_scope(value: &Scope) -> Requirement {
    match value {
        Scope::Cluster | Scope::Global | Scope::Project(_) => Requirement::NONE,
        Scope::Settings => Requirement::new(ClusterVersion::V2, "the settings scope of secrets"),
    }
}

fn ai(value: &Ai) -> Requirement {
    let Ai { endpoint: _, model: _, key: _, headers, timeout, context_tokens } = value;
    Requirement::all([
        Requirement::when(!headers.is_empty(), ClusterVersion::V3, "`[ai] headers`"),
        Requirement::when(timeout.is_some(), ClusterVersion::V3, "`[ai] timeout_secs`"),
        Requirement::when(context_tokens.is_some(), ClusterVersion::V3, "`[ai] context_tokens`"),
    ])
}

fn update(value: &Update) -> Requirement {
    let Update { index: _, key: _ } = value;
    Requirement::NONE
}

fn backup(value: &BackupSettings) -> Requirement {
    let BackupSettings {
        repository,
        region: _,
        access_key,
        secret_key,
        schedule,
        is_unscheduled,
        drill,
        keep,
        exclude: _,
        pause,
        allow_local,
        skips_images,
    } = value;

    let keys = access_key.iter().chain(secret_key);
    let schedules = schedule.iter().chain(drill);
    Requirement::all([
        self::repository(repository),
        retention_policy(keep),
        Requirement::when(pause.is_some(), ClusterVersion::V2, "`[backup] pause_secs`"),
        Requirement::when(*is_unscheduled, ClusterVersion::V5, "`[backup] schedule = false`"),
        Requirement::when(*allow_local, ClusterVersion::V3, "`[backup] allow_local`"),
        Requirement::when(*skips_images, ClusterVersion::V3, "`[backup] images`"),
        Requirement::all(keys.map(template)),
        Requirement::all(schedules.map(String::as_str).map(cron)),
    ])
}

fn repository(value: &Repository) -> Requirement {
    match value {
        Repository::Directory(_) | Repository::S3 { endpoint: _, bucket: _, prefix: _ } => Requirement::NONE,
    }
}

fn retention_policy(value: &RetentionPolicy) -> Requirement {
    let RetentionPolicy { last: _, hourly, daily: _, weekly: _, monthly: _, yearly: _, within } = value;
    Requirement::when(*hourly > 0 || within.is_some(), ClusterVersion::V3, "`hourly` or `within` in `[backup] keep`")
}

fn observability(value: &Observability) -> Requirement {
    let Observability { otlp_endpoint: _, loki_endpoint: _, headers } = value;
    Requirement::all(headers.values().map(template))
}

fn notify(value: &Notify) -> Requirement {
    let Notify { to, events } = value;
    Requirement::all([receiver(to), Requirement::all(events.iter().map(event_kind))])
}

fn receiver(value: &Receiver) -> Requirement {
    match value {
        Receiver::Webhook(address) => template(address),
        Receiver::Email(Email { to: _, from: _, smtp: _, username, password }) => {
            Requirement::all(username.iter().chain(password).map(template))
        }
    }
}

pub(super) fn event_kind(value: &EventKind) -> Requirement {
    match value {
        EventKind::BackupWarning => Requirement::new(ClusterVersion::V2, "the event `backup-warning`"),
        EventKind::BackupDeleted => Requirement::new(ClusterVersion::V3, "the event `backup-deleted`"),
        EventKind::BackupRepaired => Requirement::new(ClusterVersion::V3, "the event `backup-repaired`"),
        EventKind::Rebalanced => Requirement::new(ClusterVersion::V2, "the event `rebalanced`"),
        EventKind::VolumePinned => Requirement::new(ClusterVersion::V2, "the event `volume_pinned`"),
        EventKind::VolumeAdopted => Requirement::new(ClusterVersion::V2, "the event `volume_adopted`"),
        EventKind::VolumeMissing => Requirement::new(ClusterVersion::V2, "the event `volume_missing`"),
        EventKind::VolumeRetained => Requirement::new(ClusterVersion::V2, "the event `volume_retained`"),
        EventKind::VolumeMoved => Requirement::new(ClusterVersion::V2, "the event `volume_moved`"),
        EventKind::VolumeMoveFailed => Requirement::new(ClusterVersion::V2, "the event `volume_move_failed`"),
        EventKind::VolumeRemoved => Requirement::new(ClusterVersion::V2, "the event `volume_removed`"),
        EventKind::ClusterRecovered => Requirement::new(ClusterVersion::V2, "the event `cluster_recovered`"),
        EventKind::ProblemFound => Requirement::new(ClusterVersion::V2, "the event `problem_found`"),
        EventKind::ProblemCleared => Requirement::new(ClusterVersion::V2, "the event `problem_cleared`"),
        EventKind::PortForwarded | EventKind::BackupRequested | EventKind::OperationCancelled => super::AUDIT_EVENTS,
        EventKind::ClientBanned | EventKind::ClientUnbanned => super::BANS,
        EventKind::HostRepaired => Requirement::new(ClusterVersion::V3, "the event `host-repaired`"),
        EventKind::PublicAddressChanged => Requirement::new(ClusterVersion::V3, "the event `public-address-changed`"),
        EventKind::StandbyProtected
        | EventKind::StandbyLost
        | EventKind::StandbyChanged
        | EventKind::PrimaryChanged => Requirement::new(ClusterVersion::V3, "an event of a standby"),
        EventKind::UpdateAvailable => Requirement::new(ClusterVersion::V4, "the event `update_available`"),
        EventKind::NodeCloned => Requirement::new(ClusterVersion::V2, "the event `node_cloned`"),
        EventKind::ClusterBootstrapped
        | EventKind::NodeAdmitted
        | EventKind::NodeDead
        | EventKind::NodeAlive
        | EventKind::NodeDrained
        | EventKind::NodeRemoved
        | EventKind::SettingsChanged
        | EventKind::Deployed
        | EventKind::Scaled
        | EventKind::Stopped
        | EventKind::Started
        | EventKind::Restarted
        | EventKind::Promoted
        | EventKind::RolledBack
        | EventKind::ServiceRemoved
        | EventKind::RolloutStarted
        | EventKind::RolloutStep
        | EventKind::RolloutDone
        | EventKind::RolloutFailed
        | EventKind::ServiceDown
        | EventKind::ServiceRecovered
        | EventKind::ReplicaExited
        | EventKind::ReplicaRecovered
        | EventKind::ScheduleRan
        | EventKind::ScheduleFailed
        | EventKind::ScheduleSkipped
        | EventKind::RunRequested
        | EventKind::RunStarted
        | EventKind::RunDone
        | EventKind::RunFailed
        | EventKind::Executed
        | EventKind::SecretSet
        | EventKind::SecretRemoved
        | EventKind::SecretsRotated
        | EventKind::DataKeyCreated
        | EventKind::TokenCreated
        | EventKind::TokenRevoked
        | EventKind::ClockSet
        | EventKind::CertificateIssued
        | EventKind::CertificateFailed
        | EventKind::WebhookCreated
        | EventKind::WebhookRemoved
        | EventKind::Pushed
        | EventKind::PushFailed
        | EventKind::PreviewCreated
        | EventKind::PreviewEnds
        | EventKind::PreviewRemoved
        | EventKind::BackupCreated
        | EventKind::BackupFailed
        | EventKind::BackupDrilled
        | EventKind::BackupRestored
        | EventKind::BackupKeyUsed
        | EventKind::NotifyFailed
        | EventKind::LogsLost
        | EventKind::Refused => Requirement::NONE,
    }
}

/// The requirement of one service of `service.toml`.
pub fn service(value: &Service) -> Requirement {
    let Service {
        name: _,
        source,
        command: _,
        port: _,
        replicas: _,
        autoscale,
        routes,
        env: _,
        secrets_as,
        resources,
        liveness,
        readiness,
        depends_on: _,
        deploy,
        placement,
        volumes,
        schedules,
        limits,
        registry,
        host,
        response_timeout: _,
        init: _,
        main_domain: _,
        response_head_max: _,
        edge,
        internal: _,
        aliases,
        dotted_aliases,
        expose,
        container,
        release,
        job,
        conditions,
        backup,
        build,
        standby,
        auto_update,
    } = value;

    Requirement::all([
        self::source(source),
        Requirement::all(autoscale.as_deref().map(self::autoscale)),
        Requirement::all(routes.iter().map(route)),
        self::secrets_as(secrets_as),
        // A template is a text that may refer to secrets. `templates` collects them from several fields, such as `env`.
        Requirement::all(value.templates().iter().map(template)),
        self::resources(resources),
        Requirement::all(liveness.iter().map(probe)),
        Requirement::all(readiness.iter().map(probe)),
        self::deploy(deploy),
        self::placement(placement),
        Requirement::all(volumes.iter().map(volume)),
        Requirement::all(schedules.iter().map(schedule)),
        module_limits(limits),
        Requirement::all(registry.iter().map(self::registry)),
        host_access(host),
        self::edge(edge),
        Requirement::when(!aliases.is_empty(), ClusterVersion::V2, "`aliases`"),
        Requirement::when(!dotted_aliases.is_empty(), ClusterVersion::V3, "an alias with a dot"),
        Requirement::all(expose.iter().map(exposure)),
        // Cluster version 1 allows at most 32 exposed ports per service.
        Requirement::when(expose.len() > 32, ClusterVersion::V2, "a service with more than 32 exposed ports"),
        self::container(container),
        Requirement::all(release.iter().map(self::release)),
        Requirement::all(job.iter().map(self::job)),
        Requirement::all(conditions.values().map(condition)),
        Requirement::all(backup.iter().map(service_backup)),
        Requirement::all(build.as_deref().map(self::build)),
        Requirement::when(*standby, ClusterVersion::V3, "`standby`"),
        Requirement::all(auto_update.as_deref().map(self::auto_update)),
    ])
}

fn auto_update(value: &AutoUpdate) -> Requirement {
    let AutoUpdate { schedule: _, min_age: _, apply: _ } = value;
    super::AUTO_UPDATE
}

fn build(value: &BuildSpec) -> Requirement {
    let BuildSpec { path: _, repo, dockerfile: _, dockerfile_inline, target: _, args: _, secrets: _, timeout: _ } =
        value;
    Requirement::all([
        Requirement::new(ClusterVersion::V2, "`build`"),
        Requirement::when(dockerfile_inline.is_some(), ClusterVersion::V3, "`dockerfile_inline`"),
        Requirement::all(repo.iter().map(|repo| repo.branch.requirement())),
    ])
}

fn source(value: &Source) -> Requirement {
    match value {
        Source::Image(_) => Requirement::NONE,
        Source::Module(module) => self::module(module),
    }
}

fn module(value: &Module) -> Requirement {
    let Module { path: _, digest: _, built_from, files, files_digest: _ } = value;
    Requirement::all([
        Requirement::when(value.registry_reference().is_some(), ClusterVersion::V3, "a module from a registry"),
        Requirement::when(!files.is_empty(), ClusterVersion::V3, "a module with files"),
        if built_from.is_some() { super::MODULE_BUILDS } else { Requirement::NONE },
    ])
}

fn route(value: &Route) -> Requirement {
    let Route { host, path: _ } = value;
    self::host(host)
}

fn host(value: &Host) -> Requirement {
    match value {
        Host::Exact(_) | Host::Wildcard(_) | Host::Any => Requirement::NONE,
    }
}

fn template(value: &Template) -> Requirement {
    Requirement::when(value.has_filter(), ClusterVersion::V2, "`urlencode` in a reference to a secret")
}

fn secrets_as(value: &SecretsAs) -> Requirement {
    match value {
        SecretsAs::Env | SecretsAs::Files => Requirement::NONE,
    }
}

fn resources(value: &Resources) -> Requirement {
    let Resources { memory: _, cpu: _, gpu } = value;
    Requirement::all(gpu.iter().map(self::gpu))
}

fn gpu(value: &GpuRequest) -> Requirement {
    let GpuRequest { count: _, vendor, vram_min: _ } = value;
    match vendor {
        Some(GpuVendor::Nvidia | GpuVendor::Amd) | None => GPUS,
    }
}

fn autoscale(value: &Autoscale) -> Requirement {
    let Autoscale { min: _, max: _, cpu: _, requests_per_second: _, scale_up_after: _, scale_down_after: _ } = value;
    AUTOSCALE
}

fn probe(value: &Probe) -> Requirement {
    let Probe { check, interval: _, timeout: _, failure_threshold: _, success_threshold: _, initial_delay: _, http } =
        value;
    Requirement::all([self::check(check), http_request(http)])
}

fn check(value: &Check) -> Requirement {
    match value {
        Check::Http(_) | Check::Tcp | Check::Exec(_) | Check::Grpc | Check::ImageHealthcheck => Requirement::NONE,
    }
}

fn http_request(value: &HttpRequest) -> Requirement {
    let HttpRequest { host: _, headers: _, scheme, protocol } = value;
    Requirement::all([self::scheme(scheme), self::protocol(protocol)])
}

fn scheme(value: &Scheme) -> Requirement {
    match value {
        Scheme::Http | Scheme::Https => Requirement::NONE,
    }
}

fn protocol(value: &Protocol) -> Requirement {
    match value {
        Protocol::Http1 | Protocol::H2c => Requirement::NONE,
        Protocol::Https => Requirement::new(ClusterVersion::V2, "`protocol = \"https\"`"),
    }
}

fn deploy(value: &Deploy) -> Requirement {
    let Deploy {
        strategy,
        max_unavailable: _,
        max_surge: _,
        ready_timeout: _,
        min_healthy,
        port_wait,
        start_interval,
        drain_timeout: _,
        websocket_drain: _,
        hold: _,
        stop_grace: _,
        auto_promote,
    } = value;
    Requirement::all([
        self::strategy(strategy),
        Requirement::when(min_healthy.is_some(), ClusterVersion::V3, "`deploy.min_healthy_secs`"),
        Requirement::when(port_wait.is_some(), ClusterVersion::V3, "`deploy.port_wait_secs`"),
        Requirement::when(start_interval.is_some(), ClusterVersion::V4, "`deploy.start_interval_secs`"),
        Requirement::all(auto_promote.iter().map(self::auto_promote)),
    ])
}

fn strategy(value: &Strategy) -> Requirement {
    match value {
        Strategy::Rolling | Strategy::Recreate | Strategy::BlueGreen | Strategy::Canary { weight: _ } => {
            Requirement::NONE
        }
    }
}

fn auto_promote(value: &AutoPromote) -> Requirement {
    let AutoPromote { after: _, success_per_10_000: _ } = value;
    Requirement::NONE
}

fn placement(value: &Placement) -> Requirement {
    let Placement { node: _, labels: _, spread: _, strategy } = value;
    match strategy {
        PlacementStrategy::Spread => Requirement::NONE,
        PlacementStrategy::Binpack => Requirement::new(ClusterVersion::V2, "`placement.strategy`"),
    }
}

fn volume(value: &Volume) -> Requirement {
    let Volume { source, path: _, subpath, backup, read_only, shared } = value;
    let is_monitoring = matches!(source, VolumeSource::Host(host) if is_monitoring_mount(host, *read_only));
    Requirement::all([
        volume_source(source),
        Requirement::when(*shared, ClusterVersion::V3, "`shared` of a volume"),
        Requirement::when(is_monitoring, ClusterVersion::V3, "a mount for monitoring"),
        Requirement::when(subpath.is_some(), ClusterVersion::V2, "`subpath` of a volume"),
        Requirement::when(backup.is_some(), ClusterVersion::V2, "`backup` of a volume"),
    ])
}

fn volume_source(value: &VolumeSource) -> Requirement {
    match value {
        VolumeSource::Named(_) | VolumeSource::Host(_) => Requirement::NONE,
        VolumeSource::Nfs(_) => Requirement::new(ClusterVersion::V3, "an NFS volume"),
    }
}

fn schedule(value: &Schedule) -> Requirement {
    let Schedule { cron: text } = value;
    cron(text)
}

fn cron(text: &str) -> Requirement {
    let subject = "a schedule with a `timezone`, an `@` name, a step such as `0/5` or a range that wraps";
    Requirement::when(crate::spec::cron::is_extended(text), ClusterVersion::V2, subject)
}

fn module_limits(value: &ModuleLimits) -> Requirement {
    let ModuleLimits { memory: _, timeout: _, concurrency: _, outbound: _, host, reuse_instances } = value;
    let subject = "a module's `max_resources`, `max_call_size`, `max_header_size` or `max_random_size`";
    Requirement::all([
        Requirement::when(!host.is_default(), ClusterVersion::V2, subject),
        Requirement::when(host.tmp_size != HostLimits::DEFAULT.tmp_size, ClusterVersion::V3, "`max_tmp_size`"),
        Requirement::when(*reuse_instances, ClusterVersion::V4, "`reuse_instances`"),
    ])
}

fn registry(value: &Registry) -> Requirement {
    let Registry { username: _, password: _ } = value;
    Requirement::NONE
}

fn host_access(value: &HostAccess) -> Requirement {
    let HostAccess { privileged: _, network: _ } = value;
    Requirement::NONE
}

fn edge(value: &Edge) -> Requirement {
    let Edge {
        protocol,
        tls,
        hsts: _,
        redirects,
        strip_prefix: _,
        headers,
        compress: _,
        basic_auth: _,
        allow: _,
        deny: _,
        max_body: _,
        sticky,
        rate_limit,
        rate_limit_paths,
        ban,
        rewrite_location,
        allow_preflight,
        forward_auth,
        error_pages,
        port_routes,
        tls_passthrough,
        request_buffering,
    } = value;

    Requirement::all([
        self::protocol(protocol),
        self::tls(tls),
        Requirement::all(redirects.iter().map(redirect)),
        self::headers(headers),
        self::sticky(sticky),
        Requirement::all(rate_limit.iter().map(self::rate_limit)),
        Requirement::when(!rate_limit_paths.is_empty(), ClusterVersion::V4, "`paths` in `rate_limit`"),
        Requirement::when(ban.is_some(), ClusterVersion::V4, "`ban`"),
        Requirement::when(*rewrite_location, ClusterVersion::V2, "`rewrite_location`"),
        Requirement::when(*allow_preflight, ClusterVersion::V2, "`allow_preflight`"),
        Requirement::when(forward_auth.is_some(), ClusterVersion::V2, "`forward_auth`"),
        Requirement::when(!error_pages.is_empty(), ClusterVersion::V2, "`error_pages`"),
        Requirement::when(!port_routes.is_empty(), ClusterVersion::V2, "`port_routes`"),
        Requirement::when(tls_passthrough.is_some(), ClusterVersion::V3, "`tls_passthrough`"),
        Requirement::when(request_buffering.is_some(), ClusterVersion::V3, "`request_buffering`"),
    ])
}

fn tls(value: &Tls) -> Requirement {
    match value {
        Tls::Auto | Tls::Off | Tls::Custom { certificate: _, key: _ } => Requirement::NONE,
    }
}

fn redirect(value: &Redirect) -> Requirement {
    let Redirect { from, to: _, status: _ } = value;
    redirect_from(from)
}

fn redirect_from(value: &RedirectFrom) -> Requirement {
    match value {
        RedirectFrom::Host(_) | RedirectFrom::Path(_) | RedirectFrom::Prefix(_) => Requirement::NONE,
    }
}

fn headers(value: &Headers) -> Requirement {
    let Headers { request, response } = value;
    Requirement::all([header_rules(request), header_rules(response)])
}

fn header_rules(value: &HeaderRules) -> Requirement {
    let HeaderRules { remove: _, set: _, add: _ } = value;
    Requirement::NONE
}

fn sticky(value: &Sticky) -> Requirement {
    match value {
        Sticky::Off | Sticky::Cookie | Sticky::SourceIp => Requirement::NONE,
    }
}

fn rate_limit(value: &RateLimit) -> Requirement {
    let RateLimit { requests_per_second: _, burst: _ } = value;
    Requirement::NONE
}

fn exposure((port, value): (&ExposedPort, &Exposure)) -> Requirement {
    let ExposedPort { number: _, transport } = port;
    let Exposure { to: _, from: _, proxy_protocol: _, limits } = value;
    self::transport(transport).max(port_limits(limits))
}

fn transport(value: &Transport) -> Requirement {
    match value {
        Transport::Tcp | Transport::Udp => Requirement::NONE,
    }
}

fn port_limits(value: &PortLimits) -> Requirement {
    let PortLimits { packets_per_second: _, connections_per_second: _ } = value;
    Requirement::NONE
}

fn container(value: &ContainerOptions) -> Requirement {
    let ContainerOptions {
        entrypoint: _,
        user: _,
        working_dir: _,
        hostname: _,
        stop_signal: _,
        read_only: _,
        tmpfs: _,
        shm_size: _,
        ulimits,
        cap_add: _,
        cap_drop: _,
        extra_hosts: _,
        is_internet_blocked,
        labels: _,
        pull_policy,
        log,
        files,
        shared_paths,
        ephemeral_paths,
        create_paths,
        selinux_labels,
        merges,
        volume_files,
        docker_socket,
        devices,
        sysctls,
        restart,
        host_pid,
        stdin_open,
    } = value;

    Requirement::all([
        Requirement::when(!selinux_labels.is_empty(), ClusterVersion::V5, "`selinux_labels`"),
        Requirement::when(!create_paths.is_empty(), ClusterVersion::V2, "`create_paths`"),
        Requirement::when(!merges.is_empty(), ClusterVersion::V3, "`merge`"),
        Requirement::when(!volume_files.is_empty(), ClusterVersion::V3, "`volume_files`"),
        Requirement::when(docker_socket.is_some(), ClusterVersion::V2, "`docker_socket`"),
        Requirement::when(!devices.is_empty(), ClusterVersion::V2, "`devices`"),
        Requirement::when(!sysctls.is_empty(), ClusterVersion::V2, "`sysctls`"),
        Requirement::when(*is_internet_blocked, ClusterVersion::V3, "`internet = false`"),
        Requirement::when(!restart.is_always(), ClusterVersion::V3, "`restart`"),
        Requirement::when(*host_pid, ClusterVersion::V3, "`pid`"),
        Requirement::when(*stdin_open, ClusterVersion::V3, "`stdin_open`"),
        Requirement::when(!shared_paths.is_empty(), ClusterVersion::V2, "`shared_paths`"),
        Requirement::when(!ephemeral_paths.is_empty(), ClusterVersion::V2, "`ephemeral_paths`"),
        Requirement::all(ulimits.values().map(ulimit)),
        self::pull_policy(pull_policy),
        log_limits(log),
        Requirement::all(files.iter().map(file)),
    ])
}

fn ulimit(value: &Ulimit) -> Requirement {
    let Ulimit { soft: _, hard: _ } = value;
    Requirement::NONE
}

fn pull_policy(value: &PullPolicy) -> Requirement {
    match value {
        PullPolicy::Missing | PullPolicy::Always | PullPolicy::Never => Requirement::NONE,
    }
}

fn log_limits(value: &LogLimits) -> Requirement {
    let LogLimits { max_size: _, max_files: _ } = value;
    Requirement::NONE
}

fn file(value: &File) -> Requirement {
    let File { path: _, content: _, mode: _, owner } = value;
    self::owner(owner)
}

fn owner(value: &Owner) -> Requirement {
    let Owner { user: _, group: _ } = value;
    Requirement::NONE
}

fn release(value: &Release) -> Requirement {
    let Release { command: _, timeout: _ } = value;
    Requirement::NONE
}

fn job(value: &Job) -> Requirement {
    let Job { retries: _, timeout: _, run_on_deploy } = value;
    Requirement::when(*run_on_deploy, ClusterVersion::V2, "`run_on_deploy`")
}

fn condition(value: &Condition) -> Requirement {
    match value {
        Condition::Healthy | Condition::Started | Condition::Completed => Requirement::NONE,
    }
}

fn service_backup(value: &ServiceBackup) -> Requirement {
    let ServiceBackup {
        pre_backup_command: _,
        pause,
        allow_inconsistent,
        check,
        check_timeout,
        is_disabled,
        archives_wal,
        wal_spool_max,
    } = value;
    let has_wal_keys = *archives_wal || wal_spool_max.is_some();
    let has_check_keys = !check.is_empty() || check_timeout.is_some();

    Requirement::all([
        Requirement::when(has_wal_keys, ClusterVersion::V3, "`[service.backup] archive_wal`"),
        Requirement::when(*allow_inconsistent, ClusterVersion::V5, "`[service.backup] allow_inconsistent`"),
        Requirement::when(*is_disabled, ClusterVersion::V3, "`[service.backup] enabled`"),
        Requirement::when(pause.is_some(), ClusterVersion::V2, "`[service.backup] pause_secs`"),
        Requirement::when(has_check_keys, ClusterVersion::V2, "`[service.backup] check`"),
    ])
}
