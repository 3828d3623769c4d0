//! Selects the cluster and the credentials of a command. A TOML file lists the clusters; credentials are stored next to
//! it in separate files that only their owner can read. `--context` and environment variables take precedence, so a CI
//! pipeline needs no file.
//!
//! ```text
//!   ~/.config/orca/contexts.toml              or $ORCA_CONTEXT
//!   ~/.config/orca/identities/prod/token      or identity.pem
//!   ~/.config/orca/identities/prod/servers    the addresses that the cluster last reported
//!   ~/.config/orca/identities/prod/ssh.toml   the SSH hosts, if the context connects through them
//! ```
//!
//! Several context files in one directory share `identities`. If one of them already uses `identities/prod`, a context
//! `prod` of another file gets `identities/prod@2`.
//!
//! Several versions of the CLI may share the file, and released ones refuse it if it has a key that they do not know. New
//! data therefore goes into files beside it. This version accepts unknown keys and keeps them when it rewrites the file.

mod remove;
mod rename;
mod ssh;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::{env, fmt};

use orca_model::collections::SortedMap;
use orca_wire::Access;
use orca_wire::identity::file::{self, PrivateFileError};
use orca_wire::identity::{Identity, Token};
use serde::{Deserialize, Serialize};

use crate::exit::{Exit, Failure};
use crate::ssh::SshRoute;
use crate::time;

/// The default listen address of a local server.
pub const LOCAL_ADDRESS: &str = "127.0.0.1:6880";
const IDENTITIES_DIRECTORY: &str = "identities";
const TOKEN_FILE: &str = "token";
const SERVERS_FILE: &str = "servers";
/// A larger file in the same directory is not examined as a context file.
const FILE_BYTES_MAX: u64 = 1 << 20;

#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct Contexts {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub current: Option<String>,
    #[serde(default)]
    pub contexts: SortedMap<String, ContextEntry>,
    #[serde(flatten)]
    unknown: toml::Table,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ContextEntry {
    /// The `host:port` of some of the cluster's servers, as the user entered them.
    pub addresses: Vec<String>,
    /// The addresses of all servers, as one of them last reported. They are tried after `addresses`, which may be the
    /// only ones reachable from here. Stored in [`SERVERS_FILE`]. The key is also read from the TOML file.
    #[serde(default, skip_serializing)]
    pub servers: Vec<String>,
    /// The fingerprint of the cluster's certificate authority.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub authority: Option<String>,
    /// The location of the token or identity, relative to the directory of this file.
    pub identity: PathBuf,
    #[serde(flatten)]
    unknown: toml::Table,
}

/// The credentials of a context.
#[derive(Debug, Clone, Copy)]
pub enum Credential<'a> {
    Token(&'a Token),
    Identity(&'a Identity),
}

/// The source of the cluster selection, as named in messages.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Origin {
    Context(String),
    /// A variable of the environment.
    Variable(&'static str),
    /// The server that uses this data directory.
    Data(PathBuf),
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Origin::Context(name) => write!(f, "context `{name}`"),
            Origin::Variable(name) => write!(f, "${name}"),
            Origin::Data(directory) => write!(f, "the server of {}", directory.display()),
        }
    }
}

/// The cluster that a command connects to.
#[derive(Debug, Clone)]
pub struct ClusterTarget {
    pub origin: Origin,
    pub addresses: Vec<String>,
    pub access: Access,
    /// Present if the addresses are reached through `ssh`.
    pub ssh: Option<SshRoute>,
}

impl ClusterTarget {
    /// Whether a server may be on another machine.
    pub fn is_remote(&self) -> bool {
        self.ssh.is_some() || !self.addresses.iter().all(|address| is_loopback(address))
    }
}

pub fn is_loopback(address: &str) -> bool {
    address.starts_with("localhost:") || address.parse::<SocketAddr>().is_ok_and(|address| address.ip().is_loopback())
}

/// The file that lists the clusters, and the directory of identities beside it.
#[derive(Debug, Clone)]
pub struct ContextFile {
    path: PathBuf,
}

