//! The node's event loop. It passes desired states, container events and the results of actions to the [`Reconciler`],
//! starts the actions that the reconciler returns, and publishes the node's report for the cluster's leader.
//!
//! The loop makes no decisions and never blocks, because a node that stalls for a few seconds is considered
//! unreachable. Slow work runs elsewhere: the [`Executor`] runs the actions, and a queue writes each desired state to
//! the checkpoint on disk before the reconciler receives it.
//!
//! After a restart, the node lists its containers before the proxy receives the checkpoint's tables, and probes them
//! before it reports. A leader therefore never mistakes running replicas for missing ones.
//!
//! A node is *fenced* when it was removed from the cluster or is a clone of another node. It then stops its replicas
//! and ignores further desired states. A node is *isolated* while it is cut off from the cluster. Its proxy then fails
//! the *health path*, the URL that external load balancers probe, so that they stop using the node.
//!
//! The *floating address* is an IP address that moves between nodes; the desired state says which node should hold it.
//! In a *handover*, such as an upgrade, this process takes over from a previous Orca process, its *predecessor*.

mod checkpoint_queue;
mod inherited_traffic;
mod report_timer;

use std::sync::Arc;
use std::time::Duration;

use orca_cluster::floating_claim::ClaimInputs;
use orca_cluster::reachability::{self, Reachability, isolation};
use orca_cluster::reconciler::{ActionId, ActionResult, Reconciler, RuntimeEvent, Task};
use orca_dataplane::DataPlane;
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::desired::DesiredState;
use orca_model::floating_address::FloatingAssignment;
use orca_model::report::network::NetworkReport;
use orca_model::report::replica::{Engine, HostFacts, NodeReport};
use orca_model::report::symptoms::Symptoms;
use orca_model::report::traffic::HandoverCounters;
use orca_model::route::Tables;
use orca_task::SpawnBoxed as _;
use orca_wasm::module_files;
use tokio::sync::{mpsc, watch};
use tokio::task::{JoinSet, yield_now};
use tokio::time::{Instant, sleep_until};
use tracing::info;

use self::checkpoint_queue::CheckpointQueue;
pub use self::inherited_traffic::InheritedTraffic;
use self::report_timer::ReportTimer;
use crate::checkpoint::Checkpoint;
use crate::clock::{monotonic_now, now, sleep_until_deadline};
use crate::disk::DiskMonitor;
use crate::docker::{ContainerEvent, Events, Measurements};
use crate::executor::Executor;
use crate::fence::{Fence, empty_desired_state};
use crate::host::facts;
use crate::host::gpu::HostGpus;
use crate::host::ipv6_addresses::Ipv6AddressSampler;
use crate::host::load::LoadSampler;
use crate::mesh::Mesh;
use crate::network::expose::PortsStatus;
use crate::network::floating_address::FloatingAddress;
use crate::network::paths::PeerPaths;
use crate::network::tunnel::TunnelHandle;
use crate::session::Session;
use crate::shutdown::MachineShutdown;

/// How often replica resource usage is sampled.
pub const USAGE_INTERVAL: Duration = Duration::from_secs(5);
/// How often a *sweep* deletes the unused Wasm module files.
///
/// A sweep also records that the desired modules are in use, so this must be much shorter than the time for which
/// an unused module is kept.
const MODULE_SWEEP_INTERVAL: Duration = Duration::from_secs(10 * 60);

/// The inputs and outputs of the event loop.
#[derive(Debug)]
pub struct Driver {
    pub reconciler: Reconciler,
    pub executor: Arc<Executor>,
    /// The results of the actions that `executor` has run.
    pub results: mpsc::UnboundedReceiver<(ActionId, ActionResult)>,
    pub checkpoint: Checkpoint,
    pub events: Events,
    pub usage: Measurements,
    pub symptoms: watch::Receiver<Option<Arc<Symptoms>>>,
    pub gpus: watch::Receiver<HostGpus>,
    pub disks: DiskMonitor,
    pub load: LoadSampler,
    pub ipv6_addresses: Ipv6AddressSampler,
    pub dataplane: DataPlane,
    pub desired_states: mpsc::Receiver<DesiredState>,
    pub fence: Fence,
    pub shutdown: MachineShutdown,
    /// During a handover, the latest counters of the predecessor, whose proxy is still draining.
    pub handover_counters: Option<watch::Receiver<HandoverCounters>>,
    /// Adds the predecessor's traffic to that of this process in each report.
    pub inherited_traffic: InheritedTraffic,
    pub reports: watch::Sender<Option<Arc<NodeReport>>>,
    /// The node's data directory.
    pub directory: std::path::PathBuf,
    pub mesh: Arc<Mesh>,
    pub tunnel: TunnelHandle,
    pub floating_address: FloatingAddress,
    pub session: Session,
    pub version: String,
    pub labels: SortedMap<String, String>,
    pub public_address: Option<String>,
}

