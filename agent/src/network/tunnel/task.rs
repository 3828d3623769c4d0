//! The task that opens, updates, probes and removes the tunnel.
//!
//! A container is *routed* if other nodes reach its address through the tunnel, which works only after it has been
//! *attached* to the tunnel's programs. Containers are attached when they start, and by a *scan*, which lists all
//! running containers. A peer that reaches this node assumes that all of its routed containers are attached. While that
//! is not known to be true, the tunnel is *suspended*: it is open but has no peers, and so responds to no probes.
//!
//! Traffic that cannot use the tunnel uses the *mesh*, in which the Orca processes of both nodes copy it. The *path* to
//! a peer is the one of the two that is in use. The *overlay* is the cluster's plan for the tunnel: its settings, the
//! *range* of all routed addresses, and each node's *block* of that range. A peer's *underlay* is its host address.
//!
//! The tunnel outlives the process. The next process *adopts* it, which means that it opens the existing device and
//! programs without interrupting their traffic.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use orca_dataplane::tunnel::{Config, Kind, Peer, Tunnel, public_key};
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::id::{NodeId, ReplicaId};
use orca_model::network::overlay::{Overlay, TunnelKind, WireguardKey, node_address};
use orca_model::report::host_network::RepairSubject;
use orca_model::report::network::{PeerPath, ROUTES_MAX};
use orca_model::time::Timestamp;
use orca_task::{SpawnBoxed as _, spawn_blocking};
use orca_wire::cause::error_chain;
use orca_wire::identity::file::PrivateFileError;
use parking_lot::Mutex;
use rustix::net::sockopt::{ip_mtu, ipv6_mtu};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tracing::{debug, info, warn};

use super::closed::ClosedReason;
use super::containers::Attachments;
use super::failures::{Failures, RetryDelay};
use super::path::{PathMonitor, PathState};
use super::plan::{self, DesiredTunnel, PeerPlan};
use super::probe::{self, Prober};
use super::store::{self, KnownPeer, KnownPeers, PrivateKey};
use super::{Channels, Routing, publish};
use crate::clock::{monotonic_now, sleep_until_deadline};
use crate::docker::{Docker, RunningContainer, StartedContainer};
use crate::host::changes::{HostChanges, next_change};
use crate::host::{mtu, routes};
use crate::network::expose::{EbpfSwitch, remove_from_kernel};

/// How often the host's routes and MTUs are read, and exited containers are removed.
const RECONCILE_INTERVAL: Duration = Duration::from_secs(30);
/// How often, while there are peers, the task checks that eBPF is still enabled and that the device still exists.
const CHECK_INTERVAL_MILLIS: u64 = 1000;
/// How often the tunnel is repaired without a notification. The kernel sends none when an eBPF link is detached.
const REPAIR_INTERVAL: Duration = Duration::from_secs(3);
const SCAN_RETRY_DELAY: Duration = Duration::from_secs(2);
/// It is long because a scan after a restart has Docker inspect every container.
const SCAN_TIMEOUT: Duration = Duration::from_secs(30);
/// The MTU that a socket reports for a route over the loopback device.
const LOOPBACK_MTU: u32 = 65_535;

const NOT_SCANNED: &str = "waiting for Docker to list this node's containers";

pub struct TunnelTask {
    directory: PathBuf,
    /// The setting of `orca dataplane off`, which disables eBPF and therefore the tunnel.
    switch: EbpfSwitch,
    /// The directory in which the programs and their maps are pinned, so that they outlive this process.
    pins: PathBuf,
    docker: Docker,
    channels: Arc<Channels>,
    key: Result<PrivateKey, Arc<PrivateFileError>>,
    /// The results of the probes, which are stored for the next process.
    known_peers: watch::Sender<KnownPeers>,
    desired: Option<Arc<DesiredTunnel>>,
    /// The peers that are eligible for the tunnel, and why the others are not.
    peers: PeerPlan,
    /// The value of `switch` at the last reconciliation.
    was_ebpf_disabled: bool,
    /// The tunnel, or why it is closed.
    tunnel: Result<OpenTunnel, ClosedReason>,
    /// The configuration that failed, and the time of the next attempt.
    failed: Option<(Config, Timestamp)>,
    retry_delay: RetryDelay,
    /// The consecutive failures to adopt a tunnel that exists in the kernel.
    adoption_failures: Failures,
    reconcile_at: Timestamp,
    repair_at: Timestamp,
}

