//! The route table. Each entry has a path, its description for the OpenAPI document, and the request that it sends to
//! the dispatcher.
//!
//! Most handlers are made with [`send`] or [`send_body`], from a function that builds the [`Request`]. The methods that
//! are chained to an entry, such as `query`, `accepts` and `returns`, describe it in the OpenAPI document.

#[cfg(test)]
mod document;
#[cfg(test)]
mod schema;

use std::sync::Arc;

use axum::handler::Handler;
use axum::http::{Method, header};
use axum::response::{IntoResponse as _, Response};
use axum::routing::{self, MethodRouter};
use orca_model::collections::SortedSet;
use orca_model::state::Availability;
use orca_wire::message::client::Request;
use orca_wire::message::volume::VolumeRequest;

use super::body::{JSON, NDJSON, TEXT};
use super::delivery;
use super::handler::{cluster, log_search, project, secret, send, send_body, service, storage};
use super::input::json;
use crate::core::Core;

/// One method on one path. Types are written as `string`, `integer`, `boolean`, `any`, the name of a schema, or
/// `[type]` for an array.
#[cfg_attr(not(test), allow(dead_code, reason = "a test generates the OpenAPI document from these fields"))]
pub struct Route {
    pub method: Method,
    pub path: &'static str,
    pub handler: MethodRouter<Arc<Core>>,
    pub summary: &'static str,
    /// The name, type and description of each query parameter.
    pub query: &'static [(&'static str, &'static str, &'static str)],
    /// The description of the request body.
    pub body: Option<&'static str>,
    /// The media types of the request body, each with its payload type.
    pub request_types: &'static [(&'static str, &'static str)],
    /// The response's media type and payload type. For line-delimited responses, the type of each line.
    pub response: (&'static str, &'static str),
    /// Whether the route is served without a token.
    pub is_public: bool,
    /// Whether requests are authenticated by a signature instead of a token.
    pub is_signed: bool,
}

const TOML: &str = "application/toml";

impl Route {
    fn new(method: Method, path: &'static str, summary: &'static str, handler: MethodRouter<Arc<Core>>) -> Route {
        // Most routes change something, and respond with the schema `Changed`.
        let response = (JSON, "Changed");
        Route {
            method,
            path,
            handler,
            summary,
            query: &[],
            body: None,
            request_types: &[],
            response,
            is_public: false,
            is_signed: false,
        }
    }

    fn get<H: Handler<T, Arc<Core>>, T: 'static>(path: &'static str, summary: &'static str, handler: H) -> Route {
        Route::new(Method::GET, path, summary, routing::get(handler))
    }

    fn post<H: Handler<T, Arc<Core>>, T: 'static>(path: &'static str, summary: &'static str, handler: H) -> Route {
        Route::new(Method::POST, path, summary, routing::post(handler))
    }

    fn put<H: Handler<T, Arc<Core>>, T: 'static>(path: &'static str, summary: &'static str, handler: H) -> Route {
        Route::new(Method::PUT, path, summary, routing::put(handler))
    }

    fn delete<H: Handler<T, Arc<Core>>, T: 'static>(path: &'static str, summary: &'static str, handler: H) -> Route {
        Route::new(Method::DELETE, path, summary, routing::delete(handler))
    }

    fn query(self, query: &'static [(&'static str, &'static str, &'static str)]) -> Route {
        Route { query, ..self }
    }

    fn accepts(self, description: &'static str, request_types: &'static [(&'static str, &'static str)]) -> Route {
        Route { body: Some(description), request_types, ..self }
    }

    /// Overrides the default response type, which is the result of a change.
    fn returns(self, payload_type: &'static str) -> Route {
        Route { response: (self.response.0, payload_type), ..self }
    }

    /// Declares that the response is a stream with one JSON value on each line.
    fn ndjson(self) -> Route {
        Route { response: (NDJSON, self.response.1), ..self }
    }

    fn plain_text(self) -> Route {
        Route { response: (TEXT, "string"), ..self }
    }

    fn without_token(self) -> Route {
        Route { is_public: true, ..self }
    }

    fn with_signature(self) -> Route {
        Route { is_signed: true, ..self }
    }
}

