//! Runs the operator's program, which makes the provider route the floating address to its holder.
//!
//! The program is idempotent, and also runs when nothing has moved: a call of an earlier leader may have taken effect late,
//! and the provider's setting may have been changed by hand.

use std::convert::Infallible;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use orca_cluster::plan::floating_address::record_activation;
use orca_model::collections::SortedSet;
use orca_model::command::{Command, CommandResult, Entry};
use orca_model::event::Actor;
use orca_model::id::NodeId;
use orca_model::state::State;
use orca_wire::cause::error_chain;
use tokio::time::sleep;
use tracing::{debug, warn};

use crate::clock::monotonic_now;
use crate::core::Core;
use crate::program::{self, ProgramError};

const PROGRAM_TIMEOUT: Duration = Duration::from_secs(30);
/// The delay after a failure doubles from the first value up to the second.
const RETRY_DELAY_MIN: Duration = Duration::from_secs(1);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(30);
/// The delay after the first success. A call of an earlier leader has timed out by then.
const FIRST_REPEAT_DELAY: Duration = PROGRAM_TIMEOUT;
const REPEAT_INTERVAL: Duration = Duration::from_secs(5 * 60);
/// The pause after a result could not be stored, usually because the planner changed the state first.
const PROPOSAL_PAUSE: Duration = Duration::from_millis(100);

/// The inputs of the program.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Route {
    program: String,
    addresses: SortedSet<IpAddr>,
    holder: NodeId,
    holder_name: String,
}

impl Route {
    fn desired(state: &State) -> Option<Route> {
        let record = &state.floating_address;
        let settings = state.floating_settings().filter(|settings| settings.addresses == record.addresses)?;
        let holder = record.holder?;

        Some(Route {
            program: settings.program.clone()?,
            addresses: settings.addresses.clone(),
            holder,
            holder_name: state.nodes.get(&holder).filter(|node| !node.dead)?.name.clone(),
        })
    }
}

/// Runs whenever this node is the leader, until dropped.
pub async fn run(core: Arc<Core>) -> Infallible {
    core.raft.while_leading(|| lead(&core)).await
}

/// Returns when Raft stops. A change of the route kills the program.
async fn lead(core: &Core) {
    let mut states = core.raft.watch();
    // It outlasts a route, because the planner tries the nodes in turn while the program fails.
    let mut retry_delay = RETRY_DELAY_MIN;

    loop {
        let route = Route::desired(&states.borrow_and_update());
        let is_stopped = tokio::select! {
            never = Box::pin(maintain(core, route.as_ref(), &mut retry_delay)) => match never {},
            is_stopped = async { states.wait_for(|state| Route::desired(state) != route).await.is_err() } => is_stopped,
        };

        if is_stopped {
            return;
        }
    }
}

async fn maintain(core: &Core, route: Option<&Route>, retry_delay: &mut Duration) -> Infallible {
    let Some(route) = route else { return std::future::pending().await };
    let mut repeat_delay = FIRST_REPEAT_DELAY;

    loop {
        // After a suspension of this process, another leader may have moved the address.
        if !core.raft.read().await.is_ok_and(|state| Route::desired(&state).as_ref() == Some(route)) {
            sleep(RETRY_DELAY_MIN).await;
            continue;
        }

        let error = assign(route).await.err().map(|error| error.to_string());
        let delay = match &error {
            None => {
                *retry_delay = RETRY_DELAY_MIN;
                std::mem::replace(&mut repeat_delay, REPEAT_INTERVAL)
            }
            Some(error) => {
                warn!(error, node = route.holder_name, "cannot route the floating address");
                let next = (*retry_delay * 2).min(RETRY_DELAY_MAX);
                std::mem::replace(retry_delay, next)
            }
        };

        store_result(core, route, error).await;
        sleep(delay).await;
    }
}

/// A failure for one address does not prevent the call for the other.
async fn assign(route: &Route) -> Result<(), ProgramError> {
    let mut outcome = Ok(());
    for address in &route.addresses {
        let address = address.to_string();
        let result = program::run(&route.program, &["assign", &address, &route.holder_name], PROGRAM_TIMEOUT).await;
        outcome = outcome.and(result.map(drop));
    }

    outcome
}

/// The proposal names its parent, so a result is never stored for another holder.
async fn store_result(core: &Core, route: &Route, error: Option<String>) {
    loop {
        let state = core.raft.state();
        let is_current = Route::desired(&state).as_ref() == Some(route);
        let Some(step) = record_activation(&state, error.clone()).filter(|_| is_current) else { return };

        let command = Command::ApplyPlan { parent: state.generation, steps: vec![step], announcements: Vec::new() };
        let entry = Entry { at: monotonic_now(), actor: Actor::Orca, source: None, command };
        match core.raft.propose(entry).await {
            Ok(committed) if matches!(committed.applied, CommandResult::Done { .. }) => return,
            Ok(_) => {}
            Err(error) => debug!(error = error_chain(&error), "cannot record the result of the program"),
        }
        sleep(PROPOSAL_PAUSE).await;
    }
}
