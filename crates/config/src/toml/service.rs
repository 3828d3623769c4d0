//! Reads one `[[service]]` table into a [`Service`].
//!
//! Each `read_*` function reports an invalid value and continues with a default or a placeholder, so that one run finds
//! all errors. The result is therefore a [`ServiceDraft`], which is deployed only if the file has no problems. A method
//! of [`Table`] or [`Item`] that returns `None` for an invalid value has already reported it. Any key that no function
//! has requested from its table is reported as unknown.
//!
//! [`check::service()`] then validates the service without knowing the file. To locate its errors, the draft keeps the
//! *key path* of many values: their position in the TOML tree, such as `service[0].domains[2]`.
//!
//! A service runs either a container or a WebAssembly *module*. Its *edge* settings control how the proxy handles its
//! requests, for example redirects and rate limits. Values that can be much larger than their text, such as a port
//! range, are charged to a size [budget](super::budget). If a charge fails, reading stops and the file is refused.

use std::time::Duration;

use ::toml::de::DeValue;
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::expansion::ENTRY_BYTES;
use orca_model::id::Label;
use orca_model::image::build::spec::PLACEHOLDER_IMAGE;
use orca_model::paths::request_path;
use orca_model::resource::{Cpu, Resources};
use orca_model::spec::expose::{PortError, PortMapping};
use orca_model::spec::{
    AutoPromote, Check, Deploy, DottedAlias, ExposedPort, Exposure, Host, HostAccess, HttpRequest, ModuleLimits,
    NfsExport, Placement, PlacementStrategy, PortLimits, Probe, Registry, Route, Schedule, Scheme, SecretsAs, Service,
    Source, Strategy, Transport, Volume, VolumeSource, cron, path_prefix,
};
use orca_model::template::Template;
use orca_rules::check::{self, KeyPath, KeySegment, Kind, ValidationError};

use super::budget::ROUTE_BYTES;
use super::table::{Item, Part, Table};
use super::value::{arguments, memory_size, small_size_limit};
use super::{
    auto_update, backup, build, container, depends_on, edge, module, release, scheduling, suggestion, timezone,
};
use crate::env_file;

/// A service as far as it could be read.
pub(super) struct ServiceDraft {
    pub service: Service,
    pub name: NameState,
    pub key_path: KeyPath,
    /// The hosts in file order, each with the key path it came from.
    pub hosts: Vec<(Host, KeyPath)>,
    /// The routes, including those of redirected hosts, each with the key path at which a conflict is reported.
    pub routes: Vec<(Route, KeyPath)>,
    /// The exposed ports, each with its key path.
    pub exposed: Vec<(ExposedPort, KeyPath)>,
    /// The key path of each volume. In this list and the next three, element `i` belongs to element `i` of the list in
    /// `service`. Its index in the file may be higher, because invalid elements are omitted.
    pub volumes: Vec<KeyPath>,
    /// The key path of each `[[service.file]]`.
    pub files: Vec<KeyPath>,
    /// The key path of each entry of `redirects`.
    pub redirects: Vec<KeyPath>,
    /// The key path of each entry of `basic_auth`.
    pub users: Vec<KeyPath>,
    pub aliases: SortedMap<Label, KeyPath>,
    pub dotted_aliases: SortedMap<DottedAlias, KeyPath>,
}

/// Whether the file gave a valid name. Otherwise the name in the [`ServiceDraft`] is a placeholder.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum NameState {
    Valid,
    Invalid,
    Absent,
}

/// Reads a `[[service]]` and applies its `timezone` to its schedules. [`read`] omits this step, because a job calls it
/// before its own `schedule` has been read.
pub(super) fn read_with_timezone(table: &mut Table<'_>) -> ServiceDraft {
    let mut draft = read(table);

    // The file is consulted because the draft omits invalid schedules, which must not make `timezone` seem unused.
    let triggers = table.get("triggers").and_then(|item| item.value.as_array());
    let is_scheduled = triggers.is_some_and(|triggers| {
        triggers.iter().filter_map(|trigger| trigger.get_ref().as_str()).any(|text| text.starts_with("cron:"))
    });
    timezone::apply(table, is_scheduled, draft.service.schedules.iter_mut().map(|schedule| &mut schedule.cron));
    draft
}

