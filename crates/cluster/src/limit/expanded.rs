//! Checks the sizes of services after their secrets are substituted. The size of a sealed value is known, so nothing is
//! decrypted. Two states are compared, which covers every way to grow: a deploy, a rollback, a preview, a larger value,
//! and a project's secret that hides a global one.
//!
//! An *excess* is a part of a service, such as its files, that is larger than its limit. Earlier releases of Orca did
//! not check files, so a service may already have one. That service and its previews can still be deployed and have
//! their secrets rotated, up to the size that a node accepts ([`REPLICA_SECRET_BYTES_MAX`]).

use orca_model::collections::SortedSet;
use orca_model::id::ServiceName;
use orca_model::limit::{Limit, LimitExcess};
use orca_model::state::{DeployedService, State};
use orca_rules::size::{ExpandedExcess, REPLICA_SECRET_BYTES_MAX, find_expanded_excesses};

/// Refuses the change from `before` to `after` if it makes a service too large.
pub fn check_expanded_sizes(before: &State, after: &State) -> Result<(), LimitExcess> {
    let resized_secrets = find_resized_secrets(before, after);

    for (name, deployed) in &after.services {
        let has_same_revision = before.services.get(name).is_some_and(|old| old.target == deployed.target);
        let has_same_size = has_same_revision && !uses_any_secret(deployed, &resized_secrets);
        if deployed.removal.is_some() || has_same_size {
            continue;
        }

        for excess in find_excesses(after, name) {
            let bytes_max = match previous_excess_bytes(before, after, name, &excess) {
                // The part was already too large. It may keep its size, or grow up to the size that a node accepts.
                Some(previous_bytes) => previous_bytes.max(REPLICA_SECRET_BYTES_MAX),
                None => excess.bytes_max,
            };

            if excess.bytes > bytes_max {
                let kind = Limit::Expanded(Box::new(name.clone()), excess.part);
                return Err(LimitExcess { kind, limit: excess.bytes_max as u64, requested: excess.bytes as u64 });
            }
        }
    }

    Ok(())
}

/// The size that the part of `excess` had in `before`, if it was already too large. For a preview, the service that it
/// is a copy of also counts.
fn previous_excess_bytes(before: &State, after: &State, name: &ServiceName, excess: &ExpandedExcess) -> Option<usize> {
    let original = ServiceName::new(after.owner(&name.project).clone(), name.service.clone());
    let previous = find_excesses(before, name).into_iter().chain(find_excesses(before, &original));
    previous.filter(|old| old.part == excess.part).map(|old| old.bytes).max()
}

/// The names, without their scopes, of the secrets that are new or have another size.
fn find_resized_secrets<'a>(before: &State, after: &'a State) -> SortedSet<&'a str> {
    let resized = after.secrets.iter().filter(|(name, record)| {
        before.secrets.get(*name).is_none_or(|old| old.value.length() != record.value.length())
    });
    resized.map(|(name, _)| name.name()).collect()
}

fn uses_any_secret(deployed: &DeployedService, names: &SortedSet<&str>) -> bool {
    !names.is_empty() && deployed.target_and_fallback_records().any(|record| !record.spec.secrets().is_disjoint(names))
}

/// The excesses of the revisions of a service that a node may have to start.
fn find_excesses(state: &State, name: &ServiceName) -> Vec<ExpandedExcess> {
    let Some(deployed) = state.services.get(name) else { return Vec::new() };

    let mut excesses = Vec::new();
    for record in deployed.target_and_fallback_records() {
        excesses.extend(find_expanded_excesses(&record.spec, |secret| {
            state.secret(&name.project, secret).map_or(0, |(_, stored)| stored.value.length())
        }));
    }
    excesses
}

#[cfg(test)]
mod tests {
    use orca_model::command::{Command, CommandResult, Entry};
    use orca_model::event::Actor;
    use orca_model::secret::{Ciphertext, DataKeyId, OpaqueBytes, Scope, SealedValue};
    use orca_model::state::SecretRecord;
    use orca_model::time::Timestamp;

    use super::*;
    use crate::apply::Apply as _;
    use crate::apply::put::tests::put;

    /// The authentication tag, by which a sealed value is longer than the secret.
    const TAG_BYTES: usize = 16;