impl Driver {
    /// Runs until the session drops the sender of `desired_states`.
    ///
    /// Each iteration starts the work that the reconciler requests, reports if that is due, and handles one event.
    pub async fn run(mut self) {
        let mut engine = Engine::Unknown;
        let mut report_timer = ReportTimer::new(Instant::now());

        // Wasm modules run in this process, so the loop has its own timers to measure their usage and to sweep them.
        let mut module_digests = SortedSet::new();
        let mut modules_measured_at = Instant::now();
        let mut modules_swept_at = Instant::now();

        let mut checkpoint_queue = CheckpointQueue::new(self.checkpoint.clone());
        let mut postgres_reports = self.executor.postgres_reports();
        self.configure();

        let mut volume_scans = JoinSet::new();
        let mut space_monitor = JoinSet::new();
        space_monitor.spawn_boxed(self.executor.monitor_volume_space());

        // A peer is reached either through its link in the mesh or through the tunnel. The loop wakes when either
        // changes.
        let mut links = self.mesh.links();
        let mut routing = self.tunnel.routing();
        let paths = PeerPaths { links: links.clone(), tunnel: self.tunnel.clone() };
        let mut floating_reports = self.floating_address.reports();
        // The assignment of the floating address, from the newest desired state received.
        let mut assignment = floating_assignment(self.reconciler.desired());

        let mut is_isolated = false;
        let mut has_handled_fence = false;
        // The version of the newest desired state received. `self.reconciler.desired().number` lags behind it until the
        // checkpoint is written.
        let mut newest_version = self.reconciler.desired().number;

        loop {
            self.reconciler.handle_clock(now(), monotonic_now());

            // No event announces the loss of the leader, so isolation is checked in each iteration. The report timer
            // wakes the loop every second.
            let reachability = paths.reachability();
            let tables = &self.reconciler.desired().tables;
            let was_isolated = is_isolated;
            is_isolated = isolation::fails_health_path(tables, &reachability, self.session.has_leader());
            if is_isolated != was_isolated {
                info!(is_isolated, "the status of the health path has changed");
                // The reconciler then applies the tables again, and `start_actions` adds the new status to them.
                self.reconciler.handle_path_change(monotonic_now());
            }

            self.configure_floating_address(assignment.clone(), &reachability);

            self.start_actions(&reachability, is_isolated);
            if let Some(desired) = self.reconciler.poll_scan(monotonic_now()) {
                volume_scans.spawn_boxed(Arc::clone(&self.executor).scan_volumes(desired));
            }

            if self.reconciler.take_changed() {
                report_timer.handle_change();
            }
            let mut report_due = report_timer.due_at(self.reconciler.report_interval(), self.reconciler.is_busy());
            if Instant::now() >= report_due {
                self.report(&engine, checkpoint_queue.error().as_deref());
                // The interval starts afterwards, or a slow report would be due again after every event.
                report_timer.handle_report(Instant::now());
                if let Some(delay) = self.reconciler.verification_report_delay(monotonic_now()) {
                    report_timer.limit_next_interval(delay);
                }
                report_due = report_timer.due_at(self.reconciler.report_interval(), self.reconciler.is_busy());
                if self.reconciler.is_shutting_down() {
                    // This step may have produced actions, which the next iteration starts without waiting for an
                    // event.
                    self.advance_shutdown();
                    continue;
                }
            }

            // While many replicas start, an event is always ready and takes milliseconds. Tokio would handle 128 of
            // them before it runs another task, which would delay the node's connections by seconds.
            yield_now().await;

            let wake_at = self.reconciler.poll_timeout().map(|(at, _reason)| at);
            tokio::select! {
                desired = self.desired_states.recv() => {
                    let Some(desired) = desired else { return };
                    let is_outdated = desired.number <= self.reconciler.desired().number;
                    if is_outdated || self.fence.is_fenced() {
                        continue;
                    }

                    // The floating address does not wait for the checkpoint, or a full disk would keep it from moving.
                    if desired.number > newest_version {
                        assignment = floating_assignment(&desired);
                        newest_version = desired.number;
                    }
                    checkpoint_queue.enqueue(desired);
                }
                () = self.fence.wait_until_fenced(), if !has_handled_fence => {
                    has_handled_fence = true;
                    assignment = None;

                    // The empty desired state stops all replicas. The reconciler receives it before the checkpoint
                    // does, or an unwritable disk would keep them running.
                    self.reconciler.handle_desired_state(empty_desired_state(newest_version), monotonic_now());
                    self.configure();
                    checkpoint_queue.enqueue(empty_desired_state(newest_version));
                }
                () = self.shutdown.requested.cancelled(), if !self.reconciler.is_shutting_down() => {
                    checkpoint_queue.begin_shutdown(self.reconciler.desired());
                    self.reconciler.handle_shutdown(monotonic_now());
                }
                desired = checkpoint_queue.next_persisted() => {
                    let known = &self.reconciler.desired().replicas;
                    let adds_replica = desired.replicas.keys().any(|id| !known.contains_key(id));
                    report_timer.handle_desired_state(adds_replica, Instant::now());

                    self.reconciler.handle_desired_state(desired, monotonic_now());
                    self.configure();
                    self.sweep_modules(&mut module_digests);
                }
                Some(first) = self.results.recv() => {
                    // All results that are waiting are handled as one batch.
                    let queued = std::iter::from_fn(|| self.results.try_recv().ok());
                    self.reconciler.handle_results(std::iter::once(first).chain(queued), monotonic_now());
                }
                event = self.events.next() => match event {
                    ContainerEvent::Runtime(event) => self.handle_runtime_event(event),
                    ContainerEvent::Engine(status) => {
                        // The engine's status is reported at once.
                        engine = status;
                        report_timer.handle_engine_status();
                        self.report(&engine, checkpoint_queue.error().as_deref());
                    }
                },
                counters = next_handover_counters(&mut self.handover_counters) => {
                    self.reconciler.handle_predecessor_counters(counters, monotonic_now());
                }
                Some(joined) = volume_scans.join_next() => {
                    // A scan that has failed or panicked has no report.
                    let volume_report = joined.ok().flatten();
                    self.reconciler.handle_scan(volume_report, monotonic_now());
                }
                usage = self.usage.next() => self.reconciler.handle_usage(usage),
                () = sleep_until(modules_measured_at + USAGE_INTERVAL) => {
                    self.reconciler.handle_usage(self.executor.module_usage(modules_measured_at.into_std()));
                    modules_measured_at = Instant::now();
                }
                () = sleep_until(modules_swept_at + MODULE_SWEEP_INTERVAL) => {
                    self.executor.sweep_modules(module_files::desired_digests(self.reconciler.desired()));
                    modules_swept_at = Instant::now();
                }
                Ok(()) = links.changed() => {
                    report_timer.handle_change();
                    self.configure_tunnel();
                }
                Ok(()) = routing.changed() => self.reconciler.handle_path_change(monotonic_now()),
                () = self.dataplane.wait_for_demand() => report_timer.handle_change(),
                Ok(()) = floating_reports.changed() => report_timer.handle_change(),
                Ok(()) = postgres_reports.changed() => {
                    let reports = postgres_reports.borrow_and_update().clone();
                    for (replica, report) in reports {
                        self.reconciler.handle_postgres_report(replica, report, monotonic_now());
                    }
                }
                () = sleep_until(report_due) => {}
                () = sleep_until_deadline(wake_at) => self.reconciler.handle_timeout(monotonic_now()),
            }
        }
    }

