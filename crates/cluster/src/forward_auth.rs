//! Finds the `forward_auth` rules whose service the proxy cannot use.

use orca_model::command::put::PutServices;
use orca_model::id::ServiceName;
use orca_model::spec::Service;
use orca_model::state::State;

/// The `forward_auth` service of a service, if the proxy cannot use it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnusableAuthService {
    pub name: ServiceName,
    is_foreign: bool,
}

impl UnusableAuthService {
    /// Checks the rule of a service in the state as `put` leaves it.
    pub fn find(
        state: &State,
        put: Option<&PutServices>,
        service: &ServiceName,
        spec: &Service,
    ) -> Option<UnusableAuthService> {
        let name = spec.edge.forward_auth.as_ref()?.service_name(&service.project);
        let is_foreign = name.project != service.project;

        let auth_spec = match put.filter(|put| put.project == name.project) {
            Some(put) if put.prune || put.services.contains_key(&name.service) => put.services.get(&name.service),
            Some(_) | None => {
                state.services.get(&name).filter(|deployed| deployed.removal.is_none()).map(|deployed| deployed.spec())
            }
        };
        let is_usable = auth_spec.is_some_and(|auth_spec| auth_spec.internal || !is_foreign);
        (!is_usable).then_some(UnusableAuthService { name, is_foreign })
    }

    /// Does not disclose whether a service of another project exists.
    pub fn cause(&self) -> String {
        let problem = if self.is_foreign { "does not exist or is not `internal`" } else { "does not exist" };
        format!("its `forward_auth` service {} {problem}, so its requests get status 502", self.name)
    }

    pub fn fix(&self) -> String {
        let condition = if self.is_foreign { " with `internal = true`" } else { "" };
        format!("deploy {}{condition}, or correct `forward_auth`", self.name)
    }
}
