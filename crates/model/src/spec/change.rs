//! Compares two specifications of a service and classifies the effect of each difference. Templates are compared
//! unexpanded, so rotating a secret is not a change. Specifications are destructured without `..`, so a new field does
//! not compile until its effect is defined here.

mod backup;
mod container;
mod edge;
mod proxy;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::gitops::GitOps;
use super::{
    AutoPromote, BuildSpec, Check, Deploy, HostAccess, HttpRequest, Job, Label, Module, ModuleLimits, Notify,
    Observability, Placement, Probe, Registry, Release, Scheme, SecretsAs, Service, Settings, Source, Strategy, Update,
    Volume, VolumeSource,
};
use crate::autoscale::Autoscale;
use crate::human::count;
use crate::network::overlay::{CONTAINER_CIDR, TunnelKind};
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
    pub what: String,
}

/// Human-readable differences between two versions of the cluster settings.
pub fn settings(old: &Settings, new: &Settings) -> Vec<String> {
    let Settings {
        name,
        domain,
        log_level,
        acme_email,
        acme_directory,
        acme,
        allow_host,
        allow_outbound,
        service_cidr: _,
        xdp,
        container_cidr: _,
        tunnel,
        tunnel_port: _,
        connections_per_second,
        proxy,
        gitops,
        ai,
        update,
        backup,
        observability,
        notify,
    } = new;
    let mut change = Change::default();
    let or_none = |text: Option<&str>| text.unwrap_or("none").to_owned();
    let of_label = |name: &Option<Label>| or_none(name.as_ref().map(Label::as_str));
    change.compare(Effect::Remember, "name", &old.name, name, of_label);
    change
        .compare(Effect::Remember, "domain of the HTTP API", &old.domain, domain, |domain| or_none(domain.as_deref()));
    change.compare(Effect::Remember, "log level", &old.log_level, log_level, |level| or_none(level.as_deref()));
    change.compare(Effect::Remember, "acme_email", &old.acme_email, acme_email, |email| or_none(email.as_deref()));
    match (&old.acme_email, acme_email) {
        (None, Some(_)) => change.note(Effect::Remember, "certificate issuance is enabled"),
        (Some(_), None) => change.note(Effect::Remember, "certificate issuance and renewal are disabled"),
        (None, None) | (Some(_), Some(_)) => {}
    }
    change.compare(Effect::Remember, "acme_directory", &old.acme_directory, acme_directory, |url| {
        url.clone().unwrap_or_else(|| "Let's Encrypt".to_owned())
    });
    if old.acme_directory() != new.acme_directory() && old.acme_email.is_some() && acme_email.is_some() {
        let note = if super::acme::is_staging(new.acme_directory()) {
            "trusted certificates are kept until they expire, and are not renewed"
        } else {
            "all certificates will be reissued"
        };
        change.note(Effect::Remember, note);
    }
    let [old_acme, new_acme] = [&old.acme, acme].map(|acme| acme.as_ref().map(ToString::to_string));
    change.compare(Effect::Remember, "[acme]", &old_acme, &new_acme, |text| or_none(text.as_deref()));
    if old_acme == new_acme && old.acme != *acme {
        change.note(Effect::Remember, "[acme] credentials or DNS provider options");
    }
    change.compare_sets(Effect::Remember, "allow_host", &old.allow_host, allow_host);
    change.compare_sets(Effect::Remember, "allow_outbound", &old.allow_outbound, allow_outbound);
    proxy::change(&mut change, old.proxy.as_deref(), proxy.as_deref());
    if old.gitops != *gitops {
        let of = |gitops: &Option<GitOps>| gitops.clone().unwrap_or_default();
        let (old, new) = (of(&old.gitops), of(gitops));
        let of_repo = |gitops: &GitOps| gitops.repo.as_ref().map_or_else(|| "none".to_owned(), ToString::to_string);
        change.compare(Effect::Remember, "gitops.repo", &of_repo(&old), &of_repo(&new), String::clone);
        change.compare(Effect::Remember, "gitops.prune", &old.prune, &new.prune, ToString::to_string);
        change.compare_sets(Effect::Remember, "gitops.allow_hosts", &old.allow_hosts, &new.allow_hosts);
        let rest = |gitops: &GitOps| {
            (gitops.branch.clone(), gitops.path.clone(), gitops.interval_secs, gitops.credential.clone())
        };
        if rest(&old) != rest(&new) {
            change.note(Effect::Remember, "[gitops] source or polling interval");
        }
    }
    change.compare(Effect::Remember, "[ai]", &old.ai, ai, |ai| {
        ai.as_ref().map_or_else(|| "none".to_owned(), |ai| format!("{} at {}", ai.model, ai.endpoint))
    });
    let index = |update: &Option<Update>| or_none(update.as_ref().map(|update| update.index.as_str()));
    change.compare(Effect::Remember, "release index", &old.update, update, index);
    backup::change(&mut change, old.backup.as_ref(), backup.as_ref());
    let none = Observability::default();
    let [before, after] = [&old.observability, observability].map(|one| one.as_deref().unwrap_or(&none));
    change.compare(Effect::Remember, "otlp_endpoint", &before.otlp_endpoint, &after.otlp_endpoint, |to| {
        or_none(to.as_deref())
    });
    change.compare(Effect::Remember, "loki_endpoint", &before.loki_endpoint, &after.loki_endpoint, |to| {
        or_none(to.as_deref())
    });
    change.compare_maps(Effect::Remember, "collector header", &before.headers, &after.headers);
    let receivers = |all: &[Notify]| all.iter().map(|one| (one.to.key(), one.clone())).collect::<BTreeMap<_, _>>();
    let (before, after) = (receivers(&old.notify), receivers(notify));
    for key in before.keys().chain(after.keys()).collect::<BTreeSet<_>>() {
        let (verb, notify) = match (before.get(key), after.get(key)) {
            (None, Some(one)) => ("added", one),
            (Some(one), None) => ("removed", one),
            (Some(old), Some(one)) if old != one => ("changed", one),
            (Some(_), Some(_)) | (None, None) => continue,
        };
        change.note(Effect::Remember, format!("notify {} {verb}", notify.to));
    }
    change.compare(Effect::Remember, "xdp", &old.xdp, xdp, |mode| mode.name().to_owned());
    change.compare(Effect::Remember, "tunnel", &old.tunnel, tunnel, |kind| kind.name().to_owned());
    if old.tunnel != *tunnel && *tunnel == TunnelKind::Vxlan {
        change.note(Effect::Remember, "container traffic between nodes is no longer encrypted");
    }
    change.compare(Effect::Remember, "tunnel_port", &old.tunnel_port(), &new.tunnel_port(), u16::to_string);
    let limit = &old.connections_per_second;
    change.compare(Effect::Remember, "connections_per_second", limit, connections_per_second, |limit| {
        limit.map_or_else(|| "none".to_owned(), |limit| limit.to_string())
    });
    let [before, after] = [old, new].map(|settings| settings.container_cidr.unwrap_or(CONTAINER_CIDR));
    change.compare(Effect::Remember, "container_cidr", &before, &after, ToString::to_string);
    if !after.contains(&before) {
        change.note(Effect::Remember, "replicas outside the new range use the mesh until they are replaced");
    }
    let (old, new) = (old.service_cidr(), new.service_cidr());
    if old != new {
        change.compare(Effect::Remember, "service_cidr", &old, &new, ToString::to_string);
        change.note(Effect::Remember, "running containers need `orca restart` to resolve services on other nodes");
    }
    change.describe()
}

