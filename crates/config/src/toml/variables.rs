//! Substitutes `${NAME}` in a service file from the adjacent `.env`, as Compose does. Substitution happens first, so
//! the rest of the reader is unaware of it.

use std::borrow::Cow;
use std::ops::Range;

use ::toml::de::DeValue;
use orca_model::collections::SortedMap;
use orca_model::expansion::Budget;
use orca_model::template::is_secret_name as is_valid_name;

use super::SourceFile;
use crate::env_file;

/// The variables file, next to the service file.
pub const FILE: &str = ".env";

/// The variables that a service file references, with their values, for display in a plan.
pub fn used(file: &SourceFile, variables: &str) -> SortedMap<String, String> {
    let assignments = env_file::assignments(variables).unwrap_or_default().into_iter();
    assignments
        .filter(|(name, value)| is_referenced(file, name) && !env_file::is_secret(name, value))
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

/// Substitutes variables in all strings below a value. References missing from `.env` are left unchanged: in a command
/// the shell expands them, and elsewhere the key's reader rejects them.
pub(super) fn substitute(
    value: &mut DeValue<'_>,
    span: Range<usize>,
    variables: &SortedMap<&str, String>,
    is_command: bool,
    budget: &Budget,
) -> Vec<SecretVariableUse> {
    match value {
        DeValue::String(text) => match substitute_text(text, variables, is_command, budget) {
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
                substitute(element.get_mut(), span, variables, is_command, budget)
            })
            .collect(),
        DeValue::Table(table) => table
            .iter_mut()
            // File contents may use `${…}` for their own purposes.
            .filter(|(key, _)| key.get_ref() != "content")
            .flat_map(|(key, value)| {
                let span = value.span();
                let is_command = ["command", "entrypoint", "exec"].contains(&&**key.get_ref());
                substitute(value.get_mut(), span, variables, is_command, budget)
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
    is_command: bool,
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
            // In a command, `${NAME:-…}` is left to the shell, which has variables that the file does not define.
            None => default.filter(|_| !variables.is_empty() && !is_command),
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
                substitute_text(text, &variables, false, &budget),
                expected.map(|text| text.map(str::to_owned)),
                "{text}"
            );
        }

        assert_eq!(substitute_text("${PORT:-80}", &SortedMap::new(), false, &budget), Ok(None));
        assert_eq!(
            substitute_text("app ${OTHER:-7} ${PORT}", &variables, true, &budget),
            Ok(Some("app ${OTHER:-7} 80".to_owned()))
        );
    }
}
