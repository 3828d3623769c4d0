//! Compiles modules in a child process, because the required memory and time grow with the module and must not endanger
//! the server. The child is this binary running [`compile_modules`]. It has memory and time limits and a low CPU
//! priority, and is the first choice of the OOM killer.
//!
//! An idle compiler waits briefly for more work, because services are often deployed together and starting a process
//! costs as much as compiling a small module. Small and large modules use separate compilers, so a small module never
//! waits for a large one.
//!
//! The server executes the output as machine code. It arrives through a pipe that only the child can write to, and the
//! child first sends a key that shows that its settings match the server's.

mod progress;

use std::io::{self, Read as _, Write as _};
use std::path::PathBuf;
use std::process::{ExitCode, ExitStatus, Stdio};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use orca_model::limit::MODULE_BYTES_MAX;
use orca_model::report::module_memory::compile_memory;
use orca_model::report::reason::ModuleReason;
use orca_model::resource::Memory;
use orca_source::component::interfaces::WasiVersion;
use orca_source::process_limits::{Termination, limit_cpu_time, limit_memory, lower_priority};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};

pub use self::progress::CompileProgress;
use self::progress::OnProgress;
use super::cache::{CODE_BYTES_MAX, TrustedCode, compiler_key};
use super::config::{MEMORIES_MIN, config};
use super::inspect;
use super::inspect::InvalidModule;

/// The argument that runs the binary as a compiler.
pub const COMPILER_ARGUMENT: &str = "compile-modules";

/// A module above this size is large: compiling it takes seconds and hundreds of megabytes.
const LARGE_BYTES: usize = 2 << 20;
/// Maximum concurrent compilers for small modules. Each uses several cores if the module has many functions.
const SMALL_CONCURRENCY_MAX: usize = 2;
/// How long an idle compiler waits for another module.
const IDLE_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum modules per compiler process, which bounds how long unreleased resources are held.
const MODULES_MAX: u32 = 100;
/// The largest known component takes a minute on two cores; a busy machine may take many times that. A rollout times
/// out before this limit is reached.
const COMPILE_TIMEOUT: Duration = Duration::from_secs(15 * 60);
/// The CPU time limit, summed over all cores and independent of machine load.
const CPU_TIME_MAX: Duration = Duration::from_secs(10 * 60);
/// Timeout for a compiler to report that it is ready.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// Sets the size of Cranelift's thread pool.
const THREADS_VARIABLE: &str = "RAYON_NUM_THREADS";
/// A thread's stack and initial allocations.
const THREAD_BYTES: u64 = 4 << 20;
/// Maximum bytes read from the standard error of a failed compiler.
const STDERR_BYTES_MAX: u64 = 4 << 10;

/// Where modules are compiled.
#[derive(Debug, Clone)]
pub enum Compiler {
    /// In this process, without limits: for tests and measurements.
    InProcess,
    /// In a child process: `program` with [`COMPILER_ARGUMENT`]. `available_memory` is read before each module to set
    /// the limit.
    ChildProcess { program: PathBuf, threads: usize, available_memory: fn() -> Memory },
}

