//! Watches the state of Orca's containers.
//!
//! Docker's event stream reports only changes, so all containers are listed on connection and after every *gap*, an
//! interruption of that stream. Events from just before the listing are then replayed, and an exit that appears in both
//! is reported once. A container that joins or leaves a network is inspected again, because its address may have
//! changed and the old one may be reassigned.
//!
//! An exit produces two events: `Exiting` as soon as the kernel signals it, and `Exited` with Docker's details.
//!
//! A container that Docker cannot inspect, temporarily or because a full disk interrupted its removal, does not hide
//! the others. It is reported as present, and inspected again until its state is known or it is gone.
//!
//! The running containers are also saved in a file, the [*records*](super::records). If the engine is unavailable when
//! Orca starts, the recorded containers that still run are reported first.
//!
//! `ReplicaList` reports a whole listing, `Found` one container whose state is learned separately, and `Vanished` a
//! removed container.

use std::collections::HashMap;
use std::time::Duration;

use bollard::models::{ContainerInspectResponse, ContainerSummary, EventMessage};
use bollard::query_parameters::EventsOptionsBuilder;
use futures_util::StreamExt as _;
use orca_cluster::reconciler::{Condition, DiscoveredReplica, Exited, RuntimeEvent};
use orca_model::backoff::Backoff;
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::id::ReplicaId;
use orca_model::report::replica::{Cause, Engine};
use orca_model::time::Timestamp;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::oom::{self, OomKills, Termination};
use super::process::Process;
use super::records::ContainerRecords;
use super::{Containers, healthcheck, interruption};
use crate::docker::{
    Docker, Identity, LABEL_CLUSTER, LABEL_REPLICA, address, error, format_seconds, is_running, now, timestamp,
};

/// The event queue capacity. A full queue blocks reading of the engine's stream.
const QUEUE_CAPACITY: usize = 256;
/// The initial and maximum delay before reconnecting.
const RECONNECT_BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(2));
/// The idle time before the engine's liveness is checked, and the timeout for that check.
const IDLE_TIMEOUT: Duration = Duration::from_secs(15);
const PING_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a starting node waits for the engine before it adopts the recorded containers. An engine that is starting
/// accepts connections long before it responds.
const FIRST_RESPONSE_TIMEOUT: Duration = Duration::from_millis(500);
/// The initial and maximum delay before a failed inspection is retried. The first few retries finish before a starting
/// node must report; the maximum applies to persistent failures.
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(10));
/// The displayed length of a container ID, as in Docker.
const SHORT_ID_LENGTH: usize = 12;
/// Events are requested from this long before the listing, in case the clock was read slightly late.
const EVENT_OVERLAP: Duration = Duration::from_millis(50);
/// The minimum interval between log messages about gaps, while the engine stays unreachable.
const GAP_WARNING_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ContainerEvent {
    Runtime(RuntimeEvent),
    /// The engine became available or unavailable, or changed version. Sent before any container event from it.
    Engine(Engine),
}

/// A stream of container events that reconnects automatically until it is dropped.
#[derive(Debug)]
pub struct Events {
    receiver: mpsc::Receiver<ContainerEvent>,
    task: JoinHandle<()>,
    /// The main process of each container, whose exit the kernel reports before Docker does.
    processes: watch::Receiver<SortedMap<ReplicaId, Process>>,
    /// The processes for which `Exiting` has been returned, each identified by its start time. [`None`] until the first
    /// `ReplicaList` or `Found` has been returned; no exit is reported before that.
    exiting: Option<SortedMap<ReplicaId, String>>,
}

impl Events {
    /// Waits for the next event. Cancel-safe.
    pub async fn next(&mut self) -> ContainerEvent {
        loop {
            if let Some(replica) = self.take_exiting() {
                return ContainerEvent::Runtime(RuntimeEvent::Exiting { replica });
            }

            let event = tokio::select! {
                biased;
                Ok(()) = self.processes.changed() => continue,
                event = self.receiver.recv() => event,
            };
            // The task exits only by panicking, so no more events will arrive.
            let Some(event) = event else { return std::future::pending().await };

            let ContainerEvent::Runtime(runtime_event) = &event else { return event };
            match runtime_event {
                RuntimeEvent::Running { replica, .. } => {
                    // The event is outdated if the process exited while it was queued.
                    let has_exited = self.processes.borrow().get(replica).is_some_and(Process::has_exited);
                    if has_exited {
                        continue;
                    }
                }
                // These two events may describe an exited process as running. Forgetting that its exit was reported
                // makes the next call report it again.
                RuntimeEvent::ReplicaList(_) => self.exiting = Some(SortedMap::new()),
                RuntimeEvent::Found(DiscoveredReplica { replica, .. }) => {
                    self.exiting.get_or_insert_default().remove(replica);
                }
                RuntimeEvent::Vanished { replica } => {
                    if let Some(exiting) = &mut self.exiting {
                        exiting.remove(replica);
                    }
                }
                _ => {}
            }

            return event;
        }
    }

