//! Creates a local admin identity on every server, so that the Unix user who owns its data directory has admin access.
//!
//! A server holds the key of the cluster CA, so this grants nothing new. The certificate represents the token that was
//! created with the cluster: no command is proposed, and revoking that token disables local access on all servers.

use std::error::Error;

use orca_model::state::{Role, State};
use orca_model::time::Timestamp;
use orca_wire::identity::{CertificateAuthority, Identity, KeyRequest, Peer};

use crate::bootstrap::{ADMIN_CERTIFICATE_LIFETIME, FIRST_TOKEN_NAME, RESTORE_TOKEN_NAME};
use crate::config::Layout;

/// Writes the admin identity, unless there is a valid one whose token exists.
pub fn ensure(
    authority: &CertificateAuthority,
    state: &State,
    layout: &Layout,
    now: Timestamp,
) -> Result<(), Box<dyn Error>> {
    let is_usable = |identity: Identity| identity.is_valid_at(now) && has_token(state, &identity);
    if Identity::load(&layout.admin_dir(), None, now).is_ok_and(is_usable) {
        return Ok(());
    }

    let initial_tokens = state.tokens.iter().filter(|(_, token)| {
        let is_unlimited = token.role == Role::Admin && token.projects.is_none() && token.expires.is_none();
        is_unlimited && [FIRST_TOKEN_NAME, RESTORE_TOKEN_NAME].contains(&token.name.as_str())
    });
    // The newest token is chosen, because after a restore the token of the lost cluster is likely to be revoked.
    let Some((token, _)) = initial_tokens.max_by_key(|(_, token)| token.created) else { return Ok(()) };

    let request = KeyRequest::generate();
    let issued = authority.issue_user(&request.request(), token.clone(), ADMIN_CERTIFICATE_LIFETIME, now)?;
    Ok(request.into_identity(&issued)?.save(&layout.admin_dir())?)
}

/// Whether the identity represents a token that still exists.
fn has_token(state: &State, identity: &Identity) -> bool {
    matches!(identity.peer(), Peer::User { token } if state.tokens.contains_key(token))
}
