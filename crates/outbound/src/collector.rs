//! Sends log records to a collector: OTLP over HTTP with JSON encoding (`/v1/logs`), or Loki (`/loki/api/v1/push`).
//! This module encodes requests and classifies responses. Batching and retries are the caller's responsibility.

use std::fmt;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use hyper::header::{CONTENT_TYPE, HeaderMap, HeaderValue, LOCATION, RETRY_AFTER};
use hyper::{Request, Response, StatusCode, Uri};
use serde_json::Value;

use crate::{Client, Limits, RequestError, without_credentials};

const LIMITS: Limits = Limits { timeout: Duration::from_secs(30), bytes: 64 << 10 };
/// Maximum number of response characters shown to users.
const EXCERPT_CHARS_MAX: usize = 200;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Protocol {
    Otlp,
    Loki,
}

/// A record label. OTLP uses the names from OpenTelemetry's semantic conventions; Loki uses Orca's names.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Label {
    Project,
    Service,
    Replica,
    Node,
    Stream,
    Kind,
}

impl Label {
    fn name(self) -> &'static str {
        match self {
            Label::Project => "project",
            Label::Service => "service",
            Label::Replica => "replica",
            Label::Node => "node",
            Label::Stream => "stream",
            Label::Kind => "kind",
        }
    }

    /// The OTLP name, and whether it describes the source of the records instead of each record.
    fn attribute(self) -> (&'static str, bool) {
        match self {
            Label::Project => ("service.namespace", true),
            Label::Service => ("service.name", true),
            Label::Replica => ("service.instance.id", true),
            Label::Node => ("host.name", true),
            Label::Stream => ("log.iostream", false),
            Label::Kind => ("event.name", false),
        }
    }
}

/// Records with the same labels.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Group<'a> {
    pub labels: Vec<(Label, String)>,
    /// Nanoseconds since 1970, and the text.
    pub records: Vec<(u64, &'a str)>,
}

/// The result of a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Delivery {
    /// The collector accepted all but `rejected` records.
    Accepted { rejected: u64, reason: Option<String> },
    /// The collector rejected the records permanently.
    Refused { reason: String },
    /// A retry may succeed. `after` is the delay that the collector requested, if any.
    Retryable { after: Option<Duration>, reason: String },
}

/// A destination for log records.
#[derive(Clone)]
pub struct Collector {
    protocol: Protocol,
    address: Uri,
    headers: HeaderMap,
    client: Client,
}

/// Omits the headers, because they contain tokens.
impl fmt::Debug for Collector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Collector").field("address", &without_credentials(&self.address)).finish_non_exhaustive()
    }
}

impl Collector {
    /// Takes the configured address, without the protocol's standard path.
    pub fn new(
        protocol: Protocol,
        endpoint: &str,
        headers: HeaderMap,
        client: Client,
    ) -> Result<Collector, RequestError> {
        let path = match protocol {
            Protocol::Otlp => "/v1/logs",
            Protocol::Loki => "/loki/api/v1/push",
        };
        let endpoint = endpoint.trim_end_matches('/');
        let url = if endpoint.ends_with(path) { endpoint.to_owned() } else { format!("{endpoint}{path}") };
        let address = url.parse().map_err(|_| RequestError::Address(Uri::default()))?;
        Ok(Collector { protocol, address, headers, client })
    }

    pub async fn push(&self, groups: &[Group<'_>]) -> Delivery {
        let body = match self.protocol {
            Protocol::Otlp => encode_otlp(groups),
            Protocol::Loki => encode_loki(groups),
        };

        let mut request =
            Request::post(self.address.clone()).body(Bytes::from(body)).expect("the method and URI are valid");
        request.headers_mut().extend(self.headers.clone());
        request.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));

        match self.client.send(request, LIMITS).await {
            Ok(response) => classify_response(&response),
            Err(error) => Delivery::Retryable { after: None, reason: format_error_chain(&error) },
        }
    }
}

/// Formats the error, followed by all of its causes.
fn format_error_chain(error: &dyn std::error::Error) -> String {
    let causes = std::iter::successors(Some(error), |error| error.source());
    causes.map(ToString::to_string).collect::<Vec<_>>().join(": ")
}

