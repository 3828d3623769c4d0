//! Neutralizes terminal control sequences in log lines, which could otherwise overwrite earlier output or set the
//! clipboard.

/// Keeps tabs, and keeps colour sequences if `colour` is set. Other control characters become U+FFFD.
pub fn sanitize_line(line: &str, colour: bool) -> String {
    let mut rest = line.trim_end_matches(['\r', '\n']);
    let mut shown = String::with_capacity(rest.len());
    let mut is_styled = false;
    while let Some(c) = rest.chars().next() {
        if let Some(after) = strip_colour(rest) {
            if colour {
                shown.push_str(&rest[..rest.len() - after.len()]);
                is_styled = true;
            }
            rest = after;
        } else {
            shown.push(if c.is_control() && c != '\t' { char::REPLACEMENT_CHARACTER } else { c });
            rest = &rest[c.len_utf8()..];
        }
    }
    // The style must not continue into the lines of other replicas.
    if is_styled {
        shown.push_str("\x1b[0m");
    }
    shown
}

/// The text after a leading SGR sequence (ECMA-48).
fn strip_colour(text: &str) -> Option<&str> {
    text.strip_prefix("\x1b[")?.trim_start_matches(|c: char| matches!(c, '0'..='9' | ';' | ':')).strip_prefix('m')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_colours_and_tabs_reach_the_terminal() {
        assert_eq!(sanitize_line("\x1b[1;31mü\tb\r\n", true), "\x1b[1;31mü\tb\x1b[0m");
        assert_eq!(sanitize_line("\x1b[1;31mü\tb\x1b[m", false), "ü\tb");
        let shown = sanitize_line("a\r\x1b[2J\x1b]0;title\x07\u{9b}", true);
        assert_eq!(shown, "a\u{fffd}\u{fffd}[2J\u{fffd}]0;title\u{fffd}\u{fffd}");
    }
}
