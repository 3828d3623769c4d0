//! Validation of a project: unique names, routes and ports, and the dependencies between its services.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    ALIASES_MAX, DEPENDENCIES_MAX, EXPOSED_MAX, KeyPath, ROUTES_MAX, SERVICES_MAX, ValidationError, job, service,
};
use crate::id::Label;
use crate::spec::suggest::suggestion;
use crate::spec::{Exposure, Project, Service, VolumeSource};

/// Validates each service of a project and the relations between them.
pub fn project(project: &Project) -> Vec<ValidationError> {
    let services: Vec<&Service> = project.services.values().collect();
    let within = |name: &Label, fault: ValidationError| ValidationError {
        at: KeyPath::of("services").key(name.to_string()).within(&fault.at),
        ..fault
    };
    let mut faults = Vec::new();
    for (name, one) in &project.services {
        if *name != one.name {
            let at = KeyPath::of("services").key(name.to_string());
            faults
                .push(ValidationError::new(at, format!("the service stored as `{name}` has the name `{}`", one.name)));
        }
        faults.extend(service(one).into_iter().map(|fault| within(name, fault)));
    }
    faults.extend(together(&services).into_iter().map(|(at, fault)| within(&services[at].name, fault)));
    faults
}

/// Validates the relations between a project's services. Each error has the index of the offending service.
pub fn together(services: &[&Service]) -> Vec<(usize, ValidationError)> {
    if services.len() > SERVICES_MAX {
        let message = format!("a project can have at most {SERVICES_MAX} services, this one has {}", services.len());
        return vec![(
            SERVICES_MAX,
            ValidationError::conflict(KeyPath::of("name"), message, "split it into two projects"),
        )];
    }
    let mut faults = Vec::new();
    let mut names = BTreeMap::new();
    let mut routes = BTreeMap::new();
    let mut exposed = BTreeMap::new();
    for (at, service) in services.iter().enumerate() {
        if let Some(first) = names.insert(&service.name, at) {
            names.insert(&service.name, first);
            let message = format!("there is already a service named `{}`", service.name);
            let hint = "give each service of a project a different name";
            faults.push((at, ValidationError::conflict(KeyPath::of("name"), message, hint)));
        }
        let mut mounted = BTreeSet::new();
        for (index, volume) in service.volumes.iter().enumerate() {
            if let VolumeSource::Named(name) = &volume.source
                && !mounted.insert((name, &volume.subpath))
            {
                let place = KeyPath::of("volume").index(index).key("name");
                let message = format!("`{}` mounts the volume `{name}` twice", service.name);
                let hint = "a service can mount a volume at only one path; give this volume another name";
                faults.push((at, ValidationError::conflict(place, message, hint)));
            }
        }
        for route in service.routes.iter().take(ROUTES_MAX) {
            if let Some(owner) = routes.get(route) {
                let message = format!("`{route}` is already routed to `{owner}`");
                let place = KeyPath::of("routes").key(route.to_string());
                faults.push((at, ValidationError::conflict(place, message, "give one of them another domain or path")));
            } else {
                routes.insert(route, &service.name);
            }
        }
        for port in service.expose.keys().take(EXPOSED_MAX) {
            if let Some(owner) = exposed.get(port) {
                let message = format!("`{port}` is already exposed by `{owner}`");
                let place = KeyPath::of("expose").key(port.to_string());
                faults.push((at, ValidationError::conflict(place, message, Exposure::ELSEWHERE)));
            } else {
                exposed.insert(port, &service.name);
            }
        }
        for wanted in service.depends_on.iter().take(DEPENDENCIES_MAX) {
            if services.iter().all(|other| other.name != *wanted) {
                let place = KeyPath::of("depends_on").key(wanted.to_string());
                let mut fault = ValidationError::new(place, format!("there is no service `{wanted}` in this project"));
                fault.hint = suggestion(wanted.as_str(), services.iter().map(|s| s.name.as_str()));
                faults.push((at, fault));
            }
        }
        if let Some(auth) = service.edge.forward_auth.as_ref().filter(|auth| auth.project.is_none()) {
            let (wanted, place) = (&auth.service, KeyPath::of("forward_auth.service"));
            match services.iter().find(|other| other.name == *wanted) {
                Some(other) if other.is_module() || other.port.is_some() => {}
                Some(_) => faults.push((at, ValidationError::new(place, format!("`{wanted}` has no `port`")))),
                None => {
                    let mut fault =
                        ValidationError::new(place, format!("there is no service `{wanted}` in this project"));
                    fault.hint = suggestion(wanted.as_str(), services.iter().map(|s| s.name.as_str()));
                    faults.push((at, fault));
                }
            }
        }
        for (wanted, condition) in service.conditions.iter().take(DEPENDENCIES_MAX) {
            let other = services.iter().find(|other| other.name == *wanted);
            if let Some(Err((message, hint))) = other.map(|other| job::condition(other, *condition)) {
                let place = KeyPath::of("depends_on").key(wanted.to_string());
                faults.push((
                    at,
                    ValidationError { hint: Some(hint.to_owned()), ..ValidationError::new(place, message) },
                ));
            }
        }
    }
    faults.extend(aliases(services));
    faults.extend(dotted_aliases(services));
    faults.extend(cycles(services));
    faults
}

