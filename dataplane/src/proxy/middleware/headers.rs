//! Sets, adds and removes request and response headers according to a service's configuration. Hop-by-hop headers,
//! framing headers and the headers that the proxy sets cannot be changed.

use http::header::{HeaderMap, HeaderName, HeaderValue};
use orca_model::spec::edge::HeaderRules;

use crate::proxy::protocol::header::{hyphenated, is_framing_or_hop_by_hop, is_set_by_proxy};

/// Header rules, applied in the order of the fields.
#[derive(Debug, Clone, Default)]
pub struct FieldRules {
    remove: Vec<HeaderName>,
    set: Vec<(HeaderName, HeaderValue)>,
    add: Vec<(HeaderName, HeaderValue)>,
}

impl FieldRules {
    pub fn for_request(rules: &HeaderRules) -> FieldRules {
        FieldRules::new(rules, |name| !is_framing_or_hop_by_hop(name) && !is_set_by_proxy(name))
    }

    pub fn for_response(rules: &HeaderRules) -> FieldRules {
        FieldRules::new(rules, |name| !is_framing_or_hop_by_hop(name))
    }

    fn new(rules: &HeaderRules, may_change: impl Fn(&HeaderName) -> bool) -> FieldRules {
        let name = |name: &String| name.parse::<HeaderName>().ok().filter(&may_change);
        let field = |(key, value): (&String, &String)| Some((name(key)?, value.parse::<HeaderValue>().ok()?));
        let set: Vec<_> = rules.set.iter().filter_map(field).collect();
        let mut remove: Vec<_> = rules.remove.iter().filter_map(name).collect();
        // A replica may treat both spellings as the same header.
        let aliases: Vec<_> = remove.iter().chain(set.iter().map(|(name, _)| name)).filter_map(hyphenated).collect();
        remove.extend(aliases);
        FieldRules { remove, set, add: rules.add.iter().filter_map(field).collect() }
    }

    pub fn apply(&self, headers: &mut HeaderMap) {
        for name in &self.remove {
            headers.remove(name);
        }
        for (name, value) in &self.set {
            headers.insert(name.clone(), value.clone());
        }
        self.add_to(headers, &self.add);
    }

    /// Applies the rules to a request. Other spellings of headers with a rule are removed, so that a client cannot
    /// bypass the rule with them.
    pub fn apply_to_request(&self, headers: &mut HeaderMap) {
        self.strip(headers, |name| hyphenated(name).is_some_and(|name| self.has_rule(&name)));
        self.apply(headers);
    }

    /// Whether [`apply_to_request`](FieldRules::apply_to_request) can change fields of this name.
    pub fn affects(&self, name: &HeaderName) -> bool {
        self.names().any(|rule_name| rule_name == name) || hyphenated(name).is_some_and(|name| self.has_rule(&name))
    }

    /// Removes request trailers that have a rule, because many servers merge trailers into the headers.
    pub fn apply_to_trailers(&self, trailers: &mut HeaderMap) {
        self.strip(trailers, |name| self.has_rule(hyphenated(name).as_ref().unwrap_or(name)));
    }

    /// Adds a service's response headers, such as CORS headers, to a page that the proxy generated. The page's own
    /// headers are kept.
    pub fn apply_to_page(&self, headers: &mut HeaderMap) {
        self.add_to(headers, &self.set);
        self.add_to(headers, &self.add);
    }

    fn add_to(&self, headers: &mut HeaderMap, fields: &[(HeaderName, HeaderValue)]) {
        for (name, value) in fields {
            if !headers.contains_key(name) {
                headers.insert(name.clone(), value.clone());
            }
        }
    }

    fn strip(&self, headers: &mut HeaderMap, should_remove: impl Fn(&HeaderName) -> bool) {
        let removed: Vec<HeaderName> = headers.keys().filter(|name| should_remove(name)).cloned().collect();
        for name in removed {
            headers.remove(name);
        }
    }

    /// Whether there is a rule for a name whose punctuation is already replaced by hyphens.
    fn has_rule(&self, name: &HeaderName) -> bool {
        self.names().any(|rule_name| rule_name == name || hyphenated(rule_name).as_ref() == Some(name))
    }

    fn names(&self) -> impl Iterator<Item = &HeaderName> {
        self.remove.iter().chain(self.set.iter().chain(&self.add).map(|(name, _)| name))
    }
}

