//! Direct connections between containers. eBPF redirects a connection to a service's virtual address to a ready replica
//! in the client's own network or behind the [tunnel](crate::network::tunnel). All other connections reach the
//! [forwarder](crate::network::forward).
//!
//! The eBPF programs are the *connect hooks*, which rewrite the destination of a `connect` call. They act only on
//! *admitted* containers, whose network namespaces are registered with them. A container is admitted when it is
//! attached to the tunnel, or else when it first resolves a name or reaches the forwarder. Admission affects only the
//! path of its connections, not the addresses that it resolves. A *caller* is a container in its role as a client.
//!
//! Before new tables are acknowledged, the connections of draining replicas are [counted](drain). Sockets
//! whose replica is gone are [repaired](stale) afterwards.

mod drain;
mod stale;

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use ipnet::Ipv4Net;
use orca_cluster::reachability::primary::Primaries;
use orca_cluster::reachability::withdrawal::Withdrawals;
use orca_dataplane::Services;
use orca_dataplane::l4::direct::{Direct as ConnectHooks, Service};
use orca_model::collections::SortedSet;
use orca_model::id::Label;
use orca_model::route::Tables;
use orca_task::{SpawnBoxed as _, spawn_blocking};
use orca_wire::cause::error_chain;
use parking_lot::RwLock;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, interval, sleep_until, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{debug, info, warn};

use self::drain::{COUNT_INTERVAL, Drains};
use self::stale::Destinations;
use super::local_replicas::{self, Networks};
use crate::clock::monotonic_now;
use crate::docker::{Docker, RunningContainer};
use crate::network::expose::{EbpfSwitch, remove_from_kernel};
use crate::network::namespace::Namespace;
use crate::network::paths::PeerPaths;
use crate::network::tunnel::AttachedContainers;

/// Even under load, Docker responds in a fraction of this. No new tables are applied during the wait.
const DOCKER_TIMEOUT: Duration = Duration::from_secs(2);
/// How long an admission waits for the container to be attached to the tunnel.
const ATTACH_TIMEOUT: Duration = Duration::from_millis(300);
/// The delay before an address that matched no Orca container is looked up again.
const UNKNOWN_CALLER_TTL: Duration = Duration::from_secs(10);
/// The interval between checks of whether eBPF is enabled, and for connections to dead nodes that must be reset.
const SWITCH_INTERVAL: Duration = Duration::from_secs(1);

/// A handle that applies routing tables to the eBPF program.
#[derive(Debug, Clone, Default)]
pub struct DirectConnections {
    requests: Option<mpsc::Sender<DirectRequest>>,
    status: Arc<RwLock<DirectStatus>>,
}

#[derive(Debug, Default)]
struct DirectStatus {
    /// The last admission of each address. The entry of a removed container is overwritten when its address is reused.
    callers: HashMap<Ipv4Addr, Admission>,
    /// A description of how containers reach replicas; `None` until there is a caller.
    description: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Admission {
    Admitted { namespace: Namespace, is_attached: bool },
    Failed { at: Instant },
}

/// What the last admission of an address implies at present.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum CallerState {
    Admitted,
    /// An admission failed less than [`UNKNOWN_CALLER_TTL`] ago.
    RecentlyFailed,
    /// The address has to be looked up.
    Unknown,
}

/// A container to admit.
#[derive(Debug, Clone, Copy)]
struct Candidate {
    address: Ipv4Addr,
    network: Ipv4Net,
    pid: u32,
    /// Whether it is attached to the tunnel.
    is_attached: bool,
}

#[derive(Debug)]
enum DirectRequest {
    Apply(Arc<Tables>, oneshot::Sender<()>),
    Admit { address: Ipv4Addr, project: Label, network: Ipv4Net, done: oneshot::Sender<()> },
}

impl DirectConnections {
    /// `switch` specifies whether eBPF is enabled, and where programs and tables are pinned between processes. When
    /// another process has taken over, that process writes the kernel's tables, and `handed_over` is cancelled.
    pub fn start(
        switch: EbpfSwitch,
        docker: Docker,
        services: Services,
        paths: PeerPaths,
        handed_over: CancellationToken,
        tasks: &mut JoinSet<()>,
    ) -> DirectConnections {
        let (requests, request_receiver) = mpsc::channel(64);
        let status = Arc::<RwLock<DirectStatus>>::default();
        let (destinations, changes) = watch::channel(Destinations::default());
        tasks.spawn_boxed(stale::run(changes));

        let task = DirectTask {
            pins: switch.direct_connection_pins(),
            was_ebpf_disabled: switch.is_ebpf_disabled(),
            switch,
            docker,
            services,
            attached: paths.tunnel.subscribe_to_attached(),
            paths,
            status: Arc::clone(&status),
            connect_hooks: None,
            is_unavailable: false,
            has_tables: false,
            tables: Arc::default(),
            networks: Networks::new(),
            drains: Drains::default(),
            withdrawals: Withdrawals::default(),
            primaries: Primaries::default(),
            destinations,
        };

        tasks.spawn_boxed(async move {
            handed_over.run_until_cancelled(Box::pin(task.run(request_receiver))).await;
        });

        DirectConnections { requests: Some(requests), status }
    }

