//! Everything that must be true of a service, whatever its source. TOML from people and JSON from programs become the
//! same values, so the rules are here once, on values; [`toml`](super::toml) only knows where in the file each value is.
//! A rule about one part of a service names its [`Place`] by the key people write; the reader of the file finds the line.

mod backup;
mod container;
mod edge;
mod job;
mod observability;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use self::edge::RATE_MAX;
use super::ai::Ai;
use super::gitops::GitOps;
use super::host::{allowable, mountable};
use super::size::{self, TooLong};
use super::template::{REFERENCE, Template};
use super::{
    Allowance, AutoPromote, Check, Deploy, Exposure, Host, HostAccess, HostLimits, HttpRequest, Module, ModuleLimits,
    Placement, PortLimits, Probe, Project, Scheme, SecretsAs, Service, Settings, Source, Strategy, Transport, Update,
    Volume, VolumeSource, image, path_prefix,
};
pub use crate::cron::check as cron;
use crate::id::Label;
use crate::network;
use crate::resource::{Cpu, MEMORY_MIN, Memory, Resources};

/// Most services of one project: five times the largest we are built for.
pub const SERVICES_MAX: usize = 500;
/// Most replicas of one service: 25 on each of 20 servers.
pub const REPLICAS_MAX: u32 = 500;
/// Bounds of `response_head_max`: room for a status and a few fields, and what one connection may take at most.
pub const RESPONSE_HEAD_MIN: Memory = Memory(4 << 10);
pub const RESPONSE_HEAD_LIMIT: Memory = Memory(1 << 20);
/// Most routes of one service; each is a row in every proxy's table.
pub const ROUTES_MAX: usize = 256;
/// Most bytes of all names and values of a module's environment, which every instance has a copy of. What a process may
/// have is in [`size`].
pub const MODULE_ENV_BYTES_MAX: usize = 128 << 10;
/// Most characters of a variable's name.
pub const ENV_NAME_LENGTH_MAX: usize = 255;
/// Most arguments of a command.
pub const ARGUMENTS_MAX: usize = 256;
/// Most bytes of all arguments of a command as they are written: what is longer is a file.
pub const ARGUMENT_BYTES_MAX: usize = 128 << 10;
/// Most services one service starts after.
pub const DEPENDENCIES_MAX: usize = 64;
const SSH: u16 = 22;
/// Most exposed ports of one service: each is a socket on every node.
pub const EXPOSED_MAX: usize = 32;
/// Most volumes of one service.
pub const VOLUMES_MAX: usize = 32;
/// Most schedules of one service.
pub const SCHEDULES_MAX: usize = 32;
/// Most hosts on a module's list.
pub const OUTBOUND_MAX: usize = 64;
/// Most labels a placement asks for, and most paths of a policy.
pub const LABELS_MAX: usize = 32;
/// Most bytes of a path on disk (Linux, `PATH_MAX`).
pub const FILE_PATH_LENGTH_MAX: usize = 4095;
/// Most headers of a probe, and most characters of their names and values.
pub const HEADERS_MAX: usize = 32;
pub const HEADER_NAME_LENGTH_MAX: usize = 128;
pub const HEADER_VALUE_LENGTH_MAX: usize = 4096;

/// The longest any time-out, delay or interval may be: beyond an hour it is a typing error in every case we know.
pub const SPAN_MAX: Duration = Duration::from_secs(3600);
/// The shortest interval between probes: more often is a load test.
pub const PROBE_INTERVAL_MIN: Duration = Duration::from_millis(100);
/// The shortest time a probe or a request may be given.
pub const TIMEOUT_MIN: Duration = Duration::from_millis(10);
/// Most failures or successes in a row that a probe may wait for.
pub const THRESHOLD_MAX: u32 = 100;
/// The least share of a CPU that Docker accepts as a limit.
pub const CPU_MIN: Cpu = Cpu(10);
/// More CPUs than any server we know has.
pub const CPU_MAX: Cpu = Cpu(1_024_000);
/// All that a 32-bit module can address.
pub const MODULE_MEMORY_MAX: Memory = Memory(4 << 30);
/// Most requests at once in one replica of a module.
pub const CONCURRENCY_MAX: u32 = 10_000;

/// Something about a service or a project that cannot be.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{at}: {message}")]
pub struct Fault {
    pub at: Place,
    pub kind: Kind,
    pub message: String,
    pub hint: Option<String>,
    /// Whether the key at `at` is to be pointed at and not its value.
    pub is_key: bool,
    /// What it was concluded from besides `at`: if one of these is wrong itself, this may be no fault at all.
    pub given: Vec<Place>,
}

/// What sort of mistake it is, for programs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Kind {
    /// Not TOML.
    Syntax,
    /// Too long or too deep to be looked at.
    Size,
    UnknownKey,
    /// A number where a text belongs, and the like.
    Type,
    /// The right type and not a possible value.
    Value,
    Missing,
    /// Possible by itself, and not together with something else.
    Conflict,
    /// Right, and Orca cannot do it yet.
    Unsupported,
}

/// Where something stands, by the keys people write: `deploy.strategy`, `volume[0].path`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct Place(Vec<Step>);

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Step {
    Key(Cow<'static, str>),
    Index(usize),
}

impl Step {
    pub fn as_key(&self) -> Option<&str> {
        match self {
            Step::Key(key) => Some(key),
            Step::Index(_) => None,
        }
    }
}

impl Place {
    /// From keys with dots in between.
    pub fn of(keys: &'static str) -> Place {
        Place(keys.split('.').filter(|key| !key.is_empty()).map(|key| Step::Key(Cow::Borrowed(key))).collect())
    }

    #[must_use]
    pub fn key(&self, key: impl Into<Cow<'static, str>>) -> Place {
        self.and(Step::Key(key.into()))
    }

    #[must_use]
    pub fn index(&self, index: usize) -> Place {
        self.and(Step::Index(index))
    }

    /// `inner`, seen from where `self` is seen from.
    #[must_use]
    pub fn within(&self, inner: &Place) -> Place {
        Place(self.0.iter().chain(&inner.0).cloned().collect())
    }

    pub fn steps(&self) -> &[Step] {
        &self.0
    }

    /// Whether one of the two contains the other. Case makes no difference: names of headers are kept in lower case,
    /// whatever was written.
    pub fn touches(&self, other: &Place) -> bool {
        self.0.iter().zip(&other.0).all(|steps| match steps {
            (Step::Key(mine), Step::Key(theirs)) => mine.eq_ignore_ascii_case(theirs),
            (mine, theirs) => mine == theirs,
        })
    }

    fn and(&self, step: Step) -> Place {
        let mut steps = self.0.clone();
        steps.push(step);
        Place(steps)
    }
}

impl FromIterator<Step> for Place {
    fn from_iter<I: IntoIterator<Item = Step>>(steps: I) -> Place {
        Place(steps.into_iter().collect())
    }
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (at, step) in self.0.iter().enumerate() {
            match step {
                Step::Key(key) if at == 0 => write!(f, "{key}")?,
                Step::Key(key) => write!(f, ".{key}")?,
                Step::Index(index) => write!(f, "[{index}]")?,
            }
        }
        Ok(())
    }
}

