//! Converts the routes that a service has behind Traefik or nginx-proxy.
//!
//! A route is converted only together with everything that restricts it. If a matcher, an entry point or a middleware
//! has no equivalent, or is defined outside the project, the service gets no route: it would otherwise be open to
//! clients that the original proxy refuses.

use std::fmt;

use orca_config::toml::Kind;
use orca_model::collections::{SortedMap, SortedSet};

use crate::acknowledge::is_acknowledged;
use crate::ports::{PublishedPort, is_container_proxy, is_private_proxy, published_ports};
use crate::problem::printable;
use crate::reader::Report;
use crate::secret::Secrets;
use crate::volumes::Mounts;
use crate::write::{Item, Table};
use crate::yaml::{Entry, Node, Text, Value};

/// The customary names of the entry points on ports 80 and 443. Any other may listen on a private address.
const PUBLIC_ENTRY_POINTS: [&str; 6] = ["web", "websecure", "web-secure", "http", "https", "secure"];
/// Middlewares that do not decide which clients have access.
const NON_RESTRICTING_MIDDLEWARES: [&str; 7] =
    ["buffering", "circuitbreaker", "compress", "contenttype", "errors", "headers", "retry"];
/// The maximum nesting of rules and of middleware chains, which may be cyclic.
const NESTING_MAX: usize = 4;
/// The maximum number of alternatives in a rule, and of middlewares in a list.
const ITEMS_MAX: usize = 16;

/// Labels by the name of their router, service or middleware, then by their lowercase option.
type TraefikObjects = SortedMap<String, SortedMap<String, String>>;
/// A host and a path prefix. `None` matches all.
type Matcher = (Option<String>, Option<String>);

/// The proxy configuration that applies to all services of a project.
#[derive(Debug, Default)]
pub struct Proxy {
    middlewares: TraefikObjects,
    has_entry_point_middlewares: bool,
    has_password_files: bool,
    /// Traefik ignores containers without `traefik.enable=true`.
    is_opt_in: bool,
    /// The proxy listens on only one address of its host.
    is_private: bool,
    /// The project has a proxy that is published on all addresses.
    is_public: bool,
    /// A service declares a route, so Orca's proxy takes over the work of the project's.
    has_routes: bool,
    /// The lowercase names of the entry points that the proxy publishes on port 80 or 443 of all addresses.
    published_entry_points: SortedSet<String>,
}

#[derive(Debug, Default)]
pub struct Route {
    pub domains: Vec<String>,
    /// The rules name no host, so they match all.
    pub is_for_any_host: bool,
    paths: Vec<String>,
    is_sticky: bool,
    rules: Rules,
    /// Middlewares that are left out without widening access.
    pub omitted_middlewares: SortedSet<String>,
}

#[derive(Debug, Default, PartialEq, Eq)]
struct Rules {
    users: Vec<(String, String)>,
    allow: Vec<String>,
    strip_prefix: Option<String>,
    redirects_to_https: bool,
}

/// The reason that a route is not imported, worded to follow "because".
#[derive(Debug)]
pub struct RouteError(String);

impl RouteError {
    pub fn new(reason: &str) -> RouteError {
        RouteError(reason.to_owned())
    }

    fn router(name: &str, problem: &str) -> RouteError {
        RouteError(format!("the router `{}` {problem}", printable(name)))
    }

    fn middleware(name: &str, problem: &str) -> RouteError {
        RouteError(format!("the middleware `{}` {problem}", printable(name)))
    }
}

impl fmt::Display for RouteError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl Proxy {
    pub fn from_services(services: &[&Entry]) -> Proxy {
        let mut proxy = Proxy::default();
        for Entry { node, .. } in services {
            proxy.middlewares.extend(traefik_objects(node, "middlewares"));
            proxy.has_entry_point_middlewares |= ["command", "environment"]
                .iter()
                .any(|key| mentions(node.get(key), &[".http.middlewares", "_http_middlewares"]));
            proxy.has_password_files |= mentions(node.get("volumes"), &["/etc/nginx/htpasswd", "/etc/nginx/vhost.d"]);
            let variable = nested_string(node, "environment", "TRAEFIK_PROVIDERS_DOCKER_EXPOSEDBYDEFAULT");
            proxy.is_opt_in |= mentions(node.get("command"), &["exposedbydefault=false"])
                || variable.is_some_and(|flag| flag.eq_ignore_ascii_case("false"));
            proxy.is_private |= is_private_proxy(node);
            proxy.has_routes |= !traefik_objects(node, "routers").is_empty() && !is_container_proxy(node)
                || nested_string(node, "environment", "VIRTUAL_HOST").is_some();
            if is_container_proxy(node) {
                proxy.is_public |= published_ports(node).iter().any(PublishedPort::is_public);
                proxy.published_entry_points.extend(published_entry_points(node));
            }
        }

        proxy
    }