    /// Finds a replica whose most recent process has exited and has not been reported as exiting, and marks it as
    /// reported.
    fn take_exiting(&mut self) -> Option<ReplicaId> {
        let reported = self.exiting.as_mut()?;
        let processes = self.processes.borrow_and_update();
        let (replica, process) = processes
            .iter()
            .find(|(replica, process)| process.has_exited() && reported.get(*replica) != Some(&process.started))?;
        reported.insert(*replica, process.started.clone());
        Some(*replica)
    }
}

impl Drop for Events {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// The [`Events`] receiver was dropped.
struct Closed;

impl Containers<'_> {
    pub fn events(self) -> Events {
        let (sender, receiver) = mpsc::channel(QUEUE_CAPACITY);
        let watcher = EventWatcher {
            docker: self.docker.clone(),
            sender,
            engine: Engine::Unknown,
            reported_exits: SortedMap::new(),
            oom: OomKills::default(),
            received_signals: SortedMap::new(),
            replica_by_container: SortedMap::new(),
            records: ContainerRecords::new(self.docker),
            unreadable: SortedSet::new(),
            retry_at: Instant::now(),
            retry_backoff: RETRY_BACKOFF,
        };
        Events {
            receiver,
            task: orca_task::spawn(watcher.run()),
            processes: self.state.processes.subscribe(),
            exiting: None,
        }
    }
}

/// A container exit that has been reported.
struct ReportedExit {
    /// The finish time in the engine's format, which distinguishes exits of the same container.
    finished: String,
    /// A time after the last log line of this run of the container, and before the first line of its next run.
    end: Timestamp,
}

/// The task that reads Docker's event stream and feeds [`Events`].
struct EventWatcher {
    docker: Docker,
    sender: mpsc::Sender<ContainerEvent>,
    /// The last reported state of the engine.
    engine: Engine,
    /// The last reported exit of each replica.
    reported_exits: SortedMap<ReplicaId, ReportedExit>,
    oom: OomKills,
    /// The signals that the engine has sent to each container since its start, by container ID.
    received_signals: SortedMap<String, SortedSet<String>>,
    /// The replica of each of Orca's containers, by container ID.
    replica_by_container: SortedMap<String, ReplicaId>,
    records: ContainerRecords,
    /// The IDs of the containers that could not be inspected.
    unreadable: SortedSet<String>,
    /// When the unreadable containers are inspected again.
    retry_at: Instant,
    retry_backoff: Backoff,
}

/// The result of inspecting one container.
enum Inspection {
    Present(Box<ContainerInspectResponse>),
    Removed,
    /// The inspection failed for this reason. This affects only this container and is not a gap.
    Unreadable(String),
}

impl EventWatcher {
    /// Follows the engine, and reconnects after each gap, until the receiver is dropped.
    async fn run(mut self) {
        if self.adopt_without_engine().await.is_err() {
            return;
        }

        let mut reconnect_backoff = RECONNECT_BACKOFF;
        let mut last_warning: Option<Instant> = None;
        loop {
            let engine = self.docker.engine().await;
            let is_ready = matches!(engine, Engine::Ready { .. });
            if is_ready {
                // The listing in `follow` tracks processes, so it is first determined whether the engine's PIDs are
                // valid in this PID namespace.
                self.docker.containers().compare_pid_namespaces().await;
            }

            if engine != self.engine {
                self.engine = engine.clone();
                if self.send(ContainerEvent::Engine(engine)).await.is_err() {
                    return;
                }
            }

            if is_ready {
                match self.follow(&mut reconnect_backoff).await {
                    Ok(()) => {}
                    Err(StreamEnd::Closed) => return,
                    Err(StreamEnd::Engine(cause)) => {
                        let cause = error::cause_message(&cause);
                        let is_warning_due = last_warning.is_none_or(|at| at.elapsed() >= GAP_WARNING_INTERVAL);
                        if is_warning_due {
                            last_warning = Some(Instant::now());
                            tracing::warn!(
                                cause,
                                "the Docker event stream was interrupted; Orca will resynchronize after reconnecting"
                            );
                        } else {
                            tracing::debug!(cause, "the Docker event stream was interrupted again");
                        }
                    }
                }
            }

            sleep(reconnect_backoff.next_delay()).await;
        }
    }

