//! Counts the failed requests of each client, and bans it at the limit of its service's `ban`.
//!
//! Only HTTP responses count. They need a completed TCP handshake, so forged packets cannot cause a ban.
//!
//! One action of an ordinary user can fail many requests, so the count is one of guesses. A request for credentials is no
//! guess, the same credentials are one, and so is a burst of requests over a rate limit. A request that may carry a password
//! in its body is always another guess at the application's login.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use http::{HeaderMap, Method, StatusCode, header};
use orca_model::id::ServiceName;
use orca_model::spec::edge::BanRule;

use super::error_page::Refusal;
use super::rate_limit::{Limiter, Quota, is_selected};
use crate::bans::Bans;

/// Requests over a rate limit count at most this many times as fast as the count decreases. Whatever `per_minute` is, a ban
/// then takes about ten seconds of excess, which is longer than the requests of one page last.
const EXCESS_RATE_FACTOR: u32 = 6;
/// Parts of the names under which applications expect credentials, such as `Authorization` and `api_key`.
const CREDENTIAL_WORDS: [&str; 10] = ["auth", "code", "key", "otp", "pass", "pin", "pw", "secret", "token", "%"];

/// The `ban` rule of a service.
#[derive(Debug)]
pub struct FailureCounter {
    pub limiter: Arc<Limiter>,
    pub service: ServiceName,
    pub rule: BanRule,
}

/// A request that counts towards a ban if it fails.
#[derive(Debug)]
pub struct CountedRequest {
    counter: Arc<FailureCounter>,
    client: IpAddr,
    credentials: Option<Credentials>,
    may_be_login_form: bool,
}

/// The `Authorization` of a request, and its other fields and query parameters that may hold credentials.
#[derive(Debug, Clone, Copy)]
struct Credentials {
    /// A keyed hash of all its values.
    fingerprint: u64,
    is_basic: bool,
}

/// How a request has failed.
#[derive(Debug, Clone, Copy)]
enum Failure {
    /// The request lacks valid credentials.
    Credentials,
    RateLimit,
    Other,
}

impl FailureCounter {
    /// `None` if the rule does not apply to the path.
    pub fn begin(
        self: &Arc<FailureCounter>,
        client: IpAddr,
        method: &Method,
        path: &[u8],
        query: &str,
        headers: &HeaderMap,
    ) -> Option<CountedRequest> {
        is_selected(&self.rule.paths, path).then(|| CountedRequest {
            counter: Arc::clone(self),
            client,
            credentials: self.credentials(client, query, headers),
            may_be_login_form: may_be_login_form(method, headers),
        })
    }

    fn credentials(&self, client: IpAddr, query: &str, headers: &HeaderMap) -> Option<Credentials> {
        // A replica may read any of several values.
        let fields = headers.iter().map(|(name, value)| (name.as_str(), value.as_bytes()));
        let parameters = query.split('&').filter_map(|parameter| parameter.split_once('='));
        let named = fields.chain(parameters.map(|(name, value)| (name, value.as_bytes())));

        let values = named.filter(|(name, _)| names_credentials(name)).map(|(_, value)| value);
        let fingerprint =
            values.fold(None, |hash: Option<u64>, value| Some(self.limiter.key((hash, value), client)))?;

        let authorization = headers.get(header::AUTHORIZATION).map_or(&[][..], |value| value.as_bytes());
        let scheme = authorization.split(|byte| *byte == b' ').next().unwrap_or_default();
        Some(Credentials { fingerprint, is_basic: scheme.eq_ignore_ascii_case(b"basic") })
    }
}

/// Whether a header field or a query parameter may hold credentials. An escape in a name may hide any word.
fn names_credentials(name: &str) -> bool {
    let contains =
        |word: &str| name.as_bytes().windows(word.len()).any(|part| part.eq_ignore_ascii_case(word.as_bytes()));
    // A browser generates a new key for each WebSocket.
    name != header::SEC_WEBSOCKET_KEY && CREDENTIAL_WORDS.into_iter().any(contains)
}

impl CountedRequest {
    /// Records the response of a replica or an authorization service.
    pub fn record_response(&self, status: StatusCode, headers: &HeaderMap, bans: &Bans, now: Instant) {
        if !self.counter.rule.statuses.contains(&status.as_u16()) {
            return;
        }

        let failure = match status {
            StatusCode::UNAUTHORIZED if headers.contains_key(header::WWW_AUTHENTICATE) && !self.may_be_login_form => {
                Failure::Credentials
            }
            StatusCode::TOO_MANY_REQUESTS => Failure::RateLimit,
            _ => Failure::Other,
        };
        self.record(failure, bans, now);
    }

    pub fn record_refusal(&self, refusal: &Refusal, bans: &Bans, now: Instant) {
        let failure = match refusal {
            // An application's own token is no guess at the password of `basic_auth`.
            Refusal::Unauthorized if !self.has_basic_credentials() => return,
            // The limit without a policy is that on password verifications.
            Refusal::Unauthorized | Refusal::RateLimited { policy: None, .. } => Failure::Credentials,
            Refusal::RateLimited { .. } => Failure::RateLimit,
            _ => Failure::Other,
        };

        let statuses = &self.counter.rule.statuses;
        let counts_by_default = statuses.is_empty() && !matches!(failure, Failure::Other);
        if counts_by_default || statuses.contains(&refusal.status().as_u16()) {
            self.record(failure, bans, now);
        }
    }

