//! Evaluates the zones of firewalld; see firewall-cmd(1) and firewalld.richlanguage(5).

use std::net::{IpAddr, Ipv4Addr};

use orca_client::exit::Failure;
use orca_model::collections::SortedMap;

use super::{Change, RequiredTraffic, Traffic, Verdict, includes_port, parse_network};
use crate::commands::install::system;
use crate::daemon::source_address_for;

const COMMAND: &str = "firewall-cmd";
/// Docker creates this zone for its bridges, with the target ACCEPT.
const DOCKER_ZONE: &str = "docker";

#[derive(Debug)]
pub struct Zones {
    default: String,
    zones: SortedMap<String, Fields>,
    /// The ports of the predefined services that were looked up; each call of the command is slow.
    services: SortedMap<String, String>,
}

/// The `key: values` lines of a zone or a service, and its rich rules.
#[derive(Debug, Default)]
struct Fields {
    values: SortedMap<String, String>,
    rich_rules: Vec<String>,
}

/// Changes both the permanent and the running configuration. A reload would discard the operator's runtime changes.
pub fn commands(zone: &str, traffic: Traffic, change: Change) -> Vec<Vec<String>> {
    let verb = match change {
        Change::Add => "add",
        Change::Remove => "remove",
    };
    let option = match traffic {
        Traffic::ToNetwork(range) => format!("--{verb}-rich-rule=rule family=ipv4 destination address={range} accept"),
        Traffic::Tcp { .. } | Traffic::Udp { .. } => format!("--{verb}-port={traffic}"),
    };
    let running = vec![COMMAND.to_owned(), format!("--zone={zone}"), option];
    vec![[running.clone(), vec!["--permanent".to_owned()]].concat(), running]
}

impl Zones {
    /// Absent unless firewalld is running.
    pub fn read() -> Result<Option<Zones>, Failure> {
        if system::run(&[COMMAND, "--state"]).is_err() {
            return Ok(None);
        }
        let default = system::run(&[COMMAND, "--get-default-zone"])?.trim().to_owned();
        Ok(Some(Zones {
            default,
            zones: parse(&system::run(&[COMMAND, "--list-all-zones"])?),
            services: SortedMap::new(),
        }))
    }

    /// The zone in which the traffic arrives, and whether that zone allows it.
    pub fn verdict(&mut self, requirement: &RequiredTraffic) -> Result<(String, Verdict), Failure> {
        let zone = match requirement.traffic {
            Traffic::ToNetwork(_) if self.zones.contains_key(DOCKER_ZONE) => DOCKER_ZONE.to_owned(),
            Traffic::ToNetwork(_) => self.default.clone(),
            Traffic::Tcp { .. } | Traffic::Udp { .. } => self.zone_of(interface_for(requirement.address).as_deref()),
        };
        for service in self.zones.get(&zone).into_iter().flat_map(Fields::services) {
            if !self.services.contains_key(service) {
                let found = parse(&system::run(&[COMMAND, &format!("--info-service={service}")])?);
                let ports = found.get(service).map(|fields| fields.get("ports").to_owned());
                self.services.insert(service.to_owned(), ports.unwrap_or_default());
            }
        }
        let verdict = self.zone_verdict(&zone, requirement.traffic);
        Ok((zone, verdict))
    }

    fn zone_of(&self, interface: Option<&str>) -> String {
        self.zones
            .iter()
            .find(|(_, fields)| fields.has_interface(interface))
            .map_or(&self.default, |(name, _)| name)
            .clone()
    }

    fn zone_verdict(&self, zone: &str, traffic: Traffic) -> Verdict {
        let allows = |fields: &Fields| fields.get("target") == "ACCEPT" || self.lists_traffic(fields, traffic);
        if self.zones.get(zone).is_some_and(allows) {
            return Verdict::Allowed;
        }
        let mut by_source = self.zones.values().filter(|fields| !fields.get("sources").is_empty());
        if traffic.ports().is_some() && by_source.any(allows) { Verdict::Uncertain } else { Verdict::Blocked }
    }

    /// Whether the ports, services or rich rules of a zone name the traffic.
    fn lists_traffic(&self, zone: &Fields, traffic: Traffic) -> bool {
        let Some((protocol, first, last)) = traffic.ports() else {
            return zone.accept_rules().any(|rule| covers_destination(rule, traffic));
        };
        let services = zone.services().filter_map(|name| self.services.get(name).map(String::as_str));
        let listed =
            services.chain([zone.get("ports")]).flat_map(str::split_whitespace).filter_map(|item| item.split_once('/'));
        let rich =
            zone.accept_rules().filter_map(|rule| attribute(rule, " port port").zip(attribute(rule, "protocol")));
        let ranges: Vec<&str> = listed
            .chain(rich)
            .filter(|(_, rule_protocol)| *rule_protocol == protocol)
            .map(|(range, _)| range)
            .collect();
        (first..=last).all(|port| ranges.iter().any(|range| includes_port(range, port)))
    }
}

