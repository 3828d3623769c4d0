//! The ground truth about a node's containers and its proxy's requests. All times are local to the node. A container
//! is in its project's subnet if the node had one when it was created, and otherwise on a bridge whose addresses are the same
//! on every node. It gets the first free address, as with Docker, so that addresses are reused as early as possible.
//!
//! The image name selects a container's behaviour: `ok`, `errs` (fails requests), `slow` (ready after five seconds),
//! `fades` (ready for only 30 seconds), `crash`, `deaf` (never ready), `missing` (cannot be pulled), and `unstable`,
//! which exits three seconds after it is ready. Its volumes are in [`storage`](super::storage). The tag selects the
//! pull behaviour: `1-large` is slow, and `1-stalls` never completes. `migrates` is ready after 200 seconds, within the
//! start period of its image.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use orca_cluster::reconciler::{ActionResult, Condition, DiscoveredReplica, Exited, RuntimeEvent, Task};
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::desired::{DesiredPhase, DesiredReplica, Workload};
use orca_model::gpu::GpuId;
use orca_model::id::{ReplicaId, Revision, ServiceName};
use orca_model::network::overlay::Overlay;
use orca_model::report::replica::{Cause, ProbeFailure, PullSummary, RunState};
use orca_model::report::traffic::{InFlight, ServiceTraffic};
use orca_model::spec::{Check, VolumeSource};
use orca_model::time::Timestamp;
use rand::Rng;
use rand::rngs::StdRng;

use super::storage::Storage;

/// The pull time of a large image, and the timeout of a stalled pull. Both are longer than the ready timeout, and
/// shorter than the time without progress after which the simulator considers the cluster idle.
const LARGE_PULL_MILLIS: u64 = 25_000;
const STALLED_PULL_MILLIS: u64 = 30_000;
/// The exit codes of a container that was stopped, and of one whose machine lost power.
pub const STOP_CODE: i64 = 143;
pub const POWER_LOSS_CODE: i64 = 255;
/// The subnet that Docker chooses.
const BRIDGE: Ipv4Addr = Ipv4Addr::new(172, 18, 0, 0);

#[derive(Debug, Default)]
pub struct Runtime {
    pub containers: SortedMap<ReplicaId, Container>,
    requests: SortedMap<u64, Request>,
    requests_started: u64,
    /// Idle TCP connections from this node to each replica. Only the replica closes them, when it exits.
    pub connections: SortedMap<ReplicaId, u32>,
    /// The use of the services that can sleep.
    pub demand: SortedMap<ServiceName, orca_model::report::traffic::Demand>,
    traffic: SortedMap<ServiceName, Arc<ServiceTraffic>>,
    pub storage: Storage,
    /// Running containers are unaffected, but the engine accepts no requests.
    pub engine_down: bool,
    /// Running containers are unaffected, but none can be created.
    pub is_disk_full: bool,
    /// The replicas whose probes time out.
    pub overloaded: SortedSet<ReplicaId>,
    /// The one-off containers created on this node. Each is recorded before its creation.
    created_one_offs: SortedSet<ReplicaId>,
    /// The digest that each replica fetched last.
    fetched: SortedMap<ReplicaId, String>,
    /// The number of actions on each replica, excluding probes.
    pub action_counts: SortedMap<ReplicaId, u64>,
    /// The overlay network in the routing tables that were last applied.
    overlay: Option<Arc<Overlay>>,
}

#[derive(Debug, Clone)]
pub struct Container {
    pub service: ServiceName,
    pub revision: Revision,
    pub image: String,
    pub volumes: Vec<String>,
    /// Its volumes have `shared = true`.
    pub shares_volumes: bool,
    pub gpus: Vec<GpuId>,
    /// It is a Wasm module, which runs in the agent's process and exits with it.
    pub is_module: bool,
    port: Option<u16>,
    /// The network address of its /24.
    subnet: Ipv4Addr,
    /// The last part of its address, while it runs.
    host_octet: Option<u8>,
    /// The time of its start, while it runs.
    pub running_since: Option<Timestamp>,
    /// The exit code of a one-off container.
    pub one_off_exit_code: Option<i64>,
    /// Counts starts, so that events for an earlier start do not affect the current one.
    pub start_count: u64,
    pub last_exit_code: i64,
}

