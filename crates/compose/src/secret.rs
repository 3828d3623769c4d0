//! Detects secret values and assigns their names in the cluster. Secret values are never written to service.toml.

use std::collections::BTreeMap;
use std::ops::Range;

pub use orca_config::env_file::is_secret_name as is_secret;

use crate::yaml::{Part, Text};

/// Whether service.toml can refer to an env file instead of copying its variables. `orca deploy` rejects env files with
/// secrets, and does not expand variable references in them.
pub fn can_keep_env_file(text: &str, variables: &[(String, String)]) -> bool {
    let pairs = variables.iter().map(|(name, value)| (name.as_str(), value.clone())).collect();
    let is_parsed_identically = orca_config::env_file::assignments(text) == Ok(pairs);
    is_parsed_identically
        && !text.contains('$')
        && !variables.iter().any(|(name, value)| may_be_secret(name, value) || value.contains('\n'))
}

fn may_be_secret(name: &str, value: &str) -> bool {
    let name = name.to_ascii_uppercase();
    ["PASS", "SECRET", "CREDENTIAL", "TOKEN", "KEY"].iter().any(|word| name.contains(word))
        || password_range(value).is_some()
}

/// Whether this value can be a secret. Flags and empty strings cannot, regardless of the variable's name.
fn is_plausible_secret_value(value: &str) -> bool {
    !matches!(value.to_ascii_lowercase().as_str(), "" | "yes" | "no" | "true" | "false" | "on" | "off" | "0" | "1")
}

/// The secrets of the project, by name. A value is absent if the files do not have it.
#[derive(Debug, Default)]
pub struct Secrets {
    values: BTreeMap<String, Option<String>>,
}

impl Secrets {
    pub fn into_values(self) -> BTreeMap<String, Option<String>> {
        self.values
    }

    /// Records a secret and returns the reference to it. If the name has another value already, it is prefixed with the
    /// service's name.
    pub fn reference(&mut self, name: &str, value: Option<&str>, service: &str) -> String {
        let mut name: String = name.chars().map(|c| if c.is_ascii_alphanumeric() { c } else { '_' }).collect();
        if name.starts_with(|c: char| c.is_ascii_digit()) {
            name.insert(0, '_');
        }

        let mut chosen = name.clone();
        let mut number = 1;
        while self.conflicts(&chosen, value) {
            chosen = match number {
                1 => format!("{}_{name}", upper_snake_case(service)),
                _ => format!("{}_{name}_{number}", upper_snake_case(service)),
            };
            number += 1;
        }

        let existing = self.values.entry(chosen.clone()).or_default();
        if existing.is_none() {
            *existing = value.map(str::to_owned);
        }

        format!("${{secrets.{chosen}}}")
    }

    /// Whether a secret of this name exists with a different value.
    fn conflicts(&self, name: &str, value: Option<&str>) -> bool {
        match (self.values.get(name), value) {
            (Some(Some(existing)), Some(value)) => existing != value,
            _ => false,
        }
    }

    fn find_by_value(&self, value: &str) -> Option<&str> {
        self.values.iter().find(|(_, existing)| existing.as_deref() == Some(value)).map(|(name, _)| name.as_str())
    }

    /// Converts the value of a service's variable to a secret reference, if its name indicates a secret.
    pub fn convert_secret_variable(&mut self, name: &str, text: &Text, service: &str) -> Option<String> {
        let is_unset = matches!(text.parts[..], [Part::Variable { value: None, .. }]);
        let expanded = text.expanded();
        if !is_secret(name) || !(is_unset || is_plausible_secret_value(&expanded)) {
            return None;
        }

        Some(match &text.parts[..] {
            // Services that share a variable share the secret.
            [Part::Variable { name, value }] => self.reference(name, value.as_deref(), service),
            // In `prefix-${TOKEN}`, only the variable is secret.
            parts if parts.iter().any(is_secret_part) => self.render(text, service, escape_value),
            _ => self.reference(name, Some(&expanded), service),
        })
    }

