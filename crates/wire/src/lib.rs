//! The protocol between Orca processes: QUIC with mutual TLS, one CA for each cluster, and four planes. The first three
//! share a port.
//!
//! ```text
//!   plane    ALPN           opened by                             carries
//!   peer     orca-peer/1    a voter's certificate                 Raft
//!   agent    orca-agent/1   a node's certificate                  desired state, reports, agent RPCs
//!   client   orca-client/1  a user's certificate, or a token      API requests, joining
//!   mesh     orca-mesh/1    a node's certificate                  connections to replicas on the other node
//! ```
//!
//! The identity of a caller comes only from the handshake. Apart from the table above, authorization is not handled
//! here. There is no plaintext port, no 0-RTT and no session resumption.

#![cfg_attr(not(test), warn(clippy::disallowed_methods, clippy::disallowed_types))]

use std::fmt;

pub mod cause;
pub mod client;
pub mod clock;
pub mod codec;
pub mod connection;
pub mod endpoint;
pub mod identity;
pub mod message;
pub mod stream;
pub mod version;

pub use self::client::Client;
pub use self::connection::{Connection, Path};
pub use self::endpoint::{Access, Endpoint, ExpectedPeer, Listener, Rejection};
pub use self::identity::Peer;
pub use self::stream::{Pipe, Stream};

/// One of the four application protocols. The dialing side selects it by ALPN.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Plane {
    Peer,
    Agent,
    Client,
    Mesh,
}

impl Plane {
    pub const ALL: [Plane; 4] = [Plane::Peer, Plane::Agent, Plane::Client, Plane::Mesh];

    pub(crate) fn alpn(self) -> &'static [u8] {
        match self {
            Plane::Peer => b"orca-peer/1",
            Plane::Agent => b"orca-agent/1",
            Plane::Client => b"orca-client/1",
            Plane::Mesh => b"orca-mesh/1",
        }
    }

    pub(crate) fn from_alpn(alpn: &[u8]) -> Option<Plane> {
        Plane::ALL.into_iter().find(|plane| plane.alpn() == alpn)
    }

    /// Whether this peer may open this plane. A node never acts for a user, so it may not open the client plane.
    pub fn admits(self, peer: &Peer) -> bool {
        match (self, peer) {
            (Plane::Peer, Peer::Node { raft, .. }) => raft.is_some(),
            (Plane::Agent | Plane::Mesh, Peer::Node { .. }) => true,
            (Plane::Client, Peer::User { .. } | Peer::Anonymous) => true,
            (Plane::Peer | Plane::Agent | Plane::Mesh, Peer::User { .. } | Peer::Anonymous) => false,
            (Plane::Client, Peer::Node { .. }) => false,
        }
    }
}

impl fmt::Display for Plane {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Plane::Peer => "peer",
            Plane::Agent => "agent",
            Plane::Client => "client",
            Plane::Mesh => "mesh",
        })
    }
}
