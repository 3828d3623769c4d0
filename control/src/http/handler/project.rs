//! The routes that deploy: projects with their modules, rollbacks and previews, and the settings of the cluster. A
//! project or the settings can be sent as JSON, or as the TOML file that the CLI would read.

use std::time::Duration;

use axum::http::StatusCode;
use axum::http::{HeaderMap, header};
use orca_config::toml;
use orca_config::toml::SourceFile;
use orca_model::collections::SortedMap;
use orca_model::id::{Generation, Label};
use orca_model::operation::deploy::DeployStatus;
use orca_model::operation::deploy::{DeployOrigin, SourceCommit};
use orca_model::spec::Project;
use orca_model::state::preview::{LIFETIME, PreviewParams};
use orca_rules::check::ValidProject;
use orca_wire::message::client::{Deploy, DeployContext, PreviewRequest, Request, Response, SetSecret};
use serde::Deserialize;
use tokio::time::sleep;

use super::{RequestResult, secret};
use crate::core::Core;
use crate::dispatch::reply::Reply;
use crate::http::body::{BodyStream, BufferedBody, JSON};
use crate::http::input::{Input, json, unexpected_reply};
use crate::http::output::{HttpResult, json_response};
use crate::http::problem::Problem;
use crate::module::store_module;
use crate::operation::deploy::{AppliedDeploy, wait_for_result};
use crate::refusal::{blob_refusal, invalid_request};

/// How long a request with `?wait=true` waits for its deploy to finish. The client can then follow the operation.
const WAIT_MAX: Duration = Duration::from_secs(10 * 60);

/// Unknown parameters are rejected, because a misspelled `dry_run` or `only` would deploy more than intended.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct DeployQuery {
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

pub async fn deploy(input: Input, BufferedBody(body): BufferedBody) -> HttpResult {
    let label: Label = input.path("project")?;
    let query: DeployQuery = input.query()?;
    let (project, file) = parse_project(&input.headers, &label, &body)?;

    let only = match &query.only {
        Some(names) => parse_service_list(names)?,
        None => Vec::new(),
    };
    let commit = query.commit.map(|id| SourceCommit { id, is_dirty: query.dirty });
    let deploy = Deploy {
        context: Box::new(DeployContext { origin: DeployOrigin::Http, commit, ..DeployContext::default() }),
        only,
        prune: query.prune,
        replace: query.replace,
        if_generation: query.if_generation,
        allow_empty_volumes: query.allow_empty_volumes,
        // The body has the whole project, so no service is omitted. `None` would mean that this is unknown.
        omitted: Some(Default::default()),
        ..Deploy::new(project.clone())
    };

    let request = if query.dry_run { Request::Plan(deploy) } else { Request::Deploy(deploy) };
    let response = match (input.call(request).await, file) {
        (Ok(response), _) => response,
        (Err(refused), Some(file)) => return Err(Problem::from(refused).with_conflict_locations(&file, &project)),
        (Err(refused), None) => return Err(refused.into()),
    };
    if query.wait {
        return Box::pin(respond_with_result(&input.core, label, response)).await;
    }
    json_response(response)
}

