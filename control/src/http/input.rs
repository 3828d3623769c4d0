//! The parts of an authenticated HTTP request, from which a route builds a [`Request`] for the dispatcher.

use std::fmt::Display;
use std::str::FromStr;
use std::sync::Arc;

use axum::extract::{FromRequestParts, Query, RawPathParams};
use axum::http::request::Parts;
use axum::http::{HeaderMap, Uri};
use orca_model::backup::VolumeName;
use orca_model::id::ServiceName;
use orca_model::operation::deploy::DeployOrigin;
use orca_wire::message::client::{Refused, Request, Response};
use serde::de::DeserializeOwned;

use super::problem::{Authenticated, Problem};
use crate::auth::Caller;
use crate::core::{ApiResult, Core};
use crate::dispatch::dispatch;
use crate::dispatch::reply::Reply;
use crate::refusal::{invalid_request, operation_failed};

/// A request without its body, which is read only after the token has been validated.
pub struct Input {
    pub core: Arc<Core>,
    pub caller: Caller,
    pub headers: HeaderMap,
    path_parameters: RawPathParams,
    uri: Uri,
}

impl FromRequestParts<Arc<Core>> for Input {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, core: &Arc<Core>) -> Result<Input, Problem> {
        let Authenticated(caller) = Authenticated::from_request_parts(parts, core).await?;
        let path_parameters = RawPathParams::from_request_parts(parts, core).await;
        let path_parameters = path_parameters.map_err(|rejection| invalid("path", &rejection.body_text()))?;

        let headers = parts.headers.clone();
        Ok(Input { core: core.clone(), caller, headers, path_parameters, uri: parts.uri.clone() })
    }
}

impl Input {
    /// The part of the path that the route's pattern calls `{name}`.
    pub fn path<T: FromStr<Err: Display>>(&self, name: &str) -> Result<T, Problem> {
        let parameter = self.path_parameters.iter().find(|(key, _)| *key == name);
        let (_, text) = parameter.expect("a route reads only the parameters of its own pattern");
        text.parse().map_err(|error| invalid("path", &format!("`{name}`: {error}")))
    }

    pub fn service(&self) -> Result<ServiceName, Problem> {
        Ok(ServiceName::new(self.path("project")?, self.path("service")?))
    }

    pub fn volume(&self) -> Result<VolumeName, Problem> {
        Ok(VolumeName { project: self.path("project")?, volume: self.path("volume")? })
    }

    pub fn query<T: DeserializeOwned>(&self) -> Result<T, Problem> {
        match Query::try_from_uri(&self.uri) {
            Ok(Query(query)) => Ok(query),
            Err(rejection) => Err(invalid("query", &rejection.body_text())),
        }
    }

    pub async fn dispatch(&self, request: Request) -> Result<Reply<'_>, Refused> {
        Box::pin(dispatch(&self.core, &self.caller, DeployOrigin::Http, request)).await
    }

    /// Dispatches a request that has one response.
    pub async fn call(&self, request: Request) -> ApiResult {
        let Reply::Response(response) = self.dispatch(request).await? else { return Err(unexpected_reply()) };
        match *response {
            Response::Refused(refused) => Err(refused),
            response => Ok(response),
        }
    }
}

/// Decodes a body as JSON, regardless of its content type.
pub fn json<T: DeserializeOwned>(body: &[u8]) -> Result<T, Problem> {
    serde_json::from_slice(body).map_err(|error| invalid("body", &error.to_string()))
}

/// Decodes a body that may be omitted.
pub fn optional_json<T: DeserializeOwned + Default>(body: &[u8]) -> Result<T, Problem> {
    if body.is_empty() { Ok(T::default()) } else { json(body) }
}

fn invalid(part: &str, cause: &str) -> Problem {
    invalid_request(format!("the {part} is invalid: {cause}"), None).into()
}

pub fn unexpected_reply() -> Refused {
    operation_failed("the request has another type of response than its route; this is a bug in Orca".to_owned())
}
