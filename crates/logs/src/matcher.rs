//! Matches log lines against the pattern and the statuses of a search. Any reader of logs can send a pattern, so its
//! size and its running time are limited. The regex engine does not backtrack: its time is linear in the input.
//!
//! A pattern applies to the line as it is shown, so colours and other escape sequences neither cause nor prevent a match.

use std::fmt;
use std::time::Duration;

use orca_model::terminal::visible_line;
use orca_wire::message::logs::{LogPattern, LogSelection, PATTERN_BYTES_MAX, StatusRange};
use regex::bytes::{Regex, RegexBuilder};

use crate::request::Request;

pub const TIME_LIMIT_MESSAGE: &str =
    "the search exceeded its time limit; select a shorter period, or simplify the pattern";

/// Limits the memory of a compiled pattern. Unicode classes such as `\w` are large.
const COMPILED_BYTES_MAX: usize = 2 << 20;
/// The working time that any search may use.
const WORKING_TIME_MAX: Duration = Duration::from_secs(120);
/// A search that follows may also work for this fraction of its duration.
const WORKING_TIME_DIVISOR: u32 = 10;
/// The longest pattern that is searched in a whole block, which cannot be interrupted.
const BLOCK_PATTERN_BYTES_MAX: usize = 256;
/// Syntax with which a pattern can depend on the start or end of a line, match a line feed, or become large.
const LINE_SYNTAX: [&str; 6] = ["^", "$", "\\", "[", "(?", "{"];
/// A block is searched in parts of about this size. Each search then ends soon after its result, whether a block has many
/// matches or many escape sequences.
const PART_BYTES: usize = 8 << 10;

#[derive(Debug)]
pub struct Matcher {
    regex: Option<Regex>,
    /// Whether a match in a line is also one in the block that contains the line.
    searches_blocks: bool,
    statuses: Vec<StatusRange>,
}

#[derive(Debug, PartialEq, Eq)]
pub enum PatternError {
    TooLong,
    TooComplex,
    /// The text is the parser's explanation.
    Syntax(String),
}

impl Matcher {
    pub fn new(selection: &LogSelection) -> Result<Matcher, PatternError> {
        let pattern = selection.pattern.as_ref();
        Ok(Matcher {
            regex: pattern.map(compile).transpose()?,
            searches_blocks: pattern.is_some_and(can_search_blocks),
            statuses: selection.statuses.clone(),
        })
    }

    pub fn matches_everything(&self) -> bool {
        self.regex.is_none() && self.statuses.is_empty()
    }

    /// Whether the text of one line matches.
    pub fn matches(&self, text: &[u8]) -> bool {
        (self.statuses.is_empty() || self.matches_status(text))
            && self.regex.as_ref().is_none_or(|regex| match find_formatting(text) {
                Some(_) => regex.is_match(visible_line(&String::from_utf8_lossy(text)).as_bytes()),
                None => regex.is_match(text),
            })
    }

    /// Implements [`Filter::find_candidate`](crate::Filter::find_candidate).
    pub fn find_candidate(&self, block: &[u8], from: usize) -> Option<usize> {
        match &self.regex {
            Some(regex) if self.searches_blocks => find_in_block(regex, block, from),
            Some(_) | None => Some(from),
        }
    }

    fn matches_status(&self, text: &[u8]) -> bool {
        let status = str::from_utf8(text).ok().and_then(Request::parse).and_then(|request| request.status);
        status.is_some_and(|status| self.statuses.iter().any(|range| range.contains(status)))
    }
}

impl PatternError {
    /// The next step for the user.
    pub fn hint(&self) -> &'static str {
        match self {
            PatternError::TooLong => "search for a part of it",
            PatternError::TooComplex => "use smaller repetition counts, or [a-z0-9_] in place of \\w",
            PatternError::Syntax(_) => "escape special characters with a backslash, or search for literal text",
        }
    }
}

impl fmt::Display for PatternError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            PatternError::TooLong => write!(f, "the pattern is longer than {PATTERN_BYTES_MAX} bytes"),
            PatternError::TooComplex => f.write_str("the regular expression is too complex"),
            PatternError::Syntax(cause) => write!(f, "the regular expression is invalid: {cause}"),
        }
    }
}

impl std::error::Error for PatternError {}

/// The working time that a search has left, after it has worked for `spent` of the `elapsed` time since its start.
pub fn remaining_time(spent: Duration, elapsed: Duration) -> Duration {
    (WORKING_TIME_MAX + elapsed / WORKING_TIME_DIVISOR).saturating_sub(spent)
}

fn compile(pattern: &LogPattern) -> Result<Regex, PatternError> {
    if pattern.text.len() > PATTERN_BYTES_MAX {
        return Err(PatternError::TooLong);
    }

    let expression = if pattern.is_regex { pattern.text.clone() } else { regex::escape(&pattern.text) };
    let mut builder = RegexBuilder::new(&expression);
    builder.case_insensitive(pattern.ignore_case).size_limit(COMPILED_BYTES_MAX).dfa_size_limit(COMPILED_BYTES_MAX);
    builder.build().map_err(|error| match error {
        regex::Error::CompiledTooBig(_) => PatternError::TooComplex,
        // The preceding lines repeat the pattern.
        error => {
            let explanation = error.to_string();
            let cause = explanation.lines().last().unwrap_or_default();
            PatternError::Syntax(cause.trim_start_matches("error: ").to_owned())
        }
    })
}

/// The offset of the first escape sequence or carriage return.
fn find_formatting(text: &[u8]) -> Option<usize> {
    memchr::memchr2(b'\x1b', b'\r', text)
}

