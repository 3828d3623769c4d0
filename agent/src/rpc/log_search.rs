//! Searches this node's logs for a control node. The logs of several services are merged by time. Reading and matching
//! run on the blocking pool in short steps, so the search stops when the control node closes the stream.

mod memory;

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use futures_util::future::{join_all, select_all};
use orca_logs::matcher::{Matcher, TIME_LIMIT_MESSAGE, remaining_time};
use orca_logs::{Filter, Line, LogName, Logs, Query, Reader, Request, Source};
use orca_model::collections::SortedSet;
use orca_model::id::{NodeId, ReplicaId};
use orca_model::time::Timestamp;
use orca_wire::Stream;
use orca_wire::cause::error_chain;
use orca_wire::message::logs::{
    LogRecord, LogSelection, LogStream, LoggedRequest, NodeLogItem, NodeLogSearch, NodeLogSource, RecordRole,
    ServiceScope,
};
use orca_wire::stream::StreamError;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use self::memory::{NODE_MEMORY, Reservation};
use crate::clock::now;
use crate::log_store::Collector;

/// The size at which selected lines are sent.
const BATCH_BYTES: usize = 64 << 10;
/// How long a selected line waits for others while the search continues.
const BATCH_DELAY: Duration = Duration::from_millis(200);

/// Limits the threads that match patterns, however many searches there are.
static MATCHING_THREADS: Semaphore = Semaphore::const_new(4);
/// The same for reads without a pattern. Their memory is counted only when they return.
static READING_THREADS: Semaphore = Semaphore::const_new(4);

/// One log of a search.
struct OpenLog {
    name: LogName,
    /// Absent while it reads on the blocking pool.
    reader: Option<Reader>,
    lines: VecDeque<Line>,
    /// The memory that the log held after its last read.
    memory_size: usize,
}

struct Search<'a> {
    stream: &'a mut Stream,
    node: NodeId,
    has_filter: bool,
    batch: Vec<LogRecord>,
    batch_bytes: usize,
    sent_at: Instant,
    started: Instant,
    working_time: Duration,
    memory: Reservation<'a>,
}

/// The reason why a search ends early.
enum Stop {
    /// The last item of the response.
    Refused(NodeLogItem),
    Stream(StreamError),
}

#[derive(Debug)]
struct SearchFilter {
    matcher: Arc<Matcher>,
    /// Selects the requests that these replicas served. An empty set selects all lines.
    replicas: SortedSet<ReplicaId>,
    is_cancelled: Arc<AtomicBool>,
}

/// Cancels the step that is still running on the blocking pool when the search is dropped.
#[derive(Default)]
struct CancelOnDrop(Arc<AtomicBool>);

/// Stores the output that the selected services have written so far. Returns a message if that failed.
pub async fn catch_up(collector: &Collector, source: &NodeLogSource) -> Option<String> {
    let NodeLogSource::Output(services) = source else { return None };
    let mut requests = Vec::new();
    for scope in services {
        requests.push(collector.catch_up(&scope.service));
    }
    join_all(requests).await.into_iter().flatten().next()
}

/// Responds to a search, once [`catch_up`] has finished.
pub async fn serve(
    logs: &Logs,
    catch_up: impl Future<Output = Option<String>>,
    node: NodeId,
    request: &NodeLogSearch,
    mut stream: Stream,
) -> Result<(), StreamError> {
    let closed = stream.closed();
    let searching = async {
        stream.send(&NodeLogItem::Records(Vec::new())).await?;
        let started = now();
        let failure = catch_up.await;
        if let Some(reason) = failure.as_ref().filter(|_| request.selection.follow) {
            stream.send(&NodeLogItem::Records(vec![LogRecord::notice(started, node, reason)])).await?;
        }

        search(logs, node, request, started, &mut stream).await?;
        failure.map_or(Ok(()), |reason| Err(Stop::Refused(NodeLogItem::Failed { reason })))
    };

    let result = tokio::select! {
        result = Box::pin(searching) => result,
        () = closed => return Ok(()),
    };
    match result {
        Ok(()) => stream.finish().await,
        Err(Stop::Refused(item)) => stream.respond(&item).await,
        Err(Stop::Stream(error)) => Err(error),
    }
}

