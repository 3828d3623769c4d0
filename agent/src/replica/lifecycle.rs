//! Starts, stops and removes existing containers.
//!
//! Every operation may be repeated after a restart of the agent, so it succeeds if its effect is already present. A
//! *one-off* container runs a command once and is never restarted. A *new* container was created but never started.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use bollard::models::{ContainerInspectResponse, ContainerStateStatusEnum};
use bollard::query_parameters::{
    ContainerArchiveInfoOptionsBuilder, KillContainerOptionsBuilder, RemoveContainerOptionsBuilder,
    StartContainerOptions, StopContainerOptionsBuilder,
};
use orca_cluster::reconciler::{ActionResult, Condition, DiscoveredReplica};
use orca_model::desired::{Container, DesiredPhase, DesiredReplica};
use orca_model::id::{ReplicaId, ServiceName};
use orca_model::report::reason::CommandReason;
use orca_model::report::replica::Cause;
use orca_model::spec::{SecretsAs, Transport, VolumeSource};
use orca_model::template::argument_secrets;
use orca_model::volume::Location;
use tracing::warn;
use zeroize::Zeroizing;

use crate::docker::container::healthcheck;
use crate::docker::container::listening::port_holder;
use crate::docker::container::secrets::{Environment, UnsealSecret, redact_secrets};
use crate::docker::network::address_owners::Owner;
use crate::docker::network::{resolv_conf, static_address};
use crate::docker::spec::{container_spec, grace_seconds};
use crate::docker::{
    Containers, RESPONSE_TIMEOUT, address, cause_message, error, is_on_host_network, is_on_project_network, is_running,
    project_endpoint,
};
use crate::volume::container_mounts::volume_name;
use crate::volume::scan::AnonymousVolumes;
use crate::volume::{Storage, nfs, renames};

/// The address is normally assigned when the start returns; the retries are for an engine under load.
const ADDRESS_ATTEMPTS: u32 = 20;
const ADDRESS_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// A removal started by another client finishes within seconds.
const REMOVAL_ATTEMPTS: u32 = 100;
const REMOVAL_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Docker's default search path, which applies if neither the image nor the desired state sets `PATH`.
const PATH_DEFAULT: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
/// Bits of Go's `FileMode` (package io/fs), which is how the engine describes a file.
const GO_MODE_DIRECTORY: u32 = 1 << 31;
const GO_MODE_LINK: u32 = 1 << 27;

