//! The clients of the acceptance test. Each request has its own connection and is sent once.

use std::io::{self, BufRead as _, BufReader, Read, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use orca_model::collections::SortedSet;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};

use crate::support::{WAIT_TIMEOUT, wait_until};

/// The pause between two requests of one client.
const INTERVAL: Duration = Duration::from_millis(100);
/// The limit on the requests of one client. It is far more than the test has time for.
const REQUESTS_MAX: u64 = 100_000;

/// Sends a request through a node and returns the body of a 200 response.
pub type Request = dyn Fn(Ipv4Addr, u64) -> io::Result<String> + Send + Sync;

/// One client for each node, sending numbered requests until it is stopped.
pub struct Clients {
    results: Arc<Mutex<Results>>,
    threads: Vec<(Sender<()>, JoinHandle<()>)>,
}

#[derive(Debug, Clone, Default)]
pub struct Results {
    /// The numbers of the requests that got a 200 response.
    pub acknowledged: SortedSet<u64>,
    /// The distinct bodies of those responses.
    pub bodies: SortedSet<String>,
    pub failures: Vec<String>,
    pub slowest: Duration,
}

impl Clients {
    pub fn start(nodes: &[Ipv4Addr], request: &Arc<Request>) -> Clients {
        Clients::start_with_interval(nodes, request, INTERVAL)
    }

    pub fn start_with_interval(nodes: &[Ipv4Addr], request: &Arc<Request>, interval: Duration) -> Clients {
        let results = Arc::new(Mutex::new(Results::default()));
        let mut threads = Vec::new();
        for (index, &node) in (0_u64..).zip(nodes) {
            let (stop, stopped) = mpsc::channel();
            let results = results.clone();
            let request = request.clone();
            let thread = thread::spawn(move || {
                for number in index * REQUESTS_MAX..(index + 1) * REQUESTS_MAX {
                    let start_time = Instant::now();
                    let response = request(node, number);
                    results.lock().unwrap().record(node, number, response, start_time.elapsed());
                    if stopped.recv_timeout(interval) != Err(RecvTimeoutError::Timeout) {
                        break;
                    }
                }
            });
            threads.push((stop, thread));
        }

        Clients { results, threads }
    }

    pub fn results(&self) -> Results {
        self.results.lock().unwrap().clone()
    }

    /// Waits for further responses through every node, and asserts that no request has failed so far.
    #[track_caller]
    pub fn check(&self, step: &str) -> Results {
        let before = self.results().acknowledged;
        wait_until(&format!("responses through every node after {step}"), WAIT_TIMEOUT, || {
            let Results { acknowledged, failures, .. } = self.results();
            let clients: SortedSet<u64> =
                acknowledged.difference(&before).map(|number| number / REQUESTS_MAX).collect();
            clients.len() == self.threads.len() || !failures.is_empty()
        });
        let results = self.results();
        assert!(results.failures.is_empty(), "requests failed during {step}: {:#?}", results.failures);
        results
    }

    /// Stops the clients, and asserts that no request has failed.
    #[track_caller]
    pub fn stop(self) -> Results {
        let results = self.finish();
        assert!(results.failures.is_empty(), "requests failed: {:#?}", results.failures);
        results
    }

    pub fn finish(self) -> Results {
        for (stop, thread) in self.threads {
            drop(stop);
            thread.join().unwrap();
        }
        self.results.lock().unwrap().clone()
    }
}

impl Results {
    fn record(&mut self, node: Ipv4Addr, number: u64, response: io::Result<String>, elapsed: Duration) {
        self.slowest = self.slowest.max(elapsed);
        match response {
            Ok(body) => {
                self.acknowledged.insert(number);
                self.bodies.insert(body);
            }
            Err(error) => self.failures.push(format!("request {number} through {node}, after {elapsed:?}: {error}")),
        }
    }
}

/// A TLS configuration that trusts only this root certificate.
pub fn tls_config_with_root(root: &str) -> Arc<ClientConfig> {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(root.as_bytes()).unwrap()).unwrap();
    Arc::new(ClientConfig::builder().with_root_certificates(roots).with_no_client_auth())
}

/// `line` is the method and the path.
pub fn https(tls_config: &Arc<ClientConfig>, node: Ipv4Addr, host: &'static str, line: &str) -> io::Result<String> {
    let tls = ClientConnection::new(tls_config.clone(), host.try_into().unwrap()).unwrap();
    exchange(StreamOwned::new(tls, connect(node, 443)?), host, line)
}

pub fn http(node: Ipv4Addr, port: u16, host: &str, line: &str) -> io::Result<String> {
    exchange(connect(node, port)?, host, line)
}

fn connect(node: Ipv4Addr, port: u16) -> io::Result<TcpStream> {
    let stream = TcpStream::connect_timeout(&(node, port).into(), WAIT_TIMEOUT)?;
    stream.set_read_timeout(Some(WAIT_TIMEOUT))?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

fn exchange(mut stream: impl Read + Write, host: &str, line: &str) -> io::Result<String> {
    // The request uses HTTP/1.0, so that the response body is not chunked.
    stream.write_all(format!("{line} HTTP/1.0\r\nHost: {host}\r\nContent-Length: 0\r\n\r\n").as_bytes())?;
    let mut response = BufReader::new(stream);
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        if response.read_line(&mut head)? == 0 {
            return Err(io::Error::other(format!("the connection was closed after {head:?}")));
        }
    }
    let lower = head.to_ascii_lowercase();
    let length = lower.lines().find_map(|field| field.strip_prefix("content-length:")?.trim().parse().ok());
    let body = io::read_to_string(response.take(length.unwrap_or(u64::MAX)))?;
    if head.split(' ').nth(1) != Some("200") || length.is_some_and(|length| length != body.len() as u64) {
        return Err(io::Error::other(format!("{head}{body}")));
    }
    Ok(body.trim().to_owned())
}
