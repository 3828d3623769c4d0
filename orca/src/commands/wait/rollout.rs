//! Waits for the cluster to complete a change. The cluster runs the rollout; the client only watches it, reconnects
//! after a lost connection, and can be interrupted at any time.

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::Duration;

use orca_cluster::verdict::trace::Trace;
use orca_cluster::verdict::{Awaited, Verdict};
use orca_model::command::put::ServiceOutcome;
use orca_model::id::{Generation, ServiceName};
use orca_model::report::waiting::Waiting;
use orca_wire::message::client::{Progress, Request};
use serde::Serialize;
use tokio::sync::mpsc;
use tokio::time::{Instant, interval_at, sleep, sleep_until};

use super::{RECONNECT_PAUSE, StopReason, WaitLimit};
use crate::commands::history_of;
use crate::exit::{Exit, Failure};
use crate::moment;
use crate::options::{GlobalOptions, Wait};
use crate::output::Output;
use crate::output::board::{LiveBlock, OutputStream};
use crate::output::progress::{ServiceDependencies, Tracker};
use crate::output::text::{Text, TextStyle};
use crate::session::{ResponseStreamError, Session};

/// The URLs of each service.
pub type Urls = BTreeMap<ServiceName, Vec<String>>;

/// The default for `--timeout`. Rollouts have their own timeouts; this covers waits that need an operator, such as a
/// dependency that never becomes ready. A canary's trial time is added to it.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(10 * 60);
/// The interval of the messages that show in a log that the wait continues.
const HEARTBEAT: Duration = Duration::from_secs(10);
/// The redraw interval of the progress block, which shows elapsed seconds.
const FRAME: Duration = Duration::from_millis(200);
/// The queue length for reports to be drawn. Each report supersedes the previous one.
const WAITING_MAX: usize = 16;
const CONTINUES: &str = "the cluster continues in the background";

/// The timeout and signal handling of a wait.
#[derive(Debug, Clone, Copy, Default)]
pub struct WaitPolicy {
    max: Option<Duration>,
    /// Ctrl-C stops more than the wait, and the caller handles it.
    uninterrupted: bool,
}

impl WaitPolicy {
    pub fn at_most(max: Option<Duration>) -> WaitPolicy {
        WaitPolicy { max, uninterrupted: false }
    }

    #[must_use]
    pub fn uninterrupted(self) -> WaitPolicy {
        WaitPolicy { uninterrupted: true, ..self }
    }

