//! Parses Compose sizes and durations.

use orca_config::duration;

use crate::write::Item;

/// Parses a size such as `64m`, `1.5gb` or `1048576` into bytes. Units are powers of 1024.
pub fn bytes(text: &str) -> Option<u64> {
    let text = text.trim().to_ascii_lowercase();
    let digits = text.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(text.len());
    let (number, unit) = text.split_at(digits);
    let factor: u64 = match unit.trim() {
        "" | "b" => 1,
        "k" | "kb" | "kib" => 1 << 10,
        "m" | "mb" | "mib" => 1 << 20,
        "g" | "gb" | "gib" => 1 << 30,
        "t" | "tb" | "tib" => 1 << 40,
        _ => return None,
    };

    let number: f64 = number.parse().ok()?;
    let bytes = number * factor as f64;

    // Below this, an f64 represents every integer exactly.
    (0.0..9e15).contains(&bytes).then_some(bytes as u64)
}

/// Formats a size for service.toml, as a whole number of the largest unit that divides it.
pub fn memory(bytes: u64) -> Item {
    for (size, unit) in [(1_u64 << 40, "Ti"), (1 << 30, "Gi"), (1 << 20, "Mi"), (1 << 10, "Ki")] {
        if bytes >= size && bytes.is_multiple_of(size) {
            return Item::text(format!("{}{unit}", bytes / size));
        }
    }
    Item::text(format!("{bytes}B"))
}

/// Parses a duration such as `1m30s`, `500ms` or `10s` into seconds.
pub fn seconds(text: &str) -> Option<f64> {
    match text.trim() {
        "0" => Some(0.0),
        _ => duration::parse(text).map(|duration| duration.as_secs_f64()),
    }
}

/// Formats a number for service.toml, as an integer if it has no fraction.
pub fn number(value: f64) -> Item {
    if value.fract() == 0.0 && (0.0..9e15).contains(&value) { Item::Integer(value as u64) } else { Item::Number(value) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_and_durations_are_parsed_as_in_compose() {
        let sizes = ["64m", "1.5gb", "512M", "1048576", "10k"].map(|text| memory(bytes(text).unwrap()).to_string());
        assert_eq!(sizes, ["\"64Mi\"", "\"1536Mi\"", "\"512Mi\"", "\"1Mi\"", "\"10Ki\""]);
        let times = ["1m30s", "500ms", "10s", "1h", "0", "1.5s"].map(|text| number(seconds(text).unwrap()).to_string());
        assert_eq!(times, ["90", "0.5", "10", "3600", "0", "1.5"]);
        for invalid in ["", "s", "10", "5 apples", "1x", ".", "-1s"] {
            assert_eq!((invalid, seconds(invalid)), (invalid, None));
        }
        assert_eq!([bytes("x"), bytes(""), bytes("1.2.3"), bytes("5q")], [None; 4]);
    }
}
