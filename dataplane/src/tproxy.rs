//! Delivers TCP and UDP for all ports of an address range to one pair of sockets, on nodes without eBPF. It is the
//! nftables equivalent of the [`sk_lookup` program](crate::l4::lookup), and does not need the `nft` command:
//!
//! ```text
//! ip daddr FIRST-LAST meta l4proto tcp tproxy to LISTENER
//! ip daddr FIRST-LAST meta l4proto udp tproxy to LISTENER
//! ```
//!
//! The rules change no packet and bypass no firewall. They have no effect unless a socket with `IP_TRANSPARENT` is bound to
//! the listener's address, so a table that outlives Orca is harmless.

use std::io;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::ops::RangeInclusive;

use crate::nftables::{self, Message};

/// With `br_netfilter`, the prerouting chains run in the bridge, and the kernel then discards the socket that they chose.
/// Only a chain with the lowest priority that is newer than the hook of `br_netfilter` runs a second time. Without
/// `br_netfilter`, that chain runs before fragments are reassembled, so another one has the usual priority.
const CHAINS: [(&str, i32); 2] = [("bridged", i32::MIN), ("reassembled", -150)];

/// An nftables table in the network namespace of the calling thread. All calls block.
#[derive(Debug, Clone)]
pub struct TproxyTable {
    name: String,
}

impl TproxyTable {
    pub fn new(name: String) -> TproxyTable {
        TproxyTable { name }
    }

    /// Creates the table, or replaces it atomically. It must be repeated after `br_netfilter` has been activated.
    pub fn install(&self, destinations: &RangeInclusive<Ipv4Addr>, listener: SocketAddrV4) -> io::Result<()> {
        let mut messages = Message::empty_table(&self.name);

        for (chain, priority) in CHAINS {
            messages.push(Message::prerouting_chain(&self.name, chain, priority));
            for protocol in [libc::IPPROTO_TCP, libc::IPPROTO_UDP] {
                messages.push(Message::tproxy_rule(&self.name, chain, destinations, protocol as u8, listener));
            }
        }

        nftables::commit(&messages)
    }

    /// Also false if this process cannot use nftables.
    pub fn exists(&self) -> bool {
        nftables::has_table(&self.name)
    }

    /// Removes the table if it exists.
    pub fn remove(&self) -> io::Result<()> {
        nftables::remove_table(&self.name)
    }
}