impl Containers<'_> {
    /// Starts a created or exited container and returns its address. Succeeds if it is already running.
    pub async fn start(self, replica: ReplicaId, desired: &DesiredReplica, unseal: UnsealSecret<'_>) -> ActionResult {
        self.try_start(replica, desired, unseal).await.unwrap_or_else(ActionResult::Failed)
    }

    /// Starts the container, and redacts secrets from the error.
    async fn try_start(
        self,
        replica: ReplicaId,
        desired: &DesiredReplica,
        unseal: UnsealSecret<'_>,
    ) -> Result<ActionResult, Cause> {
        self.start_existing(replica, desired, unseal).await.map_err(|cause| match cause {
            // These errors quote the command, which may contain a secret.
            Cause::NoSuchCommand { command, reason } => {
                let secrets = command_secrets(desired, unseal);
                Cause::NoSuchCommand {
                    command: redact_secrets(command, &secrets),
                    reason: redact_secrets(reason, &secrets),
                }
            }
            Cause::Refused { reason } => {
                Cause::Refused { reason: redact_secrets(reason, &command_secrets(desired, unseal)) }
            }
            cause => cause,
        })
    }

    /// Prepares and starts the container, in this order:
    ///
    /// 1. Returns early if an earlier attempt has already started it.
    /// 2. Repairs what may have changed since its creation: its `resolv.conf`, its volumes and its network.
    /// 3. Checks its port, and prepares its volumes and files.
    /// 4. Starts it, a second time if its network or address turns out to be unusable, and waits for its address.
    async fn start_existing(
        self,
        replica: ReplicaId,
        desired: &DesiredReplica,
        unseal: UnsealSecret<'_>,
    ) -> Result<ActionResult, Cause> {
        let Some(id) = self.find(replica).await? else { return Err(Cause::RemovedExternally) };

        // Orca's DNS resolver identifies clients by their address, and a container may query it before the start has
        // returned. `pending_start` therefore passes the address on as soon as it is known; `None` means not yet known.
        let is_one_off = desired.phase == DesiredPhase::RunOnce;
        let owner = Owner { replica, service: desired.service.clone(), is_one_off };
        let pending_start = self.docker.networks().address_owners().begin_start(owner);

        // If the container has been removed in the meantime, the steps that need its details are skipped, and the start
        // below fails.
        let mut static_ip = None;
        let existing = self.docker.inspect(&id).await?.map(Box::new);
        if let Some(inspected) = existing.as_deref() {
            static_ip = assigned_address(inspected, &desired.service);
            if is_running(inspected) {
                pending_start.set_address(ipv4(address(inspected)));
                self.state.processes.track(replica, inspected);
                self.announce_start(replica, &desired.service.project, inspected).await;
                return Ok(ActionResult::Started {
                    address: address(inspected),
                    has_healthcheck: healthcheck::has_healthcheck(inspected),
                });
            }

            // A previous agent process may have run a one-off command without reporting it. It must not run twice.
            if is_one_off
                && let Some(DiscoveredReplica { condition: Condition::Exited(exited), .. }) =
                    self.discover_replica(inspected).await
            {
                return Ok(ActionResult::Ended(exited));
            }

            // The NFS servers must be checked before the engine mounts the volumes, which `check_command` already
            // causes.
            Box::pin(nfs::check_servers(container_spec(desired)?)).await?;
            // The file may have been edited, or lost in a power failure.
            resolv_conf::restore(replica, inspected);

            let spec = container_spec(desired)?;
            let is_outdated = !has_mounts(inspected, spec) || !has_host_name(inspected, spec);
            if is_new(inspected) && !is_one_off && is_outdated {
                // The container was created before the cluster assigned it the volumes or the host name of the replica
                // that it replaces. It has never run, so it is removed with its anonymous volumes and reported as
                // missing.
                let erase = true;
                self.remove_container(replica, &desired.service, erase).await?;
                return Err(Cause::RemovedExternally);
            }

            // The container was disconnected from its network and would be unreachable.
            if !is_on_host_network(inspected) && !is_on_project_network(inspected, &desired.service.project) {
                let keep_address = true;
                Box::pin(self.docker.networks().reconnect(&id, desired, keep_address)).await?;
            }
        }

        let spec = container_spec(desired)?;
        if spec.host.network {
            check_port(desired).await?;
        }
        if !spec.volumes.is_empty() || !spec.mounts.is_empty() {
            // An interrupted restore may have replaced only some of the volumes, so it is rolled back first.
            renames::undo(self.docker.storage().restore_journal()).map_err(|reason| Cause::Refused { reason })?;
            // This fails if the node knows that its copy of a volume has been superseded.
            Box::pin(self.docker.storage().label_mounted_copies(spec)).await?;
        }
        self.docker.storage().check_mounts(spec)?;
        // The files are written again, because a tmpfs does not survive a reboot.
        if spec.secrets_as == SecretsAs::Files || !spec.options.files.is_empty() {
            self.write_files(&replica.to_string(), &Environment::resolve(desired, spec, unseal)?)?;
        }

        if let Some(inspected) = existing.as_deref() {
            let deploys_files_to_volumes = !spec.options.merges.is_empty() || !spec.options.volume_files.is_empty();
            if deploys_files_to_volumes {
                Box::pin(Storage::update_volumes(spec, inspected, is_new(inspected))).await?;
            }
            // This follows the update of the volumes, because the command may be a file that was deployed into one.
            if is_new(inspected) {
                self.check_command(&id, inspected).await?;
            }
        }

        // A client that wants the container's streams must attach before the start, or it would miss output.
        self.wait_for_client(replica, desired).await?;
        pending_start.set_address(static_ip);
        let mut started = Box::pin(self.start_container(replica, &id, spec)).await?;

        // While the container was stopped, its network may have been removed or its address taken. It is then connected
        // again and started once more. The failed start has closed any attachment, so the client must attach again.
        let message = started.as_ref().err().map(error::message).unwrap_or_default();
        if !spec.host.network && (is_network_missing(&message) || is_address_unusable(&message)) {
            let keep_address = !is_address_unusable(&message);
            Box::pin(self.docker.networks().reconnect(&id, desired, keep_address)).await?;
            self.wait_for_client(replica, desired).await?;
            pending_start.set_address(None);
            started = Box::pin(self.start_container(replica, &id, spec)).await?;
        }

        match started {
            Ok(()) => {}
            // The container is already running.
            Err(error) if error::status(&error) == Some(304) => {}
            Err(error) => return Err(start_cause(&error, desired).unwrap_or_else(|| self.docker.cause(error))),
        }

        let (address, has_healthcheck) = self.wait_for_address(replica, &id, desired).await?;
        pending_start.set_address(ipv4(address));
        Ok(ActionResult::Started { address, has_healthcheck })
    }

    /// Starts a container once its network restrictions are in effect, and returns the engine's response as the inner
    /// result. The outer error means that no start was attempted.
    async fn start_container(
        self,
        replica: ReplicaId,
        id: &str,
        spec: &Container,
    ) -> Result<Result<(), bollard::errors::Error>, Cause> {
        let restricted_start = self.docker.networks().prepare_egress(replica, spec.options.is_internet_blocked).await?;
        let client = self.docker.client()?;
        let start = client.start_container(id, None::<StartContainerOptions>);
        let started = Box::pin(self.docker.networks().start_with_ipv6(replica, id, start)).await;

        // For a container without Internet access, the firewall rules may have blocked the project's whole subnet
        // during the start. Dropping the guard and refreshing the rules narrows them to the container's address.
        if let Some(restricted_start) = restricted_start {
            drop(restricted_start);
            self.docker.networks().refresh_egress_rules().await;
        }
        Ok(started)
    }

    /// Returns the container's address and whether its image has a health check.
    async fn wait_for_address(
        self,
        replica: ReplicaId,
        id: &str,
        desired: &DesiredReplica,
    ) -> Result<(Option<SocketAddr>, bool), Cause> {
        for _ in 0..ADDRESS_ATTEMPTS {
            let Some(inspected) = self.docker.inspect(id).await? else { return Err(Cause::RemovedExternally) };
            self.state.processes.track(replica, &inspected);

            // If the container has exited since its start, a separate event reports the details.
            let has_healthcheck = healthcheck::has_healthcheck(&inspected);
            if !is_running(&inspected) {
                return Ok((None, has_healthcheck));
            }

            let address = address(&inspected);
            if address.is_some() || desired.port.is_none() {
                self.announce_start(replica, &desired.service.project, &inspected).await;
                return Ok((address, has_healthcheck));
            }
            tokio::time::sleep(ADDRESS_POLL_INTERVAL).await;
        }
        Err(Cause::Refused { reason: format!("the container has no address on the network {}", desired.network()) })
    }

    /// Looks for the command before the container is started. Otherwise the init process would report a missing
    /// command as an ordinary exit.
    async fn check_command(self, id: &str, inspected: &ContainerInspectResponse) -> Result<(), Cause> {
        // The command that the engine will run, entry point first, after merging the image and the desired state.
        let Some(command) = inspected.path.as_deref().filter(|path| !path.is_empty()) else { return Ok(()) };

        let config = inspected.config.clone().unwrap_or_default();
        let candidates: Vec<String> = if command.contains('/') {
            let base = config.working_dir.filter(|directory| !directory.is_empty()).unwrap_or_else(|| "/".to_owned());
            let absolute = if command.starts_with('/') { command.to_owned() } else { format!("{base}/{command}") };
            vec![absolute]
        } else {
            let variables = config.env.unwrap_or_default();
            let path = variables.iter().find_map(|variable| variable.strip_prefix("PATH=")).unwrap_or(PATH_DEFAULT);
            path.split(':').map(|directory| format!("{directory}/{command}")).collect()
        };

        // One executable candidate is enough. Otherwise the last one that exists explains the failure.
        let mut problem = "no such file in the image".to_owned();
        for candidate in &candidates {
            let options = ContainerArchiveInfoOptionsBuilder::default().path(candidate).build();
            match self.docker.client()?.get_container_archive_info(id, Some(options)).await {
                // The target of a symbolic link is not checked.
                Ok(file) if file.file_mode & GO_MODE_LINK != 0 => return Ok(()),
                Ok(file) if file.file_mode & GO_MODE_DIRECTORY != 0 => problem = format!("{candidate} is a directory"),
                Ok(file) if file.file_mode & 0o111 == 0 => problem = format!("{candidate} is not executable"),
                Ok(_) => return Ok(()),
                Err(error) if error::status(&error) == Some(404) => {}
                // The check is best-effort: the start reveals any problem that it misses.
                Err(_) => return Ok(()),
            }
        }

        let details = (candidates.len() > 1).then(|| format!("looked in {}", candidates.join(", ")));
        let reason = CommandReason { problem, details }.to_string();
        Err(Cause::NoSuchCommand { command: command.to_owned(), reason })
    }

    /// Signals the replica's process to stop, kills it after `grace`, and returns when it has exited.
    pub async fn stop(self, replica: ReplicaId, grace: Duration) -> ActionResult {
        self.try_stop(replica, grace).await.map_or_else(ActionResult::Failed, |()| ActionResult::Stopped)
    }

    async fn try_stop(self, replica: ReplicaId, grace: Duration) -> Result<(), Cause> {
        let Some(id) = self.find(replica).await? else { return Ok(()) };

        let options = StopContainerOptionsBuilder::default().t(grace_seconds(grace)).build();
        let client = self.docker.client_with_timeout(RESPONSE_TIMEOUT.saturating_add(grace))?;

        match client.stop_container(&id, Some(options)).await {
            Ok(()) => {}
            // The container has already exited or was removed.
            Err(error) if matches!(error::status(&error), Some(304 | 404)) => {}
            Err(error) => {
                tracing::warn!(%replica, error = error::message(&error), "Docker failed to stop the container; killing it");
                let options = KillContainerOptionsBuilder::default().signal("SIGKILL").build();
                match client.kill_container(&id, Some(options)).await {
                    Ok(()) => {}
                    // The container was removed or has exited.
                    Err(error) if matches!(error::status(&error), Some(404 | 409)) => {}
                    Err(error) => return Err(self.docker.cause(error)),
                }
            }
        }
        Ok(())
    }

    /// Removes a replica's container, running or not, and its secret files. With `erase`, also removes its volumes.
    pub async fn remove(self, replica: ReplicaId, desired: &DesiredReplica, erase: bool) -> ActionResult {
        self.try_remove(replica, desired, erase).await.map_or_else(ActionResult::Failed, |()| ActionResult::Removed)
    }

    /// Like [`remove`](Containers::remove), for a discovered container that is in no desired state. Its volumes are
    /// kept.
    pub async fn remove_orphan(self, replica: ReplicaId, service: &ServiceName) -> ActionResult {
        let erase = false;
        self.remove_container(replica, service, erase)
            .await
            .map_or_else(ActionResult::Failed, |()| ActionResult::Removed)
    }

    /// Removes a replica's container and those of its anonymous volumes that hold no data. With `erase`, removes all of
    /// them. `desired` is `None` for an orphan: a container that the desired state does not list.
    pub async fn remove_and_retain_data(
        self,
        (replica, service): (ReplicaId, &ServiceName),
        desired: Option<&DesiredReplica>,
        erase: bool,
        anonymous_volumes: &AnonymousVolumes,
    ) -> ActionResult {
        let mut disposable = Vec::new();
        if !erase {
            let spec = desired.and_then(|desired| container_spec(desired).ok());
            match self.docker.storage().retain_anonymous_volumes((replica, service), spec, anonymous_volumes).await {
                Ok(volumes) => disposable = volumes,
                Err(cause) => return ActionResult::Failed(cause),
            }
        }

        let removed = match desired {
            Some(desired) => self.remove(replica, desired, erase).await,
            None => self.remove_orphan(replica, service).await,
        };

        if removed != ActionResult::Removed {
            return removed;
        }

        for volume in &disposable {
            if let Err(cause) = self.docker.storage().erase_volume(volume).await {
                warn!(%replica, volume, error = cause_message(&cause), "cannot delete an empty anonymous volume");
            }
        }
        removed
    }

    async fn try_remove(self, replica: ReplicaId, desired: &DesiredReplica, erase: bool) -> Result<(), Cause> {
        self.remove_container(replica, &desired.service, erase).await?;
        if erase {
            for volume in &container_spec(desired)?.volumes {
                if let VolumeSource::Named(name) = &volume.source {
                    self.docker.storage().erase_volume(&volume_name(desired, name)).await?;
                }
            }
        }
        Ok(())
    }

    /// Removes a replica's container, its files and its project's unused networks.
    async fn remove_container(self, replica: ReplicaId, service: &ServiceName, erase: bool) -> Result<(), Cause> {
        if let Some(id) = self.find(replica).await? {
            // `v` deletes the container's anonymous volumes.
            let options = RemoveContainerOptionsBuilder::default().force(true).v(erase).build();
            match self.docker.client()?.remove_container(&id, Some(options)).await {
                Ok(()) => {}
                Err(error) if error::status(&error) == Some(404) => {}
                // Another removal is in progress.
                Err(error) if error::status(&error) == Some(409) => self.await_removal(&id, &error).await?,
                Err(error) => return Err(self.docker.cause(error)),
            }
        }

        self.docker.networks().address_owners().remove(replica);
        self.docker.networks().remove_resolv_conf(replica);
        self.remove_files(&replica.to_string())?;
        self.docker.networks().remove_unused_networks(&service.project).await
    }

    /// Waits for a removal that is already in progress to finish. If it does not, returns `error`, the engine's
    /// refusal.
    async fn await_removal(self, id: &str, error: &bollard::errors::Error) -> Result<(), Cause> {
        for _ in 0..REMOVAL_ATTEMPTS {
            if self.docker.inspect(id).await?.is_none() {
                return Ok(());
            }
            tokio::time::sleep(REMOVAL_POLL_INTERVAL).await;
        }
        Err(Cause::Refused { reason: error::message(error) })
    }
}

