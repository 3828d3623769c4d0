//! The redirects of a service. A `Location` combines configured text with a path from the client, so the path must
//! never become a host: under `/old/* -> /*`, `/old//evil.example` redirects to `/evil.example`, because a browser
//! would interpret `//evil.example` as another server.

use http::{HeaderValue, StatusCode};
use orca_model::network::path::covers;
use orca_model::spec::edge;
use orca_model::spec::edge::RedirectFrom;
use percent_encoding::{AsciiSet, CONTROLS, percent_encode};

/// Redirect rules in configuration order. The first match applies.
#[derive(Debug)]
pub struct Redirects(Vec<Redirect>);

#[derive(Debug)]
struct Redirect {
    from: RedirectFrom,
    to: RedirectTarget,
    status: StatusCode,
}

#[derive(Debug)]
enum RedirectTarget {
    /// A fixed location.
    Fixed(String),
    /// The part that `*` matched is appended, with its leading slash.
    Prefix(String),
    /// A URL without a path; the request path is appended.
    Host(String),
}

/// A redirect response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RedirectResponse {
    pub status: StatusCode,
    pub location: HeaderValue,
}

impl Redirects {
    pub fn new(redirects: &[edge::Redirect]) -> Redirects {
        Redirects(redirects.iter().map(Redirect::new).collect())
    }

    /// `path` is a [resolved](orca_model::network::path::resolve) one, and `query` has its `?`.
    pub fn find(&self, host: Option<&str>, path: &[u8], query: &[u8]) -> Option<RedirectResponse> {
        self.0.iter().find_map(|Redirect { from, to, status }| {
            let rest = match from {
                RedirectFrom::Host(name) => (host == Some(name)).then_some(path)?,
                RedirectFrom::Path(exact_path) => {
                    (exact_path.len() == path.len() && covers(exact_path.as_bytes(), path)).then_some(&b""[..])?
                }
                RedirectFrom::Prefix(prefix) => without_prefix(prefix, path)?,
            };
            // All bytes that are invalid in a header have been escaped.
            let location = HeaderValue::from_maybe_shared(to.location(path, rest, query)).ok()?;
            Some(RedirectResponse { status: *status, location })
        })
    }
}

impl Redirect {
    fn new(redirect: &edge::Redirect) -> Redirect {
        Redirect {
            from: redirect.from.clone(),
            to: RedirectTarget::new(&redirect.to),
            status: StatusCode::from_u16(redirect.status)
                .ok()
                .filter(StatusCode::is_redirection)
                .unwrap_or(StatusCode::PERMANENT_REDIRECT),
        }
    }
}

impl RedirectTarget {
    fn new(to: &str) -> RedirectTarget {
        let authority = to.find("://").map(|scheme| scheme + 3);
        match (to.strip_suffix('*'), authority) {
            (Some(base), _) => RedirectTarget::Prefix(base.strip_suffix('/').unwrap_or(base).to_owned()),
            (None, Some(start)) if !to[start..].contains(['/', '?', '#']) => RedirectTarget::Host(to.to_owned()),
            (None, _) => RedirectTarget::Fixed(to.to_owned()),
        }
    }

    fn location(&self, path: &[u8], rest: &[u8], query: &[u8]) -> Vec<u8> {
        let (base, suffix) = match self {
            RedirectTarget::Fixed(to) => (to, &b""[..]),
            RedirectTarget::Prefix(base) => (base, rest),
            RedirectTarget::Host(base) => (base, path),
        };

        let mut location = base.clone().into_bytes();
        if base.is_empty() {
            location.push(b'/');
            let slashes = suffix.iter().take_while(|byte| **byte == b'/').count();
            push_escaped(&mut location, &suffix[slashes..]);
        } else {
            push_escaped(&mut location, suffix);
        }

        // A configured query or fragment takes precedence over the request's query.
        if !base.contains(['?', '#']) {
            push_escaped(&mut location, query);
        }
        location
    }
}

/// The rest of a path after a prefix, with its leading slash; `None` if the prefix does not match.
pub fn without_prefix<'a>(prefix: &str, path: &'a [u8]) -> Option<&'a [u8]> {
    covers(prefix.as_bytes(), path).then(|| &path[prefix.strip_suffix('/').unwrap_or(prefix).len()..])
}

/// Percent-encodes bytes that clients send although they are invalid in a URL.
fn push_escaped(to: &mut Vec<u8>, bytes: &[u8]) {
    const ESCAPED: &AsciiSet = &CONTROLS.add(b' ').add(b'"').add(b'<').add(b'>').add(b'`').add(b'\\');
    for part in percent_encode(bytes, ESCAPED) {
        to.extend_from_slice(part.as_bytes());
    }
}

