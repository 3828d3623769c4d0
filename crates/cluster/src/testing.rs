//! The steps that the fixtures of the unit tests share: applying a command, and building a [`View`] without a leader.

use orca_model::collections::SortedMap;
use orca_model::command::{Command, CommandResult, Entry};
use orca_model::event::Actor;
use orca_model::id::{DesiredStateVersion, Generation, NodeId, ServiceName};
use orca_model::state::{State, Window};
use orca_model::time::Timestamp;

use crate::apply::Apply as _;
use crate::inventory::Inventory;
use crate::view::View;

/// Applies a command as Orca's own, at the log index that follows the state's generation.
pub fn apply(state: &mut State, at: Timestamp, command: Command) -> CommandResult {
    let index = state.generation.0 + 1;
    state.apply(index, Entry { at, actor: Actor::Orca, source: None, command })
}

/// Like [`apply`], but panics if the command is refused or changes nothing.
#[track_caller]
pub fn apply_change(state: &mut State, at: Timestamp, command: Command) {
    let result = apply(state, at, command);
    assert!(matches!(result, CommandResult::Done { .. }), "{result:?}");
}

/// The view of a leader that has sent no desired state and has measured no traffic.
pub fn view<'a>(state: &'a State, inventory: &'a Inventory, now: Timestamp) -> View<'a> {
    static NOTHING_SENT: SortedMap<NodeId, (DesiredStateVersion, Generation)> = SortedMap::new();
    static NO_TRAFFIC: SortedMap<ServiceName, Window> = SortedMap::new();

    View { state, inventory, sent_versions: &NOTHING_SENT, recent_traffic: &NO_TRAFFIC, now }
}
