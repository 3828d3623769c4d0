//! Maps each conflict between a deploy and the cluster to the key of `service.toml` that causes it, so that the CLI can
//! show its position in the file. For example, a route that another service has is reported at its entry in `routes`.

use orca_model::command::claim::SharedName;
use orca_model::command::{Refusal, WILDCARD_HINT};
use orca_model::id::{Label, ServiceName};
use orca_model::spec::edge::Tls;
use orca_model::spec::size::TooLong;
use orca_model::spec::{Allowance, Check, Exposure, Host, Project, Service, VolumeSource};
use orca_model::template::{Template, argument_secrets};
use orca_rules::check::{KeyPath, Kind, ValidationError, oversized_key};

/// Converts refusals to validation errors of their services, so that they can be located in the files.
pub fn validation_errors_of(project: &Project, refusals: &[Refusal]) -> Vec<(Label, ValidationError)> {
    let mut errors = Vec::new();
    let mut add_error = |service: &ServiceName, kind: Kind, at: KeyPath, message: String, hint: String| {
        if service.project == project.name {
            errors.push((
                service.service.clone(),
                ValidationError { kind, hint: Some(hint), ..ValidationError::new(at, message) },
            ));
        }
    };

    for refusal in refusals {
        match refusal {
            Refusal::RouteTaken { service, route, owner } => {
                let at = KeyPath::of("routes").key(route.to_string());
                let message = format!("`{route}` is already routed to `{owner}`");
                add_error(service, Kind::Conflict, at, message, "give it another domain or path".to_owned());
            }
            Refusal::PortTaken { service, port, owner } => {
                let at = KeyPath::of("expose").key(port.to_string());
                let message = format!("`{port}` is already exposed by `{owner}`");
                add_error(service, Kind::Conflict, at, message, Exposure::PORT_CONFLICT_HINT.to_owned());
            }
            Refusal::HostReservedForApi { service, host } => {
                let message = format!("`{host}` is the host name of this cluster's API");
                let hint = "give it another domain, or ask a cluster admin to deploy it";
                add_error(
                    service,
                    Kind::Conflict,
                    KeyPath::of("domain").key(host.to_string()),
                    message,
                    hint.to_owned(),
                );
            }
            Refusal::HostTaken { service, host, owner, owner_host: claimed_host } => {
                let (at, message) = match **host {
                    Host::Any => (
                        KeyPath::of("routes"),
                        format!("without a domain it would take requests from `{owner}`, a service of another project"),
                    ),
                    Host::Exact(_) | Host::Wildcard(_) => (
                        KeyPath::of("domain").key(host.to_string()),
                        format!(
                            "`{host}` belongs to `{owner}`, a service of another project, which has `{claimed_host}`"
                        ),
                    ),
                };
                let hint = "give it a domain of its own, or deploy it with a token that is not limited to a project";
                add_error(service, Kind::Conflict, at, message, hint.to_owned());
            }
            // Domains and ports are shared by all projects, and this service may not use the one that it requests.
            Refusal::ClaimRefused(claim) => {
                let key = match claim.name {
                    SharedName::Domain(_) => "domain",
                    SharedName::Port(_) => "expose",
                };
                let at = KeyPath::of(key).key(claim.name.to_string());
                add_error(&claim.service, Kind::Conflict, at, claim.cause(), claim.hint());
            }
            Refusal::HostForbidden { service, required_access: allowance } => {
                let Some(spec) = project.services.get(&service.service) else { continue };
                let at = allowance_key_path(spec, allowance);
                let message =
                    format!("`{}` needs {}, which this cluster does not allow", service.service, allowance.describe());
                add_error(service, Kind::Value, at, message, allowance_hint(allowance));
            }
            Refusal::NoDependency { service, needs } => {
                let at = KeyPath::of("depends_on").key(needs.to_string());
                let message = format!("there is no service `{needs}` in this project");
                add_error(service, Kind::Value, at, message, "add it, or correct `depends_on`".to_owned());
            }
            Refusal::NoCertificate { service, host } => {
                let at = KeyPath::of("domain").key(host.to_string());
                let message = format!("cannot get a certificate for `{host}`: a wildcard requires a DNS provider");
                add_error(service, Kind::Value, at, message, WILDCARD_HINT.to_owned());
            }
            Refusal::TooLong { service, too_long } => {
                add_error(
                    service,
                    Kind::Value,
                    oversized_key(too_long),
                    too_long.to_string(),
                    TooLong::HINT.to_owned(),
                );
            }
            Refusal::SecretsMissing { missing } => {
                for (service, secret) in missing {
                    let Some(spec) = project.services.get(&service.service) else { continue };
                    let message = format!("`{}` needs secret {secret}, which is not set", service.service);
                    let hint = format!("orca secrets set {secret} --project {}", service.project);
                    add_error(service, Kind::Missing, secret_key_path(spec, secret), message, hint);
                }
            }
            // The other refusals have no position in a file, and `conflicts_of` does not return them.
            _ => {}
        }
    }

    errors
}

