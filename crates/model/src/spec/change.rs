//! Compares two specifications of a service and classifies the effect of each difference. A reference such as
//! `${secrets.NAME}` is compared as written, so rotating a secret is not a change. Specifications are destructured
//! without `..`, so a new field does not compile until its effect is defined here.
//!
//! Queries on the [state](crate::state) use the comparison to find revisions with the same configuration.
//!
//! A service runs either a container image or a *module*, which is a Wasm component. The *effective value* of a setting
//! is the one that applies after its default and the related settings are considered.

mod backup;
mod container;
mod edge;

use std::fmt::Display;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{
    AutoPromote, BuildSpec, Check, Deploy, HostAccess, HttpRequest, Job, Module, ModuleLimits, Placement, Probe,
    Registry, Release, Schedule, Scheme, SecretsAs, Service, Source, Strategy, Volume, VolumeSource,
};
use crate::autoscale::Autoscale;
use crate::collections::{SortedMap, SortedSet};
use crate::human::count;
use crate::resource::{Memory, Resources};

/// The impact of a difference, ordered from least to most disruptive.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Effect {
    /// No immediate effect. The value is read when needed, such as the next deploy's timeouts or the start order.
    Remember,
    /// More or fewer replicas of the same kind.
    Rescale,
    /// The proxies get new routing tables.
    Reroute,
    /// The schedule changes.
    Reschedule,
    /// The existing replicas get different probes.
    Reprobe,
    /// The workload changes, so new replicas replace the old ones.
    Replace,
}

/// A human-readable description of one difference. It never includes the values of variables.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Difference {
    pub effect: Effect,
    #[serde(rename = "what")]
    pub description: String,
}

/// All differences between two specifications of one service.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Change {
    pub differences: Vec<Difference>,
}

impl Change {
    pub fn is_empty(&self) -> bool {
        self.differences.is_empty()
    }

    pub fn has(&self, effect: Effect) -> bool {
        self.differences.iter().any(|difference| difference.effect == effect)
    }

    /// Whether the new specification requires replacing the replicas.
    pub fn needs_new_replicas(&self) -> bool {
        self.has(Effect::Replace)
    }

    /// A human-readable description of each difference.
    pub fn describe(&self) -> Vec<String> {
        self.differences.iter().map(|difference| difference.description.clone()).collect()
    }

    /// Records a difference.
    pub fn note(&mut self, effect: Effect, description: impl Into<String>) {
        self.differences.push(Difference { effect, description: description.into() });
    }

    /// Records `name old -> new`, such as `replicas 2 -> 3`, if the values differ. `show` formats a value.
    pub fn compare<T: PartialEq>(&mut self, effect: Effect, name: &str, old: &T, new: &T, show: impl Fn(&T) -> String) {
        if old != new {
            self.note(effect, format!("{name} {} -> {}", show(old), show(new)));
        }
    }

    /// Records each key that was added, removed or changed.
    pub fn compare_maps<K: Ord + Display, V: PartialEq>(
        &mut self,
        effect: Effect,
        name: &str,
        old: &SortedMap<K, V>,
        new: &SortedMap<K, V>,
    ) {
        for key in old.keys().chain(new.keys()).collect::<SortedSet<_>>() {
            let verb = match (old.get(key), new.get(key)) {
                (None, Some(_)) => "added",
                (Some(_), None) => "removed",
                (old, new) if old != new => "changed",
                _ => continue,
            };
            self.note(effect, format!("{name} {key} {verb}"));
        }
    }

    /// Records each element that was added or removed.
    pub fn compare_sets<T: Ord + Display>(
        &mut self,
        effect: Effect,
        name: &str,
        old: &SortedSet<T>,
        new: &SortedSet<T>,
    ) {
        self.compare_maps(effect, name, &set_as_map(old), &set_as_map(new));
    }
}

