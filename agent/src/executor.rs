//! Executes the actions of the reconciler, which decides what the node does but performs no I/O.
//!
//! An action fetches, creates, starts, probes, stops or removes a replica, which is a container or a Wasm module, or it
//! applies new routing tables.
//!
//! Secrets arrive *sealed*, which means encrypted with the node's key, and are *unsealed* here when they are used. The
//! values with which a container was created are kept on disk as its [stored set](secret_sets), so that its later
//! starts and probes use the same values even if a secret has changed.
//!
//! Each action runs in its own task. The reconciler waits for its result, so every action produces exactly one, even if
//! it panics.

mod exit_output;
mod image;
mod module;
mod proxy_secrets;
pub mod run_once;
pub mod secret_sets;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use http::{HeaderName, HeaderValue};
use orca_cluster::reconciler::{Action, ActionId, ActionResult, Keys, Secrets, Task};
use orca_dataplane::{DataPlane, DecryptedSecrets};
use orca_logs::Logs;
use orca_model::certificate::KeyName;
use orca_model::collections::SortedMap;
use orca_model::desired::{DesiredPhase, DesiredReplica, DesiredState, Workload};
use orca_model::id::{ClusterId, NodeId, ReplicaId, ServiceName};
use orca_model::report::replica::{Cause, ProbeFailure, PullProgress, RunState};
use orca_model::route::Tables;
use orca_model::secret::{NodeSealedValue, SecretName};
use orca_model::spec::{Check, HttpRequest, Probe};
use orca_model::template::{ResolveError, Template};
use orca_model::volume::scan::{DesiredVolumes, VolumeReport, VolumeSpace};
use orca_wire::cause::error_chain;
use orca_wire::identity::{SealingKey, key_context, secret_context};
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};
use tracing::{Span, debug, error, field, info_span, warn};
use zeroize::Zeroizing;

use self::module::ModuleState;
use self::proxy_secrets::{ProxySecrets, SealedValues};
use self::run_once::RunOnceMarkers;
use self::secret_sets::SecretSets;
use crate::docker::{Docker, UnsealError, arguments, redact_secrets, resolve_all};
use crate::health::{ContainerProbe, HttpGet, ProbeRequest, probe, probe_module};
use crate::log_store::Collector;
use crate::logs::{HeaderError, LogExporter};
use crate::mesh::Mesh;
use crate::network::discovery::Discovery;
use crate::network::expose::ExposedPorts;
use crate::postgres::standby::{PostgresReports, PostgresServers};
use crate::session::Session;
use crate::volume::scan::AnonymousVolumes;
use crate::volume::space::SpaceMonitor;
use crate::{docker, in_span, write_error};

/// The longest a removal waits for the container's log to be saved. The replacement replica may be waiting for the
/// removal, and requests may be waiting for the replacement.
const LOG_SAVE_TIMEOUT: Duration = Duration::from_secs(3);

/// The executor's dependencies.
#[expect(missing_debug_implementations, reason = "most of it is handles, and keys are among them")]
pub struct ExecutorConfig {
    pub docker: Docker,
    pub wasm: orca_wasm::Engine,
    pub replicas: Arc<orca_wasm::Replicas>,
    pub mesh: Arc<Mesh>,
    pub logs: Logs,
    pub collector: Collector,
    pub dataplane: DataPlane,
    pub discovery: Discovery,
    pub exposed_ports: ExposedPorts,
    pub session: Session,
    pub cluster: ClusterId,
    pub node: NodeId,
    pub sealing_key: SealingKey,
    /// Where the bytes of modules are kept, by digest.
    pub module_directory: PathBuf,
    pub run_once: RunOnceMarkers,
    pub secret_sets: SecretSets,
    pub anonymous_volumes: AnonymousVolumes,
    pub log_exporter: LogExporter,
}

/// Runs actions and reports their results.
pub struct Executor {
    config: ExecutorConfig,
    modules: ModuleState,
    /// The progress of each active pull.
    pulls: Mutex<SortedMap<ActionId, PullProgress>>,
    proxy_secrets: Mutex<ProxySecrets>,
    postgres: PostgresServers,
    space: SpaceMonitor,
    results: mpsc::UnboundedSender<(ActionId, ActionResult)>,
}

impl std::fmt::Debug for Executor {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Executor").field("node", &self.config.node).finish_non_exhaustive()
    }
}

