//! Reads the proxy settings of a service into an [`Edge`].

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ::toml::de::DeValue;
use ipnet::IpNet;
use orca_model::id::Label;
use orca_model::resource::Memory;
use orca_model::spec::check::KeyPath;
use orca_model::spec::edge::{
    ForwardAuth, HeaderRules, Headers, PortRoute, Protocol, RateLimit, Redirect, RedirectFrom, Sticky, Tls,
};
use orca_model::spec::template::Template;
use orca_model::spec::{Edge, Host, PortLimits, Route, exact_path, path_prefix};

use super::table::{Item, Table};
use super::value::amount;

/// The valid settings, and the key paths of their list elements. Invalid elements are omitted but still count towards
/// positions in the file.
#[derive(Default)]
pub(super) struct ParsedEdge {
    pub edge: Edge,
    pub redirects: Vec<KeyPath>,
    pub users: Vec<KeyPath>,
    /// The limits for the ports in `expose`, and the position of the first limit.
    pub port_limits: PortLimits,
    pub port_limit: Option<KeyPath>,
}

pub(super) fn read(table: &mut Table<'_>) -> ParsedEdge {
    let (redirects, redirect_places) = redirects(table).into_iter().unzip();
    let (basic_auth, users) = basic_auth(table).into_iter().unzip();
    let (rate_limit, port_limits, port_limit) = rate_limit(table).unwrap_or_default();
    let edge = Edge {
        protocol: protocol(table),
        tls: tls(table),
        hsts: table.get("hsts").and_then(|item| hsts(&item)),
        redirects,
        strip_prefix: table.get("strip_prefix").and_then(|item| item.parse(path_prefix, Some("for example \"/api\""))),
        headers: table.table("headers", |headers| Headers {
            request: headers.table("request", header_rules),
            response: headers.table("response", header_rules),
        }),
        compress: table.flag("compress").unwrap_or_default(),
        basic_auth,
        allow: networks(table, "allow"),
        deny: networks(table, "deny"),
        max_body: table.get("max_body").and_then(|item| max_body(&item)),
        sticky: sticky(table),
        rate_limit,
        rewrite_location: table.flag("rewrite_location").unwrap_or_default(),
        allow_preflight: table.flag("allow_preflight").unwrap_or_default(),
        forward_auth: table.table("forward_auth", forward_auth).map(Box::new),
        error_pages: table.table("error_pages", error_pages),
        port_routes: port_routes(table),
    };
    ParsedEdge { edge, redirects: redirect_places, users, port_limits, port_limit }
}

impl ParsedEdge {
    /// The routes that the service has because all requests for their host are redirected.
    pub fn claims(&self) -> impl Iterator<Item = (Route, KeyPath)> {
        self.edge.redirects.iter().zip(&self.redirects).filter_map(|(redirect, place)| match &redirect.from {
            RedirectFrom::Host(name) => Some((Route::everything_of(name), place.key("from"))),
            RedirectFrom::Path(_) | RedirectFrom::Prefix(_) => None,
        })
    }
}

fn protocol(table: &mut Table<'_>) -> Protocol {
    let Some(item) = table.get("protocol") else { return Protocol::Http1 };
    match item.value.as_str() {
        // Common names for this protocol, also used by other proxies.
        Some(other @ ("grpc" | "h2" | "http2")) => {
            item.wrong(
                format!("`{other}` is not one of \"http1\", \"h2c\", \"https\""),
                Some("write \"h2c\": HTTP/2 without TLS"),
            );
            Protocol::Http1
        }
        _ => match item.word(&["http1", "h2c", "https"]) {
            Some("https") => Protocol::Https,
            Some("h2c") => Protocol::H2c,
            Some(_) | None => Protocol::Http1,
        },
    }
}