    /// The route of a service, which has no domains if it is not proxied. The error is the reason to withhold it.
    pub fn route(&self, service: &Node) -> Result<Route, RouteError> {
        let route = self.convert(service)?;
        if self.is_private && route.has_hosts() {
            return Err(RouteError::new("the project's proxy is published on only one address"));
        }
        Ok(route)
    }

    /// Whether this service is the project's proxy, and Orca's proxy serves its routes instead.
    pub fn is_replaced(&self, service: &Node) -> bool {
        self.has_routes && is_container_proxy(service)
    }

    fn is_public_entry_point(&self, name: &str) -> bool {
        let name = name.to_ascii_lowercase();
        PUBLIC_ENTRY_POINTS.contains(&name.as_str()) || self.published_entry_points.contains(&name)
    }

    fn convert(&self, service: &Node) -> Result<Route, RouteError> {
        let routers = traefik_objects(service, "routers");
        let enable = nested_string(service, "labels", "traefik.enable");
        if routers.is_empty() || enable.as_ref().is_some_and(|flag| flag.eq_ignore_ascii_case("false")) {
            return self.virtual_hosts(service);
        }

        if self.is_opt_in && enable.is_none() {
            return Err(RouteError::new("Traefik ignores a service without the label `traefik.enable=true`"));
        }
        if self.has_entry_point_middlewares {
            return Err(RouteError::new("Traefik applies middlewares to a whole entry point"));
        }

        let backends = traefik_objects(service, "services");
        if backends.len() > 1 {
            return Err(RouteError::new("it has several Traefik services; write `port_routes` for the other ports"));
        }

        if backends
            .values()
            .any(|backend| backend.get("loadbalancer.server.scheme").is_some_and(|scheme| scheme != "http"))
        {
            return Err(RouteError::new("Traefik does not connect to it with plain HTTP; set `protocol` to match"));
        }

        let mut options = backends.values().flatten();
        let is_sticky = options.any(|(key, value)| key.starts_with("loadbalancer.sticky") && value != "false");

        let mut route = Route { is_sticky, ..Route::default() };
        let mut converted = Vec::new();
        for (name, options) in &routers {
            let option = |key: &str| options.get(key).map_or("", String::as_str);

            if !split_list(option("entrypoints")).all(|name| self.is_public_entry_point(name)) {
                return Err(RouteError::router(name, "uses an entry point that may be private"));
            }

            if !option("tls.options").is_empty() {
                return Err(RouteError::router(name, "has TLS options, which may require client certificates"));
            }
            if option("service").ends_with("@internal") || option("service").ends_with("@file") {
                return Err(RouteError::router(name, "leads to a service that is not this container"));
            }

            let Some(matchers) = matchers(option("rule"), 0) else {
                return Err(RouteError::router(name, "has a rule with matchers other than `Host` and `PathPrefix`"));
            };
            let mut rules = Rules::default();
            self.apply_middlewares(option("middlewares"), &mut rules, &mut route.omitted_middlewares, 0)?;
            converted.push((matchers, rules));
        }

        // Orca's proxy redirects HTTP itself, so a router that only does that is not needed beside another.
        let redirect = Rules { redirects_to_https: true, ..Rules::default() };
        if converted.iter().any(|(_, rules)| *rules != redirect) {
            converted.retain(|(_, rules)| *rules != redirect);
        }

        route.is_for_any_host = self.is_public
            && !is_container_proxy(service)
            && converted
                .iter()
                .all(|(matchers, rules)| *rules != redirect && matchers.iter().all(|(host, _)| host.is_none()));

        let mut pairs = SortedSet::new();
        for (index, (matchers, rules)) in converted.into_iter().enumerate() {
            let rules = Rules { redirects_to_https: false, ..rules };
            if index > 0 && rules != route.rules {
                return Err(RouteError::new(
                    "its routers have different middlewares, and Orca applies one set to a service",
                ));
            }
            route.rules = rules;
            for (host, path) in matchers {
                let path = path.unwrap_or_else(|| "/".to_owned());
                push_unique(&mut route.paths, &path);
                if route.is_for_any_host {
                    continue;
                }

                let host =
                    host.filter(|host| is_host(host)).ok_or_else(|| RouteError::new("a rule has no valid `Host`"))?;
                push_unique(&mut route.domains, &host);
                pairs.insert((host, path));
            }
        }

        if pairs.len() != route.domains.len() * route.paths.len() {
            return Err(RouteError::new("its hosts have different paths, and Orca serves each path on every domain"));
        }
        Ok(route)
    }

