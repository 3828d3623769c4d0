//! The setting of `orca dataplane on` and `off`, which enables eBPF on this node. It is a local file, not cluster state, so
//! it survives a restart and can be changed without a running server, a leader or a connection to the cluster.

use std::path::{Path, PathBuf};
use std::{fs, io};

use orca_dataplane::l4::Kernel;
use orca_dataplane::l4::direct::Direct;
use tokio::task::spawn_blocking;
use tracing::warn;

/// Where nodes keep what they have put into the kernel: on the BPF file system.
const PINS: &str = "/sys/fs/bpf/orca";
/// The same directory as a systemd service sees it that is not root's: that file system lets nobody else in.
pub const PINS_OF_SERVICE: &str = "/run/orca/bpf";
/// It is there while the kernel is not to be used. What it says is for people.
const FILE: &str = "dataplane-off";
const TEXT: &str = "`orca dataplane off` created this file, and `orca dataplane on` removes it.\n";

#[derive(Debug, Clone)]
pub struct EbpfSwitch {
    /// The agent's own directory.
    directory: PathBuf,
}

impl EbpfSwitch {
    pub fn of(directory: PathBuf) -> EbpfSwitch {
        // Its name decides where the pins are.
        EbpfSwitch { directory: std::path::absolute(&directory).unwrap_or(directory) }
    }

    /// By the directory: a node that joins anew from it finds what the node before has left in the kernel.
    pub fn pins(&self) -> PathBuf {
        let mounts = fs::read_to_string("/proc/self/mounts").unwrap_or_default();
        let is_service = mounts.lines().any(|mount| mount.split(' ').nth(1) == Some(PINS_OF_SERVICE));
        let all = Path::new(if is_service { PINS_OF_SERVICE } else { PINS });
        all.join(format!("{:08x}", crc32c::crc32c(self.directory.as_os_str().as_encoded_bytes())))
    }

    /// The same for connections between containers.
    pub fn pins_of_containers(&self) -> PathBuf {
        let mut pins = self.pins().into_os_string();
        pins.push("-direct");
        pins.into()
    }

    /// Whether there is, or was, a node of this directory.
    pub fn has_node(&self) -> bool {
        self.directory.exists() || self.pins().exists() || self.pins_of_containers().exists()
    }

    pub fn is_off(&self) -> bool {
        self.directory.join(FILE).exists()
    }

    /// From now on; a server that runs follows within a second.
    pub fn turn(&self, on: bool) -> io::Result<()> {
        let file = self.directory.join(FILE);
        if on {
            return match fs::remove_file(file) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
                _ => Ok(()),
            };
        }
        match fs::write(file, TEXT) {
            // Orca was removed from this machine, and nobody reads it.
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    /// Takes everything of the node out of the kernel, whether its server runs or not.
    pub fn clear(&self) -> io::Result<()> {
        Direct::remove(&self.pins_of_containers())?;
        Kernel::remove(&self.pins())
    }
}

/// Takes out of the kernel what is kept under these pins, by this process or by one before it.
pub async fn take_out<K: Send + 'static>(kernel: Option<K>, pins: PathBuf, remove: fn(&Path) -> io::Result<()>) {
    if kernel.is_none() && !pins.exists() {
        return;
    }
    let place = pins.clone();
    let removed = spawn_blocking(move || {
        drop(kernel);
        remove(&pins)
    });
    if let Ok(Err(error)) = removed.await {
        warn!(%error, pins = %place.display(), "cannot remove Orca's eBPF programs from the kernel");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_stays_as_it_was_turned() {
        let directory = tempfile::tempdir().unwrap();
        let switch = || EbpfSwitch::of(directory.path().to_owned());
        assert!(!switch().is_off());
        for (on, times) in [(false, 2), (true, 2)] {
            (0..times).for_each(|_| switch().turn(on).unwrap());
            assert_eq!(switch().is_off(), !on);
        }
        let removed = EbpfSwitch::of(directory.path().join("removed"));
        removed.turn(false).unwrap();
        removed.clear().unwrap();
        assert!(!removed.has_node());
    }
}
