//! Executes the reconciler's actions, each in its own task. Every action produces exactly one result, even on failure,
//! so none stays pending forever.

mod image;
mod proxy_secrets;
pub mod run_once;
pub mod secret_sets;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt as _;
use http::{HeaderName, HeaderValue};
use orca_cluster::reconciler::{Action, ActionId, ActionResult, Keys, Secrets, Task};
use orca_dataplane::{DataPlane, DecryptedSecrets};
use orca_model::certificate::KeyName;
use orca_model::desired::{DesiredModule, DesiredPhase, DesiredReplica, DesiredState, LogDestinations, Workload};
use orca_model::id::{ClusterId, NodeId, ReplicaId, ServiceName};
use orca_model::report::module_memory::ModuleMemoryUse;
use orca_model::report::replica::{Cause, ProbeFailure, Pulling, RunState};
use orca_model::route::Tables;
use orca_model::secret::{Sealed, SecretName};
use orca_model::spec::template::Template;
use orca_model::spec::{Check, HttpRequest, Probe};
use orca_model::time::Timestamp;
use orca_model::volume::scan::{DesiredVolumes, VolumeReport};
use orca_wasm::module_log::{Line, LogTail, Logs, PAST_LINES_MAX, Source};
use orca_wasm::{KeyedLock, LoadError, module_files};
use orca_wire::cause::chain;
use orca_wire::identity::{SealingKey, key_context, secret_context};
use tokio::sync::{Semaphore, mpsc};
use tokio::time::timeout;
use tracing::{debug, error, info, warn};
use zeroize::Zeroizing;

use self::proxy_secrets::{ProxySecrets, SealedValues};
use self::run_once::RunOnceMarkers;
use self::secret_sets::SecretSets;
use crate::clock::steady;
use crate::docker;
use crate::docker::{Docker, LogRequest, UnsealError, arguments, concealed, resolve};
use crate::health::{ContainerProbe, Get, ProbeRequest, probe};
use crate::logs::LogExporter;
use crate::mesh::Mesh;
use crate::network::discovery::Discovery;
use crate::network::expose::ExposedPorts;
use crate::session::Session;

/// A module's file name is its digest plus this suffix.
const MODULE_SUFFIX: &str = ".wasm";
/// The number of containers whose logs are read concurrently before removal; each log may take megabytes.
const KEEPING_MAX: usize = 4;
/// The longest a removal waits for the container's log to be saved. The replacement replica may be waiting for the
/// removal, and requests for both.
const KEEPING_TIME_MAX: Duration = Duration::from_secs(3);
/// The number of modules fetched concurrently.
const TRANSFERS_MAX: usize = 2;

/// The executor's dependencies.
#[expect(missing_debug_implementations, reason = "most of it is handles, and keys are among them")]
pub struct ExecutorConfig {
    pub docker: Docker,
    pub wasm: orca_wasm::Engine,
    pub replicas: Arc<orca_wasm::Replicas>,
    pub mesh: Arc<Mesh>,
    pub logs: Logs,
    pub dataplane: DataPlane,
    pub names: Discovery,
    pub exposed: ExposedPorts,
    pub session: Session,
    pub cluster: ClusterId,
    pub node: NodeId,
    pub sealing_key: SealingKey,
    /// Where the bytes of modules are kept, by digest.
    pub modules: PathBuf,
    pub once: RunOnceMarkers,
    pub secret_sets: SecretSets,
    pub leftovers: docker::AnonymousVolumes,
    pub shipper: LogExporter,
}

/// Runs actions and reports their results.
pub struct Executor {
    tools: ExecutorConfig,
    /// The compiled module of each desired replica.
    components: Mutex<BTreeMap<ReplicaId, orca_wasm::Component>>,
    /// Replicas of one module request it concurrently: one fetches it, and the others use the local copy.
    fetching: KeyedLock,
    /// Limits module transfers, because each holds the whole module in memory.
    transfers: Semaphore,
    /// The progress of each active pull.
    pulls: Mutex<BTreeMap<ActionId, Pulling>>,
    /// Why the last fetched module could not be saved.
    modules_fault: Mutex<Option<String>>,
    /// Limits how many container logs are held in memory.
    keeping: Semaphore,
    proxy_secrets: Mutex<ProxySecrets>,
    finished: mpsc::UnboundedSender<(ActionId, ActionResult)>,
}

