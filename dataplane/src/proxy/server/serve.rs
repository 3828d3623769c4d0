//! Serves a client connection from accept to close. Protocol differences end here: [`forward`](super::forward) handles
//! all requests alike.

pub mod h1;
pub mod h2;

use std::rc::Rc;

use bytes::Bytes;

use self::h1::HttpClient;
use super::connection::{Connection, Security};
use super::passthrough;
use crate::proxy::routing::table::Service;
use crate::proxy::telemetry::metrics::RequestSource;
use crate::proxy::tls::handshake::{HandshakeError, HandshakeResult, perform_handshake};
use crate::proxy::tls::server_name::peek_server_name;
use crate::proxy::transport::socket::{PrefixedStream, Socket};
use crate::proxy::transport::tcp::TcpSocket;

/// The protocol of a listening port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scheme {
    Http,
    Https,
}

/// Serves one connection until it closes. An idle connection keeps the memory of this future, and a future has room for
/// each of its arguments, so the steps pass them in boxes.
pub fn serve(
    connection: Connection,
    stream: TcpSocket,
    scheme: Scheme,
    request_source: RequestSource,
) -> impl Future<Output = ()> {
    let shutdown_guard = connection.worker.shutdown_guard();
    let opening = Box::pin(open(connection, stream, scheme, request_source));

    async move {
        let _shutdown_guard = shutdown_guard;
        let Some(mut client) = opening.await else { return };
        if !client.connection.tls_info().is_some_and(|tls_info| tls_info.is_http2) {
            let Some(http2_client) = h1::serve(client).await else { return };
            client = http2_client;
        }
        Box::pin(h2::serve(client.connection, client.transport, client.request_source)).await;
    }
}

/// Prepares a connection for HTTP. Returns `None` if that fails, or after it has served the connection as a passthrough.
async fn open(
    mut connection: Connection,
    mut stream: TcpSocket,
    scheme: Scheme,
    request_source: RequestSource,
) -> Option<Box<HttpClient>> {
    if scheme == Scheme::Https && connection.worker.table().has_passthrough {
        // Boxed, to keep the future small for other connections.
        match Box::pin(find_passthrough(&connection, stream)).await {
            Ok((unread, Some(service))) => {
                Box::pin(passthrough::serve(&connection, unread, service, request_source)).await;
                return None;
            }
            Ok((unread, None)) => stream = unread,
            Err(failure) => {
                record_failure(&connection, failure);
                return None;
            }
        }
    }

    let stream = match scheme {
        Scheme::Http => Socket::Plain(stream),
        // Boxed, because the handshake future is larger than the rest of this one.
        Scheme::Https => Box::pin(accept_tls(&mut connection, stream)).await?,
    };

    let transport = PrefixedStream { stream, prefix: Bytes::new() };
    Some(Box::new(HttpClient { connection: Rc::new(connection), transport, request_source }))
}

/// The service with `tls_passthrough` whose domain the client requests, if any.
async fn find_passthrough(
    connection: &Connection,
    stream: TcpSocket,
) -> Result<(TcpSocket, Option<Rc<Service>>), HandshakeError> {
    let stream = stream.into_tokio().map_err(|_| HandshakeError::Disconnected)?;
    let name = tokio::select! {
        biased;
        () = connection.worker.wait_for_abort() => return Err(HandshakeError::Disconnected),
        name = peek_server_name(&stream) => name?,
    };

    let stream = TcpSocket::from_tokio(stream).map_err(|_| HandshakeError::Disconnected)?;
    Ok((stream, name.and_then(|name| connection.worker.table().find_passthrough(&name))))
}

async fn accept_tls(connection: &mut Connection, stream: TcpSocket) -> Option<Socket> {
    let worker = &connection.worker;
    let address = stream.local_addr().ok()?.ip().to_canonical();
    let config = worker.tls_config(address)?;
    let handshake = tokio::select! {
        biased;
        () = worker.wait_for_abort() => return None,
        handshake = perform_handshake(stream, config) => handshake,
    };

    match handshake {
        Ok(HandshakeResult::Established(stream, tls_info)) => {
            connection.security = Security::Tls(tls_info);
            Some(Socket::Tls(stream))
        }
        Ok(HandshakeResult::Plain(stream)) => {
            connection.security = Security::PlainOnTlsPort;
            Some(Socket::Plain(stream))
        }
        Ok(HandshakeResult::ChallengeServed) => None,
        Err(failure) => {
            record_failure(connection, failure);
            None
        }
    }
}

fn record_failure(connection: &Connection, failure: HandshakeError) {
    connection.worker.metrics.record_refusal(failure.reason());
    tracing::debug!(client = %connection.peer, why = failure.reason(), "a TLS handshake failed");
}