#[cfg(test)]
mod tests {
    use orca_model::network::path::resolve;
    use proptest::prelude::*;

    use super::*;

    /// `from` uses the configuration syntax.
    fn parse_redirect(from: &str, to: &str) -> edge::Redirect {
        let from = match (from.starts_with('/'), from.strip_suffix("/*")) {
            (false, _) => RedirectFrom::Host(from.to_owned()),
            (true, Some("")) => RedirectFrom::Prefix("/".to_owned()),
            (true, Some(prefix)) => RedirectFrom::Prefix(prefix.to_owned()),
            (true, None) => RedirectFrom::Path(from.to_owned()),
        };
        edge::Redirect { from, to: to.to_owned(), status: 301 }
    }

    fn redirects(all: &[(&str, &str)]) -> Redirects {
        Redirects::new(&all.iter().map(|(from, to)| parse_redirect(from, to)).collect::<Vec<_>>())
    }

    fn location(from: &str, to: &str, path: &str) -> Option<String> {
        let (path, query) = path.split_at(path.find('?').unwrap_or(path.len()));
        let found = redirects(&[(from, to)]).find(Some("www.a.test"), path.as_bytes(), query.as_bytes())?;
        Some(found.location.to_str().unwrap().to_owned())
    }

    #[test]
    fn the_path_and_query_are_kept_where_the_target_allows() {
        for (from, to, path, expected) in [
            ("www.a.test", "https://a.test", "/x/y?z=1", Some("https://a.test/x/y?z=1")),
            ("www.a.test", "https://a.test", "/", Some("https://a.test/")),
            ("www.a.test", "https://a.test/blog/*", "/x?z", Some("https://a.test/blog/x?z")),
            ("www.a.test", "https://a.test/closed", "/x", Some("https://a.test/closed")),
            ("www.b.test", "https://a.test", "/x", None),
            ("/old/*", "/new/*", "/old/a/b?c", Some("/new/a/b?c")),
            ("/old/*", "/new/*", "/old", Some("/new")),
            ("/old/*", "/new/*", "/old/", Some("/new/")),
            ("/old/*", "/new/*", "/older", None),
            ("/old/*", "/gone", "/old/a?b", Some("/gone?b")),
            ("/old/*", "https://b.test/*", "/old/a", Some("https://b.test/a")),
            ("/old/*", "https://b.test*", "/old/.evil.test", Some("https://b.test/.evil.test")),
            ("/old", "/new", "/old?x=1", Some("/new?x=1")),
            ("/old", "/new?from=old", "/old?x=1", Some("/new?from=old")),
            ("/old", "/new", "/old/", None),
            ("/*", "/app/*", "/caf\u{e9}", Some("/app/caf%C3%A9")),
        ] {
            assert_eq!(location(from, to, path).as_deref(), expected, "{from} -> {to}, {path}");
        }
    }

    #[test]
    fn the_first_matching_rule_applies() {
        let all = redirects(&[("/a/b", "/1"), ("/a/*", "/2"), ("/*", "/3")]);
        let to = |path: &str| all.find(None, path.as_bytes(), b"").unwrap().location;
        assert_eq!([to("/a/b"), to("/a/c"), to("/c")], ["/1", "/2", "/3"]);
    }

    proptest! {
        #[test]
        fn no_path_redirects_to_another_host(
            parts in proptest::collection::vec(
                proptest::sample::select(vec!["/", "//", "evil.test", "@", ":", "%2f", "%09", "\\", "%5c", "..", ";", "a", "\u{e9}"]), 0..8),
            to in proptest::sample::select(vec!["/*", "/new/*", "https://a.test", "https://a.test/*", "https://a.test*"]),
        ) {
            let path = format!("/old/{}", parts.concat());
            let Ok(path) = resolve(path.as_bytes()) else { return Ok(()) };
            let Some(found) = redirects(&[("/old/*", to)]).find(None, &path, b"?//evil.test") else { return Ok(()) };
            let location = found.location.to_str().unwrap();
            let is_same_host = match to.starts_with('/') {
                true => location.starts_with('/') && !location.starts_with("//") && !location.contains('\\'),
                false => location.starts_with("https://a.test/") || location == "https://a.test?//evil.test",
            };
            prop_assert!(is_same_host, "{}", location);
        }
    }
}
