//! Reads `[service.release]`, and the timeout that release commands and jobs have in common.

use orca_model::spec::{Job, Release};
use orca_rules::check;

use super::table::Table;
use super::value::arguments;

/// Reads the command in `[service.release]` and its timeout.
pub(super) fn read(table: &mut Table<'_>) -> Option<Release> {
    table.table("release", |release| {
        if !release.is_present() {
            return None;
        }
        if release.get("command").is_none() {
            let hint = "add `command = [\"./migrate\"]`";
            release.report_missing("command", "this release has no `command`", hint);
        }
        let command = arguments(release, "command");
        let timeout = timeout(release, Release::TIMEOUT);
        (!command.is_empty()).then_some(Release { command, timeout })
    })
}

/// Reads `timeout_secs`, and reports a value that is out of range.
pub(super) fn timeout(table: &mut Table<'_>, default: std::time::Duration) -> std::time::Duration {
    let Some(item) = table.get("timeout_secs") else { return default };
    let Some(timeout) = item.seconds() else { return default };
    if timeout < check::TIMEOUT_MIN || timeout > Job::TIMEOUT_MAX {
        item.report_invalid(
            format!("the timeout must be between 0.01 and {} seconds", Job::TIMEOUT_MAX.as_secs()),
            None,
        );
    }
    timeout
}
