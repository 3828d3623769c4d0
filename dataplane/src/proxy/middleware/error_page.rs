//! Error responses that the proxy generates, as plain text, HTML or JSON depending on `Accept`. Each states which
//! component failed and what the client can do. The pages are public, so details are only logged, under the request id.

use std::time::Duration;

use http::header::{self, HeaderValue};
use http::{HeaderMap, Method, Response, StatusCode};
use orca_model::collections::SortedMap;
use orca_model::id::ServiceName;
use orca_model::network::path::PathProblem;
use orca_model::report::symptoms::Rejection;
use orca_model::report::traffic::ResponseDefect;
use orca_model::resource::Memory;
use orca_model::route::NoBackendReason;
use orca_model::spec::Edge;

use crate::proxy::protocol::body::Body;
use crate::proxy::protocol::framing::Violation;
use crate::proxy::protocol::grpc::{Call, Code};
use crate::proxy::protocol::header::X_REQUEST_ID;
use crate::proxy::upstream::tls::HandshakeFailure;
use crate::proxy::upstream::wasm::ModuleError;

/// Why the proxy responds with an error instead of a replica's response.
#[derive(Debug)]
pub enum Refusal {
    /// `Host` is missing, repeated or invalid.
    InvalidHost,
    /// `CONNECT`: this is not a forward proxy.
    UnsupportedMethod,
    TooManyFields,
    /// The request target has no path.
    InvalidTarget,
    /// The path is ambiguous.
    AmbiguousPath(PathProblem),
    NoRoute,
    /// The client's address is not allowed.
    Forbidden,
    /// The client is on the node's list of bans.
    Banned,
    /// The client exceeded a rate limit and may retry after this delay. `policy` is the value of the `RateLimit-Policy`
    /// header, if the limit is the service's own.
    RateLimited {
        retry_after: Duration,
        policy: Option<HeaderValue>,
    },
    /// The required credentials are missing or invalid.
    Unauthorized,
    /// Too many logins wait to be checked.
    LoginBusy,
    /// The request body exceeds this many bytes.
    TooLarge(u64),
    /// A plain-text request arrived on a TLS port; holds the correct URL.
    PlainHttpOnTlsPort(String),
    /// The service is not served by TLS.
    TlsOff,
    /// The service serves TLS itself, but the proxy terminated this connection.
    TlsPassthrough,
    /// The service is served only over TLS.
    TlsRequired,
    /// A proxy that is not trusted has forwarded an HTTPS request over HTTP.
    RedirectLoop,
    /// The operator has put the service into maintenance with `orca maintenance on`.
    Maintenance,
    /// The service that `forward_auth` names does not exist, or belongs to another project and is not `internal`.
    NoAuthService,
    /// The service that `forward_auth` names gave no response, for this reason.
    AuthFailed(Box<Refusal>),
    /// The request body was truncated.
    IncompleteBody,
    /// The service has no replica to send requests to.
    NoBackend(NoBackendReason),
    /// The service has no replica during a replacement.
    Replacing,
    /// The service has replicas, but none accepts a connection.
    ConnectionRefused,
    /// The replicas reject the TLS handshake.
    Handshake(HandshakeFailure),
    /// The connection broke before a response came.
    ConnectionLost,
    /// The response cannot be forwarded.
    InvalidResponse(ResponseDefect),
    /// No response started within this time.
    ResponseTimeout(Duration),
    /// The client's deadline has passed.
    DeadlineExceeded,
    Module(ModuleError),
}