    /// Starts the wait.
    pub fn limit(self) -> WaitLimit {
        if self.uninterrupted { WaitLimit::without_signals(self.max) } else { WaitLimit::start(self.max) }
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
    /// The human-readable form of the result.
    #[serde(skip)]
    summary: Vec<Text>,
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
    pub fn unchanged(index: Generation) -> RolloutResult {
        RolloutResult::at_once(Outcome::Unchanged, Text::plain(format!("Nothing to change (index {index})")))
    }

    pub fn settings(index: Generation) -> RolloutResult {
        let line = Text::plain(format!("Cluster settings changed (index {index})"));
        RolloutResult::at_once(Outcome::Settled(Verdict::Done), line)
    }

    pub fn detached() -> RolloutResult {
        RolloutResult::at_once(
            Outcome::Started,
            Text::plain("Started. ").and(TextStyle::Dim, "Follow it: orca status -f"),
        )
    }

    /// The wait ended early, because the rollouts cannot finish.
    pub fn failed(failure: Failure) -> RolloutResult {
        let (exit_code, error) = (failure.exit.code(), Some(failure));
        RolloutResult {
            outcome: Outcome::Failed,
            exit_code,
            services: Vec::new(),
            urls: None,
            error,
            summary: Vec::new(),
        }
    }

    /// There was nothing to wait for.
    fn at_once(outcome: Outcome, line: Text) -> RolloutResult {
        let exit_code = Exit::Done.code();
        RolloutResult { outcome, exit_code, services: Vec::new(), urls: None, error: None, summary: vec![line] }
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
        let (first, outcome) = (self.error.clone(), self.outcome);
        let (before, others) = match first {
            Some(mut first) => {
                let others = std::mem::take(&mut first.others);
                (vec![first], others)
            }
            None => (Vec::new(), Vec::new()),
        };
        let error = Failure::of_all(before.into_iter().chain(others).chain(refused));
        let exit_code = error.as_ref().map_or(self.exit_code, |failure| failure.exit.code());
        let outcome = match outcome {
            Outcome::Settled(verdict) if verdict.is_failure() => outcome,
            Outcome::Unchanged | Outcome::Started | Outcome::Failed | Outcome::Settled(_) => Outcome::Failed,
        };
        RolloutResult { outcome, exit_code, error, ..self }
    }

    #[must_use]
    pub fn with_urls(self, urls: Urls) -> RolloutResult {
        RolloutResult { urls: Some(urls), ..self }
    }

    pub fn tell(self, output: &Output) -> Result<ExitCode, Failure> {
        if output.json {
            output.object("result", &self);
        } else if let Outcome::Started = self.outcome {
            self.summary.iter().for_each(|line| output.notice(line));
        } else {
            output.lines(&self.summary);
        }
        if !output.json {
            let all = self.urls.iter().flatten();
            let lines = all.flat_map(|(name, urls)| urls.iter().map(move |url| (name.service.as_str(), url)));
            output.lines(&lines.map(|(name, url)| Text::plain(format!("  {name:<20} {url}"))).collect::<Vec<_>>());
        }
        self.error.map_or(Ok(Exit::Done.into()), Err)
    }
}

/// The condition to wait for after a deploy, or `None` if there is none.
pub fn awaited(what: &ServiceOutcome) -> Option<Awaited> {
    match what {
        ServiceOutcome::Created { revision, .. } | ServiceOutcome::Changed { revision, .. } => {
            Some(Awaited::Revision(*revision))
        }
        ServiceOutcome::Unchanged { revision, rolling_out: true, .. } => Some(Awaited::Revision(*revision)),
        // Repeating a failed first deploy changes nothing, but must not count as a success.
        ServiceOutcome::Unchanged { rolling_out: false, proven: false, .. } => Some(Awaited::Settled),
        ServiceOutcome::Unchanged { rolling_out: false, proven: true, .. } => None,
        ServiceOutcome::Removed => Some(Awaited::Removed),
    }
}

/// Waits as the flags specify. `reached` is the state known to be in place.
pub async fn follow(
    session: &Session,
    output: &Output,
    global: &GlobalOptions,
    wait: &Wait,
    waiting: Vec<(ServiceName, Awaited)>,
    reached: Generation,
) -> RolloutResult {
    match (waiting.is_empty(), wait.detach) {
        (true, _) => RolloutResult::unchanged(reached),
        (false, true) => RolloutResult::detached(),
        (false, false) => {
            let patience = WaitPolicy::at_most(global.timeout);
            settle(session, output, waiting, ServiceDependencies::new(), reached, patience).await
        }
    }
}

/// Watches until every awaited change has completed or failed. Reports older than `since` predate the request.
pub async fn settle(
    session: &Session,
    output: &Output,
    awaited: Vec<(ServiceName, Awaited)>,
    needs: ServiceDependencies,
    since: Generation,
    patience: WaitPolicy,
) -> RolloutResult {
    let mut limit = patience.limit();
    within(session, output, awaited, needs, since, &mut limit).await
}

/// As [`settle`], for a command that has waited before.
pub async fn within(
    session: &Session,
    output: &Output,
    awaited: Vec<(ServiceName, Awaited)>,
    needs: ServiceDependencies,
    since: Generation,
    limit: &mut WaitLimit,
) -> RolloutResult {
    let mut tracker = Tracker::new(awaited.clone(), needs, moment::now());
    let mut watch = RolloutWatcher { output, board: LiveBlock::new(OutputStream::Err), since };
    let (outcome, error) = match Box::pin(watch.run(session, &awaited, &mut tracker, limit)).await {
        Ok(()) => (Outcome::Settled(tracker.verdict()), tracker.failure()),
        Err(failure) if failure.exit == Exit::TimedOut => {
            let failure = tracker.explain(failure, &output.side_screen(moment::now()));
            (Outcome::Settled(Verdict::Going), Some(failure))
        }
        Err(failure) => (Outcome::Failed, Some(failure.why(CONTINUES))),
    };
    let services = tracker.verdicts().map(|(service, verdict, receipt)| ServiceResult {
        service: service.clone(),
        outcome: verdict,
        receipt: receipt.cloned(),
        error: tracker.failure_of(service),
    });
    RolloutResult {
        outcome,
        exit_code: error.as_ref().map_or(Exit::Done, |failure| failure.exit).code(),
        services: services.collect(),
        urls: None,
        error,
        summary: tracker.summary(&output.screen(moment::now())),
    }
}

/// One report of the cluster, with the history of the services that have changed again since the awaited revision.
struct Report {
    progress: Progress,
    traces: BTreeMap<ServiceName, Trace>,
}

struct RolloutWatcher<'a> {
    output: &'a Output,
    board: LiveBlock,
    since: Generation,
}

