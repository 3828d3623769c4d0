//! Validation of a service's [`Edge`]: the settings that the proxy applies to its requests, such as TLS, headers and
//! access rules.
//!
//! A service's *served routes* are its routes without those of hosts that are redirected as a whole, whose requests
//! never reach a replica. A *port route* sends some of the served requests to another port of the container.

use std::time::Duration;

use ipnet::IpNet;
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::network::path;
use orca_model::resource::Memory;
use orca_model::spec::edge::{
    ForwardAuth, HeaderRules, Headers, PortRoute, Protocol, RateLimit, Sticky, Tls, password_hash,
};
use orca_model::spec::{Edge, Host, Service, path_prefix};
use orca_model::template::{SECRET_REFERENCE_PREFIX, Template};

use super::redirect::TARGET_LENGTH_MAX;
use super::syntax::{CONNECTION_HEADERS, check_header_name, check_header_value};
use super::{HEADERS_MAX, KeyPath, Kind, ROUTE_KEYS, SpecValidator};

/// Maximum users in `basic_auth`, and maximum length of a user name.
pub const USERS_MAX: usize = 100;
pub const USER_LENGTH_MAX: usize = 128;
/// Maximum networks in each of the allow and deny lists. Each request is compared with all of them.
pub const NETWORKS_MAX: usize = 256;
/// The maximum HSTS duration: twice the requirement of preload lists.
pub const HSTS_MAX: Duration = Duration::from_secs(2 * 365 * 24 * 60 * 60);
/// The highest rate limit: more requests per second than any single client needs.
pub const RATE_MAX: u32 = 1_000_000;
/// Maximum port routes per service. Each has its own connection pools.
const PORT_ROUTES_MAX: usize = 16;
/// The maximum total size of a service's error pages, which every node receives with its routing tables.
const ERROR_PAGES_BYTES_MAX: usize = 64 << 10;
/// The number of unknown keys in `error_pages` that are reported.
const UNKNOWN_PAGES_REPORTED_MAX: usize = HEADERS_MAX;
/// The status codes of the pages that the proxy generates for a service.
const ERROR_PAGE_STATUSES: [&str; 9] = ["400", "401", "403", "413", "429", "500", "502", "503", "504"];

/// Request headers that only the proxy may set.
const PROXY_HEADERS: [&str; 4] = ["x-forwarded-for", "x-forwarded-host", "x-forwarded-proto", "x-request-id"];

impl SpecValidator {
    pub(super) fn check_edge(&mut self, service: &Service) {
        // The pattern lists every field, so that a new one must be validated or explicitly ignored.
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
            rate_limit_paths,
            ban,
            rewrite_location,
            allow_preflight,
            forward_auth,
            error_pages,
            port_routes,
            tls_passthrough,
            request_buffering,
        } = &service.edge;

        if *protocol != Protocol::default() {
            // The key selects the protocol of the connection to a replica, so the service must have a port.
            let hint_for_modules = "remove it: Orca calls a module directly";
            self.require_connection(service, "protocol", hint_for_modules);
        }

        // With `tls_passthrough`, `tls` must be off, so that value does not count as a setting of its own.
        let configures_tls = *tls != Tls::default() && tls_passthrough.is_none();
        self.require_route(
            service,
            &[
                ("tls", configures_tls),
                ("hsts", hsts.is_some()),
                ("redirects", !redirects.is_empty()),
                ("strip_prefix", strip_prefix.is_some()),
                ("headers", *headers != Headers::default()),
                ("compress", *compress),
                ("basic_auth", !basic_auth.is_empty()),
                ("allow", !allow.is_empty()),
                ("deny", !deny.is_empty()),
                ("max_body", max_body.is_some()),
                ("request_buffering", request_buffering.is_some()),
                ("sticky", *sticky != Sticky::default()),
                ("rate_limit", rate_limit.is_some()),
                ("ban", ban.is_some()),
                ("forward_auth", forward_auth.is_some()),
                ("error_pages", !error_pages.is_empty()),
                ("port_routes", !port_routes.is_empty()),
            ],
        );

