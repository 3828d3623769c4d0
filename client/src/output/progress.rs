//! Displays the progress of a rollout, as a log of changes or as a redrawn block. It only reads the cluster's reports,
//! so killing the CLI does not affect the rollout.
//!
//! Each report has the complete status of the services. The [`Tracker`] compares it with the previous one to find the
//! changes, and derives a [`Verdict`] for each service: whether the awaited change is in progress, done or has failed.
//! A replica is *old* if the first report has it with another revision than the awaited one, and otherwise *new*.
//! A *one-off* replica runs once to completion, and a *leaving* replica no longer receives new requests.

mod brief;
mod result;

use orca_cluster::verdict::{AwaitedChange, Verdict, verdicts};
use orca_model::collections::{SortedMap, SortedSet, StableSort as _};
use orca_model::diagnosis::phase_label;
use orca_model::human::{age, count};
use orca_model::id::{ReplicaId, ServiceName};
use orca_model::report::replica::{self, Cause, Phase};
use orca_model::status::{ReplicaStatus, ServiceState, ServiceStatus};
use orca_model::terminal::visible_line;
use orca_model::time::Timestamp;
use orca_presentation::cells::in_flight_count;
use orca_presentation::labels::{self, PREPARING};
use orca_wire::message::client::Progress;

use self::brief::BriefLog;
pub use self::result::receipt_lines;
use super::text::{Align, Text, TextStyle, table};
use super::{Screen, SizeUnits, status};
use crate::time;

/// For each service, the services that must be ready before it starts.
pub type ServiceDependencies = SortedMap<ServiceName, SortedSet<ServiceName>>;

/// The observed state of one service's rollout.
#[derive(Debug)]
struct TrackedRollout {
    awaited: AwaitedChange,
    /// The old replicas, which existed before the rollout.
    old: SortedSet<ReplicaId>,
    /// Every replica that a report has listed, both old and new, even if it has stopped since.
    replicas: SortedMap<ReplicaId, TrackedReplica>,
    /// `None` until the first report that has the service.
    latest_status: Option<ServiceStatus>,
    verdict: Verdict,
    /// Whether the rollout's failure has already been printed.
    is_failure_reported: bool,
    /// Whether a report has shown the service with a canary. This changes the wording of a failure.
    was_canary: bool,
    log: BriefLog,
}

/// One change between two reports.
struct Step {
    /// The service, with the replica and its node if the change concerns one.
    subject: Text,
    style: TextStyle,
    text: String,
}

impl Step {
    fn into_line(self) -> Text {
        self.subject.append(TextStyle::Plain, ": ").append(self.style, self.text)
    }
}

#[derive(Debug)]
struct TrackedReplica {
    first_seen: Timestamp,
    status: ReplicaStatus,
    /// The replica's number of connections when it started draining.
    connections_at_drain: Option<u64>,
    stopped_at: Option<Timestamp>,
}

/// Tracks all rollouts that one command waits for.
#[derive(Debug)]
pub struct Tracker {
    started: Timestamp,
    rollouts: SortedMap<ServiceName, TrackedRollout>,
    /// Orders the failures in the final result, so that a dependency precedes the services that need it.
    dependencies: ServiceDependencies,
    size_units: SizeUnits,
    /// Whether the lines are limited to those that a [`BriefLog`] admits.
    is_brief: bool,
}

impl Tracker {
    pub fn new(
        awaited: impl IntoIterator<Item = (ServiceName, AwaitedChange)>,
        dependencies: ServiceDependencies,
        started: Timestamp,
    ) -> Tracker {
        let rollouts = awaited.into_iter().map(|(name, awaited)| (name, TrackedRollout::new(awaited))).collect();
        Tracker { started, rollouts, dependencies, size_units: SizeUnits::Decimal, is_brief: false }
    }

    #[must_use]
    pub fn with_size_units(self, size_units: SizeUnits) -> Tracker {
        Tracker { size_units, ..self }
    }

    #[must_use]
    pub fn with_brief_log(self, is_brief: bool) -> Tracker {
        Tracker { is_brief, ..self }
    }

