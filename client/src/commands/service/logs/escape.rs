//! Neutralizes terminal control sequences in log lines, which could otherwise overwrite earlier output or set the
//! clipboard.

use orca_model::terminal::{split_sequence, visible_char};

/// Keeps tabs, and keeps colour sequences if `colour` is set. Other sequences are removed.
pub fn sanitize_line(line: &str, colour: bool) -> String {
    let mut rest = line.trim_end_matches(['\r', '\n']);
    let mut shown = String::with_capacity(rest.len());
    let mut is_styled = false;
    while let Some(c) = rest.chars().next() {
        if let Some((sequence, after)) = split_sequence(rest) {
            if colour && is_colour(sequence) {
                shown.push_str(sequence);
                is_styled = true;
            }
            rest = after;
        } else {
            shown.push(visible_char(c));
            rest = &rest[c.len_utf8()..];
        }
    }
    // The style must not continue into the lines of other replicas.
    if is_styled {
        shown.push_str("\x1b[0m");
    }
    shown
}

/// Whether it is an SGR sequence (ECMA-48).
fn is_colour(sequence: &str) -> bool {
    let parameters = sequence.strip_prefix("\x1b[").and_then(|rest| rest.strip_suffix('m'));
    parameters.is_some_and(|parameters| parameters.chars().all(|c| matches!(c, '0'..='9' | ';' | ':')))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_colours_and_tabs_reach_the_terminal() {
        assert_eq!(sanitize_line("\x1b[1;31mü\tb\r\n", true), "\x1b[1;31mü\tb\x1b[0m");
        assert_eq!(sanitize_line("\x1b[1;31mü\tb\x1b[m", false), "ü\tb");
        let shown = sanitize_line("a\r\x1b[2J\x1b]0;title\x07\u{9b}", true);
        assert_eq!(shown, "a \u{fffd}");
    }
}
