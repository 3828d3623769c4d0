//! Listeners that stand for the network outside a rehearsal: on the test's own side of the switch, and a local resolver.

use std::fs;
use std::net::{TcpListener, UdpSocket};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use orca_model::collections::SortedMap;

use crate::support::{Cluster, WAIT_TIMEOUT, wait_until};

/// Selects a resolver on the machine itself, as systemd-resolved does.
pub const USE_LOCAL_RESOLVER: &str = "rm -f /etc/resolv.conf; echo nameserver 127.0.0.53 >/etc/resolv.conf";

pub struct Outside {
    tcp: TcpListener,
    udp: UdpSocket,
}

impl Outside {
    pub fn listen(machines: &Cluster) -> Outside {
        let address = (machines.testbed().host(), 0);
        let outside = Outside { tcp: TcpListener::bind(address).unwrap(), udp: UdpSocket::bind(address).unwrap() };

        outside.tcp.set_nonblocking(true).unwrap();
        outside.udp.set_nonblocking(true).unwrap();
        outside
    }

    /// The number of TCP connections and UDP datagrams that arrive from two containers of the machine: one on a bridge, and
    /// one in the host's network. It is 4 without isolation.
    pub fn count_arrivals(&self, machines: &Cluster, machine: u8) -> usize {
        let targets = format!("tcp:{} udp:{}", self.tcp.local_addr().unwrap(), self.udp.local_addr().unwrap());
        let script = format!(
            "docker run --rm orca-test/app:1 reach {targets} & docker run --rm --network=host orca-test/app:1 reach {targets}
            wait $!"
        );
        machines.shell(machine, &script);

        let connections = std::iter::from_fn(|| self.tcp.accept().ok()).count();
        connections + std::iter::from_fn(|| self.udp.recv(&mut [0; 512]).ok()).count()
    }
}

/// Starts the resolver of [`USE_LOCAL_RESOLVER`], and waits until it responds to the lookup for an image pull. It reports that
/// names do not exist, so a temporary failure means that a query has not reached it.
pub fn start_local_resolver(machines: &Cluster, machine: u8) {
    machines.shell(machine, "docker run --detach --network=host orca-test/app:1 resolver 127.0.0.53:53");
    wait_until("the lookup of a registry", WAIT_TIMEOUT, || {
        machines.shell(machine, "docker pull registry.example.test/app 2>&1 || true").contains("no such host")
    });
}

/// The modification times of a directory and of everything in it. Those of the directories also reveal a file that existed
/// only briefly, such as a lock.
pub fn modification_times(path: &Path) -> SortedMap<PathBuf, SystemTime> {
    let mut times = SortedMap::from([(path.to_owned(), fs::metadata(path).unwrap().modified().unwrap())]);
    for entry in fs::read_dir(path).into_iter().flatten() {
        times.extend(modification_times(&entry.unwrap().path()));
    }
    times
}
