//! Installs the test prerequisites and runs all tests.
//!
//! Some tests need a Docker engine or root. When run as root on Debian, the task installs and starts all prerequisites.
//! Otherwise those tests are skipped and counted. In continuous integration, a skipped test is a failure.

mod failures;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::mpsc;

use anyhow::{Context as _, Result, anyhow, ensure};
use clap::Args;

use crate::cargo::{cargo, has_subcommand, in_ci, run};
use crate::packages::{ensure_machine_programs, ensure_test_programs};
use crate::{image, lint, qemu, sim, sshd};

/// The environment variable with the reason why tests that need Docker are skipped.
const SKIP_DOCKER_VARIABLE: &str = "ORCA_TEST_SKIP_DOCKER";
/// The same for tests that create machines.
const SKIP_MACHINES_VARIABLE: &str = "ORCA_TEST_SKIP_MACHINES";
/// The environment variable that names the file to which each skipped test adds a line.
const SKIPPED_FILE_VARIABLE: &str = "ORCA_TEST_SKIPPED";
/// The environment variable with the path of the `orca` binary that end-to-end tests start.
pub const ORCA_BINARY_VARIABLE: &str = "ORCA_TEST_BINARY";
/// The number of simulator seeds that `tests/it/simulation.rs` runs.
const SEEDS: u64 = 20;

/// Installs the prerequisites of a group of tests, given the repository root.
type Installer = fn(&Path) -> Result<()>;

#[derive(Debug, Args)]
pub struct Arguments {
    /// Skip the tests that need Docker or create machines, and the slowest remaining tests
    #[arg(long)]
    quick: bool,
    /// Number of simulator seeds; those after the first 20 run in an optimized build
    #[arg(long, default_value_t = SEEDS, value_parser = clap::value_parser!(u64).range(SEEDS..))]
    seeds: u64,
    /// Arguments for the test runner, such as a filter or `--no-capture`
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    runner: Vec<String>,
}

impl Default for Arguments {
    fn default() -> Arguments {
        Arguments { quick: false, seeds: SEEDS, runner: Vec::new() }
    }
}

pub fn run_all(root: &Path, arguments: &Arguments) -> Result<()> {
    run_and_notify(root, arguments, mpsc::channel().0)
}

/// Sends a message to `started` when the build has finished and the tests start.
pub fn run_and_notify(root: &Path, arguments: &Arguments, started: mpsc::Sender<()>) -> Result<()> {
    let Arguments { quick, seeds, runner } = arguments;
    let mut tests = test_runner(root, *quick);
    let reasons = install_prerequisites(root, *quick, &mut tests)?;
    if *quick {
        ensure_test_programs()?;
    } else if let Err(error) = lint::ensure_web_tools(root) {
        // Only `cargo xtask lint` and `cargo xtask long web` need them.
        eprintln!("the JavaScript tools were not installed: {error:#}");
    }

    run(&mut build_command(root))?;

    let skipped = target(root).join("tests-skipped");
    fs::write(&skipped, "").with_context(|| format!("cannot write {}", skipped.display()))?;
    tests.args(runner).env(SKIPPED_FILE_VARIABLE, &skipped).env(ORCA_BINARY_VARIABLE, target(root).join("debug/orca"));
    let outcome = failures::run(tests, move |line| {
        if line.trim_start().starts_with("Finished ") {
            // The caller may not be interested.
            let _ = started.send(());
        }
    });

    let count = fs::read_to_string(&skipped)?.lines().count();
    if count > 0 {
        eprintln!("{count} of the tests shown as passed were skipped; {} lists them", skipped.display());
        reasons.iter().for_each(|reason| eprintln!("  {reason}"));
    }
    outcome?;
    ensure!(count == 0 || *quick || !in_ci(), "no test may be skipped in continuous integration");
    if *seeds > SEEDS { sim::run_range(root, SEEDS, seeds - SEEDS) } else { Ok(()) }
}

/// Builds the binaries together with the tests. On their own, their dependencies would be rebuilt with fewer features.
pub fn build_command(root: &Path) -> Command {
    cargo(root, &["build", "--workspace", "--bins", "--tests"])
}

/// Installs the prerequisites of each group of tests. If that fails, it sets the variable that makes `tests` skip the
/// group. Returns the reasons for skipping.
fn install_prerequisites(root: &Path, quick: bool, tests: &mut Command) -> Result<Vec<String>> {
    let groups: [(&str, &str, Installer); 3] = [
        (SKIP_DOCKER_VARIABLE, "Docker", image::build),
        (SKIP_MACHINES_VARIABLE, "machines", prepare_machines),
        (qemu::SKIP_VARIABLE, "qemu", |root| qemu::ensure_guest(&target(root))),
    ];

    let mut reasons = Vec::new();
    for (variable, need, install) in groups {
        let result = if quick { Err(anyhow!("--quick")) } else { install(root) };
        let Err(error) = result else { continue };
        ensure!(
            quick || !in_ci(),
            "the tests that need {need} cannot run, and CI does not allow skipping them: {error:#}"
        );

        let reason = format!("tests that need {need}: {error:#}");
        eprintln!("skipping {reason}");
        tests.env(variable, &reason);
        reasons.push(reason);
    }
    Ok(reasons)
}

fn prepare_machines(root: &Path) -> Result<()> {
    ensure_machine_programs()?;
    sshd::ensure_unpacked(&target(root))
}

fn test_runner(root: &Path, quick: bool) -> Command {
    if has_subcommand("nextest") {
        return cargo(root, &["nextest", "run", "--workspace", "--profile", if quick { "quick" } else { "default" }]);
    }
    eprintln!("cargo-nextest is not installed (`cargo install --locked cargo-nextest`); using the slower `cargo test`");
    cargo(root, &["test", "--workspace", "--no-fail-fast"])
}

/// Cargo's target directory.
pub fn target(root: &Path) -> PathBuf {
    std::env::var_os("CARGO_TARGET_DIR").map_or_else(|| root.join("target"), PathBuf::from)
}
