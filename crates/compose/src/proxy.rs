//! Converts the routes that a service has behind Traefik or nginx-proxy.
//!
//! A route is converted only together with everything that restricts it. If a matcher, an entry point or a middleware
//! has no equivalent, or is defined outside the project, the service gets no route: it would otherwise be open to
//! clients that the original proxy refuses.

use std::collections::{BTreeMap, BTreeSet};

use crate::ports::is_private_proxy;
use crate::problem::printable;
use crate::secret::Secrets;
use crate::write::{Item, Table};
use crate::yaml::{Entry, Node, Text, Value};

/// The customary names of the entry points on ports 80 and 443. Any other may listen on a private address.
const PUBLIC_ENTRY_POINTS: [&str; 6] = ["web", "websecure", "web-secure", "http", "https", "secure"];
/// Middlewares that do not decide which clients have access.
const UNRESTRICTED: [&str; 7] =
    ["buffering", "circuitbreaker", "compress", "contenttype", "errors", "headers", "retry"];
/// The maximum nesting of rules and of middleware chains, which may be cyclic.
const NESTING_MAX: usize = 4;
/// The maximum number of alternatives in a rule, and of middlewares in a list.
const ITEMS_MAX: usize = 16;

/// Labels by the name of their router, service or middleware, then by their lowercase option.
type Objects = BTreeMap<String, BTreeMap<String, String>>;
/// A host and a path prefix. `None` matches all.
type Matcher = (Option<String>, Option<String>);

/// The proxy configuration that applies to all services of a project.
#[derive(Debug, Default)]
pub struct Proxy {
    middlewares: Objects,
    has_entry_point_middlewares: bool,
    has_password_files: bool,
    /// Traefik ignores containers without `traefik.enable=true`.
    is_opt_in: bool,
    /// The proxy listens on only one address of its host.
    is_private: bool,
}

#[derive(Debug, Default)]
pub struct Route {
    pub domains: Vec<String>,
    paths: Vec<String>,
    is_sticky: bool,
    rules: Rules,
    /// Middlewares that are left out without widening access.
    pub omitted: BTreeSet<String>,
}

#[derive(Debug, Default, PartialEq, Eq)]
struct Rules {
    users: Vec<(String, String)>,
    allow: Vec<String>,
    strip_prefix: Option<String>,
    redirects_to_https: bool,
}

impl Proxy {
    pub fn of(services: &[&Entry]) -> Proxy {
        let mut proxy = Proxy::default();
        for Entry { node, .. } in services {
            proxy.middlewares.extend(objects(node, "middlewares"));
            proxy.has_entry_point_middlewares |= ["command", "environment"]
                .iter()
                .any(|key| mentions(node.get(key), &[".http.middlewares", "_http_middlewares"]));
            proxy.has_password_files |= mentions(node.get("volumes"), &["/etc/nginx/htpasswd", "/etc/nginx/vhost.d"]);
            let variable = value(node, "environment", "TRAEFIK_PROVIDERS_DOCKER_EXPOSEDBYDEFAULT");
            proxy.is_opt_in |= mentions(node.get("command"), &["exposedbydefault=false"])
                || variable.is_some_and(|is| is.eq_ignore_ascii_case("false"));
            proxy.is_private |= is_private_proxy(node);
        }
        proxy
    }

    /// The route of a service, which has no domains if it is not proxied. The error is the reason to withhold it.
    pub fn route(&self, service: &Node) -> Result<Route, String> {
        let route = self.convert(service)?;
        if self.is_private && !route.domains.is_empty() {
            return Err("the project's proxy is published on only one address".to_owned());
        }
        Ok(route)
    }

