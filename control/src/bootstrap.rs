//! Bootstraps a cluster with one node and one administrator in an empty data directory.
//!
//! The Raft store is built in a temporary directory and renamed into place last. A process that exits before the rename
//! leaves no cluster, and the next start bootstraps again. The bootstrap message, which includes the administrator's
//! token, is saved before the rename and kept until it has been displayed, so the next start can display it after a
//! crash.

pub(crate) mod local_admin;
pub mod recover;

use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use orca_files::sync_parent;
use orca_model::command::{BootstrapConfig, Command, CommandDetail, CommandResult, Entry, NewNode};
use orca_model::event::Actor;
use orca_model::id::{ClusterId, Label, NodeId};
use orca_model::secret::{Scope, TokenId};
use orca_model::state::{Role, Token as TokenRecord};
use orca_model::time::Timestamp;
use orca_model::version::ClusterVersion;
use orca_wire::cause::error_chain;
use orca_wire::identity::file::{self, PrivateFileError};
use orca_wire::identity::{
    CertificateAuthority, CertificateAuthorityError, Identity, IdentityError, KeyRequest, SealError, SealingKey, Token,
};
use serde::{Deserialize, Serialize};
use tracing::warn;
use zeroize::{Zeroize as _, Zeroizing};

use crate::config::{Config, Layout, UnsealSource};
use crate::pki::vault::{SealContext, UnsealKey, Vault, VaultError};
use crate::raft::{CallError, InitialiseError, Lane, Member, PeerTransport, ProposeError, Raft, RaftConfig, RaftId};

/// The first node's ID and Raft ID: the index of the bootstrap entry, after the membership (0) and the first leader's
/// blank entry (1).
const FIRST_NODE_ID: u64 = 2;

/// A certificate represents a token and is useless without it, so it may last as long as the token, which does not
/// expire. Ten years is the lifetime of the CA.
pub(crate) const ADMIN_CERTIFICATE_LIFETIME: Duration = Duration::from_secs(10 * 365 * 24 * 60 * 60 - 24 * 60 * 60);

/// The name of the first token.
pub(crate) const FIRST_TOKEN_NAME: &str = "admin";

/// The name of the token that is created for a restored cluster.
pub(crate) const RESTORE_TOKEN_NAME: &str = "restorer";

/// The information displayed once after a cluster is bootstrapped.
pub struct BootstrapInfo {
    /// The cluster name.
    pub name: Label,
    /// The whole token, secret included.
    pub token: Zeroizing<String>,
    /// The administrator's identity: the key and certificate that represent the token.
    pub user: Identity,
    /// The path of the unseal key, if it was just generated. A backup of the data is useless without it, so the user
    /// should be advised to keep it.
    pub unseal_key: Option<PathBuf>,
    /// Whether the cluster was restored from a saved state.
    pub is_restored: bool,
    /// The file that stores this information until it has been displayed.
    path: PathBuf,
}

/// The on-disk form of [`BootstrapInfo`]. The identity is stored next to it.
#[derive(Serialize, Deserialize)]
struct PendingBootstrapInfo {
    name: Label,
    token: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    unseal_key: Option<PathBuf>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_restored: bool,
}

impl Drop for PendingBootstrapInfo {
    fn drop(&mut self) {
        self.token.zeroize();
    }
}

impl BootstrapInfo {
    fn save(&self) -> Result<(), BootstrapError> {
        let BootstrapInfo { name, token, unseal_key, is_restored, .. } = self;
        let pending = PendingBootstrapInfo {
            name: name.clone(),
            token: token.to_string(),
            unseal_key: unseal_key.clone(),
            is_restored: *is_restored,
        };
        let text = Zeroizing::new(serde_json::to_vec(&pending).expect("the bootstrap information can be serialized"));
        Ok(file::replace(&self.path, &text)?)
    }

    /// Marks the information as displayed, so that it is not shown again.
    pub fn mark_displayed(&self) -> io::Result<()> {
        match fs::remove_file(&self.path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            Ok(()) | Err(_) => Ok(()),
        }
    }
}

/// The bootstrap information that an earlier start saved but did not display.
pub fn load_pending_info(layout: &Layout) -> Option<BootstrapInfo> {
    let path = layout.pending_bootstrap_info();
    if !path.exists() {
        return None;
    }

    read_pending_info(&path, layout)
        .inspect_err(|error| {
            warn!(
                path = %path.display(), error = error_chain(error),
                "cannot read the saved bootstrap message; `orca up` and `orca status` on this machine use the \
                 identity stored next to it"
            );
        })
        .ok()
}

