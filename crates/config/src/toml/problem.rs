//! Errors in a file, with position, message and hint, in human-readable and serializable form.

use std::fmt::{self, Write};
use std::ops::Range;

pub use orca_rules::check::Kind;
use serde::{Deserialize, Serialize};
use unicode_width::UnicodeWidthChar;

/// The maximum number of problems reported per file. More are not useful, and a crafted file could have millions.
pub const PROBLEMS_MAX: usize = 100;

/// One error in one file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema), schemars(rename = "FileProblem"))]
pub struct Problem {
    /// The name of the file, as the client specified it.
    pub file: String,
    /// Bytes from the start of the file.
    #[cfg_attr(feature = "openapi", schemars(with = "orca_model::schema::Span"))]
    pub span: Range<usize>,
    /// The line number, starting at 1.
    pub line: usize,
    /// The column in characters, starting at 1.
    pub column: usize,
    #[cfg_attr(feature = "openapi", schemars(with = "String"))]
    pub kind: Kind,
    pub message: String,
    /// A suggested correction.
    pub hint: Option<String>,
}

impl fmt::Display for Problem {
    /// Uses the one-line format of compilers, from which editors and CI systems extract the position.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}:{}: {}", self.file, self.line, self.column, self.message)?;
        match &self.hint {
            Some(hint) => write!(f, " ({hint})"),
            None => Ok(()),
        }
    }
}

/// The maximum number of columns shown of a source line.
const COLUMNS_MAX: usize = 120;
/// Columns shown in front of the span when a line has to be cut.
const COLUMNS_BEFORE: usize = 40;

const BOLD: &str = "\x1b[1m";
const RED: &str = "\x1b[1;31m";
const BLUE: &str = "\x1b[1;34m";
const CYAN: &str = "\x1b[1;36m";
const RESET: &str = "\x1b[0m";

/// Formats a problem with its source line underlined. `source` is the text of the file.
pub fn render(problem: &Problem, source: &str, color: bool) -> String {
    let [red, bold, blue, cyan, reset] = if color { [RED, BOLD, BLUE, CYAN, RESET] } else { [""; 5] };
    let number = problem.line.to_string();
    let margin = " ".repeat(number.len());
    let (line, markers) = underline(problem, source);
    let Problem { file, line: line_number, column, message, .. } = problem;

    let mut text = String::new();
    let _ = writeln!(text, "{red}error{reset}{bold}: {message}{reset}"); // Writing to a String cannot fail.
    let _ = writeln!(text, "{margin}{blue}-->{reset} {}:{line_number}:{column}", printable(file));
    let _ = writeln!(text, "{margin} {blue}|{reset}");
    let _ = writeln!(text, "{blue}{number} |{reset} {line}");
    let _ = writeln!(text, "{margin} {blue}|{reset} {red}{markers}{reset}");
    if let Some(hint) = &problem.hint {
        let _ = writeln!(text, "{margin} {blue}={reset} {cyan}hint{reset}: {hint}");
    }

    text
}

/// The first line of the span as it can be shown on a terminal, and the marks that go below it.
fn underline(problem: &Problem, source: &str) -> (String, String) {
    // Only one line is shown, so the span is cut at the end of its first line.
    let start = source.floor_char_boundary(problem.span.start);
    let line_start = source[..start].rfind('\n').map_or(0, |index| index + 1);
    let line_end = source[start..].find('\n').map_or(source.len(), |index| start + index);
    let end = source.floor_char_boundary(problem.span.end).clamp(start, line_end);

    // An empty span points at the next character.
    let underlined = start..end.max(start + 1);

    let mut line = String::new();
    let mut markers = String::new();

    // If the span starts far to the right, the start of the line is omitted.
    let columns_before = source[line_start..start].chars().count();
    let omitted_columns =
        if columns_before > COLUMNS_MAX - COLUMNS_BEFORE { columns_before - COLUMNS_BEFORE } else { 0 };
    if omitted_columns > 0 {
        line.push_str("...");
        markers.push_str("   ");
    }

    for (offset, c) in source[line_start..line_end].char_indices().skip(omitted_columns) {
        // `markers` has one byte per column, so its length is the width so far. Characters of zero width do not add to
        // it, so the size of the line is limited too, to the four bytes that a character can have in each column.
        let is_too_wide = markers.len() > COLUMNS_MAX;
        let is_too_large = line.len() > 4 * COLUMNS_MAX;
        if is_too_wide || is_too_large {
            line.push_str("...");
            break;
        }

        let visible = printable_char(c);
        line.push(visible);

        let mark = if underlined.contains(&(line_start + offset)) { '^' } else { ' ' };
        markers.extend(std::iter::repeat_n(mark, visible.width().unwrap_or(1)));
    }

    if !markers.contains('^') {
        // The span is at the end of the line.
        markers.push('^');
    }

    (line.trim_end().to_owned(), markers.trim_end().to_owned())
}

/// Replaces a character that a terminal would interpret instead of printing.
fn printable_char(c: char) -> char {
    match c {
        '\t' => ' ',
        // Direction overrides would make the displayed line differ from its content.
        '\u{200e}' | '\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}' => '\u{fffd}',
        c if c.is_control() => '\u{fffd}',
        c => c,
    }
}

/// Sanitizes and truncates text from the file for use in a message.
pub(super) fn printable(text: &str) -> String {
    /// The maximum number of characters in a message, which is two lines of a wide terminal.
    const LENGTH_MAX: usize = 320;
    let mut short: String = text.chars().take(LENGTH_MAX).map(printable_char).collect();
    if short.len() < text.len() && text.chars().nth(LENGTH_MAX).is_some() {
        short.push_str("...");
    }
    short
}
