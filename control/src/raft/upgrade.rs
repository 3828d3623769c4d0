//! Brings the state of an earlier release to the oldest version that the rest of this program handles.
//!
//! The state is not converted when it is loaded: servers have snapshots at different indexes, so the rest of each log
//! would be applied by newer rules, and they would diverge. A log entry converts it at the same index on every server.

use std::sync::Arc;

use orca_model::command::{Command, Entry};
use orca_model::event::Actor;
use orca_model::state::State;
use orca_model::version::ClusterVersion;
use tokio::sync::watch;

use super::machine::StateMachine;
use super::{Change, REQUEST_TIMEOUT, Types, with_timeout};
use crate::clock::monotonic_now;

/// Returns whether the state has at least [`ClusterVersion::OLDEST`]. The caller leads, and has applied all earlier
/// entries. Unlike a later raise, this one waits for no node, because a node below that version cannot connect.
pub(super) async fn raise_to_oldest(
    node: &openraft::Raft<Types, StateMachine>,
    state: &watch::Receiver<Arc<State>>,
) -> bool {
    let is_raised = || state.borrow().version >= ClusterVersion::OLDEST;
    if !is_raised() {
        let command = Command::RaiseVersion { parent: state.borrow().generation, to: ClusterVersion::OLDEST };
        let entry = Entry { at: monotonic_now(), actor: Actor::Orca, source: None, command };
        // The state shows the outcome, and the caller tries again after a failure.
        let _ = with_timeout(REQUEST_TIMEOUT, node.client_write(Change::from(entry))).await;
    }
    is_raised()
}