    /// After this returns, no new connection is routed by older tables.
    pub async fn apply(&self, tables: Arc<Tables>) {
        self.request(|done| DirectRequest::Apply(tables, done)).await;
    }

    /// Whether the container at this address is not admitted, and no attempt has failed recently.
    pub fn needs_admission(&self, address: Ipv4Addr) -> bool {
        caller_state(&self.status, address) == CallerState::Unknown
    }

    /// Tries to redirect the connections of a running container.
    pub async fn admit(&self, address: Ipv4Addr, project: Label, network: Ipv4Net) {
        self.request(|done| DirectRequest::Admit { address, project, network, done }).await;
    }

    /// Describes how containers reach replicas.
    pub fn description(&self) -> Option<String> {
        self.status.read().description.clone()
    }

    async fn request(&self, request: impl FnOnce(oneshot::Sender<()>) -> DirectRequest) {
        let Some(requests) = &self.requests else { return };
        let (done, is_done) = oneshot::channel();
        if requests.send(request(done)).await.is_ok() {
            // An error means that the task has exited.
            let _ = is_done.await;
        }
    }
}

fn caller_state(status: &RwLock<DirectStatus>, address: Ipv4Addr) -> CallerState {
    let admission = status.read().callers.get(&address).copied();
    match admission {
        // If the namespace is gone, another container may have the address by now.
        Some(Admission::Admitted { namespace, .. }) if namespace.is_alive() => CallerState::Admitted,
        Some(Admission::Failed { at }) if at.elapsed() < UNKNOWN_CALLER_TTL => CallerState::RecentlyFailed,
        Some(Admission::Admitted { .. } | Admission::Failed { .. }) | None => CallerState::Unknown,
    }
}

/// The task that writes the routing tables and the admitted containers to the kernel.
struct DirectTask {
    /// The directory in which the programs and their maps are pinned, so that they outlive this process.
    pins: PathBuf,
    switch: EbpfSwitch,
    /// The setting of `switch` when it was last read.
    was_ebpf_disabled: bool,
    docker: Docker,
    services: Services,
    /// The tunnel, and the reachability of the other nodes.
    paths: PeerPaths,
    /// The containers that are attached to the tunnel, and can therefore reach those of other nodes directly.
    attached: watch::Receiver<AttachedContainers>,
    status: Arc<RwLock<DirectStatus>>,
    /// `None` while the programs are not loaded, and while a blocking call has taken them.
    connect_hooks: Option<ConnectHooks>,
    /// eBPF was tried and is unavailable.
    is_unavailable: bool,
    /// Whether the first tables have arrived. Until then, `tables` is empty.
    has_tables: bool,
    tables: Arc<Tables>,
    /// The networks that have callers.
    networks: Networks,
    drains: Drains,
    /// Decides when to reset the connections to a replaced or removed replica on a dead node.
    withdrawals: Withdrawals,
    /// Decides when to reset the connections to a PostgreSQL primary that its standby has replaced.
    primaries: Primaries,
    /// The input of the task that repairs [stale] sockets.
    destinations: watch::Sender<Destinations>,
}

impl DirectTask {
    async fn run(mut self, mut requests: mpsc::Receiver<DirectRequest>) {
        let mut switch_checks = interval(SWITCH_INTERVAL);
        let mut count_at = Instant::now();
        loop {
            tokio::select! {
                _ = switch_checks.tick() => {
                    self.check_switch().await;
                    let withdrawn = self.withdrawals.poll_resets(&self.paths.reachability(), monotonic_now());
                    self.reset_connections(withdrawn);
                }
                Ok(()) = self.attached.changed(), if self.has_tables => self.apply().await,
                request = requests.recv() => match request {
                    Some(request) => self.handle(request).await,
                    None => return,
                },
                () = sleep_until(count_at), if self.drains.needs_count() => {
                    self.drains.count(&self.services);
                    count_at = Instant::now() + COUNT_INTERVAL;
                }
            }
        }
    }

