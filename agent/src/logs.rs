//! Exports replica logs to the external collectors in `[observability]`. Each replica has one [`Follower`] that reads
//! its log, and each collector has one queue and one sender task. [`Outbox`] decides which lines are dropped, counted
//! or retried. Replicas and the proxy never wait for the export.
//!
//! A line is *settled* for a collector when the collector has acknowledged it or it was counted as lost. A collector's
//! *position* in a replica's log is the point up to which all lines are settled.
//!
//! A *loss* describes lines that a collector will never receive. It is reported to the collector as a log line.
//!
//! Each collector's position is stored on disk. After a restart, the export resumes from Docker's logs or Orca's own
//! files, so the last second may be delivered twice.

mod follow;
mod outbox;
mod position;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use http::{HeaderMap, HeaderName};
use orca_logs::Logs;
use orca_model::collections::SortedMap;
use orca_model::desired::{DesiredState, Workload};
use orca_model::id::{DesiredStateVersion, ReplicaId, ServiceName};
use orca_model::report::log_export::{ExportPosition, ExportResult, ExportStatus, LogStream, Loss};
use orca_model::spec::observability::Collector as Protocol;
use orca_model::template::ResolveError;
use orca_model::time::Timestamp;
use orca_outbound::Client;
use orca_outbound::collector::{self, Collector, Delivery, Group, Label};
use orca_task::SpawnBoxed as _;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval};
use tracing::{info, warn};

use self::follow::Follower;
use self::outbox::{ExportBatch, Line, Outbox};
use self::position::{Progress, Store};
use crate::clock::{monotonic_now, now, sleep_until_deadline};
use crate::docker::Docker;

/// The export's memory budget: the lines queued for all collectors, one JSON batch for each, and allocator overhead (a
/// third, as measured by `bench/forward.sh`).
pub const BYTES_MAX: usize = 32 << 20;
/// The part of the budget for queued lines. The collectors have equal shares of it.
const QUEUED_BYTES_MAX: usize = BYTES_MAX / 8 * 5;

/// The interval between saves of the collectors' positions.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);

/// Why the headers for the collectors cannot be built.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum HeaderError {
    #[error("secret {0} is required by the collector's headers but is not set: `orca secrets set {0} --settings`")]
    SecretMissing(String),
    #[error(transparent)]
    TooLarge(ResolveError),
    #[error("invalid HTTP header name")]
    InvalidName,
    #[error("the header {0} has an invalid value")]
    InvalidValue(HeaderName),
}

/// The replicas to export and their collectors.
#[derive(Debug, Clone, PartialEq, Eq)]
struct ExportConfig {
    /// The node's name.
    node: String,
    collectors: Vec<(Protocol, String)>,
    /// The headers with secrets resolved, or the reason they are unavailable.
    headers: Result<HeaderMap, HeaderError>,
    replicas: SortedMap<ReplicaId, Source>,
}

impl Default for ExportConfig {
    fn default() -> ExportConfig {
        ExportConfig {
            node: String::new(),
            collectors: Vec::new(),
            headers: Ok(HeaderMap::new()),
            replicas: SortedMap::new(),
        }
    }
}

/// The replica that writes a log.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Source {
    service: ServiceName,
    is_module: bool,
}

/// The log exporter; cheap to clone. It sends nothing until [`run`](LogExporter::run) is called.
#[derive(Debug, Clone, Default)]
pub struct LogExporter(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    /// `None` until the first desired state arrives.
    config: watch::Sender<Option<ExportConfig>>,
    /// The number of replica starts. A replica that had exited may write again after one.
    replica_starts: watch::Sender<u64>,
    queues: Mutex<Vec<Arc<Queue>>>,
}

/// The lines for one collector.
#[derive(Debug)]
struct Queue {
    protocol: Protocol,
    address: String,
    state: Mutex<QueueState>,
    /// Notified when the next send is due earlier than scheduled.
    wakeup: Notify,
}

