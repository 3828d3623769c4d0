//! The nftables rules that masquerade and isolate the bridges of projects where Docker's rules do not: for IPv6, and
//! after a firewall has deleted Docker's rules, which Docker restores only when it restarts.
//!
//! ```text
//! forward:      ct state established,related accept
//!               ct status dnat accept
//!               oifname BRIDGE iifname != BRIDGE meta nfproto FAMILY drop
//!               iifname BRIDGE jump outbound
//! outbound:     oifname OTHER_DOCKER_BRIDGE drop
//! postrouting:  iifname BRIDGE oifname != BRIDGE ip saddr SUBNET masquerade
//! ```
//!
//! While Docker's IPv4 rules exist they decide alone, so the operator's exceptions in `DOCKER-USER` keep working. Nothing
//! here can override another table: a packet that any chain drops stays dropped, and the translation runs after the
//! others. Two more chains count the new outbound connections of each family before and after all other chains, which
//! shows whether a firewall drops them. The tunnel and exposed ports bypass the forward hook.

use std::process::Command;
use std::{fs, io};

use ipnet::{IpNet, Ipv4Net};
use orca_model::collections::SortedSet;
use orca_model::report::host_network::CONTAINER_IPV6_PREFIX;

use crate::nftables::{self, Action, Condition, Family, Hook, Rule, Ruleset, Table};

/// The bridge of Docker's default network, which builds use.
pub const DEFAULT_BRIDGE: &str = "docker0";
/// The prefix of the bridges of all other Docker networks.
pub const BRIDGE_PREFIX: &str = "br-";
const TABLE_PREFIX: &str = "orca-networks-";

const FORWARD: &str = "forward";
const OUTBOUND: &str = "outbound";
const POSTROUTING: &str = "postrouting";
const ATTEMPTED: &str = "attempted";
const FORWARDED: &str = "forwarded";
/// Before and after the usual priorities of filter chains.
const COUNTING_CHAINS: [(&str, i32); 2] = [(ATTEMPTED, -400), (FORWARDED, 400)];
/// After `srcnat`. The first chain that translates a connection decides.
const MASQUERADE_PRIORITY: i32 = 110;

/// The chains to which Docker 20.10 to 29 adds the rules of a new network. It creates them only when it starts.
const DOCKER_CHAIN: &str = "DOCKER";
const DOCKER_FILTER_CHAINS: [&str; 7] = [
    DOCKER_CHAIN,
    "DOCKER-ISOLATION-STAGE-1",
    "DOCKER-ISOLATION-STAGE-2",
    "DOCKER-FORWARD",
    "DOCKER-BRIDGE",
    "DOCKER-CT",
    "DOCKER-INTERNAL",
];

/// A Docker bridge network of this machine.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Bridge {
    pub device: String,
    /// Of both address families.
    pub subnets: Vec<IpNet>,
    /// Whether it belongs to a project of this cluster.
    pub is_project: bool,
    /// Whether Docker is configured to masquerade it.
    pub is_masqueraded: bool,
}

/// The devices for which Docker's IPv4 rules exist.
#[derive(Debug, Clone, Default)]
pub struct DockerRules {
    filtered: SortedSet<String>,
    masqueraded: SortedSet<String>,
}

/// The first packets of one family's connections from projects to other machines, since the table was installed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct OutboundCounts {
    pub attempted: u64,
    /// Those that no chain dropped.
    pub forwarded: u64,
}

impl DockerRules {
    pub fn read() -> io::Result<DockerRules> {
        if uses_legacy_iptables() {
            let filter = list_legacy_rules(&["-S"])?;
            return Ok(DockerRules::parse(&filter, &list_legacy_rules(&["-t", "nat", "-S", "POSTROUTING"])?));
        }

        Ok(DockerRules {
            filtered: bridge_names(&Table::new(Family::Ipv4, "filter").rules(None)?),
            masqueraded: bridge_names(&Table::new(Family::Ipv4, "nat").rules(Some("POSTROUTING"))?),
        })
    }

