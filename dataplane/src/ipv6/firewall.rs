//! The rules for the containers' prefix. They are the same for all projects and all nodes of a machine:
//!
//! ```text
//! forward:      ct direction reply accept
//!               ip6 daddr PREFIX drop
//!               iifname "br-*" ip6 saddr PREFIX accept
//!               ip6 saddr PREFIX drop
//! postrouting:  ip6 saddr PREFIX masquerade
//! ```

use super::PREFIX;
use crate::bridges::BRIDGE_PREFIX;
use crate::nftables::{Action, Condition, Family, Hook, Ruleset, Table};

const FORWARD: &str = "forward";
const POSTROUTING: &str = "postrouting";
/// `srcnat`.
const MASQUERADE_PRIORITY: i32 = 100;

pub(super) fn table() -> Table {
    Table::new(Family::Ipv6, "orca-ipv6")
}

/// Unless the host is a router, it forwards nothing but the traffic of containers.
pub(super) fn ruleset(is_router: bool) -> Ruleset {
    let from_container = Condition::SourceNetwork(PREFIX.into());
    let mut ruleset = Ruleset::new(table());

    ruleset.add_base_chain(FORWARD, Hook::Forward, 0);
    ruleset.add_rule(FORWARD, &[Condition::Reply], Action::Accept);
    ruleset.add_rule(FORWARD, &[Condition::Ipv6Destination(PREFIX)], Action::Drop);
    ruleset.add_rule(FORWARD, &[Condition::InputDevicePrefix(BRIDGE_PREFIX), from_container.clone()], Action::Accept);
    if is_router {
        ruleset.add_rule(FORWARD, std::slice::from_ref(&from_container), Action::Drop);
    } else {
        // With `br_netfilter`, the frames that a bridge passes to virtual machines reach the chain too.
        ruleset.add_rule(FORWARD, &[Condition::BetweenBridges], Action::Accept);
        ruleset.add_rule(FORWARD, &[], Action::Drop);
    }

    ruleset.add_base_chain(POSTROUTING, Hook::Postrouting, MASQUERADE_PRIORITY);
    ruleset.add_rule(POSTROUTING, &[from_container], Action::Masquerade);
    ruleset
}
