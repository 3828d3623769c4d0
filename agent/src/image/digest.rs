//! Asks a registry for the digest of a tag.
//!
//! The engine's own query always fetches the manifest, which Docker Hub counts as a pull. This module therefore sends a
//! HEAD request along the engine's route: its mirrors, its proxy, its insecure registries, and the CAs in `certs.d`. The
//! engine is asked only if that fails, as it does with a client certificate or a proxy password, which the engine does
//! not disclose.

use std::fs;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bollard::models::SystemInfo;
use http::StatusCode;
use ipnet::IpNet;
use orca_model::collections::SortedMap;
use orca_model::image::registry::{DOCKER_HUB, RegistryLogin, RegistryReference};
use orca_model::secret::{OpaqueBytes, SecretName};
use orca_outbound::registry::{Credentials, DOCKER_HUB_API, RegistryError, Repository};
use orca_outbound::{Client, is_loopback};
use orca_wire::cause::error_chain;
use orca_wire::message::image::DIGEST_QUERY_TIMEOUT;
use tokio::time::timeout;
use tracing::debug;

use super::Images;
use super::login::PullLogin;
use crate::docker::reference::Reference;
use crate::docker::{cause_message, error};
use crate::in_span;

/// For each mirror and the registry. It leaves time for the engine if only the engine can reach them.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(6);
const CERTIFICATES_DIRECTORY: &str = "/etc/docker/certs.d";

impl Images<'_> {
    /// The digest that a registry has for this name, or its error for a project with this login. That of a multi-platform
    /// image is the digest of its index, which both image stores also record for a pull.
    pub async fn query_digest(
        self,
        name: &str,
        login: Option<&RegistryLogin>,
        passwords: &SortedMap<SecretName, OpaqueBytes>,
    ) -> Result<String, String> {
        let login = PullLogin::of_grant(login, passwords, name).await;
        let queried = timeout(DIGEST_QUERY_TIMEOUT, Box::pin(self.query_with_login(name, &login))).await;
        queried.map_err(|_| format!("the registry did not respond within {} s", DIGEST_QUERY_TIMEOUT.as_secs()))?
    }

    async fn query_with_login(self, name: &str, login: &PullLogin) -> Result<String, String> {
        let client = self.docker.client().map_err(|cause| cause_message(&cause))?;
        let engine = client.info().await.map_err(|error| error::message(&error))?;

        let reference = RegistryReference::parse(name);
        let tag = reference.version.clone();
        let credentials = login.to_registry_credentials();
        let listing = in_span::spawn_blocking(move || repositories(&engine, &reference, credentials));
        let mut is_limited = false;
        for mut repository in listing.await.unwrap_or_default() {
            let result = timeout(REQUEST_TIMEOUT, Box::pin(repository.digest(&tag))).await;
            is_limited = matches!(result, Ok(Err(RegistryError::Status(StatusCode::TOO_MANY_REQUESTS))));
            match result {
                Ok(Ok(digest)) => return Ok(digest),
                Ok(Err(error)) => debug!(image = name, error = error_chain(&error), "a HEAD request has failed"),
                Err(_) => debug!(image = name, "a HEAD request has timed out"),
            }
        }
        if is_limited {
            return Err("HTTP 429: too many requests".to_owned());
        }

        let name = Reference::parse(name).to_normalized_string();
        match client.inspect_registry_image(&name, login.to_engine_credentials()).await {
            Ok(inspected) => Ok(inspected.descriptor.digest.unwrap_or_default()),
            // The message may lack the registry's error code, by which a rate limit is recognized.
            Err(error) if error::status(&error) == Some(429) => Err(format!("HTTP 429: {}", error::message(&error))),
            Err(error) => Err(error::message(&error)),
        }
    }
}

/// The places from which the engine would pull, in its order. A mirror gets no credentials.
fn repositories(
    engine: &SystemInfo,
    reference: &RegistryReference,
    credentials: Option<Credentials>,
) -> Vec<Repository> {
    let RegistryReference { host, name, .. } = reference;
    if host != DOCKER_HUB {
        let repository = Repository::new(client_for(engine, host), &format!("https://{host}"), name, credentials);
        return vec![repository.insecure_if(is_insecure(engine, reference))];
    }

    let mut repositories = Vec::new();
    for mirror in engine.registry_config.iter().flat_map(|config| config.mirrors.iter().flatten()) {
        let host = mirror.split('/').nth(2).unwrap_or_default();
        repositories.push(Repository::new(client_for(engine, host), mirror, name, None));
    }
    let url = format!("https://{DOCKER_HUB_API}");
    repositories.push(Repository::new(client_for(engine, DOCKER_HUB), &url, name, credentials));
    repositories
}

/// A client with the engine's proxy, and with the CAs that it trusts for this host.
fn client_for(engine: &SystemInfo, host: &str) -> Client {
    let entries = fs::read_dir(Path::new(CERTIFICATES_DIRECTORY).join(host)).into_iter().flatten().flatten();
    let files: Vec<PathBuf> = entries.map(|entry| entry.path()).collect();
    let authorities = files.iter().filter(|file| file.extension().is_some_and(|extension| extension == "crt"));

    Client::with_settings(&Vec::from_iter(authorities.map(PathBuf::as_path)), |variable| match variable {
        "HTTPS_PROXY" => engine.https_proxy.clone(),
        "HTTP_PROXY" => engine.http_proxy.clone(),
        "NO_PROXY" => engine.no_proxy.clone(),
        _ => None,
    })
}

/// Whether the engine may use plain HTTP for this registry.
fn is_insecure(engine: &SystemInfo, reference: &RegistryReference) -> bool {
    let config = engine.registry_config.clone().unwrap_or_default();
    let index = config.index_configs.as_ref().and_then(|indexes| indexes.get(&reference.host));
    let address = reference.host_name().trim_matches(['[', ']']).parse::<IpAddr>().ok();
    let mut networks = config.insecure_registry_cidrs.iter().flatten().filter_map(|cidr| cidr.parse::<IpNet>().ok());

    is_loopback(reference.host_name())
        || index.is_some_and(|index| index.secure == Some(false))
        || address.is_some_and(|address| networks.any(|network| network.contains(&address)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_registries_that_the_engine_lists_may_use_plain_http() {
        let config = r#"{"RegistryConfig": {"InsecureRegistryCIDRs": ["10.1.0.0/16"],
            "IndexConfigs": {"plain.test:5000": {"Secure": false}, "tls.test": {"Secure": true}}}}"#;
        let engine: SystemInfo = serde_json::from_str(config).unwrap();

        for (host, expected) in [
            ("localhost:5000", true),
            ("plain.test:5000", true),
            ("10.1.2.3:5000", true),
            ("plain.test", false),
            ("tls.test", false),
            ("10.2.2.3:5000", false),
        ] {
            assert_eq!(is_insecure(&engine, &RegistryReference::parse(&format!("{host}/app"))), expected, "{host}");
        }
    }
}
