//! Selects replicas for a request until one responds.
//!
//! A request is retried only if that cannot repeat a side effect: either none of it was sent, or it is idempotent, has no
//! body and received no response bytes.

use std::cell::Cell;
use std::io;
use std::rc::Rc;

use orca_model::id::{NodeId, ReplicaId};
use orca_model::report::traffic::ResponseDefect;
use orca_model::route::NoBackendReason;

use super::attempt::AttemptError;
use super::outgoing::OutgoingRequest;
use super::{ProxyRequest, ProxyResponse};
use crate::mesh::RESTARTING;
use crate::proxy::middleware::error_page::Refusal;
use crate::proxy::middleware::rules::ClientInfo;
use crate::proxy::middleware::sticky::Affinity;
use crate::proxy::protocol::body::BodyError;
use crate::proxy::routing::retry::Attempts;
use crate::proxy::routing::table::Service;
use crate::proxy::upstream::target::Target;
use crate::proxy::upstream::tls::HandshakeFailure;
use crate::proxy::upstream::wasm::{ModuleError, WhenBusy};

/// The minimum interval between log messages about failed handshakes, which any client of a wildcard domain can cause.
const HANDSHAKE_LOG_INTERVAL_MS: u64 = 60_000;

thread_local! {
    /// When this worker may log the next failed handshake, by its clock.
    static HANDSHAKE_LOG_DUE: Cell<u64> = const { Cell::new(0) };
}

/// The replica and location of the last attempt.
struct AttemptTarget {
    replica: ReplicaId,
    location: Target,
}

