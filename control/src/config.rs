//! The start-up configuration of a control node. Everything else is read from its data directory.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use orca_model::id::Label;
use orca_model::state::work::ProcessId;
use zeroize::Zeroizing;

use crate::reader::ReaderProcess;

#[derive(Debug, Clone)]
pub struct Config {
    /// Holds all persistent data of a node. Created with owner-only permissions if it does not exist.
    pub data_dir: PathBuf,
    pub listen_quic: SocketAddr,
    /// Plain HTTP, therefore loopback only.
    pub listen_http: SocketAddr,
    /// The TLS address, for other machines. A wildcard address includes loopback, where this port then also serves
    /// plain HTTP.
    pub listen_https: Option<SocketAddr>,
    /// The human-readable name of this node.
    pub node_name: String,
    /// Used only when a cluster is bootstrapped.
    pub cluster_name: Label,
    pub unseal: UnsealSource,
    /// `host:port` at which others reach [`listen_quic`](Config::listen_quic).
    pub advertise: String,
    /// The names and addresses under which other machines reach the HTTP API.
    pub names: Vec<String>,
    /// A PEM file with additional root CAs for verifying the ACME server's certificate, besides the system roots.
    pub acme_root: Option<PathBuf>,
    /// The address that reachability checks connect to, instead of port 80 of a host's addresses. Tests set it, because
    /// they control neither DNS nor that port.
    pub acme_check_address: Option<SocketAddr>,
    /// How long after the start requests wait for agents to connect.
    pub reconnect_wait: Duration,
    /// The `min_healthy_secs` of containers that do not set it, while this node is the leader.
    pub default_min_healthy: Duration,
    pub reader_process: ReaderProcess,
    /// Stays the same when a control plane that has failed is opened again.
    pub process_id: ProcessId,
}

/// The source of the unseal key.
#[derive(Clone)]
pub enum UnsealSource {
    /// A file outside the data directory. Created at bootstrap unless it already exists.
    File(PathBuf),
    /// The value of [`UNSEAL_KEY_VARIABLE`](crate::pki::vault::UNSEAL_KEY_VARIABLE).
    Variable(Zeroizing<String>),
}

/// A random value for [`Config::process_id`].
pub fn new_process_id() -> ProcessId {
    ProcessId(rand::random())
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
    pub fn raft_dir(&self) -> PathBuf {
        self.root.join("raft")
    }

    /// The Raft store during bootstrap. It is renamed to [`raft_dir`](Layout::raft_dir) when complete, so that a store either
    /// contains a whole cluster or does not exist.
    pub fn bootstrap_staging_dir(&self) -> PathBuf {
        self.root.join("raft.founding")
    }

    /// The Raft store while `orca snapshot restore` writes it. No cluster is bootstrapped in a directory that has it.
    pub fn restore_staging_dir(&self) -> PathBuf {
        self.root.join("raft.restoring")
    }

    /// The checksum of the input of `orca snapshot restore`, by which a repeated command is recognized.
    pub fn restore_checksum_file(&self) -> PathBuf {
        self.admin_dir().join("restored-from")
    }

    /// Exists from when a server joins until it first receives the cluster state.
    pub fn join_marker_file(&self) -> PathBuf {
        self.root.join("joining")
    }

    /// The node's identity and its sealing key, which its agent uses too.
    pub fn node_dir(&self) -> PathBuf {
        self.root.join("node")
    }

    /// An administrator's identity, for the owner of this machine.
    pub fn admin_dir(&self) -> PathBuf {
        self.root.join("admin")
    }

    /// The credentials of a new cluster, saved until they have been displayed to the user.
    pub fn pending_bootstrap_info(&self) -> PathBuf {
        self.admin_dir().join("untold")
    }

    /// The metric history.
    pub fn metrics_dir(&self) -> PathBuf {
        self.root.join("metrics")
    }

    pub fn modules_dir(&self) -> PathBuf {
        self.root.join("modules")
    }
}
