//! Compose variable substitution, such as `${TAG:-latest}`, and the `.env` files that provide the values.

use std::collections::{BTreeMap, BTreeSet};

use orca_config::toml::Kind;

use crate::problem::{ImportError, SourceSpan, line, printable};
use crate::secret::is_secret;
use crate::yaml::{ENTRIES_MAX, Node, Part, Text, Value};

/// The limit on the total size of a project's variable expansions.
const EXPANDED_BYTES_MAX: usize = 16 << 20;
/// The maximum nesting depth of `${A:-${B}}`.
const NESTING_MAX: usize = 16;

/// The values of the files' variables, and the variables that were missing.
pub struct Variables<'a> {
    /// The environment of the command, which wins over the files.
    pub outer: &'a dyn Fn(&str) -> Option<String>,
    pub files: BTreeMap<String, String>,
    /// Not set, and used without a default.
    pub missing: Vec<(String, SourceSpan)>,
    /// Secrets that are not set, and that a `${NAME:?}` requires.
    pub required: BTreeSet<String>,
    expanded_bytes: usize,
}

impl<'a> Variables<'a> {
    pub fn new(outer: &'a dyn Fn(&str) -> Option<String>) -> Variables<'a> {
        Variables { outer, files: BTreeMap::new(), missing: Vec::new(), required: BTreeSet::new(), expanded_bytes: 0 }
    }

    pub fn get(&self, name: &str) -> Option<String> {
        (self.outer)(name).or_else(|| self.files.get(name).cloned())
    }

    /// Replaces the references in all values below this node.
    pub fn fill(&mut self, node: &mut Node) -> Result<(), ImportError> {
        let at = node.at;
        match &mut node.value {
            Value::Null => Ok(()),
            Value::Text(text) => {
                let flat = text.flat();
                if flat.contains('$') {
                    *text = Text { parts: self.parts(&flat, at, 0)? };
                }
                Ok(())
            }
            Value::List(items) => items.iter_mut().try_for_each(|item| self.fill(item)),
            Value::Map(entries) => entries.iter_mut().try_for_each(|entry| self.fill(&mut entry.node)),
        }
    }

    fn parts(&mut self, text: &str, at: SourceSpan, depth: usize) -> Result<Vec<Part>, ImportError> {
        let wrong = |what: &str| {
            let message = format!("`{}` is not a valid variable reference", printable(what));
            ImportError::new(at, Kind::Value, message, Some("write `${NAME}`, or `$$` for a literal `$`"))
        };
        if depth > NESTING_MAX {
            return Err(ImportError::new(at, Kind::Size, "variable references are nested too deeply", None));
        }
        let mut parts = Vec::new();
        let mut literal = String::new();
        let mut rest = text;
        while let Some(dollar) = rest.find('$') {
            literal.push_str(&rest[..dollar]);
            let behind = &rest[dollar + 1..];
            if let Some(after) = behind.strip_prefix('$') {
                literal.push('$');
                rest = after;
                continue;
            }
            let (inner, after) = match behind.strip_prefix('{') {
                Some(inner) => {
                    let end = closing(inner).ok_or_else(|| wrong(&rest[dollar..]))?;
                    (&inner[..end], &inner[end + 1..])
                }
                None if name_length(behind) == 0 => {
                    literal.push('$');
                    rest = behind;
                    continue;
                }
                None => behind.split_at(name_length(behind)),
            };
            let (name, operator) = inner.split_at(name_length(inner));
            if name.is_empty() {
                return Err(wrong(&rest[dollar..]));
            }
            if !literal.is_empty() {
                self.charge(literal.len(), at)?;
                parts.push(Part::Literal(std::mem::take(&mut literal)));
            }

            let value = self.refer(name, operator, at, depth)?.ok_or_else(|| wrong(&rest[dollar..]))?;
            self.charge(value.iter().map(part_length).sum(), at)?;
            parts.extend(value);
            rest = after;
        }
        literal.push_str(rest);
        if !literal.is_empty() || parts.is_empty() {
            self.charge(literal.len(), at)?;
            parts.push(Part::Literal(literal));
        }
        Ok(parts)
    }

    /// Called for each part, because one string can refer to a long variable thousands of times.
    fn charge(&mut self, bytes: usize, at: SourceSpan) -> Result<(), ImportError> {
        self.expanded_bytes += bytes;
        if self.expanded_bytes > EXPANDED_BYTES_MAX {
            let message =
                format!("this file is larger than {} MiB after variable substitution", EXPANDED_BYTES_MAX >> 20);
            return Err(ImportError::new(at, Kind::Size, message, None));
        }
        Ok(())
    }

    /// The value of a reference with this operator, or `None` if the operator is unknown.
    fn refer(
        &mut self,
        name: &str,
        operator: &str,
        at: SourceSpan,
        depth: usize,
    ) -> Result<Option<Vec<Part>>, ImportError> {
        let set = self.get(name);
        let of = |value| vec![Part::Variable { name: name.to_owned(), value }];
        // With a colon, an empty value counts as unset.
        let (set, operator) = match operator.strip_prefix(':') {
            Some(operator) if !operator.is_empty() => (set.filter(|value| !value.is_empty()), operator),
            Some(_) => return Ok(None),
            None => (set, operator),
        };
        let mut operators = operator.chars();
        let parts = match (operators.next(), set) {
            (None | Some('-' | '?'), Some(value)) => of(Some(value)),
            (None, None) => {
                if !is_secret(name) {
                    self.missing.push((name.to_owned(), at));
                }
                of(None)
            }
            (Some('-'), None) => {
                let default = self.parts(operators.as_str(), at, depth + 1)?;
                // A secret keeps its own name, whichever of the two variables it is.
                if is_secret(name) { of(Some(Text { parts: default }.flat())) } else { default }
            }
            (Some('+'), Some(_)) => self.parts(operators.as_str(), at, depth + 1)?,
            (Some('+'), None) => Vec::new(),
            // The cluster gets its value later.
            (Some('?'), None) if is_secret(name) => {
                self.required.insert(name.to_owned());
                of(None)
            }
            (Some('?'), None) => {
                let why = match operators.as_str() {
                    "" => String::new(),
                    why => format!(": {}", printable(why)),
                };
                let message = format!("the variable `{name}` is not set{why}");
                return Err(ImportError::new(at, Kind::Missing, message, Some("set it in `.env`, or in your shell")));
            }
            (Some(_), _) => return Ok(None),
        };
        Ok(Some(parts))
    }
}

fn part_length(part: &Part) -> usize {
    match part {
        Part::Literal(text) => text.len(),
        Part::Variable { value, .. } => value.as_ref().map_or(0, String::len),
    }
}

fn name_length(text: &str) -> usize {
    let is_part = |(at, c): &(usize, char)| c.is_ascii_alphabetic() || *c == '_' || (*at > 0 && c.is_ascii_digit());
    text.char_indices().take_while(is_part).count()
}

/// The position of the brace that closes the one opened before this text. As in Compose, a reference ends on its line,
/// the character after an opening brace is not examined, and unbalanced braces extend to the last closing one.
fn closing(text: &str) -> Option<usize> {
    let mut depth = 0_usize;
    let mut last = None;
    let mut is_skipped = true;
    for (at, byte) in text.bytes().enumerate().take_while(|(_, byte)| *byte != b'\n') {
        if byte == b'}' {
            last = Some(at);
        }
        match byte {
            _ if is_skipped => is_skipped = false,
            b'{' => (depth, is_skipped) = (depth + 1, true),
            b'}' if depth == 0 => break,
            b'}' => depth -= 1,
            _ => {}
        }
    }
    last
}

/// The variables of an `.env` file by Compose's rules, in its order. References to earlier ones and to `outer` are
/// substituted. The error is a one-based line and the reason.
pub fn assignments(
    text: &str,
    outer: &dyn Fn(&str) -> Option<String>,
) -> Result<Vec<(String, String)>, (usize, String)> {
    let text = text.strip_prefix('\u{feff}').unwrap_or(text);
    let is_blank = |c: char| c != '\n' && c.is_whitespace();
    let mut variables = Variables::new(outer);
    let mut found = Vec::new();
    let mut rest = text.trim_start();
    while !rest.is_empty() {
        let start = text.len() - rest.len();
        let wrong = |reason: &str| (line(text, start), reason.to_owned());
        if rest.starts_with('#') {
            rest = rest.split_once('\n').map_or("", |(_, after)| after).trim_start();
            continue;
        }
        if found.len() >= ENTRIES_MAX {
            return Err(wrong(&format!("a file can have at most {ENTRIES_MAX} variables")));
        }
        let (name, behind) = rest.split_at(rest.find(['=', ':', '\n']).unwrap_or(rest.len()));
        let name = name.strip_prefix("export").filter(|name| name.starts_with(is_blank)).unwrap_or(name).trim();
        if name.is_empty() || !name.chars().all(|c| c.is_alphanumeric() || "_.-[]".contains(c)) {
            return Err(wrong("expected `NAME=value`"));
        }
        let Some(value) = behind.strip_prefix(['=', ':']) else {
            // As in `environment`, the value comes from the shell.
            found.extend(outer(name).map(|value| (name.to_owned(), value)));
            rest = behind.trim_start();
            continue;
        };
        let value = value.trim_start_matches(is_blank);
        let (template, after) = match value.chars().next() {
            Some(quote @ ('"' | '\'')) => {
                let (inner, after) = quoted(&value[1..], quote).ok_or_else(|| wrong("the quote is never closed"))?;
                (if quote == '"' { unescape(&inner) } else { inner.replace('$', "$$") }, after)
            }
            _ => {
                let (value, after) = value.split_once('\n').unwrap_or((value, ""));
                (value.split(" #").next().unwrap_or_default().trim_end().to_owned(), after)
            }
        };
        // The message of a syntax error would quote the value, which may be a secret.
        let parts = variables.parts(&template, SourceSpan::default(), 0).map_err(|error| match error.kind {
            Kind::Value => wrong("a variable reference is invalid; write `$$` for a literal `$`"),
            _ => wrong(&error.message),
        })?;
        let value = Text { parts }.flat();
        variables.files.insert(name.to_owned(), value.clone());
        found.push((name.to_owned(), value));
        rest = after.trim_start();
    }
    Ok(found)
}

/// The text up to the closing quote, with only escaped quotes replaced, and the text after it.
fn quoted(text: &str, quote: char) -> Option<(String, &str)> {
    let mut inner = String::new();
    let mut chars = text.chars();
    loop {
        match chars.next()? {
            '\\' => match chars.next()? {
                c if c == quote => inner.push(c),
                c => inner.extend(['\\', c]),
            },
            c if c == quote => return Some((inner, chars.as_str())),
            c => inner.push(c),
        }
    }
}

/// Replaces the escape sequences of a double-quoted value. An unknown sequence keeps its backslash.
fn unescape(text: &str) -> String {
    let mut out = String::new();
    let mut rest = text;
    while let Some((before, after)) = rest.split_once('\\') {
        out.push_str(before);
        let octal = after.strip_prefix('0').and_then(|digits| digits.get(..3));
        let octal = octal.filter(|digits| !digits.starts_with('+')).and_then(|it| u8::from_str_radix(it, 8).ok());
        if let Some(byte) = octal {
            out.push(char::from(byte));
            rest = &after[4..];
            continue;
        }
        let (replacement, length) = match after.bytes().next() {
            Some(b'a') => ("\x07", 1),
            Some(b'b') => ("\x08", 1),
            Some(b'f') => ("\x0c", 1),
            Some(b'n') => ("\n", 1),
            Some(b'r') => ("\r", 1),
            Some(b't') => ("\t", 1),
            Some(b'v') => ("\x0b", 1),
            Some(b'$') => ("$$", 1),
            Some(b'"') => ("\"", 1),
            // Compose drops the zero of an incomplete octal sequence.
            Some(b'\\' | b'0') => ("\\", 1),
            _ => ("\\", 0),
        };
        out.push_str(replacement);
        rest = &after[length..];
    }
    out + rest
}

#[cfg(test)]
mod tests {
    use super::*;

