//! Reads `[service.auto_update]`. The validation of the service checks the schedule and the range of the age.

use std::time::Duration;

use orca_model::spec::AutoUpdate;

use super::table::Table;
use super::timezone;

pub(super) fn read(table: &mut Table<'_>) -> Option<AutoUpdate> {
    table.table("auto_update", |settings| {
        if !settings.is_present() {
            return None;
        }

        let mut schedule = settings.string("schedule").unwrap_or(AutoUpdate::SCHEDULE).trim().to_owned();
        timezone::apply(settings, /* is_scheduled */ true, std::iter::once(&mut schedule));
        let min_age = settings.get("min_age").and_then(|item| item.parse(parse_age, Some("for example \"2d\"")));
        let apply = settings.flag("apply").unwrap_or_default();

        Some(AutoUpdate { schedule, min_age: min_age.unwrap_or_default(), apply })
    })
}

fn parse_age(text: &str) -> Result<Duration, String> {
    let age = crate::duration::parse(text).filter(|age| age.subsec_nanos() == 0);
    age.ok_or_else(|| format!("`{text}` is not a duration of whole seconds"))
}
