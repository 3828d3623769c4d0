//! Deploys all projects of a commit, and reports the result of each. A project starts after those on which it depends have
//! finished, and the others start together.

use futures_util::future::join_all;
use orca_cluster::git::projects::{dependencies, left_running, take_ready, undefined_services};
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::command::put::{PutOutcome, ServiceOutcome};
use orca_model::git::webhook::PushOutcome;
use orca_model::git::webhook::delivery::Commit;
use orca_model::git::webhook::projects::{Attempt, ProjectResult, RepositoryProjects};
use orca_model::id::Label;
use orca_model::note;
use orca_model::spec::Project;
use orca_wire::message::client::{Reason, Refused};

use super::project::{Push, Started};
use crate::api::service::set_settings;
use crate::git::sync::outcome::{DeployResults, PushReport, warning_lines};
use crate::git::sync::{compose, error_on_one_line, retry_while_unavailable};
use crate::refusal::{invalid_request, not_found};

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
    let mut errors = Vec::from_iter(unreadable_projects(push).iter().map(describe_refusal));
    let mut actions = Vec::new();
    let mut warnings = Vec::new();
    for project in push.projects() {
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
    let seed_plan = Box::pin(compose::seeds::plan(push.core, push.caller, &push.config)).await?;

    let mut lines = describe_changes(&outcome);
    lines.extend(seed_plan.seeds.iter().map(|seed| format!("copies {seed}")));
    lines.extend(seed_plan.warnings.iter().map(note::warning));
    lines.extend(push.may_prune(&deploy.project).err());
    Ok((lines, outcome))
}

pub async fn deploy(push: &Push<'_>, commit: &Commit) -> (PushReport, RepositoryProjects) {
    let mut deploys = Deploys {
        push,
        refusals: unreadable_projects(push),
        started: SortedMap::new(),
        results: DeployResults::default(),
    };
    Box::pin(deploys.run(push.projects().map(|project| project.name.clone()).collect())).await;

    // Another project may have released what a refused one needs, such as a domain that the commit moves.
    if deploys.started.values().any(|started| !started.changes.is_empty()) {
        let is_conflict = |refused: &Refused| refused.reason == Reason::Conflict || !refused.conflicts.is_empty();
        let conflicts = deploys.refusals.iter().filter(|(_, refused)| is_conflict(refused));
        let conflicts: SortedSet<Label> = conflicts.map(|(name, _)| name.clone()).collect();
        deploys.refusals.retain(|name, _| !conflicts.contains(name));
        Box::pin(deploys.run(conflicts)).await;
    }

    let settings_error = Box::pin(deploys.apply_remaining_settings()).await.err();
    let projects = deploys.record(commit);
    (deploys.into_report(&projects, settings_error), projects)
}

/// The projects whose file is invalid, and those that the webhook names but the files lack.
fn unreadable_projects(push: &Push<'_>) -> SortedMap<Label, Refused> {
    let filter = &push.source.webhook.filter;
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
    refusals
}

impl Deploys<'_> {
    async fn run(&mut self, mut remaining: SortedSet<Label>) {
        let push = self.push;
        let state = push.core.raft.state();
        let needed: SortedMap<&Label, SortedSet<Label>> = push
            .projects()
            .map(|project| (&project.name, dependencies(&state, project, &push.config.projects)))
            .collect();

        while !remaining.is_empty() && self.results.is_complete() {
            let ready = take_ready(&mut remaining, |name| needed[&name].clone());
            let mut starts = Vec::new();
            for project in push.projects().filter(|project| ready.contains(&project.name)) {
                let failed_dependency = needed[&&project.name].iter().find(|other| self.has_failed(other));
                starts.push(async move {
                    (&project.name, retry_while_unavailable(|| Box::pin(push.start(project, failed_dependency))).await)
                });
            }

            let mut awaited = Vec::new();
            for (name, start) in join_all(starts).await {
                match start {
                    Ok(started) => {
                        match &started.earlier_failure {
                            Some(cause) => self.add_earlier_failure(&started, cause),
                            None => awaited.push(started.deploy.clone()),
                        }
                        self.started.insert(name.clone(), started);
                    }
                    Err(refused) => _ = self.refusals.insert(name.clone(), refused),
                }
            }
            self.results.extend(Box::pin(push.source.wait_for_deploys(push.core, push.caller, &awaited)).await);
        }

        for name in remaining {
            let text = format!("the deploy of {name} had not started when a later push arrived");
            self.results.unfinished.insert(name, text);
        }
    }

    fn has_failed(&self, name: &Label) -> bool {
        self.refusals.contains_key(name) || self.results.failures.contains_key(name)
    }

    fn add_earlier_failure(&mut self, started: &Started, cause: &str) {
        let (name, webhook) = (&started.project.name, &self.push.source.webhook.name);
        let text = format!(
            "the deploy of {name} was not repeated, because the same files and secrets have failed: {cause}; to try again: \
             orca webhooks test {webhook} --deploy"
        );
        self.results.failures.insert(name.clone(), text);
        self.results.add_warnings(&started.deploy.outcome.warnings);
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

    fn record(&self, commit: &Commit) -> RepositoryProjects {
        let push = self.push;
        let state = push.core.raft.state();
        let previous = push.source.webhook.progress.projects.as_deref().cloned().unwrap_or_default();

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

        RepositoryProjects { commit: commit.id.clone(), results: self.project_results(), defined, attempts, undefined }
    }

    fn project_results(&self) -> SortedMap<Label, ProjectResult> {
        let mut results = SortedMap::new();
        let mut add = |name: &Label, status, summary| results.insert(name.clone(), ProjectResult { status, summary });
        for started in self.succeeded() {
            add(&started.project.name, PushOutcome::Done, describe_deployed(&started.changes));
        }
        for (name, text) in &self.results.unfinished {
            add(name, PushOutcome::Ignored, text.clone());
        }
        for (name, text) in &self.results.failures {
            add(name, PushOutcome::Failed, text.clone());
        }
        for (name, refused) in &self.refusals {
            add(name, PushOutcome::Failed, refusal_text(refused));
        }
        results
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

        let undefined = left_running(&state, &push.source.webhook.name, projects);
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
