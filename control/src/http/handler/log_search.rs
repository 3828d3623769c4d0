//! The route that searches the output of services, requests and the logs of nodes.

use std::fmt::Display;
use std::str::FromStr;

use orca_model::id::{Label, ReplicaId, ServiceName};
use orca_model::time::Timestamp;
use orca_wire::message::client::{Refused, Request};
use orca_wire::message::logs::{LogPattern, LogSearch, LogSelection, LogSource, LogTarget, StatusRange};
use serde::Deserialize;

use super::RequestResult;
use crate::http::input::Input;
use crate::refusal::invalid_request;

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct SearchParams {
    project: Option<Label>,
    /// Comma-separated.
    services: Option<String>,
    replica: Option<ReplicaId>,
    requests: bool,
    /// Comma-separated.
    status: Option<String>,
    node: Option<String>,
    since: Option<Timestamp>,
    until: Option<Timestamp>,
    tail: Option<u32>,
    follow: bool,
    grep: Option<String>,
    regex: Option<String>,
    ignore_case: bool,
    before: u32,
    after: u32,
}

pub fn search(input: &Input) -> RequestResult {
    let params: SearchParams = input.query()?;
    let search = LogSearch { source: parse_source(&params)?, selection: parse_selection(params)? };
    Ok(Request::SearchLogs(Box::new(search)))
}

fn parse_source(params: &SearchParams) -> Result<LogSource, Refused> {
    let services = parse_list::<ServiceName>("services", params.services.as_deref())?;
    let mut targets: Vec<LogTarget> = match (params.replica, services.as_slice()) {
        (None, _) => services.iter().cloned().map(LogTarget::Service).collect(),
        (Some(replica), [service]) => vec![LogTarget::Replica(service.clone(), replica)],
        (Some(_), _) => return Err(invalid_request("`replica` needs exactly one service".to_owned(), None)),
    };
    targets.extend(params.project.clone().map(LogTarget::Project));

    match &params.node {
        Some(node) if targets.is_empty() && !params.requests => Ok(LogSource::Node(node.clone())),
        Some(_) => {
            Err(invalid_request("`node` cannot be combined with `project`, `services` or `requests`".to_owned(), None))
        }
        None if params.requests => Ok(LogSource::Requests(targets)),
        None => Ok(LogSource::Output(targets)),
    }
}

fn parse_selection(params: SearchParams) -> Result<LogSelection, Refused> {
    let SearchParams { since, until, tail, follow, grep, regex, ignore_case, before, after, status, .. } = params;
    let pattern = match (grep, regex) {
        (Some(_), Some(_)) => return Err(invalid_request("use either `grep` or `regex`".to_owned(), None)),
        (Some(text), None) => Some(LogPattern { text, is_regex: false, ignore_case }),
        (None, Some(text)) => Some(LogPattern { text, is_regex: true, ignore_case }),
        (None, None) => None,
    };

    let statuses = parse_list::<StatusRange>("status", status.as_deref())?;
    Ok(LogSelection { since, until, tail, follow, pattern, before, after, statuses })
}

fn parse_list<T: FromStr<Err: Display>>(name: &str, list: Option<&str>) -> Result<Vec<T>, Refused> {
    let items = list.into_iter().flat_map(|list| list.split(','));
    items
        .map(|item| item.parse::<T>().map_err(|error| invalid_request(format!("`{name}` is invalid: {error}"), None)))
        .collect()
}