fn tls(table: &mut Table<'_>) -> Tls {
    let Some(item) = table.get("tls") else { return Tls::Auto };
    if item.value.is_table() {
        return table.table("tls", |own| {
            let mut template = |key: &'static str, example: &str| {
                let item = own.get(key);
                if item.is_none() {
                    let message = format!("a custom certificate needs `{key}`");
                    own.missing(key, &message, &format!("add `{key} = \"{example}\"`"));
                }
                item?.parse(str::parse, None)
            };
            let certificate = template("cert", "${secrets.CERT}");
            let key = template("key", "${secrets.KEY}");
            // A placeholder for an invalid value, which has already been reported.
            certificate.zip(key).map_or(Tls::Auto, |(certificate, key)| Tls::Own { certificate, key })
        });
    }
    match choice(&item, &["auto", "off"], "auto") {
        Some("off") => Tls::Off,
        Some(_) | None => Tls::Auto,
    }
}

fn sticky(table: &mut Table<'_>) -> Sticky {
    let word = table.get("sticky").and_then(|item| choice(&item, &["off", "cookie", "source-ip"], "cookie"));
    match word {
        Some("cookie") => Sticky::Cookie,
        Some("source-ip") => Sticky::SourceIp,
        Some(_) | None => Sticky::Off,
    }
}

/// Reads one of `words`, which include "off", in a place where users may write true or false.
fn choice(item: &Item<'_>, words: &[&'static str], on: &str) -> Option<&'static str> {
    if let DeValue::Boolean(flag) = item.value {
        let word = if *flag { on } else { "off" };
        item.mistyped(&orca_model::spec::check::one_of(words), Some(format!("write \"{word}\"")));
        return None;
    }
    item.word(words)
}

const DAY: u64 = 24 * 60 * 60;
const YEAR: u64 = 365 * DAY;

/// Reads `1y`, `30d` or `12h`. Unlike other durations this is not in seconds, because 31536000 is hard to read.
fn hsts(item: &Item<'_>) -> Option<Duration> {
    if let DeValue::Integer(number) = item.value {
        let seconds = number.as_str().parse::<u64>().ok().filter(|seconds| *seconds > 0);
        let hint = seconds.map(|seconds| match (seconds % YEAR, seconds.div_ceil(DAY)) {
            (0, _) => format!("write it with a unit: \"{}y\"", seconds / YEAR),
            (_, days) => format!("write it with a unit: \"{days}d\""),
        });
        item.mistyped("a duration such as \"1y\"", hint);
        return None;
    }
    let parse = |text: &str| {
        let (number, unit) = text.split_at(text.len() - text.chars().next_back().map_or(0, char::len_utf8));
        let unit = match unit {
            "h" => 60 * 60,
            "d" => DAY,
            "y" => YEAR,
            _ => 0,
        };
        match number.parse::<u32>() {
            Ok(number) if unit > 0 => Ok(Duration::from_secs(u64::from(number) * unit)),
            _ => Err(format!("`{text}` is not a whole number of hours (h), days (d) or years (y)")),
        }
    };
    item.parse(parse, Some("for example \"1y\" or \"30d\""))
}

fn redirects(table: &mut Table<'_>) -> Vec<(Redirect, KeyPath)> {
    not_empty(table, "redirects", "remove it");
    let redirects = table.tables("redirects", |redirect| {
        let from = match redirect.get("from") {
            Some(item) => redirect_from(&item),
            None => {
                let hint = "add `from`: a host such as \"www.example.com\", or a path such as \"/old/*\"";
                redirect.missing("from", "this redirect has no `from`", hint);
                None
            }
        };
        let to = match redirect.get("to") {
            Some(item) => item.string(),
            None => {
                let hint = "add `to`: a URL such as \"https://example.com\", or a path such as \"/new/*\"";
                redirect.missing("to", "this redirect has no `to`", hint);
                None
            }
        };
        let status = redirect.count("status").map(|status| u16::try_from(status).unwrap_or(u16::MAX));
        let (from, to) = (from?, to?);
        // Other proxies use this notation, which is equivalent to a URL without a path.
        let to = match (&from, to.strip_suffix("/*")) {
            (RedirectFrom::Host(_), Some(url)) if url.matches('/').count() == 2 => url,
            _ => to,
        };
        let redirect_place = redirect.place.clone();
        Some((Redirect { from, to: to.to_owned(), status: status.unwrap_or(Redirect::STATUS) }, redirect_place))
    });
    redirects.into_iter().flatten().collect()
}

