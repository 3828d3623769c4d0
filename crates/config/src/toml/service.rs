//! Reads one `[[service]]` table into a [`Service`].

use std::collections::{BTreeMap, BTreeSet};

use ::toml::de::DeValue;
use orca_model::id::Label;
use orca_model::resource::{Cpu, Memory, Resources};
use orca_model::spec::build::UNBUILT;
use orca_model::spec::check::{KeyPath, KeySegment, Kind, ValidationError};
use orca_model::spec::expose::{PortError, PortMapping};
use orca_model::spec::template::Template;
use orca_model::spec::{
    AutoPromote, Check, Deploy, DottedAlias, ExposedPort, Exposure, Host, HostAccess, HostLimits, HttpRequest, Module,
    ModuleLimits, Placement, PlacementStrategy, PortLimits, Probe, Registry, Route, Schedule, Scheme, SecretsAs,
    Service, Source, Strategy, Transport, Volume, VolumeSource, check, path_prefix,
};

use super::budget::{ENTRY_BYTES, ROUTE_BYTES};
use super::table::{Item, Part, Table};
use super::value::{amount, arguments};
use super::{backup, build, container, depends_on, edge, release, scheduling, timezone};
use crate::env_file;

/// A service as far as it could be read.
pub(super) struct ServiceDraft {
    pub service: Service,
    pub name: Name,
    pub place: KeyPath,
    /// The service's hosts and routes, each with the key path it came from.
    pub hosts: Vec<(Host, KeyPath)>,
    pub claims: Vec<(Route, KeyPath)>,
    /// The exposed ports, each with its key path.
    pub exposed: Vec<(ExposedPort, KeyPath)>,
    /// The key path of each volume. Invalid volumes are omitted but still count towards positions in the file.
    pub volumes: Vec<KeyPath>,
    pub files: Vec<KeyPath>,
    /// The key paths of the redirects and of the basic auth users.
    pub redirects: Vec<KeyPath>,
    pub users: Vec<KeyPath>,
    pub aliases: BTreeMap<Label, KeyPath>,
    pub dotted_aliases: BTreeMap<DottedAlias, KeyPath>,
}

/// Whether the name in a [`ServiceDraft`] is the one that was written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Name {
    Right,
    Wrong,
    Absent,
}

/// A `[[service]]`. A job applies its `timezone` after it has read its `schedule`.
pub(super) fn read_with_timezone(table: &mut Table<'_>) -> ServiceDraft {
    let mut draft = read(table);
    let triggers = table.get("triggers").and_then(|item| item.value.as_array());
    let is_scheduled = triggers.is_some_and(|triggers| {
        triggers.iter().filter_map(|trigger| trigger.get_ref().as_str()).any(|text| text.starts_with("cron:"))
    });
    timezone::apply(table, is_scheduled, draft.service.schedules.iter_mut().map(|schedule| &mut schedule.cron));
    draft
}

