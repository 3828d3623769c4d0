//! Changes to the `[backup]` table of the cluster settings.
//!
//! A *drill* is a test restore of the newest backup.

use orca_model::backup::spec::BackupSettings;
use orca_model::spec::change::{Change, Effect, or_default, or_none};

pub(super) fn compare(change: &mut Change, old: Option<&BackupSettings>, new: Option<&BackupSettings>) {
    let [old_repository, new_repository] = [old, new].map(|backup| backup.map(|backup| backup.repository.to_string()));
    change.compare(Effect::Remember, "backup repository", &old_repository, &new_repository, or_none);

    // If the table was added or removed, the line about the repository describes the whole change.
    let Some(old) = old else { return };
    let Some(new) = new else { return };
    let BackupSettings {
        repository: _,
        region,
        access_key,
        secret_key,
        schedule: _,
        is_unscheduled: _,
        drill,
        keep,
        exclude,
        pause,
        allow_local,
        skips_images,
    } = new;
    change.compare(Effect::Remember, "backup pause limit", &old.pause, pause, or_default);
    change.compare(Effect::Remember, "backup region", &old.region, region, or_none);
    let [old_schedule, new_schedule] = [old, new].map(describe_schedule);
    change.compare(Effect::Remember, "backup schedule", &old_schedule, &new_schedule, or_none);
    change.compare(Effect::Remember, "backup drill", &old.drill, drill, or_none);

    if (&old.access_key, &old.secret_key) != (access_key, secret_key) {
        change.note(Effect::Remember, "backup keys changed");
    }
    if old.allow_local != *allow_local {
        let verb = if *allow_local { "are" } else { "are not" };
        change.note(Effect::Remember, format!("backups that only their own node can read {verb} accepted"));
    }
    if old.skips_images != *skips_images {
        change.note(
            Effect::Remember,
            format!("local images {} backed up", if *skips_images { "are not" } else { "are" }),
        );
    }
    if old.keep != *keep {
        change.note(Effect::Remember, "backup retention changed");
    }
    if old.exclude != *exclude {
        change.note(Effect::Remember, "backup exclusions changed");
    }
}

/// The default differs from the same times in the file, because it has its own retention.
fn describe_schedule(settings: &BackupSettings) -> Option<String> {
    settings
        .schedule
        .clone()
        .or_else(|| settings.effective_schedule().map(|schedule| format!("the default, {schedule}")))
}