/// The retry delay, if the response specifies one.
pub fn retry_after(response: &Response<Bytes>) -> Option<Duration> {
    let text = response.headers().get(RETRY_AFTER)?.to_str().ok()?.trim();
    match text.parse() {
        Ok(seconds) => Some(Duration::from_secs(seconds)),
        Err(_) => httpdate::parse_http_date(text).ok()?.duration_since(SystemTime::now()).ok(),
    }
}

/// The status and the start of the body, for display.
pub fn describe_response(response: &Response<Bytes>) -> String {
    let text: String = String::from_utf8_lossy(response.body()).chars().take(EXCERPT_CHARS_MAX).collect();
    let text = text.split_whitespace().collect::<Vec<_>>().join(" ");
    let status = response.status();
    if text.is_empty() { format!("it responded with {status}") } else { format!("it responded with {status}: {text}") }
}

fn classify_response(response: &Response<Bytes>) -> Delivery {
    let status = response.status();
    if status.is_success() {
        let body: Value = serde_json::from_slice(response.body()).unwrap_or_default();
        let partial = &body["partialSuccess"];
        // The JSON encoding of Protocol Buffers writes an int64 as a string, and reads either.
        let count = &partial["rejectedLogRecords"];
        let rejected = count.as_u64().or_else(|| count.as_str()?.parse().ok()).unwrap_or(0);
        let reason = partial["errorMessage"].as_str().filter(|reason| !reason.is_empty());
        return Delivery::Accepted {
            rejected,
            reason: reason.map(|reason| reason.chars().take(EXCERPT_CHARS_MAX).collect()),
        };
    }

    let is_final =
        status.is_client_error() && !matches!(status, StatusCode::TOO_MANY_REQUESTS | StatusCode::REQUEST_TIMEOUT);
    let location = response.headers().get(LOCATION).filter(|_| status.is_redirection());
    let reason = match location.and_then(|location| location.to_str().ok()) {
        Some(location) => {
            let location: String = location.chars().take(EXCERPT_CHARS_MAX).collect();
            format!("it responded with {status} and a redirect to {location}")
        }
        None => describe_response(response),
    };

    match is_final {
        true => Delivery::Refused { reason },
        false => Delivery::Retryable { after: retry_after(response), reason },
    }
}

/// Writes JSON incrementally: a batch has thousands of lines, and a value tree would use many times more memory.
#[derive(Default)]
struct Json(Vec<u8>);

impl Json {
    fn raw(&mut self, text: &str) -> &mut Json {
        self.0.extend_from_slice(text.as_bytes());
        self
    }

    fn text(&mut self, text: &str) -> &mut Json {
        serde_json::to_writer(&mut self.0, text).expect("a string can be written to memory");
        self
    }

    fn list<T>(&mut self, items: impl IntoIterator<Item = T>, mut write_item: impl FnMut(&mut Json, T)) -> &mut Json {
        self.raw("[");
        for (index, item) in items.into_iter().enumerate() {
            if index > 0 {
                self.raw(",");
            }
            write_item(self, item);
        }
        self.raw("]")
    }

    fn attributes(&mut self, labels: &[(Label, String)], is_resource: bool) -> &mut Json {
        let selected = labels.iter().filter(|(label, _)| label.attribute().1 == is_resource);
        self.list(selected, |json, (label, value)| {
            json.raw("{\"key\":").text(label.attribute().0).raw(",\"value\":{\"stringValue\":").text(value).raw("}}");
        })
    }
}