impl std::fmt::Debug for Executor {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Executor").field("node", &self.tools.node).finish_non_exhaustive()
    }
}

impl Executor {
    /// Results arrive on the returned receiver. It is unbounded because each replica has at most a few actions in
    /// progress.
    pub fn new(tools: ExecutorConfig) -> (Arc<Executor>, mpsc::UnboundedReceiver<(ActionId, ActionResult)>) {
        let (finished, results) = mpsc::unbounded_channel();
        let (components, fetching, pulls) = Default::default();
        (
            Arc::new(Executor {
                tools,
                components,
                fetching,
                transfers: Semaphore::new(TRANSFERS_MAX),
                pulls,
                modules_fault: Mutex::default(),
                keeping: Semaphore::new(KEEPING_MAX),
                proxy_secrets: Mutex::default(),
                finished,
            }),
            results,
        )
    }

    /// Describes each current write failure on this node. Running replicas are not affected.
    pub fn unwritten(&self) -> Vec<String> {
        let ExecutorConfig { dataplane, logs, wasm, .. } = &self.tools;
        let modules = self.modules_fault.lock().unwrap_or_else(PoisonError::into_inner).clone();
        [dataplane.access_log_fault(), logs.fault(), wasm.cache_fault(), modules].into_iter().flatten().collect()
    }

    pub fn exposed(&self) -> &ExposedPorts {
        &self.tools.exposed
    }

    pub fn shipper(&self) -> &LogExporter {
        &self.tools.shipper
    }

    /// Applies the settings in a desired state that are not specific to a replica.
    pub fn configure(&self, desired: &DesiredState) {
        self.tools.wasm.allow_outbound(&desired.allow_outbound);
        self.tools.docker.set_overlay(&desired.tables);
        self.tools.names.announce(desired.tables.number);
        self.forward(desired);
    }

    /// Configures log export from the desired state.
    fn forward(&self, desired: &DesiredState) {
        let LogDestinations { to, secrets, .. } = &desired.forwarding;
        let header = |(name, value): (&String, &Template)| {
            let open = |name: &str| Some(self.open_text(&desired.secrets, secrets.get(name)?).ok()?.to_string());
            let value = value.resolve(open).map_err(|missing| {
                format!(
                    "secret {missing} is required by the collector's headers but is not set: `orca secrets set \
                     {missing} --settings`"
                )
            })?;
            let name = HeaderName::from_bytes(name.as_bytes()).map_err(|error| error.to_string())?;
            let mut value =
                HeaderValue::from_str(&value).map_err(|_| format!("the header {name} has an invalid value"))?;
            value.set_sensitive(true);
            Ok((name, value))
        };
        self.tools.shipper.apply(desired, to.headers.iter().map(header).collect());
    }

    pub fn names(&self) -> &Discovery {
        &self.tools.names
    }

