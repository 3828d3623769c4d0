//! Gives a build the logins that `[[registry]]` grants to its project, for private base images. The Docker client reads
//! them from a `config.json` that is on tmpfs and exists only during the build. The build's steps cannot read it.

use std::fs;
use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use orca_model::secret::SecretName;
use orca_wire::Stream;
use orca_wire::message::build::{Job, NodeMessage};
use serde_json::{Map, Value, json};
use zeroize::Zeroizing;

use super::error::BuildError;
use crate::docker::{Docker, UnsealError};
use crate::image::login::{Credentials, config_file, read_credentials, server_name};

const FILE_MODE: u32 = 0o600;

/// The `config.json` of one build.
#[derive(Debug)]
pub enum ClientConfig {
    /// The build has no logins.
    Absent,
    /// The file of Orca's user, which only a build with host access may use.
    Node(PathBuf),
    /// A file that is deleted when this value is dropped.
    Temporary(PathBuf),
}

impl ClientConfig {
    /// Selects or writes the file for this job. An unavailable login does not fail the build and is only reported in
    /// its output, because the base images may be public.
    pub async fn prepare(docker: &Docker, job: &Job, stream: &mut Stream) -> Result<ClientConfig, BuildError> {
        let node_file = job.may_reach_host.then(config_file::path);
        if job.logins.is_empty() {
            return Ok(node_file.map_or(ClientConfig::Absent, ClientConfig::Node));
        }

        let mut config = node_file.as_deref().and_then(read_object).unwrap_or_default();
        let unseal = |name: &SecretName| {
            job.login_passwords.get(name).map(|value| Zeroizing::new(value.0.clone())).ok_or(UnsealError::Absent)
        };
        for (host, login) in &job.logins {
            match Box::pin(read_credentials(login, host, &unseal)).await {
                Ok(credentials) => add_login(&mut config, host, &credentials),
                Err(problem) => {
                    let line = format!("Building without a login for {host}: {problem}");
                    stream.send(&NodeMessage::Log { line }).await?;
                }
            }
        }

        let name = format!("build.{}.{}", job.service.project, job.service.service);
        let path = docker.containers().create_secrets_directory().map_err(BuildError::Engine)?.join(name);
        let text = Zeroizing::new(Value::Object(config).to_string());
        orca_files::replace(&path, FILE_MODE, text.as_bytes()).map_err(BuildError::StoreLogins)?;
        Ok(ClientConfig::Temporary(path))
    }

    pub fn path(&self) -> Option<&Path> {
        match self {
            ClientConfig::Absent => None,
            ClientConfig::Node(path) | ClientConfig::Temporary(path) => Some(path),
        }
    }
}

impl Drop for ClientConfig {
    fn drop(&mut self) {
        if let ClientConfig::Temporary(path) = self {
            // The next build of the service replaces the file, and a reboot removes it.
            let _ = fs::remove_file(path);
        }
    }
}

fn read_object(path: &Path) -> Option<Map<String, Value>> {
    serde_json::from_slice(&fs::read(path).ok()?).ok()
}

fn add_login(config: &mut Map<String, Value>, host: &str, credentials: &Credentials) {
    let entry = match credentials {
        Credentials::Password { username, password } => {
            json!({ "auth": STANDARD.encode(format!("{username}:{}", password.as_str())) })
        }
        Credentials::IdentityToken(token) => json!({ "identitytoken": token.as_str() }),
    };
    // The client looks a registry up by its server name, which for Docker Hub is a URL.
    set_entry(config, "auths", server_name(host), entry);

    // An empty helper name makes the client use the entry above, even if the node's configuration has a default
    // credential helper.
    set_entry(config, "credHelpers", server_name(host), json!(""));
}

fn set_entry(config: &mut Map<String, Value>, table: &str, key: &str, value: Value) {
    match config.get_mut(table) {
        Some(Value::Object(entries)) => entries.insert(key.to_owned(), value),
        Some(_) | None => config.insert(table.to_owned(), json!({ key: value })),
    };
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn granted_logins_are_added_to_those_of_the_node() {
        let node = json!({ "auths": { "node.test": {} }, "credsStore": "pass", "credHelpers": null });
        let mut config: Map<String, Value> = serde_json::from_value(node).unwrap();
        let password = Credentials::Password { username: "a".to_owned(), password: "b".to_owned().into() };
        add_login(&mut config, "docker.io", &password);
        add_login(&mut config, "token.test", &Credentials::IdentityToken("c".to_owned().into()));

        // `YTpi` is `a:b` in Base64.
        let expected = json!({
            "auths": {
                "node.test": {},
                "https://index.docker.io/v1/": { "auth": "YTpi" },
                "token.test": { "identitytoken": "c" },
            },
            "credsStore": "pass",
            "credHelpers": { "https://index.docker.io/v1/": "", "token.test": "" },
        });
        assert_eq!(Value::Object(config), expected);
    }
}
