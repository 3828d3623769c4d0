//! Tracks the ports on which other processes of the host listen, so that no service takes one while its process
//! restarts. The leader refuses new claims of the reported ports. A port that is exposed nevertheless is *contested*:
//! it opens only after it has been free for [`RELEASE_DELAY`]. Contested ports are stored, because Orca may start before
//! the other process after a reboot. So are the ports that Orca serves: they never become contested, so that a process
//! that holds one briefly during a restart does not prolong the outage.

use std::fs;
use std::net::IpAddr;
use std::num::NonZero;
use std::path::PathBuf;
use std::time::Duration;

use orca_dataplane::socket_diagnostics::query_listeners;
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::report::network::HOST_PORTS_MAX;
use orca_model::spec::{ExposedPort, Transport};
use orca_model::time::Timestamp;
use orca_task::spawn_blocking;
use serde::{Deserialize, Serialize};
use tracing::warn;

use crate::docker::listening::read_host_listeners;

/// Longer than the restart of a daemon, and short enough to wait for when a service replaces the daemon.
pub const RELEASE_DELAY: Duration = Duration::from_secs(60);
/// How long a port is reported after it was last in use. This also covers a package upgrade.
const REPORT_PERIOD: Duration = Duration::from_secs(5 * 60);

#[derive(Debug, Default)]
pub struct HostPorts {
    /// The file of the [`PortHolders`].
    path: Option<PathBuf>,
    last_seen: SortedMap<ExposedPort, Timestamp>,
    previous_scan: SortedSet<ExposedPort>,
    /// The ports that Orca has opened. Its socket may outlive the exposure for a moment, or during a handover.
    own: SortedSet<ExposedPort>,
    holders: PortHolders,
}

/// The exposed ports by their user, as they are stored.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct PortHolders {
    served: SortedSet<ExposedPort>,
    contested: SortedSet<ExposedPort>,
}

impl HostPorts {
    /// Ports that were contested before a restart count as in use at `now`.
    pub fn load(path: Option<PathBuf>, now: Timestamp) -> HostPorts {
        // Without a readable file, contested ports are detected again.
        let bytes = path.as_ref().and_then(|path| fs::read(path).ok()).unwrap_or_default();
        let holders: PortHolders = serde_json::from_slice(&bytes).unwrap_or_default();
        let last_seen = holders.contested.iter().map(|port| (*port, now)).collect();
        HostPorts { path, last_seen, own: holders.served.clone(), holders, ..HostPorts::default() }
    }

    pub fn record_scan(&mut self, listening: SortedSet<ExposedPort>, exposed: &SortedSet<ExposedPort>, now: Timestamp) {
        self.own.retain(|port| listening.contains(port) || exposed.contains(port));

        for port in listening.difference(&self.own) {
            // The socket of a short-lived UDP client looks like that of a server.
            if port.transport == Transport::Tcp || self.previous_scan.contains(port) {
                self.last_seen.insert(*port, now);
            }
        }

        self.last_seen.retain(|_, seen_at| now.since(*seen_at) < REPORT_PERIOD);
        self.previous_scan = listening;
    }

    pub fn record_opened(&mut self, port: ExposedPort) {
        self.own.insert(port);
        self.last_seen.remove(&port);
    }

    pub fn record_in_use(&mut self, port: ExposedPort, now: Timestamp) {
        if !self.own.contains(&port) {
            self.last_seen.insert(port, now);
        }
    }

    /// Whether the port must stay closed even if it is free.
    pub fn awaits_release(&self, port: ExposedPort, now: Timestamp) -> bool {
        self.holders.contested.contains(&port)
            && self.last_seen.get(&port).is_some_and(|seen_at| now.since(*seen_at) < RELEASE_DELAY)
    }

    /// `occupied` are the exposed ports that are closed because another process holds them, or recently did.
    pub async fn store_holders(&mut self, open: &SortedSet<ExposedPort>, occupied: &SortedSet<ExposedPort>) {
        let holders = PortHolders {
            served: occupied.intersection(&self.own).chain(open).copied().collect(),
            contested: occupied.difference(&self.own).copied().collect(),
        };
        if holders == self.holders {
            return;
        }
        self.holders = holders;

        let Some(path) = self.path.clone() else { return };
        let bytes = serde_json::to_vec(&self.holders).expect("ports are strings");
        if let Ok(Err(error)) = spawn_blocking(move || orca_files::replace(&path, 0o600, &bytes)).await {
            warn!(%error, "cannot store the holders of the exposed ports");
        }
    }

