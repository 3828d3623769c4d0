//! Restores a single-server cluster from a snapshot and the unseal key, or a recovery file, into an empty data directory. Services, secrets,
//! tokens and certificates are preserved. Other machines must join again, because the servers that they knew no longer
//! exist.
//!
//! The store is renamed into place last, so an interrupted restore can be repeated.

pub mod original;
mod repository;

use std::io;
use std::path::PathBuf;

use aws_lc_rs::digest::{Context, SHA256};
use orca_model::backup::incarnation::RestoreKind;
use orca_model::collections::SortedSet;
use orca_model::command::NewNode;
use orca_model::id::{ClusterId, Label, NodeId, ServiceName};
use orca_model::state::State;
use orca_model::time::Timestamp;
use orca_task::BoxFuture;
use orca_wire::identity::file::{self, PrivateFileError};
use orca_wire::identity::{IdentityError, KeyRequest, SealError, SealingKey};
use orca_wire::message::recovery::RecoveryFile;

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
    #[error("the recovery file is for cluster {expected}, but this state belongs to cluster {actual}")]
    OtherCluster { expected: ClusterId, actual: ClusterId },
    #[error("`unseal_key` in the recovery file is missing, or is not the key of this cluster")]
    WrongUnsealKey,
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
    pub local_images: SortedSet<String>,
    /// Those of `local_images` of which the state records no backup.
    pub images_without_backup: SortedSet<String>,
    /// The DNS names and floating addresses that the cluster takes over when it starts.
    pub public_addresses: Vec<String>,
}

/// A snapshot file, and how it is restored.
#[derive(Clone, Copy)]
#[expect(missing_debug_implementations, reason = "the snapshot is large")]
pub struct RestoreInput<'a> {
    pub snapshot: &'a [u8],
    pub kind: RestoreKind,
    /// Replaces the unseal key. The server then keeps the root key as one that has joined does.
    pub recovery_file: Option<&'a RecoveryFile>,
    /// The snapshot was read from the repository in the recovery file, with its credentials.
    pub is_from_repository: bool,
}

/// The state in a snapshot, if the keys open it. It changes nothing.
pub fn read_state(config: &Config, input: RestoreInput<'_>) -> Result<State, RestoreError> {
    let state = Archive::read(input.snapshot)?.store.state;
    open_vault(config, &state, input.recovery_file)?;
    Ok(state)
}

pub fn restore<'a>(
    config: &'a Config,
    input: RestoreInput<'a>,
    now: Timestamp,
) -> BoxFuture<'a, Result<RestoreSummary, RestoreError>> {
    Box::pin(restore_data_directory(config, input, now))
}

async fn restore_data_directory(
    config: &Config,
    input: RestoreInput<'_>,
    now: Timestamp,
) -> Result<RestoreSummary, RestoreError> {
    let RestoreInput { snapshot, kind, recovery_file, is_from_repository } = input;
    let layout = Layout::new(&config.data_dir);
    let staging = layout.restore_staging_dir();
    let checksum = input_checksum(config, input);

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
    let vault = open_vault(config, &store.state, recovery_file)?;
    let authority =
        open_authority(&store.state, &vault).map_err(|error| RestoreError::CertificateAuthority(Box::new(error)))?;

    if !is_complete {
        create_staging_dir(&staging)?;
        clear_directory(&staging).map_err(|source| RestoreError::Directory { path: staging.clone(), source })?;
        archive.unpack(&Blobs::open(layout.modules_dir())?).await?;
    }

    let without_module = archive.without_module();
    let local_images = store.state.local_images();
    let images_without_backup = store.state.local_images_without_backup();
    let mut store = archive.store;
    let id = NodeId(store.fresh_id());
    let sealing_key = SealingKey::load_or_create(&layout.node_dir())?;
    let mut node = NewNode::server(config.node_name.clone(), config.advertise.clone(), sealing_key.public().clone());
    if recovery_file.is_some() {
        node.root = Some(vault.seal_root_to(sealing_key.public())?);
    }
    let nodes =
        store.state.nodes.values().map(|node| node.name.clone()).filter(|name| *name != config.node_name).collect();
    orca_cluster::apply::node::bootstrap_restored_cluster(&mut store.state, id, node, now);
    store.state.start_incarnation(kind, rand::random());
    if let Some(file) = recovery_file.filter(|_| is_from_repository) {
        repository::update_access(&mut store.state, &vault, file)?;
    }

    let without_data = orca_cluster::backup::services_without_data(&store.state);
    let services = store.state.services.len();
    let names = store.state.active_public_dns().into_iter().flat_map(|settings| settings.names.iter().cloned());
    let floating = store.state.floating_settings().into_iter().flat_map(|settings| &settings.addresses);
    let restored = RestoreSummary {
        cluster: cluster_record.name.clone(),
        services,
        nodes,
        without_data,
        without_module,
        local_images,
        images_without_backup,
        public_addresses: names.chain(floating.map(ToString::to_string)).collect(),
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

fn open_vault(config: &Config, state: &State, recovery_file: Option<&RecoveryFile>) -> Result<Vault, RestoreError> {
    let record = state.cluster.as_ref().ok_or(RestoreError::NoCluster)?;
    let cluster: ClusterId = record.id.parse().map_err(|_| RestoreError::NoCluster)?;
    if let Some(expected) = recovery_file.and_then(|file| file.cluster_id).filter(|expected| *expected != cluster) {
        return Err(RestoreError::OtherCluster { expected, actual: cluster });
    }

    // A server does not start with a wrong unseal key, so an existing one must be valid even with a recovery file.
    let file = match (UnsealKey::from_source(&config.unseal), recovery_file) {
        (Err(VaultError::UnsealKeyMissing { .. }), Some(file)) => file,
        (unseal_key, _) => return Ok(Vault::open(cluster, &unseal_key?, &record.root)?),
    };
    if let Some(root_key) = &file.root_key {
        return Ok(Vault::open_with_root(cluster, record.root.version, root_key.expose(), state)?);
    }

    let unseal_key = file.unseal_key.as_ref().and_then(|key| UnsealKey::from_variable(key.expose()).ok());
    unseal_key.and_then(|key| Vault::open(cluster, &key, &record.root).ok()).ok_or(RestoreError::WrongUnsealKey)
}

fn input_checksum(config: &Config, input: RestoreInput<'_>) -> Vec<u8> {
    let mut context = Context::new(&SHA256);
    context.update(format!("{}\n{}\n{:?}\n", config.node_name, config.advertise, input.kind).as_bytes());
    context.update(input.snapshot);
    context.finish().as_ref().to_vec()
}