impl Executor {
    /// Results arrive on the returned receiver. It is unbounded because each replica has at most a few actions in
    /// progress.
    pub fn new(config: ExecutorConfig) -> (Arc<Executor>, mpsc::UnboundedReceiver<(ActionId, ActionResult)>) {
        let (sender, receiver) = mpsc::unbounded_channel();
        let executor = Executor {
            postgres: PostgresServers::new(config.docker.clone()),
            space: SpaceMonitor::new(),
            modules: ModuleState::new(config.dataplane.services()),
            config,
            pulls: Mutex::default(),
            proxy_secrets: Mutex::default(),
            results: sender,
        };

        (Arc::new(executor), receiver)
    }

    /// Describes each current write failure on this node. Running replicas are not affected.
    pub fn write_errors(&self) -> Vec<String> {
        let ExecutorConfig { dataplane, logs, wasm, .. } = &self.config;
        let module_error = self.modules.save_error();
        [dataplane.access_log_error(), logs.write_error(), wasm.cache_error(), module_error]
            .into_iter()
            .flatten()
            .collect()
    }

    pub fn exposed_ports(&self) -> &ExposedPorts {
        &self.config.exposed_ports
    }

    pub fn log_exporter(&self) -> &LogExporter {
        &self.config.log_exporter
    }

    /// Applies the settings in a desired state that are not specific to a replica.
    pub fn configure(&self, desired: &DesiredState) {
        self.config.wasm.allow_outbound(&desired.allow_outbound);
        self.config.docker.networks().set_overlay(&desired.tables);
        if self.config.docker.networks().keep_for_sleep(&desired.tables) {
            let docker = self.config.docker.clone();
            let projects = desired.replicas.values().map(|replica| replica.service.project.clone()).collect();
            orca_task::spawn(async move {
                // A node without Docker has no networks.
                if let Err(cause) = docker.networks().remove_other_networks(&projects).await {
                    tracing::debug!(?cause, "cannot remove unused networks");
                }
            });
        }
        self.config.docker.storage().set_copy_labels(&desired.volumes);
        self.config.discovery.announce(desired.tables.number);
        self.config.collector.apply(desired);
        self.configure_log_export(desired);
        self.space.configure(desired);

        // The replication passwords of PostgreSQL servers are derived from the cluster's edge key.
        let cluster_key = || self.unseal_proxy_key(&KeyName::Edge, desired.keys.get(&KeyName::Edge)?);
        self.postgres.configure(desired, cluster_key, &|name: &SecretName| self.unseal(&desired.secrets, name));
    }

    /// Updates [`Executor::volume_space`]. Never returns.
    pub(crate) fn monitor_volume_space(&self) -> impl Future<Output = ()> + use<> {
        self.space.clone().run(self.config.docker.clone())
    }

    pub(crate) fn volume_space(&self) -> Option<VolumeSpace> {
        self.space.latest()
    }

    pub(crate) fn postgres_reports(&self) -> watch::Receiver<PostgresReports> {
        self.postgres.reports()
    }

    /// Configures log export from the desired state.
    fn configure_log_export(&self, desired: &DesiredState) {
        let templates = desired.log_destinations.to.headers.iter();
        let headers = templates.map(|(name, template)| self.resolve_export_header(desired, name, template));
        self.config.log_exporter.apply(desired, headers.collect());
    }

    /// Builds a header for the log collectors, with the secrets in its value decrypted.
    fn resolve_export_header(
        &self,
        desired: &DesiredState,
        name: &str,
        template: &Template,
    ) -> Result<(HeaderName, HeaderValue), HeaderError> {
        let scoped_names = &desired.log_destinations.secrets;
        let value = template
            .resolve(|secret_name: &str| {
                // The template has a secret's plain name, but the sealed values are listed by name and scope.
                let scoped_name = scoped_names.get(secret_name)?;
                let text = self.unseal_text(&desired.secrets, scoped_name).ok()?;
                Some(text.to_string())
            })
            .map_err(|error| match error {
                ResolveError::Missing(name) => HeaderError::SecretMissing(name),
                ResolveError::TooLarge(_) => HeaderError::TooLarge(error),
            })?;

        let name = HeaderName::from_bytes(name.as_bytes()).map_err(|_| HeaderError::InvalidName)?;
        let mut value = HeaderValue::from_str(&value).map_err(|_| HeaderError::InvalidValue(name.clone()))?;
        value.set_sensitive(true);
        Ok((name, value))
    }

    pub fn discovery(&self) -> &Discovery {
        &self.config.discovery
    }