/// All that is wrong with one service by itself.
pub fn service(service: &Service) -> Vec<Fault> {
    // Without `..`: a field that is added is checked, here or in what is called, or someone decides that it need not be.
    let Service {
        name,
        source,
        command,
        port: _,
        replicas,
        routes: _,
        env,
        secrets_as,
        resources,
        liveness,
        readiness,
        depends_on,
        deploy,
        placement,
        volumes,
        schedules,
        limits,
        registry: _,
        host: _,
        response_timeout,
        init: _,
        main_domain,
        response_head_max,
        edge: _,
        internal: _,
        expose: _,
        container: _,
        release,
        job,
        conditions: _,
        backup,
    } = service;
    let mut faults = Faults::default();
    match source {
        Source::Image(image) => {
            faults.image(image);
            faults.image_only(limits, if job.is_some() { 0 } else { schedules.len() });
        }
        Source::Module(module) => {
            faults.module(module);
            faults.module_only(service);
        }
    }
    faults.arguments("command", command, *secrets_as);
    if let Some(too_long) = size::too_long(service, |_| 0) {
        faults.add_at(too_long.place(), too_long.to_string()).advise(TooLong::HINT);
    }
    faults.port(service);
    faults.response_timeout(service, *response_timeout);
    faults.response_head_max(service, *response_head_max);
    if *replicas > REPLICAS_MAX {
        faults.add("replicas", format!("a service can have at most {REPLICAS_MAX} replicas, not {replicas}"));
    }
    faults.routes(service);
    if let Some(main) = main_domain
        && !service.routes.iter().any(|route| matches!(&route.host, Host::Exact(name) if name == main))
    {
        faults.push("domain", format!("`{main}` is not one of its domains"));
    }
    faults.env(env, service.is_module());
    faults.resources(resources, limits, service.is_module());
    for (key, probe) in [("liveness", liveness), ("readiness", readiness)] {
        if let Some(probe) = probe {
            faults.probe(key, probe, service);
        }
    }
    if depends_on.contains(name) {
        faults.add("depends_on", format!("`{name}` cannot start after itself"));
    }
    faults.at_most("depends_on", depends_on.len(), DEPENDENCIES_MAX, "services to start after");
    faults.deploy(service, deploy);
    faults.placement(placement);
    faults.volumes(volumes, *secrets_as);
    faults.schedules(service);
    faults.limits(limits);
    faults.edge(service);
    faults.expose(service);
    faults.container(service);
    if let Some(release) = release {
        faults.release(service, release);
    }
    if let Some(job) = job {
        faults.job(service, job);
    }
    if let Some(backup) = backup {
        faults.preparation(service, backup);
    }
    faults.0
}

/// All that is wrong with a project: with each service, and between them.
pub fn project(project: &Project) -> Vec<Fault> {
    let services: Vec<&Service> = project.services.values().collect();
    let within = |name: &Label, fault: Fault| Fault {
        at: Place::of("services").key(name.to_string()).within(&fault.at),
        ..fault
    };
    let mut faults = Vec::new();
    for (name, one) in &project.services {
        if *name != one.name {
            let at = Place::of("services").key(name.to_string());
            faults.push(Fault::new(at, format!("the service stored as `{name}` has the name `{}`", one.name)));
        }
        faults.extend(service(one).into_iter().map(|fault| within(name, fault)));
    }
    faults.extend(together(&services).into_iter().map(|(at, fault)| within(&services[at].name, fault)));
    faults
}

/// All that is wrong between services of one project, each with the position of the one to blame.
pub fn together(services: &[&Service]) -> Vec<(usize, Fault)> {
    if services.len() > SERVICES_MAX {
        let message = format!("a project can have at most {SERVICES_MAX} services, this one has {}", services.len());
        return vec![(SERVICES_MAX, Fault::conflict(Place::of("name"), message, "split it into two projects"))];
    }
    let mut faults = Vec::new();
    let mut names = BTreeMap::new();
    let mut volumes = BTreeMap::new();
    let mut routes = BTreeMap::new();
    let mut exposed = BTreeMap::new();
    for (at, service) in services.iter().enumerate() {
        if let Some(first) = names.insert(&service.name, at) {
            names.insert(&service.name, first);
            let message = format!("there is already a service named `{}`", service.name);
            let hint = "give each service of a project a different name";
            faults.push((at, Fault::conflict(Place::of("name"), message, hint)));
        }
        for (index, volume) in service.volumes.iter().enumerate() {
            let VolumeSource::Named(name) = &volume.source else {
                continue;
            };
            match volumes.get(name) {
                Some(owner) if *owner == &service.name => {
                    let place = Place::of("volume").index(index).key("name");
                    let message = format!("`{owner}` has the volume `{name}` twice");
                    let hint = "a service has a volume at one path; give this volume another name";
                    faults.push((at, Fault::conflict(place, message, hint)));
                }
                // Services that share one run on one node.
                Some(_) => {}
                None => drop(volumes.insert(name, &service.name)),
            }
        }
        for route in service.routes.iter().take(ROUTES_MAX) {
            if let Some(owner) = routes.get(route) {
                let message = format!("`{route}` is already routed to `{owner}`");
                let place = Place::of("routes").key(route.to_string());
                faults.push((at, Fault::conflict(place, message, "give one of them another domain or path")));
            } else {
                routes.insert(route, &service.name);
            }
        }
        for port in service.expose.keys().take(EXPOSED_MAX) {
            if let Some(owner) = exposed.get(port) {
                let message = format!("`{port}` is already exposed by `{owner}`");
                let place = Place::of("expose").key(port.to_string());
                faults.push((at, Fault::conflict(place, message, Exposure::ELSEWHERE)));
            } else {
                exposed.insert(port, &service.name);
            }
        }
        for wanted in service.depends_on.iter().take(DEPENDENCIES_MAX) {
            if services.iter().all(|other| other.name != *wanted) {
                let place = Place::of("depends_on").key(wanted.to_string());
                let mut fault = Fault::new(place, format!("there is no service `{wanted}` in this project"));
                fault.hint = super::toml::suggestion(wanted.as_str(), services.iter().map(|s| s.name.as_str()));
                faults.push((at, fault));
            }
        }
        for (wanted, condition) in service.conditions.iter().take(DEPENDENCIES_MAX) {
            let other = services.iter().find(|other| other.name == *wanted);
            if let Some(Err((message, hint))) = other.map(|other| job::condition(other, *condition)) {
                let place = Place::of("depends_on").key(wanted.to_string());
                faults.push((at, Fault { hint: Some(hint.to_owned()), ..Fault::new(place, message) }));
            }
        }
    }
    faults.extend(circles(services));
    faults
}

