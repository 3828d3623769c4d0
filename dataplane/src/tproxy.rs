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

use std::net::{Ipv4Addr, SocketAddrV4};
use std::ops::RangeInclusive;

use crate::nftables::{Action, Condition, Family, Hook, Ruleset, Table};

/// With `br_netfilter`, the prerouting chains run in the bridge, and the kernel then discards the socket that they chose.
/// Only a chain with the lowest priority that is newer than the hook of `br_netfilter` runs a second time. Without
/// `br_netfilter`, that chain runs before fragments are reassembled, so another one has the usual priority.
const CHAINS: [(&str, i32); 2] = [("bridged", i32::MIN), ("reassembled", -150)];

/// The table of the node with this suffix.
pub fn table(suffix: &str) -> Table {
    Table::new(Family::Ipv4, format!("orca-{suffix}"))
}

/// The rules must be installed again after `br_netfilter` has been activated.
pub fn ruleset(table: Table, destinations: &RangeInclusive<Ipv4Addr>, listener: SocketAddrV4) -> Ruleset {
    let mut ruleset = Ruleset::new(table);

    for (chain, priority) in CHAINS {
        ruleset.add_base_chain(chain, Hook::Prerouting, priority);
        for protocol in [libc::IPPROTO_TCP, libc::IPPROTO_UDP] {
            let conditions = [Condition::Destination(destinations.clone()), Condition::Protocol(protocol as u8)];
            ruleset.add_rule(chain, &conditions, Action::Tproxy(listener));
        }
    }

    ruleset
}
