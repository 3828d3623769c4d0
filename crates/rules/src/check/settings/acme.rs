//! Validation of the `[acme]` table in `cluster.toml`.
//!
//! The table has the external account binding (EAB) that some certificate authorities require, and the DNS zones in
//! which Orca may create records for DNS-01 challenges.

use orca_model::certificate::acme::{Acme, DnsProvider, DnsZone};
use orca_model::paths::PATH_LENGTH_MAX;
use orca_model::spec::Host;
use orca_model::template::Template;

use crate::check::syntax::check_authority;
use crate::check::{KeyPath, SpecValidator};

const ZONES_MAX: usize = 100;
const NAME_SERVERS_MAX: usize = 8;
const NAME_LENGTH_MAX: usize = 253;

pub(super) fn check(acme: &Acme, validator: &mut SpecValidator) {
    if let Some(eab) = &acme.eab {
        let id = &eab.key_id;
        if !(1..=NAME_LENGTH_MAX).contains(&id.len()) || !id.chars().all(|c| c.is_ascii_graphic()) {
            validator.add("acme.eab_key_id", "this is not a key ID").with_hint("copy it from your account at the CA");
        }
        check_secret_reference(KeyPath::of("acme.eab_hmac_key"), &eab.hmac_key, validator);
    }

    validator.check_count("acme.dns", acme.dns.len(), ZONES_MAX, "zones");
    for (index, zone) in acme.dns.iter().enumerate().take(ZONES_MAX) {
        let at = KeyPath::of("acme.dns").index(index);
        if acme.dns[..index].iter().any(|earlier| earlier.zone == zone.zone) {
            validator
                .add_at(at.key("zone"), format!("zone `{}` is listed twice", zone.zone))
                .with_hint("remove one entry");
        }
        check_zone(&at, zone, validator);
        check_provider(&at, &zone.provider, validator);
    }
}

fn check_zone(at: &KeyPath, zone: &DnsZone, validator: &mut SpecValidator) {
    if zone.zone.parse() != Ok(Host::Exact(zone.zone.clone())) {
        validator
            .add_at(at.key("zone"), format!("`{}` is not the name of a DNS zone", zone.zone))
            .with_hint("for example \"example.com\", without `*` or a final dot");
    }

    if zone.name_servers.len() > NAME_SERVERS_MAX {
        validator.add_at(at.key("name_servers"), format!("at most {NAME_SERVERS_MAX} name servers are allowed"));
    }

    for address in zone.name_servers.iter().take(NAME_SERVERS_MAX) {
        check_server(at.key("name_servers"), address, validator);
    }

    if zone.propagation_timeout().is_zero() || zone.propagation_timeout() > DnsZone::PROPAGATION_TIMEOUT_MAX {
        let seconds = zone.propagation_timeout().as_secs();
        let max = DnsZone::PROPAGATION_TIMEOUT_MAX.as_secs();
        validator.add_at(at.key("propagation_timeout_secs"), format!("{seconds} is out of range: 1 to {max}"));
    }
}

fn check_provider(at: &KeyPath, provider: &DnsProvider, validator: &mut SpecValidator) {
    match provider {
        DnsProvider::Cloudflare { token } => check_secret_reference(at.key("token"), token, validator),
        DnsProvider::Rfc2136 { server: address, key_name, key_algorithm: _, key } => {
            check_server(at.key("server"), address, validator);
            if !is_key_name(key_name) {
                validator
                    .add_at(at.key("key_name"), format!("`{key_name}` is not the name of a TSIG key"))
                    .with_hint("use the name from the DNS server's configuration");
            }
            check_secret_reference(at.key("key"), key, validator);
        }
        DnsProvider::Exec { program } => {
            if !program.starts_with('/') || program.len() > PATH_LENGTH_MAX || program.contains(char::is_control) {
                validator
                    .add_at(at.key("program"), "this is not an absolute path")
                    .with_hint("for example \"/usr/local/bin/dns-hook\"; install it on every server");
            }
        }
    }
}

fn check_server(at: KeyPath, address: &str, validator: &mut SpecValidator) {
    if check_authority(address).is_err() {
        validator
            .add_at(at, format!("`{address}` is not the address of a DNS server"))
            .with_hint("for example \"ns1.example.com\", \"192.0.2.1:53\" or \"[2001:db8::1]:53\"");
    }
}

/// Accepts only a secret reference, because all users can read the settings.
fn check_secret_reference(at: KeyPath, value: &Template, validator: &mut SpecValidator) {
    if value.as_secret().is_none() {
        validator
            .add_at(at, "use a secret reference here, not the key itself")
            .with_hint("write \"${secrets.NAME}\", and run `orca secrets set NAME --settings`");
    }
}

fn is_key_name(name: &str) -> bool {
    name.len() <= NAME_LENGTH_MAX && name.strip_suffix('.').unwrap_or(name).split('.').all(is_key_name_label)
}

fn is_key_name_label(label: &str) -> bool {
    (1..=63).contains(&label.len())
        && !label.starts_with('-')
        && label.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '_'))
}
