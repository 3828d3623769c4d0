//! Forward authentication: sends the head of a request to an authorization service before the request is forwarded.
//!
//! The authorization request is delivered like any other, so it is balanced, retried and held during a rollout. If that
//! service does not respond, the request does not pass.

use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use http::{HeaderMap, Method, header};
use http_body::Body as _;

use super::forwarded::ProxyHeaders;
use super::outgoing::OutgoingRequest;
use super::{ProxyRequest, ProxyResponse};
use crate::proxy::middleware::error_page::Refusal;
use crate::proxy::middleware::forward_auth::{
    ForwardAuth, OriginalRequest, add_auth_cookies, set_auth_request_headers,
};
use crate::proxy::middleware::rewrite::Head;
use crate::proxy::protocol::body::Body;
use crate::proxy::routing::table::Service;
use crate::proxy::server::exchange::Content;

/// The body of an approval is normally empty or one word. After more frames, its connection is not reused.
const DISCARDED_FRAMES_MAX: usize = 4;

impl ProxyRequest<'_> {
    /// Adds the cookies of the approval to any response. The service may have spent a single-use token to refresh them.
    pub(super) fn add_auth_cookies(&mut self, response: &mut HeaderMap) {
        if !self.auth_cookies.is_empty() {
            add_auth_cookies(std::mem::take(&mut self.auth_cookies), response);
        }
    }

    /// Returns the response for the client if the request is denied. Otherwise adds the user's identity to `headers`.
    pub(super) async fn authorize(
        &mut self,
        auth: &ForwardAuth,
        protected: &Rc<Service>,
        original_request: OriginalRequest<'_>,
        headers: &mut HeaderMap,
        proxy_headers: &ProxyHeaders,
    ) -> Result<Option<ProxyResponse>, Refusal> {
        let is_visible = |service: &Rc<Service>| service.is_internal || service.name.project == protected.name.project;
        let service = self.request_context.worker().table().services.get(&auth.service).cloned().filter(is_visible);
        let (service, target) = service.zip(auth.target.clone()).ok_or(Refusal::NoAuthService)?;

        let mut fields = headers.clone();
        fields.extend(proxy_headers.fields().map(|(name, value)| (name.clone(), value.clone())));
        let is_head = *original_request.method == Method::HEAD;
        set_auth_request_headers(&mut fields, original_request).ok_or(Refusal::InvalidTarget)?;
        let mut request = OutgoingRequest {
            method: Method::GET,
            head: Head::new(target, None, fields),
            proxy_headers: None,
            body: Body::empty(),
            awaits_continue: false,
            accepts_interim: false,
            may_upgrade: false,
            upload: None,
            is_repeatable: true,
        };

        // The usual response timeout is suspended while the client's body is outstanding, so this needs its own.
        let time_max = service.response_timeout;
        self.exchange.set_authorizing(true);
        let delivered = tokio::time::timeout(time_max, self.deliver(service, &mut request, None)).await;
        // An error page is that of the protected service. The failure still counts for the authorization service.
        self.service = Some(Rc::clone(protected));

        let mut response =
            match delivered.map_err(|_| auth_failure(Refusal::ResponseTimeout(time_max)))?.map_err(auth_failure)? {
                ProxyResponse::Response(response) => response,
                ProxyResponse::Upgrade { .. } => return Err(auth_failure(Refusal::ConnectionLost)),
            };

        if !response.status().is_success() {
            if let Some(rules) = &protected.rules {
                rules.apply_to_denial(response.headers_mut());
            }
            let denial = response.map(|content| if is_head { Content::Local(Body::empty()) } else { content });
            return Ok(Some(ProxyResponse::Response(denial)));
        }

        auth.copy_identity(response.headers(), headers);
        self.auth_cookies = response.headers().get_all(header::SET_COOKIE).iter().cloned().collect();
        discard(response.into_body(), self.request_context.worker().now());
        self.exchange.set_authorizing(false);
        self.exchange.record_route(protected);
        Ok(None)
    }
}

fn auth_failure(cause: Refusal) -> Refusal {
    Refusal::AuthFailed(Box::new(cause))
}

/// Drops a body without waiting for it, and returns its connection to the pool if all of it has arrived.
fn discard(content: Content, now: u64) {
    let Content::Http1(mut body, replica) = content else { return };
    body.disable_splice();
    let mut context = Context::from_waker(Waker::noop());

    for _ in 0..DISCARDED_FRAMES_MAX {
        if !matches!(Pin::new(&mut *body).poll_frame(&mut context), Poll::Ready(Some(Ok(_)))) {
            break;
        }
    }

    if let Some(connection) =
        body.into_connection().filter(|connection| replica.target.get() == Some(connection.target))
    {
        replica.pool.borrow_mut().put(connection, now);
    }
}