/// The circles in `depends_on`, found without recursion: whatever does not wait for anything is taken away, again and
/// again; in what is left every service waits for another one, so following them must lead round.
fn circles(services: &[&Service]) -> Vec<(usize, Fault)> {
    let mut waiting: BTreeMap<&Label, (usize, BTreeSet<&Label>)> = BTreeMap::new();
    for (at, service) in services.iter().enumerate() {
        // A service that waits for itself has been told so.
        let before = service.depends_on.iter().filter(|name| **name != service.name).collect();
        waiting.entry(&service.name).or_insert((at, before));
    }
    let mut faults = Vec::new();
    loop {
        loop {
            let free: Vec<&Label> = waiting
                .iter()
                .filter(|(_, (_, before))| before.iter().all(|name| !waiting.contains_key(name)))
                .map(|(name, _)| *name)
                .collect();
            if free.is_empty() {
                break;
            }
            for name in free {
                waiting.remove(name);
            }
        }
        let Some(start) = waiting.keys().next() else {
            return faults;
        };
        let mut path = vec![*start];
        let circle = loop {
            let last = path[path.len() - 1];
            let next = waiting[last].1.iter().find(|name| waiting.contains_key(*name));
            let next = next.expect("every service that is left waits for one that is left");
            if let Some(at) = path.iter().position(|name| name == next) {
                break path.split_off(at);
            }
            path.push(next);
        };
        let shown: Vec<&str> = circle.iter().chain(circle.first()).map(|name| name.as_str()).collect();
        let message = format!("these services wait for each other, so none can start: {}", shown.join(" -> "));
        let second = circle.get(1).unwrap_or(&circle[0]);
        let place = Place::of("depends_on").key(second.to_string());
        faults.push((waiting[circle[0]].0, Fault::conflict(place, message, "remove one of them from `depends_on`")));
        for name in circle {
            waiting.remove(name);
        }
    }
}

/// All that is wrong with the settings of a cluster.
pub fn settings(settings: &Settings) -> Vec<Fault> {
    let Settings {
        name,
        domain,
        log_level,
        allow_host,
        allow_outbound,
        acme_email,
        acme_directory,
        service_cidr,
        xdp: _,
        gitops,
        ai,
        update,
        backup,
        observability,
        notify,
    } = settings;
    let mut faults = Faults::default();
    let later = [
        (name.is_some(), "cluster.name", "a cluster's name in its settings", NAME_HINT),
        (log_level.is_some(), "cluster.log_level", "a log level for the whole cluster", LOG_LEVEL_HINT),
    ];
    for (_, at, what, hint) in later.into_iter().filter(|(is_set, ..)| *is_set) {
        faults.add(at, format!("not supported yet: {what}")).of_key().of_kind(Kind::Unsupported).advise(hint);
    }
    if domain.as_ref().is_some_and(|domain| domain.parse() != Ok(Host::Exact(domain.clone()))) {
        faults.push("cluster.domain", "this is not a host name in lower case".to_owned());
    }
    if acme_email.as_ref().is_some_and(|email| !is_email(email)) {
        faults.add("cluster.acme_email", "this is not an e-mail address").advise("for example \"ops@example.com\"");
    }
    if acme_directory.as_ref().is_some_and(|url| !is_directory(url)) {
        faults.add("cluster.acme_directory", "this is not the https:// address of an ACME directory").advise(
            "for example \"https://acme-staging-v02.api.letsencrypt.org/directory\", which issues certificates for \
             tests; without this key it is Let's Encrypt",
        );
    }
    if let Some(problem) = service_cidr.and_then(network::problem) {
        faults.add("network.service_cidr", problem).advise(network::CIDR_HINT);
    }
    if let Some(gitops) = gitops {
        check_gitops(gitops, &mut faults);
    }
    for (at, message, hint) in ai.iter().flat_map(Ai::faults) {
        faults.add(at, message).advise(hint);
    }
    if let Some(Update { index, key }) = update {
        if !Update::is_index(index) {
            faults.add("update.index", "this is not the address of a list of releases").advise(Update::INDEX_HINT);
        }
        if key.as_ref().is_some_and(|key| !Update::is_key(key)) {
            faults.add("update.key", "this is not a public key of minisign").advise(Update::KEY_HINT);
        }
    }
    if let Some(backup) = backup {
        faults.backup_settings(backup);
    }
    if let Some(observability) = observability {
        observability::observability(&mut faults, observability);
    }
    observability::notify(&mut faults, notify);
    faults.networks(&Place::of("policy.allow_outbound"), allow_outbound);
    faults.at_most("policy.allow_host", allow_host.len(), LABELS_MAX, "entries");
    for entry in allow_host.iter().take(LABELS_MAX) {
        let problem = match entry {
            Allowance::Privileged | Allowance::Network => continue,
            Allowance::Capability(text) => match text.split_once(':') {
                Some((_, name)) if super::container::capabilities().any(|known| known == name) => continue,
                _ => format!("`{text}` names no capability"),
            },
            Allowance::Below(path) => match file_path(path) {
                Err(problem) => problem,
                Ok(()) if path == "/" => "`/` would allow every path of the host".to_owned(),
                Ok(()) => match allowable(path) {
                    Ok(()) => continue,
                    Err(unmountable) => format!("`{path}` can never be mounted: {unmountable}"),
                },
            },
        };
        faults
            .add_at(Place::of("policy.allow_host").key(entry.to_string()), problem)
            .advise("write a host path such as \"/srv/media\", \"cap:NET_ADMIN\", \"privileged\" or \"network\"");
    }
    faults.0
}