    /// The ports that the host uses or used recently, lowest first.
    pub fn report(&self) -> SortedSet<ExposedPort> {
        self.last_seen.keys().copied().take(HOST_PORTS_MAX).collect()
    }
}

/// The host's ports that have a listening socket. Sockets whose address satisfies `is_ignored` are skipped.
pub fn listening_ports(is_ignored: impl Fn(IpAddr) -> bool) -> SortedSet<ExposedPort> {
    let mut ports = SortedSet::new();
    for transport in [Transport::Tcp, Transport::Udp] {
        let listeners = query_listeners(transport).unwrap_or_else(|_| read_host_listeners(transport));
        for listener in listeners.iter().filter(|listener| !is_ignored(listener.ip().to_canonical())) {
            ports.extend(NonZero::new(listener.port()).map(|number| ExposedPort { number, transport }));
        }
    }
    ports
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream, UdpSocket};

    use super::*;

    const START: Timestamp = Timestamp(1_000);

    fn port(text: &str) -> ExposedPort {
        ExposedPort::try_from(text.to_owned()).unwrap()
    }

    #[test]
    fn ports_of_other_servers_are_reported_until_they_have_been_free_for_a_while() {
        let mut ports = HostPorts::default();
        let none = SortedSet::new();
        let servers = SortedSet::from([port("53/udp"), port("2222/tcp")]);
        let listening: SortedSet<ExposedPort> = servers.iter().copied().chain([port("5432/tcp")]).collect();
        ports.record_opened(port("5432/tcp"));

        ports.record_scan(listening.iter().copied().chain([port("40000/udp")]).collect(), &none, START);
        ports.record_scan(listening, &none, START);
        ports.record_scan(none.clone(), &none, START + RELEASE_DELAY);
        assert_eq!(ports.report(), servers);

        ports.record_scan(none.clone(), &none, START + REPORT_PERIOD);
        assert_eq!(ports.report(), none);
    }

    #[tokio::test]
    async fn a_contested_port_awaits_its_release_also_after_a_restart() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("ports.json");
        let ssh = port("2222/tcp");
        let mut ports = HostPorts::load(Some(path.clone()), START);

        ports.record_in_use(ssh, START);
        assert!(!ports.awaits_release(ssh, START), "a port that was freed before it was exposed opens immediately");

        ports.store_holders(&SortedSet::new(), &SortedSet::from([ssh])).await;
        assert!(ports.awaits_release(ssh, START + Duration::from_secs(59)));
        assert!(!ports.awaits_release(ssh, START + RELEASE_DELAY));

        let restart = START + REPORT_PERIOD;
        assert!(HostPorts::load(Some(path), restart).awaits_release(ssh, restart));
    }

    #[tokio::test]
    async fn a_served_port_awaits_no_release_if_another_process_holds_it_during_restarts() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("ports.json");
        let database = port("5432/tcp");
        let exposed = SortedSet::from([database]);
        HostPorts::load(Some(path.clone()), START).store_holders(&exposed, &SortedSet::new()).await;

        for _ in 0..2 {
            let mut ports = HostPorts::load(Some(path.clone()), START);
            ports.record_in_use(database, START);
            ports.store_holders(&SortedSet::new(), &exposed).await;
            ports.record_scan(exposed.clone(), &exposed, START);

            assert!(!ports.awaits_release(database, START));
            assert_eq!(ports.report(), SortedSet::new());
        }
    }

    #[test]
    fn both_sources_list_servers_and_omit_clients() {
        let tcp_server = TcpListener::bind("[::]:0").unwrap();
        let tcp_address = tcp_server.local_addr().unwrap();
        let tcp_client = TcpStream::connect(("127.0.0.1", tcp_address.port())).unwrap();
        let udp_server = UdpSocket::bind("127.0.0.1:0").unwrap();
        let udp_address = udp_server.local_addr().unwrap();
        let udp_client = UdpSocket::bind("127.0.0.1:0").unwrap();
        udp_client.connect(udp_address).unwrap();

        for (transport, server, client) in [
            (Transport::Tcp, tcp_address, tcp_client.local_addr().unwrap()),
            (Transport::Udp, udp_address, udp_client.local_addr().unwrap()),
        ] {
            let queried = query_listeners(transport).inspect_err(|_| {
                orca_tests::docker::record_skip("the kernel lacks socket diagnostics");
            });

            for listeners in queried.into_iter().chain([read_host_listeners(transport)]) {
                assert!(listeners.contains(&server) && !listeners.contains(&client), "{listeners:?}");
            }
        }
    }
}
