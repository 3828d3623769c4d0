//! Parses the durations of command lines, service files and Compose files.

use std::time::Duration;

use jiff::SpanRelativeTo;
use jiff::fmt::friendly::SpanParser;

/// Parses numbers with units in descending order, such as `500ms`, `1h30m`, `1.5h` or `7d`. A day has 24 hours. Months
/// and years are refused, because their length varies.
pub fn parse(text: &str) -> Option<Duration> {
    let text = text.trim();
    // jiff also accepts forms that users mean differently: `+5m` is a time in the future, `09:30:00` is a time of day,
    // and the comma of `1,500s` separates thousands.
    if text.starts_with(['+', '-']) || text.contains([':', ',']) {
        return None;
    }

    let span = SpanParser::new().parse_span(text).ok()?;
    span.to_duration(SpanRelativeTo::days_are_24_hours()).ok()?.try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_duration_has_one_or_several_units() {
        for (text, millis) in [
            ("0s", 0),
            ("500ms", 500),
            (" 30s ", 30_000),
            ("10min", 600_000),
            ("1h30m", 5_400_000),
            ("1.5h", 5_400_000),
            ("90 minutes", 5_400_000),
            ("7d", 604_800_000),
            ("1w1d", 691_200_000),
        ] {
            assert_eq!(parse(text), Some(Duration::from_millis(millis)), "{text}");
        }
    }

    #[test]
    fn a_negative_ambiguous_or_excessive_duration_is_refused() {
        let malformed = ["", "0", "10", "m", "10x", "1h-", "1.5d", "30m1h", "PT5S"];
        let signed = ["-5s", "-0s", "+5m", "5s ago"];
        let ambiguous = ["09:30:00", "1,500s", "1M", "1mo", "1y"];
        let excessive = ["99999999999999999999s", "999999999999999999d"];
        for text in [&malformed[..], &signed, &ambiguous, &excessive].concat() {
            assert_eq!(parse(text), None, "{text}");
        }
    }
}
