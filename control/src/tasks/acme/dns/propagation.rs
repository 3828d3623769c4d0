//! Waits until the authoritative servers of a zone have a record. The CA validates only once, and may query any of
//! them. A recursive resolver is not asked for the record, because it would cache its absence.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use hickory_proto::rr::{Name, RData, Record, RecordType};
use orca_model::spec::acme::DnsZone;
use tokio::net::lookup_host;
use tokio::time::{sleep, timeout};

use super::transport::{PORT, absolute, query, with_port};

const INTERVAL: Duration = Duration::from_secs(2);

/// Returns when every server has the record, or with the reason after the zone's timeout.
pub async fn wait(zone: &DnsZone, name: &str, value: &str) -> Result<(), String> {
    let (zone_name, name) = (absolute(&zone.zone)?, absolute(name)?);
    let mut servers: Vec<String> = zone.name_servers.iter().map(|server| with_port(server)).collect();
    let polling = async {
        while servers.is_empty() {
            servers = name_servers(&zone_name).await;
            if servers.is_empty() {
                sleep(INTERVAL).await;
            }
        }
        while let Some(server) = servers.last().cloned() {
            if has_record(&server, &name, value).await {
                servers.pop();
            } else {
                sleep(INTERVAL).await;
            }
        }
    };
    let outcome = timeout(zone.propagation_timeout(), polling).await;
    let seconds = zone.propagation_timeout().as_secs();
    match (outcome, servers.last()) {
        (Ok(()), _) => Ok(()),
        (Err(_), Some(server)) => Err(format!("{server} did not return the TXT record within {seconds} s")),
        (Err(_), None) => Err(format!("no name servers were found for zone {}", zone.zone)),
    }
}

/// The servers in the zone's NS records, as `host:port`.
async fn name_servers(zone: &Name) -> Vec<String> {
    let text = tokio::fs::read("/etc/resolv.conf").await.unwrap_or_default();
    let resolvers: Vec<IpAddr> =
        resolv_conf::Config::parse_with_errors(&text).0.nameservers.iter().map(IpAddr::from).collect();
    for resolver in resolvers {
        let Ok(response) = query(SocketAddr::new(resolver, PORT), zone, RecordType::NS).await else { continue };
        let server = |record: &Record| match &record.data {
            RData::NS(server) => Some(format!("{}:{PORT}", server.0.to_ascii())),
            _ => None,
        };
        let servers: Vec<String> = response.answers.iter().filter_map(server).collect();
        if !servers.is_empty() {
            return servers;
        }
    }
    Vec::new()
}

/// Queries the first address of the server that responds.
async fn has_record(server: &str, name: &Name, value: &str) -> bool {
    let addresses: Vec<SocketAddr> = lookup_host(server).await.map(Iterator::collect).unwrap_or_default();
    for address in addresses {
        if let Ok(response) = query(address, name, RecordType::TXT).await {
            return response.answers.iter().any(|record| {
                matches!(&record.data, RData::TXT(text) if text.txt_data.iter().any(|part| **part == *value.as_bytes()))
            });
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use orca_model::spec::acme::{DnsProvider, KeyAlgorithm};
    use orca_tests::knot::{KEY, KEY_NAME, Knot};

    use super::super::rfc2136::Rfc2136;
    use super::*;

    const NAME: &str = "_acme-challenge.example.test";

    #[tokio::test]
    async fn signed_updates_change_only_their_own_record() {
        let knot = Knot::start("example.test", Ipv4Addr::LOCALHOST);
        let server = knot.address().to_string();
        let with_key = |key: &str| Rfc2136::new(&server, "example.test", KEY_NAME, KeyAlgorithm::HmacSha256, key);
        let updater = with_key(KEY).unwrap();
        for value in ["one", "two", "two"] {
            updater.add(NAME, value, 60).await.unwrap();
        }
        updater.remove(NAME, "one").await.unwrap();
        let zone = DnsZone {
            zone: "example.test".to_owned(),
            provider: DnsProvider::Exec { program: String::new() },
            name_servers: vec![server.clone()],
            propagation_timeout: None,
        };
        assert_eq!(wait(&zone, NAME, "two").await, Ok(()));
        let brief = DnsZone { propagation_timeout: Some(Duration::from_millis(100)), ..zone };
        let missing = wait(&brief, NAME, "one").await.unwrap_err();
        assert!(missing.starts_with(&format!("{server} did not return")), "{missing}");

        let refused = with_key("d3Jvbmc=").unwrap().add(NAME, "three", 60).await.unwrap_err();
        assert!(refused.contains("check `key`"), "{refused}");
        assert!(with_key("not base64").is_err());
    }
}
