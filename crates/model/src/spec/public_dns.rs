//! `[public_dns]` in cluster.toml: the names whose address records follow the nodes that can serve.

use std::fmt;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::collections::{SortedMap, SortedSet};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PublicDns {
    /// Host names and wildcards, in lower case. Each is in a zone of `[[acme.dns]]`.
    pub names: SortedSet<String>,
    /// Records of other types are never read or changed.
    pub types: SortedSet<RecordType>,
    pub ttl_secs: u32,
    /// Whether a private address that a node reports may be published.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub allow_private: bool,
    /// Addresses by node name, which replace the reported ones. An empty set excludes the node.
    #[serde(default, skip_serializing_if = "SortedMap::is_empty")]
    pub addresses: SortedMap<String, SortedSet<IpAddr>>,
}

/// The type of an address record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub enum RecordType {
    A,
    Aaaa,
}

impl PublicDns {
    /// The default of `ttl_secs`: the lowest value that every Cloudflare plan accepts.
    pub const TTL_SECS: u32 = 60;
}

impl Default for PublicDns {
    fn default() -> PublicDns {
        PublicDns {
            names: SortedSet::new(),
            types: RecordType::ALL.into(),
            ttl_secs: PublicDns::TTL_SECS,
            allow_private: false,
            addresses: SortedMap::new(),
        }
    }
}

impl RecordType {
    pub const ALL: [RecordType; 2] = [RecordType::A, RecordType::Aaaa];

    pub fn of(address: IpAddr) -> RecordType {
        if address.is_ipv4() { RecordType::A } else { RecordType::Aaaa }
    }

    pub fn name(self) -> &'static str {
        match self {
            RecordType::A => "A",
            RecordType::Aaaa => "AAAA",
        }
    }
}

impl fmt::Display for RecordType {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// Whether another machine could connect to this address, in a public or a private network.
pub fn is_publishable(address: IpAddr) -> bool {
    let is_broadcast = matches!(address, IpAddr::V4(address) if address.is_broadcast());
    !super::outbound::is_always_refused(address)
        && !address.is_loopback()
        && !is_broadcast
        && address == address.to_canonical()
}