    /// The progress of each active image pull and module compilation.
    pub fn pulls(&self) -> SortedMap<ActionId, PullProgress> {
        let mut pulls = self.pulls.lock().clone();
        pulls.extend(self.modules.compilations());
        pulls
    }

    pub(crate) fn has_docker_snap(&self) -> bool {
        self.config.docker.containers().is_snap()
    }

    pub(crate) fn lacks_live_restore(&self) -> bool {
        self.config.docker.containers().lacks_live_restore()
    }

    /// Scans the node's volumes; `None` on failure.
    pub async fn scan_volumes(self: Arc<Executor>, desired: DesiredVolumes) -> Option<VolumeReport> {
        let docker = &self.config.docker;
        let scan = docker.storage().scan_volumes(desired, &self.config.anonymous_volumes, |containers| {
            docker.containers().collation_mismatches(containers)
        });
        let scanned = scan.await;
        // A debug message is enough, because the node's report already shows an unresponsive engine.
        scanned.inspect_err(|cause| debug!(error = docker::cause_message(cause), "cannot scan volumes")).ok()
    }

    /// Runs the action in the background, and sends its result to the receiver that [`Executor::new`] returned.
    pub fn start(self: &Arc<Executor>, action: Action) {
        let Action { id, task } = action;
        let executor = Arc::clone(self);
        let panic_result = result_after_panic(&task);

        let _entered = action_span(&task).entered();
        in_span::spawn(async move {
            // A panic ends only the inner task, so this one can still send a result.
            let worker = Arc::clone(&executor);
            let execution = in_span::spawn(async move { worker.execute(id, task).await });
            let result = match execution.await {
                Ok(result) => result,
                Err(error) => {
                    error!(failed = %error, "an action panicked");
                    panic_result
                }
            };

            executor.pulls.lock().remove(&id);
            // Sending fails only if the receiver is gone, so the result is no longer needed.
            let _ = executor.results.send((id, result));
        });
    }

    async fn execute(&self, action: ActionId, task: Task) -> ActionResult {
        // A PostgreSQL container reads from a file whether it is a primary or a standby, so the file is written first.
        if let Task::Create { replica, .. } | Task::Start { replica, .. } = &task
            && let Err(cause) = Box::pin(self.postgres.store_role(*replica)).await
        {
            return ActionResult::Failed(cause);
        }

        match task {
            Task::Fetch { replica, desired, secrets } => match &desired.workload {
                Workload::Container(container) => {
                    let unseal = |name: &SecretName| self.unseal(&secrets, name);
                    let progress = |pull_progress| {
                        self.pulls.lock().insert(action, pull_progress);
                    };
                    let docker = &self.config.docker;
                    let session = &self.config.session;
                    Box::pin(image::fetch(docker, session, (&*desired, container), &unseal, progress)).await
                }
                Workload::Module(module) => Box::pin(self.fetch_module(action, replica, module)).await,
            },
            Task::Create { replica, desired, image, secrets } => match &desired.workload {
                Workload::Container(_) if desired.phase == DesiredPhase::RunOnce => {
                    self.create_one_off_container(replica, &desired, &image, &secrets).await
                }
                Workload::Container(_) => self.create_container(replica, &desired, &image, &secrets).await,
                Workload::Module(_) => ActionResult::Created,
            },
            Task::Start { replica, desired, secrets } => {
                let result = match &desired.workload {
                    Workload::Container(_) => self.start_container(replica, &desired, &secrets).await,
                    Workload::Module(module) => {
                        self.start_module(replica, &desired, module, &secrets).unwrap_or_else(ActionResult::Failed)
                    }
                };
                self.config.log_exporter.notify_replica_started();
                result
            }
            Task::Probe { replica, awaits_engine: true, address, .. } => {
                let containers = self.config.docker.containers();
                let probing = Box::pin(containers.initial_health_check_result(replica));
                let result = containers.confirm_probe(replica, address, probing).await;
                result.map_or(ActionResult::ProbeNotRun, ActionResult::Probed)
            }
            Task::Probe { replica, probe, startup_response_wait, address, desired, secrets, .. } => {
                let probing = Box::pin(self.probe(replica, &probe, startup_response_wait, address, &desired, &secrets));
                // A container's result counts only if its process still exists after the probe.
                let result = match &desired.workload {
                    Workload::Container(_) => {
                        self.config.docker.containers().confirm_probe(replica, address, probing).await
                    }
                    Workload::Module(_) => probing.await,
                };
                result.map_or(ActionResult::ProbeNotRun, ActionResult::Probed)
            }
            Task::Inspect { replica } => ActionResult::Inspected {
                sockets: self.config.docker.containers().listening_addresses(replica).await,
                start_period: Box::pin(self.config.docker.containers().start_period(replica)).await,
            },
            // `replicas` has only the running Wasm modules, so any other replica is treated as a container.
            Task::Stop { replica, grace } => match self.config.replicas.remove(replica) {
                Some(module) => {
                    module.stop(grace).await;
                    ActionResult::Stopped
                }
                None => self.config.docker.containers().stop(replica, grace).await,
            },
            Task::Remove { replica, service, desired, erase } => {
                let removed = self.remove(replica, &service, desired.as_deref(), erase).await;
                if removed == ActionResult::Removed {
                    self.config.secret_sets.remove(replica);
                    self.postgres.remove_role(replica);
                    self.config.collector.notify_removed(replica);
                }
                removed
            }
            Task::Apply { tables, generation, secrets, keys } => {
                let decrypted = self.unseal_for_tables(&tables, &secrets, keys);

                // Update the mesh first, because the new tables may route requests to a new node.
                self.config.mesh.apply(&tables);
                self.config.dataplane.apply_with(Arc::clone(&tables), decrypted).await;
                self.modules.apply(Arc::clone(&tables));
                self.config.discovery.apply(Arc::clone(&tables)).await;
                self.config.exposed_ports.apply(Arc::clone(&tables)).await;
                ActionResult::Applied { number: tables.number, generation }
            }
            Task::Run { replica, cron, due, until } => self.run_scheduled(replica, &cron, due, until).await,
        }
    }

