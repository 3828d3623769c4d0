//! Writes one `[[service]]` or `[[job]]` table.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use orca_model::autoscale::Autoscale;
use orca_model::id::Label;
use orca_model::resource::{GpuRequest, GpuVendor, Resources};
use orca_model::spec::build::{BuildRepo, BuildSpec};
use orca_model::spec::{
    AutoPromote, Check, Condition, Deploy, ExposedPort, Exposure, Host, HostAccess, HostLimits, HttpRequest, Job,
    ModuleLimits, Placement, Preparation, Probe, Registry, Release, Route, Scheme, SecretsAs, Service, Source,
    Strategy, Volume, VolumeSource,
};
use toml::Value;

use super::section::{Section, prefix, seconds, size};
use super::{container, edge};

pub(super) fn section(service: &Service) -> Section {
    let Service {
        name,
        source,
        command,
        port,
        replicas,
        autoscale,
        // `write_routes` derives the domains and paths from these two.
        routes: _,
        main_domain: _,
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
        registry,
        host: HostAccess { privileged, network },
        response_timeout,
        init,
        response_head_max,
        edge,
        internal,
        aliases,
        dotted_aliases,
        expose,
        container,
        release,
        job,
        conditions,
        backup,
        build,
    } = service;
    let mut table = Section::default();
    table.set("name", name.as_str());
    table.strings(
        "aliases",
        aliases.iter().map(ToString::to_string).chain(dotted_aliases.iter().map(ToString::to_string)),
    );
    table.unless("internal", *internal, false);
    match (source, build) {
        (_, Some(build)) => table.table("build", build_table(build)),
        (Source::Image(image), None) => table.set("image", image.as_str()),
        (Source::Module(module), None) => write_module(&mut table, &module.path, limits),
    }
    table.optional("port", port.map(u32::from));
    if let Some(Job { retries, timeout, run_on_deploy }) = job {
        table.optional("schedule", schedules.first().map(|schedule| schedule.cron.as_str()));
        table.unless("run_on_deploy", *run_on_deploy, false);
        table.unless("retries", *retries, 0);
        table.unless("timeout_secs", seconds(*timeout), seconds(Job::TIMEOUT));
    } else {
        // With `autoscale`, the count is its minimum and cannot be written.
        table.unless("replicas", *replicas, autoscale.as_ref().map_or(1, |autoscale| autoscale.min));
        table.strings("triggers", schedules.iter().map(|schedule| format!("cron:{}", schedule.cron)));
    }
    write_routes(&mut table, service);
    table.strings("command", command);
    write_dependencies(&mut table, depends_on, conditions);
    table.optional("response_timeout_secs", response_timeout.map(seconds));
    table.optional("response_head_max", response_head_max.map(size));
    match secrets_as {
        SecretsAs::Env => {}
        SecretsAs::Files => table.set("secrets_as", "files"),
    }
    table.optional("init", *init);
    table.table("env", Section::of_entries(env));
    container::write(&mut table, container);
    table.list("expose", expose.iter().map(|(port, exposure)| exposed_port(*port, exposure)));
    table.unless("privileged", *privileged, false);
    table.optional("network", network.then_some("host"));
    edge::write(&mut table, name, edge, expose.values().next().map(|exposure| exposure.limits).unwrap_or_default());
    table.table("resources", resources_table(resources));
    table.table("autoscale", autoscale.as_deref().map(autoscale_table).unwrap_or_default());
    let probes =
        [("liveness", liveness, Probe::LIVENESS_INTERVAL), ("readiness", readiness, Probe::READINESS_INTERVAL)];
    for (key, probe, interval) in probes {
        table.table(key, probe.as_ref().map(|probe| probe_table(probe, interval)).unwrap_or_default());
    }
    table.table("release", release.as_ref().map(release_table).unwrap_or_default());
    table.table("deploy", deploy_table(deploy, service.is_exclusive()));
    table.table("placement", placement_table(placement));
    table.table("registry", registry.as_ref().map(registry_table).unwrap_or_default());
    table.tables("volume", volumes.iter().map(volume_table));
    table.table("backup", backup.as_ref().map(backup_table).unwrap_or_default());
    table
}

fn build_table(BuildSpec { path, repo, dockerfile, target, args, secrets, timeout }: &BuildSpec) -> Section {
    let reference = |name: &String| format!("${{secrets.{name}}}");
    let mut table = Section::default();
    table.set("path", path.as_str());
    if let Some(BuildRepo { url, branch, credential }) = repo {
        table.set("repo", url.as_str());
        table.set("branch", branch.as_str());
        table.optional("credential", credential.as_ref().map(reference));
    }
    table.optional("dockerfile", dockerfile.as_deref());
    table.optional("target", target.as_deref());
    table.inline("args", Section::of_entries(args));
    let secrets: BTreeMap<String, String> = secrets.iter().map(|(id, name)| (id.clone(), reference(name))).collect();
    table.inline("secrets", Section::of_entries(&secrets));
    table.unless("timeout_secs", seconds(*timeout), seconds(BuildSpec::TIMEOUT));
    table
}