    /// If the engine does not respond promptly, reports the containers that the previous Orca process recorded and that
    /// still run.
    async fn adopt_without_engine(&self) -> Result<(), StreamEnd> {
        if let Ok(Engine::Ready { .. }) = timeout(FIRST_RESPONSE_TIMEOUT, self.docker.engine()).await {
            return Ok(());
        }

        for found in self.records.adopt_saved(&self.docker) {
            self.send_runtime_event(RuntimeEvent::Found(found)).await?;
        }
        Ok(())
    }

    /// Lists all containers, then forwards events until the stream is interrupted.
    async fn follow(&mut self, reconnect_backoff: &mut Backoff) -> Result<(), StreamEnd> {
        let since = now() - EVENT_OVERLAP;
        self.count_oom_kills();
        self.report_all().await?;
        reconnect_backoff.reset();

        let filters = HashMap::from([
            ("type", ["container", "network"].map(str::to_owned).to_vec()),
            // `health_status` matches both `health_status: healthy` and `health_status: unhealthy`.
            (
                "event",
                ["start", "die", "destroy", "oom", "kill", "connect", "disconnect", "health_status"]
                    .map(str::to_owned)
                    .to_vec(),
            ),
        ]);
        let options = EventsOptionsBuilder::default().since(&format_seconds(since)).filters(&filters).build();
        let client = self.docker.client()?;
        let mut events = std::pin::pin!(client.events(Some(options)));

        loop {
            self.count_oom_kills();
            // Wait for an event, but only until the next retry of an inspection or, without one, the next ping.
            let idle_deadline = Instant::now() + IDLE_TIMEOUT;
            let retry_at = (!self.unreadable.is_empty()).then_some(self.retry_at);
            match timeout_at(retry_at.unwrap_or(idle_deadline), events.next()).await {
                Ok(Some(Ok(event))) => self.handle_event(event).await?,
                Ok(Some(Err(error))) => return Err(self.docker.cause(error).into()),
                Ok(None) => return Ok(()),
                // The retry also checks that the engine is responding, so no ping is needed.
                Err(_elapsed) if retry_at.is_some() => self.retry_inspections().await?,
                Err(_idle) => {
                    let client = self.docker.client_with_timeout(PING_TIMEOUT)?;
                    client.ping().await.map_err(|error| self.docker.cause(error))?;
                }
            }
        }
    }

    /// Samples the kernel's count of OOM kills, so that a later exit can be [attributed](oom) to one.
    fn count_oom_kills(&mut self) {
        self.oom.record_count(oom::kernel_count(), Instant::now());
    }

    /// Discards the tracked state, then lists and reports all containers.
    async fn report_all(&mut self) -> Result<(), StreamEnd> {
        let mut replicas = Vec::new();
        self.reported_exits.clear();
        self.unreadable.clear();
        self.replica_by_container.clear();
        self.records.clear();

        for ContainerSummary { id, labels, .. } in self.docker.list(&[]).await? {
            let Some(id) = id else { continue };
            if let Some(identity) = labels.as_ref().and_then(Identity::from_labels) {
                self.replica_by_container.insert(id.clone(), identity.replica);
            }

            let discovered = match self.inspect_container(&id).await? {
                Inspection::Present(inspected) => self.track_container(*inspected).await,
                Inspection::Removed => None,
                Inspection::Unreadable(reason) => {
                    let container = id.chars().take(SHORT_ID_LENGTH).collect();
                    self.schedule_retry(id);
                    let identity = labels.as_ref().and_then(Identity::from_labels);
                    identity.map(|identity| identity.into_discovered(Condition::Unreadable { container, reason }))
                }
            };
            replicas.extend(discovered);
        }

        self.records.save();
        self.send_runtime_event(RuntimeEvent::ReplicaList(replicas)).await
    }

