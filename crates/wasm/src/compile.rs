//! Compiles modules in a child process, because the required memory and time grow with the module and must not endanger
//! the server. The child is this binary running [`work`]. It has memory and time limits and a low CPU priority, and is
//! the first choice of the OOM killer.
//!
//! An idle compiler waits briefly for more work, because services are often deployed together and starting a process
//! costs as much as compiling a small module. Small and large modules use separate compilers, so a small module never
//! waits for a large one.
//!
//! The server executes the output as machine code. It arrives through a pipe that only the child can write to, and the
//! child first sends a key that shows that its settings match the server's.

use std::io::{self, Read as _, Write as _};
use std::path::PathBuf;
use std::process::{ExitCode, ExitStatus, Stdio};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use orca_model::limit::MODULE_BYTES_MAX;
use orca_model::report::module_memory::compile_memory;
use orca_model::resource::Memory;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};

use super::cache::CODE_BYTES_MAX;
use super::config::{MEMORIES_MIN, config};
use super::inspect;
use super::inspect::InvalidModule;

/// The argument that runs the binary as a compiler.
pub const ARGUMENT: &str = "compile-modules";

/// A module above this size is large: compiling it takes seconds and hundreds of megabytes.
const LARGE_BYTES: usize = 2 << 20;
/// Maximum concurrent compilers for small modules. Each uses several cores if the module has many functions.
const SMALL_AT_ONCE: usize = 2;
/// How long an idle compiler waits for another module.
const IDLE_MAX: Duration = Duration::from_secs(2);
/// Maximum modules per compiler process, which bounds how long unreleased resources are held.
const MODULES_MAX: u32 = 100;
/// The largest known component takes a minute on two cores; a busy machine may take many times that. A rollout gives up
/// before.
const TIME_MAX: Duration = Duration::from_secs(15 * 60);
/// The CPU time limit, summed over all cores and independent of machine load.
const PROCESSOR_TIME_MAX: Duration = Duration::from_secs(10 * 60);
/// Timeout for a compiler to report that it is ready.
const START_MAX: Duration = Duration::from_secs(60);
/// Sets the size of Cranelift's thread pool.
const THREADS_VARIABLE: &str = "RAYON_NUM_THREADS";
/// A thread's stack and initial allocations.
const THREAD_BYTES: u64 = 4 << 20;
/// Maximum bytes read from the standard error of a failed compiler.
const COMPLAINT_BYTES_MAX: u64 = 4 << 10;

/// Where modules are compiled.
#[derive(Debug, Clone)]
pub enum Compiler {
    /// In this process, without limits: for tests and measurements.
    Here,
    /// In a child process: `program` with [`ARGUMENT`]. `available_memory` is read before each module to set the limit.
    Apart { program: PathBuf, threads: usize, available_memory: fn() -> Memory },
}

#[derive(Debug, thiserror::Error)]
pub enum CompileError {
    #[error(transparent)]
    Flaw(#[from] InvalidModule),
    #[error(
        "the module needs more than {0} of memory to compile, the most that this node can spare; give the node more \
         memory, or make the module smaller (a release build, `wasm-opt -Os`, `wasm-tools strip`)"
    )]
    Memory(Memory),
    #[error(
        "the module takes more than {} minutes to compile; make it smaller (a release build, `wasm-opt -Os`)",
        PROCESSOR_TIME_MAX.as_secs() / 60
    )]
    Time,
    #[error(
        "compiling the module took longer than {} minutes and will be retried; reduce the load on this node",
        TIME_MAX.as_secs() / 60
    )]
    Slow,
    #[error(
        "the compiler was killed, probably because memory ran out, and will be retried; give this node more memory"
    )]
    Killed,
    #[error("the compiler failed on the module ({0}); this is a bug in Orca: please report it and attach the module")]
    Crashed(String),
    #[error("the compiler process cannot be started; check the node's memory and process limit")]
    NoCompiler(#[source] io::Error),
}

impl CompileError {
    /// Whether the cause is a temporary shortage on the node instead of an invalid module.
    pub fn is_passing(&self) -> bool {
        match self {
            CompileError::Slow | CompileError::Killed | CompileError::NoCompiler(_) => true,
            CompileError::Flaw(_) | CompileError::Memory(_) | CompileError::Time | CompileError::Crashed(_) => false,
        }
    }
}

/// The compiler pools for small and large modules.
pub(super) struct Compilers {
    compiler: Compiler,
    engine: wasmtime::Engine,
    runtime: tokio::runtime::Handle,
    small: CompilerPool,
    large: CompilerPool,
}

struct CompilerPool {
    turn: Semaphore,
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
    Compiled { bytes: u64 },
    Refused(InvalidModule),
    OutOfMemory,
}

