//! Waits for the deploys of a push, and describes their results. A push counts as deployed only if all have succeeded.
//! The wait ends early when a later push arrives, which may be the fix for a stuck rollout.

use std::time::Duration;

use orca_cluster::deploy::work_of;
use orca_cluster::git::projects::{failure_kind, receipts};
use orca_model::collections::SortedMap;
use orca_model::command::put::{PutOutcome, ServiceOutcome};
use orca_model::git::webhook::delivery::Commit;
use orca_model::git::webhook::projects::DeployFailure;
use orca_model::git::webhook::record::{FailureKind, ProjectResult};
use orca_model::git::webhook::{PushOutcome, PushResult, Webhook};
use orca_model::id::Label;
use orca_model::note;
use orca_model::operation::deploy::{DeployRecord, DeployResult, DeployStatus, ServiceChange, bounded_line};
use orca_model::state::State;
use orca_wire::message::push::PushEntry;
use tokio::time::sleep;

use super::push_result;
use super::record::PushRun;
use crate::auth::Caller;
use crate::core::Core;
use crate::operation::deploy::{AppliedDeploy, wait_for_result};

/// How long a later push waits, so that a short rollout still gets its result.
const LATER_PUSH_DELAY: Duration = Duration::from_secs(3);
/// The number of warnings in the summary of a push, which is one line.
const SUMMARY_WARNINGS_MAX: usize = 10;

/// The results of the deploys of one push.
#[derive(Debug, Default)]
pub struct DeployResults {
    /// The message for each project whose deploy has not succeeded.
    pub failures: SortedMap<Label, String>,
    /// The causes of those deploys that have failed by themselves, and were not superseded.
    pub causes: SortedMap<Label, DeployFailure>,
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
    /// Waits until the deploy has finished, or shortly after `interruption` has resolved. Writes its plan and its rollouts
    /// to the output, and also its result unless it has succeeded.
    pub async fn of(
        core: &Core,
        run: &PushRun,
        deploy: &AppliedDeploy,
        interruption: impl Future<Output = ()>,
    ) -> DeployResults {
        let mut results = DeployResults::default();
        results.add_warnings(&deploy.outcome.warnings);
        run.output.write_applied(deploy);

        let deadline = async {
            interruption.await;
            sleep(LATER_PUSH_DELAY).await;
        };
        tokio::select! {
            biased;
            result = Box::pin(wait_for_result(core, deploy)) => match result {
                Ok(result) => results.add_result(&core.raft.state(), run, deploy, result),
                Err(refused) => {
                    let text = format!("{} has no result: {refused}", describe(deploy));
                    results.add_problem(run, &deploy.project, ProjectResult::failed(FailureKind::Other, text, None));
                }
            },
            () = deadline => {
                let text = format!("{} was still running when a later push arrived", describe(deploy));
                results.add_problem(run, &deploy.project, ProjectResult::unfinished(text));
            }
        }
        results
    }

    /// Adds the result of a project that has not succeeded, and writes it to the output.
    pub fn add_problem(&mut self, run: &PushRun, project: &Label, result: ProjectResult) {
        let texts = if result.status == PushOutcome::Failed { &mut self.failures } else { &mut self.unfinished };
        texts.insert(project.clone(), result.summary.clone());
        run.output.finish_project(project, result);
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

    fn add_result(&mut self, state: &State, run: &PushRun, deploy: &AppliedDeploy, result: DeployResult) {
        let project = &deploy.project;
        let receipts = receipts(state, &work_of(state, project, &deploy.outcome));
        let kind = failure_kind(&receipts);
        if !receipts.is_empty() {
            run.output.write(PushEntry::RolledOut { project: project.clone(), receipts });
        }
        for warning in &result.warnings {
            run.output.write(PushEntry::Notice { project: Some(project.clone()), text: warning.clone() });
        }
        self.add_warnings(&result.warnings);

        let cause = result.cause.unwrap_or_default();
        let (kind, text) = match result.status {
            DeployStatus::Succeeded => return,
            DeployStatus::Superseded => {
                (FailureKind::Conflict, format!("{} was superseded: {cause}", describe(deploy)))
            }
            DeployStatus::Failed => {
                let text = format!("{} failed: {cause}", describe(deploy));
                self.causes.insert(project.clone(), DeployFailure { kind, cause });
                (kind, text)
            }
        };
        self.add_problem(run, project, ProjectResult::failed(kind, text, result.hint));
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

/// Resolves when the webhook has accepted another push, was removed, or follows another source.
pub async fn wait_for_later_push(core: &Core, run: &PushRun) {
    let mut states = core.raft.watch();
    // If Raft stops, so does the wait.
    let _ = states.wait_for(|state| has_later_push(state, run)).await;
}

fn has_later_push(state: &State, run: &PushRun) -> bool {
    let polled = if run.is_polled() { state.gitops_webhook() } else { None };
    let Some(current) = polled.as_ref().or_else(|| state.webhooks.hooks.get(&run.id)) else { return true };
    !current.has_source_of(&run.webhook) || current.progress.pending.as_ref().map(|next| next.since) != run.since()
}

/// Whether a later push ended the wait for the webhook's last one. No other ignored push of a repository lacks a commit.
pub fn is_last_push_superseded(webhook: &Webhook) -> bool {
    webhook.progress.last.as_ref().is_some_and(|last| last.status == PushOutcome::Ignored && last.commit.is_none())
}

/// The project's deploy that an earlier leader has started for this push. It is awaited instead of repeated.
pub fn deploy_of_push<'a>(
    state: &'a State,
    run: &PushRun,
    caller: &Caller,
    project: &'a Label,
) -> Option<&'a DeployRecord> {
    let start = state.operations.pushes.get(&run.output.operation()?)?.start?;
    let mut deploys =
        state.operations.deploys_of(project).take_while(|record| record.id > start.last_earlier_operation);
    deploys.find(|record| record.caller == caller.actor())
}

/// The deploy that this record describes. The record has only the revisions of its services, not their differences.
pub fn resume(record: &DeployRecord) -> AppliedDeploy {
    let services = record.work.services.iter().filter_map(|(name, change)| match *change {
        ServiceChange::Revised { revision, .. } | ServiceChange::RollingOut(revision) => {
            let outcome = ServiceOutcome::Unchanged { revision, rolling_out: true, is_known_to_become_ready: false };
            Some((name.clone(), outcome))
        }
        ServiceChange::Removed => Some((name.clone(), ServiceOutcome::Removed)),
        ServiceChange::NotReady => None,
    });
    let outcome = PutOutcome {
        services: services.collect(),
        warnings: record.start.warnings.clone(),
        operation: Some(record.id),
        ..PutOutcome::default()
    };
    AppliedDeploy { project: record.start.project.clone(), generation: record.generation, outcome }
}

#[cfg(test)]
mod tests {
    use orca_model::git::webhook::Progress;
    use orca_model::time::Timestamp;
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
