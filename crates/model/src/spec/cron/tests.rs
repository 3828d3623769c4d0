use std::iter::successors;

use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::*;

fn parse_utc(utc: &str) -> Timestamp {
    timestamp(format!("{utc}:00Z").parse::<jiff::Timestamp>().unwrap().as_second()).unwrap()
}

/// The next three runs after a UTC time, as `MM-DD HH:MM ZONE`.
fn next_runs(text: &str, after: &str) -> String {
    let runs: Vec<Timestamp> =
        successors(next_after(text, parse_utc(after)), |due| next_after(text, *due)).take(3).collect();
    for pair in runs.windows(2) {
        assert_eq!(last_before(text, pair[1]), Some(pair[0]), "{text}");
        assert_eq!(next_after(text, Timestamp(pair[1].0 - 1)), Some(pair[1]), "{text}");
    }
    runs.iter().map(|due| local_time(text, *due)["Sun 2026-".len()..].to_owned()).collect::<Vec<_>>().join(", ")
}

fn next_runs_in_berlin(text: &str, after: &str) -> String {
    next_runs(&with_zone(text, "Europe/Berlin"), after)
}

#[test]
fn names_open_steps_and_wrapping_ranges_are_accepted_and_need_version_2() {
    // 2026-01-01 is a Thursday.
    for (text, expected) in [
        ("@hourly", "01-01 01:00 UTC, 01-01 02:00 UTC, 01-01 03:00 UTC"),
        ("@daily", "01-02 00:00 UTC, 01-03 00:00 UTC, 01-04 00:00 UTC"),
        ("@MIDNIGHT", "01-02 00:00 UTC, 01-03 00:00 UTC, 01-04 00:00 UTC"),
        ("@weekly", "01-04 00:00 UTC, 01-11 00:00 UTC, 01-18 00:00 UTC"),
        ("@monthly", "02-01 00:00 UTC, 03-01 00:00 UTC, 04-01 00:00 UTC"),
        ("@yearly", "01-01 00:00 UTC, 01-01 00:00 UTC, 01-01 00:00 UTC"),
        ("0/5 * * * *", "01-01 00:05 UTC, 01-01 00:10 UTC, 01-01 00:15 UTC"),
        ("10/30 * * * *", "01-01 00:10 UTC, 01-01 00:40 UTC, 01-01 01:10 UTC"),
        ("0 23-1 * * *", "01-01 01:00 UTC, 01-01 23:00 UTC, 01-02 00:00 UTC"),
        ("0 21-3/3 * * *", "01-01 03:00 UTC, 01-01 21:00 UTC, 01-02 00:00 UTC"),
        ("0 0 * * sat-MON", "01-03 00:00 UTC, 01-04 00:00 UTC, 01-05 00:00 UTC"),
        ("0 0 * * 6-0", "01-03 00:00 UTC, 01-04 00:00 UTC, 01-10 00:00 UTC"),
        ("0 0 * * 1/2", "01-02 00:00 UTC, 01-05 00:00 UTC, 01-07 00:00 UTC"),
        ("0 0 1 DEC-FEB *", "02-01 00:00 UTC, 12-01 00:00 UTC, 01-01 00:00 UTC"),
        ("CRON_TZ=Asia/Kolkata @daily", "01-02 00:00 IST, 01-03 00:00 IST, 01-04 00:00 IST"),
    ] {
        assert_eq!(next_runs(text, "2026-01-01T00:00"), expected, "{text}");
        assert!(is_extended(text) && warnings(text).is_empty(), "{text}");
    }
}

#[test]
fn invalid_schedules_are_rejected() {
    for text in ["@reboot", "@every 5m", "0/0 * * * *", "60/5 * * * *", "0 24-2 * * *", "CRON_TZ=Mars/Base @daily"] {
        assert!(check(text).is_err(), "{text}");
    }
    assert!(check("CRON_TZ=Europe/Berlin 0 0 30 2 *").unwrap_err().contains("never occurs"));
}

#[test]
fn a_skipped_local_time_runs_once_at_the_change() {
    let start = "2026-03-28T23:45";
    assert_eq!(next_runs_in_berlin("30 2 * * *", start), "03-29 03:00 CEST, 03-30 02:30 CEST, 03-31 02:30 CEST");
    assert_eq!(next_runs_in_berlin("0,30 2,3 * * *", start), "03-29 03:00 CEST, 03-29 03:30 CEST, 03-30 02:00 CEST");
    assert_eq!(next_runs_in_berlin("30 * * * *", start), "03-29 01:30 CET, 03-29 03:30 CEST, 03-29 04:30 CEST");
    // Chile changes at midnight.
    let santiago = next_runs("CRON_TZ=America/Santiago @daily", "2024-09-06T12:00");
    assert_eq!(santiago, "09-07 00:00 -04, 09-08 01:00 -03, 09-09 00:00 -03");
}

