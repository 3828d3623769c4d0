//! Creates a container from a replica's desired state. The configuration is fixed for the lifetime of the container.
//!
//! The *specification* is the `Container` in the desired state. It is called `container` below, and is not Docker's
//! container.

use std::collections::HashMap;
use std::net::IpAddr;

use bollard::models::{
    ContainerCreateBody, ContainerCreateResponse, DeviceMapping, HostConfig, HostConfigLogConfig, Mount, MountType,
    NetworkingConfig, ResourcesUlimits, RestartPolicy, RestartPolicyNameEnum,
};
use bollard::query_parameters::CreateContainerOptionsBuilder;
use orca_cluster::reconciler::ActionResult;
use orca_model::collections::SortedSet;
use orca_model::desired::{Container, DesiredReplica};
use orca_model::id::ReplicaId;
use orca_model::input::InputMode;
use orca_model::postgres::version::VersionCheck;
use orca_model::report::reason::RefusalReason;
use orca_model::report::replica::Cause;
use orca_model::spec::container::Ulimit;
use orca_model::spec::device::Device;

use crate::docker::container::init::is_init;
use crate::docker::container::logs::NO_LOG_DRIVER;
use crate::docker::container::open_files::NOFILE;
use crate::docker::container::secrets::{Environment, UnsealSecret};
use crate::docker::network::{egress, ipv6, resolv_conf, static_address_config};
use crate::docker::spec::{PIDS_MAX, container_spec, grace_seconds, saturating_i64};
use crate::docker::{
    Containers, DnsMode, Identity, LABEL_CLUSTER, LABEL_DIGEST, LABEL_HOST_NAME, LABEL_PORT, LABEL_REPLICA,
    LABEL_RESOLVER, LABEL_REVISION, LABEL_SERVICE, error, selinux,
};

/// This capability would let a container impersonate another on its network.
const NET_RAW: &str = "NET_RAW";

