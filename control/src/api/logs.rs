//! Merges the logs of a service's replicas by timestamp. Each node sends its lines in order. Stored lines are merged
//! exactly. Live lines from several nodes can arrive out of order, so they are buffered briefly. A log that cannot be
//! read is reported without affecting the others.

use std::collections::{BTreeSet, VecDeque};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use orca_model::id::{NodeId, ReplicaId, ServiceName};
use orca_model::state::State;
use orca_model::time::Timestamp;
use orca_wire::cause::error_chain;
use orca_wire::message::agent::{AgentRpc, LogLine, LogRead, LogStream, LogsRpc, PastLogs};
use orca_wire::message::client::{LogsQuery, Refused};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tracing::warn;

use crate::auth::{Caller, Object, Verb};
use crate::clock::now;
use crate::core::{Core, ItemStream};
use crate::refusal::{invalid_request, no_service, not_found, operation_failed};

/// How long a live line is buffered for earlier lines from other replicas. Nodes are milliseconds apart.
const REORDER_WINDOW: Duration = Duration::from_millis(150);

/// The capacity of each queue. A line can be up to 1 MiB.
const LINE_QUEUE_CAPACITY: usize = 64;

/// Maximum buffered lines. Further lines are forwarded immediately, in arrival order.
const BUFFERED_LINES_MAX: usize = 10_000;

/// Maximum lines for `tail`, which are held in memory until the last is known.
const TAIL_MAX: u32 = 100_000;

/// Maximum bytes for `tail`: a line can be up to 1 MiB, and any caller with read access can request one.
const TAIL_BYTES_MAX: usize = 64 << 20;

/// The delay before reopening a followed replica's log after it closes. Its container may not exist yet.
const REOPEN_DELAY: Duration = Duration::from_secs(1);

/// The timeout for nodes to list the replicas whose logs they still have.
const PAST_LOGS_TIMEOUT: Duration = Duration::from_secs(5);

/// Consecutive read failures of a followed log that are not reported, because a restarting node is soon back.
const UNREPORTED_FAILURES_MAX: u32 = 1;

/// The reason that a replica's log is incomplete.
#[derive(Debug)]
struct LogReadError {
    replica: ReplicaId,
    node: NodeId,
    node_name: String,
    reason: String,
}

impl fmt::Display for LogReadError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let LogReadError { replica, node_name, reason, .. } = self;
        write!(f, "the log of {replica} on {node_name} could not be read completely: {reason}")
    }
}

/// A replica's log line, or the error that terminates the current read.
type ReadResult = Result<LogLine, LogReadError>;

pub async fn logs(core: &Arc<Core>, caller: &Caller, mut query: LogsQuery) -> Result<ItemStream<LogLine>, Refused> {
    core.authorize(caller, Verb::Logs, Object::Project(&query.service.project))?;
    if query.tail.is_some_and(|tail| tail > TAIL_MAX) {
        return Err(invalid_request(
            format!("at most the last {TAIL_MAX} lines can be requested"),
            Some("use --since"),
        ));
    }

    let state = core.read().await?;
    let service = state.services.get(&query.service);
    let is_module = service.ok_or_else(|| no_service(&query.service))?.spec().is_module();
    let mut sources = current_sources(core, &state, &query);

    // A client that only follows does not receive the logs of removed replicas.
    if !query.follow || query.since.is_some() {
        let past = past_sources(core, &query).await;
        // Nodes keep these logs by name, so they can be those of an earlier project.
        if caller.project.is_some() && past.iter().any(|(removed, _)| !state.placements.contains_key(removed)) {
            query.since = query.since.max(state.history_start(&query.service.project));
        }
        if let Some(replica) = query.replica
            && sources.is_empty()
            && past.iter().any(|(removed, _)| *removed == replica)
        {
            query.follow = false;
        }
        sources.extend(past.into_iter().filter(|(removed, _)| !state.placements.contains_key(removed)));
    }

    if let Some(replica) = query.replica.filter(|_| sources.is_empty()) {
        // The replica's project is no longer known, so this requires cluster-wide read access.
        if caller.project.is_none() && !state.placements.contains_key(&replica) {
            sources = find_log_holders(core, &query.service, replica, is_module).await?;
        }
        // The replica was removed and writes no more lines.
        query.follow = false;
    }

    if sources.is_empty() {
        match query.replica {
            Some(replica) => {
                let message = format!("{} has no replica {replica}, and no node has its log", query.service);
                let history = format!("`orca history {}` shows the last log lines of failed replicas", query.service);
                let hint = format!("`orca ps` lists its replicas; {history}");
                return Err(not_found(message, Some(&hint)));
            }
            None if !query.follow => {
                let hint = Some("`orca why` shows the reason; `orca logs -f` waits for a replica");
                return Err(not_found(format!("{} currently has no replica", query.service), hint));
            }
            None => {}
        }
    }

    let connected = core.sessions.connected_nodes();
    if !query.follow
        && let Some((_, node)) = sources.iter().find(|(_, node)| !connected.contains(node))
        && !sources.iter().any(|(_, node)| connected.contains(node))
    {
        let node = core.raft.state().node_name(*node);
        return Err(operation_failed(format!("the logs are on {node}, which is not connected")));
    }

    let (sender, lines) = mpsc::channel(LINE_QUEUE_CAPACITY);
    let core = core.clone();
    tokio::spawn(async move {
        let task = LogQueryTask { core, query, is_module };
        let closed = sender.clone();
        tokio::select! {
            () = async {
                match task.query.follow {
                    true => task.follow(sources, sender).await,
                    false => task.read(sources, sender).await,
                }
            } => {}
            () = closed.closed() => {}
        }
    });
    Ok(lines)
}