fn check_gitops(gitops: &GitOps, faults: &mut Faults) {
    let GitOps { repo, branch: _, path, interval_secs, credential: _, prune: _, allow_hosts } = gitops;
    if let Some(problem) = repo.as_ref().and_then(|repo| gitops.refuses(repo)) {
        faults.push("gitops.repo", problem);
    }
    if let Some(Err(problem)) = path.as_deref().map(super::gitops::directory) {
        faults.push("gitops.path", problem.to_owned());
    }
    if interval_secs.is_some_and(|secs| secs < GitOps::INTERVAL_SECS_MIN) {
        let problem = format!("the shortest interval is {} seconds", GitOps::INTERVAL_SECS_MIN);
        faults.add("gitops.interval", problem).advise("for an immediate deploy, use a webhook: orca webhooks add");
    }
    faults.at_most("gitops.allow_hosts", allow_hosts.len(), GitOps::ALLOW_HOSTS_MAX, "entries");
    for host in allow_hosts.iter().take(GitOps::ALLOW_HOSTS_MAX) {
        if host.parse::<std::net::IpAddr>().is_err() && super::host_name(host).is_err() {
            let at = Place::of("gitops.allow_hosts").key(host.clone());
            faults.add_at(at, format!("`{host}` is not a host")).advise("write a name or an address without a port");
        }
    }
}

const NAME_HINT: &str = "remove it; `orca server --name` names a node";
const LOG_LEVEL_HINT: &str = "remove it, and set the variable ORCA_LOG for the server";

/// As far as an authority would refuse it at once.
fn is_email(text: &str) -> bool {
    is_address(text) && text.split_once('@').is_some_and(|(_, host)| host.contains('.'))
}

/// The same of a mail server, which may know `root@localhost`.
fn is_address(text: &str) -> bool {
    let is_plain = text.len() <= super::HOST_LENGTH_MAX && text.chars().all(|c| c.is_ascii_graphic() && c != ',');
    let parts = text.split_once('@').filter(|(name, _)| is_plain && !name.is_empty() && !text.starts_with("mailto:"));
    parts.is_some_and(|(_, host)| super::host_name(host).is_ok())
}

fn is_directory(text: &str) -> bool {
    let Some(rest) = text.strip_prefix("https://") else { return false };
    let host = rest.split('/').next().unwrap_or_default();
    authority(host).is_ok() && text.len() <= super::PATH_LENGTH_MAX && text.chars().all(|c| c.is_ascii_graphic())
}

pub const LOG_LEVELS: [&str; 5] = ["error", "warn", "info", "debug", "trace"];

impl Fault {
    pub fn new(at: Place, message: impl Into<String>) -> Fault {
        Fault { at, kind: Kind::Value, message: message.into(), hint: None, is_key: false, given: Vec::new() }
    }

    fn conflict(at: Place, message: impl Into<String>, hint: &str) -> Fault {
        Fault { kind: Kind::Conflict, hint: Some(hint.to_owned()), ..Fault::new(at, message) }
    }

    fn given(&mut self, places: &[&'static str]) -> &mut Fault {
        if self.kind == Kind::Value {
            self.kind = Kind::Conflict;
        }
        self.given.extend(places.iter().map(|keys| Place::of(keys)));
        self
    }

    fn of_key(&mut self) -> &mut Fault {
        self.is_key = true;
        self
    }

    fn of_kind(&mut self, kind: Kind) -> &mut Fault {
        self.kind = kind;
        self
    }

    fn advise(&mut self, hint: impl Into<String>) -> &mut Fault {
        self.hint = Some(hint.into());
        self
    }
}

/// Where the routes of a service are written.
const ROUTE_KEYS: [&str; 5] = ["domain", "domains", "routes", "triggers", "module"];

#[derive(Default)]
struct Faults(Vec<Fault>);

impl Faults {
    fn add(&mut self, at: &'static str, message: impl Into<String>) -> &mut Fault {
        self.add_at(Place::of(at), message)
    }

    fn add_at(&mut self, at: Place, message: impl Into<String>) -> &mut Fault {
        self.0.push(Fault::new(at, message));
        self.0.last_mut().expect("one was pushed")
    }

    fn push(&mut self, at: &'static str, message: String) {
        self.0.push(Fault::new(Place::of(at), message));
    }

    /// Of more than there may be, only as many are looked at: the rest may be a million.
    fn at_most(&mut self, at: &'static str, count: usize, max: usize, what: &str) {
        if count > max {
            self.push(at, format!("there can be at most {max} {what}"));
        }
    }

    fn span(&mut self, at: Place, span: Duration, min: Duration, max: Duration) {
        if span < min || span > max {
            let [span, min, max] = [span, min, max].map(|span| span.as_secs_f64());
            self.add_at(at, format!("{span} seconds is out of range: {min} to {max}"));
        }
    }

    fn image(&mut self, image: &str) {
        if let Err(error) = image::check(image) {
            let hint = match &error {
                image::ImageError::Scheme(scheme) => format!("write `{}`", &image[scheme.len()..]),
                image::ImageError::UpperCase(_) => format!("write `{}`", image.to_lowercase()),
                _ => "for example `redis:7` or `ghcr.io/org/app:1.4.2`".to_owned(),
            };
            self.add("image", error.to_string()).advise(hint);
        }
    }

    /// What only a module can have.
    fn image_only(&mut self, limits: &ModuleLimits, schedules: usize) {
        if !limits.outbound.is_empty() {
            self.push("module.outbound", "only a module can have a list of hosts that it may reach".to_owned());
        }
        if schedules > 0 {
            self.add("triggers", "not supported yet: schedules for a container")
                .of_kind(Kind::Unsupported)
                .advise("write it as a `[[job]]` with `schedule = \"…\"`")
                .given(&["image", "module"]);
        }
    }

    fn module(&mut self, module: &Module) {
        let Module { path, digest } = module;
        if path.is_empty() || path.contains('\0') || path.contains(REFERENCE) || path.len() > FILE_PATH_LENGTH_MAX {
            self.add("module.path", "this is not the path of a file")
                .advise("name a component: `module = \"./api.wasm\"`");
        }
        if digest.as_deref().is_some_and(|digest| !image::is_sha256(digest)) {
            self.push("module.digest", "a digest has 64 characters from 0-9 and a-f".to_owned());
        }
    }

    /// What only a container can have.
    fn module_only(&mut self, service: &Service) {
        let Service { command, port, secrets_as, volumes, registry, host, init, .. } = service;
        let HostAccess { privileged, network } = *host;
        let no_process = "Orca calls a module directly: it has no process, no port and no files";
        for (is_given, key) in [
            (!command.is_empty(), "command"),
            (port.is_some(), "port"),
            (*secrets_as == SecretsAs::Files, "secrets_as"),
            (!volumes.is_empty(), "volume"),
            (registry.is_some(), "registry"),
            (privileged, "privileged"),
            (network, "network"),
            (init.is_some(), "init"),
        ] {
            if is_given {
                self.add(key, format!("a module cannot have `{key}`")).of_key().advise(no_process).given(&["module"]);
            }
        }
    }