/// The static address that Orca assigned to a container. `None` if Docker assigns the address at the start.
fn assigned_address(inspected: &ContainerInspectResponse, service: &ServiceName) -> Option<Ipv4Addr> {
    let networks = inspected.network_settings.as_ref()?.networks.as_ref()?;
    let (_, endpoint) = project_endpoint(networks, &service.project)?;
    static_address(endpoint)
}

fn ipv4(address: Option<SocketAddr>) -> Option<Ipv4Addr> {
    match address?.ip() {
        IpAddr::V4(address) => Some(address),
        IpAddr::V6(_) => None,
    }
}

/// Whether a container mounts the Docker volumes that its desired state names.
fn has_mounts(inspected: &ContainerInspectResponse, container: &Container) -> bool {
    container.mounts.iter().all(|(path, desired_mount)| match &desired_mount.location {
        Location::Docker(name) => (inspected.mounts.iter().flatten())
            .any(|mount| mount.destination.as_ref() == Some(path) && mount.name.as_ref() == Some(name)),
        Location::Host(_) => true,
    })
}

/// Whether a container has the host name of its desired state, if that specifies one.
fn has_host_name(inspected: &ContainerInspectResponse, container: &Container) -> bool {
    let actual = inspected.config.as_ref().and_then(|config| config.hostname.as_ref());
    actual.zip(container.options.hostname.as_ref()).is_none_or(|(actual, desired)| actual == desired)
}

