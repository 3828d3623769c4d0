//! Writes one `[[service]]` or `[[job]]` table.

use std::time::Duration;

use orca_model::autoscale::Autoscale;
use orca_model::ban::format_duration;
use orca_model::collections::{SortedMap, SortedSet, StableSort as _};
use orca_model::id::Label;
use orca_model::image::auto_update::format_age;
use orca_model::image::build::spec::{BuildRepo, BuildSpec};
use orca_model::resource::{GpuRequest, GpuVendor, Resources};
use orca_model::spec::{
    AutoPromote, AutoUpdate, Check, Condition, Deploy, ExposedPort, Exposure, Host, HostAccess, HostLimits,
    HttpRequest, Job, Module, ModuleLimits, Placement, Probe, Registry, Release, Route, Scheme, SecretsAs, Service,
    ServiceBackup, Source, Strategy, Volume, VolumeSource,
};
use toml::Value;

use super::section::{Section, format_path_prefix, seconds, size};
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
        standby,
        exclusive,
        sleep_after,
        auto_update,
    } = service;

    let mut table = Section::default();
    table.set("name", name.as_str());

    table.set_strings(
        "aliases",
        aliases.iter().map(ToString::to_string).chain(dotted_aliases.iter().map(ToString::to_string)),
    );

    table.set_unless_default("internal", *internal, false);
    match (source, build) {
        (Source::Image(_), Some(_)) => {}
        (Source::Image(image), None) => table.set("image", image.as_str()),
        (Source::Module(module), _) => write_module(&mut table, module, limits),
    }
    if let Some(build) = build {
        table.add_table("build", build_table(build));
    }

    table.set_optional("port", port.map(u32::from));
    if let Some(Job { retries, timeout, run_on_deploy }) = job {
        table.set_optional("schedule", schedules.first().map(|schedule| schedule.cron.as_str()));
        table.set_unless_default("run_on_deploy", *run_on_deploy, false);
        table.set_unless_default("retries", *retries, 0);
        table.set_unless_default("timeout_secs", seconds(*timeout), seconds(Job::TIMEOUT));
    } else {
        // With `autoscale`, the count is its minimum and cannot be written.
        table.set_unless_default("replicas", *replicas, autoscale.as_ref().map_or(1, |autoscale| autoscale.min));
        table.set_strings("triggers", schedules.iter().map(|schedule| format!("cron:{}", schedule.cron)));
    }

    table.set_unless_default("standby", *standby, false);
    table.set_unless_default("exclusive", *exclusive, false);
    table.set_optional("sleep_after", sleep_after.map(format_duration));
    write_routes(&mut table, service);
    table.set_strings("command", command);
    write_dependencies(&mut table, depends_on, conditions);
    table.set_optional("response_timeout_secs", response_timeout.map(seconds));
    table.set_optional("response_head_max", response_head_max.map(size));

    match secrets_as {
        SecretsAs::Env => {}
        SecretsAs::Files => table.set("secrets_as", "files"),
    }

    table.set_optional("init", *init);
    table.add_table("env", Section::from_entries(env));
    container::write(&mut table, container);
    table.set_list("expose", expose.iter().map(|(port, exposure)| exposed_port(*port, exposure)));
    table.set_unless_default("privileged", *privileged, false);
    table.set_optional("network", network.then_some("host"));
    edge::write(&mut table, name, edge, expose.values().next().map(|exposure| exposure.limits).unwrap_or_default());

    table.add_table("resources", resources_table(resources));
    table.add_table("autoscale", autoscale.as_deref().map(autoscale_table).unwrap_or_default());
    let probes =
        [("liveness", liveness, Probe::LIVENESS_INTERVAL), ("readiness", readiness, Probe::READINESS_INTERVAL)];
    for (key, probe, interval) in probes {
        table.add_table(key, probe.as_ref().map(|probe| probe_table(probe, interval)).unwrap_or_default());
    }

    table.add_table("release", release.as_ref().map(release_table).unwrap_or_default());
    table.add_table("deploy", deploy_table(deploy, service.is_exclusive()));
    table.add_table("auto_update", auto_update.as_deref().map(auto_update_table).unwrap_or_default());
    table.add_table("placement", placement_table(placement));
    table.add_table("registry", registry.as_ref().map(registry_table).unwrap_or_default());
    table.add_tables("volume", volumes.iter().map(volume_table));
    table.add_table("backup", backup.as_ref().map(backup_table).unwrap_or_default());
    table
}

