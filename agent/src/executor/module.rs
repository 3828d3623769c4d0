//! The actions for Wasm modules: fetches and compiles them, unpacks their files, and starts their replicas.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Instant, SystemTime};

use bytes::Bytes;
use orca_cluster::reconciler::{ActionId, ActionResult, Secrets};
use orca_dataplane::Services;
use orca_logs::Source;
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::desired::{DesiredModule, DesiredReplica};
use orca_model::id::ReplicaId;
use orca_model::image::is_sha256;
use orca_model::report::module_memory::ModuleMemoryUse;
use orca_model::report::replica::{Cause, PullProgress, ReplicaUsage, RunState};
use orca_model::route::Tables;
use orca_model::secret::SecretName;
use orca_model::time::Timestamp;
use orca_wasm::{CompileProgress, KeyedLock, LoadError, module_files};
use orca_wire::cause::error_chain;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};
use tracing::{info, warn};

use super::Executor;
use crate::clock::monotonic_now;
use crate::docker::resolve_all;
use crate::network::forward::Forwarder;
use crate::{docker, in_span};

/// A module's file name is its digest plus this suffix.
pub(super) const MODULE_SUFFIX: &str = ".wasm";
/// Next to the directory of the modules. It has a directory for each archive of read-only files.
const FILES_DIRECTORY: &str = "module-files";
const FILES_SUFFIX: &str = ".files";
/// The number of modules fetched concurrently.
const TRANSFERS_MAX: usize = 2;

pub(super) struct ModuleState {
    /// The compiled module of each desired replica.
    components: Mutex<SortedMap<ReplicaId, orca_wasm::Component>>,
    /// The digest that each action is loading, and the progress of its compilation.
    loads: Mutex<SortedMap<ActionId, (String, Option<PullProgress>)>>,
    /// Replicas of one module request it concurrently: one fetches it, and the others use the local copy.
    fetch_locks: KeyedLock,
    /// Limits module transfers, because each holds the whole module in memory.
    transfers: Semaphore,
    /// Why the last fetched module could not be saved.
    save_error: Mutex<Option<String>>,
    /// Carries the connections of modules to services.
    forwarder: Forwarder,
    tables: watch::Sender<Arc<Tables>>,
}

impl ModuleState {
    pub(super) fn new(services: Services) -> ModuleState {
        let (tables, receiver) = watch::channel(Arc::default());
        ModuleState {
            components: Mutex::default(),
            loads: Mutex::default(),
            fetch_locks: KeyedLock::default(),
            transfers: Semaphore::new(TRANSFERS_MAX),
            save_error: Mutex::default(),
            forwarder: Forwarder::for_modules(services, receiver),
            tables,
        }
    }

    pub(super) fn apply(&self, tables: Arc<Tables>) {
        self.tables.send_replace(tables);
    }

    pub(super) fn unload(&self, replica: ReplicaId) {
        self.components.lock().remove(&replica);
    }

    pub(super) fn save_error(&self) -> Option<String> {
        self.save_error.lock().clone()
    }

    pub(super) fn compilations(&self) -> Vec<(ActionId, PullProgress)> {
        self.loads.lock().iter().filter_map(|(action, (_, progress))| Some((*action, (*progress)?))).collect()
    }

    /// Sets the progress of all actions that wait for this module.
    fn record_progress(&self, digest: &str, progress: CompileProgress) {
        let (bytes, total) = match progress {
            CompileProgress::Queued => (0, None),
            CompileProgress::Running { bytes, total } => (bytes, Some(total)),
        };
        for (_, progress) in self.loads.lock().values_mut().filter(|(loading, _)| loading == digest) {
            *progress = Some(PullProgress { bytes, total, compiling: true });
        }
    }
}

impl Executor {
    /// The node memory shared by modules; `None` on a node that runs none.
    pub fn module_memory(&self) -> Option<ModuleMemoryUse> {
        let runs_any = !self.modules.components.lock().is_empty();
        runs_any.then(|| self.config.wasm.memory())
    }

    /// The usage of each module replica since the previous call, which was at `previous`.
    pub fn module_usage(&self, previous: Instant) -> SortedMap<ReplicaId, ReplicaUsage> {
        let modules = self.config.replicas.all();
        modules.iter().map(|module| (module.replica(), module.take_usage_sample().to_usage(previous))).collect()
    }