    /// Describes a container for a report. If it is running, its process is tracked and added to the records. If it has
    /// exited, that exit counts as reported, so a replayed event does not report it again.
    async fn track_container(&mut self, inspected: ContainerInspectResponse) -> Option<DiscoveredReplica> {
        let discovered = self.docker.containers().discover_replica(&inspected).await?;

        if is_running(&inspected) {
            self.docker.containers().state.processes.track(discovered.replica, &inspected);
            self.records.insert(&inspected);
        }
        if let Condition::Exited(_) = discovered.condition
            && let Some(finished) = inspected.state.and_then(|state| state.finished_at)
        {
            let end = timestamp(&finished).unwrap_or_default();
            self.reported_exits.insert(discovered.replica, ReportedExit { finished, end });
        }

        Some(discovered)
    }

    fn schedule_retry(&mut self, id: String) {
        self.unreadable.insert(id);
        self.retry_backoff.reset();
        self.retry_at = Instant::now() + self.retry_backoff.next_delay();
    }

    async fn retry_inspections(&mut self) -> Result<(), StreamEnd> {
        for id in self.unreadable.clone() {
            match self.inspect_container(&id).await? {
                Inspection::Present(inspected) => {
                    self.unreadable.remove(&id);
                    if let Some(discovered) = self.track_container(*inspected).await {
                        self.records.save();
                        self.send_runtime_event(RuntimeEvent::Found(discovered)).await?;
                    }
                }
                // An event reports the removal.
                Inspection::Removed => drop(self.unreadable.remove(&id)),
                Inspection::Unreadable(_) => {}
            }
        }

        self.retry_at = Instant::now() + self.retry_backoff.next_delay();
        Ok(())
    }

    async fn handle_event(&mut self, event: EventMessage) -> Result<(), StreamEnd> {
        let Some(actor) = event.actor else { return Ok(()) };
        let Some(id) = actor.id else { return Ok(()) };
        // The attributes contain the labels of a container, and details of the event such as `exitCode`.
        let labels = actor.attributes.unwrap_or_default();

        if let Some("connect" | "disconnect") = event.action.as_deref() {
            // The actor of these events is the network. They carry the container's ID but not its labels, so Orca's
            // containers are recognized by ID.
            let Some(container) = labels.get("container") else { return Ok(()) };
            let Some(&replica) = self.replica_by_container.get(container) else { return Ok(()) };
            return self.report_address(container.clone(), replica).await;
        }

        if labels.get(LABEL_CLUSTER) != Some(&self.docker.config().cluster) {
            return Ok(());
        }
        let Some(replica) = labels.get(LABEL_REPLICA).and_then(|label| label.parse().ok()) else { return Ok(()) };

        match event.action.as_deref() {
            Some("oom") => {
                self.oom.record_oom_event(id);
                Ok(())
            }
            Some("kill") => {
                self.received_signals.entry(id.clone()).or_default().extend(labels.get("signal").cloned());
                self.oom.record_signal(id);
                Ok(())
            }
            Some("start") => {
                self.oom.forget(&id);
                self.received_signals.remove(&id);
                self.replica_by_container.insert(id.clone(), replica);
                self.report_address(id, replica).await
            }
            Some("die") => {
                self.unreadable.remove(&id);
                let code = labels.get("exitCode").and_then(|code| code.parse().ok()).unwrap_or_default();
                // The engine reports an exit after it has received all output.
                let end = event.time_nano.and_then(|nanos| u64::try_from(nanos / 1_000_000).ok()).unwrap_or_default();
                self.report_exit(replica, &id, code, Timestamp(end)).await
            }
            Some("destroy") => {
                self.unreadable.remove(&id);
                self.oom.forget(&id);
                self.received_signals.remove(&id);
                self.replica_by_container.remove(&id);
                self.reported_exits.remove(&replica);
                self.records.remove(replica);
                self.records.save();
                self.docker.containers().state.processes.forget(replica);
                self.send_runtime_event(RuntimeEvent::Vanished { replica }).await
            }
            Some(action) if action.starts_with("health_status") => {
                self.send_runtime_event(RuntimeEvent::HealthcheckChanged { replica }).await
            }
            _ => Ok(()),
        }
    }