    fn record(&self, failure: Failure, bans: &Bans, now: Instant) {
        let FailureCounter { limiter, service, rule } = &*self.counter;
        let admit = |subject: &str, fingerprint: u64, quota| {
            let key = limiter.key((subject, service, bans.manual_removals(), fingerprint), self.client);
            limiter.admit(quota, key, now).is_ok()
        };
        let are_new =
            |credentials: Credentials| admit("ban credentials", credentials.fingerprint, Quota::per_minute(1, 1));

        let is_new_guess = match failure {
            // Many clients send credentials only after their first request was refused.
            Failure::Credentials => self.credentials.is_some_and(are_new),
            Failure::RateLimit if !self.may_be_login_form => {
                // Both are recorded, so that the second request of a burst is new in neither respect.
                let has_new_password = self.has_basic_credentials() && self.credentials.is_some_and(are_new);
                let quota = Quota::per_minute(rule.per_minute.saturating_mul(EXCESS_RATE_FACTOR), 1);
                admit("ban excess", 0, quota) || has_new_password
            }
            Failure::RateLimit | Failure::Other => true,
        };

        // The failure that reaches the limit causes the ban, so one fewer is allowed.
        let allowed = rule.per_minute.saturating_sub(1);
        if is_new_guess && (allowed == 0 || !admit("ban", 0, Quota::per_minute(rule.per_minute, allowed))) {
            bans.add_automatic(self.client, service, rule.duration);
        }
    }

    fn has_basic_credentials(&self) -> bool {
        self.credentials.is_some_and(|credentials| credentials.is_basic)
    }
}

/// Whether the body may contain a password. `PUT` and `PATCH` also upload files, as in WebDAV.
fn may_be_login_form(method: &Method, headers: &HeaderMap) -> bool {
    let has_fields = || {
        let media_type = headers.get(header::CONTENT_TYPE).map_or(&[][..], |value| value.as_bytes());
        let contains = |word: &[u8]| media_type.windows(word.len()).any(|part| part.eq_ignore_ascii_case(word));
        contains(b"json") || contains(b"form-")
    };
    *method == Method::POST || matches!(*method, Method::PUT | Method::PATCH) && has_fields()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use http::HeaderValue;

    use super::*;

    /// The number of requests over a rate limit, 10 ms apart, that cause a ban.
    fn requests_until_ban(per_minute: u32, method: &Method, authorization: fn(u32) -> Option<String>) -> Option<u32> {
        let rule = BanRule { per_minute, ..BanRule::default() };
        let counter = Arc::new(FailureCounter { limiter: Arc::default(), service: "shop/web".parse().unwrap(), rule });
        let refusal = Refusal::RateLimited { retry_after: Duration::ZERO, policy: Some(HeaderValue::from_static("")) };
        let bans = Bans::default();
        let start = Instant::now();

        (1..6_000).find(|&number| {
            let field = authorization(number).map(|value| (header::AUTHORIZATION, value.parse().unwrap()));
            let request = counter.begin([192, 0, 2, 7].into(), method, b"/", "", &field.into_iter().collect()).unwrap();
            request.record_refusal(&refusal, &bans, start + Duration::from_millis(10) * number);
            !bans.is_empty()
        })
    }

    #[test]
    fn a_client_that_keeps_exceeding_a_rate_limit_is_banned_after_about_ten_seconds() {
        for per_minute in [2, 10, 100] {
            for count in [
                requests_until_ban(per_minute, &Method::GET, |_| None),
                requests_until_ban(per_minute, &Method::GET, |_| Some("Basic same".to_owned())),
            ] {
                assert!(count.is_some_and(|count| (500..=1_250).contains(&count)), "{per_minute}: {count:?}");
            }
        }
    }

    type QueryAndField = (String, Option<(&'static str, String)>);

    /// The number of requests that cause a ban if the application responds to each with a challenge.
    fn challenges_until_ban(request: fn(u32) -> QueryAndField) -> Option<u32> {
        let rule = BanRule { statuses: [401].into(), ..BanRule::default() };
        let counter = Arc::new(FailureCounter { limiter: Arc::default(), service: "shop/web".parse().unwrap(), rule });
        let challenge = HeaderMap::from_iter([(header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"))]);
        let bans = Bans::default();
        let now = Instant::now();

        (1..100).find(|&number| {
            let (query, field) = request(number);
            let headers =
                field.map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap())).into_iter().collect();
            let request = counter.begin([192, 0, 2, 7].into(), &Method::GET, b"/", &query, &headers).unwrap();
            request.record_response(StatusCode::UNAUTHORIZED, &challenge, &bans, now);
            !bans.is_empty()
        })
    }

    #[test]
    fn a_guess_counts_wherever_the_request_has_it() {
        assert_eq!(challenges_until_ban(|number| (format!("a=1&apiKey={number}"), None)), Some(10));
        assert_eq!(challenges_until_ban(|number| (format!("%6b%65y={number}"), None)), Some(10));
        assert_eq!(challenges_until_ban(|number| (String::new(), Some(("x-api-token", number.to_string())))), Some(10));

        assert_eq!(challenges_until_ban(|number| (format!("picture={number}&token=old"), None)), None);
        assert_eq!(
            challenges_until_ban(|number| (String::new(), Some(("sec-websocket-key", number.to_string())))),
            None
        );
    }

    #[test]
    fn every_guess_over_a_rate_limit_counts() {
        assert_eq!(requests_until_ban(10, &Method::POST, |_| None), Some(10));
        assert_eq!(requests_until_ban(10, &Method::GET, |number| Some(format!("Basic {number}"))), Some(10));
    }
}
