//! Serves a local Wasm module over HTTP/1.1 to the proxy of another node.

use std::convert::Infallible;

use http::header::{self, HeaderValue};
use http::{HeaderMap, Method, Request, Response};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use orca_model::id::ReplicaId;

use super::Services;
use crate::mesh::Duplex;
use crate::proxy::middleware::error_page::{PageFormat, Refusal, page};
use crate::proxy::protocol::body::Body;
use crate::proxy::protocol::grpc::Call;
use crate::proxy::protocol::header::X_REQUEST_ID;
use crate::proxy::upstream::wasm::{ModuleError, WhenBusy};

pub async fn serve(services: Services, replica: ReplicaId, stream: impl Duplex + 'static) -> Result<(), hyper::Error> {
    let service = service_fn(|request: Request<Incoming>| {
        let services = services.clone();
        async move { Ok::<_, Infallible>(call_module(&services, replica, request).await) }
    });

    // The other proxy has already enforced the client limits, and it closes idle connections.
    http1::Builder::new().serve_connection(TokioIo::new(stream), service).await
}

async fn call_module(services: &Services, replica: ReplicaId, request: Request<Incoming>) -> Response<Body> {
    let format = PageFormat {
        accept: request.headers().get(header::ACCEPT).cloned(),
        method: request.method().clone(),
        call: Call::from_headers(request.headers()),
    };
    let id = request.headers().get(&X_REQUEST_ID).cloned().unwrap_or(HeaderValue::from_static(""));

    let pending = services.0.modules.upgrade().and_then(|modules| {
        let mut request = request.map(Body::from);
        remove_hop_headers(request.headers_mut());
        modules.call(replica, request, WhenBusy::Wait).ok()
    });
    let result = match pending {
        Some(pending) => pending.await,
        None => Err(ModuleError::Unavailable),
    };

    let error_response = |error| page(&Refusal::Module(error), services.service_of(replica).as_ref(), &id, &format);
    match result {
        Ok(response) if response.status().is_informational() => error_response(ModuleError::Trapped),
        Ok(response) if format.method == Method::HEAD => response.map(|_| Body::empty()),
        Ok(response) => response,
        Err(error) => error_response(error),
    }
}

/// Removes hop-by-hop headers, which are addressed to this server and not to the module.
fn remove_hop_headers(headers: &mut HeaderMap) {
    for name in [header::CONNECTION, header::TRANSFER_ENCODING, header::EXPECT] {
        headers.remove(name);
    }
}