#[derive(Debug)]
struct QueueState {
    outbox: Outbox,
    /// The collector's stored position in each replica's log when this queue was opened. Lines up to it are skipped.
    /// An entry is removed when the first newer line arrives.
    resume_positions: SortedMap<ReplicaId, ExportPosition>,
    /// Why the last delivery failed, or why the collector rejected some of its lines.
    error: Option<String>,
    /// The node's name.
    node: String,
    headers: Result<HeaderMap, HeaderError>,
}

/// A batch that is being delivered, possibly in several requests.
#[derive(Debug)]
struct Transfer {
    export_batch: ExportBatch,
    /// Which of the batch's requests have succeeded. It is unrelated to the [`Progress`] that is stored on disk.
    progress: collector::Progress,
}

impl LogExporter {
    /// Applies the desired state's export settings. `headers` are the collectors' headers, with secrets resolved.
    pub fn apply(&self, desired: &DesiredState, headers: Result<HeaderMap, HeaderError>) {
        // This is the empty default. Its lack of collectors would disable the export and delete the stored positions.
        if desired.number == DesiredStateVersion::default() {
            return;
        }

        let replicas = desired.replicas.iter().map(|(id, replica)| {
            let is_module = matches!(replica.workload, Workload::Module(_));
            (*id, Source { service: replica.service.clone(), is_module })
        });
        let collectors =
            desired.log_destinations.to.collectors().map(|(protocol, address)| (protocol, address.to_owned()));
        let collectors: Vec<_> = collectors.collect();
        let config = match collectors.is_empty() {
            true => ExportConfig::default(),
            false => ExportConfig {
                node: desired.log_destinations.node.clone(),
                collectors,
                headers,
                replicas: replicas.collect(),
            },
        };

        self.0.config.send_if_modified(|current| {
            let has_changed = current.as_ref() != Some(&config);
            *current = Some(config);
            has_changed
        });
    }

    /// Notifies the exporter that a replica has started.
    pub fn notify_replica_started(&self) {
        self.0.replica_starts.send_modify(|count| *count += 1);
    }

    /// The export status of each collector.
    pub fn statuses(&self) -> Vec<ExportStatus> {
        let queues = self.0.queues.lock();
        let statuses = queues.iter().map(|queue| {
            let state = queue.state.lock();
            let counts = state.outbox.counts();
            ExportStatus {
                to: queue.address.clone(),
                acknowledged: counts.acknowledged,
                lost: counts.lost,
                queued: counts.queued,
                error_message: state.error.clone(),
            }
        });
        statuses.collect()
    }

    /// Exports logs whenever a collector is configured, and stores the positions in `file`. Never returns.
    pub async fn run(self, docker: Docker, logs: Logs, file: PathBuf) {
        let store = Store::new(file);
        let mut config_updates = self.0.config.subscribe();
        loop {
            let collector_count = config_updates.borrow_and_update().as_ref().map(|config| config.collectors.len());
            match collector_count {
                // No desired state has arrived yet, so the stored positions may still be needed.
                None => {}
                // If the export is enabled again, it starts with the lines written from then on.
                Some(0) => {
                    store.remove().await;
                    self.0.queues.lock().clear();
                }
                // `export` returns when the last collector is removed, which the next iteration handles.
                Some(_) => {
                    Box::pin(self.export(&docker, &logs, &store)).await;
                    continue;
                }
            }
            if config_updates.changed().await.is_err() {
                return std::future::pending().await;
            }
        }
    }

