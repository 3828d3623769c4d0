//! Session affinity: sends all requests of a client to the same replica.
//!
//! With a cookie, the replica that responded last is preferred. The cookie identifies it by an opaque code that only
//! this cluster's proxies can compute; each proxy computes the codes of all replicas when its tables change. Services
//! on the same host share the cookie, which has one part for each. The cookie is forwarded to replicas, because
//! removing it would require re-encoding the other cookies.
//!
//! By address, the replica is selected with rendezvous hashing (Thaler and Ravishankar, 1998). When a replica is added
//! or removed, only the clients that it gains or loses move.

use std::net::IpAddr;

use aws_lc_rs::hmac;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use http::header::{self, HeaderMap, HeaderValue};
use orca_model::id::{ReplicaId, ServiceName};

use super::rate_limit::client_key;

const COOKIE_NAME: &[u8] = b"orca_route=";
/// The lengths in characters of the service code and the following replica code in a cookie part: 48 and 96 bits.
const SERVICE_CODE_LENGTH: usize = 8;
const PART_LENGTH: usize = 24;
/// Maximum services with separate sessions on one host. Beyond this, the least recently used sessions are reset.
const PARTS_MAX: usize = 8;

/// The cookie codes of a service's replicas.
#[derive(Debug)]
pub struct Sessions {
    /// The code that starts this service's part of the cookie.
    service: String,
    replicas: Vec<(ReplicaId, String)>,
}

/// The replica that a request prefers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Affinity {
    #[default]
    Any,
    /// The client has no session yet, and stays with the replica that it gets.
    NewSession,
    /// The replica that has the session.
    Replica(ReplicaId),
    /// The session's replica is gone. To move only once, the session avoids replicas that will be replaced next.
    Newest,
    /// The replica that rendezvous hashing selects for this client.
    Client(u64),
}

impl Affinity {
    pub fn for_address(client: IpAddr) -> Affinity {
        Affinity::Client(client_key(client))
    }
}

impl Sessions {
    /// `key` is the cluster's signing key, which is the same on every node.
    pub fn new(key: &[u8], service: &ServiceName, replicas: impl Iterator<Item = ReplicaId>) -> Sessions {
        let service_key = sign(key, format!("sticky {service}").as_bytes());
        let code = |text: &[u8], length: usize| {
            let mut code = URL_SAFE_NO_PAD.encode(sign(service_key.as_ref(), text));
            code.truncate(length);
            code
        };
        let replica = |id: ReplicaId| (id, code(&id.0.to_be_bytes(), PART_LENGTH - SERVICE_CODE_LENGTH));
        Sessions { service: code(b"service", SERVICE_CODE_LENGTH), replicas: replicas.map(replica).collect() }
    }

    /// The affinity of a request's session.
    pub fn affinity(&self, request: &HeaderMap) -> Affinity {
        let mut affinity = Affinity::NewSession;
        for part in parts(request) {
            let Some(replica) = part.strip_prefix(self.service.as_bytes()) else { continue };
            match self.replicas.iter().find(|(_, code)| code.as_bytes() == replica) {
                Some((id, _)) => return Affinity::Replica(*id),
                None => affinity = Affinity::Newest,
            }
        }
        affinity
    }

    /// The cookie that binds a client's session to this replica; `request` has the previous cookie.
    pub fn cookie(&self, replica: ReplicaId, request: &HeaderMap, is_secure: bool) -> Option<HeaderValue> {
        let (_, code) = self.replicas.iter().find(|(id, _)| *id == replica)?;
        let mut other_parts: Vec<&[u8]> = Vec::new();

        for part in parts(request).filter(|part| !part.starts_with(self.service.as_bytes())) {
            if !other_parts.contains(&part) {
                other_parts.push(part);
            }
        }

        let first_kept = other_parts.len().saturating_sub(PARTS_MAX - 1);
        let mut cookie =
            [COOKIE_NAME, &other_parts[first_kept..].concat(), self.service.as_bytes(), code.as_bytes()].concat();
        cookie.extend_from_slice(b"; Path=/; HttpOnly; SameSite=Lax");
        if is_secure {
            cookie.extend_from_slice(b"; Secure");
        }

        HeaderValue::from_maybe_shared(cookie).ok()
    }
}

