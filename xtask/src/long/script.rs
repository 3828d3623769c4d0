//! Runs the shell scripts that test Orca on systemd machines. `tests/long/availability/common.sh` lists what they
//! expect.

use std::ffi::OsString;
use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;

use crate::directory::recreate_directory;
use crate::image;
use crate::packages::ensure_machine_programs;
use crate::test::{ORCA_BINARY_VARIABLE, target};

pub struct Scripts {
    root: PathBuf,
    /// For downloads and results.
    pub output: PathBuf,
    orca: PathBuf,
    search_path: OsString,
}

impl Scripts {
    /// `name` is that of the output directory.
    pub fn prepare(root: &Path, name: &str) -> Result<Scripts> {
        Scripts::prepare_with(root, name, || super::orca_under_test(root, "it"))
    }

    /// `orca` returns the absolute path of the binary under test.
    pub fn prepare_with(root: &Path, name: &str, orca: impl FnOnce() -> Result<PathBuf>) -> Result<Scripts> {
        // A build can replace this program, after which its path is no longer reported.
        let xtask = std::env::current_exe()?;
        ensure_machine_programs()?;
        image::build(root)?;
        let orca = orca()?;

        let output = std::path::absolute(root.join(target(root)).join(name))?;
        let search_path = install_programs(&output.join("bin"), &orca, &xtask)?;
        Ok(Scripts { root: std::path::absolute(root)?, output, orca, search_path })
    }

    /// Lets the scripts find the programs in this directory before all others.
    pub fn prepend_search_path(&mut self, directory: PathBuf) -> Result<()> {
        let directories = std::iter::once(directory).chain(std::env::split_paths(&self.search_path));
        self.search_path = std::env::join_paths(directories)?;
        Ok(())
    }

    /// `path` is relative to the repository root.
    pub fn command(&self, path: &str) -> Command {
        let mut script = Command::new(self.root.join(path));
        script.current_dir(&self.root).env("PATH", &self.search_path).env(ORCA_BINARY_VARIABLE, &self.orca);
        script
    }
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