    /// The progress of each active pull.
    pub fn pulls(&self) -> BTreeMap<ActionId, Pulling> {
        self.pulls.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// The node memory shared by modules; `None` on a node that runs none.
    pub fn module_memory(&self) -> Option<ModuleMemoryUse> {
        let runs_any = !self.components.lock().unwrap_or_else(PoisonError::into_inner).is_empty();
        runs_any.then(|| self.tools.wasm.memory())
    }

    /// Scans the node's volumes; `None` on failure.
    pub async fn scan_volumes(self: Arc<Executor>, desired: DesiredVolumes) -> Option<VolumeReport> {
        let scanned = self.tools.docker.scan_volumes(desired, &self.tools.leftovers).await;
        // The node reports an engine that does not respond.
        scanned.inspect_err(|cause| debug!(error = docker::words(cause), "cannot scan volumes")).ok()
    }

    pub fn start(self: &Arc<Executor>, action: Action) {
        let Action { id, task } = action;
        let (executor, worker) = (Arc::clone(self), Arc::clone(self));
        let after_panic = after_panic(&task);
        tokio::spawn(async move {
            let finished = match tokio::spawn(async move { worker.carry_out(id, task).await }).await {
                Ok(finished) => finished,
                Err(failed) => {
                    error!(%failed, "an action panicked");
                    after_panic
                }
            };
            executor.pulls.lock().unwrap_or_else(PoisonError::into_inner).remove(&id);
            // Sending fails only if the driver has exited, so the result is no longer needed.
            let _ = executor.finished.send((id, finished));
        });
    }

    async fn carry_out(&self, action: ActionId, task: Task) -> ActionResult {
        match task {
            Task::Fetch { replica, desired, secrets } => match &desired.workload {
                Workload::Container(container) => {
                    let open = |name: &SecretName| self.open(&secrets, name);
                    let progress = |pulling| {
                        self.pulls.lock().unwrap_or_else(PoisonError::into_inner).insert(action, pulling);
                    };
                    let (docker, session) = (&self.tools.docker, &self.tools.session);
                    Box::pin(image::fetch(docker, session, (&*desired, container), &open, progress)).await
                }
                Workload::Module(module) => self.fetch_module(replica, module).await,
            },
            Task::Create { replica, desired, image, secrets } => match &desired.workload {
                Workload::Container(_) => {
                    let claimed = match desired.duty {
                        DesiredPhase::Once => self.tools.once.claim(&self.tools.docker, replica).await,
                        DesiredPhase::Run | DesiredPhase::Prepare | DesiredPhase::Stop | DesiredPhase::StopAndErase => {
                            Ok(false)
                        }
                    };
                    let is_new = match claimed {
                        Ok(is_new) => is_new,
                        Err(cause) => return ActionResult::Failed(cause),
                    };
                    let created = self.create_container(replica, &desired, &image, &secrets).await;
                    if is_new && matches!(created, ActionResult::Failed(_)) {
                        // The container was never started. If it was created after all, it is found by its name.
                        self.tools.once.forget(replica);
                    }
                    created
                }
                Workload::Module(_) => ActionResult::Created,
            },
            Task::Start { replica, desired, secrets } => {
                let started = match &desired.workload {
                    Workload::Container(_) => {
                        let own = self.tools.secret_sets.read(replica, &desired);
                        let open = |name: &SecretName| self.open_own(&own, &secrets, name);
                        self.tools.docker.start(replica, &desired, &open).await
                    }
                    Workload::Module(module) => {
                        self.start_module(replica, &desired, module, &secrets).unwrap_or_else(ActionResult::Failed)
                    }
                };
                self.tools.shipper.started();
                started
            }
            Task::Probe { replica, purpose: _, probe, startup_response_wait, address, desired, secrets } => {
                let probing = Box::pin(self.probe(replica, &probe, startup_response_wait, address, &desired, &secrets));
                let result = match &desired.workload {
                    Workload::Container(_) => self.tools.docker.confirm_probe(replica, address, probing).await,
                    Workload::Module(_) => probing.await,
                };
                result.map_or(ActionResult::Unprobed, ActionResult::Probed)
            }
            Task::Inspect { replica } => ActionResult::Listening(self.tools.docker.listening(replica).await),
            Task::Stop { replica, grace } => match self.tools.replicas.remove(replica) {
                Some(module) => {
                    module.stop();
                    ActionResult::Stopped
                }
                None => self.tools.docker.stop(replica, grace).await,
            },
            Task::Remove { replica, service, desired, erase } => {
                let removed = self.remove(replica, &service, desired.as_deref(), erase).await;
                if removed == ActionResult::Removed {
                    self.tools.secret_sets.remove(replica);
                }
                removed
            }
            Task::Apply { tables, generation, secrets, keys } => {
                let opened = self.open_for_tables(&tables, &secrets, keys);
                // Update the mesh first, because the new tables may route requests to a new node.
                self.tools.mesh.apply(&tables);
                self.tools.dataplane.apply_with(Arc::clone(&tables), opened).await;
                self.tools.names.apply(Arc::clone(&tables)).await;
                self.tools.exposed.apply(Arc::clone(&tables)).await;
                ActionResult::Applied { number: tables.number, generation }
            }
            Task::Run { replica, cron, due, until } => self.run_scheduled(replica, &cron, due, until).await,
        }
    }

    /// The set of secrets is stored first, so that no container exists without it.
    async fn create_container(
        &self,
        replica: ReplicaId,
        desired: &DesiredReplica,
        image: &str,
        secrets: &Secrets,
    ) -> ActionResult {
        let ExecutorConfig { docker, secret_sets, .. } = &self.tools;
        let own = secret_sets.read(replica, desired);
        if own.is_empty()
            && let Err(cause) = secret_sets.write(replica, desired, secrets)
        {
            return ActionResult::Failed(cause);
        }
        let open = |name: &SecretName| self.open_own(&own, secrets, name);
        let created = docker.create(replica, desired, image, &[], &open).await;
        if own.is_empty()
            && matches!(created, ActionResult::Failed(_))
            && matches!(docker.has(replica).await, Ok(false))
        {
            // A value may be the cause, and the next attempt must see its correction.
            secret_sets.remove(replica);
        }
        created
    }

    async fn probe(
        &self,
        replica: ReplicaId,
        asked: &Probe,
        startup_response_wait: Option<Duration>,
        address: Option<SocketAddr>,
        desired: &DesiredReplica,
        secrets: &Secrets,
    ) -> Option<Result<(), ProbeFailure>> {
        let has_secrets = asked.secrets().next().is_some();
        let own = if has_secrets { self.tools.secret_sets.read(replica, desired) } else { Secrets::new() };
        let open = |name: &SecretName| self.open_own(&own, secrets, name);
        let question = match &asked.check {
            Check::OfImage => return self.tools.docker.own_check(replica).await,
            Check::Tcp => {
                Ok(ContainerProbe::Network(match desired.startup_request.clone().zip(startup_response_wait) {
                    Some((request, wait)) => ProbeRequest::Startup { request, wait },
                    None => ProbeRequest::Tcp,
                }))
            }
            Check::Grpc => Ok(ContainerProbe::Network(ProbeRequest::Grpc)),
            Check::Exec(command) => arguments(command, desired, &open).map(ContainerProbe::Command),
            Check::Http(path) => {
                let HttpRequest { host, headers, scheme, protocol } = &asked.http;
                let header = |(name, value): (&String, &Template)| Ok((name.clone(), resolve(value, desired, &open)?));
                let headers = headers.iter().map(header).collect::<Result<_, Cause>>();
                let (path, host, scheme, protocol) = (path.clone(), host.clone(), *scheme, *protocol);
                headers
                    .map(|headers| ProbeRequest::Http(Get { path, host, headers, scheme, protocol }))
                    .map(ContainerProbe::Network)
            }
        };
        let question = match question {
            Ok(question) => question,
            Err(Cause::SecretMissing { name }) => {
                return Some(Err(ProbeFailure::Error(format!("the required secret {name} is not set"))));
            }
            Err(cause) => return Some(Err(ProbeFailure::Error(docker::words(&cause)))),
        };
        let mut pauses = self.tools.docker.standing();
        let result = loop {
            let before = pauses.begin();
            let result = match &question {
                ContainerProbe::Network(request) => probe(request, address, asked.timeout).await,
                ContainerProbe::Command(argv) => {
                    let argv: Vec<String> = argv.iter().map(|argument| argument.to_string()).collect();
                    self.tools.docker.run_probe(replica, &argv, asked.timeout).await?
                }
            };
            // A probe that fails while a backup has paused containers does not indicate the replica's health.
            if result.is_ok() || !pauses.disturbed(before).await {
                break result;
            }
        };
        // An error quotes the command, and a command may print its arguments.
        let opened = |name: &str| Some((name.to_owned(), open(desired.secrets.get(name)?).ok()?));
        let named: Vec<_> = asked.secrets().filter_map(opened).collect();
        Some(result.map_err(|saw| match saw {
            ProbeFailure::Exit { code, output } => {
                ProbeFailure::Exit { code, output: docker::ending(&concealed(output, &named)) }
            }
            ProbeFailure::Error(reason) => ProbeFailure::Error(concealed(reason, &named)),
            ProbeFailure::Refused | ProbeFailure::TimedOut | ProbeFailure::Status(_) => saw,
        }))
    }

    /// Decrypts a secret of the desired state with the node's key.
    fn open(&self, secrets: &Secrets, name: &SecretName) -> Result<Zeroizing<Vec<u8>>, UnsealError> {
        let sealed = secrets.get(name).ok_or(UnsealError::Absent)?;
        let context = secret_context(self.tools.cluster, self.tools.node, name);
        let opened = self.tools.sealing_key.open(context.as_bytes(), sealed);
        opened.map_err(|error| UnsealError::Damaged(format!("secret {name}: {error}")))
    }

    /// A secret from a replica's own set, else its current value. The scope is ignored: since the replica was created, a
    /// project's secret may have replaced a global one.
    fn open_own(&self, own: &Secrets, current: &Secrets, name: &SecretName) -> Result<Zeroizing<Vec<u8>>, UnsealError> {
        match own.keys().find(|stored| stored.name() == name.name()) {
            Some(stored) => self.open(own, stored),
            None => self.open(current, name),
        }
    }

    fn open_text(&self, secrets: &Secrets, name: &SecretName) -> Result<Zeroizing<String>, UnsealError> {
        let bytes = self.open(secrets, name)?;
        let text = std::str::from_utf8(&bytes)
            .map_err(|_| UnsealError::Damaged(format!("secret {name} is not valid UTF-8")))?;
        Ok(Zeroizing::new(text.to_owned()))
    }

    /// Decrypts the secrets that the tables refer to. Those that cannot be decrypted are omitted: the proxy runs
    /// without the certificate or refuses the request, and reports that.
    fn open_for_tables(&self, tables: &Tables, secrets: &Arc<Secrets>, keys: Arc<Keys>) -> Arc<DecryptedSecrets> {
        let names = tables.services.values().flat_map(|upstream| upstream.secrets.values()).cloned().collect();
        let secret = |name: &SecretName| match self.open_text(secrets, name) {
            Ok(value) => Some(value),
            Err(why) => {
                warn!(secret = %name, ?why, "cannot decrypt a secret that the proxy needs");
                None
            }
        };
        let key = |name: &KeyName, sealed: &Sealed| {
            let context = key_context(self.tools.cluster, self.tools.node, name);
            match self.tools.sealing_key.open(context.as_bytes(), sealed) {
                Ok(key) => Some(key),
                Err(error) => {
                    warn!(key = %name, error = chain(&error), "cannot decrypt a private key that the proxy needs");
                    None
                }
            }
        };
        let sealed = SealedValues { names, secrets: Arc::clone(secrets), keys };
        self.proxy_secrets.lock().unwrap_or_else(PoisonError::into_inner).update(sealed, secret, key)
    }

    /// Ensures that the module is on this node and compiled.
    async fn fetch_module(&self, replica: ReplicaId, module: &DesiredModule) -> ActionResult {
        let digest = &module.digest;
        match self.component(digest).await {
            Ok(component) => {
                self.components.lock().unwrap_or_else(PoisonError::into_inner).insert(replica, component);
                let digest = Some(format!("sha256:{digest}"));
                ActionResult::Fetched { image: module.digest.clone(), digest, pulled: None }
            }
            Err(cause) => ActionResult::Failed(cause),
        }
    }

    async fn component(&self, digest: &str) -> Result<orca_wasm::Component, Cause> {
        // A hexadecimal digest cannot escape the directory; any other digest is invalid.
        if digest.is_empty() || !digest.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return Err(Cause::ModuleMissing { digest: digest.to_owned() });
        }
        let path = self.tools.modules.join(format!("{digest}{MODULE_SUFFIX}"));
        if let Some(loaded) = self.load_kept(digest, &path).await {
            return loaded;
        }
        // A local module does not wait for a transfer. Another task may have fetched it while this one waited for the
        // lock.
        let _alone = self.fetching.lock(digest).await;
        if let Some(loaded) = self.load_kept(digest, &path).await {
            return loaded;
        }
        let transfer = self.transfers.acquire().await.expect("the semaphore is never closed");
        let (bytes, is_kept) = self.fetch_bytes(digest, path.clone()).await?;
        if is_kept {
            // Release the memory and the transfer permit while waiting for compilation, so that other transfers are not
            // blocked.
            drop((bytes, transfer));
            let loaded = self.load_kept(digest, &path).await;
            return loaded.unwrap_or_else(|| Err(Cause::ModuleMissing { digest: digest.to_owned() }));
        }
        let loading = self.tools.wasm.load(digest, || std::future::ready(Ok(bytes.clone())));
        loading.await.map_err(|error| invalid(&error))
    }

