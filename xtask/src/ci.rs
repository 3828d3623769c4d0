//! Runs all required checks, cheapest first, and reports the duration of each.

use std::path::Path;
use std::sync::mpsc;
use std::thread;
use std::time::Instant;

use anyhow::{Context as _, Result};

use crate::cargo::{cargo, cargo_at_low_priority, run};
use crate::packages::ensure_package;
use crate::phases::Phases;
use crate::test::{self, PreparedRun};
use crate::{budgets, ebpf, lint, tidy, wasm};

/// The name of a check, the function that runs it, and how to reproduce or fix its failure.
type Check = (&'static str, fn(&Path) -> Result<()>, &'static str);

const STATIC_CHECKS: [Check; 5] = [
    ("format", |root| run(&mut cargo(root, &["fmt", "--all", "--check"])), "run `cargo fmt --all` to fix it"),
    ("tidy", tidy::run, "run `cargo xtask tidy` to reproduce it"),
    ("scripts", lint::check_scripts, "run `cargo xtask lint` to reproduce it"),
    ("components", |root| wasm::verify(root).map(drop), "run `cargo xtask wasm build` to rebuild them"),
    ("eBPF programs", ebpf::check, "run `cargo xtask ebpf` to rebuild them"),
];

pub fn run_all(root: &Path) -> Result<()> {
    let mut phases = Phases::start();
    // The first checks and the installation of the test prerequisites use one core at most, so the build starts now.
    let build = test::start_build(root)?;

    // The checks list their files with Git.
    ensure_package("git", "git")?;
    for (name, check, hint) in STATIC_CHECKS {
        phases.run(name, || check(root)).with_context(|| format!("{name} failed; {hint}"))?;
    }

    let arguments = test::Arguments::default();
    let tests = PreparedRun::prepare(root, &arguments, build, &mut phases)?;
    phases.run("code budget", || budgets::check_machine_code(root))?;
    phases
        .run("tests and Clippy", || tests_and_clippy(root, &tests))
        .context("run `cargo xtask test` or `cargo clippy --workspace --all-targets` to repeat the failure")?;
    phases.run("test budget", || budgets::check_container_tests(root))?;

    eprintln!("all passed; {}", phases.summary());
    Ok(())
}

/// Tests of servers mostly wait, so Clippy runs beside them at the lowest priority. It starts when the test runner has
/// released Cargo's lock.
fn tests_and_clippy(root: &Path, tests: &PreparedRun<'_>) -> Result<()> {
    let (started, test_start) = mpsc::channel();

    thread::scope(|scope| {
        let lints = scope.spawn(move || test_start.recv().ok().map(|()| clippy(root)));
        let outcome = tests.run(started);
        let lints = lints.join().expect("running a command does not panic");

        outcome?;
        lints.unwrap_or_else(|| clippy(root))
    })
}

fn clippy(root: &Path) -> Result<()> {
    let started = Instant::now();
    // `--all-targets` leaves out the tests of `cargo xtask long`.
    for targets in ["--all-targets", "--test=*"] {
        run(&mut cargo_at_low_priority(
            root,
            &["clippy", "--quiet", "--workspace", targets, "--", "--deny", "warnings"],
        ))?;
    }

    eprintln!("Clippy passed in {:.0?}", started.elapsed());
    Ok(())
}
