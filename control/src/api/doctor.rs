//! The server's health checks for `orca doctor`. [`orca_diagnose::doctor`] evaluates the results.

use std::os::unix::fs::PermissionsExt as _;
use std::time::Duration;

use futures_util::future::join_all;
use orca_diagnose::doctor;
use orca_diagnose::health::present;
use orca_diagnose::health::replication::server_problem;
use orca_model::diagnosis::finding::Finding;
use orca_model::replication::ReplicationReport;
use orca_model::report::replica::{Engine, NodeReport};
use orca_model::resource::Memory;
use orca_wire::cause::error_chain;
use orca_wire::message::build::BuildRpc;
use orca_wire::message::client::{Refused, Request, Response};
use tokio::time::timeout;

use super::health::{LogWait, evaluate};
use crate::auth::{Caller, Object, Verb};
use crate::clock::monotonic_now;
use crate::core::leader_client::{QueryError, check_quorum, query};
use crate::core::stale::RESTORE_QUORUM_HINT;
use crate::core::{ApiResult, Core};
use crate::leader::Overview;
use crate::pki::vault::UnsealKeyOrigin;
use crate::raft::{LeaderLocation, Member, health};
use crate::store;

/// The subjects that each server checks for itself.
const LOCAL_SUBJECTS: [&str; 4] = ["store", "server disk", "server files", "unseal key"];

/// How long a node may take to check its `docker` program. A follower waits five seconds for all checks.
const BUILDER_WAIT_MAX: Duration = Duration::from_secs(2);

