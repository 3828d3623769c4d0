//! Parses the points in time of `--since`, `--until` and `--at`. Days and times of day are in the local time zone. In a
//! search, a time that daylight saving repeats means its first occurrence, and one that it skips moves forward by the
//! skipped interval.

use jiff::civil::{Date, DateTime, Time};
use jiff::tz::{AmbiguousOffset, Offset, TimeZone};
use orca_model::time::Timestamp;

use super::{TimeError, parse_duration, to_zoned};

/// A point in time as the user wrote it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Point {
    /// A duration before now.
    Relative(Timestamp),
    Absolute(Timestamp),
    /// A day and a time without an offset.
    Local(DateTime),
    /// A time without a day.
    TimeOfDay(Time),
}

/// The limits of a search. `until` is exclusive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Period {
    pub since: Option<Timestamp>,
    pub until: Option<Timestamp>,
}

/// Parses a duration before now (`10m`), a day with an optional time (`yesterday`, `2026-01-31 14:00`), a time with an
/// offset (`2026-01-31T14:00:00Z`), or a time of day (`09:30`), which means its latest occurrence that is not after now.
pub fn parse_timestamp(text: &str, now: Timestamp, zone: &TimeZone) -> Result<Timestamp, TimeError> {
    let at = match parse_point(text, now, zone)? {
        Point::Relative(at) | Point::Absolute(at) => Some(at),
        Point::Local(local) => in_zone(local, zone),
        Point::TimeOfDay(time) => latest_occurrence(time, now, zone),
    };
    at.ok_or_else(|| TimeError::InvalidTimestamp(text.to_owned()))
}

/// As [`parse_timestamp`], but rejects a local time that daylight saving repeats or skips. It also accepts the suffix
/// `UTC`, with which the server reports times.
pub fn parse_unambiguous(text: &str, now: Timestamp, zone: &TimeZone) -> Result<Timestamp, TimeError> {
    if let Some(text) = text.trim().strip_suffix(" UTC") {
        return parse_timestamp(text, now, &TimeZone::UTC);
    }

    let at = parse_timestamp(text, now, zone)?;
    let local = match parse_point(text, now, zone)? {
        Point::Relative(_) | Point::Absolute(_) => return Ok(at),
        Point::Local(local) => local,
        Point::TimeOfDay(time) => to_zoned(at, zone).date().to_datetime(time),
    };

    let (problem, before, after) = match zone.to_ambiguous_timestamp(local).offset() {
        AmbiguousOffset::Unambiguous { .. } => return Ok(at),
        AmbiguousOffset::Fold { before, after } => ("occurred twice", before, after),
        AmbiguousOffset::Gap { before, after } => ("did not occur", before, after),
    };
    let local = local.strftime("%Y-%m-%d %H:%M:%S").to_string();
    Err(TimeError::ClockChange { local, problem, first: format_offset(before), second: format_offset(after) })
}

fn format_offset(offset: Offset) -> String {
    let minutes = offset.seconds().abs() / 60;
    format!("{}{:02}:{:02}", if offset.is_negative() { '-' } else { '+' }, minutes / 60, minutes % 60)
}

/// The text of `--since` and `--until`.
#[derive(Debug, Clone, Copy)]
pub struct PeriodText<'a> {
    pub since: Option<&'a str>,
    pub until: Option<&'a str>,
    pub follows: bool,
}