/// The offset of the first match, or of the first line that may match once its formatting is removed.
fn find_in_block(regex: &Regex, block: &[u8], from: usize) -> Option<usize> {
    let mut start = from;
    while start < block.len() {
        let limit = block.len().min(start + PART_BYTES);
        let end = memchr::memchr(b'\n', &block[limit..]).map_or(block.len(), |offset| limit + offset + 1);
        let formatting = find_formatting(&block[start..end]).map(|offset| start + offset);

        let found = regex.find_at(&block[..formatting.unwrap_or(end)], start).map(|found| found.start());
        if let Some(offset) = found.or(formatting) {
            return Some(offset);
        }
        start = end;
    }
    None
}

fn can_search_blocks(pattern: &LogPattern) -> bool {
    let has_line_syntax = pattern.is_regex && LINE_SYNTAX.iter().any(|syntax| pattern.text.contains(syntax));
    pattern.text.len() <= BLOCK_PATTERN_BYTES_MAX && !has_line_syntax
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngCore as _, SeedableRng as _};

    use super::*;

    fn matcher(text: &str, is_regex: bool, ignore_case: bool) -> Result<Matcher, PatternError> {
        let pattern = Some(LogPattern { text: text.to_owned(), is_regex, ignore_case });
        Matcher::new(&LogSelection { pattern, ..LogSelection::default() })
    }

    fn random_text(random: &mut StdRng, parts: &[&str]) -> String {
        let length = random.next_u32() % 5;
        (0..length).map(|_| parts[random.next_u32() as usize % parts.len()]).collect()
    }

    #[test]
    fn a_pattern_is_literal_and_case_sensitive_unless_requested() {
        for (text, is_regex, ignore_case, line, expected) in [
            ("error", false, false, "ERROR", false),
            ("error", false, true, "ERROR", true),
            ("ÉCHEC", false, true, "un échec", true),
            ("a|b", false, false, "a", false),
            ("a|b", false, true, "A|B", true),
            ("a|b", true, false, "a", true),
            (r"^took \d+ms$", true, false, "took 12ms", true),
            (r"^took \d+ms$", true, false, "it took 12ms", false),
            (r"\b\w{32}\b", true, false, "id 0123456789abcdef0123456789abcdef", true),
            ("red needle green", false, false, "\x1b[31mred needle\x1b[0m green", true),
            ("^red$", true, false, "\x1b[31mred\x1b[0m\r", true),
            ("31", false, false, "\x1b[31mred", false),
        ] {
            assert_eq!(matcher(text, is_regex, ignore_case).unwrap().matches(line.as_bytes()), expected, "{text}");
        }
    }

    #[test]
    fn invalid_and_oversized_patterns_are_refused() {
        assert_eq!(matcher("(a", true, false).unwrap_err(), PatternError::Syntax("unclosed group".to_owned()));
        assert_eq!(matcher("(a{1000}){1000}", true, false).unwrap_err(), PatternError::TooComplex);
        assert_eq!(matcher(&"a".repeat(PATTERN_BYTES_MAX + 1), false, false).unwrap_err(), PatternError::TooLong);
    }

    #[test]
    fn a_status_filter_reads_only_the_status_field() {
        let selection = LogSelection { statuses: vec!["5xx".parse().unwrap()], ..LogSelection::default() };
        let matcher = Matcher::new(&selection).unwrap();
        for (status, expected) in [("502", true), ("200", false), ("-", false)] {
            let line = format!("GET shop.test /500 {status} 500B 500.000ms 192.0.2.1 r500 id=500");
            assert_eq!(matcher.matches(line.as_bytes()), expected, "{line}");
        }
    }

    #[test]
    fn a_search_of_the_block_never_skips_a_matching_line() {
        const SYNTAX: [&str; 14] = ["a", "B", " ", ".", "*", "?", "|", "^", "$", "(", ")", r"\A", r"\z", "[^a]"];
        let mut random = StdRng::seed_from_u64(47);
        for _ in 0..500 {
            let pattern = random_text(&mut random, &SYNTAX);
            let flags = random.next_u32();
            let Ok(matcher) = matcher(&pattern, flags & 3 != 0, flags & 4 != 0) else { continue };

            for _ in 0..10 {
                let line = random_text(&mut random, &["a", "b", " ", ".", "\x1b[m", "\r"]);
                let record = format!("1 out {line}\n");
                let candidate = matcher.find_candidate(format!("{record}2 out x\n").as_bytes(), 0);
                let is_found = candidate.is_some_and(|offset| offset < record.len());
                assert!(is_found || !matcher.matches(line.as_bytes()), "{pattern:?} in {line:?}");
            }
        }
    }

    #[test]
    fn a_line_is_found_at_every_distance_from_the_end_of_a_part() {
        let matcher = matcher("a needle", false, false).unwrap();
        for line in ["a needle", "a \x1b[31mneedle"] {
            for length in PART_BYTES - 20..PART_BYTES + 20 {
                let block = format!("{}\n{line}\nend\n", "x".repeat(length));
                let offset = matcher.find_candidate(block.as_bytes(), 0).unwrap();
                assert!((1..=line.len()).contains(&(offset - length)), "{line:?} after {length} bytes");
            }
        }
    }

    #[test]
    fn only_a_search_that_mostly_waits_runs_indefinitely() {
        let hour = Duration::from_secs(3600);
        assert!(remaining_time(hour / 20, hour) > Duration::ZERO);
        assert_eq!(remaining_time(hour / 5, hour), Duration::ZERO);
    }
}
