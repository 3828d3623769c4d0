//! The part of the OCI distribution protocol that pulls a Wasm artifact: a manifest with one layer, behind Basic or token
//! authentication.

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use hyper::header::{ACCEPT, AUTHORIZATION, HeaderMap, HeaderValue, WWW_AUTHENTICATE};
use hyper::{Response, StatusCode, Uri};
use orca_model::limit::MODULE_BYTES_MAX;
use orca_model::spec::image::is_sha256;
use orca_model::spec::registry::{DOCKER_HUB, is_host_component, registry_host};
use orca_outbound::{Client, DownloadError, Limits, RequestError};
use orca_task::spawn_blocking;
use serde::Deserialize;

use super::super::sha256_hex;

const DOCKER_HUB_API: &str = "registry-1.docker.io";
/// An index is accepted only so that the error can say that the reference has no component.
const MANIFEST_TYPES: &str = "application/vnd.oci.image.manifest.v1+json, application/vnd.oci.image.index.v1+json, \
                              application/vnd.docker.distribution.manifest.v2+json";
/// For a manifest or a token. The specification lets registries limit a manifest to this size.
const DOCUMENT_LIMITS: Limits = Limits { timeout: Duration::from_secs(20), bytes: 4 << 20 };
const COMPONENT_LIMITS: Limits = Limits { timeout: Duration::from_secs(300), bytes: MODULE_BYTES_MAX as usize };

#[derive(Debug, thiserror::Error)]
pub enum PullError {
    #[error(transparent)]
    Request(#[from] DownloadError),
    #[error("the registry responded with {0}")]
    Status(StatusCode),
    #[error("the registry sent an invalid {0}")]
    InvalidResponse(&'static str),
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
            PullError::Status(StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN) => {
                "check the name, and set `registry` in the service or a password in [[registry]] of cluster.toml"
            }
            PullError::Status(StatusCode::NOT_FOUND) => "check the name and the tag",
            PullError::LayerCount(_) => "push the component with `wkg oci push`; for a container, use `image`",
            PullError::TooLarge(_) => "build it for release, and strip it",
            _ => "check that the servers can reach the registry, and try again",
        }
    }
}

/// The `Authorization` header for a user name and a password.
pub struct Credentials(HeaderValue);

impl Credentials {
    pub fn new(username: &str, password: &str) -> Credentials {
        let value = format!("Basic {}", STANDARD.encode(format!("{username}:{password}")));
        Credentials(HeaderValue::from_str(&value).expect("Base64 is valid in a header"))
    }
}

/// The parts of a valid reference.
#[derive(Debug, PartialEq, Eq)]
struct Reference {
    host: String,
    name: String,
    /// A tag, or `sha256:…`.
    version: String,
}

impl Reference {
    fn parse(text: &str) -> Reference {
        let host = registry_host(text);
        let path = text.split_once('/').filter(|(first, _)| is_host_component(first)).map_or(text, |(_, path)| path);
        let (path, digest) = path.split_once('@').map_or((path, None), |(path, digest)| (path, Some(digest)));
        let (name, tag) = path.split_once(':').unwrap_or((path, "latest"));
        let version = digest.unwrap_or(tag).to_owned();

        match host.as_str() {
            DOCKER_HUB if name.contains('/') => Reference { host: DOCKER_HUB_API.into(), name: name.into(), version },
            DOCKER_HUB => Reference { host: DOCKER_HUB_API.into(), name: format!("library/{name}"), version },
            _ => Reference { host, name: name.to_owned(), version },
        }
    }