/// All differences between two specifications of one service.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Change {
    pub differences: Vec<Difference>,
}

impl Change {
    pub fn is_nothing(&self) -> bool {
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
        self.differences.iter().map(|difference| difference.what.clone()).collect()
    }

    pub fn note(&mut self, effect: Effect, what: impl Into<String>) {
        self.differences.push(Difference { effect, what: what.into() });
    }

    /// Notes `name old -> new` if they differ.
    fn compare<T: PartialEq>(&mut self, effect: Effect, name: &str, old: &T, new: &T, show: impl Fn(&T) -> String) {
        if old != new {
            self.note(effect, format!("{name} {} -> {}", show(old), show(new)));
        }
    }

    /// Records each key that was added, removed or changed.
    fn compare_maps<K: Ord + Display, V: PartialEq>(
        &mut self,
        effect: Effect,
        name: &str,
        old: &BTreeMap<K, V>,
        new: &BTreeMap<K, V>,
    ) {
        for key in old.keys().chain(new.keys()).collect::<BTreeSet<_>>() {
            let verb = match (old.get(key), new.get(key)) {
                (None, Some(_)) => "added",
                (Some(_), None) => "removed",
                (old, new) if old != new => "changed",
                _ => continue,
            };
            self.note(effect, format!("{name} {key} {verb}"));
        }
    }