    /// Runs while any collector is configured. It opens queues and starts followers whenever the configuration
    /// changes, and stores the positions every [`SAVE_INTERVAL`].
    async fn export(&self, docker: &Docker, logs: &Logs, store: &Store) {
        let mut config_updates = self.0.config.subscribe();

        // The progress as it is on disk. `since` is when the export was enabled; earlier lines are not exported.
        let mut progress = store.read().await;
        let since = progress.since;

        let mut followers = JoinSet::new();
        let mut senders = JoinSet::new();
        // A replica enters `followed` when its follower starts. When the replica is removed, its follower returns the
        // position of the last line, which enters `finished`. The replica leaves both maps once that line is settled.
        let mut followed = SortedMap::new();
        let mut finished: SortedMap<ReplicaId, ExportPosition> = SortedMap::new();

        let mut save_interval = interval(SAVE_INTERVAL);
        save_interval.set_missed_tick_behavior(MissedTickBehavior::Delay);

        let mut has_new_config = true;
        loop {
            if has_new_config {
                let config = config_updates.borrow_and_update().clone().unwrap_or_default();
                if config.collectors.is_empty() {
                    return;
                }
                self.open_queues(&config, &progress, &mut senders);

                // The saved progress also lists removed replicas, which may still have lines that no collector has
                // received. Those are followed as containers: Docker does not find them, so their lines are read from
                // the log store. A desired replica comes first in the chain, so its saved entry is skipped.
                let saved = progress.services.clone().into_iter();
                let saved = saved.map(|(id, service)| (id, Source { service, is_module: false }));
                for (replica, source) in config.replicas.into_iter().chain(saved) {
                    if followed.contains_key(&replica) || finished.contains_key(&replica) {
                        continue;
                    }
                    followed.insert(replica, source.service.clone());
                    // Start at the position of the slowest collector.
                    let position =
                        progress.earliest_position(replica).unwrap_or(ExportPosition { at: since, lines: 0 });
                    let docker = docker.clone();
                    let logs = logs.clone();
                    let follower = Follower { log_exporter: self.clone(), docker, logs, replica, source, position };
                    followers.spawn_boxed(follower.run());
                }
            }

            has_new_config = tokio::select! {
                changed = config_updates.changed() => match changed {
                    Ok(()) => true,
                    Err(_) => return std::future::pending().await,
                },
                Some(follower) = followers.join_next() => {
                    if let Ok((replica, position)) = follower {
                        finished.insert(replica, position);
                    }
                    false
                }
                _ = save_interval.tick() => {
                    let latest = self.collect_progress(since, &mut followed, &mut finished);
                    if latest != progress {
                        store.write(&latest).await;
                        progress = latest;
                    }
                    false
                }
            };
        }
    }

    /// Opens one queue per collector. Existing collectors keep their queued lines.
    fn open_queues(&self, config: &ExportConfig, progress: &Progress, senders: &mut JoinSet<()>) {
        let mut queues = self.0.queues.lock();

        queues.retain(|queue| {
            let is_configured = config.collectors.iter().any(|collector| queue.is_for(collector));
            if !is_configured {
                info!(to = queue.address, "stopped exporting logs to a collector");
                // The sender task wakes up, finds that it has the only reference to the queue, and exits.
                queue.wakeup.notify_one();
            }
            is_configured
        });

        // Open the missing queues, and update the settings of all.
        for collector in &config.collectors {
            let bytes_max = QUEUED_BYTES_MAX / config.collectors.len();
            let existing = queues.iter().find(|queue| queue.is_for(collector)).cloned();
            let queue = existing.unwrap_or_else(|| {
                let resume_positions = progress.positions_of(collector).cloned().unwrap_or_default();
                // Only the outbox advances its copy of the positions.
                let state = QueueState {
                    outbox: Outbox::new(bytes_max, resume_positions.clone(), progress.loss_for_collector(collector)),
                    resume_positions,
                    error: None,
                    node: String::new(),
                    headers: Ok(HeaderMap::new()),
                };
                let (protocol, address) = collector.clone();
                let queue = Arc::new(Queue { protocol, address, state: Mutex::new(state), wakeup: Notify::new() });
                queues.push(Arc::clone(&queue));
                senders.spawn_boxed(Arc::clone(&queue).send_batches());
                queue
            });

            let mut state = queue.state.lock();
            state.outbox.set_bytes_max(bytes_max);
            state.node = config.node.clone();
            state.headers = config.headers.clone();
        }
    }

