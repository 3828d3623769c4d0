//! Validation of services, projects and cluster settings. TOML files and JSON requests are decoded into the same
//! values, so each rule is implemented once, on those values. An error identifies its key by a [`KeyPath`], and the
//! TOML reader in `orca_config` maps that to a position in the file.

mod backup;
mod build;
mod container;
mod deploy;
mod edge;
mod job;
mod module;
mod observability;
mod port;
mod probe;
mod process;
mod project;
mod proxy;
mod scheduling;
mod settings;
mod syntax;
mod volume;

use std::borrow::Cow;
use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

pub use self::container::{FILE_CONTENT_BYTES_MAX, FILES_MAX};
pub use self::deploy::node_label;
pub use self::process::is_env_name;
pub use self::project::{project, together};
pub use self::settings::{LOG_LEVELS, settings};
pub use super::paths::{FILE_PATH_LENGTH_MAX, file_path, is_within, request_path};
use super::size::{self, TooLong};
use super::{Host, Service, Source};
use crate::resource::{Cpu, Memory};
pub use crate::spec::cron::check as cron;

/// Maximum services per project: five times the largest intended size.
pub const SERVICES_MAX: usize = 500;
/// Maximum replicas per service: 25 on each of 20 servers.
pub const REPLICAS_MAX: u32 = 500;
/// Maximum GPUs per replica: twice as many as the largest common servers have.
pub const GPUS_MAX: u32 = 16;
/// Bounds of `response_head_max`. The minimum fits a status and a few fields, and the maximum limits memory per
/// connection.
pub const RESPONSE_HEAD_MIN: Memory = Memory(4 << 10);
pub const RESPONSE_HEAD_LIMIT: Memory = Memory(1 << 20);
/// Maximum routes per service. Each is a row in every proxy's table.
pub const ROUTES_MAX: usize = 256;
/// Maximum total bytes of the names and values in a module's environment, which is copied to every instance. The limits
/// for processes are in [`size`].
pub const MODULE_ENV_BYTES_MAX: usize = 128 << 10;
/// Maximum length of a variable's name.
pub const ENV_NAME_LENGTH_MAX: usize = 255;
/// Maximum arguments per command.
pub const ARGUMENTS_MAX: usize = 256;
/// Maximum total bytes of a command's arguments as written. Longer content belongs in a file.
pub const ARGUMENT_BYTES_MAX: usize = 128 << 10;
/// Maximum dependencies per service.
pub const DEPENDENCIES_MAX: usize = 64;
/// Maximum aliases per service.
pub const ALIASES_MAX: usize = 32;
/// Maximum exposed ports per service. Each is a socket on every node.
pub const EXPOSED_MAX: usize = 128;
/// Maximum volumes per service.
pub const VOLUMES_MAX: usize = 32;
/// Maximum schedules per service.
pub const SCHEDULES_MAX: usize = 32;
/// Maximum outbound hosts per module.
pub const OUTBOUND_MAX: usize = 64;
/// Maximum labels in a placement, and maximum paths in a policy.
pub const LABELS_MAX: usize = 32;
/// Maximum headers per probe, and maximum lengths of their names and values.
pub const HEADERS_MAX: usize = 32;
pub const HEADER_NAME_LENGTH_MAX: usize = 128;
pub const HEADER_VALUE_LENGTH_MAX: usize = 4096;

/// The maximum timeout, delay or interval. More than an hour is almost certainly a typo.
pub const SPAN_MAX: Duration = Duration::from_secs(3600);
/// The minimum probe interval. A shorter one would put significant load on the service.
pub const PROBE_INTERVAL_MIN: Duration = Duration::from_millis(100);
/// The minimum timeout of a probe or request.
pub const TIMEOUT_MIN: Duration = Duration::from_millis(10);
/// The maximum threshold of consecutive probe failures or successes.
pub const THRESHOLD_MAX: u32 = 100;
/// The least share of a CPU that Docker accepts as a limit.
pub const CPU_MIN: Cpu = Cpu(10);
/// More CPUs than any known server has.
pub const CPU_MAX: Cpu = Cpu(1_024_000);
/// All that a 32-bit module can address.
pub const MODULE_MEMORY_MAX: Memory = Memory(4 << 30);
/// Maximum concurrent requests per module replica.
pub const CONCURRENCY_MAX: u32 = 10_000;