    /// Applies a progress report, and returns one line for each change.
    pub fn apply(&mut self, progress: &Progress) -> Vec<Text> {
        let mut lines = Vec::new();
        let verdicts =
            verdicts(self.rollouts.iter().map(|(name, rollout)| (name, rollout.awaited)), &progress.services);
        let services: SortedMap<&ServiceName, &ServiceStatus> =
            progress.services.iter().map(|service| (&service.name, service)).collect();

        for (name, rollout) in self.rollouts.iter_mut().filter(|(_, rollout)| !rollout.is_final()) {
            let service = services.get(name).copied();
            let mut steps = rollout.apply(name, service, progress.at, self.size_units, self.is_brief);
            if self.is_brief {
                steps.retain(|step| rollout.log.admit_step(step.style, &step.text, progress.at));
            }
            lines.extend(steps.into_iter().map(Step::into_line));
            rollout.verdict = verdicts[name];
        }

        // With several services the command keeps waiting after a failure, so each failure gets a line when it occurs.
        // With one service, the command ends and reports the failure in full.
        if self.rollouts.len() > 1 {
            for (name, rollout) in &mut self.rollouts {
                let has_failed = rollout.verdict.is_failure();
                if has_failed && !rollout.is_failure_reported {
                    let text = Text::styled(TextStyle::Bold, name.to_string()).append(TextStyle::Plain, ": ");
                    let line = if self.is_brief { rollout.failure_word() } else { rollout.failure_line(name) };
                    lines.push(text.concat(line));
                }
                rollout.is_failure_reported = has_failed;
            }
        }

        lines
    }

    /// Replaces the change that is awaited for a service, because another revision continues its rollout. A rollout
    /// with a final verdict is not affected.
    pub fn redirect(&mut self, name: &ServiceName, awaited: AwaitedChange) {
        if let Some(rollout) = self.rollouts.get_mut(name).filter(|rollout| !rollout.is_final()) {
            rollout.awaited = awaited;
        }
    }

    pub fn is_finished(&self) -> bool {
        self.rollouts.values().all(|rollout| rollout.verdict != Verdict::InProgress)
    }

    /// The block that is redrawn during the rollout.
    pub fn draw(&self, screen: &Screen) -> Vec<Text> {
        let has_several = self.rollouts.len() > 1;
        self.rollouts.iter().flat_map(|(name, rollout)| rollout.draw(screen, name, has_several)).collect()
    }

    /// Describes the pending work, for output without a redrawn block.
    pub fn heartbeat(&mut self, screen: &Screen) -> Vec<Text> {
        let elapsed = age(screen.now.since(self.started));
        let mut lines = Vec::new();
        for (name, rollout) in self.rollouts.iter_mut().filter(|(_, rollout)| rollout.verdict == Verdict::InProgress) {
            let is_downloading = rollout.is_downloading();
            if !self.is_brief || rollout.log.admit_heartbeat(is_downloading, screen.now) {
                lines.push(Text::plain(format!("{name}: still waiting after {elapsed}: {}", rollout.reasons(screen))));
            }
        }
        lines
    }
}

impl TrackedRollout {
    fn new(awaited: AwaitedChange) -> TrackedRollout {
        TrackedRollout {
            awaited,
            old: SortedSet::new(),
            replicas: SortedMap::new(),
            latest_status: None,
            verdict: Verdict::InProgress,
            is_failure_reported: false,
            was_canary: false,
            log: BriefLog::default(),
        }
    }

    /// Whether a replica downloads an image whose size is known.
    fn is_downloading(&self) -> bool {
        let replicas = self.latest_status.iter().flat_map(|service| &service.replicas);
        replicas.filter_map(|replica| replica.pulling).any(|progress| !progress.compiling && progress.total.is_some())
    }

    /// Whether the verdict can no longer change. The command may still wait for other services, but it then ignores
    /// later reports about this one.
    fn is_final(&self) -> bool {
        match self.verdict {
            Verdict::InProgress | Verdict::Canary => false,
            Verdict::Done | Verdict::RolledBack | Verdict::Superseded => true,
            // A service for which no new revision is awaited can still recover, for example when its dependency does.
            Verdict::Degraded => self.awaited.revision().is_some(),
        }
    }

