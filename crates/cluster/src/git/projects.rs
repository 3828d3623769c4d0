//! Decides how a push treats the projects of an infra repository: which depend on others, which have already failed with
//! the same files, and which services keep running although the files no longer have them.

use orca_model::collections::SortedSet;
use orca_model::event::Actor;
use orca_model::git::webhook::POLLED_REPO_NAME;
use orca_model::git::webhook::projects::{Attempt, RepositoryProjects};
use orca_model::id::{Label, ServiceName};
use orca_model::operation::deploy::DeployStatus;
use orca_model::spec::Project;
use orca_model::state::State;

use crate::preview::address::INTERNAL_DOMAIN;

/// The other projects whose services the variables of this project name, as in `db.shared`. Such a service is deployed, or
/// is in one of the `defined` projects.
pub fn dependencies(state: &State, project: &Project, defined: &[Project]) -> SortedSet<Label> {
    let exists = |name: &ServiceName| {
        let is_defined = |other: &Project| other.name == name.project && other.services.contains_key(&name.service);
        state.services.contains_key(name) || defined.iter().any(is_defined)
    };

    let hosts = project.services.values().flat_map(|service| service.hosts_in_variables());
    let named = hosts.filter_map(|host| {
        let (service, project) = host.strip_suffix(INTERNAL_DOMAIN).unwrap_or(&host).split_once('.')?;
        Some(ServiceName::new(project.parse().ok()?, service.parse().ok()?))
    });
    named.filter(|name| name.project != project.name && exists(name)).map(|name| name.project).collect()
}

/// Removes and returns the projects that depend on none of the others. If only cycles and their dependants remain, those
/// are deployed together.
pub fn take_ready(
    remaining: &mut SortedSet<Label>,
    dependencies: impl Fn(&Label) -> SortedSet<Label>,
) -> SortedSet<Label> {
    let is_ready = |name: &&Label| dependencies(name).iter().all(|other| !remaining.contains(other));
    let ready: SortedSet<Label> = remaining.iter().filter(is_ready).cloned().collect();
    if ready.is_empty() {
        return std::mem::take(remaining);
    }

    remaining.retain(|name| !ready.contains(name));
    ready
}

/// The cause of the attempt's failure, if it had the same files and secrets. Repeating it would disturb the services again.
pub fn earlier_failure(state: &State, attempt: &Attempt, fingerprint: &str) -> Option<String> {
    if attempt.fingerprint != fingerprint {
        return None;
    }

    attempt.failure.clone().or_else(|| {
        let result = state.operations.deploys.get(&attempt.operation)?.result.as_ref()?;
        (result.status == DeployStatus::Failed).then(|| result.cause.clone().unwrap_or_default())
    })
}

/// The value of [`RepositoryProjects::undefined`] after a push. `deployed` are the projects whose deploy has succeeded. In
/// the others, an old service may be the only one that works.
pub fn undefined_services(
    state: &State,
    previous: &RepositoryProjects,
    defined: &SortedSet<Label>,
    deployed: &[&Project],
) -> SortedSet<ServiceName> {
    let is_undefined = |name: &&ServiceName| match deployed.iter().find(|project| project.name == name.project) {
        Some(project) => !project.services.contains_key(&name.service),
        None => {
            let is_deleted = previous.defined.contains(&name.project) && !defined.contains(&name.project);
            is_deleted || previous.undefined.contains(*name)
        }
    };
    state.services.keys().filter(|name| exists(state, name)).filter(is_undefined).cloned().collect()
}

