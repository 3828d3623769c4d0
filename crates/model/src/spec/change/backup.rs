//! Changes to a service's backup settings.

use super::{Change, Effect, or_default, or_none};
use crate::backup::spec::ServiceBackup;
use crate::spec::{Service, Volume};

/// Compares `[service.backup]` and the `backup` key of each volume. Only `archive_wal` replaces replicas. `volumes` and
/// `new` belong to the new specification.
pub(super) fn compare_service(change: &mut Change, old: &Service, volumes: &[Volume], new: Option<&ServiceBackup>) {
    let previous = old.backup.clone().unwrap_or_default();
    let ServiceBackup {
        pre_backup_command,
        pause,
        allow_inconsistent,
        check,
        check_timeout,
        is_disabled,
        archives_wal,
        wal_spool_max,
    } = new.cloned().unwrap_or_default();

    change.compare(
        Effect::Remember,
        "pre-backup command",
        &command_text(&previous.pre_backup_command),
        &command_text(&pre_backup_command),
        or_none,
    );
    change.compare(Effect::Remember, "backup pause limit", &previous.pause, &pause, or_default);
    change.compare(
        Effect::Remember,
        "allow_inconsistent",
        &previous.allow_inconsistent,
        &allow_inconsistent,
        bool::to_string,
    );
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

fn command_text(words: &[String]) -> Option<String> {
    (!words.is_empty()).then(|| words.join(" "))
}