fn sign(key: &[u8], text: &[u8]) -> hmac::Tag {
    hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), text)
}

/// The parts of the affinity cookies. Only well-formed parts are returned, because they may be sent back.
fn parts(request: &HeaderMap) -> impl Iterator<Item = &[u8]> {
    let cookies = request.get_all(header::COOKIE).iter().flat_map(|field| field.as_bytes().split(|byte| *byte == b';'));
    let values = cookies.filter_map(|cookie| cookie.trim_ascii().strip_prefix(COOKIE_NAME));
    values.flat_map(|value| value.chunks_exact(PART_LENGTH)).filter(|part| is_base64url(part))
}

fn is_base64url(part: &[u8]) -> bool {
    part.iter().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_'))
}

/// Whether a shared cache may store a response, which would give all its clients the same session.
pub fn is_publicly_cacheable(response: &HeaderMap) -> bool {
    let fields = response.get_all(header::CACHE_CONTROL).iter().filter_map(|field| field.to_str().ok());
    let mut words = fields.flat_map(|field| field.split(',')).map(str::trim);
    words.any(|word| word.eq_ignore_ascii_case("public") || word.to_ascii_lowercase().starts_with("s-maxage"))
}

/// The rendezvous score of a replica for a client. The highest wins, with a probability proportional to the weight.
pub fn rendezvous_score(client: u64, replica: ReplicaId, weight: u16) -> f64 {
    // The share is strictly between 0 and 1, and uses the 52 bits that fit in an `f64`.
    let share = ((mix(mix(client) ^ replica.0) >> 12) as f64 + 0.5) / (1_u64 << 52) as f64;
    -f64::from(weight.max(1)) / share.ln()
}

