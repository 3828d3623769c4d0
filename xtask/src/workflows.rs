//! Checks the GitHub workflows with actionlint. Debian does not package it, so the check is not part of `cargo xtask ci`.

use std::env;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};

use crate::cargo::run;
use crate::docker::{ensure_package, is_installed};

pub fn check(root: &Path) -> Result<()> {
    // Without shellcheck, actionlint silently skips the scripts in `run` steps.
    ensure_package("shellcheck", "shellcheck")?;
    run(Command::new(actionlint()?).current_dir(root))?;
    eprintln!("actionlint found no problems");
    Ok(())
}

/// Finds actionlint on `PATH`, or installs it from conda-forge into the user's cache directory.
fn actionlint() -> Result<PathBuf> {
    if is_installed("actionlint") {
        return Ok("actionlint".into());
    }
    let cache = env::var_os("XDG_CACHE_HOME").map(PathBuf::from).filter(|cache| cache.is_absolute());
    let cache = cache.or_else(|| Some(env::home_dir()?.join(".cache"))).context("HOME is not set")?;
    let prefix = cache.join("orca-xtask/actionlint");
    let binary = prefix.join("bin/actionlint");
    if !binary.is_file() {
        ensure!(is_installed("micromamba"), "actionlint is not installed; install it, or micromamba to download it");
        let mut create = Command::new("micromamba");
        create.args(["create", "--yes", "--quiet", "--override-channels", "--channel", "conda-forge", "--prefix"]);
        run(create.arg(&prefix).arg("actionlint"))?;
    }
    Ok(binary)
}
