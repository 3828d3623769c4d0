//! The rules for the containers' prefix. They are the same for all projects and all nodes of a machine:
//!
//! ```text
//! forward:      ct direction reply accept
//!               ip6 daddr PREFIX drop
//!               iifname "br-*" ip6 saddr PREFIX accept
//!               ip6 saddr PREFIX drop
//! postrouting:  ip6 saddr PREFIX masquerade
//! ```

use std::io;
use std::process::Command;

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

/// Exempts containers from the policy `DROP`, which ufw and Docker 27 set, as Docker does for IPv4. The exemptions are
/// appended, so every rule of the operator comes first.
pub(super) fn add_policy_exemptions() -> io::Result<()> {
    let rules = list_forward_rules();
    if !rules.lines().any(|rule| rule == "-P FORWARD DROP") {
        return Ok(());
    }

    for exemption in policy_exemptions().iter().filter(|exemption| !rules.contains(*exemption)) {
        run_ip6tables(&format!("-A {exemption}"))?;
    }
    Ok(())
}

pub(super) fn remove_policy_exemptions() -> io::Result<()> {
    let rules = list_forward_rules();
    for exemption in policy_exemptions().iter().filter(|exemption| rules.contains(*exemption)) {
        run_ip6tables(&format!("-D {exemption}"))?;
    }
    Ok(())
}

/// Spelled as `ip6tables -S` prints them.
fn policy_exemptions() -> [String; 2] {
    [
        format!("FORWARD -s {PREFIX} -i {BRIDGE_PREFIX}+ -j ACCEPT"),
        format!("FORWARD -d {PREFIX} -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT"),
    ]
}

/// Empty on a host without a working ip6tables.
fn list_forward_rules() -> String {
    run_ip6tables("-S FORWARD").unwrap_or_default()
}

/// The program is used because the rules may be in nftables or in the legacy tables.
fn run_ip6tables(arguments: &str) -> io::Result<String> {
    let output = Command::new("ip6tables").args(["--wait", "2"]).args(arguments.split(' ')).output()?;
    if !output.status.success() {
        let reason = String::from_utf8_lossy(&output.stderr);
        return Err(io::Error::other(format!("`ip6tables {arguments}` failed: {}", reason.trim())));
    }

    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
