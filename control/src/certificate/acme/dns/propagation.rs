//! Waits until the authoritative servers of a zone have a record. The CA validates only once, and may query any of
//! them. A recursive resolver is not asked for the record, because it would cache its absence.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use hickory_proto::rr::{Name, RData, Record, RecordType};
use orca_model::certificate::acme::DnsZone;
use tokio::net::lookup_host;
use tokio::time::{sleep, timeout};

use super::transport::{PORT, fully_qualified_name, query, with_port};
use crate::certificate::acme::error::DnsError;

const INTERVAL: Duration = Duration::from_secs(2);
/// DNS providers serve one address from many sites, and the site that the CA reaches may get the record later.
const ANYCAST_DELAY: Duration = Duration::from_secs(10);

/// Returns when every server has the record, or with the reason after the zone's timeout.
pub async fn wait(zone: &DnsZone, name: &str, value: &str) -> Result<(), DnsError> {
    let zone_name = fully_qualified_name(&zone.zone)?;
    let name = fully_qualified_name(name)?;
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
        (Ok(()), _) => {
            sleep(delay(zone)).await;
            Ok(())
        }
        (Err(_), Some(server)) => Err(DnsError::NotPropagated { server: server.clone(), seconds }),
        (Err(_), None) => Err(DnsError::NoNameServers { zone: zone.zone.clone() }),
    }
}

/// The additional wait after every server has returned the record. Servers that the operator lists need none.
fn delay(zone: &DnsZone) -> Duration {
    if zone.name_servers.is_empty() { ANYCAST_DELAY } else { Duration::ZERO }
}

/// The servers in the zone's NS records, as `host:port`.
async fn name_servers(zone: &Name) -> Vec<String> {
    let text = tokio::fs::read("/etc/resolv.conf").await.unwrap_or_default();
    let resolvers: Vec<IpAddr> =
        resolv_conf::Config::parse_with_errors(&text).0.nameservers.iter().map(IpAddr::from).collect();

    for resolver in resolvers {
        let Ok(response) = query(SocketAddr::new(resolver, PORT), zone, RecordType::NS).await else { continue };
        let servers: Vec<String> = response.answers.iter().filter_map(name_server_address).collect();
        if !servers.is_empty() {
            return servers;
        }
    }
    Vec::new()
}

fn name_server_address(record: &Record) -> Option<String> {
    match &record.data {
        RData::NS(server) => Some(format!("{}:{PORT}", server.0.to_ascii())),
        _ => None,
    }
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

    use orca_model::certificate::acme::{DnsProvider, KeyAlgorithm};
    use orca_tests::knot::{KEY, KEY_NAME, Knot};

    use super::super::rfc2136::Rfc2136;
    use super::super::{Provider, TxtRecord};
    use super::*;

    const NAME: &str = "_acme-challenge.example.test";

    fn zone_on(server: &str) -> DnsZone {
        DnsZone {
            zone: "example.test".to_owned(),
            provider: DnsProvider::Exec { program: String::new() },
            name_servers: vec![server.to_owned()],
            propagation_timeout: Some(Duration::from_secs(10)),
        }
    }

    #[test]
    fn only_discovered_servers_get_additional_time() {
        let listed = zone_on("192.0.2.1");
        assert_eq!(delay(&listed), Duration::ZERO);
        assert_eq!(delay(&DnsZone { name_servers: Vec::new(), ..listed }), ANYCAST_DELAY);
    }

    #[tokio::test]
    async fn records_of_cancelled_orders_stay_and_do_not_hide_a_new_one() {
        let knot = Knot::start("example.test", Ipv4Addr::LOCALHOST);
        let server = knot.address().to_string();
        // Together they exceed the size of a UDP response.
        let values = ["a", "b", "c"].map(|letter| letter.repeat(200));
        for value in &values {
            let updater = Rfc2136::new(&server, "example.test", KEY_NAME, KeyAlgorithm::HmacSha256, KEY).unwrap();
            let provider = Provider::Rfc2136(Box::new(updater));
            let record = TxtRecord::add(provider, "*.example.test", value.clone()).await.unwrap();
            assert_eq!(record.name, NAME);
        }
        for value in &values {
            wait(&zone_on(&server), NAME, value).await.unwrap();
        }
    }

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

        let zone = zone_on(&server);
        wait(&zone, NAME, "two").await.unwrap();
        let short_timeout_zone = DnsZone { propagation_timeout: Some(Duration::from_millis(100)), ..zone };
        let missing = wait(&short_timeout_zone, NAME, "one").await.unwrap_err().to_string();
        assert!(missing.starts_with(&format!("{server} did not return")), "{missing}");

        let refused = with_key("d3Jvbmc=").unwrap().add(NAME, "three", 60).await.unwrap_err().to_string();
        assert!(refused.contains("check `key`"), "{refused}");
        assert!(with_key("not base64").is_err());
    }
}