impl Refusal {
    pub fn status(&self) -> StatusCode {
        match self {
            Refusal::InvalidHost
            | Refusal::InvalidTarget
            | Refusal::AmbiguousPath(_)
            | Refusal::IncompleteBody
            | Refusal::PlainHttpOnTlsPort(_) => StatusCode::BAD_REQUEST,
            Refusal::TlsOff | Refusal::TlsPassthrough | Refusal::TlsRequired | Refusal::RedirectLoop => {
                StatusCode::MISDIRECTED_REQUEST
            }
            Refusal::Maintenance => StatusCode::SERVICE_UNAVAILABLE,
            Refusal::AuthFailed(cause) if cause.status().is_server_error() => cause.status(),
            Refusal::NoAuthService | Refusal::AuthFailed(_) => StatusCode::BAD_GATEWAY,
            Refusal::UnsupportedMethod => StatusCode::METHOD_NOT_ALLOWED,
            Refusal::TooManyFields => Violation::TooManyFields.status(),
            Refusal::NoRoute => StatusCode::NOT_FOUND,
            Refusal::Forbidden | Refusal::Banned => StatusCode::FORBIDDEN,
            Refusal::RateLimited { .. } => StatusCode::TOO_MANY_REQUESTS,
            Refusal::Unauthorized => StatusCode::UNAUTHORIZED,
            Refusal::LoginBusy => StatusCode::SERVICE_UNAVAILABLE,
            Refusal::TooLarge(_) => StatusCode::PAYLOAD_TOO_LARGE,
            Refusal::NoBackend(_) | Refusal::Replacing | Refusal::ConnectionRefused => StatusCode::SERVICE_UNAVAILABLE,
            Refusal::Handshake(_) | Refusal::ConnectionLost | Refusal::InvalidResponse(_) => StatusCode::BAD_GATEWAY,
            Refusal::ResponseTimeout(_) | Refusal::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
            Refusal::Module(ModuleError::Trapped) => StatusCode::INTERNAL_SERVER_ERROR,
            Refusal::Module(ModuleError::TooMuchMemory) => StatusCode::INTERNAL_SERVER_ERROR,
            Refusal::Module(ModuleError::TimedOut) => StatusCode::GATEWAY_TIMEOUT,
            Refusal::Module(ModuleError::Busy | ModuleError::NodeMemory | ModuleError::Unavailable) => {
                StatusCode::SERVICE_UNAVAILABLE
            }
        }
    }