/// The reason why nodes and services were not checked.
#[derive(Debug, thiserror::Error)]
enum ClusterCheckError {
    #[error("there is no quorum")]
    NoQuorum,
    #[error("{}", .0.message)]
    Refused(Refused),
    #[error(transparent)]
    Query(#[from] QueryError),
    #[error("the leader, {leader}, sent an unexpected response")]
    UnexpectedResponse { leader: String },
}

pub async fn doctor(core: &Core, caller: &Caller) -> ApiResult {
    core.authorize(caller, Verb::Diagnose, Object::Cluster)?;

    // This check comes first, because it waits for an election to finish.
    let quorum = Box::pin(check_quorum(core, caller)).await;
    let raft = Box::pin(check_raft(core)).await;
    let is_replicating = raft.ok;

    let mut findings = Vec::new();
    if let Err(refused) = &quorum {
        findings.push(Finding::failed("quorum", format!("this server has no quorum: {refused}"), RESTORE_QUORUM_HINT));
    }
    findings.push(raft);
    findings.extend(local_findings(core));

    let cluster = match quorum {
        Ok(()) => Box::pin(check_cluster(core, caller)).await,
        Err(_) => Err(ClusterCheckError::NoQuorum),
    };
    findings.extend(cluster.unwrap_or_else(|error| {
        vec![Finding::unknown(
            "cluster health",
            format!("nodes and services were not checked: {}", error_chain(&error)),
        )]
    }));

    // A passing `servers` finding is dropped if replication fails. It counts the servers whose agents respond, which
    // they may do while their Raft instance is down.
    findings.retain(|finding| is_replicating || finding.subject != "servers" || finding.fix.is_some());
    Ok(Response::Doctor { findings })
}

/// The checks that need only this server's files and state.
pub fn local_findings(core: &Core) -> Vec<Finding> {
    let mut findings = vec![check_store(core)];
    findings.extend(check_disk(core));
    findings.extend(check_unseal_key(core));
    findings.extend(doctor::check_rotations(&core.raft.state()));
    findings.extend(doctor::global_credentials(&core.raft.state()));
    findings.extend(doctor::registry_passwords(&core.raft.state()));
    findings
}

/// The findings about nodes and services. Only the leader has their reports.
async fn check_cluster(core: &Core, caller: &Caller) -> Result<Vec<Finding>, ClusterCheckError> {
    if let LeaderLocation::At(leader) = core.leader().await.map_err(ClusterCheckError::Refused)? {
        return query_leader(core, caller, &leader).await;
    }

    let health = evaluate(core, LogWait::Brief).await.map_err(ClusterCheckError::Refused)?;
    let overview = core.overview().await.map_err(ClusterCheckError::Refused)?;
    let mut findings = doctor::nodes(&overview.state, &overview.inventory, monotonic_now());
    findings.extend(Box::pin(check_builders(core, &overview)).await);
    findings.extend(present::doctor(&health));
    findings.extend(orca_diagnose::backup::protection::doctor_notes(&overview.state, crate::clock::now()));
    Ok(findings)
}

/// Checks the `docker` program of the nodes that have an engine. Other checks report nodes that do not respond.
async fn check_builders(core: &Core, overview: &Overview) -> Vec<Finding> {
    let state = &*overview.state;
    let connected = core.sessions.connected_nodes();

    let mut checks = Vec::new();
    for node in connected.into_iter().filter(|node| !state.is_witness(*node)) {
        if overview.inventory.node_report(node).is_some_and(has_engine)
            && !overview.inventory.is_unreachable(node, monotonic_now())
        {
            checks.push(async move {
                let result = timeout(BUILDER_WAIT_MAX, core.sessions.open_builder(state, node, BuildRpc::Check)).await;
                result.ok().map(|result| (state.node_name(node), result.err()))
            });
        }
    }

    let results: Vec<(String, Option<String>)> = join_all(checks).await.into_iter().flatten().collect();
    let is_needed = state.services.values().any(|deployed| deployed.spec().build.is_some());
    doctor::check_builders(&results, is_needed).into_iter().collect()
}

fn has_engine(node_report: &NodeReport) -> bool {
    matches!(node_report.facts.container_engine, Engine::Ready { .. })
}

/// The leader's findings. Of its checks of its own machine, only the failures are kept.
async fn query_leader(core: &Core, caller: &Caller, leader: &Member) -> Result<Vec<Finding>, ClusterCheckError> {
    let findings = match query(core, caller, leader, Request::Doctor).await? {
        Response::Doctor { findings } => findings,
        Response::Refused(refused) => return Err(ClusterCheckError::Refused(refused)),
        _ => return Err(ClusterCheckError::UnexpectedResponse { leader: leader.name.clone() }),
    };

    let kept = findings.into_iter().filter_map(|finding| match finding.subject.as_str() {
        // These are the same on every server.
        "raft" | "secrets" => None,
        subject if LOCAL_SUBJECTS.contains(&subject) => {
            let subject = format!("{subject} of {}", leader.name);
            finding.is_failed().then_some(Finding { subject, ..finding })
        }
        _ => Some(finding),
    });
    Ok(kept.collect())
}

async fn check_raft(core: &Core) -> Finding {
    let report = health::replication_report(&core.raft, &core.peers).await;
    let metrics = core.raft.metrics();
    let behind = metrics.committed_index.unwrap_or(0).saturating_sub(metrics.applied_index.unwrap_or(0));

    let details = [
        ("term", metrics.term.0),
        ("last_index", metrics.last_index.unwrap_or(0)),
        ("applied_index", metrics.applied_index.unwrap_or(0)),
        ("voters", metrics.voters.len() as u64),
    ];
    let details = details.into_iter().map(|(name, value)| (name.to_owned(), value)).collect();

    let finding = match (report, metrics.leader) {
        (Some(_), _) if behind > 0 => {
            Finding::failed("raft", format!("this node is {behind} entries behind"), "check the disk it writes to")
        }
        (Some(report), _) => replication_finding(&report),
        (None, Some(leader)) if leader != metrics.id => Finding::failed(
            "raft",
            format!(
                "replication is unknown: the leader, {}, sent no report",
                core.raft.state().node_name(leader.node())
            ),
            "check that it is running, reachable and upgraded; if most servers are lost permanently, run `orca recover`",
        ),
        (None, _) => Finding::failed(
            "raft",
            "the control nodes have no leader",
            "start the control nodes that are down; if most are lost permanently, run `orca recover`",
        ),
    };
    Finding { details, ..finding }
}

fn replication_finding(report: &ReplicationReport) -> Finding {
    let leader = report.servers.iter().find(|server| server.node == report.leader);
    let summary = format!(
        "{} is the leader; term {}, voters: {}, spare: {}",
        leader.map_or("this node", |leader| leader.name.as_str()),
        report.term,
        report.voters,
        report.voter_failures_tolerated()
    );

    let (problems, fixes): (Vec<String>, Vec<String>) = report.servers.iter().filter_map(server_problem).unzip();
    if problems.is_empty() {
        return Finding::passed("raft", summary);
    }
    Finding::failed("raft", format!("{}; {summary}", problems.join("; ")), fixes.join("; "))
}

fn check_store(core: &Core) -> Finding {
    let path = core.disk.directory().join("raft").join(store::FILE_NAME);
    let size = std::fs::metadata(&path).map(|metadata| Memory(metadata.len())).map_err(|error| error.to_string());
    doctor::store(&path, size)
}

/// Checks the disk of the server's data directory, regardless of where the client runs.
fn check_disk(core: &Core) -> Vec<Finding> {
    const SUBJECT: &str = "server disk";
    match rustix::fs::statvfs(core.disk.directory()) {
        Ok(metadata) => {
            let free = Memory(metadata.f_bavail.saturating_mul(metadata.f_frsize));
            let directory = core.disk.directory().display();
            vec![
                doctor::disk(SUBJECT, free, &format!("{free} free for {directory}")),
                doctor::inodes("server files", metadata.f_favail, metadata.f_files),
            ]
        }
        Err(error) => {
            vec![Finding::failed(SUBJECT, format!("its free space is unknown: {error}"), "check the data directory")]
        }
    }
}

fn check_unseal_key(core: &Core) -> [Finding; 2] {
    const SUBJECT: &str = "unseal key";
    let location = match &core.identity.unseal_key_origin {
        UnsealKeyOrigin::Variable => Finding::passed(SUBJECT, "it comes from the environment"),
        UnsealKeyOrigin::Server => {
            Finding::passed(SUBJECT, "this server has its own; keep a recovery file or the first server's key")
        }
        UnsealKeyOrigin::File(path) => {
            let mode = std::fs::metadata(path).map(|metadata| metadata.permissions().mode());
            let message = format!("{} is outside the data directory, and only its owner can read it", path.display());
            doctor::unseal_key(path, mode.map_err(|error| error.to_string()), &message)
        }
    };
    let copy_reminder = "Orca cannot check that you keep a copy elsewhere; without one, the secrets in a backup cannot be \
                decrypted";
    [location, Finding::unknown(SUBJECT, copy_reminder)]
}

#[cfg(test)]
mod tests {
    use orca_model::id::NodeId;
    use orca_model::replication::ServerReplication;

