//! Moves an installation from a service user, such as `orca`, to root.
//!
//! A server that still runs as that user needs its files until it exits. The commands therefore become `ExecStartPre=` lines
//! of the new unit, and run at whichever start comes next. They are idempotent, and they change the data directory last, so
//! its owner shows whether they have completed.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use super::system;

/// The files that containers mount: secrets and `[[service.file]]`.
pub const RUNTIME_DIR: &str = "/run/orca";
/// The pinned eBPF objects of all nodes on this machine.
pub const EBPF_PIN_DIR: &str = "/sys/fs/bpf/orca";
/// The default directory for keys.
pub const KEY_DIR: &str = "/etc/orca";

/// The commands that give the files of the node to root; none if root owns the data directory.
pub fn commands(data_dir: &Path) -> Vec<Vec<String>> {
    let Some(owner) = fs::metadata(data_dir).ok().map(|metadata| metadata.uid()).filter(|owner| *owner != 0) else {
        return Vec::new();
    };
    // With `/.`, a data directory that is a symbolic link is followed.
    let from = format!("--from={owner}");
    let data_dir = format!("{}/.", data_dir.display());
    let commands: [&[&str]; 3] = [
        // Not recursive: the files below keep their owners, because running containers read them.
        &["chown", "--quiet", &from, "0:0", RUNTIME_DIR],
        &["chmod", "--quiet", "700", RUNTIME_DIR],
        &["chown", "--quiet", "--recursive", "--no-dereference", &from, "0:0", EBPF_PIN_DIR, KEY_DIR, &data_dir],
    ];
    commands.map(|words| words.iter().map(|word| (*word).to_owned()).collect()).into()
}

/// Runs the commands now. No server may be running.
pub fn transfer_to_root(data_dir: &Path) {
    for command in commands(data_dir) {
        // A command also fails for a path that does not exist. The caller locks the data directory next, which checks its owner.
        let _ = system::run(&command);
    }
}