    /// As in Docker, only such a registry may use plain HTTP.
    fn is_loopback(&self) -> bool {
        let Ok(uri) = self.host.parse::<Uri>() else { return false };
        let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
        host == "localhost" || host.parse::<IpAddr>().is_ok_and(|address| address.is_loopback())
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

/// The response of a token service, which has either field or both.
#[derive(Deserialize)]
struct Token {
    token: Option<String>,
    access_token: Option<String>,
}

pub struct Repository {
    client: Client,
    reference: Reference,
    scheme: &'static str,
    credentials: Option<Credentials>,
    /// The response to the registry's last challenge.
    authorization: Option<HeaderValue>,
}

impl Repository {
    pub async fn open(reference: &str, credentials: Option<Credentials>) -> Repository {
        let reference = Reference::parse(reference);
        let authority_file = PathBuf::from(format!("/etc/docker/certs.d/{}/ca.crt", reference.host));
        let creating = spawn_blocking(move || Client::new(authority_file.is_file().then_some(&*authority_file)));
        let client = creating.await.expect("creating a client does not panic");

        Repository { client, reference, scheme: "https", credentials, authorization: None }
    }

    /// The hexadecimal digest of the component.
    pub async fn find_component(&mut self) -> Result<String, PullError> {
        let path = format!("manifests/{}", self.reference.version);
        let manifest = match self.get(&path, DOCUMENT_LIMITS).await {
            Err(PullError::Request(DownloadError::Request(RequestError::Unreachable { .. })))
                if self.reference.is_loopback() =>
            {
                self.scheme = "http";
                self.get(&path, DOCUMENT_LIMITS).await?
            }
            result => result?,
        };

        if self.reference.version.strip_prefix("sha256:").is_some_and(|pinned| pinned != sha256_hex(&manifest)) {
            return Err(PullError::DigestMismatch);
        }
        component_digest(&manifest)
    }

    pub async fn download(&mut self, digest: &str) -> Result<Bytes, PullError> {
        let bytes = self.get(&format!("blobs/sha256:{digest}"), COMPONENT_LIMITS).await?;
        let content = bytes.clone();
        let found = spawn_blocking(move || sha256_hex(&content)).await.expect("hashing does not panic");
        if found == digest { Ok(bytes) } else { Err(PullError::DigestMismatch) }
    }

    async fn get(&mut self, path: &str, limits: Limits) -> Result<Bytes, PullError> {
        let url = format!("{}://{}/v2/{}/{path}", self.scheme, self.reference.host, self.reference.name);
        let mut response = self.send(&url, self.authorization.as_ref(), limits).await?;

        if response.status() == StatusCode::UNAUTHORIZED {
            let challenge = response.headers().get(WWW_AUTHENTICATE).and_then(|value| value.to_str().ok());
            self.authorization = self.authenticate(challenge.unwrap_or_default()).await?;
            response = self.send(&url, self.authorization.as_ref(), limits).await?;
        }
        successful_body(response)
    }

    async fn authenticate(&self, challenge: &str) -> Result<Option<HeaderValue>, PullError> {
        let basic = self.credentials.as_ref().map(|Credentials(header)| header);
        if !challenge.split(' ').next().is_some_and(|scheme| scheme.eq_ignore_ascii_case("bearer")) {
            return Ok(basic.cloned());
        }

        let url = token_url(challenge, &self.reference.name).ok_or(PullError::InvalidResponse("challenge"))?;
        if self.scheme == "https" && !url.starts_with("https://") {
            return Err(PullError::InvalidResponse("challenge, whose token service does not use HTTPS"));
        }

        let body = successful_body(self.send(&url, basic, DOCUMENT_LIMITS).await?)?;
        let token = serde_json::from_slice::<Token>(&body).ok().and_then(|token| token.token.or(token.access_token));
        let header = token.and_then(|token| HeaderValue::from_str(&format!("Bearer {token}")).ok());
        header.map(Some).ok_or(PullError::InvalidResponse("token"))
    }

    async fn send(
        &self,
        url: &str,
        authorization: Option<&HeaderValue>,
        limits: Limits,
    ) -> Result<Response<Bytes>, PullError> {
        let uri: Uri = url.parse().map_err(|_| PullError::InvalidResponse("URL"))?;
        let mut headers = HeaderMap::from_iter([(ACCEPT, HeaderValue::from_static(MANIFEST_TYPES))]);
        headers.append(ACCEPT, HeaderValue::from_static("*/*"));
        headers.extend(authorization.map(|value| (AUTHORIZATION, value.clone())));
        Ok(self.client.download_with_headers(&uri, &headers, limits).await?)
    }
}

fn successful_body(response: Response<Bytes>) -> Result<Bytes, PullError> {
    if response.status().is_success() { Ok(response.into_body()) } else { Err(PullError::Status(response.status())) }
}

/// The URL of a pull token, from a challenge such as `Bearer realm="https://auth.test/token",service="registry.test"`.
fn token_url(challenge: &str, name: &str) -> Option<String> {
    // The quotes divide the text into alternating keys and values.
    let parts: Vec<&str> = challenge.split('"').collect();
    let parameter = |key: &str| parts.chunks_exact(2).find(|pair| pair[0].ends_with(key)).map(|pair| pair[1]);

    let realm = parameter("realm=")?;
    let separator = if realm.contains('?') { '&' } else { '?' };
    let service = parameter("service=").map(|service| format!("&service={}", service.replace(' ', "%20")));
    Some(format!("{realm}{separator}scope=repository:{name}:pull{}", service.unwrap_or_default()))
}

/// Accepts `application/wasm`, and the older media types that end with `+wasm`.
fn component_digest(manifest: &[u8]) -> Result<String, PullError> {
    let Manifest { mut layers } =
        serde_json::from_slice(manifest).map_err(|_| PullError::InvalidResponse("manifest"))?;
    layers.retain(|layer| layer.media_type.ends_with("wasm"));
    let [layer] = layers.as_slice() else { return Err(PullError::LayerCount(layers.len())) };
    if layer.size > MODULE_BYTES_MAX {
        return Err(PullError::TooLarge(layer.size));
    }

    let digest = layer.digest.strip_prefix("sha256:").filter(|digest| is_sha256(digest));
    digest.map(str::to_owned).ok_or(PullError::InvalidResponse("digest"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reference_has_the_defaults_of_an_image() {
        for (text, expected, is_loopback) in [
            ("ghcr.io/acme/api:1.2", "ghcr.io acme/api 1.2", false),
            ("localhost:5000/api", "localhost:5000 api latest", true),
            ("127.0.0.1:5000/a/b:1@sha256:00", "127.0.0.1:5000 a/b sha256:00", true),
            ("acme/api", "registry-1.docker.io acme/api latest", false),
            ("docker.io/api:2", "registry-1.docker.io library/api 2", false),
        ] {
            let reference = Reference::parse(text);
            assert_eq!(format!("{} {} {}", reference.host, reference.name, reference.version), expected);
            assert_eq!(reference.is_loopback(), is_loopback, "{text}");
        }
    }

    #[test]
    fn a_token_is_requested_only_for_pulling_the_repository() {
        let challenge = r#"Bearer scope="repository:a:pull,push", realm="https://auth.test/t",service="r.test""#;
        assert_eq!(
            token_url(challenge, "a/b").unwrap(),
            "https://auth.test/t?scope=repository:a/b:pull&service=r.test"
        );
        assert_eq!(
            token_url(r#"Bearer realm="https://a.test/?x""#, "a").unwrap(),
            "https://a.test/?x&scope=repository:a:pull"
        );
        assert_eq!(token_url(r#"Bearer service="r.test""#, "a"), None);
    }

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
        assert!(matches!(find(&[(wasm.0, "../../x", 1)]), Err(PullError::InvalidResponse(_))));
    }
}
