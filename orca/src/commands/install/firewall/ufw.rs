//! Evaluates the output of `ufw status verbose`; see ufw(8).

use std::net::{IpAddr, Ipv4Addr};

use ipnet::Ipv4Net;
use orca_client::exit::Failure;
use orca_model::network::overlay::CONTAINER_CIDR;

use super::{Change, RequiredTraffic, Traffic, Verdict, includes_port, parse_network};
use crate::commands::install::system;

const ANYWHERE: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::UNSPECIFIED, 0);
/// The default `container_cidr`, and the first network that Docker gives to a project without a subnet of that range.
const CONTAINER_NETWORKS: [Ipv4Net; 2] = [CONTAINER_CIDR, Ipv4Net::new_assert(Ipv4Addr::new(172, 18, 0, 0), 16)];

#[derive(Debug)]
pub struct Status {
    allows_by_default: bool,
    entries: Vec<Entry>,
}

/// An IPv4 rule for incoming traffic.
#[derive(Debug)]
struct Entry {
    allows: bool,
    to: Endpoint,
    from: Endpoint,
}

#[derive(Debug)]
struct Endpoint {
    network: Ipv4Net,
    ports: Option<String>,
    protocol: Option<String>,
    has_interface: bool,
}

pub fn command(traffic: Traffic, change: Change) -> Vec<String> {
    let rule = match traffic {
        Traffic::ToNetwork(range) => format!("to {range}"),
        Traffic::Tcp { .. } | Traffic::Udp { .. } => traffic.to_string().replace('-', ":"),
    };
    let line = match change {
        Change::Add => format!("ufw allow {rule}"),
        Change::Remove => format!("ufw delete allow {rule}"),
    };
    line.split(' ').map(str::to_owned).collect()
}

impl Status {
    /// Absent unless ufw is installed and active.
    pub fn read() -> Result<Option<Status>, Failure> {
        if !system::is_installed("ufw") {
            return Ok(None);
        }
        Ok(Status::parse(&system::run(&["ufw", "status", "verbose"])?))
    }

    fn parse(text: &str) -> Option<Status> {
        text.lines().find(|line| *line == "Status: active")?;
        let allows_by_default = text.lines().any(|line| line.starts_with("Default: allow (incoming)"));
        Some(Status { allows_by_default, entries: text.lines().filter_map(Entry::parse).collect() })
    }

    pub fn verdict(&self, requirement: &RequiredTraffic) -> Verdict {
        let worst = match requirement.traffic.ports() {
            Some((protocol, first, last)) => {
                (first..=last).map(|port| self.first_match(requirement, ANYWHERE, Some((protocol, port)))).min()
            }
            None => CONTAINER_NETWORKS.into_iter().map(|sources| self.first_match(requirement, sources, None)).min(),
        };
        worst.unwrap_or(Verdict::Allowed)
    }

    fn first_match(&self, requirement: &RequiredTraffic, sources: Ipv4Net, port: Option<(&str, u16)>) -> Verdict {
        let mut verdict = if self.allows_by_default { Verdict::Allowed } else { Verdict::Blocked };
        // From the last rule to the first, because an earlier rule takes precedence.
        for Entry { allows, to, from } in self.entries.iter().rev().filter(|entry| entry.to.matches(requirement, port))
        {
            let is_general = from.network.contains(&sources) && from.ports.is_none() && !to.has_interface;
            let is_specific = if port.is_some() { to.ports.is_some() } else { to.network != ANYWHERE };
            verdict = match (*allows, is_general) {
                (true, _) if is_general || is_specific => Verdict::Allowed,
                (true, _) if port.is_some() => verdict.max(Verdict::Uncertain),
                (false, true) => Verdict::Blocked,
                (true, _) | (false, false) => verdict,
            };
        }
        verdict
    }
}

impl Entry {
    fn parse(line: &str) -> Option<Entry> {
        let line = line.split_once(" # ").map_or(line, |(rule, _)| rule);
        if line.contains("(v6)") {
            return None;
        }
        let actions = [(" ALLOW IN ", true), (" LIMIT IN ", true), (" DENY IN ", false), (" REJECT IN ", false)];
        let ((to, from), allows) =
            actions.into_iter().find_map(|(action, allows)| Some((line.split_once(action)?, allows)))?;
        Some(Entry { allows, to: Endpoint::parse(to)?, from: Endpoint::parse(from)? })
    }
}

