//! Decides whether the host of a webhook's repository may receive a token.
//!
//! `owner/name` is stored as a repository on GitHub. Deliveries are matched by that name alone, so a webhook that fetches
//! nothing also works with any other Git host, whose token must not be sent to GitHub.

use orca_model::git::webhook::{Webhook, WebhookTarget};
use orca_model::state::State;
use orca_wire::message::client::Refused;

use crate::git::sync::preview::built_services;
use crate::refusal::invalid_request;

/// Checks that a token for commit statuses would go to the host that has issued it.
pub fn check_token_host(state: &State, webhook: &Webhook, named_host: Option<&str>) -> Result<(), Refused> {
    const OTHER_HOST_HINT: &str = "for another Git host, create the webhook with the repository's full URL";

    let host = webhook.repo.host();
    match named_host {
        Some(named_host) if named_host.eq_ignore_ascii_case(host) => Ok(()),
        Some(_) => {
            let message = format!("`--host` must be {host}, the host of the webhook's repository {}", webhook.repo);
            Err(invalid_request(message, Some(OTHER_HOST_HINT)))
        }
        None if is_host_known(state, webhook) => Ok(()),
        None => {
            let message = format!("the token would be sent to {host}, from which this webhook fetches nothing");
            let hint = format!("if the repository is there, add `--host {host}`; {OTHER_HOST_HINT}");
            Err(invalid_request(message, Some(&hint)))
        }
    }
}

/// Whether the repository's credential can be used for statuses without a user's confirmation of the host.
pub fn is_host_known(state: &State, webhook: &Webhook) -> bool {
    !webhook.repo.has_default_host() || fetches_repository(state, webhook)
}

fn fetches_repository(state: &State, webhook: &Webhook) -> bool {
    match &webhook.target {
        WebhookTarget::Infra { .. } => true,
        WebhookTarget::Redeploy(service) => {
            let build = state.services.get(service).and_then(|deployed| deployed.spec().build.as_ref());
            build.and_then(|build| build.repo.as_ref()).is_some_and(|source| source.url.is_same(&webhook.repo))
        }
        WebhookTarget::Previews { project, rules, .. } => {
            !built_services(state, project, &webhook.repo, rules).is_empty()
        }
    }
}

#[cfg(test)]
mod tests {
    use orca_model::event::Actor;
    use orca_model::git::webhook::pull_request::PreviewRules;
    use orca_model::secret::{Ciphertext, DataKeyId, OpaqueBytes, Role, Scope, SealedValue};
    use orca_model::time::Timestamp;
    use orca_model::version::ClusterVersion;
    use serde_json::json;

    use super::*;

    fn webhook(repo: &str, target: &WebhookTarget) -> Webhook {
        let value = Ciphertext { nonce: OpaqueBytes(Vec::new()), bytes: OpaqueBytes(Vec::new()) };
        let secret = SealedValue { key: DataKeyId { scope: Scope::Cluster, version: 1 }, version: 1, value };
        let webhook = json!({
            "name": "shop", "repo": repo, "branch": "main", "target": target, "secret": secret,
            "role": Role::Deployer, "created": Timestamp(0), "by": Actor::Orca,
        });
        serde_json::from_value(webhook).unwrap()
    }

    #[test]
    fn a_token_goes_only_to_a_host_that_is_named_or_fetched_from() {
        let state = State { version: ClusterVersion::NEWEST, ..State::default() };
        let infra = WebhookTarget::Infra { path: None };
        let redeploy = WebhookTarget::Redeploy("shop/api".parse().unwrap());
        let previews =
            WebhookTarget::Previews { project: "shop".parse().unwrap(), path: None, rules: PreviewRules::default() };

        for (repo, target, named_host, is_allowed) in [
            ("myorg/shop", &infra, None, true),
            ("myorg/shop", &redeploy, None, false),
            ("myorg/shop", &previews, None, false),
            ("myorg/shop", &redeploy, Some("GitHub.com"), true),
            ("myorg/shop", &infra, Some("git.example.com"), false),
            ("https://git.example.com/myorg/shop", &redeploy, None, true),
        ] {
            let webhook = webhook(repo, target);
            assert_eq!(check_token_host(&state, &webhook, named_host).is_ok(), is_allowed, "{repo} {target:?}");
            assert!(named_host.is_some() || is_host_known(&state, &webhook) == is_allowed);
        }
    }
}
