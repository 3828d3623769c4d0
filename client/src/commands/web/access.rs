//! Decides which requests the dashboard serves.
//!
//! A loopback port is reachable by every user of the machine, and by every site that is open in the browser. Cluster
//! data therefore requires a session key, which only the one-time link provides. The `Host` check prevents DNS
//! rebinding, and the `Origin` check refuses requests of other sites, including those on other loopback ports.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use aws_lc_rs::constant_time::verify_slices_are_equal;
use hyper::header::{AUTHORIZATION, HOST, HeaderName, ORIGIN};
use hyper::{HeaderMap, Method, Request, StatusCode};

use super::route::Route;
use crate::exit::Failure;

/// Limits the time for which an unused link in a terminal's scrollback is valid.
pub const LINK_LIFETIME: Duration = Duration::from_secs(600);
/// Each browser has one session. At this limit, a new session replaces the oldest.
const SESSIONS_MAX: usize = 16;
const NEW_LINK_HINT: &str = "press Enter in the terminal of `orca web`, or run it again, and open the new link";

#[derive(Debug)]
pub struct Access {
    port: u16,
    /// The code of the unused link, and its expiry.
    link: Option<(String, Instant)>,
    session_keys: VecDeque<String>,
}

/// The reason why a request is not served.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rejection {
    ForeignHost,
    ForeignOrigin,
    UnknownRoute,
    InvalidLink,
    NoSession,
}

impl Access {
    pub fn new(port: u16) -> Access {
        Access { port, link: None, session_keys: VecDeque::new() }
    }

    /// Replaces the previous link.
    pub fn set_link(&mut self, code: String, now: Instant) {
        self.link = Some((code, now + LINK_LIFETIME));
    }

    pub fn add_session(&mut self, key: String) {
        self.session_keys.push_front(key);
        self.session_keys.truncate(SESSIONS_MAX);
    }

    /// Returns the route of a request that may be served. Admitting [`Route::SignIn`] invalidates the link.
    pub fn admit<B>(&mut self, request: &Request<B>, now: Instant) -> Result<Route, Rejection> {
        let headers = request.headers();
        let host = single_header(headers, HOST).filter(|host| self.is_own_host(host)).ok_or(Rejection::ForeignHost)?;
        // Browsers omit `Origin` from the GET requests of the page itself.
        let needs_origin = request.method() != Method::GET || headers.contains_key(ORIGIN);
        if needs_origin
            && single_header(headers, ORIGIN).and_then(|origin| origin.strip_prefix("http://")) != Some(host)
        {
            return Err(Rejection::ForeignOrigin);
        }

        let route = Route::parse(request.method(), request.uri().path()).ok_or(Rejection::UnknownRoute)?;
        let bearer =
            single_header(headers, AUTHORIZATION).and_then(|value| value.strip_prefix("Bearer ")).unwrap_or_default();
        match route {
            Route::Asset(_) => {}
            Route::SignIn => {
                self.link
                    .take_if(|(code, expiry)| now < *expiry && matches_secret(bearer, code))
                    .ok_or(Rejection::InvalidLink)?;
            }
            Route::Identity | Route::Read(_) | Route::Logs(_) | Route::Change(_) => {
                if !self.session_keys.iter().any(|key| matches_secret(bearer, key)) {
                    return Err(Rejection::NoSession);
                }
            }
        }

        Ok(route)
    }

    fn is_own_host(&self, host: &str) -> bool {
        let (name, port) = host.split_once(':').unwrap_or((host, "80"));
        matches!(name, "127.0.0.1" | "localhost") && port == self.port.to_string()
    }
}

/// Compares in constant time, so that the response time reveals nothing about the secret.
fn matches_secret(bearer: &str, secret: &str) -> bool {
    verify_slices_are_equal(secret.as_bytes(), bearer.as_bytes()).is_ok()
}

impl Rejection {
    pub fn status(self) -> StatusCode {
        match self {
            Rejection::ForeignHost | Rejection::ForeignOrigin => StatusCode::FORBIDDEN,
            Rejection::UnknownRoute => StatusCode::NOT_FOUND,
            Rejection::InvalidLink | Rejection::NoSession => StatusCode::UNAUTHORIZED,
        }
    }

    pub fn failure(self) -> Failure {
        match self {
            Rejection::ForeignHost => Failure::invalid_input("the Host header does not name the dashboard")
                .with_fix("use the address and port that `orca web` printed; an SSH tunnel needs the same local port"),
            Rejection::ForeignOrigin => Failure::invalid_input("the Origin header does not name the dashboard")
                .with_fix("use the dashboard's own pages, or the cluster's HTTP API in a script"),
            Rejection::UnknownRoute => Failure::invalid_input("the dashboard has no such page or operation"),
            Rejection::InvalidLink => {
                Failure::invalid_input("this link has been used or has expired").with_fix(NEW_LINK_HINT)
            }
            Rejection::NoSession => Failure::invalid_input("this browser has no session").with_fix(NEW_LINK_HINT),
        }
    }
}