struct OpenTunnel {
    config: Config,
    overlay: Arc<Overlay>,
    attachments: Arc<Mutex<Attachments>>,
    prober: Prober,
    /// The tunnel's device when it was opened. If the prober later finds another or none, the tunnel was removed.
    device: Option<u32>,
    /// Why the tunnel is suspended, if it is.
    suspended: Option<String>,
    /// The peers that were last written to the kernel.
    written: Option<Vec<Peer>>,
    paths: SortedMap<NodeId, PathMonitor>,
    /// The running scan, if there is one. Its result is `None` if Docker did not respond.
    scans: JoinSet<Option<Vec<RunningContainer>>>,
    /// When the next scan is due, if one is needed.
    scan_at: Option<Timestamp>,
    /// The replicas whose network device may have been replaced. The next scan attaches them again.
    reconnected: SortedSet<ReplicaId>,
    attach_failures: Failures,
}

impl TunnelTask {
    /// Publishes the state that the previous process left, which the first tables and the first report use.
    pub fn new(directory: &Path, switch: EbpfSwitch, docker: Docker, channels: Arc<Channels>) -> TunnelTask {
        let mut task = TunnelTask {
            directory: directory.to_owned(),
            pins: switch.tunnel_pins(),
            was_ebpf_disabled: switch.is_ebpf_disabled(),
            switch,
            docker,
            channels,
            key: store::private_key(directory).map_err(Arc::new),
            known_peers: watch::Sender::new(store::known_peers(directory)),
            desired: None,
            peers: PeerPlan::default(),
            tunnel: Err(ClosedReason::NotOpenedYet),
            failed: None,
            retry_delay: RetryDelay::default(),
            adoption_failures: Failures::default(),
            reconcile_at: monotonic_now(),
            repair_at: monotonic_now(),
        };

        if !task.was_ebpf_disabled && task.is_in_kernel() {
            let known = task.known_peers.borrow();
            let reachable = known.iter().filter(|(_, peer)| peer.is_reachable).map(|(node, _)| *node).collect();
            publish(&task.channels.routing, Routing { is_open: true, reachable });
        }

        task.update_network_migration();
        task.refresh_host_state();
        task
    }

    /// Runs until it is dropped, which leaves the kernel as it is. Both channels deliver containers to attach:
    /// `started` from the Docker client when it starts one, and `requested` from `TunnelHandle::attach`.
    pub async fn run(mut self, started: mpsc::Receiver<StartedContainer>, requested: mpsc::Receiver<StartedContainer>) {
        let saving = store::save_peers(self.directory.clone(), self.known_peers.subscribe());
        tokio::join!(saving, self.handle_events(started, requested));
    }

    async fn handle_events(
        &mut self,
        mut started: mpsc::Receiver<StartedContainer>,
        mut requested: mpsc::Receiver<StartedContainer>,
    ) {
        let channels = Arc::clone(&self.channels);
        let mut desired = channels.desired.subscribe();
        desired.mark_changed();
        let host_changes = HostChanges::subscribe().ok();

        loop {
            let deadline = self.next_timeout(monotonic_now());
            tokio::select! {
                // A new desired state is handled before the containers that it has started.
                biased;
                Ok(()) = desired.changed() => {
                    self.desired = desired.borrow_and_update().clone();
                    self.reconcile().await;
                }
                Some(request) = started.recv() => self.handle_started(request).await,
                Some(request) = requested.recv() => self.handle_started(request).await,
                running = scan_result(&mut self.tunnel) => self.handle_scan(running).await,
                () = channels.scan_requested.notified() => self.handle_scan_request(),
                () = sleep_until_deadline(Some(deadline)) => self.handle_timeout().await,
                () = next_change(host_changes.as_ref()), if self.tunnel.is_ok() => self.repair().await,
            }
            self.publish_paths();
        }
    }

    fn next_timeout(&self, now: Timestamp) -> Timestamp {
        let mut deadline = self.reconcile_at;
        if !self.peers.eligible.is_empty() {
            // Checks are aligned to whole intervals, as probes are, so that both share a wakeup.
            let next_check = Timestamp((now.0 / CHECK_INTERVAL_MILLIS + 1) * CHECK_INTERVAL_MILLIS);
            deadline = deadline.min(next_check);
        }
        let Ok(open) = &self.tunnel else { return deadline };
        // The next scan waits for the running one.
        let scan_at = if open.scans.is_empty() { open.scan_at } else { None };
        open.paths.values().map(PathMonitor::poll_timeout).chain(scan_at).fold(deadline, Timestamp::min)
    }