    /// Describes why the rollout has not finished. The text follows the word "waiting".
    fn reasons(&self, screen: &Screen) -> String {
        let Some(service) = &self.latest_status else { return "for the first report".to_owned() };
        let reasons = status::wait_reasons(screen, &[], service);
        if reasons.is_empty() { "for the next report".to_owned() } else { reasons.join("; ") }
    }

    /// Records the status of the service in one report, and returns a step for each change. `service` is `None` if the
    /// report does not have it.
    fn apply(
        &mut self,
        name: &ServiceName,
        service: Option<&ServiceStatus>,
        at: Timestamp,
        units: SizeUnits,
        is_brief: bool,
    ) -> Vec<Step> {
        let mut steps = Vec::new();
        let mut emit = |replica: Option<&ReplicaStatus>, style: TextStyle, text: String| {
            let mut subject = Text::styled(TextStyle::Bold, name.to_string());
            if let Some(replica) = replica {
                subject = subject.append(TextStyle::Plain, format!(" {} on {}", replica.id, replica.node_name));
            }
            steps.push(Step { subject, style, text });
        };

        if let Some(service) = service {
            for replica in &service.replicas {
                let changes = self.apply_replica(service, replica, at, units, is_brief);
                for (style, text) in changes {
                    emit(Some(replica), style, text);
                }
            }
        }

        // A replica that the report no longer lists has stopped.
        let replicas = service.map_or(&[][..], |service| &service.replicas);
        for tracked in self.replicas.values_mut() {
            let is_present =
                replicas.iter().any(|replica| replica.id == tracked.status.id && replica.phase != Phase::Gone);
            if !is_present && tracked.stopped_at.is_none() {
                tracked.stopped_at = Some(at);
                emit(Some(&tracked.status), TextStyle::Dim, "stopped".to_owned());
            }
        }

        // A removed service keeps its last observed status.
        let Some(service) = service else { return steps };

        let was_rolling_back = self.latest_status.as_ref().is_some_and(is_rolling_back);
        if is_rolling_back(service) && !was_rolling_back {
            let reason = service.rollout.as_ref().and_then(|rollout| rollout.reason.as_ref());
            // A brief log has already named the problem, and the result explains it.
            let reason = reason.filter(|_| !self.log.has_problems()).map(|reason| format!(": {reason}"));
            emit(None, TextStyle::Red, format!("rolling back to {}{}", service.revision, reason.unwrap_or_default()));
        }

        self.was_canary |= service.state == ServiceState::Canary;
        self.latest_status = Some(service.clone());
        steps
    }

    /// Records the status of one replica, and describes its changes since the previous report.
    fn apply_replica(
        &mut self,
        service: &ServiceStatus,
        replica: &ReplicaStatus,
        at: Timestamp,
        units: SizeUnits,
        is_brief: bool,
    ) -> Vec<(TextStyle, String)> {
        let is_first_report = self.latest_status.is_none();
        let has_awaited_revision = self.awaited.revision() == Some(replica.revision);
        if is_first_report && !has_awaited_revision {
            self.old.insert(replica.id);
        }

        let is_old = self.old.contains(&replica.id);
        let before = self.replicas.get(&replica.id).map(|tracked| &tracked.status);
        let mut changes = Vec::new();
        if !is_old {
            report_new_replica(before, replica, units, |style, text| changes.push((style, text)));
        }

        // A leaving replica is expected to exit, so its exits and errors are not reported.
        if !replica.leaving {
            // An exit that an old replica already has in its first report occurred before the rollout.
            let exit_predates_rollout = is_old && before.is_none();
            if !exit_predates_rollout {
                changes.extend(describe_new_exit(before, replica, is_brief));
            }
            changes.extend(describe_new_error(service, before, replica));
        }

        // The start of a drain gets a line, except in the first report: that drain began before the command watched.
        let starts_leaving = replica.leaving && before.is_none_or(|before| !before.leaving);
        let connections = in_flight_count(replica);
        if starts_leaving && !is_first_report {
            let text = if replica.is_one_off { "running to completion".to_owned() } else { draining_text(connections) };
            changes.push((TextStyle::Plain, text));
        }

        let tracked = self.replicas.entry(replica.id).or_insert_with(|| TrackedReplica {
            first_seen: at,
            status: replica.clone(),
            connections_at_drain: None,
            stopped_at: None,
        });
        if starts_leaving {
            tracked.connections_at_drain = Some(connections);
        }
        tracked.status = replica.clone();

        changes
    }

