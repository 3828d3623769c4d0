//! The replicated state of TLS certificates: issued certificates, pending orders and failures. Private keys are stored
//! only as ciphertext. `orca_cluster::plan::certificate` selects the next action for each host; a server
//! performs it and records the result with a [`CertificateUpdate`].
//!
//! All times are wall-clock times, like the validity dates of a certificate.

mod pause;

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::id::Generation;
use crate::secret::SealedValue;
use crate::shared::CowMap;
use crate::spec::acme::is_staging;
use crate::time::Timestamp;

/// Failed orders that are remembered for each host: more than the limits look at.
pub const FAILURES_KEPT: usize = 8;
/// Most characters of what is kept of an authority's words.
pub const DETAIL_LENGTH_MAX: usize = 500;
/// Most bytes of a certificate with those of its issuers: three of the largest kind in use. Every node is told all of them.
pub const CHAIN_BYTES_MAX: usize = 12 << 10;
/// Most bytes of what proves that a host is ours; the usual ones have 130.
pub const CHALLENGE_BYTES_MAX: usize = 1 << 10;

#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct Certificates {
    /// Made by the first leader that finds none.
    pub own: Option<InternalCredentials>,
    /// With the authority that the settings name.
    pub account: Option<Account>,
    pub hosts: CowMap<String, HostCertificate>,
}

/// The proxies' internal TLS credentials, which are the same on every node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct InternalCredentials {
    /// Random bytes from which they derive the keys of cookies and of session tickets.
    pub key: SealedValue,
    /// The edge's own authority, PEM: for local names, and for others until they have a certificate that clients trust. It
    /// signs no nodes, and the authority of the nodes signs none of these.
    pub authority: String,
    pub authority_key: SealedValue,
    /// The value of `[cluster] domain` when the CA was created. The CA may sign only for it and for `localhost`.
    pub domain: Option<String>,
}

/// An account with an ACME CA (RFC 8555, section 7.1.2).
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Account {
    /// The URL of the authority's directory.
    pub directory: String,
    pub email: String,
    /// Its private key and its URL.
    pub credentials: SealedValue,
}

/// One host's certificate and the state of its issuance.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct HostCertificate {
    pub issued: Option<Issued>,
    pub order: Option<Order>,
    /// Since the last certificate, newest last.
    #[serde(default, skip_serializing_if = "VecDeque::is_empty")]
    pub failures: VecDeque<CertificateFailure>,
    /// Somebody asked to try again now, and not when it would be due.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub asked: bool,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Issued {
    /// PEM, the host's own certificate first.
    pub chain: String,
    pub key: SealedValue,
    /// The URL of the directory it was ordered from.
    pub directory: String,
    /// The issuer's name, for people.
    pub issuer: String,
    pub not_before: Timestamp,
    pub not_after: Timestamp,
    /// When the next one is to be ordered: in the window that the authority suggests (ARI, RFC 9773), else after two thirds
    /// of its life.
    pub renew_at: Timestamp,
}

/// An order in progress.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Order {
    pub begun: Timestamp,
    /// The challenge that the proxies serve, and the generation from which they serve it.
    pub challenge: Option<(Challenge, Generation)>,
}

/// The proof of control over a host, for HTTP-01 (RFC 8555, section 8.3) and TLS-ALPN-01 (RFC 8737). Both responses are
/// derived from the same key authorization.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Challenge {
    pub token: String,
    pub authorization: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct CertificateFailure {
    pub at: Timestamp,
    pub problem: Problem,
    /// The error message from the certificate authority or the operating system.
    pub detail: String,
    /// The earliest time at which the authority accepts another order.
    pub retry_at: Option<Timestamp>,
}

/// The reason for a failed order, classified by the action that an operator can take.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema), schemars(rename = "CertificateProblem"))]
#[serde(rename_all = "snake_case")]
pub enum Problem {
    /// The authority does not answer.
    Unreachable,
    /// Its certificate is not trusted, or is out of date by our clock.
    Untrusted,
    RateLimited,
    /// The name does not resolve, or not to us.
    Dns,
    /// It resolves, and the authority could not connect.
    Connection,
    /// Somebody else answered the challenge, or we did with something else.
    WrongAnswer,
    /// A CAA record forbids this authority.
    Caa,
    /// The authority issues nothing for this name.
    Rejected,
    /// The leader changed, or its process ended.
    Interrupted,
    Other,
}

