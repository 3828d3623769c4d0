//! A node finds the files that a container has changed only when it merges a new version into their volume. After a
//! rollout, the services with merged files are therefore planned again, for the warnings about those conflicts.

use std::time::Duration;

use orca_model::command::put::ServiceOutcome;
use orca_model::id::Label;
use orca_model::spec::Project;
use tokio::time::timeout;

use super::{DeployOptions, DeployTarget, ServiceOutcomes};
use crate::files::ProjectFiles;
use crate::output::Output;
use crate::session::Session;

/// The deploy has succeeded, so an unreachable cluster must not delay its result for long.
const PLAN_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the warnings that it has printed.
pub(super) async fn show(
    session: &Session,
    output: &Output,
    files: &ProjectFiles,
    deployed: &ServiceOutcomes,
    shown_warnings: &[String],
) -> Vec<String> {
    if files.projects.iter().all(|project| replaced_services_with_merges(project, deployed).is_empty()) {
        return Vec::new();
    }

    let Ok(DeployTarget::Projects(mut deploys)) = DeployTarget::of(files, &DeployOptions::default()) else {
        return Vec::new();
    };
    for deploy in &mut deploys {
        deploy.only = replaced_services_with_merges(&deploy.project, deployed);
        deploy.settings = None;
    }
    deploys.retain(|deploy| !deploy.only.is_empty());

    // If the plan fails, the next `orca plan` or `orca deploy` shows the warnings.
    let mut target = DeployTarget::Projects(deploys);
    let Ok(Ok((_, outcome))) = timeout(PLAN_TIMEOUT, target.plan(session)).await else { return Vec::new() };

    let mut warnings = outcome.unapplied;
    warnings.retain(|warning| !shown_warnings.contains(warning));
    warnings.iter().for_each(|warning| output.warn(warning));
    warnings
}

fn replaced_services_with_merges(project: &Project, deployed: &ServiceOutcomes) -> Vec<Label> {
    let replaced = project.services.iter().filter(|(label, spec)| {
        let outcome = deployed.get(&project.service_name(label));
        matches!(outcome, Some(ServiceOutcome::Changed { replaces: true, .. })) && !spec.container.merges.is_empty()
    });
    replaced.map(|(label, _)| label.clone()).collect()
}
