//! The value of `--at`.

use jiff::tz::TimeZone;
use orca_model::time::Timestamp;
use orca_wire::message::backup::BackupStep;
use orca_wire::message::restore::RecoveryTarget;

use crate::exit::Failure;
use crate::output::Output;
use crate::output::text::Text;
use crate::time::{self, TimeError};

/// Parses the target, and prints the time zone in which it was read.
pub(super) fn resolve(text: &str, output: &Output) -> Result<RecoveryTarget, Failure> {
    let zone = time::local_zone();
    let target = parse(text, time::now(), &zone).map_err(|error| Failure::invalid_input(format!("--at: {error}")))?;

    if let RecoveryTarget::Time(at) = target {
        let notice = format!("Recovery target: {}, which is {}", time::format_zoned(at, &zone), at.format_utc_second());
        match output.json {
            true => output.print_json("backup", &BackupStep::Note(notice)),
            false => output.print_notice(&Text::plain(notice)),
        }
    }
    Ok(target)
}

fn parse(text: &str, now: Timestamp, zone: &TimeZone) -> Result<RecoveryTarget, TimeError> {
    match text.trim().eq_ignore_ascii_case("latest") {
        true => Ok(RecoveryTarget::Latest),
        false => time::parse_unambiguous(text, now, zone).map(RecoveryTarget::Time),
    }
}

/// Names the data of a restore in its prompt. `id` is the value of `--snapshot`.
pub(super) fn describe_source(id: Option<&str>, at: Option<RecoveryTarget>) -> String {
    match (at, id) {
        (Some(at), _) => format!("the state at {}", describe(at)),
        (None, Some(id)) => format!("backup {id}"),
        (None, None) => "the newest backup".to_owned(),
    }
}

pub fn describe(target: RecoveryTarget) -> String {
    match target {
        RecoveryTarget::Time(at) => time::format_zoned(at, &time::local_zone()),
        RecoveryTarget::Latest => "the end of the WAL archive".to_owned(),
    }
}
