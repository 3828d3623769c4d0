//! Decides whether a project may claim a [domain](domains) or a [node port](ports), which all projects share.
//!
//! Only new claims are checked: a project keeps the routes and ports that it has, and can move them between its
//! services. The checks run before a command is proposed, because the effect of a log entry must not change with the
//! rules. A preview has the rights of its original.

pub mod attached;
pub mod domains;
pub mod ports;
#[cfg(test)]
mod tests;

use orca_model::command::Refusal;
use orca_model::command::claim::{ClaimConflict, RefusedClaim, SharedName};
use orca_model::command::put::PutServices;
use orca_model::id::{Label, ServiceName};
use orca_model::rights::Rights;
use orca_model::spec::{Service, Settings};
use orca_model::state::State;

/// A project for which a caller claims names.
#[derive(Debug, Clone, Copy)]
pub struct Claimant<'a> {
    pub state: &'a State,
    /// The settings that apply to the claim. A deploy can change them together with its services.
    pub settings: &'a Settings,
    pub project: &'a Label,
    pub rights: &'a Rights,
}

impl<'a> Claimant<'a> {
    pub fn of_put(state: &'a State, put: &'a PutServices, rights: &'a Rights) -> Claimant<'a> {
        Claimant { state, settings: put.settings.as_deref().unwrap_or(&state.settings), project: &put.project, rights }
    }

    /// The project that owns the names: the original of a preview, and otherwise the project itself.
    fn owner(self) -> &'a Label {
        self.state.owner(self.project)
    }

    fn owns(self, service: &ServiceName) -> bool {
        self.state.owner(&service.project) == self.owner()
    }

    /// The specifications of all projects that are in effect, either now or after a failed rollout.
    fn active_specs(self) -> impl Iterator<Item = (&'a ServiceName, &'a Service)> {
        let active = self.state.services.iter().filter(|(_, deployed)| deployed.removal.is_none());
        active
            .flat_map(|(name, deployed)| deployed.target_and_fallback_records().map(move |record| (name, &record.spec)))
    }

    /// The specifications in effect that have the claimant's owner.
    fn own_specs(self) -> impl Iterator<Item = &'a Service> {
        self.active_specs().filter(move |(name, _)| self.owns(name)).map(|(_, spec)| spec)
    }

    /// Refuses the first of a service's blocked names. The refusal lists all of them, so that one grant is enough.
    fn refuse(self, service: &ServiceName, blocked: Vec<(SharedName, ClaimConflict)>) -> Option<Refusal> {
        let grantable = blocked.iter().filter(|(_, conflict)| !matches!(conflict, ClaimConflict::OrcaPort { .. }));
        let missing_grants = grantable.map(|(name, _)| name.to_string()).collect();

        blocked.into_iter().next().map(|(name, conflict)| {
            let project = self.owner().clone();
            let claim = RefusedClaim { service: service.clone(), project, name, conflict, missing_grants };
            Refusal::ClaimRefused(Box::new(claim))
        })
    }
}