    /// Ensures that the module and its files are on this node, and that it is compiled.
    pub(super) async fn fetch_module(
        &self,
        action: ActionId,
        replica: ReplicaId,
        module: &DesiredModule,
    ) -> ActionResult {
        let DesiredModule { digest, files_digest, .. } = module;
        // A hexadecimal digest cannot escape the directory; any other digest is invalid.
        if let Some(invalid) = files_digest.iter().chain([digest]).find(|digest| !is_sha256(digest)) {
            return ActionResult::Failed(missing_module_cause(invalid));
        }
        if let Some(files_digest) = files_digest
            && let Err(cause) = self.fetch_files(files_digest).await
        {
            return ActionResult::Failed(cause);
        }

        self.modules.loads.lock().insert(action, (digest.clone(), None));
        let loaded = self.load_module(digest).await;
        self.modules.loads.lock().remove(&action);

        match loaded {
            Ok(component) => {
                self.modules.components.lock().insert(replica, component);
                ActionResult::Fetched { image: digest.clone(), digest: Some(format!("sha256:{digest}")), pulled: None }
            }
            Err(cause) => ActionResult::Failed(cause),
        }
    }

    fn files_directory(&self) -> PathBuf {
        self.config.module_directory.with_file_name(FILES_DIRECTORY)
    }

    fn files_path(&self, digest: &str) -> PathBuf {
        self.files_directory().join(format!("{digest}{FILES_SUFFIX}"))
    }

    /// Fetches and unpacks an archive of read-only files, unless the node has its directory.
    async fn fetch_files(&self, digest: &str) -> Result<(), Cause> {
        let path = self.files_path(digest);
        let _fetch_lock = self.modules.fetch_locks.lock(digest).await;
        // The new time keeps a sweep for an earlier desired state from removing the directory.
        if File::open(&path).and_then(|directory| directory.set_modified(SystemTime::now())).is_ok() {
            return Ok(());
        }

        let _transfer = self.modules.transfers.acquire().await.expect("the semaphore is never closed");
        let archive = self.download(digest).await?;
        let unpacking = in_span::spawn_blocking(move || module_files::unpack(&archive, &path));

        unpacking.await.expect("unpacking neither panics nor is cancelled").map_err(|error| Cause::ModuleInvalid {
            reason: format!("the module's files cannot be stored: {}", error_chain(&error)),
            is_transient: error.kind() != io::ErrorKind::InvalidData,
        })
    }

    /// Loads the module with this digest, and first fetches it if the node has no valid copy.
    async fn load_module(&self, digest: &str) -> Result<orca_wasm::Component, Cause> {
        let path = self.config.module_directory.join(format!("{digest}{MODULE_SUFFIX}"));
        if let Some(loaded) = self.load_saved(digest, &path).await {
            return loaded;
        }

        // A local module does not wait for a transfer. Another task may have fetched it while this one waited for the
        // lock.
        let _fetch_lock = self.modules.fetch_locks.lock(digest).await;
        if let Some(loaded) = self.load_saved(digest, &path).await {
            return loaded;
        }

        let transfer = self.modules.transfers.acquire().await.expect("the semaphore is never closed");
        let (bytes, is_saved) = self.fetch_bytes(digest, path.clone()).await?;
        if is_saved {
            // Release the memory and the transfer permit while waiting for compilation, so that other transfers are not
            // blocked.
            drop((bytes, transfer));
            let loaded = self.load_saved(digest, &path).await;
            return loaded.unwrap_or_else(|| Err(missing_module_cause(digest)));
        }

        let on_progress = |progress| self.modules.record_progress(digest, progress);
        let loading =
            self.config.wasm.load_with_progress(digest, || std::future::ready(Ok(bytes.clone())), &on_progress);
        loading.await.map_err(|error| invalid_module_cause(&error))
    }

