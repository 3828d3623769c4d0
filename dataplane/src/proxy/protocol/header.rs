//! Removes hop-by-hop headers and defines the headers that the proxy adds.
//!
//! Headers that describe the client's origin are removed unless they come from a trusted proxy, because a replica
//! cannot distinguish them from ours. Names are compared as replicas see them. CGI, WSGI, Rack and PHP map
//! `X_Forwarded_For` and `X-Forwarded-For` to the same variable. PHP also does so for dots, and some CGI servers for all
//! punctuation, so every character other than a letter or digit is equivalent to `-` here. If two names collide, only
//! the one with hyphens is kept.

use http::HeaderMap;
use http::header::{self, HeaderName, HeaderValue};

pub static X_FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
pub static X_FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");
pub static X_FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");
pub static X_REQUEST_ID: HeaderName = HeaderName::from_static("x-request-id");

/// A bit set of hop-by-hop headers. Most messages have few or none, so one scan of the names is cheaper than a lookup
/// for each header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct HopHeaderSet(u16);

/// Headers that are never forwarded, regardless of the sender.
static HOP_BY_HOP: [HeaderName; 8] = [
    header::CONNECTION,
    header::TE,
    header::UPGRADE,
    HeaderName::from_static("keep-alive"),
    HeaderName::from_static("proxy-connection"),
    header::TRANSFER_ENCODING,
    header::PROXY_AUTHORIZATION,
    HeaderName::from_static("http2-settings"),
];

/// Headers about the client that only a trusted proxy may set, besides those with a prefix in [`FORWARDING_PREFIXES`].
const FORWARDING_HEADERS: [&str; 6] =
    ["forwarded", "x-real-ip", "x-client-ip", "x-cluster-client-ip", "true-client-ip", "cf-connecting-ip"];
const FORWARDING_PREFIXES: [&str; 2] = ["x-forwarded-", "x-original-"];

impl HopHeaderSet {
    const CONNECTION: HopHeaderSet = HopHeaderSet(1);
    const TE: HopHeaderSet = HopHeaderSet(1 << 1);
    const UPGRADE: HopHeaderSet = HopHeaderSet(1 << 2);
    /// A field whose name is suspect: see [`is_suspect`].
    const SUSPECT: HopHeaderSet = HopHeaderSet(1 << 15);

    /// Finds the hop-by-hop headers. The bits are in the order of [`HOP_BY_HOP`].
    fn from_headers(headers: &HeaderMap) -> HopHeaderSet {
        HopHeaderSet(headers.keys().fold(0, |found, name| found | HopHeaderSet::name(name.as_str()).0))
    }

    /// Like `from_headers`, and also detects suspect names.
    fn for_request(headers: &HeaderMap) -> HopHeaderSet {
        HopHeaderSet(headers.keys().map(HeaderName::as_str).fold(0, |found, name| {
            found | HopHeaderSet::name(name).0 | if is_suspect(name) { HopHeaderSet::SUSPECT.0 } else { 0 }
        }))
    }

    fn name(name: &str) -> HopHeaderSet {
        HopHeaderSet(match name {
            "connection" => 1,
            "te" => 1 << 1,
            "upgrade" => 1 << 2,
            "keep-alive" => 1 << 3,
            "proxy-connection" => 1 << 4,
            "transfer-encoding" => 1 << 5,
            "proxy-authorization" => 1 << 6,
            "http2-settings" => 1 << 7,
            _ => 0,
        })
    }

    fn has(self, other: HopHeaderSet) -> bool {
        self.0 & other.0 != 0
    }

    fn remove(self, headers: &mut HeaderMap) {
        let mut remaining_bits = self.0 & !HopHeaderSet::SUSPECT.0;
        while remaining_bits != 0 {
            headers.remove(&HOP_BY_HOP[remaining_bits.trailing_zeros() as usize]);
            remaining_bits &= remaining_bits - 1;
        }
    }
}

