//! Parses a job schedule from phrases such as "every weekday at 9 am" or "every 15 minutes", or from cron syntax. Each
//! phrase is parsed separately, and the results are combined into the five cron fields.
//!
//! The input is a description that is split into words. A few German and French words are also accepted.

use orca_model::collections::SortedSet;
use orca_model::spec::cron;

use super::number::number;

/// The default time of day, as hour and minute.
const DEFAULT_TIME: (u32, u32) = (3, 0);
const MINUTES_PER_HOUR: u32 = 60;
const MINUTES_PER_DAY: u32 = 24 * MINUTES_PER_HOUR;

/// The parts of a schedule that the phrases so far have specified.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ScheduleParts {
    /// A literal cron expression.
    cron: Option<String>,
    /// The interval in minutes. It is 0 if it is not a whole number of minutes, as for "7 times an hour", and
    /// [`cron`](Self::cron) then returns `None`.
    interval_minutes: Option<u32>,
    /// Hour and minute.
    time: Option<(u32, u32)>,
    /// Sunday is 0.
    weekdays: SortedSet<u32>,
    /// Words such as "weekly" or "monthly", which select the days but not the time.
    frequency: Frequency,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
enum Frequency {
    #[default]
    Unspecified,
    Daily,
    Weekly,
    Monthly,
}

const FREQUENCIES: &[(&str, Frequency)] = &[
    ("nightly", Frequency::Daily),
    ("night", Frequency::Daily),
    ("daily", Frequency::Daily),
    ("day", Frequency::Daily),
    ("weekly", Frequency::Weekly),
    ("week", Frequency::Weekly),
    ("monthly", Frequency::Monthly),
    ("month", Frequency::Monthly),
];

/// The English, German and French names of each day. The index is its number in cron.
const WEEKDAYS: &[&[&str]] = &[
    &["sunday", "sonntag", "dimanche"],
    &["monday", "montag", "lundi"],
    &["tuesday", "dienstag", "mardi"],
    &["wednesday", "mittwoch", "mercredi"],
    &["thursday", "donnerstag", "jeudi"],
    &["friday", "freitag", "vendredi"],
    &["saturday", "samstag", "samedi"],
];

/// Parses the schedule phrase at the start of `words`, and returns it with the number of words consumed. A bare number,
/// as in "at 2", is a time only if `is_job` is true.
pub fn read(words: &[String], is_job: bool) -> Option<(ScheduleParts, usize)> {
    let first = word_at(words, 0);
    // A cron expression arrives as one word, with its spaces.
    if is_cron(first) {
        return Some((ScheduleParts { cron: Some(first.to_owned()), ..ScheduleParts::default() }, 1));
    }

    if let Some((interval_minutes, consumed)) = parse_interval(words) {
        return Some((
            ScheduleParts { interval_minutes: Some(interval_minutes), ..ScheduleParts::default() },
            consumed,
        ));
    }

    if let Some((_, frequency)) = FREQUENCIES.iter().find(|(name, _)| *name == first) {
        return Some((ScheduleParts { frequency: *frequency, ..ScheduleParts::default() }, 1));
    }

    if let Some(days) = parse_days(words) {
        return Some(days);
    }

    let has_preposition = matches!(first, "at" | "um");
    let index = usize::from(has_preposition);
    let expects_time = has_preposition && is_job;
    let (time, consumed) = parse_time(word_at(words, index), word_at(words, index + 1), expects_time)?;
    Some((ScheduleParts { time: Some(time), ..ScheduleParts::default() }, index + consumed))
}

/// Parses "weekdays", "weekends", "Monday" or "Monday to Friday". Also returns the number of words consumed.
fn parse_days(words: &[String]) -> Option<(ScheduleParts, usize)> {
    let from = match word_at(words, 0) {
        "weekday" | "weekdays" | "workday" | "workdays" => return Some((ScheduleParts::on_weekdays(1..=5), 1)),
        "weekend" | "weekends" => return Some((ScheduleParts::on_weekdays([0, 6]), 1)),
        day => parse_weekday(day)?,
    };

    let is_range = matches!(word_at(words, 1), "to" | "till" | "until" | "through" | "bis");
    if is_range && let Some(until) = parse_weekday(word_at(words, 2)) {
        // A range may continue into the next week, as in "Friday to Monday".
        let days = (until + 7 - from) % 7;
        return Some((ScheduleParts::on_weekdays((0..=days).map(|offset| (from + offset) % 7)), 3));
    }

    Some((ScheduleParts::on_weekdays([from]), 1))
}

/// Whether the text is a valid cron expression with at least one `*`. Five plain numbers are not recognized as one.
pub fn is_cron(text: &str) -> bool {
    text.contains(' ') && text.contains('*') && cron::check(text).is_ok()
}

