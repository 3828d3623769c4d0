//! Waits for sleeping services, for work that needs a running replica.

use std::time::Duration;

use orca_model::command::Command;
use orca_model::id::ServiceName;
use orca_model::state::State;
use orca_wire::message::client::Refused;
use tokio::time::timeout;

use super::Core;
use crate::auth::Caller;

impl Core {
    /// Wakes a service if it sleeps, and returns when it is ready or has failed to start.
    pub async fn wake(&self, caller: &Caller, service: &ServiceName) -> Result<(), Refused> {
        if is_sleeping(&*self.read().await?, service) {
            self.propose(caller, Command::Wake { service: service.clone() }).await?;
            self.wait_until_awake(std::slice::from_ref(service)).await;
        }
        Ok(())
    }

    /// Returns when none of these services sleeps or is waking, in the state and in the leader's overview.
    pub async fn wait_until_awake(&self, services: &[ServiceName]) {
        let state = self.raft.state();
        let sleeping = services.iter().filter(|service| is_sleeping(&state, service));
        let Some(limit) = sleeping.map(|service| state.services[service].wake_timeout()).max() else { return };

        let mut overviews = self.overview.clone();
        let is_awake = overviews.wait_for(|overview| {
            overview.state.generation >= state.generation
                && !services.iter().any(|service| is_sleeping(&overview.state, service))
        });
        // The caller then finds no running replica, and reports that.
        let _ = timeout(limit + Duration::from_secs(1), is_awake).await;
    }
}

fn is_sleeping(state: &State, service: &ServiceName) -> bool {
    state.services.get(service).is_some_and(|deployed| deployed.sleep_phase().is_some())
}