/// One round of SplitMix64. It has no seed, because a client may connect to any node and all nodes must agree.
fn mix(value: u64) -> u64 {
    let value = value.wrapping_add(0x9E37_79B9_7F4A_7C15);
    let value = (value ^ (value >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    let value = (value ^ (value >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
    value ^ (value >> 31)
}

#[cfg(test)]
mod tests {

    use orca_model::collections::SortedMap;
    use proptest::prelude::*;

    use super::*;

    const KEY: &[u8] = b"of the cluster";

    fn sessions(service: &str, replicas: &[u64]) -> Sessions {
        Sessions::new(KEY, &service.parse().unwrap(), replicas.iter().copied().map(ReplicaId))
    }

    fn request(cookies: &[&str]) -> HeaderMap {
        cookies.iter().map(|cookie| (header::COOKIE, HeaderValue::from_str(cookie).unwrap())).collect()
    }

    /// The cookie as a browser returns it.
    fn as_request_cookie(cookie: &HeaderValue) -> String {
        cookie.to_str().unwrap().split(';').next().unwrap().to_owned()
    }

    #[test]
    fn a_session_stays_until_its_replica_is_gone() {
        let old = sessions("shop/web", &[1, 2, 3]);
        let cookie = old.cookie(ReplicaId(2), &request(&["a=b"]), false).unwrap();
        let request = request(&["a=b; x", &format!("theme=dark;  {} ; b=c", as_request_cookie(&cookie))]);
        assert_eq!(old.affinity(&request), Affinity::Replica(ReplicaId(2)));
        assert_eq!(sessions("shop/web", &[3, 2, 4]).affinity(&request), Affinity::Replica(ReplicaId(2)));
        assert_eq!(sessions("shop/web", &[3, 4]).affinity(&request), Affinity::Newest);
        assert_eq!(sessions("shop/api", &[1, 2, 3]).affinity(&request), Affinity::NewSession);
    }

    #[test]
    fn the_cookie_has_the_documented_format() {
        let sessions = sessions("shop/web", &[7]);
        let attributes = |is_secure| {
            let cookie = sessions.cookie(ReplicaId(7), &HeaderMap::new(), is_secure).unwrap();
            let (value, rest) = cookie.to_str().unwrap().split_once("; ").unwrap();
            assert_eq!((&value[..11], value.len()), ("orca_route=", 11 + PART_LENGTH));
            rest.to_owned()
        };
        assert_eq!(attributes(false), "Path=/; HttpOnly; SameSite=Lax");
        assert_eq!(attributes(true), "Path=/; HttpOnly; SameSite=Lax; Secure");
    }

    fn expected_affinity(index: u64) -> Affinity {
        if index < 2 { Affinity::NewSession } else { Affinity::Replica(ReplicaId(index % 2 + 1)) }
    }

    #[test]
    fn services_under_one_host_leave_each_others_sessions_alone() {
        let all: Vec<Sessions> = (0..PARTS_MAX + 2).map(|index| sessions(&format!("shop/s{index}"), &[1, 2])).collect();
        let mut cookie = String::new();
        for (index, service) in all.iter().enumerate() {
            cookie = as_request_cookie(
                &service.cookie(ReplicaId(index as u64 % 2 + 1), &request(&[&cookie]), false).unwrap(),
            );
        }
        let affinities: Vec<Affinity> = all.iter().map(|service| service.affinity(&request(&[&cookie]))).collect();
        assert_eq!(affinities, (0..all.len() as u64).map(expected_affinity).collect::<Vec<_>>());
    }

    fn allows_shared_caches(value: &'static str) -> bool {
        is_publicly_cacheable(&HeaderMap::from_iter([(header::CACHE_CONTROL, HeaderValue::from_static(value))]))
    }

    #[test]
    fn a_publicly_cacheable_response_is_recognized() {
        assert!(allows_shared_caches("Public, max-age=60") && allows_shared_caches("max-age=0, s-maxage=60"));
        assert!(!allows_shared_caches("max-age=60") && !allows_shared_caches("private"));
    }

    fn rendezvous_winner(client: u64, replicas: &[(u64, u16)]) -> u64 {
        let rendezvous_score = |&(id, weight): &(u64, u16)| rendezvous_score(client, ReplicaId(id), weight);
        replicas.iter().max_by(|a, b| rendezvous_score(a).total_cmp(&rendezvous_score(b))).unwrap().0
    }

    #[test]
    fn scores_follow_weights_and_only_a_removed_replicas_clients_move() {
        let all = [(1, 40), (2, 40), (3, 20)];
        let mut wins: SortedMap<u64, u32> = SortedMap::new();

        for client in 0..20_000 {
            let first = rendezvous_winner(client, &all);
            *wins.entry(first).or_default() += 1;
            if first != 2 {
                assert_eq!(rendezvous_winner(client, &[all[0], all[2]]), first);
            }
        }

        assert!((7_700..8_300).contains(&wins[&1]) && (3_700..4_300).contains(&wins[&3]), "{wins:?}");
    }

    proptest! {
        #[test]
        fn only_well_formed_parts_are_copied_into_the_cookie(text in "[ -~\u{80}-\u{ff}]{0,80}") {
            let sessions = sessions("shop/web", &[1]);
            let Ok(value) = HeaderValue::from_str(&format!("orca_route={text}")) else { return Ok(()) };
            let request = HeaderMap::from_iter([(header::COOKIE, value)]);
            prop_assert!(!matches!(sessions.affinity(&request), Affinity::Replica(_)));
            let cookie = sessions.cookie(ReplicaId(1), &request, false).unwrap();
            let cookie = cookie.to_str().unwrap();
            let (value, _) = cookie.strip_prefix("orca_route=").unwrap().split_once("; Path=/; HttpOnly").unwrap();
            prop_assert!(value.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte)));
        }
    }
}
