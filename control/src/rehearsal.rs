//! A rehearsal is a restored copy of a cluster that must not affect the original or anything else. Its machines have
//! firewall rules and a read-only repository. This module also refuses the requests that would only fail against them.

use orca_model::state::State;
use orca_wire::message::client::{Refused, Request};

use crate::refusal::conflict;

/// Refuses the requests of a rehearsal that write to the repository or contact an external service.
pub fn check_request(state: &State, request: &Request) -> Result<(), Refused> {
    if !state.recovery.is_rehearsal {
        return Ok(());
    }

    let hint = "`orca context list` shows the context of the original cluster";
    match request {
        Request::CreateBackup { .. } | Request::RepairBackups => {
            Err(refusal("does not write to the backup repository", hint))
        }
        Request::TestNotify | Request::TestWebhook { .. } => Err(refusal("contacts no external service", hint)),
        Request::Update(_) => Err(refusal("is not updated", "start another rehearsal with the new release")),
        _ => Ok(()),
    }
}

/// Docker itself may reach the network to pull images, and would also download the URLs in a Dockerfile.
pub fn check_build(state: &State) -> Result<(), Refused> {
    if state.recovery.is_rehearsal {
        return Err(refusal("builds no images", "build the image on another machine, and send it with `orca push`"));
    }
    Ok(())
}

/// A machine must be isolated exactly if it joins a rehearsal.
pub fn check_join(state: &State, is_isolated: bool) -> Result<(), Refused> {
    match (state.recovery.is_rehearsal, is_isolated) {
        (true, false) => {
            let hint = "repeat `orca backup recover --rehearsal` with all machines, including this one";
            Err(refusal("admits only isolated machines", hint))
        }
        (false, true) => {
            let message = "this machine is isolated for a rehearsal".to_owned();
            Err(conflict(message, "end the isolation with `orca uninstall --purge`"))
        }
        (true, true) | (false, false) => Ok(()),
    }
}

fn refusal(restriction: &str, hint: &str) -> Refused {
    conflict(format!("this cluster is a rehearsal, which {restriction}"), hint)
}

#[cfg(test)]
mod tests {
    use orca_model::backup::incarnation::RestoreKind;

    use super::*;

    #[test]
    fn only_a_rehearsal_refuses_external_work_and_machines_that_are_not_isolated() {
        for kind in [RestoreKind::Snapshot, RestoreKind::Recovery, RestoreKind::Rehearsal] {
            let mut state = State::default();
            state.start_incarnation(kind, 1);
            let is_rehearsal = kind == RestoreKind::Rehearsal;

            assert_eq!(check_request(&state, &Request::TestNotify).is_err(), is_rehearsal);
            assert_eq!(check_build(&state).is_err(), is_rehearsal);
            assert_eq!(check_join(&state, false).is_err(), is_rehearsal);
            assert_eq!(check_join(&state, true).is_ok(), is_rehearsal);
            assert!(check_request(&state, &Request::Nodes).is_ok());
        }
    }
}