/// Parses both limits. A time of day in `until` means its first occurrence after a `since` that is not a duration, so
/// that `09:30` to `10:00` is half an hour at any time of the day. Otherwise a follower means the next occurrence.
pub fn parse_period(text: PeriodText<'_>, now: Timestamp, zone: &TimeZone) -> Result<Period, TimeError> {
    let since = text.since.map(|since| parse_timestamp(since, now, zone)).transpose()?;
    let Some(until_text) = text.until else { return Ok(Period { since, until: None }) };

    let mut until = parse_timestamp(until_text, now, zone)?;
    if let Point::TimeOfDay(time) = parse_point(until_text, now, zone)? {
        let is_relative =
            text.since.is_some_and(|since| matches!(parse_point(since, now, zone), Ok(Point::Relative(_))));
        let start = match since {
            Some(since) if !is_relative => Some(since),
            _ if text.follows => Some(now),
            _ => since.filter(|since| until <= *since),
        };
        until = start.and_then(|start| next_occurrence(time, start, zone)).unwrap_or(until);
    }

    match since {
        Some(since) if since >= until => {
            let [since, until] = [since, until].map(|at| super::format_date_time(at, zone));
            Err(TimeError::EmptyPeriod { since, until })
        }
        _ => Ok(Period { since, until: Some(until) }),
    }
}

fn parse_point(text: &str, now: Timestamp, zone: &TimeZone) -> Result<Point, TimeError> {
    let trimmed = text.trim();
    if let Ok(span) = parse_duration(trimmed) {
        return Ok(Point::Relative(now - span));
    }
    if trimmed.eq_ignore_ascii_case("now") {
        return Ok(Point::Relative(now));
    }
    if let Some(time) = parse_time_of_day(trimmed) {
        return Ok(Point::TimeOfDay(time));
    }
    if let Ok(at) = trimmed.parse() {
        return Ok(Point::Absolute(from_instant(at)));
    }

    let local = trimmed.parse().ok().or_else(|| parse_day_and_time(trimmed, to_zoned(now, zone).date()));
    local.map(Point::Local).ok_or_else(|| TimeError::InvalidTimestamp(text.to_owned()))
}

/// Parses `9:30`, `09:30` or `09:30:15`.
fn parse_time_of_day(text: &str) -> Option<Time> {
    let (hour, rest) = text.split_once(':')?;
    let (minute, second) = rest.split_once(':').unwrap_or((rest, "00"));
    let has_digits = (1..=2).contains(&hour.len()) && minute.len() == 2 && second.len() == 2;
    if !has_digits || !text.bytes().all(|byte| byte.is_ascii_digit() || byte == b':') {
        return None;
    }
    Time::new(hour.parse().ok()?, minute.parse().ok()?, second.parse().ok()?, 0).ok()
}

fn parse_day_and_time(text: &str, today: Date) -> Option<DateTime> {
    let (day, time) = text.split_once(' ').unwrap_or((text, "00:00"));
    let date = match day.to_ascii_lowercase().as_str() {
        "today" => today,
        "yesterday" => today.yesterday().ok()?,
        // The parser of dates would also accept and ignore a time.
        _ if day.len() == "2026-01-31".len() => day.parse().ok()?,
        _ => return None,
    };
    Some(date.to_datetime(parse_time_of_day(time.trim_start())?))
}

fn latest_occurrence(time: Time, now: Timestamp, zone: &TimeZone) -> Option<Timestamp> {
    occurrences_around(time, now, zone).filter(|at| *at <= now).max()
}

fn next_occurrence(time: Time, start: Timestamp, zone: &TimeZone) -> Option<Timestamp> {
    occurrences_around(time, start, zone).filter(|at| *at > start).min()
}

/// The time on the day of `at`, and on the days before and after it. Calendar days do not always have 24 hours.
fn occurrences_around(time: Time, at: Timestamp, zone: &TimeZone) -> impl Iterator<Item = Timestamp> {
    let date = to_zoned(at, zone).date();
    let dates = [date.yesterday().ok(), Some(date), date.tomorrow().ok()];
    dates.into_iter().flatten().filter_map(move |date| in_zone(date.to_datetime(time), zone))
}

fn in_zone(local: DateTime, zone: &TimeZone) -> Option<Timestamp> {
    zone.to_timestamp(local).ok().map(from_instant)
}