    fn compare_sets<T: Ord + Display>(&mut self, effect: Effect, name: &str, old: &BTreeSet<T>, new: &BTreeSet<T>) {
        let of = |set: &BTreeSet<T>| set.iter().map(|element| (element.to_string(), ())).collect();
        let (old, new): (BTreeMap<String, ()>, BTreeMap<String, ()>) = (of(old), of(new));
        self.compare_maps(effect, name, &old, &new);
    }
}

/// The change from `old` to `new`, which must be the same service.
pub fn change(old: &Service, new: &Service) -> Change {
    debug_assert_eq!(old.name, new.name, "two services are not two versions of one");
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
    } = new;
    let mut change = Change::default();
    source_change(&mut change, &old.source, source);
    change.compare(Effect::Replace, "command", &old.command, command, |command| match command.as_slice() {
        [] => "image default".to_owned(),
        words => words.join(" "),
    });
    let [old_port, new_port] = [old, new].map(|service| service.listens_on().map(|(port, _)| port));
    change.compare(Effect::Replace, "port", &old_port, &new_port, or_none);
    if autoscale.is_none() && old.autoscale.is_none() {
        change.compare(Effect::Rescale, "replicas", &old.replicas, replicas, u32::to_string);
    } else {
        autoscale_change(&mut change, old, new);
    }
    change.compare_sets(Effect::Reroute, "route", &old.routes, routes);
    if !(old.is_module() || new.is_module()) {
        // Writing the default down has an effect only on gRPC calls.
        if old.response_timeout() == new.response_timeout()
            && old.response_timeout != new.response_timeout
            && old.follows_deadlines() != new.follows_deadlines()
        {
            let limit = if new.follows_deadlines() { "their deadline" } else { "response_timeout" };
            change.note(Effect::Reroute, format!("gRPC calls are limited by {limit}"));
        }
        let [old, new] = [old, new].map(Service::response_timeout);
        change.compare(Effect::Reroute, "response_timeout", &old, &new, |span| format!("{span:?}"));
    }
    let [old_head_max, new_head_max] = [old, new].map(Service::response_head_max);
    change.compare(Effect::Reroute, "response_head_max", &old_head_max, &new_head_max, Memory::to_string);
    edge::change(&mut change, &old.edge, new_edge);
    change.compare(Effect::Reroute, "internal", &old.internal, internal, bool::to_string);
    change.compare_sets(Effect::Reroute, "alias", &old.aliases, aliases);
    change.compare_sets(Effect::Reroute, "alias", &old.dotted_aliases, dotted_aliases);
    change.compare_maps(Effect::Reroute, "exposed port", &old.expose, expose);
    change.compare_maps(Effect::Replace, "env", &old.env, env);
    change.compare(Effect::Replace, "secrets as", &old.secrets_as, secrets_as, |way| match way {
        SecretsAs::Env => "env".to_owned(),
        SecretsAs::Files => "files".to_owned(),
    });
    let Resources { memory, cpu, gpu } = resources;
    // A module's memory is one of its limits, and the reservation does not affect running instances.
    let effect = if new.is_module() { Effect::Remember } else { Effect::Replace };
    change.compare(effect, "memory", &old.resources.memory, memory, or_none);
    change.compare(Effect::Replace, "cpu", &old.resources.cpu, cpu, or_none);
    change.compare(Effect::Replace, "gpu", &old.resources.gpu, gpu, or_none);
    host_change(&mut change, old, new);
    probe_change(&mut change, "liveness", old.liveness.as_ref(), liveness.as_ref());
    probe_change(&mut change, "readiness", old.readiness.as_ref(), readiness.as_ref());
    change.compare_sets(Effect::Remember, "depends_on", &old.depends_on, depends_on);
    deploy_change(&mut change, &old.deploy, deploy);
    let Placement { node, labels, spread, strategy } = placement;
    change.compare(Effect::Replace, "node", &old.placement.node, node, or_none);
    change.compare_maps(Effect::Replace, "node label", &old.placement.labels, labels);
    change.compare(Effect::Replace, "spread", &old.placement.spread, spread, or_none);
    change
        .compare(Effect::Remember, "placement strategy", &old.placement.strategy, strategy, |it| it.name().to_owned());
    volumes_change(&mut change, &old.volumes, volumes);
    let crons = |schedules: &[super::Schedule]| schedules.iter().map(|schedule| schedule.cron.clone()).collect();
    let (old_crons, new_crons): (BTreeSet<String>, BTreeSet<String>) = (crons(&old.schedules), crons(schedules));
    change.compare_sets(Effect::Reschedule, "schedule", &old_crons, &new_crons);
    limits_change(&mut change, old, limits);
    registry_change(&mut change, old.registry.as_ref(), registry.as_ref());
    let HostAccess { privileged, network } = host;
    change.compare(Effect::Replace, "privileged", &old.host.privileged, privileged, bool::to_string);
    change.compare(Effect::Replace, "host network", &old.host.network, network, bool::to_string);
    change.compare(Effect::Replace, "init", &old.init, init, |init| match init {
        Some(init) => init.to_string(),
        None => "automatic".to_owned(),
    });
    container::change(&mut change, &old.container, new_container);
    release_change(&mut change, old.release.as_ref(), release.as_ref());
    job_change(&mut change, old.job.as_ref(), job.as_ref());
    change.compare_maps(Effect::Remember, "dependency condition for", &old.conditions, conditions);
    backup::service(&mut change, old, volumes, backup.as_ref());
    build_change(&mut change, old.build.as_deref(), build.as_deref());
    change
}