/// Serves the committed document. A test in `document.rs` keeps it up to date.
async fn openapi() -> Response {
    ([(header::CONTENT_TYPE, JSON)], include_str!("route/openapi.json")).into_response()
}

pub fn routes() -> Vec<Route> {
    let mut routes = status_routes();
    routes.extend(service_routes());
    routes.extend(domain_routes());
    routes.extend(project_routes());
    routes.extend(cluster_routes());
    routes.extend(credential_routes());
    routes.extend(webhook_routes());
    routes.extend(diagnosis_routes());
    routes.extend(job_routes());
    routes.extend(storage_routes());
    routes.extend(operation_routes());
    routes
}

fn status_routes() -> Vec<Route> {
    vec![
        Route::get("/api/v1/health", "Check that the store works and a leader is known.", cluster::health)
            .returns("Health")
            .without_token(),
        Route::get("/api/v1/openapi.json", "Get this OpenAPI document.", openapi).returns("any").without_token(),
        Route::get("/metrics", "Get Prometheus metrics.", cluster::show_metrics).plain_text(),
        Route::get(
            "/api/v1/whoami",
            "Show the name and permissions of the caller's token.",
            send(|_| Ok(Request::Whoami)),
        )
        .returns("Whoami"),
        Route::get("/api/v1/status", "Get the status of the cluster.", send(|_| Ok(Request::Status { service: None })))
            .returns("Status"),
    ]
}

fn service_routes() -> Vec<Route> {
    vec![
        Route::get("/api/v1/services", "List services.", service::list).returns("[ServiceStatus]"),
        Route::get("/api/v1/services/{project}/{service}", "Get the status of a service.", service::status)
            .returns("ServiceStatus"),
        Route::delete("/api/v1/services/{project}/{service}", "Remove a service.", send(service::remove)).query(&[(
            "volumes",
            "boolean",
            "remove its volumes too, with all their data",
        )]),
        Route::get(
            "/api/v1/services/{project}/{service}/why",
            "Diagnose a service and suggest a fix.",
            send(|input| Ok(Request::Why { service: input.service()? })),
        )
        .returns("Why"),
        Route::get(
            "/api/v1/services/{project}/{service}/history",
            "List the revisions and rollouts of a service.",
            send(|input| Ok(Request::History { service: input.service()? })),
        )
        .returns("History"),
        Route::get(
            "/api/v1/services/{project}/{service}/spec",
            "Get the specification of the current revision.",
            send(|input| Ok(Request::Spec { service: input.service()? })),
        )
        .returns("Spec"),
        Route::get(
            "/api/v1/services/{project}/{service}/progress",
            "Stream status changes of a service.",
            service::progress,
        )
        .returns("Progress")
        .ndjson(),
        Route::get(
            "/api/v1/services/{project}/{service}/logs",
            "Get the logs of a service's replicas, ordered by time.",
            service::logs,
        )
        .query(&[
            ("replica", "integer", "only this replica, even if it no longer exists"),
            ("since", "integer", "only lines from this time on, in milliseconds since the Unix epoch"),
            ("tail", "integer", "return only the last N lines"),
            ("follow", "boolean", "keep streaming new lines"),
            ("grep", "string", "only lines that contain this text"),
        ])
        .returns("LogLine")
        .ndjson(),
        Route::get(
            "/api/v1/logs",
            "Search the output of services, their requests, or the log of a node.",
            send(log_search::search),
        )
        .query(&[
            ("project", "Label", "all services of this project; the default is every service that the token may read"),
            ("services", "string", "these services, as `project/service`, separated by commas"),
            ("replica", "integer", "only this replica of the service"),
            ("requests", "boolean", "search requests instead of output"),
            ("status", "string", "only requests with these statuses, such as `404,5xx`"),
            ("node", "string", "search the log of this node instead; admins only"),
            ("since", "integer", "only lines from this time on, in milliseconds since the Unix epoch"),
            ("until", "integer", "only lines before this time"),
            ("tail", "integer", "return only the last N matches of each service"),
            ("follow", "boolean", "keep streaming new lines"),
            ("grep", "string", "only lines that contain this text"),
            ("regex", "string", "only lines that match this regular expression"),
            ("ignore_case", "boolean", "ignore case in `grep` and `regex`"),
            ("before", "integer", "context lines before each match"),
            ("after", "integer", "context lines after each match"),
        ])
        .returns("LogRecord")
        .ndjson(),
        Route::post(
            "/api/v1/services/{project}/{service}/scale",
            "Change the number of replicas.",
            send_body(service::scale),
        )
        .accepts("`{\"replicas\": 3}`", &[(JSON, "Scaling")]),
        Route::post(
            "/api/v1/services/{project}/{service}/stop",
            "Stop a service and keep its specification.",
            send(|input| Ok(Request::Stop { service: input.service()? })),
        ),
        Route::post(
            "/api/v1/services/{project}/{service}/start",
            "Start a stopped service.",
            send(|input| Ok(Request::Start { service: input.service()? })),
        ),
        Route::post(
            "/api/v1/services/{project}/{service}/maintenance/on",
            "Turn on the maintenance page of a service.",
            send(|input| Ok(Request::SetMaintenance { service: input.service()?, enabled: true })),
        ),
        Route::post(
            "/api/v1/services/{project}/{service}/maintenance/off",
            "Turn off the maintenance page of a service.",
            send(|input| Ok(Request::SetMaintenance { service: input.service()?, enabled: false })),
        ),
        Route::post(
            "/api/v1/services/{project}/{service}/standby/switchover",
            "Start a switchover to the standby. `standby` in the service's status shows the result.",
            service::switch_over,
        ),
        Route::post(
            "/api/v1/services/{project}/{service}/standby/force-promotion",
            "Promote the standby of a primary that is down, although it may lack commits.",
            service::force_promotion,
        ),
        Route::post(
            "/api/v1/services/{project}/{service}/restart",
            "Replace the replicas with new ones of the same revision.",
            send(|input| Ok(Request::Restart { service: input.service()? })),
        ),
        Route::post(
            "/api/v1/services/{project}/{service}/redeploy",
            "Pull the image again and replace the replicas.",
            send(|input| Ok(Request::Redeploy { service: input.service()?, also: SortedSet::new() })),
        ),
        Route::post(
            "/api/v1/services/{project}/{service}/promote",
            "Promote the canary.",
            send(|input| Ok(Request::Promote { service: input.service()?, confirmed: None })),
        ),
        Route::post(
            "/api/v1/services/{project}/{service}/rollback",
            "Roll back to the previous revision, or to a given one.",
            send_body(service::roll_back),
        )
        .accepts("empty, or `{\"to\": 3}`", &[(JSON, "Rollback")]),
    ]
}

