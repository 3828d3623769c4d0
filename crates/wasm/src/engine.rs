//! Loads and caches modules, and enforces the time slices and limits of all instances.

use std::collections::{BTreeSet, HashMap};
use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::thread::Thread;
use std::time::Duration;
use std::{fmt, io};

use bytes::Bytes;
use ipnet::IpNet;
use orca_model::limit::MODULE_BYTES_MAX;
use orca_model::report::module_memory::ModuleMemoryUse;
use orca_model::resource::Memory;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use wasmtime::component::{InstancePre, Linker};
use wasmtime_wasi::p2::bindings::CommandPre;
use wasmtime_wasi_http::p2::bindings::ProxyPre;

use super::budget::Budget;
use super::cache::{self, Cache, Trusted};
use super::compile::{CompileError, Compiler, Compilers};
use super::config::{MEMORIES_MAX, TICK, create_engine};
use super::guest::Guest;
use super::inspect;
use super::keyed::KeyedLock;
use super::outbound::AllowedNetworks;

/// Maximum modules linked concurrently.
const LINKED_AT_ONCE: usize = 4;
/// Instances that are created ahead of a request are limited to this share of the pool's memories.
const SPARE_SHARE: u32 = 8;
/// Maximum memory of a finished instance that is cleared and kept for reuse instead of released.
const KEPT_BYTES_MAX: usize = 128 << 10;
/// Memory kept for reuse is limited to this share of the module memory, because it is not charged to any service.
const KEPT_SHARE: u64 = 8;

pub(super) const SERVES: &str = "wasi:http/incoming-handler@0.2";
pub(super) const RUNS: &str = "wasi:cli/run@0.2";