/// Reads and validates the keys that services and jobs have in common.
pub(super) fn read(table: &mut Table<'_>) -> ServiceDraft {
    let (name, name_state) = read_name(table);
    let (source, mut limits) = read_source(table, &name);

    // `env` takes precedence over `env_file`.
    let mut env = read_env(table);
    for (variable, value) in read_env_files(table) {
        env.entry(variable).or_insert(value);
    }

    let secrets_as = match table.get("secrets_as").and_then(|item| item.word(&["env", "files"])) {
        Some("files") => SecretsAs::Files,
        Some(_) | None => SecretsAs::Env,
    };

    // For a module, `resources.memory` is also the memory limit of each instance.
    let resources = read_resources(table);
    if let Some(memory) = resources.memory {
        limits.memory = memory;
    }

    let (liveness, readiness) = read_probes(table);
    let (volumes, volume_key_paths) = read_volumes(table).into_iter().unzip();

    let is_module = matches!(source, Source::Module(_));
    let ParsedRoutes { hosts, mut routes, schedules } = read_routes(table, is_module);
    let edge = edge::read(table);

    // The service needs a route for each host that it redirects, or it would not receive those requests.
    for (route, key_path) in edge.redirected_host_routes() {
        let is_listed = routes.iter().any(|(other, _)| *other == route);
        if !is_listed {
            routes.push((route, key_path));
        }
    }

    let (mut expose, mut exposed_key_paths) = read_expose(table);
    let (container, file_key_paths) = container::read(table, is_module);

    // The port limits in `rate_limit` apply to every exposed port.
    for exposure in expose.values_mut() {
        exposure.limits = edge.port_limits;
    }

    let has_expose = table.get("expose").is_some();
    if let Some(key_path) = &edge.port_limit_path
        && !has_expose
    {
        let message = "this limit applies to the ports in `expose`, but there are none";
        let hint = "remove it, or use `requests_per_second` to limit HTTP requests";
        table.report.add(key_path, Part::Key, Kind::Conflict, message, Some(hint));
    }

    let (depends_on, conditions) = depends_on::read(table);
    let (aliases, dotted_aliases) = read_aliases(table);
    let autoscale = scheduling::autoscale(table);

    let mut service = Service {
        name,
        source,
        command: arguments(table, "command"),
        port: read_port(table),
        replicas: scheduling::replicas(table, autoscale.as_ref()),
        autoscale: autoscale.map(Box::new),
        routes: routes.iter().map(|(route, _)| route.clone()).collect(),
        env,
        secrets_as,
        resources,
        liveness,
        readiness,
        depends_on,
        // A placeholder. The default strategy depends on the other fields, so `[service.deploy]` is read below.
        deploy: Deploy {
            strategy: Strategy::Rolling,
            max_unavailable: 0,
            max_surge: 1,
            ready_timeout: Deploy::READY_TIMEOUT,
            drain_timeout: Deploy::DRAIN_TIMEOUT,
            websocket_drain: Deploy::WEBSOCKET_DRAIN,
            hold: Deploy::REQUEST_HOLD_TIMEOUT,
            stop_grace: Deploy::STOP_GRACE,
            auto_promote: None,
            min_healthy: None,
            port_wait: None,
            start_interval: None,
        },
        placement: read_placement(table),
        volumes,
        schedules,
        limits,
        registry: read_registry(table),
        host: host_access(table),
        response_timeout: table.seconds("response_timeout_secs"),
        init: table.flag("init"),
        main_domain: None,
        response_head_max: table.get("response_head_max").and_then(|item| small_size_limit(&item)),
        edge: edge.edge,
        internal: table.flag("internal").unwrap_or_default(),
        aliases: aliases.keys().cloned().collect(),
        dotted_aliases: dotted_aliases.keys().cloned().collect(),
        expose,
        container,
        release: release::read(table),
        job: None,
        conditions,
        backup: backup::service_backup(table),
        build: build::read(table),
        standby: table.flag("standby").unwrap_or_default(),
        exclusive: table.flag("exclusive").unwrap_or_default(),
        sleep_after: table.get("sleep_after").and_then(|value| value.duration()),
        auto_update: auto_update::read(table).map(Box::new),
    };

    // These values depend on several other fields.
    if service.port.is_none() && !service.is_module() {
        service.port = default_port(&service, &exposed_key_paths);
    }
    // The exposed ports of a base stay with its project, and only provide the default of `port`.
    if table.report.is_inherited(&table.key_path.key("expose")) {
        service.expose.clear();
        exposed_key_paths.clear();
    }
    set_main_domain(&mut service, &hosts);
    service.deploy = read_deploy(table, service.is_exclusive());

    let draft = ServiceDraft {
        service,
        name: name_state,
        key_path: table.key_path.clone(),
        hosts,
        routes,
        exposed: exposed_key_paths,
        volumes: volume_key_paths,
        files: file_key_paths,
        redirects: edge.redirects,
        users: edge.users,
        aliases,
        dotted_aliases,
    };

    for mut error in check::service(&draft.service) {
        draft.locate_error(&mut error);
        table.report.add_validation_error(&table.key_path, &error);
    }

    draft
}

/// The container port behind the first exposed TCP port. `exposed` is in file order, so appending a port to the file
/// does not change the result, which would replace the replicas.
fn default_port(service: &Service, exposed: &[(ExposedPort, KeyPath)]) -> Option<u16> {
    let (first_tcp_port, _) = exposed.iter().find(|(port, _)| port.transport == Transport::Tcp)?;
    let exposure = service.expose.get(first_tcp_port)?;
    Some(exposure.to.get())
}

/// Makes probes use the first domain in the file as their host. By default they take it from the routes, which are
/// sorted, so `main_domain` is stored only if that would select another domain.
fn set_main_domain(service: &mut Service, hosts: &[(Host, KeyPath)]) {
    let first_domain = hosts.iter().find_map(|(host, _)| match host {
        Host::Exact(name) if !service.edge.redirects_host(name) => Some(name.clone()),
        Host::Exact(_) | Host::Wildcard(_) | Host::Any => None,
    });
    if service.probe_host() != first_domain.as_deref() {
        service.main_domain = first_domain;
    }
}

