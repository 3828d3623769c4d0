//! Waits for the cluster to complete a change. The cluster runs the rollout; the client only watches it, reconnects
//! after a lost connection, and can be interrupted at any time.
//!
//! A receipt is the record of a finished rollout: its outcome, and the traffic before, during and after it.

use std::mem::discriminant;
use std::process::ExitCode;
use std::time::Duration;

pub use orca_cluster::deploy::awaited_condition;
use orca_cluster::verdict::trace::Trace;
use orca_cluster::verdict::{AwaitedChange, Verdict};
use orca_model::collections::SortedMap;
use orca_model::id::{Generation, OperationId, ServiceName};
use orca_model::report::waiting::WaitReason;
use orca_model::status::ServiceStatus;
use orca_wire::message::client::{Progress, Request};
use serde::Serialize;
use tokio::sync::mpsc;
use tokio::time::{Instant, interval_at, sleep, sleep_until};

use super::{RECONNECT_PAUSE, StopReason, WaitLimit};
use crate::commands::service_history;
use crate::exit::{Exit, Failure};
use crate::options::{GlobalOptions, Wait};
use crate::output::Output;
use crate::output::live_block::{LiveBlock, OutputStream};
use crate::output::progress::{ServiceDependencies, Tracker};
use crate::output::text::{Text, TextStyle};
use crate::session::{ResponseStreamError, Session};
use crate::time;

/// The URLs of each service.
pub type Urls = SortedMap<ServiceName, Vec<String>>;

/// The default for `--timeout`. Rollouts have their own timeouts; this covers waits that need an operator, such as a
/// dependency that never becomes ready. The time for which a canary is observed is added to it.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(10 * 60);
/// The shortest interval of the messages that show in a log that the wait continues.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(10);
/// The redraw interval of the progress block, which shows elapsed seconds.
const FRAME_INTERVAL: Duration = Duration::from_millis(200);
/// The queue length for reports to be drawn. Each report supersedes the previous one.
const REPORT_QUEUE_MAX: usize = 16;
const CONTINUES_MESSAGE: &str = "the cluster continues in the background";

/// The timeout and signal handling of a wait.
#[derive(Debug, Clone, Copy, Default)]
pub struct WaitPolicy {
    timeout: Option<Duration>,
    /// Ctrl-C stops more than the wait, and the caller handles it.
    without_signals: bool,
}

impl WaitPolicy {
    pub fn at_most(timeout: Option<Duration>) -> WaitPolicy {
        WaitPolicy { timeout, without_signals: false }
    }

    #[must_use]
    pub fn without_signals(self) -> WaitPolicy {
        WaitPolicy { without_signals: true, ..self }
    }

    /// Starts the wait.
    pub fn limit(self) -> WaitLimit {
        if self.without_signals { WaitLimit::without_signals(self.timeout) } else { WaitLimit::start(self.timeout) }
    }
}

/// The outcome of a command that waits for a change.
#[derive(Debug, Clone, Copy, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    /// There was nothing to wait for.
    Unchanged,
    /// The command does not wait for the change.
    Started,
    /// The cluster can no longer be queried, or a request was rejected.
    Failed,
    #[serde(untagged)]
    Settled(Verdict),
}

/// The final `result` of every command that waits for a change.
#[derive(Debug, Serialize)]
pub struct RolloutResult {
    outcome: Outcome,
    exit_code: u8,
    services: Vec<ServiceResult>,
    #[serde(skip_serializing_if = "Option::is_none")]
    urls: Option<Urls>,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<Failure>,
    /// The operations that record a deploy, one for each changed project.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    operations: Vec<OperationId>,
    /// The warnings of a deploy, which are also printed to standard error.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    warnings: Vec<String>,
    /// The human-readable form of the result.
    #[serde(skip)]
    summary: Vec<Text>,
    #[serde(skip)]
    differences: RemainingDifferences,
}

/// How the cluster still differs from the files after a deploy. These are the last lines of its output.
#[derive(Debug, Default)]
pub struct RemainingDifferences {
    /// The notice about services that are no longer in the files.
    pub unlisted: Option<Text>,
    pub warnings: Vec<String>,
}

impl RemainingDifferences {
    pub fn show(&self, output: &Output) {
        self.unlisted.iter().for_each(|line| output.print_notice(line));
        self.warnings.iter().for_each(|warning| output.warn(warning));
    }
}

#[derive(Debug, Serialize)]
struct ServiceResult {
    service: ServiceName,
    outcome: Verdict,
    #[serde(skip_serializing_if = "Option::is_none")]
    receipt: Option<orca_model::state::Receipt>,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<Failure>,
}

