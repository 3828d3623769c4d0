//! Restores a single-server cluster from a snapshot and the unseal key into an empty data directory. Services, secrets,
//! tokens and certificates are preserved. Other machines must join again, because the servers that they knew no longer
//! exist.
//!
//! The store is renamed into place last, so an interrupted restore can be repeated.

use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;

use aws_lc_rs::digest::{Context, SHA256};
use orca_model::command::NewNode;
use orca_model::id::{ClusterId, Label, NodeId, ServiceName};
use orca_model::time::Timestamp;
use orca_wire::identity::file::{self, PrivateFileError};
use orca_wire::identity::{IdentityError, KeyRequest, SealError, SealingKey};

use crate::bootstrap::{BootstrapError, clear_directory, create_staging_dir, grant_restorer_access, install_store};
use crate::config::{Config, Layout};
use crate::pki::cluster_ca::{CaError, open_authority};
use crate::pki::vault::{UnsealKey, Vault, VaultError};
use crate::raft::archive::Archive;
use crate::raft::codec::CodecError;
use crate::raft::{Member, RaftId, RestoreStoreError};
use crate::store::blob::{BlobError, Blobs};

#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    #[error("{} already contains a node; restore into an empty data directory (--data-dir DIR)", .0.display())]
    NotEmpty(PathBuf),
    #[error("this file is not a readable cluster snapshot")]
    UnreadableSnapshot(#[from] CodecError),
    #[error("the snapshot contains no cluster")]
    NoCluster,
    #[error(transparent)]
    Vault(#[from] VaultError),
    #[error("cannot open the CA in the snapshot")]
    CertificateAuthority(#[source] Box<CaError>),
    #[error("cannot create the administrator credentials")]
    Access(#[from] BootstrapError),
    #[error("cannot create the identity of this server")]
    Identity(#[from] IdentityError),
    #[error("cannot issue the certificate of this server")]
    Certificate(#[from] orca_wire::identity::CertificateAuthorityError),
    #[error("cannot generate the sealing key of this server")]
    Sealing(#[from] SealError),
    #[error(transparent)]
    PrivateFile(#[from] PrivateFileError),
    #[error("the modules could not be restored")]
    Module(#[from] BlobError),
    #[error("the store could not be written")]
    Store(#[from] RestoreStoreError),
    #[error("{} cannot be written", path.display())]
    Directory {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
}

/// A summary of a restore.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RestoreSummary {
    pub cluster: Label,
    /// The number of restored services.
    pub services: usize,
    /// Nodes of the old cluster, which have to join again.
    pub nodes: Vec<String>,
    /// Services whose volumes are to be restored from their backups.
    pub without_data: Vec<ServiceName>,
    /// Services whose module is not in the file.
    pub without_module: Vec<ServiceName>,
    /// Images that were in no registry.
    pub local_images: BTreeSet<String>,
}

pub async fn restore(config: &Config, snapshot: &[u8], now: Timestamp) -> Result<RestoreSummary, RestoreError> {
    let layout = Layout::new(&config.data_dir);
    let staging = layout.restore_staging_dir();
    let checksum = input_checksum(config, snapshot);

    // An earlier run with the same input has finished, and no server has started since.
    let is_complete = layout.raft_dir().exists()
        && layout.pending_bootstrap_info().exists()
        && file::read(&layout.restore_checksum_file()).is_ok_and(|known| known[..] == checksum[..]);
    if !is_complete && (layout.raft_dir().exists() || (layout.node_dir().exists() && !staging.exists())) {
        return Err(RestoreError::NotEmpty(config.data_dir.clone()));
    }

    let archive = Archive::read(snapshot)?;
    let store = &archive.store;
    let cluster_record = store.state.cluster.clone().ok_or(RestoreError::NoCluster)?;
    let cluster: ClusterId = cluster_record.id.parse().map_err(|_| RestoreError::NoCluster)?;
    let vault = Vault::open(cluster, &UnsealKey::from_source(&config.unseal)?, &cluster_record.root)?;
    let authority =
        open_authority(&store.state, &vault).map_err(|error| RestoreError::CertificateAuthority(Box::new(error)))?;

    if !is_complete {
        create_staging_dir(&staging)?;
        clear_directory(&staging).map_err(|source| RestoreError::Directory { path: staging.clone(), source })?;
        archive.unpack(&Blobs::open(layout.modules_dir())?).await?;
    }

    let without_module = archive.without_module();
    let local_images = store.state.local_images();
    let mut store = archive.store;
    let id = NodeId(store.fresh_id());
    let sealing_key = SealingKey::load_or_create(&layout.node_dir())?;
    let node = NewNode::server(config.node_name.clone(), config.advertise.clone(), sealing_key.public().clone());
    let nodes =
        store.state.nodes.values().map(|node| node.name.clone()).filter(|name| *name != config.node_name).collect();
    orca_cluster::apply::node::bootstrap_restored_cluster(&mut store.state, id, node, now);

    let without_data = orca_cluster::plan::backup::services_without_data(&store.state);
    let services = store.state.services.len();
    let restored = RestoreSummary {
        cluster: cluster_record.name.clone(),
        services,
        nodes,
        without_data,
        without_module,
        local_images,
    };
    if is_complete {
        return Ok(restored);
    }

    let (token, token_record) = grant_restorer_access(cluster_record.name, &authority, &layout, now)?;
    store.state.tokens.insert(token, token_record);
    file::replace(&layout.restore_checksum_file(), &checksum)?;
    let member = Member { id: RaftId(id.0), name: config.node_name.clone(), address: config.advertise.clone() };
    store.write(&staging, member).await?;

    let request = KeyRequest::generate();
    let issued = authority.issue_node(&request.request(), id, Some(id.0), now)?;
    request.into_identity(&issued)?.save(&layout.node_dir())?;
    // The commit point: the server exists only after this rename.
    install_store(&staging, &layout).map_err(|source| RestoreError::Directory { path: layout.raft_dir(), source })?;
    Ok(restored)
}

fn input_checksum(config: &Config, snapshot: &[u8]) -> Vec<u8> {
    let mut context = Context::new(&SHA256);
    context.update(format!("{}\n{}\n", config.node_name, config.advertise).as_bytes());
    context.update(snapshot);
    context.finish().as_ref().to_vec()
}