/// An `ExportLogsServiceRequest`. 64-bit numbers are strings.
fn encode_otlp(groups: &[Group<'_>]) -> Vec<u8> {
    let mut json = Json::default();
    json.raw("{\"resourceLogs\":").list(groups, |json, Group { labels, records }| {
        let mut attributes = Json::default();
        attributes.attributes(labels, false);
        let attributes = String::from_utf8(attributes.0).expect("JSON is text");
        json.raw("{\"resource\":{\"attributes\":").attributes(labels, true);

        json.raw("},\"scopeLogs\":[{\"scope\":{\"name\":\"orca\"},\"logRecords\":").list(
            records,
            |json, (timestamp, text)| {
                json.raw("{\"timeUnixNano\":\"")
                    .raw(&timestamp.to_string())
                    .raw("\",\"body\":{\"stringValue\":")
                    .text(text);
                json.raw("},\"attributes\":").raw(&attributes).raw("}");
            },
        );

        json.raw("}]}");
    });

    json.raw("}");
    json.0
}

fn encode_loki(groups: &[Group<'_>]) -> Vec<u8> {
    let mut json = Json::default();
    json.raw("{\"streams\":").list(groups, |json, Group { labels, records }| {
        json.raw("{\"stream\":{");
        for (index, (label, value)) in labels.iter().enumerate() {
            json.raw(if index > 0 { "," } else { "" }).text(label.name()).raw(":").text(value);
        }
        json.raw("},\"values\":").list(records, |json, (timestamp, text)| {
            json.raw("[\"").raw(&timestamp.to_string()).raw("\",").text(text).raw("]");
        });
        json.raw("}");
    });

    json.raw("}");
    json.0
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn groups() -> Vec<Group<'static>> {
        let labels = [(Label::Project, "shop"), (Label::Service, "web"), (Label::Stream, "stdout")];
        let labels = labels.map(|(label, value)| (label, value.to_owned())).to_vec();
        vec![Group {
            labels,
            records: vec![(1_700_000_000_000_000_000, "a \"b\"\t\u{1}ü"), (1_700_000_000_000_000_001, "")],
        }]
    }

    fn parse_json(bytes: Vec<u8>) -> Value {
        serde_json::from_slice::<Value>(&bytes).unwrap()
    }

    fn attribute(key: &str, value: &str) -> Value {
        json!({"key": key, "value": {"stringValue": value}})
    }

    fn record(timestamp: &str, text: &str) -> Value {
        json!({
            "timeUnixNano": timestamp,
            "body": {"stringValue": text},
            "attributes": [attribute("log.iostream", "stdout")],
        })
    }

    #[test]
    fn records_are_encoded_in_the_format_of_each_protocol() {
        assert_eq!(
            parse_json(encode_otlp(&groups())),
            json!({"resourceLogs": [{
                "resource": {"attributes": [attribute("service.namespace", "shop"), attribute("service.name", "web")]},
                "scopeLogs": [{"scope": {"name": "orca"}, "logRecords": [
                    record("1700000000000000000", "a \"b\"\t\u{1}ü"),
                    record("1700000000000000001", ""),
                ]}],
            }]})
        );

        assert_eq!(
            parse_json(encode_loki(&groups())),
            json!({"streams": [{
                "stream": {"project": "shop", "service": "web", "stream": "stdout"},
                "values": [["1700000000000000000", "a \"b\"\t\u{1}ü"], ["1700000000000000001", ""]],
            }]})
        );

        assert_eq!(parse_json(encode_otlp(&[])), json!({"resourceLogs": []}));
    }

    fn classify(status: u16, header: Option<&str>, body: &'static str) -> Delivery {
        let mut response = Response::new(Bytes::from(body));
        *response.status_mut() = StatusCode::from_u16(status).unwrap();
        if let Some(value) = header {
            response.headers_mut().insert(RETRY_AFTER, value.parse().unwrap());
        }
        classify_response(&response)
    }

    fn accepted(rejected: u64) -> Delivery {
        Delivery::Accepted { rejected, reason: None }
    }

    fn retry_delay_secs(delivery: Delivery) -> Option<u64> {
        match delivery {
            Delivery::Retryable { after, .. } => after.map(|after| after.as_secs()),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn a_response_is_classified_as_accepted_refused_or_retryable() {
        assert_eq!(classify(204, None, ""), accepted(0));
        assert_eq!(classify(200, None, "{}"), accepted(0));
        assert_eq!(classify(200, None, r#"{"partialSuccess":{"rejectedLogRecords":"3"}}"#), accepted(3));
        assert!(
            matches!(classify(400, None, "no"), Delivery::Refused { reason } if reason == "it responded with 400 Bad Request: no")
        );

        assert_eq!(retry_delay_secs(classify(429, Some("7"), "")), Some(7));
        assert_eq!(retry_delay_secs(classify(503, Some("Mon, 01 Jan 2001 00:00:00 GMT"), "")), None);
        assert_eq!(retry_delay_secs(classify(500, None, "")), None);

        let mut moved = Response::new(Bytes::from("<html>"));
        *moved.status_mut() = StatusCode::MOVED_PERMANENTLY;
        moved.headers_mut().insert(LOCATION, HeaderValue::from_static("https://logs.example.com/v1/logs"));
        let Delivery::Retryable { reason, .. } = classify_response(&moved) else { panic!("a redirect is retryable") };

        assert_eq!(
            reason,
            "it responded with 301 Moved Permanently and a redirect to https://logs.example.com/v1/logs"
        );
    }
}
