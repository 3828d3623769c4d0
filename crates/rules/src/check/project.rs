//! Validation of a project: unique names, routes and ports, and the dependencies between its services.
//!
//! An *alias* is an additional name of a service. A *dotted alias*, such as `db.local`, is checked separately, because
//! it can never equal the name of a service.

use orca_model::collections::{SortedMap, SortedSet};
use orca_model::id::Label;
use orca_model::spec::{ExposedPort, Exposure, Project, Route, Service, VolumeSource};
use serde::{Deserialize, Deserializer, Serialize};

use super::{
    ALIASES_MAX, DEPENDENCIES_MAX, EXPOSED_MAX, KeyPath, ROUTES_MAX, SERVICES_MAX, ValidationError, job, service,
    standby,
};
use crate::suggest::suggestion;

/// A project that is validated when it is decoded, so that no value that the TOML reader would reject reaches the state
/// or a node.
#[derive(Debug, Serialize)]
#[serde(transparent)]
pub struct ValidProject(pub Project);

impl<'de> Deserialize<'de> for ValidProject {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<ValidProject, D::Error> {
        let decoded = Project::deserialize(deserializer)?;
        match project(&decoded).first() {
            None => Ok(ValidProject(decoded)),
            Some(error) => Err(serde::de::Error::custom(error)),
        }
    }
}

/// Validates each service of a project and the relations between them.
pub fn project(project: &Project) -> Vec<ValidationError> {
    let services: Vec<&Service> = project.services.values().collect();
    let mut errors = Vec::new();
    for (name, spec) in &project.services {
        if *name != spec.name {
            let at = KeyPath::of("services").key(name.to_string());
            let message = format!("the service stored as `{name}` has the name `{}`", spec.name);
            errors.push(ValidationError::new(at, message));
        }
        errors.extend(service(spec).into_iter().map(|error| under_service(name, error)));
    }

    for (index, error) in service_relations(&services) {
        errors.push(under_service(&services[index].name, error));
    }
    errors
}

/// Prefixes the key of an error with `services.NAME`.
fn under_service(name: &Label, error: ValidationError) -> ValidationError {
    ValidationError { at: KeyPath::of("services").key(name.to_string()).join(&error.at), ..error }
}

/// Validates the relations between a project's services. Each error has the index of the offending service.
pub fn service_relations(services: &[&Service]) -> Vec<(usize, ValidationError)> {
    if services.len() > SERVICES_MAX {
        let message = format!("a project can have at most {SERVICES_MAX} services, this one has {}", services.len());
        let error = ValidationError::conflict(KeyPath::of("name"), message, "split it into two projects");
        let first_excess_index = SERVICES_MAX;
        return vec![(first_excess_index, error)];
    }

    let mut errors = Vec::new();
    for (index, service) in services.iter().enumerate() {
        errors.extend(super::redirect::find_growing_redirect(service, services).map(|error| (index, error)));
    }

    // A name, a route or an exposed port belongs to the first service that has it. Here and below, `take` skips the
    // excess of an oversized list, which the validation of the service itself reports.
    let mut names = SortedSet::new();
    let mut route_owners: SortedMap<&Route, &Label> = SortedMap::new();
    let mut port_owners: SortedMap<&ExposedPort, &Label> = SortedMap::new();

    for (service_index, service) in services.iter().enumerate() {
        let mut service_errors = Vec::new();

        let is_new_name = names.insert(&service.name);
        if !is_new_name {
            let message = format!("there is already a service named `{}`", service.name);
            let hint = "give each service of a project a different name";
            service_errors.push(ValidationError::conflict(KeyPath::of("name"), message, hint));
        }

        check_repeated_mounts(service, &mut service_errors);

        for route in service.routes.iter().take(ROUTES_MAX) {
            if let Some(owner) = route_owners.get(route) {
                let message = format!("`{route}` is already routed to `{owner}`");
                let key_path = KeyPath::of("routes").key(route.to_string());
                let hint = "give one of them another domain or path";
                service_errors.push(ValidationError::conflict(key_path, message, hint));
            } else {
                route_owners.insert(route, &service.name);
            }
        }

        for port in service.expose.keys().take(EXPOSED_MAX) {
            if let Some(owner) = port_owners.get(port) {
                let message = format!("`{port}` is already exposed by `{owner}`");
                let key_path = KeyPath::of("expose").key(port.to_string());
                service_errors.push(ValidationError::conflict(key_path, message, Exposure::PORT_CONFLICT_HINT));
            } else {
                port_owners.insert(port, &service.name);
            }
        }

        check_references(service, services, &mut service_errors);
        errors.extend(service_errors.into_iter().map(|error| (service_index, error)));
    }

    errors.extend(find_alias_conflicts(services));
    errors.extend(find_dotted_alias_conflicts(services));
    errors.extend(standby::find_shared_volumes(services));
    errors.extend(find_cycles(services));
    errors
}