    /// Does the periodic work that is due: reconciles and repairs the tunnel, starts a scan, and probes the peers.
    async fn handle_timeout(&mut self) {
        // `orca dataplane off` on the node itself removes the device without notifying this process.
        let is_removed =
            self.tunnel.as_ref().is_ok_and(|open| open.prober.device() != open.device || !self.pins.exists());
        if is_removed {
            self.close(ClosedReason::Disabled).await;
        }

        // Reconciling opens a removed tunnel again, unless eBPF has been disabled.
        if is_removed
            || monotonic_now() >= self.reconcile_at
            || self.switch.is_ebpf_disabled() != self.was_ebpf_disabled
        {
            self.reconcile().await;
        }

        // Reopening has restored everything, so it counts as a repair in the node's report.
        let was_reopened = is_removed && self.tunnel.is_ok();
        if was_reopened {
            self.docker.networks().host_state().record_repair(RepairSubject::Tunnel);
        } else if monotonic_now() >= self.repair_at {
            self.repair().await;
        }

        let now = monotonic_now();
        let Ok(open) = &mut self.tunnel else { return };
        let is_scan_due = open.scan_at.is_some_and(|at| at <= now);
        if is_scan_due && open.scans.is_empty() {
            open.scan_at = None;
            let docker = self.docker.clone();
            open.scans.spawn_boxed(async move {
                let listed = timeout(SCAN_TIMEOUT, docker.containers().running_containers()).await.ok()?;
                listed.ok()
            });
        }

        // Each peer's monitor receives the responses to its probes, and returns the sizes of the probes to send next.
        let responses = open.prober.responses();
        for (node, path) in &mut open.paths {
            let Some(peer) = self.peers.eligible.get(node) else { continue };
            let address = node_address(peer.block);

            for (_, size) in responses.iter().filter(|(from, _)| *from == address) {
                path.handle_response(*size);
            }
            path.poll_probes(now).iter().for_each(|size| open.prober.send(address, *size));
        }
    }

    /// Restores the routes, the programs and the settings of the device.
    async fn repair(&mut self) {
        self.repair_at = monotonic_now() + REPAIR_INTERVAL;
        let Ok(open) = &self.tunnel else { return };
        if self.switch.is_ebpf_disabled() {
            return;
        }

        match run_blocking(&open.attachments, |attachments| attachments.tunnel.repair()).await {
            Ok(true) => self.docker.networks().host_state().record_repair(RepairSubject::Tunnel),
            Ok(false) => {}
            // The probes show whether the tunnel still works.
            Err(error) => debug!(%error, "cannot repair the tunnel"),
        }
    }

    /// Attaches a container if the tunnel is open and its address is routed, and then notifies the caller.
    async fn handle_started(&mut self, StartedContainer { container, done }: StartedContainer) {
        if let Ok(open) = &mut self.tunnel
            && open.overlay.is_routed(&container.project, container.address)
        {
            let overlay = Arc::clone(&open.overlay);
            let attached =
                run_blocking(&open.attachments, move |attachments| attachments.attach(&overlay, vec![container])).await;
            if let Err(error) = attached {
                debug!(%error, "retrying with the next scan");
                open.scan_at.get_or_insert(monotonic_now() + SCAN_RETRY_DELAY);
            }
            self.update().await;
        }
        // The caller may have stopped waiting.
        let _ = done.send(());
    }

    fn handle_scan_request(&mut self) {
        let reconnected = std::mem::take(&mut *self.channels.reconnected.lock());
        if let Ok(open) = &mut self.tunnel {
            open.reconnected.extend(reconnected);
            open.scan_at = Some(monotonic_now());
        }
    }