fn build_table(build: &BuildSpec) -> Section {
    let BuildSpec { path, repo, dockerfile, dockerfile_inline, target, args, secrets, timeout } = build;
    let mut table = Section::default();
    table.set("path", path.as_str());

    if let Some(BuildRepo { url, branch, credential }) = repo {
        table.set("repo", url.as_str());
        table.set("branch", branch.as_str());
        table.set_optional("credential", credential.as_deref().map(secret_reference));
    }

    table.set_optional("dockerfile", dockerfile.as_deref());
    table.set_optional("dockerfile_inline", dockerfile_inline.as_deref());
    table.set_optional("target", target.as_deref());
    table.set_inline("args", Section::from_entries(args));
    let secrets: SortedMap<String, String> =
        secrets.iter().map(|(id, name)| (id.clone(), secret_reference(name))).collect();
    table.set_inline("secrets", Section::from_entries(&secrets));
    table.set_unless_default("timeout_secs", seconds(*timeout), seconds(BuildSpec::TIMEOUT));
    table
}

fn secret_reference(name: &str) -> String {
    format!("${{secrets.{name}}}")
}

fn write_module(service: &mut Section, module: &Module, limits: &ModuleLimits) {
    let path = module.path.as_str();
    let files = module.files.iter().map(|(path, source)| {
        let mut file = Section::default();
        file.set("path", path.as_str());
        file.set("source", source.as_str());
        file
    });
    service.add_tables("file", files);

    // The memory limit is a copy of `resources.memory`.
    let ModuleLimits { memory, timeout, concurrency, outbound, host, reuse_instances } = limits;
    let defaults = ModuleLimits { memory: *memory, ..ModuleLimits::default() };
    if *limits == defaults {
        return service.set("module", path);
    }

    let mut table = Section::default();
    table.set("path", path);
    table.set_unless_default("timeout_secs", seconds(*timeout), seconds(defaults.timeout));
    table.set_unless_default("max_concurrent", *concurrency, defaults.concurrency);
    table.set_unless_default("reuse_instances", *reuse_instances, defaults.reuse_instances);
    table.set_unless_default("max_resources", host.resources, HostLimits::DEFAULT.resources);
    for ((key, limit), (_, default)) in host.sizes().into_iter().zip(HostLimits::DEFAULT.sizes()) {
        table.set_unless_default(key, size(limit), size(default));
    }

    table.set_strings("outbound", outbound);
    service.add_table("module", table);
}

/// The routes are the product of the domains and the paths, plus one route for each redirected host.
fn write_routes(table: &mut Section, service: &Service) {
    let mut routes: Vec<&Route> =
        service.routes.iter().filter(|route| !is_implied_by_redirect(service, route)).collect();
    if routes.is_empty() {
        routes.extend(&service.routes);
    }

    let hosts: SortedSet<&Host> = routes.iter().map(|route| &route.host).collect();
    let mut domains: Vec<String> =
        hosts.into_iter().filter(|host| **host != Host::Any).map(ToString::to_string).collect();

    // Probes use the first domain.
    domains.stable_sort_by_key(|domain| Some(domain.as_str()) != service.probe_host());
    match domains.as_slice() {
        [domain] => table.set("domain", domain.as_str()),
        domains => table.set_strings("domains", domains),
    }

    let paths: SortedSet<&str> = routes.iter().map(|route| route.path.as_str()).collect();
    if domains.is_empty() || paths.iter().any(|path| *path != "/") {
        table.set_strings("routes", paths.into_iter().map(format_path_prefix));
    }
}

fn is_implied_by_redirect(service: &Service, route: &Route) -> bool {
    match &route.host {
        Host::Exact(name) => route.path == "/" && service.edge.redirects_host(name),
        Host::Wildcard(_) | Host::Any => false,
    }
}

