//! Deploys all projects of a commit, and reports the result of each. A project starts as soon as those on which it depends
//! have finished.

use std::pin::pin;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use orca_cluster::git::projects::{MovedName, dependencies, left_running, moved_names, take_ready, undefined_services};
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::command::put::{PutOutcome, ServiceOutcome};
use orca_model::git::webhook::PushOutcome;
use orca_model::git::webhook::projects::{Attempt, DeployFailure, RepositoryProjects};
use orca_model::git::webhook::record::ProjectResult;
use orca_model::id::Label;
use orca_model::note;
use orca_model::spec::Project;
use orca_wire::message::client::{Reason, Refused};
use orca_wire::message::push::PushEntry;
use tokio_util::sync::CancellationToken;

use super::project::{Push, Started};
use crate::api::service::set_settings;
use crate::git::sync::outcome::{DeployResults, PushReport, warning_lines};
use crate::git::sync::record::failure_kind;
use crate::git::sync::{compose, error_on_one_line, retry_while_unavailable};
use crate::refusal::{conflict, invalid_request, not_found};

/// The number of undefined services that the summary of a push names.
const UNDEFINED_NAMES_MAX: usize = 10;

/// What has become of each project so far.
struct Deploys<'a> {
    push: &'a Push<'a>,
    refusals: SortedMap<Label, Refused>,
    started: SortedMap<Label, Started>,
    results: DeployResults,
}

/// Plans each project. Returns a line for each change, or else all errors.
pub async fn dry_run(push: &Push<'_>) -> Result<Vec<String>, Vec<String>> {
    let refusals = refused_projects(push);
    let mut errors = Vec::from_iter(refusals.iter().map(describe_refusal));
    let mut actions = Vec::new();
    let mut warnings = Vec::new();
    for project in push.projects().filter(|project| !refusals.contains_key(&project.name)) {
        match Box::pin(plan(push, project)).await {
            Ok((lines, outcome)) => {
                actions.extend(lines);
                warnings.extend(warning_lines(&outcome.warnings));
            }
            Err(refused) => errors.push(describe_refusal((&project.name, &refused))),
        }
    }

    if actions.is_empty() {
        actions.push("no changes: the cluster matches the files".to_owned());
    }
    if errors.is_empty() { Ok([actions, warnings].concat()) } else { Err(errors) }
}

async fn plan(push: &Push<'_>, project: &Project) -> Result<(Vec<String>, PutOutcome), Refused> {
    let (deploy, outcome) = retry_while_unavailable(|| Box::pin(push.plan(project, /* dry_run */ true))).await?;
    let seed_plan = Box::pin(compose::seeds::plan(push.core, push.caller, &push.config, project)).await?;

    let mut lines = describe_changes(&outcome);
    lines.extend(seed_plan.seeds.iter().map(|seed| format!("copies {seed}")));
    lines.extend(seed_plan.warnings.iter().map(note::warning));
    lines.extend(push.may_prune(&deploy.project).err());
    Ok((lines, outcome))
}

pub async fn deploy(push: &Push<'_>) -> (PushReport, RepositoryProjects) {
    let mut deploys =
        Deploys { push, refusals: SortedMap::new(), started: SortedMap::new(), results: DeployResults::default() };
    for (name, refused) in refused_projects(push) {
        deploys.add_refusal(name, refused);
    }
    Box::pin(deploys.run()).await;

    let settings_error = Box::pin(deploys.apply_remaining_settings()).await.err();
    let projects = deploys.record();
    (deploys.into_report(&projects, settings_error), projects)
}

/// The projects whose file is invalid, those that the webhook names but the files lack, and those between which the files
/// move a route or a port.
fn refused_projects(push: &Push<'_>) -> SortedMap<Label, Refused> {
    let filter = &push.source.run.webhook.filter;
    let is_missing = |name: &&Label| push.projects().all(|project| project.name != **name);
    let missing = Vec::from_iter(filter.projects.iter().filter(is_missing));

    let mut refusals = SortedMap::new();
    for name in &missing {
        refusals.insert((*name).clone(), not_found("no valid file defines this project".to_owned(), None));
    }
    // An invalid file in any directory may be that of a missing project.
    for (name, error) in push.config.invalid_files.iter().filter(|_| filter.projects.is_empty() || !missing.is_empty())
    {
        refusals.insert(name.clone(), invalid_request(error.clone(), None));
    }

    for MovedName { name, from, to } in moved_names(&push.core.raft.state(), &push.config.projects) {
        let message = format!("the files move {name} from {from} to {to}, and nothing would serve it in between");
        let hint = format!("remove it from {from} in one push, and add it to {to} in the next");
        for project in [from, to].into_iter().filter(|project| filter.accepts_project(project)) {
            refusals.insert(project, conflict(message.clone(), &hint));
        }
    }
    refusals
}