/// Deploys, previews and Wasm modules.
fn domain_routes() -> Vec<Route> {
    const DOMAIN: &str = "/api/v1/services/{project}/{service}/domains/{host}";

    #[derive(serde::Deserialize)]
    struct AddQuery {
        #[serde(default, rename = "move")]
        may_move: bool,
    }

    vec![
        Route::get(
            "/api/v1/services/{project}/{service}/domains",
            "List the domains that are attached to a service.",
            send(|input| Ok(Request::ListDomains { service: Some(input.service()?), host: None })),
        )
        .returns("Domains"),
        Route::get(
            DOMAIN,
            "Show the state of an attached domain. The list has one element.",
            send(|input| Ok(Request::ListDomains { service: Some(input.service()?), host: Some(input.path("host")?) })),
        )
        .returns("Domains"),
        Route::put(
            DOMAIN,
            "Attach a domain to a service. If it is attached and not active, check it again now.",
            send(|input| {
                let AddQuery { may_move } = input.query()?;
                Ok(Request::AddDomains { service: input.service()?, hosts: vec![input.path("host")?], may_move })
            }),
        )
        .query(&[("move", "boolean", "Take it over from a service of the project that serves the same path.")])
        .returns("Domains"),
        Route::delete(
            DOMAIN,
            "Detach a domain from a service.",
            send(|input| Ok(Request::RemoveDomains { service: input.service()?, hosts: vec![input.path("host")?] })),
        ),
    ]
}

