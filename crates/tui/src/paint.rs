//! Text rendering: styles, truncation, line wrapping and removal of control sequences.
//!
//! Many lines start with a *label*, which at least two spaces separate from the text, as in `why  it exits`.

use std::borrow::Cow;

use orca_model::terminal::strip_sequences;
use orca_presentation::TextStyle;
use ratatui::buffer::Buffer;
use ratatui::style::{Color, Modifier, Style};
use ratatui::text::{Line, Span};
use unicode_width::{UnicodeWidthChar as _, UnicodeWidthStr as _};

pub const PLAIN: Style = Style::new();
pub const BOLD: Style = Style::new().add_modifier(Modifier::BOLD);
pub const DIM: Style = Style::new().add_modifier(Modifier::DIM);
pub const RED: Style = Style::new().fg(Color::Red);
pub const GREEN: Style = Style::new().fg(Color::Green);
pub const YELLOW: Style = Style::new().fg(Color::Yellow);
pub const BLUE: Style = Style::new().fg(Color::Blue);
pub const MAGENTA: Style = Style::new().fg(Color::Magenta);
pub const CYAN: Style = Style::new().fg(Color::Cyan);
/// The selected row, visible without colours too.
pub const SELECTED: Style = Style::new().add_modifier(Modifier::REVERSED);

const TAB: &str = "    ";
/// Replaces a control character.
const REPLACEMENT: char = '\u{fffd}';
/// Wrapped rows are aligned with the text after the label, if that text starts within this many columns.
const HANGING_INDENT_MAX: usize = 18;

/// The terminal style for the style of a label.
pub fn terminal_style(style: TextStyle) -> Style {
    match style {
        TextStyle::Plain => PLAIN,
        TextStyle::Bold => BOLD,
        TextStyle::Dim => DIM,
        TextStyle::Red => RED,
        TextStyle::Green => GREEN,
        TextStyle::Yellow => YELLOW,
        TextStyle::Blue => BLUE,
        TextStyle::Magenta => MAGENTA,
        TextStyle::Cyan => CYAN,
    }
}

/// The colour that distinguishes a replica from others. It depends only on the ID, so it never changes.
pub fn replica_style(id: u64) -> Style {
    const STYLES: [Style; 5] = [CYAN, GREEN, YELLOW, MAGENTA, BLUE];
    STYLES[usize::try_from(id % STYLES.len() as u64).unwrap_or(0)]
}

/// A line in one style.
pub fn text<'a>(style: Style, text: impl Into<Cow<'a, str>>) -> Line<'a> {
    Line::from(Span::styled(text, style))
}

/// Returns text that a terminal prints without interpreting it. Escape sequences are removed.
pub fn sanitize(text: &str) -> String {
    let mut cleaned = String::with_capacity(text.len());
    for c in strip_sequences(text).chars() {
        match c {
            '\t' => cleaned.push_str(TAB),
            '\n' => cleaned.push(' '),
            '\r' => {}
            c if is_control(c) => cleaned.push(REPLACEMENT),
            c => cleaned.push(c),
        }
    }

    cleaned
}