impl Compilers {
    pub(super) fn new(compiler: Compiler, engine: &wasmtime::Engine, runtime: &tokio::runtime::Handle) -> Compilers {
        let lane = |at_once| CompilerPool { turn: Semaphore::new(at_once), idle: Arc::default() };
        let (engine, runtime) = (engine.clone(), runtime.clone());
        Compilers { compiler, engine, runtime, small: lane(SMALL_AT_ONCE), large: lane(1) }
    }

    /// Compiles a module. Its bytes are read only when it leaves the queue, so queued modules do not hold them.
    pub(super) async fn compile<E, Reading: Future<Output = Result<Bytes, E>>>(
        &self,
        bytes: impl Fn() -> Reading,
    ) -> Result<Result<Vec<u8>, CompileError>, E> {
        {
            let _turn = self.small.turn().await;
            let bytes = bytes().await?;
            if bytes.len() <= LARGE_BYTES {
                return Ok(self.compile_in(&self.small, &bytes).await);
            }
        }
        let _turn = self.large.turn().await;
        let bytes = bytes().await?;
        Ok(self.compile_in(&self.large, &bytes).await)
    }

    async fn compile_in(&self, lane: &CompilerPool, bytes: &Bytes) -> Result<Vec<u8>, CompileError> {
        let (program, threads, available) = match &self.compiler {
            Compiler::Here => {
                let (engine, bytes) = (self.engine.clone(), bytes.clone());
                let compiling = self.runtime.spawn_blocking(move || compile(&engine, &bytes));
                return match compiling.await.expect("compiling neither panics nor is cancelled") {
                    Ok(code) => Ok(code),
                    Err(CompileFailure::Flaw(flaw)) => Err(CompileError::Flaw(flaw)),
                    Err(CompileFailure::OutOfMemory) => Err(CompileError::Memory(Memory(0))),
                };
            }
            Compiler::Apart { program, threads, available_memory } => (program, *threads, available_memory()),
        };
        let memory = compile_memory(available, bytes.len() as u64);
        let mut process = match lane.take_idle() {
            Some(process) => process,
            None => Process::start(program, threads, key(&self.engine)).await.map_err(CompileError::NoCompiler)?,
        };
        let compiled = timeout(TIME_MAX, process.compile(bytes, memory)).await.unwrap_or(Err(CompileError::Slow));
        if matches!(compiled, Ok(_) | Err(CompileError::Flaw(_))) && process.takes_more(bytes.len()) {
            lane.keep_idle(process, &self.runtime);
        }
        compiled
    }
}

impl CompilerPool {
    async fn turn(&self) -> tokio::sync::SemaphorePermit<'_> {
        self.turn.acquire().await.expect("the semaphore is never closed")
    }

    /// Takes an idle process that has not exited.
    fn take_idle(&self) -> Option<Process> {
        let mut idle = self.idle.lock().unwrap_or_else(PoisonError::into_inner);
        while let Some((_, mut process)) = idle.pop() {
            if matches!(process.child.try_wait(), Ok(None)) {
                return Some(process);
            }
        }
        None
    }

    fn keep_idle(&self, process: Process, runtime: &tokio::runtime::Handle) {
        self.idle.lock().unwrap_or_else(PoisonError::into_inner).push((Instant::now(), process));
        let idle = Arc::downgrade(&self.idle);
        runtime.spawn(async move {
            tokio::time::sleep(IDLE_MAX).await;
            if let Some(idle) = idle.upgrade() {
                // Dropping a process closes its input and kills it.
                idle.lock().unwrap_or_else(PoisonError::into_inner).retain(|(since, _)| since.elapsed() < IDLE_MAX);
            }
        });
    }
}

/// A running compiler process.
struct Process {
    child: Child,
    to: ChildStdin,
    from: ChildStdout,
    taken: u32,
    memory: Memory,
}