    /// Loads a module from its saved file; `None` if the file is missing or its content has changed.
    async fn load_saved(&self, digest: &str, path: &Path) -> Option<Result<orca_wasm::Component, Cause>> {
        let read = || async { tokio::fs::read(path).await.map(Bytes::from) };
        let on_progress = |progress| self.modules.record_progress(digest, progress);

        match self.config.wasm.load_with_progress(digest, read, &on_progress).await {
            Err(LoadError::Read(error)) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error @ (LoadError::Read(_) | LoadError::Digest { .. } | LoadError::TooLarge { .. })) => {
                warn!(
                    path = %path.display(), error = error_chain(&error),
                    "the local copy of a module does not match the deployed digest; fetching it again"
                );
                None
            }
            loaded => Some(loaded.map_err(|error| invalid_module_cause(&error))),
        }
    }

    /// Fetches a module or an archive from a control node, and verifies its digest.
    async fn download(&self, digest: &str) -> Result<Bytes, Cause> {
        let bytes = self.config.session.fetch_module(digest).await.map_err(|error| {
            warn!(digest, error = error_chain(&error), "a module could not be fetched");
            missing_module_cause(digest)
        })?;
        let bytes = bytes.ok_or_else(|| missing_module_cause(digest))?;

        let received = bytes.clone();
        let hashing = in_span::spawn_blocking(move || orca_wasm::module_digest(&received));
        let found = hashing.await.expect("hashing neither panics nor is cancelled");
        if found != digest {
            return Err(invalid_module_cause(&LoadError::Digest { expected: digest.to_owned(), found }));
        }
        Ok(bytes)
    }

    /// Fetches a module. Also returns whether it was saved to disk.
    async fn fetch_bytes(&self, digest: &str, path: PathBuf) -> Result<(Bytes, bool), Cause> {
        let bytes = self.download(digest).await?;
        let received = bytes.clone();
        let saving = in_span::spawn_blocking(move || {
            let saved = orca_wire::identity::file::replace(&path, &received);
            let save_error = saved.err().map(|error| format!("the module {}: {}", path.display(), error_chain(&error)));
            if let Some(save_error) = &save_error {
                // The module still runs, and is fetched again after a restart.
                warn!(fault = save_error, "a module's file could not be saved");
            }
            save_error
        });

        let save_error = saving.await.expect("saving neither panics nor is cancelled");
        let is_saved = save_error.is_none();
        *self.modules.save_error.lock() = save_error;
        Ok((bytes, is_saved))
    }

    /// Deletes the files of modules that are no longer in the desired state.
    pub fn sweep_modules(self: &Arc<Executor>, desired_digests: SortedSet<String>) {
        let executor = Arc::clone(self);
        orca_task::spawn_blocking(move || {
            let swept = module_files::sweep(&executor.config.module_directory, MODULE_SUFFIX, &desired_digests)
                .and_then(|()| module_files::sweep(&executor.files_directory(), FILES_SUFFIX, &desired_digests));
            if let Err(error) = swept.and_then(|()| executor.config.wasm.sweep(&desired_digests)) {
                warn!(%error, "old modules could not be removed");
            }
        });
    }

    pub(super) fn start_module(
        &self,
        replica: ReplicaId,
        desired: &DesiredReplica,
        module: &DesiredModule,
        secrets: &Secrets,
    ) -> Result<ActionResult, Cause> {
        let component = self.modules.components.lock().get(&replica).cloned();
        let component = component.ok_or_else(|| missing_module_cause(&module.digest))?;

        let stored = self.config.secret_sets.read(replica, desired);
        let unseal = |name: &SecretName| self.unseal_stored_or_current(&stored, secrets, name);
        let env = resolve_all(&desired.env, desired, &unseal)?;

        // A module receives all of its secrets at once, so it can start without a stored set.
        if stored.is_empty()
            && let Err(cause) = self.config.secret_sets.write(replica, desired, secrets)
        {
            warn!(%replica, error = docker::cause_message(&cause), "cannot store the secrets of a replica");
        }

        let log = self.config.logs.writer(&desired.service, replica);
        log.line(Source::Orca, &format!("{} {} starts", desired.service, desired.revision));
        let replica_config = orca_wasm::ReplicaConfig {
            replica,
            service: desired.service.clone(),
            env,
            limits: module.limits.clone(),
            log,
            services: self.config.dataplane.services(),
            revision: desired.revision,
            service_ports: Some(Arc::new(self.modules.forwarder.clone())),
            files: module.files_digest.as_deref().map(|digest| self.files_path(digest)),
        };
        self.config.replicas.insert(self.config.wasm.start(&component, replica_config));
        Ok(ActionResult::Started { address: None, has_healthcheck: false })
    }

    pub(super) async fn run_scheduled(
        &self,
        replica: ReplicaId,
        cron: &str,
        due: Timestamp,
        until: Timestamp,
    ) -> ActionResult {
        let Some(module) = self.config.replicas.get(replica) else {
            return ActionResult::Ran(RunState::NotStarted { reason: "it is not running".to_owned() });
        };

        info!(%replica, cron, due = due.format_utc_minute(), "starting a scheduled run");
        ActionResult::Ran(match module.run(until.since(monotonic_now())).await {
            Ok(()) => RunState::Done,
            Err(error) if error.is_rejected_before_start() => RunState::NotStarted { reason: error_chain(&error) },
            Err(error) => RunState::Failed { reason: error_chain(&error) },
        })
    }
}

fn missing_module_cause(digest: &str) -> Cause {
    Cause::ModuleMissing { digest: digest.to_owned() }
}

fn invalid_module_cause(error: &LoadError) -> Cause {
    Cause::ModuleInvalid { reason: error_chain(error), is_transient: error.is_transient() }
}
