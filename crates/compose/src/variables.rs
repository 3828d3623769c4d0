//! Compose variable substitution, such as `${TAG:-latest}`, and the `.env` files that provide the values.

use std::cell::RefCell;

use orca_config::toml::Kind;
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::expansion::{Budget, ENTRY_BYTES};
use orca_model::project::inputs::RecordedVariable;

use crate::budget::limit_error;
use crate::problem::{ImportError, SourceSpan, line, printable};
use crate::secret::is_secret;
use crate::yaml::{ENTRIES_MAX, Node, Part, Text, Value};

/// The maximum nesting depth of `${A:-${B}}`.
const NESTING_MAX: usize = 16;

/// The values of the files' variables, and the variables that were missing.
pub struct Variables<'a> {
    /// The environment of the command, which takes precedence over the env files.
    pub shell: &'a dyn Fn(&str) -> Option<String>,
    pub files: SortedMap<String, String>,
    /// The variables that are used without a default although they are not set.
    pub missing: Vec<(String, SourceSpan)>,
    /// Secrets that are not set, and that a `${NAME:?}` requires.
    pub required: SortedSet<String>,
    pub budget: Budget,
    /// The default of `COMPOSE_PROJECT_NAME`.
    pub project_name: Option<String>,
    /// The files that were loaded.
    pub loaded_paths: SortedSet<String>,
    /// The variables of the last deploy.
    pub stored: SortedMap<String, StoredVariable>,
    /// The variables that occur in the default of a secret.
    pub secret_defaults: SortedSet<String>,
    /// The file of each entry of `files`.
    origins: SortedMap<String, String>,
    /// The result of the first lookup of each variable.
    #[expect(clippy::disallowed_types, reason = "a file can refer to a hundred thousand variables")]
    lookups: RefCell<std::collections::BTreeMap<String, Option<Lookup>>>,
    /// The file and the offset of each value that refers to a variable which is not set.
    unset_references: SortedSet<(usize, usize)>,
}

pub struct StoredVariable {
    pub record: RecordedVariable,
    pub is_file_missing: bool,
}

#[derive(Clone)]
struct Lookup {
    variable: RecordedVariable,
    is_from_record: bool,
}

