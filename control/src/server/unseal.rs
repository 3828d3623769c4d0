//! Unseals the vault and the cluster CA at start-up, after Raft has replayed the state.

use orca_model::state::{Cluster, State};
use orca_wire::cause::error_chain;
use orca_wire::identity::{CertificateAuthority, Identity, SealingKey};
use orca_wire::{Endpoint, Peer};
use tracing::warn;

use super::renewal::renew_identity;
use crate::bootstrap::local_admin;
use crate::clock::now;
use crate::config::{Config, Layout};
use crate::error::StartError;
use crate::pki::cluster_ca::open_authority;
use crate::pki::vault::{UnsealKey, UnsealKeyOrigin, Vault, VaultError};
use crate::raft::Raft;
use crate::store::blob::{Blobs, referenced_modules};

/// The resources that need both the cluster state and the unseal key.
pub(super) struct UnsealedResources {
    pub vault: Vault,
    pub unseal_key_origin: UnsealKeyOrigin,
    pub authority: CertificateAuthority,
    pub identity: Identity,
    pub blobs: Blobs,
}

pub(super) fn unseal_resources(
    config: &Config,
    layout: &Layout,
    raft: &Raft,
    cluster_record: &Cluster,
    identity: Identity,
    endpoint: &Endpoint,
) -> Result<UnsealedResources, StartError> {
    let (vault, unseal_key_origin) = open_vault(config, layout, &raft.state(), cluster_record, &identity)?;
    let authority = open_authority(&raft.state(), &vault)?;

    let identity = match identity.is_renewal_due(now()) {
        true => renew_identity(&authority, &identity, layout, endpoint)?,
        false => identity,
    };

    if let Err(error) = local_admin::ensure(&authority, &raft.state(), layout, now()) {
        warn!(
            error = error_chain(&*error),
            "cannot save the local admin identity; `orca` needs a context on this server"
        );
    }

    let blobs = Blobs::open(layout.modules_dir())?;
    blobs.sweep(&referenced_modules(&raft.state()))?;
    Ok(UnsealedResources { vault, unseal_key_origin, authority, identity, blobs })
}

/// Uses the unseal key if there is one, or else the sealed root key that this server received when it joined.
fn open_vault(
    config: &Config,
    layout: &Layout,
    state: &State,
    cluster_record: &Cluster,
    identity: &Identity,
) -> Result<(Vault, UnsealKeyOrigin), StartError> {
    let cluster = identity.cluster();
    let unseal_key = match UnsealKey::from_source(&config.unseal) {
        Err(missing @ VaultError::UnsealKeyMissing { .. }) => {
            let Peer::Node { node, .. } = identity.peer() else { return Err(missing.into()) };
            let root = state.nodes.get(node).and_then(|node| node.root.as_ref()).ok_or(missing)?;
            let key = SealingKey::load_or_create(&layout.node_dir()).map_err(StartError::SealingKey)?;
            return Ok((
                Vault::open_with_sealing_key(cluster, &key, cluster_record.root.version, root)?,
                UnsealKeyOrigin::Server,
            ));
        }
        loaded => loaded?,
    };

    Ok((Vault::open(cluster, &unseal_key, &cluster_record.root)?, unseal_key.origin().clone()))
}
