//! Checks that the real parsers accept every `orca` command, flag, TOML key and TOML table that a piece of advice names.
//! The advice is read from the string literals of the diagnosis and of the usage hints, so that no rule is omitted.

use std::fs;
use std::path::Path;

use clap::CommandFactory as _;
use clap::error::{ContextKind, ContextValue, ErrorKind};
use orca_config::toml::{Kind, Problem, SourceFile};
use orca_model::collections::SortedSet;

/// The source files and directories with advice, relative to this crate.
const SOURCES: [&str; 2] = ["../crates/diagnose/src", "src/cli/hints.rs"];
/// The words in backticks that look like keys, but belong to other programs.
const FOREIGN_WORDS: &[&str] =
    &["db", "docker", "dos2unix", "iotop", "max_connections", "memory_limit", "pg_file_settings", "top", "type"];
/// The tables in which a key is looked up if its advice names none.
const TABLES: [&str; 8] = [
    "[[service]]",
    "[[job]]",
    "[service.readiness]",
    "[service.deploy]",
    "[service.autoscale]",
    "[service.module]",
    "[[service.volume]]",
    "[cluster]",
];
/// Replaces the arguments of a format string.
const PLACEHOLDER: &str = "PLACEHOLDER";

#[test]
fn every_command_in_advice_is_accepted() {
    let tree = without_value_checks(super::Cli::command());
    let commands: SortedSet<String> = advice_texts().iter().flat_map(|text| commands_in(text, &tree)).collect();
    assert!(commands.len() > 60, "{commands:?}");

    let problems: Vec<String> = commands.iter().filter_map(|command| command_problem(command, &tree)).collect();
    assert!(problems.is_empty(), "{}", problems.join("\n"));
}

#[test]
fn every_key_in_advice_is_accepted() {
    let texts = advice_texts();
    assert!(texts.iter().flat_map(|text| settings_in(text)).count() > 60);

    let problems: Vec<String> = texts.iter().flat_map(|text| setting_problems(text)).collect();
    assert!(problems.is_empty(), "add a word of another program to FOREIGN_WORDS:\n{}", problems.join("\n"));
}

#[test]
fn wrong_advice_is_detected() {
    let tree = without_value_checks(super::Cli::command());
    for text in ["orca frob web", "run `orca logs web --frob`", "then: orca scale web", "`orca promote web api`"] {
        assert!(commands_in(text, &tree).iter().any(|command| command_problem(command, &tree).is_some()), "{text}");
    }

    for text in ["raise `frob`", "raise `memory` in [service.deploy]", "set `read_only = 3`", "add [service.frob]"] {
        assert_eq!(setting_problems(text).len(), 1, "{text}");
    }
}

fn advice_texts() -> Vec<String> {
    let mut unvisited = SOURCES.map(|source| Path::new(env!("CARGO_MANIFEST_DIR")).join(source)).to_vec();
    let mut texts = Vec::new();

    while let Some(path) = unvisited.pop() {
        if path.is_dir() {
            unvisited.extend(fs::read_dir(path).unwrap().map(|entry| entry.unwrap().path()));
        } else if !is_excluded(&path) {
            let source = fs::read_to_string(&path).unwrap();
            texts.extend(string_literals(source.split("#[cfg(test)]\nmod tests {").next().unwrap()));
        }
    }
    texts
}

/// Tests invent advice, and `keys/compose.rs` names the keys of Compose.
fn is_excluded(path: &Path) -> bool {
    let name = path.file_name().unwrap().to_string_lossy();
    name.ends_with("tests.rs") || path.ends_with("keys/compose.rs") || path.parent().unwrap().ends_with("tests")
}

/// The values of the string literals in Rust source, with [`PLACEHOLDER`] for each argument of a format string.
fn string_literals(source: &str) -> Vec<String> {
    let code: Vec<&str> = source.lines().filter(|line| !line.trim_start().starts_with("//")).collect();
    let code = code.join("\n").replace("'\"'", "' '");
    let mut characters = code.chars().peekable();
    let mut literals = Vec::new();

    while characters.any(|character| character == '"') {
        let mut literal = String::new();
        while let Some(character) = characters.next().filter(|character| *character != '"') {
            match character {
                '\\' if characters.peek() == Some(&'\n') => {
                    while characters.next_if(char::is_ascii_whitespace).is_some() {}
                }
                '\\' => literal.extend(characters.next()),
                _ => literal.push(character),
            }
        }
        literals.push(replace_arguments(&literal));
    }
    literals
}

fn replace_arguments(literal: &str) -> String {
    let mut parts = literal.split('{');
    let mut text = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        match part.split_once('}').filter(|(argument, _)| !argument.contains(' ')) {
            Some((_, rest)) => text.push_str(&format!("{PLACEHOLDER}{rest}")),
            None => text.push_str(&format!("{{{part}")),
        }
    }
    text
}

/// Accepts any text as a value, because advice contains placeholders.
fn without_value_checks(command: clap::Command) -> clap::Command {
    let command = command.mut_args(|argument| match argument.get_action().takes_values() {
        true => argument.value_parser(clap::value_parser!(String)),
        false => argument,
    });
    command.mut_subcommands(without_value_checks)
}