#[derive(Debug, thiserror::Error)]
pub enum EngineError {
    #[error("the Wasm engine cannot start on this machine")]
    Engine(#[source] wasmtime::Error),
    #[error("the directory for compiled modules, {directory}, cannot be used")]
    Cache {
        directory: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("cannot start the Wasm timer thread")]
    Ticker(#[source] io::Error),
}

#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    #[error("the module file cannot be read")]
    Read(#[source] io::Error),
    #[error("the module does not match the deployed version: its digest is {found}, not {wanted}")]
    Digest { wanted: String, found: String },
    #[error("the module has {bytes} bytes; at most {MODULE_BYTES_MAX} are accepted")]
    TooLarge { bytes: usize },
    #[error(transparent)]
    Compile(#[from] CompileError),
    #[error("the compiled module cannot be loaded")]
    Unfit(#[source] wasmtime::Error),
    #[error("the module exports neither `{SERVES}` (to serve requests) nor `{RUNS}` (to run on a schedule)")]
    MissingExport,
    #[error("the module imports {}, which Orca does not provide; {fix}", inspect::listed(.names))]
    MissingImport { names: Vec<String>, fix: &'static str },
}

impl LoadError {
    /// Whether trying again may help although the module is the same.
    pub fn is_passing(&self) -> bool {
        match self {
            LoadError::Read(_) => true,
            LoadError::Compile(error) => error.is_passing(),
            LoadError::Digest { .. }
            | LoadError::TooLarge { .. }
            | LoadError::Unfit(_)
            | LoadError::MissingExport
            | LoadError::MissingImport { .. } => false,
        }
    }
}

/// Compiles modules and runs them. Cheap to clone; there is one in a process.
#[derive(Clone)]
pub struct Engine(pub(super) Arc<Shared>);

pub(super) struct Shared {
    engine: wasmtime::Engine,
    linker: Linker<Guest>,
    pub(super) cache: Cache,
    pub(super) allowed_networks: AllowedNetworks,
    runtime: tokio::runtime::Handle,
    /// Replicas of one revision share its code.
    loaded: Mutex<HashMap<String, Weak<Code>>>,
    /// When replicas load the same module concurrently, one compiles it and the others reuse the result.
    pub(super) loading: KeyedLock,
    /// Limits concurrent reading and linking, during which the code is in memory twice.
    linking: Semaphore,
    compilers: Compilers,
    ticker: Thread,
    running: AtomicUsize,
    spares: Arc<Semaphore>,
    budget: Budget,
    /// The total. The budget is this minus the maximum memory kept for reuse.
    memory: Memory,
}

/// A component, compiled and linked. Cheap to clone.
#[derive(Clone)]
pub struct Component(Arc<Code>);

struct Code {
    serves: Option<ProxyPre<Guest>>,
    runs: Option<CommandPre<Guest>>,
    /// The initial linear memory of an instance.
    initial: Memory,
}

impl Engine {
    /// `cache` stores compiled modules, `runtime` runs them (see [`runtime`]), and `memory` is the limit for all
    /// instances together.
    pub fn new(
        cache: PathBuf,
        runtime: tokio::runtime::Handle,
        memory: Memory,
        compiler: Compiler,
    ) -> Result<Engine, EngineError> {
        Engine::ticking(cache, runtime, memory, compiler, TICK)
    }

    /// Creates an engine with the given time slice.
    pub(super) fn ticking(
        cache: PathBuf,
        runtime: tokio::runtime::Handle,
        memory: Memory,
        compiler: Compiler,
        period: Duration,
    ) -> Result<Engine, EngineError> {
        let kept = kept_bytes(memory);
        let (engine, memories) = create_engine(kept, MEMORIES_MAX).map_err(EngineError::Engine)?;
        let mut linker = Linker::new(&engine);
        wasmtime_wasi::p2::add_to_linker_async(&mut linker).map_err(EngineError::Engine)?;
        wasmtime_wasi_http::p2::add_only_http_to_linker_async(&mut linker).map_err(EngineError::Engine)?;
        let directory = cache.clone();
        let cache = Cache::open(cache, &engine).map_err(|source| EngineError::Cache { directory, source })?;
        let compilers = Compilers::new(compiler, &engine, &runtime);
        let (engine_of_ticker, (give, take)) = (engine.weak(), std::sync::mpsc::sync_channel(1));
        let ticker = std::thread::Builder::new()
            .name("module-ticker".to_owned())
            .spawn(move || {
                // Without the engine there is nothing to tick for.
                if let Ok(shared) = take.recv() {
                    tick(&engine_of_ticker, &shared, period);
                }
            })
            .map_err(EngineError::Ticker)?;
        let shared = Arc::new(Shared {
            engine,
            linker,
            cache,
            allowed_networks: AllowedNetworks::default(),
            runtime,
            loaded: Mutex::default(),
            loading: KeyedLock::default(),
            linking: Semaphore::new(LINKED_AT_ONCE),
            compilers,
            ticker: ticker.thread().clone(),
            running: AtomicUsize::new(0),
            spares: Arc::new(Semaphore::new((memories / SPARE_SHARE) as usize)),
            budget: Budget::new(Memory(memory.0 - (kept as u64 * u64::from(MEMORIES_MAX)).min(memory.0))),
            memory,
        });
        give.send(Arc::downgrade(&shared)).expect("the ticker waits for this");
        Ok(Engine(shared))
    }

    /// The memory budget of the node's modules and its current usage.
    pub fn memory(&self) -> ModuleMemoryUse {
        ModuleMemoryUse { total: self.0.memory, ..self.0.budget.usage() }
    }

    /// Sets the private networks in which modules may reach the hosts of their `outbound`.
    pub fn allow_outbound(&self, networks: &BTreeSet<IpNet>) {
        self.0.allowed_networks.write().unwrap_or_else(PoisonError::into_inner).clone_from(networks);
    }

    pub(super) fn budget(&self) -> &Budget {
        &self.0.budget
    }

    /// Deletes the code of modules that are not in `named` and were not used recently.
    pub fn sweep(&self, named: &BTreeSet<String>) -> io::Result<()> {
        self.0.cache.sweep(named)
    }

    /// Loads a component: from memory if one of its replicas is running, or from the cache if it was compiled before.
    /// `digest` is the hex SHA-256 under which it was deployed. The bytes are read only if needed and when compilation
    /// starts, so queued modules do not hold them in memory.
    pub async fn load<Reading: Future<Output = io::Result<Bytes>>>(
        &self,
        digest: &str,
        bytes: impl Fn() -> Reading,
    ) -> Result<Component, LoadError> {
        if let Some(code) = self.loaded(digest) {
            return Ok(Component(code));
        }
        let _alone = self.0.loading.lock(digest).await;
        if let Some(code) = self.loaded(digest) {
            return Ok(Component(code));
        }
        let wanted = digest.to_owned();
        let from_cache = self.blocking(move |engine| engine.cached(&wanted).map(|component| engine.link(&component)));
        let code = match from_cache.await {
            Some(code) => code?,
            None => {
                let read = || async { self.checked(digest, bytes().await.map_err(LoadError::Read)?).await };
                let code = self.0.compilers.compile(read).await??;
                let digest = digest.to_owned();
                self.blocking(move |engine| engine.compiled(&digest, code)).await?
            }
        };
        let code = Arc::new(code);
        let mut loaded = self.0.loaded.lock().unwrap_or_else(PoisonError::into_inner);
        loaded.retain(|_, code| code.strong_count() > 0);
        loaded.insert(digest.to_owned(), Arc::downgrade(&code));
        Ok(Component(code))
    }

    fn loaded(&self, digest: &str) -> Option<Arc<Code>> {
        self.0.loaded.lock().unwrap_or_else(PoisonError::into_inner).get(digest).and_then(Weak::upgrade)
    }

    /// Returns the bytes if they match the digest.
    async fn checked(&self, wanted: &str, bytes: Bytes) -> Result<Bytes, LoadError> {
        if bytes.len() as u64 > MODULE_BYTES_MAX {
            return Err(LoadError::TooLarge { bytes: bytes.len() });
        }
        let digesting = {
            let bytes = bytes.clone();
            self.0.runtime.spawn_blocking(move || cache::module_digest(&bytes))
        };
        let found = digesting.await.expect("a digest neither panics nor is cancelled");
        if found != wanted {
            return Err(LoadError::Digest { wanted: wanted.to_owned(), found });
        }
        Ok(bytes)
    }

    fn link(&self, component: &wasmtime::component::Component) -> Result<Code, LoadError> {
        let Shared { engine, linker, .. } = &*self.0;
        let linked: InstancePre<Guest> = linker.instantiate_pre(component).map_err(|source| {
            let said = format!("{source:#}");
            let kind = component.component_type();
            let names = kind.imports(engine).map(|(name, _)| name.to_owned());
            let missing = |name: &String| !inspect::is_offered(name) || said.contains(&format!("`{name}`"));
            let mut names: Vec<String> = names.filter(missing).map(|name| format!("`{name}`")).collect();
            if names.is_empty() {
                names.push("an interface".to_owned());
            }
            LoadError::MissingImport { fix: inspect::fix_of_imports(&names), names }
        })?;
        let initial = initial_memory(component);
        let (serves, runs) = (ProxyPre::new(linked.clone()).ok(), CommandPre::new(linked).ok());
        if serves.is_none() && runs.is_none() {
            return Err(LoadError::MissingExport);
        }
        Ok(Code { serves, runs, initial })
    }

    /// The error that currently prevents caching of compiled modules.
    pub fn cache_fault(&self) -> Option<String> {
        self.0.cache.fault()
    }

    pub(super) fn cached(&self, digest: &str) -> Option<wasmtime::component::Component> {
        let code = self.0.cache.read(digest).unwrap_or_else(|error| {
            tracing::warn!(module = digest, %error, "a compiled module could not be read; compiling it again");
            None
        })?;
        let component = self.trusted(code).inspect_err(
            |error| tracing::warn!(module = digest, %error, "a compiled module cannot be used; compiling it again"),
        );
        component.ok()
    }

    fn trusted(&self, code: Trusted) -> wasmtime::Result<wasmtime::component::Component> {
        // SAFETY: the bytes become machine code, so they must be what this engine's own wasmtime returned. A `Trusted` is
        // just that, of the cache or the compiler that were opened for this engine: see there.
        unsafe { wasmtime::component::Component::deserialize(&self.0.engine, code) }
    }

    /// Loads newly compiled code and caches it for the next start.
    fn compiled(&self, digest: &str, code: Vec<u8>) -> Result<Code, LoadError> {
        let cache = &self.0.cache;
        if let Err(error) = cache.write(digest, &code) {
            // It runs from memory. Only the next start takes longer.
            let directory = cache.directory().display();
            tracing::warn!(module = digest, %directory, %error, "a compiled module could not be saved");
        }
        let component = self.trusted(Trusted::compiled(code)).map_err(LoadError::Unfit)?;
        self.link(&component)
    }

    /// Runs blocking work with limited concurrency.
    async fn blocking<T: Send + 'static>(&self, work: impl FnOnce(&Engine) -> T + Send + 'static) -> T {
        let _turn = self.0.linking.acquire().await.expect("the semaphore is never closed");
        let engine = self.clone();
        let working = self.0.runtime.spawn_blocking(move || work(&engine));
        working.await.expect("loading neither panics nor is cancelled")
    }

    /// Where instances run.
    pub(super) fn runtime(&self) -> &tokio::runtime::Handle {
        &self.0.runtime
    }

    pub(super) fn wasmtime(&self) -> &wasmtime::Engine {
        &self.0.engine
    }

    /// A permit for a spare instance, if the limit allows another.
    pub(super) fn place_for_spare(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.0.spares).try_acquire_owned().ok()
    }

    /// Counts a running instance, so that the ticker sleeps while there is none.
    pub(super) fn running(&self) -> Running {
        if self.0.running.fetch_add(1, Ordering::AcqRel) == 0 {
            self.0.ticker.unpark();
        }
        Running(self.clone())
    }
}

pub(super) struct Running(Engine);

impl Drop for Running {
    fn drop(&mut self) {
        self.0.0.running.fetch_sub(1, Ordering::AcqRel);
    }
}

impl Drop for Shared {
    fn drop(&mut self) {
        // Wakes the ticker so that it notices the shutdown.
        self.ticker.unpark();
    }
}

fn tick(engine: &wasmtime::EngineWeak, shared: &Weak<Shared>, period: Duration) {
    loop {
        let Some(running) = shared.upgrade().map(|shared| shared.running.load(Ordering::Acquire)) else { return };
        if running == 0 {
            // After an unpark between the check and this call, `park` returns immediately.
            std::thread::park();
        } else {
            std::thread::sleep(period);
            let Some(engine) = engine.upgrade() else { return };
            engine.increment_epoch();
        }
    }
}

/// The memory kept for reuse per finished instance. It shrinks with `memory`.
fn kept_bytes(memory: Memory) -> usize {
    let each = memory.0 / KEPT_SHARE / u64::from(MEMORIES_MAX);
    // Rounded down to a multiple of every kernel page size.
    usize::try_from(each).unwrap_or(usize::MAX).min(KEPT_BYTES_MAX) >> 16 << 16
}

/// The initial linear memory of an instance. Zero if it cannot be determined; the instance then requests it.
fn initial_memory(component: &wasmtime::component::Component) -> Memory {
    const PAGE_BYTES: u64 = 64 << 10;
    let needs = component.resources_required();
    let pages = needs
        .map_or(0, |needs| needs.max_initial_memory_size.unwrap_or(0).saturating_mul(u64::from(needs.num_memories)));
    Memory(pages.saturating_mul(PAGE_BYTES))
}

impl Component {
    /// Whether the component can serve requests.
    pub fn serves(&self) -> bool {
        self.0.serves.is_some()
    }

    /// Whether it can run on a schedule.
    pub fn runs(&self) -> bool {
        self.0.runs.is_some()
    }

    pub(super) fn handler(&self) -> Option<&ProxyPre<Guest>> {
        self.0.serves.as_ref()
    }

    /// The initial memory of an instance, capped at `limit`.
    pub(super) fn initial(&self, limit: Memory) -> Memory {
        self.0.initial.min(limit)
    }

    pub(super) fn program(&self) -> Option<&CommandPre<Guest>> {
        self.0.runs.as_ref()
    }
}

impl fmt::Debug for Engine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Engine").field("cache", &self.0.cache).finish_non_exhaustive()
    }
}

impl fmt::Debug for Component {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Component").field("serves", &self.serves()).field("runs", &self.runs()).finish()
    }
}
