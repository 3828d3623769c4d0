//! When projects were removed. Logs, charts and events are stored by name, and a later project with the same name can have
//! another owner, who must not read them.

use crate::event::Event;
use crate::id::Label;
use crate::state::State;
use crate::time::Timestamp;
use crate::version::ClusterVersion;

/// The maximum length of [`State::removed_projects`]. The oldest entries are evicted first.
const REMOVED_PROJECTS_MAX: usize = 1_000;

impl State {
    /// Records the removal of a project if it has no service left. The end of a preview has a record of its own.
    pub fn record_project_removal(&mut self, project: &Label, now: Timestamp) {
        let has_services = self.services.keys().any(|name| name.project == *project);
        if self.version.is_replay_before(ClusterVersion::V3) || has_services || self.previews.contains_key(project) {
            return;
        }

        self.removed_projects.insert(project.clone(), now);
        if self.removed_projects.len() > REMOVED_PROJECTS_MAX
            && let Some((oldest, _)) = self.removed_projects.iter().min_by_key(|(_, at)| **at)
        {
            let oldest = oldest.clone();
            self.removed_projects.remove(&oldest);
        }
    }

    /// The wall-clock time before which logs and charts under this name can belong to another project.
    pub fn log_history_start(&self, project: &Label) -> Option<Timestamp> {
        self.history_start(project).max(self.removed_projects.get(project).copied())
    }

    /// Whether an event can concern an earlier project with the name of its project. The last event of that project has
    /// the time of the removal.
    pub fn is_of_earlier_project(&self, event: &Event) -> bool {
        let Some(service) = &event.service else { return false };
        let removed_at = self.removed_projects.get(&service.project).copied();
        Some(event.at) < self.history_start(&service.project) || Some(event.at) <= removed_at
    }
}
