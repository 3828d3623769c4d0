//! Validation of services, projects and cluster settings. TOML files and JSON requests are decoded into the same
//! values, so each rule is implemented once, on those values. An error identifies its key by a [`KeyPath`], and the
//! TOML reader in `orca_config` maps that to a position in the file.
//!
//! A service runs either a container image or a *module*, which is a Wasm component that Orca calls directly. This file
//! has the shared limits, the error types and [`service()`], which applies the rules of the submodules to one service.

mod auto_update;
mod backup;
mod ban;
mod build;
mod container;
mod deploy;
mod edge;
mod exclusive;
mod internet;
mod job;
mod merge;
mod module;
mod observability;
mod passthrough;
mod port;
mod probe;
mod process;
mod project;
mod proxy;
mod redirect;
mod registry;
mod scheduling;
mod settings;
pub mod sleep;
mod standby;
mod syntax;
mod volume;
mod wal;

use std::borrow::Cow;
use std::fmt;
use std::time::Duration;

use orca_model::resource::{Cpu, Memory};
use orca_model::spec::size::TooLong;
use orca_model::spec::{Host, Service, Source};
use serde::{Deserialize, Serialize};

pub use self::build::build;
pub use self::container::FILES_MAX;
pub use self::deploy::{NodeLabelError, node_label};
pub use self::merge::is_relative_path;
pub use self::process::{is_env_name, oversized_key};
pub use self::project::{ValidProject, project, service_relations};
pub use self::settings::{LOG_LEVELS, settings};
use crate::size;

/// Maximum services per project: five times the largest intended size.
pub const SERVICES_MAX: usize = 500;
/// Maximum replicas per service: 25 on each of 20 servers.
pub const REPLICAS_MAX: u32 = 500;
/// Maximum GPUs per replica: twice as many as the largest common servers have.
pub const GPUS_MAX: u32 = 16;
/// The lowest `response_head_max`, which limits a response's status line and headers. It fits a few headers.
pub const RESPONSE_HEAD_MIN: Memory = Memory(4 << 10);
/// The highest `response_head_max`, which bounds the memory per connection.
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
/// Maximum labels in a placement or on a container.
pub const LABELS_MAX: usize = 32;
/// Maximum entries in a short list that has no limit of its own, such as `extra_hosts`.
const SHORT_LIST_MAX: usize = LABELS_MAX;
/// Maximum headers per probe, and maximum lengths of their names and values.
pub const HEADERS_MAX: usize = 32;
pub const HEADER_NAME_LENGTH_MAX: usize = 128;
pub const HEADER_VALUE_LENGTH_MAX: usize = 4096;

/// The maximum timeout, delay or interval. More than an hour is almost certainly a typo.
pub const DURATION_MAX: Duration = Duration::from_secs(3600);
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
/// The address space of a 32-bit module.
pub const MODULE_MEMORY_MAX: Memory = Memory(4 << 30);
/// Maximum concurrent requests per module replica.
pub const CONCURRENCY_MAX: u32 = 10_000;

/// The keys of a service file from which routes are derived. An error about routes lists them as its related keys.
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
    pub related_keys: Vec<KeyPath>,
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
        self.with_segment(KeySegment::Key(key.into()))
    }

    #[must_use]
    pub fn index(&self, index: usize) -> KeyPath {
        self.with_segment(KeySegment::Index(index))
    }

    /// This path with `inner` appended.
    #[must_use]
    pub fn join(&self, inner: &KeyPath) -> KeyPath {
        KeyPath(self.0.iter().chain(&inner.0).cloned().collect())
    }

    pub fn steps(&self) -> &[KeySegment] {
        &self.0
    }

    /// Whether one path is a prefix of the other, as `deploy` is of `deploy.strategy`. Case is ignored, because header
    /// names are stored in lowercase.
    pub fn overlaps(&self, other: &KeyPath) -> bool {
        self.0.iter().zip(&other.0).all(|segments| match segments {
            (KeySegment::Key(left), KeySegment::Key(right)) => left.eq_ignore_ascii_case(right),
            (left, right) => left == right,
        })
    }

    fn with_segment(&self, segment: KeySegment) -> KeyPath {
        let mut segments = self.0.clone();
        segments.push(segment);
        KeyPath(segments)
    }
}