fn write_module(service: &mut Section, path: &str, limits: &ModuleLimits) {
    // The memory limit is a copy of `resources.memory`.
    let ModuleLimits { memory, timeout, concurrency, outbound, host } = limits;
    let defaults = ModuleLimits { memory: *memory, ..ModuleLimits::default() };
    if *limits == defaults {
        return service.set("module", path);
    }
    let mut table = Section::default();
    table.set("path", path);
    table.unless("timeout_secs", seconds(*timeout), seconds(defaults.timeout));
    table.unless("max_concurrent", *concurrency, defaults.concurrency);
    table.unless("max_resources", host.resources, HostLimits::DEFAULT.resources);
    for ((key, limit), (_, default)) in host.sizes().into_iter().zip(HostLimits::DEFAULT.sizes()) {
        table.unless(key, size(limit), size(default));
    }
    table.strings("outbound", outbound);
    service.table("module", table);
}

/// The routes are the product of the domains and the paths, plus one route for each redirected host.
fn write_routes(table: &mut Section, service: &Service) {
    let is_implied = |route: &Route| match &route.host {
        Host::Exact(name) => route.path == "/" && service.edge.redirects_host(name),
        Host::Wildcard(_) | Host::Any => false,
    };
    let mut routes: Vec<&Route> = service.routes.iter().filter(|route| !is_implied(route)).collect();
    if routes.is_empty() {
        routes.extend(&service.routes);
    }
    let hosts: BTreeSet<&Host> = routes.iter().map(|route| &route.host).collect();
    let mut domains: Vec<String> =
        hosts.into_iter().filter(|host| **host != Host::Any).map(ToString::to_string).collect();
    // Probes use the first domain.
    domains.sort_by_key(|domain| Some(domain.as_str()) != service.probe_host());
    match domains.as_slice() {
        [domain] => table.set("domain", domain.as_str()),
        domains => table.strings("domains", domains),
    }
    let paths: BTreeSet<&str> = routes.iter().map(|route| route.path.as_str()).collect();
    if domains.is_empty() || paths.iter().any(|path| *path != "/") {
        table.strings("routes", paths.into_iter().map(prefix));
    }
}

fn write_dependencies(table: &mut Section, names: &BTreeSet<Label>, conditions: &BTreeMap<Label, Condition>) {
    if conditions.is_empty() {
        return table.strings("depends_on", names);
    }
    let mut dependencies = Section::default();
    for name in names {
        dependencies.set(name.as_str(), conditions.get(name).copied().unwrap_or_default().as_str());
    }
    table.inline("depends_on", dependencies);
}

fn exposed_port(port: ExposedPort, Exposure { to, from, proxy_protocol, limits: _ }: &Exposure) -> Value {
    let mapping =
        if port.number == *to { port.to_string() } else { format!("{}:{to}/{}", port.number, port.transport) };
    if from.is_empty() && !proxy_protocol {
        return Value::from(mapping);
    }
    let mut table = Section::default();
    table.set("port", mapping);
    table.strings("from", from);
    table.optional("proxy_protocol", proxy_protocol.then_some("v2"));
    table.into_value()
}

fn resources_table(Resources { memory, cpu, gpu }: &Resources) -> Section {
    let mut table = Section::default();
    table.optional("memory", memory.map(size));
    table.optional("cpu", cpu.map(|cpu| f64::from(cpu.0) / 1000.0));
    if let Some(GpuRequest { count, vendor, vram_min }) = *gpu {
        let mut request = Section::default();
        request.set("count", count);
        request.optional("vendor", vendor.map(GpuVendor::name));
        request.optional("vram_min", vram_min.map(size));
        table.inline("gpu", request);
    }
    table
}

fn autoscale_table(autoscale: &Autoscale) -> Section {
    let Autoscale { min, max, cpu, requests_per_second, scale_up_after, scale_down_after } = *autoscale;
    let mut table = Section::default();
    table.set("min", min);
    table.set("max", max);
    table.optional("cpu", cpu);
    table.optional("requests_per_second", requests_per_second);
    table.unless("scale_up_after_secs", seconds(scale_up_after), seconds(Autoscale::SCALE_UP_AFTER));
    table.unless("scale_down_after_secs", seconds(scale_down_after), seconds(Autoscale::SCALE_DOWN_AFTER));
    table
}