/// The replicas to read and their nodes: those that are placed, and those that a node still reports.
fn current_sources(core: &Core, state: &State, query: &LogsQuery) -> BTreeSet<(ReplicaId, NodeId)> {
    let placed = state.placements_of(&query.service).map(|(replica, placement)| (replica, placement.node));
    let is_selected = |replica: ReplicaId| query.replica.is_none_or(|requested| requested == replica);
    let mut sources: BTreeSet<(ReplicaId, NodeId)> = placed.filter(|(replica, _)| is_selected(*replica)).collect();
    let overview = core.overview.borrow();
    for (node, observed) in overview.inventory.all() {
        let of_service = observed.replicas.iter().filter(|(_, report)| report.service == query.service);
        sources.extend(of_service.filter(|(replica, _)| is_selected(**replica)).map(|(replica, _)| (*replica, node)));
    }
    sources
}

/// The removed replicas of a service, and the nodes that still have their logs. A node that does not respond is treated
/// as having none: its other replicas cannot be read either, which is reported.
async fn past_sources(core: &Arc<Core>, query: &LogsQuery) -> BTreeSet<(ReplicaId, NodeId)> {
    let requests = core.sessions.workers().await.into_iter().map(|node| async move {
        let rpc = AgentRpc::PastLogs(query.service.clone());
        let response = async { core.call_agent(node, &rpc).await.ok()?.next::<PastLogs>().await.ok()? };
        match timeout(PAST_LOGS_TIMEOUT, response).await {
            Ok(Some(PastLogs::Found(replicas))) => replicas.into_iter().map(|replica| (replica, node)).collect(),
            Ok(Some(PastLogs::Failed { reason: failed })) => {
                warn!(node = %core.raft.state().node_name(node), failed, "the logs of removed replicas cannot be read");
                Vec::new()
            }
            Ok(None) | Err(_) => Vec::new(),
        }
    });

    let all = futures_util::future::join_all(requests).await.into_iter().flatten();
    all.filter(|(replica, _)| query.replica.is_none_or(|requested| requested == *replica)).collect()
}

/// The nodes that still have logs of a removed replica. Each is queried for the last line.
async fn find_log_holders(
    core: &Arc<Core>,
    service: &ServiceName,
    replica: ReplicaId,
    is_module: bool,
) -> Result<BTreeSet<(ReplicaId, NodeId)>, Refused> {
    let service = service.clone();
    let rpc = LogsRpc { replica, service, module: is_module, since: None, tail: Some(1), follow: false };

    let mut requests = JoinSet::new();
    for node in core.sessions.workers().await {
        let core = core.clone();
        let rpc = rpc.clone();
        requests.spawn(async move {
            // The receiver stays open, and the queue has room for one line.
            let (sender, _receiver) = mpsc::channel(LINE_QUEUE_CAPACITY);
            let (last, result) = forward_lines(&core, node, rpc, &sender).await;
            result.map(|()| last.map(|_| (replica, node)))
        });
    }

    let mut holders = BTreeSet::new();
    let mut errors = Vec::new();
    while let Some(result) = requests.join_next().await {
        match result {
            Ok(Ok(source)) => holders.extend(source),
            Ok(Err(error)) => errors.push(error),
            // A task that panicked has no result.
            Err(_) => {}
        }
    }

    if holders.is_empty() && !errors.is_empty() {
        return Err(incomplete_logs_error(&errors));
    }
    Ok(holders)
}