    /// Removes the finished replicas whose lines are all settled from both maps, and returns the progress to save.
    fn collect_progress(
        &self,
        since: Timestamp,
        followed: &mut SortedMap<ReplicaId, ServiceName>,
        finished: &mut SortedMap<ReplicaId, ExportPosition>,
    ) -> Progress {
        let queues = self.0.queues.lock();
        finished.retain(|replica, last_read| {
            let is_fully_exported = is_settled(&queues, *replica, *last_read);
            if is_fully_exported {
                followed.remove(replica);
            }
            !is_fully_exported
        });

        let mut collectors = SortedMap::new();
        let mut losses = SortedMap::new();
        for queue in queues.iter() {
            let mut state = queue.state.lock();
            state.outbox.retain_settled(|replica| followed.contains_key(&replica));
            collectors.insert(queue.key(), state.outbox.settled().clone());
            losses.extend(state.outbox.unreported_loss().map(|loss| (queue.key(), loss)));
        }

        Progress { since, services: followed.clone(), collectors, losses }
    }

    /// Reports a gap in a replica's log to each collector that had not passed it before a restart.
    fn enqueue_loss(&self, replica: ReplicaId, loss: Loss) {
        warn!(%replica, %loss, "a container's log was rotated before it could be exported");
        for queue in self.0.queues.lock().iter() {
            let mut state = queue.state.lock();
            if state.resume_positions.get(&replica).is_none_or(|exported| exported.at < loss.until) {
                state.outbox.put_loss(loss);
                queue.wakeup.notify_one();
            }
        }
    }

    /// Queues the line for each collector. `position` is its position in the replica's log.
    fn enqueue_line(&self, line: Line<'_>, position: ExportPosition) {
        for queue in self.0.queues.lock().iter() {
            let mut state = queue.state.lock();
            // A follower resumes at the position of the slowest collector, so this one may have the line already.
            if state.resume_positions.get(&line.replica).is_some_and(|exported| position <= *exported) {
                continue;
            }
            state.resume_positions.remove(&line.replica);

            // The sender task sleeps until the next batch is due, so it is woken only if that time changes.
            let previously_due = state.outbox.poll_timeout();
            state.outbox.put(line, monotonic_now());
            if state.outbox.poll_timeout() != previously_due {
                queue.wakeup.notify_one();
            }
        }
    }
}

impl Queue {
    fn is_for(&self, (protocol, address): &(Protocol, String)) -> bool {
        self.protocol == *protocol && self.address == *address
    }

    fn key(&self) -> String {
        position::collector_key(self.protocol, &self.address)
    }

    /// Sends batches until this task holds the only reference to the queue.
    async fn send_batches(self: Arc<Self>) {
        let client = match orca_task::spawn_blocking(|| Client::new(None)).await {
            Ok(client) => client,
            Err(error) => return warn!(%error, "cannot export logs"),
        };

        // The transfer that failed last and will be retried.
        let mut postponed: Option<Transfer> = None;
        while Arc::strong_count(&self) > 1 {
            let (export_batch, due, node, headers) = {
                let mut state = self.state.lock();
                let export_batch = state.outbox.poll(monotonic_now());
                (export_batch, state.outbox.poll_timeout(), state.node.clone(), state.headers.clone())
            };
            let Some(export_batch) = export_batch else {
                tokio::select! {
                    () = self.wakeup.notified() => {}
                    () = sleep_until_deadline(due) => {}
                }
                continue;
            };

            // A retry of the same batch continues after the requests that have already succeeded.
            let resumed = postponed.take().filter(|transfer| transfer.is_for(&export_batch));
            let mut transfer = resumed.unwrap_or_else(|| Transfer { export_batch, progress: Default::default() });
            let delivery = match headers {
                Ok(headers) => self.push(&mut transfer, &node, headers, &client).await,
                Err(error) => Delivery::Retryable { after: None, reason: error.to_string() },
            };
            if matches!(delivery, Delivery::Retryable { .. }) {
                postponed = Some(transfer);
            }

            self.record_delivery(delivery);
        }
    }

