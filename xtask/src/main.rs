//! What is done to this repository: set-up, tests, checks, simulation. `cargo xtask help` lists it.
//!
//! Continuous integration calls `ci` and nothing else, so whatever it finds can be found at a desk.

mod cargo;
mod ci;
mod cluster;
mod dist;
mod docker;
mod ebpf;
mod faults;
mod image;
mod lint;
mod long;
mod metadata;
mod qemu;
mod sim;
mod test;
mod tidy;
mod wasm;
mod workflows;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Result;
use clap::{Parser, Subcommand};

/// What is done to this repository.
#[derive(Debug, Parser)]
#[command(name = "cargo xtask", bin_name = "cargo xtask")]
struct Arguments {
    #[command(subcommand)]
    task: Task,
}

#[derive(Debug, Subcommand)]
enum Task {
    /// Set up what the tests need and run them all
    Test(test::Arguments),
    /// Everything a change must pass: format, lints, tidy, components, tests
    Ci,
    /// The rules of this repository that no compiler knows
    Tidy,
    /// Lint the shell and Python source, and check its types
    Lint,
    /// Run the simulator
    Sim(sim::Arguments),
    /// Tests that take too long for the normal suite
    Long {
        #[command(subcommand)]
        task: long::Task,
    },
    /// A cluster of several machines on this one, to try things out on and to break
    Cluster {
        #[command(subcommand)]
        task: cluster::Task,
    },
    /// Break machines of a cluster under load, and print what it costs
    Faults(faults::Arguments),
    /// Replace all that is behind an exposed port under long connections, and print what clients notice
    Churn(faults::Churn),
    /// Make a release: archive, checksum, signature, install script
    Dist(dist::Arguments),
    /// Build the images of the tests and the examples
    Images,
    /// Build the programs that run in the kernel, which are committed
    Ebpf {
        /// Build nothing; fail if they are not what their sources say
        #[arg(long)]
        check: bool,
    },
    /// The Wasm components that are committed beside their sources
    Wasm {
        #[command(subcommand)]
        task: Wasm,
    },
}

#[derive(Debug, Subcommand)]
enum Wasm {
    /// Build them all from their sources
    Build,
    /// Fail if one is not what its source says
    Verify,
}

fn main() -> ExitCode {
    match run(Arguments::parse().task, &root()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            // Not by returning it: whoever asked for backtraces meant those of panics.
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run(task: Task, root: &Path) -> Result<()> {
    match task {
        Task::Test(arguments) => test::all(root, &arguments),
        Task::Ci => ci::all(root),
        Task::Tidy => tidy::run(root),
        Task::Lint => lint::scripts(root),
        Task::Sim(arguments) => sim::seeds(root, &arguments),
        Task::Long { task } => long::run_task(root, task),
        Task::Cluster { task } => cluster::run(root, task),
        Task::Faults(arguments) => faults::rounds(root, &arguments),
        Task::Churn(arguments) => faults::churn(root, &arguments),
        Task::Dist(arguments) => dist::make(root, &arguments),
        Task::Images => image::build(root),
        Task::Ebpf { check: false } => ebpf::build(root),
        Task::Ebpf { check: true } => ebpf::check(root),
        Task::Wasm { task: Wasm::Build } => wasm::build(root),
        Task::Wasm { task: Wasm::Verify } => wasm::verify(root).map(drop),
    }
}

/// The repository, wherever the command was given.
fn root() -> PathBuf {
    // Cargo also sets the variable at run time, which stays correct when a checkout is moved or copied.
    let here = std::env::var_os("CARGO_MANIFEST_DIR").unwrap_or_else(|| env!("CARGO_MANIFEST_DIR").into());
    let here = Path::new(&here);
    here.parent().expect("xtask is a directory of the repository").to_owned()
}
