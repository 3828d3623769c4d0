//! The probes of a running replica, and their effect on its phase.
//!
//! A replica is in its start-up phase until it is first ready. That phase has a deadline and no liveness probe. Afterwards,
//! the two probes run independently, so a readiness probe that times out does not delay the liveness probe.
//!
//! Only a container that has never been ready waits for its first probe. The leader removes that wait where the
//! predecessor has stopped and the data exists, because it would be downtime.

#[cfg(test)]
mod tests;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use orca_model::desired::{DesiredPhase, DesiredReplica, ProbeTimeoutPolicy};
use orca_model::report::replica::{Cause, ExitReason, Phase, ProbeFailure, ProbeKind, ReplicaError};
use orca_model::spec::{Check, Deploy, Probe};
use orca_model::time::Timestamp;

use super::{INSPECT_AFTER, NextOperation, Replica, Running, Stage};
use crate::reconciler::health::{Health, ProbeOutcome, Verdict, container_readiness_probe};
use crate::reconciler::{ActionId, Secrets, Task};

const PROBE_KINDS: [ProbeKind; 2] = [ProbeKind::Readiness, ProbeKind::Liveness];
/// How long the liveness probe is ignored while an exit status is awaited. A restart would hide the cause of the exit.
const EXIT_STATUS_WAIT_MAX: Duration = Duration::from_secs(30);
/// A rollout has the same timeout as a start. This margin lets it fail first, with the probe's result as its cause.
const START_TIMEOUT_MARGIN: Duration = Duration::from_secs(3);
/// Keeps the arithmetic in range. With the default timeout, the last deadline is more than a day.
const START_TIMEOUT_DOUBLINGS_MAX: u32 = 10;
/// After this uptime, an open port is enough, because a working service may never respond to the start-up request.
const STARTUP_RESPONSE_WAIT_MAX: Duration = Duration::from_secs(60);
/// An image must not delay the failure of a rollout indefinitely.
const START_PERIOD_MAX: Duration = Duration::from_secs(60 * 60);
/// The leader starts `min_healthy_secs` when it has learned that a replica is ready, which takes about this long.
const VERIFICATION_LAG: Duration = Duration::from_millis(25);

impl Replica {
    pub(super) fn desired_probe(&self, kind: ProbeKind) -> Option<Probe> {
        let desired = self.desired.as_ref()?;
        match kind {
            ProbeKind::Liveness => desired.liveness.clone(),
            ProbeKind::Readiness if desired.phase == DesiredPhase::RunOnce => None,
            ProbeKind::Readiness if self.is_container() => {
                container_readiness_probe(desired.readiness.as_ref(), self.has_healthcheck, desired.tcp_port())
            }
            ProbeKind::Readiness => desired.readiness.clone(),
        }
    }

    /// The time before each readiness probe of the next start, if it must not be probed early.
    pub(super) fn start_interval(&self) -> Option<Duration> {
        self.desired.as_ref()?.deploy.start_interval.filter(|interval| self.is_initializing && !interval.is_zero())
    }

    /// Whether a container that the previous Orca process started may still be initializing its data.
    pub(super) fn is_discovered_during_first_start(&self, uptime: Duration) -> bool {
        let Some(desired) = &self.desired else { return false };
        let timeout = desired.deploy.ready_timeout + desired.deploy.start_interval.unwrap_or_default();

        matches!(self.stage, Stage::Unknown)
            && self.previous_ready_since.is_none()
            && self.container().is_some_and(|container| container.has_data())
            && uptime < timeout
    }

    /// Whether the image's health check may have to keep the engine's schedule. Only the default ready timeout is
    /// extended for that, so the wait leaves half of any other timeout unused.
    fn awaits_engine(&self, now: Timestamp) -> bool {
        let (Stage::Running(running), Some(desired)) = (&self.stage, &self.desired) else { return false };
        let Some(health) = &running.readiness else { return false };

        let timeout = desired.deploy.ready_timeout;
        let limit = if timeout == Deploy::READY_TIMEOUT { START_PERIOD_MAX } else { timeout / 2 };
        self.is_initializing
            && health.probe.check == Check::ImageHealthcheck
            && desired.deploy.start_interval.is_none()
            && now.since(health.started) < limit
    }