impl ServiceDraft {
    /// Rewrites `error.at` to the key path of the invalid value in the file.
    ///
    /// Validation names a value as it is stored, which may differ from the file. For example, the route `a.test/api/*`
    /// combines an entry of `domains` with one of `routes`. A path that needs no translation is left unchanged.
    pub fn locate_error(&self, error: &mut ValidationError) {
        let source_path = match error.at.steps() {
            [KeySegment::Key(key), KeySegment::Key(route)] if key == "routes" => self
                .routes
                .iter()
                .find(|(candidate, _)| candidate.to_string() == *route)
                .map(|(_, source_path)| source_path.clone()),
            [KeySegment::Key(key), KeySegment::Key(host)] if key == "domain" => self
                .hosts
                .iter()
                .find(|(candidate, _)| candidate.to_string() == *host)
                .map(|(_, source_path)| source_path.clone()),
            [KeySegment::Key(key), KeySegment::Key(alias)] if key == "aliases" => match DottedAlias::new(alias) {
                Ok(alias) => self.dotted_aliases.get(&alias).cloned(),
                Err(_) => Label::new(alias).ok().and_then(|alias| self.aliases.get(&alias).cloned()),
            },
            [KeySegment::Key(key), KeySegment::Key(port), rest @ ..] if key == "expose" => {
                let rest: KeyPath = rest.iter().cloned().collect();
                let source_path = self.exposed.iter().find(|(exposed, _)| exposed.to_string() == *port);
                source_path.map(|(_, source_path)| source_path.join(&rest))
            }
            // An element of a list, whose stored index may differ from its index in the file.
            [KeySegment::Key(key), KeySegment::Index(index), rest @ ..] => {
                let element_paths = match key.as_ref() {
                    "volume" => &self.volumes[..],
                    "file" => &self.files,
                    "redirects" => &self.redirects,
                    "basic_auth" => &self.users,
                    _ => &[],
                };
                let rest: KeyPath = rest.iter().cloned().collect();
                element_paths.get(*index).map(|source_path| source_path.join(&rest))
            }
            _ => None,
        };

        // The draft's paths start at the root of the file, but that of an error starts at the service's table.
        if let Some(source_path) = source_path {
            let table_depth = self.key_path.steps().len();
            error.at = source_path.steps()[table_depth..].iter().cloned().collect();
        }
    }
}

fn read_name(table: &mut Table<'_>) -> (Label, NameState) {
    let Some(item) = table.get("name") else {
        table.report_missing(
            "name",
            "this service has no `name`",
            "add `name = \"…\"`: other services reach it by this name",
        );
        return (placeholder_name(), NameState::Absent);
    };
    match item.parse(Label::new, Some("for example \"api\": this is also the host name of the service")) {
        Some(name) => (name, NameState::Valid),
        None => (placeholder_name(), NameState::Invalid),
    }
}

/// Replaces a missing or invalid name, so that the rest of the service can still be checked.
fn placeholder_name() -> Label {
    Label::new("service").expect("a service name is a label")
}

/// The aliases without and with dots, each with its key path.
fn read_aliases(table: &mut Table<'_>) -> (SortedMap<Label, KeyPath>, SortedMap<DottedAlias, KeyPath>) {
    const HINT: Option<&str> = Some("an alias has the form of a service name, or of several joined by dots");

    let mut plain = SortedMap::new();
    let mut dotted = SortedMap::new();
    let Some(list) = table.get("aliases") else { return (plain, dotted) };

    for (item, text) in list.strings() {
        let earlier = if text.contains('.') {
            let Some(alias) = item.parse(DottedAlias::new, HINT) else { continue };
            dotted.insert(alias, item.key_path.clone())
        } else {
            let Some(alias) = item.parse(Label::new, HINT) else { continue };
            plain.insert(alias, item.key_path.clone())
        };
        if earlier.is_some() {
            item.report_invalid(format!("`{text}` is given twice"), Some("remove it here"));
        }
    }

    (plain, dotted)
}

/// Whether secrets are substituted in a string at this key path.
pub(super) fn allows_secrets(key_path: &[KeySegment]) -> bool {
    let keys: Vec<&str> = key_path
        .iter()
        .filter_map(|step| match step {
            KeySegment::Key(key) => Some(key.as_ref()),
            KeySegment::Index(_) => None,
        })
        .collect();

    // A job uses the same keys as a service.
    let keys = match keys.as_slice() {
        ["job", rest @ ..] => [&["service"], rest].concat(),
        keys => keys.to_vec(),
    };

    matches!(
        keys.as_slice(),
        ["service", "env", _]
            | ["service", "command" | "entrypoint"]
            | ["service", "file", "content"]
            | ["service", "release", "command"]
            | ["service", "registry", "username" | "password"]
            | ["service", "liveness" | "readiness", "exec"]
            | ["service", "liveness" | "readiness", "headers", _]
            | ["service", "tls", "cert" | "key"]
            | ["service", "basic_auth"]
            | ["service", "build", "credential"]
            // Validation refuses a secret in `args` with a more specific message.
            | ["service", "build", "secrets" | "args", _]
    )
}

/// Reads what the service runs, which exactly one of `image`, `module`, `build` and `template` specifies. As an
/// exception, a module may have a `build` that produces it.
fn read_source(table: &mut Table<'_>, name: &Label) -> (Source, ModuleLimits) {
    const EXACTLY_ONE_HINT: &str = "a service must have exactly one of `image`, `module`, `build` and `template`";

    let mut source = None;
    let mut limits = ModuleLimits::default();
    let mut first_key = None;
    for key in ["image", "module", "build", "template"] {
        let Some(item) = table.get(key) else { continue };
        let is_build_of_module = first_key == Some("module") && key == "build";
        if !is_build_of_module && let Some(first_key) = first_key {
            item.report_conflict(format!("`{name}` has both `{first_key}` and `{key}`"), EXACTLY_ONE_HINT);
        }

        // The first valid key provides the source. The others are still read, so that their errors are reported.
        first_key = first_key.or(Some(key));
        match key {
            "image" => source = source.or(item.string().map(|text| Source::Image(text.to_owned()))),
            "module" => {
                let (module, module_limits) = module::read(table, &item);
                limits = module_limits;
                source = source.or(Some(Source::Module(module)));
            }
            // The real image is not known until it has been built.
            "build" => source = source.or_else(|| Some(Source::Image(PLACEHOLDER_IMAGE.to_owned()))),
            // The remaining key is `template`.
            _ => {
                if item.string().is_some() {
                    item.report_unsupported(
                        "`template`",
                        "specify the `image` and its settings; `orca init` prints complete files",
                    );
                }
            }
        }
    }

    if first_key.is_none() {
        table.report_missing(
            "image",
            &format!("`{name}` has no image or module"),
            "add `image = \"…\"`, `build = \".\"` or `module = \"./….wasm\"`",
        );
    }

    // A placeholder for an invalid value. It never leaves this module, because the error has been reported.
    let source = source.unwrap_or_else(|| Source::Image("unknown".to_owned()));

    (source, limits)
}

