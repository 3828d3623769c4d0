//! Tests the loss of a server on systemd machines. Each script in `tests/long/availability/cases` creates its own
//! machines.

use std::fs::{self, File};
use std::path::Path;
use std::process::Stdio;
use std::sync::{Mutex, mpsc};
use std::thread;
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};

use super::script::Scripts;
use crate::cluster::run_script;
use crate::image;
use crate::packages::ensure_package;

/// A case whose name starts with `postgres-` runs once with each of these releases.
const POSTGRES_MAJORS: [&str; 2] = ["15", "18"];
/// The cases with this prefix start with the first of them, and upgrade to the second.
const UPGRADE_CASES: &str = "postgres-major-upgrade";

/// Runs the cases whose name contains `only`, `jobs` at a time. All run even if one fails.
pub fn test(root: &Path, only: &str, jobs: u8) -> Result<()> {
    let cases = list_cases(root, only)?;
    ensure!(!cases.is_empty(), "no case in tests/long/availability/cases has `{only}` in its name");

    let scripts = Scripts::prepare(root, "long-availability")?;
    ensure_package("docker-registry", "docker-registry")?;
    ensure_package("knotd", "knot")?;
    ensure_package("kdig", "knot-dnsutils")?;

    if cases.iter().any(|case| uses_postgres(case)) {
        ensure_package("psql", "postgresql-client")?;
        ensure_package("minisign", "minisign")?;
        ensure_package("jq", "jq")?;
        POSTGRES_MAJORS.into_iter().try_for_each(|major| image::build_postgres_release(root, major))?;
    }

    let runs = cases.iter().flat_map(|case| {
        let majors = match uses_postgres(case) {
            true if case.starts_with(UPGRADE_CASES) => &POSTGRES_MAJORS[..1],
            true => &POSTGRES_MAJORS[..],
            false => &[""][..],
        };
        majors.iter().map(move |major| (case, *major))
    });
    let queue = Mutex::new(runs);
    let (failures, failed) = mpsc::channel();

    thread::scope(|scope| {
        for _ in 0..jobs {
            scope.spawn(|| {
                for (case, major) in std::iter::from_fn(|| queue.lock().expect("the iterator does not panic").next()) {
                    if let Err(error) = run_case(root, &scripts, case, major) {
                        failures.send(error.to_string()).expect("the receiver outlives the threads");
                    }
                }
            });
        }
    });

    let failed: Vec<String> = failed.try_iter().collect();
    ensure!(failed.is_empty(), "these cases failed: {}", failed.join(", "));
    Ok(())
}

/// Prints the output when the case has finished, so that concurrent cases do not interleave.
fn run_case(root: &Path, scripts: &Scripts, case: &str, major: &str) -> Result<()> {
    let name = format!("{}-{major}", case.trim_end_matches(".sh")).trim_end_matches('-').to_owned();
    let path = scripts.output.join(format!("{name}.log"));
    let log = File::create(&path).with_context(|| format!("cannot create {}", path.display()))?;

    let mut script = scripts.command(&format!("tests/long/availability/cases/{case}"));
    script.env("POSTGRES_MAJOR", major).stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
    let started = Instant::now();
    let result = run_script(root, &mut script);

    let status = result.as_ref().map_or_else(|error| format!("{error:#}"), |()| "passed".to_owned());
    eprintln!("{}== {name}: {status} ({:.0?})", String::from_utf8_lossy(&fs::read(path)?), started.elapsed());
    result.context(name)
}

fn list_cases(root: &Path, only: &str) -> Result<Vec<String>> {
    let mut cases = Vec::new();
    for entry in fs::read_dir(root.join("tests/long/availability/cases"))? {
        cases.push(entry?.file_name().to_string_lossy().into_owned());
    }

    cases.retain(|case| case.contains(only));
    cases.sort();
    Ok(cases)
}

fn uses_postgres(case: &str) -> bool {
    case.starts_with("postgres-")
}