fn write_dependencies(table: &mut Section, names: &SortedSet<Label>, conditions: &SortedMap<Label, Condition>) {
    if conditions.is_empty() {
        return table.set_strings("depends_on", names);
    }
    let mut dependencies = Section::default();
    for name in names {
        dependencies.set(name.as_str(), conditions.get(name).copied().unwrap_or_default().as_str());
    }
    table.set_inline("depends_on", dependencies);
}

fn exposed_port(port: ExposedPort, Exposure { to, from, proxy_protocol, limits: _ }: &Exposure) -> Value {
    let mapping =
        if port.number == *to { port.to_string() } else { format!("{}:{to}/{}", port.number, port.transport) };
    if from.is_empty() && !proxy_protocol {
        return Value::from(mapping);
    }

    let mut table = Section::default();
    table.set("port", mapping);
    table.set_strings("from", from);
    table.set_optional("proxy_protocol", proxy_protocol.then_some("v2"));
    table.into_value()
}

fn resources_table(Resources { memory, cpu, gpu }: &Resources) -> Section {
    let mut table = Section::default();
    table.set_optional("memory", memory.map(size));
    table.set_optional("cpu", cpu.map(|cpu| f64::from(cpu.0) / 1000.0));

    if let Some(GpuRequest { count, vendor, vram_min }) = *gpu {
        let mut request = Section::default();
        request.set("count", count);
        request.set_optional("vendor", vendor.map(GpuVendor::name));
        request.set_optional("vram_min", vram_min.map(size));
        table.set_inline("gpu", request);
    }

    table
}

fn autoscale_table(autoscale: &Autoscale) -> Section {
    let Autoscale { min, max, cpu, requests_per_second, scale_up_after, scale_down_after } = *autoscale;
    let mut table = Section::default();
    table.set("min", min);
    table.set("max", max);
    table.set_optional("cpu", cpu);
    table.set_optional("requests_per_second", requests_per_second);
    table.set_unless_default("scale_up_after_secs", seconds(scale_up_after), seconds(Autoscale::SCALE_UP_AFTER));
    table.set_unless_default("scale_down_after_secs", seconds(scale_down_after), seconds(Autoscale::SCALE_DOWN_AFTER));
    table
}

fn probe_table(probe: &Probe, default_interval: Duration) -> Section {
    let Probe { check, interval, timeout, failure_threshold, success_threshold, initial_delay, http } = probe;
    let HttpRequest { host, headers, scheme, protocol: _ } = http;
    let mut table = Section::default();
    match check {
        Check::Http(path) => table.set("path", path.as_str()),
        Check::Tcp => table.set("tcp", true),
        Check::Exec(command) => table.set_strings("exec", command),
        Check::Grpc => table.set("grpc", true),
        // A node derives this check from the image's HEALTHCHECK, so it has no form in a file.
        Check::ImageHealthcheck => return table,
    }

    table.set_unless_default("interval_secs", seconds(*interval), seconds(default_interval));
    table.set_unless_default("timeout_secs", seconds(*timeout), seconds(Probe::TIMEOUT));
    table.set_unless_default("failure_threshold", *failure_threshold, Probe::FAILURE_THRESHOLD);
    table.set_unless_default("success_threshold", *success_threshold, Probe::SUCCESS_THRESHOLD);
    table.set_unless_default("initial_delay_secs", seconds(*initial_delay), seconds(Duration::ZERO));
    table.set_optional("host", host.as_deref());
    table.set_inline("headers", Section::from_entries(headers));

    match scheme {
        Scheme::Http => {}
        Scheme::Https => table.set("scheme", "https"),
    }

    table
}

fn release_table(Release { command, timeout }: &Release) -> Section {
    let mut table = Section::default();
    table.set_strings("command", command);
    table.set_unless_default("timeout_secs", seconds(*timeout), seconds(Release::TIMEOUT));
    table
}

