//! The record of a deploy. It is created in the log entry that changes the services, and gets its result when their
//! rollouts and jobs have finished. It has no steps and no locks, so it never delays another operation.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::Operations;
use crate::collections::{SortedMap, SortedSet};
use crate::event::Actor;
use crate::id::{Generation, Label, OperationId, Revision, ServiceName};
use crate::time::Timestamp;

/// The number of finished deploys that are kept in addition to the last one of each project.
pub const FINISHED_DEPLOYS_KEPT: usize = 50;
/// The limits of a deploy's warnings, which every server stores.
pub const WARNINGS_MAX: usize = 20;
const WARNING_LENGTH_MAX: usize = 1_000;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeployRecord {
    pub id: OperationId,
    pub start: DeployStart,
    pub caller: Actor,
    /// The first generation of the state that includes the deploy.
    pub generation: Generation,
    pub work: DeployWork,
    /// The times are wall-clock times.
    pub created_at: Timestamp,
    pub finished_at: Option<Timestamp>,
    pub result: Option<DeployResult>,
}

/// What is known about a deploy before it is applied.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeployStart {
    pub project: Label,
    pub origin: DeployOrigin,
    pub commit: Option<SourceCommit>,
    /// It undoes the project's last deploy.
    pub is_rollback: bool,
    pub warnings: Vec<String>,
    /// The caller had access to all projects, so the warnings may name other projects and the cluster's settings.
    pub has_cluster_warnings: bool,
}

/// The interface through which a deploy was requested.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum DeployOrigin {
    #[default]
    Cli,
    Http,
    Git,
    /// From cluster version 5.
    AutoUpdate,
}

/// The Git commit of the deployed files, as the client reported it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct SourceCommit {
    pub id: String,
    /// The files had uncommitted changes.
    pub is_dirty: bool,
}

/// The rollouts and job runs that decide the result of a deploy.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct DeployWork {
    pub services: SortedMap<ServiceName, ServiceChange>,
    pub jobs: Vec<AwaitedJob>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ServiceChange {
    /// `previous` is the revision that ran before. A service that has never become ready has none.
    Revised {
        revision: Revision,
        previous: Option<Revision>,
    },
    Removed,
    /// The service is unchanged, and an earlier deploy is still rolling out this revision.
    RollingOut(Revision),
    /// The service is unchanged, and has not become ready yet.
    NotReady,
}

/// A job that runs once after each change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AwaitedJob {
    pub name: ServiceName,
    /// The revision that this deploy created, if it needs a new run.
    pub revision: Option<Revision>,
    /// A service of this deploy cannot start until the job succeeds.
    pub is_blocking: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct DeployResult {
    pub status: DeployStatus,
    /// Why the deploy did not succeed.
    pub cause: Option<String>,
    /// The next step for the user.
    pub hint: Option<String>,
    /// The warnings that arose after the deploy was applied.
    pub warnings: Vec<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum DeployStatus {
    Succeeded,
    Failed,
    /// A later deploy, rollback or removal replaced it before it had finished.
    Superseded,
}

impl Operations {
    /// The deploys of a project, newest first.
    pub fn deploys_of<'a>(&'a self, project: &'a Label) -> impl Iterator<Item = &'a DeployRecord> {
        self.deploys.values().rev().filter(move |record| record.start.project == *project)
    }

    /// Deletes old finished deploys. The last deploy of each existing project is kept, because a rollback needs it.
    pub fn forget_old_deploys(&mut self, projects: &SortedSet<&Label>) {
        let mut last_deploys = SortedSet::new();
        let mut expendable = Vec::new();
        for record in self.deploys.values().rev() {
            let project = &record.start.project;
            let is_last = record.is_revertible() && last_deploys.insert(project);
            if record.result.is_some() && !(is_last && projects.contains(project)) {
                expendable.push(record.id);
            }
        }

        for id in expendable.iter().skip(FINISHED_DEPLOYS_KEPT) {
            self.deploys.remove(id);
        }
    }
}

impl DeployRecord {
    /// Whether `orca rollback PROJECT/` can select this deploy.
    pub fn is_revertible(&self) -> bool {
        !self.start.is_rollback && self.changed_services().next().is_some()
    }

    /// The services that it created, changed or removed.
    pub fn changed_services(&self) -> impl Iterator<Item = &ServiceName> {
        let services = self.work.services.iter();
        services
            .filter(|(_, change)| matches!(change, ServiceChange::Revised { .. } | ServiceChange::Removed))
            .map(|(name, _)| name)
    }

    /// The warnings of its plan, and those of its result.
    pub fn warnings(&self) -> impl Iterator<Item = &String> {
        self.start.warnings.iter().chain(self.result.iter().flat_map(|result| &result.warnings))
    }
}

/// A noun phrase, such as "the deploy of shop at 1a2b3c4".
impl fmt::Display for DeployStart {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the {} of {}", self.kind_name(), self.project)?;
        self.commit.iter().try_for_each(|commit| write!(f, " at {commit}"))
    }
}

impl DeployStart {
    /// The name in lists and logs.
    pub fn kind_name(&self) -> &'static str {
        if self.is_rollback { "rollback" } else { "deploy" }
    }
}

impl SourceCommit {
    /// Whether the ID is that of a commit, possibly abbreviated.
    pub fn is_valid(&self) -> bool {
        (7..=64).contains(&self.id.len()) && self.id.bytes().all(|byte| byte.is_ascii_hexdigit())
    }
}

/// The abbreviated ID, in the form of `git describe --dirty`.
impl fmt::Display for SourceCommit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:.7}{}", self.id, if self.is_dirty { "-dirty" } else { "" })
    }
}

impl DeployResult {
    pub fn succeeded(warnings: Vec<String>) -> DeployResult {
        DeployResult { status: DeployStatus::Succeeded, cause: None, hint: None, warnings }
    }
}

/// The warnings as a record stores them: limited in number and length, and without control characters, because clients
/// provide some of them.
pub fn bounded_warnings(warnings: &[String]) -> Vec<String> {
    let kept_count = if warnings.len() > WARNINGS_MAX { WARNINGS_MAX - 1 } else { warnings.len() };
    let mut bounded: Vec<String> = warnings[..kept_count].iter().map(|warning| bounded_line(warning)).collect();
    if kept_count < warnings.len() {
        bounded.push(format!("{} more warnings are not stored; `orca plan` shows them", warnings.len() - kept_count));
    }
    bounded
}

/// The text as one line of limited length.
pub fn bounded_line(text: &str) -> String {
    let characters = text.chars().take(WARNING_LENGTH_MAX);
    characters.map(|character| if character.is_control() { ' ' } else { character }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_warnings_are_bounded_and_count_the_omitted_ones() {
        let warnings = vec![format!("\x1b{}", "é".repeat(2_000)); 25];
        let bounded = bounded_warnings(&warnings);

        assert_eq!(bounded.len(), WARNINGS_MAX);
        assert_eq!(bounded[0], format!(" {}", "é".repeat(999)));
        assert!(bounded[19].starts_with("6 more warnings"));
        assert_eq!(bounded_warnings(&bounded), bounded);
    }
}
