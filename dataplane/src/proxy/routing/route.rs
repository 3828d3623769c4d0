//! Maps a request to a service. The host is matched first: an exact name takes precedence over a wildcard, a longer
//! wildcard over a shorter one, and a route without a domain matches all remaining hosts. Among that host's routes, the
//! longest path prefix on segment boundaries wins. If none matches, the result is 404: the request never falls through
//! to another service's catch-all route.

use std::borrow::Cow;
use std::collections::HashMap;

use orca_model::collections::StableSort as _;
use orca_model::network::path::{covers, resolve};
use orca_model::route::RouteKey;
use orca_model::spec::Host;

/// The routes of one set of tables, indexed for lookup. `T` is the destination of a route.
#[derive(Debug)]
pub struct Routes<T> {
    exact: HashMap<Box<str>, Paths<T>>,
    /// Keyed by the name after `*.`.
    wildcard: HashMap<Box<str>, Paths<T>>,
    any_host: Paths<T>,
}

/// Prefixes of one host, the longest first.
#[derive(Debug)]
struct Paths<T>(Vec<(Box<str>, T)>);

impl<T> Default for Paths<T> {
    fn default() -> Paths<T> {
        Paths(Vec::new())
    }
}

impl<T> Routes<T> {
    /// Whether there are routes for this host and no other.
    pub fn has_exact(&self, host: &str) -> bool {
        self.exact.contains_key(host)
    }

    pub fn new<'a>(routes: impl IntoIterator<Item = (&'a RouteKey, T)>) -> Routes<T> {
        let mut all = Routes { exact: HashMap::new(), wildcard: HashMap::new(), any_host: Paths::default() };
        for (RouteKey(route), target) in routes {
            let paths = match &route.host {
                Host::Exact(name) => all.exact.entry(name.as_str().into()).or_default(),
                Host::Wildcard(name) => all.wildcard.entry(name.as_str().into()).or_default(),
                Host::Any => &mut all.any_host,
            };
            // The route may have been stored with an unresolved path.
            let path = resolve(route.path.as_bytes())
                .map_or(Cow::Borrowed(&*route.path), |path| String::from_utf8_lossy(&path).into_owned().into());
            paths.0.push((path.into(), target));
        }

        let hosts = all.exact.values_mut().chain(all.wildcard.values_mut());

        for paths in hosts.chain(std::iter::once(&mut all.any_host)) {
            paths.0.stable_sort_by_key(|(prefix, _)| std::cmp::Reverse(prefix.len()));
        }
        all
    }

    /// `host` comes from [`host_name`]; without it, only routes for any host match. `path` comes from
    /// [`resolve`](orca_model::network::path::resolve). Also returns the matching prefix.
    pub fn find(&self, host: Option<&str>, path: &[u8]) -> Option<(&str, &T)> {
        self.paths(host).find(path)
    }

    fn paths(&self, host: Option<&str>) -> &Paths<T> {
        let Some(host) = host else { return &self.any_host };
        if let Some(paths) = self.exact.get(host) {
            return paths;
        }

        if !self.wildcard.is_empty() {
            let mut rest = host;
            while let Some((_, parent)) = rest.split_once('.') {
                if let Some(paths) = self.wildcard.get(parent) {
                    return paths;
                }
                rest = parent;
            }
        }
        &self.any_host
    }
}

impl<T> Paths<T> {
    fn find(&self, path: &[u8]) -> Option<(&str, &T)> {
        self.0.iter().find(|(prefix, _)| covers(prefix.as_bytes(), path)).map(|(prefix, target)| (&**prefix, target))
    }
}

/// The name in a `Host` header or URI authority, in lower case and without port or trailing dot. `None` if it is not a
/// valid host name. An IPv6 address keeps its brackets.
pub fn host_name(authority: &str) -> Option<Cow<'_, str>> {
    let name = if authority.starts_with('[') {
        let end = authority.find(']')?;
        let (address, port) = authority.split_at(end + 1);
        if !is_port(port) {
            return None;
        }
        address
    } else {
        match authority.split_once(':') {
            Some((name, port)) if is_digits(port) => name,
            Some(_) => return None,
            None => authority,
        }
    };

    let name = name.strip_suffix('.').unwrap_or(name);
    let mut has_uppercase = false;

    for byte in name.bytes() {
        match byte {
            b'A'..=b'Z' => has_uppercase = true,
            b'a'..=b'z' | b'0'..=b'9' | b'-' | b'.' | b'_' | b'[' | b']' | b':' => {}
            _ => return None,
        }
    }

    match name {
        "" => None,
        _ if has_uppercase => Some(Cow::Owned(name.to_ascii_lowercase())),
        _ => Some(Cow::Borrowed(name)),
    }
}

