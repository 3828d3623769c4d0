//! Styled text with a known display width. Output is built from these values so that tests need no terminal, and so
//! that untrusted text cannot inject control sequences.

use std::fmt::Write as _;

pub use orca_presentation::TextStyle;
use unicode_width::{UnicodeWidthChar as _, UnicodeWidthStr as _};

/// A line or a table cell, as a sequence of styled spans.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Text {
    spans: Vec<(TextStyle, String)>,
}

impl Text {
    pub fn new() -> Text {
        Text::default()
    }

    pub fn plain(text: impl Into<String>) -> Text {
        Text::styled(TextStyle::Plain, text)
    }

    pub fn styled(style: TextStyle, text: impl Into<String>) -> Text {
        let text: String = text.into();
        Text { spans: vec![(style, sanitize(&text))] }
    }

    pub fn append(mut self, style: TextStyle, text: impl Into<String>) -> Text {
        let text: String = text.into();
        self.spans.push((style, sanitize(&text)));
        self
    }

    pub fn concat(mut self, other: Text) -> Text {
        self.spans.extend(other.spans);
        self
    }

    pub fn spans(&self) -> impl Iterator<Item = (TextStyle, &str)> {
        self.spans.iter().map(|(style, text)| (*style, text.as_str()))
    }

    pub fn width(&self) -> usize {
        self.spans.iter().map(|(_, text)| text.width()).sum()
    }

    /// Truncates to this many columns, with an ellipsis if text was removed.
    pub fn truncate(self, columns: usize) -> Text {
        if self.width() <= columns {
            return self;
        }

        // Three columns are reserved for the ellipsis.
        let mut remaining = columns.saturating_sub(3);
        let mut truncated = Text::new();
        for (style, text) in self.spans {
            let mut part = String::new();
            for character in text.chars() {
                let width = character.width().unwrap_or(0);
                if width > remaining {
                    remaining = 0;
                    break;
                }
                remaining -= width;
                part.push(character);
            }
            truncated.spans.push((style, part));
            if remaining == 0 {
                break;
            }
        }

        truncated.append(TextStyle::Dim, &"..."[..columns.min(3)])
    }

    pub fn render(&self, colour: bool) -> String {
        let mut out = String::new();
        for (style, text) in &self.spans {
            if colour && *style != TextStyle::Plain && !text.is_empty() {
                // Writing to a String cannot fail.
                let _ = write!(out, "{}{text}\x1b[0m", escape_code(*style));
            } else {
                out.push_str(text);
            }
        }
        out
    }
}

fn escape_code(style: TextStyle) -> &'static str {
    match style {
        TextStyle::Plain => "",
        TextStyle::Bold => "\x1b[1m",
        TextStyle::Dim => "\x1b[2m",
        TextStyle::Red => "\x1b[31m",
        TextStyle::Green => "\x1b[32m",
        TextStyle::Yellow => "\x1b[33m",
        TextStyle::Blue => "\x1b[34m",
        TextStyle::Magenta => "\x1b[35m",
        TextStyle::Cyan => "\x1b[36m",
    }
}

/// The alignment of a column.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Align {
    Left,
    Right,
}

const COLUMN_GAP: usize = 2;

/// Lays out rows in columns that are as wide as their widest cell. A column without any text takes no space.
pub fn table(indent: usize, alignments: &[Align], rows: Vec<Vec<Text>>) -> Vec<Text> {
    let columns = rows.iter().map(Vec::len).max().unwrap_or(0);
    let widths: Vec<usize> = (0..columns)
        .map(|index| rows.iter().filter_map(|row| row.get(index)).map(Text::width).max().unwrap_or(0))
        .collect();

    rows.into_iter().map(|row| table_line(indent, alignments, &widths, row)).collect()
}

fn table_line(indent: usize, alignments: &[Align], widths: &[usize], row: Vec<Text>) -> Text {
    // The line ends with its last cell that has text, so that it has no trailing spaces.
    let last = row.iter().rposition(|cell| cell.width() > 0);
    let mut line = Text::plain(" ".repeat(indent));
    let mut is_first = true;

    for (index, cell) in row.into_iter().enumerate() {
        if widths[index] == 0 || last.is_none_or(|last| index > last) {
            continue;
        }
        if !is_first {
            line = line.append(TextStyle::Plain, " ".repeat(COLUMN_GAP));
        }
        is_first = false;

        let padding = " ".repeat(widths[index] - cell.width());
        line = match alignments.get(index).copied().unwrap_or(Align::Left) {
            Align::Right => line.append(TextStyle::Plain, padding).concat(cell),
            Align::Left if Some(index) == last => line.concat(cell),
            Align::Left => line.concat(cell).append(TextStyle::Plain, padding),
        };
    }

    line
}

/// Sanitizes text so that a terminal does not interpret it as control sequences.
fn sanitize(text: &str) -> String {
    text.chars().map(sanitize_char).collect()
}

fn sanitize_char(c: char) -> char {
    match c {
        '\t' | '\n' => ' ',
        // These characters change the direction of text, and so could reorder what the user sees.
        '\u{200e}' | '\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}' => '\u{fffd}',
        c if c.is_control() => '\u{fffd}',
        c => c,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_is_cut_by_columns_and_not_by_bytes() {
        let text = Text::styled(TextStyle::Red, "日本語").append(TextStyle::Plain, "abc");
        assert_eq!(text.width(), 9);
        assert_eq!(text.clone().truncate(9).render(false), "日本語abc");
        assert_eq!(text.clone().truncate(8).render(false), "日本...");
        assert_eq!(text.truncate(2).render(false), "..");
    }

    #[test]
    fn control_sequences_in_text_are_neutralized() {
        assert_eq!(Text::plain("a\x1b[2Jb\u{202e}c").render(true), "a\u{fffd}[2Jb\u{fffd}c");
    }

    #[test]
    fn empty_columns_take_no_space() {
        let row = |a: &str, b: &str, c: &str| vec![Text::plain(a), Text::plain(b), Text::plain(c)];
        let lines = table(1, &[Align::Left, Align::Left, Align::Right], vec![row("a", "", "1"), row("bbb", "", "10")]);
        let lines: Vec<String> = lines.iter().map(|line| line.render(false)).collect();
        assert_eq!(lines, [" a     1", " bbb  10"]);
    }
}