    /// Attaches the containers that a scan has found. `running` is `None` if Docker did not respond.
    async fn handle_scan(&mut self, running: Option<Vec<RunningContainer>>) {
        let Ok(open) = &mut self.tunnel else { return };
        let Some(desired) = &self.desired else { return };
        let Some(running) = running else {
            if desired.has_routed_replicas {
                open.scan_at = Some(monotonic_now() + SCAN_RETRY_DELAY);
            } else {
                // There is nothing to attach, so the node can use the tunnel even without Docker.
                open.scan_at = Some(monotonic_now() + RECONCILE_INTERVAL);
                open.suspended = None;
            }
            return self.update().await;
        };

        let overlay = Arc::clone(&open.overlay);
        let reconnected = open.reconnected.clone();
        let attached =
            run_blocking(&open.attachments, move |attachments| attachments.attach_all(&overlay, running, &reconnected));
        match attached.await {
            Ok(()) => {
                open.reconnected.clear();
                open.attach_failures = Failures::default();
                open.suspended = None;
            }
            Err(error) => {
                // Suspending breaks the connections in the tunnel, so a failure is first retried for a while.
                let is_persistent = open.attach_failures.record_and_check_expired(monotonic_now());
                if is_persistent {
                    open.suspended = Some(format!("{error}; restart that replica"));
                }
                let delay = if is_persistent { RECONCILE_INTERVAL } else { SCAN_RETRY_DELAY };
                open.scan_at = Some(monotonic_now() + delay);
            }
        }

        self.update().await;
    }

    /// Opens, reconfigures or removes the tunnel, as the desired state and the host require.
    async fn reconcile(&mut self) {
        self.refresh_host_state();
        let Some(desired) = self.desired.clone() else { return };
        self.peers = desired.peers(&self.known_peers.borrow(), is_local);

        let (config, overlay) = match self.config(&desired) {
            Ok(configured) => configured,
            Err(reason) => {
                self.failed = None;
                return self.close(reason).await;
            }
        };

        match &mut self.tunnel {
            Ok(open) if open.config == config => open.overlay = overlay,
            // Only the MTU differs. The tunnel need not be closed, because opening adopts the device and changes its
            // MTU.
            Ok(open) if Config { mtu: config.mtu, ..open.config.clone() } == config => self.open(config, overlay).await,
            Ok(_) => {
                self.close(ClosedReason::SettingsChanged).await;
                self.open(config, overlay).await;
            }
            // The same configuration has failed, and its next attempt is not due yet.
            Err(_) if self.failed.as_ref().is_some_and(|(failed, at)| *failed == config && monotonic_now() < *at) => {}
            Err(_) => self.open(config, overlay).await,
        }

        self.update().await;
    }

    /// Reads the eBPF setting, the private key and the host's routes, and schedules the next reconciliation.
    fn refresh_host_state(&mut self) {
        self.reconcile_at = monotonic_now() + RECONCILE_INTERVAL;
        self.was_ebpf_disabled = self.switch.is_ebpf_disabled();
        if self.key.is_err() {
            self.key = store::private_key(&self.directory).map_err(Arc::new);
        }

        self.channels.report.send_modify(|report| {
            report.key = self.key.as_ref().ok().map(|key| WireguardKey(public_key(key)));
            report.routes = routes::foreign_routes();
            report.routes.truncate(ROUTES_MAX);
        });
    }

    /// The configuration of the tunnel, or why there must be none.
    fn config(&self, desired: &DesiredTunnel) -> Result<(Config, Arc<Overlay>), ClosedReason> {
        let Some(overlay) = desired.overlay.clone() else { return Err(ClosedReason::NoPeers) };
        if self.peers.eligible.is_empty() {
            return Err(ClosedReason::NoPeers);
        }
        if self.was_ebpf_disabled {
            return Err(ClosedReason::Disabled);
        }

        let Overlay { port, vni, range, block, .. } = *overlay;
        // The tunnel's routes must not hide the host address of a node or of a DNS server.
        let nodes = desired.addresses.values().copied().chain(self.peers.eligible.values().map(|peer| peer.underlay));
        if let Some(address) = routes::first_shadowed_address(&overlay, nodes) {
            return Err(ClosedReason::RangeContainsAddress { range, address });
        }

        // An overlapping route prevents only a new use of the range. One that appears later does not close the tunnel,
        // because that would break its connections.
        let keeps_range = match &self.tunnel {
            Ok(open) => open.config.range == range,
            Err(_) => self.is_in_kernel(),
        };
        if !keeps_range && let Some(route) = routes::first_overlapping_route(range) {
            return Err(ClosedReason::RangeOverlapsRoute { range, route });
        }

        // A service that exposes the tunnel's port takes precedence, because the mesh can replace the tunnel.
        if let Some(service) = &desired.port_owner {
            return Err(ClosedReason::PortExposed { service: service.clone(), port });
        }

        let kind = match overlay.kind {
            TunnelKind::Wireguard => Kind::Wireguard,
            TunnelKind::Vxlan => Kind::Vxlan,
        };
        let private_key = **self.key.as_ref().map_err(|error| ClosedReason::Key(Arc::clone(error)))?;
        let mtu = self.mtu(&overlay);
        Ok((Config { kind, port, vni, range, block, mtu, private_key }, overlay))
    }