/// Checks that a service mounts each named volume, or each subpath of one, only once.
fn check_repeated_mounts(service: &Service, errors: &mut Vec<ValidationError>) {
    let mut mounted = SortedSet::new();
    for (index, volume) in service.volumes.iter().enumerate() {
        let VolumeSource::Named(name) = &volume.source else { continue };

        let is_first_mount = mounted.insert((name, &volume.subpath));
        if !is_first_mount {
            let key_path = KeyPath::of("volume").index(index).key("name");
            let message = format!("`{}` mounts the volume `{name}` twice", service.name);
            let hint = "a service can mount a volume at only one path; give this volume another name";
            errors.push(ValidationError::conflict(key_path, message, hint));
        }
    }
}

/// Checks the services that `service` refers to in `depends_on` and `forward_auth`.
fn check_references(service: &Service, services: &[&Service], errors: &mut Vec<ValidationError>) {
    for name in service.depends_on.iter().take(DEPENDENCIES_MAX) {
        if find_service(services, name).is_none() {
            let key_path = KeyPath::of("depends_on").key(name.to_string());
            errors.push(unknown_service(key_path, name, services));
        }
    }

    // The authorization service must be able to receive requests. It can be checked only if it is in this project,
    // in which case `auth.project` is absent.
    if let Some(auth) = &service.edge.forward_auth
        && auth.project.is_none()
    {
        let name = &auth.service;
        let key_path = KeyPath::of("forward_auth.service");
        match find_service(services, name) {
            Some(other) if other.is_module() || other.port.is_some() => {}
            Some(_) => errors.push(ValidationError::new(key_path, format!("`{name}` has no `port`"))),
            None => errors.push(unknown_service(key_path, name, services)),
        }
    }

    // A condition is the state that a dependency must reach, if that is not readiness. It must suit the dependency.
    for (name, condition) in service.conditions.iter().take(DEPENDENCIES_MAX) {
        let Some(dependency) = find_service(services, name) else { continue };
        if let Err((message, hint)) = job::check_condition(dependency, *condition) {
            let key_path = KeyPath::of("depends_on").key(name.to_string());
            errors.push(ValidationError { hint: Some(hint.to_owned()), ..ValidationError::new(key_path, message) });
        }
    }
}

fn find_service<'a>(services: &[&'a Service], name: &Label) -> Option<&'a Service> {
    services.iter().copied().find(|service| service.name == *name)
}

/// The error for a reference to a service that does not exist. Its hint suggests a similar name.
fn unknown_service(at: KeyPath, name: &Label, services: &[&Service]) -> ValidationError {
    let mut error = ValidationError::new(at, format!("there is no service `{name}` in this project"));
    error.hint = suggestion(name.as_str(), services.iter().map(|service| service.name.as_str()));
    error
}

/// Finds the aliases that are also the name of a service or job, or an alias of an earlier service.
fn find_alias_conflicts(services: &[&Service]) -> Vec<(usize, ValidationError)> {
    let names: SortedSet<&Label> = services.iter().map(|service| &service.name).collect();
    let mut owners = SortedMap::new();
    let mut errors = Vec::new();
    for (service_index, service) in services.iter().enumerate() {
        for alias in service.aliases.iter().take(ALIASES_MAX) {
            // The first service with an alias becomes its owner.
            let owner = *owners.entry(alias).or_insert(&service.name);
            let message = if names.contains(alias) {
                format!("`{alias}` is already the name of a service or job")
            } else if *owner != service.name {
                format!("`{alias}` is already an alias of `{owner}`")
            } else {
                continue;
            };
            let key_path = KeyPath::of("aliases").key(alias.to_string());
            errors.push((
                service_index,
                ValidationError::conflict(key_path, message, "remove this alias, or choose another"),
            ));
        }
    }

    errors
}

