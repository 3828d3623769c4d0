//! Error responses as `application/problem+json` (RFC 9457), and the checks of a request that produce them.
//!
//! There are two checks. [`check_local_request`] guards the plain HTTP port on loopback, and [`Authenticated`] requires
//! a valid token.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{FromRequestParts, Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderMap, Method, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use orca_cluster::apply::put::validation_errors_of;
use orca_config::toml;
use orca_config::toml::{Problem as SpecProblem, SourceFile};
use orca_model::spec::Project;
use orca_model::time::Timestamp;
use orca_wire::identity::Token;
use orca_wire::message::client::{Reason, Refused};
use serde::Serialize;

use super::ConnectionInfo;
use crate::auth::{self, Caller, Unauthenticated};
use crate::clock::now;
use crate::core::Core;
use crate::listener::ApiListener;
use crate::listener::limits::LimitExceeded;
use crate::refusal::{invalid_request, not_found, operation_failed, unauthenticated};

/// The `Retry-After` value for a request that exceeded a connection limit.
const RETRY_SECS: u32 = 1;

const OPENAPI_HINT: &str = "GET /api/v1/openapi.json lists all paths";

/// An error response.
#[derive(Debug)]
pub struct Problem {
    status: StatusCode,
    refused: Refused,
    /// The individual errors in a file, or its conflicts with the cluster state.
    errors: Vec<SpecProblem>,
    /// The value of the `Retry-After` header.
    retry_secs: Option<u32>,
    /// Whether the connection is closed after this response.
    closes_connection: bool,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "Problem"))]
pub struct Body<'a> {
    title: &'a str,
    status: u16,
    /// The category of the error, which corresponds to an exit code of the CLI.
    reason: Reason,
    detail: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(test, schemars(with = "String"))]
    hint: Option<&'a str>,
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    errors: &'a [SpecProblem],
}

impl Problem {
    pub fn new(status: StatusCode, refused: Refused) -> Problem {
        Problem { status, refused, errors: Vec::new(), retry_secs: None, closes_connection: false }
    }

    /// An error after which the connection is closed.
    fn with_connection_close(status: StatusCode, reason: Reason, message: String, hint: &str) -> Problem {
        let refused = Refused { reason, message, hint: Some(hint.to_owned()), conflicts: Vec::new() };
        Problem { closes_connection: true, ..Problem::new(status, refused) }
    }

    /// The client did not finish its request in time.
    pub fn timed_out(description: &str, timeout: Duration) -> Problem {
        let message = format!("{description} within {} s", timeout.as_secs_f32());
        let hint = "send each request completely and without pauses";
        Problem::with_connection_close(StatusCode::REQUEST_TIMEOUT, Reason::TimedOut, message, hint)
    }

    /// A client on another machine did not use TLS.
    pub fn tls_required() -> Problem {
        let message = "this port requires HTTPS; this request was sent unencrypted".to_owned();
        Problem::with_connection_close(
            StatusCode::BAD_REQUEST,
            Reason::Invalid,
            message,
            "use https://, and replace the token if the request contained one",
        )
    }

    pub fn too_slow(bytes_per_second: u64) -> Problem {
        let message = format!("the body arrived more slowly than {} KiB/s", bytes_per_second >> 10);
        Problem::with_connection_close(
            StatusCode::REQUEST_TIMEOUT,
            Reason::TimedOut,
            message,
            "send it over a faster connection",
        )
    }

    pub fn limit_exceeded(limit: LimitExceeded) -> Problem {
        let (status, hint) = match limit {
            LimitExceeded::TokenConnections(_) | LimitExceeded::TokenBodies(_) => {
                (StatusCode::TOO_MANY_REQUESTS, "close some connections, or give each client its own token")
            }
            LimitExceeded::AllConnections(_) | LimitExceeded::AllBodies(_) => {
                (StatusCode::SERVICE_UNAVAILABLE, "try again")
            }
        };
        let problem = Problem::with_connection_close(status, Reason::Conflict, limit.to_string(), hint);
        Problem { retry_secs: Some(RETRY_SECS), ..problem }
    }

    /// The server closed the connection to make room for another one, while the client was sending a body.
    pub fn evicted() -> Problem {
        let message = "all connections were in use, so this one was closed because its token had the most".to_owned();
        let problem = Problem::with_connection_close(
            StatusCode::SERVICE_UNAVAILABLE,
            Reason::Conflict,
            message,
            "try again with fewer connections",
        );
        Problem { retry_secs: Some(RETRY_SECS), ..problem }
    }

    pub fn invalid_file(errors: Vec<SpecProblem>) -> Problem {
        let count = errors.len();
        let message = format!("{count} {} in the file", if count == 1 { "error" } else { "errors" });
        Problem { errors, ..invalid_request(message, None).into() }
    }

