//! The routes of one service or job. Some return only a part of the dispatcher's response, which a JSON pointer
//! selects: `/services/0` is the first element of its list of services.

use axum::http::header;
use orca_model::id::{ReplicaId, Revision, ServiceName};
use orca_model::time::Timestamp;
use orca_wire::message::client::{LogsQuery, Refused, Request};
use serde::Deserialize;

use super::RequestResult;
use crate::dispatch::reply::{Item, Reply};
use crate::http::body::TEXT;
use crate::http::input::{Input, json, optional_json, unexpected_reply};
use crate::http::output::{HttpResult, respond, respond_with_part, stream_response};

pub async fn list(input: Input) -> HttpResult {
    respond_with_part(&input, Request::Status { service: None }, "/services").await
}

pub async fn status(input: Input) -> HttpResult {
    respond_with_part(&input, Request::Status { service: Some(input.service()?) }, "/services/0").await
}

pub async fn attempts(input: Input) -> HttpResult {
    respond_with_part(&input, Request::Attempts { service: Some(input.service()?) }, "/services/0").await
}

pub async fn progress(input: Input) -> HttpResult {
    let service = input.service()?;
    // A watch waits for a service that does not exist yet. Over HTTP, a missing service is an error, which this
    // request for its status reports.
    input.call(Request::Status { service: Some(service.clone()) }).await?;
    respond(&input, Request::Watch { services: vec![service], changes: false }).await
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct LogsParams {
    replica: Option<ReplicaId>,
    since: Option<Timestamp>,
    tail: Option<u32>,
    #[serde(default)]
    follow: bool,
    grep: Option<String>,
}

/// Responds with plain text, or with JSON lines if the `Accept` header requests JSON.
pub async fn logs(input: Input) -> HttpResult {
    let service = input.service()?;
    let LogsParams { replica, since, tail, follow, grep } = input.query()?;
    let request = Request::Logs(LogsQuery { service, replica, since, tail, follow, grep });

    let accept = input.headers.get(header::ACCEPT).and_then(|accept| accept.to_str().ok());
    if accept.is_some_and(|accept| accept.contains("json")) {
        return respond(&input, request).await;
    }

    let Reply::Items(lines) = input.dispatch(request).await? else { return Err(unexpected_reply().into()) };
    Ok(stream_response(&input, lines, TEXT, encode_text_line))
}

fn encode_text_line(item: Result<Item, Refused>) -> Vec<u8> {
    let line = match item {
        Ok(Item::LogLine(line)) => format!("{} {}\n", line.replica, line.text),
        Ok(_) => unreachable!("the items of a request for logs are lines"),
        Err(refused) => format!("orca: {refused}\n"),
    };
    line.into_bytes()
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RemovalQuery {
    #[serde(default)]
    volumes: bool,
}

pub fn remove(input: &Input) -> RequestResult {
    let service = input.service()?;
    let RemovalQuery { volumes } = input.query()?;
    Ok(Request::Remove { service, volumes })
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Scaling {
    replicas: u32,
    /// Continue even if the service would start without its data.
    #[serde(default)]
    allow_empty_volumes: bool,
}

pub fn scale(input: &Input, body: &[u8]) -> RequestResult {
    let service = input.service()?;
    let Scaling { replicas, allow_empty_volumes } = json(body)?;
    Ok(Request::Scale { service, replicas, allow_empty_volumes })
}

#[derive(Deserialize, Default)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "Rollback"))]
#[serde(deny_unknown_fields)]
pub struct RollbackBody {
    to: Option<Revision>,
    /// Continue even if the service would start without its data.
    #[serde(default)]
    allow_empty_volumes: bool,
}

pub fn roll_back(input: &Input, body: &[u8]) -> RequestResult {
    let service = input.service()?;
    let RollbackBody { to, allow_empty_volumes } = optional_json(body)?;
    Ok(Request::Rollback { service, to, allow_empty_volumes, confirmed: None })
}

#[derive(Deserialize, Default)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct NewRun {
    /// A command to run in a new container of the service. Without it, the service must be a job.
    #[serde(default)]
    command: Vec<String>,
}

/// The attempt runs in the background, and writes its output to the log of the service.
pub fn run(input: &Input, body: &[u8]) -> RequestResult {
    let service = input.service()?;
    let NewRun { command } = optional_json(body)?;
    Ok(Request::RunOnce { service, command, attach: false, input: None })
}

pub async fn switch_over(input: Input) -> HttpResult {
    let service = input.service()?;
    let epoch = standby_epoch(&input, &service).await?;
    respond(&input, Request::SwitchOver { service, epoch }).await
}

pub async fn force_promotion(input: Input) -> HttpResult {
    let service = input.service()?;
    let epoch = standby_epoch(&input, &service).await?;
    respond(&input, Request::ForcePromotion { service, epoch }).await
}

/// The epoch counts the role changes of a primary and its standby. The CLI sends the one that it showed to the user,
/// but an HTTP request applies to the current roles. For a service without a standby, the handler refuses any epoch,
/// so 0 serves as a placeholder.
async fn standby_epoch(input: &Input, service: &ServiceName) -> Result<u64, Refused> {
    let state = input.core.read().await?;
    Ok(state.standby_record(service).map_or(0, |(_, record)| record.standby.epoch))
}
