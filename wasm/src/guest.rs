//! All capabilities that the host gives to an instance.
//!
//! An instance has its environment, two clocks, randomness, two log streams and its permitted outbound requests. It has
//! no files, sockets, arguments or standard input. Those interfaces are linked but empty, because the standard
//! libraries of many languages import them unconditionally.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use orca_model::resource::Memory;
use orca_model::spec::HostLimits;
use parking_lot::Mutex;
use tokio::io::AsyncWrite;
use wasmtime::component::ResourceTable;
use wasmtime::{ResourceLimiter, Store, StoreContextMut, UpdateDeadline};
use wasmtime_wasi::cli::{IsTerminal, StdoutStream};
use wasmtime_wasi::p2::{OutputStream, Pollable, StreamResult};
use wasmtime_wasi::{WasiCtx, WasiCtxView, WasiView};
use wasmtime_wasi_http::{WasiHttpCtx, WasiHttpCtxView, WasiHttpView};

use super::budget::Charge;
use super::config::{CORE_INSTANCES_MAX, TABLE_ENTRIES_MAX};
use super::failure::DeadlineExceeded;
use super::fast_path::FastPathCredit;
use super::outbound::{Outbound, Policy};
use orca_logs::{LINE_BYTES_MAX, Source, Writer};

/// The memory that an instance uses besides its linear memory: its stack, tables and host state.
pub(super) const OVERHEAD_BYTES: u64 = 256 << 10;
/// Maximum bytes of output accepted in one write.
const OUTPUT_BYTES_MAX: usize = 64 << 10;

/// The host's side of one instance.
pub(super) struct Guest {
    wasi: WasiCtx,
    http: WasiHttpCtx,
    resources: ResourceTable,
    outbound: Outbound,
    usage: Usage,
    deadline: Deadline,
}

/// The parameters of a new instance.
pub(super) struct InstanceConfig<'a> {
    pub(super) env: &'a [(String, zeroize::Zeroizing<String>)],
    pub(super) memory: Memory,
    pub(super) host: HostLimits,
    /// Covers [`OVERHEAD_BYTES`] and the module's initial memory.
    pub(super) charge: &'a Arc<Charge>,
    pub(super) log: &'a Writer,
    pub(super) outbound: &'a Arc<Policy>,
    pub(super) fast_path: &'a Arc<FastPathCredit>,
    pub(super) deadline: Deadline,
}

impl Guest {
    pub(super) fn create_store(engine: &wasmtime::Engine, config: InstanceConfig<'_>) -> Store<Guest> {
        let InstanceConfig { env, memory, host, charge, log, outbound, fast_path, deadline } = config;

        let mut wasi = WasiCtx::builder();
        for (name, value) in env {
            wasi.env(name, value.as_str());
        }

        wasi.stdout(LogOutput::new(Source::Stdout, log, fast_path))
            .stderr(LogOutput::new(Source::Stderr, log, fast_path))
            .allow_tcp(false)
            .allow_udp(false)
            .allow_ip_name_lookup(false)
            .max_random_size(host.random_size.0);

        let mut http = WasiHttpCtx::new();
        http.set_field_size_limit(saturating_bytes(host.header_size));
        let mut resources = ResourceTable::new();
        resources.set_max_capacity(host.resources as usize);

        let guest = Guest {
            wasi: wasi.build(),
            http,
            resources,
            outbound: Outbound(Arc::clone(outbound)),
            usage: Usage::new(memory, Arc::clone(charge)),
            deadline,
        };

        let mut store = Store::new(engine, guest);
        store.limiter(|guest| &mut guest.usage);
        store.set_hostcall_fuel(saturating_bytes(host.call_size));
        Guest::start_time_slice(&mut store);
        store.epoch_deadline_callback(|store: StoreContextMut<'_, Guest>| match store.data().deadline.has_passed() {
            true => Err(DeadlineExceeded.into()),
            false => Ok(UpdateDeadline::Yield(1)),
        });
        store
    }

    /// Marks the start of execution.
    pub(super) fn start_time_slice(store: &mut Store<Guest>) {
        // A running instance checks its deadline and yields on every epoch tick except the first, which may come
        // immediately, when most instances have just started and are about to finish.
        store.set_epoch_deadline(2);
    }

    pub(super) fn memory_denied(&self) -> bool {
        self.usage.memory_denied
    }

    /// Whether an allocation was denied because the node's budget was exhausted.
    pub(super) fn budget_was_exhausted(&self) -> bool {
        self.usage.budget_was_exhausted
    }
}

fn saturating_bytes(size: Memory) -> usize {
    usize::try_from(size.0).unwrap_or(usize::MAX)
}

impl WasiView for Guest {
    fn ctx(&mut self) -> WasiCtxView<'_> {
        WasiCtxView { ctx: &mut self.wasi, table: &mut self.resources }
    }
}

impl WasiHttpView for Guest {
    fn http(&mut self) -> WasiHttpCtxView<'_> {
        WasiHttpCtxView { hooks: &mut self.outbound, table: &mut self.resources, ctx: &mut self.http }
    }
}

/// An instance's deadline. It is reset once, when the response starts.
#[derive(Debug, Clone)]
pub(super) struct Deadline {
    start: Instant,
    /// Nanoseconds after `start`.
    at: Arc<AtomicU64>,
    is_extended: Arc<AtomicBool>,
}

impl Deadline {
    pub(super) fn after(timeout: Duration) -> Deadline {
        let deadline = Deadline { start: Instant::now(), at: Arc::default(), is_extended: Arc::default() };
        deadline.restart(timeout);
        deadline
    }

    /// Sets the deadline to `timeout` from now, when the request starts.
    pub(super) fn restart(&self, timeout: Duration) {
        self.set(timeout);
    }

