//! `[acme]` in cluster.toml: external account binding, and the DNS zones in which Orca can answer DNS-01 challenges.

use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::template::Template;

/// Options for certificate orders.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Acme {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub eab: Option<ExternalAccount>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub dns: Vec<DnsZone>,
}

/// The credentials that bind a new ACME account to a customer account at the CA (RFC 8555, section 7.3.4).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExternalAccount {
    pub key_id: String,
    /// A reference to a secret in base64url.
    pub hmac_key: Template,
}

/// A DNS zone whose hosts are validated with DNS-01.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DnsZone {
    pub zone: String,
    pub provider: DnsProvider,
    /// The servers that must have a record before validation is requested. If empty, those in the zone's NS records.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub name_servers: Vec<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub propagation_timeout: Option<Duration>,
}

/// The interface through which TXT records are changed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DnsProvider {
    Cloudflare { token: Template },
    Rfc2136 { server: String, key_name: String, key_algorithm: KeyAlgorithm, key: Template },
    Exec { program: String },
}

/// The algorithm of a TSIG key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum KeyAlgorithm {
    #[default]
    HmacSha256,
    HmacSha384,
    HmacSha512,
}

impl Acme {
    /// The most specific zone that contains a host or a wildcard.
    pub fn zone_of(&self, host: &str) -> Option<&DnsZone> {
        self.dns.iter().filter(|zone| zone.contains(host)).max_by_key(|zone| zone.zone.len())
    }

    /// The secrets that it refers to.
    pub fn secrets(&self) -> impl Iterator<Item = &str> {
        let providers = self.dns.iter().filter_map(|zone| zone.provider.credential());
        self.eab.iter().map(|eab| &eab.hmac_key).chain(providers).flat_map(Template::secrets)
    }
}

impl fmt::Display for Acme {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let eab = self.eab.iter().map(|eab| format!("external account {}", eab.key_id));
        let zones = self.dns.iter().map(|zone| format!("DNS-01 for {} ({})", zone.zone, zone.provider.name()));
        f.write_str(&eab.chain(zones).collect::<Vec<_>>().join(", "))
    }
}

impl DnsZone {
    /// The default of `propagation_timeout`.
    pub const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(120);
    pub const PROPAGATION_TIMEOUT_MAX: Duration = Duration::from_secs(3600);

    fn contains(&self, host: &str) -> bool {
        host.strip_suffix(self.zone.as_str()).is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
    }

    pub fn propagation_timeout(&self) -> Duration {
        self.propagation_timeout.unwrap_or(DnsZone::PROPAGATION_TIMEOUT)
    }
}

impl DnsProvider {
    pub const NAMES: [&str; 3] = ["cloudflare", "rfc2136", "exec"];

    pub fn name(&self) -> &'static str {
        match self {
            DnsProvider::Cloudflare { .. } => "cloudflare",
            DnsProvider::Rfc2136 { .. } => "rfc2136",
            DnsProvider::Exec { .. } => "exec",
        }
    }

    fn credential(&self) -> Option<&Template> {
        match self {
            DnsProvider::Cloudflare { token } => Some(token),
            DnsProvider::Rfc2136 { key, .. } => Some(key),
            DnsProvider::Exec { .. } => None,
        }
    }
}

impl KeyAlgorithm {
    pub const ALL: [KeyAlgorithm; 3] = [KeyAlgorithm::HmacSha256, KeyAlgorithm::HmacSha384, KeyAlgorithm::HmacSha512];

    pub fn name(self) -> &'static str {
        match self {
            KeyAlgorithm::HmacSha256 => "hmac-sha256",
            KeyAlgorithm::HmacSha384 => "hmac-sha384",
            KeyAlgorithm::HmacSha512 => "hmac-sha512",
        }
    }
}

/// Whether a directory URL belongs to the test environment of a public CA, whose certificates no client trusts.
pub fn is_staging(directory: &str) -> bool {
    const HOSTS: [&str; 2] = ["acme-staging-v02.api.letsencrypt.org", "dv.acme-v02.test-api.pki.goog"];
    let host = directory.strip_prefix("https://").and_then(|rest| rest.split(['/', ':']).next());
    host.is_some_and(|host| HOSTS.iter().any(|known| known.eq_ignore_ascii_case(host)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn zone(zone: &str) -> DnsZone {
        DnsZone {
            zone: zone.to_owned(),
            provider: DnsProvider::Exec { program: "/hook".to_owned() },
            name_servers: Vec::new(),
            propagation_timeout: None,
        }
    }

    #[test]
    fn a_host_belongs_to_the_most_specific_zone() {
        let acme = Acme { eab: None, dns: vec![zone("dev.example.com"), zone("example.com")] };
        for (host, expected) in [
            ("example.com", Some("example.com")),
            ("*.example.com", Some("example.com")),
            ("a.dev.example.com", Some("dev.example.com")),
            ("myexample.com", None),
        ] {
            assert_eq!(acme.zone_of(host).map(|zone| zone.zone.as_str()), expected, "{host}");
        }
    }
}
