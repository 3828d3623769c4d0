//! Provides the SSH server of the test machines. The package is unpacked into `target/sshd` and never installed,
//! because installing it would start a server on the developer's machine.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result};

use crate::directory::recreate_directory;
use crate::packages::ensure_package;
use crate::process::run_quietly;

/// The server, and its only library that the client does not need too.
const PACKAGES: [&str; 2] = ["openssh-server", "libwrap0"];

pub fn ensure_unpacked(target: &Path) -> Result<()> {
    ensure_package("ssh", "openssh-client")?;

    let directory = &target.join("sshd");
    if directory.exists() {
        return Ok(());
    }

    // The directory is renamed at the end, so that an interrupted run leaves no incomplete files.
    let partial = directory.with_extension("partial");
    recreate_directory(&partial)?;
    if download(&partial).is_err() {
        // The package lists may be absent or old.
        run_quietly(Command::new("apt-get").arg("update"))?;
        download(&partial)?;
    }

    for package in fs::read_dir(&partial)?.collect::<Result<Vec<_>, _>>()? {
        run_quietly(Command::new("dpkg").arg("--extract").arg(package.path()).arg(&partial))?;
        fs::remove_file(package.path())?;
    }
    fs::rename(&partial, directory).with_context(|| format!("cannot create {}", directory.display()))
}

fn download(directory: &Path) -> Result<()> {
    run_quietly(Command::new("apt-get").arg("download").args(PACKAGES).current_dir(directory))
}
