//! Collects the facts about one request that the diagnosis needs. It runs for every request, so it allocates nothing and
//! reads no clock. The headers of a request are examined only if it does not succeed.

use std::net::Ipv4Addr;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use http::{HeaderMap, HeaderValue, Method, Request, StatusCode, header};
use orca_model::report::requests::{RedirectTarget, RequestPath, RequestRecord, SLOW_WAIT_MIN};
use orca_model::time::Timestamp;

/// A client that leaves sooner has navigated away. This is below the shortest common timeout, one second.
const ABANDON_WAIT_MIN: Duration = Duration::from_millis(900);
/// The query parameters with which clients request a long poll.
const LONG_POLL_PARAMETERS: [&str; 8] =
    ["timeout", "wait", "watch", "poll", "longpoll", "feed", "transport", "waitTimeSeconds"];
/// The path segments of common long-polling endpoints, in addition to those that end in `poll` or `polling`.
const LONG_POLL_SEGMENTS: [&str; 11] =
    ["wait", "watch", "events", "stream", "subscribe", "listen", "sync", "updates", "getupdates", "_changes", "cometd"];
const LOOPBACK_HOSTS: [&str; 3] = ["localhost", "127.0.0.1", "0.0.0.0"];

/// The origin of [`sample_time`].
static EPOCH: LazyLock<Instant> = LazyLock::new(Instant::now);

#[derive(Debug, Clone, Copy)]
pub struct RequestTrace {
    path: RequestPath,
    host_hash: u32,
    is_write: bool,
    is_get: bool,
    has_query: bool,
    /// The query or a header asks the replica to wait for an event.
    is_long_poll: bool,
    redirect: Option<RedirectTarget>,
    has_wrong_type: bool,
    is_websocket: bool,
    has_credentials: bool,
    is_from_own_page: bool,
    /// Known only for an external request that has not succeeded.
    origin: Option<ClientOrigin>,
}

/// How an external client has addressed the service.
#[derive(Debug, Clone, Copy)]
struct ClientOrigin {
    is_https: bool,
    has_public_name: bool,
    port: Option<u16>,
}

/// The end of a request.
#[derive(Debug, Clone, Copy)]
pub struct RequestEnd {
    pub at: Instant,
    pub status: Option<StatusCode>,
    /// The time from the end of the request to the start of the response, or to the disconnect.
    pub wait: Duration,
    /// How long the client waited, if it disconnected before the response started.
    pub client_left_after: Option<Duration>,
    pub is_truncated: bool,
    /// The whole body was sent, and had no bytes.
    pub is_empty: bool,
}

impl RequestTrace {
    pub fn new<B>(request: &Request<B>) -> RequestTrace {
        RequestTrace::with_accept(request, request.headers().get(header::ACCEPT))
    }

    /// For a caller that has already looked the `Accept` header up.
    pub(crate) fn with_accept<B>(request: &Request<B>, accept: Option<&HeaderValue>) -> RequestTrace {
        let query = request.uri().query();
        let is_event_stream = accept.is_some_and(|accept| accept.as_bytes().starts_with(b"text/event-stream"));

        RequestTrace {
            path: RequestPath::new(request.uri().path().as_bytes()),
            host_hash: 0,
            is_write: request.method() != Method::GET && request.method() != Method::HEAD,
            is_get: request.method() == Method::GET,
            has_query: query.is_some(),
            is_long_poll: is_event_stream || query.is_some_and(has_long_poll_parameter),
            redirect: None,
            has_wrong_type: false,
            is_websocket: false,
            has_credentials: false,
            is_from_own_page: false,
            origin: None,
        }
    }