/// The reason why a module could not be compiled.
#[derive(Debug, thiserror::Error)]
#[error("{}", self.reason())]
pub enum CompileError {
    #[error(transparent)]
    Invalid(#[from] InvalidModule),
    Memory(Memory),
    CpuTimeExceeded,
    TimedOut,
    Killed,
    Crashed(String),
    Spawn(#[source] io::Error),
}

impl CompileError {
    pub(super) fn reason(&self) -> ModuleReason {
        match self {
            CompileError::Invalid(invalid) => invalid.reason(),
            CompileError::Memory(limit) => ModuleReason::new(format!(
                "the module needs more than {limit} of memory to compile, the most that this node can spare"
            ))
            .with_fix(
                "give the node more memory, or make the module smaller (a release build, `wasm-opt -Os`, `wasm-tools \
                 strip`)",
            ),
            CompileError::CpuTimeExceeded => {
                let minutes = CPU_TIME_MAX.as_secs() / 60;
                ModuleReason::new(format!("the module takes more than {minutes} minutes to compile"))
                    .with_fix("make it smaller (a release build, `wasm-opt -Os`)")
            }
            CompileError::TimedOut => {
                let minutes = COMPILE_TIMEOUT.as_secs() / 60;
                ModuleReason::new(format!(
                    "compiling the module took longer than {minutes} minutes and will be retried"
                ))
                .with_fix("reduce the load on this node")
            }
            CompileError::Killed => {
                ModuleReason::new("the compiler was killed, probably because memory ran out, and will be retried")
                    .with_fix("give this node more memory")
            }
            CompileError::Crashed(status) => ModuleReason::new(format!("the compiler failed on the module ({status})"))
                .with_fix("this is a bug in Orca: please report it and attach the module"),
            CompileError::Spawn(_) => ModuleReason::new("the compiler process cannot be started")
                .with_fix("check the node's memory and process limit"),
        }
    }

    /// Whether the cause is a temporary shortage on the node instead of an invalid module.
    pub fn is_transient(&self) -> bool {
        match self {
            CompileError::TimedOut | CompileError::Killed | CompileError::Spawn(_) => true,
            CompileError::Invalid(_)
            | CompileError::Memory(_)
            | CompileError::CpuTimeExceeded
            | CompileError::Crashed(_) => false,
        }
    }
}

/// The compiler pools for small and large modules.
pub(super) struct Compilers {
    compiler: Compiler,
    /// Identifies the compilation settings. Only code with the same key is usable.
    engine_key: [u8; 32],
    runtime: tokio::runtime::Handle,
    small: CompilerPool,
    large: CompilerPool,
}

struct CompilerPool {
    permits: Semaphore,
    /// Processes waiting for another module.
    idle: Arc<Mutex<Vec<(Instant, Process)>>>,
}

/// The header that precedes a module's bytes.
#[derive(Serialize, Deserialize)]
struct Job {
    memory: u64,
    bytes: u64,
}

/// The header that precedes the compiled code, or the error that replaces it.
#[derive(Serialize, Deserialize)]
enum Outcome {
    /// The number of functions that have been compiled. Another outcome follows.
    Unfinished {
        functions: u64,
    },
    Compiled {
        bytes: u64,
    },
    Refused(InvalidModule),
    OutOfMemory,
}

impl Compilers {
    pub(super) fn new(compiler: Compiler, engine: &wasmtime::Engine, runtime: &tokio::runtime::Handle) -> Compilers {
        let runtime = runtime.clone();
        Compilers {
            compiler,
            engine_key: compiler_key(engine),
            runtime,
            small: CompilerPool::new(SMALL_CONCURRENCY_MAX),
            large: CompilerPool::new(1),
        }
    }

    /// Compiles a module. Its bytes are read only when it leaves the queue, so queued modules do not hold them.
    pub(super) async fn compile<E, ReadFuture: Future<Output = Result<Bytes, E>>>(
        &self,
        read_bytes: impl Fn() -> ReadFuture,
        on_progress: OnProgress<'_>,
    ) -> Result<Result<TrustedCode, CompileError>, E> {
        {
            let _permit = self.small.acquire().await;
            let bytes = read_bytes().await?;
            if bytes.len() <= LARGE_BYTES {
                return Ok(self.compile_in(&self.small, &bytes, on_progress).await);
            }
        }

        on_progress(CompileProgress::Queued);
        let _permit = self.large.acquire().await;
        let bytes = read_bytes().await?;
        Ok(self.compile_in(&self.large, &bytes, on_progress).await)
    }

    async fn compile_in(
        &self,
        pool: &CompilerPool,
        bytes: &Bytes,
        on_progress: OnProgress<'_>,
    ) -> Result<TrustedCode, CompileError> {
        let version = WasiVersion::of_component(bytes);
        let report = progress::reporter(bytes, on_progress);
        report(0);

        let (program, threads, available) = match &self.compiler {
            Compiler::InProcess => {
                let engine = create_engine(version).map_err(CompileError::Spawn)?;
                let bytes = bytes.clone();
                let compiling = self.runtime.spawn_blocking(move || compile(&engine, &bytes));
                return match compiling.await.expect("compiling neither panics nor is cancelled") {
                    Ok(code) => Ok(TrustedCode::from_compiler(version, code)),
                    Err(CompileFailure::Invalid(invalid)) => Err(CompileError::Invalid(invalid)),
                    Err(CompileFailure::OutOfMemory) => Err(CompileError::Memory(Memory(0))),
                };
            }
            Compiler::ChildProcess { program, threads, available_memory } => (program, *threads, available_memory()),
        };

        let memory = compile_memory(available, bytes.len() as u64);
        let mut process = match pool.take_idle() {
            Some(process) => process,
            None => Process::start(program, threads, self.engine_key).await.map_err(CompileError::Spawn)?,
        };

        let compiled = timeout(COMPILE_TIMEOUT, process.compile(bytes, memory, &report))
            .await
            .unwrap_or(Err(CompileError::TimedOut));
        if matches!(compiled, Ok(_) | Err(CompileError::Invalid(_))) && process.is_reusable_after(bytes.len()) {
            pool.keep_idle(process, &self.runtime);
        }
        compiled.map(|code| TrustedCode::from_compiler(version, code))
    }
}

impl CompilerPool {
    fn new(concurrency: usize) -> CompilerPool {
        CompilerPool { permits: Semaphore::new(concurrency), idle: Arc::default() }
    }

    async fn acquire(&self) -> tokio::sync::SemaphorePermit<'_> {
        self.permits.acquire().await.expect("the semaphore is never closed")
    }

    /// Takes an idle process that has not exited.
    fn take_idle(&self) -> Option<Process> {
        let mut idle = self.idle.lock();
        while let Some((_, mut process)) = idle.pop() {
            if matches!(process.child.try_wait(), Ok(None)) {
                return Some(process);
            }
        }
        None
    }

    fn keep_idle(&self, process: Process, runtime: &tokio::runtime::Handle) {
        self.idle.lock().push((Instant::now(), process));
        let idle = Arc::downgrade(&self.idle);
        runtime.spawn(async move {
            tokio::time::sleep(IDLE_TIMEOUT).await;
            if let Some(idle) = idle.upgrade() {
                // Dropping a process closes its input and kills it.
                idle.lock().retain(|(since, _)| since.elapsed() < IDLE_TIMEOUT);
            }
        });
    }
}

/// A running compiler process.
struct Process {
    child: Child,
    stdin: ChildStdin,
    stdout: ChildStdout,
    job_count: u32,
    memory: Memory,
}

impl Process {
    async fn start(program: &PathBuf, threads: usize, key: [u8; 32]) -> io::Result<Process> {
        let mut child = Command::new(program)
            .arg(COMPILER_ARGUMENT)
            // The child does not need this environment, which may contain secrets.
            .env_clear()
            .env(THREADS_VARIABLE, threads.to_string())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true)
            .spawn()?;

