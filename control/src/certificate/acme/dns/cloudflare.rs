//! TXT and address records through version 4 of Cloudflare's API.

mod addresses;

use std::sync::OnceLock;
use std::time::Duration;

use bytes::Bytes;
use hyper::header::{AUTHORIZATION, CONTENT_TYPE};
use hyper::{Method, Request, StatusCode};
use orca_outbound::{Client, Limits};
use serde_json::{Value, json};
use zeroize::Zeroizing;

use crate::certificate::acme::error::{CredentialError, DnsError};

const API: &str = "https://api.cloudflare.com/client/v4";
const LIMITS: Limits = Limits { timeout: Duration::from_secs(30), bytes: 1 << 20 };
/// The lowest TTL that every plan accepts.
const TTL: u32 = 60;
/// The error codes for a record that already exists with the same content.
const DUPLICATE_RECORD_CODES: [u64; 2] = [81_057, 81_058];

pub struct Cloudflare {
    client: Client,
    api: String,
    zone: String,
    /// The path of the zone's records, once it is known.
    records_path: OnceLock<String>,
    token: Zeroizing<String>,
}

impl Cloudflare {
    pub fn new(client: Client, zone: &str, token: Zeroizing<String>) -> Cloudflare {
        Cloudflare { client, api: API.to_owned(), zone: zone.to_owned(), records_path: OnceLock::new(), token }
    }

    pub async fn add(&self, name: &str, value: &str) -> Result<(), DnsError> {
        let records = self.records_path().await?;
        let record = json!({ "type": "TXT", "name": name, "content": format!("\"{value}\""), "ttl": TTL });
        self.create(&records, &record).await
    }

    pub async fn remove(&self, name: &str, value: &str) -> Result<(), DnsError> {
        let records = self.records_path().await?;
        for id in self.find(&records, name, value).await? {
            self.call(Method::DELETE, &format!("{records}/{id}"), Bytes::new()).await?;
        }
        Ok(())
    }

    /// An interrupted attempt may have left the same record.
    async fn create(&self, path: &str, record: &Value) -> Result<(), DnsError> {
        match self.call(Method::POST, path, Bytes::from(record.to_string())).await {
            Ok(_) => Ok(()),
            Err(DnsError::CloudflareRefused { code: Some(code), .. }) if DUPLICATE_RECORD_CODES.contains(&code) => {
                Ok(())
            }
            Err(error) => Err(error),
        }
    }

    async fn records_path(&self) -> Result<String, DnsError> {
        if let Some(path) = self.records_path.get() {
            return Ok(path.clone());
        }

        let zones = self.call(Method::GET, &format!("/zones?name={}", self.zone), Bytes::new()).await?;
        // Another account may have a pending or moved zone of the same name, which serves no queries.
        let active = zones.as_array().into_iter().flatten().find(|zone| zone["status"] == "active");
        match active.unwrap_or(&zones[0])["id"].as_str() {
            Some(id) => Ok(self.records_path.get_or_init(|| format!("/zones/{id}/dns_records")).clone()),
            None => Err(DnsError::CloudflareZoneNotFound { zone: self.zone.clone() }),
        }
    }

    /// The IDs of the TXT records with this name and value. The filter on the value keeps the result to one page.
    async fn find(&self, records: &str, name: &str, value: &str) -> Result<Vec<String>, DnsError> {
        let path = format!("{records}?type=TXT&name.exact={name}&content.contains={value}");
        let found = self.call(Method::GET, &path, Bytes::new()).await?;
        let matching = found.as_array().into_iter().flatten().filter(|record| has_value(record, value));
        Ok(matching.filter_map(|record| record["id"].as_str()).map(str::to_owned).collect())
    }

    /// Returns the `result` of a successful request.
    async fn call(&self, method: Method, path: &str, body: Bytes) -> Result<Value, DnsError> {
        let request = Request::builder()
            .method(method)
            .uri(format!("{}{path}", self.api))
            .header(AUTHORIZATION, format!("Bearer {}", self.token.as_str()))
            .header(CONTENT_TYPE, "application/json")
            .body(body)
            .map_err(|_| CredentialError::InvalidCloudflareToken)?;

        let response = self.client.send(request, LIMITS).await?;
        let body: Value = serde_json::from_slice(response.body()).unwrap_or_default();
        if response.status().is_success() && body["success"].as_bool() != Some(false) {
            return Ok(body["result"].clone());
        }
        Err(api_error(response.status(), &body["errors"][0]))
    }
}

fn has_value(record: &Value, value: &str) -> bool {
    record["content"].as_str().is_some_and(|text| text.trim_matches('"') == value)
}

