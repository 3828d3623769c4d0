//! Errors that prevent a control node from starting, or that stop it.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use orca_model::time::Timestamp;
use orca_wire::Peer;
use orca_wire::endpoint::LocalError;
use orca_wire::identity::{IdentityError, SealError};
use orca_wire::message::agent::CLONE_REFUSAL_REASON;

use crate::bootstrap::BootstrapError;
use crate::pki::cluster_ca::CaError;
use crate::pki::vault::VaultError;
use crate::raft::{self, Fatal};
use crate::store::blob::BlobError;

#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error("cannot bootstrap the cluster")]
    Bootstrap(#[from] BootstrapError),
    #[error("cannot check whether a store exists at {}", path.display())]
    Store {
        path: PathBuf,
        #[source]
        source: std::io::Error,
    },
    #[error("the store {} is missing; mount its disk, or restore it from a backup", path.display())]
    NoStore { path: PathBuf },
    #[error("{} has the store of a control node, but not its identity", path.display())]
    Identity {
        path: PathBuf,
        #[source]
        source: IdentityError,
    },
    #[error("the identity in {} is {peer}, which is not a control node", path.display())]
    NotServerIdentity { path: PathBuf, peer: Peer },
    #[error("cannot listen on {address}/udp for nodes and the CLI")]
    Quic {
        address: SocketAddr,
        #[source]
        source: LocalError,
    },
    #[error("cannot listen on {address}/tcp for the HTTP API")]
    Http {
        address: SocketAddr,
        #[source]
        source: std::io::Error,
    },
    #[error(
        "without TLS the HTTP API would send tokens unencrypted over the network; instead of {address}, listen on a \
         loopback address such as 127.0.0.1:{}", address.port()
    )]
    PlainHttp { address: SocketAddr },
    #[error(
        "this machine's clock shows {}, but the certificate of this node is valid from {}; set the clock",
        .clock.format_utc_minute(), .valid_from.format_utc_minute()
    )]
    CertificateNotYetValid { clock: Timestamp, valid_from: Timestamp },
    #[error(transparent)]
    Raft(#[from] raft::StartError),
    #[error(transparent)]
    Vault(#[from] VaultError),
    /// Another machine runs with the identity of this node.
    #[error("{CLONE_REFUSAL_REASON}")]
    Cloned,
    #[error("the sealing key of this server cannot be used")]
    SealingKey(#[source] SealError),
    #[error(transparent)]
    Ca(#[from] CaError),
    #[error("the node's new certificate could not be saved")]
    Renewal(#[source] IdentityError),
    #[error("the node's new certificate cannot be used")]
    ActivateCertificate(#[source] LocalError),
    #[error(transparent)]
    Modules(#[from] BlobError),
    #[error("the store contains no cluster after {} s; are the other control nodes running?", .0.as_secs())]
    NoState(Duration),
    #[error(transparent)]
    Fatal(#[from] Fatal),
}

impl StartError {
    /// Whether the unseal key differs from the cluster's, which only an operator can cause.
    pub fn is_wrong_key(&self) -> bool {
        matches!(self, StartError::Vault(VaultError::WrongUnsealKey { .. } | VaultError::MalformedUnsealKey { .. }))
    }
}

/// The reason why a control node stopped. The `StartError` of the next start explains how to recover.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    #[error(transparent)]
    Raft(#[from] Fatal),
    #[error("the QUIC endpoint on {0} can no longer be used")]
    Endpoint(SocketAddr),
    /// Another machine runs with the identity of this node.
    #[error("{CLONE_REFUSAL_REASON}")]
    Cloned,
}