/// The hop-by-hop information of a request.
#[derive(Debug, Default)]
pub struct HopByHopInfo {
    /// The protocol to which the client requests an upgrade.
    pub upgrade: Option<HeaderValue>,
    /// The client accepts trailers.
    pub trailers: bool,
}

/// Whether a name is a forwarding header, or might be confused with another name. Such names are rare, so the
/// check makes one pass and compares only if the first bytes match.
fn is_suspect(name: &str) -> bool {
    has_other_separator(name) || is_forwarding_header(name)
}

fn has_other_separator(name: &str) -> bool {
    name.bytes().any(|byte| !byte.is_ascii_alphanumeric() && byte != b'-')
}

/// The name with all punctuation replaced by hyphens, as replicas may see it. `None` if that changes nothing.
pub fn hyphenated(name: &HeaderName) -> Option<HeaderName> {
    let name = name.as_str();
    if !has_other_separator(name) {
        return None;
    }

    name.replace(|character: char| !character.is_ascii_alphanumeric(), "-").parse().ok()
}

fn is_forwarding_header(hyphenated: &str) -> bool {
    match hyphenated.as_bytes() {
        [b'x', b'-', b'f' | b'o', ..] => FORWARDING_PREFIXES.iter().any(|start| hyphenated.starts_with(start)),
        [b'f' | b'x' | b't' | b'c', ..] => FORWARDING_HEADERS.contains(&hyphenated),
        _ => false,
    }
}

/// Whether a header is reserved for the proxy or is hop-by-hop. A replica might confuse another spelling with it.
fn is_reserved(hyphenated: &HeaderName) -> bool {
    *hyphenated == X_REQUEST_ID || *hyphenated == header::CONTENT_LENGTH || HOP_BY_HOP.contains(hyphenated)
}

/// Whether a field is a framing or hop-by-hop header. A service's header rules cannot change it.
pub fn is_framing_or_hop_by_hop(name: &HeaderName) -> bool {
    let hyphenated = hyphenated(name);
    let name = hyphenated.as_ref().unwrap_or(name);
    let framing = [&header::HOST, &header::CONTENT_LENGTH, &header::TRAILER, &header::EXPECT];
    framing.contains(&name) || HOP_BY_HOP.contains(name)
}

/// Whether the proxy sets this request header itself.
pub fn is_set_by_proxy(name: &HeaderName) -> bool {
    let hyphenated = hyphenated(name);
    let set_by_proxy = [&X_FORWARDED_FOR, &X_FORWARDED_PROTO, &X_FORWARDED_HOST, &X_REQUEST_ID];
    set_by_proxy.contains(&hyphenated.as_ref().unwrap_or(name))
}

/// Removes headers that a client may not set, and headers that a replica could confuse with others in the request.
fn strip_suspect(headers: &mut HeaderMap, is_trusted: bool) {
    let mut removed: Vec<HeaderName> = Vec::new();
    // The hyphenated names of headers with other separators, each with its first original name.
    let mut seen: Vec<(HeaderName, &HeaderName)> = Vec::new();

    for name in headers.keys().filter(|name| is_suspect(name.as_str())) {
        let Some(hyphenated) = hyphenated(name) else {
            if !is_trusted && is_forwarding_header(name.as_str()) {
                removed.push(name.clone());
            }
            continue;
        };

        let collision = seen.iter().find(|(other, _)| *other == hyphenated).map(|(_, first)| (*first).clone());
        let is_taken = headers.contains_key(&hyphenated)
            || is_reserved(&hyphenated)
            || (is_forwarding_header(hyphenated.as_str()) && !is_trusted);
        if is_taken || collision.is_some() {
            removed.push(name.clone());
        }

        // Both colliding names are removed.
        removed.extend(collision);
        // The proxy sets these headers regardless of the received values.
        if [&X_FORWARDED_FOR, &X_FORWARDED_PROTO, &X_FORWARDED_HOST].contains(&&hyphenated) {
            removed.push(name.clone());
        }

        seen.push((hyphenated, name));
    }

    for name in removed {
        headers.remove(name);
    }
}