    /// Applies probes that were changed without new replicas.
    pub fn update_probes(&mut self, now: Timestamp) {
        let desired_probes = PROBE_KINDS.map(|kind| (kind, self.desired_probe(kind)));
        let start_interval = self.start_interval();
        let Stage::Running(running) = &mut self.stage else { return };

        for (kind, probe) in desired_probes {
            if running.health(kind).map(|health| &health.probe) != probe.as_ref() {
                let interval = start_interval.filter(|_| kind == ProbeKind::Readiness);
                *running.health_mut(kind) =
                    probe.map(|probe| Health::changed(kind, probe, running.ready, now).with_start_interval(interval));
            }
        }

        // An earlier probe's error no longer applies to a ready replica.
        if running.ready && !running.has_unconfirmed_probe() {
            self.error = None;
        }
    }

    /// Records the address that a discovered replica had in the tables of the previous Orca process.
    pub fn mark_routed_at(&mut self, address: SocketAddr) {
        // A replica that was in the tables has been ready, so its probe is not delayed.
        self.is_initializing = false;
        let Stage::Running(running) = &mut self.stage else { return };

        running.was_routed = running.address == Some(address);
        if let Some(health) = &mut running.readiness
            && health.start_interval.take().is_some()
        {
            health.schedule_now(health.started);
        }
    }

    /// Keeps a replica ready that the previous Orca process routed to, until its probe reaches the failure threshold.
    /// Returns whether it was such a replica.
    pub fn keep_routed(&mut self, now: Timestamp) -> bool {
        let Stage::Running(running) = &mut self.stage else { return false };
        let was_routed = std::mem::take(&mut running.was_routed);
        if was_routed {
            self.mark_ready(now);
        }
        was_routed
    }

    fn mark_ready(&mut self, now: Timestamp) {
        let Stage::Running(running) = &mut self.stage else { return };
        if let Some(health) = &mut running.readiness {
            health.passed_once = true;
        }
        running.listening = None;
        running.inspect_after = INSPECT_AFTER;

        if !running.ready {
            running.ready = true;
            running.ready_since = Some(now);
            self.since = now;
            self.record_ready(now);
        }
    }

    /// The time until this replica has been ready for `min_healthy_secs`. The leader's period may end later, because it
    /// also waits for other replicas, so afterwards the result is the time since then. It doubles with each report.
    pub fn verification_report_delay(&self, now: Timestamp) -> Option<Duration> {
        let desired = self.desired.as_ref().filter(|_| self.phase() == Phase::Ready)?;
        let default = self.is_container().then_some(Deploy::MIN_HEALTHY);
        let period = desired.deploy.min_healthy.or(default).filter(|period| !period.is_zero())?;

        let end = self.since + period;
        Some(end.since(now) + now.since(end).max(VERIFICATION_LAG))
    }

    /// Handles a status change of the image's health check, which matters only if that check is used as the probe.
    pub fn handle_check_change(&mut self, now: Timestamp) {
        if let Stage::Running(running) = &mut self.stage
            && let Some(health) =
                running.readiness.as_mut().filter(|health| health.probe.check == Check::ImageHealthcheck)
        {
            health.schedule_now(now);
        }
    }

    /// The probe that is due, with all its parameters.
    pub fn probe(
        &self,
        kind: ProbeKind,
        desired: Arc<DesiredReplica>,
        secrets: Arc<Secrets>,
        now: Timestamp,
    ) -> Option<Task> {
        let Stage::Running(running) = &self.stage else { return None };
        let health = running.health(kind)?;

        Some(Task::Probe {
            replica: self.id,
            purpose: kind,
            probe: Box::new(Probe { timeout: health.timeout(desired.probe_timeouts), ..health.probe.clone() }),
            startup_response_wait: running.startup_response_wait(&desired, now),
            awaits_engine: kind == ProbeKind::Readiness && self.awaits_engine(now),
            // Port 0 means that the container has no port to probe.
            address: running.address.filter(|address| address.port() != 0),
            desired,
            secrets,
        })
    }

