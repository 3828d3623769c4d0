//! Validation of a service's proxy settings.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ipnet::IpNet;

use super::syntax::{OF_THE_CONNECTION, authority, header_name, header_value};
use super::{HEADERS_MAX, KeyPath, Kind, ROUTE_KEYS, SpecValidator};
use crate::network::path;
use crate::resource::Memory;
use crate::spec::edge::{
    ForwardAuth, HeaderRules, Headers, PortRoute, Protocol, RateLimit, Redirect, RedirectFrom, Sticky, Tls,
    password_hash,
};
use crate::spec::template::{REFERENCE, Template};
use crate::spec::{Edge, Host, Route, Service, exact_path, path_prefix};

/// Maximum redirects per service. The service itself should handle larger sets.
pub const REDIRECTS_MAX: usize = 100;
/// Maximum length of a redirect target.
pub const TARGET_LENGTH_MAX: usize = 2048;
/// Maximum users per service, and maximum length of a user name.
pub const USERS_MAX: usize = 100;
pub const USER_LENGTH_MAX: usize = 128;
/// Maximum networks in each of the allow and deny lists. Each request is compared with all of them.
pub const NETWORKS_MAX: usize = 256;
/// The maximum HSTS duration: twice the requirement of preload lists.
pub const HSTS_MAX: Duration = Duration::from_secs(2 * 365 * 24 * 60 * 60);
/// More requests per second than any single client needs.
pub const RATE_MAX: u32 = 1_000_000;
/// Maximum routes to other ports per service. Each has its own connection pools.
const PORT_ROUTES_MAX: usize = 16;
/// The maximum total size of a service's error pages, which every node receives with its routing tables.
const ERROR_PAGES_BYTES_MAX: usize = 64 << 10;
/// The status codes of the pages that the proxy generates for a service.
const ERROR_PAGE_STATUSES: [&str; 9] = ["400", "401", "403", "413", "429", "500", "502", "503", "504"];

/// Request headers that only the proxy may set.
const OF_THE_PROXY: [&str; 4] = ["x-forwarded-for", "x-forwarded-host", "x-forwarded-proto", "x-request-id"];

impl SpecValidator {
    pub(super) fn edge(&mut self, service: &Service) {
        let Edge {
            protocol,
            tls,
            hsts,
            redirects,
            strip_prefix,
            headers,
            compress,
            basic_auth,
            allow,
            deny,
            max_body,
            sticky,
            rate_limit,
            rewrite_location,
            allow_preflight,
            forward_auth,
            error_pages,
            port_routes,
        } = &service.edge;
        if *protocol != Protocol::default() {
            let of_modules = "remove it: Orca calls a module directly";
            self.over_a_connection(service, "protocol", of_modules);
        }
        self.routed(
            service,
            &[
                ("tls", *tls != Tls::default()),
                ("hsts", hsts.is_some()),
                ("redirects", !redirects.is_empty()),
                ("strip_prefix", strip_prefix.is_some()),
                ("headers", *headers != Headers::default()),
                ("compress", *compress),
                ("basic_auth", !basic_auth.is_empty()),
                ("allow", !allow.is_empty()),
                ("deny", !deny.is_empty()),
                ("max_body", max_body.is_some()),
                ("sticky", *sticky != Sticky::default()),
                ("rate_limit", rate_limit.is_some()),
                ("forward_auth", forward_auth.is_some()),
                ("error_pages", !error_pages.is_empty()),
                ("port_routes", !port_routes.is_empty()),
            ],
        );
        self.tls(tls, *hsts);
        self.redirects(service, redirects);
        self.strip_prefix(service, strip_prefix.as_deref());
        self.header_rules(&KeyPath::of("headers.request"), &headers.request, &OF_THE_PROXY);
        self.header_rules(&KeyPath::of("headers.response"), &headers.response, &[]);
        self.users(basic_auth);
        if *rewrite_location && strip_prefix.is_none() {
            self.add("rewrite_location", "`rewrite_location` has no effect without `strip_prefix`")
                .of_key()
                .advise("add `strip_prefix`, or remove this key")
                .given(&["strip_prefix"]);
        }
        if *allow_preflight && basic_auth.is_empty() && forward_auth.is_none() {
            self.add("allow_preflight", "`allow_preflight` has no effect without `basic_auth` or `forward_auth`")
                .of_key()
                .advise("remove this key")
                .given(&["basic_auth", "forward_auth"]);
        }
        if let Some(auth) = forward_auth {
            self.forward_auth(service, auth);
        }
        self.error_pages(error_pages);
        self.port_routes(service, port_routes);
        self.networks(&KeyPath::of("allow"), allow);
        self.networks(&KeyPath::of("deny"), deny);
        if *max_body == Some(Memory(0)) {
            self.add("max_body", "a limit of 0 would reject every request body")
                .advise("for example \"50Mi\"; to block clients, use `allow` and `deny`");
        }
        if let Some(RateLimit { requests_per_second, burst }) = rate_limit {
            for (at, count) in [("rate_limit.requests_per_second", *requests_per_second), ("rate_limit.burst", *burst)]
            {
                if !(1..=RATE_MAX).contains(&count) {
                    self.push(at, format!("{count} is out of range: 1 to {RATE_MAX}"));
                }
            }
        }
    }