    /// Passes the result of a delivery to the outbox, and logs when the export starts or stops failing.
    fn record_delivery(&self, delivery: Delivery) {
        let (result, error) = match delivery {
            Delivery::Accepted { rejected, reason } => {
                let reason = reason.unwrap_or_else(|| "no reason given".to_owned());
                (
                    ExportResult::Accepted { rejected },
                    (rejected > 0).then(|| format!("the collector rejected some lines: {reason}")),
                )
            }
            Delivery::Refused { reason } => (ExportResult::Refused, Some(reason)),
            Delivery::Retryable { after, reason } => (ExportResult::RetryLater { after }, Some(reason)),
        };

        let mut state = self.state.lock();
        state.outbox.handle_result(result, monotonic_now());
        match (&state.error, &error) {
            (None, Some(reason)) => warn!(to = self.address, why = reason, "cannot export logs"),
            (Some(_), None) => info!(to = self.address, "log export has resumed"),
            (None, None) | (Some(_), Some(_)) => {}
        }
        state.error = error;
    }

    /// Sends a batch to the collector, with its lines grouped by replica and stream.
    async fn push(&self, transfer: &mut Transfer, node: &str, headers: HeaderMap, client: &Client) -> Delivery {
        let Transfer { export_batch, progress } = transfer;
        let protocol = match self.protocol {
            Protocol::Otlp => collector::Protocol::Otlp,
            Protocol::Loki => collector::Protocol::Loki,
        };
        let collector = match Collector::new(protocol, &self.address, headers, client.clone()) {
            Ok(collector) => collector,
            Err(error) => return Delivery::Retryable { after: None, reason: error.to_string() },
        };

        let mut groups: SortedMap<(ReplicaId, LogStream), Group<'_>> = SortedMap::new();
        for (number, line) in export_batch.batch.lines() {
            let group = groups.entry((line.replica, line.stream)).or_insert_with(|| {
                let stream = match line.stream {
                    LogStream::Stdout => "stdout",
                    LogStream::Stderr => "stderr",
                };
                let labels = vec![
                    (Label::Project, line.service.project.to_string()),
                    (Label::Service, line.service.service.to_string()),
                    (Label::Replica, line.replica.to_string()),
                    (Label::Node, node.to_owned()),
                    (Label::Stream, stream.to_owned()),
                ];
                Group { labels, records: Vec::new() }
            });
            // Loki deduplicates lines with the same time and text. Collectors expect nanoseconds and `at` has
            // milliseconds, so the six remaining digits hold the line's sequence number, which also preserves order.
            group.records.push((line.at.0 * 1_000_000 + number % 1_000_000, line.text));
        }

        // Lost lines are reported in a log line of Orca's own, which precedes the batch.
        let loss = export_batch.loss.map(|loss| loss.to_string());
        let loss_group = loss.iter().map(|loss| Group {
            labels: vec![
                (Label::Service, "orca".to_owned()),
                (Label::Node, node.to_owned()),
                (Label::Stream, "orca".to_owned()),
            ],
            records: vec![(now().0 * 1_000_000, loss)],
        });

        let groups: Vec<Group<'_>> = loss_group.chain(groups.into_values()).collect();
        collector.push(&groups, progress).await
    }
}

impl Transfer {
    fn is_for(&self, export_batch: &ExportBatch) -> bool {
        Arc::ptr_eq(&self.export_batch.batch, &export_batch.batch) && self.export_batch.loss == export_batch.loss
    }
}

/// Whether every collector is finished with the replica's log up to `last_read`.
fn is_settled(queues: &[Arc<Queue>], replica: ReplicaId, last_read: ExportPosition) -> bool {
    // `lines` counts the lines read in the position's millisecond, so it is zero only before the first line.
    let has_read_nothing = last_read.lines == 0;
    queues.iter().all(|queue| {
        let state = queue.state.lock();
        state.outbox.settled().get(&replica).is_some_and(|settled| *settled >= last_read) || has_read_nothing
    })
}