    /// A machine-readable reason.
    pub fn reason(&self) -> &'static str {
        match self {
            Refusal::InvalidHost => "bad_host",
            Refusal::UnsupportedMethod => "method_not_allowed",
            Refusal::TooManyFields => Violation::TooManyFields.reason(),
            Refusal::InvalidTarget => "bad_target",
            Refusal::AmbiguousPath(_) => "bad_path",
            Refusal::NoRoute => "no_route",
            Refusal::Forbidden => "address_denied",
            Refusal::Banned => "banned",
            Refusal::RateLimited { .. } => "rate_limited",
            Refusal::Unauthorized => "login_required",
            Refusal::LoginBusy => "login_busy",
            Refusal::TooLarge(_) => "body_too_large",
            Refusal::PlainHttpOnTlsPort(_) => "http_on_https_port",
            Refusal::TlsOff => "tls_off",
            Refusal::TlsPassthrough => "tls_passthrough",
            Refusal::TlsRequired => "tls_needed",
            Refusal::RedirectLoop => "redirect_loop",
            Refusal::Maintenance => "maintenance",
            Refusal::NoAuthService => "auth_service_missing",
            Refusal::AuthFailed(_) => "auth_service_failed",
            Refusal::IncompleteBody => "incomplete_request",
            Refusal::NoBackend(NoBackendReason::Starting) => "service_starting",
            Refusal::NoBackend(NoBackendReason::Stopped) => "service_stopped",
            Refusal::NoBackend(NoBackendReason::ScaledToZero) => "service_scaled_to_zero",
            Refusal::NoBackend(NoBackendReason::Failing) => "service_failing",
            Refusal::Replacing => "service_replacing",
            Refusal::ConnectionRefused => "replica_refuses",
            Refusal::Handshake(_) => "replica_tls_failed",
            Refusal::ConnectionLost => "replica_broke_off",
            Refusal::InvalidResponse(_) => "bad_response",
            Refusal::ResponseTimeout(_) => "replica_timed_out",
            Refusal::DeadlineExceeded => "deadline_exceeded",
            Refusal::Module(ModuleError::Trapped) => "module_trapped",
            Refusal::Module(ModuleError::TooMuchMemory) => "module_out_of_memory",
            Refusal::Module(ModuleError::TimedOut) => "module_timed_out",
            Refusal::Module(ModuleError::Busy) => "module_busy",
            Refusal::Module(ModuleError::NodeMemory) => "module_memory_short",
            Refusal::Module(ModuleError::Unavailable) => "module_unavailable",
        }
    }

    /// The category in which the node reports it.
    pub fn rejection(&self) -> Rejection {
        match self {
            Refusal::InvalidHost
            | Refusal::UnsupportedMethod
            | Refusal::TooManyFields
            | Refusal::InvalidTarget
            | Refusal::AmbiguousPath(_)
            | Refusal::NoRoute
            | Refusal::PlainHttpOnTlsPort(_)
            | Refusal::TlsOff
            | Refusal::TlsPassthrough
            | Refusal::TlsRequired
            | Refusal::IncompleteBody => Rejection::BadRequest,
            Refusal::RedirectLoop => Rejection::RedirectLoop,
            Refusal::Maintenance => Rejection::Stopped,
            Refusal::NoAuthService => Rejection::Other,
            Refusal::AuthFailed(cause) => cause.rejection(),
            Refusal::Forbidden | Refusal::Banned => Rejection::AddressDenied,
            Refusal::RateLimited { .. } => Rejection::RateLimited,
            Refusal::Unauthorized => Rejection::LoginRequired,
            Refusal::LoginBusy => Rejection::LoginBusy,
            Refusal::TooLarge(_) => Rejection::BodyTooLarge,
            Refusal::NoBackend(NoBackendReason::Stopped | NoBackendReason::ScaledToZero) => Rejection::Stopped,
            Refusal::NoBackend(NoBackendReason::Starting | NoBackendReason::Failing)
            | Refusal::Replacing
            | Refusal::Module(ModuleError::Unavailable) => Rejection::NoReplica,
            Refusal::ConnectionRefused => Rejection::ConnectFailed,
            Refusal::Handshake(failure) => failure.rejection(),
            Refusal::ConnectionLost | Refusal::InvalidResponse(_) => Rejection::BadResponse,
            Refusal::ResponseTimeout(_) => Rejection::ResponseTimeout,
            Refusal::DeadlineExceeded => Rejection::ClientDeadline,
            Refusal::Module(ModuleError::Trapped) => Rejection::ModuleTrapped,
            Refusal::Module(ModuleError::TooMuchMemory) => Rejection::ModuleOutOfMemory,
            Refusal::Module(ModuleError::TimedOut) => Rejection::ModuleTimeout,
            Refusal::Module(ModuleError::Busy) => Rejection::ModuleBusy,
            Refusal::Module(ModuleError::NodeMemory) => Rejection::NodeMemory,
        }
    }

    /// Whether a rule in the service file caused the rejection.
    pub fn is_caused_by_rule(&self) -> bool {
        matches!(
            self,
            Refusal::Forbidden
                | Refusal::RateLimited { .. }
                | Refusal::Unauthorized
                | Refusal::LoginBusy
                | Refusal::TooLarge(_)
        )
    }

    fn message(&self, service: Option<&ServiceName>) -> String {
        let service = service.map_or_else(|| "the service".to_owned(), |name| format!("the service {name}"));
        match self {
            Refusal::InvalidHost => "the request must name exactly one valid host".to_owned(),
            Refusal::UnsupportedMethod => "CONNECT is not supported: this server does not open tunnels".to_owned(),
            Refusal::TooManyFields => Violation::TooManyFields.to_string(),
            Refusal::InvalidTarget => "the request target must be a path that starts with `/`".to_owned(),
            Refusal::AmbiguousPath(problem) => problem.to_string(),
            Refusal::NoRoute => "no service has a route for this host and path".to_owned(),
            Refusal::Forbidden => format!("{service} does not accept requests from your address"),
            Refusal::Banned => "your address is temporarily banned from this server; try again later".to_owned(),
            Refusal::RateLimited { retry_after, .. } => {
                format!("too many requests from your address; try again in {} s", seconds(*retry_after))
            }
            Refusal::Unauthorized => format!("{service} requires a user name and password"),
            Refusal::LoginBusy => "too many logins are in progress; try again soon".to_owned(),
            Refusal::TooLarge(max) => format!("{service} accepts request bodies of at most {}", Memory(*max)),
            Refusal::PlainHttpOnTlsPort(url) => format!("a plain HTTP request was sent to an HTTPS port; use {url}"),
            Refusal::TlsOff => format!("{service} is served over plain HTTP only (`tls = \"off\"`); use http://"),
            Refusal::TlsPassthrough => format!("{service} serves TLS itself; open a new connection for this host"),
            Refusal::TlsRequired => format!("{service} is served over HTTPS only; use https://"),
            Refusal::RedirectLoop => {
                "a redirect to HTTPS would loop, because a proxy forwards HTTPS requests over HTTP; the operator must \
                 add it to `trusted_proxies` or make it connect over HTTPS"
                    .to_owned()
            }
            Refusal::Maintenance => format!("{service} is down for maintenance; try again later"),
            Refusal::NoAuthService => {
                format!("{service} uses a `forward_auth` service that does not exist or is not `internal`")
            }
            Refusal::AuthFailed(cause) => {
                format!("{service} uses a `forward_auth` service that did not respond ({})", cause.reason())
            }
            Refusal::IncompleteBody => "the request body is incomplete".to_owned(),
            Refusal::NoBackend(NoBackendReason::Starting) => {
                format!("{service} is starting and is not ready yet; try again soon")
            }
            Refusal::NoBackend(NoBackendReason::Stopped) => format!("{service} was stopped by its operator"),
            Refusal::NoBackend(NoBackendReason::ScaledToZero) => {
                format!("{service} has no replicas: it is scaled to 0")
            }
            Refusal::NoBackend(NoBackendReason::Failing) => format!("{service} has no ready replica"),
            Refusal::Replacing => {
                format!("{service} is being replaced, and its new replica is not ready yet; try again soon")
            }
            Refusal::ConnectionRefused => format!("{service} is not accepting connections; try again soon"),
            Refusal::Handshake(failure) => format!("the TLS handshake with {service} failed: {failure}"),
            Refusal::ConnectionLost => format!("{service} closed the connection before it responded"),
            Refusal::InvalidResponse(defect) => format!("{service} sent a response that cannot be forwarded: {defect}"),
            Refusal::ResponseTimeout(limit) => {
                format!("{service} did not start to respond within {} s (`response_timeout_secs`)", limit.as_secs_f64())
            }
            Refusal::DeadlineExceeded => format!("{service} did not respond within the deadline of the call"),
            Refusal::Module(ModuleError::Trapped) => format!("{service} failed while handling the request"),
            Refusal::Module(ModuleError::TooMuchMemory) => format!("{service} exceeded its memory limit"),
            Refusal::Module(ModuleError::TimedOut) => {
                format!("{service} did not finish within the `timeout_secs` of its module")
            }
            Refusal::Module(ModuleError::Busy) => format!("{service} is busy with other requests; try again soon"),
            Refusal::Module(ModuleError::NodeMemory) => {
                format!(
                    "{service} cannot allocate memory: this server's memory limit for modules is reached; try again soon"
                )
            }
            Refusal::Module(ModuleError::Unavailable) => {
                format!("{service} is not currently loaded; try again soon")
            }
        }
    }

    /// Adds the headers that a client needs to handle the error.
    fn add_fields(&self, headers: &mut HeaderMap, service: Option<&ServiceName>) {
        match self {
            Refusal::Unauthorized => {
                // Each service has its own realm, because services on one host have separate logins.
                let realm = service.map(ToString::to_string).unwrap_or_default();
                if let Ok(challenge) = HeaderValue::try_from(format!("Basic realm=\"{realm}\", charset=\"UTF-8\"")) {
                    headers.insert(header::WWW_AUTHENTICATE, challenge);
                }
            }
            Refusal::RateLimited { retry_after, policy } => {
                let retry_after = seconds(*retry_after);
                headers.insert(header::RETRY_AFTER, HeaderValue::from(retry_after));
                // Follows draft-ietf-httpapi-ratelimit-headers-10. Accepted requests do not need these headers.
                if let Some(policy) = policy
                    && let Ok(remaining_quota) = HeaderValue::try_from(format!("\"requests\";r=0;t={retry_after}"))
                {
                    headers.insert("ratelimit", remaining_quota);
                    headers.insert("ratelimit-policy", policy.clone());
                }
            }
            Refusal::Maintenance => drop(headers.insert(header::RETRY_AFTER, HeaderValue::from_static("60"))),
            _ if self.is_transient() => drop(headers.insert(header::RETRY_AFTER, HeaderValue::from_static("1"))),
            _ => {}
        }
    }

    /// Whether a prompt retry may succeed.
    fn is_transient(&self) -> bool {
        let is_permanent =
            matches!(self, Refusal::NoBackend(no_backend_reason) if !no_backend_reason.may_recover_soon());
        self.status() == StatusCode::SERVICE_UNAVAILABLE && !is_permanent
    }
}

