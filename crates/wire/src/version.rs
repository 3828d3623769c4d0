//! Version negotiation. Each connection starts with a hello message in which both sides list their protocol versions.
//! Nodes of two releases interoperate during an upgrade; incompatible releases close the connection with an error.
//!
//! The format of these messages is stable: fields may be added, and unknown fields are ignored, because the receiver
//! may be much older.

use std::fmt;

use orca_model::collections::SortedSet;
use orca_model::version::ClusterVersion;
use serde::{Deserialize, Serialize};

/// The newest and oldest protocol versions that this binary supports.
const PROTOCOL_NEWEST: u32 = 1;
const PROTOCOL_OLDEST: u32 = 1;

/// The feature of a server that understands [`Restarting`](crate::message::agent::AgentRequest::Restarting).
pub const RESTART_NOTICE: &str = "restart-notice";

/// Features that other binaries with the same protocol version may lack, besides cluster versions.
const FEATURES: &[&str] = &[RESTART_NOTICE];

/// The protocol versions and features that one side supports.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    /// The software version, for display.
    pub software: String,
    /// The oldest supported protocol version.
    pub oldest: u32,
    /// The newest supported protocol version.
    pub newest: u32,
    #[serde(default)]
    pub features: SortedSet<String>,
}

impl Hello {
    /// The hello of this binary.
    pub fn of_this_binary() -> Hello {
        Hello {
            software: format!("orca {}", env!("CARGO_PKG_VERSION")),
            oldest: PROTOCOL_OLDEST,
            newest: PROTOCOL_NEWEST,
            features: FEATURES
                .iter()
                .map(|&name| name.to_owned())
                .chain(advertised_cluster_versions().map(feature_name))
                .collect(),
        }
    }

    /// Negotiates the common version and features. Both sides compute the same result.
    pub fn negotiate(&self, other: &Hello) -> Result<NegotiatedProtocol, Incompatible> {
        let version = self.newest.min(other.newest);
        if version < self.oldest.max(other.oldest) {
            return Err(Incompatible { local: self.clone(), remote: other.clone() });
        }
        Ok(NegotiatedProtocol { version, features: self.features.intersection(&other.features).cloned().collect() })
    }
}

impl fmt::Display for Hello {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} (protocol {} to {})", self.software, self.oldest, self.newest)
    }
}

/// The protocol version and the features that both sides support.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NegotiatedProtocol {
    pub version: u32,
    pub features: SortedSet<String>,
}

impl NegotiatedProtocol {
    /// The newest cluster version that both sides support.
    pub fn cluster_version(&self) -> ClusterVersion {
        advertised_cluster_versions()
            .rfind(|version| self.features.contains(&feature_name(*version)))
            .unwrap_or(ClusterVersion::V1)
    }
}

/// The versions of the cluster's state format that this binary advertises as features. Version 1 is implied.
fn advertised_cluster_versions() -> impl DoubleEndedIterator<Item = ClusterVersion> {
    (ClusterVersion::V2.0..=ClusterVersion::NEWEST.0).map(ClusterVersion)
}

fn feature_name(version: ClusterVersion) -> String {
    format!("cluster-version-{version}")
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("this is {local}, the peer is {remote}, and they have no protocol version in common; update the older one")]
pub struct Incompatible {
    pub local: Hello,
    pub remote: Hello,
}

/// The first message on every connection, from the side that dialed.
#[derive(Serialize, Deserialize)]
pub(crate) struct Opening {
    pub hello: Hello,
    /// The token that a caller on the client plane presents instead of a certificate.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<PresentedToken>,
}

/// A token without its CA fingerprint. It does not implement `Debug`, because it contains the secret.
#[derive(Serialize, Deserialize)]
pub(crate) struct PresentedToken {
    pub id: String,
    pub secret: String,
}

/// The response to the opening message.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct HelloResponse {
    pub hello: Hello,
    /// Why the connection will not be served.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub refused: Option<String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hello(oldest: u32, newest: u32, features: &[&str]) -> Hello {
        let features = features.iter().map(|&name| name.to_owned()).collect();
        Hello { software: format!("orca 0.{newest}"), oldest, newest, features }
    }

    #[test]
    fn the_newest_common_version_is_selected() {
        let older = hello(1, 3, &["x", "y"]);
        let newer = hello(2, 5, &["y", "z"]);
        let negotiated = older.negotiate(&newer).unwrap();
        assert_eq!((negotiated.version, negotiated.features), (3, SortedSet::from(["y".to_owned()])));
        assert_eq!(older.negotiate(&newer), newer.negotiate(&older));
    }

    #[test]
    fn incompatible_releases_fail_with_an_error_that_names_both() {
        let text = hello(1, 2, &[]).negotiate(&hello(3, 4, &[])).unwrap_err().to_string();
        assert!(text.contains("orca 0.2 (protocol 1 to 2)") && text.contains("orca 0.4 (protocol 3 to 4)"), "{text}");
    }

    #[test]
    fn the_cluster_version_of_a_connection_is_the_newest_that_both_sides_support() {
        let version_with = |other: &Hello| Hello::of_this_binary().negotiate(other).unwrap().cluster_version();
        assert_eq!(version_with(&hello(1, 1, &[])), ClusterVersion::V1);
        assert_eq!(version_with(&Hello::of_this_binary()), ClusterVersion::NEWEST);
        assert_eq!(version_with(&hello(1, 1, &["cluster-version-2", "cluster-version-200"])), ClusterVersion::V2);
    }

    #[test]
    fn a_hello_with_unknown_fields_is_accepted() {
        let text = r#"{"hello":{"software":"orca 9","oldest":1,"newest":9,"mood":"good"},"extra":[]}"#;
        let opening: Opening = serde_json::from_str(text).unwrap();
        assert_eq!(Hello::of_this_binary().negotiate(&opening.hello).unwrap().version, PROTOCOL_NEWEST);
    }
}
