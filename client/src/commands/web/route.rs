//! The routes of the dashboard. They list everything that a browser can read or change, which includes no secret, token
//! or key. The parameters of a change are in the path, so no request body is read.

use hyper::Method;
use orca_model::id::{Label, OperationId, Revision, ServiceName};
use orca_model::state::Availability;
use orca_model::status::metrics::{MetricPeriod, MetricSubject};
use orca_presentation::Change;
use orca_wire::message::client::Request;

use crate::commands::dashboard::change_request;

const JAVASCRIPT_TYPE: &str = "text/javascript; charset=utf-8";

macro_rules! asset {
    ($name:literal, $content_type:expr) => {
        Asset { name: $name, content_type: $content_type, text: include_str!(concat!("../../../web/src/", $name)) }
    };
}

static ASSETS: [Asset; 14] = [
    asset!("index.html", "text/html; charset=utf-8"),
    asset!("icon.svg", "image/svg+xml"),
    asset!("style.css", "text/css; charset=utf-8"),
    asset!("actions.js", JAVASCRIPT_TYPE),
    asset!("api.js", JAVASCRIPT_TYPE),
    asset!("blocks.js", JAVASCRIPT_TYPE),
    asset!("configuration.js", JAVASCRIPT_TYPE),
    asset!("details.js", JAVASCRIPT_TYPE),
    asset!("dom.js", JAVASCRIPT_TYPE),
    asset!("filter.js", JAVASCRIPT_TYPE),
    asset!("logs.js", JAVASCRIPT_TYPE),
    asset!("main.js", JAVASCRIPT_TYPE),
    asset!("pages.js", JAVASCRIPT_TYPE),
    asset!("plots.js", JAVASCRIPT_TYPE),
];

/// A file of `client/web/src`.
#[derive(Debug)]
pub struct Asset {
    name: &'static str,
    pub content_type: &'static str,
    pub text: &'static str,
}

#[derive(Debug)]
pub enum Route {
    Asset(&'static Asset),
    /// Exchanges the code in the dashboard's sign-in link for a session key.
    SignIn,
    Identity,
    Read(Resource),
    /// The search is in the query string.
    Logs(LogScope),
    Change(Box<Request>),
}

/// The contents of a page, or of a part of one.
#[derive(Debug)]
pub enum Resource {
    Overview,
    Nodes,
    Node(String),
    Jobs,
    Events(Option<ServiceName>),
    Backups,
    Certificates,
    Operations,
    Push(OperationId),
    Webhooks,
    Metrics(MetricSubject, MetricPeriod),
    Service(ServiceName),
    History(ServiceName),
    /// Without `revision`, the current one. It is compared with `base`.
    Configuration {
        service: ServiceName,
        revision: Option<Revision>,
        base: Option<Revision>,
    },
    /// The dry run of a rollback.
    Rollback(ServiceName, Option<Revision>),
}

#[derive(Debug, PartialEq, Eq)]
pub enum LogScope {
    AllServices,
    Service(ServiceName),
    /// Orca's own log.
    Node(String),
}

impl Route {
    pub fn parse(method: &Method, path: &str) -> Option<Route> {
        let segments: Vec<&str> = path.strip_prefix('/')?.split('/').collect();
        match (method.as_str(), segments.as_slice()) {
            ("GET", [""]) => find_asset("index.html"),
            ("GET", [name]) => find_asset(name),
            ("POST", ["api", "session"]) => Some(Route::SignIn),
            ("GET", ["api", "identity"]) => Some(Route::Identity),
            ("GET", ["api", rest @ ..]) => log_scope(rest).map(Route::Logs).or_else(|| resource(rest).map(Route::Read)),
            ("POST", ["api", rest @ ..]) => change(rest).map(|request| Route::Change(Box::new(request))),
            _ => None,
        }
    }
}

fn find_asset(name: &str) -> Option<Route> {
    ASSETS.iter().find(|asset| asset.name == name).map(Route::Asset)
}

fn log_scope(segments: &[&str]) -> Option<LogScope> {
    match segments {
        ["logs"] => Some(LogScope::AllServices),
        ["services", project, service, "logs"] => service_name(project, service).map(LogScope::Service),
        ["nodes", node, "logs"] => node_name(node).map(LogScope::Node),
        _ => None,
    }
}

fn resource(segments: &[&str]) -> Option<Resource> {
    Some(match segments {
        ["overview"] => Resource::Overview,
        ["jobs"] => Resource::Jobs,
        ["events"] => Resource::Events(None),
        ["backups"] => Resource::Backups,
        ["certificates"] => Resource::Certificates,
        ["operations"] => Resource::Operations,
        ["pushes", id] => Resource::Push(id.parse().ok()?),
        ["webhooks"] => Resource::Webhooks,
        ["metrics", period] => metrics(MetricSubject::Cluster, period)?,
        ["nodes"] => Resource::Nodes,
        ["nodes", node] => Resource::Node(node_name(node)?),
        ["nodes", node, "metrics", period] => metrics(MetricSubject::Node(node_name(node)?), period)?,
        ["services", project, service, rest @ ..] => service_resource(service_name(project, service)?, rest)?,
        _ => return None,
    })
}

fn service_resource(service: ServiceName, segments: &[&str]) -> Option<Resource> {
    Some(match segments {
        [] => Resource::Service(service),
        ["history"] => Resource::History(service),
        ["events"] => Resource::Events(Some(service)),
        ["metrics", period] => metrics(MetricSubject::Service(service), period)?,
        ["configuration", revision, base] => {
            let revision = if *revision == "current" { None } else { Some(revision.parse().ok()?) };
            let base = if *base == "none" { None } else { Some(base.parse().ok()?) };
            Resource::Configuration { service, revision, base }
        }
        ["rollback"] => Resource::Rollback(service, None),
        ["rollback", revision] => Resource::Rollback(service, Some(revision.parse().ok()?)),
        _ => return None,
    })
}

fn metrics(subject: MetricSubject, period: &str) -> Option<Resource> {
    let period = MetricPeriod::ALL.into_iter().find(|known| known.name() == period)?;
    Some(Resource::Metrics(subject, period))
}

fn change(segments: &[&str]) -> Option<Request> {
    Some(match segments {
        ["operations", id, "cancel"] => Request::CancelOperation { id: id.parse().ok()? },
        ["nodes", node, "drain"] => {
            Request::SetNodeAvailability { node: node_name(node)?, availability: Availability::Drain }
        }
        ["nodes", node, "undrain"] => {
            Request::SetNodeAvailability { node: node_name(node)?, availability: Availability::Serve }
        }
        ["services", project, service, rest @ ..] => {
            change_request(service_name(project, service)?, service_change(rest)?)
        }
        _ => return None,
    })
}

fn service_change(segments: &[&str]) -> Option<Change> {
    Some(match segments {
        ["restart"] => Change::Restart,
        ["stop"] => Change::Stop,
        ["start"] => Change::Start,
        ["promote", shown] => Change::Promote { shown: Some(shown.parse().ok()?) },
        ["scale", replicas] => Change::Scale(replicas.parse().ok()?),
        ["rollback", "from", shown] => Change::Rollback { to: None, shown: Some(shown.parse().ok()?) },
        ["rollback", to, "from", shown] => {
            Change::Rollback { to: Some(to.parse().ok()?), shown: Some(shown.parse().ok()?) }
        }
        ["run"] => Change::Run,
        ["runs", attempt, "stop"] => Change::StopAttempt(attempt.parse().ok()?),
        _ => return None,
    })
}

fn service_name(project: &str, service: &str) -> Option<ServiceName> {
    Some(ServiceName::new(project.parse().ok()?, service.parse().ok()?))
}

fn node_name(segment: &str) -> Option<String> {
    segment.parse::<Label>().is_ok().then(|| segment.to_owned())
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    #[test]
    fn every_source_file_is_served() {
        for entry in std::fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("web/src")).unwrap() {
            let path = format!("/{}", entry.unwrap().file_name().to_str().unwrap());
            assert!(matches!(Route::parse(&Method::GET, &path), Some(Route::Asset(_))), "{path} is not in ASSETS");
        }
    }