    /// Creates a container that must run at most once. A marker on disk records the attempt, so that a container that
    /// has disappeared is not created again.
    async fn create_one_off_container(
        &self,
        replica: ReplicaId,
        desired: &DesiredReplica,
        image: &str,
        secrets: &Secrets,
    ) -> ActionResult {
        let is_first_attempt = match self.config.run_once.claim(&self.config.docker, replica).await {
            Ok(is_first_attempt) => is_first_attempt,
            Err(cause) => return ActionResult::Failed(cause),
        };

        let created = self.create_container(replica, desired, image, secrets).await;
        if is_first_attempt && matches!(created, ActionResult::Failed(_)) {
            // The container never started, so the marker must not prevent a retry. If Docker has created the container
            // despite the error, the retry finds it by its name.
            self.config.run_once.remove(replica);
        }

        created
    }

    /// A container keeps the secret values with which it was created, even if they change later. They are stored first,
    /// so that no container exists without them.
    async fn create_container(
        &self,
        replica: ReplicaId,
        desired: &DesiredReplica,
        image: &str,
        secrets: &Secrets,
    ) -> ActionResult {
        let ExecutorConfig { docker, secret_sets, .. } = &self.config;
        let stored = secret_sets.read(replica, desired);
        // If an earlier attempt has stored a set, this attempt uses that one.
        let is_new_set = stored.is_empty();
        if is_new_set {
            let written = write_error::retry(|| secret_sets.write(replica, desired, secrets)).await;
            if let Err(cause) = written {
                return ActionResult::Failed(cause);
            }
        }

        let unseal = |name: &SecretName| self.unseal_stored_or_current(&stored, secrets, name);
        let extra_hosts = &[];
        let created = docker.containers().create(replica, desired, image, extra_hosts, &unseal).await;

        // A secret's value may have caused a failure. If no container uses the values that were just stored, they are
        // removed, so that the next attempt uses the current ones.
        let has_failed = matches!(created, ActionResult::Failed(_));
        if is_new_set && has_failed && matches!(docker.containers().has_container(replica).await, Ok(false)) {
            secret_sets.remove(replica);
        }

        created
    }

    async fn start_container(&self, replica: ReplicaId, desired: &DesiredReplica, secrets: &Secrets) -> ActionResult {
        let stored = self.config.secret_sets.read(replica, desired);
        let unseal = |name: &SecretName| self.unseal_stored_or_current(&stored, secrets, name);

        let mut started = self.config.docker.containers().start(replica, desired, &unseal).await;
        // A one-off container may already have run. The result then has its last output, which may contain secrets.
        if let ActionResult::Ended(exited) = &mut started {
            self.redact_exit(replica, exited, desired, secrets);
        }

        self.config.collector.notify(&desired.service, replica);
        started
    }