    /// The MTU of the tunnel. It is normally the largest that fits the network between the nodes.
    ///
    /// If the network's MTU shrinks, existing Docker bridges keep their larger one. The tunnel then keeps it too,
    /// because smaller probes would pass while the containers' packets are dropped.
    fn mtu(&self, overlay: &Overlay) -> u32 {
        let addresses: Vec<IpAddr> = self.peers.eligible.values().map(|peer| peer.underlay).collect();
        let route_table = routes::read();
        let routed_bridges = routes::parse(&route_table)
            .filter(|(device, route)| device.starts_with("br-") && overlay.block.contains(route));
        let bridge_mtus = routed_bridges.filter_map(|(device, _)| device_mtu(device));

        bridge_mtus.fold(mtu::container_mtu(&addresses), u32::max)
    }

    /// Whether this process or an earlier one has left a tunnel.
    fn is_in_kernel(&self) -> bool {
        self.pins.exists() && probe::has_device()
    }

    /// Creates or adopts the tunnel, and schedules a scan.
    async fn open(&mut self, config: Config, overlay: Arc<Overlay>) {
        // The tunnel is suspended until that scan, unless it is adopted and was already reaching a peer. Its existence
        // is not enough, because the previous process may have stopped before it had attached the containers.
        let is_adoption = self.is_in_kernel();
        let is_serving = is_adoption && self.known_peers.borrow().values().any(|peer| peer.is_reachable);
        self.tunnel = Err(ClosedReason::NotOpenedYet);

        let pins = self.pins.clone();
        let requested = config.clone();
        let opened = spawn_blocking(move || -> Result<(Tunnel, Prober), ClosedReason> {
            let address = node_address(requested.block);
            let mtu = requested.mtu;
            let tunnel = Tunnel::open(&pins, requested).map_err(ClosedReason::Kernel)?;
            let prober = Prober::open(address, mtu).map_err(ClosedReason::ProbeSocket)?;
            Ok((tunnel, prober))
        });

        let (tunnel, prober) = match opened.await.unwrap_or_else(|panicked| Err(ClosedReason::Panicked(panicked))) {
            Ok(opened) => opened,
            // `fail` would remove the previous process's tunnel, which still carries connections. An adoption is
            // therefore retried until it has been failing for too long.
            Err(reason) if is_adoption && !self.adoption_failures.record_and_check_expired(monotonic_now()) => {
                self.tunnel = Err(reason);
                self.reconcile_at = monotonic_now() + SCAN_RETRY_DELAY;
                return;
            }
            Err(reason) => return self.fail(config, reason).await,
        };

        self.adoption_failures = Failures::default();
        self.retry_delay = RetryDelay::default();
        info!(kind = %config.kind, port = config.port, mtu = config.mtu, "opened the tunnel between nodes");
        self.failed = None;
        self.tunnel = Ok(OpenTunnel {
            config,
            overlay,
            attachments: Arc::new(Mutex::new(Attachments::new(tunnel))),
            device: prober.device(),
            prober,
            suspended: (!is_serving).then(|| NOT_SCANNED.to_owned()),
            written: None,
            paths: SortedMap::new(),
            scans: JoinSet::new(),
            scan_at: Some(monotonic_now()),
            reconnected: SortedSet::new(),
            attach_failures: Failures::default(),
        });
    }

