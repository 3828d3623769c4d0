//! The routes of the dashboard. They list every cluster request that a browser can cause, and none of those returns a
//! specification, a token or a key. All parameters are in the path, so no request body is read.

use hyper::Method;
use orca_model::id::ServiceName;
use orca_model::status::metrics::MetricSubject;
use orca_wire::message::client::{LogsQuery, Request};

/// The number of earlier lines with which a log stream starts.
const LOG_TAIL: u32 = 500;
const JAVASCRIPT_TYPE: &str = "text/javascript; charset=utf-8";

macro_rules! asset {
    ($name:literal, $content_type:expr) => {
        Asset { name: $name, content_type: $content_type, text: include_str!(concat!("../../../web/src/", $name)) }
    };
}

static ASSETS: [Asset; 11] = [
    asset!("index.html", "text/html; charset=utf-8"),
    asset!("icon.svg", "image/svg+xml"),
    asset!("style.css", "text/css; charset=utf-8"),
    asset!("actions.js", JAVASCRIPT_TYPE),
    asset!("api.js", JAVASCRIPT_TYPE),
    asset!("blocks.js", JAVASCRIPT_TYPE),
    asset!("dom.js", JAVASCRIPT_TYPE),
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
    /// Exchanges the code of the link for a session key.
    SignIn,
    Identity,
    Cluster(Box<Request>),
}

impl Route {
    pub fn parse(method: &Method, path: &str) -> Option<Route> {
        let segments: Vec<&str> = path.strip_prefix('/')?.split('/').collect();
        let request = match (method.as_str(), segments.as_slice()) {
            ("GET", [""]) => return find_asset("index.html"),
            ("GET", [name]) => return find_asset(name),
            ("POST", ["api", "session"]) => return Some(Route::SignIn),
            ("GET", ["api", "identity"]) => return Some(Route::Identity),
            ("GET", ["api", "overview"]) => Request::Status { service: None },
            ("GET", ["api", "backups"]) => Request::Backups,
            ("GET", ["api", "certificates"]) => Request::Certificates,
            ("GET", ["api", "operations"]) => Request::Operations,
            ("POST", ["api", "operations", id, "cancel"]) => Request::CancelOperation { id: id.parse().ok()? },
            (_, ["api", "services", project, service, rest @ ..]) => {
                service_request(method, ServiceName::new(project.parse().ok()?, service.parse().ok()?), rest)?
            }
            _ => return None,
        };
        Some(Route::Cluster(Box::new(request)))
    }
}

fn find_asset(name: &str) -> Option<Route> {
    ASSETS.iter().find(|asset| asset.name == name).map(Route::Asset)
}

fn service_request(method: &Method, service: ServiceName, segments: &[&str]) -> Option<Request> {
    Some(match (method.as_str(), segments) {
        ("GET", []) => Request::Status { service: Some(service) },
        ("GET", ["history"]) => Request::History { service },
        ("GET", ["metrics"]) => Request::Metrics { subject: MetricSubject::Service(service) },
        ("GET", ["logs"]) => {
            let tail = Some(LOG_TAIL);
            Request::Logs(LogsQuery { service, replica: None, since: None, tail, follow: true, grep: None })
        }
        ("POST", ["restart"]) => Request::Restart { service },
        ("POST", ["scale", replicas]) => {
            Request::Scale { service, replicas: replicas.parse().ok()?, allow_empty_volumes: false }
        }
        ("POST", ["rollback"]) => Request::Rollback { service, to: None, allow_empty_volumes: false },
        ("POST", ["rollback", revision]) => {
            Request::Rollback { service, to: Some(revision.parse().ok()?), allow_empty_volumes: false }
        }
        _ => return None,
    })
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
        let actions = ["restart", "scale/3", "rollback", "rollback/2"];
        let paths = actions.map(|action| format!("/api/services/shop/api/{action}"));
        for path in paths.into_iter().chain(["/api/operations/op7/cancel".to_owned()]) {
            let route = Route::parse(&Method::POST, &path);
            assert!(matches!(route, Some(Route::Cluster(request)) if request.may_change()), "{path}");
            for method in [Method::GET, Method::HEAD, Method::OPTIONS] {
                assert!(Route::parse(&method, &path).is_none(), "{method} {path}");
            }
        }
    }

    #[test]
    fn other_operations_and_invalid_parameters_have_no_route() {
        let operations = ["spec", "remove", "scale", "scale/-1", "scale/NaN", "scale/4294967296", "rollback/x"];
        let operations = operations.map(|operation| format!("/api/services/shop/api/{operation}"));
        let others = ["", "/../package.json", "/api/secrets", "/api/services/shop", "/api/services/shop/%3Cb%3E"];
        for path in operations.iter().map(String::as_str).chain(others) {
            for method in [Method::GET, Method::POST] {
                assert!(Route::parse(&method, path).is_none(), "{method} {path}");
            }
        }
    }
}