fn probe_table(probe: &Probe, default_interval: Duration) -> Section {
    let Probe { check, interval, timeout, failure_threshold, success_threshold, initial_delay, http } = probe;
    let HttpRequest { host, headers, scheme, protocol: _ } = http;
    let mut table = Section::default();
    match check {
        Check::Http(path) => table.set("path", path.as_str()),
        Check::Tcp => table.set("tcp", true),
        Check::Exec(command) => table.strings("exec", command),
        Check::Grpc => table.set("grpc", true),
        // Only nodes create this check.
        Check::OfImage => return table,
    }
    table.unless("interval_secs", seconds(*interval), seconds(default_interval));
    table.unless("timeout_secs", seconds(*timeout), seconds(Probe::TIMEOUT));
    table.unless("failure_threshold", *failure_threshold, Probe::FAILURE_THRESHOLD);
    table.unless("success_threshold", *success_threshold, Probe::SUCCESS_THRESHOLD);
    table.unless("initial_delay_secs", seconds(*initial_delay), seconds(Duration::ZERO));
    table.optional("host", host.as_deref());
    table.inline("headers", Section::of_entries(headers));
    match scheme {
        Scheme::Http => {}
        Scheme::Https => table.set("scheme", "https"),
    }
    table
}

fn release_table(Release { command, timeout }: &Release) -> Section {
    let mut table = Section::default();
    table.strings("command", command);
    table.unless("timeout_secs", seconds(*timeout), seconds(Release::TIMEOUT));
    table
}

fn deploy_table(deploy: &Deploy, is_exclusive: bool) -> Section {
    let Deploy {
        strategy,
        max_unavailable,
        max_surge,
        ready_timeout,
        min_healthy,
        drain_timeout,
        websocket_drain,
        hold,
        stop_grace,
        auto_promote,
    } = deploy;
    let (word, weight) = match strategy {
        Strategy::Rolling => ("rolling", None),
        Strategy::Recreate => ("recreate", None),
        Strategy::BlueGreen => ("blue-green", None),
        Strategy::Canary { weight } => ("canary", Some(*weight)),
    };
    let mut table = Section::default();
    table.unless("strategy", word, if is_exclusive { "recreate" } else { "rolling" });
    table.unless("max_surge", *max_surge, 1);
    table.unless("max_unavailable", *max_unavailable, 0);
    table.optional("canary_weight", weight.map(u32::from));
    if let Some(AutoPromote { after, success_per_10_000 }) = auto_promote {
        let mut promote = Section::default();
        promote.set("after_secs", seconds(*after));
        promote.set("success_rate", f64::from(*success_per_10_000) / 100.0);
        table.inline("auto_promote", promote);
    }
    table.optional("min_healthy_secs", min_healthy.map(seconds));
    for (key, span, default) in [
        ("ready_timeout_secs", ready_timeout, Deploy::READY_TIMEOUT),
        ("drain_timeout_secs", drain_timeout, Deploy::DRAIN_TIMEOUT),
        ("websocket_drain_secs", websocket_drain, Deploy::WEBSOCKET_DRAIN),
        ("hold_secs", hold, Deploy::HOLD),
        ("stop_grace_secs", stop_grace, Deploy::STOP_GRACE),
    ] {
        table.unless(key, seconds(*span), seconds(default));
    }
    table
}

fn placement_table(Placement { node, labels, spread, strategy }: &Placement) -> Section {
    let mut table = Section::default();
    table.optional("node", node.as_deref());
    table.inline("labels", Section::of_entries(labels));
    table.optional("spread", spread.as_deref());
    table.optional("strategy", (!strategy.is_default()).then_some(strategy.name()));
    table
}

fn registry_table(Registry { username, password }: &Registry) -> Section {
    let mut table = Section::default();
    table.set("username", username.to_string());
    table.set("password", password.to_string());
    table
}

fn volume_table(Volume { source, path, subpath, backup, read_only }: &Volume) -> Section {
    let mut table = Section::default();
    match source {
        VolumeSource::Named(name) => table.set("name", name.as_str()),
        VolumeSource::Host(host) => table.set("host", host.as_str()),
    }
    table.set("path", path.as_str());
    table.optional("subpath", subpath.as_deref());
    table.unless("read_only", *read_only, false);
    table.optional("backup", *backup);
    table
}

fn backup_table(Preparation { before, pause, check, check_timeout }: &Preparation) -> Section {
    let mut table = Section::default();
    table.strings("before", before);
    table.optional("pause_secs", pause.map(seconds));
    table.strings("check", check);
    table.optional("check_timeout_secs", check_timeout.map(seconds));
    table
}
