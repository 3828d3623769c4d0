//! Reads the output of one replica from a node that cannot search its logs. The server applies the filters instead.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use orca_logs::matcher::{TIME_LIMIT_MESSAGE, remaining_time};
use orca_wire::Stream;
use orca_wire::cause::error_chain;
use orca_wire::message::agent::{AgentRpc, LogRead, LogsRpc};
use orca_wire::message::logs::{LogRecord, RecordRole, ResumePoint};
use tokio::sync::mpsc;
use tokio::time::sleep;

use super::context::ContextSelector;
use super::feed::{FeedItem, Location, REOPEN_DELAY, ReadError, Search, UNREPORTED_FAILURES_MAX};
use crate::clock::now;

/// The size at which a batch is matched. A cancelled search continues only until the end of its batch.
const BATCH_BYTES: usize = 32 << 10;

pub struct ReplicaFeed {
    search: Arc<Search>,
    location: Location,
    sender: mpsc::Sender<FeedItem>,
    position: ResumePoint,
    context: ContextSelector,
    started: Instant,
    matching_time: Duration,
    failures: u32,
}

/// The lines that were received without waiting.
struct Batch {
    records: Vec<LogRecord>,
    /// The result of the read, if it ended.
    end: Option<Result<(), ReadError>>,
}

impl ReplicaFeed {
    pub fn new(search: Arc<Search>, location: Location, sender: mpsc::Sender<FeedItem>) -> ReplicaFeed {
        ReplicaFeed {
            context: ContextSelector::new(&search.selection),
            search,
            location,
            sender,
            position: ResumePoint::default(),
            started: Instant::now(),
            matching_time: Duration::ZERO,
            failures: 0,
        }
    }

    /// Reads a replica that existed when the search started.
    pub async fn run(mut self) -> Result<(), ReadError> {
        let selection = &self.search.selection;
        // With a filter, the tail must be taken after filtering.
        let tail = selection.tail.filter(|_| selection.pattern.is_none() && selection.until.is_none());
        let result = self.read(tail, false).await;
        self.report(result).await?;

        if self.search.selection.follow {
            self.sender.send(FeedItem::CaughtUp).await?;
            self.follow(tail).await?;
        }
        Ok(())
    }

    /// Follows the log while the replica is placed, since its container may restart or its node may be unreachable.
    pub async fn follow(mut self, tail: Option<u32>) -> Result<(), ReadError> {
        while self.search.core.raft.state().placements.contains_key(&self.location.replica) {
            let result = self.read(tail, true).await;
            self.report(result).await?;
            sleep(REOPEN_DELAY).await;
        }

        // The replica may have written its last lines during the delay.
        let result = self.read(tail, false).await;
        self.report(result).await
    }

    async fn read(&mut self, tail: Option<u32>, follow: bool) -> Result<(), ReadError> {
        let core = self.search.core.clone();
        let Location { node, service, replica } = self.location.clone();
        let module = core.raft.state().services.get(&service).is_some_and(|deployed| deployed.spec().is_module());
        let scope = self.search.services().iter().find(|scope| scope.service == service);
        let history_start =
            scope.filter(|scope| !scope.current.contains(&replica)).and_then(|scope| scope.history_start);

        let resume_at = self.position.resume();
        let since = self.search.selection.since.max(history_start).max(resume_at);
        let tail = tail.filter(|_| resume_at.is_none());
        let rpc = AgentRpc::Logs(LogsRpc { replica, service, module, since, tail, follow });
        let opened = core.call_agent(node, &rpc).await;
        let mut stream = opened.map_err(|error| ReadError::Unreachable(error_chain(&error)))?;

        loop {
            let Batch { records, end } = self.receive(&mut stream).await;
            self.forward(records).await?;
            if let Some(result) = end {
                return result;
            }
        }
    }

    async fn receive(&mut self, stream: &mut Stream) -> Batch {
        let mut records = Vec::new();
        let mut bytes = 0;
        let mut received = Some(stream.next::<LogRead>().await);
        while let Some(item) = received {
            let line = match item {
                Ok(Some(LogRead::Line(line))) => line,
                Ok(Some(LogRead::Failed { reason })) => {
                    return Batch { records, end: Some(Err(ReadError::Failed(reason))) };
                }
                Ok(None) => return Batch { records, end: Some(Ok(())) },
                Err(error) => return Batch { records, end: Some(Err(ReadError::Failed(error_chain(&error)))) },
            };

            bytes += size_of::<LogRecord>() + line.text.len();
            if self.position.accept(line.at, &line.text) {
                self.failures = 0;
                records.push(line.into_record(self.location.service.clone()));
            }
            received = if bytes < BATCH_BYTES { stream.next::<LogRead>().now_or_never() } else { None };
        }
        Batch { records, end: None }
    }

    async fn forward(&mut self, mut records: Vec<LogRecord>) -> Result<(), ReadError> {
        records.retain(|record| self.search.selection.until.is_none_or(|until| record.at < until));
        if self.search.selection.pattern.is_some() && !records.is_empty() {
            records = self.classify(records).await?;
        }

        for record in records {
            for selected in self.context.push(record) {
                self.sender.send(FeedItem::Record(selected)).await?;
            }
        }
        Ok(())
    }

    /// Marks the lines that do not match as context.
    async fn classify(&mut self, mut records: Vec<LogRecord>) -> Result<Vec<LogRecord>, ReadError> {
        let matcher = self.search.matcher.clone();
        let matching = orca_task::spawn_blocking(move || {
            let start = Instant::now();
            for record in &mut records {
                if record.role == RecordRole::Match && !matcher.matches(record.text.as_bytes()) {
                    record.role = RecordRole::Context;
                }
            }
            (records, start.elapsed())
        });

        let (records, duration) = matching.await.map_err(|error| ReadError::Failed(error.to_string()))?;
        self.matching_time += duration;
        if remaining_time(self.matching_time, self.started.elapsed()).is_zero() {
            return Err(ReadError::LimitExceeded(TIME_LIMIT_MESSAGE.to_owned()));
        }
        Ok(records)
    }

    /// Reports a failed read. Returns an error if the feed must stop.
    async fn report(&mut self, result: Result<(), ReadError>) -> Result<(), ReadError> {
        let reason = match result {
            Ok(()) => {
                self.failures = 0;
                return Ok(());
            }
            Err(ReadError::Closed) => return Err(ReadError::Closed),
            Err(ReadError::LimitExceeded(reason)) => {
                self.sender.send(FeedItem::LimitExceeded(self.describe(&reason))).await?;
                return Err(ReadError::Closed);
            }
            Err(ReadError::Unreachable(reason) | ReadError::Failed(reason)) => reason,
        };

        let message = self.describe(&reason);
        self.failures = self.failures.saturating_add(1);
        if !self.search.selection.follow {
            self.sender.send(FeedItem::Incomplete(message)).await?;
        } else if self.failures == UNREPORTED_FAILURES_MAX + 1 {
            let Location { node, service, replica } = self.location.clone();
            let notice = LogRecord::notice(now(), node, &format!("{message}; trying again"));
            let notice = LogRecord { service: Some(service), replica: Some(replica), ..notice };
            self.sender.send(FeedItem::Record(notice)).await?;
        }
        Ok(())
    }

    fn describe(&self, reason: &str) -> String {
        let node = self.search.core.raft.state().node_name(self.location.node);
        format!("the log of {} on {node} could not be read completely: {reason}", self.location.replica)
    }
}
