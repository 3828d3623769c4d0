//! Connects a container while Docker starts it, because a job may open its only connection immediately. Docker reports
//! the process only after the command has started, but the container's cgroup lists it before its network is set up.

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::Duration;

use tracing::debug;

use super::namespace::ContainerNetwork;

/// Far shorter than the time that Docker needs between setting up the network and running the command.
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// The hierarchies of cgroup v2 and v1.
const CGROUP_ROOTS: [&str; 2] = ["/sys/fs/cgroup", "/sys/fs/cgroup/pids"];
/// Docker writes this line near the start of every container's `/etc/hosts`.
const LOOPBACK_ENTRY: &str = "\n::1\tlocalhost ";
const LOOPBACK_ENTRY_WITHOUT_LOCALHOST: &str = "\n::1\t          ";
/// Limits the read of the hosts file, because the container can write to it.
const HOSTS_READ_MAX: u64 = 4096;

/// Polls until the container has a network, and then connects it. Returns whether that succeeded before the sender of
/// `start_end` was dropped.
pub(super) fn connect_before_command(
    container: &str,
    engine_directory: Option<&Path>,
    start_end: &Receiver<()>,
) -> bool {
    while start_end.recv_timeout(POLL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
        let Some(network) = find_network(container) else { continue };
        let is_connected = network.connect().is_ok();

        if is_connected
            && let Some(directory) = engine_directory
            && let Err(error) = remove_ipv6_localhost(&directory.join("containers").join(container).join("hosts"))
        {
            debug!(container, %error, "cannot edit the container's hosts file");
        }
        return is_connected;
    }

    false
}

/// Finds nothing if Docker has a custom `cgroup-parent`.
fn find_network(container: &str) -> Option<ContainerNetwork> {
    // The paths of Docker's cgroup drivers, systemd and cgroupfs.
    let cgroups = [format!("system.slice/docker-{container}.scope"), format!("docker/{container}")];
    let mut paths = CGROUP_ROOTS.iter().flat_map(|root| cgroups.iter().map(move |cgroup| Path::new(root).join(cgroup)));

    let pids = paths.find_map(|path| fs::read_to_string(path.join("cgroup.procs")).ok())?;
    pids.lines().find_map(|pid| ContainerNetwork::open(container, pid.parse().ok()?))
}

/// With an IPv6 address, more programs would resolve `localhost` to `::1`, and miss a server that listens on `0.0.0.0`.
/// The name is overwritten in place, because the file is mounted and Docker may still append to it.
fn remove_ipv6_localhost(hosts: &Path) -> io::Result<()> {
    let file = File::options().read(true).write(true).open(hosts)?;
    let mut text = String::new();
    (&file).take(HOSTS_READ_MAX).read_to_string(&mut text)?;

    match text.find(LOOPBACK_ENTRY) {
        Some(offset) => file.write_all_at(LOOPBACK_ENTRY_WITHOUT_LOCALHOST.as_bytes(), offset as u64),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn localhost_keeps_only_its_ipv4_address() {
        let hosts = tempfile::NamedTempFile::new().unwrap();
        fs::write(&hosts, "127.0.0.1\tlocalhost\n::1\tlocalhost ip6-localhost\n10.224.1.2\tweb\n").unwrap();

        remove_ipv6_localhost(hosts.path()).unwrap();
        let expected = "127.0.0.1\tlocalhost\n::1\t          ip6-localhost\n10.224.1.2\tweb\n";
        assert_eq!(fs::read_to_string(&hosts).unwrap(), expected);
    }
}
