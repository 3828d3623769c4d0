//! `[acme]` and `[[acme.dns]]` in cluster.toml.

use orca_model::spec::acme::{Acme, DnsProvider, DnsZone, ExternalAccount, KeyAlgorithm};
use orca_model::spec::template::Template;

use super::table::{Item, Table};

const SECRET_HINT: &str = "write \"${secrets.NAME}\", and run `orca secrets set NAME --settings`";
const PROVIDER_KEYS: [&str; 6] = ["token", "server", "key_name", "key_algorithm", "key", "program"];

pub(super) fn read(root: &mut Table<'_>) -> Option<Box<Acme>> {
    let acme = root.table("acme", |table| {
        let eab = external_account(table);
        // Validation errors are located by index, so no zone may take the place of an incomplete one.
        let dns = table.tables("dns", zone).into_iter().map_while(|zone| zone).collect();
        Acme { eab, dns }
    });
    // An empty table is treated as absent.
    (acme != Acme::default()).then(|| Box::new(acme))
}

fn external_account(table: &mut Table<'_>) -> Option<ExternalAccount> {
    let (has_id, has_key) = (table.get("eab_key_id").is_some(), table.get("eab_hmac_key").is_some());
    if !has_id && !has_key {
        return None;
    }
    let what = "external account binding";
    let key_id = text(table, what, "eab_key_id", "copy it from your account at the CA");
    let hmac_key = secret(table, what, "eab_hmac_key");
    Some(ExternalAccount { key_id: key_id?, hmac_key: hmac_key? })
}

fn zone(table: &mut Table<'_>) -> Option<DnsZone> {
    let zone = text(table, "[[acme.dns]]", "zone", "for example \"example.com\"");
    let provider = provider(table);
    let servers = table.get("name_servers");
    let name_servers = servers.iter().flat_map(Item::strings).map(|(_, text)| text.to_owned()).collect();
    let propagation_timeout = table.seconds("propagation_timeout_secs");
    Some(DnsZone { zone: zone?.to_ascii_lowercase(), provider: provider?, name_servers, propagation_timeout })
}

fn provider(table: &mut Table<'_>) -> Option<DnsProvider> {
    let name = required(table, "[[acme.dns]]", "provider", "write \"cloudflare\", \"rfc2136\" or \"exec\"");
    match name.and_then(|item| item.word(&DnsProvider::NAMES)) {
        Some("cloudflare") => Some(DnsProvider::Cloudflare { token: secret(table, "provider `cloudflare`", "token")? }),
        Some("rfc2136") => {
            let what = "provider `rfc2136`";
            let server = text(table, what, "server", "the zone's primary server, for example \"ns1.example.com\"");
            let key_name = text(table, what, "key_name", "the name of the TSIG key");
            let key = secret(table, what, "key");
            let named =
                table.get("key_algorithm").and_then(|item| item.word(&KeyAlgorithm::ALL.map(KeyAlgorithm::name)));
            let key_algorithm = KeyAlgorithm::ALL.into_iter().find(|one| Some(one.name()) == named).unwrap_or_default();
            Some(DnsProvider::Rfc2136 { server: server?, key_name: key_name?, key_algorithm, key: key? })
        }
        Some("exec") => {
            let program = text(table, "provider `exec`", "program", "for example \"/usr/local/bin/dns-hook\"")?;
            Some(DnsProvider::Exec { program })
        }
        Some(_) | None => {
            // The provider is already reported. Its keys would be reported as unknown.
            for key in PROVIDER_KEYS {
                table.get(key);
            }
            None
        }
    }
}

fn required<'r>(table: &mut Table<'r>, what: &str, key: &'static str, hint: &str) -> Option<Item<'r>> {
    let item = table.get(key);
    if item.is_none() {
        table.missing(key, &format!("{what} needs `{key}`"), hint);
    }
    item
}

fn text(table: &mut Table<'_>, what: &str, key: &'static str, hint: &str) -> Option<String> {
    required(table, what, key, hint)?.string().map(str::to_owned)
}

fn secret(table: &mut Table<'_>, what: &str, key: &'static str) -> Option<Template> {
    required(table, what, key, SECRET_HINT)?.parse(str::parse::<Template>, Some(SECRET_HINT))
}
