//! Raising the cluster version, and the migrations that go with it.

use orca_model::command::{CommandDetail, Refusal};
use orca_model::event::EventKind;
use orca_model::id::Generation;
use orca_model::state::State;
use orca_model::version::ClusterVersion;

use crate::state_change::StateChange;

/// Converts existing data for a version. It is part of the entry that raises the cluster to that version, so it runs
/// once, on every server, and only when no node needs the old form. Like every command, it never changes once released.
type Migration = (ClusterVersion, fn(&mut State));

/// In ascending order. The overlay network needs no migration: [`State::allocate_overlay`] runs after every change.
const MIGRATIONS: &[Migration] = &[
    (ClusterVersion::V2, crate::volume::apply::records::create_volume_records),
    (ClusterVersion::V2, State::make_deployed_previews_permanent),
];

impl StateChange<'_> {
    /// `parent` is the generation of the state in which the leader decided to raise the version.
    pub(super) fn raise_version(
        &mut self,
        parent: Generation,
        to: ClusterVersion,
    ) -> Result<Option<CommandDetail>, Refusal> {
        // An older node may have joined since the leader decided.
        if parent != self.state.generation {
            return Err(Refusal::StalePlan { planned: parent, current: self.state.generation });
        }
        let from = self.state.version;
        if to <= from {
            return Ok(None);
        }
        raise(self.state, to, MIGRATIONS);
        // This reuses an existing kind of event, because an older CLI cannot decode a list of events that has a new one.
        self.emit(EventKind::SettingsChanged, None, format!("cluster version raised from {from} to {to}"));
        Ok(Some(CommandDetail::None))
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
    use orca_model::command::{Command, CommandResult, Entry};
    use orca_model::event::Actor;
    use orca_model::time::Timestamp;

    use super::*;
    use crate::apply::Apply as _;

    /// Returns the result of the command and the resulting cluster version.
    fn raise_to(state: &mut State, parent: u64, to: u8) -> (CommandResult, u8) {
        let command = Command::RaiseVersion { parent: Generation(parent), to: ClusterVersion(to) };
        let applied = state.apply(1, Entry { at: Timestamp(1), actor: Actor::Orca, source: None, command });
        (applied, state.version.0)
    }

    #[test]
    fn lowering_the_version_or_raising_it_from_a_stale_generation_changes_nothing() {
        let mut state = State { version: ClusterVersion::V1, ..State::default() };
        assert!(matches!(raise_to(&mut state, 7, 2), (CommandResult::Refused(Refusal::StalePlan { .. }), 1)));
        assert!(matches!(raise_to(&mut state, 0, 2), (CommandResult::Done { .. }, 2)));
        assert!(matches!(raise_to(&mut state, 1, 1), (CommandResult::Unchanged { .. }, 2)));
    }

    #[test]
    fn raising_the_version_runs_the_intermediate_migrations_in_order() {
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
