//! Host settings that cut containers off, and the commands that allow Orca's traffic. Orca never overrides the operator's
//! rules, so a finding prints the command for the firewall that the node has.

use std::fmt::Display;

use orca_model::diagnosis::health::HealthCode;
use orca_model::id::NodeId;
use orca_model::report::host_network::{CONTAINER_IPV6_PREFIX, Firewall};

use crate::check::{Check, Inputs, warning};
use crate::finding::{Finding, Impact};

/// Traffic that has to reach a node.
#[derive(Debug, Clone, Copy)]
pub(super) enum Incoming<'a> {
    /// From containers to this range of addresses.
    To(&'a str),
    UdpPorts {
        first: u16,
        last: u16,
    },
}

/// `None` if there is no finding, because a node without outbound connections cannot show that they work.
pub(super) fn check(inputs: &Inputs<'_>) -> Option<Check> {
    let mut check = Check::new("host firewall", "no firewall drops the connections of containers");

    for (node, symptoms) in inputs.symptoms() {
        let name = inputs.view.state.node_name(node);
        let network = &symptoms.host_network;
        let no_outbound = format!("containers on {name} cannot connect to other machines");

        if network.is_forwarding_disabled {
            let cause = format!("{no_outbound}: IP forwarding is disabled");
            let fix = format!(
                "on {name}, run `sysctl -w net.ipv4.ip_forward=1` as root, and remove the setting that disables it from \
                 /etc/sysctl.d"
            );
            check.findings.push(critical(inputs, node, warning(HealthCode::OutboundBlocked, &name, cause, fix)));
        } else if !network.outbound_blocked_by.is_empty() {
            let cause = format!("{no_outbound}: the host firewall drops forwarded packets");
            let fix = instruction(&name, network.outbound_blocked_by.iter().flat_map(allow_forwarding));
            check.findings.push(critical(inputs, node, warning(HealthCode::OutboundBlocked, &name, cause, fix)));
        }

        if !network.ipv6_blocked_by.is_empty() {
            let cause = format!(
                "containers on {name} cannot connect to IPv6 addresses: the host firewall drops forwarded packets"
            );
            let fix = instruction(&name, network.ipv6_blocked_by.iter().flat_map(allow_ipv6_forwarding));
            check.findings.push(Finding {
                nodes: vec![name.clone()],
                ..warning(HealthCode::OutboundIpv6Blocked, &name, cause, fix)
            });
        }

        if let Some(error) = &network.rules_error {
            let cause = format!("{name} has no firewall rules that isolate projects and masquerade their connections");
            let fix = format!("run `systemctl restart docker` on {name}, which restores Docker's rules");
            let finding =
                warning(HealthCode::FirewallRulesMissing, &name, cause, fix).with_observations([error.clone()]);
            check.findings.push(critical(inputs, node, finding));
        }
    }

    (!check.findings.is_empty()).then_some(check)
}

/// The instruction that allows the traffic in a node's firewalls. `None` if the node has reported none.
pub(super) fn allow_incoming(inputs: &Inputs<'_>, node: NodeId, traffic: Incoming<'_>) -> Option<String> {
    let firewalls = &inputs.symptoms_of(node)?.host_network.input_firewalls;
    let commands = firewalls.iter().flat_map(|firewall| input_commands(firewall, traffic));

    (!firewalls.is_empty()).then(|| instruction(inputs.view.state.node_name(node), commands))
}

fn critical(inputs: &Inputs<'_>, node: NodeId, finding: Finding) -> Finding {
    let state = inputs.view.state;
    let mut services = inputs.services_serving_on(node);
    services.retain(|name| state.services.get(name).is_some_and(|deployed| !deployed.spec().is_module()));

    Finding {
        impact: Impact::Critical,
        services: services.into_iter().collect(),
        nodes: vec![state.node_name(node)],
        ..finding
    }
}

