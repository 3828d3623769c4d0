//! Restoring: from a saved snapshot and the unseal key to a cluster of one server, in an empty data directory. Services,
//! secrets, tokens and certificates are as they were; other machines join again, because the servers that they knew are
//! gone.

use std::io;
use std::path::PathBuf;

use orca_cluster::command::NewNode;
use orca_cluster::id::{ClusterId, Label, NodeId, ServiceName};
use orca_cluster::time::Timestamp;
use orca_wire::identity::file::PrivateFileError;
use orca_wire::identity::{IdentityError, KeyRequest, SealError, SealingKey};

use crate::config::{Config, Layout};
use crate::found::{FoundError, let_in, put_in_place};
use crate::raft::codec::CodecError;
use crate::raft::{Member, RaftId, RestoreStoreError, RestoredStore};
use crate::vault::{UnsealKey, Vault, VaultError};
use crate::{StartError, open_authority};

#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    #[error("{} contains a node already; restore into an empty data directory (--data-dir DIR)", .0.display())]
    NotEmpty(PathBuf),
    #[error("this file cannot be read as a snapshot of a cluster")]
    File(#[from] CodecError),
    #[error("the snapshot contains no cluster")]
    NoCluster,
    #[error(transparent)]
    Vault(#[from] VaultError),
    #[error("the certificate authority in the snapshot could not be opened")]
    Authority(#[source] Box<StartError>),
    #[error("the administrator's access could not be made")]
    Access(#[from] FoundError),
    #[error("the identity of this server could not be made")]
    Identity(#[from] IdentityError),
    #[error("the certificate of this server could not be made")]
    Certificate(#[from] orca_wire::identity::AuthorityError),
    #[error("the sealing key of this server could not be made")]
    Sealing(#[from] SealError),
    #[error(transparent)]
    Private(#[from] PrivateFileError),
    #[error("the store could not be written")]
    Store(#[from] RestoreStoreError),
    #[error("{} cannot be written", path.display())]
    Directory {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
}

/// What was restored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Restored {
    pub cluster: Label,
    pub services: usize,
    /// Nodes of the old cluster, which have to join again.
    pub nodes: Vec<String>,
    /// Services whose volumes are to be restored from their backups.
    pub without_data: Vec<ServiceName>,
}

pub async fn restore(config: &Config, snapshot: &[u8], now: Timestamp) -> Result<Restored, RestoreError> {
    let layout = Layout::new(&config.data_dir);
    if layout.raft().exists() || layout.node().exists() {
        return Err(RestoreError::NotEmpty(config.data_dir.clone()));
    }
    let mut saved = RestoredStore::read(snapshot)?;
    let record = saved.state.cluster.clone().ok_or(RestoreError::NoCluster)?;
    let cluster: ClusterId = record.id.parse().map_err(|_| RestoreError::NoCluster)?;
    let vault = Vault::open(cluster, &UnsealKey::of(&config.unseal)?, &record.root)?;
    let authority = open_authority(&saved.state, &vault).map_err(|error| RestoreError::Authority(Box::new(error)))?;

    let id = NodeId(saved.fresh_id());
    let sealing = SealingKey::load_or_create(&layout.node())?;
    let node = NewNode::server(config.node_name.clone(), config.advertise.clone(), sealing.public().clone());
    let nodes =
        saved.state.nodes.values().map(|node| node.name.clone()).filter(|name| *name != config.node_name).collect();
    saved.state.refound(id, node, now);
    let (token, access) = let_in(record.name.clone(), &authority, &layout, now)?;
    saved.state.tokens.insert(token, access);
    let without_data = orca_cluster::plan::backup::without_data(&saved.state);
    let restored = Restored { cluster: record.name, services: saved.state.services.len(), nodes, without_data };
    let member = Member { id: RaftId(id.0), name: config.node_name.clone(), address: config.advertise.clone() };
    let making = layout.founding();
    saved.write(&making, member).await?;

    let request = KeyRequest::generate();
    let issued = authority.issue_node(&request.request(), id, Some(id.0), now)?;
    request.into_identity(&issued)?.save(&layout.node())?;
    // With this there is a server here, and without it nothing.
    put_in_place(&layout).map_err(|source| RestoreError::Directory { path: layout.raft(), source })?;
    Ok(restored)
}
