//! Waits for the deploys of a push, and describes their results. A push counts as deployed only if all have succeeded.
//! The wait ends early when a later push arrives, which may be the fix for a stuck rollout.

use orca_model::collections::SortedMap;
use orca_model::note;
use std::pin::pin;
use std::time::Duration;

use futures_util::future::maybe_done;
use orca_model::command::put::PutOutcome;
use orca_model::git::webhook::delivery::Commit;
use orca_model::git::webhook::{PushOutcome, PushResult, Webhook};
use orca_model::id::Label;
use orca_model::operation::deploy::{DeployRecord, DeployResult, DeployStatus, bounded_line};
use orca_model::secret::TokenId;
use orca_model::state::State;
use orca_model::time::Timestamp;
use tokio::time::sleep;

use super::{gitops_webhook_id, push_result};
use crate::auth::Caller;
use crate::clock::now;
use crate::core::Core;
use crate::operation::deploy::{AppliedDeploy, wait_for_result};

/// How long a later push waits, so that a short rollout still gets its result.
const LATER_PUSH_DELAY: Duration = Duration::from_secs(3);
/// How long a new leader may take to return to a push, including its fetch.
const RESUME_WINDOW: Duration = Duration::from_secs(120);
/// The number of warnings in the summary of a push, which is one line.
const SUMMARY_WARNINGS_MAX: usize = 10;

/// The results of the deploys of one push.
#[derive(Debug, Default)]
pub struct DeployResults {
    /// The message for each project whose deploy has not succeeded.
    pub failures: SortedMap<Label, String>,
    /// The causes of those deploys that have failed by themselves, and were not superseded.
    pub causes: SortedMap<Label, String>,
    /// The message for each project whose deploy had not finished when the wait ended.
    pub unfinished: SortedMap<Label, String>,
    warnings: Vec<String>,
}

/// The status of a push and its message.
#[derive(Debug)]
pub struct PushReport {
    pub status: PushOutcome,
    pub summary: String,
    /// A later push ended the wait. The record then names no commit, so that the commit counts as superseded.
    is_superseded: bool,
    failed_after_apply: bool,
}

impl DeployResults {
    /// Waits until all deploys have finished, or shortly after `interruption` has resolved.
    pub async fn collect(core: &Core, deploys: &[AppliedDeploy], interruption: impl Future<Output = ()>) -> Self {
        let mut results = DeployResults::default();
        for deploy in deploys {
            results.add_warnings(&deploy.outcome.warnings);
        }

        let mut deadline = pin!(maybe_done(async {
            interruption.await;
            sleep(LATER_PUSH_DELAY).await;
        }));
        for deploy in deploys {
            tokio::select! {
                biased;
                result = Box::pin(wait_for_result(core, deploy)) => match result {
                    Ok(result) => results.add_result(deploy, result),
                    Err(refused) => results.add_failure(deploy, &format!("has no result: {refused}")),
                },
                () = deadline.as_mut() => {
                    let text = format!("{} was still running when a later push arrived", describe(deploy));
                    results.unfinished.insert(deploy.project.clone(), text);
                }
            }
        }
        results
    }

    pub fn extend(&mut self, other: DeployResults) {
        self.add_warnings(&other.warnings);
        self.failures.extend(other.failures);
        self.causes.extend(other.causes);
        self.unfinished.extend(other.unfinished);
    }

    pub fn is_complete(&self) -> bool {
        self.unfinished.is_empty()
    }

    /// `success` is the report if all deploys have succeeded. An unfinished push neither succeeds nor fails.
    pub fn report(self, success: PushReport) -> PushReport {
        let DeployResults { failures, causes: _, unfinished, warnings } = self;
        let status = match (failures.is_empty(), unfinished.is_empty()) {
            (true, true) => success.status,
            (true, false) => PushOutcome::Ignored,
            (false, _) => PushOutcome::Failed,
        };
        let is_superseded = failures.is_empty() && !unfinished.is_empty();
        let failed_after_apply = !failures.is_empty();

        let mut parts = Vec::from_iter(failures.into_values().chain(unfinished.into_values()));
        if parts.is_empty() {
            parts.push(success.summary);
        }
        parts.extend(warning_lines(&warnings).take(SUMMARY_WARNINGS_MAX));
        if warnings.len() > SUMMARY_WARNINGS_MAX {
            parts.push(format!("`orca webhooks test` shows all {} warnings", warnings.len()));
        }
        PushReport { status, summary: parts.join("; "), is_superseded, failed_after_apply }
    }

    fn add_result(&mut self, deploy: &AppliedDeploy, result: DeployResult) {
        self.add_warnings(&result.warnings);
        let cause = result.cause.unwrap_or_default();
        match result.status {
            DeployStatus::Succeeded => {}
            DeployStatus::Superseded => self.add_failure(deploy, &format!("was superseded: {cause}")),
            DeployStatus::Failed => {
                self.add_failure(deploy, &format!("failed: {cause}"));
                self.causes.insert(deploy.project.clone(), cause);
            }
        }
    }

    fn add_failure(&mut self, deploy: &AppliedDeploy, predicate: &str) {
        self.failures.insert(deploy.project.clone(), format!("{} {predicate}", describe(deploy)));
    }