#[derive(Debug, Clone)]
struct Request {
    service: ServiceName,
    replica: ReplicaId,
    revision: Revision,
    /// The request fails.
    fails: bool,
}

#[derive(Debug, Clone)]
pub enum Event {
    Exits { replica: ReplicaId, start: u64, code: i64 },
    RequestEnds { request: u64 },
}

/// An action's result, its completion time and its follow-up events.
#[derive(Debug)]
pub struct Execution {
    pub millis: u64,
    pub result: ActionResult,
    pub events: Vec<(u64, Event)>,
}

impl Runtime {
    /// Performs a task of the reconciler immediately. The caller delivers the result after the returned duration.
    pub fn execute(&mut self, task: &Task, now: Timestamp, rng: &mut StdRng) -> Execution {
        let mut events = Vec::new();
        if let Some((replica, desired)) = changed_replica(task) {
            *self.action_counts.entry(replica).or_default() += 1;
            let is_module = desired.is_some_and(|desired| matches!(desired.workload, Workload::Module(_)));
            if self.engine_down && !is_module {
                let cause = Cause::NoEngine { reason: "connection refused".to_owned() };
                return Execution { millis: 1, result: ActionResult::Failed(cause), events };
            }
            if self.is_disk_full && !is_module && matches!(task, Task::Create { .. }) {
                let cause = Cause::DiskFull { reason: "no space left on device".to_owned() };
                return Execution { millis: 1, result: ActionResult::Failed(cause), events };
            }
        }

        let (millis, result) = match task {
            Task::Fetch { replica, desired, .. } => {
                let image = match &desired.workload {
                    Workload::Container(container) => container.image.clone(),
                    Workload::Module(module) if module.path.contains("fails") => "fails:module".to_owned(),
                    Workload::Module(_) => "ok:module".to_owned(),
                };
                let tag = image.split(':').nth(1).unwrap_or_default();
                let millis = match tag.split('-').nth(1) {
                    Some("large") => LARGE_PULL_MILLIS,
                    Some("stalls") => STALLED_PULL_MILLIS,
                    Some(_) | None => rng.random_range(5..400),
                };
                let result = match millis {
                    _ if image.starts_with("missing") => {
                        ActionResult::Failed(Cause::ImageMissing { image, present: false })
                    }
                    STALLED_PULL_MILLIS => {
                        let reason = "nothing came from the registry".to_owned();
                        ActionResult::Failed(Cause::PullFailed { image, reason, present: false })
                    }
                    _ => {
                        let pulled = (millis == LARGE_PULL_MILLIS).then_some(PullSummary { bytes: 1 << 30, millis });
                        let pinned = match &desired.workload {
                            Workload::Container(container) => container.digest.clone().or(container.content.clone()),
                            Workload::Module(_) => None,
                        };

                        // A tag such as `1-moves` refers to another image at every pull.
                        let version = if tag.ends_with("-moves") { replica.to_string() } else { String::new() };
                        let digest = pinned.unwrap_or_else(|| format!("sha256:{image}{version}"));
                        self.fetched.insert(*replica, digest.clone());
                        ActionResult::Fetched { digest: Some(digest), image, pulled }
                    }
                };

                (millis, result)
            }
            // A container that was created and has disappeared is not created again.
            Task::Create { replica, desired, .. }
                if desired.phase == DesiredPhase::RunOnce && !self.created_one_offs.insert(*replica) =>
            {
                let result = match self.containers.contains_key(replica) {
                    true => ActionResult::Created,
                    false => ActionResult::Failed(Cause::Lost),
                };
                (rng.random_range(5..100), result)
            }
            Task::Start { replica, desired, .. }
                if desired.phase == DesiredPhase::RunOnce && self.has_exited(*replica) =>
            {
                (5, ActionResult::Ended(Exited { code: self.containers[replica].last_exit_code, ..Exited::default() }))
            }
            Task::Create { replica, desired, image, .. } => {
                if let (Workload::Container(container), Some(fetched)) = (&desired.workload, self.fetched.get(replica))
                {
                    let is_pinned = container
                        .digest
                        .as_ref()
                        .map_or(!container.image.ends_with("-moves"), |digest| digest == fetched);
                    assert!(
                        is_pinned && !container.awaits_digest,
                        "{replica} is created from an image that is not pinned"
                    );
                }

                if let Err(cause) = self.storage.attach(*replica, desired) {
                    self.created_one_offs.remove(replica);
                    return Execution { millis: 5, result: ActionResult::Failed(cause), events };
                }

                let volumes = named_volumes(desired);
                let subnet = self.overlay.as_ref().and_then(|overlay| overlay.subnet(&desired.service.project));
                let container = Container {
                    service: desired.service.clone(),
                    revision: desired.revision,
                    image: image.clone(),
                    volumes,
                    shares_volumes: match &desired.workload {
                        Workload::Container(container) => container.volumes.iter().all(|volume| volume.shared),
                        Workload::Module(_) => false,
                    },
                    gpus: match &desired.workload {
                        Workload::Container(container) => container.gpus.clone(),
                        Workload::Module(_) => Vec::new(),
                    },
                    is_module: matches!(desired.workload, Workload::Module(_)),
                    port: desired.port,
                    subnet: subnet.map_or(BRIDGE, |subnet| subnet.network()),
                    host_octet: None,
                    running_since: None,
                    one_off_exit_code: (desired.phase == DesiredPhase::RunOnce).then(|| exit_code(&desired.workload)),
                    start_count: 0,
                    last_exit_code: 0,
                };
                self.containers.insert(*replica, container);

                (rng.random_range(5..100), ActionResult::Created)
            }
            Task::Start { replica, desired, .. } if self.is_outdated(*replica, desired) => {
                self.containers.remove(replica);
                self.storage.discard(*replica);
                (5, ActionResult::Failed(Cause::RemovedExternally))
            }
            Task::Start { replica, .. } => match self.containers.get(replica).map(|_| self.free_host_octet()) {
                Some(host_octet) => {
                    let container = self.containers.get_mut(replica).expect("the container was found above");
                    container.running_since = Some(now);
                    container.host_octet = Some(host_octet);
                    container.start_count += 1;

                    let start = container.start_count;
                    if let Some(code) = container.one_off_exit_code {
                        events.push((rng.random_range(50..5_000), Event::Exits { replica: *replica, start, code }));
                    } else if container.image.starts_with("completes") {
                        events.push((2_000, Event::Exits { replica: *replica, start, code: 0 }));
                    } else if container.image.starts_with("crash") {
                        events.push((150, Event::Exits { replica: *replica, start, code: 1 }));
                    } else if container.image.starts_with("unstable") {
                        // Without a port, a container is ready after five seconds.
                        let uptime = if container.port.is_some() { 3_000 } else { 8_000 };
                        events.push((uptime, Event::Exits { replica: *replica, start, code: 1 }));
                    }

                    let address = container.address();
                    (rng.random_range(5..200), ActionResult::Started { address, has_healthcheck: false })
                }
                None => (5, ActionResult::Failed(Cause::Refused { reason: "no such container".to_owned() })),
            },
            Task::Probe { replica, probe, .. } if self.overloaded.contains(replica) => {
                (probe.timeout.as_millis() as u64, ActionResult::Probed(Err(ProbeFailure::TimedOut)))
            }
            Task::Probe { replica, probe, .. } => {
                // A probe of `/broken` never succeeds.
                let is_valid_path = !matches!(&probe.check, Check::Http(path) if path == "/broken");
                let passes =
                    is_valid_path && self.containers.get(replica).is_some_and(|container| container.is_ready(now));
                (rng.random_range(1..5), ActionResult::Probed(if passes { Ok(()) } else { Err(ProbeFailure::Refused) }))
            }
            Task::Inspect { replica } => {
                let container =
                    self.containers.get(replica).filter(|container| container.image.starts_with("migrates"));
                let start_period = container.map(|_| Duration::from_secs(300));
                (5, ActionResult::Inspected { sockets: Some(Vec::new()), start_period })
            }
            Task::Stop { replica, .. } => {
                if let Some(container) = self.containers.get_mut(replica) {
                    container.exit(STOP_CODE);
                }
                self.requests.retain(|_, request| request.replica != *replica);
                (rng.random_range(5..500), ActionResult::Stopped)
            }
            Task::Remove { replica, service, desired, erase } => {
                self.containers.remove(replica);
                self.created_one_offs.remove(replica);
                self.storage.detach(*replica, service, desired.as_deref(), *erase);
                (rng.random_range(5..100), ActionResult::Removed)
            }
            Task::Apply { tables, generation, .. } => {
                self.overlay.clone_from(&tables.overlay);
                let result = ActionResult::Applied { number: tables.number, generation: *generation };
                (rng.random_range(0..10), result)
            }
            Task::Run { replica, .. } => {
                let fails = self.containers.get(replica).is_none_or(|module| module.image.starts_with("fails"));
                let state = if fails { RunState::Failed { reason: "exit code 1".to_owned() } } else { RunState::Done };
                (rng.random_range(5..5_000), ActionResult::Ran(state))
            }
        };

        Execution { millis, result, events }
    }