async fn search(
    logs: &Logs,
    node: NodeId,
    request: &NodeLogSearch,
    started: Timestamp,
    stream: &mut Stream,
) -> Result<(), Stop> {
    let selection = request.selection.clone();
    let compiled = orca_task::spawn_blocking(move || Matcher::new(&selection)).await;
    let matcher = Arc::new(compiled.map_err(|error| failed(&error))?.map_err(|error| failed(&error))?);
    let cancellation = CancelOnDrop::default();

    let mut open_logs = Vec::new();
    let mut has_filter = false;
    for (name, scope) in select_logs(&request.source) {
        let mut query = query(&request.selection, &name, scope, started);
        let served_by = scope.filter(|_| matches!(name, LogName::Requests(_)));
        let replicas = served_by.map(|scope| scope.replicas.clone()).unwrap_or_default();
        if !matcher.matches_everything() || !replicas.is_empty() {
            let is_cancelled = cancellation.0.clone();
            query.filter = Some(Arc::new(SearchFilter { matcher: matcher.clone(), replicas, is_cancelled }));
            has_filter = true;
        }
        open_logs.push(OpenLog::new(logs, name, query));
    }

    let mut search = Search::new(stream, node, has_filter);
    search.send_stored(&mut open_logs).await?;
    if !request.selection.follow || open_logs.is_empty() {
        return Ok(());
    }

    search.stream.send(&NodeLogItem::CaughtUp(started)).await?;
    loop {
        let changes =
            open_logs.iter_mut().filter_map(|log| log.reader.as_mut()).map(|reader| Box::pin(reader.changed()));
        let index = select_all(changes).await.1;
        search.send_stored(&mut open_logs[index..=index]).await?;
        // The first changed log is selected, so a busy one must move behind the others.
        open_logs.rotate_left(index + 1);
    }
}

fn select_logs(source: &NodeLogSource) -> Vec<(LogName, Option<&ServiceScope>)> {
    match source {
        NodeLogSource::Output(services) => {
            services.iter().map(|scope| (LogName::Output(scope.service.clone()), Some(scope))).collect()
        }
        NodeLogSource::Requests { services, includes_unrouted } => {
            let routed = services.iter().map(|scope| (LogName::Requests(scope.service.clone()), Some(scope)));
            routed.chain(includes_unrouted.then_some((LogName::UnroutedRequests, None))).collect()
        }
        NodeLogSource::Node => vec![(LogName::Node, None)],
    }
}

fn query(selection: &LogSelection, name: &LogName, scope: Option<&ServiceScope>, started: Timestamp) -> Query {
    let mut query = Query {
        since: selection.since,
        until: selection.until,
        tail: selection.tail.map(|tail| tail as usize),
        before: selection.before as usize,
        after: selection.after as usize,
        history_start: scope.and_then(|scope| scope.history_start),
        ..Query::default()
    };

    if let Some(scope) = scope.filter(|_| matches!(name, LogName::Output(_))) {
        query.replicas = scope.replicas.clone();
        query.current = scope.current.clone();
        query.history_start = scope.history_start.max((!scope.includes_past).then_some(started));
    }
    query
}

fn failed(error: &dyn std::error::Error) -> Stop {
    Stop::Refused(NodeLogItem::Failed { reason: error_chain(error) })
}

impl OpenLog {
    fn new(logs: &Logs, name: LogName, query: Query) -> OpenLog {
        OpenLog { reader: Some(logs.reader(name.clone(), query)), name, lines: VecDeque::new(), memory_size: 0 }
    }
}