    /// Sets the deadline to `timeout` from now, when the response starts.
    pub(super) fn extend(&self, timeout: Duration) {
        self.set(timeout);
        self.is_extended.store(true, Ordering::Relaxed);
    }

    fn set(&self, timeout: Duration) {
        let at = self.start.elapsed().saturating_add(timeout).as_nanos();
        self.at.store(u64::try_from(at).unwrap_or(u64::MAX), Ordering::Relaxed);
    }

    pub(super) fn at(&self) -> Instant {
        self.start + Duration::from_nanos(self.at.load(Ordering::Relaxed))
    }

    /// Whether the response has started.
    pub(super) fn is_extended(&self) -> bool {
        self.is_extended.load(Ordering::Relaxed)
    }

    fn has_passed(&self) -> bool {
        self.at() <= Instant::now()
    }
}

/// Tracks an instance's usage across all its memories and tables.
struct Usage {
    memory_bytes_max: usize,
    memory_bytes: usize,
    table_entries: usize,
    /// The last approved growth; reverted if the host fails to allocate it.
    pending_growth: usize,
    memory_denied: bool,
    /// The instance's charge against the shared budget.
    charge: Arc<Charge>,
    budget_was_exhausted: bool,
}

impl Usage {
    fn new(memory: Memory, charge: Arc<Charge>) -> Usage {
        let memory_bytes_max = usize::try_from(memory.0).unwrap_or(usize::MAX);
        Usage {
            memory_bytes_max,
            memory_bytes: 0,
            table_entries: 0,
            pending_growth: 0,
            memory_denied: false,
            charge,
            budget_was_exhausted: false,
        }
    }
}

impl ResourceLimiter for Usage {
    fn memory_growing(&mut self, current: usize, desired: usize, maximum: Option<usize>) -> wasmtime::Result<bool> {
        let growth = desired.saturating_sub(current);
        let total = self.memory_bytes.saturating_add(growth);
        // The module's own declared maximum is not a host limit and is not logged.
        if total > self.memory_bytes_max {
            self.memory_denied |= maximum.is_none_or(|maximum| desired <= maximum);
            return Ok(false);
        }

        if !self.charge.grow_to(OVERHEAD_BYTES + total as u64) {
            self.budget_was_exhausted = true;
            return Ok(false);
        }

        self.memory_bytes = total;
        self.pending_growth = growth;
        Ok(true)
    }

    fn memory_grow_failed(&mut self, _: wasmtime::Error) -> wasmtime::Result<()> {
        // The instance keeps its charge until it exits.
        self.memory_bytes -= std::mem::take(&mut self.pending_growth);
        Ok(())
    }

    fn table_growing(&mut self, current: usize, desired: usize, _: Option<usize>) -> wasmtime::Result<bool> {
        let total = self.table_entries.saturating_add(desired.saturating_sub(current));
        let fits = total <= TABLE_ENTRIES_MAX;
        if fits {
            self.table_entries = total;
        }
        Ok(fits)
    }

    fn instances(&self) -> usize {
        CORE_INSTANCES_MAX
    }

    fn tables(&self) -> usize {
        CORE_INSTANCES_MAX
    }

    fn memories(&self) -> usize {
        CORE_INSTANCES_MAX
    }
}

/// Splits standard output or error into log lines. All handles of an instance share the partial line, which is logged
/// when the instance exits.
#[derive(Clone)]
struct LogOutput(Arc<Mutex<LineBuffer>>);

struct LineBuffer {
    source: Source,
    log: Writer,
    fast_path: Arc<FastPathCredit>,
    line: Vec<u8>,
}

impl LogOutput {
    fn new(source: Source, log: &Writer, fast_path: &Arc<FastPathCredit>) -> LogOutput {
        let log = log.clone();
        let fast_path = Arc::clone(fast_path);
        LogOutput(Arc::new(Mutex::new(LineBuffer { source, log, fast_path, line: Vec::new() })))
    }
}

impl LineBuffer {
    fn push(&mut self, mut bytes: &[u8]) {
        self.fast_path.reset();
        while let Some(newline) = bytes.iter().position(|byte| *byte == b'\n') {
            let (line_end, rest) = bytes.split_at(newline);
            if self.line.is_empty() {
                self.log.bytes(self.source, line_end);
            } else {
                self.line.extend_from_slice(line_end);
                self.log.bytes(self.source, &self.line);
                self.line.clear();
            }
            bytes = &rest[1..];
        }

        self.line.extend_from_slice(bytes);
        if self.line.len() > LINE_BYTES_MAX {
            self.log.bytes(self.source, &self.line);
            self.line.clear();
        }
    }
}

impl Drop for LineBuffer {
    fn drop(&mut self) {
        if !self.line.is_empty() {
            self.log.bytes(self.source, &self.line);
        }
    }
}

impl IsTerminal for LogOutput {
    fn is_terminal(&self) -> bool {
        false
    }
}

impl StdoutStream for LogOutput {
    fn p2_stream(&self) -> Box<dyn OutputStream> {
        Box::new(self.clone())
    }

    fn async_stream(&self) -> Box<dyn AsyncWrite + Send + Sync> {
        unreachable!("only WASI 0.3 asks for this form, and it is not linked")
    }
}

#[wasmtime_wasi::async_trait]
impl Pollable for LogOutput {
    async fn ready(&mut self) {}
}

#[wasmtime_wasi::async_trait]
impl OutputStream for LogOutput {
    fn write(&mut self, bytes: Bytes) -> StreamResult<()> {
        self.0.lock().push(&bytes);
        Ok(())
    }

    fn flush(&mut self) -> StreamResult<()> {
        Ok(())
    }

    fn check_write(&mut self) -> StreamResult<usize> {
        Ok(OUTPUT_BYTES_MAX)
    }
}
