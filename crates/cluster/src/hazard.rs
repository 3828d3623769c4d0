//! The reason for which the [guard](crate::guard) or a planner refuses a change.

/// A danger to data, and the way to avoid it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Hazard {
    pub message: String,
    pub hint: String,
}
