//! The part of `deploy` after the cluster has acknowledged it: waits for the rollouts and jobs, and collects warnings.

use orca_model::command::put::{PutOutcome, ServiceOutcome};
use orca_model::id::{Generation, OperationId};
use orca_model::spec::Project;

use super::{DeployOptions, ServiceOutcomes, jobs, merge_conflicts};
use crate::commands::wait::rollout::{self, RolloutResult};
use crate::files::ProjectFiles;
use crate::output::Output;
use crate::output::progress::ServiceDependencies;
use crate::session::Session;

/// The combined responses to the requests of a deploy.
#[derive(Debug, Default)]
pub(super) struct AppliedChanges {
    pub generation: Generation,
    pub services: ServiceOutcomes,
    pub operations: Vec<OperationId>,
    pub warnings: Vec<String>,
}

impl AppliedChanges {
    /// Adds the settled services, which were not sent, and the plan's warnings. Prints the warnings that are new.
    pub(super) fn add_plan(&mut self, output: &Output, index: Generation, planned: &PutOutcome) {
        self.generation = self.generation.max(index);
        for (name, service_outcome) in planned.services.iter().filter(|(_, outcome)| outcome.is_settled()) {
            self.services.entry(name.clone()).or_insert_with(|| service_outcome.clone());
        }

        for warning in std::mem::replace(&mut self.warnings, planned.warnings.clone()) {
            if !self.warnings.contains(&warning) {
                output.warn(&warning);
                self.warnings.push(warning);
            }
        }
    }

    /// An upgrade of PostgreSQL has deployed its service earlier, so the deploy has reported that service as unchanged.
    pub(super) fn add_upgraded_services(&mut self, planned: &PutOutcome) {
        for (name, planned_outcome) in &planned.services {
            if let Some(outcome @ ServiceOutcome::Unchanged { .. }) = self.services.get_mut(name) {
                outcome.clone_from(planned_outcome);
            }
        }
    }
}

/// Waits for the rollouts and jobs of an applied deploy, and adds the warnings that arise meanwhile.
pub(super) async fn wait(
    session: &Session,
    output: &Output,
    files: &ProjectFiles,
    options: &DeployOptions,
    applied: &mut AppliedChanges,
    changes_settings: bool,
) -> RolloutResult {
    let generation = applied.generation;
    let services = &applied.services;
    let awaited: Vec<_> = services
        .iter()
        .filter_map(|(name, service_outcome)| Some((name.clone(), rollout::awaited_condition(service_outcome)?)))
        .collect();
    if awaited.is_empty() {
        return match changes_settings {
            true => RolloutResult::settings(output, generation),
            false => RolloutResult::unchanged(output, generation),
        };
    }
    if options.detach {
        return RolloutResult::detached();
    }

    let jobs = jobs::awaited_jobs(&files.projects, services);
    let mut limit = options.wait_policy.limit();
    let rollouts = Box::pin(rollout::wait_with_limit(
        session,
        output,
        awaited,
        dependencies(&files.projects),
        generation,
        &mut limit,
    ));
    let result = jobs::wait_unless_job_fails(session, &jobs, rollouts).await;
    if !result.has_failed() {
        let warnings = Box::pin(merge_conflicts::show(session, output, files, services, &applied.warnings)).await;
        applied.warnings.extend(warnings);
    }
    Box::pin(jobs::wait(session, output, &jobs, result, &mut limit)).await
}

fn dependencies(projects: &[Project]) -> ServiceDependencies {
    let mut dependencies = ServiceDependencies::new();
    for project in projects {
        for (name, service) in &project.services {
            let others = service.depends_on.iter().map(|other| project.service_name(other)).collect();
            dependencies.insert(project.service_name(name), others);
        }
    }
    dependencies
}