/// Starts a project, and waits for its deploy until `later_push` is cancelled.
async fn deploy_project(
    push: &Push<'_>,
    project: &Project,
    failed_dependency: Option<Label>,
    later_push: &CancellationToken,
) -> Result<(Started, DeployResults), Refused> {
    let started = retry_while_unavailable(|| Box::pin(push.start(project, failed_dependency.as_ref()))).await?;
    let run = push.source.run;
    let Some(DeployFailure { kind, cause }) = &started.earlier_failure else {
        let results = Box::pin(DeployResults::of(push.core, run, &started.deploy, later_push.cancelled())).await;
        return Ok((started, results));
    };

    let (name, webhook) = (&project.name, &run.webhook.name);
    let text = format!(
        "the deploy of {name} was not repeated, because the same files and secrets have failed: {cause}; to try again: \
         orca webhooks test {webhook} --deploy"
    );
    let mut results = DeployResults::default();
    results.add_problem(run, name, ProjectResult::failed(*kind, text, None));
    results.add_warnings(&started.deploy.outcome.warnings);
    Ok((started, results))
}

impl Deploys<'_> {
    async fn run(&mut self) {
        let push = self.push;
        let state = push.core.raft.state();
        let projects: SortedMap<&Label, &Project> = push.projects().map(|project| (&project.name, project)).collect();
        let needed: SortedMap<Label, SortedSet<Label>> = push
            .projects()
            .map(|project| (project.name.clone(), dependencies(&state, project, &push.config.projects)))
            .collect();
        drop(state);

        let later_push = &CancellationToken::new();
        let mut next_push = pin!(push.source.wait_for_later_push(push.core, push.caller));
        let mut remaining: SortedSet<Label> =
            needed.keys().filter(|name| !self.refusals.contains_key(*name)).cloned().collect();
        let mut running = SortedSet::new();
        let mut deploys = FuturesUnordered::new();
        loop {
            // A dependency whose wait was ended may still fail.
            let ready = if self.results.is_complete() {
                take_ready(&mut remaining, &running, &needed)
            } else {
                SortedSet::new()
            };
            for name in ready {
                let failed_dependency = needed[&name].iter().find(|other| self.has_failed(other)).cloned();
                let deploying = Box::pin(deploy_project(push, projects[&&name], failed_dependency, later_push));
                running.insert(name.clone());
                deploys.push(async move { (name, deploying.await) });
            }

            tokio::select! {
                finished = deploys.next() => {
                    let Some((name, result)) = finished else { break };
                    running.remove(&name);
                    match result {
                        Ok((started, results)) => self.add_results(name, started, results),
                        Err(refused) => self.add_refusal(name, refused),
                    }
                }
                () = &mut next_push, if !later_push.is_cancelled() => later_push.cancel(),
            }
        }

        for name in remaining {
            let text = format!("the deploy of {name} had not started when a later push arrived");
            self.results.add_problem(push.source.run, &name, ProjectResult::unfinished(text));
        }
    }

    fn add_results(&mut self, name: Label, started: Started, results: DeployResults) {
        if results.failures.is_empty() && results.is_complete() {
            self.push.source.run.output.finish_project(&name, ProjectResult::done(describe_deployed(&started.changes)));
        }
        self.results.extend(results);
        self.started.insert(name, started);
    }

    fn add_refusal(&mut self, name: Label, refused: Refused) {
        let result = ProjectResult::failed(failure_kind(&refused), refused.message.clone(), refused.hint.clone());
        self.push.source.run.output.finish_project(&name, result);
        self.refusals.insert(name, refused);
    }

    fn has_failed(&self, name: &Label) -> bool {
        self.refusals.contains_key(name) || self.results.failures.contains_key(name)
    }

    /// Each deploy includes the settings, but a deploy that is not repeated does not apply them.
    async fn apply_remaining_settings(&self) -> Result<(), Refused> {
        let Push { core, caller, .. } = self.push;
        let has_skipped_deploy = self.started.values().any(|started| started.earlier_failure.is_some());
        let differing = self.push.settings().filter(|settings| **settings != core.raft.state().settings);
        if let Some(settings) = differing.filter(|_| has_skipped_deploy) {
            retry_while_unavailable(|| set_settings(core, caller, settings.clone(), false)).await?;
        }
        Ok(())
    }

    /// The projects whose deploy has succeeded, or that needed none.
    fn succeeded(&self) -> impl Iterator<Item = &Started> {
        let has_succeeded = |name| !self.has_failed(name) && !self.results.unfinished.contains_key(name);
        self.started.iter().filter(move |(name, _)| has_succeeded(name)).map(|(_, started)| started)
    }

    fn record(&self) -> RepositoryProjects {
        let push = self.push;
        let state = push.core.raft.state();
        let previous = push.source.run.webhook.progress.projects.as_deref().cloned().unwrap_or_default();

        let mut defined: SortedSet<Label> = push.projects().map(|project| project.name.clone()).collect();
        if !push.config.invalid_files.is_empty() {
            defined.extend(previous.defined.iter().cloned());
        }
        let deployed = Vec::from_iter(self.succeeded().map(|started| &started.project));
        let undefined = undefined_services(&state, &previous, &defined, &deployed);

        let mut attempts = previous.attempts;
        attempts.retain(|name, _| defined.contains(name));
        for (name, Started { project, deploy, .. }) in &self.started {
            if let Some(operation) = deploy.outcome.operation {
                let failure = self.results.causes.get(name).cloned();
                attempts.insert(
                    name.clone(),
                    Attempt { fingerprint: push.fingerprint(&state, project), operation, failure },
                );
            }
        }
        attempts.retain(|name, _| deployed.iter().all(|project| project.name != *name));

        RepositoryProjects { defined, attempts, undefined }
    }

    fn into_report(self, projects: &RepositoryProjects, settings_error: Option<Refused>) -> PushReport {
        let mut errors = Vec::from_iter(self.refusals.iter().map(describe_refusal));
        errors.extend(settings_error.map(|refused| format!("cluster.toml: {}", refusal_text(&refused))));

        let mut changes = Vec::new();
        for change in self.succeeded().flat_map(|started| &started.changes) {
            if !changes.contains(change) {
                changes.push(change.clone());
            }
        }
        let notes = self.notes(projects);
        for text in notes.iter().cloned() {
            self.push.source.run.output.write(PushEntry::RepositoryNotice { text });
        }

        // A report of failed or unfinished deploys has no other text of its own.
        let has_problems = !self.results.failures.is_empty() || !self.results.is_complete();
        let deployed = match changes.is_empty() {
            true if has_problems => None,
            true if !errors.is_empty() => Some("nothing was deployed".to_owned()),
            _ => Some(describe_deployed(&changes)),
        };
        let summary = Vec::from_iter(deployed.into_iter().chain(notes)).join("; ");

        let mut report = self.results.report(PushReport::new(PushOutcome::Done, summary.clone()));
        if has_problems && !summary.is_empty() {
            report.summary = format!("{}; {summary}", report.summary);
        }
        report.with_refusals(&errors)
    }

    fn notes(&self, projects: &RepositoryProjects) -> Vec<String> {
        let push = self.push;
        let state = push.core.raft.state();
        let mut notes =
            Vec::from_iter(self.started.values().filter_map(|started| push.may_prune(&started.project).err()));

        let undefined = left_running(&state, &push.source.run.webhook.name, projects);
        if !undefined.is_empty() {
            let mut names = Vec::from_iter(undefined.iter().take(UNDEFINED_NAMES_MAX).map(ToString::to_string));
            if undefined.len() > names.len() {
                names.push(format!("{} more", undefined.len() - names.len()));
            }
            notes.push(format!("still deployed, but no longer in the files: {}", names.join(", ")));
        }

        let settings_differ = push.config.settings.as_ref().is_some_and(|settings| *settings != state.settings);
        if settings_differ && push.settings().is_none() {
            notes.push("cluster.toml differs from the cluster's settings; an administrator can deploy it".to_owned());
        }
        notes
    }
}