    /// Settings for external requests require a route.
    fn routed(&mut self, service: &Service, keys: &[(&'static str, bool)]) {
        let name = &service.name;
        if service.served_routes().next().is_some() {
            return;
        }
        if !service.routes.is_empty() {
            self.add("redirects", format!("every domain of `{name}` is redirected, so it never receives a request"))
                .advise("add the `domain` at which it should be served")
                .given(&ROUTE_KEYS);
            return;
        }
        for (key, _) in keys.iter().filter(|(_, is_given)| *is_given) {
            self.add(key, format!("`{key}` has no effect: no external requests are routed to `{name}`"))
                .of_key()
                .advise("add a `domain` or `routes`, or remove this key")
                .given(&ROUTE_KEYS);
        }
    }

    fn tls(&mut self, tls: &Tls, hsts: Option<Duration>) {
        match tls {
            Tls::Auto => {}
            Tls::Off if hsts.is_some() => {
                self.add("hsts", "HSTS requires HTTPS, which `tls = \"off\"` disables")
                    .advise("remove one of the two")
                    .given(&["tls"]);
            }
            Tls::Off => {}
            Tls::Own { certificate, key } => {
                for (at, what, text) in
                    [("tls.cert", "certificate", certificate), ("tls.key", "certificate's private key", key)]
                {
                    if text.as_secret().is_none() {
                        let name = if at == "tls.key" { "KEY" } else { "CERT" };
                        self.add(at, format!("the {what} must be a secret")).advise(format!(
                            "store it with `orca secrets set {name} < FILE.pem`, and write \"${{secrets.{name}}}\""
                        ));
                    }
                }
            }
        }
        if let Some(span) = hsts
            && span > HSTS_MAX
        {
            self.add("hsts", "the HSTS duration can be at most 2 years").advise("write \"1y\"");
        }
    }

    fn redirects(&mut self, service: &Service, redirects: &[Redirect]) {
        self.at_most("redirects", redirects.len(), REDIRECTS_MAX, "redirects");
        let redirects = &redirects[..redirects.len().min(REDIRECTS_MAX)];
        let before = self.0.len();
        for (index, redirect) in redirects.iter().enumerate() {
            let Redirect { from, to, status } = redirect;
            let place = KeyPath::of("redirects").index(index);
            let is_from_right = match from {
                RedirectFrom::Host(name) => {
                    name.parse() == Ok(Host::Exact(name.clone()))
                        && service.routes.contains(&Route::everything_of(name))
                }
                RedirectFrom::Path(path) => exact_path(path).as_ref() == Ok(path),
                RedirectFrom::Prefix(path) => path_prefix(path).as_ref() == Ok(path),
            };
            if !is_from_right {
                self.add_at(place.key("from"), "this is not a host or a path of the service");
            }
            if redirects[..index].iter().any(|before| before.from == *from) {
                self.add_at(place.key("from"), "there is already a redirect from this source")
                    .advise("remove one of the two");
            }
            if let Err((problem, hint)) = target(from, to) {
                self.add_at(place.key("to"), problem).advise(hint);
            }
            if !Redirect::STATUSES.contains(status) {
                self.add_at(place.key("status"), format!("{status} is not a redirect status code"))
                    .advise("write 308 for a permanent redirect, 307 for a temporary one; 301 and 302 are older forms");
            }
        }
        // Invalid redirects cannot be followed.
        let turning = (0..redirects.len()).find(|index| self.0.len() == before && never_ends(service, *index));
        if let Some(index) = turning {
            self.add_at(KeyPath::of("redirects").index(index).key("to"), "this redirect creates a loop")
                .of_kind(Kind::Conflict)
                .advise("redirect to a host or a path that is not itself redirected");
        }
    }

    fn strip_prefix(&mut self, service: &Service, prefix: Option<&str>) {
        const KEY: &str = "strip_prefix";
        let Some(prefix) = prefix else { return };
        if path_prefix(prefix).as_deref() != Ok(prefix) {
            self.push(KEY, format!("`{prefix}` is not a path prefix"));
            return;
        }
        if prefix == "/" {
            self.add(KEY, "there is no prefix to strip: every path starts with `/`").advise("for example \"/api\"");
            return;
        }
        let covers = |one: &str, other: &str| path::covers(one.as_bytes(), other.as_bytes());
        let mut routes = service.served_routes().peekable();
        if routes.peek().is_some() && !routes.any(|route| covers(&route.path, prefix) || covers(prefix, &route.path)) {
            self.add(KEY, format!("no path that is routed to `{}` starts with `{prefix}`", service.name))
                .advise(format!("add \"{prefix}/*\" to `routes`, or correct the prefix"))
                .given(&ROUTE_KEYS);
        }
    }

    fn header_rules(&mut self, at: &KeyPath, rules: &HeaderRules, of_the_proxy: &[&str]) {
        let HeaderRules { remove, set, add } = rules;
        for (key, count) in [("remove", remove.len()), ("set", set.len()), ("add", add.len())] {
            if count > HEADERS_MAX {
                self.add_at(at.key(key), format!("there can be at most {HEADERS_MAX} headers"));
            }
        }
        for name in remove.iter().take(HEADERS_MAX) {
            if let Err((problem, hint)) = changeable(name, of_the_proxy) {
                self.add_at(at.key("remove").key(name.clone()), problem).advise(hint);
            }
        }
        for (key, fields) in [("set", set), ("add", add)] {
            for (name, value) in fields.iter().take(HEADERS_MAX) {
                let place = at.key(key).key(name.clone());
                if let Err((problem, hint)) = changeable(name, of_the_proxy) {
                    self.add_at(place, problem).of_key().advise(hint);
                } else if value.contains(REFERENCE) {
                    self.add_at(place, "a secret cannot be used in a header").advise("write the value itself");
                } else if let Err(problem) = header_value(value) {
                    self.add_at(place, problem).advise("write it on one line");
                }
            }
        }
        if let Some(name) = add.keys().find(|name| set.contains_key(*name)) {
            self.add_at(
                at.key("add").key(name.clone()),
                format!("`{name}` is also in `set`, so this value is never added"),
            )
            .of_kind(Kind::Conflict)
            .advise("remove it here or from `set`");
        }
    }

    fn forward_auth(&mut self, service: &Service, auth: &ForwardAuth) {
        let ForwardAuth { project, service: name, path, copy_headers } = auth;
        if project.is_none() && *name == service.name {
            self.add("forward_auth.service", "a service cannot authorize its own requests")
                .advise("name the service that checks the login");
        }
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || "/-._~%!$&'()*+,;=:@?".contains(c);
        if !path.starts_with('/') || path.len() > TARGET_LENGTH_MAX || !path.chars().all(is_allowed) {
            self.add("forward_auth.path", "this is not a path with an optional query")
                .advise("for example \"/api/verify\"");
        }
        self.at_most("forward_auth.copy_headers", copy_headers.len(), HEADERS_MAX, "headers");
        for name in copy_headers.iter().take(HEADERS_MAX) {
            if let Err((problem, hint)) = changeable(name, &OF_THE_PROXY) {
                self.add_at(KeyPath::of("forward_auth.copy_headers").key(name.clone()), problem).advise(hint);
            }
        }
    }

    fn error_pages(&mut self, pages: &BTreeMap<String, String>) {
        let is_known = |key: &str| key == Edge::MAINTENANCE_PAGE || ERROR_PAGE_STATUSES.contains(&key);
        for key in pages.keys().filter(|key| !is_known(key)).take(HEADERS_MAX) {
            self.add_at(KeyPath::of("error_pages").key(key.clone()), format!("the proxy has no page `{key}`"))
                .of_key()
                .advise(format!("write `maintenance` or one of {}", ERROR_PAGE_STATUSES.join(", ")));
        }
        let bytes: usize = pages.values().map(String::len).sum();
        if bytes > ERROR_PAGES_BYTES_MAX {
            self.add("error_pages", format!("the pages have {bytes} bytes; the limit is {ERROR_PAGES_BYTES_MAX}"))
                .advise("load images and fonts from another host");
        }
    }

    fn port_routes(&mut self, service: &Service, routes: &[PortRoute]) {
        const KEY: &str = "port_routes";
        if routes.is_empty() {
            return;
        }
        self.over_a_connection(service, KEY, "remove it: a module has no ports");
        self.at_most(KEY, routes.len(), PORT_ROUTES_MAX, "routes");
        let covers = |one: &str, other: &str| path::covers(one.as_bytes(), other.as_bytes());
        for (index, route) in routes.iter().enumerate().take(PORT_ROUTES_MAX) {
            let PortRoute { domain, path: prefix, port, protocol: _ } = route;
            let place = KeyPath::of(KEY).index(index);
            if *port == 0 {
                self.add_at(place.key("port"), "0 is out of range: 1 to 65535");
            }
            let host = domain.clone().map(Host::Exact);
            let is_routed = service.served_routes().any(|served| {
                host.as_ref().is_none_or(|host| served.host.covers(host))
                    && (covers(&served.path, prefix) || covers(prefix, &served.path))
            });
            let is_hidden = routes[..index].iter().any(|earlier| {
                (earlier.domain.is_none() || earlier.domain == *domain) && covers(&earlier.path, prefix)
            });
            if path_prefix(prefix).as_ref() != Ok(prefix) {
                self.add_at(place.key("path"), format!("`{prefix}` is not a path prefix"));
            } else if !is_routed {
                let requests = format!("{}{prefix}", domain.as_deref().unwrap_or_default());
                self.add_at(place, format!("no request for `{requests}` is routed to `{}`", service.name))
                    .advise("add it to `domains` or `routes`")
                    .given(&ROUTE_KEYS);
            } else if is_hidden {
                self.add_at(place, "an earlier entry matches all requests of this one")
                    .advise("put the more specific entry first");
            }
        }
    }

    fn users(&mut self, users: &[Template]) {
        const KEY: &str = "basic_auth";
        self.at_most(KEY, users.len(), USERS_MAX, "names");
        let mut names = BTreeSet::new();
        for (index, user) in users.iter().enumerate().take(USERS_MAX) {
            let place = KeyPath::of(KEY).index(index);
            let text = user.to_string();
            // Never quote the text, which may be a password.
            match text.split_once(':').filter(|(name, _)| !name.contains("${")) {
                None => {
                    self.add_at(place, "expected a user name, a colon and a password hash")
                        .advise("for example \"ann:${secrets.ANN_HASH}\"");
                }
                Some((name, _))
                    if name.is_empty() || name.len() > USER_LENGTH_MAX || name.chars().any(char::is_control) =>
                {
                    let problem =
                        format!("a user name must have 1 to {USER_LENGTH_MAX} characters and no control characters");
                    self.add_at(place, problem);
                }
                Some((name, _)) if !names.insert(name.to_owned()) => {
                    self.add_at(place, format!("`{name}` is given twice")).advise("remove one of the two");
                }
                Some((name, hash)) => {
                    let is_secret = hash.parse::<Template>().is_ok_and(|hash| hash.as_secret().is_some());
                    if let (false, Err(problem)) = (is_secret, password_hash(hash)) {
                        self.add_at(place, format!("the password of `{name}` {problem}")).advise(format!(
                            "use the output of `htpasswd -nB {name}` (package apache2-utils), or \
                                 store the hash in a secret: \"{name}:${{secrets.HASH}}\""
                        ));
                    }
                }
            }
        }
    }

    pub(super) fn networks(&mut self, at: &KeyPath, networks: &BTreeSet<IpNet>) {
        if networks.len() > NETWORKS_MAX {
            self.add_at(at.clone(), format!("there can be at most {NETWORKS_MAX} networks"));
        }
        for network in networks.iter().take(NETWORKS_MAX).filter(|network| network.trunc() != **network) {
            let problem = format!("`{network}` has host bits set, so it is not a network address");
            self.add_at(at.key(network.to_string()), problem).advise(format!(
                "write \"{}\", or only the address: \"{}\"",
                network.trunc(),
                network.addr()
            ));
        }
    }
}

/// Whether a rule may modify this header.
fn changeable(name: &str, of_the_proxy: &[&str]) -> Result<(), (String, &'static str)> {
    let lower = name.to_ascii_lowercase();
    if name != lower || header_name(name).is_err() {
        return Err((format!("`{name}` is not a valid header name"), "for example \"X-Team\""));
    }
    if lower == "host" {
        return Err((
            "`Host` cannot be changed: it identifies the host that the client requested".to_owned(),
            "remove it",
        ));
    }
    if OF_THE_CONNECTION.contains(&lower.as_str()) {
        let problem = format!("`{name}` cannot be changed: it is a connection header managed by the proxy");
        return Err((problem, "remove it"));
    }
    if of_the_proxy.contains(&lower.as_str()) {
        let problem = format!("`{name}` cannot be changed: the proxy sets it to describe the original request");
        return Err((problem, "remove it; to accept the value from a proxy in front of Orca, use `--trusted-proxy`"));
    }
    Ok(())
}

/// Validates a redirect target for `from`. The error has the problem and a hint.
fn target(from: &RedirectFrom, to: &str) -> Result<(), (String, String)> {
    let example = || "for example \"https://example.com\" or \"/new/*\"".to_owned();
    if to.len() > TARGET_LENGTH_MAX {
        return Err((format!("the target can have at most {TARGET_LENGTH_MAX} characters"), example()));
    }
    if to.contains(REFERENCE) {
        return Err(("a secret cannot be used in a redirect".to_owned(), example()));
    }
    // RFC 3986, section 2; a backslash is a slash to browsers.
    if let Some(bad) = to.chars().find(|c| !c.is_ascii_graphic() || "\"<>\\^`{|}".contains(*c)) {
        return Err((
            format!("a URL cannot contain `{bad}`"),
            "percent-encode it, for example `%20` for a space".to_owned(),
        ));
    }
    let RedirectTarget { host, path } = RedirectTarget::of(to);
    match (host, path) {
        (None, Some(path)) if !path.starts_with('/') => {
            let name = to.split('/').next().unwrap_or_default();
            let is_name = name.contains('.') && authority(name).is_ok();
            let hint = if is_name { format!("write \"https://{to}\"") } else { example() };
            return Err((format!("`{to}` is neither a URL nor a path"), hint));
        }
        // Browsers interpret this as another host.
        (None, Some(path)) if path.starts_with("//") => {
            return Err((format!("`{to}` would redirect to another host"), format!("write \"https:{to}\"")));
        }
        (Some(host), _) => authority(host).map_err(|problem| (problem, example()))?,
        (None, _) => {}
    }
    if let Some((before, after)) = to.split_once('*') {
        if !matches!(from, RedirectFrom::Prefix(_)) {
            let hint = "write `from = \"/old/*\"` too, or remove the `*`".to_owned();
            return Err(("`*` refers to the wildcard in `from`, but `from` has none".to_owned(), hint));
        }
        if !after.is_empty() || !before.ends_with('/') {
            return Err((
                "`*` is allowed only at the end, after a `/`".to_owned(),
                "for example \"/new/*\"".to_owned(),
            ));
        }
    }
    match (from, host) {
        (RedirectFrom::Host(name), None) => {
            let hint = format!("write a URL with another host: \"https://…{to}\"");
            Err((format!("all of `{name}` is redirected, so the target cannot be a path on that host"), hint))
        }
        _ => Ok(()),
    }
}

/// A redirect target as written.
struct RedirectTarget<'a> {
    /// With its port, if it has one.
    host: Option<&'a str>,
    path: Option<&'a str>,
}

impl RedirectTarget<'_> {
    fn of(to: &str) -> RedirectTarget<'_> {
        let Some(rest) = to.strip_prefix("https://").or_else(|| to.strip_prefix("http://")) else {
            return RedirectTarget { host: None, path: Some(to) };
        };
        let end = rest.find(['/', '?', '#']).unwrap_or(rest.len());
        let (host, path) = rest.split_at(end);
        RedirectTarget { host: Some(host), path: Some(path).filter(|path| path.starts_with('/')) }
    }
}

