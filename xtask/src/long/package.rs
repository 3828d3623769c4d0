//! Tests each way to install Orca on a new systemd machine. The scripts are in `tests/long/package`.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;
use clap::ValueEnum;

use super::script::Scripts;
use crate::cargo::{cargo, run};
use crate::cluster::run_script;
use crate::directory::recreate_directory;
use crate::packages::ensure_package;
use crate::test::{ORCA_BINARY_VARIABLE, target};

const OUTPUT: &str = "long-package";

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Method {
    /// The Debian package, including its upgrade and removal
    Deb,
    /// The archive, through install.sh
    Archive,
    /// `cargo install --git`
    Cargo,
}

pub fn test(root: &Path, only: &[Method]) -> Result<()> {
    let methods = if only.is_empty() { Method::value_variants() } else { only };
    let output = std::path::absolute(root.join(target(root)).join(OUTPUT))?;

    if methods.contains(&Method::Deb) || methods.contains(&Method::Archive) {
        let release = output.join("release");
        let scripts = Scripts::prepare_with(root, OUTPUT, || build_release(root, &release))?;
        ensure_package("minisign", "minisign")?;

        if methods.contains(&Method::Deb) {
            ensure_package("lintian", "lintian")?;
            run_script(root, scripts.command("tests/long/package/deb.sh").arg(&release))?;
        }
        if methods.contains(&Method::Archive) {
            run_script(root, scripts.command("tests/long/package/archive.sh").arg(&release))?;
        }
    }

    if methods.contains(&Method::Cargo) {
        let scripts = Scripts::prepare_with(root, OUTPUT, || install_with_cargo(root, &output.join("cargo")))?;
        run_script(root, &mut scripts.command("tests/long/package/cargo.sh"))?;
    }
    Ok(())
}

/// Writes a release to `out`, and returns the path of its binary.
fn build_release(root: &Path, out: &Path) -> Result<PathBuf> {
    let mut dist = Command::new(std::env::current_exe()?);
    dist.arg("dist").arg("--out").arg(out);
    let given = std::env::var_os(ORCA_BINARY_VARIABLE).map(PathBuf::from);
    if let Some(orca) = &given {
        dist.arg("--binary").arg(orca);
    }

    run(&mut dist)?;
    Ok(std::path::absolute(given.unwrap_or_else(|| root.join(target(root)).join("dist/orca")))?)
}

/// Installs the last commit below `prefix`, and returns the path of the binary.
fn install_with_cargo(root: &Path, prefix: &Path) -> Result<PathBuf> {
    recreate_directory(prefix)?;
    let repository = format!("file://{}", std::path::absolute(root)?.display());

    // A user's build has neither the working directory nor the settings of this checkout.
    let mut install = cargo(Path::new("/"), &["install", "--locked", "--git", &repository, "orca", "--root"]);
    run(install.arg(prefix).env_remove("CARGO_TARGET_DIR"))?;
    Ok(prefix.join("bin/orca"))
}