/// The keys that define a service's routes.
const ROUTE_KEYS: [&str; 5] = ["domain", "domains", "routes", "triggers", "module"];

/// Where secrets appear as files.
const SECRETS_PATH: &str = "/run/secrets";

/// A validation error in a service, a project or the cluster settings.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{at}: {message}")]
pub struct ValidationError {
    pub at: KeyPath,
    pub kind: Kind,
    pub message: String,
    pub hint: Option<String>,
    /// Whether the error points at the key `at` rather than its value.
    pub is_key: bool,
    /// The other keys that this error depends on. If one of them is invalid, this error may be spurious.
    pub given: Vec<KeyPath>,
}

/// The machine-readable category of an error.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Kind {
    /// Not TOML.
    Syntax,
    /// Too long or too deeply nested to be parsed.
    Size,
    UnknownKey,
    /// The wrong type, such as a number instead of a string.
    Type,
    /// The right type, but an invalid value.
    Value,
    Missing,
    /// Valid alone, but in conflict with another setting.
    Conflict,
    /// Valid, but not supported yet.
    Unsupported,
}

/// The path of a key as written in a file: `deploy.strategy`, `volume[0].path`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct KeyPath(Vec<KeySegment>);

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum KeySegment {
    Key(Cow<'static, str>),
    Index(usize),
}

impl KeySegment {
    pub fn as_key(&self) -> Option<&str> {
        match self {
            KeySegment::Key(key) => Some(key),
            KeySegment::Index(_) => None,
        }
    }
}

impl KeyPath {
    /// Builds a path from dot-separated keys.
    pub fn of(keys: &'static str) -> KeyPath {
        KeyPath(keys.split('.').filter(|key| !key.is_empty()).map(|key| KeySegment::Key(Cow::Borrowed(key))).collect())
    }

    #[must_use]
    pub fn key(&self, key: impl Into<Cow<'static, str>>) -> KeyPath {
        self.and(KeySegment::Key(key.into()))
    }

    #[must_use]
    pub fn index(&self, index: usize) -> KeyPath {
        self.and(KeySegment::Index(index))
    }

    /// This path with `inner` appended.
    #[must_use]
    pub fn within(&self, inner: &KeyPath) -> KeyPath {
        KeyPath(self.0.iter().chain(&inner.0).cloned().collect())
    }

    pub fn steps(&self) -> &[KeySegment] {
        &self.0
    }

    /// Whether one path contains the other. Case is ignored, because header names are stored in lowercase.
    pub fn touches(&self, other: &KeyPath) -> bool {
        self.0.iter().zip(&other.0).all(|steps| match steps {
            (KeySegment::Key(mine), KeySegment::Key(theirs)) => mine.eq_ignore_ascii_case(theirs),
            (mine, theirs) => mine == theirs,
        })
    }

    fn and(&self, step: KeySegment) -> KeyPath {
        let mut steps = self.0.clone();
        steps.push(step);
        KeyPath(steps)
    }
}

impl FromIterator<KeySegment> for KeyPath {
    fn from_iter<I: IntoIterator<Item = KeySegment>>(steps: I) -> KeyPath {
        KeyPath(steps.into_iter().collect())
    }
}

impl fmt::Display for KeyPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (at, step) in self.0.iter().enumerate() {
            match step {
                KeySegment::Key(key) if at == 0 => write!(f, "{key}")?,
                KeySegment::Key(key) => write!(f, ".{key}")?,
                KeySegment::Index(index) => write!(f, "[{index}]")?,
            }
        }
        Ok(())
    }
}

impl ValidationError {
    pub fn new(at: KeyPath, message: impl Into<String>) -> ValidationError {
        ValidationError { at, kind: Kind::Value, message: message.into(), hint: None, is_key: false, given: Vec::new() }
    }