    /// Converts the value of a variable whose name does not indicate a secret. A password in an address, as in
    /// `postgres://app:password@db`, becomes a secret reference.
    pub fn convert_variable(&mut self, name: &str, text: &Text, service: &str) -> String {
        let expanded = text.expanded();
        let Some(range) = password_range(&expanded) else { return self.render(text, service, escape_value) };

        let mut offset = 0;
        let mut out = String::new();
        let mut has_reference = false;
        for part in &text.parts {
            let content = part.as_str();
            let end = offset + content.len();

            // This is the range of the password within this part.
            let inside = range.start.clamp(offset, end) - offset..range.end.clamp(offset, end) - offset;
            if inside.is_empty() {
                out.push_str(&self.render_part(part, service, escape_value));
            } else {
                out.push_str(&escape_value(&content[..inside.start]));
                if !has_reference {
                    let password = &expanded[range.clone()];
                    let reference = match part {
                        Part::Variable { name, value } if value.as_deref() == Some(password) => {
                            self.reference(name, Some(password), service)
                        }
                        _ => match self.find_by_value(password) {
                            Some(existing) => format!("${{secrets.{existing}}}"),
                            None => {
                                let stem = ["_URL", "_URI", "_DSN"].iter().find_map(|end| name.strip_suffix(end));
                                self.reference(&format!("{}_PASSWORD", stem.unwrap_or(name)), Some(password), service)
                            }
                        },
                    };
                    out.push_str(&reference);
                    has_reference = true;
                }

                out.push_str(&escape_value(&content[inside.end..]));
            }

            offset = end;
        }

        out
    }

    /// Converts a command argument or file content, in which only secret references are interpreted.
    pub fn convert_argument(&mut self, text: &Text, service: &str) -> String {
        self.render(text, service, |text| text.replace("${secrets.", "$${secrets."))
    }

    /// Replaces secret variables by references, and escapes all other text.
    fn render(&mut self, text: &Text, service: &str, escape: impl Fn(&str) -> String + Copy) -> String {
        text.parts.iter().map(|part| self.render_part(part, service, escape)).collect()
    }

    fn render_part(&mut self, part: &Part, service: &str, escape: impl Fn(&str) -> String) -> String {
        match part {
            Part::Literal(text) => escape(text),
            Part::Variable { name, value } if is_secret_part(part) => self.reference(name, value.as_deref(), service),
            Part::Variable { value, .. } => escape(value.as_deref().unwrap_or_default()),
        }
    }
}

pub fn is_secret_part(part: &Part) -> bool {
    match part {
        Part::Literal(_) => false,
        Part::Variable { name, value } => is_secret(name) && value.as_deref().is_none_or(is_plausible_secret_value),
    }
}

fn upper_snake_case(text: &str) -> String {
    text.chars().map(|c| if c.is_ascii_alphanumeric() { c.to_ascii_uppercase() } else { '_' }).collect()
}

fn escape_value(text: &str) -> String {
    text.replace("${", "$${")
}

/// The position of the password in an address such as `scheme://user:password@host`.
fn password_range(text: &str) -> Option<Range<usize>> {
    let start = text.find("://")? + 3;
    let length = text[start..].find(['/', '?', '#', ' ', '"', '\'']).unwrap_or(text.len() - start);
    let authority = &text[start..start + length];
    let (user, _) = authority.rsplit_once('@')?;
    let (name, password) = user.split_once(':')?;
    (!password.is_empty()).then(|| start + name.len() + 1..start + user.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_is_detected_by_its_name() {
        for name in [
            "POSTGRES_PASSWORD",
            "JWT_SECRET",
            "SECRET_KEY_BASE",
            "API_KEY",
            "GITHUB_TOKEN",
            "N8N_ENCRYPTION_KEY",
            "PGPASSWORD",
            "SMTP_PASS",
            "VAPID_PRIVATE_KEY",
            "db-password",
            "APP_SECRET",
            "MYSQL_PWD",
        ] {
            assert!(is_secret(name), "{name}");
        }

        for name in [
            "POSTGRES_PASSWORD_FILE",
            "JWT_SECRET_EXPIRES_IN",
            "VAPID_PUBLIC_KEY",
            "AWS_ACCESS_KEY_ID",
            "KEYCLOAK_URL",
            "PWD",
            "MONKEY",
            "TOKEN_URL",
            "COMPASS",
            "",
        ] {
            assert!(!is_secret(name), "{name}");
        }
    }

    #[test]
    fn a_password_in_an_address_becomes_the_secret_with_that_value() {
        let mut secrets = Secrets::default();
        assert_eq!(secrets.reference("DB_PASSWORD", Some("pw"), "db"), "${secrets.DB_PASSWORD}");
        let mut value = |name: &str, text: &str| secrets.convert_variable(name, &Text::literal(text), "api");
        assert_eq!(
            value("DATABASE_URL", "postgres://app:pw@db/${x}"),
            "postgres://app:${secrets.DB_PASSWORD}@db/$${x}"
        );
        assert_eq!(value("REDIS_URL", "redis://:other@redis:6379"), "redis://:${secrets.REDIS_PASSWORD}@redis:6379");
        assert_eq!(value("SITE", "https://example.com/a:b@c"), "https://example.com/a:b@c");
        assert_eq!(secrets.values.keys().collect::<Vec<_>>(), ["DB_PASSWORD", "REDIS_PASSWORD"]);
        assert_eq!(secrets.reference("DB_PASSWORD", Some("third"), "my-db"), "${secrets.MY_DB_DB_PASSWORD}");
    }
}
