//! The Tokio runtimes of a server process: one for the control plane and the agent, and one for Wasm modules.

use std::path::{Path, PathBuf};

use orca_agent::Agent;
use orca_agent::host::facts::AvailableResources;
use orca_agent::startup::Modules;
use orca_client::exit::Failure;
use orca_client::host::ServerArgs;
use orca_model::report::module_memory::default_budget;
use orca_model::resource::Memory;
use tracing::warn;

use super::{general_failure, logs};

/// A runtime that can be dropped in an async context, because it does not wait for its threads.
pub struct BackgroundRuntime(Option<tokio::runtime::Runtime>);

impl BackgroundRuntime {
    fn handle(&self) -> tokio::runtime::Handle {
        self.0.as_ref().map(|runtime| runtime.handle().clone()).expect("taken only when it is dropped")
    }
}

impl Drop for BackgroundRuntime {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

/// Runs the main future of a server to completion.
pub fn block_on<T>(work: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    let runtime = runtime()?;
    let result = runtime.block_on(work);
    // A regular shutdown would wait forever for a write that is blocked on a broken disk.
    runtime.shutdown_background();
    logs::flush();
    result
}

/// The runtime of the control plane and the agent. The proxy, Raft and modules have their own threads.
fn runtime() -> Result<tokio::runtime::Runtime, Failure> {
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .map_err(|error| general_failure(&error))
}

/// The Wasm engine, and the runtime on which modules run.
pub fn start_modules(
    args: &ServerArgs,
    directory: &Path,
    machine: &AvailableResources,
) -> Result<(BackgroundRuntime, Modules), Failure> {
    let runtime =
        BackgroundRuntime(Some(orca_wasm::runtime(machine.threads()).map_err(|error| general_failure(&error))?));

    // The binary of this process, even if the file on disk has been replaced.
    let compiler = orca_wasm::Compiler::ChildProcess {
        program: PathBuf::from("/proc/self/exe"),
        threads: machine.threads().get(),
        available_memory: || AvailableResources::read().memory_available,
    };

    let modules = Agent::modules(directory, runtime.handle(), module_memory(args, machine), compiler);
    Ok((runtime, modules.map_err(|error| general_failure(&error))?))
}

/// The memory budget shared by all module instances.
fn module_memory(args: &ServerArgs, machine: &AvailableResources) -> Memory {
    let Some(memory) = args.module_memory else { return default_budget(machine.memory_available) };
    if memory >= machine.memory {
        warn!(
            %memory, machine = %machine.memory,
            "--module-memory is at least the total memory of this machine or its cgroup: modules can exhaust it, \
             and the kernel may then kill this server"
        );
    }
    memory
}