/// A class of requests that redirects treat alike: for one host or any of the service's hosts, and for one path or all
/// paths below it.
#[derive(Clone, PartialEq)]
struct RequestPattern<'a> {
    host: Option<Cow<'a, str>>,
    path: String,
    below: bool,
}

/// Whether following this redirect results in a loop. Targets with a port, or on a host that is not the service's,
/// cannot be followed.
fn never_ends(service: &Service, index: usize) -> bool {
    let redirects = &service.edge.redirects;
    let (host, path, below) = match &redirects[index].from {
        RedirectFrom::Host(name) => (Some(Cow::Borrowed(name.as_str())), "/", true),
        RedirectFrom::Path(path) => (None, path.as_str(), false),
        RedirectFrom::Prefix(path) => (None, path.as_str(), true),
    };
    let mut asked = RequestPattern { host, path: path.to_owned(), below };
    let mut seen = Vec::new();
    while seen.len() <= redirects.len() {
        let Some(redirect) = redirects.iter().find(|redirect| answers(redirect, &asked)) else { return false };
        let next = follow(redirect, &asked);
        let is_ours = next.host.as_ref().is_none_or(|host| {
            let host = Host::Exact(host.to_string());
            service.routes.iter().any(|route| route.host.covers(&host))
        });
        if !is_ours {
            return false;
        }
        seen.push(std::mem::replace(&mut asked, next));
        if seen.contains(&asked) {
            return true;
        }
    }
    false
}