#[test]
fn a_repeated_local_time_runs_once_unless_the_schedule_runs_in_every_hour() {
    assert_eq!(
        next_runs_in_berlin("30 2 * * *", "2026-10-24T12:00"),
        "10-25 02:30 CEST, 10-26 02:30 CET, 10-27 02:30 CET"
    );
    // A leader that is elected during the repeated hour does not run it again.
    assert_eq!(
        next_runs_in_berlin("30 2 * * *", "2026-10-25T01:10"),
        "10-26 02:30 CET, 10-27 02:30 CET, 10-28 02:30 CET"
    );
    assert_eq!(
        next_runs_in_berlin("0 2,3 * * *", "2026-10-24T12:00"),
        "10-25 02:00 CEST, 10-25 03:00 CET, 10-26 02:00 CET"
    );
    assert_eq!(
        next_runs_in_berlin("@hourly", "2026-10-24T23:30"),
        "10-25 02:00 CEST, 10-25 02:00 CET, 10-25 03:00 CET"
    );
}

#[test]
fn a_step_that_matches_one_value_is_reported_with_its_real_frequency() {
    for (text, expected) in [
        ("*/90 * * * *", "`*/90` means hourly, not every 90 minutes"),
        ("0 */36 * * *", "`*/36` means daily, not every 36 hours"),
        ("CRON_TZ=Asia/Tokyo 0 0 1/45 * *", "`1/45` means monthly, not every 45 days"),
        ("0 9-12/6 * * *", "`9-12/6` means daily, not every 6 hours"),
    ] {
        assert!(warnings(text).concat().starts_with(expected), "{:?}", warnings(text));
    }

    for text in ["*/60 */24 * * *", "*/59 * * * *", "5-5 * * * *", "0 0 L * *", "0 0 * * MON#2"] {
        assert_eq!(warnings(text), Vec::<String>::new(), "{text}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    /// Version 1 passed the text to `croner` unchanged.
    #[test]
    fn a_schedule_of_version_1_keeps_its_times_and_any_other_is_classified(
        element in r"\+?(\*|[0-9]|[1-6][0-9]|SUN|FRI|DEC|L)(-([0-9]|[1-6][0-9]|SUN|MON|FEB))?(/[0-9]{1,2})?(,3)?",
        index in 0..5_usize,
        now in 0..4_000_000_000_i64,
    ) {
        let mut parts = ["*"; 5];
        parts[index] = &element;
        let text = parts.join(" ");
        prop_assert!(warnings(&text).len() <= 1);
        match text.parse::<croner::Cron>() {
            Ok(old) => {
                prop_assert!(!is_extended(&text));
                prop_assert_eq!(&Cron::parse(&text).unwrap().pattern, &old);
            }
            Err(_) => {
                let due = Cron::parse(&text).ok().map(|cron| cron.next(now));
                prop_assert!(due.is_none() || is_extended(&text));
                prop_assert!(due.flatten().is_none_or(|due| due > now));
            }
        }
    }

    #[test]
    fn a_daily_schedule_runs_once_a_day_across_an_offset_change(
        zone in prop::sample::select(vec!["Europe/Berlin", "America/New_York", "Australia/Lord_Howe"]),
        hour in 0..5_u8,
        minute in 0..60_u8,
        start in 1_700_000_000..2_300_000_000_i64,
    ) {
        let cron = Cron::parse(&with_zone(&format!("{minute} {hour} * * *"), zone)).unwrap();
        let change = cron.zone.following(instant(start).unwrap()).next().unwrap().timestamp().as_second();
        let runs = successors(cron.next(change - 2 * 86_400), |due| cron.next(*due)).take(4);
        let days: Vec<i64> = runs.map(|due| (due + cron.offset(due).unwrap()) / 86_400 - change / 86_400).collect();
        prop_assert_eq!(days.clone(), (days[0]..days[0] + 4).collect::<Vec<_>>());
    }
}

/// Whether it has a time zone or syntax that Orca translates before the parser reads it.
fn is_extended(text: &str) -> bool {
    split_zone(text).0.is_some()
        || text.starts_with('@')
        || FIELDS.iter().zip(fields(text)).any(|(field, text)| field.expand(text) != text)
}
