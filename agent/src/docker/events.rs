//! Watches the state of Orca's containers.
//!
//! Docker's event stream reports only changes, so all containers are listed on connection and after every gap. Events
//! from just before the listing are then replayed, and an exit that appears in both is reported once. A container that
//! joins or leaves a network is inspected again, because its address may have changed and the old one may be
//! reassigned. The exit of a process is reported as soon as the kernel signals it, and again with Docker's details.
//!
//! A container that Docker cannot inspect, temporarily or because a full disk interrupted its removal, does not hide
//! the others. It is reported as present, and inspected again until its state is known or it is gone.
//!
//! If the engine is unavailable when Orca starts, the containers that [still run](super::records) are reported first.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Duration;

use bollard::models::{ContainerInspectResponse, ContainerSummary, EventMessage};
use bollard::query_parameters::EventsOptionsBuilder;
use futures_util::StreamExt as _;
use orca_cluster::reconciler::{Condition, DiscoveredReplica, Exited, RuntimeEvent};
use orca_model::id::ReplicaId;
use orca_model::report::replica::{Cause, Engine};
use orca_model::time::Timestamp;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::oom::{self, OomKills, Termination};
use super::process::Process;
use super::records::ContainerRecords;
use super::{Docker, Identity, LABEL_CLUSTER, LABEL_REPLICA, address, error, healthcheck, is_running, now, timestamp};

/// The event queue capacity. A full queue blocks reading of the engine's stream.
const WAITING_MAX: usize = 256;
/// First and longest pause before connecting again.
const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(2);
/// The idle time before the engine's liveness is checked, and the timeout for that check.
const SILENCE_MAX: Duration = Duration::from_secs(15);
const PING_MAX: Duration = Duration::from_secs(10);
/// How long a starting node waits for the engine before it adopts the recorded containers. An engine that is starting
/// accepts connections long before it responds.
const FIRST_RESPONSE_TIMEOUT: Duration = Duration::from_millis(500);
/// The initial and maximum delay before a failed inspection is retried. The first few retries finish before a starting
/// node must report; the maximum applies to persistent failures.
const AGAIN_MIN: Duration = Duration::from_millis(100);
const AGAIN_MAX: Duration = Duration::from_secs(10);
/// The displayed length of a container ID, as in Docker.
const ID_SHOWN: usize = 12;
/// Events are requested from this long before the listing, in case the clock was read slightly late.
const OVERLAP: Duration = Duration::from_millis(50);
/// The minimum interval between log messages about gaps, while the engine stays unreachable.
const GAPS_SAID: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ContainerEvent {
    Seen(RuntimeEvent),
    /// The engine became available or unavailable, or changed version. Sent before any container event from it.
    Engine(Engine),
}

/// A stream of container events that reconnects automatically until it is dropped.
#[derive(Debug)]
pub struct Events {
    notices: mpsc::Receiver<ContainerEvent>,
    task: JoinHandle<()>,
    processes: watch::Receiver<BTreeMap<ReplicaId, Process>>,
    /// The start time of each process that was reported as exiting. [`None`] until a container has been reported.
    exiting: Option<BTreeMap<ReplicaId, String>>,
}

impl Events {
    /// Waits for the next event. Cancel-safe.
    pub async fn next(&mut self) -> ContainerEvent {
        loop {
            if let Some(replica) = self.take_exiting() {
                return ContainerEvent::Seen(RuntimeEvent::Exiting { replica });
            }
            let notice = tokio::select! {
                biased;
                Ok(()) = self.processes.changed() => continue,
                notice = self.notices.recv() => notice,
            };
            // The task exits only by panicking, so no more events will arrive.
            let Some(notice) = notice else { return std::future::pending().await };
            match (&notice, &mut self.exiting) {
                // The process exited while this event was queued.
                (ContainerEvent::Seen(RuntimeEvent::Running { replica, .. }), _)
                    if self.processes.borrow().get(replica).is_some_and(Process::has_exited) =>
                {
                    continue;
                }
                // Docker may still list an exited process as running, so its exit is reported again.
                (ContainerEvent::Seen(RuntimeEvent::All(_)), exiting) => *exiting = Some(BTreeMap::new()),
                (ContainerEvent::Seen(RuntimeEvent::Found(DiscoveredReplica { replica, .. })), exiting) => {
                    exiting.get_or_insert_default().remove(replica);
                }
                (ContainerEvent::Seen(RuntimeEvent::Vanished { replica }), Some(exiting)) => {
                    exiting.remove(replica);
                }
                _ => {}
            }
            return notice;
        }
    }