/// The environment variables that select a cluster. They are passed as a value so that tests need not change the
/// environment.
#[derive(Debug, Clone, Default)]
pub struct ClientEnvironment {
    pub file: Option<PathBuf>,
    pub home: Option<PathBuf>,
    pub config_home: Option<PathBuf>,
    pub address: Option<String>,
    pub token: Option<String>,
    pub ssh: Option<String>,
}

impl ClientEnvironment {
    pub fn read() -> ClientEnvironment {
        ClientEnvironment {
            file: non_empty_variable("ORCA_CONTEXT").map(PathBuf::from),
            home: non_empty_variable("HOME").map(PathBuf::from),
            config_home: non_empty_variable("XDG_CONFIG_HOME").map(PathBuf::from),
            address: non_empty_variable("ORCA_ADDRESS"),
            token: non_empty_variable("ORCA_TOKEN"),
            ssh: non_empty_variable("ORCA_SSH"),
        }
    }

    pub fn file(&self) -> Result<ContextFile, Failure> {
        if let Some(path) = &self.file {
            return Ok(ContextFile { path: path.clone() });
        }

        let home = self.config_home.clone().or_else(|| self.home.as_ref().map(|home| home.join(".config")));
        match home {
            Some(home) => Ok(ContextFile { path: home.join("orca").join("contexts.toml") }),
            None => Err(Failure::invalid_input("HOME is not set, so contexts cannot be found")
                .with_fix("set HOME, or ORCA_CONTEXT to a file")),
        }
    }
}

pub(crate) fn non_empty_variable(name: &str) -> Option<String> {
    env::var(name).ok().filter(|value| !value.is_empty())
}

/// Writes the context of a cluster that was bootstrapped on this machine and makes it current, because a user who
/// starts a server intends to use it.
pub fn save_bootstrap_context(
    name: &str,
    addresses: Vec<String>,
    credential: Credential<'_>,
) -> Result<PathBuf, Failure> {
    let file = ClientEnvironment::read().file()?;
    let contexts = file.load()?.contexts;

    // Another cluster may have had this host's name, and its credentials must not be overwritten.
    let numbered = (2..).map(|number| format!("{name}-{number}"));
    let unused_name = std::iter::once(name.to_owned()).chain(numbered).find(|name| !contexts.contains_key(name));

    file.add(&unused_name.expect("there is always another number"), addresses, credential, true)?;
    Ok(file.path)
}

/// Selects the cluster: the requested context, else the environment variables, else the current context.
pub fn select_cluster(requested: Option<&str>, environment: &ClientEnvironment) -> Result<ClusterTarget, Failure> {
    let from_environment = requested.is_none();
    let token = environment.token.as_deref().filter(|_| from_environment).map(parse_token).transpose()?;
    let address = environment.address.clone().filter(|_| from_environment);
    let addresses: Option<Vec<String>> =
        address.map(|list| list.split(',').map(|address| with_port(address.trim())).collect());

    let ssh = environment.ssh.as_deref().filter(|_| from_environment).map(ssh::parse_variable).transpose()?;
    // An address in the environment is not one of the context, so the context's SSH hosts may not reach it.
    let uses_saved_route = ssh.is_none() && addresses.is_none();

    match (addresses, token) {
        (Some(addresses), Some(token)) => {
            Ok(ClusterTarget { origin: Origin::Variable("ORCA_ADDRESS"), addresses, access: Access::Token(token), ssh })
        }
        (None, Some(token)) => {
            // A CI pipeline needs no address if it runs on a server, or connects to one through `ssh`.
            let file = environment.file().ok().filter(|_| uses_saved_route);
            let current = file.and_then(|file| Some((file.load().ok()?.current_entry()?, file)));
            let (addresses, ssh) = match current {
                Some(((name, entry), file)) => (entry.all_addresses(), file.ssh_route(&name, &entry)?),
                None => (vec![LOCAL_ADDRESS.to_owned()], ssh),
            };
            Ok(ClusterTarget { origin: Origin::Variable("ORCA_TOKEN"), addresses, access: Access::Token(token), ssh })
        }
        (addresses, None) => {
            let file = environment.file()?;
            let contexts = file.load()?;
            let (name, entry) = match requested {
                Some(name) => contexts.entry(name)?,
                None => contexts.current_entry().ok_or_else(|| no_cluster_configured(&file.path))?,
            };
            let access = file.access(&name, &entry)?;
            let ssh = if uses_saved_route { file.ssh_route(&name, &entry)? } else { ssh };
            let addresses = addresses.unwrap_or_else(|| entry.all_addresses());
            Ok(ClusterTarget { origin: Origin::Context(name), addresses, access, ssh })
        }
    }
}

