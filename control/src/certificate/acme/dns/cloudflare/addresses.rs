//! Address records at Cloudflare.
//!
//! Records are created before others are deleted. A batch request would delete first, and its changes do not reach the name
//! servers atomically. Cloudflare proxies a name if any of its address records is proxied, so new records inherit that
//! flag: otherwise the removal of a node could disable the proxy and reveal the nodes' addresses.

use std::net::IpAddr;

use bytes::Bytes;
use hyper::Method;
use orca_cluster::public_dns::{RecordSet, Target};
use orca_model::collections::SortedSet;
use serde::Deserialize;
use serde_json::json;

use super::Cloudflare;
use crate::certificate::acme::error::DnsError;

const PAGE_SIZE: usize = 100;
const PAGES_MAX: usize = 10;
/// The only TTL of a proxied record, which the dashboard shows as "Auto".
const AUTOMATIC_TTL: u32 = 1;

#[derive(Debug, Deserialize)]
struct Record {
    id: String,
    name: String,
    #[serde(rename = "type")]
    record_type: String,
    #[serde(default)]
    content: String,
    ttl: u32,
    #[serde(default)]
    proxied: bool,
}

impl Record {
    fn address(&self, target: &Target) -> Option<IpAddr> {
        self.content.parse().ok().filter(|_| self.record_type == target.record_type.name())
    }
}

impl Cloudflare {
    pub async fn read_addresses(&self, target: &Target) -> Result<RecordSet, DnsError> {
        let all = self.list(&target.name).await?;
        let is_proxied = all.iter().any(|record| record.proxied);

        let mut records = RecordSet::default();
        for record in &all {
            let Some(address) = record.address(target) else { continue };
            records.addresses.insert(address);
            records.ttl_secs = records.ttl_secs.max((!is_proxied).then_some(record.ttl));
        }
        Ok(records)
    }

    pub async fn replace_addresses(&self, target: &Target, desired: &SortedSet<IpAddr>) -> Result<(), DnsError> {
        let path = self.records_path().await?;
        let all = self.list(&target.name).await?;
        let proxied = all.iter().any(|record| record.proxied);
        let ttl = if proxied { AUTOMATIC_TTL } else { target.ttl_secs };

        for address in desired {
            match all.iter().find(|record| record.address(target) == Some(*address)) {
                Some(record) if record.proxied == proxied && (proxied || record.ttl == ttl) => {}
                Some(record) => {
                    let body = json!({ "ttl": ttl, "proxied": proxied });
                    self.call(Method::PATCH, &format!("{path}/{}", record.id), Bytes::from(body.to_string())).await?;
                }
                None => {
                    let record_type = target.record_type.name();
                    let body = json!({
                        "type": record_type, "name": target.name, "content": address, "ttl": ttl, "proxied": proxied,
                    });
                    self.create(&path, &body).await?;
                }
            }
        }

        for record in &all {
            if record.address(target).is_some_and(|address| !desired.contains(&address)) {
                self.call(Method::DELETE, &format!("{path}/{}", record.id), Bytes::new()).await?;
            }
        }
        Ok(())
    }

