//! The result of `orca ask`.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::id::ServiceName;
use crate::time::Timestamp;

/// The response to a question about the cluster: possible causes, and the evidence for them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema), schemars(rename = "Answer"))]
pub struct AskResult {
    pub at: Timestamp,
    /// One sentence without a final period.
    pub summary: String,
    /// The services named in the question, or else the unhealthy services.
    pub services: Vec<ServiceName>,
    /// Possible causes, most likely first.
    pub causes: Vec<Cause>,
    /// Observations, ordered by number, starting at 1.
    pub evidence: Vec<Evidence>,
}

/// A possible cause of the problem in the question.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct Cause {
    /// One sentence without a final period.
    pub text: String,
    pub confidence: Confidence,
    /// The service to fix; null if the cause is in a node or the cluster.
    pub service: Option<ServiceName>,
    pub fix: Option<String>,
    /// The numbers of the supporting evidence.
    pub evidence: Vec<u32>,
}

/// How strongly the evidence supports a cause.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum Confidence {
    /// The cause may be related to the problem.
    Possible,
    /// The cause is consistent with the evidence, but may itself be the effect of another.
    Likely,
    /// The cause was observed, and explains the problem.
    Certain,
}

/// One observation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct Evidence {
    pub number: u32,
    pub kind: Kind,
    /// The time of the observation; absent if it describes the current state.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub at: Option<Timestamp>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service: Option<ServiceName>,
    pub text: String,
}

/// The source of an observation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema), schemars(rename = "EvidenceKind"))]
#[serde(rename_all = "snake_case")]
pub enum Kind {
    /// An entry of the event log, such as a change or an exit.
    Event,
    /// A line that a replica wrote.
    Log,
    /// Current observations: probes, counters and wait reasons.
    #[serde(rename = "seen")]
    Observation,
    /// A node's own report.
    Node,
}

impl AskResult {
    /// Adds the evidence unless it is already listed, and returns its number.
    pub fn number(&mut self, evidence: Evidence) -> u32 {
        if let Some(known) = self.evidence.iter().find(|known| Evidence { number: 0, ..(*known).clone() } == evidence) {
            return known.number;
        }

        let number = u32::try_from(self.evidence.len() + 1).unwrap_or(u32::MAX);
        self.evidence.push(Evidence { number, ..evidence });
        number
    }
}

impl fmt::Display for Confidence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Confidence::Possible => "possible",
            Confidence::Likely => "likely",
            Confidence::Certain => "certain",
        })
    }
}

/// One sentence, or one item of a list.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct Claim {
    /// The text without citations.
    pub text: String,
    /// The numbers of the cited evidence.
    pub cites: Vec<u32>,
    /// Whether the claim cites no existing evidence.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[serde(rename = "unfounded")]
    pub is_unsupported: bool,
    /// Whether the claim is the last of its paragraph.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub ends_paragraph: bool,
}

impl Claim {
    /// Adds citations, ignoring duplicates and numbers that are outside `1..=evidence_count`.
    pub fn cite(&mut self, numbers: &[u32], evidence_count: usize) {
        for number in numbers {
            let exists = (1..=evidence_count).contains(&usize::try_from(*number).unwrap_or(usize::MAX));
            if exists && !self.cites.contains(number) {
                self.cites.push(*number);
            }
        }

        self.is_unsupported = self.cites.is_empty();
    }
}

impl Evidence {
    /// Evidence that has no number until it is added to a result.
    pub fn of(kind: Kind, at: Option<Timestamp>, service: Option<&ServiceName>, text: impl Into<String>) -> Evidence {
        Evidence { number: 0, kind, at, service: service.cloned(), text: text.into() }
    }

    /// A current observation of a service.
    pub fn observation(service: &ServiceName, text: impl Into<String>) -> Evidence {
        Evidence::of(Kind::Observation, None, Some(service), text)
    }
}