/// The value of a header that occurs exactly once.
fn single_header(headers: &HeaderMap, name: HeaderName) -> Option<&str> {
    let mut values = headers.get_all(name).iter();
    values.next().filter(|_| values.next().is_none())?.to_str().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWN_HOST: (&str, &str) = ("host", "127.0.0.1:7000");
    const OWN_ORIGIN: (&str, &str) = ("origin", "http://127.0.0.1:7000");
    const SESSION: (&str, &str) = ("authorization", "Bearer key");
    const RESTART: &str = "POST /api/services/shop/api/restart";

    fn request(line: &str, headers: &[(&str, &str)]) -> Request<()> {
        let (method, path) = line.split_once(' ').unwrap();
        let builder = Request::builder().method(method).uri(path);
        headers.iter().fold(builder, |request, (name, value)| request.header(*name, *value)).body(()).unwrap()
    }

    /// The rejection by a dashboard with one session and one unused link.
    fn rejection(line: &str, headers: &[(&str, &str)]) -> Option<Rejection> {
        let mut access = Access::new(7000);
        let now = Instant::now();
        access.add_session("key".to_owned());
        access.set_link("code".to_owned(), now);
        access.admit(&request(line, headers), now).err()
    }

    fn signs_in(access: &mut Access, code: &str, now: Instant) -> bool {
        let bearer = format!("Bearer {code}");
        let headers = [OWN_HOST, OWN_ORIGIN, ("authorization", bearer.as_str())];
        access.admit(&request("POST /api/session", &headers), now).is_ok()
    }

    #[test]
    fn only_the_loopback_host_with_the_dashboard_port_is_served() {
        for line in ["GET /", "GET /api/overview"] {
            for host in ["127.0.0.1:7000", "localhost:7000"] {
                assert_eq!(rejection(line, &[("host", host), SESSION]), None, "{host}");
            }
            for host in ["other.test:7000", "127.0.0.1.other.test:7000", "127.0.0.1:7001", "127.0.0.1", ""] {
                assert_eq!(rejection(line, &[("host", host), SESSION]), Some(Rejection::ForeignHost), "{host}");
            }
            assert_eq!(rejection(line, &[SESSION]), Some(Rejection::ForeignHost));
            assert_eq!(rejection(line, &[OWN_HOST, ("host", "other.test"), SESSION]), Some(Rejection::ForeignHost));
        }
    }

    #[test]
    fn another_origin_is_refused_even_with_a_session() {
        for line in ["GET /api/overview", RESTART] {
            assert_eq!(rejection(line, &[OWN_HOST, OWN_ORIGIN, SESSION]), None);
            for origin in ["http://other.test", "http://127.0.0.1:7001", "https://127.0.0.1:7000", "null", ""] {
                let headers = [OWN_HOST, ("origin", origin), SESSION];
                assert_eq!(rejection(line, &headers), Some(Rejection::ForeignOrigin), "{origin}");
            }
        }
        assert_eq!(rejection(RESTART, &[OWN_HOST, SESSION]), Some(Rejection::ForeignOrigin));
    }

    #[test]
    fn cluster_data_and_changes_need_a_session_key() {
        for line in ["GET /api/identity", "GET /api/overview", "GET /api/services/shop/api/logs", RESTART] {
            assert_eq!(rejection(line, &[OWN_HOST, OWN_ORIGIN]), Some(Rejection::NoSession), "{line}");
            for value in ["Bearer ", "Bearer ke", "Bearer keys", "Bearer code", "key"] {
                let headers = [OWN_HOST, OWN_ORIGIN, ("authorization", value)];
                assert_eq!(rejection(line, &headers), Some(Rejection::NoSession), "{line} with {value}");
            }
        }
        assert_eq!(rejection("POST /api/session", &[OWN_HOST, OWN_ORIGIN, SESSION]), Some(Rejection::InvalidLink));
    }

    #[test]
    fn a_link_works_once_and_a_wrong_code_does_not_invalidate_it() {
        let mut access = Access::new(7000);
        let now = Instant::now();
        access.set_link("code".to_owned(), now);
        assert!(!signs_in(&mut access, "wrong", now));
        assert!(signs_in(&mut access, "code", now));
        assert!(!signs_in(&mut access, "code", now));
    }

    #[test]
    fn a_link_is_invalid_after_its_lifetime_or_its_replacement() {
        let mut access = Access::new(7000);
        let now = Instant::now();
        access.set_link("first".to_owned(), now);
        access.set_link("second".to_owned(), now);
        assert!(!signs_in(&mut access, "first", now));
        assert!(!signs_in(&mut access, "second", now + LINK_LIFETIME));
    }
}