fn is_port(text: &str) -> bool {
    text.is_empty() || text.strip_prefix(':').is_some_and(is_digits)
}

fn is_digits(text: &str) -> bool {
    text.bytes().all(|byte| byte.is_ascii_digit())
}

#[cfg(test)]
mod tests {
    use orca_model::spec::Route;
    use proptest::prelude::*;

    use super::*;

    fn routes(keys: &[&str]) -> Vec<RouteKey> {
        keys.iter().map(|key| RouteKey::try_from((*key).to_owned()).expect("a route")).collect()
    }

    fn find<'a>(keys: &'a [RouteKey], host: &str, path: &str) -> Option<String> {
        let routes = Routes::new(keys.iter().map(|key| (key, key)));
        routes
            .find(host_name(host).as_deref(), path.as_bytes())
            .map(|(_, key): (_, &&'a RouteKey)| String::from((*key).clone()))
    }

    #[test]
    fn the_most_specific_host_then_the_longest_path_wins() {
        let keys = routes(&["a.example.com/", "a.example.com/api", "*.example.com/", "*.eu.example.com/", "*/", "*/x"]);
        let check = |host, path, expected: &str| assert_eq!(find(&keys, host, path).as_deref(), Some(expected));
        check("a.example.com", "/", "a.example.com/");
        check("A.Example.COM.:8080", "/api/v1", "a.example.com/api");
        check("a.example.com", "/apix", "a.example.com/");
        check("b.example.com", "/api", "*.example.com/");
        check("b.c.example.com", "/api", "*.example.com/");
        check("b.eu.example.com", "/api", "*.eu.example.com/");
        check("example.com", "/", "*/");
        check("[::1]:80", "/x/y", "*/x");
    }

    #[test]
    fn a_claimed_host_never_falls_through_to_the_catch_all() {
        let keys = routes(&["a.example.com/api", "*/"]);
        assert_eq!(find(&keys, "a.example.com", "/other"), None);
    }

    #[test]
    fn invalid_host_names_are_rejected() {
        for bad in ["", ".", "a b", "a/b", "a:b", "[::1", "[::1]x", "a@b", "a\0b", "ä"] {
            assert_eq!(host_name(bad), None, "{bad}");
        }
    }

    fn segments() -> impl Strategy<Value = String> {
        proptest::collection::vec("[ab]{1,2}", 0..4).prop_map(|parts| format!("/{}", parts.join("/")))
    }

    fn hosts() -> impl Strategy<Value = Host> {
        let name = || "[ab](\\.[ab]){0,2}";
        prop_oneof![name().prop_map(Host::Exact), name().prop_map(Host::Wildcard), Just(Host::Any)]
    }

    /// Reference implementation without an index: compares every matching route.
    fn find_by_scan<'a>(keys: &'a [RouteKey], host: &str, path: &str) -> Option<&'a RouteKey> {
        let best_rank = keys.iter().filter_map(|key| rank(key, host)).max()?;
        let host_routes = keys.iter().filter(|key| rank(key, host) == Some(best_rank));
        host_routes
            .filter(|key| {
                let prefix_segments: Vec<&str> = key.0.path.split('/').filter(|part| !part.is_empty()).collect();
                let path_segments: Vec<&str> = path.split('/').skip(1).collect();
                path_segments.starts_with(&prefix_segments)
            })
            .max_by_key(|key| key.0.path.len())
    }

    /// How specifically a route matches a host. A higher rank wins.
    fn rank(key: &RouteKey, host: &str) -> Option<(u8, usize)> {
        match &key.0.host {
            Host::Exact(name) if name == host => Some((2, 0)),
            Host::Wildcard(name) if host.ends_with(&format!(".{name}")) => Some((1, name.len())),
            Host::Any => Some((0, 0)),
            Host::Exact(_) | Host::Wildcard(_) => None,
        }
    }

    proptest! {
        #[test]
        fn the_index_agrees_with_a_linear_scan(
            keys in proptest::collection::btree_set((hosts(), segments()), 0..12),
            host in "[ab](\\.[ab]){0,3}",
            path in segments(),
        ) {
            let keys: Vec<RouteKey> =
                keys.into_iter().map(|(host, path)| RouteKey(Route { host, path })).collect();
            let routes = Routes::new(keys.iter().map(|key| (key, key)));
            prop_assert_eq!(routes.find(Some(&host), path.as_bytes()).map(|(_, key)| *key), find_by_scan(&keys, &host, &path));
        }

        #[test]
        fn no_host_header_panics(text in "\\PC*") {
            let _ = host_name(&text);
        }
    }
}
