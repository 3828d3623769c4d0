//! Downloads the files of Git LFS with its batch API and the basic transfer adapter. The `git-lfs` program is not used,
//! because it would connect to any address that the repository or the host names. Here every URL is subject to the host
//! rules, and the repository's credential is sent only to its own origin.

use std::net::IpAddr;
use std::process::Stdio;
use std::time::Duration;

use aws_lc_rs::digest::{SHA256, digest};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use hyper::header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE, HeaderMap, HeaderName, HeaderValue, LOCATION};
use hyper::{Method, Request, Response, Uri};
use orca_model::collections::SortedMap;
use orca_model::git::repo::{Repo, Scheme};
use orca_model::image::is_sha256;
use orca_outbound::{Client, Limits, RequestError, describe_response};
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::process::Command;
use tokio::time::timeout;

use super::output::read_limited_output;
use super::remote::UrlParts;
use super::{FETCH_TIMEOUT, FetchRequest, GitError, Mirror, basic_credentials, resolve_allowed_address, search_path};

/// A pointer file is smaller than this.
pub const POINTER_BYTES_MAX: u64 = 1024;
/// The number of objects in one batch request that hosts accept.
pub const BATCH_OBJECTS_MAX: usize = 100;
const POINTER_VERSIONS: [&str; 2] =
    ["version https://git-lfs.github.com/spec/v1", "version https://hawser.github.com/spec/v1"];
const MEDIA_TYPE: &str = "application/vnd.git-lfs+json";
const BATCH_LIMITS: Limits = Limits { timeout: FETCH_TIMEOUT, bytes: 4 << 20 };
const DOWNLOAD_TIMEOUT: Duration = Duration::from_secs(300);
/// Room for an error page in place of a small file.
const ERROR_BYTES_MAX: usize = 64 << 10;
/// A host redirects once, to its object store.
const REDIRECTS_MAX: usize = 5;

/// The content of a pointer file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Pointer {
    oid: String,
    pub size: u64,
}

/// The LFS server of one repository.
pub struct LfsServer<'a> {
    request: FetchRequest<'a>,
    endpoint: Action,
    clients: SortedMap<IpAddr, Client>,
}

/// The response to a batch request.
#[derive(Deserialize)]
pub struct Batch {
    objects: Vec<BatchObject>,
}

#[derive(Deserialize)]
struct BatchObject {
    oid: String,
    actions: Option<Actions>,
    error: Option<ObjectError>,
}

#[derive(Deserialize)]
struct Actions {
    download: Option<Action>,
}

#[derive(Deserialize)]
struct ObjectError {
    message: String,
}

/// A URL and the headers that authorize requests for it.
#[derive(Clone, Deserialize)]
struct Action {
    #[serde(default)]
    href: String,
    header: Option<SortedMap<String, String>>,
}