impl FromIterator<KeySegment> for KeyPath {
    fn from_iter<I: IntoIterator<Item = KeySegment>>(segments: I) -> KeyPath {
        KeyPath(segments.into_iter().collect())
    }
}

impl fmt::Display for KeyPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (position, segment) in self.0.iter().enumerate() {
            match segment {
                KeySegment::Key(key) if position == 0 => write!(f, "{key}")?,
                KeySegment::Key(key) => write!(f, ".{key}")?,
                KeySegment::Index(index) => write!(f, "[{index}]")?,
            }
        }
        Ok(())
    }
}

impl ValidationError {
    pub fn new(at: KeyPath, message: impl Into<String>) -> ValidationError {
        ValidationError {
            at,
            kind: Kind::Value,
            message: message.into(),
            hint: None,
            is_key: false,
            related_keys: Vec::new(),
        }
    }

    fn conflict(at: KeyPath, message: impl Into<String>, hint: &str) -> ValidationError {
        ValidationError { kind: Kind::Conflict, hint: Some(hint.to_owned()), ..ValidationError::new(at, message) }
    }

    /// Records the other keys on which this error depends. An error of [`Kind::Value`] becomes a [`Kind::Conflict`],
    /// because the value is invalid only in combination with those keys.
    fn related_to(&mut self, keys: &[&'static str]) -> &mut ValidationError {
        if self.kind == Kind::Value {
            self.kind = Kind::Conflict;
        }
        self.related_keys.extend(keys.iter().map(|key| KeyPath::of(key)));
        self
    }

    /// Points the error at the key rather than its value.
    fn point_at_key(&mut self) -> &mut ValidationError {
        self.is_key = true;
        self
    }

    fn with_kind(&mut self, kind: Kind) -> &mut ValidationError {
        self.kind = kind;
        self
    }

    fn with_hint(&mut self, hint: impl Into<String>) -> &mut ValidationError {
        self.hint = Some(hint.into());
        self
    }
}

/// Collects the validation errors of one service or of the cluster settings. The submodules implement the rules as its
/// methods. A rule adds its errors and continues, so that all errors are reported together.
#[derive(Default)]
struct SpecValidator {
    errors: Vec<ValidationError>,
}

impl SpecValidator {
    /// Adds an error at a dot-separated key, and returns it so that the caller can add details.
    fn add(&mut self, at: &'static str, message: impl Into<String>) -> &mut ValidationError {
        self.add_at(KeyPath::of(at), message)
    }

    /// Like [`add`](Self::add), for a path that is built at run time.
    fn add_at(&mut self, at: KeyPath, message: impl Into<String>) -> &mut ValidationError {
        self.errors.push(ValidationError::new(at, message));
        self.errors.last_mut().expect("an error was just pushed")
    }

    /// Like [`add`](Self::add), for an error without details.
    fn push(&mut self, at: &'static str, message: String) {
        self.errors.push(ValidationError::new(KeyPath::of(at), message));
    }

    /// Adds an error if a collection is too large. Callers validate only its first `max` items, because the excess may
    /// be arbitrarily large.
    fn check_count(&mut self, at: &'static str, count: usize, max: usize, noun: &str) {
        if count > max {
            self.push(at, format!("there can be at most {max} {noun}"));
        }
    }

    /// Adds an error if a duration is out of range.
    fn check_duration(&mut self, at: KeyPath, duration: Duration, min: Duration, max: Duration) {
        if duration < min || duration > max {
            let [duration, min, max] = [duration, min, max].map(|duration| duration.as_secs_f64());
            self.add_at(at, format!("{duration} seconds is out of range: {min} to {max}"));
        }
    }
}

/// Validates one service in isolation.
pub fn service(service: &Service) -> Vec<ValidationError> {
    // The pattern lists every field, so that a new one must be validated, here or in a callee, or explicitly ignored.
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
        schedules: _,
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
        standby,
        exclusive,
        sleep_after,
        auto_update,
    } = service;

