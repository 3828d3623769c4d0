//! Reduces a deploy to the services that need it. Every server decodes, validates and stores the services of a deploy,
//! which is most of the cost of changing one service in a large project.
//!
//! The *plan* is the cluster's dry run of the deploy, with an outcome for each service. A service is *settled*, and
//! needs no deploy, if it is unchanged, has become ready, and has no rollout in progress.
//!
//! The reduced request sorts the services into three groups. Those in `only` are deployed. Others stay in the project
//! only so that the server can validate it, such as a dependency. Of the rest, just the names are sent, in `omitted`.

use orca_model::collections::SortedSet;
use orca_model::command::put::{PutOutcome, ServiceOutcome};
use orca_model::id::Label;
use orca_model::spec::Project;
use orca_wire::message::client::Deploy;

/// The deploy without its settled services, or `None` if it has no others.
pub fn without_settled_services(mut deploy: Deploy, planned: &PutOutcome) -> Option<Deploy> {
    let project = &mut deploy.project;
    let mut outcomes = planned.services.iter().filter(|(name, _)| name.project == project.name);
    let prunes_service = outcomes.any(|(_, outcome)| *outcome == ServiceOutcome::Removed);
    // Pruning removes the services that a deploy does not list, so it needs the complete list. New settings are checked
    // against every service.
    if !planned.settings.is_empty() || prunes_service {
        return Some(deploy);
    }

    let mut only: Vec<Label> = Vec::new();
    for (label, service) in &project.services {
        let Some(outcome) = planned.services.get(&project.service_name(label)) else { continue };
        // A build may produce another image than the plan assumed, so its service is deployed even if it is settled.
        if !outcome.is_settled() || service.build.is_some() {
            only.push(label.clone());
        }
    }
    if only.is_empty() {
        return None;
    }

    // The result of the deploy also depends on unchanged jobs.
    for (label, service) in &project.services {
        let is_planned = planned.services.contains_key(&project.service_name(label));
        if service.job.is_some() && is_planned && !only.contains(label) {
            only.push(label.clone());
        }
    }

    // The server checks that the files declare all writers of a volume, so every service with a writable mount stays.
    let writers = project.services.iter().filter(|(_, service)| service.volumes.iter().any(|mount| !mount.read_only));
    let required: Vec<Label> = writers.map(|(label, _)| label).chain(&only).cloned().collect();
    let referenced = with_references(project, &required);
    let omitted = project.services.keys().filter(|label| !referenced.contains(*label)).cloned().collect();

    project.services.retain(|label, _| referenced.contains(label));
    Some(Deploy { only, prune: false, omitted: Some(omitted), ..deploy })
}

/// These services and all that they refer to, without which the project would be invalid.
fn with_references(project: &Project, services: &[Label]) -> SortedSet<Label> {
    let mut found = SortedSet::new();
    let mut pending = services.to_vec();
    while let Some(label) = pending.pop() {
        let Some(service) = project.services.get(&label) else { continue };
        if found.insert(label) {
            // A `forward_auth` that names a project is not a reference within this one.
            let auth = service.edge.forward_auth.as_ref().filter(|auth| auth.project.is_none());
            pending.extend(service.depends_on.iter().chain(auth.map(|auth| &auth.service)).cloned());
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use orca_config::toml::{self, SourceFile};
    use orca_model::id::Revision;
    use orca_rules::check;

    use super::*;

    const SERVICES: [(&str, &str); 5] = [
        ("web", "depends_on = [\"api\"]\nroutes = [\"/*\"]\nforward_auth = { service = \"auth\", path = \"/check\" }"),
        ("api", "depends_on = [\"db\"]"),
        ("auth", ""),
        ("db", ""),
        ("docs", ""),
    ];

    fn deploy() -> Deploy {
        let services =
            SERVICES.map(|(name, keys)| format!("[[service]]\nname = \"{name}\"\nimage = \"a\"\nport = 80\n{keys}\n"));
        let file = SourceFile { name: "service.toml".to_owned(), text: services.concat() };
        Deploy { prune: true, ..Deploy::new(toml::project(&file, &"shop".parse().unwrap()).unwrap()) }
    }

    /// A plan in which all services except this one are settled.
    fn plan(name: &str, outcome: ServiceOutcome) -> PutOutcome {
        let settled =
            ServiceOutcome::Unchanged { revision: Revision(1), rolling_out: false, is_known_to_become_ready: true };
        let all = SERVICES.map(|(name, _)| (format!("shop/{name}").parse().unwrap(), settled.clone()));
        let mut planned = PutOutcome { services: all.into(), ..PutOutcome::default() };
        planned.services.insert(name.parse().unwrap(), outcome);
        planned
    }

    #[test]
    fn only_unsettled_services_are_sent_with_the_services_that_they_refer_to() {
        let created = ServiceOutcome::Created { revision: Revision(1), replicas: 1 };
        let unproven =
            ServiceOutcome::Unchanged { revision: Revision(1), rolling_out: false, is_known_to_become_ready: false };
        for outcome in [created.clone(), unproven] {
            let reduced = without_settled_services(deploy(), &plan("shop/web", outcome)).unwrap();
            assert_eq!(Vec::from_iter(reduced.only.iter().map(Label::as_str)), ["web"]);
            assert_eq!(
                Vec::from_iter(reduced.project.services.keys().map(Label::as_str)),
                ["api", "auth", "db", "web"]
            );
            assert!(!reduced.prune && check::project(&reduced.project).is_empty());
        }

        // A change in another project leaves all services of this one settled.
        assert!(without_settled_services(deploy(), &plan("blog/web", created)).is_none());
    }

    #[test]
    fn a_deploy_that_prunes_or_changes_the_settings_is_sent_completely() {
        let settings = PutOutcome { settings: vec!["log level".to_owned()], ..PutOutcome::default() };
        for planned in [plan("shop/old", ServiceOutcome::Removed), settings] {
            let sent = without_settled_services(deploy(), &planned).unwrap();
            assert!(sent.prune && sent.only.is_empty() && sent.project.services.len() == SERVICES.len());
        }
    }
}
