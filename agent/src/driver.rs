//! The node's event loop, which runs the [`Reconciler`]. It makes no decisions and never blocks, because a node that
//! stalls for a few seconds is considered unreachable.
//!
//! After a restart, the node lists its containers before the proxy receives the checkpoint's tables, and probes them
//! before it reports. A leader therefore never mistakes running replicas for missing ones.

mod intake;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use orca_cluster::inventory::REPORT_PAUSE;
use orca_cluster::reconciler::{ActionId, ActionResult, Reconciler, RuntimeEvent, Task};
use orca_dataplane::DataPlane;
use orca_model::desired::DesiredState;
use orca_model::report::network::NetworkReport;
use orca_model::report::replica::{Engine, HostFacts, Observed};
use orca_model::report::symptoms::Symptoms;
use orca_model::report::traffic::HandoverCounters;
use orca_wasm::module_files;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use self::intake::Intake;
use crate::checkpoint::Checkpoint;
use crate::clock::{now, steady, until};
use crate::docker::{ContainerEvent, Events, Measurements};
use crate::executor::Executor;
use crate::fence::{Fence, empty_desired_state};
use crate::host::facts;
use crate::host::gpu::HostGpus;
use crate::mesh::Mesh;
use crate::network::expose::PortsStatus;
use crate::network::tunnel::TunnelHandle;

/// How often replica resource usage is sampled.
pub const USAGE_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub struct Driver {
    pub state_machine: Reconciler,
    pub executor: Arc<Executor>,
    pub finished: mpsc::UnboundedReceiver<(ActionId, ActionResult)>,
    pub checkpoint: Checkpoint,
    pub events: Events,
    pub usage: Measurements,
    pub symptoms: watch::Receiver<Option<Arc<Symptoms>>>,
    pub gpus: watch::Receiver<HostGpus>,
    pub dataplane: DataPlane,
    pub desired_states: mpsc::Receiver<DesiredState>,
    pub fence: Fence,
    /// The counters of the predecessor proxy during a handover.
    pub legacy: Option<watch::Receiver<HandoverCounters>>,
    pub reports: watch::Sender<Option<Arc<Observed>>>,
    pub data: std::path::PathBuf,
    pub mesh: Arc<Mesh>,
    pub tunnel: TunnelHandle,
    pub version: String,
    pub labels: BTreeMap<String, String>,
}

impl Driver {
    /// Runs until the session's end of `desired_states` is dropped.
    pub async fn run(mut self) {
        let mut engine = Engine::Unknown;
        let (mut reported, mut has_news) = (Instant::now(), false);
        // A report sent right after a new desired state would show no progress, and would delay the one that does by
        // `REPORT_PAUSE`. Until this time, changes are reported only once the resulting operations have finished.
        let mut deferred: Option<Instant> = None;
        let mut named = BTreeSet::new();
        let mut intake = Intake::new(self.checkpoint.clone());
        self.configure();
        let mut scans = JoinSet::new();
        let mut links = self.mesh.links();
        let mut routing = self.tunnel.routing();
        let mut is_fenced = false;
        let mut newest = self.state_machine.desired().number;
        loop {
            self.state_machine.handle_clock(now(), steady());
            while let Some(mut action) = self.state_machine.poll_action() {
                if let Task::Apply { tables, .. } = &mut action.task {
                    self.tunnel.filter(tables);
                }
                self.executor.start(action);
            }
            if let Some(desired) = self.state_machine.poll_scan(steady()) {
                scans.spawn(Arc::clone(&self.executor).scan_volumes(desired));
            }
            has_news |= self.state_machine.take_changed();
            let mut due = reported + self.state_machine.report_interval();
            if has_news {
                let earliest = reported + REPORT_PAUSE;
                let limit = deferred.filter(|_| self.state_machine.is_busy());
                due = due.min(limit.map_or(earliest, |limit| limit.max(earliest)));
            }
            if Instant::now() >= due {
                (reported, has_news, deferred) = (Instant::now(), false, None);
                due = reported + self.state_machine.report_interval();
                self.report(&engine, intake.fault().as_deref());
            }
            let wake = self.state_machine.poll_timeout().map(|(at, _why)| at);
            tokio::select! {
                desired = self.desired_states.recv() => match desired {
                    Some(desired) if desired.number > self.state_machine.desired().number && !self.fence.is_closed() => {
                        newest = newest.max(desired.number);
                        intake.take(desired);
                    }
                    Some(_old) => {}
                    None => return,
                },
                () = self.fence.closed(), if !is_fenced => {
                    is_fenced = true;
                    // Effective immediately: a disk that cannot be written must not keep the replicas running.
                    self.state_machine.handle_desired_state(empty_desired_state(newest), steady());
                    self.configure();
                    intake.take(empty_desired_state(newest));
                }
                desired = intake.written() => {
                    // A rollout's baseline needs the counters from before its first replica is ready.
                    let known = &self.state_machine.desired().replicas;
                    let adds_replica = desired.replicas.keys().any(|id| !known.contains_key(id));
                    deferred = (!adds_replica && !has_news).then(|| Instant::now() + REPORT_PAUSE);
                    self.state_machine.handle_desired_state(desired, steady());
                    self.configure();
                    self.sweep_modules(&mut named);
                }
                Some((id, finished)) = self.finished.recv() => self.state_machine.handle_finished(id, finished, steady()),
                notice = self.events.next() => match notice {
                    ContainerEvent::Seen(seen) => {
                        if let RuntimeEvent::Running { replica, .. } = &seen {
                            self.tunnel.request_scan(Some(*replica));
                        } else if matches!(seen, RuntimeEvent::All(_) | RuntimeEvent::Found(_)) {
                            self.tunnel.request_scan(None);
                        }
                        self.state_machine.handle_seen(seen, steady());
                    }
                    ContainerEvent::Engine(is) => {
                        engine = is;
                        self.report(&engine, intake.fault().as_deref());
                    }
                },
                legacy = news(&mut self.legacy) => self.state_machine.handle_legacy(legacy, steady()),
                Some(scanned) = scans.join_next() => self.state_machine.handle_scan(scanned.ok().flatten(), steady()),
                usage = self.usage.next() => self.state_machine.handle_usage(usage),
                Ok(()) = links.changed() => has_news = true,
                Ok(()) = routing.changed() => self.state_machine.handle_path_change(steady()),
                () = sleep_until(due) => {}
                () = until(wake) => self.state_machine.handle_timeout(steady()),
            }
        }
    }