    fn virtual_hosts(&self, service: &Node) -> Result<Route, RouteError> {
        let mut route = Route::default();
        for host in split_list(&nested_string(service, "environment", "VIRTUAL_HOST").unwrap_or_default())
            .filter(|host| is_host(host))
        {
            push_unique(&mut route.domains, host);
        }

        let is_restricted = self.has_password_files
            || nested_string(service, "environment", "NETWORK_ACCESS").is_some_and(|access| access == "internal");
        if is_restricted && !route.domains.is_empty() {
            return Err(RouteError::new("nginx-proxy may restrict access to it"));
        }

        // A path without a domain would match every host.
        if !route.domains.is_empty() {
            route.paths.extend(nested_string(service, "environment", "VIRTUAL_PATH"));
        }
        Ok(route)
    }

    /// Adds a comma-separated list of middlewares to `rules`.
    fn apply_middlewares(
        &self,
        names: &str,
        rules: &mut Rules,
        omitted_middlewares: &mut SortedSet<String>,
        depth: usize,
    ) -> Result<(), RouteError> {
        for (index, name) in split_list(names).enumerate() {
            if depth > NESTING_MAX || index >= ITEMS_MAX {
                return Err(RouteError::middleware(name, "is in a chain that is too long"));
            }

            let Some(options) = self.middlewares.get(name.trim_end_matches("@docker")) else {
                return Err(RouteError::middleware(name, "is not defined in this project"));
            };
            for (option, value) in options {
                let kind = option.split('.').next().unwrap_or_default();
                match option.as_str() {
                    "chain.middlewares" => self.apply_middlewares(value, rules, omitted_middlewares, depth + 1)?,
                    "basicauth.users" if rules.users.is_empty() => {
                        let users = split_list(value).map(|user| {
                            let (name, hash) = user.split_once(':').filter(|(_, hash)| hash.starts_with("$2"))?;
                            Some((name.to_owned(), hash.to_owned()))
                        });
                        match users.collect::<Option<Vec<_>>>() {
                            Some(users) if !users.is_empty() => rules.users = users,
                            _ => {
                                return Err(RouteError::middleware(
                                    name,
                                    "needs bcrypt hashes; create them with `htpasswd -nB USER`",
                                ));
                            }
                        }
                    }
                    "basicauth.realm" | "basicauth.removeheader" | "stripprefix.forceslash" => {}
                    "ipallowlist.sourcerange" | "ipwhitelist.sourcerange"
                        if rules.allow.is_empty() && split_list(value).next().is_some() =>
                    {
                        rules.allow = split_list(value).map(str::to_owned).collect();
                    }
                    "stripprefix.prefixes" if rules.strip_prefix.is_none() && split_list(value).count() == 1 => {
                        rules.strip_prefix = Some(value.trim().trim_end_matches('/').to_owned());
                    }
                    _ if kind == "forwardauth" => {
                        return Err(RouteError::middleware(name, "must be written as `forward_auth`"));
                    }
                    _ if kind == "redirectscheme" => rules.redirects_to_https = true,
                    _ if NON_RESTRICTING_MIDDLEWARES.contains(&kind) => {
                        omitted_middlewares.insert(printable(name));
                    }
                    _ => {
                        return Err(RouteError::middleware(
                            name,
                            &format!("sets `{}`, which cannot be converted", printable(option)),
                        ));
                    }
                }
            }
        }

        Ok(())
    }
}

