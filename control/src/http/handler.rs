//! Route handlers. Each parses the request, calls the API operation and encodes the response.

pub mod job;
pub mod storage;

use std::collections::BTreeMap;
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
use orca_diagnose::why::disk_hangs;
use orca_model::event::Event;
use orca_model::id::{Generation, Label, ReplicaId, Revision, ServiceName};
use orca_model::secret::{SecretName, TokenId};
use orca_model::spec::{Project, Settings};
use orca_model::state::Availability;
use orca_model::state::preview::{LIFETIME, PreviewParams};
use orca_model::time::Timestamp;
use orca_wire::message::agent::LogLine;
use orca_wire::message::client::{
    Ask, CreateToken, Deploy, EventsQuery, Generate, LogsQuery, NewWebhook, PreviewRequest, Progress, Refused,
    Response as Message, SetSecret,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::body::{BodyStream, BufferedBody, JSON, JsonBody, LINES, TEXT};
use super::problem::{Authenticated, PathParams, Problem, QueryParams, json};
use crate::api;
use crate::api::status::events;
use crate::api::{
    Core, Items, ask, certificate, deploy, doctor, invalid, logs, node, notify, preview, secret, service, status,
    token, webhook,
};
use crate::auth::{Object as Subject, Verb};
use crate::http::metrics;

type JsonResult = Result<Json<Value>, Problem>;

/// A message's content without its name: over HTTP the route says what it is.
fn content(answer: api::ApiResult) -> JsonResult {
    let message = match answer? {
        Message::Refused(refused) => return Err(refused.into()),
        message => message,
    };
    // `to_value` would compile the serializers of all responses again for its own format.
    let value = serde_json::to_vec(&message)
        .and_then(|text| serde_json::from_slice::<Value>(&text))
        .map_err(|error| api::failed(format!("cannot encode the response as JSON: {error}")))?;
    Ok(Json(match value {
        Value::Object(named) => named.into_iter().next().map_or(Value::Null, |(_, content)| content),
        other => other,
    }))
}

/// Decodes a body that may be omitted.
fn optional_json<T: DeserializeOwned + Default>(body: &[u8]) -> Result<T, Problem> {
    if body.is_empty() { Ok(T::default()) } else { json(body) }
}

/// One JSON document a line, until there are no more or the token is revoked. That it is not all is said as over QUIC.
fn lines<T: Serialize + Send + 'static>(
    core: Arc<Core>,
    token: TokenId,
    items: Result<Items<T>, Refused>,
) -> Result<Response, Problem> {
    let text = |item: Result<T, Refused>| {
        let line = match item {
            Ok(item) => serde_json::to_vec(&item),
            Err(refused) => serde_json::to_vec(&Message::Refused(refused)),
        };
        let mut line = line.expect("a message of ours has a form in JSON");
        line.push(b'\n');
        line
    };
    Ok(([(header::CONTENT_TYPE, LINES)], stream(core, token, items?, text)).into_response())
}

/// The response of what is not all is broken off, so that nobody takes it for whole.
fn stream<T: Send + 'static>(
    core: Arc<Core>,
    token: TokenId,
    items: Items<T>,
    text: impl Fn(Result<T, Refused>) -> Vec<u8> + Send + 'static,
) -> Body {
    let items = futures_util::stream::unfold((items, false), |(mut items, is_broken)| async move {
        if is_broken {
            // Lets the last output be sent. Otherwise it would be lost with the connection.
            tokio::task::yield_now().await;
            return Some((Err(io::Error::other("the response is incomplete")), (items, true)));
        }
        let item = items.recv().await?;
        let is_broken = item.is_err();
        Some((Ok(item), (items, is_broken)))
    });
    let revoked = async move { core.revoked(&token).await };
    let body = items.map(move |item| item.map(|item| Bytes::from(text(item)))).take_until(revoked);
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
        (None, Some(_)) => match core.disk.hangs_for().await {
            Some(hangs) => (StatusCode::SERVICE_UNAVAILABLE, disk_hangs(core.disk.directory(), hangs).cause),
            None => (StatusCode::OK, "ok".to_owned()),
        },
    };
    (status, Json(Health { status: text })).into_response()
}

