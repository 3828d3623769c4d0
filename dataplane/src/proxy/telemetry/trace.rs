//! Collects the facts about one request that the diagnosis needs. It runs for every request, so it allocates nothing and
//! reads no clock.

use std::sync::LazyLock;
use std::time::{Duration, Instant};

use http::{HeaderMap, Method, Request, StatusCode, header};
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
    has_query: bool,
    /// The query or a header asks the replica to wait for an event.
    is_long_poll: bool,
    redirect: Option<RedirectTarget>,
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
}

impl RequestTrace {
    pub fn new<B>(request: &Request<B>) -> RequestTrace {
        let query = request.uri().query();
        let accept = request.headers().get(header::ACCEPT);
        let is_event_stream = accept.is_some_and(|accept| accept.as_bytes().starts_with(b"text/event-stream"));

        RequestTrace {
            path: RequestPath::new(request.uri().path().as_bytes()),
            host_hash: 0,
            is_write: request.method() != Method::GET && request.method() != Method::HEAD,
            has_query: query.is_some(),
            is_long_poll: is_event_stream || query.is_some_and(has_long_poll_parameter),
            redirect: None,
        }
    }

    /// Records the host name, without its port.
    pub(crate) fn record_host(&mut self, host: &str) {
        self.host_hash = hash_host(host);
    }

    /// Records the destination of the response if it is a redirect.
    pub(crate) fn record_redirect(&mut self, status: StatusCode, headers: &HeaderMap) {
        // The redirect after a form submission often leads to the same URL.
        if !matches!(status.as_u16(), 301..=303 | 307 | 308) || self.is_write {
            return;
        }

        self.redirect = match headers.get(header::LOCATION) {
            Some(location) => location.to_str().ok().and_then(|location| self.redirect_target(location)),
            None => Some(RedirectTarget::Unusable),
        };
    }

    /// `None` for a destination that is not part of a loop as far as this request shows.
    fn redirect_target(&self, location: &str) -> Option<RedirectTarget> {
        let after_scheme = ["https://", "http://", "//"].into_iter().find_map(|scheme| location.strip_prefix(scheme));
        let target = match after_scheme {
            Some(url) => {
                let (authority, target) = url.split_at(url.find(['/', '?', '#']).unwrap_or(url.len()));
                let host = authority.rsplit_once(':').map_or(authority, |(host, _)| host);
                if hash_host(host) != self.host_hash {
                    return LOOPBACK_HOSTS.contains(&host).then_some(RedirectTarget::Unusable);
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

    pub(crate) fn finish(&self, end: RequestEnd) -> RequestRecord {
        let status = end.status.map(|status| status.as_u16());
        // A long poll without an event ends with one of these statuses.
        let is_empty_poll = end.wait >= SLOW_WAIT_MIN && !self.is_write && matches!(status, Some(204 | 304 | 408));
        let is_long_poll =
            self.is_long_poll || is_empty_poll || (end.wait >= ABANDON_WAIT_MIN && is_long_poll_path(self.path));

        RequestRecord {
            at: sample_time(end.at),
            path: self.path,
            status,
            wait_us: (!is_long_poll).then_some(u64::try_from(end.wait.as_micros()).unwrap_or(u64::MAX)),
            is_write: self.is_write,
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

fn hash_host(host: &str) -> u32 {
    host.bytes().fold(0_u32, |hash, byte| hash.wrapping_mul(31).wrapping_add(u32::from(byte.to_ascii_lowercase())))
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;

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
            trace.record_redirect(StatusCode::FOUND, &headers);
            assert_eq!(trace.redirect, expected, "{target} to {location:?}");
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
            let end =
                RequestEnd { at: Instant::now(), status, wait, client_left_after: Some(wait), is_truncated: false };
            let record = trace(target).finish(end);
            assert_eq!((record.wait_us.is_some(), record.is_abandoned), expected, "{target}");
        }
    }
}