impl<'a> Variables<'a> {
    pub fn new(shell: &'a dyn Fn(&str) -> Option<String>, budget: Budget) -> Variables<'a> {
        Variables {
            shell,
            files: SortedMap::new(),
            missing: Vec::new(),
            required: SortedSet::new(),
            budget,
            project_name: None,
            loaded_paths: SortedSet::new(),
            stored: SortedMap::new(),
            secret_defaults: SortedSet::new(),
            origins: SortedMap::new(),
            lookups: RefCell::default(),
            unset_references: SortedSet::new(),
        }
    }

    /// Adds the variables of a file, which replace those of other files.
    pub fn add_file(&mut self, path: &str, pairs: SortedMap<String, String>) {
        self.loaded_paths.insert(path.to_owned());
        self.origins.extend(pairs.keys().map(|name| (name.clone(), path.to_owned())));
        self.files.extend(pairs);
    }

    /// Copies the value of a variable, and charges it. Once the budget is exceeded, no variable has a value.
    pub fn get(&self, name: &str) -> Option<String> {
        self.budget.check().ok()?;
        let lookup = self.look_up(name);
        let value = lookup.as_ref().and_then(|lookup| lookup.variable.value.clone());
        // The project's name selects the record, so it cannot be part of it.
        if name != "COMPOSE_PROJECT_NAME" {
            self.lookups.borrow_mut().entry(name.to_owned()).or_insert(lookup);
        }

        let value = value.or_else(|| self.project_name.clone().filter(|_| name == "COMPOSE_PROJECT_NAME"))?;
        self.budget.charge(value.len()).ok()?;
        Some(value)
    }

    fn look_up(&self, name: &str) -> Option<Lookup> {
        if let Some(value) = (self.shell)(name) {
            return Some(Lookup {
                variable: RecordedVariable { file: None, value: Some(value) },
                is_from_record: false,
            });
        }

        // A variable that is no longer in its file was removed on purpose. Another file does not replace a missing one.
        let value = self.files.get(name);
        let stored = self.stored.get(name).filter(|stored| {
            let is_file_loaded = stored.record.file.as_ref().is_some_and(|path| self.loaded_paths.contains(path));
            stored.is_file_missing || value.is_none() && !is_file_loaded
        });
        if let Some(stored) = stored {
            return Some(Lookup { variable: stored.record.clone(), is_from_record: true });
        }

        let variable = RecordedVariable { file: self.origins.get(name).cloned(), value: Some(value?.clone()) };
        Some(Lookup { variable, is_from_record: false })
    }

    /// The variables that were used and had a value.
    pub fn used(&self) -> SortedMap<String, RecordedVariable> {
        self.filter_lookups(|_| true)
    }

    /// The variables that were used with their values of the last deploy.
    pub fn used_from_record(&self) -> SortedMap<String, RecordedVariable> {
        self.filter_lookups(|lookup| lookup.is_from_record)
    }

    fn filter_lookups(&self, is_included: impl Fn(&Lookup) -> bool) -> SortedMap<String, RecordedVariable> {
        let lookups = self.lookups.borrow();
        let found = lookups.iter().filter_map(|(name, lookup)| Some((name, lookup.as_ref()?)));
        let included = found.filter(|(_, lookup)| is_included(lookup));
        included.map(|(name, lookup)| (name.clone(), lookup.variable.clone())).collect()
    }

    /// Whether the value at this position refers to a variable that is not set, with or without a default.
    pub fn has_unset_reference(&self, span: SourceSpan) -> bool {
        self.unset_references.contains(&(span.file, span.start))
    }

    /// Replaces the references in all values below this node.
    pub fn substitute(&mut self, node: &mut Node) -> Result<(), ImportError> {
        let span = node.span;
        match &mut node.value {
            Value::Null => Ok(()),
            Value::Text(text) => {
                let expanded = text.expanded();
                if expanded.contains('$') {
                    *text = Text { parts: self.expand(&expanded, span, 0)? };
                    // Users quote references such as "${PORT}" regardless of their type.
                    node.is_quoted = false;
                }
                Ok(())
            }
            Value::List(items) => items.iter_mut().try_for_each(|item| self.substitute(item)),
            Value::Map(entries) => entries.iter_mut().try_for_each(|entry| self.substitute(&mut entry.node)),
        }
    }

    /// Splits a string into literal text and the values of its references.
    fn expand(&mut self, text: &str, span: SourceSpan, depth: usize) -> Result<Vec<Part>, ImportError> {
        if depth > NESTING_MAX {
            return Err(ImportError::new(span, Kind::Size, "variable references are nested too deeply", None));
        }

        let mut parts = Vec::new();
        let mut literal = String::new();
        let mut rest = text;
        while let Some(dollar) = rest.find('$') {
            literal.push_str(&rest[..dollar]);
            let suffix = &rest[dollar + 1..];
            if let Some(after) = suffix.strip_prefix('$') {
                literal.push('$');
                rest = after;
                continue;
            }

            let (inner, after) = match suffix.strip_prefix('{') {
                Some(inner) => {
                    let end = find_closing_brace(inner).ok_or_else(|| invalid_reference(&rest[dollar..], span))?;
                    (&inner[..end], &inner[end + 1..])
                }
                None if name_length(suffix) == 0 => {
                    literal.push('$');
                    rest = suffix;
                    continue;
                }
                None => suffix.split_at(name_length(suffix)),
            };

            let (name, operator) = inner.split_at(name_length(inner));
            if name.is_empty() {
                return Err(invalid_reference(&rest[dollar..], span));
            }

            if !literal.is_empty() {
                self.charge_part(literal.len(), span)?;
                parts.push(Part::Literal(std::mem::take(&mut literal)));
            }

            let value = self
                .resolve_reference(name, operator, span, depth)?
                .ok_or_else(|| invalid_reference(&rest[dollar..], span))?;
            parts.extend(value);
            rest = after;
        }

        literal.push_str(rest);
        if !literal.is_empty() || parts.is_empty() {
            self.charge_part(literal.len(), span)?;
            parts.push(Part::Literal(literal));
        }
        Ok(parts)
    }

    /// Charges one part of a string. One string can have thousands.
    fn charge_part(&self, bytes: usize, span: SourceSpan) -> Result<(), ImportError> {
        self.budget.charge(ENTRY_BYTES + bytes).map_err(|exceeded| limit_error(exceeded, span))
    }

    /// The value of a reference with this operator, or `None` if the operator is unknown.
    fn resolve_reference(
        &mut self,
        name: &str,
        operator: &str,
        span: SourceSpan,
        depth: usize,
    ) -> Result<Option<Vec<Part>>, ImportError> {
        let current = self.get(name);
        self.charge_part(name.len(), span)?;
        if current.is_none() {
            self.unset_references.insert((span.file, span.start));
        }
        let variable = |value| vec![Part::Variable { name: name.to_owned(), value }];

        // With a colon, an empty value counts as unset.
        let (current, operator) = match operator.strip_prefix(':') {
            Some(operator) if !operator.is_empty() => (current.filter(|value| !value.is_empty()), operator),
            Some(_) => return Ok(None),
            None => (current, operator),
        };

        let mut operators = operator.chars();
        let parts = match (operators.next(), current) {
            (None | Some('-' | '?'), Some(value)) => variable(Some(value)),
            (None, None) => {
                if !is_secret(name) && self.missing.len() < ENTRIES_MAX {
                    self.missing.push((name.to_owned(), span));
                }
                variable(None)
            }
            (Some('-'), None) => {
                let default = self.expand(operators.as_str(), span, depth + 1)?;
                if !is_secret(name) {
                    return Ok(Some(default));
                }

                // A secret keeps its own name, whichever of the two variables it is.
                for part in &default {
                    if let Part::Variable { name, .. } = part {
                        self.secret_defaults.insert(name.clone());
                    }
                }
                variable(Some(Text { parts: default }.expanded()))
            }
            (Some('+'), Some(_)) => self.expand(operators.as_str(), span, depth + 1)?,
            (Some('+'), None) => Vec::new(),
            // A missing secret is not an error, because it can be set in the cluster later.
            (Some('?'), None) if is_secret(name) => {
                self.required.insert(name.to_owned());
                variable(None)
            }
            (Some('?'), None) => {
                let explanation = match operators.as_str() {
                    "" => String::new(),
                    explanation => format!(": {}", printable(explanation)),
                };
                let message = format!("the variable `{name}` is not set{explanation}");
                return Err(ImportError::new(span, Kind::Missing, message, Some("set it in `.env`, or in your shell")));
            }
            (Some(_), _) => return Ok(None),
        };

        Ok(Some(parts))
    }
}

fn invalid_reference(text: &str, span: SourceSpan) -> ImportError {
    let message = format!("`{}` is not a valid variable reference", printable(text));
    ImportError::new(span, Kind::Value, message, Some("write `${NAME}`, or `$$` for a literal `$`"))
}

/// Whether a character is white space within a line.
fn is_blank(c: char) -> bool {
    c != '\n' && c.is_whitespace()
}

/// The length of the variable name at the start of `text`.
fn name_length(text: &str) -> usize {
    text.char_indices()
        .take_while(|(position, c)| c.is_ascii_alphabetic() || *c == '_' || (*position > 0 && c.is_ascii_digit()))
        .count()
}

/// The position of the brace that closes the one opened before this text. As in Compose, a reference ends on its line,
/// the character after an opening brace is not examined, and unbalanced braces extend to the last closing one.
fn find_closing_brace(text: &str) -> Option<usize> {
    let mut depth = 0_usize;
    let mut last = None;
    let mut is_skipped = true;
    for (position, byte) in text.bytes().enumerate().take_while(|(_, byte)| *byte != b'\n') {
        if byte == b'}' {
            last = Some(position);
        }
        match byte {
            _ if is_skipped => is_skipped = false,
            b'{' => {
                depth += 1;
                is_skipped = true;
            }
            b'}' if depth == 0 => break,
            b'}' => depth -= 1,
            _ => {}
        }
    }

    last
}

/// The variables of an `.env` file by Compose's rules, in its order. References to earlier ones and to `shell` are
/// substituted. The error is a one-based line and the reason.
pub fn assignments(
    text: &str,
    shell: &dyn Fn(&str) -> Option<String>,
    budget: &Budget,
) -> Result<Vec<(String, String)>, (usize, String)> {
    let mut variables = Variables::new(shell, budget.clone());
    let mut pairs = Vec::new();
    let mut rest = text.trim_start();
    while !rest.is_empty() {
        let start = text.len() - rest.len();
        let line_error = |reason: &str| (line(text, start), reason.to_owned());
        if rest.starts_with('#') {
            rest = rest.split_once('\n').map_or("", |(_, after)| after).trim_start();
            continue;
        }

        if pairs.len() >= ENTRIES_MAX {
            return Err(line_error(&format!("a file can have at most {ENTRIES_MAX} variables")));
        }

        let (name, suffix) = rest.split_at(rest.find(['=', ':', '\n']).unwrap_or(rest.len()));
        let name = name.strip_prefix("export").filter(|name| name.starts_with(is_blank)).unwrap_or(name).trim();
        if name.is_empty() || !name.chars().all(|c| c.is_alphanumeric() || "_.-[]".contains(c)) {
            return Err(line_error("expected `NAME=value`"));
        }

        let Some(value) = suffix.strip_prefix(['=', ':']) else {
            // As in `environment`, the value comes from the shell.
            pairs.extend(shell(name).map(|value| (name.to_owned(), value)));
            rest = suffix.trim_start();
            continue;
        };

        let value = value.trim_start_matches(is_blank);
        let (template, after) = match value.chars().next() {
            Some(quote @ ('"' | '\'')) => {
                let (inner, after) =
                    split_quoted(&value[1..], quote).ok_or_else(|| line_error("the quote is never closed"))?;
                (if quote == '"' { unescape(&inner) } else { inner.replace('$', "$$") }, after)
            }
            _ => {
                let (value, after) = value.split_once('\n').unwrap_or((value, ""));
                (value.split(" #").next().unwrap_or_default().trim_end().to_owned(), after)
            }
        };

        // The message of a syntax error would quote the value, which may be a secret.
        let parts = variables.expand(&template, SourceSpan::default(), 0).map_err(|error| match error.kind {
            Kind::Value => line_error("a variable reference is invalid; write `$$` for a literal `$`"),
            _ => line_error(&error.message),
        })?;
        let value = Text { parts }.expanded();
        variables.files.insert(name.to_owned(), value.clone());
        pairs.push((name.to_owned(), value));
        rest = after.trim_start();
    }

    Ok(pairs)
}

/// The text up to the closing quote, with only escaped quotes replaced, and the text after it.
fn split_quoted(text: &str, quote: char) -> Option<(String, &str)> {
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
        let octal =
            octal.filter(|digits| !digits.starts_with('+')).and_then(|digits| u8::from_str_radix(digits, 8).ok());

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
    use crate::budget::new_budget;

    fn test_environment(name: &str) -> Option<String> {
        match name {
            "A" => Some("a".to_owned()),
            "EMPTY" => Some(String::new()),
            _ => None,
        }
    }

    fn substitute(text: &str) -> Result<String, ImportError> {
        let mut variables = Variables::new(&test_environment, new_budget());
        let mut node = Node::new(SourceSpan::default(), Value::Text(Text::literal(text)));
        variables.substitute(&mut node)?;
        Ok(node.text().unwrap().expanded())
    }

    #[test]
    fn references_are_substituted_as_in_compose() {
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
            assert_eq!(substitute(text).unwrap(), expected, "{text}");
        }

        assert_eq!(
            substitute("${NONE:?put it into .env}").unwrap_err().message,
            "the variable `NONE` is not set: put it into .env"
        );

        for invalid in ["${A", "${}", "${A:}", "${A!}", "${1}"] {
            assert!(
                substitute(invalid).unwrap_err().message.contains("is not a valid variable reference"),
                "{invalid}"
            );
        }
    }

