//! The status of the names in `[public_dns]`.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

/// The address records of a name, as last read from its DNS provider.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct PublicName {
    pub name: String,
    pub addresses: Vec<PublishedAddress>,
}

/// One A or AAAA record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct PublishedAddress {
    #[cfg_attr(feature = "openapi", schemars(with = "String"))]
    pub address: IpAddr,
    /// The name of the node that has the address, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
}
