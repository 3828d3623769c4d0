//! A feed reads the selected lines of one node, and reconnects while it follows.

use std::sync::Arc;
use std::time::Duration;

use orca_model::collections::SortedSet;
use orca_model::id::{NodeId, ReplicaId, ServiceName};
use orca_model::state::PlacementState;
use orca_model::time::Timestamp;
use orca_wire::cause::error_chain;
use orca_wire::message::agent::AgentRpc;
use orca_wire::message::logs::{
    LogRecord, LogSelection, NodeLogItem, NodeLogSearch, NodeLogSource, RecordRole, ResumePoint, ServiceScope,
};
use tokio::sync::mpsc;
use tokio::time::sleep;

use crate::clock::now;
use crate::core::Core;

/// The capacity of each queue. A line can be up to 1 MiB.
pub const QUEUE_CAPACITY: usize = 64;
/// The delay before a followed log is opened again.
const REOPEN_DELAY: Duration = Duration::from_secs(1);
/// Consecutive read failures of a followed log that are not reported, because a restarting node is soon back.
const UNREPORTED_FAILURES_MAX: u32 = 1;

/// The timeout for a node to acknowledge a search. The merged result waits for it.
const ACKNOWLEDGEMENT_TIMEOUT: Duration = Duration::from_secs(30);
/// The same for a node without a current replica, which must not delay the logs of the others for long.
const OPTIONAL_ACKNOWLEDGEMENT_TIMEOUT: Duration = Duration::from_secs(5);

/// The parameters that all feeds of a search share.
pub struct Search {
    pub core: Arc<Core>,
    pub source: NodeLogSource,
    pub selection: LogSelection,
    pub started: Timestamp,
}

/// The log of one replica on one node.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Location {
    pub node: NodeId,
    pub service: ServiceName,
    pub replica: ReplicaId,
}

#[derive(Debug, Default)]
pub struct Locations {
    /// The nodes that may hold selected logs.
    pub nodes: SortedSet<NodeId>,
    pub current: SortedSet<Location>,
    /// Removed replicas. They are listed only in a search of one service or replica that has no current replica.
    pub past: SortedSet<Location>,
}

#[derive(Debug)]
pub enum FeedItem {
    Record(LogRecord),
    /// The end of the stored lines. A feed that does not follow closes instead.
    CaughtUp,
    /// The result is incomplete, and the search fails with this message after its last line.
    Incomplete(String),
    /// The search is too expensive, and fails with this message immediately.
    LimitExceeded(String),
}

/// The reason why a read ended early.
#[derive(Debug)]
pub enum ReadError {
    /// The node did not start the search.
    Unreachable(String),
    Failed(String),
    LimitExceeded(String),
    /// The search was cancelled.
    Closed,
}

impl From<mpsc::error::SendError<FeedItem>> for ReadError {
    fn from(_: mpsc::error::SendError<FeedItem>) -> ReadError {
        ReadError::Closed
    }
}

impl Search {
    /// The services whose output or requests are read.
    pub fn services(&self) -> &[ServiceScope] {
        match &self.source {
            NodeLogSource::Output(services) | NodeLogSource::Requests { services, .. } => services,
            NodeLogSource::Node => &[],
        }
    }
}

/// Reads the logs of a node, which searches them itself.
pub struct NodeFeed {
    search: Arc<Search>,
    node: NodeId,
    /// The current replicas on the node whose output is read.
    replicas: Vec<Location>,
    sender: mpsc::Sender<FeedItem>,
    position: ResumePoint,
    is_caught_up: bool,
    failures: u32,
    /// Whether the last read failed before the node acknowledged it.
    was_unreachable: bool,
}

impl NodeFeed {
    pub fn new(search: Arc<Search>, node: NodeId, replicas: Vec<Location>, sender: mpsc::Sender<FeedItem>) -> NodeFeed {
        NodeFeed {
            search,
            node,
            replicas,
            sender,
            position: ResumePoint::default(),
            is_caught_up: false,
            failures: 0,
            was_unreachable: false,
        }
    }

    pub async fn run(mut self) -> Result<(), ReadError> {
        let follows = self.search.selection.follow;
        loop {
            let is_last_read = !follows || !self.expects_lines();
            let result = self.read().await;
            if follows {
                self.replicas = self.placed_replicas();
            }
            self.was_unreachable = matches!(result, Err(ReadError::Unreachable(_)));
            match result {
                Ok(()) => {}
                Err(ReadError::Closed) => return Err(ReadError::Closed),
                Err(ReadError::LimitExceeded(reason)) => {
                    return Ok(self.sender.send(FeedItem::LimitExceeded(self.describe(&reason))).await?);
                }
                Err(ReadError::Unreachable(reason)) if !follows && !self.is_required() => {
                    self.sender.send(self.notice(&self.describe(&reason))).await?;
                }
                Err(ReadError::Unreachable(reason) | ReadError::Failed(reason)) => self.report(&reason).await?,
            }

            if is_last_read {
                return Ok(());
            }
            self.finish_stored_lines().await?;
            sleep(REOPEN_DELAY).await;
        }
    }

    /// Whether the node can still store selected lines.
    fn expects_lines(&self) -> bool {
        let state = self.search.core.raft.state();
        let services = self.search.services();
        let names_replicas = !services.is_empty() && services.iter().all(|scope| !scope.replicas.is_empty());
        let mut named = services.iter().flat_map(|scope| &scope.replicas);
        state.nodes.contains_key(&self.node)
            && (!names_replicas || named.any(|replica| state.placements.contains_key(replica)))
    }

