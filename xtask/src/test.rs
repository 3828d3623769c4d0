//! Installs the test prerequisites and runs the tests of a tier.
//!
//! A test of the full tier is marked as ignored. Both tiers therefore use the same binaries, and neither test runner
//! counts a test that it did not run as passed.
//!
//! Some tests need a Docker engine or root. When run as root on Debian, the task installs and starts all prerequisites.
//! Otherwise those tests are skipped and counted. In continuous integration, a skipped test is a failure.

mod failures;
mod results;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, mpsc};
use std::{fs, thread};

use anyhow::{Context as _, Result, anyhow, ensure};
use clap::Args;
use parking_lot::Mutex;

use self::results::Results;
use crate::cargo::{BackgroundCommand, cargo, has_subcommand, in_ci};
use crate::packages::{ensure_machine_programs, ensure_test_programs};
use crate::phases::Phases;
use crate::tier::Tier;
use crate::{image, qemu, sim, sshd};

/// The environment variable with the reason why tests that need Docker are skipped.
const SKIP_DOCKER_VARIABLE: &str = "ORCA_TEST_SKIP_DOCKER";
/// The same for tests that create machines.
const SKIP_MACHINES_VARIABLE: &str = "ORCA_TEST_SKIP_MACHINES";
/// The environment variable that names the file to which each skipped test adds a line.
const SKIPPED_FILE_VARIABLE: &str = "ORCA_TEST_SKIPPED";
/// The same for each test that needs Docker, machines or qemu.
const CONTAINER_TESTS_FILE_VARIABLE: &str = "ORCA_TEST_CONTAINER_TESTS";
/// The environment variable with the path of the `orca` binary that end-to-end tests start.
pub const ORCA_BINARY_VARIABLE: &str = "ORCA_TEST_BINARY";
/// The number of simulator seeds that `tests/it/simulation.rs` runs in both tiers together.
const SEEDS: u64 = 20;
/// Tests of servers mostly wait, so `cargo test` runs at least this many at a time. See `.config/nextest.toml`.
const THREADS_MIN: usize = 3;

/// Installs the prerequisites of a group of tests, given the repository root.
type Installer = fn(&Path, Tier) -> Result<()>;

#[derive(Debug, Args)]
pub struct Arguments {
    /// Also run the slow tests of the full tier
    #[arg(long)]
    full: bool,
    /// Skip the tests that need Docker or create machines
    #[arg(long)]
    quick: bool,
    /// Number of simulator seeds; those after the first 20 run in an optimized build
    #[arg(long, default_value_t = SEEDS, value_parser = clap::value_parser!(u64).range(SEEDS..))]
    seeds: u64,
    /// Arguments for the test runner, such as `--no-capture`, or a filter, which selects from both tiers
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    runner: Vec<String>,
}

/// A test run whose prerequisites are installed and whose binaries are built.
#[derive(Debug)]
pub struct PreparedRun<'a> {
    root: &'a Path,
    arguments: &'a Arguments,
    /// The variable that makes a group of tests skip itself, and the reason.
    skipped_groups: Vec<(&'static str, String)>,
}

impl Default for Arguments {
    fn default() -> Arguments {
        Arguments { full: false, quick: false, seeds: SEEDS, runner: Vec::new() }
    }
}

impl Arguments {
    fn tier(&self) -> Tier {
        // A number is the value of an option, as in `--test-threads 1`.
        let has_filter = self.runner.iter().any(|word| !word.starts_with('-') && word.parse::<u32>().is_err());
        if self.full || has_filter { Tier::Full } else { Tier::Default }
    }
}

pub fn run_all(root: &Path, arguments: &Arguments) -> Result<()> {
    let mut phases = Phases::start();
    let tests = PreparedRun::prepare(root, arguments, start_build(root)?, &mut phases)?;
    phases.run("tests", || tests.run(mpsc::channel().0))?;
    if arguments.seeds > SEEDS {
        phases.run("more seeds", || sim::run_range(root, SEEDS, arguments.seeds - SEEDS))?;
    }

    eprintln!("passed; {}", phases.summary());
    Ok(())
}

/// Builds the binaries that tests start together with the tests. On their own, their dependencies would be rebuilt with
/// fewer features.
pub fn start_build(root: &Path) -> Result<BackgroundCommand> {
    BackgroundCommand::start(&mut cargo(
        root,
        &["build", "--workspace", "--bin", "orca", "--bin", "orca-client", "--tests"],
    ))
}