    pub(super) fn start_probe(&mut self, kind: ProbeKind, action: ActionId, now: Timestamp) {
        let policy = self.timeout_policy();
        if let Stage::Running(running) = &mut self.stage
            && let Some(health) = running.health_mut(kind)
        {
            health.start_probe(action, policy, now);
        }
    }

    /// Handles the result of a probe, which is `None` if it could not be run. Returns whether a report is due.
    pub fn handle_probe_result(
        &mut self,
        action: ActionId,
        result: Option<&Result<(), ProbeFailure>>,
        now: Timestamp,
    ) -> bool {
        let Some((kind, outcome)) = self.probe_outcome(action, result, now) else { return false };
        let awaits_engine = self.awaits_engine(now);
        let is_port_guessed = self.desired.as_ref().is_some_and(|desired| desired.deploy.port_wait.is_some());
        let Stage::Running(running) = &mut self.stage else { return false };
        running.has_confirmed_port |= is_port_guessed && kind == ProbeKind::Readiness && matches!(result, Some(Ok(())));
        let Some(health) = running.health_mut(kind) else { return false };

        let is_unknown = outcome == ProbeOutcome::Unknown;
        let was_unconfirmed = health.is_probe_unconfirmed;
        let verdict = health.handle_outcome(outcome, now);
        if is_unknown {
            // An inspection finds out how long the engine takes to run the check, which extends the ready timeout.
            if awaits_engine && running.start_period.is_none() {
                running.inspect_after = 0;
            }
            return self.keep_routed(now);
        }

        match kind {
            _ if was_unconfirmed => self.handle_unconfirmed_verdict(kind, verdict),
            ProbeKind::Readiness => self.handle_readiness_verdict(verdict, now),
            ProbeKind::Liveness => self.handle_liveness_verdict(verdict, now),
        }
        true
    }

    /// Returns `None` for a probe of an earlier start, an earlier address or earlier settings.
    fn probe_outcome(
        &self,
        action: ActionId,
        result: Option<&Result<(), ProbeFailure>>,
        now: Timestamp,
    ) -> Option<(ProbeKind, ProbeOutcome)> {
        let Stage::Running(running) = &self.stage else { return None };
        let awaits_exit = self.exiting_since.is_some_and(|since| now.since(since) < EXIT_STATUS_WAIT_MAX);

        PROBE_KINDS.into_iter().find_map(|kind| {
            let result = result.filter(|_| !(awaits_exit && kind == ProbeKind::Liveness));
            let outcome = running.health(kind)?.outcome(action, result, self.timeout_policy(), now)?;
            let is_ignored = kind == ProbeKind::Readiness && self.has_port_wait_ended(running, now);
            Some((kind, if is_ignored { ProbeOutcome::Pass } else { outcome }))
        })
    }

    /// Whether readiness no longer depends on a port that the process may never open. The wait leaves half of the ready
    /// timeout unused, so that it cannot fail a rollout.
    fn has_port_wait_ended(&self, running: &Running, now: Timestamp) -> bool {
        let Some(desired) = &self.desired else { return false };
        let Some(port_wait) = desired.deploy.port_wait else { return false };
        let Some(health) = running.readiness.as_ref().filter(|health| health.probe.check == Check::Tcp) else {
            return false;
        };

        let limit = port_wait.min(desired.deploy.ready_timeout / 2);
        running.ready || running.was_routed || now.since(health.started) >= limit
    }

    /// A replacement probe only reports whether it passes.
    fn handle_unconfirmed_verdict(&mut self, kind: ProbeKind, verdict: Verdict) {
        let Stage::Running(running) = &self.stage else { return };
        match verdict {
            Verdict::Passed if !running.has_unconfirmed_probe() => self.error = None,
            Verdict::Failed => self.error = running.health(kind).and_then(|health| health.error(self.port(), None)),
            Verdict::Passed | Verdict::BelowThreshold => {}
        }
    }

