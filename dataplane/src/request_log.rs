//! Records every request for the node's log store. A worker copies a few fields into a buffer of its own, and passes the
//! buffer on at its next tick, so a request costs no formatting, allocation, lock or system call. If the receiver falls
//! behind, whole buffers are dropped, and their requests are counted for each service.
//!
//! Credentials are never copied: no header, and nothing of the target but its path.

use std::cell::{Cell, RefCell};
use std::fmt::Debug;
use std::net::IpAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use orca_model::collections::SortedMap;
use orca_model::id::{ReplicaId, ServiceName};
use orca_model::report::log_export::Loss;
use orca_model::time::Timestamp;

use crate::now;

/// A buffer is passed on before the next tick if it has this many requests, or this much text.
const BATCH_REQUESTS_MAX: usize = 1024;
const BATCH_TEXT_BYTES_MAX: usize = 128 << 10;
/// Clients choose the method, the host and the path, so longer ones are truncated.
const FIELD_BYTES_MAX: usize = 1024;
/// The records that a worker keeps for reuse.
const SPARE_RECORDS_MAX: usize = 256;

/// Receives the requests of all workers.
pub trait RequestSink: Debug + Send + Sync {
    /// Takes a batch without blocking, or returns it if too many are waiting.
    fn submit(&self, batch: Box<RequestBatch>) -> Result<(), Box<RequestBatch>>;
}

/// The requests that one worker has finished, in that order.
#[derive(Debug, Default)]
pub struct RequestBatch {
    /// The services that the requests refer to by index. `None` stands for requests without a service.
    pub services: Vec<Option<ServiceName>>,
    /// The requests that were dropped before this batch.
    pub losses: SortedMap<Option<ServiceName>, Loss>,
    entries: Vec<Entry>,
    text: String,
}

/// A finished request.
#[derive(Debug, Clone, Copy)]
pub struct LoggedRequest<'a> {
    /// An index into [`RequestBatch::services`].
    pub service: usize,
    pub ended_at: Timestamp,
    pub client: IpAddr,
    pub method: &'a str,
    pub path: &'a str,
    pub id: &'a str,
    pub host: Option<&'a str>,
    pub replica: Option<ReplicaId>,
    pub reason: Option<&'static str>,
    pub response: ResponseSummary,
}

#[derive(Debug, Clone, Copy)]
pub struct ResponseSummary {
    /// Absent if the client disconnected before the response.
    pub status: Option<u16>,
    pub bytes: u64,
    pub latency: Duration,
}

#[derive(Debug)]
struct Entry {
    service: usize,
    ended: Instant,
    client: IpAddr,
    /// The lengths of the method, the path, the ID and the host, which follow each other in the batch's text.
    lengths: [u16; 4],
    replica: Option<ReplicaId>,
    reason: Option<&'static str>,
    response: ResponseSummary,
}

/// A request in progress.
#[derive(Debug)]
pub struct PendingRequest {
    client: IpAddr,
    text: String,
    lengths: [u16; 4],
    pub service: Option<Rc<LoggedService>>,
    pub replica: Option<ReplicaId>,
    pub reason: Option<&'static str>,
}

/// A service in a worker's routing table.
#[derive(Debug, Default)]
pub struct LoggedService {
    name: Option<ServiceName>,
    /// The number of the last batch with a request of this service, and the service's index in it.
    position: Cell<Option<(u64, usize)>>,
}

/// The buffer of one worker.
#[derive(Debug)]
pub struct RequestLog {
    sink: Arc<dyn RequestSink>,
    batch: RefCell<RequestBatch>,
    batch_number: Cell<u64>,
    unrouted: LoggedService,
    #[expect(clippy::vec_box, reason = "the boxes are what is reused, and they keep the future of a request small")]
    spare_records: RefCell<Vec<Box<PendingRequest>>>,
}

impl RequestBatch {
    pub fn requests(&self) -> impl Iterator<Item = LoggedRequest<'_>> {
        let wall_now = now();
        let monotonic_now = Instant::now();
        let mut text = self.text.as_str();