fn read_env(table: &mut Table<'_>) -> SortedMap<String, Template> {
    /// Keys of the service. If a user appends one to a file that ends with `[service.env]`, it becomes a variable.
    const SERVICE_KEYS: [&str; 8] =
        ["image", "port", "replicas", "domain", "routes", "command", "depends_on", "health"];

    if let Some(list) = table.get("env")
        && let DeValue::Array(array) = list.value
    {
        // This is Compose's list syntax. Never show the value, which may be a secret.
        let first = array.iter().find_map(|element| element.get_ref().as_str()?.split_once('='));
        let name = first.map_or("NAME", |(name, _)| name);
        list.report_wrong_type(
            "a table",
            Some(format!("add a `[service.env]` table with one line per variable: {name} = \"…\"")),
        );
        return SortedMap::new();
    }

    table.table("env", |env| {
        let mut values = SortedMap::new();
        for (name, item) in env.entries() {
            // A variable must be a string, so another type under such a name is a misplaced service key.
            if !item.value.is_str() && SERVICE_KEYS.contains(&name) {
                let hint = format!("move the service key `{name}` above the `[service.env]` line");
                item.report_wrong_type("a string", Some(hint));
                continue;
            }

            // The type is checked before `parse`, because this check also suggests quotes for a Boolean.
            if item.free_form_string().is_none() {
                continue;
            }
            if let Some(value) = item.parse(str::parse::<Template>, None) {
                values.insert(name.to_owned(), value);
            }
        }

        values
    })
}

/// The variables of the files in `env_file`. Later files take precedence.
fn read_env_files(table: &mut Table<'_>) -> SortedMap<String, Template> {
    let Some(list) = table.get("env_file") else { return SortedMap::new() };
    let mut variables = Vec::new();

    // The key has either one path or an array of paths.
    let files = if list.value.is_str() { vec![list] } else { list.items() };
    for item in files {
        let Some((path, text)) = item.string().zip(item.decoded_file()) else { continue };
        let pairs = match env_file::assignments(&text) {
            Ok(pairs) => pairs,
            Err(line) => {
                item.report_invalid(format!("line {line} of `{path}` is not NAME=value"), None);
                continue;
            }
        };

        if table.report.budget.charge(pairs.len() * ENTRY_BYTES).is_err() {
            break;
        }

        for (name, value) in pairs {
            if env_file::is_secret(name, &value) {
                let message = format!("`{name}` in `{path}` looks like a secret, and would be stored in plain text");
                let hint = format!(
                    "run `orca secrets import {path} --project PROJECT`, and write \
                         `{name}=${{secrets.{name}}}` in the file; if it is not a secret, move it to \
                         `[service.env]`"
                );
                item.report_invalid(message, Some(&hint));
                continue;
            }
            match value.parse::<Template>() {
                Ok(value) => variables.push((name.to_owned(), value)),
                Err(error) => item.report_invalid(format!("`{name}` in `{path}`: {error}"), None),
            }
        }
    }

    SortedMap::from_iter(variables)
}

fn read_resources(table: &mut Table<'_>) -> Resources {
    table.table("resources", |resources| {
        let memory = resources.get("memory").and_then(|item| memory_size(&item));
        let cpu = resources.get("cpu").and_then(|item| read_cpu(&item));
        Resources { memory, cpu, gpu: scheduling::gpu(resources) }
    })
}

/// Reads a number of CPUs, rounded to a thousandth.
fn read_cpu(item: &Item<'_>) -> Option<Cpu> {
    // A string, such as "500m" of Kubernetes, is refused. It is parsed only for the hint.
    if let Some(text) = item.value.as_str() {
        let millis = text.strip_suffix('m').and_then(|number| number.parse::<u32>().ok());
        let number = millis.map(|millis| f64::from(millis) / 1000.0).or_else(|| text.parse().ok());
        item.report_wrong_type("a number of CPUs", number.map(|number| format!("write {number:?}")));
        return None;
    }
    let thousandths = (item.number()? * 1000.0).round();
    // The cast saturates. The range is checked later, during validation.
    Some(Cpu(thousandths as u32))
}

/// Reads the liveness and the readiness probe. `health = "/path"` is a short form that defines both.
fn read_probes(table: &mut Table<'_>) -> (Option<Probe>, Option<Probe>) {
    let health = table.get("health").and_then(|item| {
        let Some(path) = item.value.as_str() else {
            let hint = "specify a path: \"/healthz\"; for other checks, add a `[service.readiness]` table \
                 with `tcp = true` or `exec`";
            item.report_wrong_type("a string", Some(hint.to_owned()));
            return None;
        };

        // This only reports an invalid path. The probes are created anyway, so that their other keys are checked.
        item.parse(request_path, Some("for example \"/healthz\""));
        Some(path)
    });

    let liveness = read_probe(table, "liveness", health, Probe::LIVENESS_INTERVAL);
    let readiness = read_probe(table, "readiness", health, Probe::READINESS_INTERVAL);
    (liveness, readiness)
}

