//! The records of a rollout: its progress while it runs, and the receipt with its outcome and traffic afterwards.
//!
//! The *settled* revision of a service is the newest one whose rollout succeeded.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::verification::Verification;
use crate::id::Revision;
use crate::report::traffic::{TrafficBaseline, TrafficDelta};
use crate::time::Timestamp;

/// A change from one revision to another that is in progress.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Rollout {
    pub to: Revision,
    pub from: Option<Revision>,
    pub started: Timestamp,
    pub direction: Direction,
    /// A promoted canary continues as a rolling update.
    pub promoted: bool,
    /// The service had no replicas when it started, so the old revision is not started just for a release command or a
    /// blue-green switch.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[serde(rename = "from_zero")]
    pub had_no_replicas: bool,
    /// The service's traffic at the start of the rollout; [`None`] until it has been read.
    pub baseline: Option<Baseline>,
    /// The number of old replicas that have been replaced.
    pub replaced: u32,
    /// TCP connections that were open when their replicas were stopped.
    #[serde(default, skip_serializing_if = "crate::report::traffic::is_zero")]
    #[serde(rename = "cut")]
    pub interrupted: u64,
    /// When the first old replica was instructed to stop, if it must exit before a new one starts. The downtime is
    /// measured from this time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "left")]
    pub downtime_start: Option<Timestamp>,
    /// The start of the canary's measurement, if it is promoted automatically.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trial: Option<Trial>,
    /// Set when the first new replicas are ready.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub verification: Option<Box<Verification>>,
}

/// The traffic counters at the time when the first replica of a canary started to serve.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Trial {
    pub since: Timestamp,
    /// The counters of the canary.
    #[serde(rename = "tried")]
    pub canary_counters: TrafficBaseline,
    /// The counters of the revision that the canary would replace.
    pub settled: TrafficBaseline,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Direction {
    Forward,
    /// The rollout is returning to the settled revision.
    Back {
        #[serde(rename = "why")]
        reason: RolloutFailure,
    },
}

/// Why a revision was abandoned: a one-sentence cause and the last output of its replica.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema), schemars(rename = "Failure"))]
pub struct RolloutFailure {
    pub cause: String,
    pub evidence: Vec<Evidence>,
    pub fix: Option<String>,
    /// Whether a user requested the rollback.
    #[serde(rename = "asked")]
    pub is_user_requested: bool,
}

/// One observation that supports a diagnosis. It is serialized as one line, in which replica output has the prefix
/// `log: `.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "String", into = "String")]
pub enum Evidence {
    /// A fact that Orca observed.
    Observation(String),
    /// A line that the replica wrote.
    LogLine(String),
}

/// The prefix of a line that a replica wrote.
const LOG_PREFIX: &str = "log: ";

impl From<String> for Evidence {
    fn from(line: String) -> Evidence {
        match line.strip_prefix(LOG_PREFIX) {
            Some(output) => Evidence::LogLine(output.to_owned()),
            None => Evidence::Observation(line),
        }
    }
}

impl From<Evidence> for String {
    fn from(evidence: Evidence) -> String {
        evidence.to_string()
    }
}

impl fmt::Display for Evidence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Evidence::Observation(line) => f.write_str(line),
            Evidence::LogLine(line) => write!(f, "{LOG_PREFIX}{line}"),
        }
    }
}

/// A service's traffic at the start of a rollout.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Baseline {
    pub at: Timestamp,
    /// The counters of each proxy at that time.
    #[serde(default)]
    #[serde(rename = "tally")]
    pub proxy_counters: TrafficBaseline,
    /// The traffic of the preceding minute.
    pub before: Window,
}

/// The proxy's counts over a time interval.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct Window {
    pub from: Timestamp,
    pub to: Timestamp,
    pub requests: u64,
    /// Responses with a status of 5xx.
    pub errors: u64,
    /// The errors that occurred because no replica was available.
    #[serde(default, skip_serializing_if = "crate::report::traffic::is_zero")]
    pub unserved: u64,
    /// Connections that closed before their response or WebSocket ended. During a rollout, this includes TCP
    /// connections that were open when their replica was stopped.
    #[serde(rename = "cut")]
    pub interrupted: u64,
    /// WebSockets that were closed with code 1012 because their replica was draining, so that their clients reconnect.
    #[serde(default, skip_serializing_if = "crate::report::traffic::is_zero")]
    #[serde(rename = "moved")]
    pub drained_websockets: u64,
    /// Module instances that were terminated before they finished, because of a limit or the stop of their replica.
    #[serde(default, skip_serializing_if = "crate::report::traffic::is_zero")]
    pub terminated: u64,
    pub p99_us: Option<u64>,
    /// Whether the counts are lower bounds, because a proxy was restarted or killed before it reported.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[serde(rename = "at_least")]
    pub is_lower_bound: bool,
}

