//! Forwards a request to a replica and returns the response. Both bodies are streamed, unless the service has
//! `request_buffering`.
//!
//! A request passes through `prepare` (routing, rules, headers), `deliver` (replica selection and retries) and `attempt`
//! (one try at one replica). While its service has no replica that accepts connections, it waits in `hold`.

mod attempt;
mod authorize;
mod buffer;
mod deliver;
mod forwarded;
mod hold;
mod outgoing;
mod prepare;

use std::future::{Future, poll_fn};
use std::pin::pin;
use std::rc::Rc;
use std::task::Poll;

use http::header::{self, HeaderValue};
use http::{HeaderMap, Request, Response, StatusCode};
use tokio::time::Instant;

use self::hold::Hold;
use super::context::{PendingUpgrade, RequestContext};
use super::exchange::{Content, CountedBody, Exchange};
use super::upgrade;
use crate::proxy::middleware::ban::CountedRequest;
use crate::proxy::middleware::error_page::{PageFormat, Refusal, page};
use crate::proxy::protocol::arena::copy_value;
use crate::proxy::protocol::body::{Body, ClientBody};
use crate::proxy::protocol::grpc;
use crate::proxy::protocol::grpc::Call;
use crate::proxy::routing::table::{Replica, Service};
use crate::proxy::transport::socket::PrefixedStream;
use crate::proxy::upstream::stream::Stream;

/// A request that is being forwarded.
struct ProxyRequest<'a> {
    request_context: &'a RequestContext,
    exchange: &'a mut Exchange,
    service: Option<Rc<Service>>,
    id: &'a HeaderValue,
    /// The client is withholding a body that was never requested, so its connection cannot be reused.
    is_body_withheld: bool,
    hold: Hold<'a>,
    /// The HSTS header, which restricts the client to HTTPS.
    hsts: Option<HeaderValue>,
    /// The `Set-Cookie` headers with which the authorization service approved the request.
    auth_cookies: Vec<HeaderValue>,
    /// Set if a failure counts towards a ban.
    counted: Option<CountedRequest>,
}

/// The successful result of forwarding a request.
enum ProxyResponse {
    Response(Response<Content>),
    /// The replica agreed to change protocols.
    Upgrade {
        headers: HeaderMap,
        replica: Rc<Replica>,
        transport: PrefixedStream<Stream>,
        client_upgrade: PendingUpgrade,
    },
}

impl ProxyResponse {
    /// Wraps a response that the proxy generated.
    fn local(response: Response<Body>) -> ProxyResponse {
        ProxyResponse::Response(response.map(Content::Local))
    }
}

/// Serves one client request.
pub async fn serve(request_context: RequestContext, request: Request<ClientBody>) -> Response<CountedBody> {
    let headers = request.headers();
    let accept = headers.get(header::ACCEPT).cloned();
    let mut exchange = Exchange::begin(request_context.clone(), &request, accept.as_ref());
    let method = request.method().clone();
    let page_format = PageFormat { accept, method, call: Call::from_headers(headers) };
    let mut deadline = page_format.call.as_ref().and_then(|call| call.timeout).map(|timeout| {
        // Boxed, because the timer is large and other requests have none.
        Box::pin(tokio::time::sleep_until(Instant::from(exchange.arrival_time()) + timeout))
    });

    request_context.allow_idle(false);

    let id = request_id(request_context.worker().random());
    let hold = Hold::new(&request_context, exchange.arrival_time().into());
    let mut proxy_request = ProxyRequest {
        request_context: &request_context,
        exchange: &mut exchange,
        service: None,
        id: &id,
        is_body_withheld: false,
        hold,
        hsts: None,
        auth_cookies: Vec::new(),
        counted: None,
    };

    let result = {
        let mut routing = pin!(proxy_request.route_request(request));
        // Dropping the future cancels any pending operation.
        poll_fn(|context| match (routing.as_mut().poll(context), &mut deadline) {
            (Poll::Pending, Some(deadline)) => deadline.as_mut().poll(context).map(|()| Err(Refusal::DeadlineExceeded)),
            (polled, _) => polled,
        })
        .await
    };

    if let Some(counted) = proxy_request.counted.take() {
        let bans = &request_context.worker().bans;
        let now = std::time::Instant::now();
        match &result {
            Ok(ProxyResponse::Response(response)) => {
                counted.record_response(response.status(), response.headers(), bans, now)
            }
            Ok(ProxyResponse::Upgrade { .. }) => {}
            Err(refusal) => counted.record_refusal(refusal, bans, now),
        }
    }

    match result {
        Ok(ProxyResponse::Response(mut response)) => {
            if let Some(hsts) = proxy_request.hsts.take() {
                response.headers_mut().insert(header::STRICT_TRANSPORT_SECURITY, hsts);
            }

            proxy_request.add_auth_cookies(response.headers_mut());
            exchange.record_response(response.status());
            exchange.record_response_head(response.status(), response.headers());
            if page_format.call.is_none() {
                return response.map(|content| CountedBody::new(content, exchange));
            }

            if let Some(status) = grpc::failure_status(response.headers()) {
                exchange.counts_as(status);
            }

            response.map(|content| CountedBody::for_grpc_call(content, exchange, deadline))
        }
        Ok(ProxyResponse::Upgrade { headers, replica, transport, client_upgrade }) => {
            let mut response = Response::new(CountedBody::uncounted());
            *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
            *response.headers_mut() = headers;
            proxy_request.add_auth_cookies(response.headers_mut());
            exchange.record_response(response.status());
            exchange.record_upgrade();
            request_context.set_upgraded();

            let protocol = response.headers().get(header::UPGRADE);
            let is_websocket = protocol.is_some_and(|name| name.as_bytes().eq_ignore_ascii_case(b"websocket"));
            let websocket_replica = is_websocket.then_some(replica);
            tokio::task::spawn_local(upgrade::run(client_upgrade, transport, websocket_replica, exchange));
            response
        }
        Err(refusal) => {
            let service = proxy_request.service.take();
            let name = service.as_ref().map(|service| &service.name);
            tracing::debug!(?refusal, service = name.map(tracing::field::display), "a request could not be served");

            let mut page = page(&refusal, name, &id, &page_format);
            if proxy_request.is_body_withheld {
                page.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
            }

            if let Some(rules) = service.as_ref().and_then(|service| service.rules.as_ref()) {
                rules.apply_to_page(&refusal, &page_format.method, &mut page);
            }

            proxy_request.add_auth_cookies(page.headers_mut());
            if refusal.is_caused_by_rule() {
                request_context.worker().metrics.record_refusal(refusal.reason());
            }

            exchange.record_refusal(refusal.reason(), refusal.rejection());
            exchange.record_response(page.status());
            // The client set the deadline, so its expiry does not indicate a replica failure.
            if !matches!(refusal, Refusal::DeadlineExceeded) {
                exchange.counts_as(refusal.status());
            }

            page.map(|body| CountedBody::new(Content::Local(body), exchange))
        }
    }
}

fn request_id(random: u64) -> HeaderValue {
    let mut text = [0; 16];
    hex::encode_to_slice(random.to_be_bytes(), &mut text).expect("8 bytes have 16 hexadecimal digits");
    copy_value(&text).expect("hexadecimal digits are visible ASCII")
}