/// Reads the probe table `key`. The path in `health` is its default check, and `interval` its default interval.
fn read_probe(table: &mut Table<'_>, key: &'static str, health: Option<&str>, interval: Duration) -> Option<Probe> {
    let is_present = table.get(key).is_some();
    table.table(key, |probe| {
        let check = read_check(probe, key, health, is_present)?;
        Some(Probe {
            check,
            interval: probe.seconds("interval_secs").unwrap_or(interval),
            timeout: probe.seconds("timeout_secs").unwrap_or(Probe::TIMEOUT),
            failure_threshold: probe.count("failure_threshold").unwrap_or(Probe::FAILURE_THRESHOLD),
            success_threshold: probe.count("success_threshold").unwrap_or(Probe::SUCCESS_THRESHOLD),
            initial_delay: probe.seconds("initial_delay_secs").unwrap_or_default(),
            http: http_request(probe),
        })
    })
}

fn http_request(probe: &mut Table<'_>) -> HttpRequest {
    HttpRequest {
        host: probe.string("host").map(str::to_ascii_lowercase),
        headers: probe.table("headers", |headers| {
            let values = headers.entries().into_iter();
            values.filter_map(|(name, item)| Some((name.to_owned(), item.parse(str::parse, None)?))).collect()
        }),
        scheme: match probe.get("scheme").and_then(|item| item.word(&["http", "https"])) {
            Some("https") => Scheme::Https,
            Some(_) | None => Scheme::Http,
        },
        protocol: Default::default(),
    }
}

/// Reads a probe's check from exactly one of four keys, or from `health`. `name` is the key of the probe's table, and
/// `is_present` is true if the file has that key.
fn read_check(probe: &mut Table<'_>, name: &'static str, health: Option<&str>, is_present: bool) -> Option<Check> {
    const EXACTLY_ONE_HINT: &str = "a probe must have exactly one of `path`, `tcp`, `exec` and `grpc`";

    let mut check = None;
    let mut first_key = None;
    for key in ["path", "tcp", "exec", "grpc"] {
        let Some(item) = probe.get(key) else { continue };
        if let Some(first_key) = first_key {
            item.report_conflict(format!("this probe has both `{first_key}` and `{key}`"), EXACTLY_ONE_HINT);
        }

        first_key = first_key.or(Some(key));
        let parsed = match key {
            "path" => item.string().map(|path| Check::Http(path.to_owned())),
            "exec" => Some(Check::Exec(item.arguments().into_iter().map(|(_, text)| text.to_owned()).collect())),
            flag => match item.flag() {
                Some(true) => Some(if flag == "tcp" { Check::Tcp } else { Check::Grpc }),
                Some(false) => {
                    item.report_invalid(format!("`{flag} = false` does not define a check"), Some(EXACTLY_ONE_HINT));
                    None
                }
                None => None,
            },
        };

        check = check.or(parsed);
    }

    if first_key.is_none() {
        if let Some(path) = health {
            check = Some(Check::Http(path.to_owned()));
        } else if is_present {
            probe.report_missing("path", &format!("`{name}` does not specify a check"), EXACTLY_ONE_HINT);
        }
    }

    // Without a check, the caller reads no further keys. They are requested here, so that they are not reported as
    // unknown.
    if check.is_none() {
        for key in [
            "interval_secs",
            "timeout_secs",
            "failure_threshold",
            "success_threshold",
            "initial_delay_secs",
            "host",
            "headers",
            "scheme",
        ] {
            probe.get(key);
        }
    }

    check
}

fn read_volumes(table: &mut Table<'_>) -> Vec<(Volume, KeyPath)> {
    table.tables("volume", read_volume).into_iter().flatten().collect()
}

/// Reads one `[[service.volume]]`. Its source is exactly one of `name`, `host` and `nfs`.
fn read_volume(volume: &mut Table<'_>) -> Option<(Volume, KeyPath)> {
    let name = volume.get("name");
    let host = volume.get("host");
    let nfs = volume.get("nfs");
    let nfs_options = volume.get("nfs_options");

    // `memory_size` reports an invalid size, which then needs no second problem.
    if let Some(size) = volume.get("size")
        && memory_size(&size).is_some()
    {
        size.report_unsupported("`size` of a volume", "remove it: a volume can grow as large as its disk");
    }

    if let Some(options) = &nfs_options
        && nfs.is_none()
    {
        options.report_conflict("`nfs_options` needs `nfs`", "add `nfs = \"SERVER:/PATH\"`, or remove this key");
    }

    let source = match (&name, &host, &nfs) {
        (_, _, Some(nfs)) => {
            if let Some(other) = name.as_ref().or(host.as_ref()) {
                other.report_conflict("a volume with `nfs` has no `name` or `host`", "remove this key");
            }
            let options = nfs_options.as_ref().and_then(Item::string).unwrap_or_default().to_owned();
            nfs.string().map(|address| VolumeSource::Nfs(NfsExport { address: address.to_owned(), options }))
        }
        (Some(_), Some(host), None) => {
            host.report_conflict("a volume can have `name` or `host`, not both", "`host` mounts a path from the host");
            None
        }
        (Some(name), None, None) => name.parse(Label::new, None).map(VolumeSource::Named),
        (None, Some(host), None) => host.string().map(|path| VolumeSource::Host(path.to_owned())),
        (None, None, None) => {
            volume.report_missing("name", "this volume has no `name`", "add `name = \"data\"`");
            None
        }
    };

    let path = match volume.get("path") {
        Some(item) => item.string().map(|path| match path.strip_suffix('/') {
            // A trailing slash is removed, unless the path is the root.
            Some(trimmed) if !trimmed.is_empty() => trimmed.to_owned(),
            _ => path.to_owned(),
        }),
        None => {
            let hint = "add `path = \"/data\"`: its path inside the container";
            volume.report_missing("path", "this volume has no `path`", hint);
            None
        }
    };

    let read_only = volume.flag("read_only").unwrap_or_default();
    let backup = volume.flag("backup");
    let shared = volume.flag("shared").unwrap_or_default();
    let subpath = volume.string("subpath").map(str::to_owned);
    Some((Volume { source: source?, path: path?, subpath, backup, read_only, shared }, volume.key_path.clone()))
}

