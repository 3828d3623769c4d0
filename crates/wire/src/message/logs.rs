//! Log searches. A client sends a [`LogSearch`] to a server, which sends a [`NodeLogSearch`] to each node. The nodes
//! filter their own logs, and the server merges the selected [`LogRecord`]s by time.

mod resume;

use std::str::FromStr;

use orca_model::collections::SortedSet;
use orca_model::id::{Label, NodeId, ReplicaId, ServiceName};
use orca_model::time::Timestamp;
use serde::{Deserialize, Serialize};

pub use self::resume::ResumePoint;

/// The maximum length of a pattern in bytes.
pub const PATTERN_BYTES_MAX: usize = 4096;
/// The maximum number of context lines on each side of a match. Nodes keep the preceding lines in memory.
pub const CONTEXT_LINES_MAX: u32 = 1000;

/// A request for log lines. The response is a stream of [`LogRecord`]s.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogSearch {
    pub source: LogSource,
    pub selection: LogSelection,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LogSource {
    /// The output of replicas. An empty list selects all services that the caller may read.
    Output(Vec<LogTarget>),
    /// The requests that the proxies served. An empty list selects all services that the caller may read, and also
    /// the requests without a route unless the caller is limited to a project.
    Requests(Vec<LogTarget>),
    /// Orca's own log on the node with this name.
    Node(String),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LogTarget {
    Project(Label),
    Service(ServiceName),
    Replica(ServiceName, ReplicaId),
}

/// Selects lines of a log. The default selects all stored lines.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LogSelection {
    /// The first time that is included.
    pub since: Option<Timestamp>,
    /// The first time that is excluded. It also ends a search that follows.
    pub until: Option<Timestamp>,
    /// The number of stored matches of each service, counted from the end. Context lines do not count.
    pub tail: Option<u32>,
    pub follow: bool,
    pub pattern: Option<LogPattern>,
    /// The number of context lines of the same replica before each match.
    pub before: u32,
    /// The number of context lines of the same replica after each match.
    pub after: u32,
    /// Selects the requests whose status is in one of these ranges. An empty list selects all.
    pub statuses: Vec<StatusRange>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogPattern {
    pub text: String,
    pub is_regex: bool,
    pub ignore_case: bool,
}

/// An inclusive range of HTTP status codes, written as `404`, `5xx` or `500-504`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct StatusRange {
    pub first: u16,
    pub last: u16,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{0}` is not an HTTP status; use a code (404), a class (5xx) or a range (500-504)")]
pub struct InvalidStatusRange(String);

/// One line of a log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct LogRecord {
    pub at: Timestamp,
    /// Absent in a node's own log, and for a request without a route.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service: Option<ServiceName>,
    /// The replica that wrote the line or served the request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replica: Option<ReplicaId>,
    /// The node that holds the log. For a request, it is the node that accepted the connection.
    pub node: NodeId,
    pub stream: LogStream,
    pub text: String,
    #[serde(default, skip_serializing_if = "RecordRole::is_match")]
    pub role: RecordRole,
    /// With context lines: this line does not directly follow the previous selected line of its replica.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub starts_group: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request: Option<Box<LoggedRequest>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum LogStream {
    Stdout,
    Stderr,
}

/// The reason why a line is part of a result.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum RecordRole {
    #[default]
    Match,
    /// The line is near a match.
    Context,
    /// Orca reports that lines are missing. Filters do not apply, because the missing lines may have matched.
    Notice,
}

/// A request that the proxy served.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct LoggedRequest {
    pub id: String,
    pub client: String,
    pub method: String,
    pub host: Option<String>,
    pub path: String,
    /// Absent if the client disconnected before the response.
    pub status: Option<u16>,
    /// The size of the response body.
    pub bytes: u64,
    /// The duration in microseconds.
    pub micros: u64,
    /// Why the proxy responded instead of a replica, or the defect in the replica's response.
    pub reason: Option<String>,
}

/// A search of the logs that one node holds. The response is a stream of [`NodeLogItem`]s. It starts immediately
/// with an empty list of records, which distinguishes a long search from an unresponsive node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeLogSearch {
    pub source: NodeLogSource,
    pub selection: LogSelection,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NodeLogSource {
    Output(Vec<ServiceScope>),
    Requests { services: Vec<ServiceScope>, includes_unrouted: bool },
    Node,
}

/// The part of a service's log that a search reads.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceScope {
    pub service: ServiceName,
    /// An empty set selects all replicas.
    pub replicas: SortedSet<ReplicaId>,
    /// The replicas that exist when the search starts.
    pub current: SortedSet<ReplicaId>,
    /// Whether the stored lines of replicas that are not current are read.
    pub includes_past: bool,
    /// Earlier lines are read only from current replicas, because they can belong to a former project with this name.
    pub history_start: Option<Timestamp>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NodeLogItem {
    Records(Vec<LogRecord>),
    /// All lines that were stored at this time of the node's clock have been sent. New lines follow.
    CaughtUp(Timestamp),
    /// The last item: a part of the logs cannot be read.
    Failed {
        reason: String,
    },
    /// The last item: the search is too expensive, and must not be repeated.
    LimitExceeded {
        reason: String,
    },
}

impl LogTarget {
    pub fn project(&self) -> &Label {
        match self {
            LogTarget::Project(project) => project,
            LogTarget::Service(service) | LogTarget::Replica(service, _) => &service.project,
        }
    }
}

impl LogSelection {
    pub fn has_context(&self) -> bool {
        self.before > 0 || self.after > 0
    }
}

impl LogPattern {
    /// A case-sensitive text.
    pub fn literal(text: String) -> LogPattern {
        LogPattern { text, is_regex: false, ignore_case: false }
    }
}

impl StatusRange {
    pub fn contains(self, status: u16) -> bool {
        (self.first..=self.last).contains(&status)
    }
}

impl FromStr for StatusRange {
    type Err = InvalidStatusRange;

    fn from_str(text: &str) -> Result<StatusRange, InvalidStatusRange> {
        let lowercase = text.to_ascii_lowercase();
        let (first, last) = lowercase.split_once('-').unwrap_or((&lowercase, &lowercase));
        match (parse_status(first, "00"), parse_status(last, "99")) {
            (Some(first), Some(last)) if first <= last => Ok(StatusRange { first, last }),
            _ => Err(InvalidStatusRange(text.to_owned())),
        }
    }
}

/// Parses a code, or a class in which `class_digits` replaces `xx`.
fn parse_status(text: &str, class_digits: &str) -> Option<u16> {
    let digits = text.strip_suffix("xx").map_or_else(|| text.to_owned(), |class| format!("{class}{class_digits}"));
    digits.parse().ok().filter(|status| digits.len() == 3 && (100..=999).contains(status))
}

impl LogRecord {
    /// A message from Orca that the logs of a node are incomplete.
    pub fn notice(at: Timestamp, node: NodeId, message: &str) -> LogRecord {
        LogRecord {
            at,
            service: None,
            replica: None,
            node,
            stream: LogStream::Stderr,
            text: format!("orca: {message}"),
            role: RecordRole::Notice,
            starts_group: false,
            request: None,
        }
    }
}

impl RecordRole {
    pub fn is_match(&self) -> bool {
        *self == RecordRole::Match
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    #[test]
    fn a_status_is_a_code_a_class_or_a_range() {
        for (text, first, last) in
            [("404", 404, 404), ("5xx", 500, 599), ("5XX", 500, 599), ("500-504", 500, 504), ("4xx-5xx", 400, 599)]
        {
            assert_eq!(text.parse(), Ok(StatusRange { first, last }), "{text}");
        }
        for text in ["", "5", "xx", "0xx", "50x", "5000", "+50", "099", "504-500", "500-", "55xx", "500-501-502"] {
            assert!(text.parse::<StatusRange>().is_err(), "{text}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(47), ..ProptestConfig::default() })]

        #[test]
        fn an_accepted_status_range_is_never_empty(text in "[0-9x+é-]{0,7}|[0-9]{3}-[0-9]xx") {
            if let Ok(StatusRange { first, last }) = text.parse() {
                prop_assert!(100 <= first && first <= last && last <= 999);
            }
        }
    }
}
