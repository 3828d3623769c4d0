//! Converts spans to lines and columns. One tree can have values from a service file and from the files that it
//! [extends](super::extends), so each file has its own range of offsets, and a span identifies its file.
//!
//! The *depth* of a file is 0 for the file that is being read, 1 for its base, and so on.

use std::ops::Range;

use ::toml::Spanned;
use ::toml::de::DeValue;

use super::problem::{Kind, Problem, printable};
use super::{FILE_BYTES_MAX, SourceFile};

/// The number of offsets of each file. A span can start at the end of the largest file.
const OFFSETS_PER_FILE: usize = FILE_BYTES_MAX + 1;

/// A file, with the byte offset at which each of its lines starts.
pub(super) struct Lines<'f> {
    pub file: &'f SourceFile,
    starts: Vec<usize>,
}

/// The lines of a file and of its bases, by depth.
pub(super) struct Positions<'f>(Vec<Lines<'f>>);

impl<'f> Lines<'f> {
    fn new(file: &'f SourceFile) -> Lines<'f> {
        let starts = std::iter::once(0).chain(file.text.match_indices('\n').map(|(offset, _)| offset + 1)).collect();
        Lines { file, starts }
    }

    /// The numbers of the lines that start with a `[header]`. Line numbers start at 1.
    pub fn headers(&self) -> Vec<usize> {
        let lines = (1..).zip(self.file.text.split('\n'));
        lines.filter(|(_, line)| line.trim_start().starts_with('[')).map(|(number, _)| number).collect()
    }

    /// The number of the line that contains this byte offset.
    pub fn line_of(&self, offset: usize) -> usize {
        self.starts.partition_point(|start| *start <= offset)
    }
}

impl<'f> Positions<'f> {
    /// There must be at least one file.
    pub fn new(files: impl IntoIterator<Item = &'f SourceFile>) -> Positions<'f> {
        Positions(files.into_iter().map(Lines::new).collect())
    }

    /// The file that is being read.
    pub fn own(&self) -> &Lines<'f> {
        &self.0[0]
    }

    /// The start of a span, as `file:line`.
    pub fn describe(&self, span: &Range<usize>) -> String {
        let lines = &self.0[depth(span)];
        format!("{}:{}", lines.file.name, lines.line_of(span.start % OFFSETS_PER_FILE))
    }

    /// Creates a problem, whose span is relative to its own file.
    pub fn problem(&self, span: Range<usize>, kind: Kind, message: &str, hint: Option<&str>) -> Problem {
        let lines = &self.0[depth(&span)];
        let text = &lines.file.text;
        let start = text.floor_char_boundary(span.start % OFFSETS_PER_FILE);
        let end = text.floor_char_boundary(span.end % OFFSETS_PER_FILE).max(start);
        let line = lines.line_of(start);

        Problem {
            file: lines.file.name.clone(),
            span: start..end,
            line,
            column: text[lines.starts[line - 1]..start].chars().count() + 1,
            kind,
            message: printable(message),
            hint: hint.map(printable),
        }
    }
}

/// The depth of the file that has this span.
pub(super) fn depth(span: &Range<usize>) -> usize {
    span.start / OFFSETS_PER_FILE
}

/// Whether the span is in a base.
pub(super) fn is_inherited(span: &Range<usize>) -> bool {
    depth(span) > 0
}

/// Moves the spans below a value to the offsets of the file at this depth.
pub(super) fn shift(value: DeValue<'_>, depth: usize) -> DeValue<'_> {
    let offset = depth * OFFSETS_PER_FILE;
    let shift_span = |span: Range<usize>| span.start + offset..span.end + offset;
    match value {
        DeValue::Array(array) if depth > 0 => DeValue::Array(
            array
                .into_iter()
                .map(|item| Spanned::new(shift_span(item.span()), shift(item.into_inner(), depth)))
                .collect(),
        ),
        DeValue::Table(table) if depth > 0 => {
            let entries = table.into_iter().map(|(key, item)| {
                let key = Spanned::new(shift_span(key.span()), key.into_inner());
                (key, Spanned::new(shift_span(item.span()), shift(item.into_inner(), depth)))
            });
            DeValue::Table(entries.collect())
        }
        other => other,
    }
}
