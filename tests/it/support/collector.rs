//! A log collector for tests. It accepts the JSON formats of OTLP/HTTP and Loki, and any other POST.

use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicU16, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;

use orca_model::collections::SortedMap;
use serde_json::Value;

/// One record, from either protocol.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct LogRecord {
    /// Nanoseconds since 1970.
    pub at: u64,
    pub text: String,
    pub labels: SortedMap<String, String>,
}

pub struct Collector {
    pub address: SocketAddr,
    shared: Arc<Shared>,
}

#[derive(Default)]
struct Shared {
    is_closed: AtomicBool,
    /// The status with which every request is rejected, or 0 to accept them.
    rejection_status: AtomicU16,
    /// A request that contains this text is rejected with this status.
    rejected_text: Mutex<Option<(&'static str, u16)>>,
    connections: Mutex<Vec<TcpStream>>,
    /// The path, head and body of each accepted request.
    requests: Mutex<Vec<(String, String, Value)>>,
}

impl Collector {
    pub fn start() -> Collector {
        Collector::at("127.0.0.1:0".parse().unwrap())
    }

    pub fn at(address: SocketAddr) -> Collector {
        let listener = TcpListener::bind(address).unwrap();
        let address = listener.local_addr().unwrap();
        let shared = Arc::new(Shared::default());
        let server = Arc::clone(&shared);
        thread::spawn(move || {
            for stream in listener.incoming() {
                if server.is_closed.load(Ordering::SeqCst) {
                    return;
                }
                let stream = stream.unwrap();
                server.connections.lock().unwrap().push(stream.try_clone().unwrap());
                let server = Arc::clone(&server);
                // The client notices a broken connection itself.
                thread::spawn(move || drop(server.serve(&stream)));
            }
        });

        Collector { address, shared }
    }

    /// Rejects every request with this status, or accepts them again if it is 0.
    pub fn set_rejection_status(&self, status: u16) {
        self.shared.rejection_status.store(status, Ordering::SeqCst);
    }

    pub fn reject_text(&self, text: &'static str, status: u16) {
        *self.shared.rejected_text.lock().unwrap() = Some((text, status));
    }

    pub fn requests(&self) -> Vec<(String, String, Value)> {
        self.shared.requests.lock().unwrap().clone()
    }

    /// All records, in the order of their arrival.
    pub fn records(&self) -> Vec<LogRecord> {
        let requests = self.shared.requests.lock().unwrap();
        requests
            .iter()
            .flat_map(|(path, _, body)| if path == "/v1/logs" { parse_otlp(body) } else { parse_loki(body) })
            .collect()
    }
}

impl Drop for Collector {
    /// Stops listening.
    fn drop(&mut self) {
        self.shared.is_closed.store(true, Ordering::SeqCst);
        // Wakes the accepting thread.
        drop(TcpStream::connect(self.address));
        for connection in self.shared.connections.lock().unwrap().drain(..) {
            drop(connection.shutdown(Shutdown::Both));
        }
    }
}

impl Shared {
    fn serve(&self, stream: &TcpStream) -> io::Result<()> {
        let mut reader = BufReader::new(stream);
        loop {
            let mut head = String::new();
            let mut length = 0;
            while !head.ends_with("\r\n\r\n") {
                let line_start = head.len();
                if reader.read_line(&mut head)? == 0 {
                    return Ok(());
                }
                if let Some(value) = head[line_start..].to_ascii_lowercase().strip_prefix("content-length:") {
                    length = value.trim().parse().map_err(io::Error::other)?;
                }
            }

            let mut body = vec![0; length];
            reader.read_exact(&mut body)?;
            // Hide the request until the response is sent. Otherwise a test could stop this collector first, and the
            // request would be sent again.
            let mut requests = self.requests.lock().unwrap();
            let rejected_text = *self.rejected_text.lock().unwrap();
            let rejection_status = match rejected_text {
                Some((text, status)) if String::from_utf8_lossy(&body).contains(text) => status,
                Some(_) | None => self.rejection_status.load(Ordering::SeqCst),
            };
            let status = match rejection_status {
                0 => {
                    let path = head.split(' ').nth(1).unwrap_or_default().to_owned();
                    requests.push((path, head, serde_json::from_slice(&body).expect("it is JSON")));
                    200
                }
                status => status,
            };
            write!(&*stream, "HTTP/1.1 {status} As Asked\r\ncontent-length: 2\r\n\r\n{{}}")?;
        }
    }
}

/// Uses the JSON field names of `opentelemetry/proto/logs/v1/logs.proto`.
fn parse_otlp(body: &Value) -> Vec<LogRecord> {
    let mut records = Vec::new();
    for resource_logs in array_field(body, "resourceLogs") {
        for scope_logs in array_field(&resource_logs, "scopeLogs") {
            for record in array_field(&scope_logs, "logRecords") {
                let labels = attributes(&resource_logs["resource"]).into_iter().chain(attributes(&record)).collect();
                let at = record["timeUnixNano"].as_str().expect("64 bits are a string").parse().unwrap();
                records.push(LogRecord { at, text: string_value(&record["body"]), labels });
            }
        }
    }

    records
}

fn attributes(value: &Value) -> Vec<(String, String)> {
    let attributes = array_field(value, "attributes").into_iter();
    attributes
        .map(|attribute| (attribute["key"].as_str().unwrap().to_owned(), string_value(&attribute["value"])))
        .collect()
}

fn string_value(value: &Value) -> String {
    value["stringValue"].as_str().expect("a text").to_owned()
}

fn array_field(value: &Value, key: &str) -> Vec<Value> {
    value[key].as_array().cloned().unwrap_or_default()
}

fn parse_loki(body: &Value) -> Vec<LogRecord> {
    let mut records = Vec::new();
    for stream in body["streams"].as_array().into_iter().flatten() {
        let labels = stream["stream"].as_object().unwrap().iter();
        let labels: SortedMap<_, _> =
            labels.map(|(name, value)| (name.clone(), value.as_str().unwrap().to_owned())).collect();
        for value in stream["values"].as_array().unwrap() {
            let [at, text] = [0, 1].map(|index| value[index].as_str().expect("a text").to_owned());
            records.push(LogRecord { at: at.parse().unwrap(), text, labels: labels.clone() });
        }
    }

    records
}