/// The change of the count of a service that has `autoscale` in at least one specification.
fn autoscale_change(change: &mut Change, old: &Service, new: &Service) {
    let scale = |service: &Service| match &service.autoscale {
        Some(autoscale) => autoscale.to_string(),
        None => count(service.replicas, "replica"),
    };
    change.compare(Effect::Rescale, "autoscale", &scale(old), &scale(new), String::clone);
    if let (Some(old), Some(new)) = (old.autoscale.as_deref(), new.autoscale.as_deref()) {
        // The bounds and targets are part of the text above.
        let Autoscale { min: _, max: _, cpu: _, requests_per_second: _, scale_up_after, scale_down_after } = new;
        let span = |span: &Duration| format!("{span:?}");
        change.compare(Effect::Remember, "scale_up_after", &old.scale_up_after, scale_up_after, span);
        change.compare(Effect::Remember, "scale_down_after", &old.scale_down_after, scale_down_after, span);
    }
}

/// A change that affects the result of the build also changes the image name, which replaces the replicas.
fn build_change(change: &mut Change, old: Option<&BuildSpec>, new: Option<&BuildSpec>) {
    match (old, new) {
        (None, None) => {}
        (None, Some(_)) => change.note(Effect::Remember, "build added"),
        (Some(_), None) => change.note(Effect::Remember, "build removed"),
        (Some(old), Some(BuildSpec { path, repo, dockerfile, target, args, secrets, timeout })) => {
            change.compare(Effect::Remember, "build path", &old.path, path, String::clone);
            if old.repo != *repo {
                change.note(Effect::Remember, "build repository changed");
            }
            change.compare(Effect::Remember, "dockerfile", &old.dockerfile, dockerfile, or_none);
            change.compare(Effect::Remember, "build target", &old.target, target, or_none);
            change.compare_maps(Effect::Remember, "build argument", &old.args, args);
            change.compare_maps(Effect::Remember, "build secret", &old.secrets, secrets);
            change.compare(Effect::Remember, "build timeout", &old.timeout, timeout, |span| format!("{span:?}"));
        }
    }
}

