//! Webhook deliveries from Git hosts and registries, the only requests that change state without a token. A body is
//! size-limited, and is parsed only after its signature has been verified.

use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::body::{Bytes, HttpBody as _};
use axum::extract::{FromRequest, Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderMap, Method, StatusCode};
use axum::response::{IntoResponse, Response};
use orca_model::secret::TokenId;
use orca_model::webhook::delivery;
use orca_model::webhook::delivery::{BODY_BYTES_MAX, BODY_BYTES_USUAL, NotAPush, Notification};
use orca_model::webhook::pull_request::payload::{self, PayloadError};
use orca_wire::message::client::{Reason, Refused};
use serde_json::json;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::timeout;

use super::body::whole;
use super::problem::{Problem, origin};
use crate::api::{Core, webhook};
use crate::clock::now;

/// Permits for buffering bodies longer than [`BODY_BYTES_USUAL`], 100 MiB in total. Further deliveries wait, because a
/// Git host does not resend them.
static LARGE: Semaphore = Semaphore::const_new(4);

/// How long a permit may be held.
const LARGE_WITHIN: Duration = Duration::from_secs(60);

/// The webhook that a request is addressed to.
fn hook(request: &Request) -> Option<&str> {
    let rest = request.uri().path().strip_prefix("/api/v1/webhooks/")?.strip_suffix("/deliveries")?;
    (request.method() == Method::POST && !rest.contains('/')).then_some(rest)
}

/// A delivery whose body is signed with the secret of its hook.
pub struct Signed {
    pub parts: Parts,
    pub body: Bytes,
    id: TokenId,
    /// Held while a large body is in memory.
    pub place: Option<SemaphorePermit<'static>>,
}

/// Returns the delivery if its signature is valid, or the unchanged request if it is not a delivery.
pub async fn signed(core: &Arc<Core>, request: Request) -> Result<Result<Signed, Request>, Problem> {
    let Some(name) = hook(&request).map(str::to_owned) else { return Ok(Err(request)) };
    let (parts, body) = request.into_parts();
    let source = origin(&parts)?.source;
    let unsigned = || {
        core.refusals.unsigned(source, now());
        let message = "the delivery is not signed with the secret of this webhook".to_owned();
        let hint = "configure the Git host with the secret from `orca webhooks add`; for Docker Hub, append \
                    `?token=SECRET` to the URL";
        let hint = Some(hint.to_owned());
        Problem::new(
            StatusCode::UNAUTHORIZED,
            Refused { reason: Reason::Unauthorised, message, hint, unfit: Vec::new() },
        )
    };
    let shown = |name: &str| header(&parts.headers, name);
    // Reject a request without a signature before reading its body.
    delivery::signature(shown, parts.uri.query()).map_err(|_| unsigned())?;
    // A request for an unknown webhook has a small body limit, and gets the same error as the others.
    let id = name.parse::<TokenId>().ok().filter(|id| core.raft.state().webhooks.hooks.contains_key(id));
    let bytes_max = if id.is_some() { BODY_BYTES_MAX } else { BODY_BYTES_USUAL };
    let large = BODY_BYTES_USUAL + 1..=bytes_max;
    let is_large = !large.is_empty() && body.size_hint().exact().is_none_or(|length| large.contains(&length));
    let place = if is_large { Some(LARGE.acquire().await.expect("it is never closed")) } else { None };
    let reading = whole(Request::from_parts(parts.clone(), body), bytes_max);
    let body = match &place {
        // The sender is not authenticated yet, and other deliveries are waiting for the permit.
        Some(_) => timeout(LARGE_WITHIN, reading)
            .await
            .unwrap_or_else(|_| Err(Problem::late("the request body was not completed", LARGE_WITHIN))),
        None => reading.await,
    };
    let Some(id) = id else { return Err(unsigned()) };
    let body = body?;
    let signature = delivery::signature(shown, parts.uri.query()).map_err(|_| unsigned())?;
    if !webhook::verify(core, &id, signature, &body)? {
        return Err(unsigned());
    }
    Ok(Ok(Signed { parts, body, id, place }))
}

fn header<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(name)?.to_str().ok()
}

impl FromRequest<Arc<Core>> for Signed {
    type Rejection = Problem;

    async fn from_request(request: Request, core: &Arc<Core>) -> Result<Signed, Problem> {
        let nowhere = |_| Problem::from(crate::api::not_found("this webhook does not exist".to_owned(), None));
        signed(core, request).await?.map_err(nowhere)
    }
}

pub async fn deliver(
    State(core): State<Arc<Core>>,
    Signed { parts, body, id, place: _place }: Signed,
) -> Result<Response, Problem> {
    let source = origin(&parts)?.source;
    let shown = |name: &str| header(&parts.headers, name);
    if webhook::creates_previews(&core, &id).await? {
        let accepted = match payload::parse(shown, &body) {
            Ok(event) => webhook::deliver_pull_request(&core, source, &id, event).await?,
            Err(PayloadError::Ignored(why)) => Err(why),
            Err(PayloadError::Invalid(why)) => return Err(crate::api::invalid(why.to_string(), None).into()),
        };
        return Ok(response(accepted));
    }
    let notification = match delivery::parse(shown, &body) {
        Ok(notification) => notification,
        Err(form @ NotAPush::Form(_)) => return Err(crate::api::invalid(form.to_string(), None).into()),
        Err(other) => return Ok(response(Err(other))),
    };
    let delivery = delivery::id(shown);
    let accepted = match notification {
        Notification::Push(push) => webhook::deliver_push(&core, source, &id, delivery, push).await?,
        Notification::Workflow(push) => webhook::deliver_workflow(&core, source, &id, delivery, push).await?,
        Notification::Image(image) => webhook::deliver_image(&core, source, &id, &image, &body).await?,
    };
    Ok(response(accepted))
}

fn response(accepted: Result<String, impl ToString>) -> Response {
    match accepted {
        Ok(subject) => (StatusCode::ACCEPTED, Json(json!({ "accepted": subject }))).into_response(),
        Err(why) => (StatusCode::OK, Json(json!({ "ignored": why.to_string() }))).into_response(),
    }
}