    fn filled(text: &str) -> Result<String, String> {
        let set = |name: &str| match name {
            "A" => Some("a".to_owned()),
            "EMPTY" => Some(String::new()),
            _ => None,
        };
        let mut variables = Variables::new(&set);
        let mut node = Node::new(SourceSpan::default(), Value::Text(Text::literal(text)));
        variables.fill(&mut node).map_err(|fault| fault.message)?;
        Ok(node.text().unwrap().flat())
    }

    #[test]
    fn references_mean_what_they_mean_to_compose() {
        for (text, expected) in [
            ("$A-${A}b", "a-ab"),
            ("${NONE:-x}${NONE-y}${EMPTY:-z}${EMPTY-w}", "xyz"),
            ("${A:+yes}${EMPTY:+no}${EMPTY+set}", "yesset"),
            ("${NONE:-${A}-${NONE:-b}}", "a-b"),
            ("$$A $${A}", "$A ${A}"),
            ("${A:?must be set}", "a"),
            ("${NONE}", ""),
            ("^a$ $ b $? $1", "^a$ $ b $? $1"),
            ("${NONE:-{x}}|${A:-{x}}|${A:-{}}", "{x}|a|a"),
        ] {
            assert_eq!(filled(text).as_deref(), Ok(expected), "{text}");
        }
        assert_eq!(
            filled("${NONE:?put it into .env}").unwrap_err(),
            "the variable `NONE` is not set: put it into .env"
        );
        for wrong in ["${A", "${}", "${A:}", "${A!}", "${1}"] {
            assert!(filled(wrong).unwrap_err().contains("is not a valid variable reference"), "{wrong}");
        }
    }

