//! Pulls a Wasm artifact from a registry: a manifest with one layer.

use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use hyper::StatusCode;
use orca_model::image::is_sha256;
use orca_model::image::registry::{DOCKER_HUB, RegistryReference};
use orca_model::limit::MODULE_BYTES_MAX;
use orca_outbound::registry::{Credentials, DOCKER_HUB_API, DOCUMENT_LIMITS, RegistryError, Repository};
use orca_outbound::{Client, Limits, is_loopback};
use orca_task::spawn_blocking;
use serde::Deserialize;

use super::super::sha256_hex;

const COMPONENT_LIMITS: Limits = Limits { timeout: Duration::from_secs(300), bytes: MODULE_BYTES_MAX as usize };

#[derive(Debug, thiserror::Error)]
pub enum PullError {
    #[error(transparent)]
    Registry(#[from] RegistryError),
    #[error("the registry sent content that does not match its digest")]
    DigestMismatch,
    #[error("it has {0} layers with a Wasm media type, instead of one")]
    LayerCount(usize),
    #[error("it has {0} bytes, and the limit is {MODULE_BYTES_MAX}")]
    TooLarge(u64),
}

impl PullError {
    pub fn hint(&self) -> &'static str {
        match self {
            PullError::Registry(RegistryError::Status(StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN)) => {
                "check the name, and set `registry` in the service or a password in [[registry]] of cluster.toml"
            }
            PullError::Registry(RegistryError::Status(StatusCode::NOT_FOUND)) => "check the name and the tag",
            PullError::LayerCount(_) => "push the component with `wkg oci push`; for a container, use `image`",
            PullError::TooLarge(_) => "build it for release, and strip it",
            _ => "check that the servers can reach the registry, and try again",
        }
    }
}

#[derive(Deserialize)]
struct Manifest {
    #[serde(default)]
    layers: Vec<Layer>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Layer {
    media_type: String,
    digest: String,
    size: u64,
}

pub struct Artifact {
    repository: Repository,
    /// A tag, or `sha256:…`.
    version: String,
}

impl Artifact {
    pub async fn open(reference: &str, credentials: Option<Credentials>) -> Artifact {
        let reference = RegistryReference::parse(reference);
        let host = if reference.host == DOCKER_HUB { DOCKER_HUB_API } else { &reference.host };
        let authority_file = PathBuf::from(format!("/etc/docker/certs.d/{host}/ca.crt"));
        let creating = spawn_blocking(move || Client::new(authority_file.is_file().then_some(&*authority_file)));
        let client = creating.await.expect("creating a client does not panic");

        // As in Docker, only a registry on this machine may use plain HTTP.
        let repository = Repository::new(client, &format!("https://{host}"), &reference.name, credentials)
            .insecure_if(is_loopback(reference.host_name()));
        Artifact { repository, version: reference.version }
    }

    /// The hexadecimal digest of the component.
    pub async fn find_component(&mut self) -> Result<String, PullError> {
        let manifest = self.repository.get(&format!("manifests/{}", self.version), DOCUMENT_LIMITS).await?;
        if self.version.strip_prefix("sha256:").is_some_and(|pinned| pinned != sha256_hex(&manifest)) {
            return Err(PullError::DigestMismatch);
        }
        component_digest(&manifest)
    }

    pub async fn download(&mut self, digest: &str) -> Result<Bytes, PullError> {
        let bytes = self.repository.get(&format!("blobs/sha256:{digest}"), COMPONENT_LIMITS).await?;
        let content = bytes.clone();
        let found = spawn_blocking(move || sha256_hex(&content)).await.expect("hashing does not panic");
        if found == digest { Ok(bytes) } else { Err(PullError::DigestMismatch) }
    }
}

/// Accepts `application/wasm`, and the older media types that end with `+wasm`.
fn component_digest(manifest: &[u8]) -> Result<String, PullError> {
    let Manifest { mut layers } =
        serde_json::from_slice(manifest).map_err(|_| RegistryError::InvalidResponse("manifest"))?;
    layers.retain(|layer| layer.media_type.ends_with("wasm"));
    let [layer] = layers.as_slice() else { return Err(PullError::LayerCount(layers.len())) };
    if layer.size > MODULE_BYTES_MAX {
        return Err(PullError::TooLarge(layer.size));
    }

    let digest = layer.digest.strip_prefix("sha256:").filter(|digest| is_sha256(digest));
    digest.map(str::to_owned).ok_or(RegistryError::InvalidResponse("digest").into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_manifest_needs_exactly_one_component() {
        let digest = "0".repeat(64);
        let find = |layers: &[(&str, &str, u64)]| {
            let layers = layers.iter().map(|(media_type, digest, size)| {
                serde_json::json!({ "mediaType": media_type, "digest": format!("sha256:{digest}"), "size": size })
            });
            component_digest(serde_json::json!({ "layers": Vec::from_iter(layers) }).to_string().as_bytes())
        };
        let wasm = ("application/wasm", digest.as_str(), 1);
        let other = ("application/vnd.oci.image.layer.v1.tar+gzip", digest.as_str(), 1);

        assert_eq!(find(&[other, wasm]).unwrap(), digest);
        assert!(matches!(find(&[other]), Err(PullError::LayerCount(0))));
        assert!(matches!(find(&[wasm, wasm]), Err(PullError::LayerCount(2))));
        assert!(matches!(find(&[(wasm.0, wasm.1, 1 << 40)]), Err(PullError::TooLarge(_))));
        assert!(matches!(find(&[(wasm.0, "../../x", 1)]), Err(PullError::Registry(RegistryError::InvalidResponse(_)))));
    }
}