fn project_routes() -> Vec<Route> {
    const DEPLOY: &[(&str, &str, &str)] = &[
        ("only", "string", "only these services: `api,web`"),
        ("prune", "boolean", "also remove services of the project that are not in the file"),
        ("replace", "boolean", "replace a running rollout"),
        ("if_generation", "integer", "refuse if the cluster has changed since this generation"),
        ("allow_empty_volumes", "boolean", "continue even if a service would start without its data"),
        ("dry_run", "boolean", "show the changes without applying them"),
        (
            "wait",
            "boolean",
            "wait up to 10 minutes for the rollouts and jobs, and return `result`; the status is 422 if they fail, 409 if a later change replaces them, and 504 without a result",
        ),
        ("commit", "string", "the Git commit of the file, for the history"),
        ("dirty", "boolean", "the file differs from that commit"),
    ];
    const PROJECT_ROLLBACK: &[(&str, &str, &str)] = &[
        ("allow_empty_volumes", "boolean", "continue even if a service would start without its data"),
        (
            "wait",
            "boolean",
            "wait up to 10 minutes for the rollouts and jobs, and return `result`; the status is 422 if they fail, 409 if a later change replaces them, and 504 without a result",
        ),
    ];
    vec![
        Route::put("/api/v1/projects/{project}", "Deploy a project.", project::deploy)
            .query(DEPLOY)
            .accepts("a service.toml, or a project", &[(TOML, "string"), (JSON, "Project")])
            .returns("Deployed"),
        Route::post("/api/v1/projects/{project}/rollback", "Undo the project's last deploy.", project::roll_back)
            .query(PROJECT_ROLLBACK)
            .returns("Deployed"),
        Route::get("/api/v1/previews", "List preview environments.", send(|_| Ok(Request::Previews)))
            .returns("Previews"),
        Route::post(
            "/api/v1/projects/{project}/previews",
            "Create a preview of a project, or update it and extend its lifetime.",
            send_body(project::put_preview),
        )
        .accepts("`{\"name\": \"pr-123\", \"images\": {\"api\": \"myorg/api:pr-123\"}}`", &[(JSON, "NewPreview")])
        .returns("Previewed"),
        Route::delete(
            "/api/v1/previews/{project}",
            "Remove a preview with its volumes.",
            send(|input| Ok(Request::RemovePreview { project: input.path("project")? })),
        ),
        Route::post(
            "/api/v1/modules/missing",
            "List the given modules that have not been uploaded.",
            send_body(project::missing_modules),
        )
        .accepts("`{\"digests\": [\"<hex SHA-256>\"]}`", &[(JSON, "Digests")])
        .returns("Digests"),
        Route::put("/api/v1/modules/{digest}", "Upload a module.", project::put_module)
            .accepts("the module's bytes; the digest is their SHA-256 in hexadecimal", &[("application/wasm", "any")]),
    ]
}

/// Settings, nodes and events.
fn cluster_routes() -> Vec<Route> {
    vec![
        Route::put("/api/v1/settings", "Replace the cluster's settings.", send_body(project::set_settings))
            .accepts("a cluster.toml, or settings", &[(TOML, "string"), (JSON, "Settings")])
            .query(&[
                ("dry_run", "boolean", "show the changes without applying them"),
                ("remove_settings", "boolean", "allow the removal of backups, notifications, registry logins or ACME"),
            ]),
        Route::get("/api/v1/nodes", "List nodes.", send(|_| Ok(Request::Nodes))).returns("Nodes"),
        Route::post(
            "/api/v1/nodes/{node}/drain",
            "Start moving all replicas off a node.",
            send(|input| cluster::set_availability(input, Availability::Drain)),
        ),
        Route::post(
            "/api/v1/nodes/{node}/undrain",
            "Let a drained node accept replicas again.",
            send(|input| cluster::set_availability(input, Availability::Serve)),
        ),
        Route::get("/api/v1/events", "List events, oldest first.", send(cluster::events))
            .query(&[
                ("project", "Label", "only events for services of this project"),
                ("service", "ServiceName", "only events for this service, as project/service"),
                ("since", "integer", "only lines from this time on, in milliseconds since the Unix epoch"),
                ("last", "integer", "return only the last N events"),
                ("follow", "boolean", "keep streaming new events"),
            ])
            .returns("Event")
            .ndjson(),
    ]
}