/// A changed release command must run, and it runs only before new replicas start.
fn release_change(change: &mut Change, old: Option<&Release>, new: Option<&Release>) {
    let command = |release: Option<&Release>| release.map(|release| release.command.join(" "));
    let effect = if new.is_some() { Effect::Replace } else { Effect::Remember };
    change.compare(effect, "release command", &command(old), &command(new), or_none);
    if let (Some(Release { command: _, timeout: old }), Some(Release { command: _, timeout: new })) = (old, new) {
        change.compare(Effect::Remember, "release command timeout", old, new, |span| format!("{span:?}"));
    }
}

fn job_change(change: &mut Change, old: Option<&Job>, new: Option<&Job>) {
    match (old, new) {
        (None, None) => {}
        (None, Some(_)) => change.note(Effect::Replace, "service -> job"),
        (Some(_), None) => change.note(Effect::Replace, "job -> service"),
        (Some(old), Some(Job { retries, timeout, run_on_deploy })) => {
            change.compare(Effect::Remember, "run_on_deploy", &old.run_on_deploy, run_on_deploy, bool::to_string);
            change.compare(Effect::Remember, "retries", &old.retries, retries, u32::to_string);
            change.compare(Effect::Remember, "timeout", &old.timeout, timeout, |span| format!("{span:?}"));
        }
    }
}

