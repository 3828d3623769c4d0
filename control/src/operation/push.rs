//! Shows the record of a push as an operation. The push of a webhook without a project concerns several, so a token that
//! is limited to projects sees only the results of its own.

use orca_model::collections::{SortedMap, SortedSet};
use orca_model::git::webhook::PushOutcome;
use orca_model::git::webhook::record::{FailureKind, ProjectResult, PushRecord};
use orca_model::id::Label;
use orca_model::operation::{OperationError, OperationStatus};
use orca_model::state::State;
use orca_model::status::operation::{OperationSummary, PushSummary};

use crate::auth::Caller;

pub fn sees_whole_push(caller: &Caller, record: &PushRecord) -> bool {
    record.project.as_ref().map_or(!caller.rights().is_limited(), |project| caller.can_see(project))
}

/// Until a push has results, the projects of the previous one decide.
pub fn is_visible(state: &State, caller: &Caller, record: &PushRecord) -> bool {
    if sees_whole_push(caller, record) || record.project.is_some() {
        return sees_whole_push(caller, record);
    }

    let progress = match &record.webhook_id {
        Some(id) => state.webhooks.hooks.get(id).map(|webhook| &webhook.progress),
        None => state.webhooks.polled.as_ref().map(|polled| &polled.progress),
    };
    let repository = progress.and_then(|progress| progress.projects.as_ref()).filter(|_| record.projects.is_empty());
    let defined = repository.into_iter().flat_map(|repository| &repository.defined);
    record.projects.keys().chain(defined).any(|project| caller.can_see(project))
}

pub fn summarize(caller: &Caller, record: &PushRecord) -> OperationSummary {
    let mut push = PushSummary {
        webhook: record.webhook.clone(),
        commit: record.commit.clone(),
        summary: record.result.as_ref().map(|result| result.summary.clone()),
        failure: record.failure,
        projects: record.projects.clone(),
    };
    if !sees_whole_push(caller, record) && record.result.is_some() {
        restrict(&mut push, caller);
    }

    let status = match (&record.result, push.failure) {
        (None, _) if record.start.is_none() => OperationStatus::Queued,
        (None, _) => OperationStatus::Running,
        (Some(_), None) => OperationStatus::Succeeded,
        (Some(_), Some(FailureKind::Superseded)) => OperationStatus::Cancelled,
        (Some(_), Some(_)) => OperationStatus::Failed,
    };
    let error = push.failure.map(|_| OperationError {
        message: describe_failure(&push),
        hint: Some(format!("`orca webhooks watch {}` shows its output", record.id)),
    });
    let step = if record.start.is_some() { "building and deploying" } else { "waiting to start" };
    let commit = record.commit.as_ref().map(|commit| format!(" of {}", commit.short())).unwrap_or_default();

    OperationSummary {
        id: record.id,
        kind: "push".to_owned(),
        description: format!("the push{commit} to {}", record.webhook),
        project: record.project.clone(),
        caller: record.commit.as_ref().map_or_else(|| record.webhook.clone(), |commit| commit.author.clone()),
        status,
        step: record.result.is_none().then(|| step.to_owned()),
        volumes: SortedSet::new(),
        progress: None,
        waiting_for: None,
        is_cancellable: false,
        created_at: record.created_at,
        started_at: record.start.map(|start| start.at),
        finished_at: record.result.as_ref().map(|result| result.at),
        error,
        deploy: None,
        push: Some(Box::new(push)),
    }
}

/// The summary of the whole push can name any project and quote any file.
fn restrict(push: &mut PushSummary, caller: &Caller) {
    if push.projects.is_empty() {
        let summary = if push.failure.is_some() { "it has not deployed your projects" } else { "nothing to change" };
        push.summary = Some(summary.to_owned());
        return;
    }

    push.projects.retain(|project, _| caller.can_see(project));
    push.failure = push.projects.values().filter_map(|result| result.failure).max();
    let results = push.projects.iter().map(|(project, result)| format!("{project}: {}", result.summary));
    push.summary = Some(Vec::from_iter(results).join("; "));
}

/// With several projects, a list has room only for their names.
fn describe_failure(push: &PushSummary) -> String {
    match failed_projects(&push.projects) {
        failed if failed.is_empty() || push.projects.len() == 1 => push.summary.clone().unwrap_or_default(),
        failed => format!("failed projects: {}", failed.join(", ")),
    }
}

fn failed_projects(results: &SortedMap<Label, ProjectResult>) -> Vec<&str> {
    let failed = results.iter().filter(|(_, result)| result.status == PushOutcome::Failed);
    failed.map(|(project, _)| project.as_str()).collect()
}