    /// Runs a probe with its secrets resolved, and removes their values from its output. Returns `None` if
    /// the probe has no result, for example because Docker is unavailable.
    ///
    /// With `startup_response_wait`, a TCP probe also sends the replica's start-up HTTP request, and passes at the
    /// response or after that time.
    async fn probe(
        &self,
        replica: ReplicaId,
        spec: &Probe,
        startup_response_wait: Option<Duration>,
        address: Option<SocketAddr>,
        desired: &DesiredReplica,
        secrets: &Secrets,
    ) -> Option<Result<(), ProbeFailure>> {
        let has_secrets = spec.secrets().next().is_some();
        let stored = if has_secrets { self.config.secret_sets.read(replica, desired) } else { Secrets::new() };
        let unseal = |name: &SecretName| self.unseal_stored_or_current(&stored, secrets, name);

        // Build the request or the command, with the values of its secrets inserted.
        let resolved = match &spec.check {
            // The image defines this check, so it has no secrets to insert or to redact.
            Check::ImageHealthcheck => return self.config.docker.containers().health_check_result(replica).await,
            Check::Tcp => {
                let request = match (&desired.startup_request, startup_response_wait) {
                    (Some(request), Some(wait)) => ProbeRequest::Startup { request: request.clone(), wait },
                    _ => ProbeRequest::Tcp,
                };
                Ok(ContainerProbe::Network(request))
            }
            Check::Grpc => Ok(ContainerProbe::Network(ProbeRequest::Grpc)),
            Check::Exec(command) => arguments(command, desired, &unseal).map(ContainerProbe::Command),
            Check::Http(path) => {
                let HttpRequest { host, headers, scheme, protocol } = &spec.http;
                resolve_all(headers, desired, &unseal).map(|headers| {
                    let path = path.clone();
                    let request = HttpGet { path, host: host.clone(), headers, scheme: *scheme, protocol: *protocol };
                    ContainerProbe::Network(ProbeRequest::Http(request))
                })
            }
        };
        let resolved = match resolved {
            Ok(resolved) => resolved,
            Err(Cause::SecretMissing { name }) => {
                return Some(Err(ProbeFailure::Error(format!("the required secret {name} is not set"))));
            }
            Err(cause) => return Some(Err(ProbeFailure::Error(docker::cause_message(&cause)))),
        };

        let mut pauses = self.config.docker.containers().pause_watcher();
        let result = loop {
            let was_paused_at_start = pauses.begin();
            let result = match &resolved {
                ContainerProbe::Network(ProbeRequest::Http(get)) if matches!(desired.workload, Workload::Module(_)) => {
                    probe_module(&self.config.replicas.get(replica)?, get, spec.timeout).await
                }
                ContainerProbe::Network(request) => probe(request, address, spec.timeout).await,
                ContainerProbe::Command(argv) => {
                    let argv: Vec<String> = argv.iter().map(|argument| argument.to_string()).collect();
                    self.config.docker.containers().run_probe(replica, &argv, spec.timeout).await?
                }
            };

            // A backup may have paused the container during the probe. A failure then says nothing about the replica's
            // health, so the probe is repeated after the pause.
            if result.is_err() && pauses.was_paused_since_begin(was_paused_at_start).await {
                continue;
            }
            break result;
        };

        // An error quotes the command, and a command may print its arguments, so a failure may contain secrets.
        let mut secret_values = Vec::new();
        for name in spec.secrets() {
            // The probe has a secret's plain name, which `desired.secrets` maps to a project's or a global secret.
            let Some(scoped_name) = desired.secrets.get(name) else { continue };
            let Ok(value) = unseal(scoped_name) else { continue };
            secret_values.push((name.to_owned(), value));
        }

        Some(result.map_err(|failure| match failure {
            ProbeFailure::Exit { code, output } => {
                ProbeFailure::Exit { code, output: docker::output_tail(&redact_secrets(output, &secret_values)) }
            }
            ProbeFailure::Error(reason) => ProbeFailure::Error(redact_secrets(reason, &secret_values)),
            ProbeFailure::Refused | ProbeFailure::TimedOut | ProbeFailure::Status(_) => failure,
        }))
    }

