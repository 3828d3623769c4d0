//! Changes to backup settings.

use std::time::Duration;

use super::{Change, Effect, or_none};
use crate::spec::backup::{BackupSettings, Preparation};
use crate::spec::{Service, Volume};

pub(super) fn change(change: &mut Change, old: Option<&BackupSettings>, new: Option<&BackupSettings>) {
    let repository = |backup: Option<&BackupSettings>| backup.map(|backup| backup.repository.to_string());
    change.compare(Effect::Remember, "backup repository", &repository(old), &repository(new), or_none);
    let (Some(old), Some(new)) = (old, new) else { return };
    let BackupSettings { repository: _, region, access_key, secret_key, schedule, drill, keep, exclude, pause } = new;
    change.compare(Effect::Remember, "backup pause limit", &old.pause, pause, or_default);
    change.compare(Effect::Remember, "backup region", &old.region, region, or_none);
    change.compare(Effect::Remember, "backup schedule", &old.schedule, schedule, or_none);
    change.compare(Effect::Remember, "backup drill", &old.drill, drill, or_none);
    if (&old.access_key, &old.secret_key) != (access_key, secret_key) {
        change.note(Effect::Remember, "backup keys changed");
    }
    if old.keep != *keep {
        change.note(Effect::Remember, "backup retention changed");
    }
    if old.exclude != *exclude {
        change.note(Effect::Remember, "backup exclusions changed");
    }
}

/// `[service.backup]` and the `backup` key of each volume. None of them replaces a replica.
pub(super) fn service(change: &mut Change, old: &Service, volumes: &[Volume], new: Option<&Preparation>) {
    let was = old.backup.clone().unwrap_or_default();
    let Preparation { before, pause, check, check_timeout } = new.cloned().unwrap_or_default();
    let command = |words: &[String]| (!words.is_empty()).then(|| words.join(" "));
    change.compare(Effect::Remember, "pre-backup command", &command(&was.before), &command(&before), or_none);
    change.compare(Effect::Remember, "backup pause limit", &was.pause, &pause, or_default);
    change.compare(Effect::Remember, "backup check", &command(&was.check), &command(&check), or_none);
    change.compare(Effect::Remember, "backup check timeout", &was.check_timeout, &check_timeout, or_default);
    for volume in volumes {
        if old.volumes.iter().any(|was| was.path == volume.path && was.backup != volume.backup) {
            let is = if volume.is_backed_up() { "is" } else { "is not" };
            change.note(Effect::Remember, format!("the volume at {} {is} backed up", volume.path));
        }
    }
}

fn or_default(span: &Option<Duration>) -> String {
    span.map_or_else(|| "the default".to_owned(), |span| format!("{span:?}"))
}
