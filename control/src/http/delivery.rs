//! Webhook deliveries from Git hosts and registries, the only requests that change state without a token. A body is
//! size-limited, and is parsed only after its signature has been verified.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::body::{Bytes, HttpBody as _};
use axum::extract::{FromRequest, Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderMap, Method, StatusCode};
use axum::response::{IntoResponse, Response};
use orca_model::secret::TokenId;
use orca_wire::message::client::{Reason, Refused};
use serde_json::json;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::timeout;

use super::body::read_body;
use super::problem::{Problem, request_connection};
use crate::clock::now;
use crate::core::Core;
use crate::git::delivery::{
    creates_previews, deliver_image, deliver_pull_request, deliver_push, deliver_workflow, verify_signature,
};
use crate::git::payload::{BODY_BYTES_MAX, NotAPush, Notification, SMALL_BODY_BYTES_MAX};
use crate::git::pull_request::PayloadError;
use crate::git::{payload, pull_request};
use crate::refusal::{invalid_request, not_found};

/// Permits for buffering bodies longer than [`SMALL_BODY_BYTES_MAX`], 100 MiB in total. Further deliveries wait instead
/// of failing, because a Git host does not resend them.
static LARGE_BODY_PERMITS: Semaphore = Semaphore::const_new(4);

/// How long a permit may be held.
const LARGE_BODY_TIMEOUT: Duration = Duration::from_secs(60);

/// The webhook that a request is addressed to.
fn webhook_name(request: &Request) -> Option<&str> {
    let rest = request.uri().path().strip_prefix("/api/v1/webhooks/")?.strip_suffix("/deliveries")?;
    (request.method() == Method::POST && !rest.contains('/')).then_some(rest)
}

/// A delivery whose body is signed with the secret of its webhook.
pub struct SignedDelivery {
    pub parts: Parts,
    pub body: Bytes,
    id: TokenId,
    /// Held while a large body is in memory.
    pub permit: Option<SemaphorePermit<'static>>,
}

/// Reads the body of a delivery and verifies its signature. A missing or invalid signature is a [`Problem`]. The inner
/// `Err` is not a failure: it hands back, unchanged, a request that is not addressed to a webhook.
pub async fn verify_delivery(core: &Arc<Core>, request: Request) -> Result<Result<SignedDelivery, Request>, Problem> {
    let Some(name) = webhook_name(&request).map(str::to_owned) else { return Ok(Err(request)) };
    let (parts, body) = request.into_parts();
    let source = request_connection(&parts)?.source;
    let header_value = |name: &str| header(&parts.headers, name);

    // Reject a request without a signature before reading its body. The signature is verified once the body is read.
    payload::signature(header_value, parts.uri.query()).map_err(|_| reject_unsigned(core, source))?;

    // A request for an unknown webhook is not rejected yet. Its body is read, with the small limit, and it then gets
    // the same error as a wrong signature.
    let id = name.parse::<TokenId>().ok().filter(|id| core.raft.state().webhooks.hooks.contains_key(id));
    let bytes_max = if id.is_some() { BODY_BYTES_MAX } else { SMALL_BODY_BYTES_MAX };

    // A body of unknown length counts as large if its limit allows it to be.
    let is_large = match body.size_hint().exact() {
        // A body above the limit needs no permit, because it is rejected without being read.
        Some(length) => length > SMALL_BODY_BYTES_MAX && length <= bytes_max,
        None => bytes_max > SMALL_BODY_BYTES_MAX,
    };
    let permit =
        if is_large { Some(LARGE_BODY_PERMITS.acquire().await.expect("the semaphore is never closed")) } else { None };

    let reading = read_body(Request::from_parts(parts.clone(), body), bytes_max);
    let read_result = match &permit {
        // A slow sender, which is not authenticated yet, must not keep the permit from other deliveries.
        Some(_) => timeout(LARGE_BODY_TIMEOUT, reading)
            .await
            .unwrap_or_else(|_| Err(Problem::timed_out("the request body was not completed", LARGE_BODY_TIMEOUT))),
        None => reading.await,
    };

    // An unknown webhook is reported before an error in reading the body.
    let Some(id) = id else { return Err(reject_unsigned(core, source)) };
    let body = read_result?;

    let signature = payload::signature(header_value, parts.uri.query()).map_err(|_| reject_unsigned(core, source))?;
    if !verify_signature(core, &id, signature, &body)? {
        return Err(reject_unsigned(core, source));
    }
    Ok(Ok(SignedDelivery { parts, body, id, permit }))
}

