//! Repairs the sockets of containers whose replica is gone. The eBPF connect hooks select a replica only once for each
//! socket, and nothing is between the two containers to notice its loss.
//!
//! - A connected UDP socket is connected again to the address that the application requested, so that it follows the
//!   service. Clients such as StatsD's connect once and would never see an error.
//! - A TCP connection to a lost node is reset. It would otherwise hang for minutes, or indefinitely if it is idle.
//! - A TCP connection to a [withdrawn](orca_cluster::reachability::withdrawal) replica on a dead node is reset.
//! - A TCP connection to a [replaced primary](orca_cluster::reachability::primary) is reset.
//!
//! All act on a duplicate of the application's descriptor, so they need no kernel option.

use std::net::{IpAddr, Ipv4Addr, Shutdown, SocketAddr};
use std::os::fd::{OwnedFd, RawFd};
use std::{fs, io};

use ipnet::Ipv4Net;
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::spec::Transport;
use orca_task::spawn_blocking;
use rustix::net::connect_unspec;
use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, pidfd_getfd, pidfd_open};
use socket2::Socket;
use tokio::sync::watch;
use tracing::{debug, info};

use crate::docker::listening::{connections, parse_connected_sockets, parse_listening_addresses};
use crate::network::namespace::Namespace;

/// The containers to examine, and the state of their possible destinations.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Destinations {
    /// The network namespaces of the client containers.
    pub callers: SortedSet<Namespace>,
    /// The networks that contain the addresses of replicas.
    pub networks: Vec<Ipv4Net>,
    /// The replicas that the connect hooks select.
    pub replicas: SortedSet<Ipv4Addr>,
    /// The container address ranges of the nodes that are lost.
    pub lost_node_ranges: SortedSet<Ipv4Net>,
}

impl Destinations {
    /// Whether a socket may have become stale since `previous`. This is assumed at the first update, which has the
    /// containers of the previous Orca process.
    fn may_be_stale_since(&self, previous: &Destinations) -> bool {
        previous.callers.is_empty()
            || !previous.replicas.is_subset(&self.replicas)
            || !self.lost_node_ranges.is_subset(&previous.lost_node_ranges)
    }

    fn is_stale(&self, transport: Transport, remote: IpAddr) -> bool {
        let IpAddr::V4(remote) = remote.to_canonical() else { return false };
        match transport {
            Transport::Tcp => self.lost_node_ranges.iter().any(|block| block.contains(&remote)),
            Transport::Udp => {
                self.networks.iter().any(|network| network.contains(&remote)) && !self.replicas.contains(&remote)
            }
        }
    }
}

/// Repairs sockets after each change, until the sender is dropped.
pub async fn run(mut changes: watch::Receiver<Destinations>) {
    let mut previous = Destinations::default();
    while changes.changed().await.is_ok() {
        let current = changes.borrow_and_update().clone();
        if current.may_be_stale_since(&previous) {
            let destinations = current.clone();
            if let Err(error) = spawn_blocking(move || repair_all(&destinations)).await {
                debug!(%error, "cannot examine the sockets of containers");
            }
        }
        previous = current;
    }
}

fn repair_all(destinations: &Destinations) {
    let tables = [("udp", Transport::Udp), ("udp6", Transport::Udp), ("tcp", Transport::Tcp), ("tcp6", Transport::Tcp)];
    // Reading a TCP table walks the connections of the whole machine.
    let tables = &tables[..if destinations.lost_node_ranges.is_empty() { 2 } else { 4 }];

    for caller in destinations.callers.iter().filter(|caller| caller.is_alive()) {
        let mut stale = SortedMap::new();
        for &(table, transport) in tables {
            let text = read_socket_table(caller.pid, table);
            let sockets =
                parse_connected_sockets(&text).filter(|(remote, _)| destinations.is_stale(transport, remote.ip()));
            stale.extend(sockets.map(|(remote, inode)| (inode, (transport, remote))));
        }
        repair_sockets(caller.processes(), stale);
    }
}

/// Resets the TCP connections that containers, the proxy and the forwarder have opened to these addresses.
pub fn reset_outgoing(callers: &SortedSet<Namespace>, addresses: &SortedSet<IpAddr>) {
    for caller in callers.iter().filter(|caller| caller.is_alive()) {
        repair_sockets(caller.processes(), find_outgoing(caller.pid, addresses));
    }

    let own_pid = std::process::id();
    repair_sockets(std::iter::once(own_pid), find_outgoing(own_pid, addresses));
}