    /// The records of all types with this name.
    async fn list(&self, name: &str) -> Result<Vec<Record>, DnsError> {
        let path = format!("{}?name.exact={}", self.records_path().await?, name.replace('*', "%2A"));

        let mut records: Vec<Record> = Vec::new();
        for page in 1..=PAGES_MAX {
            let result =
                self.call(Method::GET, &format!("{path}&per_page={PAGE_SIZE}&page={page}"), Bytes::new()).await?;
            let found: Vec<Record> = serde_json::from_value(result).map_err(DnsError::CloudflareResponse)?;
            let is_last = found.len() < PAGE_SIZE;

            // Records of other names must never be deleted, even if the filter is ignored.
            records.extend(found.into_iter().filter(|record| record.name.eq_ignore_ascii_case(name)));
            if records.iter().any(|record| record.record_type == "CNAME") {
                return Err(DnsError::Alias { name: name.to_owned() });
            }
            if is_last {
                return Ok(records);
            }
        }
        Err(DnsError::TooManyRecords { name: name.to_owned(), max: PAGE_SIZE * PAGES_MAX })
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use axum::Router;
    use hyper::Uri;
    use orca_model::spec::public_dns::RecordType;
    use orca_outbound::Client;
    use serde_json::Value;
    use tokio::net::TcpListener;
    use zeroize::Zeroizing;

    use super::*;

    const NAME: &str = "*.example.test";

    /// The records of a zone, and the requests that changed them.
    #[derive(Default)]
    struct Zone {
        records: Vec<Value>,
        changes: Vec<String>,
    }

    impl Zone {
        fn respond(&mut self, method: &Method, uri: &Uri, body: &[u8]) -> Value {
            let id = uri.path().strip_prefix("/zones/z1/dns_records/").unwrap_or_default();
            let body: Value = serde_json::from_slice(body).unwrap_or_default();
            match (method.as_str(), uri.path()) {
                ("GET", "/zones") => return json!([{ "id": "z1", "status": "active" }]),
                ("GET", _) => {
                    let page = uri.query().unwrap().strip_prefix("name.exact=%2A.example.test&per_page=100&page=");
                    let page: usize = page.unwrap().parse().unwrap();
                    return self.records.iter().skip((page - 1) * 100).take(100).cloned().collect();
                }
                ("POST", _) => {
                    let content = body["content"].as_str().unwrap();
                    self.changes.push(format!("POST {content} {} {}", body["ttl"], body["proxied"]));
                }
                ("PATCH", _) => self.changes.push(format!("PATCH {id} {} {}", body["ttl"], body["proxied"])),
                _ => self.changes.push(format!("{method} {id}")),
            }
            json!({})
        }
    }

    fn record(name: &str, record_type: &str, content: &str, proxied: bool) -> Value {
        let ttl = if proxied { 1 } else { 300 };
        json!({ "id": content, "name": name, "type": record_type, "content": content, "ttl": ttl, "proxied": proxied })
    }

    #[tokio::test]
    async fn records_are_created_before_others_are_deleted_and_inherit_the_proxy() {
        let zone = Arc::new(Mutex::new(Zone::default()));
        let shared = Arc::clone(&zone);
        let router: Router = Router::new().fallback(move |method: Method, uri: Uri, body: Bytes| {
            let result = shared.lock().unwrap().respond(&method, &uri, &body);
            std::future::ready(json!({ "success": true, "result": result }).to_string())
        });
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let api = format!("http://{}", listener.local_addr().unwrap());
        tokio::spawn(async move { axum::serve(listener, router).await.unwrap() });

        let token = Zeroizing::new("token".to_owned());
        let provider = Cloudflare { api, ..Cloudflare::new(Client::new(None), "example.test", token) };
        let target = Target { name: NAME.to_owned(), record_type: RecordType::A, ttl_secs: 60 };
        let desired = SortedSet::from([IpAddr::from([192, 0, 2, 2]), IpAddr::from([192, 0, 2, 3])]);

        for (is_ipv6_proxied, ttl_secs, fields) in [(false, Some(300), "60 false"), (true, None, "1 true")] {
            let mut records = vec![record(NAME, "TXT", "text", false); 99];
            records.push(record("other.example.test", "A", "192.0.2.9", true));
            records.push(record(NAME, "AAAA", "2001:db8::1", is_ipv6_proxied));
            records.extend(["192.0.2.1", "192.0.2.2"].map(|address| record(NAME, "A", address, false)));
            *zone.lock().unwrap() = Zone { records, changes: Vec::new() };

            let current = provider.read_addresses(&target).await.unwrap();
            assert_eq!((current.addresses.len(), current.ttl_secs), (2, ttl_secs));

            provider.replace_addresses(&target, &desired).await.unwrap();
            let changes = zone.lock().unwrap().changes.join("; ");
            assert_eq!(changes, format!("PATCH 192.0.2.2 {fields}; POST 192.0.2.3 {fields}; DELETE 192.0.2.1"));
        }

        zone.lock().unwrap().records = vec![record(NAME, "CNAME", "example.test", true)];
        assert!(matches!(provider.read_addresses(&target).await, Err(DnsError::Alias { .. })));
    }
}