    use super::*;

    fn server(id: u64) -> ServerReplication {
        ServerReplication {
            node: NodeId(id),
            name: format!("n{id}"),
            votes: true,
            lag: 0,
            since_last_response: Some(Duration::ZERO),
            is_rejoining: false,
            state_mismatch: None,
        }
    }

    #[test]
    fn a_voter_that_does_not_replicate_is_named_and_not_counted_as_spare() {
        let check = |third: ServerReplication| {
            let servers = vec![server(1), server(2), third];
            replication_finding(&ReplicationReport { leader: NodeId(1), term: 4, voters: 3, servers })
        };
        let healthy = check(server(3));
        assert_eq!((healthy.ok, healthy.message.as_str()), (true, "n1 is the leader; term 4, voters: 3, spare: 1"));

        for (third, cause) in [
            (ServerReplication { lag: 101, ..server(3) }, "n3 does not replicate: it is 101 entries behind"),
            (
                ServerReplication { since_last_response: Some(Duration::from_secs(9)), ..server(3) },
                "not responded for 9 s",
            ),
            (ServerReplication { is_rejoining: true, ..server(3) }, "n3 lost its store"),
        ] {
            let finding = check(third);
            assert!(
                !finding.ok && finding.message.contains(cause) && finding.message.ends_with("spare: 0"),
                "{finding:?}"
            );
        }

        let differs = check(ServerReplication { state_mismatch: Some(7), ..server(3) });
        assert!(!differs.ok && differs.message.starts_with("the state of n3 differs"), "{differs:?}");
    }
}
