//! TXT records through version 4 of Cloudflare's API.

use std::time::Duration;

use bytes::Bytes;
use hyper::header::{AUTHORIZATION, CONTENT_TYPE};
use hyper::{Method, Request};
use orca_outbound::{Client, Limits};
use orca_wire::cause::chain;
use serde_json::{Value, json};
use zeroize::Zeroizing;

const API: &str = "https://api.cloudflare.com/client/v4";
const LIMITS: Limits = Limits { within: Duration::from_secs(30), bytes: 1 << 20 };

pub struct Cloudflare {
    client: Client,
    api: String,
    zone: String,
    token: Zeroizing<String>,
}

impl Cloudflare {
    pub fn new(client: Client, zone: &str, token: Zeroizing<String>) -> Cloudflare {
        Cloudflare { client, api: API.to_owned(), zone: zone.to_owned(), token }
    }

    pub async fn add(&self, name: &str, value: &str, ttl: u32) -> Result<(), String> {
        let records = self.records_path().await?;
        // An interrupted order may have left the same record, and a duplicate is refused.
        if self.find(&records, name, value).await?.is_empty() {
            let record = json!({ "type": "TXT", "name": name, "content": format!("\"{value}\""), "ttl": ttl });
            self.call(Method::POST, &records, Bytes::from(record.to_string())).await?;
        }
        Ok(())
    }

    pub async fn remove(&self, name: &str, value: &str) -> Result<(), String> {
        let records = self.records_path().await?;
        for id in self.find(&records, name, value).await? {
            self.call(Method::DELETE, &format!("{records}/{id}"), Bytes::new()).await?;
        }
        Ok(())
    }

    async fn records_path(&self) -> Result<String, String> {
        let zones = self.call(Method::GET, &format!("/zones?name={}", self.zone), Bytes::new()).await?;
        match zones[0]["id"].as_str() {
            Some(id) => Ok(format!("/zones/{id}/dns_records")),
            None => Err(format!("Cloudflare has no zone {} that the token can read", self.zone)),
        }
    }

    /// The IDs of the TXT records with this name and value.
    async fn find(&self, records: &str, name: &str, value: &str) -> Result<Vec<String>, String> {
        let found = self.call(Method::GET, &format!("{records}?type=TXT&name={name}"), Bytes::new()).await?;
        let has_value =
            |record: &&Value| record["content"].as_str().is_some_and(|text| text.trim_matches('"') == value);
        let matching = found.as_array().into_iter().flatten().filter(has_value);
        Ok(matching.filter_map(|record| record["id"].as_str()).map(str::to_owned).collect())
    }

    /// Returns the `result` of a successful request.
    async fn call(&self, method: Method, path: &str, body: Bytes) -> Result<Value, String> {
        let request = Request::builder()
            .method(method)
            .uri(format!("{}{path}", self.api))
            .header(AUTHORIZATION, format!("Bearer {}", self.token.as_str()))
            .header(CONTENT_TYPE, "application/json")
            .body(body)
            .map_err(|_| "the Cloudflare token contains invalid characters".to_owned())?;
        let response = self.client.send(request, LIMITS).await.map_err(|error| chain(&error))?;
        let body: Value = serde_json::from_slice(response.body()).unwrap_or_default();
        if response.status().is_success() && body["success"].as_bool() != Some(false) {
            return Ok(body["result"].clone());
        }
        let reason = body["errors"][0]["message"].as_str().unwrap_or("no reason was given");
        Err(format!("Cloudflare responded with {}: {reason}", response.status()))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use axum::Router;
    use hyper::{HeaderMap, StatusCode, Uri};
    use tokio::net::TcpListener;

    use super::*;

    fn respond(records: &mut Vec<Value>, method: &Method, uri: &Uri, body: &[u8]) -> Value {
        match (method.as_str(), uri.to_string().as_str()) {
            ("GET", "/zones?name=example.test") => json!([{ "id": "z1" }]),
            ("GET", "/zones/z1/dns_records?type=TXT&name=_acme-challenge.example.test") => Value::from(records.clone()),
            ("GET", _) => json!([]),
            ("POST", "/zones/z1/dns_records") => {
                let mut record: Value = serde_json::from_slice(body).unwrap();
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
        }
    }

    #[tokio::test]
    async fn a_record_is_added_once_and_removed_by_value() {
        const NAME: &str = "_acme-challenge.example.test";
        let records = Arc::new(Mutex::new(Vec::<Value>::new()));
        let shared = Arc::clone(&records);
        let handler = move |method: Method, uri: Uri, headers: HeaderMap, body: Bytes| {
            let (status, reply) = if headers[AUTHORIZATION] == "Bearer good" {
                let result = respond(&mut shared.lock().unwrap(), &method, &uri, &body);
                (StatusCode::OK, json!({ "success": true, "result": result }))
            } else {
                (StatusCode::FORBIDDEN, json!({ "success": false, "errors": [{ "message": "Invalid access token" }] }))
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
        for value in ["one", "two", "two"] {
            good.add(NAME, value, 120).await.unwrap();
        }
        good.remove(NAME, "one").await.unwrap();
        let expected = json!({ "id": "r1", "type": "TXT", "name": NAME, "content": "\"two\"", "ttl": 120 });
        assert_eq!(*records.lock().unwrap(), [expected]);

        let refused = provider("example.test", "bad").add(NAME, "one", 120).await.unwrap_err();
        assert_eq!(refused, "Cloudflare responded with 403 Forbidden: Invalid access token");
        let unknown = provider("other.test", "good").add(NAME, "one", 120).await.unwrap_err();
        assert_eq!(unknown, "Cloudflare has no zone other.test that the token can read");
    }
}