pub(super) fn read(table: &mut Table<'_>) -> ServiceDraft {
    let (name, is_right) = name(table);
    let (source, mut limits) = source(table, &name);
    let mut env = env(table);
    for (name, value) in env_files(table) {
        env.entry(name).or_insert(value);
    }
    let secrets_as = match table.get("secrets_as").and_then(|item| item.word(&["env", "files"])) {
        Some("files") => SecretsAs::Files,
        Some(_) | None => SecretsAs::Env,
    };
    let resources = resources(table);
    if let Some(memory) = resources.memory {
        limits.memory = memory;
    }
    let (liveness, readiness) = probes(table);
    let (volumes, places) = volumes(table).into_iter().unzip();
    let is_module = matches!(source, Source::Module(_));
    let ParsedRoutes { hosts, mut claims, schedules } = requests(table, is_module);
    let edge = edge::read(table);
    for (route, place) in edge.claims() {
        if !claims.iter().any(|(claimed, _)| *claimed == route) {
            claims.push((route, place));
        }
    }
    let (mut expose, exposed) = expose(table);
    let (container, files) = container::read(table);
    for exposure in expose.values_mut() {
        exposure.limits = edge.port_limits;
    }
    if let (Some(place), None) = (&edge.port_limit, table.get("expose")) {
        let message = "this limit applies to the ports in `expose`, but there are none";
        let hint = "remove it, or use `requests_per_second` to limit HTTP requests";
        table.report.add(place, Part::Key, Kind::Conflict, message, Some(hint));
    }
    let (depends_on, conditions) = depends_on::read(table);
    let (aliases, dotted_aliases) = aliases(table);
    let autoscale = scheduling::autoscale(table);
    let mut service = Service {
        name,
        source,
        command: arguments(table, "command"),
        port: port(table),
        replicas: scheduling::replicas(table, autoscale.as_ref()),
        autoscale: autoscale.map(Box::new),
        routes: claims.iter().map(|(route, _)| route.clone()).collect(),
        env,
        secrets_as,
        resources,
        liveness,
        readiness,
        depends_on,
        deploy: Deploy {
            strategy: Strategy::Rolling,
            max_unavailable: 0,
            max_surge: 1,
            ready_timeout: Deploy::READY_TIMEOUT,
            drain_timeout: Deploy::DRAIN_TIMEOUT,
            websocket_drain: Deploy::WEBSOCKET_DRAIN,
            hold: Deploy::HOLD,
            stop_grace: Deploy::STOP_GRACE,
            auto_promote: None,
            min_healthy: None,
        },
        placement: placement(table),
        volumes,
        schedules,
        limits,
        registry: registry(table),
        host: host_access(table),
        response_timeout: table.seconds("response_timeout_secs"),
        init: table.flag("init"),
        main_domain: None,
        response_head_max: table.get("response_head_max").and_then(|item| head_size(&item)),
        edge: edge.edge,
        internal: table.flag("internal").unwrap_or_default(),
        aliases: aliases.keys().cloned().collect(),
        dotted_aliases: dotted_aliases.keys().cloned().collect(),
        expose,
        container,
        release: release::read(table),
        job: None,
        conditions,
        backup: backup::preparation(table),
        build: build::read(table),
    };
    // Use the first port in the file, so that adding another later does not change the replicas' identity.
    if service.port.is_none() && !service.is_module() {
        let first = exposed.iter().find(|(port, _)| port.transport == Transport::Tcp);
        service.port = first.and_then(|(port, _)| Some(service.expose.get(port)?.to.get()));
    }
    // The order of routes is not that of the file.
    let first = hosts.iter().find_map(|(host, _)| match host {
        Host::Exact(name) if !service.edge.redirects_host(name) => Some(name.clone()),
        Host::Exact(_) | Host::Wildcard(_) | Host::Any => None,
    });
    if service.probe_host() != first.as_deref() {
        service.main_domain = first;
    }
    service.deploy = deploy(table, service.is_exclusive());
    let draft = ServiceDraft {
        service,
        name: is_right,
        place: table.place.clone(),
        hosts,
        claims,
        exposed,
        volumes: places,
        files,
        redirects: edge.redirects,
        users: edge.users,
        aliases,
        dotted_aliases,
    };
    for mut fault in check::service(&draft.service) {
        draft.find_written(&mut fault);
        table.report.fault(&table.place, &fault);
    }
    draft
}

impl ServiceDraft {
    /// Moves an error to the position of its value in the file. Only the reader knows that position: routes are
    /// products of domains and paths, a host can be under two keys, and an array may have invalid elements.
    pub fn find_written(&self, fault: &mut ValidationError) {
        let written = match fault.at.steps() {
            [KeySegment::Key(key), KeySegment::Key(route)] if key == "routes" => self
                .claims
                .iter()
                .find(|(claimed, _)| claimed.to_string() == *route)
                .map(|(_, written)| written.clone()),
            [KeySegment::Key(key), KeySegment::Key(host)] if key == "domain" => {
                self.hosts.iter().find(|(named, _)| named.to_string() == *host).map(|(_, written)| written.clone())
            }
            [KeySegment::Key(key), KeySegment::Key(alias)] if key == "aliases" => match DottedAlias::new(alias) {
                Ok(alias) => self.dotted_aliases.get(&alias).cloned(),
                Err(_) => Label::new(alias).ok().and_then(|alias| self.aliases.get(&alias).cloned()),
            },
            [KeySegment::Key(key), KeySegment::Key(port), rest @ ..] if key == "expose" => {
                let rest: KeyPath = rest.iter().cloned().collect();
                let written = self.exposed.iter().find(|(exposed, _)| exposed.to_string() == *port);
                written.map(|(_, written)| written.within(&rest))
            }
            [KeySegment::Key(key), KeySegment::Index(index), rest @ ..] => {
                let written = match key.as_ref() {
                    "volume" => &self.volumes[..],
                    "file" => &self.files,
                    "redirects" => &self.redirects,
                    "basic_auth" => &self.users,
                    _ => &[],
                };
                let rest: KeyPath = rest.iter().cloned().collect();
                written.get(*index).map(|written| written.within(&rest))
            }
            _ => None,
        };
        if let Some(written) = written {
            fault.at = written.steps()[self.place.steps().len()..].iter().cloned().collect();
        }
    }
}