    #[test]
    fn an_env_file_is_read_as_compose_reads_it() {
        let text = "# all\nA=1\nexport B = two words # why\nC=\"x\\n\\\"y\\\"\"\nD='$A #1'\nE=\nF=$A-${A}\nG=\"one\n two\"\nH=a$\n";
        let pairs = assignments(text, &|_| None).unwrap();
        let values: Vec<&str> = pairs.iter().map(|(_, value)| value.as_str()).collect();
        assert_eq!(values, ["1", "two words", "x\n\"y\"", "$A #1", "", "1-1", "one\n two", "a$"]);
        let pairs = assignments("A=\"ab\\cd\"\r\nH=#fff\r\nI='it\\'s'\r\nJ=a$$b\r\n", &|_| None).unwrap();
        let values: Vec<&str> = pairs.iter().map(|(_, value)| value.as_str()).collect();
        assert_eq!(values, ["ab\\cd", "#fff", "it's", "a$b"]);
        assert!(assignments(&"A=1\n".repeat(40_000), &|_| None).unwrap_err().1.contains("at most 4096"));
        assert_eq!(assignments("A=1\nB=\"open\n", &|_| None).unwrap_err().0, 2);
        assert_eq!(assignments("A=1\nB C=1\n", &|_| None).unwrap_err().0, 2);
    }
}