impl Route {
    /// Whether the service is behind the proxy.
    pub fn has_hosts(&self) -> bool {
        self.is_for_any_host || !self.domains.is_empty()
    }

    pub fn has_paths(&self) -> bool {
        self.paths.iter().any(|path| path != "/")
    }

    pub fn has_path(&self, path: &str) -> bool {
        self.paths.iter().any(|other| other.trim_end_matches('/') == path.trim_end_matches('/'))
    }

    /// Whether a proxy must read the requests to apply it.
    pub fn has_http_rules(&self) -> bool {
        self.has_paths() || self.is_sticky || self.rules != Rules::default()
    }

    /// Writes the keys other than the domains.
    pub fn write(&self, service: &str, table: &mut Table, secrets: &mut Secrets) {
        if self.is_sticky {
            table.set("sticky", Item::text("cookie"));
        }

        if self.has_paths() {
            let routes = self.paths.iter().map(|path| format!("{}/*", path.trim_end_matches('/')));
            table.set("routes", Item::texts(routes));
        }

        let Rules { users, allow, strip_prefix, redirects_to_https: _ } = &self.rules;
        if let Some(prefix) = strip_prefix {
            table.set("strip_prefix", Item::text(prefix));
        }

        if !users.is_empty() {
            let entries = users.iter().map(|(name, hash)| {
                format!("{name}:{}", secrets.reference_literal(&format!("{}_HASH", name.to_uppercase()), hash, service))
            });
            table.set("basic_auth", Item::texts(entries));
        }

        if !allow.is_empty() {
            table.set("allow", Item::texts(allow.iter().cloned()));
        }
    }
}

/// Refuses a project whose Traefik has a static configuration file that attaches middlewares to an entry point, or that
/// cannot be read. The converted routes would lack those restrictions.
pub fn check_traefik_files(services: &[&Entry], mounts: &Mounts<'_>, report: &mut Report) {
    let proxy = Proxy::from_services(services);
    for Entry { node, .. } in services.iter().filter(|service| proxy.is_replaced(&service.node)) {
        if !node.get_string("image").is_some_and(|image| image.contains("traefik")) || is_acknowledged(node, "volumes")
        {
            continue;
        }

        for (path, span) in mounts.traefik_files(node) {
            let problem = match mounts.files.read(&path) {
                Ok(file) if !file.text.lines().any(names_middlewares) => continue,
                Ok(_) => "attaches middlewares to an entry point",
                Err(_) => "cannot be read, and may attach middlewares to an entry point",
            };
            let message = format!("Traefik's {} {problem}; Orca's routes would lack them", printable(&path));
            let hint = "add any password or address restriction to `x-orca` of the routed services, then add \
                        `x-orca: {acknowledge: [volumes]}` to this service";
            report.error(span, Kind::Unsupported, message, Some(hint));
        }
    }
}

/// In YAML and TOML, `#` starts a comment.
fn names_middlewares(line: &str) -> bool {
    contains_any(line.split('#').next().unwrap_or_default(), &["middlewares"])
}

/// The container port to which the proxy connects, if the service specifies it.
pub fn port(service: &Node) -> Option<u16> {
    let label = traefik_objects(service, "services")
        .into_values()
        .find_map(|mut options| options.remove("loadbalancer.server.port"));
    label
        .or_else(|| nested_string(service, "environment", "VIRTUAL_PORT"))?
        .trim()
        .parse()
        .ok()
        .filter(|port| *port > 0)
}

/// The entry points in Traefik's command, such as `--entrypoints.web.address=:80`, that are public on port 80 or 443.
fn published_entry_points(proxy: &Node) -> Vec<String> {
    let mut ports = published_ports(proxy);
    ports.retain(|port| port.is_public() && port.is_on_proxy_port());
    let command = proxy.get("command").map(Node::strings).unwrap_or_default().join(" ").to_ascii_lowercase();

    let mut names = Vec::new();
    for (name, number) in
        command.split_whitespace().filter_map(|word| word.strip_prefix("--entrypoints.")?.split_once(".address=:"))
    {
        if ports.iter().any(|port| number.parse() == Ok(port.container)) {
            names.push(name.to_owned());
        }
    }
    names
}

fn nested_string(service: &Node, mapping: &str, key: &str) -> Option<String> {
    service.get(mapping)?.get(key)?.text().map(Text::expanded)
}

