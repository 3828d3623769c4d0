//! Validation of Wasm modules: their limits and schedules, and the keys that apply only to modules or only to
//! containers.

use orca_model::collections::SortedMap;
use orca_model::image;
use orca_model::network::host_name::HostError;
use orca_model::paths::{FILE_PATH_LENGTH_MAX, check_file_path, is_within};
use orca_model::spec::module::TEMPORARY_DIRECTORY;
use orca_model::spec::{Host, HostAccess, HostLimits, Module, ModuleLimits, SecretsAs, Service, cron};
use orca_model::template::SECRET_REFERENCE_PREFIX;

use super::{CONCURRENCY_MAX, DURATION_MAX, KeyPath, Kind, OUTBOUND_MAX, SCHEDULES_MAX, SpecValidator, TIMEOUT_MIN};

/// The maximum number of entries in `[[service.file]]`. A directory counts once.
const MODULE_FILES_MAX: usize = 64;

#[derive(Debug, thiserror::Error)]
enum OutboundHostError {
    #[error("`{0}` does not end with a valid port")]
    Port(String),
    #[error("`{0}` must be in lower case")]
    UpperCase(String),
    #[error(transparent)]
    Host(#[from] HostError),
}

impl SpecValidator {
    /// Rejects the settings of a container that apply only to modules.
    pub(super) fn reject_module_settings(&mut self, service: &Service) {
        if !service.limits.outbound.is_empty() {
            self.push("module.outbound", "only a module can have a list of allowed outbound hosts".to_owned());
        }

        // A container can have schedules only if it is a job.
        if service.job.is_none() && !service.schedules.is_empty() {
            self.add("triggers", "not supported yet: schedules for a container")
                .with_kind(Kind::Unsupported)
                .with_hint("write it as a `[[job]]` with `schedule = \"…\"`")
                .related_to(&["image", "module"]);
        }
    }

    pub(super) fn check_module(&mut self, service: &Service, module: &Module) {
        let Module { path, digest, built_from, files, files_digest } = module;
        if !is_local_path(path) {
            self.add("module.path", "this is not a valid file path")
                .with_hint("specify a component: `module = \"./api.wasm\"`");
        }

        match module.registry_reference() {
            Some(_) if service.build.is_some() => {
                self.add("module.path", "a module cannot be both pulled from a registry and built")
                    .with_hint("remove `build`, or specify the component's path in the result of the build")
                    .related_to(&["build"]);
            }
            Some(reference) => {
                if let Err(problem) = image::check(reference) {
                    self.add("module.path", problem.to_string()).with_hint("for example \"oci://ghcr.io/acme/api:1\"");
                }
            }
            None if service.registry.is_some() => {
                self.add("registry", "a module cannot have `registry` unless it is pulled from one")
                    .point_at_key()
                    .with_hint("remove it, or write `module = \"oci://HOST/NAME:TAG\"`")
                    .related_to(&["module"]);
            }
            None => {}
        }

        if [digest, files_digest, built_from].into_iter().flatten().any(|digest| !image::is_sha256(digest)) {
            self.push("module.digest", "a digest must have 64 characters from 0-9 and a-f".to_owned());
        }
        self.check_module_files(files);
    }

    /// Checks `files`, which maps each path in an instance of the module to the local file or directory that it has.
    fn check_module_files(&mut self, files: &SortedMap<String, String>) {
        self.check_count("file", files.len(), MODULE_FILES_MAX, "files and directories");
        for (path, source) in files.iter().take(MODULE_FILES_MAX) {
            if let Err(problem) = check_module_file(path, files.keys()) {
                self.push("file", problem);
            } else if !is_local_path(source) {
                self.push("file", format!("the source of `{path}` is not a valid file path"));
            }
        }
    }

    /// Rejects the settings of a module that apply only to containers.
    pub(super) fn reject_container_settings(&mut self, service: &Service) {
        let Service { command, port, secrets_as, volumes, host, init, .. } = service;
        let HostAccess { privileged, network } = *host;
        let hint = "Orca calls a module directly: it has no process, no port and no volumes";
        for (is_set, key) in [
            (!command.is_empty(), "command"),
            (port.is_some(), "port"),
            (*secrets_as == SecretsAs::Files, "secrets_as"),
            (!volumes.is_empty(), "volume"),
            (privileged, "privileged"),
            (network, "network"),
            (init.is_some(), "init"),
        ] {
            if is_set {
                self.add(key, format!("a module cannot have `{key}`"))
                    .point_at_key()
                    .with_hint(hint)
                    .related_to(&["module"]);
            }
        }
    }