    fn start_actions(&mut self, reachability: &Reachability, is_isolated: bool) {
        while let Some(mut action) = self.reconciler.poll_action() {
            // The leader's routing tables are adjusted to the peers that this node can currently reach.
            if let Task::Apply { tables, .. } = &mut action.task {
                reachability.select_paths(tables);
                if is_isolated {
                    mark_isolated(tables);
                }
            }

            self.executor.start(action);
        }
    }

    fn handle_runtime_event(&mut self, mut event: RuntimeEvent) {
        self.executor.redact_event(&mut event, self.reconciler.desired());

        // The tunnel to other nodes must be attached to each container that has started or was discovered.
        if let RuntimeEvent::Running { replica, .. } = &event {
            self.tunnel.request_scan(Some(*replica));
        } else if matches!(event, RuntimeEvent::ReplicaList(_) | RuntimeEvent::Found(_)) {
            self.tunnel.request_scan(None);
        }

        self.reconciler.handle_runtime_event(event, monotonic_now());
    }

    /// Applies the settings of the desired state that are not specific to a replica.
    fn configure(&self) {
        self.executor.configure(self.reconciler.desired());
        self.disks.configure(self.reconciler.desired());
        self.configure_tunnel();
    }

    fn configure_tunnel(&self) {
        let links = self.mesh.links().borrow().clone();
        self.tunnel.configure(self.reconciler.desired(), &links);
    }

