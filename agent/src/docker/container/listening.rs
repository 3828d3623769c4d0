//! Lists the sockets of a replica's processes, as evidence for the diagnosis. They are read from the kernel tables of
//! the container's network namespace, which may require root.
//!
//! Each line of a table such as `/proc/net/tcp` describes one socket. Counted from 0, field 1 is its local address,
//! field 2 its remote address, field 3 its state and field 9 its inode.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use orca_model::collections::{SortedSet, StableSort as _};
use orca_model::id::ReplicaId;
use orca_model::spec::Transport;

use super::Containers;

/// The kernel's `TCP_LISTEN` and `TCP_CLOSE` as they appear in the tables. A listening UDP socket is in the latter
/// state.
const LISTEN: &str = "0A";
const UNCONNECTED: &str = "07";
const ESTABLISHED: &str = "01";
const CONNECTED_PORTS_MAX: usize = 8;
/// Docker serves DNS on this address inside a container's namespace.
const DOCKER_RESOLVER: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 0, 11));

impl Containers<'_> {
    /// [`None`] if the sockets cannot be read.
    pub async fn listening_addresses(self, replica: ReplicaId) -> Option<Vec<SocketAddr>> {
        let tables = self.tcp_tables(replica).await?;
        let mut sockets: Vec<SocketAddr> = tables.iter().flat_map(|table| parse_listening_addresses(table)).collect();
        sockets.retain(|socket| socket.ip() != DOCKER_RESOLVER);
        sockets.stable_sort();
        sockets.dedup();
        Some(sockets)
    }

    /// The lowest remote ports of the established connections. Those of clients are higher than those of servers.
    pub async fn connected_ports(self, replica: ReplicaId) -> Vec<u16> {
        let tables = self.tcp_tables(replica).await.unwrap_or_default();
        let connections = tables.iter().flat_map(|table| connections_in(table, &[ESTABLISHED]));
        let ports: SortedSet<u16> = connections.map(|(_, remote)| remote.port()).collect();
        ports.into_iter().take(CONNECTED_PORTS_MAX).collect()
    }

    /// [`None`] on the host network too, where the tables include the sockets of all processes.
    async fn tcp_tables(self, replica: ReplicaId) -> Option<Vec<String>> {
        let Ok(Some((pid, is_on_host_network))) = self.process(replica).await else { return None };
        if is_on_host_network {
            return None;
        }

        let mut tables = Vec::new();
        for table in ["tcp", "tcp6"] {
            match tokio::fs::read_to_string(format!("/proc/{pid}/net/{table}")).await {
                Ok(text) => tables.push(text),
                // A kernel without IPv6 has no such table.
                Err(error) if table == "tcp6" && error.kind() == std::io::ErrorKind::NotFound => {}
                Err(_) => return None,
            }
        }
        Some(tables)
    }
}

/// The process listening on a host port, such as `nginx (process 812)`, or [`None`]. The name of another user's process
/// may be unavailable. Sockets whose address satisfies `is_ignored` are skipped.
pub fn port_holder(port: u16, transport: Transport, is_ignored: impl Fn(IpAddr) -> bool) -> Option<String> {
    let mut is_taken = false;
    let (tables, state) = listener_tables(transport);

    for table in tables {
        let text = fs::read_to_string(format!("/proc/net/{table}")).unwrap_or_default();
        for (_, inode) in sockets_on_port(&text, port, state).filter(|(address, _)| !is_ignored(address.to_canonical()))
        {
            is_taken = true;
            if let Some(owner) = socket_owner(inode) {
                return Some(owner);
            }
        }
    }

    is_taken.then(|| "a process of another user".to_owned())
}

/// The addresses of the host's listening sockets.
pub fn read_host_listeners(transport: Transport) -> Vec<SocketAddr> {
    let (tables, state) = listener_tables(transport);
    let mut listeners = Vec::new();

    for table in tables {
        // A kernel without IPv6 lacks the second table.
        let Ok(file) = fs::File::open(format!("/proc/net/{table}")) else { continue };
        for line in BufReader::new(file).lines().map_while(Result::ok).skip(1) {
            let mut fields = line.split_ascii_whitespace().skip(1);
            let local = fields.next().and_then(parse_socket_address);
            let _remote = fields.next();

            if fields.next() == Some(state) {
                listeners.extend(local);
            } else if transport == Transport::Tcp {
                // The kernel lists TCP listeners first, and the connections that follow can be very many.
                break;
            }
        }
    }
    listeners
}

/// The tables of a transport, and the state that its listening sockets have there.
fn listener_tables(transport: Transport) -> ([&'static str; 2], &'static str) {
    match transport {
        Transport::Tcp => (["tcp", "tcp6"], LISTEN),
        Transport::Udp => (["udp", "udp6"], UNCONNECTED),
    }
}

/// The addresses and inodes of the sockets in this state on this port.
fn sockets_on_port<'a>(table: &'a str, port: u16, state: &str) -> impl Iterator<Item = (IpAddr, &'a str)> {
    table.lines().skip(1).filter_map(move |line| {
        let fields: Vec<&str> = line.split_ascii_whitespace().collect();
        let local = parse_socket_address(fields.get(1)?)?;
        let is_match = *fields.get(3)? == state && local.port() == port;
        if is_match { Some((local.ip(), *fields.get(9)?)) } else { None }
    })
}

/// The name and PID of the process that has the socket with this inode open.
fn socket_owner(inode: &str) -> Option<String> {
    let link_target = format!("socket:[{inode}]");
    let processes = fs::read_dir("/proc").ok()?.flatten();
    let mut pids = processes.filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok());
    let pid = pids.find(|pid| has_open_file(*pid, &link_target))?;

    let name = fs::read_to_string(format!("/proc/{pid}/comm")).ok()?;
    Some(format!("{} (process {pid})", name.trim()))
}