/// Describes how to grant this allowance, which is a permission to access the host, such as one of its directories.
pub fn allowance_hint(allowance: &Allowance) -> String {
    let warning = if *allowance == Allowance::Monitoring { "; this grants root access to the nodes" } else { "" };
    format!(
        "ask an administrator to add \"{allowance}\" to the list `allow_host` under [policy] in cluster.toml and to \
         deploy it{warning}"
    )
}

/// The key with which a service requests this access to the host.
fn allowance_key_path(spec: &Service, allowance: &Allowance) -> KeyPath {
    match allowance {
        Allowance::Privileged => KeyPath::of("privileged"),
        Allowance::Network => KeyPath::of("network"),
        Allowance::Capability(_) => KeyPath::of("cap_add"),
        Allowance::Device(_) => KeyPath::of("devices"),
        Allowance::DockerSocket => KeyPath::of("docker_socket"),
        Allowance::Sysctl(_) => KeyPath::of("sysctls"),
        Allowance::Monitoring if spec.container.host_pid => KeyPath::of("pid"),
        Allowance::Monitoring | Allowance::Nfs(_) => KeyPath::of("volume"),
        Allowance::PathTree(path) => {
            let index = spec
                .volumes
                .iter()
                .position(|volume| matches!(&volume.source, VolumeSource::Host(host) if host == path))
                .unwrap_or_default();
            KeyPath::of("volume").index(index).key("host")
        }
    }
}

/// Where a service first refers to a secret.
fn secret_key_path(spec: &Service, secret: &str) -> KeyPath {
    let variable = spec.env.iter().find(|(_, value)| uses_secret(value, secret));
    if let Some((variable, _)) = variable {
        return KeyPath::of("env").key(variable.clone());
    }

    if let Some(index) = position_of_secret(&spec.command, secret) {
        return KeyPath::of("command").index(index);
    }

    for (table, probe) in [("liveness", &spec.liveness), ("readiness", &spec.readiness)] {
        let Some(probe) = probe else { continue };
        if let Check::Exec(command) = &probe.check
            && let Some(index) = position_of_secret(command, secret)
        {
            return KeyPath::of(table).key("exec").index(index);
        }
        let header = probe.http.headers.iter().find(|(_, value)| uses_secret(value, secret));
        if let Some((header, _)) = header {
            return KeyPath::of(table).key("headers").key(header.clone());
        }
    }

    if let Tls::Custom { certificate, key } = &spec.edge.tls {
        for (key_path, template) in [("tls.cert", certificate), ("tls.key", key)] {
            if uses_secret(template, secret) {
                return KeyPath::of(key_path);
            }
        }
    }

    if let Some(index) = spec.edge.basic_auth.iter().position(|template| uses_secret(template, secret)) {
        return KeyPath::of("basic_auth").index(index);
    }
    if let Some(build) = &spec.build {
        if let Some((id, _)) = build.secrets.iter().find(|(_, name)| *name == secret) {
            return KeyPath::of("build.secrets").key(id.clone());
        }
        if build.credential() == Some(secret) {
            return KeyPath::of("build.credential");
        }
    }

    // The credentials of the registry are the only remaining place that can refer to a secret.
    let is_username = spec.registry.as_ref().is_some_and(|registry| uses_secret(&registry.username, secret));
    KeyPath::of(if is_username { "registry.username" } else { "registry.password" })
}

fn uses_secret(template: &Template, secret: &str) -> bool {
    template.secrets().any(|name| name == secret)
}

/// The index of the first argument that refers to the secret.
fn position_of_secret(arguments: &[String], secret: &str) -> Option<usize> {
    arguments.iter().position(|argument| argument_secrets(argument).any(|name| name == secret))
}
