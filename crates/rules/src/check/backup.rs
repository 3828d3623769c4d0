//! Validation of backup settings.
//!
//! A *drill* is a test restore of the newest backup.

use std::time::Duration;

use orca_model::backup::spec::{BackupSettings, Repository, ServiceBackup};
use orca_model::spec::{Service, cron};
use orca_model::template::argument_secrets;

use super::{KeyPath, SHORT_LIST_MAX, SpecValidator};

/// The maximum length of the repository, the region and each pattern in `exclude`.
const VALUE_LENGTH_MAX: usize = 4_096;

impl SpecValidator {
    pub(super) fn check_backup_settings(&mut self, backup: &BackupSettings) {
        let BackupSettings {
            is_unscheduled: _,
            repository,
            region,
            access_key,
            secret_key,
            schedule,
            drill,
            keep: _,
            exclude,
            pause,
            allow_local: _,
            skips_images: _,
        } = backup;
        self.check_backup_pause(*pause);

        // An S3 repository needs both credentials, and a directory uses neither.
        for (key, is_set) in [("access_key", access_key.is_some()), ("secret_key", secret_key.is_some())] {
            let at = KeyPath::of("backup").key(key);
            match repository {
                Repository::Directory(_) if is_set => {
                    self.add_at(at, "a directory repository does not use access keys".to_owned())
                        .with_hint("remove it, or set `repository` to a URL that starts with `s3:`");
                }
                Repository::S3 { .. } if !is_set => {
                    self.add_at(at, format!("an S3 repository needs `{key}`"))
                        .with_hint("use a secret reference: \"${secrets.NAME}\"");
                }
                Repository::Directory(_) | Repository::S3 { .. } => {}
            }
        }

        for (key, text) in [("schedule", schedule), ("drill", drill)] {
            if let Some(Err(problem)) = text.as_deref().map(cron::check) {
                self.add_at(KeyPath::of("backup").key(key), problem.to_string());
            }
        }

        self.check_count("backup.exclude", exclude.len(), SHORT_LIST_MAX, "patterns");
        let has_long_value = repository.to_string().len() > VALUE_LENGTH_MAX
            || region.iter().any(|region| region.len() > VALUE_LENGTH_MAX)
            || exclude.iter().any(|pattern| pattern.len() > VALUE_LENGTH_MAX);
        if has_long_value {
            self.push("backup", format!("a value is longer than {VALUE_LENGTH_MAX} bytes"));
        }

        for (index, pattern) in exclude.iter().enumerate().filter(|(_, pattern)| pattern.starts_with('!')) {
            self.add_at(
                KeyPath::of("backup.exclude").index(index),
                format!("`{pattern}` is a negated pattern, which is not supported"),
            )
            .with_hint("list only the paths to exclude");
        }
    }

    /// Checks the longest time for which a backup may pause a service.
    fn check_backup_pause(&mut self, pause: Option<Duration>) {
        if pause.is_some_and(|pause| pause > BackupSettings::PAUSE_MAX) {
            let message = format!("the limit is {} seconds", BackupSettings::PAUSE_MAX.as_secs());
            self.add_at(KeyPath::of("backup").key("pause_secs"), message)
                .with_hint("to back up without a limit, stop the service first");
        }
    }

    /// Validates `[service.backup]`. The service need not declare a volume, because its image may have one.
    pub(super) fn check_service_backup(&mut self, service: &Service, service_backup: &ServiceBackup) {
        let ServiceBackup {
            allow_inconsistent,
            pre_backup_command,
            pause,
            check,
            check_timeout,
            is_disabled,
            archives_wal,
            wal_spool_max,
        } = service_backup;
        if service.is_module() {
            self.add_at(KeyPath::of("backup"), "a module has no volume to back up".to_owned()).with_hint("remove it");
        }

        // A table that configures nothing is reported at `before`, which is the key of `pre_backup_command`.
        let mentions_wal = *archives_wal || wal_spool_max.is_some();
        let has_other_setting =
            !check.is_empty() || pause.is_some() || *is_disabled || *allow_inconsistent || mentions_wal;
        if pre_backup_command.is_empty() && !has_other_setting {
            self.add_at(KeyPath::of("backup").key("before"), "the command is empty".to_owned())
                .with_hint("for example [\"sh\", \"-c\", \"pg_dump … > /data/dump.sql\"]");
        }

        if *is_disabled && service.volumes.iter().any(|volume| volume.backup == Some(true)) {
            self.add_at(KeyPath::of("backup").key("enabled"), "a volume has `backup = true`".to_owned())
                .with_hint("remove this key, and set `backup = false` on the other volumes");
        }

        self.check_backup_pause(*pause);
        self.check_wal_archiving(service, service_backup);

        let timeout_key = KeyPath::of("backup").key("check_timeout_secs");
        if check_timeout.is_some() && check.is_empty() {
            self.add_at(timeout_key, "there is no `check` command".to_owned())
                .with_hint("add `check`, or remove this key");
        } else if check_timeout.is_some_and(|limit| limit.is_zero() || limit > ServiceBackup::CHECK_TIMEOUT_MAX) {
            let max = ServiceBackup::CHECK_TIMEOUT_MAX.as_secs();
            self.add_at(timeout_key, format!("the value must be greater than 0 and at most {max} seconds"));
        }

        let commands = [
            ("backup.before", pre_backup_command, "put it in `env`: the command inherits the service's environment"),
            ("backup.check", check, "the check runs without secrets: read the restored files directly"),
        ];
        for (key, command, hint) in commands {
            self.check_arguments(key, command, service.secrets_as);
            if let Some(index) = command.iter().position(|argument| argument_secrets(argument).next().is_some()) {
                self.add_at(KeyPath::of(key).index(index), "a secret cannot be used here".to_owned()).with_hint(hint);
            }
        }
    }
}
