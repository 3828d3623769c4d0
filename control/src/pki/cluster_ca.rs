//! The cluster CA, which issues node and user certificates. Its private key is sealed in the cluster state.

use orca_model::state::State;
use orca_wire::identity::{CertificateAuthority, CertificateAuthorityError};

use crate::pki::vault::{SealContext, Vault, VaultError};

#[derive(Debug, thiserror::Error)]
pub enum CaError {
    #[error("the CA certificate in the cluster state is corrupt")]
    Corrupt,
    #[error(transparent)]
    Vault(#[from] VaultError),
    #[error("cannot use the cluster CA")]
    Unusable(#[from] CertificateAuthorityError),
}

/// Unseals the private key of the CA.
pub fn open_authority(state: &State, vault: &Vault) -> Result<CertificateAuthority, CaError> {
    let cluster = state.cluster.as_ref().ok_or(CaError::Corrupt)?;
    let key = state.data_keys.get(&cluster.ca_key.key).ok_or(CaError::Corrupt)?;
    let opened = vault.open_value(&key.key, &SealContext::authority(cluster.ca_key.version), &cluster.ca_key)?;
    let certificate = pem::parse(&cluster.ca_certificate).map_err(|_| CaError::Corrupt)?;
    Ok(CertificateAuthority::open(certificate.contents(), opened.expose())?)
}