    /// Records the details of an external request that has not succeeded. `authority` is the one that the client sent.
    pub(crate) fn record_details(&mut self, headers: &HeaderMap, authority: &str, is_https: bool) {
        let (host, port) = split_authority(authority);
        self.origin = Some(ClientOrigin { is_https, has_public_name: !is_internal_host(host), port });

        let protocol = headers.get(header::UPGRADE);
        self.is_websocket = protocol.is_some_and(|name| name.as_bytes().eq_ignore_ascii_case(b"websocket"));

        // Scanners guess passwords, but have no tokens.
        let has_token =
            headers.get(header::AUTHORIZATION).is_some_and(|value| !value.as_bytes().starts_with(b"Basic "));
        self.has_credentials = has_token || headers.contains_key("x-api-key");

        let page = headers.get(header::ORIGIN).or_else(|| headers.get(header::REFERER));
        let page = page.map(HeaderValue::to_str).and_then(Result::ok).and_then(split_url);
        self.is_from_own_page = page.is_some_and(|(page, _)| split_authority(page).0.eq_ignore_ascii_case(host));
    }

    /// Records the host name, without its port.
    pub(crate) fn record_host(&mut self, host: &str) {
        self.host_hash = hash_host(host);
    }

    /// Records the destination of a redirect, and the type of an asset.
    pub(crate) fn record_response_head(&mut self, status: StatusCode, headers: &HeaderMap) {
        match status.as_u16() {
            200 if self.path.is_asset() => self.record_asset_type(headers),
            301..=303 | 307 | 308 => self.record_redirect(headers),
            _ => {}
        }
    }

    fn record_asset_type(&mut self, headers: &HeaderMap) {
        let content_type = headers.get(header::CONTENT_TYPE).map(HeaderValue::as_bytes).unwrap_or_default();
        self.has_wrong_type = content_type.starts_with(b"text/html");
    }

    fn record_redirect(&mut self, headers: &HeaderMap) {
        let target = match headers.get(header::LOCATION) {
            Some(location) => location.to_str().ok().and_then(|location| self.redirect_target(location)),
            None => Some(RedirectTarget::Unusable),
        };
        // The redirect after a form submission often leads to the same URL.
        self.redirect = target.filter(|target| !self.is_write || !matches!(target, RedirectTarget::SameHost(_)));
    }

    /// `None` for a destination that is not part of a loop as far as this request shows.
    fn redirect_target(&self, location: &str) -> Option<RedirectTarget> {
        let target = match split_url(location) {
            Some((authority, target)) => {
                let (host, port) = split_authority(authority);
                if hash_host(host) != self.host_hash {
                    return self.other_host_target(host, target);
                }
                if let Some(other) = self.other_origin_target(location, port) {
                    return Some(other);
                }
                target
            }
            None if location.starts_with('/') => location,
            None => return None,
        };

        let path = RequestPath::new(target.as_bytes());
        let changes_only_query = path == self.path && target.contains('?') != self.has_query;
        (!changes_only_query).then_some(RedirectTarget::SameHost(path.fingerprint()))
    }

    /// `None` for a host that the client can probably reach.
    fn other_host_target(&self, host: &str, target: &str) -> Option<RedirectTarget> {
        // An identity provider returns the result of a login to a program on the user's machine.
        if target.contains("code=") || target.contains("state=") {
            return None;
        }
        if LOOPBACK_HOSTS.contains(&host) {
            return Some(RedirectTarget::Unusable);
        }
        (self.origin?.has_public_name && is_internal_host(host)).then_some(RedirectTarget::InternalHost)
    }

    /// `None` unless a URL of the same host has the scheme or the port with which the replica is reached.
    fn other_origin_target(&self, location: &str, port: Option<u16>) -> Option<RedirectTarget> {
        let origin = self.origin?;
        let enables_tls = !origin.is_https && location.starts_with("https://");
        match port {
            Some(port) if !matches!(port, 80 | 443) && Some(port) != origin.port && !enables_tls => {
                Some(RedirectTarget::OtherPort(port))
            }
            Some(_) | None => (origin.is_https && location.starts_with("http://")).then_some(RedirectTarget::PlainHttp),
        }
    }