impl RolloutResult {
    pub fn unchanged(output: &Output, index: Generation) -> RolloutResult {
        RolloutResult::immediate(Outcome::Unchanged, Text::plain(output.with_index("Nothing to change", index)))
    }

    pub fn settings(output: &Output, index: Generation) -> RolloutResult {
        let line = Text::plain(output.with_index("Cluster settings changed", index));
        RolloutResult::immediate(Outcome::Settled(Verdict::Done), line)
    }

    pub fn detached() -> RolloutResult {
        RolloutResult::immediate(
            Outcome::Started,
            Text::plain("Started. ").append(TextStyle::Dim, "Follow it: orca status -f"),
        )
    }

    /// The wait ended early, because the rollouts cannot finish.
    pub fn failed(failure: Failure) -> RolloutResult {
        let exit_code = failure.exit.code();
        let result = RolloutResult::immediate(Outcome::Failed, Text::new());
        RolloutResult { exit_code, error: Some(failure), summary: Vec::new(), ..result }
    }

    /// There was nothing to wait for.
    fn immediate(outcome: Outcome, line: Text) -> RolloutResult {
        let exit_code = Exit::Success.code();
        RolloutResult {
            outcome,
            exit_code,
            services: Vec::new(),
            urls: None,
            error: None,
            operations: Vec::new(),
            warnings: Vec::new(),
            summary: vec![line],
            differences: RemainingDifferences::default(),
        }
    }

    /// The services that the command has waited for.
    pub fn services(&self) -> impl Iterator<Item = &ServiceName> {
        self.services.iter().map(|result| &result.service)
    }

    pub fn is_detached(&self) -> bool {
        matches!(self.outcome, Outcome::Started)
    }

    pub fn has_failed(&self) -> bool {
        self.error.is_some()
    }

    /// Adds the requests that were rejected before the wait started.
    #[must_use]
    pub fn with_failures(self, refused: Vec<Failure>) -> RolloutResult {
        if refused.is_empty() {
            return self;
        }

        let first = self.error.clone();
        let outcome = self.outcome;
        let (first_failure, others) = match first {
            Some(mut first) => {
                let others = std::mem::take(&mut first.others);
                (vec![first], others)
            }
            None => (Vec::new(), Vec::new()),
        };

        let error = Failure::combine(first_failure.into_iter().chain(others).chain(refused));
        let exit_code = error.as_ref().map_or(self.exit_code, |failure| failure.exit.code());
        let outcome = match outcome {
            Outcome::Settled(verdict) if verdict.is_failure() => outcome,
            Outcome::Unchanged | Outcome::Started | Outcome::Failed | Outcome::Settled(_) => Outcome::Failed,
        };
        RolloutResult { outcome, exit_code, error, ..self }
    }

    pub fn add_summary(&mut self, line: Text) {
        self.summary.push(line);
    }

    #[must_use]
    pub fn with_urls(self, urls: Urls) -> RolloutResult {
        RolloutResult { urls: Some(urls), ..self }
    }

    #[must_use]
    pub fn with_operations(self, operations: Vec<OperationId>) -> RolloutResult {
        RolloutResult { operations, ..self }
    }

    #[must_use]
    pub fn with_warnings(mut self, warnings: Vec<String>) -> RolloutResult {
        self.warnings.extend(warnings);
        self
    }

    /// `summary` replaces the statement that there is nothing to change.
    #[must_use]
    pub fn with_differences(mut self, differences: RemainingDifferences, summary: Text) -> RolloutResult {
        if matches!(self.outcome, Outcome::Unchanged) {
            self.summary = vec![summary];
        }
        RolloutResult { differences, ..self }
    }

    pub fn report(self, output: &Output) -> Result<ExitCode, Failure> {
        if output.json {
            output.print_json("result", &self);
        } else if let Outcome::Started = self.outcome {
            self.summary.iter().for_each(|line| output.print_notice(line));
        } else {
            output.print_lines(&self.summary);
        }
        if !output.json {
            let all = self.urls.iter().flatten();
            let lines = all.flat_map(|(name, urls)| urls.iter().map(move |url| (name.service.as_str(), url)));
            output
                .print_lines(&lines.map(|(name, url)| Text::plain(format!("  {name:<20} {url}"))).collect::<Vec<_>>());
        }
        self.differences.show(output);
        self.error.map_or(Ok(Exit::Success.into()), Err)
    }
}