/// Finds the aliases with a dot that an earlier service has too.
fn find_dotted_alias_conflicts(services: &[&Service]) -> Vec<(usize, ValidationError)> {
    let mut owners = SortedMap::new();
    let mut errors = Vec::new();

    for (index, service) in services.iter().enumerate() {
        for alias in service.dotted_aliases.iter().take(ALIASES_MAX) {
            let previous_owner = owners.insert(alias, &service.name);
            let Some(owner) = previous_owner else { continue };
            let message = format!("`{alias}` is already an alias of `{owner}`");
            let key_path = KeyPath::of("aliases").key(alias.to_string());
            errors.push((index, ValidationError::conflict(key_path, message, "remove this alias, or choose another")));
        }
    }

    errors
}

/// The services that may be part of a dependency cycle, by name.
type DependencyGraph<'a> = SortedMap<&'a Label, GraphNode<'a>>;

struct GraphNode<'a> {
    service_index: usize,
    dependencies: SortedSet<&'a Label>,
}

/// Finds the cycles in `depends_on` without recursion. Each round removes the services that can start, reports one
/// cycle among the rest, and removes that cycle too.
fn find_cycles(services: &[&Service]) -> Vec<(usize, ValidationError)> {
    let mut graph: DependencyGraph<'_> = SortedMap::new();
    for (service_index, service) in services.iter().enumerate() {
        // A dependency on the service itself is left out, because the validation of that service reports it.
        let dependencies = service.depends_on.iter().filter(|name| **name != service.name).collect();
        graph.entry(&service.name).or_insert(GraphNode { service_index, dependencies });
    }

    let mut errors = Vec::new();
    loop {
        remove_startable_services(&mut graph);
        let Some(&start) = graph.keys().next() else { return errors };
        let cycle = follow_to_cycle(&graph, start);

        // The first name is repeated at the end: `a -> b -> a`.
        let cycle_names: Vec<&str> = cycle.iter().chain(cycle.first()).map(|name| name.as_str()).collect();
        let message =
            format!("these services form a dependency cycle, so none can start: {}", cycle_names.join(" -> "));

        // The error points at the first service's dependency on the second. A cycle is never empty.
        let first = cycle[0];
        let second = cycle.get(1).copied().unwrap_or(first);
        let key_path = KeyPath::of("depends_on").key(second.to_string());
        let error = ValidationError::conflict(key_path, message, "remove one of them from `depends_on`");
        errors.push((graph[first].service_index, error));

        for name in cycle {
            graph.remove(name);
        }
    }
}

/// Removes the services that have no dependency in the graph, until every remaining service has one.
fn remove_startable_services(graph: &mut DependencyGraph<'_>) {
    loop {
        let startable: Vec<&Label> = graph
            .iter()
            .filter(|(_, node)| node.dependencies.iter().all(|name| !graph.contains_key(*name)))
            .map(|(name, _)| *name)
            .collect();
        if startable.is_empty() {
            return;
        }

        for name in startable {
            graph.remove(name);
        }
    }
}

/// Follows dependencies from `start` until a service repeats, and returns the services of that cycle. Every service in
/// the graph must depend on another one in it.
fn follow_to_cycle<'a>(graph: &DependencyGraph<'a>, start: &'a Label) -> Vec<&'a Label> {
    let mut path = vec![start];
    loop {
        let last = path[path.len() - 1];
        let next = graph[last].dependencies.iter().copied().find(|name| graph.contains_key(*name));
        let next = next.expect("every remaining service depends on another remaining service");

        if let Some(cycle_start) = path.iter().position(|name| *name == next) {
            return path.split_off(cycle_start);
        }
        path.push(next);
    }
}