    fn configure(&self) {
        self.executor.configure(self.state_machine.desired());
        self.tunnel.configure(self.state_machine.desired());
    }

    fn sweep_modules(&self, named: &mut BTreeSet<String>) {
        let names = module_files::named(self.state_machine.desired());
        if names != *named {
            named.clone_from(&names);
            self.executor.sweep_modules(names);
        }
    }

    fn report(&mut self, engine: &Engine, fault: Option<&str>) {
        let now = steady();
        if !self.state_machine.is_oriented(now) {
            return;
        }
        self.state_machine.handle_pulls(&self.executor.pulls());
        // The acknowledgement is read first, so that the count includes every request that earlier tables admitted.
        let (replicas, acknowledged) = self.state_machine.observed();
        let mut traffic = self.dataplane.traffic(now);
        if let Some(legacy) = self.state_machine.legacy() {
            traffic.inherit(&legacy.traffic);
        }
        let facts = self.facts(engine, fault);
        let symptoms = self.symptoms.borrow().clone();
        let mut observed = Observed {
            at: now,
            symptoms,
            replicas,
            acknowledged,
            traffic,
            facts,
            volumes: self.state_machine.volumes(),
        };
        if let Some(before) = &*self.reports.borrow() {
            observed.share(before);
        }
        self.reports.send_replace(Some(Arc::new(observed)));
    }

    fn facts(&self, engine: &Engine, fault: Option<&str>) -> HostFacts {
        let PortsStatus { closed: closed_ports, served: exposes, hooks, traffic: ports } =
            self.executor.exposed().seen();
        let peers = self.mesh.links().borrow().clone();
        let HostGpus { devices, error: gpu_error } = self.gpus.borrow().clone();
        HostFacts {
            gpus: devices.into_iter().map(|device| device.gpu).collect(),
            gpu_error,
            containers: engine.clone(),
            proxy: self.dataplane.addresses(),
            https: self.dataplane.secure_addresses(),
            mesh: self.mesh.advertised(),
            peers,
            version: self.version.clone(),
            labels: self.labels.clone(),
            fault: fault.map(str::to_owned),
            unwritten: self.executor.unwritten(),
            module_memory: self.executor.module_memory(),
            names: self.executor.names().fault(),
            connects: self.executor.names().connects(),
            nearsighted: self.executor.names().nearsighted(),
            closed_ports,
            exposes,
            hooks,
            ports,
            network: NetworkReport {
                ports: self.executor.exposed().paths(),
                unstable_names: self.executor.names().unstable_names(),
                ..self.tunnel.report()
            },
            forwarded: self.executor.shipper().forwarded(),
            ..facts::host(&self.data)
        }
    }
}