impl Containers<'_> {
    /// Creates the replica's container from an image ID. `hosts` are extra entries for its `/etc/hosts`.
    pub async fn create(
        self,
        replica: ReplicaId,
        desired: &DesiredReplica,
        image: &str,
        hosts: &[(String, IpAddr)],
        unseal: UnsealSecret<'_>,
    ) -> ActionResult {
        let created = async {
            let server = Box::pin(self.postgres_server(desired, image)).await?;
            let refusal = match Box::pin(self.check_image(desired, image, server.as_ref())).await? {
                VersionCheck::Conflict(conflict) => Some((conflict.message(&desired.service), conflict.hint())),
                VersionCheck::MovedData(moved) => Some((moved.message(&desired.service), moved.hint())),
                VersionCheck::NoConflict | VersionCheck::ImageUnknown => None,
            };
            if let Some((message, hint)) = refusal {
                return Err(Cause::Refused { reason: RefusalReason::service(&message, hint).to_string() });
            }

            let result = self.try_create(replica, desired, image, hosts, unseal).await?;
            // An interrupted upgrade may have left a server that uses the same data.
            if server.is_some() {
                Box::pin(self.remove_temporary_containers(Some(&desired.service))).await?;
            }
            Ok(result)
        };
        created.await.unwrap_or_else(ActionResult::Failed)
    }

    /// Prepares the mounts and files, assigns the network and the address, and then sends the request to Docker.
    async fn try_create(
        self,
        replica: ReplicaId,
        desired: &DesiredReplica,
        image: &str,
        hosts: &[(String, IpAddr)],
        unseal: UnsealSecret<'_>,
    ) -> Result<ActionResult, Cause> {
        let container = container_spec(desired)?;
        self.docker.storage().create_host_paths(container)?;
        self.docker.storage().check_mounts(container)?;

        // Collect the mounts of volumes and of single files in volumes. A PostgreSQL server whose write-ahead log (WAL)
        // is archived also needs mounts and command-line arguments for that.
        let mut mounts = self.docker.storage().volume_mounts(desired, container).await?;
        let file_mounts = Box::pin(self.docker.storage().volume_file_mounts(container, &mounts)).await?;
        mounts.extend(file_mounts);
        mounts.extend(Box::pin(self.docker.storage().wal_mounts(container)).await?);
        let wal_arguments = Box::pin(self.docker.storage().wal_arguments(container, image)).await?;

        // By default, Docker's init is PID 1 unless the container starts an init of its own.
        let init = match container.init {
            Some(init) => init,
            None => !self.has_own_init(container, image).await?,
        };

        // Secret files and the files of the specification are written to a tmpfs, and mounted from there.
        let environment = Environment::resolve(desired, container, unseal)?;
        let tmpfs_files = self.write_files(&replica.to_string(), &environment)?;
        mounts.extend(tmpfs_files.into_iter().map(|(path, source)| Mount {
            target: Some(path),
            source: Some(source.to_string_lossy().into_owned()),
            typ: Some(MountType::BIND),
            read_only: Some(true),
            ..Default::default()
        }));

        // If an earlier attempt has created the container, it keeps its network and its address.
        if self.has_container(replica).await? {
            return Ok(ActionResult::Created);
        }

        let gpus = Box::pin(self.gpu_access(&container.gpus)).await?;
        let ulimits = self.ulimits(container).await;
        let networks = self.docker.networks();
        let dns_mode = networks.dns_mode().await;
        let mut endpoint = networks.endpoint(desired).await?;

        let (network_name, reservation) = if container.host.network {
            (None, None)
        } else {
            // A new container has no network or address to keep.
            let (previous_network, current_address) = (None, None);
            let mut allocations = networks.lock_allocations().await;
            let network =
                networks.ensure_network(&mut allocations, &desired.service, dns_mode, previous_network).await?;
            let address = networks.assign_address(&mut allocations, &network, current_address).await?;
            endpoint.ipam_config = address.map(static_address_config);

            let reservation = allocations.reservations.add(&network.name, address);
            (Some(network.name), Some(reservation))
        };

        let has_project_network = network_name.is_some();
        let options = &container.options;
        let mut body = ContainerCreateBody {
            image: Some(image.to_owned()),
            // A single empty argument clears the entry point; an empty list selects the image's.
            entrypoint: environment.entrypoint.as_ref().map(|arguments| match arguments.as_slice() {
                [] => vec![String::new()],
                arguments => arguments.iter().map(|argument| argument.to_string()).collect(),
            }),
            user: options.user.clone(),
            working_dir: options.working_dir.clone(),
            hostname: options.hostname.clone(),
            stop_signal: options.stop_signal.clone(),
            // Applies when Docker or an operator stops the container.
            stop_timeout: Some(grace_seconds(desired.deploy.stop_grace).into()),
            cmd: command_with_wal_arguments(&environment, wal_arguments),
            env: Some(environment.variables.iter().map(|variable| variable.to_string()).collect()),
            labels: Some(self.labels(replica, desired, container, image, dns_mode)),
            open_stdin: (desired.input.is_some() || options.stdin_open).then_some(true),
            // `desired.input` is set if a client attaches to the container and sends its standard input. Without
            // `stdin_once`, Docker never passes the end of the input to the process.
            stdin_once: desired.input.map(|_| true),
            tty: desired.input.map(InputMode::is_terminal),
            host_config: Some(HostConfig {
                init: Some(init),
                ulimits: Some(ulimits),
                console_size: match desired.input {
                    Some(InputMode::Terminal { columns, rows }) => Some(vec![rows.into(), columns.into()]),
                    Some(InputMode::Pipe) | None => None,
                },
                // A container without Internet access always needs explicit DNS servers, or Docker would forward its
                // queries to those of the host. Any other container on the host network keeps the host's settings.
                dns: match (options.is_internet_blocked, has_project_network) {
                    (true, _) => Some(egress::dns_servers(dns_mode)),
                    (false, true) => dns_mode.servers(),
                    (false, false) => None,
                },
                dns_search: if has_project_network { dns_mode.search() } else { None },
                dns_options: if has_project_network { dns_mode.options() } else { None },
                ..gpus.add_to(host_config(desired, container, network_name.clone(), mounts, hosts))
            }),
            networking_config: network_name
                .map(|name| NetworkingConfig { endpoints_config: Some(HashMap::from([(name, endpoint)])) }),
            ..Default::default()
        };

        // A PostgreSQL server with a role, primary or standby, starts through a script that applies the role.
        if container.postgres.is_some() {
            Box::pin(self.add_start_script(replica, image, &mut body)).await?;
        }

        let has_selinux = Box::pin(self.docker.has_selinux()).await?;
        let host_config = body.host_config.get_or_insert_default();
        selinux::label_host_paths(host_config, &desired.service, container, has_selinux);
        if has_selinux {
            selinux::label_own_mounts(host_config, container);
        }

        let name = desired.container_name(replica);
        let created = Box::pin(self.create_container(&self.docker.client()?, replica, &name, body)).await;
        drop(reservation);

        match created {
            Ok(created) => {
                for warning in created.warnings {
                    tracing::debug!(%replica, warning, "Docker created the container with a warning");
                }
                Ok(ActionResult::Created)
            }
            Err(error) => match error::status(&error) {
                // The name is in use, possibly because an earlier attempt has succeeded.
                Some(409) => self.adopt(replica, &name).await,
                Some(404) => Err(image_missing(container)),
                _ => Err(self.docker.cause(error)),
            },
        }
    }

    /// The configured limits, and Orca's default for open files unless that limit is configured.
    async fn ulimits(self, container: &Container) -> Vec<ResourcesUlimits> {
        let configured = &container.options.ulimits;
        let mut ulimits: Vec<_> = configured.iter().map(|(name, limits)| ulimit(name, *limits)).collect();
        if !configured.contains_key(NOFILE) {
            ulimits.extend(Box::pin(self.default_open_files()).await.map(|limits| ulimit(NOFILE, limits)));
        }
        ulimits
    }

    /// Creates the container with [Orca's `resolv.conf`](resolv_conf) if possible, and otherwise with Docker's.
    async fn create_container(
        self,
        client: &bollard::Docker,
        replica: ReplicaId,
        name: &str,
        body: ContainerCreateBody,
    ) -> Result<ContainerCreateResponse, bollard::errors::Error> {
        let options = CreateContainerOptionsBuilder::default().name(name).build();

        if let Some(body) = self.docker.networks().with_resolv_conf(replica, &body).await {
            match client.create_container(Some(options.clone()), body).await {
                // An engine in another mount namespace, such as a snap, does not see the data directory.
                Err(error) if error::message(&error).contains(resolv_conf::FILE_SUFFIX) => {
                    tracing::warn!(%replica, %error, "Docker cannot mount resolv.conf; names resolve only while Docker runs");
                }
                created => return created,
            }
        }

        client.create_container(Some(options), body).await
    }

    /// Whether the container's command is the image's own init process.
    async fn has_own_init(self, container: &Container, image: &str) -> Result<bool, Cause> {
        let command_line = match &container.options.entrypoint {
            Some(entrypoint) => [entrypoint.as_slice(), container.command.as_slice()].concat(),
            None => {
                let found = self.docker.images().command_line(image, &container.command).await?;
                found.ok_or_else(|| image_missing(container))?
            }
        };
        Ok(is_init(&command_line))
    }

    /// Adopts the existing container with this name, if it belongs to this replica.
    async fn adopt(self, replica: ReplicaId, name: &str) -> Result<ActionResult, Cause> {
        let inspected = self.docker.inspect(name).await?;
        let labels = inspected.and_then(|inspected| inspected.config?.labels);
        match labels.as_ref().and_then(Identity::from_labels) {
            Some(identity) if identity.cluster == self.docker.config().cluster && identity.replica == replica => {
                Ok(ActionResult::Created)
            }
            _ => Err(Cause::Refused {
                reason: format!(
                    "a container {name} already exists and does not belong to this cluster; remove it: docker rm \
                     --force {name}"
                ),
            }),
        }
    }

    fn labels(
        self,
        replica: ReplicaId,
        desired: &DesiredReplica,
        container: &Container,
        image: &str,
        dns_mode: DnsMode,
    ) -> HashMap<String, String> {
        let digest = container.digest.clone().unwrap_or_else(|| image.to_owned());
        let mut labels = vec![
            (LABEL_CLUSTER, self.docker.config().cluster.clone()),
            (LABEL_REPLICA, replica.to_string()),
            (LABEL_SERVICE, desired.service.to_string()),
            (LABEL_REVISION, desired.revision.to_string()),
            (LABEL_DIGEST, digest),
            (ipv6::LABEL_IPV6, ipv6::gets_ipv6(container).to_string()),
        ];
        labels.extend(desired.port.map(|port| (LABEL_PORT, port.to_string())));
        labels.extend(container.options.hostname.clone().map(|name| (LABEL_HOST_NAME, name)));
        labels.extend(dns_mode.resolver().map(|resolver| (LABEL_RESOLVER, resolver.to_string())));
        if container.options.is_internet_blocked {
            labels.push((egress::LABEL_INTERNET, egress::BLOCKED.to_owned()));
        }

        // Orca's labels come last, so that they replace configured labels of the same name.
        let orca_labels = labels.into_iter().map(|(name, value)| (name.to_owned(), value));
        container.options.labels.clone().into_iter().chain(orca_labels).collect()
    }
}