fn redirect_from(item: &Item<'_>) -> Option<RedirectFrom> {
    let text = item.string()?;
    if text.starts_with('/') {
        let hint = Some("for example \"/old\" or \"/old/*\"");
        return match text.ends_with("/*") {
            true => item.parse(path_prefix, hint).map(RedirectFrom::Prefix),
            false => item.parse(exact_path, hint).map(RedirectFrom::Path),
        };
    }
    let only_the_name = text.split_once("://").map_or(text, |(_, rest)| rest);
    let only_the_name = only_the_name.split(['/', ':']).next().unwrap_or_default();
    let hint = match only_the_name != text && only_the_name.parse::<Host>().is_ok() {
        true => format!("write only the host, \"{only_the_name}\", or only the path"),
        false => "for example \"www.example.com\" or \"/old/*\"".to_owned(),
    };
    match item.parse(str::parse::<Host>, Some(&hint))? {
        Host::Exact(name) => Some(RedirectFrom::Host(name)),
        Host::Wildcard(_) | Host::Any => {
            item.wrong("a redirect can have only one source host", Some("write a redirect for each host, without `*`"));
            None
        }
    }
}

fn header_rules(rules: &mut Table<'_>) -> HeaderRules {
    let mut remove = BTreeSet::new();
    let names = rules.get("remove");
    for (item, name) in names.iter().flat_map(Item::strings) {
        if !remove.insert(name.to_ascii_lowercase()) {
            item.wrong(format!("`{name}` is given twice"), Some("remove it here"));
        }
    }
    let mut values = |key| {
        rules.table(key, |fields| {
            let mut values = BTreeMap::new();
            for (name, item) in fields.entries() {
                let Some(value) = item.free_text() else { continue };
                if values.insert(name.to_ascii_lowercase(), value.to_owned()).is_some() {
                    item.wrong(
                        format!("`{name}` is given twice: header names are case-insensitive"),
                        Some("remove it here"),
                    );
                }
            }
            values
        })
    };
    HeaderRules { set: values("set"), add: values("add"), remove }
}

fn basic_auth(table: &mut Table<'_>) -> Vec<(Template, KeyPath)> {
    // An empty list would allow all clients.
    not_empty(table, "basic_auth", "remove it to allow all clients");
    let users = table.get("basic_auth");
    let users = users.iter().flat_map(Item::strings);
    users.filter_map(|(item, _)| Some((item.parse(str::parse, None)?, item.place))).collect()
}

fn forward_auth(table: &mut Table<'_>) -> Option<ForwardAuth> {
    let service = table.get("service");
    if service.is_none() && table.is_present() {
        table.missing("service", "`forward_auth` has no `service`", "add the service that checks the login");
    }
    let path = table.string("path").unwrap_or("/").to_owned();
    let names = table.get("copy_headers");
    let copy_headers = names.iter().flat_map(Item::strings).map(|(_, name)| name.to_ascii_lowercase()).collect();
    let parse = |text: &str| match text.split_once('/') {
        Some((project, name)) => Label::new(project).and_then(|project| Ok((Some(project), Label::new(name)?))),
        None => Label::new(text).map(|name| (None, name)),
    };
    let (project, service) = service?.parse(parse, Some("write a service, as \"auth\" or \"project/auth\""))?;
    Some(ForwardAuth { project, service, path, copy_headers })
}

fn error_pages(table: &mut Table<'_>) -> BTreeMap<String, String> {
    table.entries().into_iter().filter_map(|(key, item)| Some((key.to_owned(), item.text_of_file()?))).collect()
}

/// Returns no routes if one is invalid, so that later errors are not reported at the position of another route.
fn port_routes(table: &mut Table<'_>) -> Vec<PortRoute> {
    not_empty(table, "port_routes", "remove it");
    table.tables("port_routes", port_route).into_iter().collect::<Option<_>>().unwrap_or_default()
}

