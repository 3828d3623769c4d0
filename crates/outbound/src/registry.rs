//! The requests of the OCI distribution protocol to one repository, behind Basic or token authentication.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use hyper::header::{ACCEPT, AUTHORIZATION, HeaderMap, HeaderValue, WWW_AUTHENTICATE};
use hyper::{Method, Response, StatusCode, Uri};
use serde_json::Value;

use crate::{Client, DownloadError, Limits, RequestError};

/// The host that serves the API of Docker Hub.
pub const DOCKER_HUB_API: &str = "registry-1.docker.io";
/// For a manifest or a token. The specification lets registries limit a manifest to this size.
pub const DOCUMENT_LIMITS: Limits = Limits { timeout: Duration::from_secs(20), bytes: 4 << 20 };
/// The types that an engine accepts. With others, a registry may report the digest of another manifest than it pulls.
const MANIFEST_TYPES: [&str; 5] = [
    "application/vnd.oci.image.index.v1+json",
    "application/vnd.oci.image.manifest.v1+json",
    "application/vnd.docker.distribution.manifest.list.v2+json",
    "application/vnd.docker.distribution.manifest.v2+json",
    "*/*",
];

#[derive(Debug, thiserror::Error)]
pub enum RegistryError {
    #[error(transparent)]
    Request(#[from] DownloadError),
    #[error("the registry responded with {0}")]
    Status(StatusCode),
    #[error("the registry sent an invalid {0}")]
    InvalidResponse(&'static str),
}

/// The `Authorization` header for a user name and a password.
#[derive(Debug, Clone)]
pub struct Credentials(HeaderValue);

impl Credentials {
    pub fn new(username: &str, password: &str) -> Credentials {
        let value = format!("Basic {}", STANDARD.encode(format!("{username}:{password}")));
        let mut value = HeaderValue::from_str(&value).expect("Base64 is valid in a header");
        value.set_sensitive(true);
        Credentials(value)
    }
}

#[derive(Debug)]
pub struct Repository {
    client: Client,
    /// The scheme and the host, and for a mirror also a path.
    base_url: String,
    name: String,
    credentials: Option<Credentials>,
    /// Whether plain HTTP is tried if HTTPS is unavailable.
    is_insecure: bool,
    /// The response to the registry's last challenge.
    authorization: Option<HeaderValue>,
}

impl Repository {
    pub fn new(client: Client, base_url: &str, name: &str, credentials: Option<Credentials>) -> Repository {
        let base_url = base_url.trim_end_matches('/').to_owned();
        Repository { client, base_url, name: name.to_owned(), credentials, is_insecure: false, authorization: None }
    }

    #[must_use]
    pub fn insecure_if(self, is_insecure: bool) -> Repository {
        Repository { is_insecure, ..self }
    }

    /// The digest of a tag, from a HEAD request, which Docker Hub does not count as a pull.
    pub async fn digest(&mut self, tag: &str) -> Result<String, RegistryError> {
        let response = self.request(Method::HEAD, &format!("manifests/{tag}"), DOCUMENT_LIMITS).await?;
        let digest = response.headers().get("docker-content-digest").and_then(|value| value.to_str().ok());
        digest.map(str::to_owned).ok_or(RegistryError::InvalidResponse("digest"))
    }

    /// `path` is relative to the repository, such as `manifests/latest`.
    pub async fn get(&mut self, path: &str, limits: Limits) -> Result<Bytes, RegistryError> {
        self.request(Method::GET, path, limits).await.map(Response::into_body)
    }

    async fn request(&mut self, method: Method, path: &str, limits: Limits) -> Result<Response<Bytes>, RegistryError> {
        let mut response = match self.send(&method, path, limits).await {
            Err(RegistryError::Request(DownloadError::Request(RequestError::Unreachable { .. })))
                if self.is_insecure =>
            {
                self.base_url = self.base_url.replacen("https://", "http://", 1);
                self.send(&method, path, limits).await?
            }
            result => result?,
        };

        if response.status() == StatusCode::UNAUTHORIZED {
            let challenge = response.headers().get(WWW_AUTHENTICATE).and_then(|value| value.to_str().ok());
            self.authorization = self.authenticate(challenge.unwrap_or_default()).await?;
            response = self.send(&method, path, limits).await?;
        }
        check_status(response)
    }

    async fn authenticate(&self, challenge: &str) -> Result<Option<HeaderValue>, RegistryError> {
        let basic = self.credentials.as_ref().map(|Credentials(header)| header);
        if !challenge.split(' ').next().is_some_and(|scheme| scheme.eq_ignore_ascii_case("bearer")) {
            return Ok(basic.cloned());
        }

        let url = token_url(challenge, &self.name).ok_or(RegistryError::InvalidResponse("challenge"))?;
        if self.base_url.starts_with("https://") && !url.starts_with("https://") {
            return Err(RegistryError::InvalidResponse("challenge, whose token service does not use HTTPS"));
        }

        // A token service sends either field, or both.
        let response = check_status(self.send_to(&Method::GET, &url, basic, DOCUMENT_LIMITS).await?)?;
        let body: Value = serde_json::from_slice(response.body()).unwrap_or_default();
        let token = body["token"].as_str().or(body["access_token"].as_str());
        let header = token.and_then(|token| HeaderValue::from_str(&format!("Bearer {token}")).ok());
        header.map(Some).ok_or(RegistryError::InvalidResponse("token"))
    }

    async fn send(&self, method: &Method, path: &str, limits: Limits) -> Result<Response<Bytes>, RegistryError> {
        let url = format!("{}/v2/{}/{path}", self.base_url, self.name);
        self.send_to(method, &url, self.authorization.as_ref(), limits).await
    }

    async fn send_to(
        &self,
        method: &Method,
        url: &str,
        authorization: Option<&HeaderValue>,
        limits: Limits,
    ) -> Result<Response<Bytes>, RegistryError> {
        let uri: Uri = url.parse().map_err(|_| RegistryError::InvalidResponse("URL"))?;
        let mut headers = HeaderMap::from_iter(MANIFEST_TYPES.map(|name| (ACCEPT, HeaderValue::from_static(name))));
        headers.extend(authorization.map(|value| (AUTHORIZATION, value.clone())));
        Ok(self.client.send_with_redirects(method, &uri, &headers, limits).await?)
    }
}

fn check_status(response: Response<Bytes>) -> Result<Response<Bytes>, RegistryError> {
    if response.status().is_success() { Ok(response) } else { Err(RegistryError::Status(response.status())) }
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

#[cfg(test)]
mod tests {
    use super::*;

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
}
