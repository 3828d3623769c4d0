//! Finds the passwords in addresses and in files of `NAME=value` lines, so that the other text can change without them.

use std::collections::VecDeque;
use std::ops::Range;

use orca_model::collections::{SortedMap, StableSort as _};

use super::{assignments, is_secret_name};

/// A line whose value is a password or contains one.
struct PasswordLine<'a> {
    line: &'a str,
    name: &'a str,
    password: String,
    /// The position of the password in the line, if it is part of an address.
    range: Option<Range<usize>>,
}

impl<'a> PasswordLine<'a> {
    fn parse(line: &'a str) -> Option<PasswordLine<'a>> {
        let (name, value) = assignments(line).ok()?.pop()?;
        if is_secret_name(name) {
            return Some(PasswordLine { line, name, password: value, range: None });
        }

        password_range(&value)?;
        let range = password_range(line)?;
        Some(PasswordLine { line, name, password: line[range.clone()].to_owned(), range: Some(range) })
    }

    /// This line with the password of `other`.
    fn with_password_of(&self, other: &PasswordLine<'_>) -> String {
        match &self.range {
            Some(range) => [&self.line[..range.start], &other.password, &self.line[range.end..]].concat(),
            None => other.line.to_owned(),
        }
    }
}

/// The position of the password in an address such as `scheme://user:password@host`.
pub fn password_range(text: &str) -> Option<Range<usize>> {
    let start = text.find("://")? + 3;
    let length = text[start..].find(['/', '?', '#', ' ', '"', '\'']).unwrap_or(text.len() - start);
    let authority = &text[start..start + length];
    let (user, _) = authority.rsplit_once('@')?;
    let (name, password) = user.split_once(':')?;
    (!password.is_empty()).then(|| start + name.len() + 1..start + user.len())
}

/// The passwords of a file as `NAME=password` lines, independent of their position and of the other text.
pub fn list_passwords(text: &str) -> String {
    let lines = text.lines().filter_map(PasswordLine::parse);
    let mut passwords: Vec<String> = lines.map(|line| format!("{}={}", line.name, line.password)).collect();
    passwords.stable_sort();
    passwords.join("\n")
}

/// The edited file with the passwords of the stored one. A password that the stored file lacks, or has empty, is new and
/// is therefore taken from the edited file.
pub fn keep_passwords(edited: &str, stored: &str) -> String {
    // A name can occur in several sections of a file.
    let mut stored_lines: SortedMap<&str, VecDeque<PasswordLine<'_>>> = SortedMap::new();
    for line in stored.lines().map(|line| line.trim_end_matches('\r')).filter_map(PasswordLine::parse) {
        stored_lines.entry(line.name).or_default().push_back(line);
    }

    let mut merged = String::new();
    for line_with_end in edited.split_inclusive('\n') {
        let line = line_with_end.trim_end_matches(['\r', '\n']);
        if let Some(new) = PasswordLine::parse(line)
            && let Some(old) = stored_lines.get_mut(new.name).and_then(VecDeque::pop_front)
            && !old.password.is_empty()
            && old.password != new.password
        {
            merged.push_str(&new.with_password_of(&old));
            merged.push_str(&line_with_end[line.len()..]);
        } else {
            merged.push_str(line_with_end);
        }
    }

    merged
}

#[cfg(test)]
mod tests {
    use proptest::test_runner::{Config, RngSeed, TestRunner};

    use super::*;

    #[test]
    fn an_edited_file_keeps_only_the_stored_passwords() {
        let stored = "TITLE=a\nDB_PASSWORD='old'\nDB_URL=pg://app:old@db/a\nAPI_KEY=\nOLD_TOKEN=x\n";
        let edited = "DB_PASSWORD=new\r\nTITLE=b\nDB_URL=\"pg://app:new@other/b\"\nAPI_KEY=first\nNEW_TOKEN=y";
        assert_eq!(
            keep_passwords(edited, stored),
            "DB_PASSWORD='old'\r\nTITLE=b\nDB_URL=\"pg://app:old@other/b\"\nAPI_KEY=first\nNEW_TOKEN=y"
        );
        assert_eq!(list_passwords(stored), "API_KEY=\nDB_PASSWORD=old\nDB_URL=old\nOLD_TOKEN=x");
    }

    #[test]
    fn a_file_with_its_own_passwords_is_unchanged_and_no_text_panics() {
        let config = Config { failure_persistence: None, rng_seed: RngSeed::Fixed(1), ..Config::default() };
        let file = "((A_KEY=|URL=|a://u:)?[a\u{e9}=#'\"@: \r]{0,6}\n?){0,6}";
        let result = TestRunner::new(config).run(&(file, file), |(edited, stored)| {
            assert_eq!(keep_passwords(&edited, &edited), edited);
            assert!(keep_passwords(&edited, &stored).matches('\n').eq(edited.matches('\n')));
            Ok(())
        });

        result.unwrap();
    }
}