    fn configure_floating_address(&self, assignment: Option<FloatingAssignment>, reachability: &Reachability) {
        let tables = &self.reconciler.desired().tables;
        let has_leader = self.session.has_leader();
        // Unlike the flag in `run`, this also applies without a health path. It matters only with an assignment.
        let is_isolated = assignment.is_some() && isolation::is_isolated_from_routes(tables, reachability, has_leader);

        self.floating_address.configure(ClaimInputs { assignment, has_leader, is_isolated, is_restarting: false });
    }

    /// Passes the progress of draining to the reconciler, and signals when the machine may shut down.
    fn advance_shutdown(&mut self) {
        let now = monotonic_now();
        let in_flight = self.dataplane.traffic(now).in_flight;
        self.reconciler.handle_shutdown_progress(self.session.has_leader(), &in_flight, now);
        if self.reconciler.is_shutdown_complete() {
            self.shutdown.completed.cancel();
        }
    }

    /// Deletes unused module files if the set of desired modules has changed since the last call.
    fn sweep_modules(&self, previous_digests: &mut SortedSet<String>) {
        let digests = module_files::desired_digests(self.reconciler.desired());
        if digests != *previous_digests {
            previous_digests.clone_from(&digests);
            self.executor.sweep_modules(digests);
        }
    }

    /// Publishes the observed state, unless the node is still discovering its replicas.
    fn report(&mut self, engine: &Engine, checkpoint_error: Option<&str>) {
        let now = monotonic_now();
        if !self.reconciler.is_ready_to_report(now) {
            return;
        }

        self.reconciler.handle_pulls(&self.executor.pulls());

        // The report acknowledges a version of the routing tables and counts the requests in flight. The version is
        // read first, so that the count includes every request that earlier tables admitted.
        let (replicas, acknowledged) = self.reconciler.report();
        let mut traffic = self.dataplane.traffic(now);
        if let Some(counters) = self.reconciler.predecessor_counters() {
            self.inherited_traffic.add_to(&mut traffic, &counters.traffic);
        }

        let facts = HostFacts {
            load: self.load.poll(now),
            public_ipv6_addresses: self.ipv6_addresses.poll(now),
            ..self.facts(engine, checkpoint_error)
        };
        let symptoms = self.symptoms.borrow().clone();
        let observed = NodeReport {
            at: now,
            symptoms,
            replicas,
            acknowledged,
            traffic,
            facts,
            volumes: self.reconciler.volumes(),
            disk_usage: self.disks.usage(),
        };

        self.reports.send_replace(Some(Arc::new(observed)));
    }

    /// The facts about this node for a report, except those whose sampling needs `&mut self`.
    fn facts(&self, engine: &Engine, checkpoint_error: Option<&str>) -> HostFacts {
        let PortsStatus { closed: closed_ports, forwarding_description, hooks, traffic: port_traffic } =
            self.executor.exposed_ports().status();
        let peers = self.mesh.links().borrow().clone();
        let HostGpus { devices, error: gpu_error } = self.gpus.borrow().clone();

        HostFacts {
            gpus: devices.into_iter().map(|device| device.gpu).collect(),
            gpu_error,
            container_engine: engine.clone(),
            lacks_live_restore: self.executor.lacks_live_restore(),
            has_docker_snap: self.executor.has_docker_snap(),
            volume_space: self.executor.volume_space(),
            http_addresses: self.dataplane.addresses(),
            https_addresses: self.dataplane.secure_addresses(),
            mesh_address: self.mesh.advertised_address(),
            public_address: self.public_address.clone(),
            peers,
            version: self.version.clone(),
            labels: self.labels.clone(),
            is_shutting_down: self.reconciler.is_shutting_down(),
            error_message: checkpoint_error.map(str::to_owned),
            write_errors: self.executor.write_errors(),
            module_memory: self.executor.module_memory(),
            dns_error: self.executor.discovery().resolution_error(),
            local_connection_path: self.executor.discovery().connection_description(),
            local_dns_replicas: self.executor.discovery().local_dns_replicas(),
            closed_ports,
            port_forwarding_path: forwarding_description,
            hooks,
            ports: port_traffic,
            network: NetworkReport {
                ports: self.executor.exposed_ports().paths(),
                services: self.dataplane.short_paths().paths(&self.reconciler.desired().tables),
                host_ports: self.executor.exposed_ports().host_ports(),
                virtual_address_error: self.executor.discovery().unstable_names_reason(),
                pinned_addresses: reachability::pinned_addresses(&self.reconciler.desired().tables),
                floating_address: self.floating_address.reports().borrow().clone(),
                ..self.tunnel.report()
            },
            log_exports: self.executor.log_exporter().statuses(),
            ..facts::read_host_facts(&self.directory, self.disks.disks())
        }
    }
}

