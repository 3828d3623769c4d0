//! The setting of `orca dataplane on` and `off`, which enables eBPF on this node. It is a local file, not cluster state, so
//! it survives a restart and can be changed without a running server, a leader or a connection to the cluster.

use std::path::{Path, PathBuf};
use std::{fs, io};

use orca_dataplane::l4::EbpfBalancer;
use orca_dataplane::l4::direct::Direct;
use orca_dataplane::nftables::Table;
use orca_dataplane::tunnel::Tunnel;
use orca_dataplane::{bridges, tproxy};
use orca_task::spawn_blocking;
use tracing::warn;

/// The directory on the BPF file system where nodes pin their eBPF objects.
const PIN_DIRECTORY: &str = "/sys/fs/bpf/orca";
/// The same directory as seen by a non-root systemd service, because only root can access that file system.
pub const SERVICE_PIN_DIRECTORY: &str = "/run/orca/bpf";
/// This file exists while eBPF is disabled. Its content is only informational.
const DISABLED_MARKER_FILE: &str = "dataplane-off";
const DISABLED_MARKER_TEXT: &str = "`orca dataplane off` created this file, and `orca dataplane on` removes it.\n";

#[derive(Debug, Clone)]
pub struct EbpfSwitch {
    /// The agent's own directory.
    directory: PathBuf,
}

impl EbpfSwitch {
    pub fn in_directory(directory: PathBuf) -> EbpfSwitch {
        // The directory's path determines the location of the pins.
        EbpfSwitch { directory: std::path::absolute(&directory).unwrap_or(directory) }
    }

    /// The directory of the pinned eBPF objects for exposed ports. It is derived from the agent's directory, so a node
    /// that rejoins from that directory finds the previous node's eBPF state.
    pub fn pins(&self) -> PathBuf {
        let mounts = fs::read_to_string("/proc/self/mounts").unwrap_or_default();
        let is_service = mounts.lines().any(|mount| mount.split(' ').nth(1) == Some(SERVICE_PIN_DIRECTORY));
        let root = Path::new(if is_service { SERVICE_PIN_DIRECTORY } else { PIN_DIRECTORY });
        root.join(self.directory_hash())
    }

    /// The nftables table that serves virtual addresses without eBPF.
    pub fn tproxy_table(&self) -> Table {
        tproxy::table(&self.directory_hash())
    }

    /// The nftables table for the node's project networks. It does not depend on eBPF.
    pub fn bridge_table(&self) -> Table {
        bridges::table(&self.directory_hash())
    }

    fn directory_hash(&self) -> String {
        format!("{:08x}", crc32c::crc32c(self.directory.as_os_str().as_encoded_bytes()))
    }

    /// The directory of the pinned eBPF objects for connections between containers.
    pub fn direct_connection_pins(&self) -> PathBuf {
        let mut pins = self.pins().into_os_string();
        pins.push("-direct");
        pins.into()
    }

    /// The directory of the pinned eBPF objects for the tunnel between nodes.
    pub fn tunnel_pins(&self) -> PathBuf {
        let mut pins = self.pins().into_os_string();
        pins.push("-tunnel");
        pins.into()
    }

    /// Whether this directory belongs, or belonged, to a node.
    pub fn has_node(&self) -> bool {
        self.directory.exists()
            || self.pins().exists()
            || self.direct_connection_pins().exists()
            || self.tunnel_pins().exists()
    }

    pub fn is_ebpf_disabled(&self) -> bool {
        self.directory.join(DISABLED_MARKER_FILE).exists()
    }

    /// Enables or disables eBPF. A running server applies the change within a second.
    pub fn set_enabled(&self, is_enabled: bool) -> io::Result<()> {
        let file = self.directory.join(DISABLED_MARKER_FILE);
        if is_enabled {
            return match fs::remove_file(file) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
                _ => Ok(()),
            };
        }

        match fs::write(file, DISABLED_MARKER_TEXT) {
            // `NotFound` means that Orca was removed from this machine, so nothing reads the setting.
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    /// Removes all of the node's eBPF state from the kernel, whether or not its server is running.
    pub fn clear(&self) -> io::Result<()> {
        Direct::remove(&self.direct_connection_pins())?;
        Tunnel::remove(&self.tunnel_pins())?;
        EbpfBalancer::remove(&self.pins())
    }
}

/// Removes from the kernel the objects that this process or an earlier one pinned here.
pub async fn remove_from_kernel<K: Send + 'static>(
    programs: Option<K>,
    pins: PathBuf,
    remove: fn(&Path) -> io::Result<()>,
) {
    if programs.is_none() && !pins.exists() {
        return;
    }

    let logged_path = pins.clone();
    let removed = spawn_blocking(move || {
        drop(programs);
        remove(&pins)
    });

    if let Ok(Err(error)) = removed.await {
        warn!(%error, pins = %logged_path.display(), "cannot remove Orca's eBPF programs from the kernel");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_setting_persists_and_changing_it_is_idempotent() {
        let directory = tempfile::tempdir().unwrap();
        let switch = || EbpfSwitch::in_directory(directory.path().to_owned());
        assert!(!switch().is_ebpf_disabled());
        for (is_enabled, times) in [(false, 2), (true, 2)] {
            (0..times).for_each(|_| switch().set_enabled(is_enabled).unwrap());
            assert_eq!(switch().is_ebpf_disabled(), !is_enabled);
        }

        let removed = EbpfSwitch::in_directory(directory.path().join("removed"));
        removed.set_enabled(false).unwrap();
        removed.clear().unwrap();
        assert!(!removed.has_node());
    }
}