    /// This service's part of the redrawn block. `has_several` means that the block has other services too.
    fn draw(&self, screen: &Screen, name: &ServiceName, has_several: bool) -> Vec<Text> {
        let mut lines = Vec::new();
        let Some(service) = &self.latest_status else {
            return vec![Text::styled(TextStyle::Dim, format!("  {name}: waiting for the first report"))];
        };

        let indent = if has_several { 4 } else { 2 };
        if has_several {
            let (style, symbol, word) = match service.job {
                true => labels::service(service),
                false => labels::state(service.state),
            };
            lines.push(
                Text::styled(style, format!("  {symbol} "))
                    .append(TextStyle::Bold, name.to_string())
                    .append(style, format!("  {word}")),
            );
        }

        let alignments = [Align::Left, Align::Left, Align::Right];
        lines.extend(table(indent, &alignments, self.replica_rows(screen, service)));

        let prefix = " ".repeat(indent);
        if let Some(rollout) = service.rollout.as_ref().filter(|rollout| rollout.is_rollback) {
            let reason = rollout.reason.clone().unwrap_or_default();
            let label = Text::styled(TextStyle::Yellow, format!("{prefix}rolling back to {}: ", service.revision));
            lines.push(label.append(TextStyle::Plain, reason));
        }

        if self.verdict == Verdict::InProgress {
            let waiting = status::wait_reasons(screen, &[], service).into_iter();
            lines.extend(waiting.map(|text| Text::styled(TextStyle::Dim, format!("{prefix}waiting {text}"))));
        }
        if has_several && self.verdict.is_failure() {
            lines.push(Text::plain(prefix).concat(self.failure_line(name)));
        }

        lines.into_iter().map(|line| line.truncate(screen.width)).collect()
    }

    /// Each row pairs a new replica with an old one that is leaving or has stopped. They are paired by position only.
    /// An old replica that still serves has no row.
    fn replica_rows(&self, screen: &Screen, service: &ServiceStatus) -> Vec<Vec<Text>> {
        let mut new: Vec<&TrackedReplica> = Vec::new();
        let mut old: Vec<&TrackedReplica> = Vec::new();
        for tracked in self.replicas.values() {
            if !self.old.contains(&tracked.status.id) {
                new.push(tracked);
            } else if tracked.status.leaving || tracked.stopped_at.is_some() {
                old.push(tracked);
            }
        }

        // The new replicas are in the order of their appearance. Among the old ones, those that have stopped are first.
        new.stable_sort_by_key(|tracked| (tracked.first_seen, tracked.status.id));
        old.stable_sort_by_key(|tracked| (tracked.stopped_at.is_none(), tracked.status.id));

        (0..new.len().max(old.len()))
            .map(|index| replica_row(screen, service, new.get(index).copied(), old.get(index).copied()))
            .collect()
    }
}

fn is_rolling_back(service: &ServiceStatus) -> bool {
    service.rollout.as_ref().is_some_and(|rollout| rollout.is_rollback)
}

