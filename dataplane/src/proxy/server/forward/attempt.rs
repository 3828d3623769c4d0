//! Sends a request to one replica over HTTP/1.1 or HTTP/2, or by calling a Wasm module, and classifies the failure if
//! there is no response.

use std::io;
use std::rc::Rc;
use std::sync::Arc;

use http::header::{self, HeaderValue};
use http::{Method, Response, Version};
use hyper::ext::ReasonPhrase;
use orca_model::report::traffic::{REPLICA_STREAM_LIMIT, ResponseDefect};
use orca_model::spec::Protocol;

use super::forwarded::ProxyHeaders;
use super::outgoing::OutgoingRequest;
use super::{ProxyRequest, ProxyResponse};
use crate::proxy::protocol::body::{Body, BodyError};
use crate::proxy::protocol::grpc::Call;
use crate::proxy::protocol::header::strip_hop_fields;
use crate::proxy::routing::backend::is_replica_failure;
use crate::proxy::routing::table::{Backend, Replica, Service};
use crate::proxy::server::context::RequestContext;
use crate::proxy::server::exchange::{Content, ModuleResponse};
use crate::proxy::transport::socket::PrefixedStream;
use crate::proxy::upstream::h1::{H1Connection, ResponseOptions, UpstreamResponse};
use crate::proxy::upstream::h2::Unprocessed;
use crate::proxy::upstream::request::Upload;
use crate::proxy::upstream::stream::Destination;
use crate::proxy::upstream::target::Target;
use crate::proxy::upstream::tls::{HandshakeFailure, ReplicaTls};
use crate::proxy::upstream::wasm::{ModuleError, WhenBusy};
use crate::proxy::upstream::{h1, h2};
use crate::short_path::Route;

/// Why an attempt gave no response.
pub(super) enum AttemptError {
    /// Nothing was sent: the replica accepts no connection.
    Refused(io::Error),
    /// The replica rejected the TLS handshake. It is not ejected, because the client chooses the server name.
    Handshake(HandshakeFailure, io::Error),
    /// Nothing was sent: the module is busy or not loaded.
    ReturnedByModule,
    /// The replica has read nothing: a pooled connection was closed, the replica is no longer at that address, or the request
    /// was withdrawn from the short path.
    Stale,
    /// The request was sent, and the connection failed before any response byte.
    Broken {
        reused: bool,
        error: io::Error,
    },
    /// The response cannot be forwarded.
    InvalidResponse(ResponseDefect),
    TimedOut,
    /// The client aborted the request.
    Client(BodyError),
    Module(ModuleError),
}