    /// Decrypts a secret of the desired state with the node's key.
    fn unseal(&self, secrets: &Secrets, name: &SecretName) -> Result<Zeroizing<Vec<u8>>, UnsealError> {
        let sealed = secrets.get(name).ok_or(UnsealError::Absent)?;
        let context = secret_context(self.config.cluster, self.config.node, name);
        let opened = self.config.sealing_key.open(context.as_bytes(), sealed);
        opened.map_err(|error| UnsealError::Undecryptable(format!("secret {name}: {error}")))
    }

    /// Decrypts a secret from the replica's stored set, or else its current value. Names are compared without their
    /// scope (project or global), because a project's secret may have replaced a global one since the replica was
    /// created.
    fn unseal_stored_or_current(
        &self,
        stored: &Secrets,
        current: &Secrets,
        name: &SecretName,
    ) -> Result<Zeroizing<Vec<u8>>, UnsealError> {
        match stored.keys().find(|stored_name| stored_name.name() == name.name()) {
            Some(stored_name) => self.unseal(stored, stored_name),
            None => self.unseal(current, name),
        }
    }

    fn unseal_text(&self, secrets: &Secrets, name: &SecretName) -> Result<Zeroizing<String>, UnsealError> {
        let bytes = self.unseal(secrets, name)?;
        let text = std::str::from_utf8(&bytes)
            .map_err(|_| UnsealError::Undecryptable(format!("secret {name} is not valid UTF-8")))?;
        Ok(Zeroizing::new(text.to_owned()))
    }

    /// Decrypts the private keys, and the secrets that the tables refer to. Values that cannot be decrypted are
    /// omitted. The proxy then lacks that key's certificate or refuses requests that need the secret, and reports that.
    fn unseal_for_tables(&self, tables: &Tables, secrets: &Arc<Secrets>, keys: Arc<Keys>) -> Arc<DecryptedSecrets> {
        let names = tables.services.values().flat_map(|upstream| upstream.secrets.values()).cloned().collect();
        let sealed = SealedValues { names, secrets: Arc::clone(secrets), keys };

        self.proxy_secrets.lock().update(
            sealed,
            |name| self.unseal_proxy_secret(secrets, name),
            |name, sealed| self.unseal_proxy_key(name, sealed),
        )
    }

    fn unseal_proxy_secret(&self, secrets: &Secrets, name: &SecretName) -> Option<Zeroizing<String>> {
        match self.unseal_text(secrets, name) {
            Ok(value) => Some(value),
            Err(error) => {
                warn!(secret = %name, why = ?error, "cannot decrypt a secret that the proxy needs");
                None
            }
        }
    }

    fn unseal_proxy_key(&self, name: &KeyName, sealed: &NodeSealedValue) -> Option<Zeroizing<Vec<u8>>> {
        let context = key_context(self.config.cluster, self.config.node, name);
        match self.config.sealing_key.open(context.as_bytes(), sealed) {
            Ok(key) => Some(key),
            Err(error) => {
                warn!(key = %name, error = error_chain(&error), "cannot decrypt a private key that the proxy needs");
                None
            }
        }
    }

    /// Removes a replica. With `erase`, the data in its container's anonymous volumes is deleted too.
    async fn remove(
        &self,
        replica: ReplicaId,
        service: &ServiceName,
        desired: Option<&DesiredReplica>,
        erase: bool,
    ) -> ActionResult {
        let containers = self.config.docker.containers();
        let anonymous_volumes = &self.config.anonymous_volumes;

        // A container that is in no desired state was found by its labels. Its data is never erased.
        let Some(desired) = desired else {
            self.save_last_log_lines(replica, service).await;
            self.config.run_once.remove(replica);
            let erase = false;
            return containers.remove_and_retain_data((replica, service), None, erase, anonymous_volumes).await;
        };

        self.modules.unload(replica);
        match &desired.workload {
            Workload::Container(_) => {
                self.save_last_log_lines(replica, service).await;
                let removed = containers
                    .remove_and_retain_data((replica, service), Some(desired), erase, anonymous_volumes)
                    .await;
                if removed == ActionResult::Removed {
                    self.config.run_once.remove(replica);
                }
                removed
            }
            Workload::Module(_) => {
                if let Some(module) = self.config.replicas.remove(replica) {
                    module.stop(Duration::ZERO).await;
                }
                self.config.logs.import_module_log(service, replica);
                ActionResult::Removed
            }
        }
    }