fn name(table: &mut Table<'_>) -> (Label, Name) {
    // A placeholder for an invalid value, as in `source`.
    let unnamed = || Label::new("service").expect("a service name is a label");
    let Some(item) = table.get("name") else {
        table.missing("name", "this service has no `name`", "add `name = \"…\"`: other services reach it by this name");
        return (unnamed(), Name::Absent);
    };
    match item.parse(Label::new, Some("for example \"api\": this is also the host name of the service")) {
        Some(name) => (name, Name::Right),
        None => (unnamed(), Name::Wrong),
    }
}

/// The aliases without and with dots, each with its key path.
fn aliases(table: &mut Table<'_>) -> (BTreeMap<Label, KeyPath>, BTreeMap<DottedAlias, KeyPath>) {
    const HINT: Option<&str> = Some("an alias has the form of a service name, or of several joined by dots");

    let mut plain = BTreeMap::new();
    let mut dotted = BTreeMap::new();
    let Some(list) = table.get("aliases") else { return (plain, dotted) };

    for (item, text) in list.strings() {
        let earlier = if text.contains('.') {
            item.parse(DottedAlias::new, HINT).and_then(|alias| dotted.insert(alias, item.place.clone()))
        } else {
            item.parse(Label::new, HINT).and_then(|alias| plain.insert(alias, item.place.clone()))
        };
        if earlier.is_some() {
            item.wrong(format!("`{text}` is given twice"), Some("remove it here"));
        }
    }

    (plain, dotted)
}