impl Fields {
    fn get(&self, key: &str) -> &str {
        self.values.get(key).map_or("", String::as_str)
    }

    fn has_interface(&self, interface: Option<&str>) -> bool {
        self.get("interfaces").split(' ').any(|name| Some(name) == interface)
    }

    fn accept_rules(&self) -> impl Iterator<Item = &str> {
        self.rich_rules.iter().map(String::as_str).filter(|rule| rule.split(' ').any(|word| word == "accept"))
    }

    fn services(&self) -> impl Iterator<Item = &str> {
        self.get("services")
            .split_whitespace()
            .chain(self.accept_rules().filter_map(|rule| attribute(rule, "service name")))
    }
}

/// Blocks that start with an unindented name.
fn parse(text: &str) -> SortedMap<String, Fields> {
    let mut blocks: Vec<(String, Fields)> = Vec::new();
    for line in text.lines() {
        let Some(word) = line.split_whitespace().next() else { continue };
        if line.starts_with(word) {
            blocks.push((word.to_owned(), Fields::default()));
        } else if let Some((_, fields)) = blocks.last_mut() {
            if word == "rule" {
                fields.rich_rules.push(line.trim().to_owned());
            } else if let Some((key, value)) = line.split_once(':') {
                fields.values.insert(key.trim().to_owned(), value.trim().to_owned());
            }
        }
    }
    blocks.into_iter().collect()
}

/// The value of `name="value"` in a rich rule.
fn attribute<'a>(rule: &'a str, name: &str) -> Option<&'a str> {
    rule.split_once(&format!("{name}=\""))?.1.split('"').next()
}

/// The interface with this address; for the unspecified address, the interface of the default route.
fn interface_for(address: IpAddr) -> Option<String> {
    // A documentation address (RFC 5737) takes the default route. Nothing is sent.
    let address =
        if address.is_unspecified() { source_address_for((Ipv4Addr::new(192, 0, 2, 1), 9).into())? } else { address };
    let line = system::run(&["ip", "-oneline", "address", "show", "to", &address.to_string()]).ok()?;
    line.split_whitespace().nth(1).map(str::to_owned)
}

/// Whether a rich rule applies to all ports of the traffic's destination addresses.
fn covers_destination(rule: &str, traffic: Traffic) -> bool {
    let destination = attribute(rule, "destination address").and_then(parse_network);
    !rule.contains(" port")
        && destination.is_some_and(|to| matches!(traffic, Traffic::ToNetwork(range) if to.contains(&range)))
}

#[cfg(test)]
mod tests {
    use super::super::tests::{default_required_traffic, random_texts};
    use super::*;

    const ZONES: &str = "\
internal (active)
  target: default
  interfaces: eth1 eth2
  sources:
  services: ssh
  ports: 6880/udp 6881-6885/udp
  rich rules:
\trule family=\"ipv4\" source address=\"10.0.0.0/24\" port port=\"6880\" protocol=\"tcp\" accept
\trule family=\"ipv4\" port port=\"80\" protocol=\"tcp\" drop
\trule family=\"ipv4\" destination address=\"10.212.0.0/16\" accept

public
  target: default
  interfaces:
  sources:
  services: http ssh
  ports: 6880/udp 443/udp

trusted
  target: ACCEPT
  sources:
";

    fn zones(text: &str) -> Zones {
        Zones {
            default: "public".to_owned(),
            zones: parse(text),
            services: [("http".to_owned(), "80/tcp".to_owned())].into(),
        }
    }

    /// The verdicts for nodes, API, HTTP, HTTPS, service names and the tunnel, as initials: Allowed, Blocked or
    /// Uncertain.
    fn verdicts(text: &str, zone: &str) -> String {
        let zones = zones(text);
        default_required_traffic()
            .iter()
            .map(|requirement| format!("{:?}", zones.zone_verdict(zone, requirement.traffic)).remove(0))
            .collect()
    }

    #[test]
    fn ports_services_rich_rules_and_targets_are_evaluated() {
        assert_eq!(["internal", "public", "trusted"].map(|zone| verdicts(ZONES, zone)), ["AABBAA", "BBABBB", "AAAAAA"]);
        assert_eq!(verdicts(&format!("{} 10.0.0.0/24\n", ZONES.trim_end()), "public"), "UUAUBU");
        let zones = zones(ZONES);
        assert_eq!(
            [Some("eth2"), Some("eth0"), None].map(|name| zones.zone_of(name)),
            ["internal", "public", "public"]
        );
    }

    #[test]
    fn other_zones_do_not_change_the_verdict_of_a_zone() {
        for noise in random_texts(ZONES) {
            let text = format!("{noise}\n{ZONES}");
            assert_eq!(verdicts(&text, "internal").replace('U', "B"), "AABBAA", "{noise}");
        }
    }
}
