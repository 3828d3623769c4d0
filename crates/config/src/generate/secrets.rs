//! The secrets of the templates: their values, and the commands that create them.
//!
//! A template contains only references. `orca secrets generate` creates the values and stores them in the cluster, so
//! they are never in a file that could be committed or sent to a build.

use aws_lc_rs::error::Unspecified;
use aws_lc_rs::{hmac, rand};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use orca_model::collections::SortedSet;
use orca_model::spec::Project;

/// The secrets for which any random text is valid.
const RANDOM_TEXT_SECRETS: &[&str] = &[
    "MARIADB_PASSWORD",
    "MARIADB_ROOT_PASSWORD",
    "MYSQL_PASSWORD",
    "MYSQL_ROOT_PASSWORD",
    "N8N_ENCRYPTION_KEY",
    "POSTGRES_PASSWORD",
    "RABBITMQ_PASSWORD",
    "REDIS_PASSWORD",
    "SUPABASE_DB_PASSWORD",
    "SUPABASE_META_KEY",
    "SUPABASE_REALTIME_SECRET",
    "WORDPRESS_DB_PASSWORD",
    "WORDPRESS_DB_ROOT_PASSWORD",
];

/// The secrets that need options of `orca secrets generate`, each group with its arguments.
const SECRETS_WITH_OPTIONS: &[(&[&str], &str)] = &[
    (
        &["SUPABASE_JWT_SECRET", "SUPABASE_ANON_KEY", "SUPABASE_SERVICE_KEY"],
        "SUPABASE_JWT_SECRET --jwt SUPABASE_ANON_KEY=anon --jwt SUPABASE_SERVICE_KEY=service_role",
    ),
    (&["SUPABASE_REALTIME_DB_KEY"], "SUPABASE_REALTIME_DB_KEY --length 16"),
];

/// The commands that create the secrets of a project. A secret that no template uses may be the credential of another
/// system, so it is not generated. All are scoped to the project, because another one can use the same template.
pub fn commands(project: &Project) -> Vec<String> {
    let used: SortedSet<&str> = project.services.values().flat_map(|service| service.secrets()).collect();
    let (passwords, mut others): (Vec<&str>, Vec<&str>) =
        used.into_iter().partition(|name| RANDOM_TEXT_SECRETS.contains(name));
    let mut commands = Vec::new();
    if !passwords.is_empty() {
        commands.push(format!("generate {}", passwords.join(" ")));
    }

    for (names, arguments) in SECRETS_WITH_OPTIONS {
        if names.iter().all(|name| others.contains(name)) {
            others.retain(|name| !names.contains(name));
            commands.push(format!("generate {arguments}"));
        }
    }

    commands.extend(others.iter().map(|name| format!("set {name}")));
    commands.iter().map(|command| format!("orca secrets {command} --project {}", project.name)).collect()
}

/// Random letters and digits, which need no quoting in a URL, a shell, SQL or a configuration file.
pub fn random_text(length: usize) -> Result<String, Unspecified> {
    let mut text = String::with_capacity(length);
    while text.len() < length {
        let mut bytes = [0; 256];
        rand::fill(&mut bytes)?;
        // Discarding the other bytes keeps the distribution uniform.
        let characters = bytes.into_iter().filter(u8::is_ascii_alphanumeric).map(char::from);
        text.extend(characters.take(length - text.len()));
    }
    Ok(text)
}

/// A JSON Web Token (RFC 7519), signed with HS256. `claims` is a JSON object.
pub fn jwt(key: &str, claims: &str) -> String {
    let [header, claims] = [r#"{"alg":"HS256","typ":"JWT"}"#, claims].map(|part| URL_SAFE_NO_PAD.encode(part));
    let signed = format!("{header}.{claims}");
    let signature = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key.as_bytes()), signed.as_bytes());
    format!("{signed}.{}", URL_SAFE_NO_PAD.encode(signature))
}

#[cfg(test)]
mod tests {
    use orca_model::id::Label;

    use super::*;
    use crate::generate::templates;
    use crate::toml::{SourceFile, project};

    fn commands_for(text: &str) -> Vec<String> {
        let file = SourceFile { name: "service.toml".to_owned(), text: text.to_owned() };
        commands(&project(&file, &Label::new("shop").unwrap()).unwrap())
    }

    #[test]
    fn a_secret_that_no_template_uses_is_not_generated() {
        let text = templates::POSTGRES.replace("POSTGRES_DB = \"app\"", "TOKEN = \"${secrets.API_TOKEN}\"");
        assert_eq!(
            commands_for(&text),
            ["orca secrets generate POSTGRES_PASSWORD --project shop", "orca secrets set API_TOKEN --project shop"]
        );
    }

    #[test]
    fn the_api_keys_of_supabase_are_generated_with_their_signing_key() {
        assert_eq!(
            commands_for(templates::SUPABASE),
            [
                "orca secrets generate SUPABASE_DB_PASSWORD SUPABASE_META_KEY SUPABASE_REALTIME_SECRET --project shop",
                "orca secrets generate SUPABASE_JWT_SECRET --jwt SUPABASE_ANON_KEY=anon \
                 --jwt SUPABASE_SERVICE_KEY=service_role --project shop",
                "orca secrets generate SUPABASE_REALTIME_DB_KEY --length 16 --project shop",
            ]
        );
    }

    #[test]
    fn random_text_has_the_requested_length_and_needs_no_quoting() {
        for length in [16, 64, 1024] {
            let text = random_text(length).unwrap();
            assert!(text.len() == length && text.bytes().all(|byte| byte.is_ascii_alphanumeric()), "{text}");
            assert_ne!(text, random_text(length).unwrap());
        }
    }

    #[test]
    fn a_jwt_matches_one_computed_with_python() {
        // Computed with Python's `hmac` and `base64`.
        let expected = "eyJhbGciOiJIUzI1NiIsInR5cCI6IkpXVCJ9.eyJyb2xlIjoiYW5vbiIsImV4cCI6MjAwMDAwMDAwMH0.\
                        -oVpujHFyO4AINZR8rON88iyNiZgRRjssXl9qV0K6oc";
        assert_eq!(jwt("key", r#"{"role":"anon","exp":2000000000}"#), expected);
    }
}