/// Removes request trailers that are not allowed (RFC 9110, section 6.5.1) or that a client may not set, because many
/// servers merge trailers into the headers.
pub fn strip_trailers(trailers: &mut HeaderMap, is_trusted: bool) {
    strip_suspect(trailers, is_trusted);
    let removed: Vec<HeaderName> = trailers.keys().filter(|name| !may_be_trailer(name)).cloned().collect();
    for name in removed {
        trailers.remove(name);
    }
}

/// Removes request headers that must not reach the next hop.
pub fn strip_request(headers: &mut HeaderMap, is_trusted: bool) -> HopByHopInfo {
    let found = HopHeaderSet::for_request(headers);
    let mut hop = HopByHopInfo::default();
    if found.has(HopHeaderSet::TE)
        && let Some(te) = headers.get(header::TE)
    {
        hop.trailers = has_token(te, "trailers");
    }

    if found.has(HopHeaderSet::UPGRADE) && headers.get_all(header::CONNECTION).iter().any(|v| has_token(v, "upgrade")) {
        // An upgrade to cleartext HTTP/2 would let further requests bypass the proxy's checks on this connection.
        let mut protocols = headers.get_all(header::UPGRADE).iter();
        hop.upgrade = match (protocols.next(), protocols.next()) {
            (Some(protocol), None) if !has_token(protocol, "h2c") => Some(protocol.clone()),
            _ => None,
        };
    }

    remove_hop_headers(headers, found);
    if found.has(HopHeaderSet::SUSPECT) {
        strip_suspect(headers, is_trusted);
    }
    hop
}

/// Removes the hop-by-hop headers of a message, including those that `Connection` lists.
pub fn strip_hop_fields(headers: &mut HeaderMap) {
    let found = HopHeaderSet::from_headers(headers);
    remove_hop_headers(headers, found);
}

fn remove_hop_headers(headers: &mut HeaderMap, found: HopHeaderSet) {
    if found.has(HopHeaderSet::CONNECTION) {
        let listed: Vec<HeaderName> = headers
            .get_all(header::CONNECTION)
            .iter()
            .filter_map(|value| value.to_str().ok())
            .flat_map(|value| value.split(','))
            .map(str::trim)
            // The most common values; neither names a header that would be forwarded.
            .filter(|token| !token.eq_ignore_ascii_case("keep-alive") && !token.eq_ignore_ascii_case("close"))
            .filter_map(|token| token.parse().ok())
            // Removing these two headers would change the meaning of the message.
            .filter(|name| *name != header::HOST && *name != header::CONTENT_LENGTH)
            .collect();
        for name in listed {
            headers.remove(name);
        }
    }

    found.remove(headers);
}

/// Whether a field is allowed as a trailer (RFC 9110, section 6.5.1). Fields needed before the body are not.
pub fn may_be_trailer(name: &HeaderName) -> bool {
    let is_needed_before = [&header::HOST, &header::CONTENT_LENGTH, &header::TRAILER, &X_REQUEST_ID].contains(&name);
    !is_needed_before && !HOP_BY_HOP.contains(name)
}

fn has_token(value: &HeaderValue, token: &str) -> bool {
    value.to_str().is_ok_and(|value| value.split(',').any(|part| part.trim().eq_ignore_ascii_case(token)))
}

#[cfg(test)]
mod tests {

    use orca_model::collections::SortedSet;
    use proptest::prelude::*;

    use super::*;

    fn headers(fields: &[(&str, &str)]) -> HeaderMap {
        fields
            .iter()
            .map(|&(name, value)| {
                (name.parse::<HeaderName>().expect("a name"), value.parse::<HeaderValue>().expect("a value"))
            })
            .collect()
    }

    fn names(headers: &HeaderMap) -> SortedSet<&str> {
        headers.keys().map(HeaderName::as_str).collect()
    }