impl RolloutWatcher<'_> {
    async fn run(
        &mut self,
        session: &Session,
        awaited: &[(ServiceName, Awaited)],
        tracker: &mut Tracker,
        limit: &mut WaitLimit,
    ) -> Result<(), Failure> {
        let (reports, mut coming) = mpsc::channel::<Report>(WAITING_MAX);
        let feeding = feed(session, awaited, self.since, reports);
        tokio::pin!(feeding);
        let now = Instant::now();
        let mut heartbeat = interval_at(now + HEARTBEAT, HEARTBEAT);
        let mut frame = interval_at(now + FRAME, FRAME);
        let (has_timeout, mut patience) = (limit.has_timeout(), WAIT_TIMEOUT);
        let ended = loop {
            tokio::select! {
                Some(report) = coming.recv() => {
                    if let Some(trial) = trial_left(&report.progress) {
                        patience = patience.max(now.elapsed() + trial + WAIT_TIMEOUT);
                    }
                    if self.take(report, tracker) {
                        heartbeat.reset();
                    }
                    if tracker.is_over() {
                        break Ok(());
                    }
                }
                failure = &mut feeding => break Err(failure),
                _ = heartbeat.tick() => self.beat(tracker),
                _ = frame.tick(), if self.output.live => self.draw(tracker),
                reason = limit.reached() => break Err(gave_up(reason, awaited)),
                () = sleep_until(now + patience), if !has_timeout => {
                    break Err(gave_up(StopReason::TimedOut(patience), awaited));
                }
            }
        };
        if self.output.live {
            // The final frame stays on the screen.
            self.draw(tracker);
        }
        ended
    }

    /// Returns whether anything was printed.
    fn take(&mut self, report: Report, tracker: &mut Tracker) -> bool {
        let Report { mut progress, traces } = report;
        if self.output.json {
            self.output.object("progress", &progress);
        }
        for service in &mut progress.services {
            if let Some(trace) = traces.get(&service.name) {
                tracker.redirect(&service.name, trace.awaited);
                trace.apply(service);
            }
        }
        let news = tracker.take(&progress);
        if self.output.live {
            self.draw(tracker);
        } else {
            news.iter().for_each(|line| self.output.notice(line));
        }
        !news.is_empty()
    }

    fn beat(&self, tracker: &Tracker) {
        if !self.output.live {
            tracker.heartbeat(&self.output.side_screen(moment::now())).iter().for_each(|line| self.output.notice(line));
        }
    }

    fn draw(&mut self, tracker: &Tracker) {
        let screen = self.output.side_screen(moment::now());
        self.board.draw(&tracker.draw(&screen), screen.width, screen.colour);
    }
}

/// The time until the last canary trial or `min_healthy_secs` ends, if that is in the future.
fn trial_left(progress: &Progress) -> Option<Duration> {
    let left = progress.services.iter().flat_map(|service| &service.waiting).filter_map(|waiting| {
        let (Waiting::ForMeasurement { until, .. } | Waiting::ForMinHealthy { until, .. }) = waiting else {
            return None;
        };
        Some(until.since(progress.at))
    });
    left.max().filter(|left| !left.is_zero())
}

/// Forwards the cluster's reports, over as many connections as it takes. Ends only with a failure that is not transient.
async fn feed(
    session: &Session,
    awaited: &[(ServiceName, Awaited)],
    since: Generation,
    reports: mpsc::Sender<Report>,
) -> Failure {
    let request = Request::Watch { services: awaited.iter().map(|(name, _)| name.clone()).collect(), changes: true };
    let mut awaited: BTreeMap<ServiceName, Awaited> = awaited.iter().cloned().collect();
    loop {
        match forward(session, &request, &mut awaited, since, &reports).await {
            Err(failure) if !failure.is_transient() => return failure,
            Err(failure) => tracing::info!(%failure, "connection lost; reconnecting"),
            Ok(()) => tracing::info!("progress stream closed; reconnecting"),
        }
        session.start_over();
        sleep(RECONNECT_PAUSE).await;
    }
}