impl ProxyRequest<'_> {
    /// Tries replicas until one responds or further attempts are pointless.
    pub(super) async fn deliver(
        &mut self,
        mut service: Rc<Service>,
        outgoing: &mut OutgoingRequest,
        client_info: Option<&ClientInfo>,
    ) -> Result<ProxyResponse, Refusal> {
        let worker = Rc::clone(self.request_context.worker());
        let _demand = service.begin_demand();
        let mut retries = 0;
        let mut attempts = Attempts::default();
        // A replica has refused the connection in this round, and may be restarting.
        let mut was_refused = false;

        loop {
            self.service = Some(Rc::clone(&service));
            let when_busy = if service.backends.len() == 1 { WhenBusy::Wait } else { attempts.when_busy() };
            let affinity = service
                .rules
                .as_ref()
                .zip(client_info)
                .map_or(Affinity::Any, |(rules, client_info)| rules.affinity(client_info));
            let chosen = service.choose(worker.now(), worker.random_pair(), attempts.avoided(), affinity);
            let is_last = chosen.is_none_or(|backend| attempts.is_last(service.tries_max(backend.target)));

            let failure = match chosen {
                None if !service.no_backend_reason.may_recover_soon() => {
                    return Err(Refusal::NoBackend(service.no_backend_reason));
                }
                None => None,
                Some(backend) => match self.attempt(&service, backend, when_busy, outgoing).await {
                    Ok(response) => return Ok(response),
                    Err(failure) => {
                        Some((AttemptTarget { replica: backend.replica.id, location: backend.target }, failure))
                    }
                },
            };

            let is_held = match failure {
                None => true,
                Some((_, AttemptError::Stale)) => false,
                Some((AttemptTarget { replica, location }, AttemptError::Refused(error))) => {
                    tracing::debug!(%replica, at = %location, %error, "failed to connect to a replica");
                    worker.record_socket_error(&error);
                    attempts.avoid(replica);
                    was_refused = true;
                    self.hold.awaits_restart |= error.kind() == RESTARTING;
                    // The other replicas on that node will fail too.
                    if let Some(node) = location.node()
                        && matches!(error.kind(), io::ErrorKind::HostUnreachable | RESTARTING)
                    {
                        for other in service.replicas_on_node(node).filter(|other| *other != replica) {
                            attempts.avoid(other);
                        }
                    }
                    is_last
                }
                Some((AttemptTarget { replica, location }, AttemptError::Handshake(failure, error))) => {
                    // The other failures are described completely by the error page and the diagnosis.
                    if failure == HandshakeFailure::Other && worker.now() >= HANDSHAKE_LOG_DUE.get() {
                        HANDSHAKE_LOG_DUE.set(worker.now() + HANDSHAKE_LOG_INTERVAL_MS);
                        tracing::warn!(service = %service.name, %replica, at = %location, host = outgoing.host(), %error, "the TLS handshake with a replica failed");
                    }

                    // A missing client certificate may be reported after the request was sent.
                    if (is_last && !was_refused) || failure == HandshakeFailure::CertificateRequired {
                        self.exchange.record_route(&service);
                        return Err(Refusal::Handshake(failure));
                    }
                    attempts.avoid(replica);
                    is_last
                }
                Some((AttemptTarget { replica, .. }, AttemptError::ReturnedByModule)) => {
                    let all_busy = is_last && when_busy == WhenBusy::Return;
                    attempts.record_returned(replica, all_busy);
                    is_last && !all_busy
                }
                Some((AttemptTarget { replica, location }, AttemptError::Broken { reused, error })) => {
                    tracing::debug!(%replica, at = %location, reused, %error, "a replica closed the connection before it responded");
                    if !outgoing.is_repeatable || retries >= worker.limits.retries_max {
                        self.exchange.record_defect(ResponseDefect::NoResponse);
                        return Err(Refusal::ConnectionLost);
                    }

                    retries += 1;
                    self.exchange.record_retry();
                    if !reused {
                        attempts.avoid(replica);
                    }
                    false
                }
                Some((AttemptTarget { replica, location }, AttemptError::InvalidResponse(defect))) => {
                    tracing::warn!(service = %service.name, %replica, at = %location, why = %defect, "a replica sent a response that cannot be forwarded");
                    self.exchange.record_defect(defect);
                    return Err(Refusal::InvalidResponse(defect));
                }
                Some((AttemptTarget { replica, location }, AttemptError::TimedOut)) => {
                    self.exchange.record_defect(ResponseDefect::Late);
                    tracing::debug!(%replica, at = %location, "a replica did not respond within the timeout");
                    return Err(Refusal::ResponseTimeout(service.response_timeout));
                }
                Some((_, AttemptError::Client(error))) => return Err(service.body_refusal(&error)),
                // Treated like a refused connection: the module has just been stopped.
                Some((AttemptTarget { replica, .. }, AttemptError::Module(ModuleError::Unavailable)))
                    if outgoing.is_repeatable =>
                {
                    attempts.avoid(replica);
                    is_last
                }
                Some((_, AttemptError::Module(error))) => return Err(Refusal::Module(error)),
            };

            if is_held {
                let has_no_backends = service.backends.is_empty();
                self.exchange.record_route(&service);
                if !self.hold.pause(&service, || outgoing.buffered_bytes()).await {
                    return Err(if has_no_backends {
                        service.no_backend_refusal()
                    } else {
                        Refusal::ConnectionRefused
                    });
                }
                attempts.next_round();
                was_refused = false;
            }

            // The table may have changed during the wait, so select from the current one.
            service = worker.table().current(&service).ok_or(Refusal::NoRoute)?;
        }
    }
}

impl Service {
    /// The refusal for a request whose body could not be read.
    pub(super) fn body_refusal(&self, error: &BodyError) -> Refusal {
        if let BodyError::TooLarge = error {
            return Refusal::TooLarge(self.rules.as_ref().and_then(|rules| rules.body_max).unwrap_or_default());
        }
        tracing::debug!(%error, "a client closed the connection before its request was complete");
        Refusal::IncompleteBody
    }

    /// The refusal for a service that has no replica.
    fn no_backend_refusal(&self) -> Refusal {
        let is_replacing = self.hold.is_some() && self.no_backend_reason == NoBackendReason::Failing;
        if is_replacing { Refusal::Replacing } else { Refusal::NoBackend(self.no_backend_reason) }
    }

    fn replicas_on_node(&self, node: NodeId) -> impl Iterator<Item = ReplicaId> {
        let backends = self.backends.iter().filter(move |backend| backend.target.node() == Some(node));
        backends.map(|backend| backend.replica.id)
    }

    /// How many replicas of this kind a round tries. Trying a module is cheap.
    fn tries_max(&self, target: Target) -> usize {
        match target {
            Target::Address(_) | Target::Mesh(_) | Target::Tunnel(..) => {
                Attempts::CONNECTS_MAX.min(self.backends.len())
            }
            Target::Module => self.backends.len(),
        }
    }
}