/// Emits the steps of a new replica's start since its status `before`: the pull of its image, and its changes of phase.
fn report_new_replica(
    before: Option<&ReplicaStatus>,
    current: &ReplicaStatus,
    units: SizeUnits,
    mut emit: impl FnMut(TextStyle, String),
) {
    if let Some(pulled) = current.pulled
        && before.is_none_or(|before| before.pulled.is_none())
    {
        emit(TextStyle::Plain, pulled_text(units, pulled));
    }

    if let Some(reason) = &current.registry_error
        && before.is_none_or(|before| before.registry_error.is_none())
    {
        emit(TextStyle::Yellow, format!("using the node's cached image because the pull failed: {reason}"));
    }

    let is_same_phase = before.is_some_and(|before| before.phase == current.phase);
    if is_same_phase {
        // `Pulling` includes the preparation before the download, so the download can start without a change of phase.
        let was_transferring = before.is_some_and(is_transferring);
        if is_transferring(current) && !was_transferring {
            emit(TextStyle::Plain, phase_label(Phase::Pulling).to_owned());
        }
        return;
    }

    match current.phase {
        Phase::Ready if current.is_one_off => emit(TextStyle::Plain, "running".to_owned()),
        Phase::Ready => emit(TextStyle::Green, ready_text(current)),
        Phase::Unknown => emit(TextStyle::Yellow, "its node is unreachable".to_owned()),
        Phase::Unready => emit(TextStyle::Red, "no longer ready".to_owned()),
        Phase::Pulling | Phase::Starting => {
            let is_preparing = current.phase == Phase::Pulling && !is_transferring(current);
            let word = if is_preparing { PREPARING } else { phase_label(current.phase) };

            // A replica that was backing off is retrying, so the line includes the error of its previous attempt.
            let backing_off = before.filter(|before| before.phase == Phase::BackOff);
            match backing_off.and_then(|before| before.current_error.as_ref()) {
                Some(error) => {
                    emit(TextStyle::Plain, format!("{word} again: {}", status::describe_cause(&error.cause)))
                }
                None => emit(TextStyle::Plain, word.to_owned()),
            }
        }
        Phase::Pending
        | Phase::Creating
        | Phase::Prepared
        | Phase::BackOff
        | Phase::Ended
        | Phase::Stopping
        | Phase::Gone => {}
    }
}

/// Describes the last exit of a replica, unless its status `before` already had that exit.
fn describe_new_exit(
    before: Option<&ReplicaStatus>,
    current: &ReplicaStatus,
    is_brief: bool,
) -> Option<(TextStyle, String)> {
    let exit = current.last_exit.as_ref()?;
    let known_exit = before.and_then(|before| before.last_exit.as_ref());
    if known_exit.is_some_and(|known| is_same_exit(known, exit)) {
        return None;
    }

    let outcome = if exit.ended_by_reboot {
        "was stopped by a reboot of its node".to_owned()
    } else if exit.out_of_memory {
        "ran out of memory and was killed".to_owned()
    } else {
        format!("exited with code {}", exit.code)
    };
    let runtime = time::format_elapsed(std::time::Duration::from_millis(exit.after_ms));
    // A brief log leaves the log lines to the final error.
    let last_line = exit.last_lines.last().filter(|_| !is_brief);
    let last_line = last_line.map(|line| format!("; last log line: {}", visible_line(line))).unwrap_or_default();

    let is_final_success = exit.code == 0 && current.phase == Phase::Ended;
    let style = if is_final_success { TextStyle::Plain } else { TextStyle::Red };
    Some((style, format!("{outcome} after {runtime}{last_line}")))
}

/// Describes the error of a replica, unless its status `before` had an error of the same kind.
fn describe_new_error(
    service: &ServiceStatus,
    before: Option<&ReplicaStatus>,
    current: &ReplicaStatus,
) -> Option<(TextStyle, String)> {
    let error = current.current_error.as_ref()?;
    if before.is_some_and(|before| has_same_error(before, current)) {
        return None;
    }

    match error.cause {
        // `describe_new_exit` reports an exit. A failing probe is normal while the application is still starting.
        Cause::Exited | Cause::ProbeFailing { .. } => None,
        _ => Some((TextStyle::Red, error_text(service, current, &error.cause))),
    }
}

/// Whether a download is in progress. `pulling` also has the progress of compiling a Wasm module, which is excluded.
fn is_transferring(replica: &ReplicaStatus) -> bool {
    replica.pulling.is_some_and(|progress| !progress.compiling)
}

fn has_same_error(before: &ReplicaStatus, current: &ReplicaStatus) -> bool {
    let kind =
        |replica: &ReplicaStatus| replica.current_error.as_ref().map(|error| std::mem::discriminant(&error.cause));
    kind(before) == kind(current)
}

/// Whether two reports describe the same exit. Its time is converted with the leader's clock, so it may shift slightly
/// between reports when that clock drifts or the leader changes. All other fields must be equal.
fn is_same_exit(known: &replica::Exit, exit: &replica::Exit) -> bool {
    const SHIFT_MAX_MS: u64 = 100;
    known.at.0.abs_diff(exit.at.0) <= SHIFT_MAX_MS && *exit == replica::Exit { at: exit.at, ..known.clone() }
}

