//! Reads the keys of a service that configure the proxy in front of it, such as `tls`, `redirects` and `rate_limit`,
//! into an [`Edge`].
//!
//! Each function reports an invalid value and continues with `None` or a default, so that all errors are found. The
//! file is then refused, so that default is never deployed. A key that is not requested is reported as unknown, so the
//! functions request all keys of a table before they return early.
//!
//! Validation runs later, on the [`Edge`]. To show the position of its errors, some values are returned with their *key
//! path*, such as `service[0].redirects[1]`.

use std::time::Duration;

use ::toml::de::DeValue;
use ipnet::IpNet;
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::id::{Label, LabelError};
use orca_model::resource::Memory;
use orca_model::spec::edge::{
    BanRule, ForwardAuth, HeaderRules, Headers, PortRoute, Protocol, RateLimit, Redirect, RedirectFrom, Sticky, Tls,
};
use orca_model::spec::{Edge, Host, PortLimits, Route, exact_path, path_prefix};
use orca_model::template::Template;
use orca_rules::check::KeyPath;

use super::table::{Item, Table};
use super::value::memory_size;

/// The valid settings, with the key paths at which validation errors are located later. Invalid list elements are
/// omitted, so an index in [`Edge`] may differ from the index in the file.
#[derive(Default)]
pub(super) struct ParsedEdge {
    pub edge: Edge,
    /// The key path of each entry of `edge.redirects`.
    pub redirects: Vec<KeyPath>,
    /// The key path of each entry of `edge.basic_auth`.
    pub users: Vec<KeyPath>,
    /// The part of `rate_limit` that applies to the ports in `expose`.
    pub port_limits: PortLimits,
    /// The key path of the first of those limits, if there is one.
    pub port_limit_path: Option<KeyPath>,
}

/// The content of `rate_limit`, which limits both HTTP requests and exposed ports.
#[derive(Default)]
struct RateLimits {
    request_limit: Option<RateLimit>,
    request_paths: SortedSet<String>,
    port_limits: PortLimits,
    /// The key path of the first port limit, if there is one.
    port_limit_path: Option<KeyPath>,
}

pub(super) fn read(table: &mut Table<'_>) -> ParsedEdge {
    let (redirects, redirect_paths) = redirects(table).into_iter().unzip();
    let (basic_auth, user_paths) = basic_auth(table).into_iter().unzip();
    let RateLimits { request_limit, request_paths, port_limits, port_limit_path } =
        rate_limit(table).unwrap_or_default();
    let tls_passthrough = table.get("tls_passthrough").and_then(|item| port_number(&item));
    // With passthrough, the service terminates TLS itself.
    let default_tls = if tls_passthrough.is_some() { Tls::Off } else { Tls::Auto };

    let edge = Edge {
        protocol: protocol(table),
        tls: tls(table, default_tls),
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
        max_body: table.get("max_body").and_then(|item| body_size(&item)),
        sticky: sticky(table),
        rate_limit: request_limit,
        rate_limit_paths: request_paths,
        ban: ban(table).map(Box::new),
        rewrite_location: table.flag("rewrite_location").unwrap_or_default(),
        allow_preflight: table.flag("allow_preflight").unwrap_or_default(),
        forward_auth: table.table("forward_auth", forward_auth).map(Box::new),
        error_pages: table.table("error_pages", error_pages),
        port_routes: port_routes(table),
        tls_passthrough,
        request_buffering: table.get("request_buffering").and_then(|item| request_buffering(&item)),
    };

    ParsedEdge { edge, redirects: redirect_paths, users: user_paths, port_limits, port_limit_path }
}

impl ParsedEdge {
    /// A route for each host that is redirected as a whole, such as `www.example.com`. The service needs this route to
    /// receive the requests that it redirects.
    pub fn redirected_host_routes(&self) -> impl Iterator<Item = (Route, KeyPath)> {
        self.edge.redirects.iter().zip(&self.redirects).filter_map(|(redirect, key_path)| match &redirect.from {
            RedirectFrom::Host(name) => Some((Route::all_paths_of(name), key_path.key("from"))),
            RedirectFrom::Path(_) | RedirectFrom::Prefix(_) => None,
        })
    }
}