/// A service's routes, each with its position in the file, and its schedules.
#[derive(Default)]
struct ParsedRoutes {
    hosts: Vec<(Host, KeyPath)>,
    routes: Vec<(Route, KeyPath)>,
    schedules: Vec<Schedule>,
}

/// Reads the routes, which are all combinations of the hosts in `domain` or `domains` with the paths in `routes`. The
/// `triggers` of a module add further paths (`http:/api/*`) and its schedules (`cron:0 9 * * *`).
fn read_routes(table: &mut Table<'_>, is_module: bool) -> ParsedRoutes {
    let domain = table.get("domain");
    let domains = table.get("domains");

    if domain.is_some()
        && let Some(domains) = &domains
    {
        domains.report_conflict(
            "a service can have `domain` or `domains`, not both",
            "list all of them in `domains = [\"…\"]`",
        );
    }

    let mut domain_items: Vec<Item<'_>> = Vec::new();
    domain_items.extend(domain);
    domain_items.extend(domains.iter().flat_map(Item::items));
    let has_domains = !domain_items.is_empty();
    let mut hosts = read_hosts(domain_items);

    let mut paths: Vec<(String, KeyPath)> = Vec::new();
    let path_list = table.get("routes");
    let triggers = table.get("triggers");
    // `has_paths` and `has_domains` are also true if all entries are invalid, so that no default route replaces them.
    let mut has_paths = path_list.is_some();

    for list in domains.iter().chain(&path_list).chain(&triggers) {
        if list.value.as_array().is_some_and(|array| array.is_empty()) {
            list.report_invalid("the list is empty", Some("remove it"));
        }
    }

    for (item, text) in path_list.iter().flat_map(Item::strings) {
        add_path(&mut paths, item, text, "for example \"/*\" or \"/api/*\"");
    }

    let mut schedules = Vec::new();
    if let Some(triggers) = &triggers
        && !is_module
    {
        let hint = "use `domain` and `routes` to send requests to a container";
        triggers.report_conflict("only a module can have `triggers`", hint);
    }

    for (item, text) in triggers.iter().flat_map(Item::strings) {
        match text.split_once(':') {
            Some(("http", path)) => {
                has_paths = true;
                add_path(&mut paths, item, path, "for example \"http:/api/*\"");
            }
            Some(("cron", cron)) => match cron::check(cron.trim()) {
                Ok(()) => schedules.push(Schedule { cron: cron.trim().to_owned() }),
                Err(error) => item
                    .report_invalid(error, Some("for example \"cron:0 9 * * 1-5\": at 9:00 UTC from Monday to Friday")),
            },
            Some((kind @ ("queue" | "event"), name)) if !name.is_empty() => {
                item.report_unsupported(&format!("a trigger `{kind}:`"), "use `http:` or `cron:`");
            }
            _ => item.report_invalid(
                format!("`{text}` is not a trigger"),
                Some("for example \"http:/api/*\" or \"cron:0 9 * * *\""),
            ),
        }
    }

    // A module without `triggers` receives requests even if it has no domain or path.
    let receives_requests = has_domains || has_paths || (is_module && triggers.is_none());
    if !receives_requests {
        return ParsedRoutes { schedules, ..ParsedRoutes::default() };
    }

    // By default, a route covers every host and every path.
    if !has_domains {
        hosts.push((Host::Any, table.key_path.clone()));
    }
    if !has_paths {
        paths.push(("/".to_owned(), table.key_path.clone()));
    }

    let mut routes = Vec::new();
    'hosts: for (host, host_key_path) in &hosts {
        for (path, path_key_path) in &paths {
            // The product of two lists can be far larger than the file. One route over the limit is kept, so that
            // validation refuses the service.
            if routes.len() > check::ROUTES_MAX {
                break 'hosts;
            }
            if table.report.budget.charge(ROUTE_BYTES + path.len()).is_err() {
                break 'hosts;
            }

            // A conflict of this route is reported at its path if the file has one, and otherwise at its domain.
            let key_path = if has_paths { path_key_path } else { host_key_path };
            routes.push((Route { host: host.clone(), path: path.clone() }, key_path.clone()));
        }
    }

    ParsedRoutes { hosts, routes, schedules }
}

