//! Raising the cluster version, and the migrations that go with it.

use orca_model::command::{Detail, Refusal};
use orca_model::event::EventKind;
use orca_model::id::Generation;
use orca_model::state::State;
use orca_model::version::ClusterVersion;

use super::Change;

/// Converts existing data for a version. It is part of the entry that raises the cluster to that version, so it runs
/// once, on every server, and only when no node needs the old form. Like every command, it never changes once released.
type Migration = (ClusterVersion, fn(&mut State));

/// In ascending order. Blocks and project indexes need no entry: [`State::allocate_overlay`] follows every change.
const MIGRATIONS: &[Migration] =
    &[(ClusterVersion::V2, super::record::adopt_homes), (ClusterVersion::V2, State::keep_deployed_previews)];

impl Change<'_> {
    pub(super) fn raise_version(&mut self, parent: Generation, to: ClusterVersion) -> Result<Option<Detail>, Refusal> {
        // An older node may have joined since the leader decided.
        if parent != self.state.generation {
            return Err(Refusal::StalePlan { planned: parent, now: self.state.generation });
        }
        let from = self.state.version;
        if to <= from {
            return Ok(None);
        }
        raise(self.state, to, MIGRATIONS);
        // This reuses an existing kind of event, because an older CLI cannot decode a list of events that has a new one.
        self.emit(EventKind::SettingsChanged, None, format!("cluster version raised from {from} to {to}"));
        Ok(Some(Detail::None))
    }
}

/// Raises a state that only nodes of this build will use to the newest version.
pub(super) fn raise_to_newest(state: &mut State) {
    raise(state, ClusterVersion::NEWEST, MIGRATIONS);
}

fn raise(state: &mut State, to: ClusterVersion, migrations: &[Migration]) {
    let from = std::mem::replace(&mut state.version, to);
    for (_, migrate) in migrations.iter().filter(|(version, _)| from < *version && *version <= to) {
        migrate(state);
    }
}

#[cfg(test)]
mod tests {
    use orca_model::command::{Applied, Command, Entry};
    use orca_model::event::Actor;
    use orca_model::time::Timestamp;

    use super::*;
    use crate::apply::Apply as _;

    #[test]
    fn the_version_only_rises_and_only_from_the_state_that_the_leader_saw() {
        let mut state = State::default();
        let mut apply = |parent, to| {
            let command = Command::RaiseVersion { parent: Generation(parent), to: ClusterVersion(to) };
            let applied = state.apply(1, Entry { at: Timestamp(1), actor: Actor::Orca, source: None, command });
            (applied, state.version.0)
        };
        assert!(matches!(apply(7, 2), (Applied::Refused(Refusal::StalePlan { .. }), 1)));
        assert!(matches!(apply(0, 2), (Applied::Done { .. }, 2)));
        assert!(matches!(apply(1, 1), (Applied::Unchanged { .. }, 2)));
    }

    #[test]
    fn a_raise_runs_the_migrations_of_the_versions_that_it_passes_in_order() {
        let migrations: [Migration; 4] = [
            (ClusterVersion(2), |state| state.replicas_created += 100),
            (ClusterVersion(3), |state| state.replicas_created += 1),
            (ClusterVersion(4), |state| state.replicas_created *= 7),
            (ClusterVersion(5), |state| state.replicas_created += 1_000),
        ];
        let mut state = State { version: ClusterVersion(2), ..State::default() };
        raise(&mut state, ClusterVersion(4), &migrations);
        assert_eq!((state.version, state.replicas_created), (ClusterVersion(4), 7));
    }
}
