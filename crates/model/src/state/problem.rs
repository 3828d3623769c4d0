//! A finding that the monitor has reported and that has not cleared yet.

use serde::{Deserialize, Serialize};

use crate::collections::SortedSet;
use crate::id::ServiceName;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Problem {
    pub cause: String,
    /// The affected service, if there is exactly one.
    pub service: Option<ServiceName>,
    /// The checks that failed when the problem was reported. It does not clear while the outcome of one of them is
    /// unknown.
    pub checks: SortedSet<String>,
}
