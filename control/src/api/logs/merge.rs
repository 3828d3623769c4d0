//! Merges the feeds of a search by time. Stored lines are merged exactly. Live lines from several nodes can arrive out
//! of order, so they are buffered briefly.

use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{BoxStream, SelectAll, StreamExt as _};
use orca_model::collections::{SortedMap, SortedSet, StableSort as _};
use orca_model::id::{Label, NodeId};
use orca_model::state::State;
use orca_task::SpawnBoxed as _;
use orca_wire::message::client::Refused;
use orca_wire::message::logs::{LogRecord, NodeLogSource};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use super::feed::{FeedItem, Location, Locations, NodeFeed, QUEUE_CAPACITY, ReadError, Search};
use super::tail::Tail;
use crate::clock::now;
use crate::refusal::operation_failed;

/// How long a live line is buffered for earlier lines from other replicas. Nodes are milliseconds apart.
const REORDER_WINDOW: Duration = Duration::from_millis(150);
/// Maximum memory for buffered live lines. When it is reached, they are forwarded immediately.
const BUFFERED_BYTES_MAX: usize = 8 << 20;
/// How long a search continues to follow after its `until`, so that the last lines arrive.
const UNTIL_GRACE: Duration = Duration::from_secs(2);
/// Limits the timer for `until`, which can be any time.
const FOLLOW_TIME_MAX: Duration = Duration::from_secs(365 * 24 * 60 * 60);

type Output = mpsc::Sender<Result<LogRecord, Refused>>;

/// The reason why a search ends early.
enum Stop {
    ClientLeft,
    Failed(String),
}

/// The running feeds. Dropping them cancels the requests to the nodes.
struct Feeds {
    search: Arc<Search>,
    tasks: JoinSet<Result<(), ReadError>>,
    /// The nodes that have a [`NodeFeed`].
    nodes: SortedSet<NodeId>,
}

pub async fn run(search: Arc<Search>, locations: Locations, output: &Output) {
    let state = search.core.raft.state();
    let owners = project_owners(&search, &state);
    let mut feeds = Feeds { search: search.clone(), tasks: JoinSet::new(), nodes: SortedSet::new() };
    let mut queues = feeds.start(locations);

    let mut result = send_stored(&search, &mut queues, output).await;
    if result.is_ok() && search.selection.follow {
        result = send_live(feeds, queues, owners, output).await;
    }
    if let Err(Stop::Failed(message)) = result {
        // This fails only if the receiver was dropped.
        let _ = output.send(Err(operation_failed(message))).await;
    }
}

/// The projects whose permissions apply to the search. They change if a preview takes or releases a name.
fn project_owners(search: &Search, state: &State) -> Vec<Label> {
    search.services().iter().map(|scope| state.owner(&scope.service.project).clone()).collect()
}

impl Feeds {
    fn start(&mut self, locations: Locations) -> Vec<mpsc::Receiver<FeedItem>> {
        let Locations { nodes, mut current, past: _ } = locations;
        current.retain(|_| matches!(self.search.source, NodeLogSource::Output(_)));

        let mut queues = Vec::new();
        for node in nodes {
            let replicas = current.iter().filter(|location| location.node == node).cloned().collect();
            queues.push(self.start_node(node, replicas));
        }
        queues
    }

    fn start_node(&mut self, node: NodeId, replicas: Vec<Location>) -> mpsc::Receiver<FeedItem> {
        let (sender, queue) = mpsc::channel(QUEUE_CAPACITY);
        self.nodes.insert(node);
        self.tasks.spawn_boxed(NodeFeed::new(self.search.clone(), node, replicas, sender).run());
        queue
    }

    /// Starts feeds for the nodes that have joined.
    fn start_new(&mut self, state: &State) -> Vec<mpsc::Receiver<FeedItem>> {
        let search = self.search.clone();
        let mut queues = Vec::new();
        match &search.source {
            NodeLogSource::Node => {}
            NodeLogSource::Requests { .. } => {
                for node in state.nodes.keys() {
                    if !state.is_witness(*node) && !self.nodes.contains(node) {
                        queues.push(self.start_node(*node, Vec::new()));
                    }
                }
            }
            NodeLogSource::Output(services) => {
                for scope in services.iter().filter(|scope| scope.replicas.is_empty()) {
                    for (replica, placement) in state.placements_of(&scope.service) {
                        let location = Location { node: placement.node, service: scope.service.clone(), replica };
                        if !self.nodes.contains(&placement.node) {
                            queues.push(self.start_node(placement.node, vec![location]));
                        }
                    }
                }
            }
        }
        queues
    }
}