fn deploy_table(deploy: &Deploy, is_exclusive: bool) -> Section {
    let Deploy {
        strategy,
        max_unavailable,
        max_surge,
        ready_timeout,
        min_healthy,
        port_wait,
        start_interval,
        drain_timeout,
        websocket_drain,
        hold,
        stop_grace,
        auto_promote,
    } = deploy;

    let (strategy_name, weight) = match strategy {
        Strategy::Rolling => ("rolling", None),
        Strategy::Recreate => ("recreate", None),
        Strategy::BlueGreen => ("blue-green", None),
        Strategy::Canary { weight } => ("canary", Some(*weight)),
    };

    let mut table = Section::default();
    table.set_unless_default("strategy", strategy_name, if is_exclusive { "recreate" } else { "rolling" });
    table.set_unless_default("max_surge", *max_surge, 1);
    table.set_unless_default("max_unavailable", *max_unavailable, 0);
    table.set_optional("canary_weight", weight.map(u32::from));

    if let Some(AutoPromote { after, success_per_10_000 }) = auto_promote {
        let mut promote = Section::default();
        promote.set("after_secs", seconds(*after));
        promote.set("success_rate", f64::from(*success_per_10_000) / 100.0);
        table.set_inline("auto_promote", promote);
    }

    table.set_optional("min_healthy_secs", min_healthy.map(seconds));
    table.set_optional("port_wait_secs", port_wait.map(seconds));
    table.set_optional("start_interval_secs", start_interval.map(seconds));
    for (key, duration, default) in [
        ("ready_timeout_secs", ready_timeout, Deploy::READY_TIMEOUT),
        ("drain_timeout_secs", drain_timeout, Deploy::DRAIN_TIMEOUT),
        ("websocket_drain_secs", websocket_drain, Deploy::WEBSOCKET_DRAIN),
        ("hold_secs", hold, Deploy::REQUEST_HOLD_TIMEOUT),
        ("stop_grace_secs", stop_grace, Deploy::STOP_GRACE),
    ] {
        table.set_unless_default(key, seconds(*duration), seconds(default));
    }

    table
}

fn auto_update_table(AutoUpdate { schedule, min_age, apply }: &AutoUpdate) -> Section {
    let mut table = Section::default();
    table.set("schedule", schedule.as_str());
    table.set_unless_default("min_age", format_age(*min_age), format_age(Duration::ZERO));
    table.set_unless_default("apply", *apply, false);
    table
}

fn placement_table(Placement { node, labels, spread, strategy }: &Placement) -> Section {
    let mut table = Section::default();
    table.set_optional("node", node.as_deref());
    table.set_inline("labels", Section::from_entries(labels));
    table.set_optional("spread", spread.as_deref());
    table.set_optional("strategy", (!strategy.is_default()).then_some(strategy.name()));
    table
}

fn registry_table(Registry { username, password }: &Registry) -> Section {
    let mut table = Section::default();
    table.set("username", username.to_string());
    table.set("password", password.to_string());
    table
}

fn volume_table(Volume { source, path, subpath, backup, read_only, shared }: &Volume) -> Section {
    let mut table = Section::default();
    match source {
        VolumeSource::Named(name) => table.set("name", name.as_str()),
        VolumeSource::Host(host) => table.set("host", host.as_str()),
        VolumeSource::Nfs(export) => {
            table.set("nfs", export.address.as_str());
            table.set_unless_default("nfs_options", export.options.as_str(), "");
        }
    }

    table.set("path", path.as_str());
    table.set_optional("subpath", subpath.as_deref());
    table.set_unless_default("read_only", *read_only, false);
    table.set_optional("backup", *backup);
    table.set_unless_default("shared", *shared, false);
    table
}

fn backup_table(backup: &ServiceBackup) -> Section {
    let ServiceBackup {
        pre_backup_command: before,
        pause,
        allow_inconsistent,
        check,
        check_timeout,
        is_disabled,
        archives_wal,
        wal_spool_max,
    } = backup;
    let mut table = Section::default();
    table.set_unless_default("enabled", !is_disabled, true);
    table.set_strings("before", before);
    table.set_optional("pause_secs", pause.map(seconds));
    table.set_unless_default("allow_inconsistent", *allow_inconsistent, false);
    table.set_strings("check", check);
    table.set_optional("check_timeout_secs", check_timeout.map(seconds));
    table.set_unless_default("archive_wal", *archives_wal, false);
    table.set_optional("wal_spool_max", wal_spool_max.map(size));
    table
}