/// The change from `old` to `new`, which must be the same service. The differences are listed in the order of the
/// comparisons here.
pub fn change(old: &Service, new: &Service) -> Change {
    debug_assert_eq!(old.name, new.name, "only versions of the same service can be compared");

    // Below, a plain field name is the new value, and `old.field` is the old one.
    let Service {
        name: _,
        source,
        command,
        // Compared by its effective value, which also depends on the exposed ports.
        port: _,
        replicas,
        autoscale,
        routes,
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
        host,
        // Compared by its effective value, which includes a module's limit.
        response_timeout: _,
        init,
        // Compared by its effective value, which also depends on the routes.
        main_domain: _,
        // Compared by its effective value, which includes the default.
        response_head_max: _,
        edge: new_edge,
        internal,
        aliases,
        dotted_aliases,
        expose,
        container: new_container,
        release,
        job,
        conditions,
        backup,
        build,
        standby,
        exclusive,
        sleep_after,
        auto_update,
    } = new;

    let mut change = Change::default();

    // The workload and the number of its replicas.
    compare_source(&mut change, &old.source, source);
    change.compare(Effect::Replace, "command", &old.command, command, |command| match command.as_slice() {
        [] => "image default".to_owned(),
        words => words.join(" "),
    });
    let [old_port, new_port] = [old, new].map(|service| service.main_port().map(|(port, _)| port));
    change.compare(Effect::Replace, "port", &old_port, &new_port, or_none);
    if autoscale.is_none() && old.autoscale.is_none() {
        change.compare(Effect::Rescale, "replicas", &old.replicas, replicas, u32::to_string);
    } else {
        compare_autoscale(&mut change, old, new);
    }

    // The requests and connections that reach it.
    change.compare_sets(Effect::Reroute, "route", &old.routes, routes);
    compare_response_timeout(&mut change, old, new);
    let [old_head_max, new_head_max] = [old, new].map(Service::response_head_max);
    change.compare(Effect::Reroute, "response_head_max", &old_head_max, &new_head_max, Memory::to_string);
    edge::compare(&mut change, &old.edge, new_edge);
    change.compare(Effect::Reroute, "internal", &old.internal, internal, bool::to_string);
    change.compare_sets(Effect::Reroute, "alias", &old.aliases, aliases);
    change.compare_sets(Effect::Reroute, "alias", &old.dotted_aliases, dotted_aliases);
    change.compare_maps(Effect::Reroute, "exposed port", &old.expose, expose);

    // Its environment and resources.
    change.compare_maps(Effect::Replace, "env", &old.env, env);
    change.compare(Effect::Replace, "secrets as", &old.secrets_as, secrets_as, |mode| match mode {
        SecretsAs::Env => "env".to_owned(),
        SecretsAs::Files => "files".to_owned(),
    });

    let Resources { memory, cpu, gpu } = resources;
    // For a module, `resources.memory` is only a reservation, which does not affect running instances. Their limit is
    // `limits.memory`.
    let memory_effect = if new.is_module() { Effect::Remember } else { Effect::Replace };
    change.compare(memory_effect, "memory", &old.resources.memory, memory, or_none);
    change.compare(Effect::Replace, "cpu", &old.resources.cpu, cpu, or_none);
    change.compare(Effect::Replace, "gpu", &old.resources.gpu, gpu, or_none);

    // Its probes, rollouts and placement.
    compare_probe_host(&mut change, old, new);
    compare_probe(&mut change, "liveness", old.liveness.as_ref(), liveness.as_ref());
    compare_probe(&mut change, "readiness", old.readiness.as_ref(), readiness.as_ref());

    change.compare_sets(Effect::Remember, "depends_on", &old.depends_on, depends_on);
    compare_deploy(&mut change, &old.deploy, deploy);

    let Placement { node, labels, spread, strategy } = placement;
    change.compare(Effect::Replace, "node", &old.placement.node, node, or_none);
    change.compare_maps(Effect::Replace, "node label", &old.placement.labels, labels);
    change.compare(Effect::Replace, "spread", &old.placement.spread, spread, or_none);
    change.compare(Effect::Remember, "placement strategy", &old.placement.strategy, strategy, |strategy| {
        strategy.name().to_owned()
    });

    // Its volumes, schedules, limits and container options.
    compare_volumes(&mut change, &old.volumes, volumes);
    change.compare_sets(
        Effect::Reschedule,
        "schedule",
        &cron_expressions(&old.schedules),
        &cron_expressions(schedules),
    );
    compare_module_limits(&mut change, old, limits);
    compare_registry(&mut change, old.registry.as_ref(), registry.as_ref());

    let HostAccess { privileged, network } = host;
    change.compare(Effect::Replace, "privileged", &old.host.privileged, privileged, bool::to_string);
    change.compare(Effect::Replace, "host network", &old.host.network, network, bool::to_string);
    change.compare(Effect::Replace, "init", &old.init, init, |init| match init {
        Some(init) => init.to_string(),
        None => "automatic".to_owned(),
    });
    container::compare(&mut change, &old.container, new_container);

    // Its one-off commands, backups and build.
    compare_release(&mut change, old.release.as_ref(), release.as_ref());
    compare_job(&mut change, old.job.as_ref(), job.as_ref());
    change.compare_maps(Effect::Remember, "dependency condition for", &old.conditions, conditions);
    backup::compare_service(&mut change, old, volumes, backup.as_ref());
    compare_build(&mut change, old.build.as_deref(), build.as_deref());
    change.compare(Effect::Replace, "standby", &old.standby, standby, bool::to_string);
    // The guarantee belongs to a replica for its whole life, so that it also holds during a rollback.
    change.compare(Effect::Replace, "exclusive", &old.exclusive, exclusive, bool::to_string);
    // The open connections of the old replicas may bypass Orca, which would then take the service for idle.
    let effect = if old.sleep_after.is_none() { Effect::Replace } else { Effect::Reroute };
    change.compare(effect, "sleep_after", &old.sleep_after, sleep_after, |idle| {
        idle.map_or_else(|| "none".to_owned(), crate::ban::format_duration)
    });
    change.compare(Effect::Remember, "auto_update", &old.auto_update, auto_update, or_none);
    change
}