fn source_change(change: &mut Change, old: &Source, new: &Source) {
    match (old, new) {
        (Source::Image(old), Source::Image(new)) => {
            change.compare(Effect::Replace, "image", old, new, String::clone);
        }
        (Source::Module(old), Source::Module(new)) => {
            let Module { path, digest } = new;
            if old.digest != *digest {
                change.note(Effect::Replace, format!("module {path} content changed"));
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
fn deploy_change(change: &mut Change, old: &Deploy, new: &Deploy) {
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
    change.compare(Effect::Remember, "max_unavailable", &old.max_unavailable, max_unavailable, u32::to_string);
    change.compare(Effect::Remember, "max_surge", &old.max_surge, max_surge, u32::to_string);
    for (name, old, new) in [
        ("ready_timeout", old.ready_timeout, *ready_timeout),
        ("drain_timeout", old.drain_timeout, *drain_timeout),
        ("websocket_drain", old.websocket_drain, *websocket_drain),
        ("hold", old.hold, *hold),
        ("stop_grace", old.stop_grace, *stop_grace),
    ] {
        change.compare(Effect::Remember, name, &old, &new, |span| format!("{span:?}"));
    }
}

fn volumes_change(change: &mut Change, old: &[Volume], new: &[Volume]) {
    let by_path = |volumes: &[Volume]| -> BTreeMap<String, Volume> {
        volumes.iter().map(|volume| (volume.path.clone(), Volume { backup: None, ..volume.clone() })).collect()
    };
    let named = |volumes: BTreeMap<String, Volume>| -> BTreeMap<String, Volume> {
        let name = |volume: &Volume| {
            let Volume { source, path, subpath: _, backup: _, read_only: _ } = volume;
            match source {
                VolumeSource::Named(name) => format!("{name} at {path}"),
                VolumeSource::Host(host) => format!("host path {host} at {path}"),
            }
        };
        volumes.into_values().map(|volume| (name(&volume), volume)).collect()
    };
    change.compare_maps(Effect::Replace, "volume", &named(by_path(old)), &named(by_path(new)));
}

/// A container has no instances to bound.
fn limits_change(change: &mut Change, old: &Service, new: &ModuleLimits) {
    if !old.is_module() {
        return;
    }
    let ModuleLimits { memory, timeout, concurrency, outbound, host } = new;
    change.compare(Effect::Replace, "instance memory", &old.limits.memory, memory, ToString::to_string);
    change.compare(Effect::Replace, "request timeout", &old.limits.timeout, timeout, |span| format!("{span:?}"));
    change.compare(Effect::Replace, "concurrent requests", &old.limits.concurrency, concurrency, u32::to_string);
    change.compare_sets(Effect::Replace, "outbound host", &old.limits.outbound, outbound);
    change.compare(Effect::Replace, "max_resources", &old.limits.host.resources, &host.resources, u32::to_string);
    for ((key, before), (_, after)) in old.limits.host.sizes().into_iter().zip(host.sizes()) {
        change.compare(Effect::Replace, key, &before, &after, ToString::to_string);
    }
}

/// Credentials apply to the next pull. Running replicas are unaffected.
fn registry_change(change: &mut Change, old: Option<&Registry>, new: Option<&Registry>) {
    match (old, new) {
        (None, None) => {}
        (None, Some(Registry { username: _, password: _ })) => change.note(Effect::Remember, "registry login added"),
        (Some(_), None) => change.note(Effect::Remember, "registry login removed"),
        (Some(old), Some(new)) if old != new => change.note(Effect::Remember, "registry login changed"),
        (Some(_), Some(_)) => {}
    }
}

fn or_none<T: Display>(value: &Option<T>) -> String {
    value.as_ref().map_or_else(|| "none".to_owned(), T::to_string)
}

/// Compares the default host that probes send.
fn host_change(change: &mut Change, old: &Service, new: &Service) {
    let is_named = |service: &Service| {
        let probes = [&service.liveness, &service.readiness];
        probes.into_iter().flatten().any(|probe| matches!(probe.check, Check::Http(_)) && probe.http.host.is_none())
    };
    if is_named(old) && is_named(new) {
        let host = |service: &Service| service.probe_host().map(str::to_owned);
        change.compare(Effect::Reprobe, "probe host", &host(old), &host(new), |host| {
            host.clone().unwrap_or_else(|| "replica address".to_owned())
        });
    }
}

fn probe_change(change: &mut Change, name: &str, old: Option<&Probe>, new: Option<&Probe>) {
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
    for (what, old, new) in [
        ("interval", old.interval, *interval),
        ("timeout", old.timeout, *timeout),
        ("initial_delay", old.initial_delay, *initial_delay),
    ] {
        change.compare(Effect::Reprobe, &format!("{name} {what}"), &old, &new, |span| format!("{span:?}"));
    }
    for (what, old, new) in [
        ("failure_threshold", old.failure_threshold, *failure_threshold),
        ("success_threshold", old.success_threshold, *success_threshold),
    ] {
        change.compare(Effect::Reprobe, &format!("{name} {what}"), &old, &new, u32::to_string);
    }
}

fn check_text(check: &Check) -> String {
    match check {
        Check::Http(path) => format!("GET {path}"),
        Check::Tcp => "tcp".to_owned(),
        Check::Exec(command) => format!("exec {}", command.join(" ")),
        Check::Grpc => "grpc".to_owned(),
        Check::OfImage => "image HEALTHCHECK".to_owned(),
    }
}
