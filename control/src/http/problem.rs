//! Error responses as `application/problem+json` (RFC 9457), and the request extractors that produce them.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use axum::extract::rejection::{PathRejection, QueryRejection};
use axum::extract::{FromRequestParts, Path, Query, Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderMap, Method, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use orca_cluster::apply::put::faults;
use orca_config::toml;
use orca_config::toml::{Problem as SpecProblem, SourceFile};
use orca_model::spec::Project;
use orca_model::time::Timestamp;
use orca_wire::identity::Token;
use orca_wire::message::client::{Reason, Refused};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::Origin;
use crate::api::{Core, invalid, unauthenticated};
use crate::auth::{self, Caller, Unauthenticated};
use crate::clock::now;
use crate::listener::ApiListener;
use crate::listener::limits::LimitExceeded;

/// When there may be room again.
const RETRY_SECS: u32 = 1;

const WHAT_THERE_IS: &str = "GET /api/v1/openapi.json lists all paths";

/// An error response.
#[derive(Debug)]
pub struct Problem {
    status: StatusCode,
    refused: Refused,
    /// What is wrong with a file, or does not fit the cluster, one by one.
    errors: Vec<SpecProblem>,
    /// After how many seconds it may be worth another try.
    retry_secs: Option<u32>,
    /// The connection is not used again.
    closes: bool,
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
        Problem { status, refused, errors: Vec::new(), retry_secs: None, closes: false }
    }

    fn last(status: StatusCode, reason: Reason, message: String, hint: &str) -> Problem {
        let refused = Refused { reason, message, hint: Some(hint.to_owned()), unfit: Vec::new() };
        Problem { closes: true, ..Problem::new(status, refused) }
    }

    /// The client did not send what it had begun to.
    pub fn late(what: &str, within: Duration) -> Problem {
        let message = format!("{what} within {} s", within.as_secs_f32());
        let hint = "send each request completely and without pauses";
        Problem::last(StatusCode::REQUEST_TIMEOUT, Reason::TimedOut, message, hint)
    }

    /// A client on another machine did not speak TLS.
    pub fn plain() -> Problem {
        let message = "this port requires HTTPS; this request was sent unencrypted".to_owned();
        Problem::last(
            StatusCode::BAD_REQUEST,
            Reason::Invalid,
            message,
            "use https://, and replace the token if the request contained one",
        )
    }

    pub fn too_slow(bytes_per_second: u64) -> Problem {
        let message = format!("the body arrived more slowly than {} KiB/s", bytes_per_second >> 10);
        Problem::last(StatusCode::REQUEST_TIMEOUT, Reason::TimedOut, message, "send it over a faster connection")
    }

    pub fn crowded(crowded: LimitExceeded) -> Problem {
        let (status, hint) = match crowded {
            LimitExceeded::Holder(_) | LimitExceeded::HolderBodies(_) => {
                (StatusCode::TOO_MANY_REQUESTS, "close some connections, or give each client its own token")
            }
            LimitExceeded::All(_) | LimitExceeded::AllBodies(_) => (StatusCode::SERVICE_UNAVAILABLE, "try again"),
        };
        let problem = Problem::last(status, Reason::Conflict, crowded.to_string(), hint);
        Problem { retry_secs: Some(RETRY_SECS), ..problem }
    }

    /// The connection had to give up its place while it sent.
    pub fn gave_way() -> Problem {
        let message = "all connections were in use, so this one was closed because its token had the most".to_owned();
        let problem = Problem::last(
            StatusCode::SERVICE_UNAVAILABLE,
            Reason::Conflict,
            message,
            "try again with fewer connections",
        );
        Problem { retry_secs: Some(RETRY_SECS), ..problem }
    }

    pub fn of_file(errors: Vec<SpecProblem>) -> Problem {
        let count = errors.len();
        let message = format!("{count} {} in the file", if count == 1 { "error" } else { "errors" });
        Problem { errors, ..invalid(message, None).into() }
    }

    /// With the places in the file of what does not fit the cluster, if that is what is refused.
    pub fn placed(self, file: &SourceFile, project: &Project) -> Problem {
        Problem { errors: toml::locate_conflicts(file, &faults(project, &self.refused.unfit)), ..self }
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
        let body = serde_json::to_vec(&body).expect("a problem of fixed form can be written");
        let mut response = (self.status, [(header::CONTENT_TYPE, "application/problem+json")], body).into_response();
        if self.status == StatusCode::UNAUTHORIZED {
            response.headers_mut().insert(header::WWW_AUTHENTICATE, header::HeaderValue::from_static("Bearer"));
        }
        if let Some(seconds) = self.retry_secs {
            response.headers_mut().insert(header::RETRY_AFTER, header::HeaderValue::from(seconds));
        }
        if self.closes {
            response.headers_mut().insert(header::CONNECTION, header::HeaderValue::from_static("close"));
        }
        response
    }
}

