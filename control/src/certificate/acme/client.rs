//! The HTTPS client for an ACME CA. It distinguishes rejections, unreachable servers and requests to retry later.

use std::path::Path;
use std::pin::Pin;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use http_body_util::BodyExt as _;
use hyper::header::RETRY_AFTER;
use hyper::{Request, Response, StatusCode, Uri};
use instant_acme::{BodyWrapper, BytesResponse, Error, HttpClient, Problem};
use orca_model::time::Timestamp;
use orca_outbound::{self as outbound, Limits};

/// The limits for one response. A CA may sign before it responds, and chains are a few KiB.
const LIMITS: Limits = Limits { timeout: Duration::from_secs(30), bytes: 1 << 20 };

/// The longest `Retry-After` that is honored, so that a wrong clock at the CA cannot prevent a renewal.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(7 * 24 * 60 * 60);

/// The reason that a request got no usable response.
#[derive(Debug, thiserror::Error)]
pub enum AcmeError {
    #[error(transparent)]
    Request(#[from] outbound::RequestError),
    #[error("{host} responded with {status}{}", .problem.as_ref().map_or_else(String::new, |problem| format!(": {}", problem_text(problem))))]
    Refused { host: String, status: StatusCode, problem: Option<Problem>, retry_at: Option<Timestamp> },
    #[error("`{0}` is not a valid CA URL; it must start with https://")]
    InvalidUrl(Uri),
}

/// The user-facing text of a problem.
pub fn problem_text(problem: &Problem) -> String {
    let detail =
        problem.subproblems.iter().find_map(|subproblem| subproblem.detail.as_ref()).or(problem.detail.as_ref());
    detail.or(problem.r#type.as_ref()).cloned().unwrap_or_else(|| "no reason was given".to_owned())
}

/// An HTTPS-only client for a CA.
#[derive(Clone)]
pub struct Client(pub outbound::Client);

impl Client {
    /// Trusts the system roots, and the CAs in the file if one is given.
    pub fn new(root: Option<&Path>) -> Client {
        Client(outbound::Client::new(root))
    }

    async fn send_request(&self, request: Request<BodyWrapper<Bytes>>) -> Result<BytesResponse, AcmeError> {
        let uri = request.uri();
        let Some(host) = uri.host().filter(|_| uri.scheme_str() == Some("https")).map(str::to_owned) else {
            return Err(AcmeError::InvalidUrl(outbound::without_credentials(uri)));
        };

        let (parts, body) = request.into_parts();
        let body = match body.collect().await {
            Ok(body) => body.to_bytes(),
            Err(never) => match never {},
        };

        let response = self.0.send(Request::from_parts(parts, body), LIMITS).await?;
        // A bad request is returned to the caller, which may have to retry with another nonce.
        if response.status().as_u16() > 400 {
            return Err(rejection_error(&host, &response));
        }

        let (parts, body) = response.into_parts();
        Ok(BytesResponse { parts, body: Box::new(body) })
    }
}

fn rejection_error(host: &str, response: &Response<Bytes>) -> AcmeError {
    let retry_after = response.headers().get(RETRY_AFTER).and_then(|after| after.to_str().ok());
    let retry_at = retry_after.and_then(|after| retry_at(after.trim(), SystemTime::now()));
    let problem = serde_json::from_slice(response.body()).ok();
    AcmeError::Refused { host: host.to_owned(), status: response.status(), problem, retry_at }
}

/// Converts a `Retry-After` value, in seconds or as a date, to a timestamp.
fn retry_at(after: &str, now: SystemTime) -> Option<Timestamp> {
    let wait = match after.parse() {
        Ok(seconds) => Duration::from_secs(seconds),
        Err(_) => httpdate::parse_http_date(after).ok()?.duration_since(now).unwrap_or_default(),
    };
    let since = now.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    Some(Timestamp::default() + since + wait.min(RETRY_AFTER_MAX))
}

impl HttpClient for Client {
    fn request(
        &self,
        request: Request<BodyWrapper<Bytes>>,
    ) -> Pin<Box<dyn Future<Output = Result<BytesResponse, Error>> + Send>> {
        let client = self.clone();
        Box::pin(async move { client.send_request(request).await.map_err(|error| Error::Other(Box::new(error))) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_after_is_a_number_of_seconds_or_a_date() {
        let now = SystemTime::UNIX_EPOCH + Duration::from_secs(784_111_777);
        assert_eq!(retry_at("120", now), Some(Timestamp(784_111_897_000)));
        assert_eq!(retry_at("Sun, 06 Nov 1994 08:50:37 GMT", now), Some(Timestamp(784_111_837_000)));
        assert_eq!(retry_at("Sun, 06 Nov 1994 08:00:00 GMT", now), Some(Timestamp(784_111_777_000)));
        assert_eq!(retry_at("99999999999", now), Some(Timestamp(784_716_577_000)), "a week at most");
        assert_eq!(retry_at("soon", now), None);
    }
}
