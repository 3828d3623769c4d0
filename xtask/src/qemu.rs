//! Set-up for the test that boots Debian 12's kernel under qemu (`dataplane/tests/it/l4/qemu.rs`). The kernel package is
//! downloaded and unpacked into `target/qemu`; it is never installed.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};

use crate::directory::recreate_directory;
use crate::packages::{ensure_machine_programs, ensure_package};
use crate::process::{run_for_text, run_quietly};

/// The environment variable that makes the test skip itself. Its value is the reason.
pub const SKIP_VARIABLE: &str = "ORCA_TEST_SKIP_QEMU";
/// Programs that the test runs, and their packages.
const PROGRAMS: [(&str, &str); 4] =
    [("qemu-system-x86_64", "qemu-system-x86"), ("busybox", "busybox-static"), ("cpio", "cpio"), ("tc", "iproute2")];
/// Depends on the current kernel package. The cloud flavor is a third of the size of the generic one.
const METAPACKAGE: &str = "linux-image-cloud-amd64";
const KERNEL_PREFIX: &str = "linux-image-6.1.";

/// Installs the programs and unpacks the kernel below cargo's target directory, unless that was done before.
pub fn ensure_guest(target: &Path) -> Result<()> {
    // The test creates network namespaces, as the tests of several machines do.
    ensure_machine_programs()?;
    ensure!(
        std::env::consts::ARCH == "x86_64",
        "the qemu test requires an x86-64 host, because the guest runs the host's binaries"
    );
    for (program, package) in PROGRAMS {
        ensure_package(program, package)?;
    }

    let directory = &target.join("qemu");
    if directory.exists() {
        return Ok(());
    }

    // The directory is renamed at the end, so that an interrupted run leaves no incomplete kernel.
    let partial = directory.with_extension("partial");
    recreate_directory(&partial)?;
    if download(&partial).is_err() {
        // The package lists may be absent or old.
        run_quietly(Command::new("apt-get").arg("update"))?;
        download(&partial)?;
    }

    let package = fs::read_dir(&partial)?.next().context("apt-get downloaded no kernel package")??.path();
    run_quietly(Command::new("dpkg").arg("--extract").args([&package, &partial]))?;
    fs::remove_file(package)?;
    fs::rename(&partial, directory).with_context(|| format!("cannot create {}", directory.display()))
}

fn download(to: &Path) -> Result<()> {
    let dependencies = run_for_text(Command::new("apt-cache").args(["depends", METAPACKAGE]))?;
    let package = dependencies.split_whitespace().find(|word| word.starts_with(KERNEL_PREFIX));
    let package =
        package.with_context(|| format!("{METAPACKAGE} does not provide Linux 6.1; the test needs Debian 12"))?;
    run_quietly(Command::new("apt-get").args(["download", package]).current_dir(to))
}
