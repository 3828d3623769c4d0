//! Route handlers. Each parses the request, calls the API operation and encodes the response.

pub mod job;
pub mod log_search;
pub mod operation;
pub mod project;
pub mod standby;
pub mod storage;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::body::{Body, Bytes};
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use futures_util::{Stream, StreamExt};
use orca_config::toml;
use orca_config::toml::SourceFile;
use orca_diagnose::why::hung_disk_diagnosis;
use orca_model::collections::SortedMap;
use orca_model::event::Event;
use orca_model::id::{Generation, Label, ReplicaId, Revision, ServiceName};
use orca_model::operation::deploy::{DeployOrigin, SourceCommit};
use orca_model::secret::{SecretName, TokenId};
use orca_model::spec::{Project, Settings};
use orca_model::state::Availability;
use orca_model::state::preview::{LIFETIME, PreviewParams};
use orca_model::time::Timestamp;
use orca_wire::message::agent::LogLine;
use orca_wire::message::client::{
    Ask, CreateToken, Deploy, DeployContext, EventsQuery, Generate, LogsQuery, NewWebhook, PreviewRequest, Progress,
    Refused, Response as Message, SetSecret,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::body::{BodyStream, BufferedBody, JSON, JsonBody, NDJSON, TEXT};
use super::problem::{Authenticated, PathParams, Problem, QueryParams, json};
use crate::api::rollback::{RollbackMode, roll_back_service};
use crate::api::status::events;
use crate::api::{ask, certificate, deploy, doctor, logs, node, notify, preview, secret, service, status, token};
use crate::auth::Verb;
use crate::core::{ApiResult, Core, ItemStream};
use crate::http::metrics;
use crate::refusal::{blob_refusal, invalid_request, operation_failed};
use crate::webhook;

type JsonResult = Result<Json<Value>, Problem>;

/// Responds with a message's content, without the variant's tag, because the route determines the response type.
fn json_response(result: ApiResult) -> JsonResult {
    let message = match result? {
        Message::Refused(refused) => return Err(refused.into()),
        message => message,
    };
    // `to_value` would compile the serializers of all responses again for its own format.
    let value = serde_json::to_vec(&message)
        .and_then(|text| serde_json::from_slice::<Value>(&text))
        .map_err(|error| operation_failed(format!("cannot encode the response as JSON: {error}")))?;
    Ok(Json(match value {
        Value::Object(tagged) => tagged.into_iter().next().map_or(Value::Null, |(_, content)| content),
        other => other,
    }))
}

/// Decodes a body that may be omitted.
fn optional_json<T: DeserializeOwned + Default>(body: &[u8]) -> Result<T, Problem> {
    if body.is_empty() { Ok(T::default()) } else { json(body) }
}

/// Streams one JSON document per line, until the items end or the token is revoked. An error is sent as a `refused`
/// message, as over QUIC.
fn ndjson_response<T: Serialize + Send + 'static>(
    core: Arc<Core>,
    token: TokenId,
    items: Result<ItemStream<T>, Refused>,
) -> Result<Response, Problem> {
    Ok(([(header::CONTENT_TYPE, NDJSON)], stream_body(core, token, items?, encode_json_line::<T>)).into_response())
}

fn encode_json_line<T: Serialize>(item: Result<T, Refused>) -> Vec<u8> {
    let line = match item {
        Ok(item) => serde_json::to_vec(&item),
        Err(refused) => serde_json::to_vec(&Message::Refused(refused)),
    };
    let mut line = line.expect("messages are always serializable");
    line.push(b'\n');
    line
}