/// Compares the proxy's response timeout. That of a module follows from its limits, which are compared separately.
fn compare_response_timeout(change: &mut Change, old: &Service, new: &Service) {
    if old.is_module() || new.is_module() {
        return;
    }

    let old_timeout = old.response_timeout();
    let new_timeout = new.response_timeout();

    // If the key `response_timeout` is added or removed with its default value, the effective timeout stays the same.
    // gRPC calls are still affected, because their own deadline applies only while the key is absent.
    let changes_only_the_key = old_timeout == new_timeout && old.response_timeout != new.response_timeout;
    if changes_only_the_key && old.honors_grpc_deadlines() != new.honors_grpc_deadlines() {
        let limit = if new.honors_grpc_deadlines() { "their deadline" } else { "response_timeout" };
        change.note(Effect::Reroute, format!("gRPC calls are limited by {limit}"));
    }

    change.compare(Effect::Reroute, "response_timeout", &old_timeout, &new_timeout, duration_text);
}

/// Compares the replica counts of a service that has `autoscale` in at least one specification.
fn compare_autoscale(change: &mut Change, old: &Service, new: &Service) {
    change.compare(Effect::Rescale, "autoscale", &scale_text(old), &scale_text(new), String::clone);
    if let Some(old) = old.autoscale.as_deref()
        && let Some(new) = new.autoscale.as_deref()
    {
        // The bounds and targets are part of the text above.
        let Autoscale { min: _, max: _, cpu: _, requests_per_second: _, scale_up_after, scale_down_after } = new;

        change.compare(Effect::Remember, "scale_up_after", &old.scale_up_after, scale_up_after, duration_text);
        change.compare(Effect::Remember, "scale_down_after", &old.scale_down_after, scale_down_after, duration_text);
    }
}

/// Compares the build settings, none of which replaces replicas by itself. A change that affects the result of the
/// build also changes the image name, and [`compare_source`] then replaces them.
fn compare_build(change: &mut Change, old: Option<&BuildSpec>, new: Option<&BuildSpec>) {
    match (old, new) {
        (None, None) => {}
        (None, Some(_)) => change.note(Effect::Remember, "build added"),
        (Some(_), None) => change.note(Effect::Remember, "build removed"),
        (Some(old), Some(BuildSpec { path, repo, dockerfile, dockerfile_inline, target, args, secrets, timeout })) => {
            change.compare(Effect::Remember, "build path", &old.path, path, String::clone);
            if old.repo != *repo {
                change.note(Effect::Remember, "build repository changed");
            }
            change.compare(Effect::Remember, "dockerfile", &old.dockerfile, dockerfile, or_none);
            if old.dockerfile_inline != *dockerfile_inline {
                change.note(Effect::Remember, "dockerfile_inline changed");
            }
            change.compare(Effect::Remember, "build target", &old.target, target, or_none);
            change.compare_maps(Effect::Remember, "build argument", &old.args, args);
            change.compare_maps(Effect::Remember, "build secret", &old.secrets, secrets);
            change.compare(Effect::Remember, "build timeout", &old.timeout, timeout, duration_text);
        }
    }
}