/// Whether secrets are substituted in a string at this key path.
pub(super) fn is_filled_in(place: &[KeySegment]) -> bool {
    let keys: Vec<&str> = place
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

/// Reads the workload, which exactly one of four keys specifies.
fn source(table: &mut Table<'_>, name: &Label) -> (Source, ModuleLimits) {
    const ONE: &str = "a service must have exactly one of `image`, `module`, `build` and `template`";
    let mut source = None;
    let mut limits = ModuleLimits::default();
    let mut first = None;
    for key in ["image", "module", "build", "template"] {
        let Some(item) = table.get(key) else { continue };
        if let Some(first) = first {
            item.conflict(format!("`{name}` has both `{first}` and `{key}`"), ONE);
        }
        first = first.or(Some(key));
        match key {
            "image" => source = source.or(item.string().map(|text| Source::Image(text.to_owned()))),
            "module" => {
                let (path, read) = module(table, &item);
                limits = read;
                source = source.or(path.map(|path| Source::Module(Module { path, digest: None })));
            }
            "build" => source = source.or_else(|| Some(Source::Image(UNBUILT.to_owned()))),
            _ => {
                if item.string().is_some() {
                    item.unsupported(
                        "`template`",
                        "specify the `image` and its settings; `orca init` prints complete files",
                    );
                }
            }
        }
    }
    if first.is_none() {
        table.missing(
            "image",
            &format!("`{name}` has no image or module"),
            "add `image = \"…\"`, `build = \".\"` or `module = \"./….wasm\"`",
        );
    }
    // A placeholder for an invalid value. It never leaves this module, because the error has been reported.
    let unknown = || match first {
        Some("module") => Source::Module(Module { path: "unknown.wasm".to_owned(), digest: None }),
        Some(_) | None => Source::Image("unknown".to_owned()),
    };
    (source.unwrap_or_else(unknown), limits)
}

/// `module = "./api.wasm"`, or a table with the path and limits.
fn module(table: &mut Table<'_>, item: &Item<'_>) -> (Option<String>, ModuleLimits) {
    let defaults = ModuleLimits::default();
    if !item.value.is_table() {
        return (module_path(item), defaults);
    }
    table.table("module", |module| {
        let path = match module.get("path") {
            Some(item) => module_path(&item),
            None => {
                module.missing("path", "this module has no `path`", "add `path = \"./….wasm\"`");
                None
            }
        };
        let limits = ModuleLimits {
            memory: defaults.memory,
            timeout: module.seconds("timeout_secs").unwrap_or(defaults.timeout),
            concurrency: module.count("max_concurrent").unwrap_or(defaults.concurrency),
            outbound: strings(module, "outbound").into_iter().collect(),
            host: host_limits(module),
        };
        (path, limits)
    })
}

fn host_limits(module: &mut Table<'_>) -> HostLimits {
    let defaults = HostLimits::DEFAULT;
    let resources = module.count("max_resources").unwrap_or(defaults.resources);
    let mut size = |key| module.get(key).and_then(|item| head_size(&item));
    HostLimits {
        resources,
        call_size: size("max_call_size").unwrap_or(defaults.call_size),
        header_size: size("max_header_size").unwrap_or(defaults.header_size),
        random_size: size("max_random_size").unwrap_or(defaults.random_size),
    }
}

fn module_path(item: &Item<'_>) -> Option<String> {
    let text = item.string()?;
    let is_path = text.ends_with(".wasm") || ["./", "../", "/"].iter().any(|start| text.starts_with(start));
    if !is_path && !text.is_empty() {
        let meanwhile = "download the component, and specify its path: `module = \"./api.wasm\"`";
        item.unsupported("a module from a registry", meanwhile);
        return None;
    }
    Some(text.to_owned())
}

fn env(table: &mut Table<'_>) -> BTreeMap<String, Template> {
    /// Service keys that end up in `[service.env]` when a user appends a line.
    const OUTER: [&str; 8] = ["image", "port", "replicas", "domain", "routes", "command", "depends_on", "health"];
    if let Some(list) = table.get("env")
        && let DeValue::Array(array) = list.value
    {
        // This is Compose's list syntax. Never show the value, which may be a secret.
        let first = array.iter().find_map(|element| element.get_ref().as_str()?.split_once('='));
        let name = first.map_or("NAME", |(name, _)| name);
        list.mistyped(
            "a table",
            Some(format!("add a `[service.env]` table with one line per variable: {name} = \"…\"")),
        );
        return BTreeMap::new();
    }
    table.table("env", |env| {
        let mut values = BTreeMap::new();
        for (name, item) in env.entries() {
            let hint = match item.value {
                DeValue::String(_) => None,
                _ if OUTER.contains(&name) => {
                    Some(format!("move the service key `{name}` above the `[service.env]` line"))
                }
                _ => None,
            };
            if hint.is_some() {
                item.mistyped("a string", hint);
            } else if item.free_text().is_some()
                && let Some(value) = item.parse(str::parse::<Template>, None)
            {
                values.insert(name.to_owned(), value);
            }
        }
        values
    })
}

/// The variables of the files in `env_file`. Later files take precedence.
fn env_files(table: &mut Table<'_>) -> BTreeMap<String, Template> {
    let mut variables = BTreeMap::new();
    let Some(written) = table.get("env_file") else { return variables };
    let files = if written.value.is_str() { vec![written] } else { written.items() };
    for item in files {
        let Some((path, text)) = item.string().zip(item.text_of_file()) else { continue };
        let pairs = match env_file::assignments(&text) {
            Ok(pairs) => pairs,
            Err(line) => {
                item.wrong(format!("line {line} of `{path}` is not NAME=value"), None);
                continue;
            }
        };
        if !table.report.budget.charge(pairs.len() * ENTRY_BYTES) {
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
                item.wrong(message, Some(&hint));
                continue;
            }
            match value.parse::<Template>() {
                Ok(value) => drop(variables.insert(name.to_owned(), value)),
                Err(error) => item.wrong(format!("`{name}` in `{path}`: {error}"), None),
            }
        }
    }
    variables
}

fn resources(table: &mut Table<'_>) -> Resources {
    table.table("resources", |resources| {
        let memory = resources.get("memory").and_then(|item| amount(&item));
        let cpu = resources.get("cpu").and_then(|item| cpu(&item));
        Resources { memory, cpu, gpu: scheduling::gpu(resources) }
    })
}

