//! Messages of the mesh plane, which carries connections to replicas on other nodes. Each connection is a stream: the
//! first message names the destination, the response reports the result, and the rest is a [`Pipe`](crate::Pipe).

use orca_model::id::{NodeId, ReplicaId};
use serde::{Deserialize, Serialize};

/// Requests a connection to a replica on the receiving node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Connect {
    pub replica: ReplicaId,
    #[serde(rename = "carries")]
    pub mode: TunnelMode,
    /// A port other than the replica's primary port. It is required for a replica that has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
    /// The replica is on this other node, to which the receiver relays the stream. A relayed probe succeeds with
    /// [`ConnectResponse::Established`], which a release without relays never sends for a probe.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub relay_to: Option<NodeId>,
}

impl Connect {
    /// Tests the link to a node. Replica IDs start at 1, so every release responds without connecting to a replica.
    pub const PROBE: Connect = Connect { replica: ReplicaId(0), mode: TunnelMode::Stream, port: None, relay_to: None };
}

/// The kind of traffic that a stream tunnels.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TunnelMode {
    /// The bytes of one TCP connection.
    Stream,
    /// UDP datagrams, each after its length: two bytes, big-endian.
    Datagrams,
}

/// The response to a [`Connect`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ConnectResponse {
    #[serde(rename = "here")]
    Established,
    /// The replica is not, or no longer, on this node. No data was forwarded.
    #[serde(rename = "gone")]
    NotFound,
    /// The replica is on this node but does not accept connections.
    Refused {
        #[serde(rename = "why")]
        reason: String,
    },
}

/// A notification from the node that accepted a QUIC connection to the node that dialed it. It has its own stream,
/// which older releases ignore.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Notice {
    /// The process is about to exit, usually to restart. It still serves, but streams must not be reused.
    Draining,
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;
    use proptest::prelude::*;

    use super::*;
    use crate::codec::{Decoder, Frame, decode, encode};

    proptest! {
        #[test]
        fn bytes_after_the_header_are_not_parsed_as_part_of_it(
            replica in any::<u64>(),
            is_stream in any::<bool>(),
            payload in prop::collection::vec(any::<u8>(), 0..100),
            split in any::<prop::sample::Index>(),
        ) {
            let mode = if is_stream { TunnelMode::Stream } else { TunnelMode::Datagrams };
            let connect = Connect { replica: ReplicaId(replica), mode, port: None, relay_to: None };
            let mut bytes = BytesMut::new();
            encode(&connect, &mut bytes).unwrap();
            let header_length = bytes.len();
            bytes.extend_from_slice(&payload);

            let mut decoder = Decoder::default();
            let split = split.index(header_length);
            decoder.push(&bytes[..split]);
            prop_assert_eq!(decoder.frame(), Ok(None));
            decoder.push(&bytes[split..]);
            let Ok(Some(Frame::Message(message))) = decoder.frame() else { panic!("the header is whole") };
            prop_assert_eq!(decode::<Connect>(&message), Ok(connect));
            prop_assert_eq!(decoder.take_remainder(), payload);
        }

        #[test]
        fn decoding_arbitrary_bytes_never_panics(bytes in prop::collection::vec(any::<u8>(), 0..100)) {
            let _ = decode::<Connect>(&bytes);
            let _ = decode::<ConnectResponse>(&bytes);
        }
    }
}
