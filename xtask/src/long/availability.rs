//! Tests the loss of a server on systemd machines. Each script in `tests/availability/cases` creates its own machines.

use std::ffi::OsString;
use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};

use crate::cargo::run;
use crate::directory::recreate_directory;
use crate::image;
use crate::packages::{ensure_machine_programs, ensure_package};
use crate::test::{ORCA_BINARY_VARIABLE, target};

/// A case whose name starts with `postgres-` runs once with each of these releases.
const POSTGRES_MAJORS: [&str; 2] = ["15", "18"];

/// Runs the cases whose name contains `only`. All run even if one fails.
pub fn test(root: &Path, only: &str) -> Result<()> {
    let cases = list_cases(root, only)?;
    ensure!(!cases.is_empty(), "no case in tests/availability/cases has `{only}` in its name");

    // A build can replace this program, after which its path is no longer reported.
    let xtask = std::env::current_exe()?;
    ensure_machine_programs()?;
    ensure_package("knotd", "knot")?;
    ensure_package("kdig", "knot-dnsutils")?;
    image::build(root)?;
    let orca = super::orca_under_test(root, "it")?;
    let output = std::path::absolute(root.join(target(root)).join("long-availability"))?;
    let search_path = install_programs(&output.join("bin"), &orca, &xtask)?;

    if cases.iter().any(|case| uses_postgres(case)) {
        ensure_package("busybox", "busybox-static")?;
        ensure_package("psql", "postgresql-client")?;
        ensure_package("minisign", "minisign")?;
        for major in POSTGRES_MAJORS {
            run(Command::new(root.join("tests/postgres/image.sh")).arg(major).arg(&output))?;
        }
    }

    let mut failed = Vec::new();
    for case in &cases {
        let majors = if uses_postgres(case) { &POSTGRES_MAJORS[..] } else { &[""][..] };
        for major in majors {
            let mut script = Command::new(root.join("tests/availability/cases").join(case));
            script.current_dir(root).env("PATH", &search_path).env(ORCA_BINARY_VARIABLE, &orca);
            script.env("SLOT", std::env::var("ORCA_BED_SLOT").unwrap_or_else(|_| "0".to_owned()));
            script.env("BED_DIR", std::path::absolute(root.join("target/cluster"))?).env("POSTGRES_MAJOR", major);
            if run(&mut script).is_err() {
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

/// Creates `orca` and `bed` in the directory, and returns a PATH that starts with it.
fn install_programs(directory: &Path, orca: &Path, xtask: &Path) -> Result<OsString> {
    recreate_directory(directory)?;
    symlink(orca, directory.join("orca"))?;
    symlink(xtask, directory.join("xtask"))?;

    let bed = directory.join("bed");
    fs::write(&bed, "#!/bin/sh\nexec xtask cluster \"$@\"\n")?;
    fs::set_permissions(&bed, fs::Permissions::from_mode(0o755))?;

    let inherited = std::env::var_os("PATH").unwrap_or_default();
    let directories = std::iter::once(directory.to_owned()).chain(std::env::split_paths(&inherited));
    Ok(std::env::join_paths(directories)?)
}
