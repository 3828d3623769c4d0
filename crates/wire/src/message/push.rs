//! The output of a push to a Git repository. A server stores these entries in a file, one on each line.

use orca_model::collections::SortedMap;
use orca_model::command::put::PutOutcome;
use orca_model::git::webhook::record::ProjectResult;
use orca_model::id::{Generation, Label, ServiceName};
use orca_model::state::Receipt;
use orca_model::time::Timestamp;
use serde::{Deserialize, Serialize};

/// One entry of the output of a push. The entries of different projects are interleaved.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum PushEntry {
    /// The first entry. A new leader starts the output again, with another time.
    Started {
        at: Timestamp,
    },
    /// A warning of a project's deploy, or the statement that a part of the output is missing.
    Notice {
        project: Option<Label>,
        text: String,
    },
    /// How the cluster still differs from the repository. It can name any project, so limited tokens do not receive it.
    RepositoryNotice {
        text: String,
    },
    BuildStarted {
        service: ServiceName,
        node: String,
    },
    BuildLine {
        service: ServiceName,
        line: String,
    },
    /// The cluster has accepted the deploy of a project. `outcome` omits the services that need no change.
    Applied {
        project: Label,
        generation: Generation,
        outcome: Box<PutOutcome>,
    },
    /// The rollouts of a project have finished.
    RolledOut {
        project: Label,
        receipts: SortedMap<ServiceName, Receipt>,
    },
    /// The last entry of a project.
    Finished {
        project: Label,
        result: ProjectResult,
    },
}

impl PushEntry {
    /// `None` if it concerns the whole push.
    pub fn project(&self) -> Option<&Label> {
        match self {
            PushEntry::Started { .. } | PushEntry::RepositoryNotice { .. } => None,
            PushEntry::Notice { project, .. } => project.as_ref(),
            PushEntry::BuildStarted { service, .. } | PushEntry::BuildLine { service, .. } => Some(&service.project),
            PushEntry::Applied { project, .. }
            | PushEntry::RolledOut { project, .. }
            | PushEntry::Finished { project, .. } => Some(project),
        }
    }
}