    /// Reports a container's current address after it has started, or joined or left a network.
    async fn report_address(&mut self, id: String, replica: ReplicaId) -> Result<(), StreamEnd> {
        match self.inspect_container(&id).await? {
            Inspection::Present(inspected) if is_running(&inspected) => {
                self.unreadable.remove(&id);
                self.docker.containers().state.processes.track(replica, &inspected);
                self.records.insert(&inspected);
                self.records.save();
                let has_healthcheck = healthcheck::has_healthcheck(&inspected);
                self.send_runtime_event(RuntimeEvent::Running {
                    replica,
                    address: address(&inspected),
                    has_healthcheck,
                })
                .await
            }
            // A separate event reports the container's state.
            Inspection::Present(_) | Inspection::Removed => Ok(()),
            Inspection::Unreadable(_) => {
                self.schedule_retry(id);
                Ok(())
            }
        }
    }

    /// Reports an exit with its last lines, unless the listing has already reported it. `end` is the time of the `die`
    /// event, which separates the log lines of this run from those of the next.
    async fn report_exit(&mut self, replica: ReplicaId, id: &str, code: i64, end: Timestamp) -> Result<(), StreamEnd> {
        // If the container cannot be inspected, the exit is reported with these defaults.
        let mut exit = Termination { code, oom_killed: false, has_memory_limit: false };
        let mut last_lines = Vec::new();
        let mut stop_signal = String::new();
        if let Inspection::Present(inspected) = self.inspect_container(id).await? {
            let state = inspected.state.clone().unwrap_or_default();
            let finished = state.finished_at.unwrap_or_default();
            let previous_exit = self.reported_exits.get(&replica);
            if previous_exit.is_some_and(|previous_exit| previous_exit.finished == finished) {
                return Ok(());
            }

            stop_signal = inspected.config.as_ref().and_then(|config| config.stop_signal.clone()).unwrap_or_default();
            exit.oom_killed = state.oom_killed.unwrap_or_default();
            exit.has_memory_limit =
                inspected.host_config.as_ref().and_then(|host| host.memory).is_some_and(|limit| limit > 0);
            let previous_end = previous_exit.map(|previous_exit| previous_exit.end);
            last_lines = self.docker.containers().last_lines(&inspected, previous_end).await;
            self.reported_exits.insert(replica, ReportedExit { finished, end });
        }

        // A new sample includes the kill that may have caused this exit.
        self.count_oom_kills();
        let out_of_memory = self.oom.attribute_oom_kill(id, exit);
        // The container was interrupted if the engine stopped it, instead of its process exiting by itself.
        let signals = self.received_signals.remove(id).unwrap_or_default();
        let is_interrupted = signals.iter().any(|signal| interruption::is_stop_signal(signal, &stop_signal));
        let exited = Exited { code, out_of_memory, is_interrupted, uptime_before_reboot: None, last_lines };
        self.send_runtime_event(RuntimeEvent::Exited { replica, exited }).await
    }

    async fn inspect_container(&self, id: &str) -> Result<Inspection, StreamEnd> {
        match self.docker.inspect(id).await {
            Ok(Some(inspected)) => Ok(Inspection::Present(Box::new(inspected))),
            Ok(None) => Ok(Inspection::Removed),
            Err(cause @ Cause::NoEngine { .. }) => Err(cause.into()),
            Err(cause) => {
                let cause = error::cause_message(&cause);
                if !self.unreadable.contains(id) {
                    tracing::warn!(
                        container = id,
                        cause,
                        "Docker cannot inspect a container; retrying; if this persists, remove the container: \
                         docker rm --force"
                    );
                }
                Ok(Inspection::Unreadable(cause))
            }
        }
    }

    async fn send_runtime_event(&self, event: RuntimeEvent) -> Result<(), StreamEnd> {
        self.send(ContainerEvent::Runtime(event)).await.map_err(|Closed| StreamEnd::Closed)
    }

    async fn send(&self, event: ContainerEvent) -> Result<(), Closed> {
        self.sender.send(event).await.map_err(|_| Closed)
    }
}

/// The reason the event stream ended.
enum StreamEnd {
    /// The [`Events`] receiver was dropped.
    Closed,
    /// A request to the engine failed, which begins a gap.
    Engine(Cause),
}

impl From<Cause> for StreamEnd {
    fn from(cause: Cause) -> StreamEnd {
        StreamEnd::Engine(cause)
    }
}