fn no_cluster_configured(path: &Path) -> Failure {
    Failure::new(Exit::Unreachable, "no cluster is configured")
        .with_cause(format!("{} has no current context", path.display()))
        .with_fix("start a cluster on this machine: orca up DIR")
        .with_fix("or add an existing one: orca context add NAME --address HOST:6880")
}

pub fn check_name(name: &str) -> Result<(), Failure> {
    if !is_name(name) {
        return Err(Failure::invalid_input(format!("`{name}` is not a valid context name"))
            .with_fix("use letters, digits, hyphens, dots and underscores"));
    }
    Ok(())
}

pub fn parse_token(text: &str) -> Result<Token, Failure> {
    text.parse()
        .map_err(|error| Failure::new(Exit::Unauthorised, "the token cannot be used").with_cause(format!("{error}")))
}

/// Appends the default port to an address that has none.
pub fn with_port(address: &str) -> String {
    let has_port = address.rsplit_once(':').is_some_and(|(host, port)| {
        let is_bare_v6 = host.contains(':') && !host.ends_with(']');
        !is_bare_v6 && port.parse::<u16>().is_ok()
    });
    match (has_port, address.contains(':') && !address.contains('[')) {
        (true, _) => address.to_owned(),
        (false, true) => format!("[{address}]:6880"),
        (false, false) => format!("{address}:6880"),
    }
}

impl ContextEntry {
    /// Whether its credentials are in a directory that `orca context add` created.
    fn is_managed(&self) -> bool {
        self.identity.parent() == Some(Path::new(IDENTITIES_DIRECTORY))
    }

    /// All addresses, in the order in which to try them.
    fn all_addresses(&self) -> Vec<String> {
        let reported = self.servers.iter().filter(|server| !self.addresses.contains(server));
        self.addresses.iter().chain(reported).cloned().collect()
    }
}

impl Contexts {
    pub fn entry(&self, name: &str) -> Result<(String, ContextEntry), Failure> {
        match self.contexts.get(name) {
            Some(entry) => Ok((name.to_owned(), entry.clone())),
            None => {
                let known = self.contexts.keys().map(String::as_str);
                let hint = orca_config::toml::suggestion(name, known);
                Err(Failure::new(Exit::NotFound, format!("there is no context `{name}`"))
                    .with_fix(hint.unwrap_or_else(|| "`orca context list` lists them".to_owned())))
            }
        }
    }

    pub fn current_entry(&self) -> Option<(String, ContextEntry)> {
        let only = || (self.contexts.len() == 1).then(|| self.contexts.keys().next().cloned()).flatten();
        let name = self.current.clone().or_else(only)?;
        let entry = self.contexts.get(&name)?.clone();
        Some((name, entry))
    }
}

impl ContextFile {
    pub fn path(&self) -> &Path {
        &self.path
    }

    fn directory(&self) -> &Path {
        self.path.parent().filter(|parent| *parent != Path::new("")).unwrap_or(Path::new("."))
    }