    fn convert(&self, service: &Node) -> Result<Route, String> {
        let routers = objects(service, "routers");
        let enable = value(service, "labels", "traefik.enable");
        if routers.is_empty() || enable.as_ref().is_some_and(|is| is.eq_ignore_ascii_case("false")) {
            return self.virtual_hosts(service);
        }
        if self.is_opt_in && enable.is_none() {
            return Err("Traefik ignores a service without the label `traefik.enable=true`".to_owned());
        }
        if self.has_entry_point_middlewares {
            return Err("Traefik applies middlewares to a whole entry point".to_owned());
        }
        let backends = objects(service, "services");
        if backends.len() > 1 {
            return Err("it has several Traefik services; write `port_routes` for the other ports".to_owned());
        }
        if backends.values().any(|it| it.get("loadbalancer.server.scheme").is_some_and(|scheme| scheme != "http")) {
            return Err("Traefik does not connect to it with plain HTTP; set `protocol` to match".to_owned());
        }
        let mut options = backends.values().flatten();
        let is_sticky = options.any(|(key, value)| key.starts_with("loadbalancer.sticky") && value != "false");
        let mut route = Route { is_sticky, ..Route::default() };
        let mut converted = Vec::new();
        for (name, options) in &routers {
            let option = |key: &str| options.get(key).map_or("", String::as_str);
            let refuse = |what: &str| Err(format!("the router `{}` {what}", printable(name)));
            if list(option("entrypoints")).any(|it| !PUBLIC_ENTRY_POINTS.contains(&it.to_ascii_lowercase().as_str())) {
                return refuse("uses an entry point that may be private");
            }
            if !option("tls.options").is_empty() {
                return refuse("has TLS options, which may require client certificates");
            }
            if option("service").ends_with("@internal") || option("service").ends_with("@file") {
                return refuse("leads to a service that is not this container");
            }
            let Some(matchers) = matchers(option("rule"), 0) else {
                return refuse("has a rule with matchers other than `Host` and `PathPrefix`");
            };
            let mut rules = Rules::default();
            self.apply(option("middlewares"), &mut rules, &mut route.omitted, 0)?;
            converted.push((matchers, rules));
        }
        // Orca's proxy redirects HTTP itself, so a router that only does that is not needed beside another.
        let redirect = Rules { redirects_to_https: true, ..Rules::default() };
        if converted.iter().any(|(_, rules)| *rules != redirect) {
            converted.retain(|(_, rules)| *rules != redirect);
        }
        let mut pairs = BTreeSet::new();
        for (index, (matchers, rules)) in converted.into_iter().enumerate() {
            let rules = Rules { redirects_to_https: false, ..rules };
            if index > 0 && rules != route.rules {
                return Err("its routers have different middlewares, and Orca applies one set to a service".to_owned());
            }
            route.rules = rules;
            for (host, path) in matchers {
                let host = host.filter(|host| is_host(host)).ok_or("a rule has no valid `Host`")?;
                let path = path.unwrap_or_else(|| "/".to_owned());
                push_new(&mut route.domains, &host);
                push_new(&mut route.paths, &path);
                pairs.insert((host, path));
            }
        }
        if pairs.len() != route.domains.len() * route.paths.len() {
            return Err("its hosts have different paths, and Orca serves each path on every domain".to_owned());
        }
        Ok(route)
    }

    fn virtual_hosts(&self, service: &Node) -> Result<Route, String> {
        let variable = |name| value(service, "environment", name);
        let mut route = Route::default();
        for host in list(&variable("VIRTUAL_HOST").unwrap_or_default()).filter(|host| is_host(host)) {
            push_new(&mut route.domains, host);
        }
        let is_restricted = self.has_password_files || variable("NETWORK_ACCESS").is_some_and(|it| it == "internal");
        if is_restricted && !route.domains.is_empty() {
            return Err("nginx-proxy may restrict access to it".to_owned());
        }
        // A path without a domain would match every host.
        if !route.domains.is_empty() {
            route.paths.extend(variable("VIRTUAL_PATH"));
        }
        Ok(route)
    }

    /// Adds a comma-separated list of middlewares to `rules`.
    fn apply(
        &self,
        names: &str,
        rules: &mut Rules,
        omitted: &mut BTreeSet<String>,
        depth: usize,
    ) -> Result<(), String> {
        for (index, name) in list(names).enumerate() {
            let refuse = |what: &str| Err(format!("the middleware `{}` {what}", printable(name)));
            if depth > NESTING_MAX || index >= ITEMS_MAX {
                return refuse("is in a chain that is too long");
            }
            let Some(options) = self.middlewares.get(name.trim_end_matches("@docker")) else {
                return refuse("is not defined in this project");
            };
            for (option, value) in options {
                let kind = option.split('.').next().unwrap_or_default();
                match option.as_str() {
                    "chain.middlewares" => self.apply(value, rules, omitted, depth + 1)?,
                    "basicauth.users" if rules.users.is_empty() => {
                        let users = list(value).map(|user| {
                            let (name, hash) = user.split_once(':').filter(|(_, hash)| hash.starts_with("$2"))?;
                            Some((name.to_owned(), hash.to_owned()))
                        });
                        match users.collect::<Option<Vec<_>>>() {
                            Some(users) if !users.is_empty() => rules.users = users,
                            _ => return refuse("needs bcrypt hashes; create them with `htpasswd -nB USER`"),
                        }
                    }
                    "basicauth.realm" | "basicauth.removeheader" | "stripprefix.forceslash" => {}
                    "ipallowlist.sourcerange" | "ipwhitelist.sourcerange"
                        if rules.allow.is_empty() && list(value).next().is_some() =>
                    {
                        rules.allow = list(value).map(str::to_owned).collect();
                    }
                    "stripprefix.prefixes" if rules.strip_prefix.is_none() && list(value).count() == 1 => {
                        rules.strip_prefix = Some(value.trim().trim_end_matches('/').to_owned());
                    }
                    _ if kind == "forwardauth" => return refuse("must be written as `forward_auth`"),
                    _ if kind == "redirectscheme" => rules.redirects_to_https = true,
                    _ if UNRESTRICTED.contains(&kind) => {
                        omitted.insert(printable(name));
                    }
                    _ => return refuse(&format!("sets `{}`, which cannot be converted", printable(option))),
                }
            }
        }
        Ok(())
    }
}