fn api_error(status: StatusCode, error: &Value) -> DnsError {
    let reason = error["message"].as_str().unwrap_or("no reason was given");
    let cause = error["error_chain"][0]["message"].as_str().map(|cause| format!(": {cause}")).unwrap_or_default();
    let hint = match status.as_u16() {
        401 | 403 => "; use an API token with the permissions Zone Read and DNS Edit",
        429 => "; its API limit was reached, which blocks the account for up to 5 minutes",
        _ => "",
    };
    DnsError::CloudflareRefused { status, code: error["code"].as_u64(), reason: format!("{reason}{cause}"), hint }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use axum::Router;
    use hyper::{HeaderMap, Uri};
    use tokio::net::TcpListener;

    use super::*;

    const NAME: &str = "_acme-challenge.example.test";

    fn failure(status: StatusCode, code: u64, message: &str) -> (StatusCode, Value) {
        (status, json!({ "success": false, "errors": [{ "code": code, "message": message }] }))
    }

    fn respond(records: &mut Vec<Value>, method: &Method, uri: &Uri, body: &[u8]) -> (StatusCode, Value) {
        let query = uri.query().unwrap_or_default();
        let result = match (method.as_str(), uri.path()) {
            ("GET", "/zones") if query == "name=example.test" => {
                json!([{ "id": "z0", "status": "moved" }, { "id": "z1", "status": "active" }])
            }
            ("GET", "/zones") => json!([]),
            ("GET", "/zones/z1/dns_records") => {
                let filter = format!("type=TXT&name.exact={NAME}&content.contains=");
                let part = query.strip_prefix(filter.as_str()).unwrap();
                let found = records.iter().filter(|record| record["content"].as_str().unwrap().contains(part));
                Value::Array(found.cloned().collect())
            }
            ("POST", "/zones/z1/dns_records") => {
                let mut record: Value = serde_json::from_slice(body).unwrap();
                if records.iter().any(|other| other["content"] == record["content"]) {
                    return failure(StatusCode::BAD_REQUEST, 81_058, "An identical record already exists.");
                }
                record["id"] = Value::from(format!("r{}", records.len()));
                records.push(record.clone());
                record
            }
            ("DELETE", path) => {
                let id = path.strip_prefix("/zones/z1/dns_records/").unwrap();
                records.retain(|record| record["id"] != id);
                json!({ "id": id })
            }
            other => panic!("unexpected request: {other:?}"),
        };
        (StatusCode::OK, json!({ "success": true, "result": result }))
    }

    #[tokio::test]
    async fn a_record_is_added_once_and_removed_by_value() {
        let records = Arc::new(Mutex::new(Vec::<Value>::new()));
        let shared = Arc::clone(&records);
        let handler = move |method: Method, uri: Uri, headers: HeaderMap, body: Bytes| {
            let (status, reply) = if headers[AUTHORIZATION] == "Bearer good" {
                respond(&mut shared.lock().unwrap(), &method, &uri, &body)
            } else {
                failure(StatusCode::FORBIDDEN, 9109, "Invalid access token")
            };
            std::future::ready((status, reply.to_string()))
        };

        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let api = format!("http://{}", listener.local_addr().unwrap());
        let router: Router = Router::new().fallback(handler);
        tokio::spawn(async move { axum::serve(listener, router).await.unwrap() });

        let client = Client::new(None);
        let provider = |zone: &str, token: &str| Cloudflare {
            api: api.clone(),
            ..Cloudflare::new(client.clone(), zone, Zeroizing::new(token.to_owned()))
        };

        let good = provider("example.test", "good");
        for value in ["one", "one-more", "one-more"] {
            good.add(NAME, value).await.unwrap();
        }
        good.remove(NAME, "one").await.unwrap();
        let expected = json!({ "id": "r1", "type": "TXT", "name": NAME, "content": "\"one-more\"", "ttl": 60 });
        let remaining: Vec<Value> = records.lock().unwrap().clone();
        assert_eq!(remaining, [expected]);

        let refused = provider("example.test", "bad").add(NAME, "one").await.unwrap_err().to_string();
        assert!(refused.starts_with("Cloudflare responded with 403 Forbidden: Invalid access token; use"), "{refused}");
        let unknown = provider("other.test", "good").add(NAME, "one").await.unwrap_err().to_string();
        assert!(unknown.starts_with("Cloudflare has no zone other.test that the token can read"), "{unknown}");
    }

    #[test]
    fn an_error_includes_its_cause() {
        let error = json!({ "message": "Invalid request headers", "error_chain": [{ "message": "Invalid format" }] });
        let expected = "Cloudflare responded with 400 Bad Request: Invalid request headers: Invalid format";
        assert_eq!(api_error(StatusCode::BAD_REQUEST, &error).to_string(), expected);
        assert!(api_error(StatusCode::TOO_MANY_REQUESTS, &Value::Null).to_string().contains("API limit"));
    }
}