    #[test]
    fn hop_by_hop_and_listed_fields_are_removed() {
        let mut all = headers(&[
            ("connection", "close, X-Private ,content-length, host"),
            ("x-private", "1"),
            ("keep-alive", "timeout=5"),
            ("te", "trailers"),
            ("transfer-encoding", "chunked"),
            ("proxy-connection", "close"),
            ("upgrade", "websocket"),
            ("host", "a"),
            ("content-length", "3"),
            ("x-real-ip", "1.2.3.4"),
            ("forwarded", "for=1.2.3.4"),
        ]);
        let hop = strip_request(&mut all, false);
        assert!(hop.trailers && hop.upgrade.is_none(), "not asked to upgrade by `Connection`");
        assert_eq!(names(&all), SortedSet::from(["content-length", "host"]));
    }

    #[test]
    fn every_forwarding_header_is_recognized_by_its_first_bytes() {
        assert!(FORWARDING_HEADERS.iter().all(|name| is_forwarding_header(name)));
        assert!(
            FORWARDING_PREFIXES
                .iter()
                .all(|start| is_forwarding_header(start) && is_forwarding_header(&format!("{start}anything")))
        );
        assert!(
            !["x-f", "x-forwarded", "x-original", "x-client", "true", "accept", "f", "x"]
                .into_iter()
                .any(is_forwarding_header)
        );
    }

    #[test]
    fn each_hop_by_hop_field_has_the_bit_of_its_index() {
        for (index, name) in HOP_BY_HOP.iter().enumerate() {
            assert_eq!(
                HopHeaderSet::from_headers(&headers(&[(name.as_str(), "x")])),
                HopHeaderSet(1 << index),
                "{name}"
            );
        }
        assert_eq!(HopHeaderSet::from_headers(&headers(&[("accept", "x"), ("connectiom", "x")])), HopHeaderSet(0));
    }

    #[test]
    fn client_forwarding_headers_are_removed_in_every_spelling() {
        let claims = [
            "Forwarded",
            "X-Forwarded-For",
            "X_Forwarded_For",
            "x-forwarded_for",
            "X-Forwarded-Port",
            "X-Forwarded-Prefix",
            "X-Forwarded-Anything",
            "X_FORWARDED_USER",
            "X-Original-URL",
            "X_Original_Host",
            "X-Real-IP",
            "X_Real_IP",
            "X.Real.Ip",
            "X~Forwarded+User",
            "X-Client-IP",
            "X-Cluster-Client-IP",
            "X-Cluster_Client-IP",
            "True-Client-IP",
            "True_Client_IP",
            "CF-Connecting-IP",
            "CF_Connecting_IP",
            "X_Request_Id",
            "Content_Length",
            "Transfer_Encoding",
            "Proxy_Connection",
        ];

        for name in claims {
            for strip_hop_fields in [
                |all: &mut HeaderMap| drop(strip_request(all, false)),
                |all: &mut HeaderMap| strip_trailers(all, false),
            ] {
                let mut all = headers(&[("accept", "x"), (name, "6.6.6.6"), ("x_api_key", "1")]);
                strip_hop_fields(&mut all);
                assert_eq!(names(&all), SortedSet::from(["accept", "x_api_key"]), "{name}");
            }
        }

        for name in
            ["X-Forward", "X-Forwarded", "X-Origin", "X-Realm", "X-Client", "True-Client", "Origin", "X-Requested-With"]
        {
            let mut all = headers(&[(name, "1")]);
            strip_request(&mut all, false);
            assert_eq!(all.len(), 1, "{name}");
        }

        for name in ["X-Forwarded-Prefix", "Forwarded", "X-Real-IP", "CF-Connecting-IP", "X_Original_Host"] {
            let mut all = headers(&[(name, "1")]);
            strip_request(&mut all, true);
            assert_eq!(all.len(), 1, "{name} of a proxy that is trusted");
        }
    }

