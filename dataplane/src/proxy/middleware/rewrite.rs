//! `strip_prefix` and the rules for request headers. They belong to a revision, so they are applied after a replica has
//! been chosen, and reverted if the request is then sent to another one. A request is changed in place: only the parts that
//! a rule replaces are kept for reverting.

use std::rc::Rc;

use http::Uri;
use http::header::{HeaderMap, HeaderName, HeaderValue};
use orca_model::spec::edge::HeaderRules;

use super::headers::FieldRules;
use super::redirect::without_prefix;
use crate::proxy::protocol::uri::{escape_target, split_query, with_path};

static X_FORWARDED_PREFIX: HeaderName = HeaderName::from_static("x-forwarded-prefix");

/// The rules of one revision.
#[derive(Debug, Clone)]
pub struct Rewrite {
    strip_prefix: Option<String>,
    pub fields: FieldRules,
}

/// The parts of a request that can be rewritten.
#[derive(Debug)]
pub struct Head {
    pub uri: Uri,
    /// The target as it is sent over a connection, if it is not a valid URI.
    pub raw_target: Option<Vec<u8>>,
    pub headers: HeaderMap,
    original: Option<Original>,
}

/// The parts that a [`Rewrite`] has replaced.
#[derive(Debug)]
struct Original {
    rewrite: Rc<Rewrite>,
    target: Option<(Uri, Option<Vec<u8>>)>,
    fields: Vec<(HeaderName, HeaderValue)>,
}

impl Rewrite {
    /// `None` if the rules change nothing.
    pub fn new(strip_prefix: Option<&str>, headers: &HeaderRules) -> Option<Rewrite> {
        let strip_prefix = strip_prefix.filter(|prefix| *prefix != "/").map(str::to_owned);
        let is_used = strip_prefix.is_some() || *headers != HeaderRules::default();
        is_used.then(|| Rewrite { strip_prefix, fields: FieldRules::for_request(headers) })
    }

    fn affects(&self, name: &HeaderName) -> bool {
        (self.strip_prefix.is_some() && *name == X_FORWARDED_PREFIX) || self.fields.affects(name)
    }
}

impl Head {
    pub fn new(uri: Uri, raw_target: Option<Vec<u8>>, headers: HeaderMap) -> Head {
        Head { uri, raw_target, headers, original: None }
    }

    /// The request target as it is sent over a connection.
    pub fn target(&self) -> &[u8] {
        match &self.raw_target {
            Some(raw_target) => raw_target.as_slice(),
            None => self.uri.path_and_query().map_or("/", |path| path.as_str()).as_bytes(),
        }
    }

    /// The prefix that was removed from the path.
    pub fn stripped_prefix(&self) -> Option<&str> {
        let original = self.original.as_ref().filter(|original| original.target.is_some())?;
        original.rewrite.strip_prefix.as_deref()
    }

    /// Applies these rules in place of any that were applied before. Returns whether the head may have changed.
    pub fn rewrite(&mut self, rewrite: Option<&Rc<Rewrite>>) -> bool {
        let was_rewritten = self.original.is_some();
        if was_rewritten {
            self.revert();
        }

        let Some(rewrite) = rewrite else { return was_rewritten };
        let affected = self.headers.iter().filter(|(name, _)| rewrite.affects(name));
        let fields = affected.map(|(name, value)| (name.clone(), value.clone())).collect();
        let target = rewrite.strip_prefix.as_deref().and_then(|prefix| self.strip(prefix));
        rewrite.fields.apply_to_request(&mut self.headers);
        self.original = Some(Original { rewrite: Rc::clone(rewrite), target, fields });
        true
    }

    fn revert(&mut self) {
        let Some(Original { rewrite, target, fields }) = self.original.take() else { return };
        if let Some((uri, raw_target)) = target {
            (self.uri, self.raw_target) = (uri, raw_target);
        }

        let affected: Vec<HeaderName> = self.headers.keys().filter(|name| rewrite.affects(name)).cloned().collect();

        for name in affected {
            self.headers.remove(name);
        }

        for (name, value) in fields {
            self.headers.append(name, value);
        }
    }