fn instruction(node: impl Display, commands: impl Iterator<Item = String>) -> String {
    let script = commands.collect::<Vec<_>>().join(" && ");
    format!("on {node}, run `{script}` as root, and keep the rule in the firewall's configuration")
}

fn input_commands(firewall: &Firewall, traffic: Incoming<'_>) -> Vec<String> {
    match (firewall, traffic) {
        (Firewall::Ufw, Incoming::To(range)) => vec![format!("ufw prepend allow to {range}")],
        (Firewall::Ufw, Incoming::UdpPorts { first, last }) => {
            vec![format!("ufw prepend allow {}/udp", port_range(first, ':', last))]
        }
        (Firewall::Firewalld, Incoming::To(range)) => {
            firewalld_commands(&format!("--add-rich-rule='rule family=ipv4 destination address={range} accept'"))
        }
        (Firewall::Firewalld, Incoming::UdpPorts { first, last }) => {
            firewalld_commands(&format!("--add-port={}/udp", port_range(first, '-', last)))
        }
        (Firewall::Iptables, Incoming::To(range)) => vec![format!("iptables -I INPUT -d {range} -j ACCEPT")],
        (Firewall::Iptables, Incoming::UdpPorts { first, last }) => {
            vec![format!("iptables -I INPUT -p udp --dport {} -j ACCEPT", port_range(first, ':', last))]
        }
        (Firewall::Nftables { family, table, chain }, Incoming::To(range)) => {
            vec![nft_command([family, table, chain], &format!("ip daddr {range}"))]
        }
        (Firewall::Nftables { family, table, chain }, Incoming::UdpPorts { first, last }) => {
            vec![nft_command([family, table, chain], &format!("udp dport {}", port_range(first, '-', last)))]
        }
    }
}

fn allow_forwarding(firewall: &Firewall) -> Vec<String> {
    match firewall {
        Firewall::Nftables { family, table, chain } => vec![
            nft_command([family, table, chain], "iifname \"br-*\""),
            nft_command([family, table, chain], "oifname \"br-*\" ct state established,related"),
        ],
        Firewall::Ufw | Firewall::Firewalld | Firewall::Iptables => vec![
            "iptables -I FORWARD -i br-+ -j ACCEPT".to_owned(),
            "iptables -I FORWARD -o br-+ -m conntrack --ctstate ESTABLISHED,RELATED -j ACCEPT".to_owned(),
        ],
    }
}

fn allow_ipv6_forwarding(firewall: &Firewall) -> Vec<String> {
    let prefix = CONTAINER_IPV6_PREFIX;

    match firewall {
        Firewall::Nftables { family, table, chain } => vec![
            nft_command([family, table, chain], &format!("ip6 saddr {prefix}")),
            nft_command([family, table, chain], &format!("ip6 daddr {prefix} ct state established,related")),
        ],
        Firewall::Ufw => vec![format!("ufw route allow from {prefix}")],
        Firewall::Firewalld | Firewall::Iptables => vec![
            format!("ip6tables -A FORWARD -s {prefix} -j ACCEPT"),
            format!("ip6tables -A FORWARD -d {prefix} -m conntrack --ctstate ESTABLISHED,RELATED -j ACCEPT"),
        ],
    }
}

fn firewalld_commands(option: &str) -> Vec<String> {
    vec![format!("firewall-cmd {option}"), format!("firewall-cmd --permanent {option}")]
}

/// The names are a node's text, which must not become syntax in a command that the operator copies.
fn nft_command(names: [&String; 3], conditions: &str) -> String {
    let chain = names.map(|name| name.replace(|c: char| !c.is_ascii_alphanumeric() && !"_-./".contains(c), "?"));
    format!("nft 'insert rule {} {conditions} accept'", chain.join(" "))
}

fn port_range(first: u16, separator: char, last: u16) -> String {
    if first == last { first.to_string() } else { format!("{first}{separator}{last}") }
}
