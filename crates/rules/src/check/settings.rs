//! Validation of the cluster settings in `cluster.toml`.

mod acme;
mod floating_address;
mod grant;
mod public_dns;

use orca_model::git::gitops::GitOps;
use orca_model::network;
use orca_model::network::host_name::host_name;
use orca_model::paths::{PATH_LENGTH_MAX, check_file_path};
use orca_model::spec::ai::Ai;
use orca_model::spec::device::{is_device_path, is_namespaced};
use orca_model::spec::host::{DEVICE_PREFIX, NFS_PREFIX, SYSCTL_PREFIX, check_allowable, is_monitoring_mount};
use orca_model::spec::{Allowance, Host, Settings, Update};
use orca_model::volume::nfs::is_export_address;

use super::edge::RATE_MAX;
use super::registry::check_registries;
use super::syntax::{check_authority, is_email_address};
use super::{KeyPath, SHORT_LIST_MAX, SpecValidator, ValidationError, observability};

pub const LOG_LEVELS: [&str; 5] = ["error", "warn", "info", "debug", "trace"];

/// Validates the cluster settings.
pub fn settings(settings: &Settings) -> Vec<ValidationError> {
    // The pattern lists every field, so that a new setting does not compile until it is considered here.
    let Settings {
        name: _,
        domain,
        apps_domain,
        log_level: _,
        allow_host,
        allow_outbound,
        grants,
        acme_email,
        acme_directory,
        acme,
        public_dns,
        service_cidr,
        xdp: _,
        container_cidr,
        tunnel: _,
        tunnel_port,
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
    } = settings;

    let mut validator = SpecValidator::default();
    for (key, domain) in [("cluster.domain", domain), ("cluster.apps_domain", apps_domain)] {
        // Parsing normalizes a name, so only one that is already normalized and has no wildcard is equal to the result.
        if domain.as_ref().is_some_and(|domain| domain.parse() != Ok(Host::Exact(domain.clone()))) {
            validator.push(key, "this is not a lowercase host name".to_owned());
        }
    }

    if acme_email.as_ref().is_some_and(|email| !is_acme_contact(email)) {
        validator
            .add("cluster.acme_email", "this is not an e-mail address")
            .with_hint("for example \"ops@example.com\"");
    }

    if acme_directory.as_ref().is_some_and(|url| !is_acme_directory_url(url)) {
        validator.add("cluster.acme_directory", "this is not the https:// URL of an ACME directory").with_hint(
            "for example \"https://acme-staging-v02.api.letsencrypt.org/directory\", which issues \
                 test certificates; the default is Let's Encrypt",
        );
    }

    if let Some(acme) = acme {
        acme::check(acme, &mut validator);
    }
    if let Some(public_dns) = public_dns {
        public_dns::check(public_dns, settings, &mut validator);
    }
    if let Some(problem) = service_cidr.and_then(network::service_range_problem) {
        validator.add("network.service_cidr", problem).with_hint(network::CIDR_HINT);
    }

    if let Some(problem) = container_cidr.and_then(network::container_range_problem) {
        validator.add("network.container_cidr", problem).with_hint(network::CONTAINER_CIDR_HINT);
    } else if container_cidr.is_some() && settings.container_cidr().is_none() {
        // The key is set, so `Settings::container_cidr` returned `None` because the range overlaps `service_cidr`.
        validator
            .add("network.container_cidr", format!("this range overlaps `service_cidr` ({})", settings.service_cidr()))
            .with_hint("change one of the two ranges")
            .related_to(&["network.service_cidr"]);
    }

    if *tunnel_port == Some(0) {
        validator.push("network.tunnel_port", "0 is out of range: 1 to 65535".to_owned());
    }
    if let Some(limit) = connections_per_second.filter(|limit| !(1..=RATE_MAX).contains(limit)) {
        validator.push("network.connections_per_second", format!("{limit} is out of range: 1 to {RATE_MAX}"));
    }
    if let Some(proxy) = proxy {
        validator.check_proxy_settings(proxy);
    }
    if let Some(floating) = floating_address {
        floating_address::check(floating, settings, &mut validator);
    }
    if let Some(gitops) = gitops {
        check_gitops(gitops, &mut validator);
    }

    if let Some(ai) = ai {
        check_ai(ai, &mut validator);
    }

    if let Some(Update { index, key }) = update {
        if !Update::is_index(index) {
            validator.add("update.index", "this is not the URL of a release index").with_hint(Update::INDEX_HINT);
        }
        if key.as_ref().is_some_and(|key| !Update::is_key(key)) {
            validator.add("update.key", "this is not a minisign public key").with_hint(Update::KEY_HINT);
        }
    }

    if let Some(backup) = backup {
        validator.check_backup_settings(backup);
    }
    check_registries(&mut validator, registries);
    if let Some(observability) = observability {
        observability::check_collectors(&mut validator, observability);
    }

    observability::check_receivers(&mut validator, notify);

    grant::check(grants, domain.as_deref(), &mut validator);

    validator.check_networks(&KeyPath::of("policy.allow_outbound"), allow_outbound);
    validator.check_count("policy.allow_host", allow_host.len(), SHORT_LIST_MAX, "entries");
    for entry in allow_host.iter().take(SHORT_LIST_MAX) {
        let Some(problem) = allowance_problem(entry) else { continue };
        validator
            .add_at(KeyPath::of("policy.allow_host").key(entry.to_string()), problem)
            .with_hint("write a host path such as \"/srv/media\", \"cap:NET_ADMIN\", \"privileged\" or \"network\"");
    }

    validator.errors
}

