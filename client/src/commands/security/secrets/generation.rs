//! Decides which secrets `secrets generate` creates, and their values.
//!
//! An existing value is never replaced: a database reads its password only when it is created, and data that was
//! encrypted with a key cannot be read with another.

use orca_config::generate::secrets::{jwt, random_text};
use orca_model::collections::SortedSet;
use orca_model::secret::SecretName;
use orca_model::time::Timestamp;
use orca_wire::message::client::{SecretInfo, SetSecret};

use crate::exit::{Exit, Failure};

/// Ten years. The tokens are API keys that are built into applications, and some servers require an expiry.
const TOKEN_LIFETIME_SECS: u64 = 10 * 365 * 24 * 60 * 60;

/// A validated request.
#[derive(Debug)]
pub struct SecretGeneration {
    names: Vec<SecretName>,
    /// Tokens with their roles. If there are any, `names` contains only their signing key.
    tokens: Vec<(SecretName, String)>,
    length: usize,
}

impl SecretGeneration {
    pub fn new(
        names: Vec<SecretName>,
        tokens: Vec<(SecretName, String)>,
        length: usize,
    ) -> Result<SecretGeneration, Failure> {
        if !tokens.is_empty() && names.len() != 1 {
            return Err(Failure::invalid_input("--jwt needs exactly one NAME, which is the signing key")
                .with_fix("generate the other secrets with another command"));
        }

        let generation = SecretGeneration { names, tokens, length };
        let mut seen = SortedSet::new();
        let repeated = generation.all().find(|name| !seen.insert(*name)).cloned();
        match repeated {
            Some(name) => Err(Failure::invalid_input(format!("{name} is specified more than once"))),
            None => Ok(generation),
        }
    }

    pub fn all(&self) -> impl Iterator<Item = &SecretName> {
        self.names.iter().chain(self.tokens.iter().map(|(name, _)| name))
    }

    /// The new secrets, and the existing ones that are kept.
    pub fn values(&self, stored: &[SecretInfo], now: Timestamp) -> Result<(Vec<SetSecret>, Vec<SecretName>), Failure> {
        let kept: Vec<SecretName> = self.all().filter_map(|name| find_existing(name, stored)).cloned().collect();
        if !self.tokens.is_empty() && !kept.is_empty() && kept.len() < self.all().count() {
            let kept: Vec<String> = kept.iter().map(ToString::to_string).collect();
            let message = "a signing key and its tokens can only be generated together; nothing was set";
            return Err(Failure::new(Exit::Conflict, message)
                .with_cause(format!("already set: {}", kept.join(", ")))
                .with_fix(
                    "set the others with `orca secrets set`, or remove these with `orca secrets rm` and try again",
                ));
        }

        let expiry = now.0 / 1000 + TOKEN_LIFETIME_SECS;
        let mut secrets = Vec::new();
        for name in self.names.iter().filter(|name| find_existing(name, stored).is_none()) {
            let value = random_text(self.length)
                .map_err(|_| Failure::general("the operating system returned no random bytes"))?;
            for (token, role) in &self.tokens {
                let claims = serde_json::json!({ "role": role, "exp": expiry });
                secrets.push(SetSecret { name: token.clone(), value: jwt(&value, &claims.to_string()) });
            }
            secrets.push(SetSecret { name: name.clone(), value });
        }
        Ok((secrets, kept))
    }
}

/// The secret of this name, or the global one that the project's services use and that a new one would hide.
fn find_existing<'a>(name: &SecretName, stored: &'a [SecretInfo]) -> Option<&'a SecretName> {
    stored.iter().find(|secret| secret.name == *name || would_hide(name, secret)).map(|secret| &secret.name)
}

fn would_hide(name: &SecretName, secret: &SecretInfo) -> bool {
    let is_used = secret.used_by.iter().any(|service| Some(&service.project) == name.project());
    secret.name.is_global() && secret.name.name() == name.name() && is_used
}

#[cfg(test)]
mod tests {
    use orca_model::id::{Label, ServiceName};

    use super::*;

    fn name(text: &str) -> SecretName {
        text.parse().unwrap()
    }

    fn stored_secret(text: &str, used_by: Option<&str>) -> SecretInfo {
        let service = used_by
            .map(|project| ServiceName { project: Label::new(project).unwrap(), service: Label::new("db").unwrap() });
        let used_by = service.into_iter().collect();
        SecretInfo {
            name: name(text),
            version: 1,
            at: Timestamp(0),
            by: String::new(),
            used_by,
            settings: Vec::new(),
            previous_until: None,
        }
    }

    fn with_token(names: &[&str]) -> Result<SecretGeneration, Failure> {
        let names = names.iter().copied().map(name).collect();
        SecretGeneration::new(names, vec![(name("shop/ANON"), "anon".to_owned())], 64)
    }

    #[test]
    fn a_value_that_the_project_uses_is_never_replaced_or_hidden() {
        let names = ["shop/A", "shop/B", "shop/C", "shop/D"].map(name).to_vec();
        let stored = [
            stored_secret("shop/A", None),
            stored_secret("B", Some("shop")),
            stored_secret("C", Some("blog")),
            stored_secret("blog/D", None),
        ];
        let generation = SecretGeneration::new(names, Vec::new(), 20).unwrap();
        let (secrets, kept) = generation.values(&stored, Timestamp(0)).unwrap();
        assert_eq!(kept, ["shop/A", "B"].map(name));
        let created: Vec<_> = secrets.iter().map(|secret| (secret.name.clone(), secret.value.len())).collect();
        assert_eq!(created, [(name("shop/C"), 20), (name("shop/D"), 20)]);
        assert_ne!(secrets[0].value, secrets[1].value);
    }

    #[test]
    fn a_token_is_signed_with_the_key_that_is_stored_with_it() {
        let (secrets, _) = with_token(&["shop/KEY"]).unwrap().values(&[], Timestamp(5000)).unwrap();
        let [token, key] = secrets.as_slice() else { panic!("{secrets:?}") };
        let claims = serde_json::json!({ "role": "anon", "exp": 5 + TOKEN_LIFETIME_SECS });
        assert_eq!((&token.name, &token.value), (&name("shop/ANON"), &jwt(&key.value, &claims.to_string())));
    }

    #[test]
    fn a_key_and_its_tokens_are_generated_together_or_not_at_all() {
        let generation = with_token(&["shop/KEY"]).unwrap();
        let both = [stored_secret("shop/KEY", None), stored_secret("shop/ANON", None)];
        assert!(generation.values(&both, Timestamp(0)).unwrap().0.is_empty());
        for partial in both.chunks(1) {
            assert_eq!(generation.values(partial, Timestamp(0)).unwrap_err().exit, Exit::Conflict);
        }
    }

    #[test]
    fn an_ambiguous_request_is_refused() {
        assert!(with_token(&["shop/A", "shop/B"]).unwrap_err().message.contains("exactly one NAME"));
        assert!(with_token(&["shop/ANON"]).unwrap_err().message.contains("more than once"));
    }
}
