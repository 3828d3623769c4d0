//! Detects the programs that tasks need, and installs their Debian packages when running as root.

use std::path::PathBuf;
use std::process::Command;

use anyhow::{Result, ensure};

use crate::process::{run_for_text, run_quietly};
use crate::tier::Tier;

/// The programs that tests start and that a minimal Debian system lacks, with their packages and the first tier that
/// needs them.
const PROGRAMS: [(&str, &str, Tier); 12] = [
    ("curl", "curl", Tier::Default),
    ("docker-registry", "docker-registry", Tier::Default),
    ("faketime", "faketime", Tier::Default),
    ("git", "git", Tier::Default),
    ("ip", "iproute2", Tier::Default),
    ("kill", "procps", Tier::Default),
    ("knotd", "knot", Tier::Default),
    ("mkfs.xfs", "xfsprogs", Tier::Full),
    ("pebble", "pebble", Tier::Default),
    ("prometheus", "prometheus", Tier::Full),
    ("restic", "restic", Tier::Default),
    ("tmux", "tmux", Tier::Default),
];
/// The package with the gRPC project's own library, for Debian's Python.
const GRPC: &str = "python3-grpcio";
/// The programs that create test machines or run on them, with their packages.
const MACHINE_PROGRAMS: [(&str, &str); 7] = [
    ("ip", "iproute2"),
    ("nft", "nftables"),
    ("curl", "curl"),
    ("ufw", "ufw"),
    ("haproxy", "haproxy"),
    ("sudo", "sudo"),
    ("systemctl", "systemd"),
];

/// Installs the missing tools that the tests of a tier start themselves.
pub fn ensure_test_programs(tier: Tier) -> Result<()> {
    let needed = PROGRAMS.into_iter().filter(|(.., first_tier)| *first_tier <= tier);
    let mut missing = missing_packages(needed.map(|(program, package, _)| (program, package)));
    if run_for_text(Command::new("/usr/bin/python3").args(["-c", "import grpc"])).is_err() {
        missing.push(GRPC);
    }

    ensure!(
        missing.is_empty() || is_root(),
        "some tests need more programs: sudo apt-get install {}",
        missing.join(" ")
    );
    install_all(&missing)
}

/// Ensures the Debian packages needed to create test machines.
pub fn ensure_machine_programs() -> Result<()> {
    ensure!(is_root(), "creating test machines requires root: sudo -E cargo xtask cluster …");
    install_all(&missing_packages(MACHINE_PROGRAMS.into_iter()))
}

fn missing_packages<'a>(programs: impl Iterator<Item = (&'a str, &'a str)>) -> Vec<&'a str> {
    programs.filter(|(program, _)| !is_installed(program)).map(|(_, package)| package).collect()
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
    install_all(&[package])
}

fn install_all(packages: &[&str]) -> Result<()> {
    if packages.is_empty() {
        return Ok(());
    }

    ensure!(is_installed("apt-get"), "apt-get is not available; install these manually: {}", packages.join(", "));
    eprintln!("installing {}", packages.join(", "));
    let mut install = Command::new("apt-get");
    install
        .args(["install", "--yes", "--no-install-recommends"])
        .args(packages)
        .env("DEBIAN_FRONTEND", "noninteractive");
    if run_quietly(&mut install).is_err() {
        // The package lists may be absent or old.
        run_quietly(Command::new("apt-get").arg("update"))?;
        run_quietly(&mut install)?;
    }
    Ok(())
}
