//! Encodes the reply of a handler as an HTTP response: one JSON document, or a stream with one line for each item.
//!
//! A stream's status is sent before its result is known. An error therefore aborts the body, and a response is complete
//! only if the request succeeded.

use std::io;

use axum::Json;
use axum::body::{Body, Bytes};
use axum::http::header;
use axum::response::{IntoResponse as _, Response};
use futures_util::{StreamExt as _, stream};
use orca_wire::message::backup::BackupStep;
use orca_wire::message::client::{Refused, Request, Response as Message};
use serde_json::Value;

use super::body::NDJSON;
use super::input::{Input, unexpected_reply};
use super::problem::Problem;
use crate::dispatch::reply::{Item, Items, Reply};
use crate::refusal::operation_failed;

pub type HttpResult = Result<Response, Problem>;

/// Dispatches the request and encodes its reply.
pub async fn respond(input: &Input, request: Request) -> HttpResult {
    // A stream that changes something, such as a backup, consists of the steps of an operation.
    let is_operation = request.may_change();
    let items = match input.dispatch(request).await? {
        Reply::Response(message) => return json_response(*message),
        Reply::Items(steps) if is_operation => report_failure(steps).await?,
        Reply::Items(items) => items,
        Reply::Upload(_) | Reply::Session(_) => return Err(unexpected_reply().into()),
    };
    Ok(stream_response(input, items, NDJSON, encode_json_line))
}

/// Responds with one part of the response, which a JSON pointer such as `/services/0` selects.
pub async fn respond_with_part(input: &Input, request: Request, pointer: &str) -> HttpResult {
    let mut content = content(input.call(request).await?)?;
    let part = content.pointer_mut(pointer).map_or(Value::Null, Value::take);
    Ok(Json(part).into_response())
}

pub fn json_response(message: Message) -> HttpResult {
    Ok(Json(content(message)?).into_response())
}

/// A message without the name of its variant, because the route determines the type of the response.
fn content(message: Message) -> Result<Value, Refused> {
    if let Message::Refused(refused) = message {
        return Err(refused);
    }

    // `to_value` would compile the serializers of all responses again for its own format.
    let value = serde_json::to_vec(&message)
        .and_then(|text| serde_json::from_slice::<Value>(&text))
        .map_err(|error| operation_failed(format!("cannot encode the response as JSON: {error}")))?;
    match value {
        Value::Object(tagged) => Ok(tagged.into_iter().next().map_or(Value::Null, |(_, content)| content)),
        other => Ok(other),
    }
}

/// Streams the items until they end or the caller's token is revoked.
pub fn stream_response(
    input: &Input,
    items: Items,
    media_type: &'static str,
    encode: fn(Result<Item, Refused>) -> Vec<u8>,
) -> Response {
    // An error item produces two chunks: its encoded line, and then an I/O error, which makes hyper abort the body.
    let chunks = stream::unfold((items, false), move |(mut items, has_failed)| async move {
        if has_failed {
            // Yielding lets hyper send the line with the error. Otherwise the abort would discard it.
            tokio::task::yield_now().await;
            return Some((Err(io::Error::other("the response is incomplete")), (items, true)));
        }
        let item = items.next().await?;
        let has_failed = item.is_err();
        Some((Ok(Bytes::from(encode(item))), (items, has_failed)))
    });

    let core = input.core.clone();
    let token = input.caller.token.clone();
    let revoked = async move { core.wait_for_revocation(&token).await };
    ([(header::CONTENT_TYPE, media_type)], Body::from_stream(chunks.take_until(revoked).boxed())).into_response()
}

/// An error is sent as a `refused` message, as over QUIC.
fn encode_json_line(item: Result<Item, Refused>) -> Vec<u8> {
    let line = match item {
        Ok(item) => serde_json::to_vec(&item),
        Err(refused) => serde_json::to_vec(&Message::Refused(refused)),
    };
    let mut line = line.expect("messages are always serializable");
    line.push(b'\n');
    line
}

/// Makes the failure of an operation visible to a script that checks only the status and the exit code of `curl`.
///
/// An error before the first step is returned, and becomes the status. A backup continues after one volume has failed,
/// so its first failure is repeated as an error after the last step.
async fn report_failure(mut steps: Items) -> Result<Items, Refused> {
    let first_step = steps.next().await.transpose()?;
    let steps = stream::iter(first_step.map(Ok)).chain(steps);

    let steps = stream::unfold((steps, None::<String>), |(mut steps, mut first_failure)| async move {
        let Some(step) = steps.next().await else {
            // The steps have ended. A failure becomes one more item, and is cleared so that the stream ends after it.
            return first_failure.map(|failure| (Err(operation_failed(failure)), (steps, None)));
        };
        if first_failure.is_none()
            && let Ok(Item::BackupStep(step)) = &step
        {
            first_failure = backup_failure(step);
        }
        Some((step, (steps, first_failure)))
    });
    Ok(steps.boxed())
}

fn backup_failure(step: &BackupStep) -> Option<String> {
    match step {
        BackupStep::Failed { volume: Some(volume), reason } => Some(format!("{volume}: {reason}")),
        BackupStep::Failed { volume: None, reason } => Some(reason.clone()),
        BackupStep::StateFailed { reason } => Some(format!("the cluster state: {reason}")),
        BackupStep::Drilled { volume, drill } => drill.reason.as_ref().map(|reason| format!("{volume}: {reason}")),
        BackupStep::StateDrilled(drill) => drill.reason.as_ref().map(|reason| format!("the cluster state: {reason}")),
        BackupStep::ImageFailed { image, reason } => Some(format!("image {image}: {reason}")),
        BackupStep::ImageDrilled { image, drill } => {
            drill.reason.as_ref().map(|reason| format!("image {image}: {reason}"))
        }
        BackupStep::Note(_)
        | BackupStep::KeepAlive
        | BackupStep::ImageCreated(_)
        | BackupStep::ImageChecked { .. }
        | BackupStep::WalReported(_)
        | BackupStep::Progress { .. }
        | BackupStep::Created(_)
        | BackupStep::Listed(_)
        | BackupStep::Found(_)
        | BackupStep::Staged(_)
        | BackupStep::StagedLocation { .. }
        | BackupStep::Restored(_)
        | BackupStep::StateCreated(_)
        | BackupStep::Deleted(_)
        | BackupStep::Checked(_)
        | BackupStep::StatesListed(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The message of the final error, if any, of a response whose steps are `first` and a note.
    async fn final_error(first: BackupStep) -> Option<String> {
        let steps = [first, BackupStep::Note("next".to_owned())].map(|step| Ok(Item::BackupStep(step)));
        let mut items = report_failure(stream::iter(steps).boxed()).await.unwrap();
        // The two steps are passed on unchanged.
        for _ in 0..2 {
            items.next().await.unwrap().unwrap();
        }
        items.next().await.map(|last| last.err().unwrap().message)
    }

    #[tokio::test]
    async fn a_backup_with_a_failed_volume_ends_with_an_error() {
        let failure = BackupStep::Failed { volume: "shop/data".parse().ok(), reason: "the disk is full".to_owned() };
        assert_eq!(final_error(failure).await.as_deref(), Some("shop/data: the disk is full"));
        assert_eq!(final_error(BackupStep::Note("first".to_owned())).await, None);
    }
}