#[derive(Debug, thiserror::Error)]
enum PendingInfoError {
    #[error(transparent)]
    File(#[from] PrivateFileError),
    #[error(transparent)]
    Malformed(#[from] serde_json::Error),
    #[error(transparent)]
    Identity(#[from] IdentityError),
}

fn read_pending_info(path: &Path, layout: &Layout) -> Result<BootstrapInfo, PendingInfoError> {
    let text = file::read(path)?;
    let pending: PendingBootstrapInfo = serde_json::from_slice(&text)?;
    let user = Identity::load(&layout.admin_dir(), None, Timestamp(0))?;

    Ok(BootstrapInfo {
        name: pending.name.clone(),
        token: Zeroizing::new(pending.token.clone()),
        user,
        unseal_key: pending.unseal_key.clone(),
        is_restored: pending.is_restored,
        path: path.to_owned(),
    })
}

impl std::fmt::Debug for BootstrapInfo {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("BootstrapInfo").field("name", &self.name).finish_non_exhaustive()
    }
}

#[derive(Debug, thiserror::Error)]
pub enum BootstrapError {
    #[error(transparent)]
    Vault(#[from] VaultError),
    #[error("cannot issue the first certificate")]
    CertificateAuthority(#[from] CertificateAuthorityError),
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error("cannot generate the node's sealing key")]
    Sealing(#[from] SealError),
    #[error(transparent)]
    File(#[from] PrivateFileError),
    #[error("{} cannot be written", path.display())]
    Directory {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error(
        "{} contains no cluster, but the unseal key {} exists; mount the disk with the cluster's data, or restore \
         the data; to create a new cluster, move that key away", data.display(), key.display()
    )]
    KeyWithoutStore { data: PathBuf, key: PathBuf },
    #[error(
        "this node has an identity in {}, but its store {} is missing; mount or restore the store; to create a new \
         cluster, remove the identity", node.display(), store.display()
    )]
    IdentityWithoutStore { node: PathBuf, store: PathBuf },
    #[error("`orca snapshot restore` was interrupted in {}; run it again", .0.display())]
    Restoring(PathBuf),
    #[error(transparent)]
    Raft(#[from] crate::raft::StartError),
    #[error(transparent)]
    Initialise(#[from] InitialiseError),
    #[error("the new cluster could not be saved")]
    Propose(#[from] ProposeError),
    /// The log had an unexpected layout, for example because of an election during bootstrap.
    #[error("creating the cluster was interrupted ({0}); start again")]
    UnexpectedLog(String),
}

/// There are no peers during bootstrap.
#[derive(Clone)]
struct BootstrapTransport;

impl PeerTransport for BootstrapTransport {
    async fn call(
        &self,
        to: RaftId,
        _: &str,
        _: Lane,
        _: bytes::Bytes,
        _: Duration,
    ) -> Result<bytes::Bytes, CallError> {
        Err(CallError::Unreachable(format!("cannot reach {to}: the cluster is being created")))
    }
}

/// Bootstraps a cluster in this data directory, which must not contain one.
pub async fn create_cluster(config: &Config, layout: &Layout, now: Timestamp) -> Result<BootstrapInfo, BootstrapError> {
    if layout.restore_staging_dir().exists() {
        return Err(BootstrapError::Restoring(config.data_dir.clone()));
    }

    let advertise = config.advertise.clone();
    let cluster = ClusterId(rand::random());
    let (unseal, new_key_path) = load_or_create_unseal_key(config, layout)?;
    let (vault, root) = Vault::create(cluster, &unseal);
    let data_key = vault.new_data_key(Scope::Cluster, 1, now);
    let authority = CertificateAuthority::create(cluster, now);
    let ca_key = vault.seal(&data_key, &SealContext::authority(1), &authority.key().into())?;

    let (token, user, token_record) = create_administrator(FIRST_TOKEN_NAME, &authority, layout, now)?;

    let request = KeyRequest::generate();
    let issued = authority.issue_node(&request.request(), NodeId(FIRST_NODE_ID), Some(FIRST_NODE_ID), now)?;
    request.into_identity(&issued)?.save(&layout.node_dir())?;
    let sealing_key = SealingKey::load_or_create(&layout.node_dir())?;

    let ca_certificate = pem::encode(&pem::Pem::new("CERTIFICATE", authority.certificate().to_vec()));
    let bootstrap_config = BootstrapConfig {
        id: cluster.to_string(),
        name: config.cluster_name.clone(),
        ca_certificate,
        ca_key,
        root,
        data_key,
        token: (token.id.clone(), token_record),
        node: NewNode::server(config.node_name.clone(), advertise.clone(), sealing_key.public().clone()),
        version: ClusterVersion::NEWEST,
    };
    let member = Member { id: RaftId(FIRST_NODE_ID), name: config.node_name.clone(), address: advertise };

    let info = BootstrapInfo {
        name: config.cluster_name.clone(),
        token: token.reveal(),
        user,
        unseal_key: new_key_path,
        is_restored: false,
        path: layout.pending_bootstrap_info(),
    };
    // Saved before the cluster exists, so that there is never a cluster without admin credentials.
    info.save()?;
    write_store(layout, cluster, member, bootstrap_config, now).await?;
    Ok(info)
}

/// Creates a token with full access, and an identity for it in the data directory.
fn create_administrator(
    name: &str,
    authority: &CertificateAuthority,
    layout: &Layout,
    now: Timestamp,
) -> Result<(Token, Identity, TokenRecord), BootstrapError> {
    let token = Token::create(authority.fingerprint());
    let request = KeyRequest::generate();
    let issued = authority.issue_user(&request.request(), token.id.clone(), ADMIN_CERTIFICATE_LIFETIME, now)?;
    let user = request.into_identity(&issued)?;
    user.save(&layout.admin_dir())?;

    let hash = token.secret.hash();
    let record =
        TokenRecord { name: name.to_owned(), hash, role: Role::Admin, projects: None, created: now, expires: None };
    Ok((token, user, record))
}

/// Grants access to the user who restores a cluster, whose tokens may have been lost with it. The state and the unseal
/// key already give full control. The first start displays the credentials, as after a bootstrap.
pub fn grant_restorer_access(
    cluster: Label,
    authority: &CertificateAuthority,
    layout: &Layout,
    now: Timestamp,
) -> Result<(TokenId, TokenRecord), BootstrapError> {
    let (token, user, record) = create_administrator(RESTORE_TOKEN_NAME, authority, layout, now)?;
    let id = token.id.clone();
    let token = token.reveal();
    BootstrapInfo {
        name: cluster,
        token,
        user,
        unseal_key: None,
        is_restored: true,
        path: layout.pending_bootstrap_info(),
    }
    .save()?;
    Ok((id, record))
}

/// Returns the key, and its path if it is new. A key that predates any bootstrap here belongs to a cluster whose data
/// is elsewhere, perhaps on an unmounted disk, and a new cluster would make the old one appear lost. An existing key
/// must be supplied in the environment variable.
fn load_or_create_unseal_key(config: &Config, layout: &Layout) -> Result<(UnsealKey, Option<PathBuf>), BootstrapError> {
    let is_interrupted = layout.bootstrap_staging_dir().exists();
    if layout.node_dir().exists() && !is_interrupted {
        return Err(BootstrapError::IdentityWithoutStore { node: layout.node_dir(), store: layout.raft_dir() });
    }

    let path = match &config.unseal {
        UnsealSource::Variable(value) => return Ok((UnsealKey::from_variable(value)?, None)),
        UnsealSource::File(path) => path,
    };
    if path.exists() && !is_interrupted {
        return Err(BootstrapError::KeyWithoutStore { data: config.data_dir.clone(), key: path.clone() });
    }

    create_staging_dir(&layout.bootstrap_staging_dir())?;
    match UnsealKey::create(path, &config.data_dir) {
        Ok(key) => Ok((key, Some(path.clone()))),
        // Left by an interrupted bootstrap, which never displayed it.
        Err(VaultError::File(PrivateFileError::Exists { .. })) => Ok((UnsealKey::load(path)?, Some(path.clone()))),
        Err(error) => Err(error.into()),
    }
}

/// Marks the start of a bootstrap before the key is created, which distinguishes an interrupted bootstrap from missing
/// data.
pub(crate) fn create_staging_dir(staging: &Path) -> Result<(), BootstrapError> {
    let created = fs::DirBuilder::new().recursive(true).mode(0o700).create(staging);
    created
        .and_then(|()| sync_parent(staging))
        .map_err(|source| BootstrapError::Directory { path: staging.to_owned(), source })
}

pub(crate) fn clear_directory(directory: &Path) -> io::Result<()> {
    let entries = match fs::read_dir(directory) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(error),
    };
    for entry in entries {
        fs::remove_file(entry?.path())?;
    }
    Ok(())
}

/// Writes the bootstrap entry to a new store and renames the store into place.
async fn write_store(
    layout: &Layout,
    cluster: ClusterId,
    member: Member,
    bootstrap_config: BootstrapConfig,
    now: Timestamp,
) -> Result<(), BootstrapError> {
    let staging = layout.bootstrap_staging_dir();
    // Remove the leftovers of an interrupted bootstrap. The directory stays as the marker of this one.
    clear_directory(&staging).map_err(|source| BootstrapError::Directory { path: staging.clone(), source })?;

    let raft = Raft::start(RaftConfig::new(member.id, cluster.to_string(), &staging), BootstrapTransport).await?;
    let committed = async {
        raft.initialise(member).await?;
        let command = Command::Bootstrap(Box::new(bootstrap_config));
        let entry = Entry { at: now, actor: Actor::Orca, source: None, command };
        Ok::<_, BootstrapError>(raft.propose(entry).await?)
    };
    let committed = committed.await;
    raft.shutdown().await;

    let committed = committed?;
    match committed.applied {
        CommandResult::Done { detail: CommandDetail::Node(NodeId(FIRST_NODE_ID)), .. } => {}
        other => return Err(BootstrapError::UnexpectedLog(format!("entry {}: {other:?}", committed.index))),
    }
    install_store(&staging, layout).map_err(|source| BootstrapError::Directory { path: layout.raft_dir(), source })
}

/// Installs the prepared store as this server's store.
pub fn install_store(staging: &Path, layout: &Layout) -> io::Result<()> {
    let destination = layout.raft_dir();
    fs::rename(staging, &destination)?;
    sync_parent(&destination)
}