    fn arguments(&mut self, at: &'static str, arguments: &[String], secrets_as: SecretsAs) {
        self.at_most(at, arguments.len(), ARGUMENTS_MAX, "arguments");
        let bytes: usize = arguments.iter().map(String::len).sum();
        if bytes > ARGUMENT_BYTES_MAX {
            self.push(
                at,
                format!("all arguments together can have at most {ARGUMENT_BYTES_MAX} bytes, these have {bytes}"),
            );
        }
        for (index, argument) in arguments.iter().enumerate().take(ARGUMENTS_MAX) {
            let place = Place::of(at).index(index);
            match Template::of_argument(argument) {
                Err(error) => {
                    self.add_at(place, error.to_string())
                        .advise("write `${secrets.NAME}` for a secret, or `$${secrets.` for a literal `${secrets.`");
                }
                Ok(template) => {
                    if let (SecretsAs::Files, Some(name)) = (secrets_as, template.secrets().next()) {
                        let message = format!(
                            "with `secrets_as = \"files\"` ${{secrets.{name}}} cannot be an argument: Docker stores \
                             arguments on disk and displays them"
                        );
                        let hint = "put it into `env`, and make the command read the file /run/secrets/VARIABLE";
                        self.add_at(place, message).advise(hint).given(&["secrets_as"]);
                    }
                }
            }
        }
        if arguments.iter().any(|argument| argument.contains('\0')) {
            self.push(at, "an argument cannot contain a NUL character".to_owned());
        }
        if arguments.first().is_some_and(String::is_empty) {
            self.push(at, "the first argument cannot be empty".to_owned());
        }
    }

    fn response_timeout(&mut self, service: &Service, response_timeout: Option<Duration>) {
        const KEY: &str = "response_timeout_secs";
        let Some(span) = response_timeout else { return };
        self.span(Place::of(KEY), span, Duration::from_secs(1), SPAN_MAX);
        self.over_a_connection(
            service,
            KEY,
            "a module has its own time limit: `module = { path = \"…\", timeout_secs = … }`",
        );
    }

    fn response_head_max(&mut self, service: &Service, response_head_max: Option<Memory>) {
        const KEY: &str = "response_head_max";
        let Some(size) = response_head_max else { return };
        if !(RESPONSE_HEAD_MIN..=RESPONSE_HEAD_LIMIT).contains(&size) {
            self.add(KEY, format!("{size} is out of range: {RESPONSE_HEAD_MIN} to {RESPONSE_HEAD_LIMIT}"));
        }
        self.over_a_connection(service, KEY, "remove it: the response of a module is not read from a connection");
    }

    /// A key about responses that come over a connection: a module has none, and to what has no port nobody connects.
    fn over_a_connection(&mut self, service: &Service, key: &'static str, instead_for_modules: &'static str) {
        if service.is_module() {
            self.add(key, format!("a module cannot have `{key}`"))
                .of_key()
                .advise(instead_for_modules)
                .given(&["module"]);
        } else if service.port.is_none() {
            self.add(key, format!("`{key}` needs a `port`: without one the service gets no requests"))
                .of_key()
                .advise("add `port`, or remove this key")
                .given(&["port"]);
        }
    }

    fn port(&mut self, service: &Service) {
        let name = &service.name;
        if service.port == Some(0) {
            self.push("port", "a port must be a number from 1 to 65535".to_owned());
        }
        if service.is_module() || service.port.is_some() {
            return;
        }
        let probed = [&service.liveness, &service.readiness].into_iter().flatten().any(|probe| match probe.check {
            Check::Http(_) | Check::Tcp | Check::Grpc => true,
            Check::Exec(_) | Check::OfImage => false,
        });
        let why = match (service.routes.is_empty(), probed) {
            (false, _) => "requests are routed to it",
            (true, true) => "it is probed over the network",
            (true, false) => return,
        };
        self.add("port", format!("`{name}` needs `port`: {why}"))
            .of_kind(Kind::Missing)
            .advise("add the TCP port on which the process listens: `port = 8080`")
            .given(&ROUTE_KEYS)
            .given(&["image", "health", "liveness", "readiness"]);
    }

    fn expose(&mut self, service: &Service) {
        let Service { expose, host, .. } = service;
        if expose.is_empty() {
            return;
        }
        self.at_most("expose", expose.len(), EXPOSED_MAX, "exposed ports");
        if service.is_module() {
            self.add("expose", "a module cannot have `expose`: it has no port")
                .of_key()
                .advise("use `domain` and `routes`: a module serves HTTP")
                .given(&["module"]);
        } else if host.network {
            self.add("expose", "with `network = \"host\"` the ports of the container are those of its node already")
                .of_key()
                .advise("remove `expose`")
                .given(&["network"]);
        }
        // They are the same for all of them.
        let limits = expose.values().next().map(|exposure| exposure.limits).unwrap_or_default();
        let PortLimits { packets_per_second, connections_per_second } = limits;
        for (at, limit) in [
            ("rate_limit.packets_per_second", packets_per_second),
            ("rate_limit.connections_per_second", connections_per_second),
        ] {
            if let Some(limit) = limit.filter(|limit| !(1..=RATE_MAX).contains(limit)) {
                self.push(at, format!("{limit} is out of range: 1 to {RATE_MAX}"));
            }
        }
        for (port, exposure) in expose.iter().take(EXPOSED_MAX) {
            let Exposure { to: _, from, proxy_protocol, limits: _ } = exposure;
            let place = Place::of("expose").key(port.to_string());
            self.networks(&place.key("from"), from);
            if (port.number.get(), port.transport) == (SSH, Transport::Tcp) {
                self.add_at(place.clone(), "port 22 of the nodes is for SSH: you could lock yourself out")
                    .advise("expose another port, for example `\"2222:22/tcp\"`");
            }
            if *proxy_protocol && port.transport == Transport::Udp {
                self.add_at(place.key("proxy_protocol"), "datagrams have no PROXY header: only TCP connections do")
                    .advise("remove `proxy_protocol`");
            }
        }
    }

    fn routes(&mut self, service: &Service) {
        self.at_most("routes", service.routes.len(), ROUTES_MAX, "routes");
        for route in service.routes.iter().take(ROUTES_MAX) {
            let host_is_right = match &route.host {
                Host::Exact(name) => name.parse() == Ok(route.host.clone()),
                Host::Wildcard(name) => format!("*.{name}").parse() == Ok(route.host.clone()),
                Host::Any => true,
            };
            if !host_is_right || path_prefix(&route.path).as_ref() != Ok(&route.path) {
                self.push("routes", format!("`{route}` is not a route"));
            }
        }
    }