fn incomplete_logs_error(errors: &[LogReadError]) -> Refused {
    let messages: Vec<String> = errors.iter().map(ToString::to_string).collect();
    operation_failed(messages.join("; "))
}

struct LogQueryTask {
    core: Arc<Core>,
    query: LogsQuery,
    is_module: bool,
}

impl LogQueryTask {
    /// Sends all stored lines in order, followed by any read errors.
    async fn read(&self, sources: BTreeSet<(ReplicaId, NodeId)>, sender: mpsc::Sender<Result<LogLine, Refused>>) {
        // With `grep`, the tail must be taken after filtering.
        let tail = self.query.tail.filter(|_| self.query.grep.is_none());
        let mut readers = JoinSet::new();
        let mut queues = Vec::new();
        for (replica, node) in sources {
            let (line_sender, lines) = mpsc::channel(LINE_QUEUE_CAPACITY);
            let rpc = self.rpc(replica, self.query.since, tail, false);
            let core = self.core.clone();
            readers.spawn(async move {
                if let (_, Err(error)) = forward_lines(&core, node, rpc, &line_sender).await {
                    // This fails only if the receiver was dropped.
                    let _ = line_sender.send(Err(error)).await;
                }
            });
            queues.push(lines);
        }

        let mut errors = Vec::new();
        let mut heads: Vec<Option<LogLine>> = Vec::new();
        for queue in &mut queues {
            heads.push(next_line(queue, &mut errors).await);
        }

        let tail_length = self.query.tail.map(|tail| usize::try_from(tail).unwrap_or(usize::MAX));
        let mut tail_lines = VecDeque::<LogLine>::new();
        let mut tail_bytes = 0;
        // The newest line of the tail that was dropped because of its size.
        let mut dropped = None;
        loop {
            let earliest = heads.iter().enumerate().filter_map(|(index, head)| Some((head.as_ref()?.at, index))).min();
            let Some((_, index)) = earliest else { break };
            let next = next_line(&mut queues[index], &mut errors).await;
            let Some(line) = std::mem::replace(&mut heads[index], next) else { break };
            if !self.matches(&line) {
                continue;
            }
            match tail_length {
                None => {
                    if sender.send(Ok(line)).await.is_err() {
                        return;
                    }
                }
                Some(tail_length) => {
                    tail_bytes += line.text.len();
                    tail_lines.push_back(line);
                    while (tail_lines.len() > tail_length || tail_bytes > TAIL_BYTES_MAX)
                        && let Some(oldest) = tail_lines.pop_front()
                    {
                        tail_bytes -= oldest.text.len();
                        dropped = (tail_lines.len() < tail_length).then_some(oldest);
                    }
                }
            }
        }

        let notice = dropped.map(|line| {
            let limit = TAIL_BYTES_MAX >> 20;
            let text =
                format!("orca: lines were lost before this one; a tail is limited to {limit} MiB, so use --since");
            LogLine { stream: LogStream::Stderr, text, ..line }
        });
        for line in notice.into_iter().chain(tail_lines) {
            if sender.send(Ok(line)).await.is_err() {
                return;
            }
        }

        if !errors.is_empty() {
            // This fails only if the receiver was dropped.
            let _ = sender.send(Err(incomplete_logs_error(&errors))).await;
        }
    }

