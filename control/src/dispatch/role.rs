//! Enforces the minimum role that a request [declares](orca_wire::message::call), before its handler runs. The handlers
//! have their own checks, because webhooks call them too, and because some permissions depend on the
//! cluster's state.

use orca_wire::message::client::{Refused, Request};
use orca_wire::message::permission::{Permission, Target};

use crate::auth::{Caller, Object};
use crate::core::Core;

/// Refuses a caller whose role is too low for the request. It produces the same error and audit event as
/// the handler's own check would.
pub(super) async fn check(core: &Core, caller: &Caller, request: &Request) -> Result<(), Refused> {
    if caller.role >= request.minimum_role() {
        return Ok(());
    }

    for Permission { action, target } in request.permissions() {
        match target {
            Target::Cluster => core.authorize(caller, action, Object::Cluster)?,
            Target::Project(project) => core.authorize(caller, action, Object::Project(project))?,
            Target::ProjectNames(projects) => core.authorize_name(caller, action, Object::Projects(projects))?,
            Target::CallerScope => core.authorize(caller, action, caller.scope())?,
            Target::TokenScope(id) => {
                let state = core.read().await?;
                let projects = state.tokens.get(id).and_then(|token| token.projects.as_ref());
                core.authorize_name(caller, action, Object::from(projects))?;
            }
        }
    }
    Ok(())
}