/// An earlier date is clamped to the Unix epoch.
fn from_instant(at: jiff::Timestamp) -> Timestamp {
    Timestamp(u64::try_from(at.as_millisecond()).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;
    use crate::time::{format_date_time, format_rfc3339, named_zone};

    /// Includes changes of the clock at midnight and by half an hour.
    const ZONES: [&str; 5] = ["UTC", "Europe/Berlin", "America/Santiago", "Australia/Lord_Howe", "Asia/Kathmandu"];
    /// The years 2025 to 2027.
    const RECENT: std::ops::Range<u64> = 1_735_689_600_000..1_830_297_600_000;

    fn utc(text: &str) -> Timestamp {
        from_instant(format!("{text}Z").parse().unwrap())
    }

    fn berlin() -> TimeZone {
        named_zone("Europe/Berlin").unwrap()
    }

    #[test]
    fn durations_days_times_and_dates_are_parsed_in_the_local_zone() {
        let now = utc("2026-01-31T08:00");
        for (text, expected) in [
            ("10m", "2026-01-31T07:50"),
            ("1w", "2026-01-24T08:00"),
            ("now", "2026-01-31T08:00"),
            ("today", "2026-01-30T23:00"),
            ("Yesterday", "2026-01-29T23:00"),
            ("yesterday 14:00", "2026-01-30T13:00"),
            ("today 23:00", "2026-01-31T22:00"),
            ("8:30", "2026-01-31T07:30"),
            ("09:00", "2026-01-31T08:00"),
            ("09:00:01", "2026-01-30T08:00:01"),
            ("2026-01-02", "2026-01-01T23:00"),
            ("2026-07-02 9:30", "2026-07-02T07:30"),
            ("2026-01-02T01:01", "2026-01-02T00:01"),
            ("2026-01-02 01:01:05", "2026-01-02T00:01:05"),
            ("2026-01-02T14:00:00Z", "2026-01-02T14:00"),
            ("2026-01-02T14:00:00+02:00", "2026-01-02T12:00"),
            ("1969-01-01", "1970-01-01T00:00"),
        ] {
            assert_eq!(parse_timestamp(text, now, &berlin()), Ok(utc(expected)), "{text}");
        }

        for text in [
            "",
            "10",
            "2026-02-30",
            "24:00",
            "9:60",
            "9:5",
            "+9:30",
            "9:30:15:00",
            "tomorrow",
            "yesterday 14",
            "yesterday 2pm",
            "2026-01-02T05:00 14:00",
        ] {
            assert!(parse_timestamp(text, now, &berlin()).is_err(), "{text}");
        }
    }

    #[test]
    fn days_follow_the_calendar_when_the_clock_changes() {
        for (now, text, expected) in [
            // On 29 March, 02:00 became 03:00.
            ("2026-03-29T22:10", "yesterday", "2026-03-28T23:00"),
            ("2026-03-29T08:00", "14:00", "2026-03-28T13:00"),
            ("2026-03-29T08:00", "02:30", "2026-03-29T01:30"),
            // On 25 October, 03:00 became 02:00.
            ("2026-10-25T22:50", "yesterday", "2026-10-23T22:00"),
            ("2026-10-25T08:00", "02:30", "2026-10-25T00:30"),
            ("2026-10-25T01:10", "02:30", "2026-10-25T00:30"),
        ] {
            assert_eq!(parse_timestamp(text, utc(now), &berlin()), Ok(utc(expected)), "{text} at {now}");
        }
    }

    #[test]
    fn a_recovery_rejects_a_repeated_or_skipped_time_and_accepts_the_suggestions() {
        let now = utc("2026-10-25T08:00");
        for text in ["02:30", "today 02:30", "2026-10-25 02:30"] {
            assert_eq!(
                parse_unambiguous(text, now, &berlin()).unwrap_err().to_string(),
                "2026-10-25 02:30:00 occurred twice because the clock was changed; use `2026-10-25 02:30:00+02:00` or \
                 `2026-10-25 02:30:00+01:00`"
            );
        }
        let skipped = parse_unambiguous("2026-03-29 02:30", now, &berlin());
        assert!(skipped.unwrap_err().to_string().contains("did not occur"));

        for text in ["2026-10-25 02:30:00+01:00", "2026-10-25 01:30:00 UTC", "6h30m"] {
            assert_eq!(parse_unambiguous(text, now, &berlin()), Ok(utc("2026-10-25T01:30")), "{text}");
        }
        let at = parse_unambiguous("2026-03-01 14:32", now, &berlin()).unwrap();
        assert_eq!(crate::time::format_zoned(at, &berlin()), "2026-03-01 14:32:00 +01:00 (Europe/Berlin)");
    }

    #[test]
    fn a_time_of_day_ends_the_period_that_since_starts() {
        let now = utc("2026-01-31T09:45");
        for (since, until, follows, expected) in [
            (Some("09:30"), "10:00", false, "2026-01-31T10:00"),
            (Some("23:00"), "01:00", false, "2026-01-31T01:00"),
            (Some("2026-01-20 14:00"), "15:00", false, "2026-01-20T15:00"),
            (Some("3d"), "09:00", false, "2026-01-31T09:00"),
            (Some("10m"), "10:00", false, "2026-01-31T10:00"),
            (None, "10:00", false, "2026-01-30T10:00"),
            (None, "10:00", true, "2026-01-31T10:00"),
            (Some("3d"), "10:00", true, "2026-01-31T10:00"),
        ] {
            let period = parse_period(PeriodText { since, until: Some(until), follows }, now, &TimeZone::UTC);
            assert_eq!(period.unwrap().until, Some(utc(expected)), "{since:?} {until}");
        }

        let reversed = PeriodText { since: Some("1h"), until: Some("2h"), follows: false };
        assert_eq!(
            parse_period(reversed, now, &TimeZone::UTC).unwrap_err().to_string(),
            "the start of the period (2026-01-31 08:45:00) must be earlier than its end (2026-01-31 07:45:00)"
        );
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(47), ..ProptestConfig::default() })]

        #[test]
        fn a_time_of_day_is_within_the_last_day(now in RECENT, zone in 0..ZONES.len(), hour in 0..24, minute in 0..60) {
            let zone = named_zone(ZONES[zone]).unwrap();
            let text = format!("{hour:02}:{minute:02}");
            let at = parse_timestamp(&text, Timestamp(now), &zone).unwrap();
            prop_assert!(at.0 <= now && Timestamp(now).since(at) < Duration::from_secs(25 * 3600));

            let shown = format_date_time(at, &zone);
            let earlier = at - Duration::from_secs(3600);
            let is_skipped = to_zoned(at, &zone).offset() != to_zoned(earlier, &zone).offset();
            prop_assert!(is_skipped || shown[11..16] == text, "{}", shown);
        }

        #[test]
        fn a_displayed_time_is_parsed_back(at in RECENT, zone in 0..ZONES.len()) {
            let zone = named_zone(ZONES[zone]).unwrap();
            let at = Timestamp(at);
            prop_assert_eq!(parse_timestamp(&format_rfc3339(at), at, &zone), Ok(at));

            let local = format_date_time(at, &zone);
            let parsed = parse_timestamp(&local, at, &zone).unwrap();
            prop_assert!(parsed <= at);
            prop_assert_eq!(format_date_time(parsed, &zone), local);
        }

        #[test]
        fn any_text_gives_an_error_or_a_period_that_is_not_empty(
            since in "(yesterday|today|9999-12-31|-009999-01-02)? ?[0-9:TZhd é+-]{0,8}",
            until in "[0-9]{1,2}:[0-9]{2}|[0-9]{1,20}[mw]",
            now in prop_oneof![RECENT, any::<u64>()],
            follows in any::<bool>(),
        ) {
            let text = PeriodText { since: Some(&since), until: Some(&until), follows };
            if let Ok(period) = parse_period(text, Timestamp(now), &berlin()) {
                prop_assert!(period.since < period.until);
            }
        }
    }
}