/// The labels below `traefik.http.KIND.`. Traefik ignores the case of everything but the object's name.
fn traefik_objects(service: &Node, kind: &str) -> TraefikObjects {
    let prefix = format!("traefik.http.{kind}.");
    let mut traefik_objects = TraefikObjects::new();
    for Entry { key, node, .. } in service.get("labels").and_then(Node::map).unwrap_or_default() {
        let Some((start, rest)) = key.split_at_checked(prefix.len()) else { continue };
        if let Some((name, option)) = rest.split_once('.').filter(|_| start.eq_ignore_ascii_case(&prefix)) {
            let value = node.text().map(Text::expanded).unwrap_or_default();
            traefik_objects.entry(name.to_owned()).or_default().insert(option.to_ascii_lowercase(), value);
        }
    }
    traefik_objects
}

/// Whether a key or a string below this node contains one of the lowercase words.
fn mentions(node: Option<&Node>, words: &[&str]) -> bool {
    match node.map(|node| &node.value) {
        None | Some(Value::Null) => false,
        Some(Value::Text(text)) => contains_any(&text.expanded(), words),
        Some(Value::List(items)) => items.iter().any(|item| mentions(Some(item), words)),
        Some(Value::Map(entries)) => {
            entries.iter().any(|entry| contains_any(&entry.key, words) || mentions(Some(&entry.node), words))
        }
    }
}

fn contains_any(text: &str, words: &[&str]) -> bool {
    words.iter().any(|word| text.to_ascii_lowercase().contains(word))
}

/// The alternatives of a rule, or `None` if it cannot be expressed as hosts and path prefixes.
fn matchers(rule: &str, depth: usize) -> Option<Vec<Matcher>> {
    let mut alternatives = Vec::new();
    for alternative in operands(rule, "||") {
        // `&&` combines each alternative so far with each alternative of the next operand.
        let mut product: Vec<Matcher> = vec![(None, None)];
        for operand in operands(alternative, "&&") {
            let (function, inner) = operand.trim().strip_suffix(')')?.split_once('(')?;
            let arguments = split_list(inner).map(|text| Some(text.trim_matches(['`', '"']).to_owned()));
            let factor: Vec<Matcher> = match function.trim() {
                "" if depth < NESTING_MAX => matchers(inner, depth + 1)?,
                "Host" => arguments.map(|host| (host, None)).collect(),
                "PathPrefix" => arguments.map(|path| (None, path)).collect(),
                _ => return None,
            };

            if factor.is_empty() || product.len() * factor.len() > ITEMS_MAX {
                return None;
            }

            let mut next = Vec::new();
            for (left, right) in product.iter().flat_map(|left| factor.iter().map(move |right| (left, right))) {
                // An alternative cannot require two hosts or two paths.
                if (left.0.is_some() && right.0.is_some()) || (left.1.is_some() && right.1.is_some()) {
                    return None;
                }
                next.push((left.0.clone().or_else(|| right.0.clone()), left.1.clone().or_else(|| right.1.clone())));
            }

            product = next;
        }

        alternatives.extend(product);
    }

    Some(alternatives)
}

/// Splits a rule at an operator outside parentheses.
fn operands<'a>(rule: &'a str, operator: &str) -> Vec<&'a str> {
    let mut operands = Vec::new();
    let mut start = 0;
    let mut depth = 0_usize;
    for (position, c) in rule.char_indices() {
        match c {
            '(' => depth += 1,
            ')' => depth = depth.saturating_sub(1),
            _ if depth == 0 && position >= start && rule[position..].starts_with(operator) => {
                operands.push(&rule[start..position]);
                start = position + operator.len();
            }
            _ => {}
        }
    }

    operands.push(&rule[start..]);
    operands
}

fn split_list(text: &str) -> impl Iterator<Item = &str> {
    text.split(',').map(str::trim).filter(|item| !item.is_empty())
}

fn is_host(host: &str) -> bool {
    host.contains('.') && host.chars().all(|c| c.is_ascii_alphanumeric() || "-.*".contains(c))
}

fn push_unique(items: &mut Vec<String>, item: &str) {
    if !items.iter().any(|existing| existing == item) {
        items.push(item.to_owned());
    }
}