    pub(crate) fn finish(&self, end: RequestEnd) -> RequestRecord {
        let status = end.status.map(|status| status.as_u16());
        // A long poll without an event ends with one of these statuses.
        let is_empty_poll = end.wait >= SLOW_WAIT_MIN && !self.is_write && matches!(status, Some(204 | 304 | 408));
        let is_long_poll =
            self.is_long_poll || is_empty_poll || (end.wait >= ABANDON_WAIT_MIN && is_long_poll_path(self.path));
        let is_client_error = matches!(status, Some(400..500));

        RequestRecord {
            at: sample_time(end.at),
            path: self.path,
            status,
            wait_us: (!is_long_poll).then_some(u64::try_from(end.wait.as_micros()).unwrap_or(u64::MAX)),
            is_write: self.is_write,
            is_upgrade: self.is_websocket || status == Some(101),
            has_credentials: self.has_credentials && is_client_error,
            is_from_own_page: self.is_from_own_page && is_client_error,
            has_wrong_type: self.has_wrong_type,
            is_empty: end.is_empty && self.is_get && status == Some(200) && !is_long_poll,
            is_truncated: end.is_truncated && !is_long_poll,
            is_abandoned: end.client_left_after >= Some(ABANDON_WAIT_MIN) && !is_long_poll,
            redirect: self.redirect,
            earlier_successes: 0,
        }
    }
}

/// Converts an instant to the clock of request samples, which all threads share.
pub(crate) fn sample_time(at: Instant) -> Timestamp {
    Timestamp(0) + at.saturating_duration_since(*EPOCH)
}

fn has_long_poll_parameter(query: &str) -> bool {
    query.split('&').any(|parameter| {
        let name = parameter.split_once('=').map_or(parameter, |(name, _)| name);
        LONG_POLL_PARAMETERS.contains(&name)
    })
}

fn is_long_poll_path(path: RequestPath) -> bool {
    path.as_str().split('/').any(|segment| {
        segment.ends_with("poll")
            || segment.ends_with("polling")
            || LONG_POLL_SEGMENTS.iter().any(|name| name.eq_ignore_ascii_case(segment))
    })
}

/// The authority and the rest of an absolute URL.
fn split_url(url: &str) -> Option<(&str, &str)> {
    let url = ["https://", "http://", "//"].into_iter().find_map(|scheme| url.strip_prefix(scheme))?;
    Some(url.split_at(url.find(['/', '?', '#']).unwrap_or(url.len())))
}

fn split_authority(authority: &str) -> (&str, Option<u16>) {
    authority.rsplit_once(':').map_or((authority, None), |(host, port)| (host, port.parse().ok()))
}

fn is_internal_host(host: &str) -> bool {
    let is_single_label = !host.contains(['.', '[']);
    is_single_label || host.parse::<Ipv4Addr>().is_ok_and(|address| address.is_private() || address.is_loopback())
}

