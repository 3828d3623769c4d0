//! Errors in Compose files, in the format that Orca uses for its own files.

use orca_config::toml::{Kind, Problem, SourceFile};

/// A range of bytes in one of the project's files.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct SourceSpan {
    /// The file's index in the list of loaded files.
    pub file: usize,
    pub start: usize,
    pub end: usize,
}

#[derive(Debug, Clone)]
pub struct ImportError {
    pub span: SourceSpan,
    pub kind: Kind,
    pub message: String,
    pub hint: Option<String>,
}

impl ImportError {
    pub fn new(span: SourceSpan, kind: Kind, message: impl Into<String>, hint: Option<&str>) -> ImportError {
        ImportError { span, kind, message: message.into(), hint: hint.map(str::to_owned) }
    }
}

/// A file that was read.
#[derive(Debug, Clone)]
pub struct LoadedFile {
    pub source: SourceFile,
    /// The base of its relative paths, relative to the project's directory. Either empty or ending in a slash.
    pub directory: String,
}

/// The one-based number of the line that contains a byte offset.
pub fn line(text: &str, offset: usize) -> usize {
    text.as_bytes()[..offset.min(text.len())].iter().filter(|byte| **byte == b'\n').count() + 1
}

/// Resolves the span of an error to a file name, line and column.
pub fn problem(files: &[LoadedFile], error: ImportError) -> Problem {
    let ImportError { span, kind, message, hint } = error;
    let (name, text) = match files.get(span.file) {
        Some(file) => (file.source.name.clone(), file.source.text.as_str()),
        None => (String::new(), ""),
    };
    let start = text.floor_char_boundary(span.start);
    let line_start = text[..start].rfind('\n').map_or(0, |end| end + 1);

    Problem {
        file: name,
        span: start..text.floor_char_boundary(span.end).max(start),
        line: line(text, start),
        column: text[line_start..start].chars().count() + 1,
        kind,
        message,
        hint,
    }
}

/// Shortens text from a file for use in a message, and neutralizes terminal control characters.
pub fn printable(text: &str) -> String {
    const LENGTH_MAX: usize = 80;
    let mut shortened: String =
        text.chars().take(LENGTH_MAX).map(|c| if c.is_control() { '\u{fffd}' } else { c }).collect();
    if text.chars().nth(LENGTH_MAX).is_some() {
        shortened.push_str("...");
    }
    shortened
}