impl Endpoint {
    /// `[ADDRESS] [PORTS][/PROTOCOL] [(APPLICATION)] [on INTERFACE]`
    fn parse(text: &str) -> Option<Endpoint> {
        let has_interface = text.contains(" on ");
        let mut endpoint = Endpoint { network: ANYWHERE, ports: None, protocol: None, has_interface };
        for word in text.split_whitespace().take_while(|word| *word != "on" && !word.starts_with('(')) {
            let protocol = word.rsplit_once('/').filter(|(_, protocol)| protocol.starts_with(char::is_alphabetic));
            endpoint.protocol = protocol.map(|(_, protocol)| protocol.to_owned());
            match protocol.map_or(word, |(rest, _)| rest) {
                "Anywhere" => {}
                ports if !ports.contains("::") && ports.chars().all(|c| c.is_ascii_digit() || ",:".contains(c)) => {
                    endpoint.ports = Some(ports.to_owned());
                }
                address => endpoint.network = parse_network(address)?,
            }
        }
        Some(endpoint)
    }

    fn matches(&self, requirement: &RequiredTraffic, port: Option<(&str, u16)>) -> bool {
        let has_address = match (requirement.traffic, requirement.address) {
            (Traffic::ToNetwork(range), _) => self.network.contains(&range),
            (_, IpAddr::V4(address)) if !address.is_unspecified() => self.network.contains(&address),
            // A rule that names ports is for an address of this machine; one without may be for the service range.
            _ => self.network == ANYWHERE || self.ports.is_some(),
        };
        let has_port = self.ports.as_deref().is_none_or(|list| port.is_some_and(|(_, port)| includes_port(list, port)));
        let has_protocol = self
            .protocol
            .as_deref()
            .is_none_or(|rule_protocol| port.is_some_and(|(protocol, _)| protocol == rule_protocol));
        has_address && has_port && has_protocol
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{default_required_traffic, random_texts};
    use super::*;

    const RULES: &str = "\
80,443/tcp (Nginx Full)    ALLOW IN    Anywhere
6880:6884/udp              ALLOW IN    10.0.0.0/24                # nodes
6885/udp                   ALLOW IN    Anywhere
6880/tcp                   LIMIT IN    Anywhere
10.212.0.0/16              ALLOW IN    Anywhere
";

    /// The verdicts for nodes, API, HTTP, HTTPS, service names and the tunnel, as initials: Allowed, Blocked or
    /// Uncertain.
    fn verdicts(policy: &str, rules: &str) -> String {
        let text = format!("Status: active\nDefault: {policy} (incoming), allow (outgoing), deny (routed)\n\n{rules}");
        let status = Status::parse(&text).unwrap();
        default_required_traffic()
            .iter()
            .map(|requirement| format!("{:?}", status.verdict(requirement)).remove(0))
            .collect()
    }

    #[test]
    fn rules_are_evaluated_in_order() {
        assert!(Status::parse("Status: inactive\n").is_none());
        assert_eq!(verdicts("allow", ""), "AAAAAA");
        assert_eq!(verdicts("deny", RULES), "AAAAAA");
        for (rules, expected) in [
            ("22/tcp  ALLOW IN  Anywhere", "BBBBBB"),
            ("6880  ALLOW IN  Anywhere", "BABBBB"),
            ("80/tcp (v6)  ALLOW IN  Anywhere (v6)\n443/tcp  ALLOW IN  2001:db8::/32", "BBBBBB"),
            ("80/tcp  ALLOW OUT  Anywhere\n443/tcp  ALLOW FWD  Anywhere", "BBBBBB"),
            ("10.212.0.0/16  ALLOW IN  Anywhere", "BBBBAB"),
            ("10.212.0.1 53  ALLOW IN  Anywhere\n10.212.0.0/16/tcp  ALLOW IN  Anywhere/tcp", "BBBBBB"),
            ("Anywhere  ALLOW IN  203.0.113.7", "UUUUBU"),
            ("Anywhere on wg0  ALLOW IN  Anywhere", "UUUUBU"),
            ("Anywhere  ALLOW IN  172.16.0.0/12", "UUUUBU"),
            ("Anywhere  ALLOW IN  172.16.0.0/12\nAnywhere  ALLOW IN  10.0.0.0/8", "UUUUAU"),
            ("80  DENY IN  Anywhere\n443  DENY IN  203.0.113.7\n80,443/tcp  ALLOW IN  Anywhere", "BBBABB"),
        ] {
            assert_eq!(verdicts("deny", rules), expected, "{rules}");
        }
    }

    #[test]
    fn a_later_line_does_not_block_traffic_that_earlier_rules_allow() {
        for noise in random_texts(&format!("{RULES} DENY IN on (v6) 0:65535 ::/0 é ")) {
            assert_eq!(verdicts("deny", &format!("{RULES}{noise}")), "AAAAAA", "{noise}");
        }
    }
}
