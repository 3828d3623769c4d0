//! Warnings of a plan about secrets. They name a secret and never contain a part of its value.

use orca_model::command::put::{PutOutcome, PutServices, ServiceOutcome};
use orca_model::id::ServiceName;
use orca_model::state::State;
use orca_model::template::UrlPart;

use crate::warning::Warning;

/// Secrets whose values change the meaning of a URL. Only the caller can decrypt them, so it supplies
/// `is_invalid`, which tests the value of the named secret.
pub fn url_encoding_warnings(put: &PutServices, is_invalid: impl Fn(&str, UrlPart) -> bool) -> Vec<Warning> {
    let mut warnings = Vec::new();
    for (label, spec) in &put.services {
        for template in spec.templates() {
            for (name, _) in template.unencoded_in_urls().into_iter().filter(|(name, part)| is_invalid(name, *part)) {
                let service = ServiceName::new(put.project.clone(), label.clone());
                let warning = Warning::UnencodedSecret { service, secret: name.to_owned() };
                if !warnings.contains(&warning) {
                    warnings.push(warning);
                }
            }
        }
    }

    warnings
}

/// Services that run with an outdated secret, and whose replicas this deploy does not replace.
pub fn outdated_secret_warnings(state: &State, outcome: &PutOutcome) -> Vec<Warning> {
    let mut warnings = Vec::new();
    for (service, change) in &outcome.services {
        let keeps_replicas = match change {
            ServiceOutcome::Unchanged { .. } => true,
            ServiceOutcome::Changed { replaces, .. } => !replaces,
            ServiceOutcome::Created { .. } | ServiceOutcome::Removed => false,
        };
        let outdated = state.outdated_secrets(service);
        if keeps_replicas && !outdated.is_empty() {
            let names = outdated.iter().map(|name| name.name().to_owned()).collect();
            warnings.push(Warning::OutdatedSecrets { service: service.clone(), names });
        }
    }

    warnings
}

#[cfg(test)]
mod tests {
    use orca_model::command::Command;
    use orca_model::id::{NodeId, ReplicaId, Revision};
    use orca_model::rights::Rights;
    use orca_model::secret::{Ciphertext, DataKeyId, OpaqueBytes, SealedDataKey, SealedValue};
    use orca_model::state::{Placement, PlacementState};
    use orca_model::time::Timestamp;
    use orca_model::version::ClusterVersion;

    use super::*;
    use crate::apply::put::dry_run;
    use crate::apply::put::tests::put;
    use crate::apply::service::tests::{apply, deploy, settle, web};

    const WEB: &str = "[[service]]\nname = \"web\"\nimage = \"web:1\"\n";

    fn url_warnings(put: &PutServices, value: &str) -> Vec<String> {
        crate::warning::render(&url_encoding_warnings(put, |_, part| !part.accepts(value.as_bytes())))
    }

    fn put_with_url(key: &str, url: &str) -> PutServices {
        put("shop", &format!("{WEB}{}\n", key.replace("URL", url)))
    }

    #[test]
    fn a_value_that_breaks_a_url_is_reported_wherever_the_url_is() {
        for key in [
            "env.DB = \"URL\"",
            "command = [\"run\", \"--db=URL\"]",
            "liveness.exec = [\"check\", \"URL\"]",
            "file = [{ path = \"/etc/db\", content = \"db: URL\" }]",
        ] {
            let plain = put_with_url(key, "postgres://app:${secrets.PW}@db/app");
            let expected = "shop/web uses secret PW in a URL, and its value has characters that must be encoded there; \
                            write ${secrets.PW|urlencode}";
            assert_eq!(url_warnings(&plain, "a/b"), [expected], "{key}");
            assert!(url_warnings(&plain, "ab").is_empty(), "{key}");
            let encoded = put_with_url(key, "postgres://app:${secrets.PW|urlencode}@db/app");
            assert!(url_warnings(&encoded, "a/b").is_empty(), "{key}");
        }
    }

    fn empty_ciphertext() -> Ciphertext {
        Ciphertext { nonce: OpaqueBytes(vec![]), bytes: OpaqueBytes(vec![]) }
    }

    fn set_secret(state: &mut State, name: &str) {
        let name: orca_model::secret::SecretName = name.parse().unwrap();
        let id = DataKeyId { scope: name.scope(), version: 1 };
        let key = SealedDataKey { id: id.clone(), root: 1, created: Timestamp(1), key: empty_ciphertext() };
        apply(state, Command::AddDataKey(key));
        let version = state.secrets.get(&name).map_or(0, |record| record.version) + 1;
        apply(
            state,
            Command::SetSecret { name, version, value: SealedValue { key: id, version, value: empty_ciphertext() } },
        );
    }

    /// Creates or replaces the placement of replica `number`.
    fn place_replica(state: &mut State, number: u64, to: PlacementState) {
        state.replicas_created = state.replicas_created.max(number);
        let since = Timestamp(state.generation.0);
        let placement =
            Placement { service: web(), revision: Revision(1), node: NodeId(1), since, state: to, gpus: Vec::new() };
        state.placements.insert(ReplicaId(number), placement);
    }

    fn outdated_warnings(state: &State, text: &str) -> Vec<String> {
        crate::warning::render(&outdated_secret_warnings(
            state,
            &dry_run(state, &put("shop", text), &Rights::CLUSTER_ADMIN).unwrap(),
        ))
    }

    #[test]
    fn a_secret_is_outdated_until_the_replicas_from_before_it_are_replaced() {
        let text = format!("{WEB}env.A = \"${{secrets.KEY}}\"\nliveness.exec = [\"check\", \"${{secrets.PROBE}}\"]\n");
        for version in [ClusterVersion::V1, ClusterVersion::V2] {
            // A new value, and a project's secret in place of the global one.
            for changed in ["KEY", "shop/KEY"] {
                let mut state = State { version, ..State::default() };
                set_secret(&mut state, "KEY");
                set_secret(&mut state, "PROBE");
                deploy(&mut state, "shop", &text);
                settle(&mut state);
                place_replica(&mut state, 1, PlacementState::Serve);
                set_secret(&mut state, "PROBE");
                assert!(outdated_warnings(&state, &text).is_empty());

                set_secret(&mut state, changed);
                place_replica(&mut state, 2, PlacementState::Serve);
                let expected = "shop/web runs with an outdated value of secret KEY; run `orca restart shop/web`";
                assert_eq!(outdated_warnings(&state, &text), [expected]);
                assert!(
                    outdated_warnings(&state, &text.replace("web:1", "web:2")).is_empty(),
                    "the deploy replaces them"
                );
                let is_stored = serde_json::to_string(&state).unwrap().contains("last_replica");
                assert_eq!(is_stored, version == ClusterVersion::V2);

                place_replica(&mut state, 1, PlacementState::Stop { erase: false });
                assert!(outdated_warnings(&state, &text).is_empty());
            }
        }
    }
}