    /// Stores the remaining output of a container that is about to be removed. The removal proceeds even if this fails.
    async fn save_last_log_lines(&self, replica: ReplicaId, service: &ServiceName) {
        if let Err(reason) = self.config.collector.catch_up_replica(service, replica, LOG_SAVE_TIMEOUT).await {
            warn!(%replica, %service, why = %reason, "cannot save the replica's log");
        }
    }
}

/// The tracing span of a replica's action. It has only identifiers, because a task also contains secrets.
fn action_span(task: &Task) -> Span {
    let (kind, replica, service) = match task {
        Task::Fetch { replica, desired, .. } => ("fetch", replica, Some(&desired.service)),
        Task::Create { replica, desired, .. } => ("create", replica, Some(&desired.service)),
        Task::Start { replica, desired, .. } => ("start", replica, Some(&desired.service)),
        Task::Probe { replica, desired, .. } => ("probe", replica, Some(&desired.service)),
        Task::Inspect { replica } => ("inspect", replica, None),
        Task::Stop { replica, .. } => ("stop", replica, None),
        Task::Remove { replica, service, .. } => ("remove", replica, Some(service)),
        Task::Run { replica, .. } => ("run", replica, None),
        // The tables belong to the node, not to a replica.
        Task::Apply { .. } => return Span::none(),
    };

    let service = service.map(field::display);
    info_span!("action", %kind, %replica, service)
}

