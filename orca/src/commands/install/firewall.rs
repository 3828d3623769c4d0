//! The host firewall: which traffic a node needs, whether ufw or firewalld allows it, and the commands that allow it.
//!
//! Only IPv4 input rules are evaluated. Traffic that Docker forwards, and packets that eBPF handles, do not pass them.

mod firewalld;
mod ufw;

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;

use ipnet::Ipv4Net;
use orca_model::network::SERVICE_CIDR;
use orca_model::network::overlay::DEFAULT_TUNNEL_PORT;
use orca_model::route::Tables;
use orca_model::spec::Transport;
use serde::{Deserialize, Serialize};

use super::system;
use orca_client::exit::Failure;
use orca_client::host::ServerArgs;
use orca_client::host::{PORT_PUBLIC, default_https_address};
use orca_client::shell;

/// The rules that Orca added, so that it never removes one of the operator's.
const RECORD: &str = "/etc/orca/firewall.json";
/// The mesh listens on the first free one of this many ports after the control plane's.
const MESH_PORTS: u16 = 4;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Traffic {
    Tcp {
        first: u16,
        last: u16,
    },
    Udp {
        first: u16,
        last: u16,
    },
    /// Any protocol and port, from containers to these addresses.
    To(Ipv4Net),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    Nodes,
    Api,
    Proxy,
    ServiceNames,
    Tunnel,
    ExposedPort,
}

/// Traffic that has to reach the node.
#[derive(Debug, Clone, Copy)]
pub struct Need {
    pub purpose: Purpose,
    pub traffic: Traffic,
    /// The local address at which it arrives.
    pub address: IpAddr,
}

/// How far the current rules allow some traffic.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Verdict {
    Blocked,
    /// A rule allows all ports for some sources, which may or may not include the intended ones.
    Uncertain,
    /// Also by a rule for these ports that names its sources: the operator chose those.
    Allowed,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "firewall", rename_all = "snake_case")]
pub enum Rule {
    Ufw { traffic: Traffic },
    Firewalld { zone: String, traffic: Traffic },
}

/// A need that an active firewall does not clearly allow, and the rule that allows it.
#[derive(Debug)]
pub struct Gap {
    pub need: Need,
    pub verdict: Verdict,
    pub rule: Rule,
}

#[derive(Debug, Default)]
pub struct Inspection {
    /// The names of the active firewalls.
    pub active: Vec<&'static str>,
    pub gaps: Vec<Gap>,
}

impl Traffic {
    /// The protocol and the port range, unless all ports are meant.
    fn ports(self) -> Option<(&'static str, u16, u16)> {
        match self {
            Traffic::Tcp { first, last } => Some(("tcp", first, last)),
            Traffic::Udp { first, last } => Some(("udp", first, last)),
            Traffic::To(_) => None,
        }
    }
}

impl fmt::Display for Traffic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (protocol, first, last) = match *self {
            Traffic::Tcp { first, last } => ("tcp", first, last),
            Traffic::Udp { first, last } => ("udp", first, last),
            Traffic::To(range) => return write!(f, "{range}"),
        };
        if first == last { write!(f, "{first}/{protocol}") } else { write!(f, "{first}-{last}/{protocol}") }
    }
}

impl fmt::Display for Purpose {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Purpose::Nodes => "other nodes and the CLI",
            Purpose::Api => "the HTTP API",
            Purpose::Proxy => "HTTP and HTTPS requests",
            Purpose::ServiceNames => "containers that call services by name",
            Purpose::Tunnel => "the tunnel between nodes, without which containers use the slower mesh",
            Purpose::ExposedPort => "an exposed port, where eBPF does not serve it",
        })
    }
}

impl Rule {
    /// The commands that add the rule, as a line for a shell.
    pub fn shown(&self) -> String {
        self.commands(Change::Add).iter().map(|words| shell::line(words)).collect::<Vec<_>>().join(" && ")
    }