/// Why clients will not trust a host's certificate, in cases that need operator action.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum Untrusted {
    /// Nobody has agreed to the authority's terms by giving it an address.
    NoEmail,
    /// Public authorities know no such name.
    NotPublic,
    /// A wildcard certificate requires DNS-01, and no `[[acme.dns]]` zone contains the host.
    Wildcard,
}

/// A step of certificate issuance that a server has completed or is about to start.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CertificateUpdate {
    Own(InternalCredentials),
    Account(Account),
    Begin {
        host: String,
    },
    Show {
        host: String,
        challenge: Challenge,
    },
    Issue {
        host: String,
        issued: Issued,
    },
    /// The authority suggests another time.
    RenewAt {
        host: String,
        at: Timestamp,
    },
    Fail {
        host: String,
        failure: CertificateFailure,
    },
    /// Somebody has mended what was wrong.
    Retry {
        host: String,
    },
    /// Nobody needs it any more.
    Forget {
        host: String,
    },
}

/// Identifies a private TLS key by its purpose. Written `edge`, `edge-authority`, `acme-account` or `host/NAME`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum KeyName {
    Edge,
    Authority,
    /// Of the ACME account; no node but a control node has it.
    Account,
    Host(String),
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Problem::Unreachable => "the certificate authority does not respond",
            Problem::Untrusted => "the certificate authority's TLS certificate is not trusted",
            Problem::RateLimited => "the certificate authority's rate limit was reached",
            Problem::Dns => "the name does not resolve",
            Problem::Connection => "the certificate authority cannot connect to this name",
            Problem::WrongAnswer => "another server responds at this name",
            Problem::Caa => "a CAA record forbids this certificate authority",
            Problem::Rejected => "the certificate authority does not issue certificates for this name",
            Problem::Interrupted => "the order was interrupted",
            Problem::Other => "the order failed",
        })
    }
}

impl Issued {
    /// Whether it comes from the test environment of a CA, so that no client trusts it.
    pub fn is_staging(&self) -> bool {
        is_staging(&self.directory) || self.issuer.contains("(STAGING)")
    }
}

/// The wildcard that matches a host in a certificate: the host with `*` as its first label.
pub fn wildcard_of(host: &str) -> Option<String> {
    host.split_once('.').map(|(_, parent)| format!("*.{parent}"))
}

impl Certificates {
    pub fn is_empty(&self) -> bool {
        *self == Certificates::default()
    }

    /// Every key that the proxies need, sealed as it is at rest.
    pub fn keys(&self) -> BTreeMap<KeyName, &SealedValue> {
        let own = self.own.iter().flat_map(|own| [(KeyName::Edge, &own.key), (KeyName::Authority, &own.authority_key)]);
        let hosts = self.hosts.iter();
        let hosts =
            hosts.filter_map(|(host, record)| Some((KeyName::Host(host.clone()), &record.issued.as_ref()?.key)));
        own.chain(hosts).collect()
    }
}

impl fmt::Display for KeyName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            KeyName::Edge => f.write_str("edge"),
            KeyName::Authority => f.write_str("edge-authority"),
            KeyName::Account => f.write_str("acme-account"),
            KeyName::Host(host) => write!(f, "host/{host}"),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{0}` is not a valid TLS key name")]
pub struct KeyNameError(String);

impl FromStr for KeyName {
    type Err = KeyNameError;
    fn from_str(text: &str) -> Result<KeyName, KeyNameError> {
        match (text, text.strip_prefix("host/")) {
            ("edge", _) => Ok(KeyName::Edge),
            ("edge-authority", _) => Ok(KeyName::Authority),
            ("acme-account", _) => Ok(KeyName::Account),
            (_, Some(host)) => Ok(KeyName::Host(host.to_owned())),
            (other, None) => Err(KeyNameError(other.to_owned())),
        }
    }
}

impl TryFrom<String> for KeyName {
    type Error = KeyNameError;
    fn try_from(text: String) -> Result<KeyName, KeyNameError> {
        text.parse()
    }
}

impl From<KeyName> for String {
    fn from(name: KeyName) -> String {
        name.to_string()
    }
}