        match tls_passthrough {
            Some(port) => self.check_passthrough(service, *port),
            None => self.check_tls(tls, *hsts),
        }

        self.check_redirects(service, redirects);
        self.check_strip_prefix(service, strip_prefix.as_deref());

        // The proxy reserves some request headers, but no response headers.
        self.check_header_rules(&KeyPath::of("headers.request"), &headers.request, &PROXY_HEADERS);
        self.check_header_rules(&KeyPath::of("headers.response"), &headers.response, &[]);

        self.check_users(basic_auth);

        if *rewrite_location && strip_prefix.is_none() {
            self.add("rewrite_location", "`rewrite_location` has no effect without `strip_prefix`")
                .point_at_key()
                .with_hint("add `strip_prefix`, or remove this key")
                .related_to(&["strip_prefix"]);
        }

        if *allow_preflight && basic_auth.is_empty() && forward_auth.is_none() {
            self.add("allow_preflight", "`allow_preflight` has no effect without `basic_auth` or `forward_auth`")
                .point_at_key()
                .with_hint("remove this key")
                .related_to(&["basic_auth", "forward_auth"]);
        }

        if let Some(auth) = forward_auth {
            self.check_forward_auth(service, auth);
        }

        self.check_error_pages(error_pages);
        self.check_port_routes(service, port_routes);
        self.check_networks(&KeyPath::of("allow"), allow);
        self.check_networks(&KeyPath::of("deny"), deny);
        self.check_request_limits(&service.edge);
        self.check_path_prefixes("rate_limit.paths", rate_limit_paths);
        if let Some(rule) = ban {
            self.check_ban(&service.edge, rule);
        }
    }

    /// Checks the limits on the size and the rate of requests.
    fn check_request_limits(&mut self, edge: &Edge) {
        let Edge { max_body, request_buffering, rate_limit, .. } = edge;
        if *max_body == Some(Memory(0)) {
            self.add("max_body", "a limit of 0 would reject every request body")
                .with_hint("for example \"50Mi\"; to block clients, use `allow` and `deny`");
        }

        if let Some(size) = request_buffering
            && !(1..=Edge::REQUEST_BUFFER_MAX.0).contains(&size.0)
        {
            let size_max = Edge::REQUEST_BUFFER_MAX;
            self.add("request_buffering", format!("{size} is out of range: more than 0, and at most {size_max}"))
                .with_hint("the rest of a larger body is streamed; `false` turns buffering off");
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

    /// Rejects the settings for external requests if no such request reaches the service. `keys` has the name of each
    /// setting, and whether the service uses it.
    fn require_route(&mut self, service: &Service, keys: &[(&'static str, bool)]) {
        let name = &service.name;
        if service.served_routes().next().is_some() {
            return;
        }

        // The service has routes but serves none of them, which is an error whichever settings it uses.
        if !service.routes.is_empty() {
            self.add("redirects", format!("every domain of `{name}` is redirected, so it never receives a request"))
                .with_hint("add the `domain` at which it should be served")
                .related_to(&ROUTE_KEYS);
            return;
        }

        for (key, _) in keys.iter().filter(|(_, is_set)| *is_set) {
            self.add(key, format!("`{key}` has no effect: no external requests are routed to `{name}`"))
                .point_at_key()
                .with_hint("add a `domain` or `routes`, or remove this key")
                .related_to(&ROUTE_KEYS);
        }
    }

    fn check_tls(&mut self, tls: &Tls, hsts: Option<Duration>) {
        match tls {
            Tls::Auto => {}
            Tls::Off if hsts.is_some() => {
                self.add("hsts", "HSTS requires HTTPS, which `tls = \"off\"` disables")
                    .with_hint("remove one of the two")
                    .related_to(&["tls"]);
            }
            Tls::Off => {}
            Tls::Custom { certificate, key } => {
                for (at, description, name, template) in [
                    ("tls.cert", "certificate", "CERT", certificate),
                    ("tls.key", "certificate's private key", "KEY", key),
                ] {
                    if template.as_secret().is_none() {
                        self.add(at, format!("the {description} must be a secret")).with_hint(format!(
                            "store it with `orca secrets set {name} < FILE.pem`, and write \"${{secrets.{name}}}\""
                        ));
                    }
                }
            }
        }

        if let Some(duration) = hsts
            && duration > HSTS_MAX
        {
            self.add("hsts", "the HSTS duration can be at most 2 years").with_hint("write \"1y\"");
        }
    }

    fn check_strip_prefix(&mut self, service: &Service, prefix: Option<&str>) {
        const KEY: &str = "strip_prefix";

        let Some(prefix) = prefix else { return };
        // The prefix must already be normalized, so normalizing it must change nothing.
        if path_prefix(prefix).as_deref() != Ok(prefix) {
            self.push(KEY, format!("`{prefix}` is not a path prefix"));
            return;
        }
        if prefix == "/" {
            self.add(KEY, "there is no prefix to strip: every path starts with `/`").with_hint("for example \"/api\"");
            return;
        }

        // `require_route` has already reported a service without served routes.
        if service.served_routes().next().is_none() {
            return;
        }

        let is_routed = service.served_routes().any(|route| prefixes_overlap(&route.path, prefix));
        if !is_routed {
            self.add(KEY, format!("no path that is routed to `{}` starts with `{prefix}`", service.name))
                .with_hint(format!("add \"{prefix}/*\" to `routes`, or correct the prefix"))
                .related_to(&ROUTE_KEYS);
        }
    }

    fn check_header_rules(&mut self, at: &KeyPath, rules: &HeaderRules, reserved_headers: &[&str]) {
        let HeaderRules { remove, set, add } = rules;
        for (key, count) in [("remove", remove.len()), ("set", set.len()), ("add", add.len())] {
            if count > HEADERS_MAX {
                self.add_at(at.key(key), format!("there can be at most {HEADERS_MAX} headers"));
            }
        }

        for name in remove.iter().take(HEADERS_MAX) {
            if let Err((problem, hint)) = check_header_modifiable(name, reserved_headers) {
                self.add_at(at.key("remove").key(name.clone()), problem).with_hint(hint);
            }
        }

        for (key, fields) in [("set", set), ("add", add)] {
            for (name, value) in fields.iter().take(HEADERS_MAX) {
                let key_path = at.key(key).key(name.clone());
                if let Err((problem, hint)) = check_header_modifiable(name, reserved_headers) {
                    self.add_at(key_path, problem).point_at_key().with_hint(hint);
                } else if value.contains(SECRET_REFERENCE_PREFIX) {
                    self.add_at(key_path, "a secret cannot be used in a header").with_hint("write the value itself");
                } else if let Err(problem) = check_header_value(value) {
                    self.add_at(key_path, problem.to_string()).with_hint("write it on one line");
                }
            }
        }

        if let Some(name) = add.keys().find(|name| set.contains_key(*name)) {
            self.add_at(
                at.key("add").key(name.clone()),
                format!("`{name}` is also in `set`, so this value is never added"),
            )
            .with_kind(Kind::Conflict)
            .with_hint("remove it here or from `set`");
        }
    }

    /// Checks `forward_auth`, with which the proxy asks another service to authorize each request.
    fn check_forward_auth(&mut self, service: &Service, auth: &ForwardAuth) {
        let ForwardAuth { project, service: authorizer, path, copy_headers } = auth;
        let is_in_same_project = project.is_none();
        if is_in_same_project && *authorizer == service.name {
            self.add("forward_auth.service", "a service cannot authorize its own requests")
                .with_hint("name the service that checks the login");
        }
        if !path.starts_with('/') || path.len() > TARGET_LENGTH_MAX || !path.chars().all(is_request_target_character) {
            self.add("forward_auth.path", "this is not a path with an optional query")
                .with_hint("for example \"/api/verify\"");
        }

        self.check_count("forward_auth.copy_headers", copy_headers.len(), HEADERS_MAX, "headers");
        for name in copy_headers.iter().take(HEADERS_MAX) {
            if let Err((problem, hint)) = check_header_modifiable(name, &PROXY_HEADERS) {
                self.add_at(KeyPath::of("forward_auth.copy_headers").key(name.clone()), problem).with_hint(hint);
            }
        }
    }

    fn check_error_pages(&mut self, pages: &SortedMap<String, String>) {
        for key in pages.keys().filter(|key| !is_error_page_key(key)).take(UNKNOWN_PAGES_REPORTED_MAX) {
            self.add_at(KeyPath::of("error_pages").key(key.clone()), format!("the proxy has no page `{key}`"))
                .point_at_key()
                .with_hint(format!("write `maintenance` or one of {}", ERROR_PAGE_STATUSES.join(", ")));
        }
        let bytes: usize = pages.values().map(String::len).sum();
        if bytes > ERROR_PAGES_BYTES_MAX {
            self.add("error_pages", format!("the pages have {bytes} bytes; the limit is {ERROR_PAGES_BYTES_MAX}"))
                .with_hint("load images and fonts from another host");
        }
    }

    fn check_port_routes(&mut self, service: &Service, routes: &[PortRoute]) {
        const KEY: &str = "port_routes";

        if routes.is_empty() {
            return;
        }

        self.require_connection(service, KEY, "remove it: a module has no ports");
        self.check_count(KEY, routes.len(), PORT_ROUTES_MAX, "routes");

        for (index, route) in routes.iter().enumerate().take(PORT_ROUTES_MAX) {
            let PortRoute { domain, path: prefix, port, protocol: _ } = route;
            let key_path = KeyPath::of(KEY).index(index);
            if *port == 0 {
                self.add_at(key_path.key("port"), "0 is out of range: 1 to 65535");
            }

            // Some of the entry's requests must be routed to the service. Without a domain, it applies to every host.
            let host = domain.clone().map(Host::Exact);
            let is_routed = service.served_routes().any(|served| {
                let serves_host = host.as_ref().is_none_or(|host| served.host.covers(host));
                serves_host && prefixes_overlap(&served.path, prefix)
            });

            // The proxy uses the first matching entry, so an earlier one must not match all of its requests.
            let is_shadowed = routes[..index].iter().any(|earlier| {
                let covers_domain = earlier.domain.is_none() || earlier.domain == *domain;
                covers_domain && prefix_covers(&earlier.path, prefix)
            });

            if path_prefix(prefix).as_ref() != Ok(prefix) {
                self.add_at(key_path.key("path"), format!("`{prefix}` is not a path prefix"));
            } else if !is_routed {
                let requests = format!("{}{prefix}", domain.as_deref().unwrap_or_default());
                self.add_at(key_path, format!("no request for `{requests}` is routed to `{}`", service.name))
                    .with_hint("add it to `domains` or `routes`")
                    .related_to(&ROUTE_KEYS);
            } else if is_shadowed {
                self.add_at(key_path, "an earlier entry matches all requests of this one")
                    .with_hint("put the more specific entry first");
            }
        }
    }

    /// Checks the `name:hash` entries of `basic_auth`. No error quotes a whole entry, which may contain a password.
    fn check_users(&mut self, users: &[Template]) {
        const KEY: &str = "basic_auth";

        self.check_count(KEY, users.len(), USERS_MAX, "names");
        let mut names = SortedSet::new();
        for (index, user) in users.iter().enumerate().take(USERS_MAX) {
            let key_path = KeyPath::of(KEY).index(index);
            let text = user.to_string();

            // Only the hash may refer to a secret, so a name that contains a reference counts as a malformed entry.
            let Some((name, hash)) = text.split_once(':').filter(|(name, _)| !name.contains("${")) else {
                self.add_at(key_path, "expected a user name, a colon and a password hash")
                    .with_hint("for example \"ann:${secrets.ANN_HASH}\"");
                continue;
            };

            if name.is_empty() || name.len() > USER_LENGTH_MAX || name.chars().any(char::is_control) {
                let problem =
                    format!("a user name must have 1 to {USER_LENGTH_MAX} characters and no control characters");
                self.add_at(key_path, problem);
                continue;
            }

            let is_new_name = names.insert(name.to_owned());
            if !is_new_name {
                self.add_at(key_path, format!("`{name}` is given twice")).with_hint("remove one of the two");
                continue;
            }

            let is_secret = hash.parse::<Template>().is_ok_and(|hash| hash.as_secret().is_some());
            if !is_secret && let Err(problem) = password_hash(hash) {
                self.add_at(key_path, format!("the password of `{name}` {problem}")).with_hint(format!(
                    "use the output of `htpasswd -nB {name}` (package apache2-utils), or \
                     store the hash in a secret: \"{name}:${{secrets.HASH}}\""
                ));
            }
        }
    }

    pub(super) fn check_networks(&mut self, at: &KeyPath, networks: &SortedSet<IpNet>) {
        if networks.len() > NETWORKS_MAX {
            self.add_at(at.clone(), format!("there can be at most {NETWORKS_MAX} networks"));
        }

        for network in networks.iter().take(NETWORKS_MAX).filter(|network| network.trunc() != **network) {
            let problem = format!("`{network}` has host bits set, so it is not a network address");
            self.add_at(at.key(network.to_string()), problem).with_hint(format!(
                "write \"{}\", or only the address: \"{}\"",
                network.trunc(),
                network.addr()
            ));
        }
    }
}

/// Checks that a rule may modify this header. The error has the problem and a hint.
fn check_header_modifiable(name: &str, reserved_headers: &[&str]) -> Result<(), (String, &'static str)> {
    // Header names are stored in lowercase, so the comparisons below need not ignore case.
    let has_uppercase = name.bytes().any(|byte| byte.is_ascii_uppercase());
    if has_uppercase || check_header_name(name).is_err() {
        return Err((format!("`{name}` is not a valid header name"), "for example \"X-Team\""));
    }

    if name == "host" {
        return Err((
            "`Host` cannot be changed: it identifies the host that the client requested".to_owned(),
            "remove it",
        ));
    }

    if CONNECTION_HEADERS.contains(&name) {
        let problem = format!("`{name}` cannot be changed: it is a connection header managed by the proxy");
        return Err((problem, "remove it"));
    }
    if reserved_headers.contains(&name) {
        let problem = format!("`{name}` cannot be changed: the proxy sets it to describe the original request");
        return Err((problem, "remove it; to accept the value from a proxy in front of Orca, use `--trusted-proxy`"));
    }

    Ok(())
}

/// Whether the path prefix matches `path`, by whole segments.
fn prefix_covers(prefix: &str, path: &str) -> bool {
    path::covers(prefix.as_bytes(), path.as_bytes())
}

/// Whether some path matches both prefixes.
fn prefixes_overlap(left: &str, right: &str) -> bool {
    prefix_covers(left, right) || prefix_covers(right, left)
}

fn is_request_target_character(c: char) -> bool {
    c.is_ascii_alphanumeric() || "/-._~%!$&'()*+,;=:@?".contains(c)
}

fn is_error_page_key(key: &str) -> bool {
    key == Edge::MAINTENANCE_PAGE || ERROR_PAGE_STATUSES.contains(&key)
}