    /// If the refusal has conflicts with the cluster state, adds their locations in the file.
    pub fn with_conflict_locations(self, file: &SourceFile, project: &Project) -> Problem {
        Problem {
            errors: toml::locate_conflicts(file, &[], &validation_errors_of(project, &self.refused.conflicts)),
            ..self
        }
    }
}

impl From<Refused> for Problem {
    fn from(refused: Refused) -> Problem {
        let status = match refused.reason {
            Reason::Invalid => StatusCode::BAD_REQUEST,
            Reason::Unauthorised => StatusCode::FORBIDDEN,
            Reason::NotFound => StatusCode::NOT_FOUND,
            Reason::Conflict => StatusCode::CONFLICT,
            Reason::NoQuorum => StatusCode::SERVICE_UNAVAILABLE,
            Reason::TimedOut => StatusCode::GATEWAY_TIMEOUT,
            Reason::Failed => StatusCode::INTERNAL_SERVER_ERROR,
        };
        Problem::new(status, refused)
    }
}

impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        let body = Body {
            title: self.status.canonical_reason().unwrap_or_default(),
            status: self.status.as_u16(),
            reason: self.refused.reason,
            detail: &self.refused.message,
            hint: self.refused.hint.as_deref(),
            errors: &self.errors,
        };
        let body = serde_json::to_vec(&body).expect("a problem is always serializable");

        let mut response = (self.status, [(header::CONTENT_TYPE, "application/problem+json")], body).into_response();
        if self.status == StatusCode::UNAUTHORIZED {
            response.headers_mut().insert(header::WWW_AUTHENTICATE, header::HeaderValue::from_static("Bearer"));
        }
        if let Some(seconds) = self.retry_secs {
            response.headers_mut().insert(header::RETRY_AFTER, header::HeaderValue::from(seconds));
        }
        if self.closes_connection {
            response.headers_mut().insert(header::CONNECTION, header::HeaderValue::from_static("close"));
        }
        response
    }
}

/// Keeps web pages from using the plain HTTP port on loopback, to which any page can direct a user's browser. Requests
/// over TLS are not checked. The plain port has three kinds of client:
///
/// - This machine's proxy, which forwards HTTPS requests. They are attributed to the address of the proxy's client.
/// - A local program, such as `curl`, which is served as it is.
/// - A web page, which is refused: it has no token, but it must not read even the public routes. It is recognized by
///   its `Origin` header or, after DNS rebinding, by a `Host` that is not this machine.
pub async fn check_local_request(mut request: Request, next: Next) -> Result<Response, Problem> {
    let is_local = request.extensions().get::<ConnectionInfo>().is_some_and(|connection| connection.is_local);
    if !is_local {
        return Ok(next.run(request).await);
    }

    let host = request.uri().host().or_else(|| request.headers().get(header::HOST)?.to_str().ok());
    let has_local_host = host.is_some_and(is_loopback_host);

    // A web page cannot imitate the proxy. A browser lets it add `X-Forwarded-Proto` only to requests for the page's
    // own domain, and those have that domain as their `Host`.
    let was_https = request.headers().get(FORWARDED_PROTO).is_some_and(|scheme| scheme == "https");
    let is_from_proxy = has_local_host && was_https;
    if is_from_proxy {
        let client = forwarded_client_address(request.headers());
        if let (Some(connection), Some(client)) = (request.extensions_mut().get_mut::<ConnectionInfo>(), client) {
            connection.source = SocketAddr::new(client, 0);
        }
        let mut response = next.run(request).await;
        // The next request on this connection may come from another client.
        response.headers_mut().insert(header::CONNECTION, header::HeaderValue::from_static("close"));
        return Ok(response);
    }

    let is_from_local_program = has_local_host && !request.headers().contains_key(header::ORIGIN);
    if is_from_local_program {
        return Ok(next.run(request).await);
    }

    let hint = "use 127.0.0.1 or localhost from a client other than a browser; from another machine, use https://";
    let message = "without TLS, the HTTP API accepts only clients on this machine".to_owned();
    Err(Problem::new(StatusCode::MISDIRECTED_REQUEST, invalid_request(message, Some(hint))))
}

const FORWARDED_PROTO: &str = "x-forwarded-proto";

/// The client address that the proxy appended to `X-Forwarded-For`. Earlier entries may be forged.
fn forwarded_client_address(headers: &HeaderMap) -> Option<IpAddr> {
    let addresses = headers.get_all("x-forwarded-for").iter().next_back()?.to_str().ok()?;
    addresses.rsplit(',').next()?.trim().parse().ok()
}