fn describe_deployed(changes: &[String]) -> String {
    if changes.is_empty() { "nothing to change".to_owned() } else { format!("deployed {}", changes.join(", ")) }
}

fn describe_refusal((name, refused): (&Label, &Refused)) -> String {
    format!("{name}: {}", refusal_text(refused))
}

/// The hint of a conflict is kept, because it tells the user how to resolve it.
fn refusal_text(refused: &Refused) -> String {
    match refused.hint.as_ref().filter(|_| refused.reason == Reason::Conflict) {
        Some(hint) => format!("{}; {hint}", error_on_one_line(refused)),
        None => error_on_one_line(refused),
    }
}

fn describe_changes(outcome: &PutOutcome) -> Vec<String> {
    let services = outcome.services.iter().filter_map(|(name, outcome)| match outcome {
        ServiceOutcome::Created { replicas: 1, .. } => Some(format!("{name}: created")),
        ServiceOutcome::Created { replicas, .. } => Some(format!("{name}: created, with {replicas} replicas")),
        ServiceOutcome::Changed { differences, .. } => Some(format!("{name}: {}", differences.join(", "))),
        ServiceOutcome::Removed => Some(format!("{name}: removed")),
        ServiceOutcome::Unchanged { .. } => None,
    });
    services.chain(outcome.settings.iter().map(|change| format!("settings: {change}"))).collect()
}