        let stdin = child.stdin.take().expect("piped");
        let stdout = child.stdout.take().expect("piped");
        let mut process = Process { child, stdin, stdout, job_count: 0, memory: Memory(0) };
        let mut child_key = [0; 32];
        let ready = timeout(START_TIMEOUT, process.stdout.read_exact(&mut child_key)).await;
        match ready.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())) {
            Ok(_) if child_key == key => Ok(process),
            Ok(_) => Err(io::Error::other("its settings differ from this server's")),
            Err(error) => {
                let (status, stderr_text) = process.terminate().await;
                let status = status.map_or_else(String::new, |status| format!(", it exited with {status}"));
                Err(io::Error::other(format!("it failed to start: {error}{status}{stderr_text}")))
            }
        }
    }

    async fn compile(
        &mut self,
        bytes: &Bytes,
        memory: Memory,
        report: &(dyn Fn(u64) + Sync),
    ) -> Result<Vec<u8>, CompileError> {
        self.job_count += 1;
        self.memory = memory;
        match self.exchange(bytes, report).await {
            Ok(result) => result,
            Err(error) => {
                let (status, stderr_text) = self.terminate().await;
                Err(classify_exit(status, memory, &format!("{error}{stderr_text}")))
            }
        }
    }

    async fn exchange(
        &mut self,
        bytes: &Bytes,
        report: &(dyn Fn(u64) + Sync),
    ) -> io::Result<Result<Vec<u8>, CompileError>> {
        let job = Job { memory: self.memory.0, bytes: bytes.len() as u64 };
        self.stdin.write_all(&encode_frame(&job)?).await?;
        self.stdin.write_all(bytes).await?;
        self.stdin.flush().await?;

        let code_bytes = loop {
            match self.read_outcome().await? {
                Outcome::Unfinished { functions } => report(functions),
                Outcome::Compiled { bytes } => break bytes,
                Outcome::Refused(invalid) => return Ok(Err(CompileError::Invalid(invalid))),
                Outcome::OutOfMemory => return Ok(Err(CompileError::Memory(self.memory))),
            }
        };
        if code_bytes > CODE_BYTES_MAX {
            return Err(io::Error::other("the compiled code is too large"));
        }

        let mut code = vec![0; usize::try_from(code_bytes).map_err(io::Error::other)?];
        self.stdout.read_exact(&mut code).await?;
        Ok(Ok(code))
    }

    async fn read_outcome(&mut self) -> io::Result<Outcome> {
        let length = self.stdout.read_u32_le().await? as usize;
        if length > FRAME_BYTES_MAX {
            return Err(io::Error::other("its response is invalid"));
        }

        let mut outcome = vec![0; length];
        self.stdout.read_exact(&mut outcome).await?;
        Ok(serde_json::from_slice(&outcome)?)
    }

    /// Kills the process if it is still running. Returns its exit status and final error output.
    async fn terminate(&mut self) -> (Option<ExitStatus>, String) {
        // A process that has already exited keeps its status.
        if self.child.try_wait().ok().flatten().is_none() {
            let exited = timeout(Duration::from_millis(500), self.child.wait()).await;
            if exited.is_err() {
                let _ = self.child.start_kill();
            }
        }

        let status = self.child.wait().await.ok();
        let mut output = Vec::new();
        if let Some(stderr) = self.child.stderr.take() {
            // Unreadable output is ignored.
            let _ = stderr.take(STDERR_BYTES_MAX).read_to_end(&mut output).await;
        }

        let output = String::from_utf8_lossy(&output).trim().to_owned();
        (status, if output.is_empty() { output } else { format!(", it printed: {output}") })
    }

    /// Whether the process may compile another module after one of this size.
    fn is_reusable_after(&self, bytes: usize) -> bool {
        bytes <= LARGE_BYTES && self.job_count < MODULES_MAX
    }
}

