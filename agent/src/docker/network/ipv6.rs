//! Gives containers [outbound IPv6](orca_dataplane::ipv6) while their host has an IPv6 route. A container is connected
//! during its start, and a periodic scan covers a host that gains IPv6 or loses a setting later.
//!
//! Only containers with [`LABEL_IPV6`] are connected, so a running container without that label stays unchanged
//! until it is replaced.
//!
//! To *connect* a container means to add an IPv6 address and routes to its network namespace and its bridge.

mod namespace;
mod start;

use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc;
use std::time::Duration;

use bollard::models::{ContainerSummary, ContainerSummaryStateEnum};
use orca_dataplane::ipv6;
use orca_dataplane::nftables::Ruleset;
use orca_model::desired::Container;
use orca_model::id::ReplicaId;
use orca_model::report::replica::Cause;
use orca_task::spawn_blocking;
use parking_lot::Mutex;
use tokio::sync::OnceCell;
use tokio::time::sleep;
use tracing::warn;

use self::namespace::ContainerNetwork;
use crate::docker::{Identity, Networks};
use crate::host::ipv6_routes;

/// Its value is `true` for a container that gets IPv6.
pub(crate) const LABEL_IPV6: &str = "orca.ipv6";
/// How long a running container may lack IPv6.
const SCAN_INTERVAL: Duration = Duration::from_secs(4);

#[derive(Debug, Default)]
pub(super) struct Ipv6State {
    /// Until [`Networks::maintain_ipv6`] is called, this client leaves the host as it is.
    is_maintained: AtomicBool,
    /// The rules that this process has installed. The lock is held while the host is changed.
    installed: Mutex<Option<Ruleset>>,
    /// Docker's data directory, which is requested only once.
    engine_directory: OnceCell<Option<PathBuf>>,
    /// A failure that repeats is logged once.
    last_failure: Mutex<Option<String>>,
}

#[derive(Debug)]
struct ContainerProcess {
    container: String,
    pid: u32,
}

