//! Reads the logins that `docker login` stores in `config.json`. As in Docker's client, the helper for a host takes
//! precedence over the default helper, and that over the credentials in the file.

use std::path::{Path, PathBuf};
use std::{env, io};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use orca_model::collections::SortedMap;
use orca_model::image::registry::canonical_host;
use orca_model::report::login::LoginProblem;
use serde::Deserialize;
use zeroize::Zeroizing;

use super::{Credentials, server_name};

/// The parts of `config.json` that concern logins.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct ConfigFile {
    #[serde(skip)]
    path: String,
    auths: Option<SortedMap<String, AuthEntry>>,
    creds_store: Option<String>,
    cred_helpers: Option<SortedMap<String, String>>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct AuthEntry {
    /// `username:password` in base64.
    auth: String,
    identitytoken: String,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum StoredLogin {
    Credentials(Credentials),
    /// The name of the helper that has the credentials.
    Helper(String),
}

impl ConfigFile {
    /// A missing file has no logins.
    pub async fn read(path: &Path) -> Result<ConfigFile, LoginProblem> {
        let name = path.display().to_string();
        match tokio::fs::read(path).await {
            Ok(bytes) => ConfigFile::parse(name, &Zeroizing::new(bytes)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => ConfigFile::parse(name, b""),
            Err(error) => Err(LoginProblem::DockerLoginUnreadable { path: name, reason: error.to_string() }),
        }
    }

    fn parse(path: String, bytes: &[u8]) -> Result<ConfigFile, LoginProblem> {
        if bytes.trim_ascii().is_empty() {
            return Ok(ConfigFile { path, ..ConfigFile::default() });
        }

        match serde_json::from_slice::<ConfigFile>(bytes) {
            Ok(config) => Ok(ConfigFile { path, ..config }),
            // The parser's message can quote a password.
            Err(error) => {
                Err(LoginProblem::DockerLoginUnreadable { path, reason: format!("line {} is invalid", error.line()) })
            }
        }
    }

    /// Whether the file has a login for this host. `docker login` adds an empty entry if a helper has the credentials.
    pub fn mentions(&self, host: &str) -> bool {
        find_entry(self.auths.as_ref(), host).is_some() || find_entry(self.cred_helpers.as_ref(), host).is_some()
    }

    pub fn find(&self, host: &str) -> Result<StoredLogin, LoginProblem> {
        // An empty helper name for a host overrides the default helper, and selects the credentials in the file.
        let helper = find_entry(self.cred_helpers.as_ref(), host).or(self.creds_store.as_ref());
        if let Some(helper) = helper.filter(|helper| !helper.is_empty()) {
            return Ok(StoredLogin::Helper(helper.clone()));
        }

        let credentials = find_entry(self.auths.as_ref(), host).and_then(AuthEntry::to_credentials);
        credentials.map(StoredLogin::Credentials).ok_or(LoginProblem::DockerLoginMissing { path: self.path.clone() })
    }
}

impl AuthEntry {
    fn to_credentials(&self) -> Option<Credentials> {
        if !self.identitytoken.is_empty() {
            return Some(Credentials::IdentityToken(self.identitytoken.clone().into()));
        }

        let decoded = Zeroizing::new(STANDARD.decode(&self.auth).ok()?);
        let (username, password) = str::from_utf8(&decoded).ok()?.split_once(':')?;
        Some(Credentials::Password { username: username.to_owned(), password: password.to_owned().into() })
    }
}

/// The Docker configuration directory of Orca's user.
pub fn directory() -> PathBuf {
    match env::var_os("DOCKER_CONFIG") {
        Some(directory) => directory.into(),
        None => env::home_dir().unwrap_or_else(|| "/root".into()).join(".docker"),
    }
}

pub fn path() -> PathBuf {
    directory().join("config.json")
}

/// The entry for a registry. The exact key is preferred, because the file may have other keys with the same host that
/// hold no login, such as `https://index.docker.io/v1/access-token`. Otherwise any key with this host matches, because
/// older Docker clients wrote keys as URLs.
fn find_entry<'a, T>(entries: Option<&'a SortedMap<String, T>>, host: &str) -> Option<&'a T> {
    let entries = entries?;
    if let Some(entry) = entries.get(server_name(host)) {
        return Some(entry);
    }
    entries.iter().find(|(server, _)| host_of(server) == host).map(|(_, entry)| entry)
}

fn host_of(server: &str) -> String {
    let address = server.rsplit("://").next().unwrap_or_default();
    canonical_host(address.split('/').next().unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::{Value, json};

    use super::*;

    fn parse(config: &Value) -> ConfigFile {
        ConfigFile::parse("config.json".to_owned(), config.to_string().as_bytes()).unwrap()
    }

    fn password(username: &str, password: &str) -> StoredLogin {
        let password = password.to_owned().into();
        StoredLogin::Credentials(Credentials::Password { username: username.to_owned(), password })
    }

    #[test]
    fn a_login_is_found_only_for_its_own_host() {
        let config = parse(&json!({ "auths": {
            "https://index.docker.io/v1/": { "auth": STANDARD.encode("hub:a") },
            "https://index.docker.io/v1/access-token": { "auth": STANDARD.encode("hub:other") },
            "https://old.test:5000/v2/": { "auth": STANDARD.encode("old:b") },
            "token.test": { "auth": STANDARD.encode("0:"), "identitytoken": "c" },
        } }));

        assert_eq!(config.find("docker.io"), Ok(password("hub", "a")));
        assert_eq!(config.find("old.test:5000"), Ok(password("old", "b")));
        let token = Credentials::IdentityToken("c".to_owned().into());
        assert_eq!(config.find("token.test"), Ok(StoredLogin::Credentials(token)));
        assert_eq!(config.find("old.test"), Err(LoginProblem::DockerLoginMissing { path: "config.json".to_owned() }));
        assert!(config.mentions("docker.io") && !config.mentions("old.test"));
    }

    #[test]
    fn the_helper_of_a_host_takes_precedence_over_the_default_helper() {
        let config = parse(&json!({
            "auths": { "file.test": { "auth": STANDARD.encode("a:b") } },
            "credsStore": "pass",
            "credHelpers": { "ecr.test": "ecr-login", "file.test": "" },
        }));

        assert_eq!(config.find("ecr.test"), Ok(StoredLogin::Helper("ecr-login".to_owned())));
        assert_eq!(config.find("other.test"), Ok(StoredLogin::Helper("pass".to_owned())));
        assert_eq!(config.find("file.test"), Ok(password("a", "b")));
        assert!(config.mentions("ecr.test") && !config.mentions("other.test"));
    }

    #[test]
    fn an_invalid_file_is_not_quoted() {
        let problem = ConfigFile::parse("config.json".to_owned(), br#"{"auths": "hunter2"}"#).err().unwrap();
        assert_eq!(problem.to_string(), "config.json cannot be read: line 1 is invalid");
    }

    proptest! {
        #[test]
        fn any_password_is_read_exactly(username in "[^:]+", secret in any::<String>()) {
            let auth = STANDARD.encode(format!("{username}:{secret}"));
            let config = parse(&json!({ "auths": { "a.test": { "auth": auth } } }));
            prop_assert_eq!(config.find("a.test"), Ok(password(&username, &secret)));
        }
    }
}