/// Reads an HTTP head size, which uses different units than process memory.
fn head_size(item: &Item<'_>) -> Option<Memory> {
    if let DeValue::Integer(number) = item.value
        && let Ok(bytes) = number.as_str().parse::<u64>()
    {
        let kibibytes = if bytes < 1024 { bytes } else { bytes.div_ceil(1024) };
        item.mistyped("an amount of memory", Some(format!("write it with a unit: \"{kibibytes}Ki\"")));
        return None;
    }
    amount(item)
}

/// In CPUs, to the thousandth.
fn cpu(item: &Item<'_>) -> Option<Cpu> {
    if let Some(text) = item.value.as_str() {
        let millis = text.strip_suffix('m').and_then(|number| number.parse::<u32>().ok());
        let number = millis.map(|millis| f64::from(millis) / 1000.0).or_else(|| text.parse().ok());
        item.mistyped("a number of CPUs", number.map(|number| format!("write {number:?}")));
        return None;
    }
    let thousandths = (item.number()? * 1000.0).round();
    // Saturates; the range is checked with everything else.
    Some(Cpu(thousandths as u32))
}

fn probes(table: &mut Table<'_>) -> (Option<Probe>, Option<Probe>) {
    let health = table.get("health").and_then(|item| {
        let Some(path) = item.value.as_str() else {
            let hint = "specify a path: \"/healthz\"; for other checks, add a `[service.readiness]` table \
                 with `tcp = true` or `exec`";
            item.mistyped("a string", Some(hint.to_owned()));
            return None;
        };
        item.parse(check::request_path, Some("for example \"/healthz\""));
        Some(path)
    });
    let mut probe = |key, interval| {
        let is_given = table.get(key).is_some();
        table.table(key, |probe| {
            let check = check_of(probe, key, health, is_given)?;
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
    };
    (probe("liveness", Probe::LIVENESS_INTERVAL), probe("readiness", Probe::READINESS_INTERVAL))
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

/// Reads a probe's check from exactly one of four keys, or from `health`.
fn check_of(probe: &mut Table<'_>, name: &'static str, health: Option<&str>, is_given: bool) -> Option<Check> {
    const ONE: &str = "a probe must have exactly one of `path`, `tcp`, `exec` and `grpc`";
    let mut check = None;
    let mut first = None;
    for key in ["path", "tcp", "exec", "grpc"] {
        let Some(item) = probe.get(key) else { continue };
        if let Some(first) = first {
            item.conflict(format!("this probe has both `{first}` and `{key}`"), ONE);
        }
        first = first.or(Some(key));
        let read = match key {
            "path" => item.string().map(|path| Check::Http(path.to_owned())),
            "exec" => Some(Check::Exec(item.arguments().into_iter().map(|(_, text)| text.to_owned()).collect())),
            flag => match item.flag() {
                Some(true) => Some(if flag == "tcp" { Check::Tcp } else { Check::Grpc }),
                Some(false) => {
                    item.wrong(format!("`{flag} = false` does not define a check"), Some(ONE));
                    None
                }
                None => None,
            },
        };
        check = check.or(read);
    }
    if first.is_none() {
        if let Some(path) = health {
            check = Some(Check::Http(path.to_owned()));
        } else if is_given {
            probe.missing("path", &format!("`{name}` does not specify a check"), ONE);
        }
    }
    // Mark these keys as known even if there is no check.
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
        if check.is_none() {
            probe.get(key);
        }
    }
    check
}

fn volumes(table: &mut Table<'_>) -> Vec<(Volume, KeyPath)> {
    table
        .tables("volume", |volume| {
            let name = volume.get("name");
            let host = volume.get("host");
            if let Some(size) = volume.get("size")
                && amount(&size).is_some()
            {
                size.unsupported("`size` of a volume", "remove it: a volume can grow as large as its disk");
            }
            let source = match (&name, &host) {
                (Some(_), Some(host)) => {
                    host.conflict("a volume can have `name` or `host`, not both", "`host` mounts a path from the host");
                    None
                }
                (Some(name), None) => name.parse(Label::new, None).map(VolumeSource::Named),
                (None, Some(host)) => host.string().map(|path| VolumeSource::Host(path.to_owned())),
                (None, None) => {
                    volume.missing("name", "this volume has no `name`", "add `name = \"data\"`");
                    None
                }
            };
            let path = match volume.get("path") {
                Some(item) => item.string().map(|path| match path.strip_suffix('/') {
                    Some(without) if !without.is_empty() => without.to_owned(),
                    _ => path.to_owned(),
                }),
                None => {
                    volume.missing(
                        "path",
                        "this volume has no `path`",
                        "add `path = \"/data\"`: its path inside the container",
                    );
                    None
                }
            };
            let read_only = volume.flag("read_only").unwrap_or_default();
            let backup = volume.flag("backup");
            let subpath = volume.string("subpath").map(str::to_owned);
            Some((Volume { source: source?, path: path?, subpath, backup, read_only }, volume.place.clone()))
        })
        .into_iter()
        .flatten()
        .collect()
}

/// A service's routes, each with its position in the file, and its schedules.
#[derive(Default)]
struct ParsedRoutes {
    hosts: Vec<(Host, KeyPath)>,
    claims: Vec<(Route, KeyPath)>,
    schedules: Vec<Schedule>,
}

fn requests(table: &mut Table<'_>, is_module: bool) -> ParsedRoutes {
    let domain = table.get("domain");
    let domains = table.get("domains");
    if let (Some(_), Some(domains)) = (&domain, &domains) {
        domains
            .conflict("a service can have `domain` or `domains`, not both", "list all of them in `domains = [\"…\"]`");
    }
    let mut written: Vec<Item<'_>> = Vec::new();
    written.extend(domain);
    written.extend(domains.iter().flat_map(Item::items));
    let says_where = !written.is_empty();
    let mut hosts: Vec<(Host, KeyPath)> = Vec::new();
    for item in written {
        let Some(host) = host(&item) else { continue };
        if hosts.len() == check::ROUTES_MAX {
            item.wrong(format!("a service can have at most {} domains", check::ROUTES_MAX), None);
            break;
        }
        if hosts.iter().any(|(other, _)| *other == host) {
            item.wrong(format!("`{host}` is given twice"), Some("remove it here"));
        } else {
            hosts.push((host, item.place));
        }
    }

    let mut paths: Vec<(String, KeyPath)> = Vec::new();
    let mut add_path = |item: Item<'_>, text: &str, hint: &str| match path_prefix(text) {
        Err(error) => item.wrong(error.to_string(), Some(hint)),
        Ok(_) if paths.len() == check::ROUTES_MAX => {
            item.wrong(format!("a service can have at most {} paths", check::ROUTES_MAX), None);
        }
        Ok(path) if paths.iter().any(|(other, _)| *other == path) => {
            item.wrong(format!("the path prefix `{path}` is given twice"), Some("remove it here"));
        }
        Ok(path) => paths.push((path, item.place)),
    };
    let routes = table.get("routes");
    let triggers = table.get("triggers");
    let mut says_path = routes.is_some();
    for list in domains.iter().chain(&routes).chain(&triggers) {
        if list.value.as_array().is_some_and(|array| array.is_empty()) {
            list.wrong("the list is empty", Some("remove it"));
        }
    }
    for (item, text) in routes.iter().flat_map(Item::strings) {
        add_path(item, text, "for example \"/*\" or \"/api/*\"");
    }
    let mut schedules = Vec::new();
    if let (Some(triggers), false) = (&triggers, is_module) {
        let hint = "use `domain` and `routes` to send requests to a container";
        triggers.conflict("only a module can have `triggers`", hint);
    }
    for (item, text) in triggers.iter().flat_map(Item::strings) {
        match text.split_once(':') {
            Some(("http", path)) => {
                says_path = true;
                add_path(item, path, "for example \"http:/api/*\"");
            }
            Some(("cron", cron)) => match check::cron(cron.trim()) {
                Ok(()) => schedules.push(Schedule { cron: cron.trim().to_owned() }),
                Err(error) => {
                    item.wrong(error, Some("for example \"cron:0 9 * * 1-5\": at 9:00 UTC from Monday to Friday"))
                }
            },
            Some((kind @ ("queue" | "event"), name)) if !name.is_empty() => {
                item.unsupported(&format!("a trigger `{kind}:`"), "use `http:` or `cron:`");
            }
            _ => item
                .wrong(format!("`{text}` is not a trigger"), Some("for example \"http:/api/*\" or \"cron:0 9 * * *\"")),
        }
    }

    // A module without other triggers is invoked by requests.
    let is_called = says_where || says_path || (is_module && triggers.is_none());
    if !is_called {
        return ParsedRoutes { schedules, ..ParsedRoutes::default() };
    }
    if !says_where {
        hosts.push((Host::Any, table.place.clone()));
    }
    if !says_path {
        paths.push(("/".to_owned(), table.place.clone()));
    }
    let claims = hosts.iter().flat_map(|(host, host_place)| {
        paths.iter().map(move |(path, path_place)| {
            // Report a conflict at the path if one is written, otherwise at the domain.
            let place = if says_path { path_place } else { host_place };
            (Route { host: host.clone(), path: path.clone() }, place.clone())
        })
    });
    // One route over the limit suffices for rejection, and the product of two lists can be far larger than the file.
    let claims = claims
        .take(check::ROUTES_MAX + 1)
        .take_while(|(route, _)| table.report.budget.charge(ROUTE_BYTES + route.path.len()))
        .collect();
    ParsedRoutes { hosts, claims, schedules }
}

fn host(item: &Item<'_>) -> Option<Host> {
    if item.value.is_array() {
        item.mistyped("a string", Some("list multiple domains as `domains = [\"…\", \"…\"]`".to_owned()));
        return None;
    }
    let text = item.string()?;
    let only_the_name = text.split_once("://").map_or(text, |(_, rest)| rest);
    let only_the_name = only_the_name.split(['/', ':']).next().unwrap_or_default().trim_end_matches('.');
    let hint = if text == "*" {
        Some("remove `domain` to serve every host".to_owned())
    } else if !text.is_ascii() {
        Some("write it as it appears in DNS: \"xn--…\"".to_owned())
    } else if only_the_name != text && only_the_name.parse::<Host>().is_ok() {
        Some(format!("write \"{only_the_name}\"; paths belong in `routes`"))
    } else {
        Some("for example \"api.example.com\" or \"*.example.com\"".to_owned())
    };
    item.parse(str::parse, hint.as_deref())
}

fn port(table: &mut Table<'_>) -> Option<u16> {
    let item = table.get("port")?;
    if let Some(text) = item.value.as_str() {
        // "8080:80", "127.0.0.1:8080:80/tcp": the last is the container's.
        let inner = text.rsplit(':').next().and_then(|last| last.split('/').next()?.trim().parse::<u16>().ok());
        let hint = inner.map(|port| match text.contains(':') {
            true => format!("write the port on which the container listens: {port}"),
            false => format!("write it without quotes: {port}"),
        });
        item.mistyped("a whole number", hint);
        return None;
    }
    let number = item.count()?;
    match u16::try_from(number) {
        Ok(number) => Some(number),
        Err(_) => {
            item.wrong("a port must be a number from 1 to 65535", None);
            None
        }
    }
}

fn deploy(table: &mut Table<'_>, is_exclusive: bool) -> Deploy {
    table.table("deploy", |deploy| {
        let strategy = deploy.get("strategy");
        let word = strategy.as_ref().and_then(|item| item.word(&["rolling", "canary", "blue-green", "recreate"]));
        let weight = deploy.get("canary_weight");
        let canary = weight.as_ref().map(Item::count);
        let strategy = match word {
            Some("canary") => Strategy::Canary {
                weight: canary
                    .flatten()
                    .map_or(Deploy::CANARY_WEIGHT, |weight| u8::try_from(weight).unwrap_or(u8::MAX)),
            },
            Some("blue-green") => Strategy::BlueGreen,
            Some("recreate") => Strategy::Recreate,
            None if strategy.is_none() && is_exclusive => Strategy::Recreate,
            Some(_) | None => Strategy::Rolling,
        };
        if let (Some(weight), false) = (&weight, matches!(word, Some("canary"))) {
            weight.conflict(
                "`canary_weight` needs strategy \"canary\"",
                "add `strategy = \"canary\"`, or remove this key",
            );
        }
        let promote = deploy.get("auto_promote");
        let auto_promote = promote.as_ref().filter(|item| item.table().is_some()).map(|_| {
            let AutoPromote { after, success_per_10_000 } = Deploy::AUTO_PROMOTE;
            deploy.table("auto_promote", |promote| {
                let rate = promote.get("success_rate").and_then(|item| item.number());
                AutoPromote {
                    after: promote.seconds("after_secs").unwrap_or(after),
                    // The range is checked later, during validation.
                    success_per_10_000: rate.map_or(success_per_10_000, |rate| (rate * 100.0).round() as u32),
                }
            })
        });
        Deploy {
            strategy,
            max_unavailable: deploy.count("max_unavailable").unwrap_or(0),
            max_surge: deploy.count("max_surge").unwrap_or(1),
            ready_timeout: deploy.seconds("ready_timeout_secs").unwrap_or(Deploy::READY_TIMEOUT),
            min_healthy: deploy.seconds("min_healthy_secs"),
            drain_timeout: deploy.seconds("drain_timeout_secs").unwrap_or(Deploy::DRAIN_TIMEOUT),
            websocket_drain: deploy.seconds("websocket_drain_secs").unwrap_or(Deploy::WEBSOCKET_DRAIN),
            hold: deploy.seconds("hold_secs").unwrap_or(Deploy::HOLD),
            stop_grace: deploy.seconds("stop_grace_secs").unwrap_or(Deploy::STOP_GRACE),
            auto_promote,
        }
    })
}

fn placement(table: &mut Table<'_>) -> Placement {
    table.table("placement", |placement| Placement {
        node: placement.string("node").map(str::to_owned),
        labels: placement.table("labels", |labels| {
            let texts = labels.entries().into_iter();
            texts.filter_map(|(key, item)| Some((key.to_owned(), item.free_text()?.to_owned()))).collect()
        }),
        spread: placement.string("spread").map(str::to_owned),
        strategy: match placement.get("strategy").and_then(|item| item.word(&["spread", "binpack"])) {
            Some("binpack") => PlacementStrategy::Binpack,
            Some(_) | None => PlacementStrategy::Spread,
        },
    })
}

fn registry(table: &mut Table<'_>) -> Option<Registry> {
    table.table("registry", |registry| {
        if !registry.is_present() {
            return None;
        }
        let mut template = |key: &'static str, hint: &str| match registry.get(key) {
            Some(item) => item.parse(str::parse::<Template>, None),
            None => {
                registry.missing(key, &format!("the registry's `{key}` is missing"), hint);
                None
            }
        };
        let username = template("username", "add `username = \"…\"`");
        let password = template("password", "add `password = \"${secrets.REGISTRY_PASSWORD}\"`");
        Some(Registry { username: username?, password: password? })
    })
}

