//! Substitutes `${NAME}` in a service file from the adjacent `.env`, as Compose does. Substitution happens first, so
//! the rest of the reader is unaware of it.
//!
//! A base has the variables of its own `.env`. Those of the files that extend it take precedence.

use std::borrow::Cow;
use std::ops::Range;

use ::toml::de::DeValue;
use orca_model::collections::SortedMap;
use orca_model::expansion::Budget;
use orca_model::template::is_secret_name as is_valid_name;

use super::extends::Layer;
use super::{FileReadError, FileReader, SourceFile};
use crate::{env_file, text};

/// The variables file, next to the service file.
pub const FILE: &str = ".env";

/// Where `${NAME:-default}` is replaced with its default if the variable is undefined.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Defaults {
    Always,
    /// In a script or a Dockerfile. Without variables, the reference is meant for its interpreter.
    WithVariables,
    /// In a command, whose shell has variables that the file does not define.
    Never,
}

/// The result of substituting the variables of a service file and its bases.
#[derive(Default)]
pub(super) struct Substitution {
    /// The references to variables that look like secrets.
    pub secret_uses: Vec<SecretVariableUse>,
    /// Why a `.env` file cannot be used.
    pub error: Option<String>,
}

impl Defaults {
    fn of_key(key: &str) -> Defaults {
        match key {
            "command" | "entrypoint" | "exec" => Defaults::Never,
            "before" | "check" | "cmd" | "dockerfile_inline" | "pre_hook" => Defaults::WithVariables,
            _ => Defaults::Always,
        }
    }

    fn apply(self, has_variables: bool) -> bool {
        match self {
            Defaults::Always => true,
            Defaults::WithVariables => has_variables,
            Defaults::Never => false,
        }
    }
}

/// The variables that these files reference, with their values, for display in a plan.
pub fn used(files: &[&SourceFile], variables: &str) -> SortedMap<String, String> {
    let assignments = env_file::assignments(variables).unwrap_or_default().into_iter();
    assignments
        .filter(|(name, value)| files.iter().any(|file| is_referenced(file, name)) && !env_file::is_secret(name, value))
        .map(|(name, value)| (name.to_owned(), value))
        .collect()
}

/// Whether the file contains `${NAME}` or `${NAME:-default}`.
fn is_referenced(file: &SourceFile, name: &str) -> bool {
    ["}", ":-"].iter().any(|end| file.text.contains(&format!("${{{name}{end}")))
}

/// A reference to a variable that looks like a secret, and so must not be substituted.
pub(super) struct SecretVariableUse {
    pub name: String,
    pub span: Range<usize>,
}