/// Also returns the file if the body is TOML, so that an error can name its line.
fn parse_project(headers: &HeaderMap, label: &Label, body: &[u8]) -> Result<(Project, Option<SourceFile>), Problem> {
    let (project, file) = if is_json(headers) {
        let ValidProject(project) = json(body)?;
        (project, None)
    } else {
        let file = source_file("service.toml", body)?;
        (toml::project(&file, label).map_err(Problem::invalid_file)?, Some(file))
    };

    if project.name != *label {
        let message = format!("the body specifies project {}, but the path specifies {label}", project.name);
        return Err(invalid_request(message, Some("specify the same project in both")).into());
    }
    Ok((project, file))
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
struct RollbackQuery {
    #[serde(default)]
    allow_empty_volumes: bool,
    #[serde(default)]
    wait: bool,
}

pub async fn roll_back(input: Input) -> HttpResult {
    let project: Label = input.path("project")?;
    let RollbackQuery { allow_empty_volumes, wait } = input.query()?;

    let response = input.call(Request::RollbackProject { project: project.clone(), allow_empty_volumes }).await?;
    if wait {
        return Box::pin(respond_with_result(&input.core, project, response)).await;
    }
    json_response(response)
}

/// Waits until the deploy in the response has finished. The body has the same form whatever the status is, because the
/// deploy has been applied. It has no result if the wait ends early.
async fn respond_with_result(core: &Core, project: Label, response: Response) -> HttpResult {
    let Response::Deployed { generation, outcome, .. } = response else { return json_response(response) };
    let deploy = AppliedDeploy { project, generation, outcome };

    let result = tokio::select! {
        result = wait_for_result(core, &deploy) => result.ok(),
        () = core.leadership_lost() => None,
        () = sleep(WAIT_MAX) => None,
    };
    // A client that repeats requests after a server error must not repeat a deploy that has failed.
    let status = match result.as_ref().map(|result| result.status) {
        Some(DeployStatus::Succeeded) => StatusCode::OK,
        Some(DeployStatus::Failed) => StatusCode::UNPROCESSABLE_ENTITY,
        Some(DeployStatus::Superseded) => StatusCode::CONFLICT,
        None => StatusCode::GATEWAY_TIMEOUT,
    };

    let mut response =
        json_response(Response::Deployed { generation, outcome: deploy.outcome, result: result.map(Box::new) })?;
    *response.status_mut() = status;
    Ok(response)
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct NewPreview {
    name: Label,
    lifetime_secs: Option<u64>,
    /// Each service that can sleep does so after this many seconds without a request or a connection.
    sleep_after_secs: Option<u64>,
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

pub fn put_preview(input: &Input, body: &[u8]) -> RequestResult {
    let from = input.path("project")?;
    let NewPreview { name, lifetime_secs, sleep_after_secs, images, schedules, secrets: values, inherit, with_data } =
        json(body)?;

    let mut secrets = Vec::new();
    for (name, value) in values {
        secrets.push(SetSecret { name: secret::parse_name(None, &name)?, value });
    }
    let lifetime = lifetime_secs.map_or(LIFETIME, Duration::from_secs);
    let sleep_after = sleep_after_secs.map(Duration::from_secs);
    let params = PreviewParams { from, name, lifetime, images, schedules, sleep_after };
    Ok(Request::PutPreview(PreviewRequest { params, secrets, inherit, with_data }))
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Digests {
    #[cfg_attr(test, schemars(with = "Vec<orca_model::schema::Digest>"))]
    digests: Vec<String>,
}

pub fn missing_modules(_: &Input, body: &[u8]) -> RequestResult {
    let Digests { digests } = json(body)?;
    Ok(Request::MissingModules { digests })
}

/// The body is streamed, so the usual size limit does not apply. The upload has its own limit.
pub async fn put_module(input: Input, mut body: BodyStream) -> HttpResult {
    let digest = input.path("digest")?;
    let content_length = input.headers.get(header::CONTENT_LENGTH).and_then(|value| value.to_str().ok());
    let size = content_length.and_then(|text| text.parse().ok());
    let size = size.ok_or_else(|| invalid_request("send a module with its Content-Length".to_owned(), None))?;

    let Reply::Upload(mut upload) = input.dispatch(Request::PutModule { digest, size }).await? else {
        return Err(unexpected_reply().into());
    };
    while let Some(bytes) = body.next().await? {
        upload.push(&bytes).await.map_err(blob_refusal)?;
    }
    json_response(store_module(&input.core, *upload).await?)
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct SettingsQuery {
    #[serde(default)]
    dry_run: bool,
    #[serde(default)]
    remove_settings: bool,
}

pub fn set_settings(input: &Input, body: &[u8]) -> RequestResult {
    let SettingsQuery { dry_run, remove_settings } = input.query()?;
    let settings = if is_json(&input.headers) {
        json(body)?
    } else {
        toml::settings(&source_file("cluster.toml", body)?).map_err(Problem::invalid_file)?
    };
    Ok(match (dry_run, remove_settings) {
        (true, false) => Request::PlanSettings(settings),
        (false, false) => Request::SetSettings(settings),
        (true, true) => Request::PlanSettingsRemoval(settings),
        (false, true) => Request::RemoveSettings(settings),
    })
}

pub fn is_json(headers: &HeaderMap) -> bool {
    let media = headers.get(header::CONTENT_TYPE).and_then(|media| media.to_str().ok()).unwrap_or_default();
    media.starts_with(JSON)
}

fn source_file(name: &str, body: &[u8]) -> Result<SourceFile, Problem> {
    match str::from_utf8(body) {
        Ok(text) => Ok(SourceFile { name: name.to_owned(), text: text.to_owned() }),
        Err(error) => Err(invalid_request(format!("the body is not text: {error}"), None).into()),
    }
}
