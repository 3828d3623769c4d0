//! Probe thresholds and scheduling: when a result changes a replica's health, and when the next probe is due.

use std::net::SocketAddr;
use std::time::Duration;

use orca_model::desired::ProbeTimeoutPolicy;
use orca_model::report::replica::{Cause, ProbeFailure, ProbeKind, ReplicaError};
use orca_model::spec::{Check, HttpRequest, Probe};
use orca_model::time::Timestamp;

use super::ActionId;

/// The initial retry delay of a readiness probe that has not passed yet. It grows by a third each time, up to the probe's
/// interval or a fixed limit, so that a ready service gets traffic promptly.
const FIRST_RETRY: Duration = Duration::from_millis(10);
const RETRY_MAX: Duration = Duration::from_secs(1);
/// The leader chooses a timeout policy in response to the first timeout, so that one never reaches the threshold.
const TIMEOUT_THRESHOLD_MIN: u32 = 2;
/// The additional time under [`ProbeTimeoutPolicy::Extend`]. It also delays the restart of a replica that hangs.
const TIMEOUT_EXTENSION: Duration = Duration::from_secs(15);

/// One probe of one running replica.
#[derive(Debug, Clone)]
pub struct Health {
    pub probe: Probe,
    kind: ProbeKind,
    pub started: Timestamp,
    pub passed_once: bool,
    /// This probe replaced another while the replica was ready, and has not passed yet. A probe that has never passed
    /// cannot take a replica out of service.
    pub is_probe_unconfirmed: bool,
    consecutive_passes: u32,
    consecutive_failures: u32,
    /// The number of consecutive probes that failed or were slow.
    pub tries: u32,
    failing_since: Option<Timestamp>,
    last_result_at: Timestamp,
    pub last_failure: Option<ProbeFailure>,
    schedule: Schedule,
    retry_delay: Duration,
    /// Replaces the short retry delays until the probe has passed.
    pub start_interval: Option<Duration>,
}

#[derive(Debug, Clone, Copy)]
enum Schedule {
    Due(Timestamp),
    InProgress {
        action: ActionId,
        /// When the normal timeout expires, if this probe has an extended one.
        slow_after: Option<Timestamp>,
        /// The status changed during the probe, so it is repeated immediately.
        is_stale: bool,
    },
}

/// The meaning of one probe for the replica's health.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ProbeOutcome {
    Pass,
    Fail(ProbeFailure),
    /// It exceeded its timeout, but the replica is known to respond.
    Slow,
    /// It could not be run, so the last known health stays in effect.
    Unknown,
}

/// The effect of a probe result.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    Passed,
    Failed,
    /// The threshold has not been reached yet.
    BelowThreshold,
}

impl Health {
    pub fn new(kind: ProbeKind, probe: Probe, now: Timestamp) -> Health {
        Health {
            schedule: Schedule::Due(now + probe.initial_delay),
            probe,
            kind,
            started: now,
            passed_once: false,
            is_probe_unconfirmed: false,
            consecutive_passes: 0,
            consecutive_failures: 0,
            tries: 0,
            failing_since: None,
            last_result_at: now,
            last_failure: None,
            retry_delay: FIRST_RETRY,
            start_interval: None,
        }
    }

    /// Waits this long before each probe, until one has passed.
    #[must_use]
    pub fn with_start_interval(self, start_interval: Option<Duration>) -> Health {
        let Some(interval) = start_interval else { return self };
        let schedule = Schedule::Due(self.started + interval.max(self.probe.initial_delay));
        Health { schedule, start_interval, ..self }
    }

    /// A different probe for a running replica. `ready` is its status under the previous probe.
    pub fn changed(kind: ProbeKind, probe: Probe, ready: bool, now: Timestamp) -> Health {
        Health { passed_once: ready, is_probe_unconfirmed: ready, ..Health::new(kind, probe, now) }
    }

    /// Discards all results, because the replica has a new address.
    pub fn reset(&mut self, now: Timestamp) {
        let health = Health { schedule: Schedule::Due(now), ..Health::new(self.kind, self.probe.clone(), now) };
        *self = health.with_start_interval(self.start_interval.filter(|_| !self.passed_once));
    }

