//! The state of an attached domain, in a form that an application can show to its customer.

use serde::{Deserialize, Serialize};

use crate::id::ServiceName;
use crate::time::Timestamp;

/// A host that is attached to a service.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct DomainStatus {
    /// In lower case and without a trailing dot. An international name has its ASCII form, as in the `Host` header.
    pub host: String,
    pub service: ServiceName,
    pub state: DomainState,
    /// Why it is not active. For an active host, why its certificate is not being renewed.
    pub cause: Option<String>,
    /// The DNS records that the owner of the host must create.
    pub records: Vec<DnsRecord>,
    /// The estimated start of the next order, if it has to wait.
    pub order_at: Option<Timestamp>,
    /// The expiry time of its certificate.
    pub not_after: Option<Timestamp>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum DomainState {
    /// The host does not reach the cluster yet, so no certificate is ordered.
    WaitingForDns,
    /// Its certificate is being ordered, or waits for the rate limit of the certificate authority.
    Ordering,
    /// It is served, with a valid certificate if the service uses one.
    Active,
    /// It has no valid certificate. Orders are repeated automatically.
    Failed,
}

/// A DNS record that directs a host to the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct DnsRecord {
    /// `CNAME`, `A` or `AAAA`.
    #[serde(rename = "type")]
    pub kind: String,
    pub name: String,
    pub value: String,
}