    #[test]
    fn a_change_needs_post() {
        let actions = [
            "restart",
            "stop",
            "start",
            "promote/2",
            "run",
            "runs/2/stop",
            "scale/3",
            "rollback/from/3",
            "rollback/2/from/3",
        ];
        let paths = actions.map(|action| format!("/api/services/shop/api/{action}"));
        let others = ["/api/operations/op7/cancel", "/api/nodes/n1/drain", "/api/nodes/n1/undrain"];
        for path in paths.iter().map(String::as_str).chain(others) {
            let route = Route::parse(&Method::POST, path);
            assert!(matches!(route, Some(Route::Change(request)) if request.may_change()), "{path}");

            // Other methods have no route, except that a GET of a rollback is its dry run.
            for method in [Method::GET, Method::HEAD, Method::OPTIONS] {
                let route = Route::parse(&method, path);
                assert!(matches!(route, None | Some(Route::Read(Resource::Rollback(..)))), "{method} {path}");
            }
        }
    }

    #[test]
    fn a_service_or_a_node_may_have_the_name_of_a_page() {
        assert!(matches!(Route::parse(&Method::GET, "/api/nodes/logs"), Some(Route::Read(Resource::Node(_)))));
        assert!(matches!(Route::parse(&Method::GET, "/api/services/a/logs"), Some(Route::Read(Resource::Service(_)))));
    }

    #[test]
    fn other_operations_and_invalid_parameters_have_no_route() {
        let operations = [
            "spec",
            "remove",
            "scale",
            "scale/-1",
            "scale/NaN",
            "scale/4294967296",
            "rollback/x",
            "run/sh",
            "metrics/year",
        ];
        let operations = operations.map(|operation| format!("/api/services/shop/api/{operation}"));
        let others = ["", "/../package.json", "/api/secrets", "/api/services/shop", "/api/services/shop/%3Cb%3E"];
        for path in operations.iter().map(String::as_str).chain(others) {
            for method in [Method::GET, Method::POST] {
                assert!(Route::parse(&method, path).is_none(), "{method} {path}");
            }
        }
    }
}
