//! Downloads packages from another Debian release, without installing them or changing the host's package lists.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result};

use crate::docker::{renew, run};

const ARCHIVE: &str = "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] http://deb.debian.org/debian";

/// Unpacks the packages, without their dependencies, and returns the directory that corresponds to `/`. It is inside
/// `work`, an absolute path whose contents are replaced.
pub fn unpack(suite: &str, packages: &[&str], work: &Path) -> Result<PathBuf> {
    renew(work)?;
    fs::create_dir_all(work.join("lists/partial"))?;
    fs::write(work.join("sources.list"), format!("{ARCHIVE} {suite} main\n"))?;
    let apt = |action: &str, packages: &[&str]| {
        let mut apt = Command::new("apt-get");
        apt.current_dir(work).args(["-o", "Dir::Etc::sourceparts=-", "-o", "Acquire::Languages=none"]);
        for (option, name) in
            [("Dir::Etc::sourcelist", "sources.list"), ("Dir::State::lists", "lists"), ("Dir::Cache", "")]
        {
            apt.arg("-o").arg(format!("{option}={}", work.join(name).display()));
        }
        run(apt.arg(action).args(packages))
    };
    apt("update", &[])
        .and_then(|()| apt("download", packages))
        .with_context(|| format!("cannot download {} from Debian {suite}", packages.join(" and ")))?;
    let files = work.join("files");
    for package in fs::read_dir(work)? {
        let package = package?.path();
        if package.extension().is_some_and(|extension| extension == "deb") {
            run(Command::new("dpkg").arg("--extract").args([&package, &files]))?;
        }
    }
    Ok(files)
}