/// The TCP connections to these addresses in a process's network namespace, by inode. Accepted connections are omitted: a
/// replica that has lost a name may still be a client, such as a database that replicates from its successor.
fn find_outgoing(pid: u32, addresses: &SortedSet<IpAddr>) -> SortedMap<u64, (Transport, SocketAddr)> {
    let tables = ["tcp", "tcp6"].map(|table| read_socket_table(pid, table));
    let listeners = tables.iter().flat_map(|table| parse_listening_addresses(table));
    let listening_ports: SortedSet<u16> = listeners.map(|address| address.port()).collect();

    let open = tables.iter().flat_map(|table| connections(table));
    let clients: SortedSet<SocketAddr> =
        open.filter_map(|(local, remote)| listening_ports.contains(&local.port()).then_some(remote)).collect();

    let sockets = tables.iter().flat_map(|table| parse_connected_sockets(table));
    sockets
        .filter(|(remote, _)| addresses.contains(&remote.ip().to_canonical()) && !clients.contains(remote))
        .map(|(remote, inode)| (inode, (Transport::Tcp, remote)))
        .collect()
}

/// A kernel without IPv6 lacks some of the tables.
fn read_socket_table(pid: u32, table: &str) -> String {
    fs::read_to_string(format!("/proc/{pid}/net/{table}")).unwrap_or_default()
}

/// The keys of `stale` are the inodes of the sockets.
fn repair_sockets(processes: impl Iterator<Item = u32>, mut stale: SortedMap<u64, (Transport, SocketAddr)>) {
    if stale.is_empty() {
        return;
    }

    let mut resets = 0;
    for (pid, descriptor, inode) in processes.flat_map(list_sockets) {
        let Some((transport, remote)) = stale.remove(&inode) else { continue };
        let repaired = duplicate(pid, descriptor, inode).map(Socket::from).and_then(|socket| match transport {
            // The hooks report the requested address, and then select a replica for it.
            Transport::Udp => socket.connect(&socket.peer_addr()?),
            Transport::Tcp => reset(&socket),
        });
        match repaired {
            Ok(()) => resets += usize::from(transport == Transport::Tcp),
            Err(error) => debug!(pid, %remote, %error, "cannot repair a socket whose replica is gone"),
        }
    }

    if resets > 0 {
        info!(count = resets, "reset connections to replicas that are unreachable or were replaced");
    }
}

/// Has the same effect as a reset from the peer: one call fails with `ECONNRESET`, and later reads return end of file.
fn reset(socket: &Socket) -> io::Result<()> {
    // Some kernels refuse this while a thread waits on the socket.
    let disconnected = connect_unspec(socket);
    // Reads would otherwise fail with `ENOTCONN`. libpq does not treat that as a lost connection, so a pool would reuse
    // it indefinitely. On a disconnected socket, the shutdown takes effect although it returns an error.
    let shut_down = socket.shutdown(Shutdown::Both);
    disconnected.or(shut_down)
}

/// The process, the descriptor and the inode of each socket that a process has open.
fn list_sockets(pid: u32) -> impl Iterator<Item = (u32, RawFd, u64)> {
    fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten().filter_map(move |entry| {
        let target = fs::read_link(entry.path()).ok()?;
        let inode = target.to_str()?.strip_prefix("socket:[")?.strip_suffix(']')?.parse().ok()?;
        Some((pid, entry.file_name().to_str()?.parse().ok()?, inode))
    })
}

/// Fails if the descriptor has been reused for another file.
fn duplicate(pid: u32, descriptor: RawFd, inode: u64) -> io::Result<OwnedFd> {
    let pid = i32::try_from(pid).ok().and_then(Pid::from_raw).ok_or(io::ErrorKind::InvalidInput)?;
    let file = pidfd_getfd(pidfd_open(pid, PidfdFlags::empty())?, descriptor, PidfdGetfdFlags::empty())?;
    if rustix::fs::fstat(&file)?.st_ino == inode { Ok(file) } else { Err(io::ErrorKind::NotFound.into()) }
}

#[cfg(test)]
mod tests {
    use std::io::{Read as _, Write as _};
    use std::net::{TcpListener, TcpStream};

    use orca_model::network::overlay::CONTAINER_CIDR;

    use super::*;

    fn block(second: u8) -> Ipv4Net {
        Ipv4Net::new(Ipv4Addr::new(10, second, 0, 0), 16).unwrap()
    }