/// Finds the aliases that are also the name of a service or job, or an alias of an earlier service.
fn aliases(services: &[&Service]) -> Vec<(usize, ValidationError)> {
    let names: BTreeSet<&Label> = services.iter().map(|service| &service.name).collect();
    let mut owners = BTreeMap::new();
    let mut faults = Vec::new();
    for (at, service) in services.iter().enumerate() {
        for alias in service.aliases.iter().take(ALIASES_MAX) {
            let owner = *owners.entry(alias).or_insert(&service.name);
            let message = if names.contains(alias) {
                format!("`{alias}` is already the name of a service or job")
            } else if *owner != service.name {
                format!("`{alias}` is already an alias of `{owner}`")
            } else {
                continue;
            };
            let place = KeyPath::of("aliases").key(alias.to_string());
            faults.push((at, ValidationError::conflict(place, message, "remove this alias, or choose another")));
        }
    }
    faults
}

/// Finds the aliases with a dot that an earlier service has too.
fn dotted_aliases(services: &[&Service]) -> Vec<(usize, ValidationError)> {
    let mut owners = BTreeMap::new();
    let mut faults = Vec::new();

    for (index, service) in services.iter().enumerate() {
        for alias in service.dotted_aliases.iter().take(ALIASES_MAX) {
            let Some(owner) = owners.insert(alias, &service.name) else { continue };
            let message = format!("`{alias}` is already an alias of `{owner}`");
            let place = KeyPath::of("aliases").key(alias.to_string());
            faults.push((index, ValidationError::conflict(place, message, "remove this alias, or choose another")));
        }
    }

    faults
}

/// Finds the cycles in `depends_on` without recursion. Services without dependencies are removed repeatedly. Every
/// remaining service depends on another one, so following the dependencies must reach a cycle.
fn cycles(services: &[&Service]) -> Vec<(usize, ValidationError)> {
    let mut waiting: BTreeMap<&Label, (usize, BTreeSet<&Label>)> = BTreeMap::new();
    for (at, service) in services.iter().enumerate() {
        // A dependency on the service itself was already reported.
        let before = service.depends_on.iter().filter(|name| **name != service.name).collect();
        waiting.entry(&service.name).or_insert((at, before));
    }
    let mut faults = Vec::new();
    loop {
        loop {
            let free: Vec<&Label> = waiting
                .iter()
                .filter(|(_, (_, before))| before.iter().all(|name| !waiting.contains_key(name)))
                .map(|(name, _)| *name)
                .collect();
            if free.is_empty() {
                break;
            }
            for name in free {
                waiting.remove(name);
            }
        }
        let Some(start) = waiting.keys().next() else {
            return faults;
        };
        let mut path = vec![*start];
        let cycle = loop {
            let last = path[path.len() - 1];
            let next = waiting[last].1.iter().find(|name| waiting.contains_key(*name));
            let next = next.expect("every service that is left waits for one that is left");
            if let Some(at) = path.iter().position(|name| name == next) {
                break path.split_off(at);
            }
            path.push(next);
        };
        let shown: Vec<&str> = cycle.iter().chain(cycle.first()).map(|name| name.as_str()).collect();
        let message = format!("these services form a dependency cycle, so none can start: {}", shown.join(" -> "));
        let second = cycle.get(1).unwrap_or(&cycle[0]);
        let place = KeyPath::of("depends_on").key(second.to_string());
        faults.push((
            waiting[cycle[0]].0,
            ValidationError::conflict(place, message, "remove one of them from `depends_on`"),
        ));
        for name in cycle {
            waiting.remove(name);
        }
    }
}
