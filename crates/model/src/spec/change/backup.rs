//! Changes to backup settings.
//!
//! A *drill* is a test restore of the newest backup.

use std::time::Duration;

use super::{Change, Effect, or_none};
use crate::spec::backup::{BackupSettings, ServiceBackup};
use crate::spec::{Service, Volume};

/// Compares the `[backup]` table of the cluster settings.
pub(super) fn compare_settings(change: &mut Change, old: Option<&BackupSettings>, new: Option<&BackupSettings>) {
    let [old_repository, new_repository] = [old, new].map(|backup| backup.map(|backup| backup.repository.to_string()));
    change.compare(Effect::Remember, "backup repository", &old_repository, &new_repository, or_none);

    let Some(old) = old else { return };
    let Some(new) = new else { return };
    let BackupSettings {
        repository: _,
        region,
        access_key,
        secret_key,
        schedule,
        drill,
        keep,
        exclude,
        pause,
        allow_local,
        skips_images,
    } = new;
    change.compare(Effect::Remember, "backup pause limit", &old.pause, pause, or_default);
    change.compare(Effect::Remember, "backup region", &old.region, region, or_none);
    change.compare(Effect::Remember, "backup schedule", &old.schedule, schedule, or_none);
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

/// Compares `[service.backup]` and the `backup` key of each volume. Only `archive_wal` replaces replicas.
pub(super) fn compare_service(change: &mut Change, old: &Service, volumes: &[Volume], new: Option<&ServiceBackup>) {
    let previous = old.backup.clone().unwrap_or_default();
    let ServiceBackup { pre_backup_command, pause, check, check_timeout, is_disabled, archives_wal, wal_spool_max } =
        new.cloned().unwrap_or_default();

    change.compare(
        Effect::Remember,
        "pre-backup command",
        &command_text(&previous.pre_backup_command),
        &command_text(&pre_backup_command),
        or_none,
    );
    change.compare(Effect::Remember, "backup pause limit", &previous.pause, &pause, or_default);
    change.compare(Effect::Remember, "backup check", &command_text(&previous.check), &command_text(&check), or_none);
    change.compare(Effect::Remember, "backup check timeout", &previous.check_timeout, &check_timeout, or_default);
    change.compare(Effect::Replace, "archive_wal", &previous.archives_wal, &archives_wal, bool::to_string);
    change.compare(Effect::Remember, "wal_spool_max", &previous.wal_spool_max, &wal_spool_max, or_none);

    if previous.is_disabled != is_disabled {
        change.note(Effect::Remember, format!("backups are {}", if is_disabled { "disabled" } else { "enabled" }));
    }
    for volume in volumes {
        if old.volumes.iter().any(|previous| previous.path == volume.path && previous.backup != volume.backup) {
            let verb = if volume.is_backed_up() { "is" } else { "is not" };
            change.note(Effect::Remember, format!("the volume at {} {verb} backed up", volume.path));
        }
    }
}

fn or_default(duration: &Option<Duration>) -> String {
    duration.map_or_else(|| "the default".to_owned(), |duration| format!("{duration:?}"))
}

fn command_text(words: &[String]) -> Option<String> {
    (!words.is_empty()).then(|| words.join(" "))
}