fn port_route(table: &mut Table<'_>) -> Option<PortRoute> {
    let (domain, path, port) = (table.get("domain"), table.get("path"), table.get("port"));
    let protocol = protocol(table);
    if domain.is_none() && path.is_none() {
        table.missing("path", "this route has neither `path` nor `domain`", "for example `path = \"/ws/*\"`");
        return None;
    }
    let Some(port) = port else {
        table.missing("port", "this route has no `port`", "add the port of the container");
        return None;
    };
    let number = port.count()?;
    let Ok(number) = u16::try_from(number) else {
        port.wrong(format!("{number} is out of range: 1 to 65535"), None);
        return None;
    };
    let exact = |text: &str| match text.parse::<Host>() {
        Ok(Host::Exact(name)) => Ok(name),
        Ok(Host::Wildcard(_) | Host::Any) => Err("this domain cannot contain `*`".to_owned()),
        Err(error) => Err(error.to_string()),
    };
    let domain = match domain {
        Some(item) => Some(item.parse(exact, Some("for example \"admin.example.com\""))?),
        None => None,
    };
    let path = match path {
        Some(item) => item.parse(path_prefix, Some("for example \"/ws/*\""))?,
        None => "/".to_owned(),
    };
    Some(PortRoute { domain, path, port: number, protocol })
}

pub(super) fn networks(table: &mut Table<'_>, key: &'static str) -> BTreeSet<IpNet> {
    not_empty(table, key, "remove it: it would have no effect");
    let mut networks = BTreeSet::new();
    for (item, text) in table.get(key).iter().flat_map(Item::strings) {
        let network = text.parse::<IpNet>().or_else(|_| text.parse().map(|address: std::net::IpAddr| address.into()));
        match network {
            Err(_) => item.wrong(
                format!("`{text}` is not a network or an address"),
                Some("for example \"10.0.0.0/8\", \"203.0.113.7\" or \"2001:db8::/32\""),
            ),
            Ok(network) if !networks.insert(network) => {
                item.wrong(format!("`{text}` is given twice"), Some("remove it here"));
            }
            Ok(_) => {}
        }
    }
    networks
}

/// An empty list means the same as no list, and its author may have meant the opposite.
fn not_empty(table: &mut Table<'_>, key: &'static str, hint: &str) {
    if let Some(item) = table.get(key)
        && item.value.as_array().is_some_and(|array| array.is_empty())
    {
        item.wrong("the list is empty", Some(hint));
    }
}

fn max_body(item: &Item<'_>) -> Option<Memory> {
    if let DeValue::Integer(number) = item.value
        && let Ok(bytes) = number.as_str().parse::<u64>()
    {
        // nginx users probably mean megabytes by a small number, and bytes by a large one.
        let mebibytes = if bytes < 1024 { bytes } else { bytes.div_ceil(1 << 20) };
        item.mistyped("an amount of memory", Some(format!("write it with a unit: \"{mebibytes}Mi\"")));
        return None;
    }
    amount(item)
}

/// Reads the rate limits for proxied requests and for traffic to exposed ports.
fn rate_limit(table: &mut Table<'_>) -> Option<(Option<RateLimit>, PortLimits, Option<KeyPath>)> {
    let item = table.get("rate_limit")?;
    if let Some(number) = item.value.as_integer() {
        let hint = format!("write `rate_limit = {{ requests_per_second = {number} }}`");
        item.mistyped("a table", Some(hint));
        return None;
    }
    item.table()?;
    table.table("rate_limit", |limit| {
        let requests = limit.get("requests_per_second");
        let requests_per_second = requests.as_ref().and_then(Item::count);
        let burst = limit.count("burst");
        let packets = limit.get("packets_per_second");
        let connections = limit.get("connections_per_second");
        let port_limits = PortLimits {
            packets_per_second: packets.as_ref().and_then(Item::count),
            connections_per_second: connections.as_ref().and_then(Item::count),
        };
        let port_limit = packets.or(connections).map(|item| item.place);
        if requests.is_none() && port_limit.is_none() {
            let hint = "add `requests_per_second = 100`; the limit applies per client address";
            limit.missing("requests_per_second", "this limit has no `requests_per_second`", hint);
        }
        let of_requests =
            |requests_per_second| RateLimit { requests_per_second, burst: burst.unwrap_or(requests_per_second) };
        Some((requests_per_second.map(of_requests), port_limits, port_limit))
    })
}
