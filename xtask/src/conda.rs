//! Installs programs that Debian 12 lacks from conda-forge.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Result, ensure};

use crate::cargo::run;
use crate::packages::is_installed;

/// Returns the path of a program below `prefix`, and installs its package there if it is missing.
pub fn program(prefix: &Path, package: &str, name: &str) -> Result<PathBuf> {
    let program = prefix.join("bin").join(name);
    if !program.is_file() {
        ensure!(is_installed("micromamba"), "micromamba is needed to download {name}; install it");
        let mut create = Command::new("micromamba");
        create.args(["create", "--yes", "--quiet", "--override-channels", "--channel", "conda-forge", "--prefix"]);
        run(create.arg(prefix).arg(package))?;
    }
    Ok(program)
}