/// The container's command. `None` selects the command of the image.
fn command_with_wal_arguments(environment: &Environment, wal_arguments: Vec<String>) -> Option<Vec<String>> {
    let arguments = environment.arguments.iter().map(|argument| argument.to_string());
    let command: Vec<String> = arguments.chain(wal_arguments).collect();
    (!command.is_empty()).then_some(command)
}

fn image_missing(container: &Container) -> Cause {
    Cause::ImageMissing { image: container.image.clone(), present: false }
}

fn host_config(
    desired: &DesiredReplica,
    container: &Container,
    network: Option<String>,
    mounts: Vec<Mount>,
    hosts: &[(String, IpAddr)],
) -> HostConfig {
    let memory = desired.resources.memory.map(|memory| saturating_i64(memory.0));

    // Orca drops `NET_RAW` and sets `no-new-privileges`, except in a privileged container, which is unrestricted
    // anyway.
    let is_confined = !container.host.privileged;
    let options = &container.options;
    let should_drop_net_raw = !options.cap_add.contains(NET_RAW) && !options.cap_drop.contains("ALL");
    let net_raw = (is_confined && should_drop_net_raw).then_some(NET_RAW);
    let dropped: SortedSet<&str> = options.cap_drop.iter().map(String::as_str).chain(net_raw).collect();
    let extra_hosts = options.extra_hosts.iter().map(|(name, address)| format!("{name}:{address}"));

    HostConfig {
        memory,
        // No swap: a service over its limit is killed and reported instead of slowing its host.
        memory_swap: memory,
        oom_score_adj: Some(oom_score_adjustment(desired, container)),
        // `cpu` is in thousandths of a CPU.
        nano_cpus: desired.resources.cpu.map(|cpu| i64::from(cpu.0) * 1_000_000),
        pids_limit: Some(PIDS_MAX),
        pid_mode: options.host_pid.then(|| "host".to_owned()),
        privileged: Some(container.host.privileged),
        cap_add: Some(options.cap_add.iter().cloned().collect()),
        cap_drop: Some(dropped.into_iter().map(str::to_owned).collect()),
        readonly_rootfs: Some(options.read_only),
        tmpfs: Some(options.tmpfs.clone().into_iter().collect()),
        shm_size: options.shm_size.map(|size| saturating_i64(size.0)),
        devices: Some(options.devices.iter().map(|text| device(text)).collect()),
        sysctls: Some(options.sysctls.clone().into_iter().collect()),
        security_opt: is_confined.then(|| vec!["no-new-privileges:true".to_owned()]),
        restart_policy: Some(RestartPolicy { name: Some(RestartPolicyNameEnum::NO), ..Default::default() }),
        log_config: Some(log_config(desired, container)),
        network_mode: Some(network.unwrap_or_else(|| "host".to_owned())),
        mounts: Some(mounts),
        extra_hosts: Some(hosts.iter().map(|(name, address)| format!("{name}:{address}")).chain(extra_hosts).collect()),
        ..Default::default()
    }
}