/// Aborts the body after an error, so that the client cannot mistake a partial response for a complete one.
fn stream_body<T: Send + 'static>(
    core: Arc<Core>,
    token: TokenId,
    items: ItemStream<T>,
    encode: impl Fn(Result<T, Refused>) -> Vec<u8> + Send + 'static,
) -> Body {
    let items = futures_util::stream::unfold((items, false), |(mut items, has_failed)| async move {
        if has_failed {
            // Lets the last output be sent. Otherwise it would be lost with the connection.
            tokio::task::yield_now().await;
            return Some((Err(io::Error::other("the response is incomplete")), (items, true)));
        }
        let item = items.recv().await?;
        let has_failed = item.is_err();
        Some((Ok(item), (items, has_failed)))
    });

    let revoked = async move { core.wait_for_revocation(&token).await };
    let body = items.map(move |item| item.map(|item| Bytes::from(encode(item)))).take_until(revoked);
    Body::from_stream(boxed(body))
}

fn boxed<T: Send + 'static>(stream: impl Stream<Item = T> + Send + 'static) -> impl Stream<Item = T> + Send {
    Box::pin(stream)
}

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Health {
    /// `ok`, or the reason why the server is unhealthy.
    status: String,
}

pub async fn health(State(core): State<Arc<Core>>) -> Response {
    let leader = core.raft.metrics().leader;
    let fatal = futures_util::FutureExt::now_or_never(core.raft.fatal());
    let (status, text) = match (fatal, leader) {
        (Some(fatal), _) => (StatusCode::SERVICE_UNAVAILABLE, fatal.to_string()),
        (None, None) => (StatusCode::SERVICE_UNAVAILABLE, "no leader is known".to_owned()),
        (None, Some(_)) => match core.disk.hang_duration().await {
            Some(duration) => {
                (StatusCode::SERVICE_UNAVAILABLE, hung_disk_diagnosis(core.disk.directory(), duration).cause)
            }
            None => (StatusCode::OK, "ok".to_owned()),
        },
    };
    (status, Json(Health { status: text })).into_response()
}

pub async fn show_metrics(
    State(core): State<Arc<Core>>,
    Authenticated(caller): Authenticated,
) -> Result<Response, Problem> {
    core.authorize(&caller, Verb::See, caller.project.as_ref().into())?;
    let overview = core.overview.borrow().clone();
    let page = metrics::render(&core, &caller, &overview).await;
    Ok(([(header::CONTENT_TYPE, "text/plain; version=0.0.4")], page).into_response())
}

pub async fn whoami(State(core): State<Arc<Core>>, Authenticated(caller): Authenticated) -> JsonResult {
    json_response(token::whoami(&core, &caller))
}

pub async fn cluster_status(State(core): State<Arc<Core>>, Authenticated(caller): Authenticated) -> JsonResult {
    json_response(status::status(&core, &caller, None).await)
}

pub async fn services(State(core): State<Arc<Core>>, Authenticated(caller): Authenticated) -> JsonResult {
    let Json(mut status) = json_response(status::status(&core, &caller, None).await)?;
    Ok(Json(status["services"].take()))
}

type ServicePath = PathParams<(Label, Label)>;

fn service_name(PathParams((project, service)): ServicePath) -> ServiceName {
    ServiceName::new(project, service)
}