/// Secrets, tokens and certificates.
fn credential_routes() -> Vec<Route> {
    const PROJECT: &[(&str, &str, &str)] =
        &[("project", "Label", "only this project; if omitted, the global scope or all projects")];
    vec![
        Route::get(
            "/api/v1/secrets",
            "List the names and versions of secrets, without their values.",
            send(secret::list),
        )
        .query(PROJECT)
        .returns("Secrets"),
        Route::put(
            "/api/v1/secrets/{name}",
            "Set a secret that every project can use.",
            send_body(|input, value| Ok(secret::set(secret::global_name(input)?, value))),
        )
        .accepts("the raw value", &[(TEXT, "string")]),
        Route::delete(
            "/api/v1/secrets/{name}",
            "Remove a global secret.",
            send(|input| Ok(Request::RemoveSecret { name: secret::global_name(input)? })),
        ),
        Route::post(
            "/api/v1/secrets/{name}/restore",
            "Exchange the value of a global secret and its previous value.",
            send(|input| Ok(Request::RestoreSecret { name: secret::global_name(input)? })),
        ),
        Route::put(
            "/api/v1/settings/secrets/{name}",
            "Set a secret that only the settings can use.",
            send_body(|input, value| Ok(secret::set(secret::settings_name(input)?, value))),
        )
        .accepts("the raw value", &[(TEXT, "string")]),
        Route::delete(
            "/api/v1/settings/secrets/{name}",
            "Remove a settings secret.",
            send(|input| Ok(Request::RemoveSecret { name: secret::settings_name(input)? })),
        ),
        Route::post(
            "/api/v1/settings/secrets/{name}/restore",
            "Exchange the value of a settings secret and its previous value.",
            send(|input| Ok(Request::RestoreSecret { name: secret::settings_name(input)? })),
        ),
        Route::put(
            "/api/v1/projects/{project}/secrets/{name}",
            "Set a secret of a project.",
            send_body(|input, value| Ok(secret::set(secret::project_name(input)?, value))),
        )
        .accepts("the raw value", &[(TEXT, "string")]),
        Route::delete(
            "/api/v1/projects/{project}/secrets/{name}",
            "Remove a secret.",
            send(|input| Ok(Request::RemoveSecret { name: secret::project_name(input)? })),
        ),
        Route::post(
            "/api/v1/projects/{project}/secrets/{name}/restore",
            "Exchange the value of a secret and its previous value.",
            send(|input| Ok(Request::RestoreSecret { name: secret::project_name(input)? })),
        ),
        Route::post(
            "/api/v1/data-keys",
            "Re-encrypt the secrets of a scope with a new data key.",
            send(secret::rotate),
        )
        .query(PROJECT),
        Route::get(
            "/api/v1/tokens",
            "List tokens and open join tokens, without their secrets.",
            send(|_| Ok(Request::ListTokens)),
        )
        .returns("Tokens"),
        Route::post(
            "/api/v1/tokens",
            "Create a token. Its value is returned only in this response.",
            send_body(|_, body| Ok(Request::CreateToken(json(body)?))),
        )
        .accepts(
            "`{\"name\": \"ci\", \"role\": \"deployer\", \"project\": [\"shop\", \"blog\"], \"expires\": null}`",
            &[(JSON, "NewToken")],
        )
        .returns("Token"),
        Route::delete(
            "/api/v1/tokens/{id}",
            "Revoke a token or a join token, with immediate effect.",
            send(|input| Ok(Request::RevokeToken { id: input.path("id")? })),
        ),
        Route::get("/api/v1/certificates", "List TLS certificates by host.", send(|_| Ok(Request::Certificates)))
            .returns("Certificates"),
        Route::post(
            "/api/v1/certificates/{host}/retry",
            "Order this host's certificate now.",
            send(|input| Ok(Request::RetryCertificates { host: Some(input.path("host")?) })),
        ),
    ]
}