    fn handle_readiness_verdict(&mut self, verdict: Verdict, now: Timestamp) {
        let port = self.port();
        let start_timeout = self.start_timeout();
        let Stage::Running(running) = &mut self.stage else { return };
        let Some(health) = &running.readiness else { return };

        // A restart of Orca must not take a busy replica out of service before the threshold is reached.
        let stays_routed = std::mem::take(&mut running.was_routed) && health.has_timed_out();
        if verdict == Verdict::Passed || stays_routed {
            return self.mark_ready(now);
        }

        if verdict == Verdict::Failed && running.ready {
            running.ready = false;
            running.ready_since = None;
            self.since = now;
        }

        if !running.ready
            && let Some(error) = health.error(port, running.listening.clone())
        {
            let deadline = start_timeout.map(|timeout| health.started + timeout + START_TIMEOUT_MARGIN);
            let is_starting = !health.passed_once && self.exiting_since.is_none();
            running.has_start_timed_out = is_starting && deadline.is_some_and(|deadline| now >= deadline);
            self.error = Some(error);
        }
    }

    fn handle_liveness_verdict(&mut self, verdict: Verdict, now: Timestamp) {
        if verdict == Verdict::Failed
            && let Stage::Running(running) = &self.stage
            && let Some(health) = &running.liveness
            && let Some(failure) = &health.last_failure
        {
            let cause = Cause::NotAlive { check: health.check_text(self.port()), probe_failure: failure.clone() };
            self.error = Some(ReplicaError { at: now, cause, retry_at: None });
        }
    }

    /// The time after which the current start is aborted. Only a liveness probe permits a restart. A replica with data is
    /// exempt, because it may be in crash recovery, which would start again from the beginning.
    fn start_timeout(&self) -> Option<Duration> {
        let desired = self.desired.as_ref().filter(|desired| desired.liveness.is_some())?;
        let has_data = self.container().is_some_and(|container| container.has_data());
        let factor = 1 << self.start_timeouts.min(START_TIMEOUT_DOUBLINGS_MAX);
        (!has_data)
            .then(|| desired.deploy.ready_timeout.saturating_mul(factor) + self.start_period().unwrap_or_default())
    }

    /// The time by which the start interval and the image extend the ready timeout of the current start. The image does
    /// not extend a timeout that the user has changed.
    pub(super) fn start_period(&self) -> Option<Duration> {
        let Stage::Running(running) = &self.stage else { return None };
        let has_default_timeout = self.desired.as_ref()?.deploy.ready_timeout == Deploy::READY_TIMEOUT;
        let health = running.readiness.as_ref().filter(|_| running.is_starting())?;

        let image_period = running.start_period.filter(|_| has_default_timeout);
        let image_period = image_period.map(|period| period.min(START_PERIOD_MAX));
        image_period.into_iter().chain(health.start_interval).reduce(Duration::saturating_add)
    }

    /// Attributes the last exit to the probe that caused the restart.
    pub(super) fn record_restart_cause(&mut self, error: Option<ReplicaError>) {
        let start_timeout_secs = self.start_timeout().map(|timeout| timeout.as_secs());
        let (Some(error), Some(exit)) = (error, &mut self.last_exit) else { return };

        if let Cause::NotAlive { check, probe_failure } = error.cause {
            exit.end_reason = ExitReason::NotAlive { check, probe_failure, start_timeout_secs: None };
        } else if let Cause::ProbeFailing { check, probe_failure, .. } = error.cause {
            exit.end_reason = ExitReason::NotAlive { check, probe_failure, start_timeout_secs };
            self.start_timeouts = self.start_timeouts.saturating_add(1);
        }
    }

    /// The probe timeouts of a replica that is still ready.
    pub(super) fn slow_probe_error(&self) -> Option<ReplicaError> {
        let Stage::Running(running) = &self.stage else { return None };
        if self.phase() != Phase::Ready || running.has_unconfirmed_probe() {
            return None;
        }

        let mut probes = PROBE_KINDS.into_iter().filter_map(|kind| running.health(kind));
        probes.find(|health| health.has_timed_out())?.error(self.port(), None)
    }