/// Replaces `${NAME}` in the strings of each layer's tree.
pub(super) fn substitute_layers(
    layers: &[Layer<'_>],
    trees: &mut [DeValue<'_>],
    read_file: FileReader<'_>,
    budget: &Budget,
) -> Substitution {
    // A file without variables ignores the `.env` file, which may exist for another purpose. `${secrets.NAME}` is a
    // reference to a secret, not a variable.
    let last_user = layers.iter().rposition(|layer| layer.file.text.replace("${secrets.", "").contains("${"));
    let Some(last_user) = last_user else { return Substitution::default() };
    let failure = |message| Substitution { secret_uses: Vec::new(), error: Some(message) };

    let mut files = Vec::new();
    for layer in &layers[..=last_user] {
        let path = layer.directory.join(FILE).display().to_string();
        match read_file(layer.file, FILE).and_then(|bytes| Ok(text::decode(&bytes)?)) {
            Ok(text) if budget.charge(text.len()).is_err() => return Substitution::default(),
            Ok(text) => files.push((path, text)),
            Err(FileReadError::Absent | FileReadError::NoDirectory) => files.push((path, String::new())),
            Err(error @ (FileReadError::NotUtf8 | FileReadError::Encoding(_) | FileReadError::Failed(_))) => {
                return failure(format!("`{path}` cannot be read: {error}"));
            }
        }
    }

    let mut values: SortedMap<&str, String> = SortedMap::new();
    let mut secret_uses = Vec::new();
    for ((path, text), tree) in files.iter().zip(trees) {
        match env_file::assignments(text) {
            Ok(assignments) => values = assignments.into_iter().chain(values).collect(),
            Err(line) => return failure(format!("line {line} of `{path}` is not NAME=value")),
        }
        secret_uses.extend(substitute(tree, 0..0, &values, Defaults::Always, budget));
    }
    Substitution { secret_uses, error: None }
}

/// Substitutes variables in all strings below a value. References missing from `.env` are left unchanged: in a command
/// the shell expands them, and elsewhere the key's reader rejects them.
fn substitute(
    value: &mut DeValue<'_>,
    span: Range<usize>,
    variables: &SortedMap<&str, String>,
    defaults: Defaults,
    budget: &Budget,
) -> Vec<SecretVariableUse> {
    match value {
        DeValue::String(text) => match substitute_text(text, variables, defaults, budget) {
            Ok(None) => Vec::new(),
            Ok(Some(substituted)) => {
                *text = Cow::Owned(substituted);
                Vec::new()
            }
            Err(name) => vec![SecretVariableUse { name: name.to_owned(), span }],
        },
        DeValue::Array(array) => array
            .iter_mut()
            .flat_map(|element| {
                let span = element.span();
                substitute(element.get_mut(), span, variables, defaults, budget)
            })
            .collect(),
        DeValue::Table(table) => table
            .iter_mut()
            // File contents may use `${…}` for their own purposes.
            .filter(|(key, _)| key.get_ref() != "content")
            .flat_map(|(key, value)| {
                let span = value.span();
                let defaults = Defaults::of_key(key.get_ref());
                substitute(value.get_mut(), span, variables, defaults, budget)
            })
            .collect(),
        DeValue::Integer(_) | DeValue::Float(_) | DeValue::Boolean(_) | DeValue::Datetime(_) => Vec::new(),
    }
}

/// The text with variables substituted, or `None` if it has none or exceeds the budget. The error is the name of a
/// variable that looks like a secret.
fn substitute_text<'a>(
    text: &str,
    variables: &SortedMap<&'a str, String>,
    defaults: Defaults,
    budget: &Budget,
) -> Result<Option<String>, &'a str> {
    let mut substituted = String::new();
    let mut rest = text;
    let mut has_substituted = false;

    // The braces are searched in one pass. A search for each of many unclosed references would take quadratic time.
    let mut braces = text.match_indices('}').map(|(offset, _)| offset).peekable();
    while let Some(offset) = rest.find("${") {
        let (before, reference) = rest.split_at(offset);
        let inner = &reference[2..];
        let start = text.len() - inner.len();
        while braces.next_if(|brace| *brace < start).is_some() {}
        let Some(end) = braces.peek().map(|brace| brace - start) else { break };

        let name_length = inner.bytes().take_while(|byte| byte.is_ascii_alphanumeric() || *byte == b'_').count();
        let (name, operator) = inner[..end].split_at(name_length);
        let default = operator.strip_prefix(":-");
        let is_variable = (operator.is_empty() || default.is_some()) && !before.ends_with('$') && is_valid_name(name);
        let entry = variables.get_key_value(name).filter(|(_, value)| default.is_none() || !value.is_empty());
        if is_variable && budget.charge(entry.map_or(0, |(_, value)| value.len())).is_err() {
            return Ok(None);
        }

        let value = match entry {
            Some((name, value)) if is_variable && env_file::is_secret(name, value) => return Err(name),
            Some((_, value)) => Some(value.as_str()),
            None => default.filter(|_| defaults.apply(!variables.is_empty())),
        };

        substituted.push_str(before);
        match value.filter(|_| is_variable) {
            Some(value) => {
                has_substituted = true;
                substituted.push_str(value);
                rest = &inner[end + 1..];
            }
            None => {
                substituted.push_str("${");
                rest = inner;
            }
        }
    }

    substituted.push_str(rest);
    Ok(has_substituted.then_some(substituted))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variables_are_substituted_as_in_compose() {
        let variables =
            [("PORT", "80"), ("EMPTY", ""), ("DB_PASSWORD", "x")].map(|(name, value)| (name, value.to_owned()));
        let variables = SortedMap::from(variables);
        let budget = Budget::new(1000);

        for (text, expected) in [
            ("a:${PORT}", Ok(Some("a:80"))),
            ("${PORT}${PORT:-1}", Ok(Some("8080"))),
            ("${OTHER:-7}/${EMPTY:-8}", Ok(Some("7/8"))),
            ("} ${PORT-1} ${a ${PORT}}", Ok(Some("} ${PORT-1} ${a 80}"))),
            ("${EMPTY}", Ok(Some(""))),
            ("${HOME} ${secrets.A} $PORT $${PORT} ${PORT", Ok(None)),
            ("${DB_PASSWORD}", Err("DB_PASSWORD")),
        ] {
            assert_eq!(
                substitute_text(text, &variables, Defaults::Always, &budget),
                expected.map(|text| text.map(str::to_owned)),
                "{text}"
            );
        }

        let without_file = |defaults| substitute_text("${PORT:-80}", &SortedMap::new(), defaults, &budget);
        assert_eq!(without_file(Defaults::Always), Ok(Some("80".to_owned())));
        assert_eq!(without_file(Defaults::WithVariables), Ok(None));
        assert_eq!(
            substitute_text("app ${OTHER:-7} ${PORT}", &variables, Defaults::Never, &budget),
            Ok(Some("app ${OTHER:-7} 80".to_owned()))
        );
    }
}
