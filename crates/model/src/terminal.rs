//! Finds the escape sequences (ECMA-48) in the output of programs, so that displays, searches and quotations use the same
//! text. A malformed sequence stays in the text. A terminal would let it hide the rest of the line.

use std::borrow::Cow;

const ESCAPE: char = '\x1b';

/// The escape sequence at the start of `text`, and the text after it.
pub fn split_sequence(text: &str) -> Option<(&str, &str)> {
    let body = text.strip_prefix(ESCAPE)?;
    let rest = if let Some(parameters) = body.strip_prefix('[') {
        match parameters.trim_start_matches(|c| matches!(c, ' '..='?')) {
            // The line was truncated within the sequence.
            "" => "",
            end => end.strip_prefix(|c| matches!(c, '@'..='~'))?,
        }
    } else if let Some(command) = body.strip_prefix(']') {
        // A title or a hyperlink.
        let terminator = command.trim_start_matches(|c: char| !c.is_control());
        terminator.strip_prefix('\x07').or_else(|| terminator.strip_prefix("\x1b\\"))?
    } else {
        body.trim_start_matches(|c| matches!(c, ' '..='/')).strip_prefix(|c| matches!(c, '0'..='~'))?
    };
    Some(text.split_at(text.len() - rest.len()))
}

/// The text without its escape sequences. Other control characters remain.
pub fn strip_sequences(text: &str) -> Cow<'_, str> {
    if !text.contains(ESCAPE) {
        return Cow::Borrowed(text);
    }

    let mut plain = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(start) = rest.find(ESCAPE) {
        let (before, escaped) = rest.split_at(start);
        plain.push_str(before);
        rest = match split_sequence(escaped) {
            Some((_, after)) => after,
            None => {
                plain.push(ESCAPE);
                &escaped[1..]
            }
        };
    }
    Cow::Owned(plain + rest)
}

/// How a character of a log line is shown. A carriage return separates the updates of a progress bar.
pub fn visible_char(c: char) -> char {
    match c {
        '\t' => c,
        '\r' => ' ',
        _ if c.is_control() => char::REPLACEMENT_CHARACTER,
        _ => c,
    }
}

/// A log line as a reader sees it, without its colours.
pub fn visible_line(line: &str) -> String {
    strip_sequences(line.trim_end_matches(['\r', '\n'])).chars().map(visible_char).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sequences_are_removed_and_malformed_ones_hide_nothing() {
        for (line, expected) in [
            ("\x1b[1;31mü\tb\x1b(B\x1b[m\r\n", "ü\tb"),
            ("\x1b[?25l\x1b[2K10 %\r20 %\x1b7", "10 % 20 %"),
            ("\x1b]0;title\x07a \x1b]8;;https://a.test\x1b\\link\x1b]8;;\x1b\\", "a link"),
            ("\x1b]0;no end", "\u{fffd}]0;no end"),
            ("\x1b[31ü\x1b", "\u{fffd}[31ü\u{fffd}"),
            ("a\x07\u{9b}2J", "a\u{fffd}\u{fffd}2J"),
        ] {
            assert_eq!(visible_line(line), expected, "{line:?}");
        }
    }

    #[test]
    fn no_short_text_keeps_a_control_character_or_loses_other_letters() {
        const PARTS: [&str; 8] = ["\x1b", "[", "]", "1", "m", "\x07", "\\", "ü"];
        for number in 0..PARTS.len().pow(5) {
            let line: String = (0..5).map(|place| PARTS[number / PARTS.len().pow(place) % PARTS.len()]).collect();
            let visible = visible_line(&line);
            assert!(!visible.contains(char::is_control), "{line:?}");
            assert!(line.contains(']') || visible.matches('ü').count() == line.matches('ü').count(), "{line:?}");
        }
    }
}