/// Waits as the flags specify. `generation` is the generation of the cluster state that includes the change.
pub async fn follow(
    session: &Session,
    output: &Output,
    global: &GlobalOptions,
    wait: &Wait,
    waiting: Vec<(ServiceName, AwaitedChange)>,
    generation: Generation,
) -> RolloutResult {
    match (waiting.is_empty(), wait.detach) {
        (true, _) => RolloutResult::unchanged(output, generation),
        (false, true) => RolloutResult::detached(),
        (false, false) => {
            let wait_policy = WaitPolicy::at_most(global.timeout);
            wait_until_settled(session, output, waiting, ServiceDependencies::new(), generation, wait_policy).await
        }
    }
}

/// Watches until every awaited change has completed or failed. Reports older than `since` predate the request.
pub async fn wait_until_settled(
    session: &Session,
    output: &Output,
    awaited: Vec<(ServiceName, AwaitedChange)>,
    dependencies: ServiceDependencies,
    since: Generation,
    wait_policy: WaitPolicy,
) -> RolloutResult {
    let mut limit = wait_policy.limit();
    wait_with_limit(session, output, awaited, dependencies, since, &mut limit).await
}

/// Watches the awaited changes under the limit of a command that has already waited for something else.
pub async fn wait_with_limit(
    session: &Session,
    output: &Output,
    awaited: Vec<(ServiceName, AwaitedChange)>,
    dependencies: ServiceDependencies,
    since: Generation,
    limit: &mut WaitLimit,
) -> RolloutResult {
    let mut tracker = Tracker::new(awaited.clone(), dependencies, time::now())
        .with_size_units(output.size_units())
        .with_brief_log(output.verbose == 0);
    let live_block = LiveBlock::new(OutputStream::Stderr);
    let mut watch = RolloutWatcher { output, live_block, since, printed_steps: Vec::new() };
    let (outcome, mut error) = match Box::pin(watch.run(session, &awaited, &mut tracker, limit)).await {
        Ok(()) => (Outcome::Settled(tracker.verdict()), tracker.failure()),
        Err(failure) if failure.exit == Exit::TimedOut => {
            let failure = tracker.explain(failure, &output.stderr_screen(time::now()));
            (Outcome::Settled(Verdict::InProgress), Some(failure))
        }
        Err(failure) => (Outcome::Failed, Some(failure.with_cause(CONTINUES_MESSAGE))),
    };

    let has_printed_lines = !output.can_redraw && !output.json && !output.quiet;
    if let Some(failure) = error.as_mut().filter(|_| has_printed_lines) {
        tracker.omit_shown_causes(failure);
    }

    let services = tracker.verdicts().map(|(service, verdict, receipt)| ServiceResult {
        service: service.clone(),
        outcome: verdict,
        receipt: receipt.cloned(),
        error: tracker.failure_of(service),
    });
    RolloutResult {
        outcome,
        exit_code: error.as_ref().map_or(Exit::Success, |failure| failure.exit).code(),
        services: services.collect(),
        urls: None,
        error,
        operations: Vec::new(),
        warnings: Vec::new(),
        summary: tracker.summary(&output.screen(time::now())),
        differences: RemainingDifferences::default(),
    }
}

/// One report of the cluster, with the history of the services that have changed again since the awaited revision.
struct Report {
    progress: Progress,
    /// For each such service, the rollout that decides the result of the awaited change.
    traces: SortedMap<ServiceName, Trace>,
}

struct RolloutWatcher<'a> {
    output: &'a Output,
    live_block: LiveBlock,
    since: Generation,
    /// The step of each service in the last report that was printed as JSON.
    printed_steps: Vec<String>,
}