impl Process {
    async fn start(program: &PathBuf, threads: usize, key: [u8; 32]) -> io::Result<Process> {
        let mut child = Command::new(program)
            .arg(ARGUMENT)
            // The child does not need this environment, which may contain secrets.
            .env_clear()
            .env(THREADS_VARIABLE, threads.to_string())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true)
            .spawn()?;
        let (to, from) = (child.stdin.take().expect("piped"), child.stdout.take().expect("piped"));
        let mut process = Process { child, to, from, taken: 0, memory: Memory(0) };
        let mut its_key = [0; 32];
        let ready = timeout(START_MAX, process.from.read_exact(&mut its_key)).await;
        match ready.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())) {
            Ok(_) if its_key == key => Ok(process),
            Ok(_) => Err(io::Error::other("its settings differ from this server's")),
            Err(error) => {
                let (status, said) = process.end().await;
                let status = status.map_or_else(String::new, |status| format!(", it exited with {status}"));
                Err(io::Error::other(format!("it failed to start: {error}{status}{said}")))
            }
        }
    }

    async fn compile(&mut self, bytes: &Bytes, memory: Memory) -> Result<Vec<u8>, CompileError> {
        self.taken += 1;
        self.memory = memory;
        match self.exchange(bytes).await {
            Ok((Outcome::Compiled { .. }, code)) => Ok(code),
            Ok((Outcome::Refused(flaw), _)) => Err(CompileError::Flaw(flaw)),
            Ok((Outcome::OutOfMemory, _)) => Err(CompileError::Memory(memory)),
            Err(error) => {
                let (status, said) = self.end().await;
                Err(died(status, memory, &format!("{error}{said}")))
            }
        }
    }

    async fn exchange(&mut self, bytes: &Bytes) -> io::Result<(Outcome, Vec<u8>)> {
        let job = Job { memory: self.memory.0, bytes: bytes.len() as u64 };
        self.to.write_all(&frame(&job)?).await?;
        self.to.write_all(bytes).await?;
        self.to.flush().await?;
        let mut length = [0; 4];
        self.from.read_exact(&mut length).await?;
        let length = u32::from_le_bytes(length) as usize;
        if length > FRAME_BYTES_MAX {
            return Err(io::Error::other("its response is invalid"));
        }
        let mut outcome = vec![0; length];
        self.from.read_exact(&mut outcome).await?;
        let outcome: Outcome = serde_json::from_slice(&outcome)?;
        let mut code = Vec::new();
        if let Outcome::Compiled { bytes } = outcome {
            if bytes > CODE_BYTES_MAX {
                return Err(io::Error::other("the compiled code is too large"));
            }
            code = vec![0; usize::try_from(bytes).map_err(io::Error::other)?];
            self.from.read_exact(&mut code).await?;
        }
        Ok((outcome, code))
    }

    /// Kills the process if it is still running. Returns its exit status and final error output.
    async fn end(&mut self) -> (Option<ExitStatus>, String) {
        // A process that has already exited keeps its status.
        if self.child.try_wait().ok().flatten().is_none() {
            let ended = timeout(Duration::from_millis(500), self.child.wait()).await;
            if ended.is_err() {
                let _ = self.child.start_kill();
            }
        }
        let status = self.child.wait().await.ok();
        let mut said = Vec::new();
        if let Some(stderr) = self.child.stderr.take() {
            // Unreadable output is ignored.
            let _ = stderr.take(COMPLAINT_BYTES_MAX).read_to_end(&mut said).await;
        }
        let said = String::from_utf8_lossy(&said).trim().to_owned();
        (status, if said.is_empty() { said } else { format!(", it printed: {said}") })
    }

    fn takes_more(&self, bytes: usize) -> bool {
        bytes <= LARGE_BYTES && self.taken < MODULES_MAX
    }
}

/// Classifies the exit of a compiler during compilation.
fn died(status: Option<ExitStatus>, memory: Memory, detail: &str) -> CompileError {
    use std::os::unix::process::ExitStatusExt as _;
    const SIGABRT: i32 = 6;
    const SIGKILL: i32 = 9;
    const SIGXCPU: i32 = 24;
    match status.and_then(|status| status.signal()) {
        // The compiler aborted because an allocation failed.
        Some(SIGABRT) if detail.contains("memory allocation") => CompileError::Memory(memory),
        Some(SIGKILL) => CompileError::Killed,
        Some(SIGXCPU) => CompileError::Time,
        _ => CompileError::Crashed(match status {
            Some(status) => format!("{status}, {detail}"),
            None => detail.to_owned(),
        }),
    }
}

/// Maximum size of a [`Job`] or an [`Outcome`], which may contain a wasmtime message.
const FRAME_BYTES_MAX: usize = 1 << 20;

fn frame(value: &impl Serialize) -> io::Result<Vec<u8>> {
    let text = serde_json::to_vec(value)?;
    let length = u32::try_from(text.len()).map_err(io::Error::other)?;
    Ok([&length.to_le_bytes()[..], &text].concat())
}

/// Identifies an engine's compilation settings. Only code with the same key is usable.
fn key(engine: &wasmtime::Engine) -> [u8; 32] {
    super::cache::compiler_key(engine)
}

enum CompileFailure {
    Flaw(InvalidModule),
    OutOfMemory,
}