    /// Streams live lines from current and future replicas.
    async fn follow(&self, mut sources: BTreeSet<(ReplicaId, NodeId)>, sender: mpsc::Sender<Result<LogLine, Refused>>) {
        let (line_sender, mut lines) = mpsc::channel(LINE_QUEUE_CAPACITY);
        let mut readers = JoinSet::new();
        let start_reader = |readers: &mut JoinSet<()>, replica, node, is_initial| {
            // A replica that appears later is read from the start of its log.
            let (since, tail) = if is_initial { (self.query.since, self.query.tail) } else { (None, None) };
            let rpc = self.rpc(replica, since, tail, true);
            readers.spawn(follow_replica(self.core.clone(), node, rpc, line_sender.clone()));
        };

        for (replica, node) in &sources {
            start_reader(&mut readers, *replica, *node, true);
        }

        let mut states = self.core.raft.watch();
        let mut buffered: Vec<LogLine> = Vec::new();
        let mut flush_at: Option<Instant> = None;
        loop {
            tokio::select! {
                Some(read) = lines.recv() => {
                    // Lines that Orca itself inserts bypass the filter.
                    let line = read.map_or_else(|error| Some(error.line()), |line| self.matches(&line).then_some(line));
                    if let Some(line) = line {
                        buffered.push(line);
                        flush_at.get_or_insert_with(|| Instant::now() + REORDER_WINDOW);
                    }
                    if buffered.len() >= BUFFERED_LINES_MAX {
                        flush_at = Some(Instant::now());
                    }
                }
                () = sleep_until(flush_at.unwrap_or_else(Instant::now)), if flush_at.is_some() => {
                    flush_at = None;
                    // A stable sort: lines with equal timestamps keep their arrival order.
                    buffered.sort_by_key(|line| line.at);
                    for line in buffered.drain(..) {
                        if sender.send(Ok(line)).await.is_err() {
                            return;
                        }
                    }
                }
                changed = states.changed() => {
                    if changed.is_err() {
                        return;
                    }
                    let state = states.borrow_and_update().clone();
                    if self.query.replica.is_none() {
                        for (replica, placement) in state.placements_of(&self.query.service) {
                            if sources.insert((replica, placement.node)) {
                                start_reader(&mut readers, replica, placement.node, false);
                            }
                        }
                    }
                }
                // A reader exits when its replica is removed.
                Some(_) = readers.join_next() => {}
            }
        }
    }

    fn matches(&self, line: &LogLine) -> bool {
        // The missing lines may have matched.
        line.is_gap_notice() || self.query.grep.as_ref().is_none_or(|pattern| line.text.contains(pattern.as_str()))
    }

    fn rpc(&self, replica: ReplicaId, since: Option<Timestamp>, tail: Option<u32>, follow: bool) -> LogsRpc {
        let service: ServiceName = self.query.service.clone();
        LogsRpc { replica, service, module: self.is_module, since, tail, follow }
    }
}

impl LogReadError {
    /// The error as a line in a followed log.
    fn line(&self) -> LogLine {
        let LogReadError { replica, node, .. } = *self;
        LogLine { at: now(), replica, node, stream: LogStream::Stderr, text: format!("orca: {self}; trying again") }
    }
}

/// A replica's next line. A read error is saved in `errors` and reported last.
async fn next_line(queue: &mut mpsc::Receiver<ReadResult>, errors: &mut Vec<LogReadError>) -> Option<LogLine> {
    queue.recv().await?.map_err(|error| errors.push(error)).ok()
}

/// Forwards all lines of one replica. Returns the time of the last line and the result of the read.
async fn forward_lines(
    core: &Core,
    node: NodeId,
    rpc: LogsRpc,
    sender: &mpsc::Sender<ReadResult>,
) -> (Option<Timestamp>, Result<(), LogReadError>) {
    let replica = rpc.replica;
    let read_error = |reason| Err(LogReadError { replica, node, node_name: core.raft.state().node_name(node), reason });
    let mut last_line_at = None;
    let mut stream = match core.call_agent(node, &AgentRpc::Logs(rpc)).await {
        Ok(stream) => stream,
        Err(error) => return (last_line_at, read_error(error_chain(&error))),
    };

    loop {
        match stream.next::<LogRead>().await {
            Ok(Some(LogRead::Line(line))) => {
                last_line_at = Some(line.at);
                if sender.send(Ok(line)).await.is_err() {
                    return (last_line_at, Ok(()));
                }
            }
            Ok(Some(LogRead::Failed { reason: failed })) => return (last_line_at, read_error(failed)),
            Ok(None) => return (last_line_at, Ok(())),
            Err(error) => return (last_line_at, read_error(error_chain(&error))),
        }
    }
}

/// Repeats [`forward_lines`] while the replica is placed, since its container may restart or its node may be unreachable.
async fn follow_replica(core: Arc<Core>, node: NodeId, mut rpc: LogsRpc, sender: mpsc::Sender<ReadResult>) {
    let mut failures = 0;
    loop {
        let replica = rpc.replica;
        let (last_line_at, result) = forward_lines(&core, node, rpc.clone(), &sender).await;
        if let Some(last_line_at) = last_line_at {
            rpc.since = Some(last_line_at + Duration::from_millis(1));
            rpc.tail = None;
        }

        if result.is_ok() || last_line_at.is_some() {
            failures = 0;
        }
        if let Err(error) = result {
            failures += 1;
            if failures == UNREPORTED_FAILURES_MAX + 1 && sender.send(Err(error)).await.is_err() {
                return;
            }
        }

        if !core.raft.state().placements.contains_key(&replica) {
            return;
        }
        sleep(REOPEN_DELAY).await;
    }
}