    /// A replica whose most recent process has exited and has not been reported as exiting.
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

/// The reader is gone.
struct Closed;

impl Docker {
    pub fn events(&self) -> Events {
        let (sender, notices) = mpsc::channel(WAITING_MAX);
        let watch = Watch {
            docker: self.clone(),
            sender,
            engine: Engine::Unknown,
            told: BTreeMap::new(),
            oom: OomKills::default(),
            ours: BTreeMap::new(),
            records: ContainerRecords::new(self),
            unreadable: BTreeSet::new(),
            again: Instant::now(),
            pause: AGAIN_MIN,
        };
        Events { notices, task: tokio::spawn(watch.run()), processes: self.inner.processes.subscribe(), exiting: None }
    }
}

struct Exit {
    /// The finish time in the engine's format, which distinguishes exits of the same container.
    finished: String,
    /// A time after its last line and before the first of the next run.
    end: Timestamp,
}

struct Watch {
    docker: Docker,
    sender: mpsc::Sender<ContainerEvent>,
    engine: Engine,
    /// The last reported exit of each replica.
    told: BTreeMap<ReplicaId, Exit>,
    oom: OomKills,
    /// The replica of each container.
    ours: BTreeMap<String, ReplicaId>,
    records: ContainerRecords,
    /// Containers that could not be inspected, the time of the next retry, and the retry delay.
    unreadable: BTreeSet<String>,
    again: Instant,
    pause: Duration,
}

/// The result of inspecting one container.
enum Inspection {
    Here(Box<ContainerInspectResponse>),
    Gone,
    /// The inspection failed for this reason. This affects only this container and is not a gap.
    Unreadable(String),
}

impl Watch {
    async fn run(mut self) {
        if self.adopt_without_engine().await.is_err() {
            return;
        }

        let mut pause = PAUSE_MIN;
        let mut said: Option<Instant> = None;
        loop {
            let engine = self.docker.engine().await;
            let is_ready = matches!(engine, Engine::Ready { .. });
            if is_ready {
                self.docker.compare_pid_namespaces().await;
            }
            if engine != self.engine {
                self.engine = engine.clone();
                if self.tell(ContainerEvent::Engine(engine)).await.is_err() {
                    return;
                }
            }
            if is_ready {
                match self.follow(&mut pause).await {
                    Ok(()) => {}
                    Err(Gap::Closed) => return,
                    Err(Gap::Engine(cause)) if said.is_none_or(|said| said.elapsed() >= GAPS_SAID) => {
                        said = Some(Instant::now());
                        let cause = error::words(&cause);
                        tracing::warn!(
                            cause,
                            "the Docker event stream was interrupted; Orca will resynchronize after reconnecting"
                        );
                    }
                    Err(Gap::Engine(cause)) => {
                        tracing::debug!(cause = error::words(&cause), "the Docker event stream was interrupted again");
                    }
                }
            }
            sleep(pause).await;
            pause = (pause * 2).min(PAUSE_MAX);
        }
    }

    async fn adopt_without_engine(&self) -> Result<(), Gap> {
        if let Ok(Engine::Ready { .. }) = timeout(FIRST_RESPONSE_TIMEOUT, self.docker.engine()).await {
            return Ok(());
        }

        for found in self.records.adopt_saved(&self.docker) {
            self.see(RuntimeEvent::Found(found)).await?;
        }
        Ok(())
    }