    /// Writes the peers, the containers and the ports that other projects may call to the kernel.
    async fn update(&mut self) {
        let Ok(open) = &mut self.tunnel else { return };
        let Some(desired) = self.desired.clone() else { return };

        let no_peers = SortedMap::new();
        let eligible = if open.suspended.is_some() { &no_peers } else { &self.peers.eligible };
        open.paths.retain(|node, _| eligible.contains_key(node));
        for node in eligible.keys() {
            let was_working = self.known_peers.borrow().get(node).is_some_and(|peer| peer.is_reachable);
            open.paths.entry(*node).or_insert_with(|| PathMonitor::new(was_working));
        }

        let peers: Vec<Peer> = eligible.values().cloned().collect();
        let changed_peers = (open.written.as_ref() != Some(&peers)).then(|| peers.clone());

        let overlay = Arc::clone(&open.overlay);
        let updated = run_blocking(&open.attachments, move |attachments| {
            let write = |attachments: &mut Attachments| -> io::Result<()> {
                attachments.update(&overlay, &desired.internal_ports)?;
                changed_peers.as_ref().map_or(Ok(()), |peers| attachments.tunnel.set_peers(peers))
            };
            // A failure closes the tunnel and breaks its connections, so the write is tried twice.
            write(attachments).or_else(|_| write(attachments))?;
            Ok(attachments.containers.clone())
        });

        match updated.await {
            Ok(containers) => {
                open.written = Some(peers);
                publish(&self.channels.attached, containers);
            }
            // Outdated maps would drop the traffic of new replicas while the probes pass.
            Err(error) => {
                let config = open.config.clone();
                warn!(%error, "cannot update the tunnel; traffic between nodes uses the mesh");
                self.fail(config, ClosedReason::Update(error)).await;
            }
        }
    }

    /// Closes the tunnel, and delays the next attempt with the same configuration.
    async fn fail(&mut self, config: Config, reason: ClosedReason) {
        self.failed = Some((config, monotonic_now() + self.retry_delay.next_delay(&reason)));
        self.close(reason).await;
    }

    /// Removes the tunnel from the kernel, including one that an earlier process left.
    async fn close(&mut self, reason: ClosedReason) {
        let open = std::mem::replace(&mut self.tunnel, Err(reason)).ok();
        self.publish_paths();
        publish(&self.channels.attached, SortedMap::new());
        remove_from_kernel(open.map(|open| open.attachments), self.pins.clone(), Tunnel::remove).await;
    }

    /// Publishes which peers the tunnel reaches: for the routing tables, for the next process, and in the node's
    /// report.
    fn publish_paths(&self) {
        // Until there is a desired state, the paths are those of the previous process.
        if self.desired.is_none() {
            return;
        }
        let open = self.tunnel.as_ref().ok();
        let state = |node: &NodeId| Some(open?.paths.get(node)?.state());
        let is_reachable = |node: &NodeId| state(node) == Some(PathState::Working);
        let eligible = &self.peers.eligible;

        let is_open = open.is_some_and(|open| open.suspended.is_none());
        publish(
            &self.channels.routing,
            Routing { is_open, reachable: eligible.keys().copied().filter(is_reachable).collect() },
        );
        self.update_network_migration();

        let known_peers = eligible
            .iter()
            .map(|(node, peer)| (*node, KnownPeer { underlay: peer.underlay, is_reachable: is_reachable(node) }));
        publish(&self.known_peers, known_peers.collect());

        let excluded = self.peers.excluded.iter().map(|(node, reason)| (*node, plan::mesh_path(*reason)));
        let paths: SortedMap<NodeId, PeerPath> =
            eligible.iter().map(|(node, peer)| (*node, self.peer_path(node, peer))).chain(excluded).collect();

        self.channels.report.send_modify(|report| {
            for (node, path) in &paths {
                let has_changed = report.peers.get(node) != Some(path);
                if has_changed && let Some(peer) = eligible.get(node) {
                    info!(
                        address = %peer.underlay,
                        kind = ?path.kind,
                        reason = path.reason.as_deref(),
                        "the path to a peer has changed"
                    );
                }
            }
            report.peers = paths;
        });
    }

    /// Tells the Docker client whether to postpone *migrations*, which move a project's containers to a Docker network
    /// with routed addresses. They are worthwhile only while the tunnel reaches a peer.
    fn update_network_migration(&self) {
        self.docker.networks().postpone_migration(self.channels.routing.borrow().reachable.is_empty());
    }

    /// The path of the traffic to a peer that is eligible for the tunnel.
    fn peer_path(&self, node: &NodeId, peer: &Peer) -> PeerPath {
        match &self.tunnel {
            Err(reason) => plan::mesh_path(error_chain(reason)),
            Ok(OpenTunnel { suspended: Some(reason), .. }) => plan::mesh_path(reason.as_str()),
            Ok(open) => {
                let state = open.paths.get(node).map_or(PathState::Undecided, PathMonitor::state);
                let crosses_nat = self.desired.as_ref().is_some_and(|desired| desired.nat_peers.contains_key(node));
                if crosses_nat && state == PathState::Blocked {
                    return plan::blocked_nat_path(&open.overlay);
                }
                plan::probed_path(&open.overlay, open.config.mtu, peer.underlay, state)
            }
        }
    }
}