/// Waits for the next update of the handover counters. Never returns if there is no sender.
async fn news(legacy: &mut Option<watch::Receiver<HandoverCounters>>) -> HandoverCounters {
    if let Some(legacy) = legacy
        && legacy.changed().await.is_ok()
    {
        return legacy.borrow_and_update().clone();
    }
    std::future::pending().await
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use orca_dataplane::{Limits, NoModules};
    use orca_model::id::{ClusterId, DesiredStateVersion, NodeId};
    use orca_model::resource::Memory;
    use orca_model::route::Tables;
    use orca_wasm::module_log::Logs;
    use orca_wire::identity::SealingKey;
    use tokio::time::timeout;

    use super::*;
    use crate::docker::{self, Docker};
    use crate::executor::ExecutorConfig;
    use crate::executor::run_once::RunOnceMarkers;
    use crate::executor::secret_sets::SecretSets;
    use crate::network::discovery::Discovery;
    use crate::network::expose::ExposedPorts;
    use crate::session::Session;
    use crate::testing::control_and_agent;

    const SOON: Duration = Duration::from_secs(20);

    fn desired(count: u64) -> DesiredState {
        let number = DesiredStateVersion { term: 1, count };
        DesiredState { number, tables: Tables { number, ..Tables::default() }, ..DesiredState::default() }
    }

    type Reports = watch::Receiver<Option<Arc<Observed>>>;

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
        let (_server, _accepted, endpoint) = control_and_agent();
        let (executor, finished) = Executor::new(ExecutorConfig {
            docker: docker.clone(),
            wasm: orca_wasm::Engine::new(
                directory.join("compiled"),
                tokio::runtime::Handle::current(),
                Memory(1 << 30),
                orca_wasm::Compiler::Here,
            )
            .unwrap(),
            replicas: Arc::default(),
            mesh: Arc::default(),
            logs: Logs::open(directory.join("logs")),
            leftovers: docker::AnonymousVolumes::in_directory(directory.join("leftovers")),
            dataplane: dataplane.clone(),
            session: Session::new(endpoint, None),
            names: Discovery::default(),
            exposed: ExposedPorts::default(),
            cluster: ClusterId(7),
            node: NodeId(2),
            sealing_key: SealingKey::load_or_create(&directory.join("keys")).unwrap(),
            modules: directory.join("modules"),
            secret_sets: SecretSets::new(&directory.join("secret-sets"), ClusterId(7), NodeId(2)),
            once: RunOnceMarkers::in_directory(&directory.join("once")),
            shipper: Default::default(),
        });
        let (desired_states, desired_receiver) = mpsc::channel(4);
        let (reports, reports_sent) = watch::channel(None);
        let driver = Driver {
            state_machine: Reconciler::new(None, steady()),
            executor,
            finished,
            checkpoint: Checkpoint::in_directory(directory),
            events: docker.events(),
            usage: docker.measure(USAGE_INTERVAL),
            symptoms: watch::channel(None).1,
            gpus: watch::channel(HostGpus::default()).1,
            dataplane,
            desired_states: desired_receiver,
            fence: Fence::default(),
            legacy: None,
            reports,
            data: directory.to_owned(),
            mesh: Arc::default(),
            tunnel: TunnelHandle::default(),
            version: "test".to_owned(),
            labels: BTreeMap::new(),
        };
        (driver, desired_states, reports_sent)
    }

    #[test]
    fn a_disk_that_takes_its_time_for_a_desired_state_stops_nothing_else() {
        // The single blocking thread simulates the disk: writes stall while it is occupied.
        let runtime =
            tokio::runtime::Builder::new_current_thread().enable_all().max_blocking_threads(1).build().unwrap();
        runtime.block_on(async {
            let directory = tempfile::tempdir().unwrap();
            let (driver, desired_states, mut reports) = driver(directory.path());
            let checkpoint = driver.checkpoint.clone();
            let driving = tokio::spawn(driver.run());
            timeout(SOON, reports.changed()).await.unwrap().unwrap();

            let (release, held) = std::sync::mpsc::channel::<()>();
            let disk = tokio::task::spawn_blocking(move || held.recv());
            for count in 1..=3 {
                desired_states.send(desired(count)).await.unwrap();
            }
            for _ in 0..3 {
                reports.mark_unchanged();
                timeout(SOON, reports.changed()).await.expect("it stands still, and would be taken for gone").unwrap();
            }
            let acknowledged = |report: &Option<Arc<Observed>>| report.as_ref().unwrap().acknowledged.0;
            assert_eq!(
                acknowledged(&reports.borrow()),
                DesiredStateVersion::default(),
                "and nothing of it is in the ledger"
            );
            assert_eq!(checkpoint.read().unwrap(), None);

            drop(release);
            let newest = desired(3).number;
            timeout(SOON, reports.wait_for(|report| acknowledged(report) == newest)).await.unwrap().unwrap();
            assert_eq!(checkpoint.read().unwrap(), Some(desired(3)));
            drop(desired_states);
            driving.await.unwrap();
            assert!(disk.await.unwrap().is_err());
        });
    }
}