    /// Lists all containers, then forwards events until the stream is interrupted.
    async fn follow(&mut self, pause: &mut Duration) -> Result<(), Gap> {
        let since = now() - OVERLAP;
        self.count_oom_kills();
        self.list().await?;
        *pause = PAUSE_MIN;

        let filters = HashMap::from([
            ("type", ["container", "network"].map(str::to_owned).to_vec()),
            // The last one stands for `health_status: healthy` and `health_status: unhealthy`.
            (
                "event",
                ["start", "die", "destroy", "oom", "kill", "connect", "disconnect", "health_status"]
                    .map(str::to_owned)
                    .to_vec(),
            ),
        ]);
        let options = EventsOptionsBuilder::default().since(&seconds(since)).filters(&filters).build();
        let client = self.docker.client()?;
        let mut events = std::pin::pin!(client.events(Some(options)));
        loop {
            self.count_oom_kills();
            let silent = Instant::now() + SILENCE_MAX;
            let again = (!self.unreadable.is_empty()).then_some(self.again);
            match timeout_at(again.unwrap_or(silent), events.next()).await {
                Ok(Some(Ok(event))) => self.event(event).await?,
                Ok(Some(Err(error))) => return Err(self.docker.cause(error).into()),
                Ok(None) => return Ok(()),
                // This also checks that the engine is responding.
                Err(_elapsed) if again.is_some() => self.ask_again().await?,
                Err(_silence) => {
                    let client = self.docker.client_within(PING_MAX)?;
                    client.ping().await.map_err(|error| self.docker.cause(error))?;
                }
            }
        }
    }

    fn count_oom_kills(&mut self) {
        self.oom.record_count(oom::kernel_count(), Instant::now());
    }

    async fn list(&mut self) -> Result<(), Gap> {
        let mut all = Vec::new();
        self.told.clear();
        self.unreadable.clear();
        self.ours.clear();
        self.records.clear();
        for ContainerSummary { id, labels, .. } in self.docker.list(&[]).await? {
            let Some(id) = id else { continue };
            if let Some(identity) = labels.as_ref().and_then(Identity::of) {
                self.ours.insert(id.clone(), identity.replica);
            }
            let found = match self.look(&id).await? {
                Inspection::Here(inspected) => self.found(*inspected).await,
                Inspection::Gone => None,
                Inspection::Unreadable(reason) => {
                    let container = id.chars().take(ID_SHOWN).collect();
                    self.ask_later(id);
                    let identity = labels.as_ref().and_then(Identity::of);
                    identity.map(|identity| identity.found(Condition::Unreadable { container, reason }))
                }
            };
            all.extend(found);
        }
        self.records.save();
        self.see(RuntimeEvent::All(all)).await
    }

    async fn found(&mut self, inspected: ContainerInspectResponse) -> Option<DiscoveredReplica> {
        let found = self.docker.found(&inspected).await?;
        if is_running(&inspected) {
            self.docker.inner.processes.track(found.replica, &inspected);
            self.records.insert(&inspected);
        }
        if let Condition::Exited(_) = found.condition
            && let Some(finished) = inspected.state.and_then(|state| state.finished_at)
        {
            let end = timestamp(&finished).unwrap_or_default();
            self.told.insert(found.replica, Exit { finished, end });
        }
        Some(found)
    }

    fn ask_later(&mut self, id: String) {
        self.unreadable.insert(id);
        self.pause = AGAIN_MIN;
        self.again = Instant::now() + self.pause;
    }

    async fn ask_again(&mut self) -> Result<(), Gap> {
        for id in self.unreadable.clone() {
            match self.look(&id).await? {
                Inspection::Here(inspected) => {
                    self.unreadable.remove(&id);
                    if let Some(found) = self.found(*inspected).await {
                        self.records.save();
                        self.see(RuntimeEvent::Found(found)).await?;
                    }
                }
                // An event reports the removal.
                Inspection::Gone => drop(self.unreadable.remove(&id)),
                Inspection::Unreadable(_) => {}
            }
        }
        self.pause = (self.pause * 2).min(AGAIN_MAX);
        self.again = Instant::now() + self.pause;
        Ok(())
    }

