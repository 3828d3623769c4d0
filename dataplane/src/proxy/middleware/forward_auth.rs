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

/// The response headers that override `Cache-Control` in CDNs and caching proxies.
static SHARED_CACHE_HEADERS: [HeaderName; 5] = [
    HeaderName::from_static("cdn-cache-control"),
    HeaderName::from_static("cloudflare-cdn-cache-control"),
    HeaderName::from_static("edge-control"),
    HeaderName::from_static("surrogate-control"),
    HeaderName::from_static("x-accel-expires"),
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

/// Adds the cookies of an approval to the response for the client, and forbids shared caches to store it: the replica
/// did not know that it would contain a user's session. The replica's cookies come last, so that a logout takes effect.
pub fn add_auth_cookies(cookies: Vec<HeaderValue>, response: &mut HeaderMap) {
    let replica_cookies: Vec<HeaderValue> = response.get_all(header::SET_COOKIE).iter().cloned().collect();
    response.remove(header::SET_COOKIE);
    for cookie in cookies.into_iter().chain(replica_cookies) {
        response.append(header::SET_COOKIE, cookie);
    }

    for name in &SHARED_CACHE_HEADERS {
        response.remove(name);
    }
    let cache_control = private_cache_control(response);
    response.insert(header::CACHE_CONTROL, cache_control);
}

/// `private`, and the directives of the response that concern a browser's cache. Quoted arguments are never copied, so
/// no cache can misread the result.
fn private_cache_control(response: &HeaderMap) -> HeaderValue {
    const KEPT: [&str; 8] = [
        "immutable",
        "max-age",
        "must-revalidate",
        "no-cache",
        "no-store",
        "no-transform",
        "stale-if-error",
        "stale-while-revalidate",
    ];

    let fields = response.get_all(header::CACHE_CONTROL).iter();
    let directives = fields.flat_map(|field| field.as_bytes().split(|byte| *byte == b','));
    let mut text = "private".to_owned();
    for directive in directives.filter_map(|directive| str::from_utf8(directive.trim_ascii()).ok()) {
        let (name, argument) = directive.split_once('=').unwrap_or((directive, ""));
        if KEPT.iter().any(|kept| name.eq_ignore_ascii_case(kept)) {
            text.push_str(", ");
            text.push_str(if argument.bytes().all(|byte| byte.is_ascii_digit()) { directive } else { name });
        }
    }
    HeaderValue::try_from(text).expect("known directives and digits are visible ASCII")
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    fn made_private(cache_control: &str) -> String {
        let response = HeaderMap::from_iter([(header::CACHE_CONTROL, HeaderValue::from_str(cache_control).unwrap())]);
        private_cache_control(&response).to_str().unwrap().to_owned()
    }

    #[test]
    fn only_the_directives_for_browsers_are_kept() {
        assert_eq!(made_private("Public, max-age=60,s-maxage=600, immutable"), "private, max-age=60, immutable");
        assert_eq!(made_private("private=\"x-a, x-b\", no-cache=\"x-c\""), "private, no-cache");
        assert_eq!(made_private("no-store"), "private, no-store");
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn no_directive_makes_a_response_public_again(text in "(public|s-maxage|max-age|no-cache|[=,\" 1é]){0,12}") {
            let private = made_private(&text);
            prop_assert!(private.split(", ").next() == Some("private"), "{}", private);
            prop_assert!(!["public", "s-maxage", "\""].iter().any(|word| private.contains(word)), "{}", private);
        }
    }
}
