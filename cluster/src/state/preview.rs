//! The link between a preview environment and its original; see [`preview`](mod@crate::preview) for the rules.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::id::Label;
use crate::time::Timestamp;

/// An event announces the end this long before, or a tenth of the lifetime if that is less.
const NOTICE: Duration = Duration::from_secs(24 * 3600);

/// The stored record of a preview, keyed by its project name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Preview {
    pub name: Label,
    /// The project it is a copy of, whose secrets it reads.
    pub from: Label,
    /// When it was created or last updated.
    pub since: Timestamp,
    /// From then on.
    pub lifetime: Duration,
    /// An event has announced its end.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub announced: bool,
}

impl Preview {
    /// The lifetime of a preview that does not expire. No request can ask for it.
    pub const PERMANENT: Duration = Duration::from_secs(100 * 365 * 24 * 3600);

    pub fn ends(&self) -> Timestamp {
        self.since + self.lifetime
    }

    /// When its end is announced.
    pub fn announced_from(&self) -> Timestamp {
        self.ends() - NOTICE.min(self.lifetime / 10)
    }
}