/// The valid and distinct hosts among the entries of `domain` and `domains`, in file order.
fn read_hosts(items: Vec<Item<'_>>) -> Vec<(Host, KeyPath)> {
    let mut hosts: Vec<(Host, KeyPath)> = Vec::new();
    for item in items {
        let Some(host) = read_host(&item) else { continue };
        if hosts.len() == check::ROUTES_MAX {
            item.report_invalid(format!("a service can have at most {} domains", check::ROUTES_MAX), None);
            break;
        }
        if hosts.iter().any(|(other, _)| *other == host) {
            item.report_invalid(format!("`{host}` is given twice"), Some("remove it here"));
        } else {
            hosts.push((host, item.key_path));
        }
    }

    hosts
}

/// Adds the path prefix `text` to `paths`, or reports why it cannot be added.
fn add_path(paths: &mut Vec<(String, KeyPath)>, item: Item<'_>, text: &str, hint: &str) {
    match path_prefix(text) {
        Err(error) => item.report_invalid(error.to_string(), Some(hint)),
        Ok(_) if paths.len() == check::ROUTES_MAX => {
            item.report_invalid(format!("a service can have at most {} paths", check::ROUTES_MAX), None);
        }
        Ok(path) if paths.iter().any(|(other, _)| *other == path) => {
            item.report_invalid(format!("the path prefix `{path}` is given twice"), Some("remove it here"));
        }
        Ok(path) => paths.push((path, item.key_path)),
    }
}

fn read_host(item: &Item<'_>) -> Option<Host> {
    if item.value.is_array() {
        item.report_wrong_type("a string", Some("list multiple domains as `domains = [\"…\", \"…\"]`".to_owned()));
        return None;
    }

    let text = item.string()?;

    // The hint is shown only if the text is invalid. If it is a URL, the hint suggests its host.
    let host_name = text.split_once("://").map_or(text, |(_, rest)| rest);
    let host_name = host_name.split(['/', ':']).next().unwrap_or_default().trim_end_matches('.');

    let hint = if text == "*" {
        Some("remove `domain` to serve every host".to_owned())
    } else if !text.is_ascii() {
        Some("write it as it appears in DNS: \"xn--…\"".to_owned())
    } else if host_name != text && host_name.parse::<Host>().is_ok() {
        Some(format!("write \"{host_name}\"; paths belong in `routes`"))
    } else {
        Some("for example \"api.example.com\" or \"*.example.com\"".to_owned())
    };

    item.parse(str::parse, hint.as_deref())
}

fn read_port(table: &mut Table<'_>) -> Option<u16> {
    let item = table.get("port")?;

    // A string, such as a port mapping of Docker, is refused. It is parsed only for the hint.
    if let Some(text) = item.value.as_str() {
        // In "8080:80" and "127.0.0.1:8080:80/tcp", the last port is that of the container.
        let container_port =
            text.rsplit(':').next().and_then(|last| last.split('/').next()?.trim().parse::<u16>().ok());
        let hint = container_port.map(|port| match text.contains(':') {
            true => format!("write the port on which the container listens: {port}"),
            false => format!("write it without quotes: {port}"),
        });
        item.report_wrong_type("a whole number", hint);
        return None;
    }

    let number = item.count()?;
    match u16::try_from(number) {
        Ok(number) => Some(number),
        Err(_) => {
            item.report_invalid("a port must be a number from 1 to 65535", None);
            None
        }
    }
}

/// Reads `[service.deploy]`. `is_exclusive` is true if two replicas cannot run at the same time, for example because
/// they would write to one volume. The default strategy is then "recreate".
fn read_deploy(table: &mut Table<'_>, is_exclusive: bool) -> Deploy {
    table.table("deploy", |deploy| {
        let strategy_item = deploy.get("strategy");
        let word = strategy_item.as_ref().and_then(|item| item.word(&["rolling", "canary", "blue-green", "recreate"]));
        let weight_item = deploy.get("canary_weight");
        // An oversized number becomes another invalid percentage, which validation reports.
        let weight = weight_item.as_ref().and_then(Item::count).map(|weight| u8::try_from(weight).unwrap_or(u8::MAX));

        let strategy = match word {
            Some("canary") => Strategy::Canary { weight: weight.unwrap_or(Deploy::CANARY_WEIGHT) },
            Some("blue-green") => Strategy::BlueGreen,
            Some("recreate") => Strategy::Recreate,
            // `word` is also `None` for an invalid strategy, to which this default does not apply.
            None if strategy_item.is_none() && is_exclusive => Strategy::Recreate,
            Some(_) | None => Strategy::Rolling,
        };

        if let Some(item) = &weight_item
            && word != Some("canary")
        {
            item.report_conflict(
                "`canary_weight` needs strategy \"canary\"",
                "add `strategy = \"canary\"`, or remove this key",
            );
        }

        // An empty table enables automatic promotion with the default settings.
        let has_auto_promote = deploy.get("auto_promote").is_some_and(|item| item.table().is_some());
        let auto_promote = if has_auto_promote { Some(deploy.table("auto_promote", read_auto_promote)) } else { None };

        Deploy {
            strategy,
            max_unavailable: deploy.count("max_unavailable").unwrap_or(0),
            max_surge: deploy.count("max_surge").unwrap_or(1),
            ready_timeout: deploy.seconds("ready_timeout_secs").unwrap_or(Deploy::READY_TIMEOUT),
            min_healthy: deploy.seconds("min_healthy_secs"),
            port_wait: deploy.seconds("port_wait_secs"),
            start_interval: deploy.seconds("start_interval_secs"),
            drain_timeout: deploy.seconds("drain_timeout_secs").unwrap_or(Deploy::DRAIN_TIMEOUT),
            websocket_drain: deploy.seconds("websocket_drain_secs").unwrap_or(Deploy::WEBSOCKET_DRAIN),
            hold: deploy.seconds("hold_secs").unwrap_or(Deploy::REQUEST_HOLD_TIMEOUT),
            stop_grace: deploy.seconds("stop_grace_secs").unwrap_or(Deploy::STOP_GRACE),
            auto_promote,
        }
    })
}

