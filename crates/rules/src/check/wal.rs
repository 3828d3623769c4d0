//! Validation of `archive_wal`, with which backups include the write-ahead log (WAL) of a PostgreSQL service.
//!
//! Orca enables archiving by appending settings to the service's command. That command must therefore start the server
//! directly, and must not contain those settings already.

use orca_model::backup::spec::{ServiceBackup, is_postgres_command};
use orca_model::spec::Service;

use super::{KeyPath, SpecValidator};

/// The settings that Orca passes to the server, and the one that conflicts with them.
const MANAGED_SETTINGS: [&str; 4] = ["archive_mode", "archive_command", "archive_timeout", "archive_library"];

pub(super) const DATA_VOLUME_HINT: &str = "mount a named volume at /var/lib/postgresql/data, or at /var/lib/postgresql \
                                           from PostgreSQL 18; for another path, set `PGDATA` in `env`";

impl SpecValidator {
    pub(super) fn check_wal_archiving(&mut self, service: &Service, backup: &ServiceBackup) {
        let spool_key = KeyPath::of("backup").key("wal_spool_max");
        if !backup.archives_wal {
            if backup.wal_spool_max.is_some() {
                self.add_at(spool_key, "WAL is not archived".to_owned())
                    .with_hint("add `archive_wal = true`, or remove this key");
            }
            return;
        }

        if backup.wal_spool_max.is_some_and(|limit| limit < ServiceBackup::WAL_SPOOL_MIN) {
            self.add_at(spool_key, format!("the value must be at least {}", ServiceBackup::WAL_SPOOL_MIN));
        }
        if let Some((message, hint)) = storage_conflict(service).or_else(|| command_conflict(service)) {
            self.add_at(KeyPath::of("backup").key("archive_wal"), message).with_hint(hint);
        }
    }
}

/// Why the service has no database that backups include, and the fix.
fn storage_conflict(service: &Service) -> Option<(String, &'static str)> {
    if service.job.is_some() {
        return Some(("a job has no database server whose WAL could be archived".to_owned(), "remove this key"));
    }
    if service.has_backups_disabled() {
        return Some(("archived WAL is useless without backups".to_owned(), "remove `enabled = false`"));
    }

    let Some(volume) = service.data_directory_volume() else {
        return Some(("no named volume has PostgreSQL's data directory".to_owned(), DATA_VOLUME_HINT));
    };
    if !volume.is_backed_up() {
        return Some((format!("the volume at {} is not backed up", volume.path), "remove its `backup = false`"));
    }
    volume.shared.then(|| (format!("several replicas may write to {}", volume.path), "remove its `shared = true`"))
}

/// Why Orca cannot add its settings to the command, and the fix.
fn command_conflict(service: &Service) -> Option<(String, &'static str)> {
    let Some(words) = server_command(service) else {
        let hint = "write it as `command = [\"postgres\", \"-c\", \"NAME=VALUE\"]`, without a shell";
        return Some(("Orca cannot add PostgreSQL's archive settings to this command".to_owned(), hint));
    };

    words.iter().filter_map(|word| server_setting(word)).find_map(|(name, value)| {
        if name == "wal_level" && value.eq_ignore_ascii_case("minimal") {
            return Some(("WAL cannot be archived with `wal_level=minimal`".to_owned(), "remove it from the command"));
        }
        let is_managed = MANAGED_SETTINGS.contains(&name.as_str());
        is_managed.then(|| (format!("the command sets `{name}`, which Orca manages"), "remove it from the command"))
    })
}

/// The words of the entry point and the command. Returns `None` if arguments that are appended to them would not become
/// options of the PostgreSQL server, as with `sh -c`. The list is empty if the image's default command is used.
pub(super) fn server_command(service: &Service) -> Option<Vec<String>> {
    let entrypoint = service.container.entrypoint.iter().flatten();
    let words = Vec::from_iter(entrypoint.chain(&service.command).cloned());
    let is_default = words.is_empty() && service.container.entrypoint.is_none();
    (is_default || is_postgres_command(&words)).then_some(words)
}

/// Splits `NAME=VALUE`, `-cNAME=VALUE` or `--NAME=VALUE` into the normalized name and the value. The server ignores the
/// case of names, and accepts hyphens in place of underscores.
pub(super) fn server_setting(word: &str) -> Option<(String, &str)> {
    let setting = word.strip_prefix("--").or_else(|| word.strip_prefix("-c")).unwrap_or(word);
    let (name, value) = setting.split_once('=')?;
    Some((name.to_ascii_lowercase().replace('-', "_"), value))
}
