//! The routes of secrets. A secret belongs to a project, to the settings, or to the global scope that all projects
//! share. The body of a request that sets one is its raw value.

use orca_model::id::Label;
use orca_model::secret::{OpaqueBytes, SecretName};
use orca_wire::message::client::Request;
use serde::Deserialize;

use super::RequestResult;
use crate::http::input::Input;
use crate::http::problem::Problem;
use crate::refusal::invalid_request;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ProjectQuery {
    project: Option<Label>,
}

pub fn list(input: &Input) -> RequestResult {
    let ProjectQuery { project } = input.query()?;
    Ok(Request::ListSecrets { project })
}

pub fn rotate(input: &Input) -> RequestResult {
    let ProjectQuery { project } = input.query()?;
    Ok(Request::RotateSecrets { project })
}

pub fn set(name: SecretName, value: &[u8]) -> Request {
    Request::SetBinarySecret { name, value: OpaqueBytes(value.to_vec()) }
}

pub fn global_name(input: &Input) -> Result<SecretName, Problem> {
    parse_name(None, &input.path::<String>("name")?)
}

pub fn settings_name(input: &Input) -> Result<SecretName, Problem> {
    Ok(global_name(input)?.to_settings_scope())
}

pub fn project_name(input: &Input) -> Result<SecretName, Problem> {
    parse_name(Some(input.path("project")?), &input.path::<String>("name")?)
}

pub(super) fn parse_name(project: Option<Label>, name: &str) -> Result<SecretName, Problem> {
    SecretName::new(project, name).map_err(|error| invalid_request(error.to_string(), None).into())
}