fn device_mtu(device: &str) -> Option<u32> {
    fs::read_to_string(format!("/sys/class/net/{device}/mtu")).ok()?.trim().parse().ok()
}

/// Waits for the current scan, or forever if there is none.
async fn scan_result(tunnel: &mut Result<OpenTunnel, ClosedReason>) -> Option<Vec<RunningContainer>> {
    if let Ok(open) = tunnel
        && let Some(result) = open.scans.join_next().await
    {
        return result.ok().flatten();
    }
    std::future::pending().await
}

/// Starts `work` on a blocking thread, with the attachments locked.
fn run_blocking<T: Send + 'static, F: FnOnce(&mut Attachments) -> io::Result<T> + Send + 'static>(
    attachments: &Arc<Mutex<Attachments>>,
    work: F,
) -> impl Future<Output = io::Result<T>> + use<T, F> {
    let attachments = Arc::clone(attachments);
    let running = spawn_blocking(move || work(&mut attachments.lock()));
    async move { running.await.map_err(io::Error::other)? }
}

/// Whether the route to an address stays on this machine.
fn is_local(address: IpAddr) -> bool {
    address.is_loopback() || address.is_unspecified() || has_local_route(address).unwrap_or(false)
}

/// Connecting a UDP socket looks up the route and sends nothing. Binding would prove nothing, because
/// `ip_nonlocal_bind` allows every address.
fn has_local_route(address: IpAddr) -> io::Result<bool> {
    let any: IpAddr = if address.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0))?;
    // The port does not matter; 9 is that of the discard service.
    socket.connect((address, 9))?;

    let mtu = if address.is_ipv4() { ip_mtu(&socket) } else { ipv6_mtu(&socket) }?;
    Ok(socket.local_addr()?.ip() == address || mtu >= LOOPBACK_MTU)
}

#[cfg(test)]
mod tests {
    use orca_model::desired::DesiredState;
    use orca_model::id::DesiredStateVersion;
    use orca_model::network::overlay::{CONTAINER_CIDR, TunnelPeer};
    use orca_model::route::Tables;
    use tokio_util::sync::CancellationToken;

    use super::super::TunnelHandle;
    use super::*;
    use crate::testing::unreachable_docker;

    #[tokio::test]
    async fn nodes_on_one_machine_report_a_key_and_open_no_tunnel() {
        let directory = tempfile::tempdir().unwrap();
        let switch = EbpfSwitch::in_directory(directory.path().to_owned());
        let mut tasks = JoinSet::new();
        let handle = TunnelHandle::start(
            directory.path(),
            switch.clone(),
            unreachable_docker(),
            CancellationToken::new(),
            &mut tasks,
        );
        let key = handle.report().key;
        assert!(key.is_some());

        let overlay = Overlay {
            kind: TunnelKind::Vxlan,
            port: 6885,
            vni: 1,
            range: CONTAINER_CIDR,
            block: "10.224.0.0/16".parse().unwrap(),
            projects: SortedMap::new(),
            peers: [(NodeId(2), TunnelPeer { block: "10.225.0.0/16".parse().unwrap(), key })].into(),
        };
        // The only peer has a loopback address, which makes it ineligible for the tunnel.
        let mesh_peers = [(NodeId(2), "127.0.0.2:6881".parse().unwrap())].into();
        let tables = Tables { overlay: Some(Arc::new(overlay)), mesh_peers, ..Tables::default() };
        // `configure` ignores a desired state with the default version.
        let number = DesiredStateVersion { term: 1, count: 1 };
        handle.configure(&DesiredState { number, tables, ..DesiredState::default() }, &[]);

        let mut reports = handle.channels.report.subscribe();
        let reported = reports.wait_for(|report| !report.peers.is_empty());
        timeout(Duration::from_secs(20), reported).await.unwrap().unwrap();
        assert_eq!(handle.report().peers[&NodeId(2)], plan::mesh_path("the peer runs on the same machine"));
        assert!(!handle.is_open() && !switch.tunnel_pins().exists());
    }
}