    #[test]
    fn of_two_colliding_names_the_one_with_underscores_is_removed() {
        for (fields, expected) in [
            (&["x-api-key", "x_api_key"][..], &["x-api-key"][..]),
            (&["x-api-key", "x_api-key", "x-api_key"], &["x-api-key"]),
            (&["x_api-key", "x-api_key", "x_api_key"], &[]),
            (&["user-agent", "user_agent"], &["user-agent"]),
            (&["authorization", "x_a", "x-b"], &["authorization", "x_a", "x-b"]),
            // One header with two values.
            (&["x_a", "x_a"], &["x_a"]),
        ] {
            for is_trusted in [false, true] {
                let fields: Vec<_> = fields.iter().map(|name| (*name, "1")).collect();
                let mut all = headers(&fields);
                strip_request(&mut all, is_trusted);
                assert_eq!(names(&all), expected.iter().copied().collect(), "{fields:?}");
            }
        }
    }

    #[test]
    fn all_punctuation_in_a_name_is_equivalent_to_a_hyphen() {
        for separator in "!#$%&'*+.^_`|~".chars() {
            let forged = format!("x{separator}real-ip");
            let unrelated = format!("x{separator}trace");
            let mut all = headers(&[(&forged, "192.0.2.9"), (&unrelated, "1")]);

            strip_request(&mut all, false);

            assert_eq!(names(&all), SortedSet::from([unrelated.as_str()]));
        }
    }

    #[test]
    fn an_upgrade_to_http2_is_not_forwarded() {
        let mut websocket = headers(&[("connection", "keep-alive, Upgrade"), ("upgrade", "websocket")]);
        assert!(strip_request(&mut websocket, false).upgrade.is_some());
        let mut h2c =
            headers(&[("connection", "Upgrade, HTTP2-Settings"), ("upgrade", "h2c"), ("http2-settings", "x")]);
        assert!(strip_request(&mut h2c, false).upgrade.is_none());
        assert!(h2c.is_empty());
    }

    /// Valid and invalid header names.
    fn token() -> impl Strategy<Value = String> {
        let names = ["host", "content-length", "x-a", "X-B", "close", "keep-alive", "upgrade", "te", "x-real-ip"];
        prop_oneof![proptest::sample::select(names.to_vec()).prop_map(str::to_owned), "[ -~\t]{0,6}"]
    }

    proptest! {
        #[test]
        fn fields_listed_in_connection_are_removed_in_every_spelling(
            fields in proptest::collection::vec(token(), 0..8),
            lists in proptest::collection::vec(proptest::collection::vec((token(), "[ \t]{0,2}"), 0..5), 0..3),
        ) {
            let mut all = HeaderMap::new();
            // `close` is an option of `Connection` and names no field.
            // A name with another separator is also removed if it could be taken for another one.
            for name in fields.iter().filter(|field| *field != "close" && !has_other_separator(field)).filter_map(|field| field.parse::<HeaderName>().ok()) {
                all.append(name, HeaderValue::from_static("trailers, websocket"));
            }

            for list in &lists {
                let list: Vec<String> = list.iter().map(|(token, space)| format!("{space}{token}{space}")).collect();
                all.append(header::CONNECTION, list.join(",").parse().expect("visible ASCII, spaces and tabs"));
            }

            let before = all.clone();
            strip_request(&mut all, false);
            let listed: Vec<String> = before.get_all(header::CONNECTION).iter()
                .flat_map(|list| list.to_str().expect("ASCII").split(','))
                .map(|token| token.trim().to_ascii_lowercase())
                .collect();
            for name in before.keys() {
                let is_needed = *name == header::HOST || *name == header::CONTENT_LENGTH;
                let is_removed = HOP_BY_HOP.contains(name) || is_forwarding_header(name.as_str()) || listed.iter().any(|token| token == name.as_str());
                prop_assert_eq!(all.contains_key(name), is_needed || !is_removed, "{} in {:?}", name, before);
            }
        }
    }
}
