//! Version negotiation. Each connection starts with a hello message in which both sides list their protocol versions.
//! Nodes of two releases interoperate during an upgrade; incompatible releases close the connection with an error.
//!
//! The format of these messages is stable: fields may be added, and unknown fields are ignored, because the receiver
//! may be much older.

use std::fmt;

use orca_model::collections::SortedSet;
use orca_model::version::{ClusterVersion, OLDEST_RELEASE};
use serde::{Deserialize, Serialize};

/// The newest and oldest protocol versions that this binary supports.
const PROTOCOL_NEWEST: u32 = 1;
const PROTOCOL_OLDEST: u32 = 1;

/// Features besides the cluster versions. An agent of the previous release announces its restart only to a server that
/// has this one.
const FEATURES: &[&str] = &["restart-notice"];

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

    /// Negotiates the newest common versions. Both sides compute the same result.
    pub fn negotiate(&self, other: &Hello) -> Result<NegotiatedProtocol, Incompatible> {
        let incompatible = || Incompatible::Protocol { local: Box::new(self.clone()), remote: Box::new(other.clone()) };
        let version = self.newest.min(other.newest);
        if version < self.oldest.max(other.oldest) {
            return Err(incompatible());
        }

        let is_common = |version: &ClusterVersion| {
            let feature = feature_name(*version);
            self.features.contains(&feature) && other.features.contains(&feature)
        };
        match advertised_cluster_versions().rfind(is_common) {
            Some(cluster_version) => Ok(NegotiatedProtocol { version, cluster_version }),
            None if other.is_from_later_release() => Err(incompatible()),
            None => Err(Incompatible::Outdated { software: other.software.clone() }),
        }
    }

    fn is_from_later_release(&self) -> bool {
        (ClusterVersion::NEWEST.0..=u8::MAX).any(|later| self.features.contains(&feature_name(ClusterVersion(later))))
    }
}

impl fmt::Display for Hello {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} (protocol {} to {})", self.software, self.oldest, self.newest)
    }
}

/// The newest versions that both sides support.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NegotiatedProtocol {
    pub version: u32,
    cluster_version: ClusterVersion,
}

impl NegotiatedProtocol {
    pub fn cluster_version(&self) -> ClusterVersion {
        self.cluster_version
    }
}

/// The cluster versions that this binary advertises as features.
fn advertised_cluster_versions() -> impl DoubleEndedIterator<Item = ClusterVersion> {
    (ClusterVersion::OLDEST.0..=ClusterVersion::NEWEST.0).map(ClusterVersion)
}

fn feature_name(version: ClusterVersion) -> String {
    format!("cluster-version-{version}")
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Incompatible {
    #[error("this is {local}, the peer is {remote}, and they have no version in common; update the older one")]
    Protocol { local: Box<Hello>, remote: Box<Hello> },
    /// Both sides show this text, so it does not say which of them is the older.
    #[error(
        "{software} does not work with a release after {OLDEST_RELEASE}; replace an older CLI, and upgrade an older \
         cluster to {OLDEST_RELEASE} first, or stop Orca on all its nodes and then start the new release on them"
    )]
    Outdated { software: String },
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
        let older = hello(1, 3, &["cluster-version-3", "cluster-version-4"]);
        let newer = hello(2, 5, &["cluster-version-4", "cluster-version-5"]);
        let negotiated = older.negotiate(&newer).unwrap();
        assert_eq!((negotiated.version, negotiated.cluster_version()), (3, ClusterVersion::V4));
        assert_eq!(older.negotiate(&newer), newer.negotiate(&older));
    }

    #[test]
    fn incompatible_releases_fail_with_an_error_that_names_both() {
        let text = hello(1, 2, &[]).negotiate(&hello(3, 4, &[])).unwrap_err().to_string();
        assert!(text.contains("orca 0.2 (protocol 1 to 2)") && text.contains("orca 0.4 (protocol 3 to 4)"), "{text}");
    }

    #[test]
    fn a_peer_before_the_previous_release_is_refused_with_the_way_to_upgrade() {
        for features in [&[][..], &["cluster-version-2", "cluster-version-3", "restart-notice"]] {
            let text = Hello::of_this_binary().negotiate(&hello(1, 1, features)).unwrap_err().to_string();
            assert!(text.starts_with("orca 0.1 does not work") && text.contains("to 0.3.0 first"), "{text}");
        }
    }

    #[test]
    fn a_much_newer_peer_is_not_called_outdated() {
        let refused = Hello::of_this_binary().negotiate(&hello(1, 1, &["cluster-version-200"])).unwrap_err();
        assert!(matches!(refused, Incompatible::Protocol { .. }), "{refused}");
    }

    #[test]
    fn a_hello_with_unknown_fields_is_accepted() {
        let text = r#"{"hello":{"software":"orca 9","oldest":1,"newest":9,"features":["cluster-version-5"],
            "mood":"good"},"extra":[]}"#;
        let opening: Opening = serde_json::from_str(text).unwrap();
        assert_eq!(Hello::of_this_binary().negotiate(&opening.hello).unwrap().version, PROTOCOL_NEWEST);
    }
}