impl RolloutWatcher<'_> {
    async fn run(
        &mut self,
        session: &Session,
        awaited: &[(ServiceName, AwaitedChange)],
        tracker: &mut Tracker,
        limit: &mut WaitLimit,
    ) -> Result<(), Failure> {
        let (reports, mut receiver) = mpsc::channel::<Report>(REPORT_QUEUE_MAX);
        let forwarding = forward_reports(session, awaited, self.since, reports);
        tokio::pin!(forwarding);

        let now = Instant::now();
        let mut heartbeat = interval_at(now + HEARTBEAT_INTERVAL, HEARTBEAT_INTERVAL);
        let mut frame = interval_at(now + FRAME_INTERVAL, FRAME_INTERVAL);
        let has_timeout = limit.has_timeout();
        let mut default_timeout = WAIT_TIMEOUT;

        let result = loop {
            tokio::select! {
                Some(report) = receiver.recv() => {
                    if let Some(observation_time) = remaining_observation_time(&report.progress) {
                        default_timeout = default_timeout.max(now.elapsed() + observation_time + WAIT_TIMEOUT);
                    }
                    if self.apply_report(report, tracker) {
                        heartbeat.reset();
                    }
                    if tracker.is_finished() {
                        break Ok(());
                    }
                }
                failure = &mut forwarding => break Err(failure),
                _ = heartbeat.tick() => self.print_heartbeat(tracker),
                _ = frame.tick(), if self.output.can_redraw => self.draw(tracker),
                reason = limit.reached() => break Err(stop_failure(reason, awaited)),
                () = sleep_until(now + default_timeout), if !has_timeout => {
                    break Err(stop_failure(StopReason::TimedOut(default_timeout), awaited));
                }
            }
        };

        if self.output.can_redraw {
            self.draw_final_frame(tracker, result.is_ok());
        }
        result
    }

    /// Returns whether anything was printed.
    fn apply_report(&mut self, report: Report, tracker: &mut Tracker) -> bool {
        let Report { mut progress, traces } = report;
        if self.output.json {
            self.print_json(&progress);
        }

        for service in &mut progress.services {
            if let Some(trace) = traces.get(&service.name) {
                tracker.redirect(&service.name, trace.awaited);
                trace.apply(service);
            }
        }

        let lines = tracker.apply(&progress);
        if self.output.can_redraw {
            self.draw(tracker);
        } else {
            lines.iter().for_each(|line| self.output.print_notice(line));
        }
        !lines.is_empty()
    }

    /// A report is the complete status of each service, and most reports differ only in their times and counters.
    fn print_json(&mut self, progress: &Progress) {
        let steps: Vec<String> = progress.services.iter().map(describe_step).collect();
        if steps != self.printed_steps || !progress.events.is_empty() || self.output.verbose > 0 {
            self.output.print_json("progress", progress);
            self.printed_steps = steps;
        }
    }

    fn print_heartbeat(&self, tracker: &mut Tracker) {
        if !self.output.can_redraw {
            tracker
                .heartbeat(&self.output.stderr_screen(time::now()))
                .iter()
                .for_each(|line| self.output.print_notice(line));
        }
    }

    /// The result of finished rollouts replaces the block, except with `-v`.
    fn draw_final_frame(&mut self, tracker: &Tracker, is_finished: bool) {
        if is_finished && self.output.verbose == 0 {
            self.live_block.erase();
        } else {
            self.draw(tracker);
        }
    }

    fn draw(&mut self, tracker: &Tracker) {
        let screen = self.output.stderr_screen(time::now());
        self.live_block.draw(&tracker.draw(&screen), screen.width, screen.colour);
    }
}

/// The parts of a status whose change is a step of a rollout.
fn describe_step(service: &ServiceStatus) -> String {
    let ServiceStatus { name, state, revision, ready, replicas, waiting, .. } = service;
    let phases: Vec<_> = replicas.iter().map(|replica| (replica.id, discriminant(&replica.phase))).collect();
    let reasons: Vec<_> = waiting.iter().map(discriminant).collect();
    format!("{name} {state:?} {revision} {ready} {phases:?} {reasons:?}")
}

/// The time until the last observation of a canary or `min_healthy_secs` ends, if that is in the future.
fn remaining_observation_time(progress: &Progress) -> Option<Duration> {
    let remaining = progress.services.iter().flat_map(|service| &service.waiting).filter_map(|waiting| {
        let (WaitReason::ForMeasurement { until, .. } | WaitReason::ForMinHealthy { until, .. }) = waiting else {
            return None;
        };
        Some(until.since(progress.at))
    });
    remaining.max().filter(|remaining| !remaining.is_zero())
}

/// Forwards the cluster's reports, and reconnects when necessary. Ends only with a failure that is not transient.
async fn forward_reports(
    session: &Session,
    awaited: &[(ServiceName, AwaitedChange)],
    since: Generation,
    reports: mpsc::Sender<Report>,
) -> Failure {
    let request = Request::Watch { services: awaited.iter().map(|(name, _)| name.clone()).collect(), changes: true };
    let mut awaited: SortedMap<ServiceName, AwaitedChange> = awaited.iter().cloned().collect();
    loop {
        match forward_stream(session, &request, &mut awaited, since, &reports).await {
            Err(failure) if !failure.is_transient() => return failure,
            Err(failure) => tracing::info!(%failure, "connection lost; reconnecting"),
            Ok(()) => tracing::info!("progress stream closed; reconnecting"),
        }
        session.reset_failover();
        sleep(RECONNECT_PAUSE).await;
    }
}

