//! Receives the body of a request to a service with `request_buffering`, after every rule has admitted the request.

use std::time::Duration;

use http::header::{self, HeaderMap, HeaderValue};
use orca_model::report::traffic::{REQUEST_BUFFER_MEMORY_LIMIT, REQUEST_BUFFER_SIZE_LIMIT};
use tokio::time::Instant;

use super::ProxyRequest;
use super::hold::Hold;
use crate::proxy::middleware::buffering::{BufferLimit, Buffering};
use crate::proxy::middleware::error_page::Refusal;
use crate::proxy::protocol::body::Body;
use crate::proxy::routing::table::Service;

impl ProxyRequest<'_> {
    /// Returns the body for the replica, and adapts `headers` to it.
    pub(super) async fn buffer(
        &mut self,
        buffering: &Buffering,
        service: &Service,
        body: Body,
        headers: &mut HeaderMap,
    ) -> Result<Body, Refusal> {
        let request_context = self.request_context;
        // Only the body timeout applies. A client that stalls during a wait for the response gets status 408.
        let worker = request_context.worker();
        let receiving = buffering.receive(request_context.track_upload(body), || worker.is_closing());
        let received =
            request_context.await_response(Duration::MAX, receiving, || {}).await.ok_or(Refusal::IncompleteBody)?;
        let buffered = received.map_err(|error| service.body_refusal(&error))?;

        match buffered.limit() {
            Some(BufferLimit::Request) => worker.metrics.record_refusal(REQUEST_BUFFER_SIZE_LIMIT),
            Some(BufferLimit::Node) => worker.metrics.record_refusal(REQUEST_BUFFER_MEMORY_LIMIT),
            Some(BufferLimit::Closing) | None => {}
        }

        // Reading the body has sent `100 Continue`.
        headers.remove(header::EXPECT);
        // Many WSGI and CGI applications cannot read a chunked body.
        if let Some(length) = buffered.content_length() {
            headers.insert(header::CONTENT_LENGTH, HeaderValue::from(length));
        }

        // The upload must not use up the time for which the request may wait for a replica.
        self.hold = Hold::new(request_context, Instant::now());
        Ok(Body::stream(buffered))
    }
}