impl<'a> PreparedRun<'a> {
    /// Installs the prerequisites while `build` runs, and then waits for it.
    pub fn prepare(
        root: &'a Path,
        arguments: &'a Arguments,
        build: BackgroundCommand,
        phases: &mut Phases,
    ) -> Result<PreparedRun<'a>> {
        // The tests expect files that only their owner can change, as Orca does of a data directory.
        rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o022));

        let skipped_groups = phases.run("prerequisites", || install_prerequisites(root, arguments))?;
        phases.run("rest of the build", || build.wait().context("the tests do not build"))?;
        Ok(PreparedRun { root, arguments, skipped_groups })
    }

    /// Sends a message to `started` when the runner has released Cargo's lock and the tests start.
    pub fn run(&self, started: mpsc::Sender<()>) -> Result<()> {
        let skipped_file = target(self.root).join("tests-skipped");
        let mut runner = self.runner();
        runner.env(ORCA_BINARY_VARIABLE, orca_binary(self.root)).envs(self.skipped_groups.iter().cloned());
        for (variable, file) in
            [(SKIPPED_FILE_VARIABLE, &skipped_file), (CONTAINER_TESTS_FILE_VARIABLE, &container_tests_file(self.root))]
        {
            fs::write(file, "").with_context(|| format!("cannot write {}", file.display()))?;
            runner.env(variable, file);
        }

        let results = Arc::new(Mutex::new(Results::default()));
        let shared_results = Arc::clone(&results);
        let outcome = failures::run(runner, move |line| {
            shared_results.lock().read(line);
            if line.trim_start().starts_with("Finished ") {
                // The caller may not be interested.
                let _ = started.send(());
            }
        });
        self.print_results(&results.lock());

        let skipped_count = fs::read_to_string(&skipped_file)?.lines().count();
        if skipped_count > 0 {
            eprintln!(
                "{skipped_count} of the tests shown as passed were skipped; {} lists them",
                skipped_file.display()
            );
            self.skipped_groups.iter().for_each(|(_, reason)| eprintln!("  {reason}"));
        }
        outcome?;
        ensure!(
            skipped_count == 0 || self.arguments.quick || !in_ci(),
            "no test may be skipped in continuous integration"
        );
        Ok(())
    }

    /// `--tests` leaves out the examples, which no test runs. The workspace has no documentation tests.
    fn runner(&self) -> Command {
        let is_full = self.arguments.tier() == Tier::Full;
        let mut runner;
        if has_subcommand("nextest") {
            runner = cargo(self.root, &["nextest", "run", "--workspace", "--tests"]);
            runner.args(is_full.then_some("--run-ignored=all"));
        } else {
            eprintln!(
                "cargo-nextest is not installed (`cargo install --locked cargo-nextest`); using the slower `cargo test`"
            );
            runner = cargo(self.root, &["test", "--workspace", "--tests", "--no-fail-fast", "--"]);
            runner.args(is_full.then_some("--include-ignored"));
            if std::env::var_os("RUST_TEST_THREADS").is_none() {
                let cores = thread::available_parallelism().map_or(1, usize::from);
                runner.env("RUST_TEST_THREADS", cores.max(THREADS_MIN).to_string());
            }
        }

        runner.args(&self.arguments.runner);
        runner
    }

    fn print_results(&self, results: &Results) {
        let slowest = results.slowest();
        if !slowest.is_empty() {
            eprintln!("The slowest tests:\n{}", slowest.join("\n"));
        }
        if self.arguments.tier() == Tier::Default {
            eprintln!("{} tests did not run, and are left to `cargo xtask test --full`", results.ignored_count);
        }
    }
}

/// Installs the prerequisites of each group of tests in the tier. Returns the groups for which that failed.
fn install_prerequisites(root: &Path, arguments: &Arguments) -> Result<Vec<(&'static str, String)>> {
    let tier = arguments.tier();
    match ensure_test_programs(tier) {
        Ok(()) => {}
        Err(error) if in_ci() => return Err(error),
        // Most tests start none of these programs.
        Err(error) => eprintln!("the tests that start a missing program will fail: {error:#}"),
    }

    let mut groups: Vec<(&str, &str, Installer)> = vec![
        (SKIP_DOCKER_VARIABLE, "Docker", image::build_for_tier),
        (SKIP_MACHINES_VARIABLE, "machines", prepare_machines),
    ];
    if tier == Tier::Full {
        groups.push((qemu::SKIP_VARIABLE, "qemu", |root, _| qemu::ensure_guest(&target(root))));
    }

    let mut skipped = Vec::new();
    for (variable, need, install) in groups {
        let result = if arguments.quick { Err(anyhow!("--quick")) } else { install(root, tier) };
        let Err(error) = result else { continue };
        ensure!(
            arguments.quick || !in_ci(),
            "the tests that need {need} cannot run, and CI does not allow skipping them: {error:#}"
        );

        let reason = format!("tests that need {need}: {error:#}");
        eprintln!("skipping {reason}");
        skipped.push((variable, reason));
    }
    Ok(skipped)
}

fn prepare_machines(root: &Path, tier: Tier) -> Result<()> {
    ensure_machine_programs()?;
    match tier {
        Tier::Default => Ok(()),
        Tier::Full => sshd::ensure_unpacked(&target(root)),
    }
}

/// Cargo's target directory.
pub fn target(root: &Path) -> PathBuf {
    std::env::var_os("CARGO_TARGET_DIR").map_or_else(|| root.join("target"), |directory| root.join(directory))
}

/// The `orca` of the test build.
pub fn orca_binary(root: &Path) -> PathBuf {
    target(root).join("debug/orca")
}

/// The file that lists the tests of the last run that needed Docker, machines or qemu.
pub fn container_tests_file(root: &Path) -> PathBuf {
    target(root).join("container-tests")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_filter_selects_from_both_tiers_but_an_option_does_not() {
        let tier = |runner: &[&str]| {
            Arguments { runner: runner.iter().map(ToString::to_string).collect(), ..Arguments::default() }.tier()
        };
        assert_eq!(tier(&[]), Tier::Default);
        assert_eq!(tier(&["--no-capture", "--test-threads", "1"]), Tier::Default);
        assert_eq!(tier(&["--no-capture", "why::"]), Tier::Full);
    }
}