/// False for a process that exits meanwhile or cannot be inspected.
fn has_open_file(pid: u32, link_target: &str) -> bool {
    let files = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
    files.filter_map(|file| fs::read_link(file.path()).ok()).any(|link| link.as_os_str() == link_target)
}

/// Both addresses of each connection in `/proc/net/tcp` or `/proc/net/tcp6` that can still transfer data.
pub fn connections(table: &str) -> impl Iterator<Item = (SocketAddr, SocketAddr)> {
    // ESTABLISHED, SYN_RECV, FIN_WAIT1, FIN_WAIT2, CLOSE_WAIT, LAST_ACK, CLOSING.
    connections_in(table, &[ESTABLISHED, "03", "04", "05", "08", "09", "0B"])
}

fn connections_in(table: &str, states: &'static [&str]) -> impl Iterator<Item = (SocketAddr, SocketAddr)> {
    table.lines().skip(1).filter_map(|line| {
        let mut fields = line.split_ascii_whitespace().skip(1);
        let local = fields.next()?;
        let remote = fields.next()?;
        let state = fields.next()?;
        if states.contains(&state) { Some((parse_socket_address(local)?, parse_socket_address(remote)?)) } else { None }
    })
}

/// The remote address and the inode of each socket in a TCP or UDP table that has a remote address.
pub fn parse_connected_sockets(table: &str) -> impl Iterator<Item = (SocketAddr, u64)> {
    table.lines().skip(1).filter_map(|line| {
        let mut fields = line.split_ascii_whitespace();
        let remote = parse_socket_address(fields.nth(2)?)?;
        // Skip fields 3 to 8.
        let inode = fields.nth(6)?.parse().ok()?;
        // A socket that its process has closed has no inode.
        (remote.port() != 0 && inode != 0).then_some((remote, inode))
    })
}

/// The local addresses of the sockets in LISTEN in `/proc/net/tcp` or `/proc/net/tcp6`.
pub fn parse_listening_addresses(table: &str) -> impl Iterator<Item = SocketAddr> {
    table.lines().skip(1).filter_map(|line| {
        let mut fields = line.split_ascii_whitespace().skip(1);
        let local = fields.next()?;
        let _remote = fields.next()?;
        let state = fields.next()?;
        if state == LISTEN { parse_socket_address(local) } else { None }
    })
}

/// Parses an address such as `0100007F:1F90`: 32-bit words in native byte order, then the port, all in hexadecimal.
fn parse_socket_address(text: &str) -> Option<SocketAddr> {
    let (address, port) = text.split_once(':')?;
    let port = u16::from_str_radix(port, 16).ok()?;
    if !address.is_ascii() {
        return None;
    }

    let ip: IpAddr = match address.len() {
        8 => Ipv4Addr::from(address_word(address, 0)?).into(),
        32 => {
            let mut bytes = [0; 16];
            for (index, part) in bytes.chunks_mut(4).enumerate() {
                part.copy_from_slice(&address_word(address, index)?);
            }
            Ipv6Addr::from(bytes).into()
        }
        _ => return None,
    };
    Some((ip, port).into())
}

fn address_word(address: &str, index: usize) -> Option<[u8; 4]> {
    let digits = address.get(index * 8..index * 8 + 8)?;
    u32::from_str_radix(digits, 16).ok().map(u32::to_ne_bytes)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn only_listening_sockets_are_listed() {
        let table = "\
  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode
   0: 0100007F:1F90 00000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 100 1 0 100 0 0 10 0
   1: 0200A8C0:0050 0300A8C0:C001 01 00000000:00000000 00:00000000 00000000     0        0 101 1 0 20 4 30 10 -1
";
        if cfg!(target_endian = "little") {
            assert_eq!(parse_listening_addresses(table).collect::<Vec<_>>(), ["127.0.0.1:8080".parse().unwrap()]);
        }
        assert_eq!(parse_listening_addresses("").count(), 0);
    }

    #[test]
    fn the_holder_of_a_port_is_named() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let holder = port_holder(port, Transport::Tcp, |_| false).unwrap();
        assert!(holder.ends_with(&format!("(process {})", std::process::id())), "{holder}");

        drop(listener);
        assert_eq!(port_holder(port, Transport::Tcp, |_| false), None);
    }

    /// Formats an address as the kernel does (`tcp4_seq_show`, `tcp6_seq_show`).
    fn format_address(socket: SocketAddr) -> String {
        let bytes = match socket.ip() {
            IpAddr::V4(ip) => ip.octets().to_vec(),
            IpAddr::V6(ip) => ip.octets().to_vec(),
        };
        let words = bytes.chunks(4).map(|word| u32::from_ne_bytes(word.try_into().unwrap()));
        let words: String = words.map(|word| format!("{word:08X}")).collect();
        format!("{words}:{:04X}", socket.port())
    }

    proptest! {
        #[test]
        fn addresses_are_read_as_the_kernel_writes_them(ip: IpAddr, port: u16) {
            prop_assert_eq!(parse_socket_address(&format_address((ip, port).into())), Some((ip, port).into()));
        }

        #[test]
        fn parsing_an_arbitrary_table_never_panics(text in "\\PC*", rest in "[ 0-9A-F:\n]{0,200}") {
            parse_listening_addresses(&text).count();
            parse_listening_addresses(&rest).count();
            let _ = parse_socket_address(&text);
        }
    }
}