/// Whether the container has never been started.
fn is_new(inspected: &ContainerInspectResponse) -> bool {
    inspected.state.as_ref().and_then(|state| state.status) == Some(ContainerStateStatusEnum::CREATED)
}

/// The secrets referenced in a container's command.
fn command_secrets(desired: &DesiredReplica, unseal: UnsealSecret<'_>) -> Vec<(String, Zeroizing<Vec<u8>>)> {
    let Ok(container) = container_spec(desired) else { return Vec::new() };
    let arguments = container.options.entrypoint.iter().flatten().chain(&container.command);
    let secrets = arguments.flat_map(|argument| argument_secrets(argument));
    secrets.filter_map(|name| Some((name.to_owned(), unseal(desired.secrets.get(name)?).ok()?))).collect()
}

/// On the host network the port must be free. Otherwise the container would exit without explanation, and probes would
/// reach the process that holds the port.
async fn check_port(desired: &DesiredReplica) -> Result<(), Cause> {
    let Some(port) = desired.port else { return Ok(()) };
    // No address is ignored: a listener on any of them is a conflict.
    let lookup = orca_task::spawn_blocking(move || port_holder(port, Transport::Tcp, |_| false)).await;
    match lookup.expect("the lookup neither panics nor is cancelled") {
        Some(by) => Err(Cause::PortTaken { port, by }),
        None => Ok(()),
    }
}

