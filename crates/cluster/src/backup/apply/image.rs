//! Records the results of backing up, testing and restoring local images.

use orca_model::backup::BackupFailure;
use orca_model::backup::image::ImageUpdate;
use orca_model::event::EventKind;
use orca_model::image::short_digest;

use super::{drill_event, truncate_reason};
use crate::state_change::StateChange;

impl StateChange<'_> {
    /// Also removes the records of images that backups no longer include.
    pub(super) fn update_image_backup(&mut self, update: ImageUpdate) {
        let content = match &update {
            ImageUpdate::Stored(backup) => backup.content.clone(),
            ImageUpdate::Failed { content, .. }
            | ImageUpdate::Unavailable { content }
            | ImageUpdate::Drilled { content, .. }
            | ImageUpdate::Restored { content, .. } => content.clone(),
        };
        let images = self.state.backed_up_images(None);
        let image = images.get(&content);
        let subject = format!("image {}", image.map_or(short_digest(&content), |image| image.name.as_str()));

        let mut record = self.state.backups.images.get(&content).cloned().unwrap_or_default();
        let (kind, text) = match update {
            ImageUpdate::Stored(backup) => {
                let text = format!("{subject} backed up as {}", backup.short_id());
                // The result of a drill describes the snapshot that this one replaces.
                record.drill.take_if(|_| record.last.as_ref().is_none_or(|last| last.id != backup.id));
                record.last = Some(backup);
                record.failure = None;
                (EventKind::BackupCreated, text)
            }
            ImageUpdate::Failed { content: _, reason } => {
                let reason = truncate_reason(&reason);
                let text = format!("{subject} was not backed up: {reason}");
                record.failure = Some(BackupFailure { at: self.wall_time(), reason });
                (EventKind::BackupFailed, text)
            }
            ImageUpdate::Unavailable { content } => {
                self.state.backups.images.remove(&content);
                return;
            }
            ImageUpdate::Drilled { content: _, mut drill } => {
                drill.reason = drill.reason.as_deref().map(truncate_reason);
                drill_event(&subject, record.drill.insert(drill))
            }
            ImageUpdate::Restored { content: _, node } => {
                (EventKind::BackupRestored, format!("restored {subject} on {}", self.state.node_name(node)))
            }
        };

        self.state.backups.images.insert(content, record);
        self.state.backups.images.retain(|content, _| images.contains_key(content));
        self.emit(kind, image.and_then(|image| image.services.first()), text);
    }
}