    /// Loads a module from its saved file; `None` if the file is missing or its content has changed.
    async fn load_kept(&self, digest: &str, path: &Path) -> Option<Result<orca_wasm::Component, Cause>> {
        let bytes = || async { tokio::fs::read(path).await.map(Bytes::from) };
        match self.tools.wasm.load(digest, bytes).await {
            Err(LoadError::Read(error)) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error @ (LoadError::Read(_) | LoadError::Digest { .. } | LoadError::TooLarge { .. })) => {
                warn!(
                    path = %path.display(), error = chain(&error),
                    "the local copy of a module does not match the deployed digest; fetching it again"
                );
                None
            }
            loaded => Some(loaded.map_err(|error| invalid(&error))),
        }
    }

    /// Fetches a module from a control node. Also returns whether it was saved to disk.
    async fn fetch_bytes(&self, digest: &str, path: PathBuf) -> Result<(Bytes, bool), Cause> {
        let missing = || Cause::ModuleMissing { digest: digest.to_owned() };
        let bytes = self.tools.session.module(digest).await.map_err(|error| {
            warn!(digest, error = chain(&error), "a module could not be fetched");
            missing()
        })?;
        let bytes = bytes.ok_or_else(missing)?;
        let (received, wanted) = (bytes.clone(), digest.to_owned());
        let keeping = tokio::task::spawn_blocking(move || {
            let found = orca_wasm::module_digest(&received);
            if found != wanted {
                return Err(LoadError::Digest { wanted, found });
            }
            let kept = orca_wire::identity::file::replace(&path, &received);
            let fault = kept.err().map(|error| format!("the module {}: {}", path.display(), chain(&error)));
            if let Some(fault) = &fault {
                // The module still runs, and is fetched again after a restart.
                warn!(fault, "a module's file could not be saved");
            }
            Ok(fault)
        });
        let fault = keeping.await.expect("keeping neither panics nor is cancelled").map_err(|error| invalid(&error))?;
        let is_kept = fault.is_none();
        *self.modules_fault.lock().unwrap_or_else(PoisonError::into_inner) = fault;
        Ok((bytes, is_kept))
    }

    /// Deletes the files of modules that are no longer in the desired state.
    pub fn sweep_modules(self: &Arc<Executor>, named: BTreeSet<String>) {
        let executor = Arc::clone(self);
        tokio::task::spawn_blocking(move || {
            let swept = module_files::sweep(&executor.tools.modules, MODULE_SUFFIX, &named);
            if let Err(error) = swept.and_then(|()| executor.tools.wasm.sweep(&named)) {
                warn!(%error, "old modules could not be removed");
            }
        });
    }

    fn start_module(
        &self,
        replica: ReplicaId,
        desired: &DesiredReplica,
        module: &DesiredModule,
        secrets: &Secrets,
    ) -> Result<ActionResult, Cause> {
        let component = self.components.lock().unwrap_or_else(PoisonError::into_inner).get(&replica).cloned();
        let component = component.ok_or_else(|| Cause::ModuleMissing { digest: module.digest.clone() })?;
        let own = self.tools.secret_sets.read(replica, desired);
        let open = |name: &SecretName| self.open_own(&own, secrets, name);
        let env = desired
            .env
            .iter()
            .map(|(name, template)| Ok((name.clone(), resolve(template, desired, &open)?)))
            .collect::<Result<Vec<_>, Cause>>()?;
        // A module receives all of its secrets at once, so it can start without a stored set.
        if own.is_empty()
            && let Err(cause) = self.tools.secret_sets.write(replica, desired, secrets)
        {
            warn!(%replica, error = docker::words(&cause), "cannot store the secrets of a replica");
        }
        let log = self.tools.logs.writer(replica);
        log.line(Source::Orca, &format!("{} {} starts", desired.service, desired.revision));
        let start = orca_wasm::ReplicaConfig {
            replica,
            service: desired.service.clone(),
            env,
            limits: module.limits.clone(),
            log,
            services: self.tools.dataplane.services(),
        };
        self.tools.replicas.insert(self.tools.wasm.start(&component, start));
        Ok(ActionResult::Started { address: None, has_check: false })
    }

    async fn remove(
        &self,
        replica: ReplicaId,
        service: &ServiceName,
        desired: Option<&DesiredReplica>,
        erase: bool,
    ) -> ActionResult {
        let Some(desired) = desired else {
            self.keep_lines(replica, service).await;
            self.tools.once.forget(replica);
            return self.tools.docker.retire((replica, service), None, false, &self.tools.leftovers).await;
        };
        self.components.lock().unwrap_or_else(PoisonError::into_inner).remove(&replica);
        match &desired.workload {
            Workload::Container(_) => {
                self.keep_lines(replica, service).await;
                let removed =
                    self.tools.docker.retire((replica, service), Some(desired), erase, &self.tools.leftovers).await;
                if removed == ActionResult::Removed {
                    self.tools.once.forget(replica);
                }
                removed
            }
            Workload::Module(_) => {
                if let Some(module) = self.tools.replicas.remove(replica) {
                    module.stop();
                }
                if let Err(error) = self.tools.logs.retire(service, replica) {
                    warn!(%replica, %error, "cannot save the replica's log");
                }
                ActionResult::Removed
            }
        }
    }

    /// Saves the newest lines of a container that is about to be removed. The removal proceeds even if this fails.
    async fn keep_lines(&self, replica: ReplicaId, service: &ServiceName) {
        let keeping = async {
            let _place = self.keeping.acquire().await;
            let request = LogRequest { tail: Some(PAST_LINES_MAX), ..LogRequest::default() };
            let lines = match self.tools.docker.logs(replica, request).await {
                Ok(lines) => lines,
                Err(docker::Error::NoReplica(_)) => return Ok(()),
                Err(error) => return Err(chain(&error)),
            };
            let (mut lines, mut newest) = (pin!(lines), LogTail::default());
            // On error, keep the lines received so far.
            while let Some(line) = lines.next().await {
                let line = match line {
                    Ok(line) => line,
                    Err(error) => {
                        let text = format!("orca: an unknown number of lines were lost after this one: {error}");
                        newest.add(&Line { at: crate::clock::now(), source: Source::Orca, text });
                        break;
                    }
                };
                let source = match line.source {
                    docker::Source::Stdout => Source::Stdout,
                    docker::Source::Stderr => Source::Stderr,
                };
                newest.add(&Line { at: line.at, source, text: line.text });
            }
            let (logs, service) = (self.tools.logs.clone(), service.clone());
            let written = tokio::task::spawn_blocking(move || logs.keep(&service, replica, &newest)).await;
            written.map_err(|error| error.to_string())?.map_err(|error| error.to_string())
        };
        let why = match timeout(KEEPING_TIME_MAX, keeping).await {
            Ok(Ok(())) => return,
            Ok(Err(error)) => error,
            Err(_) => format!("timed out after {} s", KEEPING_TIME_MAX.as_secs()),
        };
        warn!(%replica, %service, why, "cannot save the replica's log");
    }

    async fn run_scheduled(&self, replica: ReplicaId, cron: &str, due: Timestamp, until: Timestamp) -> ActionResult {
        let Some(module) = self.tools.replicas.get(replica) else {
            return ActionResult::Ran(RunState::NotBegun { reason: "it is not running".to_owned() });
        };
        info!(%replica, cron, due = due.to_minute(), "starting a scheduled run");
        ActionResult::Ran(match module.run(until.since(steady())).await {
            Ok(()) => RunState::Done,
            Err(error) if error.precedes_run() => RunState::NotBegun { reason: chain(&error) },
            Err(error) => RunState::Failed { reason: chain(&error) },
        })
    }
}

