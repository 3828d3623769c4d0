//! The start-up configuration of a control node. Everything else is read from its data directory.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use orca_model::id::Label;
use zeroize::Zeroizing;

#[derive(Debug, Clone)]
pub struct Config {
    /// Holds everything a node keeps; made, for its owner only, if it is not there.
    pub data_dir: PathBuf,
    pub listen_quic: SocketAddr,
    /// Plain HTTP, therefore loopback only.
    pub listen_http: SocketAddr,
    /// The same with TLS, for other machines. An address that stands for all of them includes loopback, where this port
    /// then answers plain HTTP too.
    pub listen_https: Option<SocketAddr>,
    /// What people call this node.
    pub node_name: String,
    /// Counts only when a cluster is founded.
    pub cluster_name: Label,
    pub unseal: UnsealSource,
    /// `host:port` at which others reach [`listen_quic`](Config::listen_quic).
    pub advertise: String,
    /// The names and addresses under which other machines reach the HTTP API.
    pub names: Vec<String>,
    /// A PEM file with authorities that an ACME authority's own certificate may be from, beside those that this machine
    /// trusts.
    pub acme_root: Option<PathBuf>,
}

/// The source of the unseal key.
#[derive(Clone)]
pub enum UnsealSource {
    /// A file outside the data directory; made when the cluster is founded, unless it is there already.
    File(PathBuf),
    /// The value of [`UNSEAL_KEY_VARIABLE`](crate::pki::vault::UNSEAL_KEY_VARIABLE).
    Variable(Zeroizing<String>),
}

impl std::fmt::Debug for UnsealSource {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            UnsealSource::File(path) => f.debug_tuple("File").field(path).finish(),
            UnsealSource::Variable(_) => f.debug_tuple("Variable").finish_non_exhaustive(),
        }
    }
}

/// The paths within a data directory.
#[derive(Debug, Clone)]
pub struct Layout {
    root: PathBuf,
}

impl Layout {
    pub fn new(data_dir: &Path) -> Layout {
        Layout { root: data_dir.to_owned() }
    }

    /// The Raft store.
    pub fn raft(&self) -> PathBuf {
        self.root.join("raft")
    }

    /// The Raft store of a cluster that is being founded: renamed to [`raft`](Layout::raft) when all is there, so
    /// that a store either has a whole cluster in it or does not exist.
    pub fn founding(&self) -> PathBuf {
        self.root.join("raft.founding")
    }

    /// The Raft store while `orca snapshot restore` writes it. No cluster is founded in a directory that has it.
    pub fn restoring(&self) -> PathBuf {
        self.root.join("raft.restoring")
    }

    /// The checksum of the input of `orca snapshot restore`, by which a repeated command is recognized.
    pub fn restored_from(&self) -> PathBuf {
        self.admin().join("restored-from")
    }

    /// There from when a server joined until it has the cluster's state for the first time.
    pub fn joining(&self) -> PathBuf {
        self.root.join("joining")
    }

    /// The node's identity and its sealing key, which its agent uses too.
    pub fn node(&self) -> PathBuf {
        self.root.join("node")
    }

    /// An administrator's identity, for the owner of this machine.
    pub fn admin(&self) -> PathBuf {
        self.root.join("admin")
    }

    /// What the founder has yet to be told; gone when they were.
    pub fn untold(&self) -> PathBuf {
        self.admin().join("untold")
    }

    pub fn modules(&self) -> PathBuf {
        self.root.join("modules")
    }
}
