//! Decides how a push treats the projects of an infra repository: which depend on others, which have already failed with
//! the same files, which would take a domain or port from another, and which services keep running although the files no longer have them.

use orca_model::collections::{SortedMap, SortedSet};
use orca_model::event::Actor;
use orca_model::git::webhook::POLLED_REPO_NAME;
use orca_model::git::webhook::projects::{Attempt, DeployFailure, RepositoryProjects};
use orca_model::git::webhook::record::FailureKind;
use orca_model::id::{Label, ServiceName};
use orca_model::operation::deploy::{DeployStatus, DeployWork, ServiceChange};
use orca_model::spec::{Project, Service};
use orca_model::state::{Outcome, Receipt, State};

use crate::preview::address::INTERNAL_DOMAIN;

/// A route or an exposed port that one project serves, and that the files give to another.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MovedName {
    /// Such as "port 5432/tcp".
    pub name: String,
    pub from: Label,
    pub to: Label,
}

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

/// Removes and returns the projects that depend on no remaining or running one. If only cycles and their dependants are
/// left, those are deployed together.
pub fn take_ready(
    remaining: &mut SortedSet<Label>,
    running: &SortedSet<Label>,
    dependencies: &SortedMap<Label, SortedSet<Label>>,
) -> SortedSet<Label> {
    let is_unfinished = |name: &Label| remaining.contains(name) || running.contains(name);
    let is_ready = |name: &&Label| !dependencies.get(*name).into_iter().flatten().any(is_unfinished);
    let ready: SortedSet<Label> = remaining.iter().filter(is_ready).cloned().collect();
    if ready.is_empty() && running.is_empty() {
        return std::mem::take(remaining);
    }

    remaining.retain(|name| !ready.contains(name));
    ready
}

/// Projects are deployed separately, so nothing would serve such a name from the first deploy until the second has
/// succeeded. `orca deploy` refuses these files too.
pub fn moved_names(state: &State, projects: &[Project]) -> Vec<MovedName> {
    let mut wanted = Vec::new();
    for project in projects {
        wanted.extend(project.services.values().flat_map(shared_names).map(|name| (name, &project.name)));
    }
    let claims: SortedSet<(&str, &Label)> = wanted.iter().map(|(name, project)| (name.as_str(), *project)).collect();
    let receivers: SortedMap<&str, &Label> = claims.iter().copied().collect();
    let defined: SortedMap<&Label, &Project> = projects.iter().map(|project| (&project.name, project)).collect();
    let prunes = state.settings.gitops.as_ref().is_some_and(|gitops| gitops.prune);

    let mut moved = Vec::new();
    for (service, deployed) in state.services.iter().filter(|(_, deployed)| deployed.removal.is_none()) {
        // A service that the push leaves running keeps its names, and the plan of the other project reports that.
        let project = defined.get(&service.project);
        if !project.is_some_and(|project| prunes || project.services.contains_key(&service.service)) {
            continue;
        }

        for name in shared_names(deployed.spec()) {
            let is_kept = claims.contains(&(name.as_str(), &service.project));
            if let Some(to) = receivers.get(name.as_str()).copied().filter(|_| !is_kept) {
                moved.push(MovedName { name, from: service.project.clone(), to: to.clone() });
            }
        }
    }
    moved
}

fn shared_names(service: &Service) -> impl Iterator<Item = String> {
    let routes = service.routes.iter().map(|route| format!("route {route}"));
    routes.chain(service.expose.keys().map(|port| format!("port {port}")))
}

/// The failure of the attempt, if it had the same files and secrets. Repeating it would disturb the services again.
pub fn earlier_failure(state: &State, attempt: &Attempt, fingerprint: &str) -> Option<DeployFailure> {
    if attempt.fingerprint != fingerprint {
        return None;
    }

    attempt.failure.clone().or_else(|| {
        let record = state.operations.deploys.get(&attempt.operation)?;
        let result = record.result.as_ref().filter(|result| result.status == DeployStatus::Failed)?;
        let kind = failure_kind(&receipts(state, &record.work));
        Some(DeployFailure { kind, cause: result.cause.clone().unwrap_or_default() })
    })
}

/// The receipts of the finished rollouts of a deploy.
pub fn receipts(state: &State, work: &DeployWork) -> SortedMap<ServiceName, Receipt> {
    let receipts = work.services.iter().filter_map(|(name, change)| {
        let deployed = state.services.get(name)?;
        let revision = match change {
            ServiceChange::Revised { revision, .. } | ServiceChange::RollingOut(revision) => *revision,
            ServiceChange::NotReady => deployed.target,
            ServiceChange::Removed => return None,
        };
        let receipt = deployed.receipts.iter().rfind(|receipt| receipt.revision == revision)?;
        Some((name.clone(), receipt.without_counters()))
    });
    receipts.collect()
}

/// The kind of a failed deploy with these receipts. If every rollout has succeeded, a job has failed.
pub fn failure_kind(receipts: &SortedMap<ServiceName, Receipt>) -> FailureKind {
    let kinds = receipts.values().map(|receipt| match receipt.outcome {
        Outcome::Done => FailureKind::Other,
        Outcome::RolledBack => FailureKind::RolledBack,
        Outcome::Failed => FailureKind::Degraded,
    });
    kinds.max().unwrap_or(FailureKind::Other)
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
        let dependencies = [("a", &["b", "shared"][..]), ("b", &["a"]), ("shop", &["shared", "elsewhere"])];
        let dependencies = dependencies.map(|(name, others)| (name.parse().unwrap(), labels(others))).into();
        let mut remaining = labels(&["a", "b", "shared", "shop", "slow"]);

        for (running, expected) in [
            (&[][..], &["shared", "slow"][..]),
            (&["shared"], &[]),
            (&["slow"], &["shop"]),
            (&["slow"], &[]),
            (&[], &["a", "b"]),
        ] {
            assert_eq!(take_ready(&mut remaining, &labels(running), &dependencies), labels(expected));
        }
        assert!(remaining.is_empty());
    }

    #[test]
    fn a_route_or_port_moves_only_if_its_project_releases_it_and_another_claims_it() {
        let file =
            |service: &str, keys: &str| format!("[[service]]\nname = '{service}'\nimage = 'a'\nport = 80\n{keys}");
        let claims = "domain = 'a.test'\nexpose = ['7000/tcp']";
        let mut state = State::default();
        deploy(&mut state, "shop", &file("web", claims));
        let moved = |shop: String, blog: &str| {
            let moved = moved_names(&state, &[project("blog", file("web", blog)), project("shop", shop)]);
            Vec::from_iter(moved.iter().map(|moved| format!("{}: {} to {}", moved.name, moved.from, moved.to)))
        };

        let expected = ["route a.test/*: shop to blog", "port 7000/tcp: shop to blog"];
        assert_eq!(moved(file("web", "domain = 'b.test'"), claims), expected);
        assert!(moved(file("web", claims), claims).is_empty());
        assert!(moved(file("web", "domain = 'b.test'"), "domain = 'c.test'").is_empty());
        assert!(moved(file("renamed", "domain = 'b.test'"), claims).is_empty(), "the old service keeps them");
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