/// Whole seconds, and at least one: a client that retries too soon is rejected again.
fn seconds(time: Duration) -> u64 {
    time.as_secs() + u64::from(time.subsec_nanos() > 0 || time.is_zero())
}

/// The properties of a request that select the format of an error page.
#[derive(Debug)]
pub struct PageFormat {
    pub accept: Option<HeaderValue>,
    pub method: Method,
    /// Set for a gRPC call, which cannot use an error page.
    pub call: Option<Call>,
}

/// The page for a refusal.
pub fn page(refusal: &Refusal, service: Option<&ServiceName>, id: &HeaderValue, format: &PageFormat) -> Response<Body> {
    let status = refusal.status();
    let title = status.canonical_reason().unwrap_or("error");
    let message = refusal.message(service);
    if let Some(call) = &format.call {
        let mut response = call.error_response(Code::from_status(status), &message);
        response.headers_mut().insert(X_REQUEST_ID.clone(), id.clone());
        return response;
    }

    let id_text = id.to_str().unwrap_or_default();
    let accept = format.accept.as_ref().and_then(|accept| accept.to_str().ok()).unwrap_or_default();
    let (content_type, text) = if accept.contains("text/html") {
        let html = format!(
            "<!doctype html>\n<html lang=\"en\"><head><meta charset=\"utf-8\"><title>{code} {title}</title>\n\
             <style>body{{font:16px/1.5 system-ui,sans-serif;margin:15vh auto;max-width:36em;padding:0 1em;\
             color:#222;background:#fff}}h1{{font-size:1.4em}}small{{color:#767676}}</style></head>\n\
             <body><h1>{code} {title}</h1><p>{message}.</p><p><small>request {id_text}</small></p></body></html>\n",
            code = status.as_u16(),
        );
        ("text/html; charset=utf-8", html)
    } else if accept.contains("json") {
        let json = serde_json::json!({
            "status": status.as_u16(),
            "reason": refusal.reason(),
            "message": message,
            "service": service.map(ToString::to_string),
            "request": id_text,
        });
        ("application/json", format!("{json}\n"))
    } else {
        let code = status.as_u16();
        ("text/plain; charset=utf-8", format!("{code} {title}: {message}\nrequest {id_text}\n"))
    };

    let mut response = Response::new(Body::empty());
    *response.status_mut() = status;
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    headers.insert(header::CONTENT_LENGTH, HeaderValue::from(text.len()));
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    headers.insert(X_REQUEST_ID.clone(), id.clone());
    refusal.add_fields(headers, service);
    if format.method != Method::HEAD {
        *response.body_mut() = Body::from_bytes(text);
    }
    response
}