/// Forwards the reports of one stream until it ends.
async fn forward(
    session: &Session,
    request: &Request,
    awaited: &mut BTreeMap<ServiceName, Awaited>,
    since: Generation,
    reports: &mpsc::Sender<Report>,
) -> Result<(), Failure> {
    let mut following = session.follow(request).await?;
    let mut whole: Option<Progress> = None;
    loop {
        let progress = match following.next::<Progress>().await {
            Ok(Some(progress)) => progress.after(whole.take()),
            Ok(None) | Err(ResponseStreamError::Lost(_)) => return Ok(()),
            Err(ResponseStreamError::Refused(failure)) => return Err(failure),
        };
        whole = Some(progress.clone());
        if progress.generation < since {
            continue;
        }
        let mut traces = BTreeMap::new();
        for service in &progress.services {
            let Some(own) = awaited.get_mut(&service.name).filter(|own| own.needs_history(service)) else { continue };
            let (revisions, receipts) = match history_of(session, &service.name).await {
                // It was removed after this report, as the next one will show.
                Err(failure) if failure.exit == Exit::NotFound => continue,
                history => history?,
            };
            let rescales: Vec<_> = revisions.iter().filter_map(|one| Some((one.rescale_of?, one.revision))).collect();
            let trace = own.trace(service, &rescales, &receipts);
            *own = trace.awaited;
            traces.insert(service.name.clone(), trace);
        }
        // The receiver is only dropped together with this future.
        drop(reports.send(Report { progress, traces }).await);
    }
}

/// Exit code 9 also after a signal: only the wait was interrupted.
fn gave_up(reason: StopReason, awaited: &[(ServiceName, Awaited)]) -> Failure {
    let failure = match reason {
        StopReason::Interrupted => {
            Failure::new(Exit::TimedOut, format!("detached; {CONTINUES}")).fix("follow it: orca status -f")
        }
        StopReason::TimedOut(_) => {
            reason.failure(CONTINUES).fix("follow it: orca status -f, or wait longer with --timeout")
        }
    };
    let undo = awaited.iter().filter_map(|(name, awaited)| match awaited {
        Awaited::Revision(_) | Awaited::Promoted(_) => Some(format!("orca rollback {name}")),
        Awaited::Stopped => Some(format!("orca start {name}")),
        Awaited::Started => Some(format!("orca stop {name}")),
        Awaited::Scaled(..) | Awaited::Settled | Awaited::Removed => None,
    });
    let undo: Vec<String> = undo.collect();
    if undo.is_empty() { failure } else { failure.fix(format!("undo it: {}", undo.join("; "))) }
}

#[cfg(test)]
mod tests {
    use orca_model::id::Revision;

    use super::*;
    use crate::output::sample;

    #[test]
    fn the_default_timeout_is_extended_only_while_a_trial_is_running() {
        let left = |until| {
            let mut progress = sample::update().remove(0);
            progress.at = sample::at(900);
            let revision = Revision(5);
            progress.services[0].waiting =
                vec![Waiting::ForMeasurement { revision, weight: 10, until, requests: 0, requests_min: 20 }];
            trial_left(&progress)
        };
        assert_eq!(left(sample::at(0)), Some(Duration::from_secs(900)));
        assert_eq!(left(sample::at(901)), None);
    }

    #[test]
    fn the_undo_hint_reverses_the_command_that_gave_up() {
        let undo =
            |awaited| gave_up(StopReason::Interrupted, &[(sample::name("shop/api"), awaited)]).fix.get(1).cloned();
        assert_eq!(undo(Awaited::Revision(Revision(5))).unwrap(), "undo it: orca rollback shop/api");
        assert_eq!(undo(Awaited::Stopped).unwrap(), "undo it: orca start shop/api");
        assert_eq!(undo(Awaited::Removed), None);
    }

    #[test]
    fn programs_read_one_word_whether_it_was_waited_for_or_not() {
        let all = [
            Outcome::Unchanged,
            Outcome::Started,
            Outcome::Failed,
            Outcome::Settled(Verdict::Going),
            Outcome::Settled(Verdict::RolledBack),
        ];
        let words = serde_json::to_value(all).unwrap();
        assert_eq!(words, serde_json::json!(["unchanged", "started", "failed", "still_going", "rolled_back"]));
    }
}