    async fn handle(&mut self, request: DirectRequest) {
        let done = match request {
            DirectRequest::Apply(tables, done) => {
                self.withdrawals.handle_tables(Arc::clone(&tables), monotonic_now());
                self.tables = tables;

                // An earlier Orca process may have left hooks or a tunnel, through which connections still exist.
                let is_first = !std::mem::replace(&mut self.has_tables, true);
                if is_first && (ConnectHooks::is_pinned(&self.pins) || self.paths.tunnel.is_open()) {
                    self.resume().await;
                }

                self.apply().await;

                // Reset the connections to replaced PostgreSQL primaries only now. Clients reconnect immediately, so
                // the hooks must already select the new primary.
                let replaced_primaries = self.primaries.handle_tables(&self.tables);
                self.reset_connections(replaced_primaries);
                done
            }
            DirectRequest::Admit { address, project, network, done } => {
                // While the request was queued, its sender may have given up, or another one may have been handled for
                // the same address.
                let is_awaited = !done.is_closed();
                if is_awaited && caller_state(&self.status, address) == CallerState::Unknown {
                    self.admit_caller(address, project, network).await;
                }
                done
            }
        };
        // The requester may have stopped waiting.
        let _ = done.send(());
    }

    /// Removes or restores the hooks if `orca dataplane off` or `on` has changed the setting.
    async fn check_switch(&mut self) {
        let is_ebpf_disabled = self.switch.is_ebpf_disabled();
        if is_ebpf_disabled == self.was_ebpf_disabled {
            return;
        }
        self.was_ebpf_disabled = is_ebpf_disabled;

        // A change of the setting allows another attempt to load the hooks.
        self.is_unavailable = false;
        if is_ebpf_disabled {
            self.remove().await;
        } else if self.has_tables {
            self.apply().await;
        }
    }

    /// Recovers the networks and the replicas that the hooks of an earlier process may serve. The networks in the
    /// tables are used if Docker does not list its own.
    async fn resume(&mut self) {
        self.networks = local_replicas::routed_networks(&self.tables);
        let Ok(Ok(networks)) = timeout(DOCKER_TIMEOUT, self.docker.networks().project_subnets()).await else { return };
        self.networks = networks.into_iter().map(|(project, network)| (network, project)).collect();

        // All running replicas count as serving, so that the next `apply` drains those that are missing from the
        // tables. Port 0 means that a replica has no declared port.
        let Ok(Ok(members)) = timeout(DOCKER_TIMEOUT, self.docker.networks().network_members()).await else { return };
        self.drains.serving_replicas =
            members.into_iter().map(|member| (member.replica, (member.service, member.port.unwrap_or(0)))).collect();
    }

    /// Updates the kernel from the tables and from the containers that are attached to the tunnel.
    async fn apply(&mut self) {
        let tables = Arc::clone(&self.tables);
        // The addresses of containers on other nodes are usable only while the tunnel is open.
        let overlay = if self.paths.tunnel.is_open() { tables.overlay.as_deref() } else { None };
        let mut candidates = self.record_attached_containers(&tables);

        // Keep a network while its project has services or attached containers. A project that has only jobs has no
        // services, but still calls the internal services of others.
        let projects: SortedSet<&Label> = tables.services.keys().map(|name| &name.project).collect();
        let has_callers = |network: &Ipv4Net| candidates.iter().any(|(candidate, _)| candidate.network == *network);
        self.networks.retain(|network, project| projects.contains(&*project) || has_callers(network));

        // Write the services that each network may use, with their replicas, to the hooks.
        let entries = local_replicas::connect_hook_entries(&tables, &self.networks, overlay);
        let mut remote_replicas = local_replicas::remote_replica_ids(&tables, &entries);
        let replica_addresses =
            entries.iter().flat_map(|entry| &entry.replicas).map(|(address, _)| *address.ip()).collect();
        if self.networks.is_empty() {
            self.remove().await;
        } else {
            self.load().await;
            self.write(entries).await;
        }

        // Drain the replicas that the hooks no longer select. Without hooks, this node's containers connect directly to
        // no replica, but those of other nodes still arrive through the tunnel.
        let reachable_replicas = match self.connect_hooks {
            Some(_) => local_replicas::directly_reachable_replicas(&tables, &self.networks, overlay),
            None => {
                remote_replicas.clear();
                local_replicas::directly_reachable_replicas(&tables, &Networks::new(), overlay)
            }
        };
        self.drains.update(&tables, reachable_replicas, remote_replicas, &self.docker, &self.services).await;

        // Admit the attached containers that are new, or whose admission is out of date.
        let unadmitted: Vec<Candidate> = {
            let status = self.status.read();
            candidates.retain(|(candidate, admission)| status.callers.get(&candidate.address) != Some(admission));
            candidates.into_iter().map(|(candidate, _)| candidate).collect()
        };
        self.admit(unadmitted).await;
        self.publish_destinations(replica_addresses);
    }