    /// A missing file means that there are no contexts.
    pub fn load(&self) -> Result<Contexts, Failure> {
        let text = match std::fs::read_to_string(&self.path) {
            Ok(text) => text,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(Contexts::default()),
            Err(error) => {
                return Err(Failure::invalid_input(format!("{} cannot be read", self.path.display()))
                    .with_cause(error.to_string()));
            }
        };

        let mut contexts: Contexts = toml::from_str(&text).map_err(|error| {
            let failure = Failure::invalid_input(format!("{} is not a valid context file", self.path.display()));
            let failure = error.to_string().trim_end().lines().fold(failure, |failure, line| failure.with_cause(line));
            failure.with_fix("correct it, or delete it and add the contexts again")
        })?;

        for (name, entry) in contexts.contexts.iter_mut().filter(|(_, entry)| entry.servers.is_empty()) {
            entry.servers = self.servers(name, entry);
        }
        Ok(contexts)
    }

    /// The directory of the files that Orca writes for a context. Returns `None` for a name that is not a valid directory
    /// name, which a hand-edited file may contain.
    fn own_directory(&self, name: &str, entry: &ContextEntry) -> Option<PathBuf> {
        // An identity that was configured by hand can be in a directory that Orca must not write to.
        let directory =
            if entry.is_managed() { entry.identity.clone() } else { Path::new(IDENTITIES_DIRECTORY).join(name) };
        is_name(name).then(|| self.directory().join(directory))
    }

    fn servers_file(&self, name: &str, entry: &ContextEntry) -> Option<PathBuf> {
        Some(self.own_directory(name, entry)?.join(SERVERS_FILE))
    }

    /// The server list is a cache: if it cannot be read, the next command learns it again.
    fn servers(&self, name: &str, entry: &ContextEntry) -> Vec<String> {
        let text = self.servers_file(name, entry).and_then(|path| std::fs::read_to_string(path).ok());
        text.unwrap_or_default().lines().map(str::to_owned).collect()
    }

    fn save(&self, contexts: &Contexts) -> Result<(), Failure> {
        for (name, entry) in &contexts.contexts {
            if let Some(path) = self.servers_file(name, entry).filter(|_| self.servers(name, entry) != entry.servers) {
                file::replace(&path, entry.servers.join("\n").as_bytes()).map_err(write_failure)?;
            }
        }

        let text = toml::to_string(contexts).expect("names, addresses and paths can be written as TOML");
        file::replace(&self.path, text.as_bytes()).map_err(write_failure)
    }

    pub fn add(
        &self,
        name: &str,
        addresses: Vec<String>,
        credential: Credential<'_>,
        make_current: bool,
    ) -> Result<(), Failure> {
        check_name(name)?;

        let mut contexts = self.load()?;
        let identity = self.identity_directory(name, &contexts);
        let directory = self.directory().join(&identity);

        let authority = match credential {
            Credential::Token(token) => {
                file::replace(&directory.join(TOKEN_FILE), token.reveal().as_bytes()).map_err(write_failure)?;
                Some(token.authority.to_string())
            }
            Credential::Identity(identity) => {
                identity.save(&directory).map_err(|error| Failure::from_error(Exit::General, &error))?;
                // A leftover token would be used instead.
                remove_file(&directory.join(TOKEN_FILE))?;
                None
            }
        };

        let entry = ContextEntry { addresses, servers: Vec::new(), authority, identity, unknown: toml::Table::new() };
        self.write_ssh_route(name, &entry, None)?;
        contexts.contexts.insert(name.to_owned(), entry);
        if make_current || contexts.current.is_none() {
            contexts.current = Some(name.to_owned());
        }
        self.save(&contexts)
    }

    /// The directory for the credentials of a new or replaced context: the one that it has, unless another context
    /// uses that too, or else one that does not exist yet.
    fn identity_directory(&self, name: &str, contexts: &Contexts) -> PathBuf {
        let mut others = self.other_files();
        others.push(contexts.clone());
        let entries = || others.iter().flat_map(|contexts| contexts.contexts.values());
        let user_count = |identity: &Path| entries().filter(|entry| entry.identity == identity).count();

        if let Some(own) = contexts.contexts.get(name).filter(|own| own.is_managed() && user_count(&own.identity) == 1)
        {
            return own.identity.clone();
        }

        let names = std::iter::once(name.to_owned()).chain((2..).map(|number| format!("{name}@{number}")));
        let mut candidates = names.map(|name| Path::new(IDENTITIES_DIRECTORY).join(name));
        let unused = candidates.find(|identity| user_count(identity) == 0 && !self.directory().join(identity).exists());
        unused.expect("there is always another number")
    }