fn protocol(table: &mut Table<'_>) -> Protocol {
    let Some(item) = table.get("protocol") else { return Protocol::Http1 };
    match item.value.as_str() {
        // Other proxies use these names for `h2c`, so the hint suggests it.
        Some(other @ ("grpc" | "h2" | "http2")) => {
            item.report_invalid(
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

/// Reads "auto", "off", or a table with a custom certificate.
fn tls(table: &mut Table<'_>, default: Tls) -> Tls {
    let Some(item) = table.get("tls") else { return default };
    if item.value.is_table() {
        return table.table("tls", |tls_table| {
            let certificate = certificate_part(tls_table, "cert", "${secrets.CERT}");
            let key = certificate_part(tls_table, "key", "${secrets.KEY}");
            // A placeholder for an invalid value, which has already been reported.
            certificate.zip(key).map_or(Tls::Auto, |(certificate, key)| Tls::Custom { certificate, key })
        });
    }

    match choice(&item, &["auto", "off"], "auto") {
        Some("off") => Tls::Off,
        Some(_) | None => Tls::Auto,
    }
}

/// Reads `cert` or `key` of a custom certificate. Both are required.
fn certificate_part(tls_table: &mut Table<'_>, key: &'static str, example: &str) -> Option<Template> {
    let item = tls_table.get(key);
    if item.is_none() {
        let message = format!("a custom certificate needs `{key}`");
        tls_table.report_missing(key, &message, &format!("add `{key} = \"{example}\"`"));
    }
    item?.parse(str::parse, None)
}

fn sticky(table: &mut Table<'_>) -> Sticky {
    let word = table.get("sticky").and_then(|item| choice(&item, &["off", "cookie", "source-ip"], "cookie"));
    match word {
        Some("cookie") => Sticky::Cookie,
        Some("source-ip") => Sticky::SourceIp,
        Some(_) | None => Sticky::Off,
    }
}

/// Reads one of `words`, which include "off". A Boolean is refused, with a hint to write `word_for_true` for `true` and
/// "off" for `false`.
fn choice(item: &Item<'_>, words: &[&'static str], word_for_true: &str) -> Option<&'static str> {
    if let DeValue::Boolean(flag) = item.value {
        let word = if *flag { word_for_true } else { "off" };
        item.report_wrong_type(&orca_rules::check::one_of(words), Some(format!("write \"{word}\"")));
        return None;
    }
    item.word(words)
}

const SECONDS_PER_DAY: u64 = 24 * 60 * 60;
const SECONDS_PER_YEAR: u64 = 365 * SECONDS_PER_DAY;

/// Reads `1y`, `30d` or `12h`. Unlike other durations this is not in seconds, because 31536000 is hard to read.
fn hsts(item: &Item<'_>) -> Option<Duration> {
    if let DeValue::Integer(number) = item.value {
        let seconds = number.as_str().parse::<u64>().ok().filter(|seconds| *seconds > 0);
        let hint = seconds.map(|seconds| {
            if seconds.is_multiple_of(SECONDS_PER_YEAR) {
                format!("write it with a unit: \"{}y\"", seconds / SECONDS_PER_YEAR)
            } else {
                format!("write it with a unit: \"{}d\"", seconds.div_ceil(SECONDS_PER_DAY))
            }
        });
        item.report_wrong_type("a duration such as \"1y\"", hint);
        return None;
    }
    item.parse(parse_hsts_duration, Some("for example \"1y\" or \"30d\""))
}

#[derive(Debug, thiserror::Error)]
#[error("`{text}` is not a whole number of hours (h), days (d) or years (y)")]
struct InvalidHstsDuration {
    text: String,
}

fn parse_hsts_duration(text: &str) -> Result<Duration, InvalidHstsDuration> {
    // The unit is the last character, which may have several bytes.
    let unit_length = text.chars().next_back().map_or(0, char::len_utf8);
    let (number, unit) = text.split_at(text.len() - unit_length);
    let unit_secs = match unit {
        "h" => 60 * 60,
        "d" => SECONDS_PER_DAY,
        "y" => SECONDS_PER_YEAR,
        _ => return Err(InvalidHstsDuration { text: text.to_owned() }),
    };

    match number.parse::<u32>() {
        Ok(number) => Ok(Duration::from_secs(u64::from(number) * unit_secs)),
        Err(_) => Err(InvalidHstsDuration { text: text.to_owned() }),
    }
}

fn redirects(table: &mut Table<'_>) -> Vec<(Redirect, KeyPath)> {
    reject_empty_list(table, "redirects", "remove it");
    let redirects = table.tables("redirects", |redirect| {
        let from = match redirect.get("from") {
            Some(item) => redirect_from(&item),
            None => {
                let hint = "add `from`: a host such as \"www.example.com\", or a path such as \"/old/*\"";
                redirect.report_missing("from", "this redirect has no `from`", hint);
                None
            }
        };

        let to = match redirect.get("to") {
            Some(item) => item.string(),
            None => {
                let hint = "add `to`: a URL such as \"https://example.com\", or a path such as \"/new/*\"";
                redirect.report_missing("to", "this redirect has no `to`", hint);
                None
            }
        };

        let status = redirect.get("status").and_then(|item| status_code(&item));
        let from = from?;
        let to = to?;

        // Other proxies write `https://example.com/*` as the target for a whole host, which means the same as
        // `https://example.com`. A URL without a path has only the two slashes of its scheme.
        let to = match (&from, to.strip_suffix("/*")) {
            (RedirectFrom::Host(_), Some(url)) if url.matches('/').count() == 2 => url,
            _ => to,
        };

        let redirect_path = redirect.key_path.clone();
        Some((Redirect { from, to: to.to_owned(), status: status.unwrap_or(Redirect::DEFAULT_STATUS) }, redirect_path))
    });

    redirects.into_iter().flatten().collect()
}

/// Reads the source of a redirect: a path such as `/old`, a prefix such as `/old/*`, or a host.
fn redirect_from(item: &Item<'_>) -> Option<RedirectFrom> {
    let text = item.string()?;
    if text.starts_with('/') {
        let hint = Some("for example \"/old\" or \"/old/*\"");
        return match text.ends_with("/*") {
            true => item.parse(path_prefix, hint).map(RedirectFrom::Prefix),
            false => item.parse(exact_path, hint).map(RedirectFrom::Path),
        };
    }

    // If the user wrote a URL, the hint suggests its host.
    let host_name = text.split_once("://").map_or(text, |(_, rest)| rest);
    let host_name = host_name.split(['/', ':']).next().unwrap_or_default();
    let is_url = host_name != text && host_name.parse::<Host>().is_ok();
    let hint = match is_url {
        true => format!("write only the host, \"{host_name}\", or only the path"),
        false => "for example \"www.example.com\" or \"/old/*\"".to_owned(),
    };

    match item.parse(str::parse::<Host>, Some(&hint))? {
        Host::Exact(name) => Some(RedirectFrom::Host(name)),
        Host::Wildcard(_) | Host::Any => {
            item.report_invalid(
                "a redirect can have only one source host",
                Some("write a redirect for each host, without `*`"),
            );
            None
        }
    }
}

fn header_rules(rules: &mut Table<'_>) -> HeaderRules {
    let mut remove = SortedSet::new();
    let names = rules.get("remove");
    for (item, name) in names.iter().flat_map(Item::strings) {
        if !remove.insert(name.to_ascii_lowercase()) {
            item.report_invalid(format!("`{name}` is given twice"), Some("remove it here"));
        }
    }
    HeaderRules { set: header_values(rules, "set"), add: header_values(rules, "add"), remove }
}

/// Reads a table of header values, with the names in lower case.
fn header_values(rules: &mut Table<'_>, key: &'static str) -> SortedMap<String, String> {
    rules.table(key, |fields| {
        let mut values = SortedMap::new();
        for (name, item) in fields.entries() {
            let Some(value) = item.free_form_string() else { continue };
            if values.insert(name.to_ascii_lowercase(), value.to_owned()).is_some() {
                item.report_invalid(
                    format!("`{name}` is given twice: header names are case-insensitive"),
                    Some("remove it here"),
                );
            }
        }
        values
    })
}

/// Reads the users, each with its key path. An entry is a [`Template`], so it may refer to a secret.
fn basic_auth(table: &mut Table<'_>) -> Vec<(Template, KeyPath)> {
    // An empty list would allow all clients.
    reject_empty_list(table, "basic_auth", "remove it to allow all clients");
    let users = table.get("basic_auth");
    let users = users.iter().flat_map(Item::strings);
    users.filter_map(|(item, _text)| Some((item.parse(str::parse::<Template>, None)?, item.key_path))).collect()
}

/// Reads the `forward_auth` table. If the service has none, `table` is empty and not present, and the result is `None`.
fn forward_auth(table: &mut Table<'_>) -> Option<ForwardAuth> {
    let service = table.get("service");
    if service.is_none() && table.is_present() {
        table.report_missing("service", "`forward_auth` has no `service`", "add the service that checks the login");
    }

    let path = table.string("path").unwrap_or("/").to_owned();
    let names = table.get("copy_headers");
    let copy_headers = names.iter().flat_map(Item::strings).map(|(_, name)| name.to_ascii_lowercase()).collect();
    let (project, service) =
        service?.parse(parse_service_reference, Some("write a service, as \"auth\" or \"project/auth\""))?;
    Some(ForwardAuth { project, service, path, copy_headers })
}

/// Parses `service` or `project/service`.
fn parse_service_reference(text: &str) -> Result<(Option<Label>, Label), LabelError> {
    match text.split_once('/') {
        Some((project, name)) => Ok((Some(Label::new(project)?), Label::new(name)?)),
        None => Ok((None, Label::new(text)?)),
    }
}

/// Reads the content of the file that each entry names.
fn error_pages(table: &mut Table<'_>) -> SortedMap<String, String> {
    table.entries().into_iter().filter_map(|(key, item)| Some((key.to_owned(), item.file_contents()?))).collect()
}

/// Reads the routes that send a path or a domain to another port of the container.
///
/// Returns no routes if one is invalid. Validation locates a route by its index, so omitting only that one would shift
/// later errors to the position of another route.
fn port_routes(table: &mut Table<'_>) -> Vec<PortRoute> {
    reject_empty_list(table, "port_routes", "remove it");
    table.tables("port_routes", port_route).into_iter().collect::<Option<_>>().unwrap_or_default()
}

fn port_number(item: &Item<'_>) -> Option<u16> {
    let number = item.count()?;
    let Ok(port) = u16::try_from(number) else {
        item.report_invalid(format!("{number} is out of range: 1 to 65535"), None);
        return None;
    };

    Some(port)
}

fn port_route(table: &mut Table<'_>) -> Option<PortRoute> {
    let domain = table.get("domain");
    let path = table.get("path");
    let port = table.get("port");
    let protocol = protocol(table);

    if domain.is_none() && path.is_none() {
        table.report_missing("path", "this route has neither `path` nor `domain`", "for example `path = \"/ws/*\"`");
        return None;
    }

    let Some(port) = port else {
        table.report_missing("port", "this route has no `port`", "add the port of the container");
        return None;
    };

    let number = port_number(&port)?;
    let domain = match domain {
        Some(item) => Some(exact_domain(&item)?),
        None => None,
    };

    let path = match path {
        Some(item) => item.parse(path_prefix, Some("for example \"/ws/*\""))?,
        None => "/".to_owned(),
    };

    Some(PortRoute { domain, path, port: number, protocol })
}

/// Reads a domain without wildcards.
fn exact_domain(item: &Item<'_>) -> Option<String> {
    let hint = Some("for example \"admin.example.com\"");
    match item.parse(str::parse::<Host>, hint)? {
        Host::Exact(name) => Some(name),
        Host::Wildcard(_) | Host::Any => {
            item.report_invalid("this domain cannot contain `*`", hint);
            None
        }
    }
}

/// Reads a list of networks such as `10.0.0.0/8`. A plain address is a network of one host.
pub(super) fn networks(table: &mut Table<'_>, key: &'static str) -> SortedSet<IpNet> {
    reject_empty_list(table, key, "remove it: it would have no effect");
    let mut networks = SortedSet::new();
    for (item, text) in table.get(key).iter().flat_map(Item::strings) {
        let network = text.parse::<IpNet>().or_else(|_| text.parse().map(|address: std::net::IpAddr| address.into()));
        let Ok(network) = network else {
            item.report_invalid(
                format!("`{text}` is not a network or an address"),
                Some("for example \"10.0.0.0/8\", \"203.0.113.7\" or \"2001:db8::/32\""),
            );
            continue;
        };

        if !networks.insert(network) {
            item.report_invalid(format!("`{text}` is given twice"), Some("remove it here"));
        }
    }

    networks
}

/// Reports an empty list. It would mean the same as no list, and its author may have meant the opposite.
fn reject_empty_list(table: &mut Table<'_>, key: &'static str, hint: &str) {
    if let Some(item) = table.get(key)
        && item.value.as_array().is_some_and(|array| array.is_empty())
    {
        item.report_invalid("the list is empty", Some(hint));
    }
}

/// Reads the size of the request buffer. `true` selects the default size, and `false` disables buffering.
fn request_buffering(item: &Item<'_>) -> Option<Memory> {
    let is_size = match item.value.as_str() {
        Some(text) => text.starts_with(|character: char| character.is_ascii_digit()),
        None => item.value.as_integer().is_some(),
    };
    if is_size {
        return body_size(item);
    }

    let is_enabled = item.flag()?;
    is_enabled.then_some(Edge::REQUEST_BUFFER)
}

/// Reads a size such as `"50Mi"`. A number without a unit is refused, with a hint at the size that was probably meant.
fn body_size(item: &Item<'_>) -> Option<Memory> {
    if let DeValue::Integer(number) = item.value
        && let Ok(bytes) = number.as_str().parse::<u64>()
    {
        // nginx users probably mean megabytes by a small number, and bytes by a large one.
        let mebibytes = if bytes < 1024 { bytes } else { bytes.div_ceil(1 << 20) };
        item.report_wrong_type("an amount of memory", Some(format!("write it with a unit: \"{mebibytes}Mi\"")));
        return None;
    }
    memory_size(item)
}

fn rate_limit(table: &mut Table<'_>) -> Option<RateLimits> {
    let item = table.get("rate_limit")?;
    if let Some(number) = item.value.as_integer() {
        let hint = format!("write `rate_limit = {{ requests_per_second = {number} }}`");
        item.report_wrong_type("a table", Some(hint));
        return None;
    }

    // `Item::table` reports a value of any other type. Reading ends then, so that no keys are reported as missing too.
    item.table()?;
    table.table("rate_limit", |limit| {
        let requests = limit.get("requests_per_second");
        let requests_per_second = requests.as_ref().and_then(Item::count);
        let burst = limit.count("burst");
        let request_paths = path_prefixes(limit, "paths");
        let packets = limit.get("packets_per_second");
        let connections = limit.get("connections_per_second");

        let port_limits = PortLimits {
            packets_per_second: packets.as_ref().and_then(Item::count),
            connections_per_second: connections.as_ref().and_then(Item::count),
        };

        let port_limit_path = packets.or(connections).map(|item| item.key_path);
        if requests.is_none() && (port_limit_path.is_none() || !request_paths.is_empty()) {
            let hint = "add `requests_per_second = 100`; the limit applies per client address";
            limit.report_missing("requests_per_second", "this limit has no `requests_per_second`", hint);
        }

        let request_limit = requests_per_second
            .map(|requests_per_second| RateLimit { requests_per_second, burst: burst.unwrap_or(requests_per_second) });
        Some(RateLimits { request_limit, request_paths, port_limits, port_limit_path })
    })
}

/// Reads a table, or `true` for the default rule.
fn ban(table: &mut Table<'_>) -> Option<BanRule> {
    let item = table.get("ban")?;
    if !item.value.is_table() {
        return item.flag()?.then(BanRule::default);
    }

    Some(table.table("ban", |rule| {
        let defaults = BanRule::default();
        let paths = path_prefixes(rule, "paths");

        reject_empty_list(rule, "statuses", "remove it to use the default");
        let statuses = match rule.get("statuses") {
            Some(list) => list.items().iter().filter_map(status_code).collect(),
            None if paths.is_empty() => defaults.statuses,
            None => BanRule::PATH_STATUSES.into(),
        };

        let per_minute = rule.count("per_minute").unwrap_or(defaults.per_minute);
        let duration = rule.get("duration").and_then(|item| item.duration()).unwrap_or(defaults.duration);
        BanRule { paths, statuses, per_minute, duration }
    }))
}

/// An oversized number becomes another invalid status, which validation reports.
fn status_code(item: &Item<'_>) -> Option<u16> {
    Some(u16::try_from(item.count()?).unwrap_or(u16::MAX))
}

fn path_prefixes(table: &mut Table<'_>, key: &'static str) -> SortedSet<String> {
    reject_empty_list(table, key, "remove it to select all paths");
    let paths = table.get(key);
    let paths = paths.iter().flat_map(Item::strings);
    paths.filter_map(|(item, _text)| item.parse(path_prefix, Some("for example \"/login\""))).collect()
}