fn invalid(error: &LoadError) -> Cause {
    Cause::ModuleInvalid { reason: chain(error), passing: error.is_passing() }
}

/// The result of an action that panicked, so that one replica fails instead of the node. Tables count as not applied,
/// because it is unknown which proxy threads use them.
fn after_panic(task: &Task) -> ActionResult {
    let reason = "an internal error occurred in the agent; see the node's log".to_owned();
    match task {
        Task::Fetch { .. }
        | Task::Create { .. }
        | Task::Start { .. }
        | Task::Stop { .. }
        | Task::Remove { .. }
        | Task::Apply { .. } => ActionResult::Failed(Cause::Refused { reason }),
        Task::Probe { .. } => ActionResult::Probed(Err(ProbeFailure::Error(reason))),
        Task::Inspect { .. } => ActionResult::Listening(None),
        Task::Run { .. } => ActionResult::Ran(RunState::Failed { reason }),
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use orca_dataplane::NoModules;
    use orca_model::resource::Memory;
    use orca_wire::Endpoint;
    use orca_wire::message::agent::{AgentRequest, Blob};
    use tempfile::TempDir;

    use super::*;
    use crate::testing::control_and_agent;

    /// A node's executor, and a control node that returns the same bytes for every module.
    struct World {
        directory: TempDir,
        executor: Arc<Executor>,
        asked: Arc<AtomicUsize>,
        _server: Endpoint,
    }

    async fn world(given: Bytes) -> World {
        let directory = tempfile::tempdir().unwrap();
        let (server, mut accepted, agent) = control_and_agent();
        let asked = Arc::new(AtomicUsize::new(0));
        let counted = Arc::clone(&asked);
        tokio::spawn(async move {
            let connection = accepted.accept().await.unwrap();
            let give = move |request: AgentRequest, mut stream: orca_wire::Stream| {
                let (given, counted) = (given.clone(), Arc::clone(&counted));
                async move {
                    assert!(matches!(request, AgentRequest::Module { .. }), "{request:?}");
                    counted.fetch_add(1, Ordering::Relaxed);
                    stream.send(&Blob::Here { size: given.len() as u64 }).await.unwrap();
                    stream.send_bytes(&given).await.unwrap();
                    stream.finish().await.unwrap();
                }
            };
            connection.serve(give).await
        });
        let config =
            orca_dataplane::Config { http: vec![(Ipv4Addr::LOCALHOST, 0).into()], workers: 1, ..Default::default() };
        let at = |name: &str| directory.path().join(name);
        let (executor, _finished) = Executor::new(ExecutorConfig {
            docker: Docker::new(docker::Config {
                socket: at("docker.sock"),
                cluster: "c".to_owned(),
                runtime_directory: PathBuf::new(),
                state_directories: Vec::new(),
                restore_journal: Default::default(),
            }),
            leftovers: docker::AnonymousVolumes::in_directory(at("leftovers")),
            wasm: orca_wasm::Engine::new(
                at("compiled"),
                tokio::runtime::Handle::current(),
                Memory(1 << 30),
                orca_wasm::Compiler::Here,
            )
            .unwrap(),
            replicas: Arc::default(),
            shipper: LogExporter::default(),
            mesh: Arc::default(),
            logs: Logs::open(at("logs")),
            dataplane: DataPlane::start(config, Arc::new(NoModules)).unwrap(),
            session: Session::with(agent, server.local_address().unwrap()).await,
            names: Discovery::default(),
            exposed: ExposedPorts::default(),
            cluster: ClusterId(7),
            node: NodeId(2),
            sealing_key: SealingKey::load_or_create(&at("keys")).unwrap(),
            modules: at("modules"),
            secret_sets: SecretSets::new(&at("secret-sets"), ClusterId(7), NodeId(2)),
            once: RunOnceMarkers::in_directory(&at("once")),
        });
        std::fs::create_dir(at("modules")).unwrap();
        World { directory, executor, asked, _server: server }
    }

    impl World {
        fn file(&self, digest: &str) -> PathBuf {
            self.directory.path().join(format!("modules/{digest}{MODULE_SUFFIX}"))
        }

        async fn fetch(&self, replica: u64, digest: &str) -> ActionResult {
            let limits = orca_model::spec::ModuleLimits::default();
            let module = DesiredModule { path: String::new(), digest: digest.to_owned(), limits };
            self.executor.fetch_module(ReplicaId(replica), &module).await
        }

        fn asked(&self) -> usize {
            self.asked.load(Ordering::Relaxed)
        }
    }

    fn task() -> Bytes {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/fixtures/task.wasm");
        std::fs::read(path).unwrap().into()
    }

    #[tokio::test]
    async fn a_damaged_module_is_fetched_once_more_for_all_its_replicas_and_replaced() {
        let (good, world) = (task(), world(task()).await);
        let digest = orca_wasm::module_digest(&good);
        let mut damaged = good.to_vec();
        damaged[100] ^= 1;
        std::fs::write(world.file(&digest), damaged).unwrap();
        let fetched = futures_util::future::join_all((1..=5).map(|replica| world.fetch(replica, &digest))).await;
        assert!(fetched.iter().all(|finished| matches!(finished, ActionResult::Fetched { .. })), "{fetched:?}");
        assert!(std::fs::read(world.file(&digest)).unwrap() == good, "it is as it was deployed");
        assert_eq!(world.asked(), 1);
    }

    #[tokio::test]
    async fn bytes_that_are_not_the_module_are_not_kept() {
        let world = world(Bytes::from_static(b"something else")).await;
        let digest = orca_wasm::module_digest(&task());
        let failed = world.fetch(1, &digest).await;
        let ActionResult::Failed(Cause::ModuleInvalid { reason, passing: false }) = failed else {
            panic!("{failed:?}")
        };
        assert!(reason.contains("does not match the deployed version"), "{reason}");
        assert_eq!((world.asked(), world.file(&digest).exists()), (1, false));
    }
}