fn read_auto_promote(promote: &mut Table<'_>) -> AutoPromote {
    let AutoPromote { after, success_per_10_000 } = Deploy::AUTO_PROMOTE;
    let percent = promote.get("success_rate").and_then(|item| item.number());

    AutoPromote {
        after: promote.seconds("after_secs").unwrap_or(after),
        // The range is checked later, during validation.
        success_per_10_000: percent.map_or(success_per_10_000, |percent| (percent * 100.0).round() as u32),
    }
}

fn read_placement(table: &mut Table<'_>) -> Placement {
    table.table("placement", |placement| Placement {
        node: placement.string("node").map(str::to_owned),
        labels: placement.table("labels", |labels| {
            let texts = labels.entries().into_iter();
            texts.filter_map(|(key, item)| Some((key.to_owned(), item.free_form_string()?.to_owned()))).collect()
        }),
        spread: placement.string("spread").map(str::to_owned),
        strategy: match placement.get("strategy").and_then(|item| item.word(&["spread", "binpack"])) {
            Some("binpack") => PlacementStrategy::Binpack,
            Some(_) | None => PlacementStrategy::Spread,
        },
    })
}

fn read_registry(table: &mut Table<'_>) -> Option<Registry> {
    table.table("registry", |registry| {
        if !registry.is_present() {
            return None;
        }
        let username = registry_credential(registry, "username", "add `username = \"…\"`");
        let password = registry_credential(registry, "password", "add `password = \"${secrets.REGISTRY_PASSWORD}\"`");
        Some(Registry { username: username?, password: password? })
    })
}

fn registry_credential(registry: &mut Table<'_>, key: &'static str, hint: &str) -> Option<Template> {
    match registry.get(key) {
        Some(item) => item.parse(str::parse::<Template>, None),
        None => {
            registry.report_missing(key, &format!("the registry's `{key}` is missing"), hint);
            None
        }
    }
}

/// Reads the ports that the service exposes on the nodes. An entry is a string, or a table with further options.
/// Returns the settings of each port, and the same ports in file order with their key paths.
fn read_expose(table: &mut Table<'_>) -> (SortedMap<ExposedPort, Exposure>, Vec<(ExposedPort, KeyPath)>) {
    let mut ports = SortedMap::new();
    let mut key_paths = Vec::new();

    for item in table.get("expose").iter().flat_map(Item::items) {
        let key_path = item.key_path.clone();
        // `mappings` has one entry for each port of a range, and `from` has the networks of the allowed clients.
        let (mappings, from, proxy_protocol) = match item.value {
            DeValue::Table(_) => item.read_table(|entry| {
                let port = entry.get("port");
                if port.is_none() {
                    entry.report_missing("port", "this entry has no `port`", "add `port = \"5432/tcp\"`");
                }
                let from = edge::networks(entry, "from");
                let proxy_protocol = entry.get("proxy_protocol").is_some_and(|item| item.word(&["v2"]).is_some());
                (port.and_then(|port| port_mappings(&port)), from, proxy_protocol)
            }),
            _ => (port_mappings(&item), SortedSet::new(), false),
        };

        for PortMapping { port, to } in mappings.into_iter().flatten() {
            if ports.contains_key(&port) {
                item.report_conflict(format!("`{port}` is exposed twice"), "remove one of them");
                break;
            }
            if table.report.budget.charge(ROUTE_BYTES + from.len() * ENTRY_BYTES).is_err() {
                break;
            }

            ports.insert(port, Exposure { to, from: from.clone(), proxy_protocol, limits: PortLimits::default() });
            key_paths.push((port, key_path.clone()));
        }
    }

    (ports, key_paths)
}

/// Reads a port or port range such as `"5432/tcp"`.
fn port_mappings(item: &Item<'_>) -> Option<Vec<PortMapping>> {
    const EXAMPLE: &str = "for example \"5432/tcp\" or \"53/udp\"";

    let text = item.string()?;
    let hint = match text.parse::<PortMapping>() {
        Err(PortError::NoTransport(port)) => {
            format!(
                "write \"{port}/tcp\" to open it on every node; containers in the same project do \
                     not need `expose`"
            )
        }
        _ => EXAMPLE.to_owned(),
    };

    item.parse(|text| PortMapping::range(text, check::EXPOSED_MAX), Some(&hint))
}

fn host_access(table: &mut Table<'_>) -> HostAccess {
    HostAccess {
        privileged: table.flag("privileged").unwrap_or_default(),
        network: table.get("network").is_some_and(|item| is_host_network(&item)),
    }
}

fn is_host_network(item: &Item<'_>) -> bool {
    // A name that does not resemble "host" is probably that of a Docker network, and gets its own hint. `word` reports
    // a misspelling.
    if let Some(name) = item.value.as_str()
        && name != "host"
        && suggestion(name, ["host"]).is_none()
    {
        let hint =
            "remove it: the services of a project share one network, and `internal = true` admits other projects";
        item.report_invalid(format!("`{name}` is not \"host\""), Some(hint));
        return false;
    }
    item.word(&["host"]).is_some()
}