/// Makes the kernel of a node that lacks memory kill containers without a reservation first, and those with data last. A
/// negative value would need a privilege, and the highest is left to backups and builds, which can be repeated.
fn oom_score_adjustment(desired: &DesiredReplica, container: &Container) -> i64 {
    let is_image_volume = |path: &String| container.volumes.iter().all(|volume| volume.path != *path);
    let has_data =
        container.mounts.keys().any(is_image_volume) || container.volumes.iter().any(|volume| !volume.read_only);
    match (has_data, desired.resources.memory) {
        (true, _) => 0,
        (false, Some(_)) => 400,
        (false, None) => 800,
    }
}

fn log_config(desired: &DesiredReplica, container: &Container) -> HostConfigLogConfig {
    if desired.has_private_output {
        return HostConfigLogConfig { typ: Some(NO_LOG_DRIVER.to_owned()), config: None };
    }

    let limits = &container.options.log;
    HostConfigLogConfig {
        typ: Some("json-file".to_owned()),
        config: Some(HashMap::from([
            // The size is in bytes.
            ("max-size".to_owned(), limits.max_size.0.to_string()),
            ("max-file".to_owned(), limits.max_files.to_string()),
        ])),
    }
}

fn device(text: &str) -> DeviceMapping {
    let Device { host, container, permissions } = Device::of(text);
    DeviceMapping {
        path_on_host: Some(host.to_owned()),
        path_in_container: Some(container.to_owned()),
        cgroup_permissions: Some(permissions.to_owned()),
    }
}

fn ulimit(name: &str, Ulimit { soft, hard }: Ulimit) -> ResourcesUlimits {
    ResourcesUlimits { name: Some(name.to_owned()), soft: Some(saturating_i64(soft)), hard: Some(saturating_i64(hard)) }
}