    fn env(&mut self, env: &BTreeMap<String, Template>, is_module: bool) {
        let mut bytes = 0;
        for (name, value) in env {
            let value = value.to_string();
            bytes += name.len() + value.len();
            if !is_env_name(name) {
                self.add_at(Place::of("env").key(name.clone()), format!("`{name}` is not a valid variable name"))
                    .of_key()
                    .advise("use letters, digits, `_`, `.` and `-`, and do not start with a digit, `.` or `-`");
            }
            if value.contains('\0') {
                self.add_at(Place::of("env").key(name.clone()), "a value cannot contain a NUL character");
            }
        }
        // A process has limits of its own.
        if is_module && bytes > MODULE_ENV_BYTES_MAX {
            let message = format!(
                "the environment of a module can have at most {MODULE_ENV_BYTES_MAX} bytes, this one has {bytes}"
            );
            self.add("env", message).advise("keep large values elsewhere, and make the module fetch them");
        }
    }

    fn resources(&mut self, resources: &Resources, limits: &ModuleLimits, is_module: bool) {
        let Resources { memory, cpu } = *resources;
        for amount in memory.into_iter().chain([limits.memory]) {
            if amount < MEMORY_MIN {
                self.add("resources.memory", format!("{amount} of memory is below the minimum of {MEMORY_MIN}"));
                break;
            }
        }
        if is_module && limits.memory > MODULE_MEMORY_MAX {
            self.push("resources.memory", format!("a module can use at most {MODULE_MEMORY_MAX} of memory"));
        }
        if let Some(cpu) = cpu
            && (cpu < CPU_MIN || cpu > CPU_MAX)
        {
            self.push("resources.cpu", format!("{cpu} CPUs is out of range: {CPU_MIN} to {CPU_MAX}"));
        }
    }

    fn probe(&mut self, key: &'static str, probe: &Probe, service: &Service) {
        let is_module = service.is_module();
        let Probe { check, interval, timeout, failure_threshold, success_threshold, initial_delay, http } = probe;
        let place = Place::of(key);
        let only_http = |what: &str, faults: &mut Faults| {
            if is_module {
                let fault = faults.add_at(place.key(what.to_owned()), format!("a module cannot be probed by `{what}`"));
                fault.of_key().advise("give the probe a `path`").given(&["module"]);
            }
        };
        match check {
            Check::Http(path) => {
                if let Err(problem) = request_path(path) {
                    self.add_at(place.key("path"), problem).advise("for example \"/healthz\"").given(&["health"]);
                }
            }
            Check::OfImage => self.0.push(Fault::new(place.clone(), "the image's own check runs without a probe")),
            Check::Tcp => only_http("tcp", self),
            Check::Grpc => only_http("grpc", self),
            Check::Exec(command) => {
                only_http("exec", self);
                if command.is_empty() {
                    self.add_at(place.key("exec"), "`exec` needs a command")
                        .advise("for example `exec = [\"pg_isready\"]`");
                }
                let mut inner = Faults::default();
                inner.arguments("exec", command, service.secrets_as);
                self.0.extend(inner.0.into_iter().map(|fault| Fault { at: place.within(&fault.at), ..fault }));
            }
        }
        self.http_request(&place, check, http);
        self.span(place.key("interval_secs"), *interval, PROBE_INTERVAL_MIN, SPAN_MAX);
        self.span(place.key("timeout_secs"), *timeout, TIMEOUT_MIN, SPAN_MAX);
        self.span(place.key("initial_delay_secs"), *initial_delay, Duration::ZERO, SPAN_MAX);
        for (key, count) in [("failure_threshold", *failure_threshold), ("success_threshold", *success_threshold)] {
            if !(1..=THRESHOLD_MAX).contains(&count) {
                self.add_at(place.key(key), format!("{count} is out of range: 1 to {THRESHOLD_MAX}"));
            }
        }
    }

    fn http_request(&mut self, place: &Place, check: &Check, request: &HttpRequest) {
        let HttpRequest { host, headers, scheme, protocol: _ } = request;
        let is_http = matches!(check, Check::Http(_));
        for (key, is_given) in
            [("host", host.is_some()), ("headers", !headers.is_empty()), ("scheme", *scheme != Scheme::default())]
        {
            if is_given && !is_http {
                let message = format!("only a probe with a `path` can have `{key}`: other probes do not use HTTP");
                self.add_at(place.key(key), message)
                    .of_key()
                    .of_kind(Kind::Conflict)
                    .advise("remove it, or add `path`");
            }
        }
        if let Some(host) = host
            && let Err(problem) = authority(host)
        {
            self.add_at(place.key("host"), problem)
                .advise("write the value of the `Host` header: \"shop.example.com\"");
        }
        if headers.len() > HEADERS_MAX {
            self.add_at(place.key("headers"), format!("there can be at most {HEADERS_MAX} headers"));
        }
        for (name, value) in headers.iter().take(HEADERS_MAX) {
            if let Err((problem, hint)) = header(name, &value.to_string()) {
                self.add_at(place.key("headers").key(name.clone()), problem).advise(hint);
            }
        }
    }

