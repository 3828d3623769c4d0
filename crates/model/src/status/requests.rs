//! The figures on which the verdict about a service's requests rests.

use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::collections::SortedMap;
use crate::human::{age, count, format_thousands, latency};

/// The HTTP requests of a service's current replicas: those of the last minute, or the latest 20 if those are more.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct RequestSummary {
    /// Zero if there was no traffic.
    pub requests: u64,
    /// The age of the oldest counted request, rounded up to whole minutes or hours.
    pub period_secs: u64,
    /// The number of responses in each status class, such as `2xx`.
    pub statuses: SortedMap<String, u64>,
    /// Requests whose client waited and then disconnected before the response.
    pub abandoned: u64,
    /// The 99th percentile of the time until the response started, without long polls.
    pub p99_us: Option<u64>,
    /// Unfinished requests and WebSockets, which are in no other count.
    pub open: u64,
    /// The 5xx responses of the last minute, if the counts above have none: the proxy or a former replica has sent them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub other_errors: Option<u64>,
}

impl fmt::Display for RequestSummary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let requests = count(self.requests, "request");
        match (self.requests, self.period_secs) {
            (0, _) if self.other_errors.is_some() => f.write_str("no request has finished at the current replicas")?,
            (0, _) if self.open == 0 => f.write_str("no recent HTTP requests")?,
            (0, _) => f.write_str("no finished HTTP requests")?,
            (_, 0..=60) => write!(f, "{requests} in the last minute")?,
            (_, period) => write!(f, "{requests} in the last {}", age(Duration::from_secs(period)))?,
        }

        for (class, responses) in &self.statuses {
            match *responses {
                1 if self.requests == 1 => write!(f, ", {class}")?,
                all if all == self.requests => write!(f, ", all {class}")?,
                some => write!(f, ", {} with {class}", format_thousands(some))?,
            }
        }
        if self.abandoned > 0 {
            write!(f, ", {} abandoned", format_thousands(self.abandoned))?;
        }
        if let Some(p99) = self.p99_us {
            write!(f, ", p99 {}", latency(p99))?;
        }
        if self.open > 0 {
            write!(f, ", {} in progress", format_thousands(self.open))?;
        }
        if let Some(errors) = self.other_errors {
            write!(f, "; {} failed with 5xx in the last minute", count(errors, "other request"))?;
        }
        Ok(())
    }
}