/// A new or changed release command replaces the replicas, because it must run and runs only before new replicas start.
fn compare_release(change: &mut Change, old: Option<&Release>, new: Option<&Release>) {
    let [old_command, new_command] = [old, new].map(|release| release.map(|release| release.command.join(" ")));
    let effect = if new.is_some() { Effect::Replace } else { Effect::Remember };
    change.compare(effect, "release command", &old_command, &new_command, or_none);
    if let Some(Release { command: _, timeout: old_timeout }) = old
        && let Some(Release { command: _, timeout: new_timeout }) = new
    {
        change.compare(Effect::Remember, "release command timeout", old_timeout, new_timeout, duration_text);
    }
}

fn compare_job(change: &mut Change, old: Option<&Job>, new: Option<&Job>) {
    match (old, new) {
        (None, None) => {}
        (None, Some(_)) => change.note(Effect::Replace, "service -> job"),
        (Some(_), None) => change.note(Effect::Replace, "job -> service"),
        (Some(old), Some(Job { retries, timeout, run_on_deploy })) => {
            change.compare(Effect::Remember, "run_on_deploy", &old.run_on_deploy, run_on_deploy, bool::to_string);
            change.compare(Effect::Remember, "retries", &old.retries, retries, u32::to_string);
            change.compare(Effect::Remember, "timeout", &old.timeout, timeout, duration_text);
        }
    }
}

fn compare_source(change: &mut Change, old: &Source, new: &Source) {
    match (old, new) {
        (Source::Image(old), Source::Image(new)) => {
            change.compare(Effect::Replace, "image", old, new, String::clone);
        }
        (Source::Module(old), Source::Module(new)) => {
            let Module { path, digest, built_from, files, files_digest } = new;
            if old.digest != *digest {
                change.note(Effect::Replace, format!("module {path} content changed"));
            } else if old.built_from != *built_from {
                change.note(Effect::Remember, "the module's source changed, with the same result");
            }
            if old.files_digest != *files_digest {
                change.note(Effect::Replace, "the module's files changed");
            } else if old.files != *files {
                change.note(Effect::Remember, "the module's files have another source");
            }
            // A module with the same bytes at another path is the same module.
            change.compare(Effect::Remember, "module", &old.path, path, String::clone);
        }
        (Source::Image(image), Source::Module(module)) => {
            change.note(Effect::Replace, format!("image {image} -> module {}", module.path));
        }
        (Source::Module(module), Source::Image(image)) => {
            change.note(Effect::Replace, format!("module {} -> image {image}", module.path));
        }
    }
}

/// These settings only affect future replica starts and stops.
fn compare_deploy(change: &mut Change, old: &Deploy, new: &Deploy) {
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
    } = new;

    change.compare(Effect::Remember, "strategy", &old.strategy, strategy, |strategy| match strategy {
        Strategy::Rolling => "rolling".to_owned(),
        Strategy::Recreate => "recreate".to_owned(),
        Strategy::BlueGreen => "blue-green".to_owned(),
        Strategy::Canary { weight } => format!("canary {weight}%"),
    });
    change.compare(Effect::Remember, "auto_promote", &old.auto_promote, auto_promote, |auto| match auto {
        Some(AutoPromote { after, success_per_10_000 }) => {
            format!("at {}% after {after:?}", f64::from(*success_per_10_000) / 100.0)
        }
        None => "none".to_owned(),
    });

    change.compare(Effect::Remember, "min_healthy", &old.min_healthy, min_healthy, |period| {
        period.map_or_else(|| "default".to_owned(), |period| format!("{period:?}"))
    });
    change.compare(Effect::Remember, "port_wait", &old.port_wait, port_wait, |limit| {
        limit.map_or_else(|| "none".to_owned(), |limit| format!("{limit:?}"))
    });
    change.compare(Effect::Remember, "start_interval", &old.start_interval, start_interval, |interval| {
        interval.map_or_else(|| "default".to_owned(), |interval| format!("{interval:?}"))
    });
    change.compare(Effect::Remember, "max_unavailable", &old.max_unavailable, max_unavailable, u32::to_string);
    change.compare(Effect::Remember, "max_surge", &old.max_surge, max_surge, u32::to_string);

    for (name, old, new) in [
        ("ready_timeout", old.ready_timeout, *ready_timeout),
        ("drain_timeout", old.drain_timeout, *drain_timeout),
        ("websocket_drain", old.websocket_drain, *websocket_drain),
        ("hold", old.hold, *hold),
        ("stop_grace", old.stop_grace, *stop_grace),
    ] {
        change.compare(Effect::Remember, name, &old, &new, duration_text);
    }
}

