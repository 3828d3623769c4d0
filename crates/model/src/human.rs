//! Formats numbers, times and names consistently for display.

use std::time::Duration;

/// A number with thousands separators: `48,211`.
pub fn format_thousands(number: u64) -> String {
    let digits = number.to_string();
    let mut text = String::new();
    for (index, digit) in digits.chars().enumerate() {
        if index > 0 && (digits.len() - index).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

/// A number with its noun in the singular or plural: `1 replica`, `2 replicas`.
pub fn count(number: impl Into<u64>, noun: &str) -> String {
    let number = number.into();
    if number == 1 { format!("1 {noun}") } else { format!("{} {noun}s", format_thousands(number)) }
}

/// A latency in a suitable unit: `41 ms`, `0.4 ms`, `1.2 s`.
pub fn latency(micros: u64) -> String {
    match micros {
        0..=9_999 => format!("{:.1} ms", micros as f64 / 1e3),
        10_000..=999_999 => format!("{:.0} ms", micros as f64 / 1e3),
        _ => format!("{:.1} s", micros as f64 / 1e6),
    }
}

/// A coarse age: `45s`, `12m`, `2h`, `3d`.
pub fn age(elapsed: Duration) -> String {
    match elapsed.as_secs() {
        seconds @ 0..=59 => format!("{seconds}s"),
        seconds @ 60..=599 if seconds % 60 != 0 => format!("{}m {}s", seconds / 60, seconds % 60),
        seconds @ 60..=3_599 => format!("{}m", seconds / 60),
        seconds @ 3_600..=86_399 => format!("{}h", seconds / 3_600),
        seconds => format!("{}d", seconds / 86_400),
    }
}

/// An image name without the default registry and the digest.
pub fn short_source(source: &str) -> String {
    let source = source.strip_prefix("docker.io/").unwrap_or(source);
    let source = source.strip_prefix("library/").unwrap_or(source);
    match source.split_once("@sha256:") {
        Some((name, digest)) if name.contains(':') || digest.len() < 12 => name.to_owned(),
        Some((name, digest)) => format!("{name}@{}", digest.get(..12).unwrap_or(digest)),
        None => source.to_owned(),
    }
}

/// A percentage, rounded down to two decimals so that only the whole is shown as 100%.
pub fn format_percent(part: u64, whole: u64) -> String {
    let hundredths = part.saturating_mul(10_000) / whole.max(1);
    format!("{}%", hundredths as f64 / 100.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_and_images_are_short() {
        assert_eq!(
            [format_thousands(7), format_thousands(48_211), format_thousands(1_000_000)],
            ["7", "48,211", "1,000,000"]
        );
        assert_eq!([latency(400), latency(41_200), latency(1_250_000)], ["0.4 ms", "41 ms", "1.2 s"]);
        let image = "docker.io/library/redis@sha256:0123456789abcdef0123456789abcdef";
        assert_eq!(
            [short_source(image), short_source("redis:7@sha256:0123456789abcdef")],
            ["redis@0123456789ab", "redis:7"]
        );
    }
}