/// Forwards the reports of one stream until it ends.
async fn forward_stream(
    session: &Session,
    request: &Request,
    awaited: &mut SortedMap<ServiceName, AwaitedChange>,
    since: Generation,
    reports: &mpsc::Sender<Report>,
) -> Result<(), Failure> {
    let mut stream = session.follow(request).await?;
    let mut last_progress: Option<Progress> = None;
    loop {
        let progress = match stream.next::<Progress>().await {
            Ok(Some(progress)) => progress.after(last_progress.take()),
            Ok(None) | Err(ResponseStreamError::Lost(_)) => return Ok(()),
            Err(ResponseStreamError::Refused(failure)) => return Err(failure),
        };
        last_progress = Some(progress.clone());
        if progress.generation < since {
            continue;
        }

        let mut traces = SortedMap::new();
        for service in &progress.services {
            let Some(condition) = awaited.get_mut(&service.name).filter(|condition| condition.needs_history(service))
            else {
                continue;
            };
            let (revisions, receipts) = match service_history(session, &service.name).await {
                // The service was removed after this report; the next report shows that.
                Err(failure) if failure.exit == Exit::NotFound => continue,
                history => history?,
            };
            let rescales: Vec<_> =
                revisions.iter().filter_map(|info| Some((info.rescale_of?, info.revision))).collect();
            let trace = condition.trace(service, &rescales, &receipts);
            *condition = trace.awaited;
            traces.insert(service.name.clone(), trace);
        }

        // The receiver is only dropped together with this future.
        drop(reports.send(Report { progress, traces }).await);
    }
}

/// The exit code is `Exit::TimedOut` even after a signal, because only the wait was interrupted.
fn stop_failure(reason: StopReason, awaited: &[(ServiceName, AwaitedChange)]) -> Failure {
    let failure = match reason {
        StopReason::Interrupted => {
            Failure::new(Exit::TimedOut, format!("detached; {CONTINUES_MESSAGE}")).with_fix("follow it: orca status -f")
        }
        StopReason::TimedOut(_) => {
            reason.failure(CONTINUES_MESSAGE).with_fix("follow it: orca status -f, or wait longer with --timeout")
        }
    };

    let undo = awaited.iter().filter_map(|(name, awaited)| match awaited {
        AwaitedChange::Revision(_) | AwaitedChange::Promoted(_) => Some(format!("orca rollback {name}")),
        AwaitedChange::Stopped => Some(format!("orca start {name}")),
        AwaitedChange::Started => Some(format!("orca stop {name}")),
        AwaitedChange::Restarted(_) | AwaitedChange::Scaled(..) | AwaitedChange::Settled | AwaitedChange::Removed => {
            None
        }
    });
    let undo: Vec<String> = undo.collect();
    if undo.is_empty() { failure } else { failure.with_fix(format!("undo it: {}", undo.join("; "))) }
}

#[cfg(test)]
mod tests {
    use orca_model::id::Revision;

    use super::*;
    use crate::output::sample;

    #[test]
    fn the_default_timeout_is_extended_only_while_a_canary_is_observed() {
        assert_eq!(remaining_time_until(sample::seconds_ago(0)), Some(Duration::from_secs(900)));
        assert_eq!(remaining_time_until(sample::seconds_ago(901)), None);
    }

    fn remaining_time_until(until: orca_model::time::Timestamp) -> Option<Duration> {
        let mut progress = sample::update_reports().remove(0);
        progress.at = sample::seconds_ago(900);
        let revision = Revision(5);
        progress.services[0].waiting =
            vec![WaitReason::ForMeasurement { revision, weight: 10, until, requests: 0, requests_min: 20 }];
        remaining_observation_time(&progress)
    }

    #[test]
    fn the_undo_hint_reverses_the_interrupted_command() {
        assert_eq!(undo_hint(AwaitedChange::Revision(Revision(5))).unwrap(), "undo it: orca rollback shop/api");
        assert_eq!(undo_hint(AwaitedChange::Stopped).unwrap(), "undo it: orca start shop/api");
        assert_eq!(undo_hint(AwaitedChange::Removed), None);
        assert_eq!(undo_hint(AwaitedChange::Restarted(Revision(5))), None);
    }

    fn undo_hint(awaited: AwaitedChange) -> Option<String> {
        stop_failure(StopReason::Interrupted, &[(sample::service_name("shop/api"), awaited)]).fixes.get(1).cloned()
    }

    #[test]
    fn every_outcome_is_serialized_as_one_word() {
        let all = [
            Outcome::Unchanged,
            Outcome::Started,
            Outcome::Failed,
            Outcome::Settled(Verdict::InProgress),
            Outcome::Settled(Verdict::RolledBack),
        ];
        let words = serde_json::to_value(all).unwrap();
        assert_eq!(words, serde_json::json!(["unchanged", "started", "failed", "still_going", "rolled_back"]));
    }
}
