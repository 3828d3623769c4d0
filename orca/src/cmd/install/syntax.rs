//! Reads and writes the parts of systemd.syntax(7) and systemd.service(5) that a unit of Orca uses.

use std::fmt::Write as _;
use std::path::Path;

/// The logical lines of a unit: comments and empty lines are removed, and continuation lines are joined.
pub fn lines(text: &str) -> Vec<String> {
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
pub fn value(text: &str, key: &str) -> Option<String> {
    lines(text).iter().rev().find_map(|line| {
        let (name, value) = line.split_once('=')?;
        (name.trim() == key).then(|| value.trim().to_owned())
    })
}

/// The value of an `Exec...=` line that passes exactly these words to the program.
pub fn command_line(words: &[String]) -> String {
    words.iter().map(|word| quoted(&word.replace('$', "$$"))).collect::<Vec<_>>().join(" ")
}

/// An item of a list of paths, where `$` has no special meaning.
pub fn path(path: &Path) -> String {
    quoted(&path.display().to_string())
}

fn quoted(word: &str) -> String {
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
pub fn words(line: &str) -> Result<Vec<String>, String> {
    let (mut words, mut word, mut quote) = (Vec::new(), None::<String>, None);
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
            '%' | '$' if chars.next() != Some(c) => {
                return Err(format!("it uses `{c}` for a value that systemd fills in"));
            }
            '\\' => unescaped(&mut chars).ok_or("it has an unsupported escape sequence")?,
            c => c,
        };
        word.get_or_insert_default().push(literal);
    }
    if quote.is_some() {
        return Err("it has an unclosed quotation mark".to_owned());
    }
    words.extend(word);
    Ok(words)
}

fn unescaped(chars: &mut std::str::Chars<'_>) -> Option<char> {
    match chars.next()? {
        c @ ('\\' | '"' | '\'') => Some(c),
        's' => Some(' '),
        't' => Some('\t'),
        'n' => Some('\n'),
        'x' => char::from_u32(chars.next()?.to_digit(8)? * 16 + chars.next()?.to_digit(16)?),
        _ => None,
    }
}
