//! Protects the services that were deployed before the cluster recorded their variables. Their values cannot be kept, so
//! a deploy is refused if a setting would change that depends on a missing file.

use orca_config::toml::Kind;
use orca_model::spec::{Host, Service, Source, VolumeSource};

use crate::problem::{SourceSpan, printable};
use crate::reader::Report;
use crate::variables::Variables;
use crate::write::Item;
use crate::yaml::{Entry, Node, Value};
use crate::{Request, label};

pub const DROP_HINT: &str = "provide the missing file or variable, or deploy without it: `orca deploy --drop-missing`";
pub const UNSET_VARIABLE: &str = "this variable is not set and there is no `.env`";

/// The deployed service, if the cluster has no record of its variables and the user has not chosen to drop them.
pub fn unrecorded_service<'a>(request: &'a Request, name: &str) -> Option<&'a Service> {
    let name = label(name);
    let is_unrecorded = !request.drop_missing_inputs && request.deployed.service_record(&name).is_none();
    request.deployed.service(&name).filter(|_| is_unrecorded)
}

pub fn report_lost_setting(report: &mut Report, span: SourceSpan, setting: &str, cause: &str) {
    let message = format!("the deployed {} would be lost, because {cause}", printable(setting));
    report.error(span, Kind::Missing, message, Some(DROP_HINT));
}

/// Checks the keys other than `environment` against `converted`, which is the service's part of service.toml.
pub fn check_settings(
    request: &Request,
    service: &Entry,
    converted: &str,
    variables: &Variables<'_>,
    report: &mut Report,
) {
    let deployed = unrecorded_service(request, &service.key).filter(|_| variables.loaded_paths.is_empty());
    let Some(deployed) = deployed else { return };
    // A domain is stored in lower case.
    let converted = converted.to_ascii_lowercase();

    for Entry { key, node, .. } in service.node.map().unwrap_or_default() {
        let Some(span) = find_unset_reference(node, variables) else { continue };
        let mut values = deployed_values(deployed, key).into_iter();
        if values.any(|value| !converted.contains(&Item::text(value).to_string().to_ascii_lowercase())) {
            report_lost_setting(report, span, &format!("value of `{key}`"), UNSET_VARIABLE);
        }
    }
}

fn find_unset_reference(node: &Node, variables: &Variables<'_>) -> Option<SourceSpan> {
    match &node.value {
        Value::Null => None,
        Value::Text(_) => variables.has_unset_reference(node.span).then_some(node.span),
        Value::List(items) => items.iter().find_map(|item| find_unset_reference(item, variables)),
        Value::Map(entries) => entries.iter().find_map(|entry| find_unset_reference(&entry.node, variables)),
    }
}

/// The strings of service.toml that this Compose key produced.
fn deployed_values<'a>(service: &'a Service, key: &str) -> Vec<&'a str> {
    let mut values: Vec<&str> = Vec::new();
    match key {
        "image" => {
            if let Source::Image(image) = &service.source
                && service.build.is_none()
            {
                values.push(image);
            }
        }
        "build" => values.extend(service.build.iter().flat_map(|build| build.args.values()).map(String::as_str)),
        "command" => values.extend(service.command.iter().map(String::as_str)),
        "entrypoint" => values.extend(service.container.entrypoint.iter().flatten().map(String::as_str)),
        "user" => values.extend(service.container.user.as_deref()),
        "labels" => {
            values.extend(service.container.labels.values().map(String::as_str));
            values.extend(service.routes.iter().filter_map(|route| match &route.host {
                Host::Exact(host) => Some(host.as_str()),
                Host::Wildcard(_) | Host::Any => None,
            }));
        }
        // The name of a read-only volume changes with its content.
        "volumes" => values.extend(service.volumes.iter().filter_map(|volume| match &volume.source {
            VolumeSource::Named(name) => (!volume.read_only).then_some(name.as_str()),
            VolumeSource::Host(path) => Some(path.as_str()),
            VolumeSource::Nfs(_) => None,
        })),
        _ => {}
    }
    values
}