fn compile(engine: &wasmtime::Engine, bytes: &[u8]) -> Result<Vec<u8>, CompileFailure> {
    if let Some(flaw) = inspect::foreign(bytes) {
        return Err(CompileFailure::Flaw(flaw));
    }
    engine.precompile_component(bytes).map_err(|error| {
        let is_short = |cause: &(dyn std::error::Error + 'static)| {
            cause.downcast_ref::<io::Error>().is_some_and(|error| error.kind() == io::ErrorKind::OutOfMemory)
        };
        if error.chain().any(is_short) {
            return CompileFailure::OutOfMemory;
        }
        CompileFailure::Flaw(inspect::flaw(bytes, format!("{error:#}")))
    })
}

/// Runs a compiler: reads modules from standard input and writes their code to standard output, until EOF.
pub fn work() -> ExitCode {
    match work_until_told() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            // Read by the server that started it.
            let _ = writeln!(io::stderr(), "{error}");
            ExitCode::FAILURE
        }
    }
}

fn work_until_told() -> io::Result<()> {
    yield_to_others();
    let engine = wasmtime::Engine::new(&config(0, MEMORIES_MIN)).map_err(io::Error::other)?;
    let mut output = io::stdout().lock();
    output.write_all(&key(&engine))?;
    output.flush()?;
    let (give, jobs) = std::sync::mpsc::sync_channel(0);
    // A separate thread, so that the server's exit aborts a compilation that takes minutes.
    std::thread::spawn(move || {
        let mut input = io::stdin().lock();
        while let Ok(job) = next_job(&mut input) {
            if give.send(job).is_err() {
                break;
            }
        }
        std::process::exit(0);
    });
    for (job, bytes) in jobs {
        limit_memory(job.memory)?;
        limit_time()?;
        let (outcome, code) = match compile(&engine, &bytes) {
            Ok(code) => (Outcome::Compiled { bytes: code.len() as u64 }, code),
            Err(CompileFailure::Flaw(flaw)) => (Outcome::Refused(flaw), Vec::new()),
            Err(CompileFailure::OutOfMemory) => (Outcome::OutOfMemory, Vec::new()),
        };
        output.write_all(&frame(&outcome)?)?;
        output.write_all(&code)?;
        output.flush()?;
    }
    Ok(())
}

fn next_job(input: &mut impl io::Read) -> io::Result<(Job, Vec<u8>)> {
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

/// Lowers the CPU priority and makes this process the OOM killer's first choice. Best effort: nothing depends on it.
fn yield_to_others() {
    let _ = rustix::process::nice(10);
    let _ = std::fs::write("/proc/self/oom_score_adj", "1000");
    // A core dump would contain modules, which may be secret.
    let none = rustix::process::Rlimit { current: Some(0), maximum: Some(0) };
    let _ = rustix::process::setrlimit(rustix::process::Resource::Core, none);
}

/// Limits memory to the current usage plus `more`. A failed allocation aborts the process.
fn limit_memory(more: u64) -> io::Result<()> {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    let status = std::fs::read_to_string("/proc/self/status")?;
    let has =
        status.lines().find_map(|line| line.strip_prefix("VmData:")?.trim().strip_suffix(" kB")?.parse::<u64>().ok());
    // The compiler threads are created with the first module and do not count against it.
    let threads: u64 = std::env::var(THREADS_VARIABLE).ok().and_then(|threads| threads.parse().ok()).unwrap_or(1);
    let limit = has.unwrap_or(0).saturating_mul(1024).saturating_add(more).saturating_add(threads * THREAD_BYTES);
    let most = getrlimit(Resource::Data).maximum;
    let current = Some(most.map_or(limit, |most| limit.min(most)));
    Ok(setrlimit(Resource::Data, Rlimit { current, maximum: most })?)
}

/// Sets the time limit for the next module, independent of the time used by earlier ones.
fn limit_time() -> io::Result<()> {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    let spent = rustix::time::clock_gettime(rustix::time::ClockId::ProcessCPUTime).tv_sec;
    let limit = u64::try_from(spent).unwrap_or(0) + PROCESSOR_TIME_MAX.as_secs();
    let most = getrlimit(Resource::Cpu).maximum;
    let current = Some(most.map_or(limit, |most| limit.min(most)));
    Ok(setrlimit(Resource::Cpu, Rlimit { current, maximum: most })?)
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt as _;

    use super::*;

    #[test]
    fn a_compiler_that_was_killed_says_nothing_of_the_module() {
        let died = |signal| died(Some(ExitStatus::from_raw(signal)), Memory(1 << 30), "broken pipe");
        assert!(died(9).is_passing(), "{}", died(9));
        assert!(!died(24).is_passing(), "{}", died(24));
        assert!(!died(11).is_passing(), "{}", died(11));
    }
}
