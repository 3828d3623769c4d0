//! The record of a preview environment, which links it to its original until the preview is removed.
//! `orca_cluster::preview` derives its services.
//!
//! This link is the only way for one project to read the secrets of another. The permissions on the original also
//! govern its previews: [`State::owner`] returns the project whose permissions apply.

pub mod identity;

use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::collections::SortedMap;
use crate::id::{LABEL_LENGTH_MAX, Label, ServiceName};
use crate::state::State;
use crate::time::Timestamp;

/// An event announces the expiry this long in advance, or a tenth of the lifetime if that is less.
const EXPIRY_NOTICE_PERIOD: Duration = Duration::from_secs(24 * 3600);

/// The stored record of a preview, keyed by its project name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Preview {
    pub name: Label,
    /// The original project, whose secrets the preview reads.
    pub from: Label,
    /// When it was created or last updated.
    pub since: Timestamp,
    /// Measured from `since`.
    pub lifetime: Duration,
    /// An event has announced the expiry.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub announced: bool,
}

impl Preview {
    /// The lifetime of a preview that does not expire. It cannot be requested.
    pub const PERMANENT: Duration = Duration::from_secs(100 * 365 * 24 * 3600);

    /// When the preview expires.
    pub fn expires_at(&self) -> Timestamp {
        self.since + self.lifetime
    }

    /// When the expiry is announced.
    pub fn expiry_notice_at(&self) -> Timestamp {
        self.expires_at() - EXPIRY_NOTICE_PERIOD.min(self.lifetime / 10)
    }
}

/// The maximum number of previews of one project.
pub const PREVIEWS_MAX: u64 = 20;

/// The default lifetime, which is long enough for a review over a weekend.
pub const LIFETIME: Duration = Duration::from_secs(3 * 24 * 3600);

/// The maximum lifetime. An environment that is needed for longer should be a project.
pub const LIFETIME_MAX: Duration = Duration::from_secs(90 * 24 * 3600);

/// A request for a preview.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PreviewParams {
    pub from: Label,
    pub name: Label,
    pub lifetime: Duration,
    /// Overrides of the original's images, by service.
    #[serde(default, skip_serializing_if = "SortedMap::is_empty")]
    pub images: SortedMap<Label, String>,
    /// Whether the schedules of jobs and modules also run in the preview.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub schedules: bool,
    /// The `sleep_after` of every service that can sleep.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sleep_after: Option<Duration>,
}

/// Why a preview cannot be created.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
pub enum PreviewError {
    #[error("there is no preview {0}; `orca env list` lists them")]
    Absent(Label),
    #[error("there is no project {0}; `orca ls` lists them")]
    NoProject(Label),
    #[error("{project} is a preview itself; create the new one from {from}")]
    #[serde(rename = "of_preview")]
    SourceIsPreview { project: Label, from: Label },
    #[error("project {0} already exists and is not this preview; choose another name")]
    Taken(Label),
    #[error("the name {project} belongs to another project, which still has {by}; choose another name")]
    NameInUse { project: Label, by: String },
    #[error(
        "{project} is a preview of {from}, and will be deleted with its volumes; update it with `orca env create`, give \
         this project another name, or remove the preview first: orca env rm {project}"
    )]
    IsPreview { project: Label, from: Label },
    #[error("{from} has {limit} previews, which is the limit for a project; remove one with `orca env rm`")]
    TooMany { from: Label, limit: u64 },
    #[error(
        "the preview's project would be called {from}-{name}, and a name can have at most {LABEL_LENGTH_MAX} \
         characters; choose a shorter name"
    )]
    TooLong { from: Label, name: Label },
    #[error("a preview's lifetime must be greater than zero and at most {} days", LIFETIME_MAX.as_secs() / 86_400)]
    Lifetime,
    #[error("{0} is not a service of the preview, so its image cannot be overridden")]
    NoService(ServiceName),
    #[error("{0} is a module and has no image")]
    Module(ServiceName),
    #[error("{from} has no service that can be copied to a preview{}", NoteList(.notes))]
    Empty { from: Label, notes: Vec<String> },
    #[error("{service} cannot be copied: {error_message}")]
    Invalid {
        service: ServiceName,
        #[serde(rename = "fault")]
        error_message: String,
    },
}

/// Displays the notes after a colon, separated by semicolons.
struct NoteList<'a>(&'a [String]);

impl fmt::Display for NoteList<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0
            .iter()
            .enumerate()
            .try_for_each(|(index, note)| write!(f, "{}{note}", if index == 0 { ": " } else { "; " }))
    }
}

impl State {
    /// The project whose permissions apply to this one. For a preview, that is its original.
    pub fn owner<'a>(&'a self, project: &'a Label) -> &'a Label {
        self.previews.get(project).map_or(project, |preview| &preview.from)
    }

    /// Whether this project may become, or stay, a preview of `from`.
    pub fn can_preview(&self, project: &Label, from: &Label, limit: u64) -> Result<(), PreviewError> {
        match self.previews.get(project) {
            Some(existing) if existing.from == *from => return Ok(()),
            Some(_) => return Err(PreviewError::Taken(project.clone())),
            None => {}
        }
        if let Some(preview) = self.previews.get(from) {
            return Err(PreviewError::SourceIsPreview { project: from.clone(), from: preview.from.clone() });
        }

        // Secrets without services count too: any user who may change the original could read them.
        let is_taken = self.services.keys().any(|name| name.project == *project)
            || self.secrets.keys().any(|name| name.project() == Some(project))
            // The preview would use these volumes and delete them when it expires.
            || self.projects_with_kept_volumes.contains(project);
        if is_taken {
            return Err(PreviewError::Taken(project.clone()));
        }

        let count = self.previews.values().filter(|preview| preview.from == *from).count() as u64;
        if count >= limit { Err(PreviewError::TooMany { from: from.clone(), limit }) } else { Ok(()) }
    }
}
