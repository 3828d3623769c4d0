//! Describes the differences between two versions of the cluster settings.
//!
//! The differences are collected in a [`Change`], as those of a service are. Its `compare` methods add a line if two
//! values differ, and `note` adds a line unconditionally. Each line needs an [`Effect`] on a service's replicas.
//! Settings do not belong to a service, so it is always [`Effect::Remember`], which means no immediate effect.

mod backup;
mod proxy;
mod public_dns;

use orca_model::certificate::acme::is_staging;
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::git::gitops::GitOps;
use orca_model::id::Label;
use orca_model::image::registry::ClusterRegistry;
use orca_model::network::overlay::{CONTAINER_CIDR, TunnelKind};
use orca_model::spec::ai::Ai;
use orca_model::spec::change::{Change, Effect, or_none};
use orca_model::spec::grant::Grant;
use orca_model::spec::{Notify, Observability, Settings};

/// Human-readable differences between two versions of the cluster settings.
pub fn describe(old: &Settings, new: &Settings) -> Vec<String> {
    // The pattern lists every field, so that a new setting does not compile until it is considered here. The ignored
    // ones are compared below with their defaults applied.
    let Settings {
        name,
        domain,
        apps_domain,
        log_level,
        acme_email,
        acme_directory,
        acme,
        public_dns,
        allow_host,
        allow_outbound,
        grants,
        service_cidr: _,
        xdp,
        container_cidr: _,
        tunnel,
        tunnel_port: _,
        connections_per_second,
        proxy,
        floating_address,
        gitops,
        ai,
        update,
        backup,
        registries,
        observability,
        notify,
    } = new;

    let mut change = Change::default();

    change.compare(Effect::Remember, "name", &old.name, name, or_none);
    change.compare(Effect::Remember, "domain of the HTTP API", &old.domain, domain, or_none);
    change.compare(Effect::Remember, "apps_domain", &old.apps_domain, apps_domain, or_none);
    change.compare(Effect::Remember, "log level", &old.log_level, log_level, or_none);

    // Certificates. An `acme_email` enables their issuance.
    change.compare(Effect::Remember, "acme_email", &old.acme_email, acme_email, or_none);
    match (&old.acme_email, acme_email) {
        (None, Some(_)) => change.note(Effect::Remember, "certificate issuance is enabled"),
        (Some(_), None) => change.note(Effect::Remember, "certificate issuance and renewal are disabled"),
        (None, None) | (Some(_), Some(_)) => {}
    }

    change.compare(Effect::Remember, "acme_directory", &old.acme_directory, acme_directory, |url| {
        url.clone().unwrap_or_else(|| "Let's Encrypt".to_owned())
    });
    let keeps_issuing = old.acme_email.is_some() && acme_email.is_some();
    if keeps_issuing && old.acme_directory() != new.acme_directory() {
        // Browsers do not trust the certificates of a staging directory, so they do not replace the existing ones.
        let note = if is_staging(new.acme_directory()) {
            "trusted certificates are kept until they expire, and are not renewed"
        } else {
            "all certificates will be reissued"
        };
        change.note(Effect::Remember, note);
    }

    let [old_acme, new_acme] = [&old.acme, acme].map(|acme| acme.as_ref().map(ToString::to_string));
    change.compare(Effect::Remember, "[acme]", &old_acme, &new_acme, or_none);
    // The `Display` text of `[acme]` omits some of its keys, so a change to only those needs its own line.
    if old_acme == new_acme && old.acme != *acme {
        change.note(Effect::Remember, "[acme] credentials or DNS provider options");
    }
    public_dns::compare(&mut change, old.public_dns.as_deref(), public_dns.as_deref());

    change.compare_sets(Effect::Remember, "allow_host", &old.allow_host, allow_host);
    change.compare_sets(Effect::Remember, "allow_outbound", &old.allow_outbound, allow_outbound);
    compare_grants(&mut change, &old.grants, grants);
    proxy::compare(&mut change, old.proxy.as_deref(), proxy.as_deref());
    change.compare(Effect::Remember, "floating address", &old.floating_address, floating_address, or_none);
    if old.gitops != *gitops {
        compare_gitops(&mut change, &old.gitops.clone().unwrap_or_default(), &gitops.clone().unwrap_or_default());
    }

    change.compare(Effect::Remember, "[ai]", &old.ai, ai, |ai| {
        ai.as_ref().map_or_else(|| "none".to_owned(), describe_model)
    });

    change.compare(Effect::Remember, "release index", &old.update, update, |update| {
        or_none(&update.as_ref().map(|update| &update.index))
    });
    backup::compare(&mut change, old.backup.as_ref(), backup.as_ref());
    compare_registries(&mut change, &old.registries, registries);

    // Logs, events and notifications.
    let unset = Observability::default();
    let [before, after] = [&old.observability, observability].map(|table| table.as_deref().unwrap_or(&unset));
    change.compare(Effect::Remember, "otlp_endpoint", &before.otlp_endpoint, &after.otlp_endpoint, or_none);
    change.compare(Effect::Remember, "loki_endpoint", &before.loki_endpoint, &after.loki_endpoint, or_none);
    change.compare_maps(Effect::Remember, "collector header", &before.headers, &after.headers);
    compare_receivers(&mut change, &old.notify, notify);

    // The network.
    change.compare(Effect::Remember, "xdp", &old.xdp, xdp, |mode| mode.name().to_owned());
    change.compare(Effect::Remember, "tunnel", &old.tunnel, tunnel, |kind| kind.name().to_owned());
    if old.tunnel != *tunnel && *tunnel == TunnelKind::Vxlan {
        change.note(Effect::Remember, "container traffic between nodes is no longer encrypted");
    }

    change.compare(Effect::Remember, "tunnel_port", &old.tunnel_port(), &new.tunnel_port(), u16::to_string);
    let old_limit = &old.connections_per_second;
    change.compare(Effect::Remember, "connections_per_second", old_limit, connections_per_second, |limit| {
        limit.map_or_else(|| "none".to_owned(), |limit| limit.to_string())
    });

    let old_range = old.container_cidr.unwrap_or(CONTAINER_CIDR);
    let new_range = new.container_cidr.unwrap_or(CONTAINER_CIDR);
    change.compare(Effect::Remember, "container_cidr", &old_range, &new_range, ToString::to_string);
    if !new_range.contains(&old_range) {
        change.note(Effect::Remember, "replicas outside the new range use the mesh until they are replaced");
    }

    let old_cidr = old.service_cidr();
    let new_cidr = new.service_cidr();
    if old_cidr != new_cidr {
        change.compare(Effect::Remember, "service_cidr", &old_cidr, &new_cidr, ToString::to_string);
        change.note(Effect::Remember, "running containers need `orca restart` to resolve services on other nodes");
    }

    change.describe()
}

