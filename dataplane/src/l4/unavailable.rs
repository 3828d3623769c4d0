//! Why eBPF cannot be used on a node.
//!
//! The kernel returns "permission denied" for a missing capability, for a security policy and for a program that the verifier
//! rejects. The verifier's log and the capabilities of this process distinguish them.

use std::error::Error;
use std::io;
use std::iter::successors;
use std::path::PathBuf;

use aya::EbpfError;
use aya::maps::MapError;
use aya::programs::ProgramError;
use rustix::process::geteuid;
use rustix::thread::{CapabilitySet, capabilities};

/// The verifier's log ends with the rejected instruction and the reason. The result is part of every report of the node, so it
/// is kept short.
const LOG_LINES_MAX: usize = 3;
const LOG_LINE_CHARS_MAX: usize = 200;
/// The beginnings of the statistics lines that follow the reason in the verifier's log.
const STATISTICS_PREFIXES: [&str; 3] = ["processed ", "verification time ", "stack depth "];

/// Why eBPF is unavailable.
#[derive(Debug, thiserror::Error)]
pub enum Unavailable {
    #[error(
        "this process lacks {missing}, which eBPF requires; {}",
        if *is_root { "add that to the capabilities of its container or systemd unit" }
        else { "run it with `orca install-service`, or start it as root" }
    )]
    NoPermission { missing: String, is_root: bool },
    #[error(
        "{operation} was denied although this process has the capabilities for eBPF; check file permissions, SELinux, \
         AppArmor, seccomp and user namespaces"
    )]
    Denied { operation: String, source: io::Error },
    #[error("the kernel does not support {feature}")]
    Unsupported { feature: &'static str, source: io::Error },
    #[error("the kernel's verifier rejected an eBPF program: {log}")]
    Rejected { log: String },
    #[error("cannot pin eBPF objects in `{}`", path.display())]
    NoFileSystem { path: PathBuf, source: io::Error },
    #[error("no cgroup2 file system is mounted")]
    NoControlGroups,
    #[error("network device `{0}` does not exist")]
    NoDevice(String),
    #[error("cannot read the host's network configuration")]
    NoNetwork(#[source] io::Error),
    #[error("cannot attach an eBPF program")]
    NotAttached(#[source] Box<dyn Error + Send + Sync>),
    #[error("the kernel rejected the eBPF programs")]
    Refused(#[source] Box<dyn Error + Send + Sync>),
}

/// Classifies a failure to create the maps of an object.
pub fn map_error(error: EbpfError) -> Unavailable {
    match error {
        EbpfError::MapError(MapError::CreateError { io_error, .. })
            if io_error.kind() == io::ErrorKind::PermissionDenied =>
        {
            permission_error("creating an eBPF map".to_owned(), io_error)
        }
        error => rejection_error(error),
    }
}

/// Classifies a failure to load a program.
pub fn load_error(error: ProgramError) -> Unavailable {
    let ProgramError::LoadError { io_error, verifier_log } = error else { return rejection_error(error) };
    let log = last_lines(&verifier_log.to_string());
    // Without CAP_PERFMON the verifier also rejects valid programs, so a missing capability takes precedence over its log.
    match (io_error.kind() == io::ErrorKind::PermissionDenied, log.is_empty()) {
        (true, true) => permission_error("loading an eBPF program".to_owned(), io_error),
        (true, false) => missing_capabilities().unwrap_or(Unavailable::Rejected { log }),
        (false, true) => rejection_error(io_error),
        (false, false) => Unavailable::Rejected { log },
    }
}

/// Classifies "permission denied".
pub fn permission_error(operation: String, source: io::Error) -> Unavailable {
    missing_capabilities().unwrap_or(Unavailable::Denied { operation, source })
}

/// Wraps any other error from the kernel.
pub fn rejection_error(error: impl Error + Send + Sync + 'static) -> Unavailable {
    Unavailable::Refused(Box::new(error))
}

/// An error and its sources in one line.
pub fn error_chain(error: &dyn Error) -> String {
    let sources = successors(error.source(), |&source| source.source());
    sources.fold(error.to_string(), |text, source| format!("{text}: {source}"))
}

fn missing_capabilities() -> Option<Unavailable> {
    let effective = capabilities(None).ok()?.effective;
    let required = [
        ("CAP_BPF", CapabilitySet::BPF | CapabilitySet::SYS_ADMIN),
        ("CAP_PERFMON", CapabilitySet::PERFMON | CapabilitySet::SYS_ADMIN),
        ("CAP_NET_ADMIN", CapabilitySet::NET_ADMIN),
    ];
    let missing = required.into_iter().filter(|(_, any_of)| !effective.intersects(*any_of));
    let missing = missing.map(|(name, _)| name).collect::<Vec<_>>().join(", ");
    (!missing.is_empty()).then(|| Unavailable::NoPermission { missing, is_root: geteuid().is_root() })
}

fn last_lines(log: &str) -> String {
    let lines = log.lines().rev().map(str::trim).filter(is_relevant_line).take(LOG_LINES_MAX);
    let mut lines: Vec<String> = lines.map(|line| line.chars().take(LOG_LINE_CHARS_MAX).collect()).collect();
    lines.reverse();
    lines.join(" | ")
}

fn is_relevant_line(line: &&str) -> bool {
    !line.is_empty() && !STATISTICS_PREFIXES.iter().any(|start| line.starts_with(start))
}
