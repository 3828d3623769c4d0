//! Serves HTTP for a Wasm module that a container calls by name, because a module has no port of its own.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use http::header::{CONNECTION, HeaderValue};
use http::{Request, Response, StatusCode};
use http_body::{Frame, SizeHint};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use orca_dataplane::{
    Body, BodyError, ModuleError, RequestTrace, SelectedReplica, Services, WhenBusy, strip_hop_fields,
};
use orca_model::id::ServiceName;
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout_at};

pub(super) async fn serve(caller: TcpStream, service: ServiceName, services: Services) -> io::Result<()> {
    let handler = service_fn(|request: Request<Incoming>| {
        let service = service.clone();
        let services = services.clone();
        async move { Ok::<_, BodyError>(respond(request, &service, &services).await) }
    });

    // The timer closes connections that never send a request.
    let connection = http1::Builder::new().timer(TokioTimer::new()).serve_connection(TokioIo::new(caller), handler);
    connection.await.map_err(io::Error::other)
}

async fn respond(request: Request<Incoming>, service: &ServiceName, services: &Services) -> Response<InFlightBody> {
    let mut request = request.map(Body::from);
    strip_hop_fields(request.headers_mut());
    let trace = RequestTrace::new(&request);
    let deadline = Instant::now() + services.hold(service);
    let mut busy_replicas = Vec::new();

    loop {
        let changed = services.changed();
        let Some(selected) = services.choose_local(service, &busy_replicas) else {
            if timeout_at(deadline, changed).await.is_err() {
                return error_response(StatusCode::SERVICE_UNAVAILABLE, "the service has no ready replica");
            }
            busy_replicas.clear();
            continue;
        };
        if !selected.is_module() {
            // The last local replica is gone. The next connection is routed to the remaining ones.
            return error_response(StatusCode::SERVICE_UNAVAILABLE, "the module has moved to another node; reconnect");
        }

        // If all replicas were busy, the request waits for a slot at one of them.
        let is_retry = busy_replicas.contains(&selected.replica());
        let when_busy = if is_retry { WhenBusy::Wait } else { WhenBusy::Return };
        match selected.call(request, when_busy) {
            Ok(pending) => {
                let result = pending.await;
                selected.count(&trace, result.as_ref().ok().map(Response::status));
                return match result {
                    Ok(mut response) => {
                        selected.record_success();
                        strip_hop_fields(response.headers_mut());
                        response.map(|body| InFlightBody { body, _selected: Some(selected) })
                    }
                    Err(ModuleError::TimedOut) => {
                        error_response(StatusCode::GATEWAY_TIMEOUT, &ModuleError::TimedOut.to_string())
                    }
                    Err(error @ (ModuleError::Busy | ModuleError::NodeMemory | ModuleError::Unavailable)) => {
                        error_response(StatusCode::SERVICE_UNAVAILABLE, &error.to_string())
                    }
                    Err(error @ (ModuleError::Trapped | ModuleError::TooMuchMemory)) => {
                        error_response(StatusCode::BAD_GATEWAY, &error.to_string())
                    }
                };
            }
            Err(_) if is_retry => {
                return error_response(StatusCode::SERVICE_UNAVAILABLE, &ModuleError::Unavailable.to_string());
            }
            Err(returned) => request = *returned,
        }
        busy_replicas.push(selected.replica());
    }
}

fn error_response(status: StatusCode, message: &str) -> Response<InFlightBody> {
    let mut response = Response::new(InFlightBody { body: Body::from_bytes(format!("{message}\n")), _selected: None });
    *response.status_mut() = status;
    response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    response
}

/// A body that keeps its request counted as in flight until it is complete.
struct InFlightBody {
    body: Body,
    _selected: Option<SelectedReplica>,
}

impl http_body::Body for InFlightBody {
    type Data = bytes::Bytes;
    type Error = BodyError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<bytes::Bytes>, BodyError>>> {
        Pin::new(&mut self.body).poll_frame(context)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
