//! Carries the proxy's requests and Orca's own log lines to the store. They come from threads that must never wait for a
//! disk, so one thread writes them, and the excess of a bounded queue is dropped and counted.

use std::fmt::Write as _;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{self, Receiver, Sender};
use std::time::Duration;
use std::{io, thread};

use orca_dataplane::{RequestBatch, RequestSink};
use orca_logs::{Batch, LogName, Logs, Request, Source, Writer};
use orca_model::collections::SortedMap;
use orca_model::id::ServiceName;
use orca_model::report::log_export::Loss;
use orca_model::time::Timestamp;
use parking_lot::Mutex;

use crate::clock::now;

/// The batches of requests that may wait: about 10 MiB, or several seconds of a worker's ticks.
const BATCHES_MAX: usize = 64;
/// The bytes of Orca's own lines that may wait, also from before the store is opened.
const LINE_BYTES_MAX: usize = 1 << 20;
/// The open request logs. Services come and go, so all are closed beyond this number.
const WRITERS_MAX: usize = 4096;
/// How long an exiting process waits for the disk.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);
const OVERLOAD_CAUSE: &str = "the node could not write them fast enough";

/// Cheap to clone. It writes nothing until it is [started](LogQueue::start).
#[derive(Debug, Clone)]
pub struct LogQueue(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    messages: Sender<Message>,
    /// Taken by the thread.
    receiver: Mutex<Option<Receiver<Message>>>,
    waiting_batches: AtomicUsize,
    waiting_line_bytes: AtomicUsize,
    dropped_lines: Mutex<Option<Loss>>,
}

#[derive(Debug)]
enum Message {
    Requests(Box<RequestBatch>),
    Line(Timestamp, String),
    /// The sender is dropped when all earlier messages are written.
    Flush(Sender<()>),
}

/// Writes the requests of each service to its log.
#[derive(Debug)]
struct RequestWriter {
    logs: Logs,
    writers: SortedMap<Option<ServiceName>, Writer>,
    /// The last client and its address as text, which is slow to format.
    client: (Option<IpAddr>, String),
}

impl Default for LogQueue {
    fn default() -> LogQueue {
        let (messages, receiver) = mpsc::channel();
        LogQueue(Arc::new(Shared {
            messages,
            receiver: Mutex::new(Some(receiver)),
            waiting_batches: AtomicUsize::new(0),
            waiting_line_bytes: AtomicUsize::new(0),
            dropped_lines: Mutex::default(),
        }))
    }
}

impl LogQueue {
    /// Starts the thread, which runs until the process exits. Only the first call has an effect.
    pub fn start(&self, logs: Logs) -> io::Result<()> {
        let Some(receiver) = self.0.receiver.lock().take() else { return Ok(()) };
        let queue = self.clone();
        thread::Builder::new().name("log-writer".to_owned()).spawn(move || queue.run(&receiver, logs)).map(drop)
    }

    /// Queues a line of Orca's own log.
    pub fn push_line(&self, line: &[u8]) {
        let at = now();
        let line = String::from_utf8_lossy(line.trim_ascii()).into_owned();
        if reserve(&self.0.waiting_line_bytes, line.len(), LINE_BYTES_MAX) {
            return self.send(Message::Line(at, line));
        }

        let mut dropped = self.0.dropped_lines.lock();
        *dropped = Some(Loss { lines: 1, is_count_incomplete: false, from: at, until: at }.with(*dropped));
    }

    /// Waits briefly until everything that was queued is written.
    pub fn flush(&self) {
        if self.0.receiver.lock().is_some() {
            return;
        }

        let (sender, written) = mpsc::channel();
        self.send(Message::Flush(sender));
        // After a timeout, the disk is failing and the process must still exit.
        let _ = written.recv_timeout(FLUSH_TIMEOUT);
    }

    fn send(&self, message: Message) {
        // This fails only if the thread has panicked. The counters then stop further messages.
        let _ = self.0.messages.send(message);
    }

    fn run(&self, receiver: &Receiver<Message>, logs: Logs) {
        let node_log = logs.process_writer(LogName::Node);
        let mut requests = RequestWriter { logs, writers: SortedMap::new(), client: (None, String::new()) };

        for message in receiver {
            match message {
                Message::Requests(batch) => {
                    requests.write(&batch);
                    self.0.waiting_batches.fetch_sub(1, Ordering::Relaxed);
                }
                Message::Line(at, line) => {
                    let mut batch = Batch::default();
                    batch.push(at, Source::Stdout, &line);
                    if let Some(loss) = self.0.dropped_lines.lock().take() {
                        batch.push_loss(loss, OVERLOAD_CAUSE);
                    }
                    node_log.write(&batch);
                    self.0.waiting_line_bytes.fetch_sub(line.len(), Ordering::Relaxed);
                }
                Message::Flush(written) => drop(written),
            }
        }
    }
}

