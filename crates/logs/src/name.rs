//! The names of logs, and their directories.

use std::path::{Path, PathBuf};

use orca_model::id::ServiceName;

/// One log of a node. It is also the unit of the disk budget: the largest log is the first to lose lines.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum LogName {
    /// The output of all replicas of a service.
    Output(ServiceName),
    /// The requests that the proxy routed to a service.
    Requests(ServiceName),
    /// The requests that matched no service.
    UnroutedRequests,
    /// Orca's own log.
    Node,
}

impl LogName {
    pub(crate) fn directory(&self, root: &Path) -> PathBuf {
        // Project and service names contain no dots, so two logs never have the same directory.
        root.join(match self {
            LogName::Output(name) => format!("output.{}.{}", name.project, name.service),
            LogName::Requests(name) => format!("requests.{}.{}", name.project, name.service),
            LogName::UnroutedRequests => "requests".to_owned(),
            LogName::Node => "node".to_owned(),
        })
    }

    /// Whether several threads buffer its lines, so that a block is not in the order of time.
    pub(crate) fn is_unordered(&self) -> bool {
        matches!(self, LogName::Requests(_) | LogName::UnroutedRequests)
    }
}