/// Classifies the exit of a compiler during compilation.
fn classify_exit(status: Option<ExitStatus>, memory: Memory, detail: &str) -> CompileError {
    match status.and_then(|status| Termination::classify(status, detail)) {
        Some(Termination::MemoryExceeded) => CompileError::Memory(memory),
        Some(Termination::Killed) => CompileError::Killed,
        Some(Termination::CpuTimeExceeded) => CompileError::CpuTimeExceeded,
        None => CompileError::Crashed(match status {
            Some(status) => format!("{status}, {detail}"),
            None => detail.to_owned(),
        }),
    }
}

/// Maximum size of a [`Job`] or an [`Outcome`], which may contain a wasmtime message.
const FRAME_BYTES_MAX: usize = 1 << 20;

fn encode_frame(value: &impl Serialize) -> io::Result<Vec<u8>> {
    let text = serde_json::to_vec(value)?;
    let length = u32::try_from(text.len()).map_err(io::Error::other)?;
    Ok([&length.to_le_bytes()[..], &text].concat())
}

/// An engine that only compiles.
fn create_engine(version: WasiVersion) -> io::Result<wasmtime::Engine> {
    wasmtime::Engine::new(&config(version, 0, MEMORIES_MIN)).map_err(io::Error::other)
}

enum CompileFailure {
    Invalid(InvalidModule),
    OutOfMemory,
}

fn compile(engine: &wasmtime::Engine, bytes: &[u8]) -> Result<Vec<u8>, CompileFailure> {
    if let Some(invalid) = inspect::check_format(bytes) {
        return Err(CompileFailure::Invalid(invalid));
    }
    engine.precompile_component(bytes).map_err(|error| {
        if error.chain().any(is_out_of_memory) {
            return CompileFailure::OutOfMemory;
        }
        CompileFailure::Invalid(inspect::diagnose_failure(bytes, format!("{error:#}")))
    })
}