    /// Removes a prefix from the path and names it in a header. Returns the previous target, if it had the prefix.
    fn strip(&mut self, prefix: &str) -> Option<(Uri, Option<Vec<u8>>)> {
        let (path, query) = split_query(self.target());
        let rest = without_prefix(prefix, path)?;
        let rest = if rest.is_empty() { &b"/"[..] } else { rest };
        let (uri, raw_target) = if self.raw_target.is_some() {
            let raw_target = [rest, query].concat();
            (escape_target(&raw_target)?, Some(raw_target))
        } else {
            (with_path(&self.uri, rest.to_vec()), None)
        };

        // A trusted proxy may have removed a prefix before.
        let earlier_prefix = self.headers.get(&X_FORWARDED_PREFIX).map_or(&b""[..], HeaderValue::as_bytes);
        let full_prefix = [earlier_prefix.strip_suffix(b"/").unwrap_or(earlier_prefix), prefix.as_bytes()].concat();
        if let Ok(full_prefix) = HeaderValue::from_maybe_shared(full_prefix) {
            self.headers.insert(&X_FORWARDED_PREFIX, full_prefix);
        }

        Some((std::mem::replace(&mut self.uri, uri), std::mem::replace(&mut self.raw_target, raw_target)))
    }
}

/// A `Location` with `prefix` before its path. `None` if it is relative to the request's path or names another host.
pub fn with_prefix(location: &HeaderValue, prefix: &str, host: &[u8]) -> Option<HeaderValue> {
    let location = location.as_bytes();
    let schemes: [&[u8]; 3] = [b"https://", b"http://", b"//"];
    let path = match schemes.into_iter().find_map(|scheme| location.strip_prefix(scheme)) {
        Some(rest) => {
            let end = rest.iter().position(|byte| b"/?#".contains(byte)).unwrap_or(rest.len());
            rest[..end].eq_ignore_ascii_case(host).then_some(&rest[end..])?
        }
        None => location.starts_with(b"/").then_some(location)?,
    };

    let origin = &location[..location.len() - path.len()];
    HeaderValue::from_bytes(&[origin, prefix.as_bytes(), path].concat()).ok()
}

#[cfg(test)]
mod tests {

    use orca_model::collections::{SortedMap, SortedSet};

    use super::*;

    fn head(raw_target: Option<&[u8]>) -> Head {
        let fields =
            [("x-team", "a"), ("x-team", "b"), ("x_team", "c"), ("x-debug", "1"), ("x-forwarded-prefix", "/x")];
        let fields = fields.map(|(name, value)| (HeaderName::from_static(name), HeaderValue::from_static(value)));
        Head::new(Uri::from_static("/api/%22?q=1"), raw_target.map(<[u8]>::to_vec), fields.into_iter().collect())
    }

    fn new_field(name: &str) -> SortedMap<String, String> {
        SortedMap::from([(name.to_owned(), "new".to_owned())])
    }

    #[test]
    fn other_rules_replace_the_first_ones_completely() {
        let remove = SortedSet::from(["x-debug".to_owned()]);
        let rules = HeaderRules { remove, set: new_field("x-team"), add: new_field("x-plan") };
        let first = Rewrite::new(Some("/api"), &rules).map(Rc::new);
        let second =
            Rewrite::new(None, &HeaderRules { set: new_field("x-other"), ..HeaderRules::default() }).map(Rc::new);

        for (raw_target, stripped) in [(None, &b"/%22?q=1"[..]), (Some(&b"/api/\"?q=1"[..]), &b"/\"?q=1"[..])] {
            for next in [None, first.as_ref(), second.as_ref()] {
                let mut retried = head(raw_target);
                let mut fresh = head(raw_target);
                assert!(retried.rewrite(first.as_ref()));
                assert_eq!(retried.target(), stripped);
                assert_eq!(retried.headers["x-forwarded-prefix"], "/x/api");
                assert!(retried.rewrite(next));
                assert_eq!(fresh.rewrite(next), next.is_some());
                assert_eq!(
                    (retried.uri, retried.raw_target, retried.headers),
                    (fresh.uri, fresh.raw_target, fresh.headers)
                );
            }
        }
    }
}