    fn deploy(&mut self, service: &Service, deploy: &Deploy) {
        let Deploy {
            strategy,
            max_unavailable,
            max_surge,
            ready_timeout,
            drain_timeout,
            websocket_drain,
            hold,
            stop_grace,
            auto_promote,
        } = deploy;
        for (at, count) in [("deploy.max_unavailable", *max_unavailable), ("deploy.max_surge", *max_surge)] {
            if count > REPLICAS_MAX {
                self.push(at, format!("{count} is out of range: 0 to {REPLICAS_MAX}"));
            }
        }
        self.span(Place::of("deploy.ready_timeout_secs"), *ready_timeout, Duration::from_secs(1), SPAN_MAX);
        self.span(Place::of("deploy.drain_timeout_secs"), *drain_timeout, Duration::ZERO, SPAN_MAX);
        self.span(Place::of("deploy.websocket_drain_secs"), *websocket_drain, Duration::ZERO, SPAN_MAX);
        self.span(Place::of("deploy.hold_secs"), *hold, Duration::ZERO, Deploy::HOLD_MAX);
        self.span(Place::of("deploy.stop_grace_secs"), *stop_grace, Duration::ZERO, SPAN_MAX);
        if let Some(AutoPromote { after, success_per_10_000 }) = auto_promote {
            self.span(Place::of("deploy.auto_promote.after_secs"), *after, Duration::from_secs(1), SPAN_MAX);
            if !(1..=10_000).contains(success_per_10_000) {
                let at = "deploy.auto_promote.success_rate";
                self.push(at, "a success rate must be more than 0 and at most 100 per cent".to_owned());
            }
            if !matches!(strategy, Strategy::Canary { .. }) {
                self.add("deploy.auto_promote", "`auto_promote` needs strategy \"canary\"")
                    .advise("add `strategy = \"canary\"`, or remove this key")
                    .given(&["deploy.strategy"]);
            }
        }

        let replaces_one_by_one = match strategy {
            Strategy::Rolling => true,
            Strategy::Canary { weight } => {
                if !(1..=99).contains(weight) {
                    self.push("deploy.canary_weight", "a canary gets 1 to 99 per cent of the requests".to_owned());
                }
                if service.routes.is_empty() {
                    self.add(
                        "deploy.strategy",
                        "a canary needs a share of the requests, but no requests are routed to this service",
                    )
                    .advise("give it a `domain` or `routes`, or use strategy \"rolling\"")
                    .given(&ROUTE_KEYS);
                }
                true
            }
            Strategy::Recreate | Strategy::BlueGreen => false,
        };
        if replaces_one_by_one && *max_unavailable == 0 && *max_surge == 0 {
            self.add(
                "deploy.max_surge",
                "with `max_surge` and `max_unavailable` both 0, no replica could ever be replaced",
            )
            .advise("remove one of them: by default one new replica starts before an old one stops")
            .given(&["deploy.max_unavailable", "deploy.strategy"]);
        }
        let exclusive = service.volumes.iter().find_map(|volume| match &volume.source {
            VolumeSource::Named(name) if !volume.read_only => Some(name),
            VolumeSource::Named(_) | VolumeSource::Host(_) => None,
        });
        if let Some(volume) = exclusive {
            if *strategy != Strategy::Recreate {
                self.add(
                    "deploy.strategy",
                    format!("the old and the new replica cannot both use the volume `{volume}`"),
                )
                .advise("use strategy \"recreate\" (the default with volumes), or keep the data in another service")
                .given(&["volume"]);
            }
            if service.replicas > 1 {
                self.add("replicas", format!("{} replicas cannot all use the volume `{volume}`", service.replicas))
                    .advise("use 1 replica, or keep the data in a service of its own")
                    .given(&["volume"]);
            }
        } else if service.is_exclusive() && *strategy != Strategy::Recreate {
            self.add("deploy.strategy", "the old and the new replica cannot both use the port on the host's network")
                .advise("use strategy \"recreate\" (the default with `network = \"host\"` and a port)")
                .given(&["network", "port"]);
        }
    }

    fn placement(&mut self, placement: &Placement) {
        let Placement { node, labels, spread } = placement;
        if node.as_ref().is_some_and(|node| !is_label(node)) {
            self.push("placement.node", "this is not a valid node name".to_owned());
        }
        self.at_most("placement.labels", labels.len(), LABELS_MAX, "labels");
        for (key, value) in labels.iter().take(LABELS_MAX) {
            if !is_label(key) || !is_label(value) {
                self.add_at(
                    Place::of("placement.labels").key(key.clone()),
                    format!("`{key}` = `{value}` is not a valid label"),
                )
                .advise("use use 1 to 253 letters, digits, `.`, `_`, `/` and `-`");
            }
        }
        if spread.as_ref().is_some_and(|label| !is_label(label)) {
            self.push("placement.spread", "this is not a valid label name".to_owned());
        }
    }

    fn volumes(&mut self, volumes: &[Volume], secrets_as: SecretsAs) {
        self.at_most("volume", volumes.len(), VOLUMES_MAX, "volumes");
        for (index, volume) in volumes.iter().enumerate().take(VOLUMES_MAX) {
            let Volume { source, path, backup, read_only } = volume;
            let place = Place::of("volume").index(index);
            if *read_only && *backup == Some(true) {
                self.add_at(place.key("backup"), "a read-only volume is not backed up with this service".to_owned())
                    .advise("set `backup` in the service that writes to it");
            }
            if let VolumeSource::Host(host) = source {
                if let Err(problem) = file_path(host) {
                    self.add_at(place.key("host"), problem).advise("an absolute path of the host: \"/srv/media\"");
                } else if let Err(unmountable) = mountable(host, *read_only) {
                    self.add_at(place.key("host"), format!("`{host}` cannot be mounted: {unmountable}"))
                        .advise(unmountable.advice());
                }
            }
            let at = place.key("path");
            if let Err(problem) = file_path(path) {
                self.add_at(at, problem).advise("an absolute path inside the container: \"/data\"");
            } else if path == "/" || ["/proc", "/sys", "/dev"].iter().any(|dir| is_within(path, dir)) {
                self.add_at(at, format!("a volume cannot replace `{path}`")).advise("for example \"/data\"");
            } else if secrets_as == SecretsAs::Files && (is_within(path, SECRETS_PATH) || is_within(SECRETS_PATH, path))
            {
                self.add_at(at, format!("a volume at `{path}` would hide the secrets in `{SECRETS_PATH}`"))
                    .given(&["secrets_as"]);
            } else if volumes[..index].iter().any(|before| before.path == *path) {
                self.add_at(at, format!("there is already a volume at `{path}`"));
            }
        }
    }

    fn schedules(&mut self, service: &Service) {
        self.at_most("triggers", service.schedules.len(), SCHEDULES_MAX, "schedules");
        for schedule in service.schedules.iter().take(SCHEDULES_MAX) {
            if let Err(problem) = cron(&schedule.cron) {
                self.push("triggers", problem);
            }
        }
    }

    fn host_limits(&mut self, limits: &HostLimits) {
        let (count, min, max) = (limits.resources, HostLimits::RESOURCES_MIN, HostLimits::MAX.resources);
        if !(min..=max).contains(&count) {
            self.push("module.max_resources", format!("{count} is out of range: {min} to {max}"));
        }
        let min = HostLimits::SIZE_MIN;
        for ((key, size), (_, max)) in limits.sizes().into_iter().zip(HostLimits::MAX.sizes()) {
            if !(min..=max).contains(&size) {
                self.add_at(Place::of("module").key(key), format!("{size} is out of range: {min} to {max}"));
            }
        }
    }

    fn limits(&mut self, limits: &ModuleLimits) {
        let ModuleLimits { memory: _, timeout, concurrency, outbound, host } = limits;
        self.host_limits(host);
        self.span(Place::of("module.timeout_secs"), *timeout, TIMEOUT_MIN, SPAN_MAX);
        if !(1..=CONCURRENCY_MAX).contains(concurrency) {
            self.push("module.max_concurrent", format!("{concurrency} is out of range: 1 to {CONCURRENCY_MAX}"));
        }
        self.at_most("module.outbound", outbound.len(), OUTBOUND_MAX, "hosts");
        for target in outbound.iter().take(OUTBOUND_MAX) {
            if let Err(problem) = outbound_host(target) {
                let place = Place::of("module.outbound").key(target.clone());
                self.add_at(place, problem).advise("for example \"api.example.com\" or \"*.example.com:8443\"");
            }
        }
    }
}

const NOT_FILLED_IN: &str = "secrets cannot be used in a path";

/// Where secrets appear as files.
const SECRETS_PATH: &str = "/run/secrets";

/// Whether this can be the name of a variable. More than a shell allows: `discovery.type` is one that people need.
pub fn is_env_name(text: &str) -> bool {
    text.len() <= ENV_NAME_LENGTH_MAX
        && text.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_')
        && text.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '_' | '.' | '-'))
}