fn is_out_of_memory(cause: &(dyn std::error::Error + 'static)) -> bool {
    cause.downcast_ref::<io::Error>().is_some_and(|error| error.kind() == io::ErrorKind::OutOfMemory)
}

/// Runs a compiler: reads modules from standard input and writes their code to standard output, until EOF.
pub fn compile_modules() -> ExitCode {
    match compile_until_eof() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            // The server that started this process reads its standard error.
            let _ = writeln!(io::stderr(), "{error}");
            ExitCode::FAILURE
        }
    }
}

fn compile_until_eof() -> io::Result<()> {
    lower_priority();
    let p2_engine = create_engine(WasiVersion::P2)?;
    let p3_engine = create_engine(WasiVersion::P3)?;
    let mut output = io::stdout();
    output.write_all(&compiler_key(&p2_engine))?;
    output.flush()?;

    let counter = progress::count_functions(|functions| {
        // The compilation notices a closed output when it writes its result.
        let _ = encode_frame(&Outcome::Unfinished { functions }).and_then(|frame| {
            let mut output = io::stdout().lock();
            output.write_all(&frame)?;
            output.flush()
        });
    });

    let (job_sender, jobs) = std::sync::mpsc::sync_channel(0);
    // Input is read on a separate thread, so that the server's exit aborts a compilation that takes minutes.
    std::thread::spawn(move || {
        let mut input = io::stdin().lock();
        while let Ok(job) = read_job(&mut input) {
            if job_sender.send(job).is_err() {
                break;
            }
        }
        std::process::exit(0);
    });

    for (job, bytes) in jobs {
        limit_memory(job.memory.saturating_add(thread_bytes()))?;
        limit_cpu_time(CPU_TIME_MAX)?;
        counter.reset();
        let engine = match WasiVersion::of_component(&bytes) {
            WasiVersion::P2 => &p2_engine,
            WasiVersion::P3 => &p3_engine,
        };

        let (outcome, code) = match compile(engine, &bytes) {
            Ok(code) => (Outcome::Compiled { bytes: code.len() as u64 }, code),
            Err(CompileFailure::Invalid(invalid)) => (Outcome::Refused(invalid), Vec::new()),
            Err(CompileFailure::OutOfMemory) => (Outcome::OutOfMemory, Vec::new()),
        };
        output.write_all(&encode_frame(&outcome)?)?;
        output.write_all(&code)?;
        output.flush()?;
    }

    Ok(())
}

fn read_job(input: &mut impl io::Read) -> io::Result<(Job, Vec<u8>)> {
    let mut length = [0; 4];
    input.read_exact(&mut length)?;
    let length = u32::from_le_bytes(length) as usize;
    if length > FRAME_BYTES_MAX {
        return Err(io::ErrorKind::InvalidData.into());
    }

    let mut job = vec![0; length];
    input.read_exact(&mut job)?;
    let job: Job = serde_json::from_slice(&job)?;
    if job.bytes > MODULE_BYTES_MAX {
        return Err(io::ErrorKind::InvalidData.into());
    }

    let mut bytes = Vec::new();
    input.take(job.bytes).read_to_end(&mut bytes)?;
    Ok((job, bytes))
}

/// The memory of the compiler's threads. They are created with the first module and do not count against it.
fn thread_bytes() -> u64 {
    let threads: u64 = std::env::var(THREADS_VARIABLE).ok().and_then(|threads| threads.parse().ok()).unwrap_or(1);
    threads * THREAD_BYTES
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt as _;

    use super::*;

    #[test]
    fn only_a_killed_compiler_is_a_transient_failure() {
        let error = |signal| classify_exit(Some(ExitStatus::from_raw(signal)), Memory(1 << 30), "broken pipe");
        assert!(error(9).is_transient(), "{}", error(9));
        assert!(!error(24).is_transient(), "{}", error(24));
        assert!(!error(11).is_transient(), "{}", error(11));
    }
}