    pub(super) fn check_schedules(&mut self, service: &Service) {
        self.check_count("triggers", service.schedules.len(), SCHEDULES_MAX, "schedules");
        for schedule in service.schedules.iter().take(SCHEDULES_MAX) {
            if let Err(problem) = cron::check(&schedule.cron) {
                self.push("triggers", problem);
            }
        }
    }

    fn check_host_limits(&mut self, limits: &HostLimits) {
        let count = limits.resources;
        let min = HostLimits::RESOURCES_MIN;
        let max = HostLimits::MAX.resources;
        if !(min..=max).contains(&count) {
            self.push("module.max_resources", format!("{count} is out of range: {min} to {max}"));
        }

        // `sizes` lists the keys in a fixed order, so each size is paired with its own maximum.
        let min = HostLimits::SIZE_MIN;
        for ((key, size), (_, max)) in limits.sizes().into_iter().zip(HostLimits::MAX.sizes()) {
            if !(min..=max).contains(&size) {
                let size = size.format_exact();
                self.add_at(KeyPath::of("module").key(key), format!("{size} is out of range: {min} to {max}"));
            }
        }
    }

    pub(super) fn check_module_limits(&mut self, limits: &ModuleLimits) {
        let ModuleLimits { memory: _, timeout, concurrency, outbound, host, reuse_instances: _ } = limits;
        self.check_host_limits(host);
        self.check_duration(KeyPath::of("module.timeout_secs"), *timeout, TIMEOUT_MIN, DURATION_MAX);
        if !(1..=CONCURRENCY_MAX).contains(concurrency) {
            self.push("module.max_concurrent", format!("{concurrency} is out of range: 1 to {CONCURRENCY_MAX}"));
        }

        self.check_count("module.outbound", outbound.len(), OUTBOUND_MAX, "hosts");
        for target in outbound.iter().take(OUTBOUND_MAX) {
            if let Err(problem) = check_outbound_host(target) {
                let key_path = KeyPath::of("module.outbound").key(target.clone());
                self.add_at(key_path, problem.to_string())
                    .with_hint("for example \"api.example.com\" or \"*.example.com:8443\"");
            }
        }
    }
}

fn is_local_path(path: &str) -> bool {
    (1..=FILE_PATH_LENGTH_MAX).contains(&path.len()) && !path.contains('\0') && !path.contains(SECRET_REFERENCE_PREFIX)
}

/// Checks the path at which an instance finds a file or directory. It must not be inside another one of `all_paths`.
fn check_module_file<'a>(path: &str, mut all_paths: impl Iterator<Item = &'a String>) -> Result<(), String> {
    check_file_path(path).map_err(|problem| format!("`{path}`: {problem}"))?;
    if path != "/" && path[1..].split('/').any(|name| matches!(name, "" | "." | "..")) {
        return Err(format!("`{path}` must not contain `.`, `..`, or a repeated or trailing `/`"));
    }
    if is_within(path, TEMPORARY_DIRECTORY) {
        return Err(format!("`{path}` is in `{TEMPORARY_DIRECTORY}`, which is empty for each instance"));
    }

    match all_paths.find(|other| *other != path && is_within(path, other)) {
        Some(parent) => Err(format!("`{path}` is inside `{parent}`, which is also listed; use separate paths")),
        None => Ok(()),
    }
}

/// Checks an entry of `outbound`: a host with an optional port.
fn check_outbound_host(text: &str) -> Result<(), OutboundHostError> {
    // A URL or an IPv6 address is not split, so that it is rejected as a host and not for its port.
    let (host, port) = match text.rsplit_once(':') {
        Some((host, port)) if !port.contains('/') && !host.contains(':') => (host, Some(port)),
        _ => (text, None),
    };
    let is_port_valid = port.is_none_or(|port| port.parse::<u16>().is_ok_and(|number| number != 0));
    if !is_port_valid {
        return Err(OutboundHostError::Port(text.to_owned()));
    }

    // Parsing converts the host to lower case, so the result differs only if the text has upper-case letters.
    match host.parse::<Host>() {
        Ok(parsed) if parsed.to_string() == host => Ok(()),
        Ok(_) => Err(OutboundHostError::UpperCase(host.to_owned())),
        Err(error) => Err(error.into()),
    }
}