pub async fn show_metrics(
    State(core): State<Arc<Core>>,
    Authenticated(caller): Authenticated,
) -> Result<Response, Problem> {
    core.authorise(&caller, Verb::See, Subject::Cluster)?;
    let overview = core.overview.borrow().clone();
    let page = metrics::render(&core, &overview).await;
    Ok(([(header::CONTENT_TYPE, "text/plain; version=0.0.4")], page).into_response())
}

pub async fn whoami(State(core): State<Arc<Core>>, Authenticated(caller): Authenticated) -> JsonResult {
    content(token::whoami(&core, &caller))
}

pub async fn all_status(State(core): State<Arc<Core>>, Authenticated(caller): Authenticated) -> JsonResult {
    content(status::status(&core, &caller, None).await)
}

pub async fn services(State(core): State<Arc<Core>>, Authenticated(caller): Authenticated) -> JsonResult {
    let Json(mut status) = content(status::status(&core, &caller, None).await)?;
    Ok(Json(status["services"].take()))
}

type Name = PathParams<(Label, Label)>;

fn name(PathParams((project, service)): Name) -> ServiceName {
    ServiceName::new(project, service)
}

pub async fn one_service(State(core): State<Arc<Core>>, Authenticated(caller): Authenticated, at: Name) -> JsonResult {
    let Json(mut status) = content(status::status(&core, &caller, Some(name(at))).await)?;
    Ok(Json(status["services"][0].take()))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Removal {
    #[serde(default)]
    volumes: bool,
}

pub async fn remove(
    State(core): State<Arc<Core>>,
    Authenticated(caller): Authenticated,
    at: Name,
    QueryParams(Removal { volumes }): QueryParams<Removal>,
) -> JsonResult {
    content(service::remove(&core, &caller, name(at), volumes).await)
}

pub async fn why(State(core): State<Arc<Core>>, Authenticated(caller): Authenticated, at: Name) -> JsonResult {
    content(status::why(&core, &caller, name(at)).await)
}

pub async fn history(State(core): State<Arc<Core>>, Authenticated(caller): Authenticated, at: Name) -> JsonResult {
    content(status::history(&core, &caller, name(at)).await)
}

pub async fn spec(State(core): State<Arc<Core>>, Authenticated(caller): Authenticated, at: Name) -> JsonResult {
    content(status::spec(&core, &caller, name(at)).await)
}

pub async fn progress(
    State(core): State<Arc<Core>>,
    Authenticated(caller): Authenticated,
    at: Name,
) -> Result<Response, Problem> {
    let service = name(at);
    // A QUIC client may wait for a service to be created. Over HTTP, a missing service is an error.
    status::status(&core, &caller, Some(service.clone())).await?;
    lines::<Progress>(core.clone(), caller.token.clone(), status::watch(&core, &caller, vec![service], false).await)
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Logs {
    replica: Option<ReplicaId>,
    since: Option<Timestamp>,
    tail: Option<u32>,
    #[serde(default)]
    follow: bool,
    grep: Option<String>,
}

/// Text for people, JSON lines for whoever asks for JSON.
pub async fn read_logs(
    State(core): State<Arc<Core>>,
    Authenticated(caller): Authenticated,
    at: Name,
    QueryParams(Logs { replica, since, tail, follow, grep }): QueryParams<Logs>,
    headers: HeaderMap,
) -> Result<Response, Problem> {
    let query = LogsQuery { service: name(at), replica, since, tail, follow, grep };
    let read = logs::logs(&core, &caller, query).await;
    let accept = headers.get(header::ACCEPT).and_then(|accept| accept.to_str().ok()).unwrap_or_default();
    if accept.contains("json") {
        return lines::<LogLine>(core, caller.token, read);
    }
    let text = |read: Result<LogLine, Refused>| match read {
        Ok(line) => format!("{} {}\n", line.replica, line.text).into_bytes(),
        Err(refused) => format!("orca: {refused}\n").into_bytes(),
    };
    let token = caller.token.clone();
    Ok(([(header::CONTENT_TYPE, TEXT)], stream(core, token, read?, text)).into_response())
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
    at: Name,
    JsonBody(Scaling { replicas, allow_empty_volumes }): JsonBody<Scaling>,
) -> JsonResult {
    content(service::scale(&core, &caller, name(at), replicas, allow_empty_volumes).await)
}

pub async fn stop(State(core): State<Arc<Core>>, Authenticated(caller): Authenticated, at: Name) -> JsonResult {
    content(service::stop(&core, &caller, name(at)).await)
}

pub async fn maintenance_on(
    State(core): State<Arc<Core>>,
    Authenticated(caller): Authenticated,
    at: Name,
) -> JsonResult {
    content(service::set_maintenance(&core, &caller, name(at), true).await)
}

pub async fn maintenance_off(
    State(core): State<Arc<Core>>,
    Authenticated(caller): Authenticated,
    at: Name,
) -> JsonResult {
    content(service::set_maintenance(&core, &caller, name(at), false).await)
}

pub async fn start(State(core): State<Arc<Core>>, Authenticated(caller): Authenticated, at: Name) -> JsonResult {
    content(service::start(&core, &caller, name(at)).await)
}

pub async fn restart(State(core): State<Arc<Core>>, Authenticated(caller): Authenticated, at: Name) -> JsonResult {
    content(service::restart(&core, &caller, name(at)).await)
}

pub async fn redeploy(State(core): State<Arc<Core>>, Authenticated(caller): Authenticated, at: Name) -> JsonResult {
    content(service::redeploy(&core, &caller, name(at)).await)
}

pub async fn promote(State(core): State<Arc<Core>>, Authenticated(caller): Authenticated, at: Name) -> JsonResult {
    content(service::promote(&core, &caller, name(at)).await)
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
    at: Name,
    BufferedBody(body): BufferedBody,
) -> JsonResult {
    let RollbackBody { to, allow_empty_volumes } = optional_json(&body)?;
    content(service::rollback(&core, &caller, name(at), to, allow_empty_volumes).await)
}

pub async fn previews(State(core): State<Arc<Core>>, Authenticated(caller): Authenticated) -> JsonResult {
    content(preview::list(&core, &caller).await)
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct NewPreview {
    name: Label,
    lifetime_secs: Option<u64>,
    #[serde(default)]
    images: BTreeMap<Label, String>,
    #[serde(default)]
    schedules: bool,
    #[serde(default)]
    secrets: BTreeMap<String, String>,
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
    let wish = PreviewParams { from, name, lifetime, images, schedules };
    let secrets = secrets.into_iter().map(|(name, value)| Ok(SetSecret { name: secret_name(None, &name)?, value }));
    let secrets = secrets.collect::<Result<_, Problem>>()?;
    content(preview::put(&core, &caller, PreviewRequest { wish, secrets, inherit, with_data }).await)
}

pub async fn remove_preview(
    State(core): State<Arc<Core>>,
    Authenticated(caller): Authenticated,
    PathParams(project): PathParams<Label>,
) -> JsonResult {
    content(preview::remove(&core, &caller, project).await)
}

/// A word that is not understood might have been what was to keep it small: `dry_run`, `only`.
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
}

pub async fn deploy_project(
    State(core): State<Arc<Core>>,
    Authenticated(caller): Authenticated,
    PathParams(label): PathParams<Label>,
    QueryParams(query): QueryParams<DeployQuery>,
    headers: HeaderMap,
    BufferedBody(body): BufferedBody,
) -> JsonResult {
    let DeployQuery { only, prune, replace, if_generation, dry_run, allow_empty_volumes } = query;
    let (project, written): (Project, Option<SourceFile>) = match is_json(&headers) {
        true => (json(&body)?, None),
        false => {
            let file = file("service.toml", &body)?;
            (toml::project(&file, &label).map_err(Problem::of_file)?, Some(file))
        }
    };
    if project.name != label {
        let message = format!("the body specifies project {}, but the path specifies {label}", project.name);
        return Err(invalid(message, Some("specify the same project in both")).into());
    }
    let only = only.map_or(Ok(Vec::new()), |names| picked(&names))?;
    let deploy = Deploy {
        project: project.clone(),
        only,
        prune,
        replace,
        if_generation,
        settings: None,
        allow_host: Default::default(),
        allow_empty_volumes,
        omitted: Some(Default::default()),
    };
    let answer = content(match dry_run {
        true => deploy::plan(&core, &caller, deploy).await,
        false => deploy::deploy(&core, &caller, deploy).await,
    });
    match written {
        Some(file) => answer.map_err(|problem| problem.placed(&file, &project)),
        None => answer,
    }
}

/// `api,web`. None at all is a mistake: it would be taken for all of them.
fn picked(names: &str) -> Result<Vec<Label>, Problem> {
    let label = |name: &str| {
        let wrong = |error| invalid(format!("`only`: {error}"), Some("specify services of the project: ?only=api,web"));
        Label::new(name).map_err(|error| wrong(error).into())
    };
    names.split(',').map(label).collect()
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Setting {
    #[serde(default)]
    dry_run: bool,
}

pub async fn set_settings(
    State(core): State<Arc<Core>>,
    Authenticated(caller): Authenticated,
    QueryParams(Setting { dry_run }): QueryParams<Setting>,
    headers: HeaderMap,
    BufferedBody(body): BufferedBody,
) -> JsonResult {
    let settings: Settings = match is_json(&headers) {
        true => json(&body)?,
        false => toml::settings(&file("cluster.toml", &body)?).map_err(Problem::of_file)?,
    };
    content(match dry_run {
        true => service::plan_settings(&core, &caller, settings).await,
        false => service::set_settings(&core, &caller, settings).await,
    })
}

pub(super) fn is_json(headers: &HeaderMap) -> bool {
    let media = headers.get(header::CONTENT_TYPE).and_then(|media| media.to_str().ok()).unwrap_or_default();
    media.starts_with(JSON)
}

fn file(name: &str, body: &[u8]) -> Result<SourceFile, Problem> {
    match str::from_utf8(body) {
        Ok(text) => Ok(SourceFile { name: name.to_owned(), text: text.to_owned() }),
        Err(error) => Err(invalid(format!("the body is not text: {error}"), None).into()),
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
    content(deploy::missing_modules(&core, &caller, digests))
}

/// Not taken in whole, so the limit on bodies does not hold; the upload has its own.
pub async fn put_module(
    State(core): State<Arc<Core>>,
    Authenticated(caller): Authenticated,
    PathParams(digest): PathParams<String>,
    headers: HeaderMap,
    mut body: BodyStream,
) -> JsonResult {
    let size = headers.get(header::CONTENT_LENGTH).and_then(|size| size.to_str().ok()?.parse().ok());
    let size = size.ok_or_else(|| invalid("send a module with its Content-Length".to_owned(), None))?;
    let mut upload = deploy::receive_module(&core, &caller, &digest, size).await?;
    while let Some(bytes) = body.next().await? {
        upload.push(&bytes).await.map_err(api::blob)?;
    }
    content(deploy::keep_module(&core, upload).await)
}

pub async fn nodes(State(core): State<Arc<Core>>, Authenticated(caller): Authenticated) -> JsonResult {
    content(status::nodes(&core, &caller).await)
}

pub async fn drain(
    State(core): State<Arc<Core>>,
    Authenticated(caller): Authenticated,
    PathParams(name): PathParams<String>,
) -> JsonResult {
    content(node::set_duty(&core, &caller, &name, Availability::Drain).await)
}

pub async fn undrain(
    State(core): State<Arc<Core>>,
    Authenticated(caller): Authenticated,
    PathParams(name): PathParams<String>,
) -> JsonResult {
    content(node::set_duty(&core, &caller, &name, Availability::Serve).await)
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Events {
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
    QueryParams(Events { project, service, since, last, follow }): QueryParams<Events>,
) -> Result<Response, Problem> {
    let query = EventsQuery { service, project, since, last, follow };
    lines::<Event>(core.clone(), caller.token.clone(), events::events(&core, &caller, query).await)
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct InProject {
    project: Option<Label>,
}

pub async fn secrets(
    State(core): State<Arc<Core>>,
    Authenticated(caller): Authenticated,
    QueryParams(InProject { project }): QueryParams<InProject>,
) -> JsonResult {
    content(secret::list(&core, &caller, project).await)
}

pub async fn set_global_secret(
    State(core): State<Arc<Core>>,
    Authenticated(caller): Authenticated,
    PathParams(name): PathParams<String>,
    BufferedBody(value): BufferedBody,
) -> JsonResult {
    content(secret::set_bytes(&core, &caller, secret_name(None, &name)?, value.to_vec()).await)
}

pub async fn set_settings_secret(
    State(core): State<Arc<Core>>,
    Authenticated(caller): Authenticated,
    PathParams(name): PathParams<String>,
    BufferedBody(value): BufferedBody,
) -> JsonResult {
    content(secret::set_bytes(&core, &caller, secret_name(None, &name)?.in_settings(), value.to_vec()).await)
}

pub async fn remove_settings_secret(
    State(core): State<Arc<Core>>,
    Authenticated(caller): Authenticated,
    PathParams(name): PathParams<String>,
) -> JsonResult {
    content(secret::remove(&core, &caller, secret_name(None, &name)?.in_settings()).await)
}

pub async fn set_secret(
    State(core): State<Arc<Core>>,
    Authenticated(caller): Authenticated,
    PathParams((project, name)): PathParams<(Label, String)>,
    BufferedBody(value): BufferedBody,
) -> JsonResult {
    content(secret::set_bytes(&core, &caller, secret_name(Some(project), &name)?, value.to_vec()).await)
}

fn secret_name(project: Option<Label>, name: &str) -> Result<SecretName, Problem> {
    SecretName::new(project, name).map_err(|error| invalid(error.to_string(), None).into())
}

pub async fn remove_global_secret(
    State(core): State<Arc<Core>>,
    Authenticated(caller): Authenticated,
    PathParams(name): PathParams<String>,
) -> JsonResult {
    content(secret::remove(&core, &caller, secret_name(None, &name)?).await)
}

pub async fn remove_secret(
    State(core): State<Arc<Core>>,
    Authenticated(caller): Authenticated,
    PathParams((project, name)): PathParams<(Label, String)>,
) -> JsonResult {
    content(secret::remove(&core, &caller, secret_name(Some(project), &name)?).await)
}

pub async fn rotate(
    State(core): State<Arc<Core>>,
    Authenticated(caller): Authenticated,
    QueryParams(InProject { project }): QueryParams<InProject>,
) -> JsonResult {
    content(secret::rotate(&core, &caller, project).await)
}

pub async fn tokens(State(core): State<Arc<Core>>, Authenticated(caller): Authenticated) -> JsonResult {
    content(token::list(&core, &caller).await)
}

pub async fn create_token(
    State(core): State<Arc<Core>>,
    Authenticated(caller): Authenticated,
    JsonBody(create): JsonBody<CreateToken>,
) -> JsonResult {
    content(token::create(&core, &caller, create).await)
}

pub async fn revoke_token(
    State(core): State<Arc<Core>>,
    Authenticated(caller): Authenticated,
    PathParams(id): PathParams<TokenId>,
) -> JsonResult {
    content(token::revoke(&core, &caller, id).await)
}

pub async fn certificates(State(core): State<Arc<Core>>, Authenticated(caller): Authenticated) -> JsonResult {
    content(certificate::list(&core, &caller).await)
}

pub async fn retry_certificate(
    State(core): State<Arc<Core>>,
    Authenticated(caller): Authenticated,
    PathParams(host): PathParams<String>,
) -> JsonResult {
    content(certificate::retry(&core, &caller, Some(host)).await)
}

pub async fn webhooks(State(core): State<Arc<Core>>, Authenticated(caller): Authenticated) -> JsonResult {
    content(webhook::list(&core, &caller).await)
}

pub async fn add_webhook(
    State(core): State<Arc<Core>>,
    Authenticated(caller): Authenticated,
    JsonBody(new): JsonBody<NewWebhook>,
) -> JsonResult {
    content(webhook::add(&core, &caller, new).await)
}

pub async fn remove_webhook(
    State(core): State<Arc<Core>>,
    Authenticated(caller): Authenticated,
    PathParams(named): PathParams<String>,
) -> JsonResult {
    content(webhook::remove(&core, &caller, &named).await)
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
    PathParams(named): PathParams<String>,
    QueryParams(WebhookTestQuery { deploy }): QueryParams<WebhookTestQuery>,
) -> JsonResult {
    content(webhook::test(&core, &caller, &named, deploy).await)
}

pub async fn examine(State(core): State<Arc<Core>>, Authenticated(caller): Authenticated) -> JsonResult {
    content(doctor::doctor(&core, &caller).await)
}

pub async fn ask(
    State(core): State<Arc<Core>>,
    Authenticated(caller): Authenticated,
    JsonBody(question): JsonBody<Ask>,
) -> JsonResult {
    content(ask::ask(&core, &caller, question).await)
}

pub async fn generate(
    State(core): State<Arc<Core>>,
    Authenticated(caller): Authenticated,
    JsonBody(wanted): JsonBody<Generate>,
) -> JsonResult {
    content(ask::generate(&core, &caller, wanted).await)
}
pub async fn test_notify(State(core): State<Arc<Core>>, Authenticated(caller): Authenticated) -> JsonResult {
    content(notify::test(&core, &caller).await)
}