/// Whether a terminal would interpret the character. This includes characters that change the text direction.
fn is_control(c: char) -> bool {
    c.is_control() || matches!(c, '\u{200e}' | '\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Sanitizes a finished frame, so that control characters that a view missed do not reach the terminal. Also removes
/// all colours unless `colour` is set.
pub fn sanitize_frame(buffer: &mut Buffer, colour: bool) {
    for cell in &mut buffer.content {
        if cell.symbol().chars().any(is_control) {
            cell.set_char(REPLACEMENT);
        }
        if !colour {
            cell.set_fg(Color::Reset).set_bg(Color::Reset);
        }
    }
}

/// Writes a line, with a marker if it is truncated.
pub fn draw_line(buffer: &mut Buffer, x: u16, y: u16, line: &Line<'_>, width: u16) {
    if width == 0 {
        return;
    }
    if line.width() <= usize::from(width) {
        buffer.set_line(x, y, line, width);
        return;
    }
    // The marker is always in the last column. A gap precedes it if a wide character no longer fits.
    buffer.set_line(x, y, line, width - 1);
    buffer.set_string(x + width - 1, y, "…", DIM);
}

/// Wraps a line at word boundaries. Continuation rows are aligned with the text after the label.
pub fn wrap(line: &Line<'_>, width: usize) -> Vec<Line<'static>> {
    let styled: Vec<(char, Style)> =
        line.spans.iter().flat_map(|span| span.content.chars().map(|c| (c, span.style))).collect();
    let width = width.max(1);
    if styled.iter().map(|(c, _)| char_width(*c)).sum::<usize>() <= width {
        return vec![build_line(&styled, 0)];
    }

    let text: String = styled.iter().map(|(c, _)| *c).collect();
    let continuation_indent = hanging_indent(&text).min(width / 2);

    let mut rows = Vec::new();
    let mut rest = &styled[..];
    while !rest.is_empty() {
        let indent = if rows.is_empty() { 0 } else { continuation_indent };

        let (row, after_row) = rest.split_at(row_length(rest, indent, width));
        rows.push(build_line(row, indent));
        rest = after_row;

        // The spaces at a break are dropped.
        while let [(' ', _), after @ ..] = rest {
            rest = after;
        }
    }

    rows
}

/// The number of characters at the start of `rest` that form the next row. `rest` must not be empty.
fn row_length(rest: &[(char, Style)], indent: usize, width: usize) -> usize {
    let mut used_columns = indent;
    let mut fitting = 0;
    let mut last_space = None;
    while let Some((c, _)) = rest.get(fitting) {
        if used_columns + char_width(*c) > width {
            break;
        }
        // A row is never broken before its first word.
        if *c == ' ' && rest[..fitting].iter().any(|(c, _)| *c != ' ') {
            last_space = Some(fitting);
        }
        used_columns += char_width(*c);
        fitting += 1;
    }

    // A word that does not fit moves to the next row. It is split only if it is the first one of its row.
    let ends_at_word_boundary = fitting == rest.len() || rest[fitting].0 == ' ';
    let length = if ends_at_word_boundary { fitting } else { last_space.unwrap_or(fitting) };

    // Each row takes at least one character, because one that is wider than the screen would never fit.
    length.max(1)
}

/// Whether `text` contains `part`, ignoring case.
pub fn contains(text: &str, part: &str) -> bool {
    if !text.is_ascii() || !part.is_ascii() {
        return text.to_lowercase().contains(&part.to_lowercase());
    }
    part.is_empty() || text.as_bytes().windows(part.len()).any(|window| window.eq_ignore_ascii_case(part.as_bytes()))
}

fn char_width(c: char) -> usize {
    c.width().unwrap_or(0)
}

/// The column at which the text after the label starts. If there is no label, or it is too long, this is the number of
/// leading spaces.
fn hanging_indent(text: &str) -> usize {
    let leading_spaces = text.len() - text.trim_start_matches(' ').len();
    let Some(label_length) = text[leading_spaces..].find("  ") else { return leading_spaces };

    let after_label = text[leading_spaces + label_length..].trim_start_matches(' ');
    let column = text[..text.len() - after_label.len()].width();
    if after_label.is_empty() || column > HANGING_INDENT_MAX { leading_spaces } else { column }
}

/// Joins consecutive characters of the same style into spans.
fn build_line(styled: &[(char, Style)], indent: usize) -> Line<'static> {
    let mut spans: Vec<Span<'static>> = Vec::new();
    if indent > 0 {
        spans.push(Span::raw(" ".repeat(indent)));
    }
    for run in styled.chunk_by(|(_, left), (_, right)| left == right) {
        spans.push(Span::styled(run.iter().map(|(c, _)| *c).collect::<String>(), run[0].1));
    }
    Line::from(spans)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn wrap_to_strings(text: &str, width: usize) -> Vec<String> {
        wrap(&Line::raw(text), width).iter().map(ToString::to_string).collect()
    }

    #[test]
    fn control_sequences_are_removed_or_replaced() {
        assert_eq!(sanitize("\x1b[1;31mred\x1b[0m\tend\r\n"), "red    end ");
        assert_eq!(sanitize("a\x1b]0;title\x07b\u{202e}c\u{9b}2J"), "ab\u{fffd}c\u{fffd}2J");
        assert_eq!(sanitize("cut \x1b[3"), "cut ");
    }

    #[test]
    fn a_long_line_is_wrapped_with_a_hanging_indent() {
        assert_eq!(
            wrap_to_strings("  why   it exits with code 1 after 0.3 s", 24),
            ["  why   it exits with", "        code 1 after 0.3", "        s"]
        );
        assert_eq!(wrap_to_strings("日本語 日本語", 7), ["日本語", "日本語"]);
        assert_eq!(wrap_to_strings("abcdefgh", 3), ["abc", "def", "gh"]);
        assert_eq!(wrap_to_strings("日本", 1), ["日", "本"]);
        assert_eq!(wrap_to_strings("", 5), [""]);
    }
}
