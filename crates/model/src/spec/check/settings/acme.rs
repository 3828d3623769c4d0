//! Validation of `[acme]`.

use crate::spec::acme::{Acme, DnsProvider, DnsZone};
use crate::spec::check::syntax::authority;
use crate::spec::check::{KeyPath, SpecValidator};
use crate::spec::template::Template;
use crate::spec::{Host, PATH_LENGTH_MAX};

const ZONES_MAX: usize = 100;
const NAME_SERVERS_MAX: usize = 8;
const NAME_LENGTH_MAX: usize = 253;

pub(super) fn check(acme: &Acme, faults: &mut SpecValidator) {
    if let Some(eab) = &acme.eab {
        let id = &eab.key_id;
        if !(1..=NAME_LENGTH_MAX).contains(&id.len()) || !id.chars().all(|c| c.is_ascii_graphic()) {
            faults.add("acme.eab_key_id", "this is not a key ID").advise("copy it from your account at the CA");
        }
        secret(KeyPath::of("acme.eab_hmac_key"), &eab.hmac_key, faults);
    }
    faults.at_most("acme.dns", acme.dns.len(), ZONES_MAX, "zones");
    for (index, zone) in acme.dns.iter().enumerate().take(ZONES_MAX) {
        let at = KeyPath::of("acme.dns").index(index);
        if acme.dns[..index].iter().any(|earlier| earlier.zone == zone.zone) {
            faults.add_at(at.key("zone"), format!("zone `{}` is listed twice", zone.zone)).advise("remove one entry");
        }
        check_zone(&at, zone, faults);
        check_provider(&at, &zone.provider, faults);
    }
}

fn check_zone(at: &KeyPath, zone: &DnsZone, faults: &mut SpecValidator) {
    if zone.zone.parse() != Ok(Host::Exact(zone.zone.clone())) {
        faults
            .add_at(at.key("zone"), format!("`{}` is not the name of a DNS zone", zone.zone))
            .advise("for example \"example.com\", without `*` or a final dot");
    }
    if zone.name_servers.len() > NAME_SERVERS_MAX {
        faults.add_at(at.key("name_servers"), format!("at most {NAME_SERVERS_MAX} name servers are allowed"));
    }
    for address in zone.name_servers.iter().take(NAME_SERVERS_MAX) {
        server(at.key("name_servers"), address, faults);
    }
    if zone.propagation_timeout().is_zero() || zone.propagation_timeout() > DnsZone::PROPAGATION_TIMEOUT_MAX {
        let (given, max) = (zone.propagation_timeout().as_secs(), DnsZone::PROPAGATION_TIMEOUT_MAX.as_secs());
        faults.add_at(at.key("propagation_timeout_secs"), format!("{given} is out of range: 1 to {max}"));
    }
}

fn check_provider(at: &KeyPath, provider: &DnsProvider, faults: &mut SpecValidator) {
    match provider {
        DnsProvider::Cloudflare { token } => secret(at.key("token"), token, faults),
        DnsProvider::Rfc2136 { server: address, key_name, key_algorithm: _, key } => {
            server(at.key("server"), address, faults);
            if !is_key_name(key_name) {
                faults
                    .add_at(at.key("key_name"), format!("`{key_name}` is not the name of a TSIG key"))
                    .advise("use the name from the DNS server's configuration");
            }
            secret(at.key("key"), key, faults);
        }
        DnsProvider::Exec { program } => {
            if !program.starts_with('/') || program.len() > PATH_LENGTH_MAX || program.contains(char::is_control) {
                faults
                    .add_at(at.key("program"), "this is not an absolute path")
                    .advise("for example \"/usr/local/bin/dns-hook\"; install it on every server");
            }
        }
    }
}

fn server(at: KeyPath, address: &str, faults: &mut SpecValidator) {
    if authority(address).is_err() {
        faults
            .add_at(at, format!("`{address}` is not the address of a DNS server"))
            .advise("for example \"ns1.example.com\", \"192.0.2.1:53\" or \"[2001:db8::1]:53\"");
    }
}

/// Accepts only a secret reference, because all users can read the settings.
fn secret(at: KeyPath, value: &Template, faults: &mut SpecValidator) {
    if value.as_secret().is_none() {
        faults
            .add_at(at, "use a secret reference here, not the key itself")
            .advise("write \"${secrets.NAME}\", and run `orca secrets set NAME --settings`");
    }
}

fn is_key_name(name: &str) -> bool {
    let is_label = |label: &str| {
        (1..=63).contains(&label.len())
            && !label.starts_with('-')
            && label.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '_'))
    };
    name.len() <= NAME_LENGTH_MAX && name.strip_suffix('.').unwrap_or(name).split('.').all(is_label)
}