    #[test]
    fn udp_destinations_are_lost_with_their_replica_and_tcp_only_with_their_node() {
        let replicas = [Ipv4Addr::new(10, 225, 1, 2)].into();
        let networks = vec![CONTAINER_CIDR];
        let lost_node_ranges = [block(226)].into();
        let destinations = Destinations { networks, replicas, lost_node_ranges, ..Destinations::default() };
        let is_stale = |remote: &str| {
            [Transport::Udp, Transport::Tcp].map(|transport| destinations.is_stale(transport, remote.parse().unwrap()))
        };
        assert_eq!(is_stale("10.225.1.2"), [false, false]);
        // A draining replica keeps its TCP connections.
        assert_eq!(is_stale("10.225.1.3"), [true, false]);
        assert_eq!(is_stale("::ffff:10.226.1.2"), [true, true]);
        assert_eq!(is_stale("192.0.2.1"), [false, false]);
    }

    #[test]
    fn sockets_are_examined_only_when_a_destination_is_lost() {
        let callers = [Namespace::open(std::process::id()).unwrap().0].into();
        let replicas = [Ipv4Addr::new(10, 225, 1, 2)].into();
        let previous = Destinations { callers, replicas, ..Destinations::default() };
        assert!(previous.may_be_stale_since(&Destinations::default()));

        let mut grown = previous.clone();
        grown.replicas.insert(Ipv4Addr::new(10, 225, 1, 3));
        assert!(!grown.may_be_stale_since(&previous) && previous.may_be_stale_since(&grown));

        let lost = Destinations { lost_node_ranges: [block(226)].into(), ..previous.clone() };
        assert!(lost.may_be_stale_since(&previous) && !previous.may_be_stale_since(&lost));
    }

    fn connected_pair(address: &str) -> (TcpStream, TcpStream) {
        let listener = TcpListener::bind((address, 0)).unwrap();
        (TcpStream::connect(listener.local_addr().unwrap()).unwrap(), listener.accept().unwrap().0)
    }

    #[test]
    fn a_connection_to_a_lost_node_is_reset_and_others_are_kept() {
        // No other test uses these loopback addresses.
        let (mut lost, _lost_peer) = connected_pair("127.226.0.2");
        let (mut kept, mut peer) = connected_pair("127.225.0.2");

        let callers = [Namespace::open(std::process::id()).unwrap().0].into();
        let blocks = ["127.226.0.0/16".parse().unwrap()].into();
        repair_all(&Destinations { callers, lost_node_ranges: blocks, ..Destinations::default() });

        lost.set_nonblocking(true).unwrap();
        assert_eq!(lost.read(&mut [0]).unwrap_err().kind(), io::ErrorKind::ConnectionReset);
        peer.write_all(b"x").unwrap();
        assert_eq!(kept.read(&mut [0]).unwrap(), 1);
    }

    /// A client uses an idle connection of its pool by writing, and reads to learn why that failed.
    #[test]
    fn a_reset_connection_reads_as_closed_after_a_failed_write() {
        // No other test uses this loopback address.
        let (open, _peer) = connected_pair("127.228.0.2");
        let (mut closed_by_peer, _) = connected_pair("127.228.0.2");
        assert_eq!(closed_by_peer.read(&mut [0]).unwrap(), 0);

        reset_outgoing(&SortedSet::new(), &[IpAddr::from([127, 228, 0, 2])].into());

        for mut client in [open, closed_by_peer] {
            assert_eq!(client.write(b"x").unwrap_err().kind(), io::ErrorKind::ConnectionReset);
            assert_eq!(client.read(&mut [0]).unwrap(), 0);
            assert_eq!(client.write(b"x").unwrap_err().kind(), io::ErrorKind::BrokenPipe);
        }
    }

    #[test]
    fn only_outgoing_connections_to_a_withdrawn_replica_are_reset() {
        // No other test uses these loopback addresses.
        let (mut outgoing, _replica) = connected_pair("127.227.0.2");
        let listener = TcpListener::bind("127.227.0.3:0").unwrap();
        let client = Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None).unwrap();
        client.bind(&SocketAddr::from(([127, 227, 0, 2], 0)).into()).unwrap();
        client.connect(&listener.local_addr().unwrap().into()).unwrap();
        let mut accepted = listener.accept().unwrap().0;

        reset_outgoing(&SortedSet::new(), &[IpAddr::from([127, 227, 0, 2])].into());

        outgoing.set_nonblocking(true).unwrap();
        assert_eq!(outgoing.read(&mut [0]).unwrap_err().kind(), io::ErrorKind::ConnectionReset);
        client.send(b"x").unwrap();
        assert_eq!(accepted.read(&mut [0]).unwrap(), 1);
    }
}
