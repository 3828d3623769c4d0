//! `[[registry]]` in cluster.toml: registry credentials that an admin grants to projects.
//!
//! They are not part of a service's specification, so adding or changing them replaces no replica.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::collections::SortedSet;
use crate::id::Label;
use crate::secret::SecretName;

/// The host of images whose name has none.
pub const DOCKER_HUB: &str = "docker.io";
const DOCKER_HUB_ALIASES: [&str; 2] = ["index.docker.io", "registry-1.docker.io"];

/// The credentials for one registry, and the projects that may pull with them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterRegistry {
    /// As [`canonical_host`] returns it.
    pub host: String,
    pub login: RegistryLogin,
    pub projects: RegistryProjects,
}

/// Where a node gets the credentials for a pull.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RegistryLogin {
    /// The secret is in the settings scope. There is no fallback to a global one, which every project could read.
    Password { username: String, password: SecretName },
    /// The program `docker-credential-NAME` on the node.
    Helper(String),
    /// The result of `docker login` on the node.
    DockerLogin,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RegistryProjects {
    All,
    Only(SortedSet<Label>),
}

impl RegistryLogin {
    pub fn secret(&self) -> Option<&SecretName> {
        match self {
            RegistryLogin::Password { password, .. } => Some(password),
            RegistryLogin::Helper(_) | RegistryLogin::DockerLogin => None,
        }
    }
}

impl RegistryProjects {
    /// The entry of `projects` that stands for all projects.
    pub const WILDCARD: &str = "*";

    /// The entries of `projects`.
    pub fn names(&self) -> Vec<&str> {
        match self {
            RegistryProjects::All => vec![RegistryProjects::WILDCARD],
            RegistryProjects::Only(projects) => projects.iter().map(Label::as_str).collect(),
        }
    }
}

impl fmt::Display for RegistryProjects {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            RegistryProjects::All => f.write_str("all projects"),
            RegistryProjects::Only(_) => f.write_str(&self.names().join(", ")),
        }
    }
}

/// The login of a project for a host. A table that names the project takes precedence over one for all projects.
pub fn find_login<'a>(registries: &'a [ClusterRegistry], project: &Label, host: &str) -> Option<&'a RegistryLogin> {
    let mut shared_login = None;
    for registry in registries.iter().filter(|registry| registry.host == host) {
        match &registry.projects {
            RegistryProjects::Only(projects) if projects.contains(project) => return Some(&registry.login),
            RegistryProjects::Only(_) => {}
            RegistryProjects::All => shared_login = Some(&registry.login),
        }
    }

    shared_login
}

/// The canonical host of the registry from which Docker pulls this image.
pub fn registry_host(image: &str) -> String {
    match image.split_once('/') {
        Some((first, _)) if is_host_component(first) => canonical_host(first),
        Some(_) | None => DOCKER_HUB.to_owned(),
    }
}

/// Whether Docker takes the first component of an image name for a host, and not for an account on Docker Hub.
pub fn is_host_component(component: &str) -> bool {
    component.contains(['.', ':']) || component == "localhost" || component.contains(char::is_uppercase)
}

/// The host in lower case, with one name for Docker Hub.
pub fn canonical_host(host: &str) -> String {
    let host = host.to_ascii_lowercase();
    if DOCKER_HUB_ALIASES.contains(&host.as_str()) { DOCKER_HUB.to_owned() } else { host }
}

/// Whether `docker-credential-NAME` is a plain file name.
pub fn is_helper_name(name: &str) -> bool {
    const LENGTH_MAX: usize = 64;
    (1..=LENGTH_MAX).contains(&name.len())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.'))
}

/// The parts of a valid image reference, as the API of its registry needs them.
#[derive(Debug, PartialEq, Eq)]
pub struct RegistryReference {
    pub host: String,
    pub name: String,
    /// A tag, or `sha256:…`.
    pub version: String,
}

impl RegistryReference {
    pub fn parse(text: &str) -> RegistryReference {
        let host = registry_host(text);
        let path = text.split_once('/').filter(|(first, _)| is_host_component(first)).map_or(text, |(_, path)| path);
        let (path, digest) = path.split_once('@').map_or((path, None), |(path, digest)| (path, Some(digest)));
        let (name, tag) = path.split_once(':').unwrap_or((path, "latest"));

        let is_official = host == DOCKER_HUB && !name.contains('/');
        let name = if is_official { format!("library/{name}") } else { name.to_owned() };
        RegistryReference { host, name, version: digest.unwrap_or(tag).to_owned() }
    }

    /// The host without its port.
    pub fn host_name(&self) -> &str {
        let with_port = self.host.rsplit_once(':').filter(|(_, port)| !port.ends_with(']'));
        with_port.map_or(self.host.as_str(), |(name, _)| name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_host_of_an_image_is_the_one_that_docker_contacts() {
        for image in ["redis", "redis:7", "acme/api", "ghcr.io", "docker.io/acme/api", "index.docker.io/library/redis"]
        {
            assert_eq!(registry_host(image), DOCKER_HUB, "{image}");
        }

        assert_eq!(registry_host("GHCR.io/acme/api:1"), "ghcr.io");
        assert_eq!(registry_host("localhost/api"), "localhost");
        assert_eq!(registry_host("registry:5000/api"), "registry:5000");
        assert_eq!(registry_host("Registry/api"), "registry");
        assert_eq!(registry_host("docker.io.example.com/api"), "docker.io.example.com");
        assert_eq!(registry_host("example.com/docker.io/api"), "example.com");
    }

    #[test]
    fn a_reference_has_the_defaults_of_an_image() {
        for (text, expected) in [
            ("ghcr.io/acme/api:1.2", "ghcr.io acme/api 1.2"),
            ("localhost:5000/api", "localhost api latest"),
            ("127.0.0.1:5000/a/b:1@sha256:00", "127.0.0.1 a/b sha256:00"),
            ("acme/api", "docker.io acme/api latest"),
            ("docker.io/api:2", "docker.io library/api 2"),
        ] {
            let reference = RegistryReference::parse(text);
            assert_eq!(format!("{} {} {}", reference.host_name(), reference.name, reference.version), expected);
        }
    }
}