    fn commands(&self, change: Change) -> Vec<Vec<String>> {
        match self {
            Rule::Ufw { traffic } => vec![ufw::command(*traffic, change)],
            Rule::Firewalld { zone, traffic } => firewalld::commands(zone, *traffic, change),
        }
    }

    fn apply(&self, change: Change) -> Result<(), Failure> {
        self.commands(change).iter().try_for_each(|words| system::run(words).map(drop))
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Change {
    Add,
    Remove,
}

/// The traffic that a node needs. `tables` are its last routing tables, if it has run before.
pub fn needs(server: &ServerArgs, listen: SocketAddr, tables: Option<&Tables>) -> Vec<Need> {
    let any = IpAddr::from(Ipv4Addr::UNSPECIFIED);
    let tcp = |port| Traffic::Tcp { first: port, last: port };
    let need = |purpose, traffic, address| Need { purpose, traffic, address };

    let nodes = Traffic::Udp { first: listen.port(), last: listen.port().saturating_add(MESH_PORTS) };
    let http = server.http.unwrap_or(SocketAddr::new(any, PORT_PUBLIC));
    let https = server.https.or_else(|| default_https_address(http));
    let range = tables.and_then(|tables| tables.service_cidr).unwrap_or(SERVICE_CIDR);
    let tunnel = tables.and_then(|tables| tables.overlay.as_ref()).map_or(DEFAULT_TUNNEL_PORT, |overlay| overlay.port);
    let exposed = tables.into_iter().flat_map(|tables| tables.exposed.keys()).map(|port| {
        let number = port.number.get();
        match port.transport {
            Transport::Tcp => tcp(number),
            Transport::Udp => Traffic::Udp { first: number, last: number },
        }
    });

    [need(Purpose::Nodes, nodes, listen.ip()), need(Purpose::Api, tcp(listen.port()), listen.ip())]
        .into_iter()
        .chain([http].into_iter().chain(https).map(|address| need(Purpose::Proxy, tcp(address.port()), address.ip())))
        .chain([need(Purpose::ServiceNames, Traffic::To(range), any)])
        .chain([need(Purpose::Tunnel, Traffic::Udp { first: tunnel, last: tunnel }, listen.ip())])
        .chain(exposed.map(|traffic| need(Purpose::ExposedPort, traffic, any)))
        .filter(|need| !need.address.to_canonical().is_loopback())
        .collect()
}

/// A witness has no mesh and no proxy.
pub fn witness_needs(listen: SocketAddr) -> Vec<Need> {
    let first = listen.port();
    let last = first;
    let address = listen.ip();
    [(Purpose::Nodes, Traffic::Udp { first, last }), (Purpose::Api, Traffic::Tcp { first, last })]
        .into_iter()
        .map(|(purpose, traffic)| Need { purpose, traffic, address })
        .filter(|need| !need.address.to_canonical().is_loopback())
        .collect()
}

/// Compares the needs with the rules of each active firewall. This requires root.
pub fn inspect(needs: &[Need]) -> Result<Inspection, Failure> {
    let mut inspection = Inspection::default();
    if let Some(status) = ufw::Status::read()? {
        inspection.active.push("ufw");
        for need in needs {
            inspection.gaps.push(Gap {
                need: *need,
                verdict: status.verdict(need),
                rule: Rule::Ufw { traffic: need.traffic },
            });
        }
    }
    if let Some(mut zones) = firewalld::Zones::read()? {
        inspection.active.push("firewalld");
        for need in needs {
            let (zone, verdict) = zones.verdict(need)?;
            inspection.gaps.push(Gap { need: *need, verdict, rule: Rule::Firewalld { zone, traffic: need.traffic } });
        }
    }

    inspection.gaps.retain(|gap| gap.verdict != Verdict::Allowed);
    Ok(inspection)
}

/// Adds the rules, and removes those added earlier that are no longer needed.
pub fn open(needs: &[Need], rules: &[Rule]) -> Result<(), Failure> {
    let mut recorded = recorded()?;
    for rule in rules {
        // The rule is recorded first, because removing a rule that was never added is harmless.
        if !recorded.contains(rule) {
            recorded.push(rule.clone());
            record(&recorded)?;
        }
        rule.apply(Change::Add)?;
    }

    let is_obsolete = |rule: &Rule| {
        let (Rule::Ufw { traffic } | Rule::Firewalld { traffic, .. }) = rule;
        !needs.iter().any(|need| need.traffic == *traffic)
    };
    remove(is_obsolete).map(drop)
}

/// Removes the selected rules among those that Orca added, and returns their number.
pub fn remove(is_selected: impl Fn(&Rule) -> bool) -> Result<usize, Failure> {
    let (selected, others): (Vec<Rule>, Vec<Rule>) = recorded()?.into_iter().partition(is_selected);
    for rule in &selected {
        let manual = format!("start the firewall and try again, or remove the rule manually and delete {RECORD}");
        rule.apply(Change::Remove).map_err(|failure| failure.fix(manual))?;
    }
    record(&others)?;
    Ok(selected.len())
}

/// Whether rules that Orca added remain.
pub fn has_rules() -> bool {
    Path::new(RECORD).exists()
}

fn recorded() -> Result<Vec<Rule>, Failure> {
    let unreadable = |reason: String| {
        Failure::general(format!("cannot read {RECORD}"))
            .why(reason)
            .fix("delete it; the firewall rules that Orca added must then be removed manually")
    };
    match std::fs::read(RECORD) {
        Ok(bytes) => serde_json::from_slice(&bytes).map_err(|error| unreadable(error.to_string())),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(Vec::new()),
        Err(error) => Err(unreadable(error.to_string())),
    }
}

fn record(rules: &[Rule]) -> Result<(), Failure> {
    if rules.is_empty() {
        return system::remove(Path::new(RECORD));
    }
    system::write(Path::new(RECORD), &serde_json::to_string_pretty(rules).expect("rules can be written as JSON"))
}

/// Whether a list such as `80,443` or `6880:6884` includes the port.
fn includes(list: &str, port: u16) -> bool {
    list.split(',').any(|item| {
        let (first, last) = item.split_once([':', '-']).unwrap_or((item, item));
        first.parse::<u16>().is_ok_and(|first| first <= port) && last.parse::<u16>().is_ok_and(|last| port <= last)
    })
}

/// An address or a network in CIDR notation.
fn network(text: &str) -> Option<Ipv4Net> {
    text.parse().ok().or_else(|| text.parse::<Ipv4Addr>().ok().map(Ipv4Net::from))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::install::settings;

    /// The needs of a default installation.
    pub fn default_needs() -> Vec<Need> {
        needs(&settings::parse(&[]).unwrap(), "0.0.0.0:6880".parse().unwrap(), None)
    }

    /// Seeded texts made of these words, in any order.
    pub fn random_texts(words: &str) -> impl Iterator<Item = String> {
        let words: Vec<&str> = words.split_inclusive([' ', '\n', '/', ':', '"']).collect();
        (0..2000_u64).map(move |mut state| {
            let mut word = || {
                state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
                words[(state >> 33) as usize % words.len()]
            };
            (0..40).map(|_| word()).collect()
        })
    }

    #[test]
    fn needs_follow_the_addresses_and_leave_out_loopback() {
        let shown = |flags: &str, listen: &str| {
            let server = settings::parse(&flags.split_whitespace().map(str::to_owned).collect::<Vec<_>>()).unwrap();
            let needs = needs(&server, listen.parse().unwrap(), None);
            needs.iter().map(|need| need.traffic.to_string()).collect::<Vec<_>>().join(" ")
        };
        assert_eq!(shown("", "0.0.0.0:6880"), "6880-6884/udp 6880/tcp 80/tcp 443/tcp 10.212.0.0/16 6885/udp");
        assert_eq!(shown("--http 0.0.0.0:8080", "127.0.0.1:6880"), "8080/tcp 8443/tcp 10.212.0.0/16");
        assert_eq!(shown("--http 127.0.0.1:80", "10.0.0.5:7000"), "7000-7004/udp 7000/tcp 10.212.0.0/16 6885/udp");
    }
}