    /// The selected replicas that are on the node now. Those that are being removed count only if there is no other.
    fn placed_replicas(&self) -> Vec<Location> {
        let NodeLogSource::Output(services) = &self.search.source else { return Vec::new() };
        let state = self.search.core.raft.state();

        let mut current = Vec::new();
        let mut leaving = Vec::new();
        for scope in services {
            for (replica, placement) in state.placements_of(&scope.service) {
                if placement.node != self.node || !(scope.replicas.is_empty() || scope.replicas.contains(&replica)) {
                    continue;
                }

                let is_leaving = matches!(placement.state, PlacementState::Drain { .. } | PlacementState::Stop { .. });
                let list = if is_leaving { &mut leaving } else { &mut current };
                list.push(Location { node: self.node, service: scope.service.clone(), replica });
            }
        }
        if current.is_empty() { leaving } else { current }
    }

    async fn read(&mut self) -> Result<(), ReadError> {
        let core = self.search.core.clone();
        let rpc = AgentRpc::SearchLogs(Box::new(self.remaining_search()));
        let opened = core.call_agent(self.node, &rpc).await;
        let mut stream = opened.map_err(|error| ReadError::Unreachable(error_chain(&error)))?;
        let deadline = if self.is_required() { ACKNOWLEDGEMENT_TIMEOUT } else { OPTIONAL_ACKNOWLEDGEMENT_TIMEOUT };
        let first = stream.next_with_timeout::<NodeLogItem>(deadline).await;
        let mut next = Some(first.map_err(|error| ReadError::Unreachable(error_chain(&error)))?);
        if self.was_unreachable {
            self.failures = 0;
        }

        while let Some(item) = next {
            match item {
                NodeLogItem::Records(records) => self.forward(records).await?,
                NodeLogItem::CaughtUp(at) => {
                    self.position.advance(at);
                    self.finish_stored_lines().await?;
                }
                NodeLogItem::Failed { reason } => return Err(ReadError::Failed(reason)),
                NodeLogItem::LimitExceeded { reason } => return Err(ReadError::LimitExceeded(reason)),
            }
            next = stream.next().await.map_err(|error| ReadError::Failed(error_chain(&error)))?;
        }
        Ok(())
    }

    fn remaining_search(&mut self) -> NodeLogSearch {
        let mut source = self.search.source.clone();
        let mut selection = self.search.selection.clone();
        // The tail has been sent, so a node that was unreachable contributes only newer lines.
        let after_tail = (self.is_caught_up && selection.tail.is_some()).then_some(self.search.started);
        if let Some(at) = self.position.resume().or(after_tail) {
            selection.since = selection.since.max(Some(at));
            selection.tail = None;
            // Replicas that started after the search are not among its current ones.
            if let NodeLogSource::Output(services) = &mut source {
                services.iter_mut().for_each(|scope| scope.includes_past = true);
            }
        }
        NodeLogSearch { source, selection }
    }

    async fn forward(&mut self, records: Vec<LogRecord>) -> Result<(), ReadError> {
        for mut record in records {
            record.node = self.node;
            // A notice can be dated after the lines that follow it.
            if record.role == RecordRole::Notice || self.position.accept(record.at, (record.replica, &record.text)) {
                self.failures = 0;
                self.sender.send(FeedItem::Record(record)).await?;
            }
        }
        Ok(())
    }

    async fn finish_stored_lines(&mut self) -> Result<(), ReadError> {
        if !std::mem::replace(&mut self.is_caught_up, true) {
            self.sender.send(FeedItem::CaughtUp).await?;
        }
        Ok(())
    }

    async fn report(&mut self, reason: &str) -> Result<(), ReadError> {
        let message = self.describe(reason);
        self.failures = self.failures.saturating_add(1);
        if !self.search.selection.follow {
            self.sender.send(FeedItem::Incomplete(message)).await?;
        } else if self.failures == UNREPORTED_FAILURES_MAX + 1 {
            self.sender.send(self.notice(&format!("{message}; trying again"))).await?;
        }
        Ok(())
    }

    /// Whether the node is known to hold selected logs.
    fn is_required(&self) -> bool {
        !self.replicas.is_empty() || self.search.source == NodeLogSource::Node
    }

    fn describe(&self, reason: &str) -> String {
        let node = self.search.core.raft.state().node_name(self.node);
        let replicas: Vec<String> = self.replicas.iter().map(|location| location.replica.to_string()).collect();
        let logs = match (&self.search.source, replicas.as_slice()) {
            (NodeLogSource::Node, _) => format!("the log of node {node}"),
            (NodeLogSource::Requests { .. }, _) => format!("the request log of {node}"),
            (NodeLogSource::Output(_), []) => format!("any logs of past replicas on {node}"),
            (NodeLogSource::Output(_), [replica]) => format!("the log of {replica} on {node}"),
            (NodeLogSource::Output(_), _) => format!("the logs of {} on {node}", replicas.join(", ")),
        };
        format!("{logs} could not be read completely: {reason}")
    }

    fn notice(&self, message: &str) -> FeedItem {
        let location = self.replicas.first();
        FeedItem::Record(LogRecord {
            service: location.map(|location| location.service.clone()),
            replica: location.map(|location| location.replica),
            ..LogRecord::notice(now(), self.node, message)
        })
    }
}
