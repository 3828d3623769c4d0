//! Node ports for protocols other than HTTP. Each port is open on every node and forwards to a ready replica on any
//! node.

use std::fmt;
use std::net::IpAddr;
use std::num::NonZero;
use std::ops::RangeInclusive;
use std::str::FromStr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use crate::collections::SortedSet;

/// A port of the nodes: `5432/tcp`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct ExposedPort {
    pub number: NonZero<u16>,
    pub transport: Transport,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Transport {
    Tcp,
    Udp,
}

/// The target and access rules of an exposed port.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Exposure {
    /// The port on which the replicas listen.
    pub to: NonZero<u16>,
    /// The client addresses that may connect. If empty, all may.
    #[serde(default, skip_serializing_if = "SortedSet::is_empty")]
    pub from: SortedSet<IpNet>,
    /// Whether each connection starts with a PROXY v2 header that has the client's address.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub proxy_protocol: bool,
    #[serde(default, skip_serializing_if = "PortLimits::is_none")]
    pub limits: PortLimits,
}

/// Rate limits for an exposed port, per client address and node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct PortLimits {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub packets_per_second: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub connections_per_second: Option<u32>,
}

impl PortLimits {
    pub fn is_none(&self) -> bool {
        *self == PortLimits::default()
    }
}

/// A port as written in a file: `5432/tcp`, or `5433:5432/tcp` if the replicas listen on another port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PortMapping {
    pub port: ExposedPort,
    pub to: NonZero<u16>,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PortError {
    #[error("`{0}` does not specify TCP or UDP")]
    NoTransport(String),
    #[error("`{0}` is not a valid port mapping")]
    Malformed(String),
    #[error("`{0}` is not a valid port range: it is reversed, or its two sides differ in length")]
    Range(String),
    #[error("`{text}` has {count} ports; a service can expose at most {count_max}")]
    TooMany { text: String, count: usize, count_max: usize },
}

impl Exposure {
    /// The hint for a port that another service uses.
    pub const PORT_CONFLICT_HINT: &str = "use another node port: `\"5433:5432/tcp\"` forwards to container port 5432";

    /// Whether this client may connect to the port.
    pub fn admits(&self, client: IpAddr) -> bool {
        let client = client.to_canonical();
        self.from.is_empty() || self.from.iter().any(|network| network.contains(&client))
    }
}

impl PortMapping {
    /// Parses one port, or a range of at most `count_max`: `7000-7009/udp` or `8000-8009:7000-7009/udp`.
    pub fn range(text: &str, count_max: usize) -> Result<Vec<PortMapping>, PortError> {
        let error = match text.parse() {
            Ok(mapping) => return Ok(vec![mapping]),
            Err(error @ PortError::Range(_)) => error,
            Err(error @ (PortError::NoTransport(_) | PortError::Malformed(_) | PortError::TooMany { .. })) => {
                return Err(error);
            }
        };
        let (ports, transport) = text.split_once('/').ok_or_else(|| PortError::NoTransport(text.to_owned()))?;
        let (node_side, replica_side) = ports.split_once(':').unwrap_or((ports, ports));
        match (parse_port_range(node_side), parse_port_range(replica_side)) {
            (Some(node_side), Some(_)) if node_side.len() > count_max => {
                Err(PortError::TooMany { text: text.to_owned(), count: node_side.len(), count_max })
            }
            (Some(node_side), Some(replica_side)) if node_side.len() == replica_side.len() && !node_side.is_empty() => {
                node_side
                    .zip(replica_side)
                    .map(|(node_side, replica_side)| format!("{node_side}:{replica_side}/{transport}").parse())
                    .collect()
            }
            _ => Err(error),
        }
    }
}

impl FromStr for PortMapping {
    type Err = PortError;

    fn from_str(text: &str) -> Result<PortMapping, PortError> {
        let (ports, transport) = text.split_once('/').unwrap_or((text, ""));
        let (node_side, replica_side) = ports.split_once(':').unwrap_or((ports, ports));
        if [node_side, replica_side]
            .iter()
            .any(|port| port.split_once('-').is_some_and(|(from, to)| is_port(from) && is_port(to)))
        {
            return Err(PortError::Range(text.to_owned()));
        }

        let number = parse_port(node_side).ok_or_else(|| PortError::Malformed(text.to_owned()))?;
        let to = parse_port(replica_side).ok_or_else(|| PortError::Malformed(text.to_owned()))?;
        let transport = match transport {
            "tcp" => Transport::Tcp,
            "udp" => Transport::Udp,
            "" if !text.contains('/') => return Err(PortError::NoTransport(text.to_owned())),
            _ => return Err(PortError::Malformed(text.to_owned())),
        };

        Ok(PortMapping { port: ExposedPort { number, transport }, to })
    }
}

fn parse_port_range(text: &str) -> Option<RangeInclusive<u16>> {
    let (first, last) = text.split_once('-')?;
    Some(first.parse::<u16>().ok()?..=last.parse::<u16>().ok()?)
}

fn parse_port(text: &str) -> Option<NonZero<u16>> {
    text.parse().ok().filter(|_| is_port(text))
}

fn is_port(text: &str) -> bool {
    text.bytes().all(|byte| byte.is_ascii_digit()) && text.parse::<NonZero<u16>>().is_ok()
}

impl TryFrom<String> for ExposedPort {
    type Error = PortError;

    fn try_from(text: String) -> Result<ExposedPort, PortError> {
        let PortMapping { port, to } = text.parse()?;
        if port.number == to { Ok(port) } else { Err(PortError::Malformed(text)) }
    }
}

impl From<ExposedPort> for String {
    fn from(port: ExposedPort) -> String {
        port.to_string()
    }
}

impl fmt::Display for ExposedPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.number, self.transport)
    }
}

impl fmt::Display for Transport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Transport::Tcp => "tcp",
            Transport::Udp => "udp",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_is_expanded_up_to_the_limit() {
        let expected = ["90:80/udp", "91:81/udp"].map(|text| text.parse::<PortMapping>().unwrap());
        assert_eq!(PortMapping::range("90-91:80-81/udp", 2).unwrap(), expected);
        for invalid in ["1-3/tcp", "2-1/tcp", "1-2:5/tcp", "1-2", "1-2/sctp"] {
            assert!(PortMapping::range(invalid, 2).is_err(), "{invalid}");
        }
    }

    fn parse_and_format(text: &str) -> Result<String, PortError> {
        text.parse::<PortMapping>().map(|PortMapping { port, to }| format!("{port} {to}"))
    }

    #[test]
    fn a_mapping_is_parsed_into_a_node_port_and_a_target_port() {
        assert_eq!(parse_and_format("5432/tcp").unwrap(), "5432/tcp 5432");
        assert_eq!(parse_and_format("5433:5432/tcp").unwrap(), "5433/tcp 5432");
        assert_eq!(parse_and_format("53/udp").unwrap(), "53/udp 53");
        assert_eq!(parse_and_format("5432"), Err(PortError::NoTransport("5432".to_owned())));
        assert_eq!(parse_and_format("3000-3005/tcp"), Err(PortError::Range("3000-3005/tcp".to_owned())));
        for invalid in ["", "/tcp", "0/tcp", "65536/tcp", "+1/tcp", "53/sctp", "53/", "1:2:3/tcp", "127.0.0.1:53/tcp"] {
            assert!(parse_and_format(invalid).is_err(), "{invalid}");
        }
        assert!(ExposedPort::try_from("5433:5432/tcp".to_owned()).is_err(), "a key names one port");
    }
}