    /// Adds the network of each attached container to `networks`, because such a container is a caller. Returns each
    /// container with the [`Admission`] that it has if its admission is up to date.
    fn record_attached_containers(&mut self, tables: &Tables) -> Vec<(Candidate, Admission)> {
        let attached = self.attached.borrow_and_update().clone();

        let mut candidates = Vec::new();
        for (address, container) in attached {
            let subnet = tables.overlay.as_ref().and_then(|overlay| overlay.subnet(&container.project));
            let Some(network) = subnet.filter(|subnet| subnet.contains(&address)) else { continue };
            self.networks.insert(network, container.project);
            let candidate = Candidate { address, network, pid: container.namespace.pid, is_attached: true };
            candidates.push((candidate, Admission::Admitted { namespace: container.namespace, is_attached: true }));
        }

        candidates
    }

    /// Tells the task that repairs [stale] sockets which callers to inspect and which replica addresses are current.
    fn publish_destinations(&self, replicas: SortedSet<Ipv4Addr>) {
        let status = self.status.read();
        let callers = status.callers.values().filter_map(|admission| match admission {
            Admission::Admitted { namespace, .. } => Some(*namespace),
            Admission::Failed { .. } => None,
        });

        let networks = self.networks.keys().copied().chain(self.tables.overlay.iter().map(|overlay| overlay.range));
        let lost_peers = self.paths.reachability().lost_peers(&self.tables);
        let lost_node_ranges = lost_peers.iter().map(|peer| peer.block).collect();

        self.destinations.send_replace(Destinations {
            callers: callers.collect(),
            networks: networks.collect(),
            replicas,
            lost_node_ranges,
        });
    }

    /// Resets the connections of this node's containers to these addresses.
    fn reset_connections(&self, addresses: SortedSet<IpAddr>) {
        if addresses.is_empty() {
            return;
        }

        let mut callers = self.destinations.borrow().callers.clone();
        callers.extend(self.attached.borrow().values().map(|container| container.namespace));
        // The task is not awaited, because it would delay new tables.
        spawn_blocking(move || stale::reset_outgoing(&callers, &addresses));
    }

    /// Loads the programs, if the kernel supports them.
    async fn load(&mut self) {
        if self.connect_hooks.is_some() || self.is_unavailable || self.was_ebpf_disabled {
            return;
        }

        let pins = self.pins.clone();
        let opened = spawn_blocking(move || ConnectHooks::open(&pins).map_err(|error| error_chain(&error))).await;
        match opened.unwrap_or_else(|panicked| Err(panicked.to_string())) {
            Ok(connect_hooks) => {
                self.set_description("eBPF connects containers directly to replicas".to_owned());
                self.connect_hooks = Some(connect_hooks);
            }
            Err(reason) => self.disable(&reason).await,
        }
    }

    /// Replaces the hooks' service table, if they are loaded. A failure disables direct connections.
    async fn write(&mut self, entries: Vec<Service>) {
        let Some(mut connect_hooks) = self.connect_hooks.take() else { return };
        let written = spawn_blocking(move || {
            // A failure disables all direct connections, so the write is tried twice.
            let written = connect_hooks.apply(&entries).or_else(|_| connect_hooks.apply(&entries));
            (connect_hooks, written)
        });

        let reason = match written.await {
            Ok((connect_hooks, Ok(()))) => {
                self.connect_hooks = Some(connect_hooks);
                return;
            }
            Ok((_, Err(error))) => error_chain(&error),
            Err(panicked) => panicked.to_string(),
        };

        warn!(reason, "cannot update the eBPF service table; direct connections between containers are disabled");
        self.disable(&reason).await;
    }

    /// Leaves all clients to the forwarder. Programs that stayed attached would route to replicas that are about to
    /// stop.
    async fn disable(&mut self, reason: &str) {
        self.remove().await;
        self.is_unavailable = true;
        self.set_description(format!(
            "Orca's process forwards connections between containers, without eBPF load balancing: {reason}"
        ));
    }