/// Records the refusal of a delivery without a valid signature, and returns the error response.
fn reject_unsigned(core: &Core, source: SocketAddr) -> Problem {
    core.auth.refusals.record_unsigned_delivery(source, now());

    let message = "the delivery is not signed with the secret of this webhook".to_owned();
    let hint = "configure the Git host with the secret from `orca webhooks add`; for Docker Hub, append \
                `?token=SECRET` to the URL";
    let hint = Some(hint.to_owned());
    Problem::new(
        StatusCode::UNAUTHORIZED,
        Refused { reason: Reason::Unauthorised, message, hint, conflicts: Vec::new() },
    )
}

fn header<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(name)?.to_str().ok()
}

impl FromRequest<Arc<Core>> for SignedDelivery {
    type Rejection = Problem;

    async fn from_request(request: Request, core: &Arc<Core>) -> Result<SignedDelivery, Problem> {
        let verified = verify_delivery(core, request).await?;
        verified.map_err(|_| not_found("this webhook does not exist".to_owned(), None).into())
    }
}

/// Handles a verified delivery. A webhook for previews receives the events of pull requests. Any other receives pushes,
/// completed workflows and published images.
pub async fn deliver(
    State(core): State<Arc<Core>>,
    SignedDelivery { parts, body, id, permit: _permit }: SignedDelivery,
) -> Result<Response, Problem> {
    let source = request_connection(&parts)?.source;
    let header_value = |name: &str| header(&parts.headers, name);

    if creates_previews(&core, &id).await? {
        let accepted = match pull_request::parse(header_value, &body) {
            Ok(delivery) => deliver_pull_request(&core, source, &id, delivery).await?,
            Err(PayloadError::Ignored(reason)) => Err(reason),
            Err(PayloadError::Invalid(reason)) => return Err(invalid_request(reason.to_string(), None).into()),
        };
        return Ok(delivery_response(accepted));
    }

    let notification = match payload::parse(header_value, &body) {
        Ok(notification) => notification,
        Err(error @ NotAPush::Malformed(_)) => return Err(invalid_request(error.to_string(), None).into()),
        Err(other) => return Ok(delivery_response(Err(other))),
    };
    let delivery_id = payload::id(header_value);
    let accepted = match notification {
        Notification::Push(push) => deliver_push(&core, source, &id, delivery_id, push).await?,
        Notification::Workflow(push, workflow) => {
            deliver_workflow(&core, source, &id, delivery_id, push, &workflow).await?
        }
        Notification::Pipeline { push, workflow, delivery_id } => {
            deliver_workflow(&core, source, &id, Some(delivery_id), push, &workflow).await?
        }
        Notification::Image(image) => deliver_image(&core, source, &id, &image, &body).await?,
    };
    Ok(delivery_response(accepted))
}

/// Responds with what was accepted, such as a commit ID, or with the reason for ignoring the delivery. An ignored
/// delivery is a success for the sender.
fn delivery_response(accepted: Result<String, impl ToString>) -> Response {
    match accepted {
        Ok(subject) => (StatusCode::ACCEPTED, Json(json!({ "accepted": subject }))).into_response(),
        Err(reason) => (StatusCode::OK, Json(json!({ "ignored": reason.to_string() }))).into_response(),
    }
}
