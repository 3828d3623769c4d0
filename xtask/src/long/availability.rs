//! Tests the loss of a server on systemd machines. Each script in `tests/availability/cases` creates its own machines.

use std::fs;
use std::path::Path;

use anyhow::{Result, ensure};

use super::script::Scripts;
use crate::cargo::run;
use crate::packages::ensure_package;

/// A case whose name starts with `postgres-` runs once with each of these releases.
const POSTGRES_MAJORS: [&str; 2] = ["15", "18"];

/// Runs the cases whose name contains `only`. All run even if one fails.
pub fn test(root: &Path, only: &str) -> Result<()> {
    let cases = list_cases(root, only)?;
    ensure!(!cases.is_empty(), "no case in tests/availability/cases has `{only}` in its name");

    let scripts = Scripts::prepare(root, "long-availability")?;
    ensure_package("knotd", "knot")?;
    ensure_package("kdig", "knot-dnsutils")?;

    if cases.iter().any(|case| uses_postgres(case)) {
        ensure_package("psql", "postgresql-client")?;
        ensure_package("minisign", "minisign")?;
        POSTGRES_MAJORS.into_iter().try_for_each(|major| scripts.build_postgres_image(major))?;
    }

    let mut failed = Vec::new();
    for case in &cases {
        let majors = if uses_postgres(case) { &POSTGRES_MAJORS[..] } else { &[""][..] };
        for major in majors {
            if run(scripts.command(&format!("tests/availability/cases/{case}")).env("POSTGRES_MAJOR", major)).is_err() {
                failed.push(format!("{case} {major}").trim_end().to_owned());
            }
        }
    }

    ensure!(failed.is_empty(), "these cases failed: {}", failed.join(", "));
    Ok(())
}

fn list_cases(root: &Path, only: &str) -> Result<Vec<String>> {
    let mut cases = Vec::new();
    for entry in fs::read_dir(root.join("tests/availability/cases"))? {
        cases.push(entry?.file_name().to_string_lossy().into_owned());
    }

    cases.retain(|case| case.contains(only));
    cases.sort();
    Ok(cases)
}

fn uses_postgres(case: &str) -> bool {
    case.starts_with("postgres-")
}