/// Reads the exposed node ports, each with its key path. An entry is a string or a table with further options.
fn expose(table: &mut Table<'_>) -> (BTreeMap<ExposedPort, Exposure>, Vec<(ExposedPort, KeyPath)>) {
    const EXAMPLE: &str = "for example \"5432/tcp\" or \"53/udp\"";
    let (mut ports, mut places) = (BTreeMap::new(), Vec::new());
    let read = |item: &Item<'_>| {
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
    };
    for item in table.get("expose").iter().flat_map(Item::items) {
        let place = item.place.clone();
        let (written, from, proxy_protocol) = match item.value {
            DeValue::Table(_) => item.read_table(|entry| {
                let port = entry.get("port");
                if port.is_none() {
                    entry.missing("port", "this entry has no `port`", "add `port = \"5432/tcp\"`");
                }
                let from = edge::networks(entry, "from");
                let proxy_protocol = entry.get("proxy_protocol").is_some_and(|item| item.word(&["v2"]).is_some());
                (port.and_then(|port| read(&port)), from, proxy_protocol)
            }),
            _ => (read(&item), BTreeSet::new(), false),
        };
        for PortMapping { port, to } in written.into_iter().flatten() {
            if ports.contains_key(&port) {
                item.conflict(format!("`{port}` is exposed twice"), "remove one of them");
                break;
            }
            if !table.report.budget.charge(ROUTE_BYTES + from.len() * ENTRY_BYTES) {
                break;
            }

            ports.insert(port, Exposure { to, from: from.clone(), proxy_protocol, limits: PortLimits::default() });
            places.push((port, place.clone()));
        }
    }
    (ports, places)
}

fn host_access(table: &mut Table<'_>) -> HostAccess {
    HostAccess {
        privileged: table.flag("privileged").unwrap_or_default(),
        network: table.get("network").is_some_and(|item| item.word(&["host"]).is_some()),
    }
}

fn strings(table: &mut Table<'_>, key: &'static str) -> Vec<String> {
    table.get(key).iter().flat_map(Item::strings).map(|(_, text)| text.to_owned()).collect()
}
