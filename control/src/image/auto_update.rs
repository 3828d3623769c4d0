//! Executes the checks and the updates of [automatic image updates](orca_cluster::image::auto_update). Each update is an
//! operation with the [`steps`] in that module. The [monitor](crate::tasks::monitor) watches a service after its update.

mod steps;

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use orca_cluster::image::auto_update::{Action, is_in_use, next, next_check};
use orca_model::collections::SortedSet;
use orca_model::command::Command;
use orca_model::diagnosis::health::Health;
use orca_model::event::Actor;
use orca_model::id::ServiceName;
use orca_model::image::command::ImageUpdate;
use orca_model::state::State;
use orca_wire::message::client::Refused;
use tokio::time::sleep;
use tracing::warn;

use super::registry::query_digest;
use crate::clock::now;
use crate::core::Core;
use crate::operation::table::commit;

/// The pause before each decision, which also spreads the queries to a registry.
const PAUSE: Duration = Duration::from_secs(1);

/// The checks of [`api`](crate::api) that an update must pass. They are passed in, because `api` depends on this module.
#[derive(Debug, Clone, Copy)]
pub struct UpdateChecks {
    /// Refuses an update that endangers data.
    pub guard: for<'a> fn(&'a Core, &'a ImageUpdate) -> BoxFuture<'a, Result<(), Refused>>,
    pub health: for<'a> fn(&'a Core) -> BoxFuture<'a, Result<Health, Refused>>,
}

pub async fn run(core: Arc<Core>, checks: UpdateChecks) -> Infallible {
    core.raft.while_leading(|| lead(&core, checks)).await
}

/// Runs for one term. Stops when dropped or when Raft stops.
async fn lead(core: &Core, checks: UpdateChecks) {
    tokio::join!(Box::pin(check_tags(core)), Box::pin(apply_updates(core, checks)));
}

async fn check_tags(core: &Core) {
    while let Some(state) = next_state(core).await {
        if let Some(check) = next_check(&state, now()) {
            let result = Box::pin(query_digest(core, &state, &check.query)).await;
            record(core, check.record(&result, now())).await;
        }
    }
}

async fn apply_updates(core: &Core, checks: UpdateChecks) {
    let mut actions = FuturesUnordered::<BoxFuture<'_, Vec<ServiceName>>>::new();
    let mut busy = SortedSet::new();
    loop {
        tokio::select! {
            Some(finished) = actions.next() => busy.retain(|name| !finished.contains(name)),
            state = next_state(core) => {
                let Some(state) = state else { return };
                let Some(action) = next(&state, now(), &busy) else { continue };
                let services = action.services();
                busy.extend(services.iter().cloned());
                actions.push(Box::pin(async move {
                    execute(core, checks, action).await;
                    services
                }));
            }
        }
    }
}

/// The state for the next decision, once a service uses automatic updates. `None` if Raft has stopped.
async fn next_state(core: &Core) -> Option<Arc<State>> {
    let mut states = core.raft.watch();
    loop {
        sleep(PAUSE).await;
        states.wait_for(|state| is_in_use(state)).await.map(drop).ok()?;
        // A new leader first waits for the nodes, without which a query or a pull would fail.
        if core.overview_after_reports().await.is_ok() {
            return Some(core.raft.state());
        }
    }
}

async fn execute(core: &Core, checks: UpdateChecks, action: Action) {
    match action {
        Action::Update(mut update) => {
            if let Err(reason) = Box::pin(steps::run(core, checks, &mut update)).await {
                record(core, update.cancel(&reason, now())).await;
            }
        }
        Action::Propose(_, command) => record(core, vec![*command]).await,
    }
}

async fn record(core: &Core, commands: Vec<Command>) {
    for command in commands {
        if let Err(refused) = commit(core, Actor::Orca, command).await {
            warn!(error = refused.message, "cannot record the progress of an automatic update");
        }
    }
}
