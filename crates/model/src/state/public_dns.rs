//! The address records of the names in `[public_dns]`, as the leader last read them from the DNS provider.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::State;
use crate::collections::SortedMap;
use crate::id::NodeId;
use crate::spec::public_dns::{PublicDns, RecordType};

/// The records of one name and type.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct PublishedRecords {
    /// The node of each address. A new leader needs it for the nodes that have not reported yet.
    pub addresses: SortedMap<IpAddr, Option<NodeId>>,
    /// Why the last attempt to read or change them failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

/// A new reading of the records of one name and type.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PublicDnsUpdate {
    pub name: String,
    pub record_type: RecordType,
    pub records: PublishedRecords,
    /// The text of the event, if the records have changed.
    pub event_text: Option<String>,
}

impl State {
    /// The settings of the records that this cluster maintains. A rehearsal has the settings of its original, and
    /// maintains none.
    pub fn active_public_dns(&self) -> Option<&PublicDns> {
        self.settings.public_dns.as_deref().filter(|_| !self.recovery.is_rehearsal)
    }

    pub fn published_records(&self, name: &str, record_type: RecordType) -> Option<&PublishedRecords> {
        self.public_dns.get(name)?.get(&record_type)
    }
}