fn webhook_routes() -> Vec<Route> {
    vec![
        Route::get("/api/v1/webhooks", "List webhooks, without their secrets.", send(|_| Ok(Request::ListWebhooks)))
            .returns("Webhooks"),
        Route::post(
            "/api/v1/webhooks",
            "Create a webhook that deploys on a push to a Git repository, or creates previews for pull requests.",
            send_body(|_, body| Ok(Request::AddWebhook(Box::new(json(body)?)))),
        )
        .accepts(
            "`{\"repo\": \"myorg/infra\", \"service_name\": \"infra\", \"branch\": \"main\", \"infra\": true}`; \
                 without `infra`, a push redeploys the service",
            &[(JSON, "NewWebhook")],
        )
        .returns("Webhook"),
        Route::delete(
            "/api/v1/webhooks/{id}",
            "Remove a webhook, by its id or name.",
            send(|input| Ok(Request::RemoveWebhook { webhook: input.path("id")? })),
        ),
        Route::post(
            "/api/v1/webhooks/{id}/confirm",
            "Let a service's admin webhook deploy it as an admin of the cluster.",
            send(|input| Ok(Request::ConfirmWebhook { webhook: input.path("id")? })),
        ),
        Route::post(
            "/api/v1/webhooks/{id}/test",
            "Show the changes that a push would apply.",
            send(cluster::test_webhook),
        )
        .query(&[("deploy", "boolean", "deploy, even if the branch has no new commits")])
        .returns("WebhookTest"),
        Route::post(
            "/api/v1/webhooks/{id}/deliveries",
            "Receive a webhook delivery from a Git host.",
            delivery::deliver,
        )
        .accepts(
            "the signed payload from GitHub, Gitea, Forgejo or GitLab, or Docker Hub's with `?token=SECRET`",
            &[(JSON, "any")],
        )
        .returns("any")
        .with_signature(),
    ]
}

/// Checks of the cluster, and requests in natural language.
fn diagnosis_routes() -> Vec<Route> {
    vec![
        Route::post(
            "/api/v1/notify/test",
            "Send a test message to all notification channels.",
            send(|_| Ok(Request::TestNotify)),
        )
        .returns("Findings"),
        Route::get("/api/v1/doctor", "Run the server's health checks.", send(|_| Ok(Request::Doctor)))
            .returns("Findings"),
        Route::post(
            "/api/v1/ask",
            "Diagnose a problem from a natural-language question.",
            send_body(|_, body| Ok(Request::Ask(Box::new(json(body)?)))),
        )
        .accepts(
            "`{\"question\": \"why is api down\"}`; without a question, reports the current problems",
            &[(JSON, "Question")],
        )
        .returns("Answered"),
        Route::post(
            "/api/v1/generate",
            "Generate a service.toml from a description.",
            send_body(|_, body| Ok(Request::Generate(json(body)?))),
        )
        .accepts(
            "`{\"wanted\": \"postgres and a web app on example.com\", \"project\": \"shop\"}`",
            &[(JSON, "Wanted")],
        )
        .returns("Generated"),
    ]
}

fn job_routes() -> Vec<Route> {
    vec![
        Route::get(
            "/api/v1/jobs",
            "List jobs, and services that have run a one-off or release command.",
            send(|_| Ok(Request::Attempts { service: None })),
        )
        .returns("Jobs"),
        Route::post(
            "/api/v1/services/{project}/{service}/run",
            "Start a job or a one-off command.",
            send_body(service::run),
        )
        .accepts("empty for a job, or `{\"command\": [\"./migrate\"]}`", &[(JSON, "NewRun")])
        .returns("Run"),
        Route::get(
            "/api/v1/services/{project}/{service}/attempts",
            "List the recent attempts of a job or a service, with their results.",
            service::attempts,
        )
        .returns("ServiceAttempts"),
        Route::post(
            "/api/v1/services/{project}/{service}/attempts/{attempt}/stop",
            "Stop an attempt that is active.",
            send(|input| Ok(Request::StopAttempt { service: input.service()?, attempt: input.path("attempt")? })),
        ),
    ]
}

fn operation_routes() -> Vec<Route> {
    vec![
        Route::get(
            "/api/v1/operations",
            "List active and recently finished operations.",
            send(|_| Ok(Request::Operations)),
        )
        .returns("Operations"),
        Route::get(
            "/api/v1/operations/{operation}/progress",
            "Stream the progress of an operation until it finishes.",
            send(|input| Ok(Request::WatchOperation { id: cluster::operation_id(input)? })),
        )
        .returns("OperationSummary")
        .ndjson(),
        Route::get(
            "/api/v1/operations/{operation}/output",
            "Stream the build logs, plans and results of a push until it finishes.",
            send(|input| Ok(Request::PushOutput { id: cluster::operation_id(input)?, follow: true })),
        )
        .returns("PushEntry")
        .ndjson(),
        Route::post(
            "/api/v1/operations/{operation}/cancel",
            "Start to cancel an operation.",
            send(|input| Ok(Request::CancelOperation { id: cluster::operation_id(input)? })),
        ),
    ]
}