    pub fn add_warnings(&mut self, warnings: &[String]) {
        for warning in warnings {
            if !self.warnings.contains(warning) {
                self.warnings.push(warning.clone());
            }
        }
    }
}

impl PushReport {
    pub fn new(status: PushOutcome, summary: String) -> PushReport {
        PushReport { status, summary, is_superseded: false, failed_after_apply: false }
    }

    /// Fails the push if some of its deploys were refused. A poll retries such a push, unless that would repeat a failed
    /// rollout.
    pub fn with_refusals(self, refusals: &[String]) -> PushReport {
        if refusals.is_empty() {
            return self;
        }

        let summary = format!("{}; {}", refusals.join("; "), self.summary);
        PushReport { status: PushOutcome::Failed, summary, is_superseded: false, ..self }
    }

    pub fn into_result(self, commit: Option<&Commit>) -> PushResult {
        let result = push_result(commit.filter(|_| !self.is_superseded), self.status, self.summary);
        PushResult { failed_after_apply: self.failed_after_apply, ..result }
    }

    /// The result, whose message starts with the commit.
    pub fn into_prefixed_result(self, commit: Option<&Commit>) -> PushResult {
        let prefix = commit.map(|commit| format!("{}: ", commit.short())).unwrap_or_default();
        PushReport { summary: format!("{prefix}{}", self.summary), ..self }.into_result(commit)
    }
}

pub fn warning_lines(warnings: &[String]) -> impl Iterator<Item = String> {
    warnings.iter().map(|warning| note::warning(bounded_line(warning)))
}

fn describe(deploy: &AppliedDeploy) -> String {
    match deploy.outcome.operation {
        Some(id) => format!("the deploy of {} ({id})", deploy.project),
        None => format!("the deploy of {}", deploy.project),
    }
}

/// Resolves when [`has_later_push`] becomes true.
pub async fn wait_for_later_push(core: &Core, id: &TokenId, webhook: &Webhook) {
    let mut states = core.raft.watch();
    // If Raft stops, so does the wait.
    let _ = states.wait_for(|state| has_later_push(state, id, webhook)).await;
}

/// Whether the webhook has accepted another push, was removed, or follows another source. `webhook` is its record at
/// the start of the current push.
pub fn has_later_push(state: &State, id: &TokenId, webhook: &Webhook) -> bool {
    let polled = if *id == gitops_webhook_id() { state.gitops_webhook() } else { None };
    let current = polled.as_ref().or_else(|| state.webhooks.hooks.get(id));
    current.is_none_or(|current| !current.has_source_of(webhook) || pending_since(current) != pending_since(webhook))
}

/// Whether a later push ended the wait for the webhook's last one. No other ignored push of a repository lacks a commit.
pub fn is_last_push_superseded(webhook: &Webhook) -> bool {
    webhook.progress.last.as_ref().is_some_and(|last| last.status == PushOutcome::Ignored && last.commit.is_none())
}

fn pending_since(webhook: &Webhook) -> Option<Timestamp> {
    webhook.progress.pending.as_ref().map(|pending| pending.since)
}

/// The project's last deploy, if the caller's commit caused it, and it is running or has just failed. A new leader
/// awaits it instead of deploying again.
pub fn deploy_of_push<'a>(state: &'a State, caller: &Caller, project: &'a Label) -> Option<&'a DeployRecord> {
    let record = state.operations.deploys_of(project).next().filter(|record| record.caller == caller.actor())?;
    let has_succeeded = record.result.as_ref().is_some_and(|result| result.status == DeployStatus::Succeeded);
    let is_recent = record.finished_at.is_none_or(|finished_at| now().since(finished_at) < RESUME_WINDOW);
    (is_recent && !has_succeeded).then_some(record)
}

/// The deploy that this record describes, without the outcomes of its services.
pub fn resume(record: &DeployRecord) -> AppliedDeploy {
    let warnings = record.start.warnings.clone();
    AppliedDeploy {
        project: record.start.project.clone(),
        generation: record.generation,
        outcome: PutOutcome { warnings, operation: Some(record.id), ..PutOutcome::default() },
    }
}

#[cfg(test)]
mod tests {
    use orca_model::git::webhook::Progress;
    use orca_model::version::ClusterVersion;

    use super::*;

    #[test]
    fn a_refused_project_is_retried_unless_the_rollout_of_another_has_failed() {
        let commit = Commit::new(&"a".repeat(40), "", "", Timestamp(0)).unwrap();

        for (failures, is_retried) in
            [(SortedMap::new(), true), (SortedMap::from([("shop".parse().unwrap(), "it failed".to_owned())]), false)]
        {
            let results = DeployResults { failures, ..DeployResults::default() };
            let report = results.report(PushReport::new(PushOutcome::Done, "deployed shop/web".to_owned()));
            let result = report.with_refusals(&["blog: refused".to_owned()]).into_result(Some(&commit));
            assert_eq!(result.status, PushOutcome::Failed);
            assert!(result.summary.starts_with("blog: refused; "), "{}", result.summary);

            let mut progress = Progress::default();
            progress.finish(None, result, ClusterVersion::NEWEST);
            assert_eq!(progress.has_failed(), is_retried);
        }
    }
}