/// The commands in a text. Outside backticks, a command ends at punctuation or at the first word of prose.
fn commands_in(text: &str, tree: &clap::Command) -> Vec<String> {
    let mut commands = Vec::new();
    for (start, _) in text.match_indices("orca ") {
        let before = &text[..start];
        let is_quoted = before.ends_with('`') || before.ends_with("`sudo ");
        if !is_quoted && !before.is_empty() && ![": ", "(", " or ", "then "].iter().any(|end| before.ends_with(end)) {
            continue;
        }

        let command = text[start..].split(['`', ';', ',', ')', '(', '<', '>']).next().unwrap();
        let words: Vec<&str> = command.split_whitespace().collect();
        let length = if is_quoted { words.len() } else { length_without_prose(&words, tree) };

        // A placeholder can stand for the command itself, or for a list of arguments.
        if !words.get(1).is_some_and(|word| word.starts_with(char::is_uppercase)) {
            commands.push(words[..length].join(" "));
        }
    }
    commands
}

fn length_without_prose(words: &[&str], tree: &clap::Command) -> usize {
    let mut command = tree;
    let mut has_argument = false;

    for (index, word) in words.iter().enumerate().skip(1) {
        if *word == "--" {
            break;
        }
        if let Some(subcommand) = command.find_subcommand(word) {
            command = subcommand;
        } else if has_argument && word.chars().all(char::is_lowercase) && !words[index - 1].starts_with('-') {
            return index;
        } else {
            has_argument = true;
        }
    }
    words.len()
}

fn command_problem(command: &str, tree: &clap::Command) -> Option<String> {
    let words: Vec<&str> = command.split(' ').collect();
    let error = tree.clone().try_get_matches_from(&words).err()?;

    // Advice may name a command or a flag without its arguments.
    let is_only_named = words[1..].iter().try_fold(tree, |command, word| command.find_subcommand(word)).is_some();
    let lacks_last_value = words.last().is_some_and(|word| word.starts_with("--"))
        && matches!(error.get(ContextKind::InvalidValue), Some(ContextValue::String(value)) if value.is_empty());

    let is_accepted = error.kind() == ErrorKind::DisplayHelp || is_only_named || lacks_last_value;
    (!is_accepted).then(|| format!("`{command}`: {error}"))
}

/// The keys and assignments in backticks, each with the table that follows it as in "`key` in [table]".
fn settings_in(text: &str) -> Vec<(&str, Option<&str>)> {
    let parts: Vec<&str> = text.split('`').collect();
    let mut settings = Vec::new();

    for (index, setting) in parts.iter().enumerate().skip(1).step_by(2) {
        let key = setting.split(" = ").next().unwrap();
        let is_key = key.starts_with(char::is_lowercase)
            && key.chars().all(|character| matches!(character, 'a'..='z' | '0'..='9' | '_'));
        let after = parts.get(index + 1).and_then(|after| after.strip_prefix(" in "));
        let table = after.and_then(|after| tables_in(after).into_iter().find(|table| after.starts_with(table)));

        if is_key && !FOREIGN_WORDS.contains(&key) {
            settings.push((*setting, table));
        }
    }
    settings
}

/// The table headers in a text.
fn tables_in(text: &str) -> Vec<&str> {
    const ROOTS: [&str; 10] =
        ["service", "job", "cluster", "registry", "acme", "public_dns", "proxy", "backup", "observability", "policy"];

    let words = text.split([' ', '`', ',', ';', ':']).map(|word| word.trim_end_matches('.'));
    let headers = words.filter(|word| word.starts_with('[') && word.ends_with(']'));
    headers.filter(|header| ROOTS.iter().any(|root| header.trim_start_matches('[').starts_with(root))).collect()
}

fn setting_problems(text: &str) -> Vec<String> {
    let named_tables = tables_in(text);
    let unknown_tables = named_tables.iter().filter(|table| !is_accepted(table, ""));
    let mut problems: Vec<String> = unknown_tables.map(|table| format!("{table} in: {text}")).collect();

    for (setting, table) in settings_in(text) {
        let candidates = table.map_or_else(|| [&named_tables[..], &TABLES[..]].concat(), |table| vec![table]);
        // Any key is a valid variable.
        if !candidates.iter().any(|table| !table.ends_with(".env]") && is_accepted(table, setting)) {
            problems.push(format!("`{setting}` in: {text}"));
        }
    }
    problems
}

/// Whether the parser knows the table and the key of the setting, and accepts the type of its value, if it has one.
fn is_accepted(table: &str, setting: &str) -> bool {
    let key = setting.split(" = ").next().unwrap();
    let has_value = key != setting && !setting.contains(PLACEHOLDER);
    let line = if has_value || setting.is_empty() { setting.to_owned() } else { format!("{key} = 1") };

    parse(table, &line).iter().all(|problem| match problem.kind {
        Kind::Syntax | Kind::Size | Kind::UnknownKey | Kind::Unsupported => false,
        Kind::Type => !has_value,
        // The rest of the file is missing.
        Kind::Value | Kind::Missing | Kind::Conflict => true,
    })
}

fn parse(table: &str, line: &str) -> Vec<Problem> {
    let name = table.trim_matches(['[', ']']);
    let root = name.split('.').next().unwrap();
    let is_service_file = matches!(root, "service" | "job");

    let parent = if is_service_file && root != name { format!("[[{root}]]\n") } else { String::new() };
    let file = SourceFile { name: "advice.toml".to_owned(), text: format!("{parent}{table}\n{line}\n") };
    let problems = match is_service_file {
        true => orca_config::toml::project(&file, &"shop".parse().unwrap()).err(),
        false => orca_config::toml::settings(&file).err(),
    };
    problems.unwrap_or_default()
}
