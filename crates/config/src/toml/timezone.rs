//! Reads the `timezone` key of a job, a Wasm service or `[backup]`. The zone is stored as a `CRON_TZ=` prefix of each
//! [`cron`] expression in the same table.

use orca_model::spec::cron;

use super::table::Table;

/// Adds the table's time zone to `schedules`. `is_scheduled` states whether the table has a schedule, including an
/// invalid one, which is reported separately.
pub(super) fn apply<'a>(table: &mut Table<'_>, is_scheduled: bool, schedules: impl Iterator<Item = &'a mut String>) {
    let Some(item) = table.get("timezone") else { return };
    if !is_scheduled {
        let hint = "add a schedule, or remove this key; the time zone of a process is set by the variable `TZ`";
        item.report_conflict("`timezone` applies to schedules, and there are none", hint);
        return;
    }

    let Some(zone) = item.parse(cron::zone_name, Some("for example \"Europe/Berlin\" or \"America/New_York\"")) else {
        return;
    };

    for schedule in schedules {
        match cron::split_zone(schedule).0 {
            Some(_) => item.report_conflict(format!("`{schedule}` already has a time zone"), "remove one of the two"),
            None => *schedule = cron::with_zone(schedule, zone),
        }
    }
}
