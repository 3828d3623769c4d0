//! The status of TLS certificates.

use serde::{Deserialize, Serialize};

use crate::certificate::{CertificateFailure, UntrustedReason};
use crate::id::ServiceName;
use crate::time::Timestamp;

/// The status of one host's certificate.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct CertificateStatus {
    /// The host name, such as `*.example.com` for a wildcard.
    pub host: String,
    pub origin: Origin,
    /// Why clients do not trust the certificate, if an operator can fix it.
    pub untrusted: Option<UntrustedReason>,
    /// The services that use the host; empty for the cluster's own domain.
    pub services: Vec<ServiceName>,
    /// Null until a certificate is issued. Until then, the proxy presents one signed by its own CA.
    pub issuer: Option<String>,
    pub not_after: Option<Timestamp>,
    /// When the next order or renewal starts.
    pub order_at: Option<Timestamp>,
    /// Whether an order is in progress.
    pub ordering: bool,
    /// The failure of the last order, if any.
    pub failure: Option<CertificateFailure>,
}

/// The source of a certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema), schemars(rename = "CertificateOrigin"))]
#[serde(rename_all = "snake_case")]
pub enum Origin {
    /// The ACME CA issues the certificate.
    Acme,
    /// A service provides the certificate in its `tls` setting.
    #[serde(rename = "own")]
    Custom,
    /// The proxy's own CA issues the certificate.
    Edge,
}