    /// Removes all eBPF state from the kernel, including any left by an earlier process.
    async fn remove(&mut self) {
        *self.status.write() = DirectStatus::default();
        remove_from_kernel(self.connect_hooks.take(), self.pins.clone(), ConnectHooks::detach).await;
    }

    /// Starts redirecting the connections of a client that has sent a query, if it is an Orca container.
    async fn admit_caller(&mut self, address: Ipv4Addr, project: Label, network: Ipv4Net) {
        if !self.has_tables {
            return;
        }

        // The hooks have no entries yet for a network that is new, or that belonged to another project.
        let previous_project = self.networks.insert(network, project.clone());
        if previous_project.as_ref() != Some(&project) {
            self.apply().await;
        }

        if let Some(container) = self.find_container(address, project).await {
            let pid = container.pid;
            // A query can arrive before the container's start has been reported to the tunnel. If this times out, the
            // container is admitted again when it has been attached.
            let _ = timeout(ATTACH_TIMEOUT, self.paths.tunnel.attach(container)).await;
            let is_attached = self.attached.borrow().get(&address).is_some_and(|known| known.namespace.pid == pid);
            self.admit(vec![Candidate { address, network, pid, is_attached }]).await;
        }

        // If the admission did not succeed, record that, so that not every query causes another lookup.
        if caller_state(&self.status, address) == CallerState::Unknown {
            let mut status = self.status.write();
            status.callers.insert(address, Admission::Failed { at: Instant::now() });
        }
    }

    /// The container at this address. `None` without a lookup if it could not be admitted anyway.
    async fn find_container(&mut self, address: Ipv4Addr, project: Label) -> Option<RunningContainer> {
        let can_admit = self.connect_hooks.is_some();
        if !can_admit {
            return None;
        }

        let listed = timeout(DOCKER_TIMEOUT, self.docker.networks().network_members()).await.ok()?;
        let members = listed.ok()?;
        let replica = members.into_iter().find(|member| member.address == address)?.replica;

        let inspected = timeout(DOCKER_TIMEOUT, self.docker.containers().process(replica)).await.ok()?;
        let process = inspected.ok()?;
        let (pid, is_on_host_network) = process?;
        (!is_on_host_network).then_some(RunningContainer { replica, project, address, pid })
    }

    /// Registers the containers with the hooks, if those are loaded.
    async fn admit(&mut self, candidates: Vec<Candidate>) {
        if candidates.is_empty() {
            return;
        }

        let Some(mut connect_hooks) = self.connect_hooks.take() else { return };
        let admitted = spawn_blocking(move || {
            let results: Vec<_> = candidates
                .into_iter()
                .map(|candidate| (candidate, admit_container(&mut connect_hooks, candidate)))
                .collect();
            (connect_hooks, results)
        });

        let (connect_hooks, results) = match admitted.await {
            Ok(admitted) => admitted,
            Err(panicked) => return self.disable(&panicked.to_string()).await,
        };
        self.connect_hooks = Some(connect_hooks);

        for (Candidate { address, pid, is_attached, .. }, result) in results {
            // The kernel also denies access to a process that has just exited, so a denial indicates missing privileges
            // only if the process is still running.
            let is_running = || Path::new("/proc").join(pid.to_string()).exists();
            match result {
                Ok(namespace) => {
                    let mut status = self.status.write();
                    status.callers.insert(address, Admission::Admitted { namespace, is_attached });
                }
                Err(error) if error.kind() == io::ErrorKind::PermissionDenied && is_running() => {
                    let reason = "this process is not permitted to enter container network namespaces; it needs \
                                  CAP_SYS_ADMIN and CAP_SYS_PTRACE, which `orca install-service` grants";
                    return self.disable(reason).await;
                }
                Err(error) => debug!(%address, %error, "cannot enable eBPF load balancing for a container"),
            }
        }
    }

    fn set_description(&self, description: String) {
        let mut status = self.status.write();
        if status.description.as_ref() != Some(&description) {
            info!(how = description, "connections between services");
            status.description = Some(description);
        }
    }
}

fn admit_container(
    connect_hooks: &mut ConnectHooks,
    Candidate { network, pid, is_attached, .. }: Candidate,
) -> io::Result<Namespace> {
    let (namespace, file) = Namespace::open(pid)?;
    match is_attached {
        true => connect_hooks.admit_attached(file, network.network())?,
        false => connect_hooks.admit(file, network.network())?,
    }
    Ok(namespace)
}
