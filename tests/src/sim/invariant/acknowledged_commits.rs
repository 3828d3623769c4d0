//! Simulator invariants of a database with a standby:
//!
//! - (36) The recorded primary has every acknowledged commit.
//! - (37) At most one copy can acknowledge commits.

use std::fmt;

use crate::sim::postgres::{Database, Phase, ServerId};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Violation {
    LostCommit,
    TwoPrimaries,
    /// A failover at this moment would violate one of the two invariants.
    FalseProtection,
    NoConvergence,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Violation::LostCommit => "the recorded primary lacks an acknowledged commit",
            Violation::TwoPrimaries => "two copies can acknowledge commits",
            Violation::FalseProtection => "the record permits a promotion that can lose a commit",
            Violation::NoConvergence => "the database does not become protected and writable after the faults",
        })
    }
}

/// Checks (36).
pub fn check_primary(database: &Database, primary: ServerId) -> Result<(), Violation> {
    if database.has_acknowledged_commits(primary) { Ok(()) } else { Err(Violation::LostCommit) }
}

/// Checks (37).
pub fn check_single_primary(database: &Database) -> Result<(), Violation> {
    let count = (0..database.servers.len()).filter(|id| database.can_acknowledge(*id)).count();
    if count <= 1 { Ok(()) } else { Err(Violation::TwoPrimaries) }
}

/// Checks a pair whose record permits a promotion. This finds a defect without the further faults that make it a loss.
/// The record cannot know immediately that the standby's volume was erased.
pub fn check_protection(database: &Database, primary: ServerId, standby: ServerId) -> Result<(), Violation> {
    let process = database.servers[primary].process.as_ref();
    let commits_alone = process.is_some_and(|process| process.phase == Phase::Primary && !process.commits_wait);
    let lacks_commits = database.servers[standby].data.is_some() && !database.has_acknowledged_commits(standby);
    if commits_alone || lacks_commits { Err(Violation::FalseProtection) } else { Ok(()) }
}