fn compare_volumes(change: &mut Change, old: &[Volume], new: &[Volume]) {
    let mut old = volumes_by_description(old);
    let mut new = volumes_by_description(new);

    // A volume that gets another path keeps its data, so it is not reported as removed.
    for (description, volume) in old.clone() {
        let VolumeSource::Named(name) = &volume.source else { continue };
        let moved = new.iter().find(|(other_description, other)| {
            !old.contains_key(*other_description) && **other == Volume { path: other.path.clone(), ..volume.clone() }
        });
        if let Some((moved, Volume { path, .. })) = moved.filter(|_| !new.contains_key(&description)) {
            change.note(Effect::Replace, format!("volume {name} path {} -> {path}", volume.path));
            old.remove(&description);
            new.remove(&moved.clone());
        }
    }
    change.compare_maps(Effect::Replace, "volume", &old, &new);
}

/// The volumes by a description such as `data at /var/lib/app`. Their `backup` key is cleared, because it replaces no
/// replica and is compared separately.
fn volumes_by_description(volumes: &[Volume]) -> SortedMap<String, Volume> {
    // The first map removes duplicates: if two volumes have the same path, only the last one is compared.
    let by_path: SortedMap<String, Volume> =
        volumes.iter().map(|volume| (volume.path.clone(), Volume { backup: None, ..volume.clone() })).collect();
    by_path.into_values().map(|volume| (volume_text(&volume), volume)).collect()
}

/// Instance limits apply only to modules, so they are ignored for a container.
fn compare_module_limits(change: &mut Change, old: &Service, new: &ModuleLimits) {
    if !old.is_module() {
        return;
    }

    let ModuleLimits { memory, timeout, concurrency, outbound, host, reuse_instances } = new;
    change.compare(Effect::Replace, "instance memory", &old.limits.memory, memory, ToString::to_string);
    change.compare(Effect::Replace, "request timeout", &old.limits.timeout, timeout, duration_text);
    change.compare(Effect::Replace, "concurrent requests", &old.limits.concurrency, concurrency, u32::to_string);
    change.compare_sets(Effect::Replace, "outbound host", &old.limits.outbound, outbound);
    change.compare(Effect::Replace, "reuse_instances", &old.limits.reuse_instances, reuse_instances, bool::to_string);
    change.compare(Effect::Replace, "max_resources", &old.limits.host.resources, &host.resources, u32::to_string);

    // `sizes` lists the same keys in the same order for both.
    for ((key, old_size), (_, new_size)) in old.limits.host.sizes().into_iter().zip(host.sizes()) {
        change.compare(Effect::Replace, key, &old_size, &new_size, ToString::to_string);
    }
}

/// Credentials apply to the next pull. Running replicas are unaffected.
fn compare_registry(change: &mut Change, old: Option<&Registry>, new: Option<&Registry>) {
    match (old, new) {
        (None, None) => {}
        (None, Some(Registry { username: _, password: _ })) => change.note(Effect::Remember, "registry login added"),
        (Some(_), None) => change.note(Effect::Remember, "registry login removed"),
        (Some(old), Some(new)) if old != new => change.note(Effect::Remember, "registry login changed"),
        (Some(_), Some(_)) => {}
    }
}