/// URLs may contain signatures, so only their hosts are shown.
#[derive(Debug, thiserror::Error)]
pub enum LfsError {
    #[error(transparent)]
    Git(#[from] GitError),
    #[error(transparent)]
    Request(#[from] RequestError),
    #[error("the LFS server has an invalid URL or header")]
    InvalidAction,
    #[error("{0} is not encrypted; an administrator can add it to `allow_hosts` under [gitops] in cluster.toml")]
    Unencrypted(String),
    #[error("the request to {host} failed: {response}")]
    Status { host: String, response: String },
    #[error("the request was redirected more than {REDIRECTS_MAX} times")]
    TooManyRedirects,
    #[error("the response of the LFS server is invalid")]
    InvalidResponse(#[from] serde_json::Error),
    #[error("the LFS server does not provide it ({0}); run `git lfs push --all`")]
    Unavailable(String),
    #[error("the LFS server sent other content than the commit names")]
    Corrupt,
}

impl Pointer {
    pub fn parse(bytes: &[u8]) -> Option<Pointer> {
        let mut lines = str::from_utf8(bytes).ok()?.lines();
        lines.next().filter(|line| POINTER_VERSIONS.contains(line))?;

        let oid = lines.find_map(|line| line.strip_prefix("oid sha256:")).filter(|oid| is_sha256(oid))?;
        let size = lines.find_map(|line| line.strip_prefix("size "))?.parse().ok()?;
        Some(Pointer { oid: oid.to_owned(), size })
    }
}

impl<'a> LfsServer<'a> {
    /// `configured_url` is `lfs.url` of the repository's `.lfsconfig`.
    pub async fn discover(
        mirror: &Mirror,
        request: FetchRequest<'a>,
        configured_url: Option<&str>,
    ) -> Result<LfsServer<'a>, LfsError> {
        let mut endpoint = Action { href: configured_url.unwrap_or_default().to_owned(), header: None };
        if configured_url.is_none() && request.repo.scheme() == Scheme::Ssh {
            endpoint = authenticate_over_ssh(mirror, request).await?.unwrap_or(endpoint);
        }
        if endpoint.href.is_empty() {
            endpoint.href = default_endpoint(request.repo);
        }
        Ok(LfsServer { request, endpoint, clients: SortedMap::new() })
    }

    /// Requests the URLs of these objects.
    pub async fn request_batch(&mut self, pointers: &[&Pointer]) -> Result<Batch, LfsError> {
        let href = format!("{}/objects/batch", self.endpoint.href.trim_end_matches('/'));
        let body = json!({ "operation": "download", "transfers": ["basic"], "objects": pointers }).to_string();
        let action = Action { href, ..self.endpoint.clone() };
        let response = self.send(&action, Some(Bytes::from(body)), BATCH_LIMITS).await?;
        Ok(serde_json::from_slice(&response)?)
    }

    /// Downloads and verifies an object of the batch.
    pub async fn download(&mut self, batch: &Batch, pointer: &Pointer) -> Result<Bytes, LfsError> {
        let object = batch.objects.iter().find(|object| object.oid == pointer.oid);
        let Some(action) = object.and_then(|object| object.actions.as_ref()?.download.as_ref()) else {
            let message = object.and_then(|object| object.error.as_ref()).map(|error| error.message.clone());
            return Err(LfsError::Unavailable(message.unwrap_or_else(|| "no reason given".to_owned())));
        };

        let bytes = usize::try_from(pointer.size).unwrap_or(usize::MAX).max(ERROR_BYTES_MAX);
        let content = self.send(action, None, Limits { timeout: DOWNLOAD_TIMEOUT, bytes }).await?;
        let is_intact = content.len() as u64 == pointer.size && hex::encode(digest(&SHA256, &content)) == pointer.oid;
        if is_intact { Ok(content) } else { Err(LfsError::Corrupt) }
    }

    /// Sends a GET request, or a POST request with this body, and follows redirects. Returns the body of the response.
    async fn send(&mut self, action: &Action, body: Option<Bytes>, limits: Limits) -> Result<Bytes, LfsError> {
        let first_uri: Uri = action.href.parse().map_err(|_| LfsError::InvalidAction)?;
        let mut uri = first_uri.clone();

        for _ in 0..=REDIRECTS_MAX {
            let origin = Origin::new(&uri)?;
            let mut request = Request::new(body.clone().unwrap_or_default());
            *request.uri_mut() = uri.clone();
            *request.headers_mut() =
                self.build_headers(&origin, (origin == Origin::new(&first_uri)?).then_some(action))?;
            if body.is_some() {
                *request.method_mut() = Method::POST;
                request.headers_mut().insert(ACCEPT, HeaderValue::from_static(MEDIA_TYPE));
                request.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(MEDIA_TYPE));
            }

            let client = self.connect(&origin).await?;
            let response = Box::pin(client.send(request, limits)).await?;
            if response.status().is_success() {
                return Ok(response.into_body());
            }
            uri = redirect_target(&uri, &response)
                .ok_or_else(|| LfsError::Status { host: origin.host, response: describe_response(&response) })?;
        }
        Err(LfsError::TooManyRedirects)
    }

    fn build_headers(&self, origin: &Origin, action: Option<&Action>) -> Result<HeaderMap, LfsError> {
        let mut headers = HeaderMap::new();
        for (name, value) in action.and_then(|action| action.header.as_ref()).into_iter().flatten() {
            let name = HeaderName::try_from(name.as_str()).map_err(|_| LfsError::InvalidAction)?;
            let value = HeaderValue::try_from(value.as_str()).map_err(|_| LfsError::InvalidAction)?;
            headers.try_insert(name, value).map_err(|_| LfsError::InvalidAction)?;
        }

        let FetchRequest { repo, credential, .. } = self.request;
        let is_own_origin =
            *origin == Origin { scheme: repo.scheme(), host: repo.host().to_owned(), port: repo.port() };
        if let Some(credential) = credential.filter(|_| is_own_origin && !headers.contains_key(AUTHORIZATION)) {
            let login = format!("Basic {}", STANDARD.encode(&*basic_credentials(credential.expose())));
            headers.insert(AUTHORIZATION, HeaderValue::try_from(login).expect("Base64 is valid in a header"));
        }
        Ok(headers)
    }

    /// A client for an address of the origin that the rules allow.
    async fn connect(&mut self, origin: &Origin) -> Result<Client, LfsError> {
        let rules = self.request.rules;
        if origin.scheme == Scheme::Http && !rules.allows(&origin.host) {
            return Err(LfsError::Unencrypted(origin.host.clone()));
        }

        let address = resolve_allowed_address(&origin.host, origin.port, rules).await?;
        Ok(self.clients.entry(address).or_insert_with(|| Client::with_address(address)).clone())
    }
}

#[derive(PartialEq, Eq)]
struct Origin {
    scheme: Scheme,
    host: String,
    port: u16,
}

impl Origin {
    fn new(uri: &Uri) -> Result<Origin, LfsError> {
        let scheme = match uri.scheme_str() {
            Some("https") => Scheme::Https,
            Some("http") => Scheme::Http,
            Some(_) | None => return Err(LfsError::InvalidAction),
        };
        let host = uri.host().ok_or(LfsError::InvalidAction)?.trim_matches(['[', ']']).to_ascii_lowercase();
        let port = uri.port_u16().unwrap_or(if scheme == Scheme::Https { 443 } else { 80 });
        Ok(Origin { scheme, host, port })
    }
}

/// The endpoint and the token that the SSH host provides. `None` if it does not have the command.
async fn authenticate_over_ssh(mirror: &Mirror, request: FetchRequest<'_>) -> Result<Option<Action>, GitError> {
    let FetchRequest { repo, credential, rules, .. } = request;
    let address = resolve_allowed_address(repo.host(), repo.port(), rules).await?;
    let ssh = mirror.ssh_command(repo, address, credential).await?;

    let UrlParts { origin, path } = UrlParts::new(repo);
    let mut command = Command::new("/bin/sh");
    command.args(["-c", &format!("exec {ssh} \"$@\""), "ssh", "-p", &repo.port().to_string()]);
    if let Some((user, _)) = origin.trim_start_matches("ssh://").split_once('@') {
        command.args(["-l", user]);
    }
    let root = if origin.starts_with("ssh://") { "/" } else { "" };
    command.args(["--", repo.host(), &format!("git-lfs-authenticate {root}{path} download")]);
    command.env_clear().env("PATH", search_path()).env("HOME", &mirror.directory).stdin(Stdio::null());

    let result = timeout(FETCH_TIMEOUT, read_limited_output(&mut command)).await;
    mirror.remove_key_file().await;
    let output = result.map_err(|_| GitError::TimedOut { repo: repo.clone() })??;
    Ok(output.filter(|output| output.status.success()).and_then(|output| serde_json::from_slice(&output.stdout).ok()))
}

fn default_endpoint(repo: &Repo) -> String {
    let UrlParts { origin, path } = UrlParts::new(repo);
    let origin = if repo.scheme() == Scheme::Ssh { format!("https://{}/", repo.host()) } else { origin.to_owned() };
    format!("{origin}{}.git/info/lfs", path.trim_start_matches('/').trim_end_matches(".git"))
}

fn redirect_target(uri: &Uri, response: &Response<Bytes>) -> Option<Uri> {
    let location = response.headers().get(LOCATION).filter(|_| response.status().is_redirection())?.to_str().ok()?;
    if location.starts_with('/') {
        return format!("{}://{}{location}", uri.scheme_str()?, uri.authority()?).parse().ok();
    }
    location.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_complete_pointer_is_parsed() {
        let oid = "a".repeat(64);
        let text = format!("{}\noid sha256:{oid}\nsize 7\n", POINTER_VERSIONS[0]);
        assert_eq!(Pointer::parse(text.as_bytes()), Some(Pointer { oid, size: 7 }));

        for length in 0..text.len() - 1 {
            assert_eq!(Pointer::parse(&text.as_bytes()[..length]), None, "{length}");
        }
        assert_eq!(Pointer::parse(format!("# {text}").as_bytes()), None);
    }

    #[test]
    fn the_default_endpoint_follows_from_every_form_of_url() {
        for url in ["https://a.test/org/app", "https://a.test/org/app.git/", "git@a.test:org/app.git"] {
            assert_eq!(default_endpoint(&url.parse().unwrap()), "https://a.test/org/app.git/info/lfs");
        }
    }
}
