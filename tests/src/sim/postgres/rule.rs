//! The [rules](orca_cluster::postgres::standby) that prevent the loss of a commit. A run without one of them must violate an
//! invariant, which shows that the simulator can detect such a loss. The models remove a rule, so Orca has no switch for
//! it.

/// Each variant describes the behaviour without the rule.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rule {
    /// Rule 1: the leader also promotes a standby in the modes `Alone` and `Joining`.
    ProtectedOnly,
    /// Rule 2: the primary stops waiting when its standby has stalled.
    NoLocalTimeout,
    /// Rule 3: the barrier passes when `pg_stat_replication` shows `sync` and no lag, without a checkpoint.
    Barrier,
    /// Rule 4: the leader treats every report as one of the current epoch.
    Epochs,
    /// Rule 5, first part: a node acts on a role that it cannot store.
    StoreFirst,
    /// Rule 5, second part: a restored state starts its recorded primary immediately.
    AwaitCopies,
    /// Rule 6: all standbys have the same name.
    UniqueNames,
}

impl Rule {
    pub const ALL: [Rule; 7] = [
        Rule::ProtectedOnly,
        Rule::NoLocalTimeout,
        Rule::Barrier,
        Rule::Epochs,
        Rule::StoreFirst,
        Rule::AwaitCopies,
        Rule::UniqueNames,
    ];

    /// The value of `--without`.
    pub fn name(self) -> &'static str {
        match self {
            Rule::ProtectedOnly => "protected-only",
            Rule::NoLocalTimeout => "no-local-timeout",
            Rule::Barrier => "barrier",
            Rule::Epochs => "epochs",
            Rule::StoreFirst => "store-first",
            Rule::AwaitCopies => "await-copies",
            Rule::UniqueNames => "unique-names",
        }
    }
}
