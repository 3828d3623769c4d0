//! The request as it is sent to a replica. It outlives a failed attempt, so that it can be sent to another replica.

use std::rc::Rc;

use http::{Method, Request, header};

use super::forwarded::ProxyHeaders;
use crate::proxy::middleware::rewrite::{Head, Rewrite};
use crate::proxy::protocol::body::Body;
use crate::proxy::upstream::request::Upload;

/// The approximate size of the buffer that is read with a head and holds the start of the body.
const HELD_BODY_BYTES: usize = 8 << 10;

/// A request that is ready to be sent to a replica.
pub(super) struct OutgoingRequest {
    pub(super) method: Method,
    pub(super) head: Head,
    /// `None` for a request that another service sent to this service's DNS name, and after they are merged into the
    /// other headers.
    pub(super) proxy_headers: Option<ProxyHeaders>,
    pub(super) body: Body,
    /// The client waits for `100 Continue` before sending the body.
    pub(super) awaits_continue: bool,
    /// The client accepts interim responses.
    pub(super) accepts_interim: bool,
    /// The client requests a protocol upgrade.
    pub(super) may_upgrade: bool,
    /// The request in wire format, set at the first attempt to send it.
    pub(super) upload: Option<Upload>,
    /// The request is idempotent and completely received.
    pub(super) is_repeatable: bool,
}

impl OutgoingRequest {
    /// Rewrites the request for the next replica.
    pub(super) fn rewrite(&mut self, rewrite: Option<&Rc<Rewrite>>) {
        if self.head.rewrite(rewrite)
            && let Some(upload) = &mut self.upload
        {
            let proxy_fields = self.proxy_headers.iter().flat_map(ProxyHeaders::fields);
            upload.replace_head(&self.method, self.head.target(), &self.head.headers, proxy_fields);
        }
    }

    /// Whether the request consists of its head, is followed by nothing, and is harmless to repeat.
    pub(super) fn may_take_short_path(&self) -> bool {
        self.is_repeatable && !self.may_upgrade && matches!(self.method, Method::GET | Method::HEAD)
    }

    /// The `Host` header; empty if it is not text.
    pub(super) fn host(&self) -> &str {
        self.head.headers.get(header::HOST).and_then(|host| host.to_str().ok()).unwrap_or_default()
    }

    /// Whether the client still waits for `100 Continue` before it sends the body.
    pub(super) fn is_body_withheld(&self) -> bool {
        self.awaits_continue && self.upload.as_ref().is_none_or(Upload::is_held)
    }

    /// The request to send, from its beginning.
    pub(super) fn upload(&mut self) -> &mut Option<Upload> {
        match &mut self.upload {
            Some(upload) => upload.rewind(),
            None => {
                let body = std::mem::take(&mut self.body);
                let proxy_fields = self.proxy_headers.iter().flat_map(ProxyHeaders::fields);
                let target = self.head.target();
                let headers = &self.head.headers;
                self.upload =
                    Some(Upload::new(&self.method, target, headers, proxy_fields, body, self.awaits_continue));
            }
        }

        &mut self.upload
    }

    /// The request for a Wasm module: a copy if it is repeatable, otherwise the original. `None` if part of the body
    /// was already sent elsewhere.
    pub(super) fn request(&mut self) -> Option<Request<Body>> {
        let body = self.take_body()?;
        if let Some(proxy_headers) = self.proxy_headers.take() {
            self.head.headers.extend(proxy_headers.fields().map(|(name, value)| (name.clone(), value.clone())));
        }

        let (uri, headers) = if self.is_repeatable {
            (self.head.uri.clone(), self.head.headers.clone())
        } else {
            (std::mem::take(&mut self.head.uri), std::mem::take(&mut self.head.headers))
        };

        let mut request = Request::new(body);
        *request.method_mut() = self.method.clone();
        *request.uri_mut() = uri;
        *request.headers_mut() = headers;
        Some(request)
    }

    /// The body, unless part of it was already sent elsewhere.
    pub(super) fn take_body(&mut self) -> Option<Body> {
        match self.upload.take() {
            Some(upload) => upload.into_body(),
            None => Some(std::mem::take(&mut self.body)),
        }
    }

    /// The memory that a held request uses: its head and any body bytes read with it. No more of the body is read until
    /// a replica accepts the request.
    pub(super) fn buffered_bytes(&self) -> usize {
        let proxy_fields = self.proxy_headers.iter().flat_map(ProxyHeaders::fields);
        let fields =
            self.head.headers.iter().chain(proxy_fields).map(|(name, value)| name.as_str().len() + value.len());
        let target = self.head.uri.path_and_query().map_or(0, |target| target.as_str().len());
        target + fields.sum::<usize>() + if self.is_repeatable { 0 } else { HELD_BODY_BYTES }
    }

    /// Restores the request so that it can be sent elsewhere.
    pub(super) fn restore(&mut self, request: Request<Body>) {
        let (head, body) = request.into_parts();
        (self.head.uri, self.head.headers, self.body) = (head.uri, head.headers, body);
    }
}