/// Refuses what was not addressed to this machine by itself. Somebody's browser may be led here by a name of anyone's
/// (DNS rebinding), or by a page of anyone's; neither has a token, and neither should learn even what is open. Over TLS
/// neither gets this far, and no page can have a browser say what the proxy says of the requests that it passes on.
pub async fn only_addressed(mut request: Request, next: Next) -> Result<Response, Problem> {
    if request.extensions().get().is_none_or(|origin: &Origin| !origin.is_local) {
        return Ok(next.run(request).await);
    }
    let named = request.uri().host().or_else(|| request.headers().get(header::HOST)?.to_str().ok());
    let is_named = named.is_some_and(is_local);
    // The proxy sends a local host name, which a web page cannot make a browser send for the page's own domain.
    if is_named && request.headers().get(FORWARDED_PROTO).is_some_and(|scheme| scheme == "https") {
        let client = client(request.headers());
        if let (Some(origin), Some(client)) = (request.extensions_mut().get_mut::<Origin>(), client) {
            origin.source = SocketAddr::new(client, 0);
        }
        let mut response = next.run(request).await;
        // The next request on this connection may come from another client.
        response.headers_mut().insert(header::CONNECTION, header::HeaderValue::from_static("close"));
        return Ok(response);
    }
    if is_named && !request.headers().contains_key(header::ORIGIN) {
        return Ok(next.run(request).await);
    }
    let hint = "use 127.0.0.1 or localhost from a client other than a browser; from another machine, use https://";
    let message = "without TLS, the HTTP API accepts only clients on this machine".to_owned();
    Err(Problem::new(StatusCode::MISDIRECTED_REQUEST, invalid(message, Some(hint))))
}

const FORWARDED_PROTO: &str = "x-forwarded-proto";

/// For whom the proxy passes a request on. What others have said before it, they may have made up.
fn client(headers: &HeaderMap) -> Option<IpAddr> {
    let said = headers.get_all("x-forwarded-for").iter().next_back()?.to_str().ok()?;
    said.rsplit(',').next()?.trim().parse().ok()
}

/// Whether a `Host` names the loopback interface, with a port or without.
fn is_local(host: &str) -> bool {
    let bracketed = host.strip_prefix('[').and_then(|rest| rest.split_once(']')).map(|(address, _)| address);
    let name = bracketed.unwrap_or_else(|| host.split_once(':').map_or(host, |(name, _)| name));
    name.eq_ignore_ascii_case("localhost") || name.parse().is_ok_and(|address: IpAddr| address.is_loopback())
}

pub async fn no_control(State(front): State<ApiListener>) -> Problem {
    let why = front.said().unwrap_or_else(|| "the control plane is starting; try again".to_owned());
    Problem::new(StatusCode::SERVICE_UNAVAILABLE, crate::api::failed(why))
}

pub async fn no_route() -> Problem {
    crate::api::not_found("this path does not exist".to_owned(), Some(WHAT_THERE_IS)).into()
}

/// Axum says in `Allow` which methods there are.
pub async fn no_method(method: Method) -> Problem {
    let message = format!("{method} is not allowed for this path");
    Problem::new(StatusCode::METHOD_NOT_ALLOWED, invalid(message, Some(WHAT_THERE_IS)))
}