/// Whether a `Host` value, with or without a port, names the loopback interface.
fn is_loopback_host(host: &str) -> bool {
    let bracketed = host.strip_prefix('[').and_then(|rest| rest.split_once(']')).map(|(address, _)| address);
    let name = bracketed.unwrap_or_else(|| host.split_once(':').map_or(host, |(name, _)| name));
    name.eq_ignore_ascii_case("localhost") || name.parse().is_ok_and(|address: IpAddr| address.is_loopback())
}

/// The response to a request that arrives while this server's control plane is not running.
pub async fn control_unavailable(State(listener): State<ApiListener>) -> Problem {
    let reason = listener.unavailable_reason().unwrap_or_else(|| "the control plane is starting; try again".to_owned());
    Problem::new(StatusCode::SERVICE_UNAVAILABLE, operation_failed(reason))
}

pub async fn route_not_found() -> Problem {
    not_found("this path does not exist".to_owned(), Some(OPENAPI_HINT)).into()
}

/// Axum lists the supported methods in the `Allow` header.
pub async fn method_not_allowed(method: Method) -> Problem {
    let message = format!("{method} is not allowed for this path");
    Problem::new(StatusCode::METHOD_NOT_ALLOWED, invalid_request(message, Some(OPENAPI_HINT)))
}

/// The connection that a request came on.
pub fn request_connection(parts: &Parts) -> Result<&ConnectionInfo, Problem> {
    let connection = parts.extensions.get();
    connection
        .ok_or_else(|| operation_failed("the request has no source address; this is a bug in Orca".to_owned()).into())
}

/// The caller, identified by a bearer token that is looked up for each request.
pub struct Authenticated(pub Caller);

impl FromRequestParts<Arc<Core>> for Authenticated {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, core: &Arc<Core>) -> Result<Authenticated, Problem> {
        let &ConnectionInfo { source, ref slot, .. } = request_connection(parts)?;
        let authorization = parts.headers.get(header::AUTHORIZATION);
        let token = parse_bearer_token(authorization);
        if let Ok(token) = &token {
            core.auth.catch_up.wait_for_token(&token.id).await;
        }

        let now = now();
        let identified =
            token.and_then(|token| auth::identify_by_secret(&core.raft.state(), &token.id, &token.secret, source, now));

        // `slot` is this connection's entry in the connection limits, which count connections with and without a valid
        // token separately.
        match identified {
            Ok(caller) => {
                slot.set_authenticated(&caller.token).map_err(Problem::limit_exceeded)?;
                Ok(Authenticated(caller))
            }
            Err(error) => {
                slot.set_unauthenticated();
                Err(reject_unauthenticated(core, error, source, authorization.is_some(), now))
            }
        }
    }
}

/// The response to a request without a valid token: 401, or 429 if its address has failed too often.
fn reject_unauthenticated(
    core: &Core,
    error: Unauthenticated,
    source: SocketAddr,
    has_credentials: bool,
    now: Timestamp,
) -> Problem {
    if core.auth.refusals.is_blocked(source.ip(), now) {
        let message = auth::BLOCKED_MESSAGE.to_owned();
        let refused = Refused { reason: Reason::Unauthorised, message, hint: None, conflicts: Vec::new() };
        return Problem { retry_secs: Some(auth::WINDOW_SECS), ..Problem::new(StatusCode::TOO_MANY_REQUESTS, refused) };
    }
    // A request without a token does not count as a failed attempt.
    if has_credentials {
        core.auth.refusals.record_unauthenticated(source, now);
    }
    Problem::new(StatusCode::UNAUTHORIZED, unauthenticated(error))
}

fn parse_bearer_token(authorization: Option<&header::HeaderValue>) -> Result<Token, Unauthenticated> {
    let text = authorization.and_then(|value| value.to_str().ok()).ok_or(Unauthenticated)?;
    let (scheme, token) = text.split_once(' ').ok_or(Unauthenticated)?;
    if !scheme.eq_ignore_ascii_case("bearer") {
        return Err(Unauthenticated);
    }
    token.parse().map_err(|_| Unauthenticated)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_names_of_this_machine_are_local() {
        for local in
            ["127.0.0.1", "127.0.0.1:6880", "127.9.9.9:1", "localhost", "LocalHost:6880", "[::1]", "[::1]:6880"]
        {
            assert!(is_loopback_host(local), "{local}");
        }
        for other in ["", ":6880", "evil.example", "127.0.0.1.evil.example:6880", "localhost.evil", "10.0.0.1", "[::2]"]
        {
            assert!(!is_loopback_host(other), "{other}");
        }
    }
}
