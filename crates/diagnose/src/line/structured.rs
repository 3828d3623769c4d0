//! Shortens a long JSON log line to its level and its messages. Its error often follows a hundred characters of context,
//! or ends a stack trace in a field. The line may be cut off, so it is scanned and not parsed.

/// A shorter line is quoted whole.
const LENGTH_MIN: usize = 240;
const LEVEL_KEYS: [&str; 4] = ["level", "levelname", "severity", "log.level"];
/// The numeric levels of Pino and Bunyan.
const NUMERIC_LEVELS: [(&str, &str); 4] = [("30", "INFO"), ("40", "WARN"), ("50", "ERROR"), ("60", "FATAL")];
const MESSAGE_KEYS: [&str; 13] = [
    "msg",
    "event",
    "message",
    "error",
    "err",
    "error.message",
    "reason",
    "cause",
    "exception",
    "exc_info",
    "traceback",
    "stack",
    "stack_trace",
];

/// The line itself unless it is a long JSON object with a message.
pub fn simplify(line: &str) -> String {
    if line.len() < LENGTH_MIN || !line.starts_with('{') {
        return line.to_owned();
    }

    let mut parts: Vec<String> = Vec::new();
    for value in MESSAGE_KEYS.iter().flat_map(|key| values(line, key)).filter_map(read_string) {
        let message = main_line(&value);
        if parts.iter().all(|part| !part.contains(message)) {
            parts.retain(|part| !message.contains(part.as_str()));
            parts.push(message.to_owned());
        }
    }
    if parts.iter().all(String::is_empty) {
        return line.to_owned();
    }

    let level = LEVEL_KEYS.iter().flat_map(|key| values(line, key)).find_map(level_name);
    level.map(|level| level + " ").unwrap_or_default() + &parts.join(": ")
}

/// The text from the start of each value of a key.
fn values<'a>(line: &'a str, key: &str) -> Vec<&'a str> {
    let marker = format!("\"{key}\":");
    line.match_indices(&marker).map(|(index, _)| line[index + marker.len()..].trim_start()).collect()
}

fn level_name(value: &str) -> Option<String> {
    let numeric = NUMERIC_LEVELS.iter().find(|(number, _)| value.starts_with(number));
    numeric.map(|(_, name)| (*name).to_owned()).or_else(|| Some(main_line(&read_string(value)?).to_uppercase()))
}

/// The string at the start of `text`. Only the escapes of ASCII punctuation, newlines and tabs are decoded.
fn read_string(text: &str) -> Option<String> {
    let mut chars = text.strip_prefix('"')?.chars();
    let mut value = String::new();
    while let Some(c) = chars.next().filter(|c| *c != '"') {
        if c != '\\' {
            value.push(c);
            continue;
        }
        match chars.next() {
            Some('n') => value.push('\n'),
            Some('t' | 'r') => value.push(' '),
            Some(c) if c.is_ascii_punctuation() => value.push(c),
            Some(c) => value.extend(['\\', c]),
            None => break,
        }
    }
    Some(value)
}

/// The line of a stack trace that names the error.
fn main_line(value: &str) -> &str {
    let mut messages = value.lines().filter(|line| line.starts_with(|c: char| !c.is_whitespace()));
    let line = match value.contains("Traceback (") || value.contains("\nCaused by: ") {
        true => messages.next_back(),
        false => messages.next(),
    };
    line.unwrap_or_default().trim()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_line_is_reduced_to_its_level_and_messages() {
        let context = format!("\"request\":\"{}\"", "x".repeat(LENGTH_MIN));
        for (fields, expected) in [
            (
                r#""level":50,"err":{"message":"a is null","stack":"TypeError: a is null\n  at f"},"msg":"failed"}"#,
                "ERROR failed: TypeError: a is null",
            ),
            (
                r#""level": "error", "exc_info": "Traceback (most recent call last):\n  File \"a\"\nKeyError: 'id'"}"#,
                "ERROR KeyError: 'id'",
            ),
            (r#""msg":"the line is cut of"#, "the line is cut of"),
        ] {
            assert_eq!(simplify(&format!("{{{context},{fields}")), expected);
        }
    }

    proptest::proptest! {
        #[test]
        fn no_line_yields_a_line_break(fields in "(\"msg\":|\"level\":|\"|\\\\|n|é| |Traceback \\(){0,40}") {
            let line = format!("{{{}{fields}", " ".repeat(LENGTH_MIN));
            proptest::prop_assert!(!simplify(&line).contains('\n'));
        }
    }
}