impl ProxyRequest<'_> {
    /// Sends the request to one replica and waits for the response head.
    pub(super) async fn attempt(
        &mut self,
        service: &Service,
        backend: &Backend,
        when_busy: WhenBusy,
        outgoing: &mut OutgoingRequest,
    ) -> Result<ProxyResponse, AttemptError> {
        self.exchange.record_attempt(backend);
        outgoing.rewrite(
            backend.data.rewrite.as_ref().filter(|_| self.request_context.connection().called_service.is_none()),
        );
        let target = backend.target;
        match target {
            Target::Module => return self.call_module(service, backend, outgoing, when_busy).await,
            Target::Address(_) | Target::Mesh(_) | Target::Tunnel(..) if backend.protocol == Protocol::H2c => {
                return self.attempt_h2(service, backend, outgoing).await;
            }
            Target::Address(_) | Target::Mesh(_) | Target::Tunnel(..) => {}
        }

        let replica = &backend.replica;
        let worker = self.request_context.worker();
        let idle_since_min = if outgoing.is_repeatable { 0 } else { worker.idle_since_min() };
        let tls = (backend.protocol == Protocol::Https).then(|| ReplicaTls::for_host(outgoing.host()));
        let may_be_paired = tls.is_none() && outgoing.may_take_short_path();
        let pooled = replica.pool.borrow_mut().take(target, tls.as_ref(), idle_since_min, may_be_paired);
        let needs_pairing = may_be_paired && !pooled.as_ref().is_some_and(H1Connection::is_paired);
        let route = if needs_pairing { self.short_path(backend, outgoing) } else { None };

        let connection = match pooled.filter(|_| route.is_none()) {
            Some(connection) => connection,
            None => {
                let destination = self.destination(backend, tls);
                let connected = H1Connection::connect(&destination, route.as_ref(), worker.connect_time_max()).await;
                // Newer tables no longer list the replica at this address, so another container may have accepted the
                // connection.
                if replica.target.get() != Some(target) {
                    return Err(AttemptError::Stale);
                }

                connected.map_err(|error| {
                    if let Some(failure) = HandshakeFailure::from_error(&error) {
                        return AttemptError::Handshake(failure, error);
                    }
                    if is_replica_failure(&error) {
                        replica.record_failure(worker.now());
                    }
                    AttemptError::Refused(error)
                })?
            }
        };

        self.hold.release_slot();

        if !outgoing.is_repeatable {
            connection.write_directly();
        }

        let reused = connection.reused;
        let options = ResponseOptions {
            is_head: outgoing.method == Method::HEAD,
            head_bytes_max: service.response_head_max,
            splicer: self.request_context.splicer(),
            side_channel: self.request_context.side_channel().filter(|_| outgoing.accepts_interim),
        };

        self.request_context.set_awaits_continue(outgoing.awaits_continue);
        let result = self
            .request_context
            .await_response(service.response_timeout, connection.exchange(outgoing.upload(), options), || {
                self.exchange.sample_abandonment()
            })
            .await;
        self.request_context.set_awaits_continue(false);
        match result {
            None => Err(AttemptError::TimedOut),
            Some(Ok(response)) => {
                if replica.record_success() {
                    worker.replica_reachable.notify_waiters();
                }
                convert_response(response, outgoing.may_upgrade.then_some(self.request_context), replica)
            }
            Some(Err(h1::H1Error::Unread)) => Err(AttemptError::Stale),
            Some(Err(h1::H1Error::InvalidResponse(defect))) => Err(AttemptError::InvalidResponse(defect)),
            Some(Err(h1::H1Error::Client(error))) => Err(AttemptError::Client(error)),
            Some(Err(h1::H1Error::Broken(error)))
                if HandshakeFailure::from_error(&error) == Some(HandshakeFailure::CertificateRequired) =>
            {
                Err(AttemptError::Handshake(HandshakeFailure::CertificateRequired, error))
            }
            Some(Err(h1::H1Error::Unsent(error) | h1::H1Error::Broken(error))) => {
                // The replica's other pooled connections were probably closed too.
                replica.pool.borrow_mut().clear();
                if !reused {
                    replica.record_failure(worker.now());
                }
                match outgoing.upload {
                    Some(Upload { has_started: false, .. }) if reused => Err(AttemptError::Stale),
                    Some(Upload { has_started: false, .. }) => Err(AttemptError::Refused(error)),
                    _ => Err(AttemptError::Broken { reused, error }),
                }
            }
        }
    }

    /// The route of a new connection that replaces an ordinary one, if the replica has earned it.
    fn short_path(&self, backend: &Backend, outgoing: &OutgoingRequest) -> Option<Arc<Route>> {
        let Target::Address(mut address) = backend.target else { return None };
        if !backend.replica.pool.borrow_mut().earn_pairing() {
            return None;
        }

        address.set_port(backend.replica.port.unwrap_or(address.port()));
        self.request_context.worker().short_paths.route(backend.replica.id, address, outgoing.host())
    }

    fn destination(&self, backend: &Backend, tls: Option<ReplicaTls>) -> Destination {
        let worker = self.request_context.worker();
        let mesh = Arc::clone(&worker.mesh);
        let routed = worker.routed.clone();
        let port = backend.replica.port;
        Destination { replica: backend.replica.id, target: backend.target, port, tls, mesh, routed }
    }

    /// Sends the request over a shared HTTP/2 connection.
    async fn attempt_h2(
        &mut self,
        service: &Service,
        backend: &Backend,
        outgoing: &mut OutgoingRequest,
    ) -> Result<ProxyResponse, AttemptError> {
        let replica = &backend.replica;
        let worker = self.request_context.worker();
        let time_max = worker.connect_time_max();
        let slot =
            replica.h2_pool.reserve_stream(&self.destination(backend, None), service.response_head_max, time_max).await;
        if replica.target.get() != Some(backend.target) {
            return Err(AttemptError::Stale);
        }

        let slot = slot.map_err(|error| {
            if error.kind() == io::ErrorKind::InvalidData {
                return AttemptError::InvalidResponse(ResponseDefect::Syntax);
            }
            // A replica that is at capacity is still healthy.
            if error.kind() == io::ErrorKind::QuotaExceeded {
                worker.metrics.record_refusal(REPLICA_STREAM_LIMIT);
            } else if is_replica_failure(&error) {
                replica.record_failure(worker.now());
            }
            AttemptError::Refused(error)
        })?;

        self.hold.release_slot();

        // Both sides of a gRPC call may be idle for long periods. This is never allowed for other requests.
        let call = Call::from_headers(&outgoing.head.headers);
        self.request_context.allow_idle(call.is_some());
        let response_timeout = match call {
            Some(call) => service.call_timeout(call.timeout, self.request_context.side_channel().is_none()),
            None => service.response_timeout,
        };

        let reused = slot.is_reused();
        let broken_pipe = || AttemptError::Broken { reused, error: io::ErrorKind::BrokenPipe.into() };
        let body = outgoing.take_body().ok_or_else(broken_pipe)?;
        let proxy_fields = outgoing.proxy_headers.iter().flat_map(ProxyHeaders::fields);
        let mut headers = outgoing.head.headers.clone();
        headers.extend(proxy_fields.map(|(name, value)| (name.clone(), value.clone())));
        let head = h2::head(outgoing.method.clone(), &outgoing.head.uri, headers);

        let side_channel = self
            .request_context
            .side_channel()
            .filter(|_| outgoing.accepts_interim)
            .map(|(side_channel, _)| side_channel);
        let pending_response = slot.exchange(head, body, side_channel);
        match self
            .request_context
            .await_response(response_timeout, pending_response, || self.exchange.sample_abandonment())
            .await
            .ok_or(AttemptError::TimedOut)?
        {
            Ok(mut response) => {
                if replica.record_success() {
                    worker.replica_reachable.notify_waiters();
                }

                strip_hop_fields(response.headers_mut());
                *response.version_mut() = Version::HTTP_11;
                Ok(ProxyResponse::Response(response.map(|body| Content::Http2(Box::new(body)))))
            }
            Err(h2::H2Error::Unprocessed(body, reason)) => {
                outgoing.body = body.ok_or_else(broken_pipe)?;
                match reason {
                    Unprocessed::Stale => Err(AttemptError::Stale),
                    Unprocessed::Refused => Err(AttemptError::Refused(io::ErrorKind::ConnectionRefused.into())),
                }
            }
            Err(h2::H2Error::Broken(error)) => {
                if !reused {
                    replica.record_failure(worker.now());
                }
                Err(AttemptError::Broken { reused, error })
            }
            Err(h2::H2Error::InvalidResponse(defect)) => Err(AttemptError::InvalidResponse(defect)),
            Err(h2::H2Error::Client(error)) => Err(AttemptError::Client(error)),
        }
    }

    /// A module runs in this process and has its own timeouts. The proxy's longer timeout is only a fallback.
    async fn call_module(
        &mut self,
        service: &Service,
        backend: &Backend,
        outgoing: &mut OutgoingRequest,
        when_busy: WhenBusy,
    ) -> Result<ProxyResponse, AttemptError> {
        let is_head = outgoing.method == Method::HEAD;
        let mut request = outgoing.request().ok_or(AttemptError::Module(ModuleError::Unavailable))?;
        let upload = request.body_mut().watch_end();
        let pending_response =
            self.request_context.worker().modules.call(backend.replica.id, request, when_busy).map_err(|request| {
                outgoing.restore(*request);
                AttemptError::ReturnedByModule
            })?;
        self.hold.release_slot();

        let result = self
            .request_context
            .await_response(service.response_timeout, pending_response, || self.exchange.sample_abandonment())
            .await;
        let mut response = result.unwrap_or(Err(ModuleError::TimedOut)).map_err(AttemptError::Module)?;
        if response.status().is_informational() {
            return Err(AttemptError::InvalidResponse(ResponseDefect::Switch));
        }

        strip_hop_fields(response.headers_mut());
        *response.version_mut() = Version::HTTP_11;
        if is_head {
            *response.body_mut() = Body::empty();
        }

        let Some(upload) = upload else { return Ok(ProxyResponse::Response(response.map(Content::Local))) };
        self.request_context.set_module_upload(upload.clone());
        let upload_end = Box::pin(upload.cancelled_owned());
        let content_length =
            response.headers().get(header::CONTENT_LENGTH).and_then(|length| length.to_str().ok()?.parse().ok());
        let response =
            response.map(|body| Content::Module(Box::new(ModuleResponse { body, content_length, upload_end })));
        Ok(ProxyResponse::Response(response))
    }
}

