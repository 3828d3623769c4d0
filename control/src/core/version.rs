//! Errors for requests that need a higher [cluster version](orca_model::version), which is the feature level that all
//! nodes support.

use orca_cluster::plan::version::{Explanation, explain};
use orca_model::version::{Requirement, Unsupported};
use orca_wire::Connection;
use orca_wire::message::client::{Refused, Request};

use super::Core;
use crate::clock::monotonic_now;
use crate::raft::{CallError, Member};
use crate::refusal::conflict;
use crate::session::outdated_binary_message;

/// Checks the requirement before anything is proposed, so that a dry run fails in the same way as the real change.
pub async fn require(core: &Core, requirement: Requirement) -> Result<(), Refused> {
    if requirement.check(core.raft.state().version).is_ok() {
        return Ok(());
    }
    // A new leader may not have applied the new cluster version yet.
    requirement.check(core.read().await?.version).map_err(|error| unsupported(core, error))
}

/// The refusal of a feature that needs a higher cluster version. It names the nodes that prevent the upgrade.
pub fn unsupported(core: &Core, error: Unsupported) -> Refused {
    let overview = core.overview.borrow().clone();
    let Explanation { cause, next_step } = explain(overview.view(monotonic_now()), error.required.version);
    conflict(format!("{error}: {cause}"), &next_step)
}

/// The refusal of a request that an older leader would execute without its unsupported parts. A leader that
/// supports them does the check itself, since only it can report which nodes prevent the upgrade.
pub async fn older_leader_refusal(
    core: &Core,
    leader: &Member,
    requirement: Requirement,
) -> Result<Option<Refused>, CallError> {
    let Err(error) = requirement.check(core.raft.state().version) else { return Ok(None) };
    if core.peers.cluster_version(leader).await? >= requirement.version {
        return Ok(None);
    }
    let hint = format!("upgrade orca on {}; `orca nodes` shows any other node that needs it", leader.name);
    Ok(Some(conflict(format!("{error}: an older orca runs on {}", leader.name), &hint)))
}

/// Refuses a machine that tries to join with a binary that is too old. The server that the machine is connected to
/// checks this, because only that server has seen its handshake.
pub fn check_join_version(core: &Core, connection: &Connection, request: &Request) -> Result<(), Refused> {
    let supported = connection.negotiated().cluster_version();
    let current = core.raft.state().version;
    match matches!(request, Request::Join(_)) && supported < current {
        true => Err(conflict(
            outdated_binary_message(supported, current),
            "install the current orca on this machine and join again",
        )),
        false => Ok(()),
    }
}