/// Compares the default `Host` header of HTTP probes, if both specifications use it. Otherwise it has no effect, or
/// [`compare_probe`] reports the probe that changed.
fn compare_probe_host(change: &mut Change, old: &Service, new: &Service) {
    if sends_default_probe_host(old) && sends_default_probe_host(new) {
        let [old_host, new_host] = [old, new].map(|service| service.probe_host().map(str::to_owned));
        change.compare(Effect::Reprobe, "probe host", &old_host, &new_host, |host| {
            host.clone().unwrap_or_else(|| "replica address".to_owned())
        });
    }
}

fn sends_default_probe_host(service: &Service) -> bool {
    let probes = [&service.liveness, &service.readiness];
    probes.into_iter().flatten().any(|probe| matches!(probe.check, Check::Http(_)) && probe.http.host.is_none())
}

fn compare_probe(change: &mut Change, name: &str, old: Option<&Probe>, new: Option<&Probe>) {
    let (old, new) = match (old, new) {
        (None, None) => return,
        (None, Some(new)) => {
            return change.note(Effect::Reprobe, format!("{name} added: {}", check_text(&new.check)));
        }
        (Some(_), None) => return change.note(Effect::Reprobe, format!("{name} removed")),
        (Some(old), Some(new)) => (old, new),
    };

    let Probe { check, interval, timeout, failure_threshold, success_threshold, initial_delay, http } = new;
    // The protocol is compared at the service level.
    let HttpRequest { host, headers, scheme, protocol: _ } = http;
    change.compare(Effect::Reprobe, name, &old.check, check, check_text);
    change.compare(Effect::Reprobe, &format!("{name} host"), &old.http.host, host, or_none);
    change.compare_maps(Effect::Reprobe, &format!("{name} header"), &old.http.headers, headers);
    change.compare(Effect::Reprobe, &format!("{name} scheme"), &old.http.scheme, scheme, |scheme| match scheme {
        Scheme::Http => "http".to_owned(),
        Scheme::Https => "https".to_owned(),
    });

    for (key, old, new) in [
        ("interval", old.interval, *interval),
        ("timeout", old.timeout, *timeout),
        ("initial_delay", old.initial_delay, *initial_delay),
    ] {
        change.compare(Effect::Reprobe, &format!("{name} {key}"), &old, &new, duration_text);
    }

    for (key, old, new) in [
        ("failure_threshold", old.failure_threshold, *failure_threshold),
        ("success_threshold", old.success_threshold, *success_threshold),
    ] {
        change.compare(Effect::Reprobe, &format!("{name} {key}"), &old, &new, u32::to_string);
    }
}

fn check_text(check: &Check) -> String {
    match check {
        Check::Http(path) => format!("GET {path}"),
        Check::Tcp => "tcp".to_owned(),
        Check::Exec(command) => format!("exec {}", command.join(" ")),
        Check::Grpc => "grpc".to_owned(),
        Check::ImageHealthcheck => "image HEALTHCHECK".to_owned(),
    }
}

fn volume_text(volume: &Volume) -> String {
    let Volume { source, path, subpath: _, backup: _, read_only: _, shared: _ } = volume;
    match source {
        VolumeSource::Named(name) => format!("{name} at {path}"),
        VolumeSource::Host(host) => format!("host path {host} at {path}"),
        VolumeSource::Nfs(export) => format!("NFS export {export} at {path}"),
    }
}

fn scale_text(service: &Service) -> String {
    match &service.autoscale {
        Some(autoscale) => autoscale.to_string(),
        None => count(service.replicas, "replica"),
    }
}

fn duration_text(duration: &Duration) -> String {
    format!("{duration:?}")
}

/// Formats an optional timeout, as `the default` if it is absent.
pub fn or_default(duration: &Option<Duration>) -> String {
    duration.map_or_else(|| "the default".to_owned(), |duration| format!("{duration:?}"))
}

/// Formats an optional value, as `none` if it is absent.
pub fn or_none<T: Display>(value: &Option<T>) -> String {
    value.as_ref().map_or_else(|| "none".to_owned(), T::to_string)
}

fn cron_expressions(schedules: &[Schedule]) -> SortedSet<String> {
    schedules.iter().map(|schedule| schedule.cron.clone()).collect()
}

/// A map whose keys are the elements in their text form, which determines the order of the descriptions.
fn set_as_map<T: Display>(set: &SortedSet<T>) -> SortedMap<String, ()> {
    set.iter().map(|element| (element.to_string(), ())).collect()
}