/// Sends the stored lines in order. Read errors are reported after the last line.
async fn send_stored(search: &Search, queues: &mut [mpsc::Receiver<FeedItem>], output: &Output) -> Result<(), Stop> {
    let mut errors = Vec::new();
    let mut heads = SortedMap::new();
    for (index, queue) in queues.iter_mut().enumerate() {
        heads.extend(next_stored(queue, &mut errors).await?.map(|record| ((record.at, index), record)));
    }

    let mut tail = search.selection.tail.map(|length| Tail::new(length, &search.selection));
    while let Some(((_, index), record)) = heads.pop_first() {
        match &mut tail {
            Some(tail) => tail.push(record),
            None => send(output, record).await?,
        }
        heads.extend(next_stored(&mut queues[index], &mut errors).await?.map(|record| ((record.at, index), record)));
    }

    for record in tail.map(Tail::finish).unwrap_or_default() {
        send(output, record).await?;
    }
    if errors.is_empty() { Ok(()) } else { Err(Stop::Failed(errors.join("; "))) }
}

async fn next_stored(
    queue: &mut mpsc::Receiver<FeedItem>,
    errors: &mut Vec<String>,
) -> Result<Option<LogRecord>, Stop> {
    loop {
        match queue.recv().await {
            Some(FeedItem::Record(record)) => return Ok(Some(record)),
            Some(FeedItem::Incomplete(message)) => errors.push(message),
            Some(FeedItem::LimitExceeded(message)) => return Err(Stop::Failed(message)),
            Some(FeedItem::CaughtUp) | None => return Ok(None),
        }
    }
}

/// Sends new lines of current and future replicas.
async fn send_live(
    mut feeds: Feeds,
    queues: Vec<mpsc::Receiver<FeedItem>>,
    owners: Vec<Label>,
    output: &Output,
) -> Result<(), Stop> {
    let search = feeds.search.clone();
    let mut items: SelectAll<_> = queues.into_iter().map(into_stream).collect();
    let mut states = search.core.raft.watch();
    // Replicas may have been placed while the stored lines were sent.
    states.mark_changed();
    let remaining = search.selection.until.map(|until| until.since(now()).min(FOLLOW_TIME_MAX));
    let end_at = remaining.map(|remaining| Instant::now() + remaining + UNTIL_GRACE);

    let mut buffer = ReorderBuffer { window: REORDER_WINDOW, ..ReorderBuffer::default() };
    loop {
        tokio::select! {
            Some(item) = items.next() => match item {
                FeedItem::Record(record) => buffer.push(record, output).await?,
                FeedItem::CaughtUp => {}
                FeedItem::Incomplete(message) | FeedItem::LimitExceeded(message) => {
                    buffer.flush(output).await?;
                    return Err(Stop::Failed(message));
                }
            },
            () = sleep_until(buffer.flush_at.unwrap_or_else(Instant::now)), if buffer.flush_at.is_some() => {
                buffer.flush(output).await?;
            }
            () = sleep_until(end_at.unwrap_or_else(Instant::now)), if end_at.is_some() => {
                return buffer.flush(output).await;
            }
            changed = states.changed() => {
                let state = states.borrow_and_update().clone();
                if changed.is_err() || project_owners(&search, &state) != owners {
                    return buffer.flush(output).await;
                }
                buffer.window = reorder_window(&search, &state);
                items.extend(feeds.start_new(&state).into_iter().map(into_stream));
            }
            Some(_) = feeds.tasks.join_next() => {}
        }
    }
}

/// The lines of a single replica arrive in order.
fn reorder_window(search: &Search, state: &State) -> Duration {
    let NodeLogSource::Output(services) = &search.source else { return REORDER_WINDOW };
    let mut replicas = services.iter().flat_map(|scope| {
        let placed = state.placements_of(&scope.service).map(|(replica, _)| replica);
        placed.filter(|replica| scope.replicas.is_empty() || scope.replicas.contains(replica))
    });
    if replicas.nth(1).is_some() { REORDER_WINDOW } else { Duration::ZERO }
}

fn into_stream(mut queue: mpsc::Receiver<FeedItem>) -> BoxStream<'static, FeedItem> {
    futures_util::stream::poll_fn(move |context| queue.poll_recv(context)).boxed()
}

#[derive(Default)]
struct ReorderBuffer {
    window: Duration,
    records: Vec<LogRecord>,
    bytes: usize,
    flush_at: Option<Instant>,
}

impl ReorderBuffer {
    async fn push(&mut self, record: LogRecord, output: &Output) -> Result<(), Stop> {
        self.bytes += size_of::<LogRecord>() + record.text.len();
        self.records.push(record);
        self.flush_at.get_or_insert_with(|| Instant::now() + self.window);
        if self.bytes >= BUFFERED_BYTES_MAX {
            self.flush(output).await?;
        }
        Ok(())
    }

    async fn flush(&mut self, output: &Output) -> Result<(), Stop> {
        let mut records = std::mem::take(&mut self.records);
        self.bytes = 0;
        self.flush_at = None;

        // A stable sort: lines with equal timestamps keep their arrival order.
        records.stable_sort_by_key(|record| record.at);
        for record in records {
            send(output, record).await?;
        }
        Ok(())
    }
}

async fn send(output: &Output, record: LogRecord) -> Result<(), Stop> {
    output.send(Ok(record)).await.map_err(|_| Stop::ClientLeft)
}
