//! The messages of forward authentication: another service receives the head of each request and decides whether it may
//! pass. The headers that identify the user always come from that service, never from the client.

use std::net::IpAddr;

use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use http::{Method, Uri};
use orca_model::id::ServiceName;
use orca_model::spec::edge;

use super::headers::remove_all_spellings;
use crate::proxy::protocol::header::{X_FORWARDED_FOR, X_FORWARDED_HOST};

static X_FORWARDED_METHOD: HeaderName = HeaderName::from_static("x-forwarded-method");
static X_FORWARDED_URI: HeaderName = HeaderName::from_static("x-forwarded-uri");
static X_REAL_IP: HeaderName = HeaderName::from_static("x-real-ip");

/// The headers that are not sent to the authorization service. Some describe the body or the requested resource. The
/// others describe the request, and a trusted proxy may have passed them on from its client.
static WITHHELD_HEADERS: [HeaderName; 15] = [
    header::CONTENT_LENGTH,
    header::CONTENT_TYPE,
    header::EXPECT,
    header::RANGE,
    header::IF_MATCH,
    header::IF_NONE_MATCH,
    header::IF_MODIFIED_SINCE,
    header::IF_UNMODIFIED_SINCE,
    header::FORWARDED,
    HeaderName::from_static("x-forwarded-method"),
    HeaderName::from_static("x-forwarded-uri"),
    HeaderName::from_static("x-original-method"),
    HeaderName::from_static("x-original-uri"),
    HeaderName::from_static("x-original-url"),
    HeaderName::from_static("x-real-ip"),
];

/// The `forward_auth` rule of a service.
#[derive(Debug)]
pub struct ForwardAuth {
    pub service: ServiceName,
    /// `None` if the stored path is invalid. No request passes then.
    pub target: Option<Uri>,
    /// The rule's `copy_headers`: the headers that identify the user.
    identity_headers: Vec<HeaderName>,
}

/// The request that is to be authorized.
#[derive(Debug)]
pub struct OriginalRequest<'a> {
    pub method: &'a Method,
    /// The normalized target.
    pub uri: &'a Uri,
    /// The client's address, as the service's `allow` and `deny` lists see it.
    pub client: IpAddr,
    /// See [`ForwardAuth::credentials`].
    pub credentials: HeaderMap,
}

impl ForwardAuth {
    pub fn new(protected: &ServiceName, auth: &edge::ForwardAuth) -> ForwardAuth {
        ForwardAuth {
            service: auth.service_name(&protected.project),
            target: auth.path.parse().ok(),
            identity_headers: auth.copy_headers.iter().filter_map(|name| name.parse().ok()).collect(),
        }
    }

    /// The client's credentials that are among `copy_headers`. The replica must not receive them, but the authorization
    /// service needs them, for example to exchange a token.
    pub fn credentials(&self, headers: &HeaderMap) -> HeaderMap {
        let mut credentials = HeaderMap::new();
        for name in
            self.identity_headers.iter().filter(|name| **name == header::AUTHORIZATION || **name == header::COOKIE)
        {
            for value in headers.get_all(name) {
                credentials.append(name.clone(), value.clone());
            }
        }
        credentials
    }

    /// Removes the headers or trailers that only the authorization service may set.
    pub fn remove_identity(&self, headers: &mut HeaderMap) {
        remove_all_spellings(headers, &self.identity_headers);
    }

    /// Copies the user's identity from the response of the authorization service.
    pub fn copy_identity(&self, response: &HeaderMap, request: &mut HeaderMap) {
        for name in &self.identity_headers {
            for value in response.get_all(name) {
                request.append(name.clone(), value.clone());
            }
        }
    }
}

/// Turns a copy of a request's headers into those of its authorization request.
pub fn set_auth_request_headers(headers: &mut HeaderMap, original_request: OriginalRequest<'_>) -> Option<()> {
    let OriginalRequest { method, uri, client, credentials } = original_request;
    remove_all_spellings(headers, &WITHHELD_HEADERS);
    headers.extend(credentials);
    // Authorization services read the first address of the list, which a client can write behind a trusted proxy.
    let client = HeaderValue::from_str(&client.to_string()).ok()?;
    headers.insert(&X_FORWARDED_FOR, client.clone());
    headers.insert(&X_REAL_IP, client);
    let target = uri.path_and_query().map_or("/", |target| target.as_str());
    headers.insert(&X_FORWARDED_METHOD, HeaderValue::from_str(method.as_str()).ok()?);
    headers.insert(&X_FORWARDED_URI, HeaderValue::from_str(target).ok()?);
    // The decision must be about the host that selected the route.
    let host = headers.get(header::HOST)?.clone();
    headers.insert(&X_FORWARDED_HOST, host);
    Some(())
}