    /// Whether a container that has never run lacks a volume of its desired state.
    fn is_outdated(&self, replica: ReplicaId, desired: &DesiredReplica) -> bool {
        let is_new = self.containers.get(&replica).is_some_and(|container| container.start_count == 0);
        is_new && desired.phase != DesiredPhase::RunOnce && !self.storage.has_mounts(replica, desired)
    }

    fn has_exited(&self, replica: ReplicaId) -> bool {
        self.containers
            .get(&replica)
            .is_some_and(|container| container.start_count > 0 && container.running_since.is_none())
    }

    /// Applies an event and returns the result as the runtime would report it.
    pub fn handle_event(&mut self, event: Event, _now: Timestamp) -> Option<RuntimeEvent> {
        match event {
            Event::Exits { replica, start, code } => {
                let container = self.containers.get_mut(&replica)?;
                if container.start_count != start || container.running_since.is_none() {
                    return None;
                }
                container.exit(code);
                self.requests.retain(|_, request| request.replica != replica);
                let exited = Exited { code, last_lines: vec!["bye".to_owned()], ..Exited::default() };
                Some(RuntimeEvent::Exited { replica, exited })
            }
            Event::RequestEnds { request } => {
                let request = self.requests.remove(&request)?;
                let counters = Arc::make_mut(self.traffic.entry(request.service).or_default());
                let counters = counters.revisions.entry(request.revision).or_default();
                counters.requests += 1;
                counters.statuses[if request.fails { 4 } else { 1 }] += 1;
                None
            }
        }
    }