/// Parses "every 15 minutes", "hourly" or "3 times a day". Returns the minutes and the number of words consumed.
fn parse_interval(words: &[String]) -> Option<(u32, usize)> {
    match word_at(words, 0) {
        "hourly" => Some((MINUTES_PER_HOUR, 1)),
        "every" | "each" | "alle" | "jede" => parse_every(words),
        _ => parse_times_per_period(words),
    }
}

/// Parses "every hour", "every 15min" or "every 15 minutes". The caller has checked the first word.
fn parse_every(words: &[String]) -> Option<(u32, usize)> {
    let second = word_at(words, 1);
    if let Some(minutes) = unit_minutes(second) {
        return Some((minutes, 2));
    }

    // The unit is attached to the number, as in "15min".
    if let Some(unit_start) = second.find(|c: char| !c.is_ascii_digit())
        && unit_start > 0
    {
        let (digits, unit) = second.split_at(unit_start);
        let count: u32 = digits.parse().ok()?;
        let minutes = count.checked_mul(unit_minutes(unit)?)?;
        return Some((minutes, 2));
    }

    let count = number(second)?;
    let minutes = count.checked_mul(unit_minutes(word_at(words, 2))?)?;
    Some((minutes, 3))
}

/// Parses "twice an hour" or "3 times a day". The interval is 0 if it is not a whole number of minutes.
fn parse_times_per_period(words: &[String]) -> Option<(u32, usize)> {
    let (times, article_index) = match (word_at(words, 0), word_at(words, 1)) {
        ("twice", _) => (2, 1),
        (count, "times") => (number(count)?, 2),
        _ => return None,
    };

    let has_article = matches!(word_at(words, article_index), "a" | "an" | "per" | "each" | "every");
    if times == 0 || !has_article {
        return None;
    }

    let period_minutes: u32 = match word_at(words, article_index + 1) {
        "day" => MINUTES_PER_DAY,
        unit => unit_minutes(unit)?,
    };
    let interval_minutes = if period_minutes.is_multiple_of(times) { period_minutes / times } else { 0 };
    Some((interval_minutes, article_index + 2))
}

/// The word at this index, or an empty string after the last word.
fn word_at(words: &[String], index: usize) -> &str {
    words.get(index).map_or("", String::as_str)
}

/// The length of a time unit in minutes.
fn unit_minutes(word: &str) -> Option<u32> {
    match word {
        "minute" | "minutes" | "min" | "mins" | "minuten" => Some(1),
        "hour" | "hours" | "stunde" | "stunden" => Some(MINUTES_PER_HOUR),
        _ => None,
    }
}

fn parse_weekday(word: &str) -> Option<u32> {
    let index = WEEKDAYS
        .iter()
        .position(|names| names.iter().any(|name| word == *name || word.strip_suffix('s') == Some(*name)));
    index.and_then(|day| u32::try_from(day).ok())
}

/// Parses `2:30`, `4am`, `9 pm` or `noon`. A bare number is accepted only if `expects_time` is true. Returns the
/// hour and minute, and the number of words consumed.
fn parse_time(word: &str, next: &str, expects_time: bool) -> Option<((u32, u32), usize)> {
    match word {
        "midnight" => return Some(((0, 0), 1)),
        "noon" => return Some(((12, 0), 1)),
        _ => {}
    }

    // "am" or "pm" is either attached to the number, as in "4am", or is the next word.
    let suffix_start = word.find(|c: char| !c.is_ascii_digit() && c != ':').unwrap_or(word.len());
    let (text, suffix) = word.split_at(suffix_start);
    let attached_offset = meridiem_offset(suffix);
    if attached_offset.is_none() && !suffix.is_empty() {
        return None;
    }

    let separate_offset = if attached_offset.is_some() { None } else { meridiem_offset(next) };
    let (hour, minute) = text.split_once(':').unwrap_or((text, "0"));
    let hour: u32 = hour.parse().ok()?;
    let minute: u32 = minute.parse().ok()?;

    // "12 am" is hour 0. The German "9 Uhr" uses the 24-hour clock.
    let hour = match attached_offset.or(separate_offset) {
        Some(offset) if (1..=12).contains(&hour) => hour % 12 + offset,
        Some(_) => return None,
        None if expects_time || text.contains(':') || next == "uhr" => hour,
        None => return None,
    };

    let consumed = if separate_offset.is_some() || next == "uhr" { 2 } else { 1 };
    (hour < 24 && minute < 60).then_some(((hour, minute), consumed))
}

/// The hours that "am" or "pm" adds to a time.
fn meridiem_offset(word: &str) -> Option<u32> {
    match word {
        "am" | "a.m" => Some(0),
        "pm" | "p.m" => Some(12),
        _ => None,
    }
}

