//! Changes to a service's proxy settings. They affect only routing tables, so no replica is replaced. Descriptions
//! include user and secret names, but never password hashes.

use std::collections::BTreeMap;
use std::time::Duration;

use super::{Change, Effect, or_none};
use crate::spec::edge::{Edge, HeaderRules, Headers, PortRoute, RateLimit, Redirect, RedirectFrom, Sticky, Tls};
use crate::spec::template::Template;

pub(super) fn change(change: &mut Change, old: &Edge, new: &Edge) {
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
    } = new;
    const EFFECT: Effect = Effect::Reroute;
    change.compare(EFFECT, "protocol", &old.protocol, protocol, |protocol| protocol.name().to_owned());
    change.compare(EFFECT, "tls", &old.tls, tls, tls_text);
    change.compare(EFFECT, "hsts", &old.hsts, hsts, |span| span.map_or_else(|| "none".to_owned(), days));
    redirects_change(change, &old.redirects, redirects);
    change.compare(EFFECT, "strip_prefix", &old.strip_prefix, strip_prefix, or_none);
    let Headers { request, response } = headers;
    change.compare_maps(EFFECT, "request header rule", &by_name(&old.headers.request), &by_name(request));
    change.compare_maps(EFFECT, "response header rule", &by_name(&old.headers.response), &by_name(response));
    change.compare(EFFECT, "compress", &old.compress, compress, bool::to_string);
    change.compare_maps(EFFECT, "login", &by_user(&old.basic_auth), &by_user(basic_auth));
    change.compare_sets(EFFECT, "allowed network", &old.allow, allow);
    change.compare_sets(EFFECT, "denied network", &old.deny, deny);
    change.compare(EFFECT, "max_body", &old.max_body, max_body, or_none);
    change.compare(EFFECT, "sticky", &old.sticky, sticky, |sticky| match sticky {
        Sticky::Off => "off".to_owned(),
        Sticky::Cookie => "cookie".to_owned(),
        Sticky::SourceIp => "source-ip".to_owned(),
    });
    change.compare(EFFECT, "rate_limit", &old.rate_limit, rate_limit, |limit| match limit {
        Some(RateLimit { requests_per_second, burst }) => format!("{requests_per_second}/s (burst {burst})"),
        None => "none".to_owned(),
    });
    change.compare(EFFECT, "rewrite_location", &old.rewrite_location, rewrite_location, bool::to_string);
    change.compare(EFFECT, "allow_preflight", &old.allow_preflight, allow_preflight, bool::to_string);
    change.compare(EFFECT, "forward_auth", &old.forward_auth, forward_auth, |auth| {
        let Some(auth) = auth else { return "none".to_owned() };
        let project = auth.project.as_ref().map(|project| format!("{project}/")).unwrap_or_default();
        let copied: Vec<&str> = auth.copy_headers.iter().map(String::as_str).collect();
        format!("{project}{} at {} [{}]", auth.service, auth.path, copied.join(", "))
    });
    change.compare_maps(EFFECT, "error page", &old.error_pages, error_pages);
    change.compare(EFFECT, "port_routes", &old.port_routes, port_routes, |routes| {
        format!("[{}]", routes.iter().map(port_route_text).collect::<Vec<_>>().join(", "))
    });
}

fn port_route_text(route: &PortRoute) -> String {
    let PortRoute { domain, path, port, protocol } = route;
    format!("{}{path} to {port} ({})", domain.as_deref().unwrap_or_default(), protocol.name())
}

fn tls_text(tls: &Tls) -> String {
    match tls {
        Tls::Auto => "auto".to_owned(),
        Tls::Off => "off".to_owned(),
        Tls::Own { certificate, key } => {
            let name = |template: &Template| template.as_secret().unwrap_or("a secret").to_owned();
            format!("custom certificate ({}, {})", name(certificate), name(key))
        }
    }
}

/// Formats a duration for display.
fn days(span: Duration) -> String {
    const HOUR: u64 = 60 * 60;
    let hours = span.as_secs() / HOUR;
    match (hours / 24, hours % 24) {
        (days, 0) if days > 0 && days % 365 == 0 => format!("{}y", days / 365),
        (days, 0) => format!("{days}d"),
        _ => format!("{hours}h"),
    }
}

fn redirects_change(change: &mut Change, old: &[Redirect], new: &[Redirect]) {
    let by_from = |redirects: &[Redirect]| -> BTreeMap<String, Redirect> {
        let from = |redirect: &Redirect| match &redirect.from {
            RedirectFrom::Host(name) => name.clone(),
            RedirectFrom::Path(path) => path.clone(),
            RedirectFrom::Prefix(path) => format!("{}/*", path.trim_end_matches('/')),
        };
        redirects.iter().map(|redirect| (from(redirect), redirect.clone())).collect()
    };
    let [by_old, by_new] = [old, new].map(by_from);
    change.compare_maps(Effect::Reroute, "redirect from", &by_old, &by_new);
    // Order matters, because the first match applies.
    if by_old == by_new && old != new {
        change.note(Effect::Reroute, "redirect order changed");
    }
}

/// The operations on each header.
fn by_name(rules: &HeaderRules) -> BTreeMap<&str, [Option<&str>; 3]> {
    let HeaderRules { remove, set, add } = rules;
    let mut all: BTreeMap<&str, [Option<&str>; 3]> = BTreeMap::new();
    for name in remove {
        all.entry(name).or_default()[0] = Some("");
    }
    for (at, fields) in [(1, set), (2, add)] {
        for (name, value) in fields {
            all.entry(name).or_default()[at] = Some(value);
        }
    }
    all
}

fn by_user(users: &[Template]) -> BTreeMap<String, &Template> {
    let name = |user: &Template| user.to_string().split(':').next().unwrap_or_default().to_owned();
    users.iter().map(|user| (name(user), user)).collect()
}