    /// Reads the output of `iptables -S` for the filter table and for the chain `POSTROUTING`.
    fn parse(filter: &str, postrouting: &str) -> DockerRules {
        DockerRules {
            filtered: select_bridge_names(filter.split_whitespace()),
            masqueraded: select_bridge_names(postrouting.split_whitespace()),
        }
    }

    /// A network that was created after a flush has rules, but they rely on the deleted ones. Those of the default
    /// bridge return only when Docker restarts, together with all others.
    pub fn isolates(&self, device: &str) -> bool {
        self.filtered.contains(device) && self.filtered.contains(DEFAULT_BRIDGE)
    }
}

impl OutboundCounts {
    /// The counts of IPv4 and of IPv6.
    pub fn read(table: &Table) -> io::Result<[OutboundCounts; 2]> {
        let (attempted, forwarded) = (sum_by_family(table, ATTEMPTED)?, sum_by_family(table, FORWARDED)?);
        Ok([0, 1].map(|family| OutboundCounts { attempted: attempted[family], forwarded: forwarded[family] }))
    }
}

/// The counters of a chain alternate between IPv4 and IPv6.
fn sum_by_family(table: &Table, chain: &str) -> io::Result<[u64; 2]> {
    let mut sums = [0; 2];
    for (index, count) in table.rules(Some(chain))?.iter().filter_map(Rule::packet_count).enumerate() {
        sums[index % 2] += count;
    }

    Ok(sums)
}

/// The table of the node with this suffix. Each node on a machine has its own.
pub fn table(suffix: &str) -> Table {
    Table::new(Family::Inet, format!("{TABLE_PREFIX}{suffix}"))
}

/// The rules for these bridges.
pub fn ruleset(table: Table, bridges: &[Bridge], docker: &DockerRules) -> Ruleset {
    let mut ruleset = Ruleset::new(table);
    let projects: Vec<&Bridge> = bridges.iter().filter(|bridge| bridge.is_project).collect();

    ruleset.add_base_chain(POSTROUTING, Hook::Postrouting, MASQUERADE_PRIORITY);
    for bridge in bridges {
        add_masquerading(&mut ruleset, bridge, docker);
    }
    if projects.is_empty() {
        return ruleset;
    }

    ruleset.add_base_chain(FORWARD, Hook::Forward, 0);
    ruleset.add_chain(OUTBOUND);
    ruleset.add_rule(FORWARD, &[Condition::Established], Action::Accept);
    ruleset.add_rule(FORWARD, &[Condition::DestinationTranslated], Action::Accept);
    for bridge in &projects {
        add_isolation(&mut ruleset, bridge, docker);
    }
    if projects.iter().any(|bridge| !docker.isolates(&bridge.device)) {
        for other in bridges.iter().filter(|bridge| !bridge.is_project) {
            ruleset.add_rule(OUTBOUND, &[Condition::OutputDevice(&other.device)], Action::Drop);
        }
    }

    for (chain, priority) in COUNTING_CHAINS {
        ruleset.add_base_chain(chain, Hook::Forward, priority);
        ruleset.add_rule(chain, &[Condition::Established], Action::Accept);
        for bridge in &projects {
            for family in
                [Condition::FamilyOf(Ipv4Net::default().into()), Condition::SourceNetwork(CONTAINER_IPV6_PREFIX.into())]
            {
                let conditions =
                    [Condition::InputDevice(&bridge.device), Condition::NotOutputDevicePrefix(BRIDGE_PREFIX), family];
                ruleset.add_rule(chain, &conditions, Action::Count);
            }
        }
    }

    ruleset
}

fn add_masquerading(ruleset: &mut Ruleset, bridge: &Bridge, docker: &DockerRules) {
    let device = bridge.device.as_str();

    for subnet in &bridge.subnets {
        let is_needed = match subnet {
            IpNet::V4(_) => {
                let is_used = bridge.is_project || device == DEFAULT_BRIDGE;
                is_used && bridge.is_masqueraded && !docker.masqueraded.contains(device)
            }
            IpNet::V6(_) => bridge.is_project,
        };

        if is_needed {
            // Without the input device, a table that outlives its bridge would apply to the next user of the subnet.
            let conditions =
                [Condition::InputDevice(device), Condition::NotOutputDevice(device), Condition::SourceNetwork(*subnet)];
            ruleset.add_rule(POSTROUTING, &conditions, Action::Masquerade);
        }
    }
}

