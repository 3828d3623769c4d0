//! Tells apart projects that have had the same name at different times. A preview (a temporary copy of a project) takes
//! its name without an administrator's consent, and backups, logs and events are stored by name and outlive their
//! project.
//!
//! A preview cannot take a name that anything else still refers to. The state does not know everything that a repository or a
//! node has under a name, so anything older than [`State::history_start`] also counts as another project's.

use crate::backup::{Snapshot, incarnation};
use crate::event::EventKind;
use crate::id::Label;
use crate::state::preview::PreviewError;
use crate::state::{Preview, State};
use crate::time::Timestamp;
use crate::version::ClusterVersion;
use crate::volume::{VolumeRecord, VolumeStatus};

impl State {
    /// The wall-clock time since which this name has referred to its current project, if a preview has or had the name.
    /// Revisions are pruned, so for a preview this can be later than its creation, but never earlier.
    pub fn history_start(&self, project: &Label) -> Option<Timestamp> {
        if !self.previews.contains_key(project) {
            return self.preview_end(project);
        }

        let services = self.services.iter().filter(|(name, _)| name.project == *project);
        let first = services.flat_map(|(_, deployed)| deployed.revisions.values()).map(|record| record.at).min();
        Some(first.unwrap_or(Timestamp(u64::MAX)))
    }

    /// When the last preview of this name ended. Before cluster version 2, only an event recorded that.
    fn preview_end(&self, project: &Label) -> Option<Timestamp> {
        self.ended_previews.get(project).copied().or_else(|| {
            let mut removals = self.events.iter().rev().filter(|event| event.kind == EventKind::PreviewRemoved);
            removals.find(|event| event.text.split(' ').next() == Some(project.as_str())).map(|event| event.at)
        })
    }

    /// Whether a backup belongs to the project that currently has its name. The backups of a restored copy of this
    /// cluster do not.
    pub fn is_own_backup(&self, snapshot: &Snapshot) -> bool {
        if snapshot.origin.as_ref().is_some_and(|origin| self.is_copy_host(&origin.cluster)) {
            return false;
        }

        let Some(start) = self.history_start(&snapshot.volume.project) else { return true };
        // Another cluster can write to the same repository.
        let origins = snapshot.origin.as_ref().zip(self.cluster.as_ref());
        if origins.is_some_and(|(origin, cluster)| incarnation::cluster_name(&origin.cluster) != cluster.name.as_str())
        {
            return false;
        }

        // An older node does not report the origin.
        let last = self.backups.volumes.get(&snapshot.volume).and_then(|record| record.last.as_ref());
        last.is_some_and(|last| (start..=last.at).contains(&snapshot.at))
    }

    /// Refuses a new preview whose name belongs to a project without services. Log entries are not checked by this, since
    /// earlier releases accepted them.
    pub fn check_name_unused(&self, project: &Label) -> Result<(), PreviewError> {
        if self.previews.contains_key(project) {
            return Ok(());
        }

        let ended = self.preview_end(project);
        let backups = self.backups.volumes.iter().filter(|(volume, _)| volume.project == *project);
        let uses = [
            ("volumes", self.stored_volumes(project).next().is_some()),
            ("backups", backups.filter_map(|(_, record)| record.last.as_ref()).any(|last| Some(last.at) > ended)),
            ("tokens", self.tokens.values().flat_map(|token| &token.projects).any(|own| own.contains(project))),
            ("webhooks", self.webhooks.hooks.values().any(|hook| hook.project.as_ref() == Some(project))),
            ("previews", self.previews.values().any(|preview| preview.from == *project)),
        ];
        match uses.into_iter().find(|(_, is_used)| *is_used) {
            Some((by, _)) => Err(PreviewError::NameInUse { project: project.clone(), by: by.to_owned() }),
            None => Ok(()),
        }
    }

    /// Refuses a normal deploy into a preview, which would be deleted with it. A caller that is limited to the project also
    /// cannot take over volumes that a preview left behind.
    pub fn check_not_preview(&self, project: &Label, is_limited: bool) -> Result<(), PreviewError> {
        if let Some(preview) = self.previews.get(project).filter(|_| !self.is_permanent_preview(project)) {
            return Err(PreviewError::IsPreview { project: project.clone(), from: preview.from.clone() });
        }
        let has_leftover_volumes = is_limited
            && self.services.keys().all(|name| name.project != *project)
            && self.stored_volumes(project).any(|record| Some(record.created) <= self.preview_end(project));
        if has_leftover_volumes {
            return Err(PreviewError::NameInUse { project: project.clone(), by: "volumes".to_owned() });
        }
        Ok(())
    }

    /// Whether an earlier release accepted a normal deploy into this preview. It may hold a real project's data, so it does
    /// not expire. Events are pruned, so the migration to version 2 stores the result.
    pub fn is_permanent_preview(&self, project: &Label) -> bool {
        let Some(preview) = self.previews.get(project) else { return false };
        preview.lifetime == Preview::PERMANENT
            || (self.version.is_replay_before(ClusterVersion::V2) && self.was_deployed_last(project))
    }

    /// Whether the project is a preview whose data ends with it.
    pub fn is_temporary_preview(&self, project: &Label) -> bool {
        self.previews.contains_key(project) && !self.is_permanent_preview(project)
    }

    /// Whether the last deploy into a project was a normal one, after which `orca env create` has not run. That command
    /// records its event after those of its services.
    fn was_deployed_last(&self, project: &Label) -> bool {
        let created = format!("{project}, a preview of ");
        let last = self.events.iter().rev().find(|event| {
            let is_own = event.service.as_ref().is_some_and(|service| service.project == *project);
            (event.kind == EventKind::Deployed && is_own)
                || (event.kind == EventKind::PreviewCreated && event.text.starts_with(&created))
        });
        last.is_some_and(|event| event.kind == EventKind::Deployed)
    }

    /// The migration to version 2 that stores which previews are [permanent](State::is_permanent_preview).
    pub fn make_deployed_previews_permanent(&mut self) {
        let deployed: Vec<Label> =
            self.previews.keys().filter(|project| self.was_deployed_last(project)).cloned().collect();
        for (_, preview) in self.previews.iter_mut().filter(|(project, _)| deployed.contains(project)) {
            preview.lifetime = Preview::PERMANENT;
        }
    }

    fn stored_volumes<'a>(&'a self, project: &'a Label) -> impl Iterator<Item = &'a VolumeRecord> {
        let records = self.volumes.iter().filter(move |(volume, _)| volume.project == *project);
        records
            .map(|(_, record)| record)
            .filter(|record| !matches!(record.status, VolumeStatus::Deleting | VolumeStatus::Absent))
    }
}