/// The undefined services that still exist. A deleted project does not count once it is deployed in another way.
pub fn left_running<'a>(state: &State, webhook: &str, projects: &'a RepositoryProjects) -> Vec<&'a ServiceName> {
    let is_taken_over = |project: &Label| {
        let hooks = state.webhooks.hooks.values().map(|hook| (hook.name.as_str(), &hook.progress));
        let polled = state.webhooks.polled.iter().map(|polled| (POLLED_REPO_NAME, &polled.progress));
        let others = hooks.chain(polled).filter(|(name, _)| *name != webhook);
        let mut repositories = others.filter_map(|(_, progress)| progress.projects.as_ref());
        let is_own = |caller: &Actor| matches!(caller, Actor::Push { webhook: name, .. } if name == webhook);

        repositories.any(|other| other.defined.contains(project))
            || state.operations.deploys_of(project).next().is_some_and(|record| {
                matches!(record.caller, Actor::Token { .. } | Actor::Push { .. }) && !is_own(&record.caller)
            })
    };

    let existing = projects.undefined.iter().filter(|name| exists(state, name));
    existing.filter(|name| projects.defined.contains(&name.project) || !is_taken_over(&name.project)).collect()
}

fn exists(state: &State, name: &ServiceName) -> bool {
    state.services.get(name).is_some_and(|deployed| deployed.removal.is_none())
}

#[cfg(test)]
mod tests {
    use orca_config::toml::SourceFile;

    use super::*;
    use crate::apply::service::tests::deploy;

    fn file(service: &str, url: &str) -> String {
        format!("[[service]]\nname = '{service}'\nimage = 'a'\nenv = {{ URL = '{url}' }}\n")
    }

    fn project(name: &str, text: String) -> Project {
        let file = SourceFile { name: "service.toml".to_owned(), text };
        orca_config::toml::project(&file, &name.parse().unwrap()).unwrap()
    }

    fn labels(names: &[&str]) -> SortedSet<Label> {
        names.iter().map(|name| name.parse().unwrap()).collect()
    }

    #[test]
    fn a_project_depends_on_the_projects_whose_services_its_variables_name() {
        let mut state = State::default();
        deploy(&mut state, "tools", &file("search", ""));
        let defined = [project("shared", file("db", ""))];

        for (url, expected) in [
            ("postgres://app@db.shared:5432/app", &["shared"][..]),
            ("http://search.tools.orca.internal/", &["tools"]),
            ("http://cache.shared", &[]),
            ("https://db.shared.example.com", &[]),
            ("http://web.shop", &[]),
        ] {
            assert_eq!(dependencies(&state, &project("shop", file("web", url)), &defined), labels(expected), "{url}");
        }
    }

    #[test]
    fn dependencies_come_first_and_a_cycle_is_deployed_together() {
        let dependencies = |name: &Label| match name.as_str() {
            "a" => labels(&["b", "shared"]),
            "b" => labels(&["a"]),
            "shop" => labels(&["shared", "elsewhere"]),
            _ => labels(&[]),
        };
        let mut remaining = labels(&["a", "b", "shared", "shop"]);

        for expected in [&["shared"][..], &["shop"], &["a", "b"]] {
            assert_eq!(take_ready(&mut remaining, dependencies), labels(expected));
        }
        assert!(remaining.is_empty());
    }

    #[test]
    fn a_renamed_service_and_a_deleted_project_stay_undefined_in_later_pushes() {
        let mut state = State::default();
        for name in ["bots", "deleted", "failed", "manual"] {
            deploy(&mut state, name, &file("old", ""));
        }
        let bots = project("bots", file("new", ""));
        let defined = labels(&["bots", "failed"]);
        let expected: SortedSet<ServiceName> = ["bots/old", "deleted/old"].map(|name| name.parse().unwrap()).into();

        let first = RepositoryProjects { defined: labels(&["bots", "deleted", "failed"]), ..Default::default() };
        let undefined = undefined_services(&state, &first, &defined, &[&bots]);
        assert_eq!(undefined, expected);

        let second = RepositoryProjects { defined: defined.clone(), undefined, ..Default::default() };
        assert_eq!(undefined_services(&state, &second, &defined, &[]), expected);
        assert_eq!(left_running(&state, "infra", &second).len(), 2);
        assert!(left_running(&State::default(), "infra", &second).is_empty());
    }
}
