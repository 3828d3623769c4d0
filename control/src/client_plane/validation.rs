//! Validates the project in a deploy or a plan while the request is decoded. An invalid project makes the message
//! malformed, so its stream is reset before a handler sees it. `orca_wire` cannot do this, because it would then be
//! rebuilt with every change of a rule.

use orca_rules::check::{self, ValidationError};
use orca_wire::message::client::Request;
use orca_wire::message::peer::PeerRequest;
use serde::Deserialize;

/// A request from a client.
#[derive(Debug, Deserialize)]
#[serde(try_from = "Request")]
pub(crate) struct ValidRequest(pub Request);

/// A request from another server, which can forward that of a client.
#[derive(Debug, Deserialize)]
#[serde(try_from = "PeerRequest")]
pub(crate) struct ValidPeerRequest(pub PeerRequest);

impl TryFrom<Request> for ValidRequest {
    type Error = ValidationError;

    fn try_from(request: Request) -> Result<ValidRequest, ValidationError> {
        first_error(&request).map_or(Ok(ValidRequest(request)), Err)
    }
}

impl TryFrom<PeerRequest> for ValidPeerRequest {
    type Error = ValidationError;

    fn try_from(request: PeerRequest) -> Result<ValidPeerRequest, ValidationError> {
        let PeerRequest::Forward(forward) = &request else { return Ok(ValidPeerRequest(request)) };
        first_error(&forward.request).map_or(Ok(ValidPeerRequest(request)), Err)
    }
}

fn first_error(request: &Request) -> Option<ValidationError> {
    match request {
        Request::Plan(deploy) | Request::Deploy(deploy) => check::project(&deploy.project).into_iter().next(),
        Request::UpgradePostgres { deploy, .. } => check::project(&deploy.project).into_iter().next(),
        Request::Stale(read) | Request::FindSecrets(read) => first_error(read),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use orca_config::toml::{self, SourceFile};
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn a_request_with_an_invalid_project_cannot_be_decoded() {
        let text = "[[service]]\nname = \"web\"\nimage = \"a\"\n".to_owned();
        let file = SourceFile { name: "service.toml".to_owned(), text };
        let mut project = json!(toml::project(&file, &"shop".parse().unwrap()).unwrap());

        for (replicas, is_valid) in [(500, true), (501, false)] {
            project["services"]["web"]["replicas"] = json!(replicas);
            let deploy = json!({ "project": project, "only": [], "prune": false, "replace": false });
            let plan = json!({ "plan": deploy });

            for request in [json!({ "deploy": deploy }), json!({ "stale": plan }), plan] {
                let forward =
                    json!({ "forward": { "token": "abcd1234", "source": "127.0.0.1:1", "request": request } });
                assert_eq!(from_value::<ValidRequest>(request).is_ok(), is_valid);
                assert_eq!(from_value::<ValidPeerRequest>(forward).is_ok(), is_valid);
            }
        }
    }
}
