//! Decides for which ports the eBPF programs must check whether a TCP packet belongs to a socket of the host. That
//! lookup is their most expensive step, and is needed only while the userspace forwarder has connections on the port.
//!
//! The programs record each SYN that they pass to the host, and do the lookup while that record or the port's
//! [`Service::HOST_FLOWS`] flag is set. [`HostFlows::check`] sets the flag and resets the record; later checks clear
//! the flag when the sockets are gone. Every connection of the host starts with a SYN that the programs pass, so none
//! is missed.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader};

use aya::maps::MapError;
use orca_ebpf::{Address, Port, Protocol, Service};
use orca_model::collections::SortedSet;

use super::plan::MapContents;
use super::tables::Tables;

/// The state of a listening socket in `/proc/net/tcp`.
const LISTEN: &str = "0A";

#[derive(Debug, Default)]
pub struct HostFlows {
    /// The ports that had no sockets at the previous check. The kernel's list can omit a socket while others are closed, so
    /// two checks must agree.
    unused: SortedSet<Port>,
}

impl HostFlows {
    /// Updates the flags. It must run in the network namespace of the programs.
    pub fn check(&mut self, tables: &mut Tables, contents: &mut MapContents) -> Result<(), MapError> {
        let previous = std::mem::take(&mut self.unused);
        let mut flagged = Vec::new();
        for (port, balanced_port) in &mut contents.services {
            let service = &mut balanced_port.service;
            if port.protocol != Protocol::Tcp.number() || service.flags & Service::LOCAL == 0 {
                continue;
            }

            if tables.has_passed_syn(service)? {
                tables.set_host_flows(*port, service, true)?;
                tables.set_passed_syn(service, false)?;
            } else if service.flags & Service::HOST_FLOWS != 0 {
                flagged.push(*port);
            }
        }
        if flagged.is_empty() {
            return Ok(());
        }

        let used = match used_ports(contents) {
            Ok(used) => used,
            Err(error) => {
                tracing::debug!(%error, "cannot list the host's TCP sockets; the eBPF programs keep looking them up");
                return Ok(());
            }
        };

        for port in flagged.into_iter().filter(|port| !used.contains(&u16::from_be(port.port))) {
            if !previous.contains(&port) {
                self.unused.insert(port);
            } else if let Some(balanced_port) = contents.services.get_mut(&port) {
                tables.set_host_flows(port, &mut balanced_port.service, false)?;
            }
        }
        Ok(())
    }
}

/// The local ports of the host's connections with other hosts, including half-open and closing ones.
fn used_ports(contents: &MapContents) -> io::Result<SortedSet<u16>> {
    let mut ports = SortedSet::new();
    for table in ["tcp", "tcp6"] {
        let file = match File::open(format!("/proc/thread-self/net/{table}")) {
            // IPv6 is disabled.
            Err(error) if error.kind() == io::ErrorKind::NotFound && table == "tcp6" => continue,
            file => file?,
        };
        for line in BufReader::new(file).lines() {
            if let Some([(local, port), (remote, _)]) = connection(&line?)
                && contents.is_own_address(local)
                && !contents.is_own_address(remote)
            {
                ports.insert(port);
            }
        }
    }
    Ok(ports)
}

/// The local and remote end in a line of `/proc/net/tcp` or `tcp6`; `None` for the heading and for listeners.
fn connection(line: &str) -> Option<[(Address, u16); 2]> {
    let mut fields = line.split_ascii_whitespace().skip(1);
    let ends = [endpoint(fields.next()?)?, endpoint(fields.next()?)?];
    (fields.next()? != LISTEN).then_some(ends)
}

fn endpoint(text: &str) -> Option<(Address, u16)> {
    let (address, port) = text.split_once(':')?;
    let address = match address.len() {
        8 => Address::v4(parse_word(address, 0)?),
        _ => Address([
            parse_word(address, 0)?,
            parse_word(address, 1)?,
            parse_word(address, 2)?,
            parse_word(address, 3)?,
        ]),
    };
    Some((address, u16::from_str_radix(port, 16).ok()?))
}

/// Parses one 32-bit word of an address. The kernel prints each word as it is in memory.
fn parse_word(address: &str, number: usize) -> Option<u32> {
    u32::from_str_radix(address.get(8 * number..8 * number + 8)?, 16).ok()
}

#[cfg(test)]
mod tests {
    use super::connection;
    use crate::l4::plan::from_ip;

    #[test]
    fn half_open_and_ipv4_mapped_connections_count_but_listeners_do_not() {
        let ends = Some([(from_ip([192, 0, 2, 1].into()), 443), (from_ip([198, 51, 100, 7].into()), 1234)]);
        assert_eq!(connection("  1: 010200C0:01BB 076433C6:04D2 03 00000000:00000000"), ends);
        let mapped = "0000000000000000FFFF0000";
        assert_eq!(connection(&format!("  2: {mapped}010200C0:01BB {mapped}076433C6:04D2 01 0")), ends);
        assert_eq!(connection("  0: 00000000:01BB 00000000:0000 0A 00000000:00000000"), None);
        assert_eq!(connection("  sl  local_address rem_address   st"), None);
    }
}