pub async fn service_status(
    State(core): State<Arc<Core>>,
    Authenticated(caller): Authenticated,
    path: ServicePath,
) -> JsonResult {
    let Json(mut status) = json_response(status::status(&core, &caller, Some(service_name(path))).await)?;
    Ok(Json(status["services"][0].take()))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RemovalQuery {
    #[serde(default)]
    volumes: bool,
}

pub async fn remove(
    State(core): State<Arc<Core>>,
    Authenticated(caller): Authenticated,
    path: ServicePath,
    QueryParams(RemovalQuery { volumes }): QueryParams<RemovalQuery>,
) -> JsonResult {
    json_response(service::remove(&core, &caller, service_name(path), volumes).await)
}

pub async fn why(State(core): State<Arc<Core>>, Authenticated(caller): Authenticated, path: ServicePath) -> JsonResult {
    json_response(status::why(&core, &caller, service_name(path)).await)
}

pub async fn history(
    State(core): State<Arc<Core>>,
    Authenticated(caller): Authenticated,
    path: ServicePath,
) -> JsonResult {
    json_response(status::history(&core, &caller, service_name(path)).await)
}

pub async fn spec(
    State(core): State<Arc<Core>>,
    Authenticated(caller): Authenticated,
    path: ServicePath,
) -> JsonResult {
    json_response(status::spec(&core, &caller, service_name(path)).await)
}

pub async fn progress(
    State(core): State<Arc<Core>>,
    Authenticated(caller): Authenticated,
    path: ServicePath,
) -> Result<Response, Problem> {
    let service = service_name(path);
    // A QUIC client may wait for a service to be created. Over HTTP, a missing service is an error.
    status::status(&core, &caller, Some(service.clone())).await?;
    ndjson_response::<Progress>(
        core.clone(),
        caller.token.clone(),
        status::watch(&core, &caller, vec![service], false).await,
    )
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LogsParams {
    replica: Option<ReplicaId>,
    since: Option<Timestamp>,
    tail: Option<u32>,
    #[serde(default)]
    follow: bool,
    grep: Option<String>,
}

/// Responds with plain text, or with JSON lines if the `Accept` header requests JSON.
pub async fn read_logs(
    State(core): State<Arc<Core>>,
    Authenticated(caller): Authenticated,
    path: ServicePath,
    QueryParams(LogsParams { replica, since, tail, follow, grep }): QueryParams<LogsParams>,
    headers: HeaderMap,
) -> Result<Response, Problem> {
    let query = LogsQuery { service: service_name(path), replica, since, tail, follow, grep };
    let items = logs::logs(&core, &caller, query).await;

    let accept = headers.get(header::ACCEPT).and_then(|accept| accept.to_str().ok()).unwrap_or_default();
    if accept.contains("json") {
        return ndjson_response::<LogLine>(core, caller.token, items);
    }

    let token = caller.token.clone();
    Ok(([(header::CONTENT_TYPE, TEXT)], stream_body(core, token, items?, encode_text_line)).into_response())
}

fn encode_text_line(item: Result<LogLine, Refused>) -> Vec<u8> {
    match item {
        Ok(line) => format!("{} {}\n", line.replica, line.text).into_bytes(),
        Err(refused) => format!("orca: {refused}\n").into_bytes(),
    }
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

pub async fn scale(
    State(core): State<Arc<Core>>,
    Authenticated(caller): Authenticated,
    path: ServicePath,
    JsonBody(Scaling { replicas, allow_empty_volumes }): JsonBody<Scaling>,
) -> JsonResult {
    json_response(service::scale(&core, &caller, service_name(path), replicas, allow_empty_volumes).await)
}

pub async fn stop(
    State(core): State<Arc<Core>>,
    Authenticated(caller): Authenticated,
    path: ServicePath,
) -> JsonResult {
    json_response(service::stop(&core, &caller, service_name(path)).await)
}

pub async fn maintenance_on(
    State(core): State<Arc<Core>>,
    Authenticated(caller): Authenticated,
    path: ServicePath,
) -> JsonResult {
    json_response(service::set_maintenance(&core, &caller, service_name(path), true).await)
}

pub async fn maintenance_off(
    State(core): State<Arc<Core>>,
    Authenticated(caller): Authenticated,
    path: ServicePath,
) -> JsonResult {
    json_response(service::set_maintenance(&core, &caller, service_name(path), false).await)
}

pub async fn start(
    State(core): State<Arc<Core>>,
    Authenticated(caller): Authenticated,
    path: ServicePath,
) -> JsonResult {
    json_response(service::start(&core, &caller, service_name(path)).await)
}

pub async fn restart(
    State(core): State<Arc<Core>>,
    Authenticated(caller): Authenticated,
    path: ServicePath,
) -> JsonResult {
    json_response(service::restart(&core, &caller, service_name(path)).await)
}

pub async fn redeploy(
    State(core): State<Arc<Core>>,
    Authenticated(caller): Authenticated,
    path: ServicePath,
) -> JsonResult {
    json_response(service::redeploy(&core, &caller, service_name(path)).await)
}

pub async fn promote(
    State(core): State<Arc<Core>>,
    Authenticated(caller): Authenticated,
    path: ServicePath,
) -> JsonResult {
    json_response(service::promote(&core, &caller, service_name(path)).await)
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

pub async fn rollback(
    State(core): State<Arc<Core>>,
    Authenticated(caller): Authenticated,
    path: ServicePath,
    BufferedBody(body): BufferedBody,
) -> JsonResult {
    let RollbackBody { to, allow_empty_volumes } = optional_json(&body)?;
    let service = service_name(path);
    json_response(roll_back_service(&core, &caller, service, to, allow_empty_volumes, RollbackMode::Apply).await)
}

pub async fn previews(State(core): State<Arc<Core>>, Authenticated(caller): Authenticated) -> JsonResult {
    json_response(preview::list(&core, &caller).await)
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct NewPreview {
    name: Label,
    lifetime_secs: Option<u64>,
    #[serde(default)]
    images: SortedMap<Label, String>,
    #[serde(default)]
    schedules: bool,
    #[serde(default)]
    secrets: SortedMap<String, String>,
    #[serde(default)]
    inherit: Vec<String>,
    /// Start a new preview with copies of the project's volumes.
    #[serde(default)]
    with_data: bool,
}

pub async fn put_preview(
    State(core): State<Arc<Core>>,
    Authenticated(caller): Authenticated,
    PathParams(from): PathParams<Label>,
    JsonBody(NewPreview { name, lifetime_secs, images, schedules, secrets, inherit, with_data }): JsonBody<NewPreview>,
) -> JsonResult {
    let lifetime = lifetime_secs.map_or(LIFETIME, Duration::from_secs);
    let params = PreviewParams { from, name, lifetime, images, schedules };
    let secrets = secrets.into_iter().map(|(name, value)| Ok(SetSecret { name: secret_name(None, &name)?, value }));
    let secrets = secrets.collect::<Result<_, Problem>>()?;
    json_response(preview::put(&core, &caller, PreviewRequest { params, secrets, inherit, with_data }).await)
}

pub async fn remove_preview(
    State(core): State<Arc<Core>>,
    Authenticated(caller): Authenticated,
    PathParams(project): PathParams<Label>,
) -> JsonResult {
    json_response(preview::remove(&core, &caller, project).await)
}

/// Unknown parameters are rejected, because a misspelled `dry_run` or `only` would deploy more than intended.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DeployQuery {
    only: Option<String>,
    #[serde(default)]
    prune: bool,
    #[serde(default)]
    replace: bool,
    if_generation: Option<Generation>,
    #[serde(default)]
    dry_run: bool,
    #[serde(default)]
    allow_empty_volumes: bool,
    #[serde(default)]
    wait: bool,
    commit: Option<String>,
    #[serde(default)]
    dirty: bool,
}

pub async fn deploy_project(
    State(core): State<Arc<Core>>,
    Authenticated(caller): Authenticated,
    PathParams(label): PathParams<Label>,
    QueryParams(query): QueryParams<DeployQuery>,
    headers: HeaderMap,
    BufferedBody(body): BufferedBody,
) -> JsonResult {
    let DeployQuery { only, prune, replace, if_generation, dry_run, allow_empty_volumes, wait, commit, dirty } = query;
    let (project, source): (Project, Option<SourceFile>) = match is_json(&headers) {
        true => (json(&body)?, None),
        false => {
            let file = source_file("service.toml", &body)?;
            (toml::project(&file, &label).map_err(Problem::invalid_file)?, Some(file))
        }
    };
    if project.name != label {
        let message = format!("the body specifies project {}, but the path specifies {label}", project.name);
        return Err(invalid_request(message, Some("specify the same project in both")).into());
    }

    let only = only.map_or(Ok(Vec::new()), |names| parse_service_list(&names))?;
    let commit = commit.map(|id| SourceCommit { id, is_dirty: dirty });
    let deploy = Deploy {
        context: Box::new(DeployContext { origin: DeployOrigin::Http, commit, planned_warnings: Vec::new() }),
        project: project.clone(),
        only,
        prune,
        replace,
        if_generation,
        settings: None,
        allow_host: Default::default(),
        allow_empty_volumes,
        omitted: Some(Default::default()),
        inputs: None,
    };

    let response = match dry_run {
        true => deploy::plan(&core, &caller, deploy).await,
        false => deploy::deploy(&core, &caller, deploy).await,
    };
    let result =
        json_response(if wait { Box::pin(project::add_result(&core, label, response)).await } else { response });
    match source {
        Some(file) => result.map_err(|problem| problem.with_conflict_locations(&file, &project)),
        None => result,
    }
}

/// Parses a list such as `api,web`. An empty list is an error, because it would select all services.
fn parse_service_list(names: &str) -> Result<Vec<Label>, Problem> {
    names.split(',').map(parse_service_label).collect()
}

fn parse_service_label(name: &str) -> Result<Label, Problem> {
    let hint = "specify services of the project: ?only=api,web";
    Label::new(name).map_err(|error| invalid_request(format!("`only`: {error}"), Some(hint)).into())
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SettingsQuery {
    #[serde(default)]
    dry_run: bool,
}

pub async fn set_settings(
    State(core): State<Arc<Core>>,
    Authenticated(caller): Authenticated,
    QueryParams(SettingsQuery { dry_run }): QueryParams<SettingsQuery>,
    headers: HeaderMap,
    BufferedBody(body): BufferedBody,
) -> JsonResult {
    let settings: Settings = match is_json(&headers) {
        true => json(&body)?,
        false => toml::settings(&source_file("cluster.toml", &body)?).map_err(Problem::invalid_file)?,
    };
    json_response(match dry_run {
        true => service::plan_settings(&core, &caller, settings).await,
        false => service::set_settings(&core, &caller, settings).await,
    })
}

pub(super) fn is_json(headers: &HeaderMap) -> bool {
    let media = headers.get(header::CONTENT_TYPE).and_then(|media| media.to_str().ok()).unwrap_or_default();
    media.starts_with(JSON)
}

fn source_file(name: &str, body: &[u8]) -> Result<SourceFile, Problem> {
    match str::from_utf8(body) {
        Ok(text) => Ok(SourceFile { name: name.to_owned(), text: text.to_owned() }),
        Err(error) => Err(invalid_request(format!("the body is not text: {error}"), None).into()),
    }
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Digests {
    #[cfg_attr(test, schemars(with = "Vec<orca_model::schema::Digest>"))]
    digests: Vec<String>,
}

pub async fn missing_modules(
    State(core): State<Arc<Core>>,
    Authenticated(caller): Authenticated,
    JsonBody(Digests { digests }): JsonBody<Digests>,
) -> JsonResult {
    json_response(crate::api::module::missing_modules(&core, &caller, digests))
}

/// The body is streamed, so the usual size limit does not apply. The upload has its own limit.
pub async fn put_module(
    State(core): State<Arc<Core>>,
    Authenticated(caller): Authenticated,
    PathParams(digest): PathParams<String>,
    headers: HeaderMap,
    mut body: BodyStream,
) -> JsonResult {
    let size = headers.get(header::CONTENT_LENGTH).and_then(|size| size.to_str().ok()?.parse().ok());
    let size = size.ok_or_else(|| invalid_request("send a module with its Content-Length".to_owned(), None))?;

    let mut upload = crate::api::module::receive_module(&core, &caller, &digest, size).await?;
    while let Some(bytes) = body.next().await? {
        upload.push(&bytes).await.map_err(blob_refusal)?;
    }
    json_response(crate::api::module::store_module(&core, upload).await)
}

pub async fn nodes(State(core): State<Arc<Core>>, Authenticated(caller): Authenticated) -> JsonResult {
    json_response(status::nodes(&core, &caller).await)
}

pub async fn drain(
    State(core): State<Arc<Core>>,
    Authenticated(caller): Authenticated,
    PathParams(name): PathParams<String>,
) -> JsonResult {
    json_response(node::set_availability(&core, &caller, &name, Availability::Drain).await)
}

pub async fn undrain(
    State(core): State<Arc<Core>>,
    Authenticated(caller): Authenticated,
    PathParams(name): PathParams<String>,
) -> JsonResult {
    json_response(node::set_availability(&core, &caller, &name, Availability::Serve).await)
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct EventsParams {
    project: Option<Label>,
    service: Option<ServiceName>,
    since: Option<Timestamp>,
    last: Option<u32>,
    #[serde(default)]
    follow: bool,
}

pub async fn read_events(
    State(core): State<Arc<Core>>,
    Authenticated(caller): Authenticated,
    QueryParams(EventsParams { project, service, since, last, follow }): QueryParams<EventsParams>,
) -> Result<Response, Problem> {
    let query = EventsQuery { service, project, since, last, follow };
    ndjson_response::<Event>(core.clone(), caller.token.clone(), events::events(&core, &caller, query).await)
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ProjectQuery {
    project: Option<Label>,
}

pub async fn secrets(
    State(core): State<Arc<Core>>,
    Authenticated(caller): Authenticated,
    QueryParams(ProjectQuery { project }): QueryParams<ProjectQuery>,
) -> JsonResult {
    json_response(secret::list(&core, &caller, project).await)
}

pub async fn set_global_secret(
    State(core): State<Arc<Core>>,
    Authenticated(caller): Authenticated,
    PathParams(name): PathParams<String>,
    BufferedBody(value): BufferedBody,
) -> JsonResult {
    json_response(secret::set_bytes(&core, &caller, secret_name(None, &name)?, value.to_vec()).await)
}

pub async fn set_settings_secret(
    State(core): State<Arc<Core>>,
    Authenticated(caller): Authenticated,
    PathParams(name): PathParams<String>,
    BufferedBody(value): BufferedBody,
) -> JsonResult {
    json_response(
        secret::set_bytes(&core, &caller, secret_name(None, &name)?.to_settings_scope(), value.to_vec()).await,
    )
}

pub async fn remove_settings_secret(
    State(core): State<Arc<Core>>,
    Authenticated(caller): Authenticated,
    PathParams(name): PathParams<String>,
) -> JsonResult {
    json_response(secret::remove(&core, &caller, secret_name(None, &name)?.to_settings_scope()).await)
}

pub async fn set_secret(
    State(core): State<Arc<Core>>,
    Authenticated(caller): Authenticated,
    PathParams((project, name)): PathParams<(Label, String)>,
    BufferedBody(value): BufferedBody,
) -> JsonResult {
    json_response(secret::set_bytes(&core, &caller, secret_name(Some(project), &name)?, value.to_vec()).await)
}

fn secret_name(project: Option<Label>, name: &str) -> Result<SecretName, Problem> {
    SecretName::new(project, name).map_err(|error| invalid_request(error.to_string(), None).into())
}

pub async fn remove_global_secret(
    State(core): State<Arc<Core>>,
    Authenticated(caller): Authenticated,
    PathParams(name): PathParams<String>,
) -> JsonResult {
    json_response(secret::remove(&core, &caller, secret_name(None, &name)?).await)
}

pub async fn remove_secret(
    State(core): State<Arc<Core>>,
    Authenticated(caller): Authenticated,
    PathParams((project, name)): PathParams<(Label, String)>,
) -> JsonResult {
    json_response(secret::remove(&core, &caller, secret_name(Some(project), &name)?).await)
}

pub async fn rotate(
    State(core): State<Arc<Core>>,
    Authenticated(caller): Authenticated,
    QueryParams(ProjectQuery { project }): QueryParams<ProjectQuery>,
) -> JsonResult {
    json_response(secret::rotate(&core, &caller, project).await)
}

pub async fn tokens(State(core): State<Arc<Core>>, Authenticated(caller): Authenticated) -> JsonResult {
    json_response(token::list(&core, &caller).await)
}

pub async fn create_token(
    State(core): State<Arc<Core>>,
    Authenticated(caller): Authenticated,
    JsonBody(request): JsonBody<CreateToken>,
) -> JsonResult {
    json_response(token::create(&core, &caller, request).await)
}

pub async fn revoke_token(
    State(core): State<Arc<Core>>,
    Authenticated(caller): Authenticated,
    PathParams(id): PathParams<TokenId>,
) -> JsonResult {
    json_response(token::revoke(&core, &caller, id).await)
}

pub async fn certificates(State(core): State<Arc<Core>>, Authenticated(caller): Authenticated) -> JsonResult {
    json_response(certificate::list(&core, &caller).await)
}

pub async fn retry_certificate(
    State(core): State<Arc<Core>>,
    Authenticated(caller): Authenticated,
    PathParams(host): PathParams<String>,
) -> JsonResult {
    json_response(certificate::retry(&core, &caller, Some(host)).await)
}

pub async fn webhooks(State(core): State<Arc<Core>>, Authenticated(caller): Authenticated) -> JsonResult {
    json_response(webhook::list(&core, &caller).await)
}

pub async fn add_webhook(
    State(core): State<Arc<Core>>,
    Authenticated(caller): Authenticated,
    JsonBody(request): JsonBody<NewWebhook>,
) -> JsonResult {
    json_response(webhook::add(&core, &caller, request).await)
}

pub async fn confirm_webhook(
    State(core): State<Arc<Core>>,
    Authenticated(caller): Authenticated,
    PathParams(id_or_name): PathParams<String>,
) -> JsonResult {
    json_response(webhook::confirmation::confirm(&core, &caller, &id_or_name).await)
}

pub async fn remove_webhook(
    State(core): State<Arc<Core>>,
    Authenticated(caller): Authenticated,
    PathParams(id_or_name): PathParams<String>,
) -> JsonResult {
    json_response(webhook::remove(&core, &caller, &id_or_name).await)
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct WebhookTestQuery {
    #[serde(default)]
    deploy: bool,
}

pub async fn test_webhook(
    State(core): State<Arc<Core>>,
    Authenticated(caller): Authenticated,
    PathParams(id_or_name): PathParams<String>,
    QueryParams(WebhookTestQuery { deploy }): QueryParams<WebhookTestQuery>,
) -> JsonResult {
    json_response(webhook::test(&core, &caller, &id_or_name, deploy).await)
}

pub async fn run_doctor(State(core): State<Arc<Core>>, Authenticated(caller): Authenticated) -> JsonResult {
    json_response(doctor::doctor(&core, &caller).await)
}

pub async fn ask(
    State(core): State<Arc<Core>>,
    Authenticated(caller): Authenticated,
    JsonBody(question): JsonBody<Ask>,
) -> JsonResult {
    json_response(ask::ask(&core, &caller, question).await)
}

pub async fn generate(
    State(core): State<Arc<Core>>,
    Authenticated(caller): Authenticated,
    JsonBody(request): JsonBody<Generate>,
) -> JsonResult {
    json_response(ask::generate(&core, &caller, request).await)
}

pub async fn test_notify(State(core): State<Arc<Core>>, Authenticated(caller): Authenticated) -> JsonResult {
    json_response(notify::test(&core, &caller).await)
}