    #[test]
    fn an_env_file_is_read_as_compose_reads_it() {
        let text = "# all\nA=1\nexport B = two words # why\nC=\"x\\n\\\"y\\\"\"\nD='$A #1'\nE=\nF=$A-${A}\nG=\"one\n two\"\nH=a$\n";
        let pairs = assignments(text, &|_| None, &new_budget()).unwrap();
        let values: Vec<&str> = pairs.iter().map(|(_, value)| value.as_str()).collect();
        assert_eq!(values, ["1", "two words", "x\n\"y\"", "$A #1", "", "1-1", "one\n two", "a$"]);
        let pairs =
            assignments("A=\"ab\\cd\"\r\nH=#fff\r\nI='it\\'s'\r\nJ=a$$b\r\n", &|_| None, &new_budget()).unwrap();
        let values: Vec<&str> = pairs.iter().map(|(_, value)| value.as_str()).collect();
        assert_eq!(values, ["ab\\cd", "#fff", "it's", "a$b"]);
        assert!(assignments(&"A=1\n".repeat(40_000), &|_| None, &new_budget()).unwrap_err().1.contains("at most 4096"));
        assert_eq!(assignments("A=1\nB=\"open\n", &|_| None, &new_budget()).unwrap_err().0, 2);
        assert_eq!(assignments("A=1\nB C=1\n", &|_| None, &new_budget()).unwrap_err().0, 2);
    }
}
