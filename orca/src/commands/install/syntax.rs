//! Reads and writes the parts of systemd.syntax(7) and systemd.service(5) that a unit of Orca uses.

use std::fmt::Write as _;
use std::path::Path;

/// Why the words of an `Exec...=` line cannot be determined.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum SyntaxError {
    #[error("it uses `{0}` for a value that systemd fills in")]
    Substitution(char),
    #[error("it has an unsupported escape sequence")]
    UnsupportedEscape,
    #[error("it has an unclosed quotation mark")]
    UnclosedQuote,
}

/// The logical lines of a unit: comments and empty lines are removed, and continuation lines are joined.
pub fn logical_lines(text: &str) -> Vec<String> {
    let mut lines = Vec::new();
    let mut current = String::new();
    for line in text.lines().map(str::trim).filter(|line| !line.starts_with(['#', ';'])) {
        current.push_str(line);
        if line.chars().rev().take_while(|c| *c == '\\').count() % 2 == 1 {
            current.pop();
            current.push(' ');
        } else if !current.is_empty() {
            lines.push(std::mem::take(&mut current));
        }
    }
    lines.extend(Some(current).filter(|rest| !rest.is_empty()));
    lines
}

/// The last value that a unit assigns to `key`.
pub fn last_value(text: &str, key: &str) -> Option<String> {
    logical_lines(text).iter().rev().find_map(|line| {
        let (name, value) = line.split_once('=')?;
        (name.trim() == key).then(|| value.trim().to_owned())
    })
}

/// The value of an `Exec...=` line that passes exactly these words to the program.
pub fn command_line(words: &[String]) -> String {
    words.iter().map(|word| quote_word(&word.replace('$', "$$"))).collect::<Vec<_>>().join(" ")
}

/// An item of a list of paths, where `$` has no special meaning.
pub fn quote_path(path: &Path) -> String {
    quote_word(&path.display().to_string())
}

fn quote_word(word: &str) -> String {
    let word = word.replace('%', "%%");
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "/.,:=_-+@%$[]".contains(c);
    if !word.is_empty() && word.chars().all(is_plain) {
        return word;
    }

    let mut text = String::from('"');
    for c in word.chars() {
        match c {
            '\\' | '"' => text.extend(['\\', c]),
            c if c.is_ascii_control() => write!(text, "\\x{:02x}", u32::from(c)).expect("a string accepts any text"),
            c => text.push(c),
        }
    }
    text + "\""
}

/// The words of an `Exec...=` line. Variables and specifiers are an error, because only systemd knows their values.
pub fn parse_words(line: &str) -> Result<Vec<String>, SyntaxError> {
    let mut words = Vec::new();
    let mut word = None::<String>;
    let mut quote = None;
    let mut chars = line.chars();
    while let Some(c) = chars.next() {
        let literal = match c {
            ' ' | '\t' if quote.is_none() => {
                words.extend(word.take());
                continue;
            }
            '"' | '\'' if quote.is_none_or(|open| open == c) => {
                quote = quote.xor(Some(c));
                word.get_or_insert_default();
                continue;
            }
            '%' | '$' if chars.next() != Some(c) => return Err(SyntaxError::Substitution(c)),
            '\\' => parse_escape(&mut chars).ok_or(SyntaxError::UnsupportedEscape)?,
            c => c,
        };
        word.get_or_insert_default().push(literal);
    }

    if quote.is_some() {
        return Err(SyntaxError::UnclosedQuote);
    }
    words.extend(word);
    Ok(words)
}

fn parse_escape(chars: &mut std::str::Chars<'_>) -> Option<char> {
    match chars.next()? {
        c @ ('\\' | '"' | '\'') => Some(c),
        's' => Some(' '),
        't' => Some('\t'),
        'n' => Some('\n'),
        'x' => char::from_u32(chars.next()?.to_digit(8)? * 16 + chars.next()?.to_digit(16)?),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_are_quoted_for_systemd() {
        let words = ["/srv/orca", "zone=50%", "$HOME", "my data", "a\"b\\c", "", "a\nb"].map(str::to_owned);
        assert_eq!(command_line(&words), r#"/srv/orca zone=50%% $$HOME "my data" "a\"b\\c" "" "a\x0ab""#);
    }

    #[test]
    fn a_unit_that_was_edited_by_hand_is_read() {
        let text = "ExecStart=/bin/old\n; note\nExecStart = /bin/orca server \\\n# note\n  --label='a=b c' \\\n --name n\\s1\n";
        let line = last_value(text, "ExecStart").unwrap();
        assert_eq!(parse_words(&line).unwrap(), ["/bin/orca", "server", "--label=a=b c", "--name", "n 1"]);
        for line in ["orca $FLAGS", "orca --name %H", "orca \"open", "orca \\q", "orca \\"] {
            assert!(parse_words(line).is_err(), "{line}");
        }
    }

    #[test]
    fn random_words_survive_a_round_trip_and_random_lines_cause_no_panic() {
        let alphabet: Vec<char> = "ax0=-/ \t\n\r\"'\\%$#;é".chars().collect();
        for seed in 0..2000_u64 {
            let mut state = seed;
            let mut random_below = |bound: usize| {
                state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
                (state >> 33) as usize % bound
            };
            let given: Vec<String> = (0..=random_below(4))
                .map(|_| (0..random_below(8)).map(|_| alphabet[random_below(alphabet.len())]).collect())
                .collect();
            let text = format!("[Service]\nExecStart={}\nRestart=always\n", command_line(&given));
            assert_eq!(parse_words(&last_value(&text, "ExecStart").unwrap()), Ok(given.clone()), "seed {seed}");
            if let Ok(read) = parse_words(&given.concat()) {
                assert_eq!(parse_words(&command_line(&read)), Ok(read), "seed {seed}");
            }
        }
    }
}