    /// `None` while a probe is in progress.
    pub fn next_probe_at(&self) -> Option<Timestamp> {
        match self.schedule {
            Schedule::Due(due) => Some(due),
            Schedule::InProgress { .. } => None,
        }
    }

    /// Probes immediately, because the result is believed to have changed.
    pub fn schedule_now(&mut self, now: Timestamp) {
        match &mut self.schedule {
            Schedule::Due(due) => *due = now,
            Schedule::InProgress { is_stale, .. } => *is_stale = true,
        }
    }

    /// The timeout of the next probe.
    pub fn timeout(&self, policy: ProbeTimeoutPolicy) -> Duration {
        let reaches_threshold =
            self.has_timed_out() && self.consecutive_failures.saturating_add(1) >= self.failure_threshold();
        if policy != ProbeTimeoutPolicy::Fail && reaches_threshold {
            return self.probe.timeout + TIMEOUT_EXTENSION;
        }
        self.probe.timeout
    }

    pub fn start_probe(&mut self, action: ActionId, policy: ProbeTimeoutPolicy, now: Timestamp) {
        let is_extended = self.timeout(policy) > self.probe.timeout;
        let slow_after = is_extended.then(|| now + self.probe.timeout);
        self.schedule = Schedule::InProgress { action, slow_after, is_stale: false };
    }

    /// Classifies the result of an action. Returns `None` unless that action is the probe in progress.
    pub fn outcome(
        &self,
        finished_action: ActionId,
        result: Option<&Result<(), ProbeFailure>>,
        policy: ProbeTimeoutPolicy,
        now: Timestamp,
    ) -> Option<ProbeOutcome> {
        let Schedule::InProgress { action, slow_after, .. } = self.schedule else { return None };

        (action == finished_action).then(|| match result {
            None => ProbeOutcome::Unknown,
            Some(Ok(())) if slow_after.is_some_and(|limit| now > limit) => ProbeOutcome::Slow,
            Some(Ok(())) => ProbeOutcome::Pass,
            Some(Err(ProbeFailure::TimedOut)) if policy == ProbeTimeoutPolicy::Ignore => ProbeOutcome::Slow,
            Some(Err(failure)) => ProbeOutcome::Fail(failure.clone()),
        })
    }

    pub fn handle_outcome(&mut self, outcome: ProbeOutcome, now: Timestamp) -> Verdict {
        let delay = self.next_delay(&outcome);
        self.schedule = Schedule::Due(now + delay);

        match outcome {
            ProbeOutcome::Pass => self.record_pass(),
            ProbeOutcome::Fail(failure) => {
                self.consecutive_failures = self.consecutive_failures.saturating_add(1);
                self.record_failure(failure, now);
                if self.consecutive_failures < self.failure_threshold() {
                    Verdict::BelowThreshold
                } else {
                    Verdict::Failed
                }
            }
            ProbeOutcome::Slow => {
                self.consecutive_failures = 0;
                self.record_failure(ProbeFailure::TimedOut, now);
                Verdict::BelowThreshold
            }
            ProbeOutcome::Unknown => Verdict::BelowThreshold,
        }
    }

    fn next_delay(&mut self, outcome: &ProbeOutcome) -> Duration {
        let is_starting = self.kind == ProbeKind::Readiness && !self.passed_once;
        let is_stale = matches!(self.schedule, Schedule::InProgress { is_stale: true, .. });

        match outcome {
            ProbeOutcome::Unknown => self.probe.interval.min(RETRY_MAX),
            _ if is_stale => Duration::ZERO,
            ProbeOutcome::Fail(_) if is_starting => {
                let delay = self.retry_delay.min(self.probe.interval);
                self.retry_delay = (self.retry_delay * 4 / 3).min(RETRY_MAX);
                self.start_interval.unwrap_or(delay)
            }
            ProbeOutcome::Pass | ProbeOutcome::Fail(_) | ProbeOutcome::Slow => self.probe.interval,
        }
    }

