//! The request as it is sent to a replica. It outlives a failed attempt, so that it can be sent to another replica.

use std::rc::Rc;

use http::{Method, Request};

use super::forwarded::ProxyHeaders;
use crate::proxy::middleware::rewrite::{Head, Rewrite};
use crate::proxy::protocol::body::Body;
use crate::proxy::upstream::request::Upload;

/// About what is read with a head, and holds the beginning of a body.
const BODY_HELD: usize = 8 << 10;

/// A request that is ready to be sent to a replica.
pub(super) struct OutgoingRequest {
    pub(super) method: Method,
    pub(super) head: Head,
    /// `None` for a call by name, and once they are among the others.
    pub(super) ours: Option<ProxyHeaders>,
    pub(super) body: Body,
    /// The client waits with the body until it is asked for.
    pub(super) expects: bool,
    /// The client can be sent responses that precede the response.
    pub(super) takes_interim: bool,
    /// The client asks for another protocol.
    pub(super) may_upgrade: bool,
    /// The same as it goes over a wire, from the first attempt to send it on.
    pub(super) upload: Option<Upload>,
    /// Sending it twice is as good as once, and it is all here.
    pub(super) is_repeatable: bool,
}

impl OutgoingRequest {
    /// Gives it the form that the next replica expects.
    pub(super) fn rewrite(&mut self, rewrite: Option<&Rc<Rewrite>>) {
        if self.head.rewrite(rewrite)
            && let Some(upload) = &mut self.upload
        {
            let ours = self.ours.iter().flat_map(ProxyHeaders::fields);
            upload.replace_head(&self.method, self.head.target(), &self.head.headers, ours);
        }
    }

    /// Whether the client still waits for `100 Continue` before it sends the body.
    pub(super) fn is_unasked(&self) -> bool {
        self.expects && self.upload.as_ref().is_none_or(Upload::is_held)
    }

    /// The request to send, from its beginning.
    pub(super) fn upload(&mut self) -> &mut Option<Upload> {
        match &mut self.upload {
            Some(upload) => upload.rewind(),
            None => {
                let body = std::mem::take(&mut self.body);
                let ours = self.ours.iter().flat_map(ProxyHeaders::fields);
                let (target, headers) = (self.head.target(), &self.head.headers);
                self.upload = Some(Upload::new(&self.method, target, headers, ours, body, self.expects));
            }
        }
        &mut self.upload
    }

    /// The request to call a module with: a copy of it if it can be sent again, else itself. Nothing if part of its
    /// body went another way.
    pub(super) fn request(&mut self) -> Option<Request<Body>> {
        let body = self.take_body()?;
        if let Some(ours) = self.ours.take() {
            self.head.headers.extend(ours.fields().map(|(name, value)| (name.clone(), value.clone())));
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

    /// The body, unless part of it went another way.
    pub(super) fn take_body(&mut self) -> Option<Body> {
        match self.upload.take() {
            Some(upload) => upload.into_body(),
            None => Some(std::mem::take(&mut self.body)),
        }
    }

    /// What it takes while it waits: its head, and the piece of its body that may have come with that. No more of the
    /// body is read before a replica takes it.
    pub(super) fn bytes_here(&self) -> usize {
        let ours = self.ours.iter().flat_map(ProxyHeaders::fields);
        let fields = self.head.headers.iter().chain(ours).map(|(name, value)| name.as_str().len() + value.len());
        let target = self.head.uri.path_and_query().map_or(0, |target| target.as_str().len());
        target + fields.sum::<usize>() + if self.is_repeatable { 0 } else { BODY_HELD }
    }

    /// The request of before, to be sent elsewhere.
    pub(super) fn take_back(&mut self, request: Request<Body>) {
        let (head, body) = request.into_parts();
        (self.head.uri, self.head.headers, self.body) = (head.uri, head.headers, body);
    }
}