/// Why an entry of `policy.allow_host` is invalid. Each entry lets services use one kind of access to their node.
fn allowance_problem(entry: &Allowance) -> Option<String> {
    match entry {
        Allowance::Privileged | Allowance::Network | Allowance::DockerSocket | Allowance::Monitoring => None,
        Allowance::Nfs(text) if text.strip_prefix(NFS_PREFIX).is_some_and(is_export_address) => None,
        Allowance::Nfs(text) => Some(format!("`{text}` is not an NFS export, such as `nfs:nas.example.com:/srv`")),
        Allowance::Device(text) if text.strip_prefix(DEVICE_PREFIX).is_some_and(is_device_path) => None,
        Allowance::Device(text) => Some(format!("`{text}` is not a path below /dev")),
        Allowance::Sysctl(text) if text.strip_prefix(SYSCTL_PREFIX).is_some_and(is_namespaced) => None,
        Allowance::Sysctl(text) => Some(format!("`{text}` is not a kernel parameter of a container")),
        Allowance::Capability(text) => match text.split_once(':') {
            Some((_, name)) if orca_model::spec::container::capabilities().any(|known| known == name) => None,
            _ => Some(format!("`{text}` is not a known capability")),
        },
        Allowance::PathTree(path) => allowed_path_problem(path),
    }
}

/// Why `policy.allow_host` cannot allow mounts of this host path and of the paths below it.
fn allowed_path_problem(path: &str) -> Option<String> {
    if let Err(problem) = check_file_path(path) {
        return Some(problem.to_string());
    }
    if path == "/" {
        return Some("`/` would allow every host path".to_owned());
    }

    let read_only = true;
    match check_allowable(path) {
        Ok(()) => None,
        Err(_) if is_monitoring_mount(path, read_only) => {
            Some(format!("`{path}` is allowed only by the entry \"monitoring\", which grants root access"))
        }
        Err(unmountable) => Some(format!("`{path}` can never be mounted: {unmountable}")),
    }
}

fn check_ai(ai: &Ai, validator: &mut SpecValidator) {
    for (at, message, hint) in ai.validation_errors() {
        validator.add(at, message).with_hint(hint);
    }

    observability::check_request_headers(validator, "ai.headers", &ai.headers);
    validator.check_duration(KeyPath::of("ai.timeout_secs"), ai.timeout(), Ai::TIMEOUT_MIN, Ai::TIMEOUT_MAX);
    if ai.context_tokens() < Ai::CONTEXT_TOKENS_MIN {
        validator.push("ai.context_tokens", format!("the context needs at least {} tokens", Ai::CONTEXT_TOKENS_MIN));
    }
}

fn check_gitops(gitops: &GitOps, validator: &mut SpecValidator) {
    let GitOps { repo, branch: _, path, interval_secs, credential: _, prune: _, allow_hosts } = gitops;
    if let Some(problem) = repo.as_ref().and_then(|repo| gitops.rejection_reason(repo)) {
        validator.push("gitops.repo", problem);
    }
    if let Some(Err(problem)) = path.as_deref().map(orca_model::git::gitops::check_directory) {
        validator.push("gitops.path", problem.to_owned());
    }

    if interval_secs.is_some_and(|secs| secs < GitOps::INTERVAL_SECS_MIN) {
        let problem = format!("the shortest interval is {} seconds", GitOps::INTERVAL_SECS_MIN);
        validator
            .add("gitops.interval", problem)
            .with_hint("for an immediate deploy, use a webhook: orca webhooks add");
    }

    validator.check_count("gitops.allow_hosts", allow_hosts.len(), GitOps::ALLOW_HOSTS_MAX, "entries");
    for host in allow_hosts.iter().take(GitOps::ALLOW_HOSTS_MAX) {
        if host.parse::<std::net::IpAddr>().is_err() && host_name(host).is_err() {
            let at = KeyPath::of("gitops.allow_hosts").key(host.clone());
            validator
                .add_at(at, format!("`{host}` is not a valid host"))
                .with_hint("write a name or an address without a port");
        }
    }
}

/// Whether a certificate authority could accept this contact address. It would reject a host name without a dot.
fn is_acme_contact(text: &str) -> bool {
    is_email_address(text) && text.split_once('@').is_some_and(|(_, host)| host.contains('.'))
}

fn is_acme_directory_url(text: &str) -> bool {
    let Some(rest) = text.strip_prefix("https://") else { return false };
    let host = rest.split('/').next().unwrap_or_default();
    check_authority(host).is_ok() && text.len() <= PATH_LENGTH_MAX && text.chars().all(|c| c.is_ascii_graphic())
}