    fn record_pass(&mut self) -> Verdict {
        self.consecutive_failures = 0;
        self.tries = 0;
        self.failing_since = None;
        self.last_failure = None;
        self.consecutive_passes = self.consecutive_passes.saturating_add(1);
        if self.consecutive_passes < self.probe.success_threshold {
            return Verdict::BelowThreshold;
        }

        self.passed_once = true;
        self.is_probe_unconfirmed = false;
        Verdict::Passed
    }

    fn record_failure(&mut self, failure: ProbeFailure, now: Timestamp) {
        self.consecutive_passes = 0;
        self.tries = self.tries.saturating_add(1);
        self.failing_since.get_or_insert(if self.passed_once { now } else { self.started });
        self.last_result_at = now;
        self.last_failure = Some(failure);
    }

    fn failure_threshold(&self) -> u32 {
        let threshold = self.probe.failure_threshold;
        if self.has_timed_out() { threshold.max(TIMEOUT_THRESHOLD_MIN) } else { threshold }
    }

    pub fn has_timed_out(&self) -> bool {
        self.last_failure == Some(ProbeFailure::TimedOut)
    }

    /// Whether the consecutive failures have reached the threshold.
    pub fn has_failed(&self) -> bool {
        self.consecutive_failures >= self.failure_threshold() && !self.is_probe_unconfirmed
    }

    /// The current series of failed or slow probes, if there is one.
    pub fn error(&self, port: Option<u16>, listening: Option<Vec<SocketAddr>>) -> Option<ReplicaError> {
        let duration = self.last_result_at.since(self.failing_since?);
        let cause = Cause::ProbeFailing {
            purpose: self.kind,
            check: self.check_text(port),
            probe_failure: self.last_failure.clone()?,
            tries: self.tries,
            for_ms: u64::try_from(duration.as_millis()).unwrap_or(u64::MAX),
            listening,
        };

        Some(ReplicaError { at: self.last_result_at, cause, retry_at: None })
    }

    /// A human-readable description of the check, such as `GET /healthz`.
    pub fn check_text(&self, port: Option<u16>) -> String {
        match (&self.probe.check, port) {
            (Check::Http(path), _) => format!("GET {path}"),
            (Check::Tcp, Some(port)) => format!("connect to port {port}"),
            (Check::Tcp, None) => "connect".to_owned(),
            (Check::Exec(command), _) => format!("`{}`", command.join(" ")),
            (Check::Grpc, _) => "grpc health check".to_owned(),
            (Check::ImageHealthcheck, _) => IMAGE_HEALTHCHECK_TEXT.to_owned(),
        }
    }
}

/// The display text of an image's health check, which also distinguishes it from a user-defined probe.
pub const IMAGE_HEALTHCHECK_TEXT: &str = "HEALTHCHECK of its image";

/// The probe for a container that has an image health check and no readiness probe. The engine runs the check, counts
/// failures and reports status changes, so nothing is counted here. Periodic polling covers missed events and refreshes
/// the check's output.
fn image_healthcheck_probe() -> Probe {
    Probe {
        check: Check::ImageHealthcheck,
        interval: Duration::from_secs(10),
        // The engine's default if the image specifies no timeout.
        timeout: Duration::from_secs(30),
        failure_threshold: 1,
        success_threshold: 1,
        initial_delay: Duration::ZERO,
        http: HttpRequest::default(),
    }
}

/// The readiness probe of a container: the configured one, else the image's own check, else that its port accepts
/// connections, if it has one.
pub fn container_readiness_probe(
    configured: Option<&Probe>,
    has_healthcheck: bool,
    port: Option<u16>,
) -> Option<Probe> {
    match (configured, port) {
        (Some(probe), _) => Some(probe.clone()),
        (None, _) if has_healthcheck => Some(image_healthcheck_probe()),
        (None, Some(_)) => Some(default_readiness()),
        (None, None) => None,
    }
}

/// The probe for a container that has a port and no readiness probe: the port must accept connections.
pub fn default_readiness() -> Probe {
    Probe {
        check: Check::Tcp,
        interval: Duration::from_secs(10),
        timeout: Duration::from_secs(1),
        failure_threshold: 3,
        success_threshold: 1,
        initial_delay: Duration::ZERO,
        http: HttpRequest::default(),
    }
}