        self.entries.iter().map(move |entry| {
            let [method, path, id, host] = entry.lengths.map(|length| {
                let field;
                (field, text) = text.split_at(usize::from(length));
                field
            });
            LoggedRequest {
                service: entry.service,
                ended_at: wall_now - monotonic_now.saturating_duration_since(entry.ended),
                client: entry.client,
                method,
                path,
                id,
                host: Some(host).filter(|host| !host.is_empty()),
                replica: entry.replica,
                reason: entry.reason,
                response: entry.response,
            }
        })
    }

    /// The losses of this batch, including all of its requests.
    fn into_losses(mut self) -> SortedMap<Option<ServiceName>, Loss> {
        let mut by_index: Vec<Option<Loss>> = vec![None; self.services.len()];
        for request in self.requests() {
            let loss = Loss { lines: 1, is_count_incomplete: false, from: request.ended_at, until: request.ended_at };
            by_index[request.service] = Some(loss.with(by_index[request.service]));
        }

        for (service, loss) in self.services.into_iter().zip(by_index) {
            let earlier = self.losses.remove(&service);
            self.losses.extend(loss.map(|loss| loss.with(earlier)).or(earlier).map(|loss| (service, loss)));
        }
        self.losses
    }
}

impl PendingRequest {
    pub fn set_id_and_host(&mut self, id: &str, host: Option<&str>) {
        self.text.truncate(usize::from(self.lengths[0]) + usize::from(self.lengths[1]));
        self.lengths[2] = self.push(id);
        self.lengths[3] = self.push(host.unwrap_or_default());
    }

    fn push(&mut self, field: &str) -> u16 {
        let field = &field[..field.floor_char_boundary(FIELD_BYTES_MAX)];
        self.text.push_str(field);
        field.len() as u16
    }
}

impl LoggedService {
    pub fn new(name: ServiceName) -> LoggedService {
        LoggedService { name: Some(name), position: Cell::new(None) }
    }
}

impl RequestLog {
    pub fn new(sink: Arc<dyn RequestSink>) -> RequestLog {
        RequestLog {
            sink,
            batch: RefCell::default(),
            batch_number: Cell::new(0),
            unrouted: LoggedService::default(),
            spare_records: RefCell::default(),
        }
    }

    /// Starts the record of a request. `target` may have any form.
    pub fn begin(&self, client: IpAddr, method: &str, target: &str) -> Box<PendingRequest> {
        let mut record = self.spare_records.borrow_mut().pop().unwrap_or_else(|| {
            let text = String::new();
            Box::new(PendingRequest { client, text, lengths: [0; 4], service: None, replica: None, reason: None })
        });

        record.client = client;
        record.text.clear();
        record.lengths = [record.push(method), record.push(path_of(target)), 0, 0];
        record
    }

    pub fn finish(&self, mut record: Box<PendingRequest>, ended: Instant, response: ResponseSummary) {
        let mut batch = self.batch.borrow_mut();
        let service = record.service.take();
        let service = self.index_of(service.as_deref().unwrap_or(&self.unrouted), &mut batch);

        let PendingRequest { client, lengths, .. } = *record;
        let replica = record.replica.take();
        let reason = record.reason.take();
        batch.entries.push(Entry { service, ended, client, lengths, replica, reason, response });
        batch.text.push_str(&record.text);

        let mut spare_records = self.spare_records.borrow_mut();
        if spare_records.len() < SPARE_RECORDS_MAX {
            spare_records.push(record);
        }

        if batch.entries.len() >= BATCH_REQUESTS_MAX || batch.text.len() >= BATCH_TEXT_BYTES_MAX {
            drop(batch);
            self.flush();
        }
    }

    /// Passes the buffer on, unless it is empty.
    pub fn flush(&self) {
        let mut batch = self.batch.borrow_mut();
        if batch.entries.is_empty() && batch.losses.is_empty() {
            return;
        }

        let entries = Vec::with_capacity(batch.entries.len());
        let text = String::with_capacity(batch.text.len());
        let full = std::mem::replace(&mut *batch, RequestBatch { entries, text, ..RequestBatch::default() });
        self.batch_number.set(self.batch_number.get() + 1);
        if let Err(refused) = self.sink.submit(Box::new(full)) {
            batch.losses = refused.into_losses();
        }
    }