    /// The first unused address of the bridge. The gateway's address precedes those of the containers.
    fn free_host_octet(&self) -> u8 {
        let used_hosts: SortedSet<u8> = self.containers.values().filter_map(|container| container.host_octet).collect();
        (2..=u8::MAX)
            .find(|host_octet| !used_hosts.contains(host_octet))
            .expect("a node has fewer containers than addresses")
    }

    /// The container that responds at this address.
    pub fn container_at(&self, address: SocketAddr) -> Option<&Container> {
        self.containers
            .values()
            .find(|container| container.running_since.is_some() && container.address() == Some(address))
    }

    pub fn start_request(
        &mut self,
        service: ServiceName,
        replica: ReplicaId,
        revision: Revision,
        fails: bool,
    ) -> Event {
        self.requests_started += 1;
        self.requests.insert(self.requests_started, Request { service, replica, revision, fails });
        Event::RequestEnds { request: self.requests_started }
    }

    /// Counts successful requests without simulating each of them.
    pub fn count_requests(&mut self, service: &ServiceName, revision: Revision, count: u64) {
        let counters = Arc::make_mut(self.traffic.entry(service.clone()).or_default());
        let counters = counters.revisions.entry(revision).or_default();
        counters.requests += count;
        counters.statuses[1] += count;
    }

    /// Whether the replica is on this node and responds with errors.
    pub fn fails_requests(&self, replica: ReplicaId) -> bool {
        self.containers.get(&replica).is_some_and(|container| container.image.starts_with("errs"))
    }

    pub fn in_flight(&self) -> SortedMap<ReplicaId, InFlight> {
        let mut in_flight: SortedMap<ReplicaId, InFlight> = SortedMap::new();
        for request in self.requests.values() {
            in_flight.entry(request.replica).or_default().requests += 1;
        }

        for (replica, connections) in &self.connections {
            let pooled = InFlight { requests: *connections, connections: *connections, ..InFlight::default() };
            in_flight.entry(*replica).or_default().add(pooled);
        }

        in_flight
    }

    pub fn traffic(&self) -> SortedMap<ServiceName, Arc<ServiceTraffic>> {
        self.traffic.clone()
    }

