//! The attached domains in a node's routing tables. They are the same on every node, and empty before cluster version 5.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::collections::SortedSet;
use crate::id::ServiceName;
use crate::secret::Ciphertext;
use crate::shared::CowMap;
use crate::shared::chunked::ChunkedMap;

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct DomainTables {
    /// The services of each host. A route for the same host has precedence.
    pub services: ChunkedMap<String, SortedSet<ServiceName>>,
    /// The paths that each service serves on its hosts.
    pub paths: CowMap<ServiceName, Vec<String>>,
    /// A certificate outlives the removal of its host, so that adding the host again needs no order.
    pub certificates: ChunkedMap<String, DomainCertificate>,
    /// The certificates that follow the leaf in a chain, in PEM.
    pub intermediates: CowMap<u32, String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DomainCertificate {
    /// In PEM. On the leader, the state has the same text.
    pub leaf: Arc<str>,
    /// A key of [`DomainTables::intermediates`].
    pub intermediates: u32,
    /// See [`IssuedCertificate::proxy_key`](crate::certificate::IssuedCertificate::proxy_key).
    pub key: Ciphertext,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_staging: bool,
}

impl DomainTables {
    pub fn is_empty(&self) -> bool {
        self.services.is_empty() && self.certificates.is_empty() && self.paths.is_empty()
    }
}
