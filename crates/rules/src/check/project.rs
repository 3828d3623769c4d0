//! Validation of a project: unique names, routes and ports, and the dependencies between its services.

use orca_model::collections::{SortedMap, SortedSet};
use orca_model::id::Label;
use orca_model::spec::{Exposure, Project, Service, VolumeSource};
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
            errors
                .push(ValidationError::new(at, format!("the service stored as `{name}` has the name `{}`", spec.name)));
        }
        errors.extend(service(spec).into_iter().map(|error| under_service(name, error)));
    }

    errors.extend(
        service_relations(&services).into_iter().map(|(index, error)| under_service(&services[index].name, error)),
    );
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
        return vec![(
            SERVICES_MAX,
            ValidationError::conflict(KeyPath::of("name"), message, "split it into two projects"),
        )];
    }

    let mut errors = Vec::new();
    let mut names = SortedMap::new();
    let mut routes = SortedMap::new();
    let mut exposed = SortedMap::new();

    for (service_index, service) in services.iter().enumerate() {
        if let Some(first) = names.insert(&service.name, service_index) {
            names.insert(&service.name, first);
            let message = format!("there is already a service named `{}`", service.name);
            let hint = "give each service of a project a different name";
            errors.push((service_index, ValidationError::conflict(KeyPath::of("name"), message, hint)));
        }

        let mut mounted = SortedSet::new();
        for (index, volume) in service.volumes.iter().enumerate() {
            if let VolumeSource::Named(name) = &volume.source
                && !mounted.insert((name, &volume.subpath))
            {
                let key_path = KeyPath::of("volume").index(index).key("name");
                let message = format!("`{}` mounts the volume `{name}` twice", service.name);
                let hint = "a service can mount a volume at only one path; give this volume another name";
                errors.push((service_index, ValidationError::conflict(key_path, message, hint)));
            }
        }

        for route in service.routes.iter().take(ROUTES_MAX) {
            if let Some(owner) = routes.get(route) {
                let message = format!("`{route}` is already routed to `{owner}`");
                let key_path = KeyPath::of("routes").key(route.to_string());
                errors.push((
                    service_index,
                    ValidationError::conflict(key_path, message, "give one of them another domain or path"),
                ));
            } else {
                routes.insert(route, &service.name);
            }
        }

        for port in service.expose.keys().take(EXPOSED_MAX) {
            if let Some(owner) = exposed.get(port) {
                let message = format!("`{port}` is already exposed by `{owner}`");
                let key_path = KeyPath::of("expose").key(port.to_string());
                errors
                    .push((service_index, ValidationError::conflict(key_path, message, Exposure::PORT_CONFLICT_HINT)));
            } else {
                exposed.insert(port, &service.name);
            }
        }

        for dependency in service.depends_on.iter().take(DEPENDENCIES_MAX) {
            if services.iter().all(|other| other.name != *dependency) {
                let key_path = KeyPath::of("depends_on").key(dependency.to_string());
                let mut error =
                    ValidationError::new(key_path, format!("there is no service `{dependency}` in this project"));
                error.hint = suggestion(dependency.as_str(), services.iter().map(|service| service.name.as_str()));
                errors.push((service_index, error));
            }
        }

        if let Some(auth) = service.edge.forward_auth.as_ref().filter(|auth| auth.project.is_none()) {
            let dependency = &auth.service;
            let key_path = KeyPath::of("forward_auth.service");
            match services.iter().find(|other| other.name == *dependency) {
                Some(other) if other.is_module() || other.port.is_some() => {}
                Some(_) => errors
                    .push((service_index, ValidationError::new(key_path, format!("`{dependency}` has no `port`")))),
                None => {
                    let mut error =
                        ValidationError::new(key_path, format!("there is no service `{dependency}` in this project"));
                    error.hint = suggestion(dependency.as_str(), services.iter().map(|service| service.name.as_str()));
                    errors.push((service_index, error));
                }
            }
        }

        for (dependency, condition) in service.conditions.iter().take(DEPENDENCIES_MAX) {
            let other = services.iter().find(|other| other.name == *dependency);
            if let Some(Err((message, hint))) = other.map(|other| job::check_condition(other, *condition)) {
                let key_path = KeyPath::of("depends_on").key(dependency.to_string());
                errors.push((
                    service_index,
                    ValidationError { hint: Some(hint.to_owned()), ..ValidationError::new(key_path, message) },
                ));
            }
        }
    }

    errors.extend(find_alias_conflicts(services));
    errors.extend(find_dotted_alias_conflicts(services));
    errors.extend(standby::find_shared_volumes(services));
    errors.extend(find_cycles(services));
    errors
}

/// Finds the aliases that are also the name of a service or job, or an alias of an earlier service.
fn find_alias_conflicts(services: &[&Service]) -> Vec<(usize, ValidationError)> {
    let names: SortedSet<&Label> = services.iter().map(|service| &service.name).collect();
    let mut owners = SortedMap::new();
    let mut errors = Vec::new();
    for (service_index, service) in services.iter().enumerate() {
        for alias in service.aliases.iter().take(ALIASES_MAX) {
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
            let Some(owner) = owners.insert(alias, &service.name) else { continue };
            let message = format!("`{alias}` is already an alias of `{owner}`");
            let key_path = KeyPath::of("aliases").key(alias.to_string());
            errors.push((index, ValidationError::conflict(key_path, message, "remove this alias, or choose another")));
        }
    }

    errors
}

/// Finds the cycles in `depends_on` without recursion. Services without dependencies are removed repeatedly. Every
/// remaining service depends on another one, so following the dependencies must reach a cycle.
fn find_cycles(services: &[&Service]) -> Vec<(usize, ValidationError)> {
    let mut remaining: SortedMap<&Label, (usize, SortedSet<&Label>)> = SortedMap::new();
    for (service_index, service) in services.iter().enumerate() {
        // A dependency on the service itself was already reported.
        let dependencies = service.depends_on.iter().filter(|name| **name != service.name).collect();
        remaining.entry(&service.name).or_insert((service_index, dependencies));
    }

    let mut errors = Vec::new();
    loop {
        loop {
            let unblocked: Vec<&Label> = remaining
                .iter()
                .filter(|(_, (_, dependencies))| dependencies.iter().all(|name| !remaining.contains_key(name)))
                .map(|(name, _)| *name)
                .collect();
            if unblocked.is_empty() {
                break;
            }
            for name in unblocked {
                remaining.remove(name);
            }
        }

        let Some(start) = remaining.keys().next() else {
            return errors;
        };
        let mut path = vec![*start];
        let cycle = loop {
            let last = path[path.len() - 1];
            let next = remaining[last].1.iter().find(|name| remaining.contains_key(*name));
            let next = next.expect("every remaining service depends on another remaining service");
            if let Some(cycle_start) = path.iter().position(|name| name == next) {
                break path.split_off(cycle_start);
            }
            path.push(next);
        };

        let cycle_names: Vec<&str> = cycle.iter().chain(cycle.first()).map(|name| name.as_str()).collect();
        let message =
            format!("these services form a dependency cycle, so none can start: {}", cycle_names.join(" -> "));
        let second = cycle.get(1).unwrap_or(&cycle[0]);
        let key_path = KeyPath::of("depends_on").key(second.to_string());
        errors.push((
            remaining[cycle[0]].0,
            ValidationError::conflict(key_path, message, "remove one of them from `depends_on`"),
        ));
        for name in cycle {
            remaining.remove(name);
        }
    }
}