fn floating_assignment(desired: &DesiredState) -> Option<FloatingAssignment> {
    desired.tables.ingress.as_ref()?.floating_address.clone()
}

/// Makes the proxy that receives these tables fail the health path.
fn mark_isolated(tables: &mut Arc<Tables>) {
    if let Some(ingress) = &mut Arc::make_mut(tables).ingress {
        Arc::make_mut(ingress).is_isolated = true;
    }
}

/// Waits for the next update of the handover counters. Never returns if there is no sender.
async fn next_handover_counters(receiver: &mut Option<watch::Receiver<HandoverCounters>>) -> HandoverCounters {
    if let Some(receiver) = receiver
        && receiver.changed().await.is_ok()
    {
        return receiver.borrow_and_update().clone();
    }
    std::future::pending().await
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;
    use std::task::{Context, Waker};

    use orca_dataplane::{Limits, NoModules};
    use orca_logs::Logs;
    use orca_model::id::{ClusterId, DesiredStateVersion, NodeId};
    use orca_model::resource::Memory;
    use orca_wire::identity::SealingKey;
    use tokio::time::timeout;

    use super::*;
    use crate::docker::{self, Docker};
    use crate::executor::ExecutorConfig;
    use crate::executor::run_once::RunOnceMarkers;
    use crate::executor::secret_sets::SecretSets;
    use crate::network::discovery::Discovery;
    use crate::network::expose::ExposedPorts;
    use crate::testing::control_and_agent_endpoints;
    use crate::volume::scan::AnonymousVolumes;

    const TIMEOUT: Duration = Duration::from_secs(20);

    /// An empty desired state whose version increases with `count`.
    fn desired(count: u64) -> DesiredState {
        let number = DesiredStateVersion { term: 1, count };
        DesiredState { number, tables: Tables { number, ..Tables::default() }, ..DesiredState::default() }
    }

    type Reports = watch::Receiver<Option<Arc<NodeReport>>>;

    /// Returns the event loop of a node without an engine or a control node, and the other ends of its channels.
    fn driver(directory: &std::path::Path) -> (Driver, mpsc::Sender<DesiredState>, Reports) {
        let docker = Docker::new(docker::Config {
            socket: directory.join("docker.sock"),
            cluster: "c".to_owned(),
            runtime_directory: PathBuf::new(),
            state_directories: Vec::new(),
            restore_journal: Default::default(),
        });

        let config = orca_dataplane::Config {
            http: vec!["127.0.0.1:0".parse().unwrap()],
            workers: 1,
            limits: Limits::default(),
            ..Default::default()
        };
        let dataplane = DataPlane::start(config, Arc::new(NoModules)).unwrap();

        let (_server, _accepted, endpoint) = control_and_agent_endpoints();
        let session = Session::new(endpoint, None);
        let logs = Logs::open(directory.join("logs"));
        let (executor, results) = Executor::new(ExecutorConfig {
            docker: docker.clone(),
            wasm: orca_wasm::Engine::new(
                directory.join("compiled"),
                tokio::runtime::Handle::current(),
                Memory(1 << 30),
                orca_wasm::Compiler::InProcess,
            )
            .unwrap(),
            replicas: Arc::default(),
            mesh: Arc::default(),
            collector: crate::log_store::Collector::new(docker.clone(), logs.clone()),
            logs,
            anonymous_volumes: AnonymousVolumes::in_directory(directory.join("leftovers")),
            dataplane: dataplane.clone(),
            session: session.clone(),
            discovery: Discovery::default(),
            exposed_ports: ExposedPorts::default(),
            cluster: ClusterId(7),
            node: NodeId(2),
            sealing_key: SealingKey::load_or_create(&directory.join("keys")).unwrap(),
            module_directory: directory.join("modules"),
            secret_sets: SecretSets::new(&directory.join("secret-sets"), ClusterId(7), NodeId(2)),
            run_once: RunOnceMarkers::in_directory(&directory.join("once")),
            log_exporter: Default::default(),
        });

        let (desired_states, desired_receiver) = mpsc::channel(4);
        let (reports, report_receiver) = watch::channel(None);
        let driver = Driver {
            reconciler: Reconciler::new(None, monotonic_now()),
            executor,
            results,
            checkpoint: Checkpoint::in_directory(directory),
            events: docker.containers().events(),
            usage: docker.containers().measure(USAGE_INTERVAL),
            symptoms: watch::channel(None).1,
            gpus: watch::channel(HostGpus::default()).1,
            disks: DiskMonitor::new(docker.clone(), directory),
            load: LoadSampler::default(),
            ipv6_addresses: Ipv6AddressSampler::default(),
            dataplane,
            desired_states: desired_receiver,
            fence: Fence::default(),
            shutdown: MachineShutdown::default(),
            handover_counters: None,
            inherited_traffic: InheritedTraffic::default(),
            reports,
            directory: directory.to_owned(),
            mesh: Arc::default(),
            tunnel: TunnelHandle::default(),
            floating_address: FloatingAddress::default(),
            session,
            version: "test".to_owned(),
            labels: SortedMap::new(),
            public_address: None,
        };
        (driver, desired_states, report_receiver)
    }

    fn acknowledged_version(report: &Option<Arc<NodeReport>>) -> DesiredStateVersion {
        report.as_ref().unwrap().acknowledged.0
    }

    #[tokio::test]
    async fn other_tasks_run_between_queued_events() {
        let directory = tempfile::tempdir().unwrap();
        let (driver, desired_states, _reports) = driver(directory.path());
        // Fill the channel, so that an event is always ready. The driver discards these states as outdated.
        while desired_states.try_send(DesiredState::default()).is_ok() {}
        let mut run = Box::pin(driver.run());

        // Each event that the driver handles frees one slot of the full channel.
        while desired_states.capacity() < desired_states.max_capacity() {
            let free_slots = desired_states.capacity();
            assert!(run.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
            assert!(desired_states.capacity() <= free_slots + 1, "the driver handled several events without yielding");
            yield_now().await;
        }
    }

    #[test]
    fn a_slow_checkpoint_write_does_not_block_reports() {
        // The single blocking thread simulates the disk: writes stall while it is occupied.
        let runtime =
            tokio::runtime::Builder::new_current_thread().enable_all().max_blocking_threads(1).build().unwrap();
        runtime.block_on(async {
            let directory = tempfile::tempdir().unwrap();
            let (driver, desired_states, mut reports) = driver(directory.path());
            let checkpoint = driver.checkpoint.clone();
            let driver_task = tokio::spawn(driver.run());
            timeout(TIMEOUT, reports.changed()).await.unwrap().unwrap();

            // Stall the disk until `release` is dropped. The driver receives three states and must still report.
            let (release, release_receiver) = std::sync::mpsc::channel::<()>();
            let disk = tokio::task::spawn_blocking(move || release_receiver.recv());
            for count in 1..=3 {
                desired_states.send(desired(count)).await.unwrap();
            }
            for _ in 0..3 {
                reports.mark_unchanged();
                timeout(TIMEOUT, reports.changed()).await.expect("the driver keeps reporting").unwrap();
            }

            assert_eq!(
                acknowledged_version(&reports.borrow()),
                DesiredStateVersion::default(),
                "a state that is not on disk is not acknowledged"
            );
            assert_eq!(checkpoint.read().unwrap(), None);

            // Once the disk responds, the newest state is written and acknowledged.
            drop(release);
            let newest = desired(3).number;
            timeout(TIMEOUT, reports.wait_for(|report| acknowledged_version(report) == newest)).await.unwrap().unwrap();
            assert_eq!(checkpoint.read().unwrap(), Some(desired(3)));

            // Closing the channel ends the loop.
            drop(desired_states);
            driver_task.await.unwrap();
            assert!(disk.await.unwrap().is_err());
        });
    }
}
