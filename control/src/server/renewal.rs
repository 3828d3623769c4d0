//! Renews the node certificate and the HTTP API certificate of this server.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use orca_model::time::WallClock;
use orca_wire::cause::error_chain;
use orca_wire::identity::{CertificateAuthority, Identity, KeyRequest};
use orca_wire::{Endpoint, Peer};
use tracing::{info, warn};

use crate::clock::{monotonic_now, now};
use crate::config::Layout;
use crate::core::Core;
use crate::error::StartError;
use crate::listener::ApiListener;
use crate::pki::cluster_ca::{CaError, open_authority};

/// The delay before retrying a failed renewal. A third of the certificate's lifetime remains at that point.
const RENEWAL_PAUSE: Duration = Duration::from_secs(60);

/// The longest sleep before a renewal: the certificate may expire when the clock is set or a suspended machine resumes.
const RENEWAL_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Renews the node's certificate after two thirds of its lifetime, and after a clock that was ahead is corrected.
pub(super) async fn renew_periodically(
    core: Arc<Core>,
    api_listener: ApiListener,
    layout: Layout,
    names: Vec<String>,
) -> Infallible {
    let mut clock = WallClock::default();
    loop {
        let current = api_listener.identity().borrow().clone();
        let now = now();

        // The HTTP API certificate is from the start of this process, when the clock may have been wrong.
        let previous_step = clock.last_step();
        clock.read(now, monotonic_now());
        if clock.last_step() != previous_step
            && let Ok(authority) = open_authority(&core.raft.state(), &core.vault)
        {
            api_listener.set_certificate(authority.issue_server(&names, now));
        }

        if !current.is_renewal_due(now) {
            tokio::time::sleep(current.renew_at().since(now).min(RENEWAL_CHECK_INTERVAL)).await;
            continue;
        }

        let renewal = open_authority(&core.raft.state(), &core.vault).map_err(StartError::Ca).and_then(|authority| {
            let identity = renew_identity(&authority, &current, &layout, api_listener.endpoint())?;
            Ok((identity, authority.issue_server(&names, now)))
        });
        match renewal {
            Ok((identity, server_certificate)) => {
                // The HTTP API certificate has the same lifetime.
                api_listener.set_certificate(server_certificate);
                info!(not_after = ?identity.not_after(), "the node's certificate was renewed");
                api_listener.set_identity(identity);
            }
            Err(error) => {
                warn!(error = error_chain(&error), "cannot renew the node's certificate; retrying");
                tokio::time::sleep(RENEWAL_PAUSE).await;
            }
        }
    }
}

/// Issues, saves and activates a new key and certificate for the same node.
pub(super) fn renew_identity(
    authority: &CertificateAuthority,
    identity: &Identity,
    layout: &Layout,
    endpoint: &Endpoint,
) -> Result<Identity, StartError> {
    let &Peer::Node { node, raft } = identity.peer() else {
        return Err(StartError::NotServerIdentity { path: layout.node_dir(), peer: identity.peer().clone() });
    };

    let request = KeyRequest::generate();
    let issued = authority.issue_node(&request.request(), node, raft, now()).map_err(CaError::Unusable)?;
    let identity = request.into_identity(&issued).map_err(StartError::Renewal)?;

    identity.save(&layout.node_dir()).map_err(StartError::Renewal)?;
    endpoint.renew(identity.clone()).map_err(StartError::ActivateCertificate)?;
    Ok(identity)
}