    fn with_secret(state: &State, name: &str, bytes: usize) -> State {
        let key = DataKeyId { scope: Scope::Global, version: 1 };
        let value = Ciphertext { nonce: OpaqueBytes(vec![]), bytes: OpaqueBytes(vec![0; bytes + TAG_BYTES]) };
        let value = SealedValue { key, version: 1, value };
        let record = SecretRecord::new(value, Timestamp(1), Actor::Orca);

        let mut state = state.clone();
        state.secrets.insert(name.parse().unwrap(), record);
        state
    }

    /// Deploys `shop/web` without the check. `REFERENCES` in the keys is replaced with references to the secret `A`.
    fn with_service(state: &State, keys: &str, reference_count: usize) -> State {
        let keys = keys.replace("REFERENCES", &"${secrets.A}".repeat(reference_count));
        let command = Command::PutServices(put("shop", &format!("[[service]]\nname = 'web'\n{keys}\n")));

        let mut state = state.clone();
        let applied = state.apply(1, Entry { at: Timestamp(1), actor: Actor::Orca, source: None, command });
        assert!(matches!(applied, CommandResult::Done { .. }), "{applied:?}");
        state
    }

    const FILE: &str = "image = 'a'\n[[service.file]]\npath = '/a'\ncontent = 'REFERENCES'";

    #[track_caller]
    fn assert_refused(before: &State, after: &State, text: &str) {
        let message = check_expanded_sizes(before, after).unwrap_err().to_string();
        assert!(message.starts_with(text), "{message}");
    }

    #[test]
    fn files_are_measured_with_their_secrets() {
        let state = with_secret(&State::default(), "A", 64 << 10);

        // 4 references to 64 KiB are exactly the limit for files, 256 KiB.
        assert_eq!(check_expanded_sizes(&state, &with_service(&state, FILE, 4)), Ok(()));
        let text =
            "the files of shop/web would take 327680 bytes after secrets are substituted, and the limit is 262144";
        assert_refused(&state, &with_service(&state, FILE, 5), text);
    }

    #[test]
    fn secrets_count_in_every_key() {
        let state = with_secret(&State::default(), "A", 64 << 10);

        // 32 references to 64 KiB are exactly the limit of 2 MiB.
        for keys in [
            "image = 'a'\nsecrets_as = 'files'\nenv.A = 'REFERENCES'",
            "module = 'a.wasm'\nenv.A = 'REFERENCES'",
            "image = 'a'\nentrypoint = ['REFERENCES']",
            "image = 'a'\nliveness.exec = ['REFERENCES']",
            "image = 'a'\nport = 1\nreadiness = { path = '/', headers = { X = 'REFERENCES' } }",
        ] {
            assert_eq!(check_expanded_sizes(&state, &with_service(&state, keys, 32)), Ok(()), "{keys}");
            assert_refused(&state, &with_service(&state, keys, 33), "all uses of secrets of shop/web");
        }
    }

    #[test]
    fn a_secret_cannot_grow_beyond_the_limit_of_a_service_that_uses_it() {
        // 1024 references to 256 bytes are exactly the limit for files, 256 KiB.
        let small = with_secret(&State::default(), "A", 1);
        let state = with_service(&small, FILE, 1024);

        assert_eq!(check_expanded_sizes(&state, &with_secret(&state, "A", 256)), Ok(()));
        assert_eq!(check_expanded_sizes(&state, &with_secret(&state, "blog/A", 257)), Ok(()));
        assert_refused(&state, &with_secret(&state, "A", 257), "the files of shop/web");
        assert_refused(&state, &with_secret(&state, "shop/A", 257), "the files of shop/web");

        // A single variable has a limit of its own.
        let state = with_service(&small, "image = 'a'\nenv.B = 'REFERENCES'", 2);
        assert_refused(&state, &with_secret(&state, "A", 64 << 10), "the variable `B` of shop/web");
    }

    #[test]
    fn a_service_of_an_earlier_release_can_change_within_the_limit_of_a_node() {
        // With 300 KiB of files, the service already exceeds the limit of 256 KiB.
        let state = with_service(&with_secret(&State::default(), "A", 60 << 10), FILE, 5);

        assert_eq!(check_expanded_sizes(&state, &with_secret(&state, "A", 64 << 10)), Ok(()));
        assert_eq!(check_expanded_sizes(&state, &with_service(&state, FILE, 6)), Ok(()));

        // 4000 references to 60 KiB are far more than the 8 MiB that a node accepts.
        assert_refused(&state, &with_service(&state, FILE, 4000), "the files of shop/web");
    }
}
