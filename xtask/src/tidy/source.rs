//! Line-based checks of Rust source. They match text and do not parse syntax, which is sufficient for this repository.
//! The few legitimate exceptions are listed here.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};

use super::Finding;
use crate::tier::FULL_TIER_MARK;

/// Test code that may sleep: the test application simulates delays, the load generators pace their requests, the
/// quorum search is tested on a paused clock, idle time is the input of the test of `sleep_after`, and the rest poll until
/// a condition holds or a deadline passes.
const MAY_SLEEP: [&str; 10] = [
    "client/src/session/quorum.rs",
    "tests/app/src/",
    "tests/bed/src/",
    "tests/src/pebble.rs",
    "tests/it/backup/postgres/database.rs",
    "tests/it/sleep.rs",
    "tests/it/support/load.rs",
    "tests/it/support/wait.rs",
    "dataplane/tests/it/proxy/limits.rs",
    "dataplane/tests/it/proxy/fixtures.rs",
];
/// Where openraft's types may be named.
const MAY_NAME_OPENRAFT: [&str; 3] = ["control/src/raft.rs", "control/src/raft/", "control/tests/it/raft/"];
/// The reason for an `unsafe` must start within this many lines above it.
const SAFETY_LINES_MAX: usize = 12;

pub fn check(root: &Path, files: &[PathBuf]) -> Result<Vec<Finding>> {
    let mut findings = Vec::new();
    for file in files.iter().filter(|file| file.extension().is_some_and(|extension| extension == "rs")) {
        let text = fs::read_to_string(root.join(file)).with_context(|| format!("cannot read {}", file.display()))?;
        let found = violations(&file.to_string_lossy(), &text);
        findings.extend(found.into_iter().map(|(line, message)| Finding {
            file: file.clone(),
            line,
            message: message.to_owned(),
        }));
    }
    Ok(findings)
}

/// The violations in a file, with their 1-based line numbers.
fn violations(file: &str, text: &str) -> Vec<(usize, &'static str)> {
    // This file contains the patterns that it searches for.
    if file == "xtask/src/tidy/source.rs" {
        return Vec::new();
    }

    let mut is_test = file.starts_with("tests/") || file.contains("/tests/") || file.ends_with("/tests.rs");
    let mut violations = Vec::new();
    let lines: Vec<&str> = text.lines().collect();
    for (index, line) in lines.iter().enumerate() {
        is_test |= starts_tests(&lines, index);
        let code = line.split("//").next().unwrap_or_default();
        let mut report = |message| violations.push((index + 1, message));

        if has_word(line, "TODO") || has_word(line, "XXX") {
            report("unfinished work: complete it, or open an issue and refer to it");
        }
        if code.contains("todo!(") || code.contains("unimplemented!(") {
            report("unfinished code: return an error for the unsupported case");
        }
        if code.trim_start().starts_with("#[ignore") && code.trim() != FULL_TIER_MARK {
            report(
                "ignored test: only `#[ignore = \"full tier\"]` is allowed, because `--full` runs all ignored tests",
            );
        }
        if is_test && code.contains("sleep(") && !is_under(file, &MAY_SLEEP) {
            report("sleep in a test: wait for the condition with a deadline, or advance the clock");
        }
        if code.contains("openraft::") && !is_under(file, &MAY_NAME_OPENRAFT) {
            report("keep openraft's types in control/src/raft: they change from release to release");
        }
        if has_word(code, "unsafe") && !code.contains("unsafe_") && !has_safety_comment(&lines[..index]) {
            report("`unsafe` needs a preceding `// SAFETY:` comment that explains why it is sound");
        }
    }
    violations
}

fn is_under(file: &str, prefixes: &[&str]) -> bool {
    prefixes.iter().any(|prefix| file.starts_with(prefix))
}

/// Whether the file's tests start at this line. By convention they come last.
fn starts_tests(lines: &[&str], index: usize) -> bool {
    lines.get(index).is_some_and(|line| line.trim() == "#[cfg(test)]")
        && lines.get(index + 1).is_some_and(|next| next.ends_with('{'))
}

/// Whether the lines just above hold the reason for an `unsafe`.
fn has_safety_comment(above: &[&str]) -> bool {
    above.iter().rev().take(SAFETY_LINES_MAX).any(|line| line.contains("SAFETY:") || line.contains("# Safety"))
}

fn has_word(line: &str, word: &str) -> bool {
    line.match_indices(word).any(|(index, _)| {
        !line[..index].ends_with(is_identifier_char) && !line[index + word.len()..].starts_with(is_identifier_char)
    })
}

fn is_identifier_char(character: char) -> bool {
    character.is_alphanumeric() || character == '_'
}

#[cfg(test)]
mod tests {
    use super::violations;

    fn lines(file: &str, text: &str) -> Vec<usize> {
        violations(file, text).into_iter().map(|(line, _)| line).collect()
    }

    #[test]
    fn unfinished_work_is_reported_with_its_line() {
        assert_eq!(
            lines("cluster/src/plan.rs", "fn a() {\n    todo!()\n}\n// TODO: b\n// a TODOLIST is none\n"),
            [2, 4]
        );
    }

    #[test]
    fn tests_may_not_sleep_but_production_code_may() {
        let text = "fn a() { sleep(PAUSE) }\n#[cfg(test)]\nmod tests {\n    fn b() { sleep(PAUSE) }\n}\n";
        assert_eq!(lines("agent/src/driver.rs", text), [4]);
        assert_eq!(lines("tests/it/deploy.rs", text), [1, 4]);
        assert_eq!(lines("crates/wire/src/frame.rs", text), [4]);
        assert_eq!(lines("crates/wire/tests/loopback.rs", text), [1, 4]);
        assert!(lines("tests/app/src/main.rs", text).is_empty());
    }

    #[test]
    fn a_test_is_ignored_only_to_move_it_to_the_full_tier() {
        let text = "#[ignore = \"full tier\"]\n#[ignore]\n    #[ignore = \"flaky\"]\n";
        assert_eq!(lines("tests/it/deploy.rs", text), [2, 3]);
    }

    #[test]
    fn unsafe_needs_a_preceding_safety_comment() {
        assert!(lines("agent/src/a.rs", "// SAFETY: it is.\nunsafe { b() }\n").is_empty());
        assert_eq!(lines("agent/src/a.rs", "unsafe { b() }\n#![deny(unsafe_code)]\n"), [1]);
    }

    #[test]
    fn openraft_types_are_allowed_only_in_the_raft_module() {
        assert!(lines("control/src/raft/log.rs", "use openraft::Vote;\n").is_empty());
        assert_eq!(lines("control/src/api.rs", "use openraft::Vote;\n// openraft says so\n"), [1]);
    }
}