fn pulled_text(units: SizeUnits, pulled: replica::PullSummary) -> String {
    format!(
        "pulled {} in {}",
        units.format(pulled.bytes),
        time::format_elapsed(std::time::Duration::from_millis(pulled.millis))
    )
}

fn draining_text(connections: u64) -> String {
    if connections == 0 {
        "draining".to_owned()
    } else {
        format!("draining, {} left", count(connections, "connection"))
    }
}

fn ready_text(replica: &ReplicaStatus) -> String {
    match replica.ready_after_ms {
        Some(millis) => format!("ready after {}", time::format_elapsed(std::time::Duration::from_millis(millis))),
        None => "ready".to_owned(),
    }
}

/// The row of a new replica and the one that it replaces. Its cells are the node, the steps so far and their duration.
fn replica_row(
    screen: &Screen,
    service: &ServiceStatus,
    new: Option<&TrackedReplica>,
    old: Option<&TrackedReplica>,
) -> Vec<Text> {
    let node = new.or(old).map(|tracked| tracked.status.node_name.clone()).unwrap_or_default();
    let mut parts: Vec<(TextStyle, String)> = Vec::new();

    if let Some(tracked) = new {
        let replica = &tracked.status;
        parts.extend(replica.pulled.map(|pulled| (TextStyle::Plain, pulled_text(screen.size_units(), pulled))));
        let error = replica.current_error.as_ref().map(|error| error_text(service, replica, &error.cause));
        parts.push(match (replica.phase, tracked.stopped_at, error) {
            (_, Some(_), _) => (TextStyle::Dim, "stopped".to_owned()),
            (Phase::Ready, None, _) => (TextStyle::Green, ready_text(replica)),
            (phase, None, Some(error)) => (TextStyle::Red, format!("{}: {error}", phase_label(phase))),
            (Phase::Pulling, None, None) => (TextStyle::Cyan, status::describe_pull(screen, replica)),
            (phase, None, None) => (
                TextStyle::Cyan,
                format!("{} {}", phase_label(phase), time::format_elapsed(screen.now.since(replica.since))),
            ),
        });
    }

    if let Some(tracked) = old {
        let connections_at_drain = tracked.connections_at_drain.unwrap_or(0);
        if tracked.stopped_at.is_none() {
            parts.push((TextStyle::Plain, draining_text(in_flight_count(&tracked.status)) + " ..."));
        } else {
            if connections_at_drain > 0 {
                parts.push((TextStyle::Plain, format!("{} drained", count(connections_at_drain, "connection"))));
            }
            parts.push((TextStyle::Dim, if new.is_some() { "old stopped" } else { "stopped" }.to_owned()));
        }
    }

    let mut text = Text::new();
    for (index, (style, part)) in parts.into_iter().enumerate() {
        if index > 0 {
            text = text.append(TextStyle::Dim, " | ");
        }
        text = text.append(style, part);
    }

    // The last cell has the duration of the replacement, once the old replica has stopped.
    let first_seen = new.or(old).map(|tracked| tracked.first_seen);
    let stopped_at = old.and_then(|tracked| tracked.stopped_at);
    let elapsed = match (first_seen, stopped_at) {
        (Some(first_seen), Some(stopped_at)) => time::format_elapsed(stopped_at.since(first_seen)),
        _ => String::new(),
    };

    vec![Text::plain(node), text, Text::styled(TextStyle::Dim, elapsed)]
}

/// The service's diagnosis if it concerns this replica, or else the replica's own error.
fn error_text(service: &ServiceStatus, replica: &ReplicaStatus, cause: &Cause) -> String {
    if let Some(diagnosis) = service.diagnosis.as_ref().filter(|diagnosis| diagnosis.replica == Some(replica.id)) {
        return diagnosis.cause.clone();
    }
    match (cause, &replica.last_exit) {
        (Cause::Exited, Some(exit)) => format!("it exited with code {}", exit.code),
        (cause, _) => status::describe_cause(cause),
    }
}