/// Removes these headers and their spellings with other punctuation, which a replica may treat as the same header.
pub fn remove_all_spellings(headers: &mut HeaderMap, names: &[HeaderName]) {
    let found: Vec<HeaderName> = headers
        .keys()
        .filter(|name| names.iter().any(|listed| canonical(listed) == canonical(name)))
        .cloned()
        .collect();
    for name in found {
        headers.remove(name);
    }
}

/// A name with all punctuation replaced by hyphens.
fn canonical(name: &HeaderName) -> HeaderName {
    hyphenated(name).unwrap_or_else(|| name.clone())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rules(remove: &[&str], set: &[(&str, &str)], add: &[(&str, &str)]) -> FieldRules {
        let fields = |all: &[(&str, &str)]| all.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())).collect();
        let remove = remove.iter().map(|name| (*name).to_owned()).collect();
        FieldRules::for_request(&HeaderRules { remove, set: fields(set), add: fields(add) })
    }

    fn headers(fields: &[(&str, &str)]) -> HeaderMap {
        fields
            .iter()
            .map(|(name, value)| (name.parse::<HeaderName>().unwrap(), value.parse::<HeaderValue>().unwrap()))
            .collect()
    }

    #[test]
    fn an_identity_header_is_removed_with_any_punctuation() {
        let mut headers = HeaderMap::new();
        for name in ["remote-groups", "remote_groups", "remote.groups", "remote~groups", "remote.other"] {
            headers.insert(name, HeaderValue::from_static("admins"));
        }

        remove_all_spellings(&mut headers, &[HeaderName::from_static("remote-groups")]);

        assert_eq!(headers.keys().collect::<Vec<_>>(), ["remote.other"]);
    }

    #[test]
    fn fields_are_removed_set_and_added_if_absent() {
        let rules = rules(
            &["server", "x-old"],
            &[("x-team", "a"), ("x-old", "new")],
            &[("x-frame-options", "DENY"), ("vary", "x")],
        );
        let mut all = headers(&[
            ("server", "s"),
            ("x-team", "b"),
            ("x-team", "c"),
            ("vary", "accept"),
            ("x-old", "old"),
            ("etag", "1"),
        ]);
        rules.apply(&mut all);
        assert_eq!(
            all,
            headers(&[
                ("x-team", "a"),
                ("vary", "accept"),
                ("x-old", "new"),
                ("etag", "1"),
                ("x-frame-options", "DENY")
            ])
        );
    }

    #[test]
    fn another_spelling_of_a_name_does_not_bypass_a_rule() {
        let rules = rules(&["x-admin"], &[("x-user", "nobody"), ("x_role", "none")], &[("x-plan", "free")]);
        let mut all =
            headers(&[("x_admin", "1"), ("x_user", "root"), ("x-role", "root"), ("x_plan", "all"), ("x_other", "1")]);
        rules.apply_to_request(&mut all);
        assert_eq!(all, headers(&[("x-user", "nobody"), ("x_role", "none"), ("x-plan", "free"), ("x_other", "1")]));
        let mut trailers =
            headers(&[("x-admin", "1"), ("x_user", "root"), ("x-role", "root"), ("x_plan", "all"), ("x-sum", "1")]);
        rules.apply_to_trailers(&mut trailers);
        assert_eq!(trailers, headers(&[("x-sum", "1")]));
    }

    #[test]
    fn framing_and_proxy_headers_cannot_be_changed() {
        let needed = [
            "connection",
            "keep-alive",
            "te",
            "upgrade",
            "transfer-encoding",
            "content-length",
            "content_length",
            "host",
            "trailer",
            "x-request-id",
            "x-forwarded-for",
            "x-forwarded-proto",
            "x-forwarded-host",
        ];
        let all: Vec<(&str, &str)> = needed.iter().map(|name| (*name, "1")).collect();
        let FieldRules { remove, set, add } = rules(&needed, &all, &all);
        assert!(remove.is_empty() && set.is_empty() && add.is_empty());
    }

    #[test]
    fn an_error_page_keeps_its_own_headers() {
        let rules =
            rules(&["cache-control"], &[("content-type", "x"), ("access-control-allow-origin", "*")], &[("x-a", "1")]);
        let mut page = headers(&[("content-type", "text/plain"), ("cache-control", "no-store")]);
        rules.apply_to_page(&mut page);
        let expected = [
            ("content-type", "text/plain"),
            ("cache-control", "no-store"),
            ("access-control-allow-origin", "*"),
            ("x-a", "1"),
        ];
        assert_eq!(page, headers(&expected));
    }
}
