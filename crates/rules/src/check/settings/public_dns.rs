//! Validation of the `[public_dns]` table in `cluster.toml`.
//!
//! Orca publishes the nodes' addresses as the A and AAAA records of the listed names. It updates them through the DNS
//! providers that `[[acme.dns]]` configures.

use orca_model::certificate::acme::DnsProvider;
use orca_model::spec::public_dns::{PublicDns, is_publishable};
use orca_model::spec::{Host, Settings};

use crate::check::{KeyPath, SpecValidator};

/// With more names, retries could exceed Cloudflare's limit of 1,200 requests in five minutes.
const NAMES_MAX: usize = 20;
const NODES_MAX: usize = 1_000;
const NODE_ADDRESSES_MAX: usize = 4;
const TTL_SECS_MAX: u32 = 86_400;
/// The shortest TTL that Cloudflare accepts in Enterprise zones. In other zones, it refuses less than 60 itself.
const CLOUDFLARE_TTL_SECS_MIN: u32 = 30;

pub(super) fn check(public_dns: &PublicDns, settings: &Settings, validator: &mut SpecValidator) {
    let PublicDns { names, types, ttl_secs, allow_private: _, addresses } = public_dns;

    if names.is_empty() {
        validator.add("public_dns.names", "no name is listed").with_hint("for example names = [\"example.com\"]");
    }
    validator.check_count("public_dns.names", names.len(), NAMES_MAX, "names; point the others to one with a CNAME");
    for name in names.iter().take(NAMES_MAX) {
        check_name(name, settings, validator);
    }

    if types.is_empty() {
        validator.add("public_dns.types", "no record type is listed").with_hint("write \"A\", \"AAAA\" or both");
    }

    let mut zones = names.iter().take(NAMES_MAX).filter_map(|name| settings.dns_zone(name));
    let uses_cloudflare = zones.any(|zone| matches!(zone.provider, DnsProvider::Cloudflare { .. }));
    let ttl_secs_min = if uses_cloudflare { CLOUDFLARE_TTL_SECS_MIN } else { 1 };
    if !(ttl_secs_min..=TTL_SECS_MAX).contains(ttl_secs) {
        validator.push("public_dns.ttl_secs", format!("{ttl_secs} is out of range: {ttl_secs_min} to {TTL_SECS_MAX}"));
    }

    validator.check_count("public_dns.addresses", addresses.len(), NODES_MAX, "nodes");
    for (node, addresses) in addresses.iter().take(NODES_MAX) {
        let at = KeyPath::of("public_dns.addresses").key(node.clone());
        if addresses.len() > NODE_ADDRESSES_MAX {
            validator.add_at(at, format!("a node can have at most {NODE_ADDRESSES_MAX} addresses"));
        } else if let Some(address) = addresses.iter().find(|address| !is_publishable(**address)) {
            validator
                .add_at(at, format!("clients cannot connect to {address}"))
                .with_hint("write the address at which they reach this node");
        }
    }
}

fn check_name(name: &str, settings: &Settings, validator: &mut SpecValidator) {
    let host = name.strip_prefix("*.").unwrap_or(name);
    if name.parse::<Host>().is_err() || host.parse() != Ok(Host::Exact(host.to_owned())) {
        validator
            .add("public_dns.names", format!("`{name}` is not a lowercase host name"))
            .with_hint("for example \"example.com\" or \"*.example.com\", without a final dot");
    } else if settings.dns_zone(name).is_none() {
        validator
            .add("public_dns.names", format!("the zone of `{name}` has no DNS provider"))
            .with_hint("add the zone to [[acme.dns]]")
            .related_to(&["acme.dns"]);
    }
}