fn hash_host(host: &str) -> u32 {
    host.bytes().fold(0_u32, |hash, byte| hash.wrapping_mul(31).wrapping_add(u32::from(byte.to_ascii_lowercase())))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn trace(target: &str) -> RequestTrace {
        let mut trace = RequestTrace::new(&Request::get(target).body(()).unwrap());
        trace.record_host("shop.test");
        trace
    }

    #[test]
    fn only_a_redirect_on_the_same_host_can_be_part_of_a_loop() {
        let [root, login] = ["/", "/login"].map(|path| RequestPath::new(path.as_bytes()).fingerprint());
        for (target, location, expected) in [
            ("/", Some("https://Shop.test:443"), Some(RedirectTarget::SameHost(root))),
            ("/login?next=a", Some("/login?next=b"), Some(RedirectTarget::SameHost(login))),
            ("/", Some("//shop.test/login"), Some(RedirectTarget::SameHost(login))),
            ("/", Some("/?lang=en"), None),
            ("/", Some("https://www.shop.test/"), None),
            ("/", Some("http://localhost:3000/"), Some(RedirectTarget::Unusable)),
            ("/", None, Some(RedirectTarget::Unusable)),
        ] {
            let mut headers = HeaderMap::new();
            if let Some(location) = location {
                headers.insert(header::LOCATION, HeaderValue::from_static(location));
            }

            let mut trace = trace(target);
            trace.record_response_head(StatusCode::FOUND, &headers);
            assert_eq!(trace.redirect, expected, "{target} to {location:?}");
        }
    }

    #[test]
    fn a_redirect_to_the_address_of_the_replica_is_recognized() {
        for (authority, is_https, location, expected) in [
            ("shop.test", false, "http://shop.test:8080/", Some(RedirectTarget::OtherPort(8080))),
            ("shop.test", true, "http://shop.test/cart/", Some(RedirectTarget::PlainHttp)),
            ("shop.test", true, "http://web:3000/", Some(RedirectTarget::InternalHost)),
            ("shop.test", true, "http://10.210.0.7/", Some(RedirectTarget::InternalHost)),
            ("shop.test", true, "http://localhost:8400/?code=1", None),
            ("shop.test:8080", false, "http://shop.test:8080/?a", None),
            ("shop.test", false, "https://shop.test:8443/?a", None),
            ("192.168.1.5", false, "http://192.168.1.6/", None),
        ] {
            let mut trace = trace("/");
            trace.record_details(&HeaderMap::new(), authority, is_https);
            let headers = HeaderMap::from_iter([(header::LOCATION, HeaderValue::from_static(location))]);
            trace.record_response_head(StatusCode::FOUND, &headers);
            assert_eq!(trace.redirect, expected, "{authority} to {location}");
        }
    }

    #[test]
    fn a_page_is_no_asset() {
        for (target, content_type, expected) in [
            ("/app.js", "text/html; charset=utf-8", true),
            ("/app.css", "text/html", true),
            ("/app.js", "text/plain", false),
            ("/docs", "text/html", false),
        ] {
            let mut trace = trace(target);
            let headers = HeaderMap::from_iter([(header::CONTENT_TYPE, HeaderValue::from_static(content_type))]);
            trace.record_response_head(StatusCode::OK, &headers);
            assert_eq!(trace.has_wrong_type, expected, "{target} as {content_type}");
        }
    }

    #[test]
    fn a_rejected_request_shows_its_credentials_page_and_upgrade() {
        for (name, value, expected) in [
            (header::AUTHORIZATION, "Bearer a", (true, false, false)),
            (header::REFERER, "https://shop.test/cart", (false, true, false)),
            (header::ORIGIN, "https://other.test", (false, false, false)),
            (header::UPGRADE, "websocket", (false, false, true)),
            (header::UPGRADE, "h2c", (false, false, false)),
        ] {
            let mut trace = trace("/");
            trace.record_details(&HeaderMap::from_iter([(name, HeaderValue::from_static(value))]), "shop.test", true);

            let status = Some(StatusCode::FORBIDDEN);
            let wait = Duration::ZERO;
            let end = RequestEnd {
                at: Instant::now(),
                status,
                wait,
                client_left_after: None,
                is_truncated: false,
                is_empty: false,
            };
            let record = trace.finish(end);
            assert_eq!((record.has_credentials, record.is_from_own_page, record.is_upgrade), expected, "{value}");
        }
    }

    #[test]
    fn long_polls_are_neither_timed_nor_abandoned() {
        for (target, status, wait_ms, expected) in [
            ("/cart", None, 20_000, (true, true)),
            ("/cart", None, 200, (true, false)),
            ("/polls", None, 20_000, (true, true)),
            ("/message-bus/17/poll", None, 20_000, (false, false)),
            ("/socket.io/?EIO=4&transport=polling", None, 20_000, (false, false)),
            ("/jobs/request", Some(StatusCode::NO_CONTENT), 20_000, (false, false)),
        ] {
            let wait = Duration::from_millis(wait_ms);
            let end = RequestEnd {
                at: Instant::now(),
                status,
                wait,
                client_left_after: Some(wait),
                is_truncated: false,
                is_empty: false,
            };
            let record = trace(target).finish(end);
            assert_eq!((record.wait_us.is_some(), record.is_abandoned), expected, "{target}");
        }
    }
}