/// A label of a node, `KEY=VALUE`, in the form that `placement.labels` can ask for.
pub fn node_label(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((key, value)) if is_label(key) && is_label(value) => Ok((key.to_owned(), value.to_owned())),
        _ => Err(format!(
            "`{text}` is not a label; write KEY=VALUE, each with 1 to 253 letters, digits, `.`, `_`, `/`, `-`"
        )),
    }
}

fn is_label(text: &str) -> bool {
    (1..=super::HOST_LENGTH_MAX).contains(&text.len())
        && text.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '/' | '-'))
}

/// Whether this is an absolute path in its only form: what `[policy] allow_host` is compared with must not have a
/// second spelling.
pub fn file_path(text: &str) -> Result<(), String> {
    if !text.starts_with('/') {
        return Err("the path must be absolute".to_owned());
    }
    if text.len() > FILE_PATH_LENGTH_MAX {
        return Err(format!("a path can have at most {FILE_PATH_LENGTH_MAX} bytes, this one has {}", text.len()));
    }
    if text.chars().any(char::is_control) {
        return Err("a path cannot contain control characters".to_owned());
    }
    if text.contains(REFERENCE) {
        return Err(NOT_FILLED_IN.to_owned());
    }
    // Docker takes `:` to end the path.
    if text.contains(':') {
        return Err("a path cannot contain `:`".to_owned());
    }
    if text != "/" && text[1..].split('/').any(|part| matches!(part, "" | "." | "..")) {
        return Err("the path cannot have an empty part, `.`, `..` or a slash at its end".to_owned());
    }
    Ok(())
}

/// Whether `path` is `directory` or below it.
pub fn is_within(path: &str, directory: &str) -> bool {
    path.strip_prefix(directory).is_some_and(|rest| rest.is_empty() || rest.starts_with('/') || directory == "/")
}

/// Whether this can be asked for by GET: a path, perhaps with a query.
pub fn request_path(text: &str) -> Result<(), String> {
    if !text.starts_with('/') {
        return Err("a path must start with `/`".to_owned());
    }
    if text.len() > super::PATH_LENGTH_MAX {
        return Err(format!("a path can have at most {} characters", super::PATH_LENGTH_MAX));
    }
    if text.contains(REFERENCE) {
        return Err(NOT_FILLED_IN.to_owned());
    }
    match text.chars().find(|c| !c.is_ascii_graphic() || *c == '#') {
        Some(bad) => Err(format!("a path cannot contain `{bad}`")),
        None => Ok(()),
    }
}

/// Whether this can be the value of `Host`: a name or an address, perhaps with a port.
fn authority(text: &str) -> Result<(), String> {
    let (host, port) = match text.rsplit_once(':') {
        Some((host, port)) if !port.contains(']') => (host, Some(port)),
        _ => (text, None),
    };
    if port.is_some_and(|port| !port.parse::<u16>().is_ok_and(|port| port != 0)) {
        return Err(format!("`{text}` is not a host, or a host with a port"));
    }
    let address = host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']'));
    match address {
        Some(address) => {
            address.parse::<std::net::Ipv6Addr>().map(drop).map_err(|_| format!("`{host}` is not an address"))
        }
        None => super::host_name(host).map(drop).map_err(|error| error.to_string()),
    }
}

/// Fields that frame a message or are about one connection. The sender of a message sets them.
const OF_THE_CONNECTION: [&str; 9] = [
    "connection",
    "content-length",
    "expect",
    "keep-alive",
    "proxy-connection",
    "te",
    "trailer",
    "transfer-encoding",
    "upgrade",
];

/// Whether a probe can send this header; the problem, and what to do instead.
fn header(name: &str, value: &str) -> Result<(), (String, &'static str)> {
    header_name(name).map_err(|problem| (problem, "for example \"X-Probe\""))?;
    let lower = name.to_ascii_lowercase();
    if lower == "host" {
        return Err(("the header `Host` has its own key".to_owned(), "write `host = \"…\"`"));
    }
    if OF_THE_CONNECTION.contains(&lower.as_str()) {
        return Err((format!("a probe sets `{name}` itself"), "remove it"));
    }
    header_value(value).map_err(|problem| (problem, "write it on one line"))
}

fn header_name(name: &str) -> Result<(), String> {
    // RFC 9110, section 5.6.2.
    let is_token = |c: char| c.is_ascii_alphanumeric() || "!#$%&'*+-.^_`|~".contains(c);
    match (1..=HEADER_NAME_LENGTH_MAX).contains(&name.len()) && name.chars().all(is_token) {
        true => Ok(()),
        false => Err(format!("`{name}` is not a valid header name")),
    }
}

fn header_value(value: &str) -> Result<(), String> {
    if value.len() > HEADER_VALUE_LENGTH_MAX {
        return Err(format!("a header can have at most {HEADER_VALUE_LENGTH_MAX} bytes"));
    }
    if value.chars().any(|c| c.is_control() && c != '\t') || value.trim() != value {
        return Err("a header cannot contain control characters, or start or end with white space".to_owned());
    }
    Ok(())
}

/// Whether this is a host, perhaps with a port, that a module can be allowed to reach.
fn outbound_host(text: &str) -> Result<(), String> {
    let (host, port) = match text.rsplit_once(':') {
        Some((host, port)) if !port.contains('/') && !host.contains(':') => (host, Some(port)),
        _ => (text, None),
    };
    if port.is_some_and(|port| !port.parse::<u16>().is_ok_and(|port| port != 0)) {
        return Err(format!("`{text}` does not end with a port"));
    }
    match host.parse::<Host>() {
        Ok(parsed) if parsed.to_string() == host => Ok(()),
        Ok(_) => Err(format!("`{host}` must be in lower case")),
        Err(error) => Err(error.to_string()),
    }
}

/// The words in quotes: `one of "a", "b"`.
pub fn one_of(words: &[&str]) -> String {
    if let [only] = words {
        return format!("\"{only}\"");
    }
    let words: Vec<String> = words.iter().map(|word| format!("\"{word}\"")).collect();
    format!("one of {}", words.join(", "))
}