    /// The other context files in this directory.
    fn other_files(&self) -> Vec<Contexts> {
        let paths = std::fs::read_dir(self.directory()).into_iter().flatten().flatten().map(|entry| entry.path());
        let others = paths.filter(|path| path.file_name() != self.path.file_name() && is_small_file(path));
        others.filter_map(|path| toml::from_str(&std::fs::read_to_string(path).ok()?).ok()).collect()
    }

    /// Stores the server list that a server reported, if it has changed.
    pub fn save_servers(&self, name: &str, servers: Vec<String>) -> Result<(), Failure> {
        let mut contexts = self.load()?;
        match contexts.contexts.get_mut(name) {
            Some(entry) if entry.servers != servers => entry.servers = servers,
            Some(_) | None => return Ok(()),
        }
        self.save(&contexts)
    }

    /// Appends an address to a context, unless it is already listed.
    pub fn add_address(&self, name: &str, address: String) -> Result<(), Failure> {
        let mut contexts = self.load()?;
        match contexts.contexts.get_mut(name) {
            Some(entry) if !entry.addresses.contains(&address) => entry.addresses.push(address),
            Some(_) | None => return Ok(()),
        }
        self.save(&contexts)
    }

    pub fn make_current(&self, name: &str) -> Result<(), Failure> {
        let mut contexts = self.load()?;
        let (name, _) = contexts.entry(name)?;
        contexts.current = Some(name);
        self.save(&contexts)
    }

    fn access(&self, name: &str, entry: &ContextEntry) -> Result<Access, Failure> {
        let directory = self.directory().join(&entry.identity);
        let add_again_hint =
            || format!("add it again: orca context add {name} --address {}", entry.addresses.join(" --address "));

        match file::read(&directory.join(TOKEN_FILE)) {
            Ok(bytes) => {
                let token = parse_token(&String::from_utf8_lossy(&bytes))
                    .map_err(|failure| failure.with_fix(add_again_hint()))?;
                if entry.authority.as_ref().is_some_and(|authority| *authority != token.authority.to_string()) {
                    return Err(Failure::new(
                        Exit::Unauthorised,
                        format!("the token of context `{name}` belongs to another cluster"),
                    )
                    .with_fix(add_again_hint()));
                }
                Ok(Access::Token(token))
            }
            Err(PrivateFileError::Missing { .. }) => match Identity::load(&directory, None, time::now()) {
                Ok(identity) => Ok(Access::Certificate(identity)),
                Err(error) => {
                    Err(Failure::new(Exit::Unauthorised, format!("the identity of context `{name}` cannot be used"))
                        .with_cause(error.to_string())
                        .with_fix(add_again_hint()))
                }
            },
            Err(error) => Err(Failure::from_error(Exit::Unauthorised, &error)),
        }
    }
}

/// A missing file is not an error.
fn remove_file(path: &Path) -> Result<(), Failure> {
    match std::fs::remove_file(path) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(Failure::general(format!("cannot remove {}", path.display())).with_cause(error.to_string()))
        }
        Ok(()) | Err(_) => Ok(()),
    }
}

fn is_small_file(path: &Path) -> bool {
    path.metadata().is_ok_and(|data| data.is_file() && data.len() <= FILE_BYTES_MAX)
}

fn write_failure(error: PrivateFileError) -> Failure {
    Failure::from_error(Exit::General, &error).with_fix("choose another file with ORCA_CONTEXT")
}