    pub fn list(&self, _now: Timestamp) -> Vec<DiscoveredReplica> {
        self.containers
            .iter()
            .filter(|(_, container)| !container.is_module)
            .map(|(replica, container)| DiscoveredReplica {
                replica: *replica,
                service: container.service.clone(),
                revision: container.revision,
                digest: Some(format!("sha256:{}", container.image)),
                condition: match (container.running_since, container.start_count) {
                    (Some(since), _) => {
                        Condition::Running { address: container.address(), since, has_healthcheck: false }
                    }
                    (None, 0) => Condition::Created,
                    (None, _) => Condition::Exited(Exited { code: container.last_exit_code, ..Exited::default() }),
                },
            })
            .collect()
    }

    /// Simulates a power cut: all containers stop and keep their on-disk state.
    pub fn cut_power(&mut self, _now: Timestamp) {
        for container in self.containers.values_mut() {
            container.exit(POWER_LOSS_CODE);
        }
        self.reset_proxy();
    }

    /// The proxy's process is gone, and with it its connections and counters.
    pub fn reset_proxy(&mut self) {
        self.requests.clear();
        self.connections.clear();
        self.traffic.clear();
        self.containers.retain(|_, container| !container.is_module);
    }

    /// Selects a running container by the random number `pick`, and returns the event that kills it.
    pub fn pick_container_to_kill(&self, pick: u64) -> Option<(ReplicaId, Event)> {
        let running: Vec<ReplicaId> = self
            .containers
            .iter()
            .filter(|(_, container)| container.running_since.is_some() && !container.is_module)
            .map(|(id, _)| *id)
            .collect();
        let replica = *running.get(usize::try_from(pick % running.len().max(1) as u64).ok()?)?;
        Some((replica, self.kill(replica)?))
    }

    pub fn kill(&self, replica: ReplicaId) -> Option<Event> {
        let container = self.containers.get(&replica)?;
        Some(Event::Exits { replica, start: container.start_count, code: 137 })
    }
}

/// The exit code of a one-off run depends on its command, not on its service's image.
fn exit_code(workload: &Workload) -> i64 {
    match workload {
        Workload::Container(container) => i64::from(container.command.iter().any(|argument| argument == "fail")),
        Workload::Module(_) => 0,
    }
}

/// The replica that a task changes, if it changes one.
fn changed_replica(task: &Task) -> Option<(ReplicaId, Option<&DesiredReplica>)> {
    match task {
        Task::Fetch { replica, desired, .. }
        | Task::Create { replica, desired, .. }
        | Task::Start { replica, desired, .. } => Some((*replica, Some(desired))),
        Task::Remove { replica, desired, .. } => Some((*replica, desired.as_deref())),
        Task::Stop { replica, .. } => Some((*replica, None)),
        Task::Probe { .. } | Task::Inspect { .. } | Task::Apply { .. } | Task::Run { .. } => None,
    }
}

fn named_volumes(desired: &DesiredReplica) -> Vec<String> {
    let Workload::Container(container) = &desired.workload else { return Vec::new() };
    // A one-off command only reads the volumes of the replica beside which it runs.
    let held = container.volumes.iter().filter(|volume| !(volume.read_only && desired.has_private_output));
    let named = held.filter_map(|volume| match &volume.source {
        VolumeSource::Named(name) => Some(format!("{}/{name}", desired.service.project)),
        VolumeSource::Host(_) | VolumeSource::Nfs(_) => None,
    });
    named.collect()
}

impl Container {
    fn address(&self) -> Option<SocketAddr> {
        let host_octet = self.host_octet.filter(|_| !self.is_module)?;
        let [first, second, third, _] = self.subnet.octets();
        Some(SocketAddr::from(([first, second, third, host_octet], self.port.unwrap_or(0))))
    }

    fn exit(&mut self, code: i64) {
        self.running_since = None;
        self.host_octet = None;
        self.last_exit_code = code;
    }

    pub fn is_ready(&self, now: Timestamp) -> bool {
        let Some(since) = self.running_since else { return false };
        let uptime = now.since(since);
        match self.image.split(':').next().unwrap_or_default() {
            "deaf" | "crash" => false,
            "fades" => uptime >= Duration::from_millis(100) && uptime < Duration::from_secs(30),
            "migrates" => uptime >= Duration::from_secs(200),
            "slow" => uptime >= Duration::from_secs(5),
            _ => uptime >= Duration::from_millis(100),
        }
    }
}
