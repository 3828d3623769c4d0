//! Readers for values that occur in several tables: memory sizes and argument lists.

use ::toml::de::DeValue;
use orca_model::resource::Memory;

use super::table::{Item, Table};

/// Reads a memory size with its unit, such as `"512Mi"`.
pub(super) fn memory_size(item: &Item<'_>) -> Option<Memory> {
    if let DeValue::Integer(number) = item.value {
        item.report_wrong_type("an amount of memory", Some(format!("write it with a unit: \"{}Mi\"", number.as_str())));
        return None;
    }
    item.parse(str::parse, memory_hint(item.string()?).as_deref())
}

/// Suggests the valid form of "512mb", "512 MB" or "1.5Gi".
fn memory_hint(text: &str) -> Option<String> {
    let digits = text.len() - text.trim_start_matches(|c: char| c.is_ascii_digit()).len();
    let (number, unit) = text.split_at(digits);
    if number.is_empty() {
        return Some("for example \"512Mi\"".to_owned());
    }

    let unit = match unit.trim().to_ascii_lowercase().as_str() {
        "k" | "kb" | "kib" | "ki" => "Ki",
        "" | "m" | "mb" | "mib" | "mi" => "Mi",
        "g" | "gb" | "gib" | "gi" => "Gi",
        "t" | "tb" | "tib" | "ti" => "Ti",
        fraction if fraction.starts_with('.') => return smaller_unit_hint(text),
        _ => return None,
    };

    Some(format!("write \"{number}{unit}\""))
}

/// Suggests the next smaller unit for a fractional size.
fn smaller_unit_hint(text: &str) -> Option<String> {
    let digits = text.find(|c: char| !c.is_ascii_digit() && c != '.')?;
    let (number, unit) = text.split_at(digits);
    let smaller = match unit.trim().chars().next()?.to_ascii_lowercase() {
        'm' => "Ki",
        'g' => "Mi",
        't' => "Gi",
        _ => return None,
    };

    let scaled = (number.parse::<f64>().ok()? * 1024.0).round();
    Some(format!("use a smaller unit: \"{scaled}{smaller}\""))
}

/// Reads a small size limit, such as that of HTTP headers. The hint for a bare number suggests KiB instead of MiB.
pub(super) fn small_size_limit(item: &Item<'_>) -> Option<Memory> {
    if let DeValue::Integer(number) = item.value
        && let Ok(bytes) = number.as_str().parse::<u64>()
    {
        let kibibytes = if bytes < 1024 { bytes } else { bytes.div_ceil(1024) };
        item.report_wrong_type("an amount of memory", Some(format!("write it with a unit: \"{kibibytes}Ki\"")));
        return None;
    }
    memory_size(item)
}

/// Reads the command under `key`. The result is empty if the key is absent.
pub(super) fn arguments(table: &mut Table<'_>, key: &'static str) -> Vec<String> {
    table.get(key).iter().flat_map(Item::arguments).map(|(_, text)| text.to_owned()).collect()
}
