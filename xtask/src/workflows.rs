//! Checks the GitHub workflows with actionlint. Debian does not package it, so the check is not part of `cargo xtask ci`.

use std::env;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result};

use crate::cargo::run;
use crate::conda;
use crate::packages::{ensure_package, is_installed};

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
    conda::program(&cache.join("orca-xtask/actionlint"), "actionlint", "actionlint")
}