/// The permanent record of a finished rollout.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct Receipt {
    pub revision: Revision,
    pub from: Option<Revision>,
    pub outcome: Outcome,
    pub started: Timestamp,
    pub ended: Timestamp,
    pub replaced: u32,
    pub before: Window,
    pub during: Window,
    /// The ten seconds after the rollout; null until they have passed.
    pub after: Option<Window>,
    pub failure: Option<RolloutFailure>,
    /// The downtime, if the old replica had to stop before the new one started.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "gap_ms")]
    pub downtime_ms: Option<u64>,
    /// Whether the revision was abandoned after its replicas had become ready.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub was_ready: bool,
    /// The counters at the end of `during`. They are kept until `after` has been computed from them.
    #[serde(default, skip_serializing_if = "TrafficBaseline::is_empty")]
    #[serde(rename = "tally")]
    pub proxy_counters: TrafficBaseline,
}

/// How a rollout ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema), schemars(rename = "RolloutOutcome"))]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    Done,
    /// The old revision serves as before.
    RolledBack,
    /// The rollout failed, and there was no earlier revision to return to.
    Failed,
}

impl Outcome {
    pub fn is_done(self) -> bool {
        self == Outcome::Done
    }
}

impl Receipt {
    /// The responses with a status of 5xx during and just after the rollout.
    pub fn failed_requests(&self) -> u64 {
        self.during.errors.saturating_add(self.after.as_ref().map_or(0, |after| after.errors))
    }

    /// The receipt as it is shown to users, without the internal counters.
    #[must_use]
    pub fn without_counters(&self) -> Receipt {
        Receipt { proxy_counters: TrafficBaseline::default(), ..self.clone() }
    }
}

impl Window {
    pub fn between(from: Timestamp, to: Timestamp, delta: &TrafficDelta) -> Window {
        let TrafficDelta { counters, is_lower_bound } = delta;
        Window {
            from,
            to,
            requests: counters.requests,
            errors: counters.server_errors(),
            unserved: counters.unserved,
            interrupted: counters.interrupted,
            drained_websockets: counters.drained_websockets,
            terminated: counters.terminated,
            p99_us: counters.latency.quantile(0.99).map(|p99| u64::try_from(p99.as_micros()).unwrap_or(u64::MAX)),
            is_lower_bound: *is_lower_bound,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn evidence_round_trips_as_plain_lines() {
        let lines = r#"["status 500","log: ready","log: log: ready"]"#;
        let evidence: Vec<Evidence> = serde_json::from_str(lines).unwrap();
        let expected = [
            Evidence::Observation("status 500".to_owned()),
            Evidence::LogLine("ready".to_owned()),
            Evidence::LogLine("log: ready".to_owned()),
        ];
        assert_eq!(evidence, expected);
        assert_eq!(serde_json::to_string(&evidence).unwrap(), lines);
    }

    #[test]
    fn records_without_per_proxy_counters_are_decoded() {
        let window = r#"{"from":1,"to":2,"requests":3,"errors":0,"cut":0,"p99_us":null}"#;
        let totals = r#"{"requests":3,"statuses":[0,3,0,0,0],"cut":0,"latency":[]}"#;
        let baseline = format!(r#"{{"at":2,"totals":{totals},"before":{window}}}"#);
        let rollout = format!(
            r#"{{"to":2,"from":1,"started":2,"direction":"forward","promoted":false,"baseline":{baseline},"replaced":0}}"#
        );
        let receipt = format!(
            r#"{{"revision":1,"from":null,"outcome":"done","started":1,"ended":2,"replaced":0,"before":{window},
            "during":{window},"after":null,"failure":null,"totals":{totals}}}"#
        );

        let rollout: Rollout = serde_json::from_str(&rollout).unwrap();
        assert!(rollout.baseline.is_some_and(|baseline| baseline.proxy_counters.is_empty()) && rollout.trial.is_none());
        let receipt: Receipt = serde_json::from_str(&receipt).unwrap();
        assert!(receipt.proxy_counters.is_empty() && !receipt.during.is_lower_bound);
    }
}
