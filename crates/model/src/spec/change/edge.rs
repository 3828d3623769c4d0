//! Changes to a service's proxy settings. They affect only routing tables, so no replica is replaced. Descriptions
//! include user and secret names, but never password hashes.
//!
//! [`Edge`] holds those settings.

use std::time::Duration;

use super::{Change, Effect, or_none};
use crate::ban::format_duration;
use crate::collections::SortedMap;
use crate::spec::edge::{
    BanRule, Edge, HeaderRules, Headers, PortRoute, RateLimit, Redirect, RedirectFrom, Sticky, Tls,
};
use crate::template::Template;

pub(super) fn compare(change: &mut Change, old: &Edge, new: &Edge) {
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
    } = new;

    const EFFECT: Effect = Effect::Reroute;

    change.compare(EFFECT, "protocol", &old.protocol, protocol, |protocol| protocol.name().to_owned());
    change.compare(EFFECT, "tls_passthrough", &old.tls_passthrough, tls_passthrough, or_none);
    // Passthrough implies the value of `tls`.
    if tls_passthrough.is_none() || old.tls_passthrough == *tls_passthrough {
        change.compare(EFFECT, "tls", &old.tls, tls, tls_text);
    }
    change.compare(EFFECT, "hsts", &old.hsts, hsts, |duration| duration.map_or_else(|| "none".to_owned(), hsts_text));
    compare_redirects(change, &old.redirects, redirects);
    change.compare(EFFECT, "strip_prefix", &old.strip_prefix, strip_prefix, or_none);

    let Headers { request, response } = headers;
    change.compare_maps(
        EFFECT,
        "request header rule",
        &rules_by_header(&old.headers.request),
        &rules_by_header(request),
    );
    change.compare_maps(
        EFFECT,
        "response header rule",
        &rules_by_header(&old.headers.response),
        &rules_by_header(response),
    );
    change.compare(EFFECT, "compress", &old.compress, compress, bool::to_string);

    change.compare_maps(EFFECT, "login", &logins_by_user(&old.basic_auth), &logins_by_user(basic_auth));
    change.compare_sets(EFFECT, "allowed network", &old.allow, allow);
    change.compare_sets(EFFECT, "denied network", &old.deny, deny);
    change.compare(EFFECT, "max_body", &old.max_body, max_body, or_none);
    change.compare(EFFECT, "request_buffering", &old.request_buffering, request_buffering, or_none);
    change.compare(EFFECT, "sticky", &old.sticky, sticky, |sticky| match sticky {
        Sticky::Off => "off".to_owned(),
        Sticky::Cookie => "cookie".to_owned(),
        Sticky::SourceIp => "source-ip".to_owned(),
    });
    change.compare(EFFECT, "rate_limit", &old.rate_limit, rate_limit, |limit| match limit {
        Some(RateLimit { requests_per_second, burst }) => format!("{requests_per_second}/s (burst {burst})"),
        None => "none".to_owned(),
    });
    change.compare_sets(EFFECT, "rate-limited path", &old.rate_limit_paths, rate_limit_paths);
    change.compare(EFFECT, "ban", &old.ban, ban, |rule| rule.as_deref().map_or_else(|| "none".to_owned(), ban_text));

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

fn ban_text(rule: &BanRule) -> String {
    let BanRule { paths, statuses, per_minute, duration } = rule;
    let text = format!("{} after {per_minute} failures a minute", format_duration(*duration));
    let conditions: Vec<String> = paths.iter().cloned().chain(statuses.iter().map(u16::to_string)).collect();
    if conditions.is_empty() { text } else { format!("{text} ({})", conditions.join(", ")) }
}

fn port_route_text(route: &PortRoute) -> String {
    let PortRoute { domain, path, port, protocol } = route;
    format!("{}{path} to {port} ({})", domain.as_deref().unwrap_or_default(), protocol.name())
}

fn tls_text(tls: &Tls) -> String {
    match tls {
        Tls::Auto => "auto".to_owned(),
        Tls::Off => "off".to_owned(),
        Tls::Custom { certificate, key } => {
            let [certificate, key] = [certificate, key].map(|template| template.as_secret().unwrap_or("a secret"));
            format!("custom certificate ({certificate}, {key})")
        }
    }
}

/// Formats an HSTS duration in whole years, days or hours.
fn hsts_text(duration: Duration) -> String {
    const HOUR: u64 = 60 * 60;
    let hours = duration.as_secs() / HOUR;
    match (hours / 24, hours % 24) {
        (days, 0) if days > 0 && days % 365 == 0 => format!("{}y", days / 365),
        (days, 0) => format!("{days}d"),
        _ => format!("{hours}h"),
    }
}

fn compare_redirects(change: &mut Change, old: &[Redirect], new: &[Redirect]) {
    let [old_by_source, new_by_source] = [old, new].map(redirects_by_source);
    change.compare_maps(Effect::Reroute, "redirect from", &old_by_source, &new_by_source);
    // Order matters, because the first match applies.
    if old_by_source == new_by_source && old != new {
        change.note(Effect::Reroute, "redirect order changed");
    }
}

fn redirects_by_source(redirects: &[Redirect]) -> SortedMap<String, Redirect> {
    redirects.iter().map(|redirect| (source_text(&redirect.from), redirect.clone())).collect()
}

fn source_text(source: &RedirectFrom) -> String {
    match source {
        RedirectFrom::Host(name) => name.clone(),
        RedirectFrom::Path(path) => path.clone(),
        RedirectFrom::Prefix(path) => format!("{}/*", path.trim_end_matches('/')),
    }
}

/// The operations on each header, in the order `remove`, `set`, `add`.
fn rules_by_header(rules: &HeaderRules) -> SortedMap<&str, [Option<&str>; 3]> {
    let HeaderRules { remove, set, add } = rules;
    let mut operations: SortedMap<&str, [Option<&str>; 3]> = SortedMap::new();
    for name in remove {
        operations.entry(name).or_default()[0] = Some("");
    }

    for (slot, fields) in [(1, set), (2, add)] {
        for (name, value) in fields {
            operations.entry(name).or_default()[slot] = Some(value);
        }
    }

    operations
}

fn logins_by_user(users: &[Template]) -> SortedMap<String, &Template> {
    users.iter().map(|user| (user_name(user), user)).collect()
}

fn user_name(user: &Template) -> String {
    user.to_string().split(':').next().unwrap_or_default().to_owned()
}
