//! Detects secret values and replaces them with references. Secret values are never written to service.toml.

pub mod file;
mod names;
pub mod store;

pub use orca_config::env_file::is_secret_name as is_secret;
use orca_config::env_file::passwords::password_range;

use self::names::{Origin, SecretUse};
pub use self::store::Secrets;
use crate::yaml::{Part, Text};

/// The position of a text in a service.
#[derive(Debug, Clone, Copy)]
pub struct Location<'a> {
    pub service: &'a str,
    /// The name of the service's variable, if the text is its value.
    pub variable: Option<&'a str>,
    /// The `env_file` that contains the variable.
    pub env_file: Option<&'a str>,
}

impl<'a> Location<'a> {
    /// A position outside the service's variables.
    fn in_service(service: &'a str) -> Location<'a> {
        Location { service, variable: None, env_file: None }
    }

    fn secret_use(self, origin: Origin<'a>, name: &'a str) -> SecretUse<'a> {
        SecretUse { service: self.service, variable: self.variable, origin, name, is_in_address: false }
    }

    /// The origin of a value that is written at this position.
    fn literal_origin(self) -> Origin<'a> {
        match self.env_file {
            Some(".env") => Origin::Variable,
            Some(path) => Origin::EnvFile(path),
            None => Origin::Service,
        }
    }
}

impl Secrets {
    /// Returns the reference to an entry of the top-level `secrets`.
    pub fn reference(&mut self, name: &str, value: Option<&str>, service: &str) -> String {
        let path = self.declared_files.get(name).cloned();
        let origin = path.as_deref().map_or(Origin::Variable, Origin::DeclaredFile);
        self.add(&Location::in_service(service).secret_use(origin, name), value)
    }

    /// Returns the reference to a value that is written in the service.
    pub fn reference_literal(&mut self, name: &str, value: &str, service: &str) -> String {
        self.add(&Location::in_service(service).secret_use(Origin::Service, name), Some(value))
    }

    /// Converts the value of a service's variable to a secret reference, if its name indicates a secret.
    pub fn convert_secret_variable(&mut self, text: &Text, location: Location<'_>) -> Option<String> {
        let name = location.variable?;
        let is_unset = matches!(text.parts[..], [Part::Variable { value: None, .. }]);
        let expanded = text.expanded();
        if !is_secret(name) || !(is_unset || is_plausible_secret_value(&expanded)) {
            return None;
        }

        // In `prefix-${TOKEN}`, only the variable is secret.
        if text.parts.iter().any(is_secret_part) {
            return Some(self.render(text, location, escape_value));
        }

        text.parts.iter().for_each(|part| self.mark_secret_variable(part));
        Some(match &text.parts[..] {
            // Services that share a variable share the secret.
            [Part::Variable { name, value }] => {
                self.add(&location.secret_use(Origin::Variable, name), value.as_deref())
            }
            _ => self.add(&location.secret_use(location.literal_origin(), name), Some(&expanded)),
        })
    }

    /// Converts the value of a variable whose name does not indicate a secret. A password in an address, as in
    /// `postgres://app:password@db`, becomes a secret reference.
    pub fn convert_variable(&mut self, text: &Text, location: Location<'_>) -> String {
        let expanded = text.expanded();
        let Some(range) = password_range(&expanded) else { return self.render(text, location, escape_value) };

        let mut offset = 0;
        let mut out = String::new();
        let mut has_reference = false;
        for part in &text.parts {
            let content = part.as_str();
            let end = offset + content.len();

            // This is the range of the password within this part.
            let inside = range.start.clamp(offset, end) - offset..range.end.clamp(offset, end) - offset;
            if inside.is_empty() {
                out.push_str(&self.render_part(part, location, escape_value));
            } else {
                if password_range(content).is_none() {
                    self.mark_secret_variable(part);
                }

                out.push_str(&escape_value(&content[..inside.start]));
                if !has_reference {
                    out.push_str(&self.reference_address_password(&expanded[range.clone()], part, location));
                    has_reference = true;
                }

                out.push_str(&escape_value(&content[inside.end..]));
            }

            offset = end;
        }

        out
    }

    /// Returns the reference to the password of an address. The password starts in `part`.
    fn reference_address_password(&mut self, password: &str, part: &Part, location: Location<'_>) -> String {
        let variable = location.variable.unwrap_or_default();
        let origin = match part {
            Part::Variable { name, .. } if part.as_str() == password => {
                return self.add(&location.secret_use(Origin::Variable, name), Some(password));
            }
            Part::Variable { name, .. } if password_range(part.as_str()).is_some() => Origin::AddressVariable(name),
            Part::Variable { .. } | Part::Literal(_) => match location.literal_origin() {
                Origin::Variable => Origin::AddressVariable(variable),
                origin => origin,
            },
        };

        let stem = ["_URL", "_URI", "_DSN"].iter().find_map(|end| variable.strip_suffix(end));
        let name = format!("{}_PASSWORD", stem.unwrap_or(variable));
        self.add(&SecretUse { is_in_address: true, ..location.secret_use(origin, &name) }, Some(password))
    }

    /// Converts a command argument or file content, in which only secret references are interpreted.
    pub fn convert_argument(&mut self, text: &Text, service: &str) -> String {
        self.render(text, Location::in_service(service), |text| text.replace("${secrets.", "$${secrets."))
    }

    /// Replaces secret variables by references, and escapes all other text.
    fn render(&mut self, text: &Text, location: Location<'_>, escape: impl Fn(&str) -> String + Copy) -> String {
        text.parts.iter().map(|part| self.render_part(part, location, escape)).collect()
    }

    fn render_part(&mut self, part: &Part, location: Location<'_>, escape: impl Fn(&str) -> String) -> String {
        match part {
            Part::Variable { name, value } if is_secret_part(part) => {
                self.add(&location.secret_use(Origin::Variable, name), value.as_deref())
            }
            Part::Variable { .. } | Part::Literal(_) => escape(part.as_str()),
        }
    }

    fn mark_secret_variable(&mut self, part: &Part) {
        if let Part::Variable { name, .. } = part {
            self.secret_variables.insert(name.clone());
        }
    }
}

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
pub fn is_plausible_secret_value(value: &str) -> bool {
    !matches!(value.to_ascii_lowercase().as_str(), "" | "yes" | "no" | "true" | "false" | "on" | "off" | "0" | "1")
}

pub fn is_secret_part(part: &Part) -> bool {
    match part {
        Part::Literal(_) => false,
        Part::Variable { name, value } => is_secret(name) && value.as_deref().is_none_or(is_plausible_secret_value),
    }
}

fn escape_value(text: &str) -> String {
    text.replace("${", "$${")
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
}
