//! Runs all required checks, cheapest first, and reports the duration of each.

use std::path::Path;
use std::sync::mpsc;
use std::thread;
use std::time::Instant;

use anyhow::{Context as _, Result};

use crate::cargo::{BackgroundCommand, cargo, cargo_at_low_priority, run};
use crate::packages::ensure_package;
use crate::{ebpf, lint, test, tidy, wasm};

/// The name of a check and the function that runs it.
type Check = (&'static str, fn(&Path) -> Result<()>);

const CHECKS: [Check; 6] = [
    ("format", |root| run(&mut cargo(root, &["fmt", "--all", "--check"]))),
    ("tidy", tidy::run),
    ("scripts", lint::check_scripts),
    ("components", |root| wasm::verify(root).map(drop)),
    ("eBPF programs", ebpf::check),
    ("tests and Clippy", tests_and_clippy),
];

pub fn run_all(root: &Path) -> Result<()> {
    // The first checks and the installation of the test prerequisites use one core at most, so the build starts now.
    // The test step repeats this command, which waits for Cargo's lock and reports any errors.
    let _build = BackgroundCommand::start(&mut test::build_command(root))?;

    // The checks list their files with Git.
    ensure_package("git", "git")?;

    let mut durations = Vec::new();
    for (name, check) in CHECKS {
        eprintln!("== {name}");
        let started = Instant::now();
        check(root).with_context(|| format!("{name} failed; {}", reproduction_hint(name)))?;
        durations.push(format!("{name} {:.0} s", started.elapsed().as_secs_f64()));
    }

    eprintln!("all passed: {}", durations.join(", "));
    Ok(())
}

/// Tests of servers mostly wait, so Clippy runs beside them at the lowest priority. It starts when the test runner has
/// released Cargo's lock.
fn tests_and_clippy(root: &Path) -> Result<()> {
    let (started, test_start) = mpsc::channel();

    thread::scope(|scope| {
        let lints = scope.spawn(move || test_start.recv().ok().map(|()| clippy(root)));
        let tests = test::run_and_notify(root, &test::Arguments::default(), started);
        let lints = lints.join().expect("running a command does not panic");

        tests?;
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

/// How to reproduce or fix a failure locally.
fn reproduction_hint(name: &str) -> &'static str {
    match name {
        "format" => "run `cargo fmt --all` to fix it",
        "tidy" => "run `cargo xtask tidy` to reproduce it",
        "scripts" => "run `cargo xtask lint` to reproduce it",
        "components" => "run `cargo xtask wasm build` to rebuild them",
        "eBPF programs" => "run `cargo xtask ebpf` to rebuild them",
        _ => "run `cargo xtask test` or `cargo clippy --workspace --all-targets` to repeat them",
    }
}