impl Networks<'_> {
    /// Returns a task that keeps the host and the running containers configured.
    pub(crate) fn maintain_ipv6(self) -> impl Future<Output = ()> + use<> {
        self.state.ipv6.is_maintained.store(true, Ordering::Relaxed);
        let docker = self.docker.clone();

        async move {
            let networks = docker.networks();
            loop {
                networks.change_host(|networks| networks.update_existing_rules()).await;

                let processes = if host_has_ipv6() { networks.ipv6_processes().await } else { Vec::new() };
                if !processes.is_empty() {
                    let is_forwarding = networks.change_host(|networks| networks.enable_forwarding()).await;
                    if is_forwarding {
                        networks.connect_processes(processes).await;
                    }
                }

                sleep(SCAN_INTERVAL).await;
            }
        }
    }

    /// Runs `start`, which starts this container, and connects the container in the meantime. A failure is only logged,
    /// because the container works with IPv4.
    pub(crate) async fn start_with_ipv6<T>(self, replica: ReplicaId, id: &str, start: impl Future<Output = T>) -> T {
        let is_needed =
            self.state.ipv6.is_maintained.load(Ordering::Relaxed) && host_has_ipv6() && self.has_ipv6_label(id).await;
        if !is_needed {
            return start.await;
        }

        let is_forwarding = self.change_host(|networks| networks.enable_forwarding()).await;
        if !is_forwarding {
            return start.await;
        }

        let container = id.to_owned();
        let engine_directory = self.engine_directory().await;

        // A blocking task waits for the container's network to appear. Dropping `sender` tells it that the start has
        // ended.
        let (sender, start_end) = mpsc::channel();
        let connecting =
            spawn_blocking(move || start::connect_before_command(&container, engine_directory.as_deref(), &start_end));

        let started = start.await;
        drop(sender);

        // If the task has not connected the container during the start, it is connected now.
        let is_connected = connecting.await.unwrap_or_default();
        if !is_connected {
            let process = self.container_process(replica, id.to_owned()).await;
            self.connect_processes(process.into_iter().collect()).await;
        }
        started
    }

    async fn has_ipv6_label(self, id: &str) -> bool {
        let labels = self.docker.inspect(id).await.ok().flatten().and_then(|inspected| inspected.config?.labels);
        labels.is_some_and(|labels| labels.get(LABEL_IPV6).is_some_and(|value| value == "true"))
    }

    async fn engine_directory(self) -> Option<PathBuf> {
        let directory = self.state.ipv6.engine_directory.get_or_try_init(|| async {
            let info = self.docker.client()?.info().await.map_err(|error| self.docker.cause(error))?;
            Ok::<_, Cause>(info.docker_root_dir.map(PathBuf::from))
        });
        directory.await.ok()?.clone()
    }

    /// The running containers that get IPv6. Empty if Docker is unavailable.
    async fn ipv6_processes(self) -> Vec<ContainerProcess> {
        let mut processes = Vec::new();
        for container in self.docker.list(&[(LABEL_IPV6, true.to_string())]).await.unwrap_or_default() {
            if let ContainerSummary {
                id: Some(id),
                labels: Some(labels),
                state: Some(ContainerSummaryStateEnum::RUNNING),
                ..
            } = container
                && let Some(identity) = Identity::from_labels(&labels)
            {
                processes.extend(self.container_process(identity.replica, id).await);
            }
        }
        processes
    }

    async fn container_process(self, replica: ReplicaId, container: String) -> Option<ContainerProcess> {
        let pid = match self.docker.containers().observed_pid(replica) {
            Some(pid) => pid,
            None => {
                let Ok(Some(inspected)) = self.docker.inspect(&container).await else { return None };
                crate::docker::pid(&inspected)?
            }
        };
        Some(ContainerProcess { container, pid })
    }

    /// Runs a blocking change, and returns whether it succeeded.
    async fn change_host(self, change: fn(Networks<'_>) -> io::Result<()>) -> bool {
        let docker = self.docker.clone();
        let changing = spawn_blocking(move || {
            let networks = docker.networks();
            change(networks).inspect_err(|error| networks.state.ipv6.log_failure(error))
        });
        matches!(changing.await, Ok(Ok(())))
    }

    /// Keeps the firewall rules current on a host that was configured earlier. They stay necessary without containers,
    /// and after the host has lost IPv6.
    fn update_existing_rules(self) -> io::Result<()> {
        let mut installed = self.state.ipv6.installed.lock();
        if ipv6::is_host_configured() { self.install_ipv6_rules(&mut installed) } else { Ok(()) }
    }

    fn enable_forwarding(self) -> io::Result<()> {
        let mut installed = self.state.ipv6.installed.lock();
        self.install_ipv6_rules(&mut installed)?;
        ipv6::enable_forwarding()
    }

    fn install_ipv6_rules(self, installed: &mut Option<Ruleset>) -> io::Result<()> {
        let ruleset = ipv6::ruleset();
        if installed.as_ref() != Some(&ruleset) {
            self.host_state().install(ruleset.clone())?;
            *installed = Some(ruleset);
        }
        Ok(())
    }

    async fn connect_processes(self, processes: Vec<ContainerProcess>) {
        let connecting = spawn_blocking(move || {
            let networks =
                processes.iter().filter_map(|process| ContainerNetwork::open(&process.container, process.pid));
            networks.filter_map(|network| network.connect().err()).collect::<Vec<io::Error>>()
        });

        // All containers are attempted, but only the first error is logged.
        if let Some(error) = connecting.await.unwrap_or_default().first() {
            self.state.ipv6.log_failure(error);
        }
    }
}

impl Ipv6State {
    fn log_failure(&self, error: &io::Error) {
        let message = error.to_string();
        let previous = self.last_failure.lock().replace(message.clone());
        if previous != Some(message) {
            warn!(%error, "cannot give containers IPv6, which needs root and the modules nft_ct and nft_masq; retrying");
        }
    }
}

/// Whether a container gets IPv6. The rules of `internet = false` match only IPv4 addresses, so IPv6 would bypass them.
/// A container that can configure its network, such as a VPN client, may have such rules of its own.
pub(crate) fn gets_ipv6(container: &Container) -> bool {
    let options = &container.options;
    let configures_network =
        container.host.privileged || options.cap_add.contains("NET_ADMIN") || options.cap_add.contains("ALL");
    let disables_ipv6 = options.sysctls.iter().any(|(name, value)| name.ends_with("disable_ipv6") && value != "0");

    !(container.host.network || options.is_internet_blocked || configures_network || disables_ipv6)
}

fn host_has_ipv6() -> bool {
    ipv6::is_enabled_on_new_devices() && !ipv6_routes::outbound_routes().is_empty()
}
