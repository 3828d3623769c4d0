//! Downloads a file that may be behind redirects, as those of GitHub Releases are. A redirect never leaves HTTPS, and
//! the credentials of the first URL are sent only to its own server.

use bytes::Bytes;
use hyper::Method;
use hyper::header::{AUTHORIZATION, HeaderMap, LOCATION};
use hyper::{Request, Response, Uri};
use tokio::time::timeout;
use url::Url;

use crate::credentials::basic_auth;
use crate::{Client, Limits, RequestError, without_credentials};

/// GitHub needs two redirects, or three for a renamed repository. The limit ends a loop.
const REDIRECTS_MAX: usize = 10;

/// The reason why a download got no final response. Redirect targets contain signatures, so only hosts are shown.
#[derive(Debug, thiserror::Error)]
pub enum DownloadError {
    #[error(transparent)]
    Request(#[from] RequestError),
    #[error("the request was redirected more than {REDIRECTS_MAX} times; check the server for a redirect loop")]
    TooManyRedirects,
    #[error("{host} sent a redirect without a valid http:// or https:// location")]
    InvalidRedirect { host: String },
    #[error("{host} redirected from https:// to http://, which is not encrypted; fix the server's redirect")]
    InsecureRedirect { host: String },
}

impl Client {
    /// Sends a GET request, and returns the first response that is not a redirect. The timeout covers all requests.
    pub async fn download(&self, uri: &Uri, limits: Limits) -> Result<Response<Bytes>, DownloadError> {
        self.send_with_redirects(&Method::GET, uri, &HeaderMap::new(), limits).await
    }

    /// As [`download`](Client::download). Like credentials, the headers are sent only to the server of the first URL.
    pub(crate) async fn send_with_redirects(
        &self,
        method: &Method,
        uri: &Uri,
        headers: &HeaderMap,
        limits: Limits,
    ) -> Result<Response<Bytes>, DownloadError> {
        match timeout(limits.timeout, Box::pin(self.follow_redirects(method, uri, headers.clone(), limits))).await {
            Ok(result) => result,
            Err(_) => {
                let host = uri.host().unwrap_or_default().to_owned();
                Err(RequestError::Timeout { host, timeout: limits.timeout }.into())
            }
        }
    }

    async fn follow_redirects(
        &self,
        method: &Method,
        uri: &Uri,
        mut headers: HeaderMap,
        limits: Limits,
    ) -> Result<Response<Bytes>, DownloadError> {
        headers.extend(basic_auth(uri).map(|credentials| (AUTHORIZATION, credentials)));
        let mut target = without_credentials(uri);
        let first_url = Url::parse(&target.to_string()).map_err(|_| RequestError::Address(target.clone()))?;
        let mut url = first_url.clone();

        for _ in 0..=REDIRECTS_MAX {
            let mut request = Request::new(Bytes::new());
            *request.method_mut() = method.clone();
            *request.uri_mut() = target;
            if is_same_server(&first_url, &url) {
                request.headers_mut().clone_from(&headers);
            }

            let response = self.send(request, limits).await?;
            if !matches!(response.status().as_u16(), 301 | 302 | 303 | 307 | 308) {
                return Ok(response);
            }

            let location = response.headers().get(LOCATION).and_then(|value| str::from_utf8(value.as_bytes()).ok());
            let next_url = resolve_location(&url, location)?;
            target = next_url.as_str().parse().map_err(|_| DownloadError::InvalidRedirect { host: host_name(&url) })?;
            url = next_url;
        }

        Err(DownloadError::TooManyRedirects)
    }
}

/// Whether both URLs have the same origin, or `url` is the HTTPS form of `first_url` on the default ports.
fn is_same_server(first_url: &Url, url: &Url) -> bool {
    let has_default_ports = first_url.port().is_none() && url.port().is_none();
    first_url.origin() == url.origin() || (first_url.host() == url.host() && has_default_ports)
}

/// The target of a redirect from `url`.
fn resolve_location(url: &Url, location: Option<&str>) -> Result<Url, DownloadError> {
    let target = location.and_then(|location| url.join(location).ok());
    let Some(target) = target.filter(|target| matches!(target.scheme(), "http" | "https")) else {
        return Err(DownloadError::InvalidRedirect { host: host_name(url) });
    };

    if url.scheme() == "https" && target.scheme() == "http" {
        return Err(DownloadError::InsecureRedirect { host: host_name(url) });
    }
    Ok(target)
}

fn host_name(url: &Url) -> String {
    url.host_str().unwrap_or_default().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    const BASE: &str = "https://a.test/releases/latest/releases.txt?old";

    fn parse_url(text: &str) -> Url {
        Url::parse(text).unwrap()
    }

    #[test]
    fn a_location_may_be_relative_or_name_another_host() {
        for (location, expected) in [
            ("https://b.test/x?sig=a%2Fb%3D", "https://b.test/x?sig=a%2Fb%3D"),
            ("//b.test/x", "https://b.test/x"),
            ("/x", "https://a.test/x"),
            ("list.txt", "https://a.test/releases/latest/list.txt"),
            ("../v2/a b.txt", "https://a.test/releases/v2/a%20b.txt"),
            ("?new", "https://a.test/releases/latest/releases.txt?new"),
        ] {
            assert_eq!(resolve_location(&parse_url(BASE), Some(location)).unwrap().as_str(), expected);
        }
    }

    #[test]
    fn a_redirect_never_leaves_https() {
        for location in ["http://a.test/x", "HTTP://b.test"] {
            let result = resolve_location(&parse_url(BASE), Some(location));
            assert!(matches!(result, Err(DownloadError::InsecureRedirect { .. })), "{result:?}");
        }

        for location in [Some("file:///x"), Some("ftp://a.test/x"), Some("https://"), None] {
            let result = resolve_location(&parse_url(BASE), location);
            assert!(matches!(result, Err(DownloadError::InvalidRedirect { .. })), "{result:?}");
        }
    }

    #[test]
    fn another_host_or_port_is_another_server() {
        for (url, expected) in [
            ("http://A.test:80/x", true),
            ("https://a.test/x", true),
            ("http://a.test:8080/x", false),
            ("https://a.test:8443/x", false),
            ("http://files.a.test/x", false),
        ] {
            assert_eq!(is_same_server(&parse_url("http://a.test"), &parse_url(url)), expected, "{url}");
        }
    }
}