/// Replaces the body of an HTML [`page`] with the service's own page for this refusal, if it has one.
pub fn apply_custom_page(
    pages: &SortedMap<String, String>,
    refusal: &Refusal,
    method: &Method,
    page: &mut Response<Body>,
) {
    let maintenance_page = pages.get(Edge::MAINTENANCE_PAGE).filter(|_| matches!(refusal, Refusal::Maintenance));
    let Some(html) = maintenance_page.or_else(|| pages.get(refusal.status().as_str())) else { return };
    if !page
        .headers()
        .get(header::CONTENT_TYPE)
        .is_some_and(|content_type| content_type.as_bytes().starts_with(b"text/html"))
    {
        return;
    }

    let id = page.headers().get(&X_REQUEST_ID).and_then(|id| id.to_str().ok()).unwrap_or_default();
    let html = html.replace("{{request_id}}", id);
    page.headers_mut().insert(header::CONTENT_LENGTH, HeaderValue::from(html.len()));
    if *method != Method::HEAD {
        *page.body_mut() = Body::from_bytes(html);
    }
}

/// The serialized response to input that is not a valid request.
pub fn violation(violation: Violation) -> Vec<u8> {
    plain_response(violation.status(), &violation.to_string())
}

/// The serialized response to a request head that timed out.
pub fn timed_out() -> Vec<u8> {
    plain_response(StatusCode::REQUEST_TIMEOUT, "the request header did not arrive within the timeout")
}

/// The serialized response to a request body that has stalled.
pub fn body_timed_out() -> Vec<u8> {
    plain_response(StatusCode::REQUEST_TIMEOUT, "the request body did not arrive within the timeout")
}

fn plain_response(status: StatusCode, message: &str) -> Vec<u8> {
    let title = status.canonical_reason().unwrap_or("error");
    let code = status.as_u16();
    let text = format!("{code} {title}: {message}\n");
    format!(
        "HTTP/1.1 {code} {title}\r\nconnection: close\r\ncontent-type: text/plain; charset=utf-8\r\n\
         content-length: {length}\r\n\r\n{text}",
        length = text.len()
    )
    .into_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn content_type(accept: Option<&'static str>) -> String {
        let format = PageFormat { accept: accept.map(HeaderValue::from_static), method: Method::GET, call: None };
        let page = page(&Refusal::ConnectionLost, None, &HeaderValue::from_static("7"), &format);
        page.headers()[header::CONTENT_TYPE].to_str().expect("text").to_owned()
    }

    #[test]
    fn the_accept_header_selects_the_page_format() {
        assert_eq!(content_type(None), "text/plain; charset=utf-8");
        assert_eq!(content_type(Some("*/*")), "text/plain; charset=utf-8");
        assert_eq!(content_type(Some("text/html,application/xhtml+xml,*/*;q=0.8")), "text/html; charset=utf-8");
        assert_eq!(content_type(Some("application/json")), "application/json");
    }
}