    pub fn handle_inspection(
        &mut self,
        action: ActionId,
        sockets: Option<Vec<SocketAddr>>,
        start_period: Option<Duration>,
    ) -> bool {
        let Stage::Running(running) = &mut self.stage else { return false };
        if running.inspecting != Some(action) {
            return false;
        }

        running.inspecting = None;
        let tries = running.readiness.as_ref().map_or(0, |health| health.tries);
        running.inspect_after = tries.max(INSPECT_AFTER).saturating_mul(2);
        running.start_period = start_period.or(running.start_period);
        running.listening.clone_from(&sockets);
        if let Some(ReplicaError { cause: Cause::ProbeFailing { listening, .. }, .. }) = &mut self.error {
            *listening = sockets;
        }

        true
    }

    fn timeout_policy(&self) -> ProbeTimeoutPolicy {
        self.desired.as_ref().map_or(ProbeTimeoutPolicy::Fail, |desired| desired.probe_timeouts)
    }

    fn port(&self) -> Option<u16> {
        self.desired.as_ref()?.port
    }
}

impl Running {
    fn health(&self, kind: ProbeKind) -> Option<&Health> {
        match kind {
            ProbeKind::Readiness => self.readiness.as_ref(),
            ProbeKind::Liveness => self.liveness.as_ref(),
        }
    }

    fn health_mut(&mut self, kind: ProbeKind) -> &mut Option<Health> {
        match kind {
            ProbeKind::Readiness => &mut self.readiness,
            ProbeKind::Liveness => &mut self.liveness,
        }
    }

    /// Whether the replica is not ready and has no probe that could make it ready.
    pub(super) fn is_unprobed(&self) -> bool {
        !self.ready && self.readiness.is_none()
    }

    /// Whether a probe was changed and has not passed yet.
    pub(super) fn has_unconfirmed_probe(&self) -> bool {
        [&self.readiness, &self.liveness].into_iter().flatten().any(|health| health.is_probe_unconfirmed)
    }

    fn is_starting(&self) -> bool {
        !self.ready && self.readiness.as_ref().is_some_and(|health| !health.passed_once)
    }

    /// How much longer the default probe requires an HTTP response. The wait leaves half of the ready timeout unused, so
    /// that it cannot fail a rollout.
    fn startup_response_wait(&self, desired: &DesiredReplica, now: Timestamp) -> Option<Duration> {
        if desired.startup_request.is_none() || !self.is_starting() || self.was_routed {
            return None;
        }

        let limit = STARTUP_RESPONSE_WAIT_MAX.min(desired.deploy.ready_timeout / 2);
        limit.checked_sub(now.since(self.since))
    }

    pub(super) fn next_operation(&self, now: Timestamp) -> Option<NextOperation> {
        if self.detached {
            return None;
        }
        if self.has_start_timed_out || self.liveness.as_ref().is_some_and(Health::has_failed) {
            return Some(NextOperation::Restart);
        }
        if let Some(kind) = PROBE_KINDS.into_iter().find(|kind| self.probe_due(*kind).is_some_and(|due| now >= due)) {
            return Some(NextOperation::Probe(kind));
        }

        let needs_inspection = self.readiness.as_ref().is_some_and(|health| health.tries >= self.inspect_after);
        (needs_inspection && self.inspecting.is_none()).then_some(NextOperation::Inspect)
    }

    pub(super) fn deadline(&self) -> Option<(Timestamp, &'static str)> {
        let due = PROBE_KINDS.into_iter().filter_map(|kind| self.probe_due(kind)).min()?;
        (!self.detached).then_some((due, "a probe is due"))
    }

    fn probe_due(&self, kind: ProbeKind) -> Option<Timestamp> {
        if kind == ProbeKind::Liveness && self.is_starting() {
            return None;
        }
        self.health(kind)?.next_probe_at()
    }
}
