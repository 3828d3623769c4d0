//! `[service.auto_update]`: the schedule on which a service follows its image's tag.

use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The units of `min_age` with their seconds, largest first.
const UNITS: [(char, u64); 4] = [('d', 24 * 60 * 60), ('h', 60 * 60), ('m', 60), ('s', 1)];

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AutoUpdate {
    /// With its time zone, if it has one; see [`cron`](crate::spec::cron).
    pub schedule: String,
    /// How long a digest must have been known before it is deployed.
    pub min_age: Duration,
    /// Whether new digests are deployed. Otherwise they are only reported.
    pub apply: bool,
}

impl AutoUpdate {
    pub const SCHEDULE: &str = "0 4 * * *";
    pub const MIN_AGE_MAX: Duration = Duration::from_secs(365 * 24 * 60 * 60);
}

impl fmt::Display for AutoUpdate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let action = if self.apply { "apply" } else { "notify" };
        write!(f, "{action} at `{}` with min_age {}", self.schedule, format_age(self.min_age))
    }
}

/// Formats an age in the largest unit that divides it.
pub fn format_age(age: Duration) -> String {
    let total = age.as_secs();
    let (unit, seconds) = UNITS.into_iter().find(|(_, seconds)| total.is_multiple_of(*seconds)).unwrap_or(('s', 1));
    format!("{}{unit}", total / seconds)
}