fn storage_routes() -> Vec<Route> {
    const EXCLUDE: &str = "empty, or `{\"exclude\": [\"cache\"]}`";
    vec![
        Route::get("/api/v1/backups", "List backups by volume.", send(|_| Ok(Request::Backups))).returns("BackupList"),
        Route::post(
            "/api/v1/backups",
            "Back up all volumes and the cluster state.",
            send_body(|input, body| storage::back_up(input, None, body)),
        )
        .accepts(EXCLUDE, &[(JSON, "NewBackup")])
        .returns("BackupStep")
        .ndjson(),
        Route::post(
            "/api/v1/backups/drill",
            "Test the restore of all newest backups.",
            send(|_| Ok(Request::DrillBackups { service: None })),
        )
        .returns("BackupStep")
        .ndjson(),
        Route::post("/api/v1/backups/repair", "Repair the backup repository.", send(|_| Ok(Request::RepairBackups)))
            .returns("BackupStep")
            .ndjson(),
        Route::post(
            "/api/v1/services/{project}/{service}/backups",
            "Back up a service's volumes.",
            send_body(|input, body| storage::back_up(input, Some(input.service()?), body)),
        )
        .accepts(EXCLUDE, &[(JSON, "NewBackup")])
        .returns("BackupStep")
        .ndjson(),
        Route::post(
            "/api/v1/services/{project}/{service}/backups/drill",
            "Test the restore of a service's newest backup.",
            send(|input| Ok(Request::DrillBackups { service: Some(input.service()?) })),
        )
        .returns("BackupStep")
        .ndjson(),
        Route::post(
            "/api/v1/services/{project}/{service}/backups/restore",
            "Replace a service's volumes with a backup.",
            send_body(storage::restore),
        )
        .accepts("empty for the newest backup, or `{\"snapshot\": \"4f2a9c1d\"}`", &[(JSON, "NewRestore")])
        .returns("BackupStep")
        .ndjson(),
        Route::post(
            "/api/v1/volumes/{project}/{volume}/restore",
            "Restore the backup of a volume, or one path of it, into that volume or another one.",
            send_body(storage::restore_volume),
        )
        .accepts("empty for the newest backup, or `{\"into\": \"staging/data\"}`", &[(JSON, "NewVolumeRestore")])
        .returns("BackupStep")
        .ndjson(),
        Route::get(
            "/api/v1/volumes",
            "List volumes with their retained copies.",
            send(|_| Ok(Request::Volume(VolumeRequest::List))),
        )
        .returns("Volumes"),
        Route::delete(
            "/api/v1/volumes/{project}/{volume}",
            "Delete an unused volume or retained copies, with their data.",
            storage::remove_volume,
        )
        .query(&[
            ("retained", "boolean", "delete only retained copies"),
            ("node", "string", "with `retained`: only the copies on this node"),
            ("generation", "integer", "with `retained`: only the copies of this generation"),
            ("copy", "string", "delete only the copy with this ID"),
        ]),
        Route::post(
            "/api/v1/volumes/{project}/{volume}/rename",
            "Rename a volume, keeping its data and backups.",
            send_body(storage::rename_volume),
        )
        .accepts("`{\"to\": \"pgdata\"}`", &[(JSON, "VolumeRename")]),
        Route::post(
            "/api/v1/volumes/{project}/{volume}/use",
            "Make another copy of a volume current, and restart its services on it.",
            send_body(storage::use_copies),
        )
        .accepts("`{\"copies\": [\"copy-1f3a9c07\"]}`", &[(JSON, "CopySelection")]),
        Route::post(
            "/api/v1/volumes/{project}/{volume}/move",
            "Move a volume to another node, with its services and their other volumes.",
            storage::move_volume,
        )
        .accepts("empty, or `{\"to\": \"node-2\"}`", &[(JSON, "NewMove")])
        .returns("MoveStep")
        .ndjson(),
    ]
}