fn compare_grants(change: &mut Change, old: &SortedMap<Label, Grant>, new: &SortedMap<Label, Grant>) {
    let none = Grant::default();
    for project in old.keys().chain(new.keys()).collect::<SortedSet<_>>() {
        let before = old.get(project).unwrap_or(&none);
        let Grant { domains, ports } = new.get(project).unwrap_or(&none);
        change.compare_sets(Effect::Remember, &format!("[project.{project}] domain"), &before.domains, domains);
        change.compare_sets(Effect::Remember, &format!("[project.{project}] port"), &before.ports, ports);
    }
}

/// The AI model, and the settings of `[ai]` that are not defaults. The values of headers are omitted.
fn describe_model(ai: &Ai) -> String {
    let mut parts = vec![format!("{} at {}", ai.model, ai.endpoint)];
    parts.extend(ai.timeout.map(|timeout| format!("timeout {} s", timeout.as_secs_f64())));
    parts.extend(ai.context_tokens.map(|tokens| format!("{tokens} tokens")));
    parts.extend(ai.headers.keys().map(|name| format!("header {name}")));
    parts.join(", ")
}

fn compare_gitops(change: &mut Change, old: &GitOps, new: &GitOps) {
    change.compare(Effect::Remember, "gitops.repo", &or_none(&old.repo), &or_none(&new.repo), String::clone);
    change.compare(Effect::Remember, "gitops.prune", &old.prune, &new.prune, ToString::to_string);
    change.compare_sets(Effect::Remember, "gitops.allow_hosts", &old.allow_hosts, &new.allow_hosts);

    if old.branch != new.branch
        || old.path != new.path
        || old.interval_secs != new.interval_secs
        || old.credential != new.credential
    {
        change.note(Effect::Remember, "[gitops] source or polling interval");
    }
}

fn compare_registries(change: &mut Change, old: &[ClusterRegistry], new: &[ClusterRegistry]) {
    let [old, new] = [old, new].map(|registries| {
        let entries = registries.iter();
        entries
            .map(|entry| (format!("{} for {}", entry.host, entry.projects), &entry.login))
            .collect::<SortedMap<_, _>>()
    });
    change.compare_maps(Effect::Remember, "registry", &old, &new);
}

/// Compares the receivers of notifications.
fn compare_receivers(change: &mut Change, old: &[Notify], new: &[Notify]) {
    let old = receivers_by_key(old);
    let new = receivers_by_key(new);

    for key in old.keys().chain(new.keys()).collect::<SortedSet<_>>() {
        let (verb, notify) = match (old.get(key), new.get(key)) {
            (None, Some(added)) => ("added", added),
            (Some(removed), None) => ("removed", removed),
            (Some(before), Some(after)) if before != after => ("changed", after),
            (Some(_), Some(_)) | (None, None) => continue,
        };
        change.note(Effect::Remember, format!("notify {} {verb}", notify.to));
    }
}

fn receivers_by_key(receivers: &[Notify]) -> SortedMap<String, &Notify> {
    receivers.iter().map(|notify| (notify.to.key(), notify)).collect()
}
