//! Reads `[backup]` of `cluster.toml`, and `[service.backup]` of `service.toml`.

use orca_model::backup::spec::{BackupSettings, Repository, RetentionPeriod, RetentionPolicy, ServiceBackup};
use orca_model::spec::cron;
use orca_model::template::Template;

use super::table::{Item, Table};
use super::timezone;
use super::value::{arguments, memory_size};

const REPOSITORY_HINT: &str = "for example \"/mnt/backups\" or \"s3:https://s3.example.com/BUCKET/orca\"";
const PERIOD_HINT: &str = "for example \"12h\", \"7d\" or \"1y6m\"";

pub(super) fn settings(root: &mut Table<'_>) -> Option<BackupSettings> {
    root.table("backup", |backup| {
        let repository = backup.get("repository");
        if backup.is_present() && repository.is_none() {
            backup.report_missing("repository", "`[backup]` has no `repository`", REPOSITORY_HINT);
        }

        let repository = repository.and_then(|item| item.parse(str::parse::<Repository>, Some(REPOSITORY_HINT)));
        let [access_key, secret_key] = ["access_key", "secret_key"].map(|key| secret(backup, key));

        let is_unscheduled = backup.get("schedule").is_some_and(|item| item.is_false());
        let mut schedule = if is_unscheduled { None } else { cron_expression(backup, "schedule") };
        // `drill` schedules test restores.
        let mut drill = cron_expression(backup, "drill");
        // An invalid schedule counts too, so that `timezone` is not also reported as having no schedule.
        let is_scheduled = (backup.get("schedule").is_some() && !is_unscheduled) || backup.get("drill").is_some();
        timezone::apply(backup, is_scheduled, schedule.iter_mut().chain(&mut drill));

        let region = backup.string("region").map(str::to_owned);
        let exclude = backup.get("exclude");
        let exclude = exclude.iter().flat_map(Item::strings).map(|(_, text)| text.to_owned()).collect();
        let keep = backup.table("keep", retention_policy);

        let pause = backup.seconds("pause_secs");
        let allow_local = backup.flag("allow_local").unwrap_or_default();
        let skips_images = backup.flag("images") == Some(false);

        // The early return comes last, because any key that was not requested would be reported as unknown.
        let repository = repository?;
        Some(BackupSettings {
            repository,
            region,
            access_key,
            secret_key,
            schedule,
            is_unscheduled,
            drill,
            keep,
            exclude,
            pause,
            allow_local,
            skips_images,
        })
    })
}

fn retention_policy(keep: &mut Table<'_>) -> RetentionPolicy {
    RetentionPolicy {
        last: keep.count("last").unwrap_or_default(),
        hourly: keep.count("hourly").unwrap_or_default(),
        daily: keep.count("daily").unwrap_or_default(),
        weekly: keep.count("weekly").unwrap_or_default(),
        monthly: keep.count("monthly").unwrap_or_default(),
        yearly: keep.count("yearly").unwrap_or_default(),
        within: keep.get("within").and_then(|item| item.parse(str::parse::<RetentionPeriod>, Some(PERIOD_HINT))),
    }
}

fn cron_expression(table: &mut Table<'_>, key: &'static str) -> Option<String> {
    table.get(key)?.parse(
        |text| cron::check(text.trim()).map(|()| text.trim().to_owned()),
        Some("for example \"0 3 * * *\": every day at 3:00 UTC"),
    )
}

/// Accepts only a secret reference, because all users can read these settings.
fn secret(table: &mut Table<'_>, key: &'static str) -> Option<Template> {
    let item = table.get(key)?;
    let template = item.parse(str::parse::<Template>, None)?;
    if template.as_secret().is_none() {
        item.report_invalid("use a secret reference here, not the key itself", Some("write \"${secrets.BACKUP_KEY}\""));
        return None;
    }
    Some(template)
}

/// Reads `[service.backup]`: the commands that prepare a service for a backup and check the result.
pub(super) fn service_backup(table: &mut Table<'_>) -> Option<ServiceBackup> {
    table.table("backup", |backup| {
        if !backup.is_present() {
            return None;
        }

        // `check_timeout_secs` is not listed, because it has no effect on its own.
        let keys = ["before", "check", "pause_secs", "allow_inconsistent", "enabled", "archive_wal", "wal_spool_max"];
        let are_present = keys.map(|key| backup.get(key).is_some());
        if !are_present.contains(&true) {
            let hint = "add `before = [\"sh\", \"-c\", \"pg_dump … > /data/dump.sql\"]`";
            backup.report_missing("before", "this backup has no `before`, `check` or `pause_secs`", hint);
        }

        let service_backup = ServiceBackup {
            pre_backup_command: arguments(backup, "before"),
            pause: backup.seconds("pause_secs"),
            allow_inconsistent: backup.flag("allow_inconsistent").unwrap_or_default(),
            check: arguments(backup, "check"),
            check_timeout: backup.seconds("check_timeout_secs"),
            is_disabled: backup.flag("enabled") == Some(false),
            archives_wal: backup.flag("archive_wal").unwrap_or_default(),
            wal_spool_max: backup.get("wal_spool_max").and_then(|item| memory_size(&item)),
        };
        (service_backup != ServiceBackup::default()).then_some(service_backup)
    })
}