    fn conflict(at: KeyPath, message: impl Into<String>, hint: &str) -> ValidationError {
        ValidationError { kind: Kind::Conflict, hint: Some(hint.to_owned()), ..ValidationError::new(at, message) }
    }

    fn given(&mut self, places: &[&'static str]) -> &mut ValidationError {
        if self.kind == Kind::Value {
            self.kind = Kind::Conflict;
        }
        self.given.extend(places.iter().map(|keys| KeyPath::of(keys)));
        self
    }

    fn of_key(&mut self) -> &mut ValidationError {
        self.is_key = true;
        self
    }

    fn of_kind(&mut self, kind: Kind) -> &mut ValidationError {
        self.kind = kind;
        self
    }

    fn advise(&mut self, hint: impl Into<String>) -> &mut ValidationError {
        self.hint = Some(hint.into());
        self
    }
}

#[derive(Default)]
struct SpecValidator(Vec<ValidationError>);

impl SpecValidator {
    fn add(&mut self, at: &'static str, message: impl Into<String>) -> &mut ValidationError {
        self.add_at(KeyPath::of(at), message)
    }

    fn add_at(&mut self, at: KeyPath, message: impl Into<String>) -> &mut ValidationError {
        self.0.push(ValidationError::new(at, message));
        self.0.last_mut().expect("one was pushed")
    }

    fn push(&mut self, at: &'static str, message: String) {
        self.0.push(ValidationError::new(KeyPath::of(at), message));
    }

    /// Only the first `max` items are validated, because the excess may be arbitrarily large.
    fn at_most(&mut self, at: &'static str, count: usize, max: usize, what: &str) {
        if count > max {
            self.push(at, format!("there can be at most {max} {what}"));
        }
    }

    fn span(&mut self, at: KeyPath, span: Duration, min: Duration, max: Duration) {
        if span < min || span > max {
            let [span, min, max] = [span, min, max].map(|span| span.as_secs_f64());
            self.add_at(at, format!("{span} seconds is out of range: {min} to {max}"));
        }
    }
}

/// Validates one service in isolation.
pub fn service(service: &Service) -> Vec<ValidationError> {
    // No `..`, so that a new field must be validated, here or in a callee, or explicitly ignored.
    let Service {
        name,
        source,
        command,
        port: _,
        replicas,
        autoscale,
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
        aliases,
        dotted_aliases,
        expose: _,
        container: _,
        release,
        job,
        conditions: _,
        backup,
        build,
    } = service;
    let mut faults = SpecValidator::default();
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
    if let Some(autoscale) = autoscale {
        faults.autoscale(service, autoscale);
    } else if *replicas > REPLICAS_MAX {
        faults.add("replicas", format!("a service can have at most {REPLICAS_MAX} replicas, not {replicas}"));
    }
    faults.routes(service);
    if let Some(main) = main_domain
        && !service.routes.iter().any(|route| matches!(&route.host, Host::Exact(name) if name == main))
    {
        faults.push("domain", format!("`{main}` is not one of the service's domains"));
    }
    faults.env(env, service.is_module());
    faults.resources(resources, limits, service.is_module());
    if let Some(gpu) = resources.gpu {
        faults.gpu(service, gpu);
    }
    for (key, probe) in [("liveness", liveness), ("readiness", readiness)] {
        if let Some(probe) = probe {
            faults.probe(key, probe, service);
        }
    }
    if depends_on.contains(name) {
        faults.add("depends_on", format!("`{name}` cannot depend on itself"));
    }
    faults.at_most("depends_on", depends_on.len(), DEPENDENCIES_MAX, "dependencies");
    faults.at_most("aliases", aliases.len() + dotted_aliases.len(), ALIASES_MAX, "aliases");
    faults.deploy(service, deploy);
    faults.placement(placement);
    faults.placement_strategy(service);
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
    if let Some(build) = build {
        faults.build(service, build);
    }
    faults.0
}

/// The words in quotes: `one of "a", "b"`.
pub fn one_of(words: &[&str]) -> String {
    if let [only] = words {
        return format!("\"{only}\"");
    }
    let words: Vec<String> = words.iter().map(|word| format!("\"{word}\"")).collect();
    format!("one of {}", words.join(", "))
}