impl RequestSink for LogQueue {
    fn submit(&self, batch: Box<RequestBatch>) -> Result<(), Box<RequestBatch>> {
        if !reserve(&self.0.waiting_batches, 1, BATCHES_MAX) {
            return Err(batch);
        }
        self.send(Message::Requests(batch));
        Ok(())
    }
}

impl RequestWriter {
    fn write(&mut self, requests: &RequestBatch) {
        for (service, loss) in &requests.losses {
            let mut batch = Batch::default();
            batch.push_loss(*loss, OVERLOAD_CAUSE);
            self.writer(service).write(&batch);
        }

        let mut batches: Vec<Batch> = requests.services.iter().map(|_| Batch::default()).collect();
        for request in requests.requests() {
            let (address, client) = &mut self.client;
            if address.replace(request.client) != Some(request.client) {
                client.clear();
                write!(client, "{}", request.client).expect("a string accepts any text");
            }

            let line = Request {
                method: request.method,
                host: request.host,
                path: request.path,
                status: request.response.status,
                bytes: request.response.bytes,
                micros: u64::try_from(request.response.latency.as_micros()).unwrap_or(u64::MAX),
                client: client.as_str(),
                replica: request.replica,
                id: request.id,
                reason: request.reason,
            };
            line.push_to(&mut batches[request.service], request.ended_at);
        }

        for (service, batch) in requests.services.iter().zip(&batches) {
            self.writer(service).write(batch);
        }
    }

    fn writer(&mut self, service: &Option<ServiceName>) -> &Writer {
        if self.writers.len() > WRITERS_MAX {
            self.writers.clear();
        }
        self.writers.entry(service.clone()).or_insert_with(|| {
            self.logs.process_writer(service.clone().map_or(LogName::UnroutedRequests, LogName::Requests))
        })
    }
}

/// Adds `amount` to a counter, unless that would exceed `max`.
fn reserve(counter: &AtomicUsize, amount: usize, max: usize) -> bool {
    let is_reserved = counter.fetch_add(amount, Ordering::Relaxed) + amount <= max;
    if !is_reserved {
        counter.fetch_sub(amount, Ordering::Relaxed);
    }
    is_reserved
}

#[cfg(test)]
mod tests {
    use futures_util::StreamExt as _;
    use orca_dataplane::{Config, DataPlane, NoModules};
    use orca_logs::Query;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpStream;
    use tokio::time::timeout;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(30);

    #[tokio::test]
    async fn a_request_to_the_proxy_is_stored_without_its_credentials() {
        let directory = tempfile::tempdir().unwrap();
        let logs = Logs::open(directory.path());
        let queue = LogQueue::default();
        queue.start(logs.clone()).unwrap();

        let http = vec!["127.0.0.1:0".parse().unwrap()];
        let config = Config { http, workers: 1, request_log: Some(Arc::new(queue)), ..Config::default() };
        let dataplane = DataPlane::start(config, Arc::new(NoModules)).unwrap();
        dataplane.apply(Arc::default()).await;

        let mut client = TcpStream::connect(dataplane.addresses()[0]).await.unwrap();
        let head = "GET /cart?secret HTTP/1.1\r\nHost: shop.test\r\nCookie: secret\r\nConnection: close\r\n\r\n";
        client.write_all(head.as_bytes()).await.unwrap();
        client.read_to_end(&mut Vec::new()).await.unwrap();

        let mut lines = Box::pin(logs.follow(LogName::UnroutedRequests, Query::default()));
        let line = timeout(TIMEOUT, lines.next()).await.unwrap().unwrap().unwrap();
        let Request { method, host, path, status, client, .. } = Request::parse(&line.text).unwrap();
        assert_eq!((method, host, path, status, client), ("GET", Some("shop.test"), "/cart", Some(404), "127.0.0.1"));
        assert!(!line.text.contains("secret"), "{}", line.text);
    }

    #[tokio::test]
    async fn lines_from_before_the_start_are_stored_and_the_excess_is_counted() {
        let directory = tempfile::tempdir().unwrap();
        let logs = Logs::open(directory.path());
        let queue = LogQueue::default();
        queue.push_line(b" INFO starting\n");
        queue.push_line(&vec![b'x'; LINE_BYTES_MAX]);
        queue.start(logs.clone()).unwrap();

        let lines = Box::pin(logs.follow(LogName::Node, Query::default())).take(2).map(|line| line.unwrap().text);
        let lines: Vec<String> = timeout(TIMEOUT, lines.collect()).await.unwrap();
        assert_eq!(lines[0], "INFO starting");
        assert!(lines[1].starts_with("orca: 1 line was lost"), "{lines:?}");
    }
}
