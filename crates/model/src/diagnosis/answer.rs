//! The result of `orca ask`.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::id::ServiceName;
use crate::time::Timestamp;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct Answer {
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

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum Confidence {
    /// It may have to do with it.
    Possible,
    /// It fits, and something else may be behind it.
    Likely,
    /// It was seen, and explains what is asked about.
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

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema), schemars(rename = "EvidenceKind"))]
#[serde(rename_all = "snake_case")]
pub enum Kind {
    /// Somebody or something changed or ended.
    Event,
    /// A line that a replica wrote.
    Log,
    /// Current observations: probes, counters and wait reasons.
    Seen,
    /// A node's own report.
    Node,
}

impl Answer {
    /// Its number; the same if it is there already.
    pub fn number(&mut self, evidence: Evidence) -> u32 {
        let is_same = |known: &&Evidence| Evidence { number: 0, ..(*known).clone() } == evidence;
        if let Some(known) = self.evidence.iter().find(is_same) {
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
    pub unfounded: bool,
    /// Whether the claim is the last of its paragraph.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub ends_paragraph: bool,
}

impl Claim {
    pub fn cite(&mut self, numbers: &[u32], count: usize) {
        let exists = |number: &&u32| (1..=count).contains(&usize::try_from(**number).unwrap_or(usize::MAX));
        for number in numbers.iter().filter(exists) {
            if !self.cites.contains(number) {
                self.cites.push(*number);
            }
        }
        self.unfounded = self.cites.is_empty();
    }
}

impl Evidence {
    pub fn of(kind: Kind, at: Option<Timestamp>, service: Option<&ServiceName>, text: impl Into<String>) -> Evidence {
        Evidence { number: 0, kind, at, service: service.cloned(), text: text.into() }
    }

    pub fn seen(service: &ServiceName, text: impl Into<String>) -> Evidence {
        Evidence::of(Kind::Seen, None, Some(service), text)
    }
}