/// The result of an action that panicked, so that one replica fails instead of the node. Tables count as not applied,
/// because it is unknown which proxy threads use them.
fn result_after_panic(task: &Task) -> ActionResult {
    let reason = "an internal error occurred in the agent; see the node's log".to_owned();
    match task {
        Task::Fetch { .. }
        | Task::Create { .. }
        | Task::Start { .. }
        | Task::Stop { .. }
        | Task::Remove { .. }
        | Task::Apply { .. } => ActionResult::Failed(Cause::Refused { reason }),
        Task::Probe { .. } => ActionResult::Probed(Err(ProbeFailure::Error(reason))),
        Task::Inspect { .. } => ActionResult::Inspected { sockets: None, start_period: None },
        Task::Run { .. } => ActionResult::Ran(RunState::Failed { reason }),
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use std::path::Path;

    use bytes::Bytes;
    use orca_dataplane::NoModules;
    use orca_model::desired::DesiredModule;
    use orca_model::resource::Memory;
    use orca_wire::Endpoint;
    use orca_wire::message::agent::{AgentRequest, Blob};
    use tempfile::TempDir;

    use super::module::MODULE_SUFFIX;
    use super::*;
    use crate::testing::control_and_agent_endpoints;

    /// A node's executor, and a control node that returns the same bytes for every module.
    struct Fixture {
        directory: TempDir,
        executor: Arc<Executor>,
        results: mpsc::UnboundedReceiver<(ActionId, ActionResult)>,
        request_count: Arc<AtomicUsize>,
        _server: Endpoint,
    }

    async fn start_fixture(module_bytes: Bytes) -> Fixture {
        let directory = tempfile::tempdir().unwrap();
        let (server, mut listener, agent) = control_and_agent_endpoints();

        let request_count = Arc::new(AtomicUsize::new(0));
        let counter = Arc::clone(&request_count);
        tokio::spawn(async move {
            let connection = listener.accept().await.unwrap();
            let serve_module = move |request: AgentRequest, mut stream: orca_wire::Stream| {
                let module_bytes = module_bytes.clone();
                let counter = Arc::clone(&counter);
                async move {
                    assert!(matches!(request, AgentRequest::Module { .. }), "{request:?}");
                    counter.fetch_add(1, Ordering::Relaxed);
                    stream.send(&Blob::Found { size: module_bytes.len() as u64 }).await.unwrap();
                    stream.send_bytes(&module_bytes).await.unwrap();
                    stream.finish().await.unwrap();
                }
            };
            connection.serve(serve_module).await
        });

        let config =
            orca_dataplane::Config { http: vec![(Ipv4Addr::LOCALHOST, 0).into()], workers: 1, ..Default::default() };
        let root = directory.path();
        let docker = Docker::new(docker::Config {
            socket: root.join("docker.sock"),
            cluster: "c".to_owned(),
            runtime_directory: PathBuf::new(),
            state_directories: Vec::new(),
            restore_journal: Default::default(),
        });
        let logs = Logs::open(root.join("logs"));
        let (executor, results) = Executor::new(ExecutorConfig {
            collector: Collector::new(docker.clone(), logs.clone()),
            docker,
            anonymous_volumes: AnonymousVolumes::in_directory(root.join("leftovers")),
            wasm: orca_wasm::Engine::new(
                root.join("compiled"),
                tokio::runtime::Handle::current(),
                Memory(1 << 30),
                orca_wasm::Compiler::InProcess,
            )
            .unwrap(),
            replicas: Arc::default(),
            log_exporter: LogExporter::default(),
            mesh: Arc::default(),
            logs,
            dataplane: DataPlane::start(config, Arc::new(NoModules)).unwrap(),
            session: Session::connected_to(agent, server.local_address().unwrap()).await,
            discovery: Discovery::default(),
            exposed_ports: ExposedPorts::default(),
            cluster: ClusterId(7),
            node: NodeId(2),
            sealing_key: SealingKey::load_or_create(&root.join("keys")).unwrap(),
            module_directory: root.join("modules"),
            secret_sets: SecretSets::new(&root.join("secret-sets"), ClusterId(7), NodeId(2)),
            run_once: RunOnceMarkers::in_directory(&root.join("once")),
        });
        std::fs::create_dir(root.join("modules")).unwrap();

        Fixture { directory, executor, results, request_count, _server: server }
    }

    impl Fixture {
        fn file(&self, digest: &str) -> PathBuf {
            self.directory.path().join(format!("modules/{digest}{MODULE_SUFFIX}"))
        }

        async fn fetch(&self, replica: u64, digest: &str) -> ActionResult {
            let limits = orca_model::spec::ModuleLimits::default();
            let module = DesiredModule { path: String::new(), digest: digest.to_owned(), files_digest: None, limits };
            // Each replica has one action, so its number also serves as the action's ID.
            self.executor.fetch_module(ActionId(replica), ReplicaId(replica), &module).await
        }

        fn request_count(&self) -> usize {
            self.request_count.load(Ordering::Relaxed)
        }
    }

    fn task_module() -> Bytes {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/fixtures/task.wasm");
        std::fs::read(path).unwrap().into()
    }

    #[tokio::test]
    async fn a_corrupt_module_is_fetched_once_for_all_its_replicas_and_replaced() {
        let module = task_module();
        let fixture = start_fixture(task_module()).await;
        let digest = orca_wasm::module_digest(&module);
        let mut corrupt = module.to_vec();
        // A change of any byte changes the digest.
        corrupt[100] ^= 1;
        std::fs::write(fixture.file(&digest), corrupt).unwrap();

        let fetched = futures_util::future::join_all((1..=5).map(|replica| fixture.fetch(replica, &digest))).await;
        assert!(fetched.iter().all(|result| matches!(result, ActionResult::Fetched { .. })), "{fetched:?}");
        assert!(std::fs::read(fixture.file(&digest)).unwrap() == module, "the file matches the deployed module");
        assert_eq!(fixture.request_count(), 1);
    }

    #[tokio::test]
    async fn a_log_event_of_an_action_names_its_kind_replica_and_service() {
        let log = tempfile::NamedTempFile::new().unwrap();
        let subscriber = tracing_subscriber::fmt().with_ansi(false).with_writer(log.reopen().unwrap()).finish();
        let _subscriber = tracing::subscriber::set_default(subscriber);
        let mut fixture = start_fixture(Bytes::new()).await;

        // The fixture has no Docker daemon, so the removal warns that it cannot save the log.
        let replica = ReplicaId(4);
        let task = Task::Remove { replica, service: "shop/web".parse().unwrap(), desired: None, erase: false };
        fixture.executor.start(Action { id: ActionId(1), task });
        fixture.results.recv().await.unwrap();

        let text = std::fs::read_to_string(log.path()).unwrap();
        let warning = text.lines().find(|line| line.contains("cannot save the replica's log")).expect(&text);
        assert!(warning.contains(&format!("action{{kind=remove replica={replica} service=shop/web}}")), "{warning}");
    }

    #[tokio::test]
    async fn a_module_with_the_wrong_digest_is_not_saved() {
        let fixture = start_fixture(Bytes::from_static(b"something else")).await;
        let digest = orca_wasm::module_digest(&task_module());

        let failed = fixture.fetch(1, &digest).await;
        let ActionResult::Failed(Cause::ModuleInvalid { reason, is_transient: false }) = failed else {
            panic!("{failed:?}")
        };
        assert!(reason.contains("does not match the deployed version"), "{reason}");
        assert_eq!((fixture.request_count(), fixture.file(&digest).exists()), (1, false));
    }
}