    async fn event(&mut self, event: EventMessage) -> Result<(), Gap> {
        let Some(actor) = event.actor else { return Ok(()) };
        let (Some(id), labels) = (actor.id, actor.attributes.unwrap_or_default()) else { return Ok(()) };
        if let Some("connect" | "disconnect") = event.action.as_deref() {
            // These events carry the container's ID but not its labels, so the engine cannot filter them to Orca's
            // containers.
            let container = labels.get("container").and_then(|container| Some((container, *self.ours.get(container)?)));
            return match container {
                Some((container, replica)) => self.readdressed(container.clone(), replica).await,
                None => Ok(()),
            };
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
                self.oom.record_signal(id);
                Ok(())
            }
            Some("start") => {
                self.oom.forget(&id);
                self.ours.insert(id.clone(), replica);
                self.readdressed(id, replica).await
            }
            Some("die") => {
                self.unreadable.remove(&id);
                let code = labels.get("exitCode").and_then(|code| code.parse().ok()).unwrap_or_default();
                // The engine reports an exit after it has received all output.
                let end = event.time_nano.and_then(|nanos| u64::try_from(nanos / 1_000_000).ok()).unwrap_or_default();
                self.died(replica, &id, code, Timestamp(end)).await
            }
            Some("destroy") => {
                self.unreadable.remove(&id);
                self.oom.forget(&id);
                self.ours.remove(&id);
                self.told.remove(&replica);
                self.records.remove(replica);
                self.records.save();
                self.docker.inner.processes.forget(replica);
                self.see(RuntimeEvent::Vanished { replica }).await
            }
            Some(action) if action.starts_with("health_status") => self.see(RuntimeEvent::Checked { replica }).await,
            _ => Ok(()),
        }
    }

    /// Reports a container's current address after it has started, or joined or left a network.
    async fn readdressed(&mut self, id: String, replica: ReplicaId) -> Result<(), Gap> {
        match self.look(&id).await? {
            Inspection::Here(inspected) if is_running(&inspected) => {
                self.unreadable.remove(&id);
                self.docker.inner.processes.track(replica, &inspected);
                self.records.insert(&inspected);
                self.records.save();
                let has_check = healthcheck::is_in(&inspected);
                self.see(RuntimeEvent::Running { replica, address: address(&inspected), has_check }).await
            }
            // A separate event reports the container's state.
            Inspection::Here(_) | Inspection::Gone => Ok(()),
            Inspection::Unreadable(_) => {
                self.ask_later(id);
                Ok(())
            }
        }
    }

    async fn died(&mut self, replica: ReplicaId, id: &str, code: i64, end: Timestamp) -> Result<(), Gap> {
        let mut exit = Termination { code, oom_killed: false, has_memory_limit: false };
        let mut last_lines = Vec::new();
        if let Inspection::Here(inspected) = self.look(id).await? {
            let state = inspected.state.clone().unwrap_or_default();
            let finished = state.finished_at.unwrap_or_default();
            let before = self.told.get(&replica);
            if before.is_some_and(|before| before.finished == finished) {
                return Ok(());
            }
            exit.oom_killed = state.oom_killed.unwrap_or_default();
            exit.has_memory_limit = inspected.host_config.as_ref().and_then(|host| host.memory) > Some(0);
            last_lines = self.docker.last_lines(&inspected, before.map(|before| before.end)).await;
            self.told.insert(replica, Exit { finished, end });
        }
        self.count_oom_kills();
        let out_of_memory = self.oom.attribute(id, exit);
        self.see(RuntimeEvent::Exited { replica, exited: Exited { code, out_of_memory, last_lines } }).await
    }

    async fn look(&self, id: &str) -> Result<Inspection, Gap> {
        match self.docker.inspect(id).await {
            Ok(Some(inspected)) => Ok(Inspection::Here(Box::new(inspected))),
            Ok(None) => Ok(Inspection::Gone),
            Err(cause @ Cause::NoEngine { .. }) => Err(cause.into()),
            Err(cause) => {
                let cause = error::words(&cause);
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

    async fn see(&self, seen: RuntimeEvent) -> Result<(), Gap> {
        self.tell(ContainerEvent::Seen(seen)).await.map_err(|Closed| Gap::Closed)
    }

    async fn tell(&self, notice: ContainerEvent) -> Result<(), Closed> {
        self.sender.send(notice).await.map_err(|_| Closed)
    }
}

/// The reason the event stream ended.
enum Gap {
    Closed,
    Engine(Cause),
}

impl From<Cause> for Gap {
    fn from(cause: Cause) -> Gap {
        Gap::Engine(cause)
    }
}

/// Formats a time as fractional seconds for the engine.
fn seconds(at: Timestamp) -> String {
    format!("{}.{:03}000000", at.0 / 1000, at.0 % 1000)
}