/// Converts a replica's response for the client. An upgrade is allowed only if it was requested.
fn convert_response(
    upstream_response: UpstreamResponse,
    upgrading: Option<&RequestContext>,
    replica: &Rc<Replica>,
) -> Result<ProxyResponse, AttemptError> {
    match upstream_response {
        UpstreamResponse::Switched(mut headers, stream, prefix) => {
            let client_upgrade = upgrading
                .and_then(RequestContext::take_upgrade)
                .ok_or(AttemptError::InvalidResponse(ResponseDefect::Switch))?;
            let protocol = headers.remove(header::UPGRADE);
            strip_hop_fields(&mut headers);
            headers.insert(header::CONNECTION, HeaderValue::from_static("upgrade"));
            if let Some(protocol) = protocol {
                headers.insert(header::UPGRADE, protocol);
            }

            let replica = Rc::clone(replica);
            let transport = PrefixedStream { stream, prefix };
            Ok(ProxyResponse::Upgrade { headers, replica, transport, client_upgrade })
        }
        UpstreamResponse::Response(status, reason, mut headers, body) => {
            strip_hop_fields(&mut headers);
            if body.is_body_withheld {
                headers.insert(header::CONNECTION, HeaderValue::from_static("close"));
            }

            let mut response = Response::new(Content::Http1(body, Rc::clone(replica)));
            *response.status_mut() = status;
            *response.headers_mut() = headers;
            if let Some(reason) = reason.and_then(|reason| ReasonPhrase::try_from(reason).ok()) {
                response.extensions_mut().insert(reason);
            }

            Ok(ProxyResponse::Response(response))
        }
    }
}