/// The connection that a request came on.
pub fn origin(parts: &Parts) -> Result<&Origin, Problem> {
    let nowhere = || crate::api::failed("the request has no source address; this is a bug in Orca".to_owned()).into();
    parts.extensions.get().ok_or_else(nowhere)
}

/// The caller, identified by a bearer token that is looked up for each request.
pub struct Authenticated(pub Caller);

impl FromRequestParts<Arc<Core>> for Authenticated {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, core: &Arc<Core>) -> Result<Authenticated, Problem> {
        let &Origin { source, ref slot, .. } = origin(parts)?;
        let now = now();
        let shown = parts.headers.get(header::AUTHORIZATION);
        let found = bearer(shown)
            .and_then(|token| auth::identify_by_secret(&core.raft.state(), &token.id, &token.secret, source, now));
        match found {
            Ok(caller) => {
                slot.held_by(&caller.token).map_err(Problem::crowded)?;
                Ok(Authenticated(caller))
            }
            Err(nobody) => {
                slot.held_by_nobody();
                Err(unknown(core, nobody, source, shown.is_some(), now))
            }
        }
    }
}

fn unknown(core: &Core, nobody: Unauthenticated, source: SocketAddr, has_tried: bool, now: Timestamp) -> Problem {
    if core.refusals.is_shut_out(source.ip(), now) {
        let message = auth::SHUT_OUT.to_owned();
        let refused = Refused { reason: Reason::Unauthorised, message, hint: None, unfit: Vec::new() };
        return Problem { retry_secs: Some(auth::WINDOW_SECS), ..Problem::new(StatusCode::TOO_MANY_REQUESTS, refused) };
    }
    // A request without a token does not count as a failed attempt.
    if has_tried {
        core.refusals.unauthenticated(source, now);
    }
    Problem::new(StatusCode::UNAUTHORIZED, unauthenticated(nobody))
}

fn bearer(shown: Option<&header::HeaderValue>) -> Result<Token, Unauthenticated> {
    let text = shown.and_then(|value| value.to_str().ok()).ok_or(Unauthenticated)?;
    let (scheme, token) = text.split_once(' ').ok_or(Unauthenticated)?;
    if !scheme.eq_ignore_ascii_case("bearer") {
        return Err(Unauthenticated);
    }
    token.parse().map_err(|_| Unauthenticated)
}

/// What the path names.
pub struct PathParams<T>(pub T);

impl<S: Send + Sync, T: DeserializeOwned + Send> FromRequestParts<S> for PathParams<T> {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<PathParams<T>, Problem> {
        let path = Path::from_request_parts(parts, state).await;
        path.map(|Path(value)| PathParams(value)).map_err(|rejection: PathRejection| {
            invalid(format!("the path is invalid: {}", rejection.body_text()), None).into()
        })
    }
}

/// What the query asks for.
pub struct QueryParams<T>(pub T);

impl<S: Send + Sync, T: DeserializeOwned + Send> FromRequestParts<S> for QueryParams<T> {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<QueryParams<T>, Problem> {
        let query = Query::from_request_parts(parts, state).await;
        query.map(|Query(value)| QueryParams(value)).map_err(|rejection: QueryRejection| {
            invalid(format!("the query is invalid: {}", rejection.body_text()), None).into()
        })
    }
}

pub fn json<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Problem> {
    serde_json::from_slice(bytes).map_err(|error| invalid(format!("the body is invalid: {error}"), None).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_names_of_this_machine_are_local() {
        for local in
            ["127.0.0.1", "127.0.0.1:6880", "127.9.9.9:1", "localhost", "LocalHost:6880", "[::1]", "[::1]:6880"]
        {
            assert!(is_local(local), "{local}");
        }
        for other in ["", ":6880", "evil.example", "127.0.0.1.evil.example:6880", "localhost.evil", "10.0.0.1", "[::2]"]
        {
            assert!(!is_local(other), "{other}");
        }
    }
}