/// `network 225614cd… not found`: the network was pruned while no container was running on it.
fn is_network_missing(message: &str) -> bool {
    message.contains("network ") && message.ends_with(" not found")
}

/// Whether the container's static address is taken, or its network was created again with another subnet.
fn is_address_unusable(message: &str) -> bool {
    let phrases =
        ["Address already in use", "user configured subnets", "this network's subnets", "no configured subnet"];
    phrases.iter().any(|phrase| message.contains(phrase))
}

/// Maps the engine's message for a failed start to a known cause.
fn start_cause(error: &bollard::errors::Error, desired: &DesiredReplica) -> Option<Cause> {
    let reason = error::message(error);
    if let Some(cause) = container_spec(desired).ok().and_then(|container| nfs::mount_failure(&reason, container)) {
        return Some(cause);
    }

    // `container is marked for removal and cannot be started`
    if reason.contains("marked for removal") {
        return Some(Cause::RemovedExternally);
    }

    let is_runtime_error = reason.contains("OCI runtime create failed") || reason.contains("failed to create shim");
    let is_command_error =
        ["executable file not found", "no such file or directory", "permission denied", "is a directory"]
            .iter()
            .any(|phrase| reason.contains(phrase));
    if is_runtime_error && is_command_error && reason.contains("exec") {
        // `… exec: "serve": executable file not found in $PATH: unknown`
        let command = reason.split("exec: \"").nth(1).and_then(|rest| rest.split('"').next()).unwrap_or_default();
        return Some(Cause::NoSuchCommand { command: command.to_owned(), reason });
    }

    if reason.contains("address already in use") || reason.contains("port is already allocated") {
        return Some(Cause::PortTaken { port: desired.port.unwrap_or_default(), by: reason });
    }

    if reason.contains("could not select device driver") {
        let reason = format!("{reason}; install the NVIDIA Container Toolkit on the node, and restart Docker");
        return Some(Cause::Refused { reason });
    }
    None
}
