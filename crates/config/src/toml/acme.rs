//! `[acme]` and `[[acme.dns]]` in cluster.toml.

use orca_model::certificate::acme::{Acme, DnsProvider, DnsZone, ExternalAccount, KeyAlgorithm};
use orca_model::template::Template;

use super::table::{Item, Table};

const SECRET_HINT: &str = "write \"${secrets.NAME}\", and run `orca secrets set NAME --settings`";
const PROVIDER_KEYS: [&str; 6] = ["token", "server", "key_name", "key_algorithm", "key", "program"];

pub(super) fn read(root: &mut Table<'_>) -> Option<Box<Acme>> {
    let acme = root.table("acme", |table| {
        let eab = external_account(table);
        // Stop at the first invalid zone. Skipping it would shift the indexes by which validation errors are located.
        let dns = table.tables("dns", zone).into_iter().map_while(|zone| zone).collect();
        Acme { eab, dns }
    });
    // An empty table is treated as absent.
    (acme != Acme::default()).then(|| Box::new(acme))
}

fn external_account(table: &mut Table<'_>) -> Option<ExternalAccount> {
    let has_id = table.get("eab_key_id").is_some();
    let has_key = table.get("eab_hmac_key").is_some();
    if !has_id && !has_key {
        return None;
    }
    let subject = "external account binding";
    let key_id = required_string(table, subject, "eab_key_id", "copy it from your account at the CA");
    let hmac_key = required_secret(table, subject, "eab_hmac_key");
    Some(ExternalAccount { key_id: key_id?, hmac_key: hmac_key? })
}

fn zone(table: &mut Table<'_>) -> Option<DnsZone> {
    let zone = required_string(table, "[[acme.dns]]", "zone", "for example \"example.com\"");
    let provider = provider(table);
    let servers = table.get("name_servers");
    let name_servers = servers.iter().flat_map(Item::strings).map(|(_, text)| text.to_owned()).collect();
    let propagation_timeout = table.seconds("propagation_timeout_secs");
    Some(DnsZone { zone: zone?.to_ascii_lowercase(), provider: provider?, name_servers, propagation_timeout })
}

fn provider(table: &mut Table<'_>) -> Option<DnsProvider> {
    let name = required(table, "[[acme.dns]]", "provider", "write \"cloudflare\", \"rfc2136\" or \"exec\"");
    match name.and_then(|item| item.word(&DnsProvider::NAMES)) {
        Some("cloudflare") => {
            Some(DnsProvider::Cloudflare { token: required_secret(table, "provider `cloudflare`", "token")? })
        }
        Some("rfc2136") => {
            let subject = "provider `rfc2136`";
            let server =
                required_string(table, subject, "server", "the zone's primary server, for example \"ns1.example.com\"");
            let key_name = required_string(table, subject, "key_name", "the name of the TSIG key");
            let key = required_secret(table, subject, "key");

            let algorithm_name =
                table.get("key_algorithm").and_then(|item| item.word(&KeyAlgorithm::ALL.map(KeyAlgorithm::name)));
            let key_algorithm = KeyAlgorithm::ALL
                .into_iter()
                .find(|algorithm| Some(algorithm.name()) == algorithm_name)
                .unwrap_or_default();
            Some(DnsProvider::Rfc2136 { server: server?, key_name: key_name?, key_algorithm, key: key? })
        }
        Some("exec") => {
            let program =
                required_string(table, "provider `exec`", "program", "for example \"/usr/local/bin/dns-hook\"")?;
            Some(DnsProvider::Exec { program })
        }
        Some(_) | None => {
            // The invalid provider has been reported. Reading its keys keeps them from being reported as unknown too.
            for key in PROVIDER_KEYS {
                table.get(key);
            }
            None
        }
    }
}

/// Returns the value of `key`, or reports that `subject` needs it.
fn required<'r>(table: &mut Table<'r>, subject: &str, key: &'static str, hint: &str) -> Option<Item<'r>> {
    let item = table.get(key);
    if item.is_none() {
        table.report_missing(key, &format!("{subject} needs `{key}`"), hint);
    }
    item
}

fn required_string(table: &mut Table<'_>, subject: &str, key: &'static str, hint: &str) -> Option<String> {
    required(table, subject, key, hint)?.string().map(str::to_owned)
}

fn required_secret(table: &mut Table<'_>, subject: &str, key: &'static str) -> Option<Template> {
    required(table, subject, key, SECRET_HINT)?.parse(str::parse::<Template>, Some(SECRET_HINT))
}
