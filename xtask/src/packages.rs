//! Detects the programs that tasks need, and installs their Debian packages when running as root.

use std::path::PathBuf;
use std::process::Command;

use anyhow::{Result, ensure};

use crate::process::{run_for_text, run_quietly};

/// The programs that tests start and that a minimal Debian system lacks, with their packages.
const PROGRAMS: [(&str, &str); 11] = [
    ("curl", "curl"),
    ("docker-registry", "docker-registry"),
    ("faketime", "faketime"),
    ("git", "git"),
    ("kill", "procps"),
    ("knotd", "knot"),
    ("mkfs.xfs", "xfsprogs"),
    ("pebble", "pebble"),
    ("prometheus", "prometheus"),
    ("restic", "restic"),
    ("tmux", "tmux"),
];
/// The package with the gRPC project's own library, for Debian's Python.
const GRPC: &str = "python3-grpcio";

/// Installs the missing tools that tests start themselves.
pub fn ensure_test_programs() -> Result<()> {
    let has_grpc = run_for_text(Command::new("/usr/bin/python3").args(["-c", "import grpc"])).is_ok();
    let missing = PROGRAMS.into_iter().filter(|(program, _)| !is_installed(program)).map(|(_, package)| package);
    for package in missing.chain((!has_grpc).then_some(GRPC)) {
        ensure!(is_root(), "some tests need `{package}`: sudo apt-get install {package}");
        install(package)?;
    }
    Ok(())
}

/// Ensures the Debian packages needed to create test machines. Each is detected by one of its binaries.
pub fn ensure_machine_programs() -> Result<()> {
    ensure!(is_root(), "creating test machines requires root: sudo -E cargo xtask cluster …");
    for (program, package) in [
        ("ip", "iproute2"),
        ("nft", "nftables"),
        ("curl", "curl"),
        ("ufw", "ufw"),
        ("haproxy", "haproxy"),
        ("sudo", "sudo"),
        ("systemctl", "systemd"),
    ] {
        ensure_package(program, package)?;
    }
    Ok(())
}

/// Installs a Debian package unless this binary from it is present.
pub fn ensure_package(program: &str, package: &str) -> Result<()> {
    if is_installed(program) {
        return Ok(());
    }
    ensure!(is_root(), "`{program}` is missing: sudo apt-get install {package}");
    install(package)
}

pub fn is_root() -> bool {
    run_for_text(Command::new("id").arg("-u")).is_ok_and(|id| id.trim() == "0")
}

pub fn is_installed(program: &str) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    // An ordinary user's PATH may lack the directories of daemons.
    let daemon_directories = ["/usr/sbin", "/usr/local/sbin"].map(PathBuf::from);
    std::env::split_paths(&path).chain(daemon_directories).any(|directory| directory.join(program).is_file())
}

pub fn install(package: &str) -> Result<()> {
    ensure!(is_installed("apt-get"), "{package} is missing and apt-get is not available; install it manually");
    let mut install = Command::new("apt-get");
    install.args(["install", "--yes", "--no-install-recommends", package]).env("DEBIAN_FRONTEND", "noninteractive");
    if run_quietly(&mut install).is_err() {
        // The package lists may be absent or old.
        run_quietly(Command::new("apt-get").arg("update"))?;
        run_quietly(&mut install)?;
    }
    Ok(())
}
