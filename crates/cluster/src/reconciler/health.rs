//! Probe thresholds and scheduling: when a result changes a replica's health, and when the next probe is due.

use std::time::Duration;

use orca_model::report::replica::ProbeFailure;
use orca_model::spec::{Check, HttpRequest, Probe};
use orca_model::time::Timestamp;

/// Until it first passes, a readiness probe is repeated after this long, then half as long again each time, but
/// never more rarely than its interval or this limit: a service that is ready should get traffic at once.
const FIRST_RETRY: Duration = Duration::from_millis(50);
const RETRY_MAX: Duration = Duration::from_secs(1);

/// One probe of one running replica.
#[derive(Debug, Clone)]
pub struct Health {
    pub probe: Probe,
    started: Timestamp,
    pub passed_once: bool,
    /// It took the place of another probe while the replica was ready, and has not passed yet: a question that
    /// nobody has ever answered well costs nothing that serves.
    pub on_trial: bool,
    passing: u32,
    failing: u32,
    /// Failures in a row, and since when.
    pub tries: u32,
    pub failing_since: Option<Timestamp>,
    pub last: Option<ProbeFailure>,
    /// None while one is under way.
    pub due: Option<Timestamp>,
    /// What is asked has changed while it was asked: the answer may be of before, so it is asked once more at once.
    again: bool,
    retry: Duration,
}

/// The effect of a probe result.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    Passed,
    Failed,
    /// Not often enough yet.
    Open,
}

impl Health {
    pub fn new(probe: Probe, now: Timestamp) -> Health {
        let due = Some(now + probe.initial_delay);
        Health {
            probe,
            started: now,
            passed_once: false,
            on_trial: false,
            passing: 0,
            failing: 0,
            tries: 0,
            failing_since: None,
            last: None,
            due,
            again: false,
            retry: FIRST_RETRY,
        }
    }

    pub fn handle_result(&mut self, result: Result<(), ProbeFailure>, now: Timestamp) -> Verdict {
        let verdict = self.judge(result, now);
        if std::mem::take(&mut self.again) {
            self.due = Some(now);
        }
        verdict
    }

    /// Nobody could be asked: what was last known stands.
    pub fn handle_silence(&mut self, now: Timestamp) {
        self.again = false;
        self.due = Some(now + self.probe.interval.min(RETRY_MAX));
    }

    /// The answer is another now, as far as anybody knows.
    pub fn ask_now(&mut self, now: Timestamp) {
        match &mut self.due {
            Some(due) => *due = now,
            None => self.again = true,
        }
    }

    fn judge(&mut self, result: Result<(), ProbeFailure>, now: Timestamp) -> Verdict {
        match result {
            Ok(()) => {
                self.failing = 0;
                self.tries = 0;
                self.failing_since = None;
                self.last = None;
                self.passing += 1;
                self.due = Some(now + self.probe.interval);
                if self.passing < self.probe.success_threshold {
                    return Verdict::Open;
                }
                self.passed_once = true;
                self.on_trial = false;
                Verdict::Passed
            }
            Err(saw) => {
                self.passing = 0;
                self.failing += 1;
                self.tries += 1;
                self.failing_since.get_or_insert(if self.passed_once { now } else { self.started });
                self.last = Some(saw);
                let wait = if self.passed_once {
                    self.probe.interval
                } else {
                    let wait = self.retry;
                    self.retry = (self.retry * 3 / 2).min(RETRY_MAX);
                    wait.min(self.probe.interval)
                };
                self.due = Some(now + wait);
                if self.failing < self.probe.failure_threshold { Verdict::Open } else { Verdict::Failed }
            }
        }
    }

    /// Another question to a replica that is up: ready by the one before, or not.
    pub fn changed(probe: Probe, ready: bool, now: Timestamp) -> Health {
        Health { passed_once: ready, on_trial: ready, ..Health::new(probe, now) }
    }

    /// The same question anew, to a replica that has been up and is asked elsewhere now.
    pub fn again(probe: Probe, now: Timestamp) -> Health {
        Health { due: Some(now), ..Health::new(probe, now) }
    }

    /// Failed often enough in a row for something to be done about it.
    pub fn has_failed(&self) -> bool {
        self.failing >= self.probe.failure_threshold && !self.on_trial
    }

    /// What is checked, for people: `GET /healthz`.
    pub fn check_text(&self, port: Option<u16>) -> String {
        match (&self.probe.check, port) {
            (Check::Http(path), _) => format!("GET {path}"),
            (Check::Tcp, Some(port)) => format!("connect to port {port}"),
            (Check::Tcp, None) => "connect".to_owned(),
            (Check::Exec(command), _) => format!("`{}`", command.join(" ")),
            (Check::Grpc, _) => "grpc health check".to_owned(),
            (Check::OfImage, _) => CHECK_OF_IMAGE.to_owned(),
        }
    }
}

/// What people read of a container's own check, and what tells it from a probe that somebody wrote.
pub const CHECK_OF_IMAGE: &str = "HEALTHCHECK of its image";

/// What is asked of a container whose image has a check of its own, if it has no readiness probe. The engine runs the
/// check, counts the failures and tells when its verdict changes, so there is nothing to count here; asking now and then
/// makes good for an event that was missed, and keeps what the check printed fresh.
fn readiness_of_image() -> Probe {
    Probe {
        check: Check::OfImage,
        interval: Duration::from_secs(10),
        // The engine's default, for an image that says nothing.
        timeout: Duration::from_secs(30),
        failure_threshold: 1,
        success_threshold: 1,
        initial_delay: Duration::ZERO,
        http: HttpRequest::default(),
    }
}

/// The readiness probe of a container: the one that was given, else the image's own check, else that its port accepts
/// connections, if it has one.
pub fn readiness_of_container(given: Option<&Probe>, has_check: bool, port: Option<u16>) -> Option<Probe> {
    match (given, port) {
        (Some(probe), _) => Some(probe.clone()),
        (None, _) if has_check => Some(readiness_of_image()),
        (None, Some(_)) => Some(default_readiness()),
        (None, None) => None,
    }
}

/// What is asked of a container that has a port and no readiness probe: that the port accepts connections.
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