#[cfg(test)]
mod tests {
    use expect_test::expect;
    use orca_model::id::{Generation, Revision};
    use orca_model::report::replica::{PullProgress, PullSummary};
    use orca_model::report::waiting::WaitReason;
    use orca_model::status::RolloutStatus;

    use super::super::render_failure;
    use super::super::sample::{self, rollout, screen, seconds_ago, service_name, to_plain_text};
    use super::*;
    use crate::exit::{Exit, Failure};

    pub fn tracker(awaited: AwaitedChange) -> Tracker {
        Tracker::new([(service_name("shop/api"), awaited)], ServiceDependencies::new(), seconds_ago(4))
    }

    #[test]
    fn an_update_is_reported_line_by_line_and_drawn_as_a_block() {
        let mut tracker = tracker(AwaitedChange::Revision(Revision(5)));
        let mut transcript = String::new();
        for progress in sample::update_reports() {
            transcript.push_str(&to_plain_text(&tracker.apply(&progress)));
            transcript.push_str("----\n");
            transcript.push_str(&to_plain_text(&tracker.draw(&Screen { now: progress.at, ..screen() })));
            transcript.push_str("====\n");
        }
        transcript.push_str(&to_plain_text(&tracker.summary(&screen())));
        expect![[r#"
            ----
            ====
            shop/api r1 on n1: draining, 214 connections left
            shop/api r3 on n1: pulled 12.4 MB in 1.1s
            shop/api r3 on n1: ready after 0.8s
            ----
              n1  pulled 12.4 MB in 1.1s | ready after 0.8s | draining, 214 connections left ...
            ====
            shop/api r2 on n1: draining, 31 connections left
            shop/api r4 on n1: ready after 0.7s
            shop/api r1 on n1: stopped
            ----
              n1  pulled 12.4 MB in 1.1s | ready after 0.8s | 214 connections drained | old stopped  2.0s
              n1  ready after 0.7s | draining, 31 connections left ...
            ====
            shop/api r2 on n1: stopped
            ----
              n1  pulled 12.4 MB in 1.1s | ready after 0.8s | 214 connections drained | old stopped  2.0s
              n1  ready after 0.7s | 31 connections drained | old stopped                            1.0s
            ====
            Done in 11.6s.  Requests during deploy: 48,211.  5xx: 0 (before: 0).  p99 41 ms (before: 40 ms).  Cut connections: 0.
            Receipt: orca history shop/api.  Undo: orca rollback shop/api --to v4
        "#]].assert_eq(&transcript);
        assert!(tracker.is_finished() && tracker.failure().is_none());
    }

    #[test]
    fn a_brief_log_has_no_line_for_an_ordinary_update() {
        let mut tracker = tracker(AwaitedChange::Revision(Revision(5))).with_brief_log(true);
        for progress in sample::update_reports() {
            assert_eq!(to_plain_text(&tracker.apply(&progress)), "");
        }
        assert!(tracker.is_finished());
    }

    #[test]
    fn a_pull_shows_its_progress_and_does_not_count_towards_the_ready_timeout() {
        let mut tracker = Tracker::new(
            [(service_name("shop/worker"), AwaitedChange::Revision(Revision(2)))],
            ServiceDependencies::new(),
            seconds_ago(200),
        );
        let mut service = sample::worker();
        // The rollout started 200 s ago and placed the replica 190 s ago. After a pull of 180 s, only 10 s count.
        service.diagnosis = None;
        service.rollout = Some(RolloutStatus { started: seconds_ago(200), ..rollout(2, 1) });
        service.waiting =
            vec![WaitReason::ForReady { replica: ReplicaId(9), since: seconds_ago(190), current_error: None }];

        let mut transcript = String::new();
        let pulling = PullProgress::transfer(12_400_000, Some(80_100_000));
        let pulled = PullSummary { bytes: 80_100_000, millis: 180_000 };
        for (phase, pulling, pulled) in [
            (Phase::Pulling, None, None),
            (Phase::Pulling, Some(pulling), None),
            (Phase::Pulling, Some(PullProgress { total: None, ..pulling }), None),
            (Phase::Starting, None, Some(pulled)),
        ] {
            let replica = sample::replica(9, 2, phase);
            service.replicas =
                vec![ReplicaStatus { since: seconds_ago(9), placed: seconds_ago(190), pulling, pulled, ..replica }];
            let services = vec![service.clone()];
            let lines = tracker.apply(&Progress {
                generation: Generation(1),
                at: seconds_ago(0),
                services,
                events: Vec::new(),
                removed: None,
            });
            transcript.push_str(&to_plain_text(&lines));
            transcript.push_str(&to_plain_text(&tracker.draw(&screen())));
            transcript.push_str(&to_plain_text(&tracker.heartbeat(&screen())));
        }

        expect![[r#"
            shop/worker r9 on n1: preparing
              n1  preparing, 9s
              waiting for the image of r9: preparing, 9s
            shop/worker: still waiting after 3m 20s: for the image of r9: preparing, 9s
            shop/worker r9 on n1: pulling
              n1  pulling 12.4 of 80.1 MB, 9s
              waiting for the image of r9: pulling 12.4 of 80.1 MB, 9s
            shop/worker: still waiting after 3m 20s: for the image of r9: pulling 12.4 of 80.1 MB, 9s
              n1  pulling, 12.4 MB so far, 9s
              waiting for the image of r9: pulling, 12.4 MB so far, 9s
            shop/worker: still waiting after 3m 20s: for the image of r9: pulling, 12.4 MB so far, 9s
            shop/worker r9 on n1: pulled 80.1 MB in 3m
            shop/worker r9 on n1: starting
              n1  pulled 80.1 MB in 3m | starting 9.0s
              waiting for r9 to become ready, 10s so far; times out after 2m
            shop/worker: still waiting after 3m 20s: for r9 to become ready, 10s so far; times out after 2m
        "#]]
        .assert_eq(&transcript);
    }

    #[test]
    fn a_crash_is_reported_immediately() {
        let mut tracker = Tracker::new(
            [(service_name("shop/worker"), AwaitedChange::Revision(Revision(2)))],
            ServiceDependencies::new(),
            seconds_ago(41),
        );
        let mut service = sample::worker();
        // The sample replica was placed 41 s ago and exited 12 s ago. The displayed wait counts from the placement.
        service.rollout = Some(RolloutStatus { started: seconds_ago(41), ..rollout(2, 1) });
        service.waiting =
            vec![WaitReason::ForReady { replica: ReplicaId(9), since: seconds_ago(12), current_error: None }];
        let crash = Progress {
            generation: Generation(1),
            at: seconds_ago(0),
            services: vec![service],
            events: Vec::new(),
            removed: None,
        };
        let mut transcript = to_plain_text(&tracker.apply(&crash));
        transcript.push_str(&to_plain_text(&tracker.draw(&screen())));
        transcript.push_str(&to_plain_text(&tracker.heartbeat(&screen())));
        expect![[r#"
            shop/worker r9 on n1: exited with code 1 after 0.3s; last log line: no DATABASE_URL
              n1  backing off: it exits with code 1 after 0.3 s, 4 times in a row (crash-looping)
              waiting for r9 to become ready, 41s so far; times out after 2m
            shop/worker: still waiting after 41s: for r9 to become ready, 41s so far; times out after 2m
        "#]]
        .assert_eq(&transcript);
        assert!(!tracker.is_finished());

        // The same exit with a slightly different time is not reported again.
        let mut shifted = crash.clone();
        shifted.services[0].replicas[0].last_exit.as_mut().unwrap().at.0 += 1;
        assert_eq!(to_plain_text(&tracker.apply(&shifted)), "");

        // If the command times out, its failure includes the wait and the diagnosis.
        let stopped = tracker.explain(Failure::new(Exit::TimedOut, "not settled after 41s"), &screen());
        expect![[r#"
            error: not settled after 41s
              why   shop/worker is waiting for r9 to become ready, 41s so far; times out after 2m
                    shop/worker: it exits with code 1 after 0.3 s, 4 times in a row (crash-looping)
              logs  no DATABASE_URL
              fix   read its last lines for the reason; more with `orca logs shop/worker`
        "#]]
        .assert_eq(&to_plain_text(&render_failure(&stopped)));
    }
}