impl<'a> Search<'a> {
    fn new(stream: &'a mut Stream, node: NodeId, has_filter: bool) -> Search<'a> {
        let started = Instant::now();
        let working_time = Duration::ZERO;
        Search {
            stream,
            node,
            has_filter,
            batch: Vec::new(),
            batch_bytes: 0,
            sent_at: started,
            started,
            working_time,
            memory: NODE_MEMORY.reservation(),
        }
    }

    /// Sends the lines that were stored since the last call. A log that cannot be read does not affect the others.
    async fn send_stored(&mut self, logs: &mut [OpenLog]) -> Result<(), Stop> {
        let mut heads = BinaryHeap::new();
        let mut without_head: Vec<usize> = (0..logs.len()).collect();
        let mut failure = None;
        loop {
            for index in without_head.drain(..) {
                match self.next_time(&mut logs[index]).await {
                    Ok(at) => heads.extend(at.map(|at| Reverse((at, index)))),
                    Err(stop @ Stop::Refused(NodeLogItem::Failed { .. })) => failure = Some(stop),
                    Err(stop) => return Err(stop),
                }
            }

            let Some(Reverse((_, index))) = heads.pop() else { break };
            let log = &mut logs[index];
            if let Some(line) = log.lines.pop_front() {
                self.batch_bytes += size_of::<LogRecord>() + line.text.len();
                self.batch.push(to_record(line, &log.name, self.node));
            }
            if self.batch_bytes >= BATCH_BYTES {
                self.flush().await?;
            }
            without_head.push(index);
        }

        self.flush().await?;
        failure.map_or(Ok(()), Err)
    }

    /// Reads until the log has a selected line, and returns its time.
    async fn next_time(&mut self, log: &mut OpenLog) -> Result<Option<Timestamp>, Stop> {
        while log.lines.is_empty()
            && let Some(reader) = log.reader.take()
        {
            if self.sent_at.elapsed() >= BATCH_DELAY {
                self.flush().await?;
            }

            let (reader, lines) = Box::pin(self.read(reader)).await?;
            let returned: usize = lines.iter().flatten().flatten().map(Line::memory_size).sum();
            self.update_memory(log, reader.memory_size() + returned)?;
            log.reader = Some(reader);
            match lines.map_err(|error| failed(&error))? {
                Some(lines) => log.lines = lines.into(),
                None => break,
            }
        }
        Ok(log.lines.front().map(|line| line.at))
    }

    fn update_memory(&mut self, log: &mut OpenLog, size: usize) -> Result<(), Stop> {
        let resized = self.memory.resize(self.memory.bytes() - log.memory_size + size);
        resized.map_err(|error| Stop::Refused(NodeLogItem::LimitExceeded { reason: error.to_string() }))?;
        log.memory_size = size;
        Ok(())
    }

    async fn read(&mut self, reader: Reader) -> Result<(Reader, io::Result<Option<Vec<Line>>>), Stop> {
        if !self.has_filter {
            let _permit = READING_THREADS.acquire().await.map_err(|error| failed(&error))?;
            return Ok(reader.next_lines().await);
        }

        let _permit = MATCHING_THREADS.acquire().await.map_err(|error| failed(&error))?;
        let remaining = remaining_time(self.working_time, self.started.elapsed());
        let start = Instant::now();
        match timeout(remaining, reader.next_lines()).await {
            Ok(read) if !remaining.is_zero() => {
                self.working_time += start.elapsed();
                Ok(read)
            }
            Ok(_) | Err(_) => Err(Stop::Refused(NodeLogItem::LimitExceeded { reason: TIME_LIMIT_MESSAGE.to_owned() })),
        }
    }

    async fn flush(&mut self) -> Result<(), StreamError> {
        if !self.batch.is_empty() {
            self.stream.send(&NodeLogItem::Records(std::mem::take(&mut self.batch))).await?;
        }
        self.batch_bytes = 0;
        self.sent_at = Instant::now();
        Ok(())
    }
}

fn to_record(line: Line, name: &LogName, node: NodeId) -> LogRecord {
    let Line { at, source, replica, text, is_context, starts_group } = line;
    let (service, request) = match name {
        LogName::Output(service) => (Some(service.clone()), None),
        LogName::Requests(service) => (Some(service.clone()), Request::parse(&text)),
        LogName::UnroutedRequests => (None, Request::parse(&text)),
        LogName::Node => (None, None),
    };
    let replica = replica.or(request.and_then(|request| request.replica));
    let request = request.map(|request| Box::new(logged_request(request)));

    let role = if is_context { RecordRole::Context } else { RecordRole::Match };
    let (stream, role) = match source {
        Source::Stdout => (LogStream::Stdout, role),
        Source::Stderr | Source::Orca => (LogStream::Stderr, role),
        Source::Loss => (LogStream::Stderr, RecordRole::Notice),
    };
    LogRecord { at, service, replica, node, stream, text, role, starts_group, request }
}

fn logged_request(request: Request<'_>) -> LoggedRequest {
    LoggedRequest {
        id: request.id.to_owned(),
        client: request.client.to_owned(),
        method: request.method.to_owned(),
        host: request.host.map(str::to_owned),
        path: request.path.to_owned(),
        status: request.status,
        bytes: request.bytes,
        micros: request.micros,
        reason: request.reason.map(str::to_owned),
    }
}

impl From<StreamError> for Stop {
    fn from(error: StreamError) -> Stop {
        Stop::Stream(error)
    }
}

impl SearchFilter {
    fn is_cancelled(&self) -> bool {
        self.is_cancelled.load(Ordering::Relaxed)
    }
}

impl Filter for SearchFilter {
    fn find_candidate(&self, block: &[u8], from: usize) -> Option<usize> {
        if self.is_cancelled() { None } else { self.matcher.find_candidate(block, from) }
    }

    fn is_match(&self, text: &[u8]) -> bool {
        let is_selected = self.replicas.is_empty() || served_by(text).is_some_and(|id| self.replicas.contains(&id));
        is_selected && !self.is_cancelled() && self.matcher.matches(text)
    }
}

fn served_by(request: &[u8]) -> Option<ReplicaId> {
    Request::parse(str::from_utf8(request).ok()?)?.replica
}

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests;
