//! Servers that do not replicate the log, or whose state differs from the leader's.

use std::time::Duration;

use orca_model::diagnosis::health::HealthCode;
use orca_model::replication::ServerReplication;

use crate::check::{Check, Inputs, warning};
use crate::finding::Finding;

/// The time that the servers have to respond to a new leader.
const ELECTION_GRACE: Duration = Duration::from_secs(5);

pub(super) const CHECK: &str = "replication";

pub(super) fn check(inputs: &Inputs<'_>) -> Check {
    let view = inputs.view;
    let mut check = Check::new(CHECK, "every voter replicates the log");
    let Some(report) = inputs.replication else {
        return Check { unknown_reason: Some("the leader has no replication report".to_owned()), ..check };
    };

    let is_new_term = view.now.since(view.inventory.term_started_at()) < ELECTION_GRACE;
    for server in &report.servers {
        let Some((cause, fix)) = server_problem(server) else { continue };
        let is_offline = view.inventory.is_restarting(server.node) || !inputs.is_reporting(server.node);
        if is_new_term || (is_offline && !inputs.is_unreachable(server.node)) {
            check.unknown_reason = Some(format!("waiting for a response from {}", server.name));
            continue;
        }
        let voters = format!("voters: {}, spare: {}", report.voters, report.voter_failures_tolerated());
        let finding = warning(HealthCode::Replication, &server.name, cause, fix).with_observations([voters]);
        check.findings.push(Finding { nodes: vec![server.name.clone()], ..finding });
    }
    check
}

/// Returns the replication problem of a server and its fix, if it has one.
pub fn server_problem(server: &ServerReplication) -> Option<(String, String)> {
    let name = &server.name;
    let see_log = format!("check that Orca is running on {name}, and see its log");
    if let Some(index) = server.state_mismatch {
        let fix = format!(
            "save a snapshot, then follow \"Servers have different states\" in docs/guides/recovery.md for {name}"
        );
        return Some((format!("the state of {name} differs from the leader's at log index {index}"), fix));
    }
    if server.is_rejoining {
        return Some((format!("{name} lost its store or has an older copy, and has not rejoined yet"), see_log));
    }

    if !server.votes || server.is_replicating() {
        return None;
    }
    let cause = match server.since_last_response {
        Some(_) if server.responds() => format!("it is {} entries behind", server.lag),
        Some(elapsed) => format!("it has not responded for {} s", elapsed.as_secs()),
        None => "it has not responded to this leader".to_owned(),
    };
    Some((format!("voter {name} does not replicate: {cause}"), see_log))
}