/// Whether a redirect matches all requests of the pattern.
fn answers(redirect: &Redirect, asked: &RequestPattern<'_>) -> bool {
    match &redirect.from {
        RedirectFrom::Host(name) => asked.host.as_deref() == Some(name),
        RedirectFrom::Path(path) => !asked.below && asked.path == *path,
        RedirectFrom::Prefix(path) => path::covers(path.as_bytes(), asked.path.as_bytes()),
    }
}

fn follow<'a>(redirect: &'a Redirect, asked: &RequestPattern<'a>) -> RequestPattern<'a> {
    let RedirectTarget { host, path } = RedirectTarget::of(&redirect.to);
    let host = host.map(|host| Cow::Owned(host.to_ascii_lowercase())).or_else(|| asked.host.clone());
    let Some(path) = path else { return RequestPattern { host, ..asked.clone() } };
    let path = path.split(['?', '#']).next().unwrap_or_default();
    match (&redirect.from, path.strip_suffix("/*")) {
        (RedirectFrom::Prefix(from), Some(start)) => {
            let rest = &asked.path[from.trim_end_matches('/').len()..];
            let path = format!("{start}{rest}");
            RequestPattern { host, path: if path.is_empty() { "/".to_owned() } else { path }, below: asked.below }
        }
        _ => RequestPattern { host, path: path.to_owned(), below: false },
    }
}
