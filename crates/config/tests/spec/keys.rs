//! Three modules each handle every key of a service: the parser, the export back to TOML, and the comparison of two
//! specifications. The compiler checks that they name every field, but not that they use it.
//!
//! This test therefore changes or removes each key of the sample files in turn. A key is *effective* if at least one
//! such variant is valid, compares as different from the original, and survives an export. Every key must be effective.
//! The test also searches the parser's source code for key names, so that a new key cannot be missing from the samples.
//!
//! Validation and the computation of the required cluster version also handle every key, but are not tested here.

use ::toml::{Table, Value};
use orca_config::export::Export;
use orca_config::toml::{Problem, projects};
use orca_model::collections::SortedSet;
use orca_model::spec::Project;
use orca_model::spec::change::change;

use crate::{file, label, rendered};

const SAMPLES: [&str; 3] = [
    include_str!("../../../../docs/reference/service.toml"),
    include_str!("../fixtures/all.toml"),
    include_str!("../fixtures/remaining.toml"),
];

/// The modules of the parser that read only a service or a job. [`parser_keys`] adds the relevant part of `backup.rs`.
const PARSERS: [&str; 11] = [
    include_str!("../../src/toml/auto_update.rs"),
    include_str!("../../src/toml/build.rs"),
    include_str!("../../src/toml/container.rs"),
    include_str!("../../src/toml/depends_on.rs"),
    include_str!("../../src/toml/edge.rs"),
    include_str!("../../src/toml/job.rs"),
    include_str!("../../src/toml/module.rs"),
    include_str!("../../src/toml/release.rs"),
    include_str!("../../src/toml/scheduling.rs"),
    include_str!("../../src/toml/service.rs"),
    include_str!("../../src/toml/timezone.rs"),
];

#[test]
fn every_key_is_parsed_exported_and_compared() {
    let mut keys = SortedSet::new();
    // A changed name yields another project or service instead of a difference, so names are exempt from the test.
    let mut effective_keys = SortedSet::from(["project", "service.name", "job.name"].map(str::to_owned));

    for text in SAMPLES {
        let original = parse(text).unwrap_or_else(|problems| panic!("{}", rendered(text, &problems)));
        assert!(survives_export(&original), "{}", Export::new(&original, "").text);

        for (key, variant) in table_variants(&text.parse().unwrap()) {
            // Jobs and services share their keys, so `job.image` counts as `service.image`.
            let key = if key == "job.name" { key } else { key.replacen("job.", "service.", 1) };
            keys.insert(key.clone());
            if effective_keys.contains(&key) {
                continue;
            }

            // Many variants are invalid, and prove nothing.
            let Ok(changed) = parse(&variant.to_string()) else { continue };
            if has_differences(&original, &changed) && survives_export(&changed) {
                effective_keys.insert(key);
            }
        }
    }

    let lost: Vec<&String> = keys.iter().filter(|key| !effective_keys.contains(*key)).collect();
    assert!(lost.is_empty(), "no valid change of these keys is both compared and exported: {lost:?}");

    // Every key that the parser requests must be in a sample, except the `size` of a volume, which it refuses.
    let names: SortedSet<&str> = keys.iter().flat_map(|key| key.split('.')).chain(["size"]).collect();
    let missing: Vec<&str> = parser_keys().into_iter().filter(|name| !names.contains(name)).collect();
    assert!(missing.is_empty(), "no sample has these keys: {missing:?}");
}

/// Parses a service file. Each file that it refers to has a content that depends on the path, so that a changed path is
/// a difference. That content is also a valid env file.
fn parse(text: &str) -> Result<Project, Vec<Problem>> {
    let mut parsed = projects(&[(file(text), label("p"))], &|_, path| Ok(format!("FILE={path}").into()))?;
    Ok(parsed.remove(0))
}

/// Whether the project is unchanged after it has been exported and parsed again. The export performs that check itself,
/// and starts with a warning if it fails.
fn survives_export(project: &Project) -> bool {
    !Export::new(project, "").text.starts_with("# Warning")
}

fn has_differences(old: &Project, new: &Project) -> bool {
    old.services.iter().any(|(name, old)| new.services.get(name).is_some_and(|new| !change(old, new).is_empty()))
}

/// Copies of a table in which one key, at any depth, is removed or changed, each with the path of that key.
fn table_variants(table: &Table) -> Vec<(String, Table)> {
    let mut variants = Vec::new();
    for (key, value) in table {
        // A table or an array of tables is not removed as a whole, because its own keys are varied below.
        let has_nested_keys = value.is_table() || value.get(0).is_some_and(Value::is_table);
        if !has_nested_keys {
            let mut without_key = table.clone();
            without_key.remove(key);
            variants.push((key.clone(), without_key));
        }

        for (path, changed) in value_variants(value) {
            let mut variant = table.clone();
            variant.insert(key.clone(), changed);
            variants.push((format!("{key}{path}"), variant));
        }
    }
    variants
}

/// Similar values, which need not be valid. Each comes with the path of the change inside the value, such as `.memory`.
/// The path is empty if the value itself has changed.
fn value_variants(value: &Value) -> Vec<(String, Value)> {
    let changed = |value| (String::new(), value);
    match value {
        Value::Boolean(flag) => vec![changed(Value::Boolean(!flag))],
        Value::Integer(number) => vec![changed(Value::Integer(number + 1))],
        Value::Float(_) | Value::Datetime(_) => Vec::new(),
        // One variant prepends a digit, which keeps a size valid: "64Ki" becomes "164Ki". The other doubles the last
        // letter or digit, which keeps a reference valid: "${secrets.KEY}" becomes "${secrets.KEYY}".
        Value::String(text) => {
            let last = text.rfind(|character: char| character.is_ascii_alphanumeric()).unwrap_or(0);
            let texts = [format!("1{text}"), format!("{}{}", &text[..=last], &text[last..])];
            texts.map(|text| changed(Value::String(text))).into()
        }
        Value::Table(table) => {
            table_variants(table).into_iter().map(|(path, table)| (format!(".{path}"), Value::Table(table))).collect()
        }
        Value::Array(items) => {
            let mut variants = Vec::new();
            // One variant of a list of plain values lacks its last element. No sample has an empty array.
            if !items[0].is_table() {
                variants.push(changed(Value::Array(items[..items.len() - 1].to_vec())));
            }

            for (index, item) in items.iter().enumerate() {
                for (path, item) in value_variants(item) {
                    let mut items = items.clone();
                    items[index] = item;
                    variants.push((path, Value::Array(items)));
                }
            }
            variants
        }
    }
}

/// The keys that the parser requests by a literal name, as in `table.flag("init")`.
fn parser_keys() -> SortedSet<&'static str> {
    // The part of `backup.rs` before this function reads cluster settings.
    let (_, backup) =
        include_str!("../../src/toml/backup.rs").split_once("fn service_backup").expect("the function exists");

    let mut keys = SortedSet::new();
    for source in PARSERS.into_iter().chain([backup]) {
        for call in [".get(", ".string(", ".flag(", ".count(", ".seconds(", ".table(", ".tables(", "(table, "] {
            for arguments in source.split(call).skip(1) {
                let Some(literal) = arguments.strip_prefix('"') else { continue };
                keys.extend(literal.split('"').next());
            }
        }
    }
    keys
}