fn add_isolation(ruleset: &mut Ruleset, bridge: &Bridge, docker: &DockerRules) {
    let device = bridge.device.as_str();
    let is_isolated = docker.isolates(device);

    for subnet in bridge.subnets.iter().filter(|subnet| !is_isolated || matches!(subnet, IpNet::V6(_))) {
        // With `br_netfilter`, packets between the containers of one bridge pass the chain too.
        let conditions =
            [Condition::OutputDevice(device), Condition::NotInputDevice(device), Condition::FamilyOf(*subnet)];
        ruleset.add_rule(FORWARD, &conditions, Action::Drop);
    }

    if !is_isolated {
        ruleset.add_rule(FORWARD, &[Condition::InputDevice(device)], Action::Jump(OUTBOUND));
    }
}

/// Removes the tables whose project bridges no longer exist, such as that of a node whose data directory was deleted.
pub fn remove_abandoned_tables(has_device: impl Fn(&str) -> bool) -> io::Result<()> {
    for table in nftables::tables(Family::Inet)?.into_iter().filter(|table| table.name.starts_with(TABLE_PREFIX)) {
        let devices = bridge_names(&table.rules(Some(ATTEMPTED))?);
        if !devices.iter().any(|device| has_device(device)) {
            table.remove()?;
        }
    }

    Ok(())
}

/// Creates Docker's chains, without rules, if a firewall has deleted them. Docker cannot create a network without them.
pub fn restore_docker_chains() -> io::Result<()> {
    let has_chains = ["filter", "nat"].into_iter().all(|name| Table::new(Family::Ipv4, name).has_chain(DOCKER_CHAIN));
    if has_chains || uses_legacy_iptables() {
        return Ok(());
    }

    for family in [Family::Ipv4, Family::Ipv6] {
        Table::new(family, "filter").add_chains(&DOCKER_FILTER_CHAINS)?;
        Table::new(family, "nat").add_chains(&[DOCKER_CHAIN])?;
    }

    Ok(())
}

/// Whether the `iptables` program keeps its rules outside nftables.
pub fn uses_legacy_iptables() -> bool {
    let program = ["/usr/sbin/iptables", "/sbin/iptables"].into_iter().find_map(|path| fs::canonicalize(path).ok());
    program.is_some_and(|program| program.to_string_lossy().contains("legacy"))
}

fn list_legacy_rules(arguments: &[&str]) -> io::Result<String> {
    let output = Command::new("iptables").args(["--wait", "2"]).args(arguments).output()?;
    if !output.status.success() {
        return Err(io::Error::other(String::from_utf8_lossy(&output.stderr).into_owned()));
    }

    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

fn bridge_names(rules: &[Rule]) -> SortedSet<String> {
    select_bridge_names(rules.iter().flat_map(Rule::strings))
}

fn select_bridge_names<'a>(names: impl Iterator<Item = &'a str>) -> SortedSet<String> {
    names.filter(|name| *name == DEFAULT_BRIDGE || name.starts_with(BRIDGE_PREFIX)).map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_legacy_rules_of_docker_decide_alone_until_they_are_flushed() {
        let filter = "-P FORWARD DROP\n-A FORWARD -o docker0 -j DOCKER\n-A FORWARD -o br-1f2e -j DOCKER\n";
        let postrouting = "-A POSTROUTING -s 10.224.0.0/24 ! -o br-1f2e -j MASQUERADE\n";

        let rules = DockerRules::parse(filter, postrouting);
        assert!(rules.isolates("br-1f2e") && rules.masqueraded.contains("br-1f2e"));
        assert!(!rules.isolates("br-0000"));
        assert!(!DockerRules::parse("-P FORWARD DROP\n", "").isolates("br-1f2e"));
    }
}