    fn index_of(&self, service: &LoggedService, batch: &mut RequestBatch) -> usize {
        if let Some((number, index)) = service.position.get()
            && number == self.batch_number.get()
        {
            return index;
        }

        let index = batch.services.len();
        batch.services.push(service.name.clone());
        service.position.set(Some((self.batch_number.get(), index)));
        index
    }
}

/// The path of a request target. The user information of an absolute URL, the query, the fragment and path parameters such
/// as `;jsessionid` can all hold credentials.
fn path_of(target: &str) -> &str {
    let target = &target[..memchr::memchr3(b'?', b'#', b';', target.as_bytes()).unwrap_or(target.len())];
    if target.starts_with('/') || target == "*" {
        return target;
    }

    let after_scheme = target.split_once("://").map_or("", |(_, rest)| rest);
    after_scheme.find('/').map_or("", |start| &after_scheme[start..])
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;
    use std::sync::atomic::{AtomicBool, Ordering};

    use parking_lot::Mutex;

    use super::*;

    #[derive(Debug, Default)]
    struct Receiver {
        is_full: AtomicBool,
        batches: Mutex<Vec<RequestBatch>>,
    }

    impl RequestSink for Receiver {
        fn submit(&self, batch: Box<RequestBatch>) -> Result<(), Box<RequestBatch>> {
            if self.is_full.load(Ordering::Relaxed) {
                return Err(batch);
            }
            self.batches.lock().push(*batch);
            Ok(())
        }
    }

    fn serve(log: &RequestLog, service: Option<&Rc<LoggedService>>, target: &str) {
        let mut record = log.begin(Ipv4Addr::LOCALHOST.into(), "GET", target);
        record.set_id_and_host("4f", Some("shop.test"));
        record.service = service.cloned();
        log.finish(record, Instant::now(), ResponseSummary { status: Some(200), bytes: 1, latency: Duration::ZERO });
    }

    #[test]
    fn only_the_path_of_a_target_is_recorded() {
        for (target, path) in [
            ("/cart?token=secret", "/cart"),
            ("/cart;jsessionid=secret", "/cart"),
            ("/cart#secret", "/cart"),
            ("http://user:secret@shop.test/cart?secret", "/cart"),
            ("http://user:secret@shop.test", ""),
            ("user:secret@shop.test:443", ""),
            ("*", "*"),
        ] {
            assert_eq!(path_of(target), path);
        }
    }

    #[test]
    fn every_request_of_a_flood_is_delivered_or_counted_for_its_service() {
        let receiver = Arc::new(Receiver::default());
        let log = RequestLog::new(receiver.clone());
        let name: ServiceName = "shop/web".parse().unwrap();
        let web = Rc::new(LoggedService::new(name.clone()));

        receiver.is_full.store(true, Ordering::Relaxed);
        (0..3_000).for_each(|_| serve(&log, Some(&web), "/flood"));
        serve(&log, None, "/unknown");
        assert!(log.batch.borrow().entries.len() < BATCH_REQUESTS_MAX);
        log.flush();

        receiver.is_full.store(false, Ordering::Relaxed);
        serve(&log, None, &format!("/{}", "é".repeat(FIELD_BYTES_MAX)));
        serve(&log, Some(&web), "/cart?secret");
        log.flush();
        log.flush();

        let batches = receiver.batches.lock();
        let [batch] = batches.as_slice() else { panic!("{batches:?}") };
        assert_eq!((batch.losses[&Some(name.clone())].lines, batch.losses[&None].lines), (3_000, 1));
        let requests: Vec<_> = batch.requests().collect();
        assert_eq!(requests[0].path.len(), FIELD_BYTES_MAX - 1);
        let LoggedRequest { service, method, path, id, host, .. } = requests[1];
        assert_eq!(
            (&batch.services[service], method, path, id, host),
            (&Some(name), "GET", "/cart", "4f", Some("shop.test"))
        );
    }
}