    let mut validator = SpecValidator::default();

    // What the service runs, and with which arguments.
    match source {
        Source::Image(image) => {
            validator.check_image(image);
            validator.reject_module_settings(service);
        }
        Source::Module(module) => {
            validator.check_module(service, module);
            validator.reject_container_settings(service);
        }
    }

    validator.check_arguments("command", command, *secrets_as);
    // The values of secrets are unknown here, so each counts as zero bytes.
    let secret_size = |_: &str| 0;
    if let Some(too_long) = size::find_too_long(service, secret_size) {
        validator.add_at(oversized_key(&too_long), too_long.to_string()).with_hint(TooLong::HINT);
    }

    // How it receives requests, and how many replicas serve them.
    validator.check_port(service);
    validator.check_response_timeout(service, *response_timeout);
    validator.check_response_head_max(service, *response_head_max);
    if let Some(autoscale) = autoscale {
        validator.check_autoscale(service, autoscale);
    } else if *replicas > REPLICAS_MAX {
        validator.add("replicas", format!("a service can have at most {REPLICAS_MAX} replicas, not {replicas}"));
    }

    validator.check_routes(service);
    if let Some(main_domain) = main_domain {
        let is_routed =
            service.routes.iter().any(|route| matches!(&route.host, Host::Exact(name) if name == main_domain));
        if !is_routed {
            validator.push("domain", format!("`{main_domain}` is not one of the service's domains"));
        }
    }

    // The environment, the resources and the probes of a replica.
    validator.check_env(env, service.is_module());
    validator.check_resources(resources, limits, service.is_module());
    if let Some(gpu) = resources.gpu {
        validator.check_gpu(service, gpu);
    }

    for (key, probe) in [("liveness", liveness), ("readiness", readiness)] {
        if let Some(probe) = probe {
            validator.check_probe(key, probe, service);
        }
    }

    // References between services are checked by `service_relations`, which has the whole project.
    if depends_on.contains(name) {
        validator.add("depends_on", format!("`{name}` cannot depend on itself"));
    }

    validator.check_count("depends_on", depends_on.len(), DEPENDENCIES_MAX, "dependencies");
    validator.check_count("aliases", aliases.len() + dotted_aliases.len(), ALIASES_MAX, "aliases");

    // The remaining groups of settings are each checked by a submodule.
    validator.check_deploy(service, deploy);
    validator.check_placement(placement);
    validator.check_placement_strategy(service);
    validator.check_volumes(volumes, *secrets_as);
    validator.check_schedules(service);
    validator.check_module_limits(limits);
    validator.check_edge(service);
    validator.check_expose(service);
    validator.check_container(service);
    if let Some(release) = release {
        validator.check_release(service, release);
    }
    if let Some(job) = job {
        validator.check_job(service, job);
    }
    if let Some(backup) = backup {
        validator.check_service_backup(service, backup);
    }
    if let Some(build) = build {
        validator.check_build(service, build);
    }
    if let Some(idle_time) = sleep_after {
        validator.check_sleep(service, *idle_time);
    }
    if *exclusive {
        validator.check_exclusive(service);
    }
    if *standby {
        validator.check_standby(service);
    }
    if let Some(auto_update) = auto_update {
        validator.check_auto_update(service, auto_update);
    }

    validator.errors
}

/// The words in quotes: `one of "a", "b"`.
pub fn one_of(words: &[&str]) -> String {
    if let [only] = words {
        return format!("\"{only}\"");
    }
    let words: Vec<String> = words.iter().map(|word| format!("\"{word}\"")).collect();
    format!("one of {}", words.join(", "))
}