impl Route {
    /// Writes the keys other than the domains.
    pub fn write(&self, service: &str, table: &mut Table, secrets: &mut Secrets) {
        if self.is_sticky {
            table.set("sticky", Item::text("cookie"));
        }
        if self.paths.iter().any(|path| path != "/") {
            let routes = self.paths.iter().map(|path| format!("{}/*", path.trim_end_matches('/')));
            table.set("routes", Item::texts(routes));
        }
        let Rules { users, allow, strip_prefix, redirects_to_https: _ } = &self.rules;
        if let Some(prefix) = strip_prefix {
            table.set("strip_prefix", Item::text(prefix));
        }
        if !users.is_empty() {
            let user = |(name, hash): &(String, String)| {
                format!("{name}:{}", secrets.refer(&format!("{}_HASH", name.to_uppercase()), Some(hash), service))
            };
            table.set("basic_auth", Item::texts(users.iter().map(user)));
        }
        if !allow.is_empty() {
            table.set("allow", Item::texts(allow.iter().cloned()));
        }
    }
}

/// The container port to which the proxy connects, if the service specifies it.
pub fn port(service: &Node) -> Option<u16> {
    let label = objects(service, "services").into_values().find_map(|mut it| it.remove("loadbalancer.server.port"));
    label.or_else(|| value(service, "environment", "VIRTUAL_PORT"))?.trim().parse().ok().filter(|port| *port > 0)
}

fn value(service: &Node, mapping: &str, key: &str) -> Option<String> {
    service.get(mapping)?.get(key)?.text().map(Text::flat)
}

/// The labels below `traefik.http.KIND.`. Traefik ignores the case of everything but the object's name.
fn objects(service: &Node, kind: &str) -> Objects {
    let prefix = format!("traefik.http.{kind}.");
    let mut objects = Objects::new();
    for Entry { key, node, .. } in service.get("labels").and_then(Node::map).unwrap_or_default() {
        let Some((start, rest)) = key.split_at_checked(prefix.len()) else { continue };
        if let Some((name, option)) = rest.split_once('.').filter(|_| start.eq_ignore_ascii_case(&prefix)) {
            let value = node.text().map(Text::flat).unwrap_or_default();
            objects.entry(name.to_owned()).or_default().insert(option.to_ascii_lowercase(), value);
        }
    }
    objects
}

/// Whether a key or a string below this node contains one of the lowercase words.
fn mentions(node: Option<&Node>, words: &[&str]) -> bool {
    let has = |text: &str| words.iter().any(|word| text.to_ascii_lowercase().contains(word));
    match node.map(|node| &node.value) {
        None | Some(Value::Null) => false,
        Some(Value::Text(text)) => has(&text.flat()),
        Some(Value::List(items)) => items.iter().any(|item| mentions(Some(item), words)),
        Some(Value::Map(entries)) => entries.iter().any(|it| has(&it.key) || mentions(Some(&it.node), words)),
    }
}

/// The alternatives of a rule, or `None` if it cannot be expressed as hosts and path prefixes.
fn matchers(rule: &str, depth: usize) -> Option<Vec<Matcher>> {
    let mut all = Vec::new();
    for alternative in operands(rule, "||") {
        let mut product: Vec<Matcher> = vec![(None, None)];
        for operand in operands(alternative, "&&") {
            let (function, inner) = operand.trim().strip_suffix(')')?.split_once('(')?;
            let arguments = list(inner).map(|text| Some(text.trim_matches(['`', '"']).to_owned()));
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
                if (left.0.is_some() && right.0.is_some()) || (left.1.is_some() && right.1.is_some()) {
                    return None;
                }
                next.push((left.0.clone().or_else(|| right.0.clone()), left.1.clone().or_else(|| right.1.clone())));
            }
            product = next;
        }
        all.extend(product);
    }
    Some(all)
}

/// Splits a rule at an operator outside parentheses.
fn operands<'a>(rule: &'a str, operator: &str) -> Vec<&'a str> {
    let (mut operands, mut start, mut depth) = (Vec::new(), 0, 0_usize);
    for (at, c) in rule.char_indices() {
        match c {
            '(' => depth += 1,
            ')' => depth = depth.saturating_sub(1),
            _ if depth == 0 && at >= start && rule[at..].starts_with(operator) => {
                operands.push(&rule[start..at]);
                start = at + operator.len();
            }
            _ => {}
        }
    }
    operands.push(&rule[start..]);
    operands
}

fn list(text: &str) -> impl Iterator<Item = &str> {
    text.split(',').map(str::trim).filter(|item| !item.is_empty())
}

fn is_host(host: &str) -> bool {
    host.contains('.') && host.chars().all(|c| c.is_ascii_alphanumeric() || "-.*".contains(c))
}

fn push_new(items: &mut Vec<String>, item: &str) {
    if !items.iter().any(|known| known == item) {
        items.push(item.to_owned());
    }
}
