//! Downloads packages from another Debian release, without installing them or changing the host's package lists.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result};

use crate::directory::recreate_directory;
use crate::process::run_quietly;

const ARCHIVE: &str = "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] http://deb.debian.org/debian";

/// Unpacks the packages, without their dependencies, and returns the directory that corresponds to `/`. It is inside
/// `work`, an absolute path whose contents are replaced.
pub fn unpack(suite: &str, packages: &[&str], work: &Path) -> Result<PathBuf> {
    recreate_directory(work)?;
    fs::create_dir_all(work.join("lists/partial"))?;
    fs::write(work.join("sources.list"), format!("{ARCHIVE} {suite} main\n"))?;

    run_apt(work, "update", &[])
        .and_then(|()| run_apt(work, "download", packages))
        .with_context(|| format!("cannot download {} from Debian {suite}", packages.join(" and ")))?;

    let files = work.join("files");
    for package in fs::read_dir(work)? {
        let package = package?.path();
        if package.extension().is_some_and(|extension| extension == "deb") {
            run_quietly(Command::new("dpkg").arg("--extract").args([&package, &files]))?;
        }
    }
    Ok(files)
}

/// Runs `apt-get` with the sources, package lists and cache in `work`.
fn run_apt(work: &Path, action: &str, packages: &[&str]) -> Result<()> {
    let mut apt = Command::new("apt-get");
    apt.current_dir(work).args(["-o", "Dir::Etc::sourceparts=-", "-o", "Acquire::Languages=none"]);
    for (option, name) in [("Dir::Etc::sourcelist", "sources.list"), ("Dir::State::lists", "lists"), ("Dir::Cache", "")]
    {
        apt.arg("-o").arg(format!("{option}={}", work.join(name).display()));
    }

    run_quietly(apt.arg(action).args(packages))
}