/// A context name is used as a directory name.
fn is_name(name: &str) -> bool {
    !name.is_empty()
        && !name.starts_with('.')
        && name.len() <= 63
        && name.bytes().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_' | b'.'))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use orca_wire::identity::Fingerprint;

    use super::*;

    fn environment(directory: &Path) -> ClientEnvironment {
        ClientEnvironment { file: Some(directory.join("contexts.toml")), ..ClientEnvironment::default() }
    }

    fn token() -> Token {
        Token::create(Fingerprint([7; 32]))
    }

    #[test]
    fn a_context_is_saved_selected_and_switched() {
        let directory = tempfile::tempdir().unwrap();
        let environment = environment(directory.path());
        let unconfigured = select_cluster(None, &environment).unwrap_err();
        assert_eq!((unconfigured.exit, unconfigured.message.as_str()), (Exit::Unreachable, "no cluster is configured"));

        let file = environment.file().unwrap();
        file.add("prod", vec!["10.0.0.5:6880".to_owned()], Credential::Token(&token()), true).unwrap();
        file.add("test", vec!["10.0.1.5:6880".to_owned()], Credential::Token(&token()), false).unwrap();
        let name = || select_cluster(None, &environment).unwrap().origin.to_string();
        assert_eq!(name(), "context `prod`");
        assert_eq!(select_cluster(Some("test"), &environment).unwrap().addresses, ["10.0.1.5:6880"]);
        file.make_current("test").unwrap();
        assert_eq!(name(), "context `test`");
        let unknown = select_cluster(Some("tets"), &environment).unwrap_err();
        assert_eq!((unknown.exit, unknown.fixes[0].as_str()), (Exit::NotFound, "did you mean `test`?"));

        let secret = directory.path().join("identities/test/token");
        assert_eq!(std::fs::metadata(&secret).unwrap().permissions().mode() & 0o777, 0o600);
        std::fs::set_permissions(&secret, std::fs::Permissions::from_mode(0o644)).unwrap();
        let too_permissive = select_cluster(None, &environment).unwrap_err();
        assert_eq!(too_permissive.exit, Exit::Unauthorised);
        assert!(too_permissive.message.contains("chmod 600"), "{}", too_permissive.message);
    }

    #[test]
    fn all_servers_are_tried_and_configured_addresses_come_first() {
        let directory = tempfile::tempdir().unwrap();
        let environment = environment(directory.path());
        let file = environment.file().unwrap();
        file.add("prod", vec!["gate:1".to_owned()], Credential::Token(&token()), true).unwrap();
        let learn = |servers: &[&str]| {
            file.save_servers("prod", servers.iter().map(|server| (*server).to_owned()).collect()).unwrap();
            select_cluster(None, &environment).unwrap().addresses
        };
        assert_eq!(learn(&["10.0.0.5:6880", "gate:1", "10.0.0.6:6880"]), ["gate:1", "10.0.0.5:6880", "10.0.0.6:6880"]);
        assert_eq!(learn(&["10.0.0.7:6880"]), ["gate:1", "10.0.0.7:6880"], "those that left are forgotten");
        file.save_servers("another", vec!["10.0.0.8:6880".to_owned()]).unwrap();
        assert_eq!(file.load().unwrap().contexts.len(), 1);
    }

    #[test]
    fn a_rewrite_keeps_unknown_keys_and_adds_none_that_a_release_refuses() {
        let directory = tempfile::tempdir().unwrap();
        let file = environment(directory.path()).file().unwrap();
        let written = || parse_table(&std::fs::read_to_string(file.path()).unwrap());
        let prod = "[contexts.prod]\naddresses = ['a:1']\nidentity = 'identities/prod'\n";

        // One release stored the server list in the `servers` key.
        std::fs::write(file.path(), format!("{prod}servers = ['b:1']\n")).unwrap();
        assert_eq!(file.load().unwrap().contexts["prod"].all_addresses(), ["a:1", "b:1"]);
        file.make_current("prod").unwrap();
        assert_eq!(file.load().unwrap().contexts["prod"].all_addresses(), ["a:1", "b:1"]);
        file.save_servers("prod", vec!["c:1".to_owned(), "d:1".to_owned()]).unwrap();
        assert_eq!(file.load().unwrap().contexts["prod"].all_addresses(), ["a:1", "c:1", "d:1"]);
        assert_eq!(written(), parse_table(&format!("current = 'prod'\n{prod}")));

        let later =
            format!("theme = 'dark'\n{prod}used = 2030-01-01\n[contexts.prod.proxy]\nport = 1\n[alias]\nd = ['x']");
        std::fs::write(file.path(), &later).unwrap();
        file.make_current("prod").unwrap();
        assert_eq!(written(), parse_table(&format!("current = 'prod'\n{later}")));

        // A context that is replaced may be another cluster.
        file.add("prod", vec!["e:1".to_owned()], Credential::Token(&token()), true).unwrap();
        assert_eq!(file.load().unwrap().contexts["prod"].all_addresses(), ["e:1"]);
    }

    fn parse_table(text: &str) -> toml::Table {
        text.parse::<toml::Table>().unwrap()
    }

    #[test]
    fn the_environment_overrides_the_file_and_the_flag_overrides_both() {
        let directory = tempfile::tempdir().unwrap();
        let mut environment = environment(directory.path());
        environment
            .file()
            .unwrap()
            .add("prod", vec!["10.0.0.5:6880".to_owned()], Credential::Token(&token()), true)
            .unwrap();
        environment.token = Some(token().reveal().to_string());
        assert_eq!(select_cluster(None, &environment).unwrap().addresses, ["10.0.0.5:6880"]);
        environment.address = Some("a, 10.0.0.9:7000".to_owned());
        assert_eq!(select_cluster(None, &environment).unwrap().addresses, ["a:6880", "10.0.0.9:7000"]);
        assert_eq!(select_cluster(Some("prod"), &environment).unwrap().addresses, ["10.0.0.5:6880"]);
        environment.token = Some("orca1.nonsense".to_owned());
        assert_eq!(select_cluster(None, &environment).unwrap_err().exit, Exit::Unauthorised);
    }

    #[test]
    fn contexts_of_the_same_name_in_two_files_keep_their_own_credentials_and_servers() {
        let directory = tempfile::tempdir().unwrap();
        let file = |name: &str| ContextFile { path: directory.path().join(name) };
        let add = |name: &str| {
            let token = token();
            file(name).add("prod", vec!["a:1".to_owned()], Credential::Token(&token), true).unwrap();
            file(name).save_servers("prod", vec![format!("{name}:1")]).unwrap();
            (token.id.clone(), vec![format!("{name}:1")])
        };
        let read = |name: &str| {
            let (_, entry) = file(name).load().unwrap().entry("prod").unwrap();
            let Access::Token(token) = file(name).access("prod", &entry).unwrap() else { panic!("not a token") };
            (token.id.clone(), entry.servers)
        };
        let admin = add("admin.toml");
        let limited = add("contexts.toml");
        assert_eq!((read("admin.toml"), read("contexts.toml")), (admin.clone(), limited));

        // A copy of a file shares its directory of identities.
        std::fs::copy(file("admin.toml").path(), file("copy").path()).unwrap();
        assert_eq!(read("copy"), admin);
        let replaced = add("admin.toml");
        assert_eq!((read("admin.toml"), read("copy")), (replaced, admin));

        add("copy");
        let directories = std::fs::read_dir(directory.path().join(IDENTITIES_DIRECTORY)).unwrap().count();
        assert_eq!(directories, 3, "unshared credentials are replaced in place");
    }

    #[test]
    fn an_address_without_a_port_gets_the_default_port() {
        let shown = ["host", "host:1", "10.0.0.1", "::1", "[::1]", "[::1]:7"].map(with_port);
        assert_eq!(shown, ["host:6880", "host:1", "10.0.0.1:6880", "[::1]:6880", "[::1]:6880", "[::1]:7"]);
    }

    #[test]
    fn the_error_for_a_corrupt_file_names_it() {
        let directory = tempfile::tempdir().unwrap();
        std::fs::write(directory.path().join("contexts.toml"), "current = 3\n").unwrap();
        let failure = select_cluster(None, &environment(directory.path())).unwrap_err();
        assert_eq!(failure.exit, Exit::InvalidInput);
        assert!(failure.message.contains("contexts.toml"), "{}", failure.message);
        assert!(failure.causes.len() > 1 && failure.causes[0].contains("line 1"), "line by line: {:?}", failure.causes);
    }
}