impl ScheduleParts {
    fn on_weekdays(weekdays: impl IntoIterator<Item = u32>) -> ScheduleParts {
        ScheduleParts { weekdays: weekdays.into_iter().collect(), ..ScheduleParts::default() }
    }

    pub fn is_specified(&self) -> bool {
        *self != ScheduleParts::default()
    }

    /// Adds a phrase, and returns whether it is compatible with the earlier ones.
    pub fn add(&mut self, phrase: ScheduleParts) -> bool {
        let repeats_time = phrase.time.is_some() && self.time.is_some();
        let repeats_interval = phrase.interval_minutes.is_some() && self.interval_minutes.is_some();
        // A cron expression is a complete schedule, so no phrase may precede or follow it.
        let is_combined_with_cron = self.cron.is_some() || (phrase.cron.is_some() && self.is_specified());
        if repeats_time || repeats_interval || is_combined_with_cron {
            return false;
        }

        self.cron = phrase.cron;
        self.interval_minutes = phrase.interval_minutes.or(self.interval_minutes);
        self.time = phrase.time.or(self.time);
        self.weekdays.extend(phrase.weekdays);
        if phrase.frequency != Frequency::Unspecified {
            self.frequency = phrase.frequency;
        }

        true
    }

    /// The five cron fields, if they can express the schedule.
    pub fn cron(&self) -> Option<String> {
        if let Some(expression) = &self.cron {
            return Some(expression.clone());
        }
        if !self.is_specified() {
            return None;
        }

        let weekday_field = match self.weekdays.iter().map(ToString::to_string).collect::<Vec<_>>().join(",") {
            days if days == "1,2,3,4,5" => "1-5".to_owned(),
            days if !days.is_empty() => days,
            // A weekly job without a day runs on Sunday.
            _ if self.frequency == Frequency::Weekly => "0".to_owned(),
            _ => "*".to_owned(),
        };

        let Some(interval_minutes) = self.interval_minutes else {
            let (hour, minute) = self.time.unwrap_or(DEFAULT_TIME);
            let day = if self.frequency == Frequency::Monthly { "1" } else { "*" };
            return Some(format!("{minute} {hour} {day} * {weekday_field}"));
        };

        // An interval cannot be combined with a time of day.
        if self.time.is_some() {
            return None;
        }

        // Cron steps restart every hour and every day, so an interval that does not divide them evenly would be
        // irregular.
        let minute_and_hour_fields = match interval_minutes {
            1 => "* *".to_owned(),
            2..MINUTES_PER_HOUR if MINUTES_PER_HOUR.is_multiple_of(interval_minutes) => {
                format!("*/{interval_minutes} *")
            }
            MINUTES_PER_HOUR => "0 *".to_owned(),
            MINUTES_PER_DAY => "0 0".to_owned(),
            MINUTES_PER_HOUR..MINUTES_PER_DAY
                if interval_minutes % MINUTES_PER_HOUR == 0 && MINUTES_PER_DAY.is_multiple_of(interval_minutes) =>
            {
                format!("0 */{}", interval_minutes / MINUTES_PER_HOUR)
            }
            _ => return None,
        };

        Some(format!("{minute_and_hour_fields} * * {weekday_field}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn schedule_phrases_become_cron_expressions() {
        for (description, cron) in [
            ("every night at 2", Some("0 2 * * *")),
            ("at 2:30 am daily", Some("30 2 * * *")),
            ("every day at 4am", Some("0 4 * * *")),
            ("every monday at 9am", Some("0 9 * * 1")),
            ("on weekdays at 5 pm", Some("0 17 * * 1-5")),
            ("monday to friday at noon", Some("0 12 * * 1-5")),
            ("nightly", Some("0 3 * * *")),
            ("every 15 minutes", Some("*/15 * * * *")),
            ("every 5min", Some("*/5 * * * *")),
            ("every two hours", Some("0 */2 * * *")),
            ("hourly", Some("0 * * * *")),
            ("3 times a day", Some("0 */8 * * *")),
            ("every sunday", Some("0 3 * * 0")),
            ("every month", Some("0 3 1 * *")),
            ("every 7 minutes", None),
            ("every 0 hours", None),
            ("every 90 minutes", None),
        ] {
            let words: Vec<String> = description.split(' ').map(str::to_owned).collect();
            let mut schedule = ScheduleParts::default();
            let mut index = 0;
            while index < words.len() {
                let is_job = true;
                let Some((phrase, consumed)) = read(&words[index..], is_job) else {
                    // Words that start no phrase, such as "on", are skipped.
                    index += 1;
                    continue;
                };
                assert!(schedule.add(phrase), "{description}");
                index += consumed;
            }
            assert_eq!(schedule.cron().as_deref(), cron, "{description}");
        }
        assert!(is_cron("*/5 * * * *") && !is_cron("a b * c d"));
    }
}
