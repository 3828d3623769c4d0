//! Applies the Raft membership changes that [`voters::next`] plans, while this server is the leader.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use orca_cluster::plan::voters;
use orca_cluster::plan::voters::MembershipStep;
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::id::NodeId;
use orca_wire::cause::error_chain;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tracing::{info, warn};

use crate::clock::monotonic_now;
use crate::leader::Overview;
use crate::raft::{Member, MembershipError, Raft, RaftId};

/// The interval between member checks, which detect lagging or unreachable members.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// How long a step may delay the next check. A change that it has started continues.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs on every server until it is dropped, and acts only while this one is the leader.
pub async fn run(raft: Raft, overview: watch::Receiver<Arc<Overview>>) -> Infallible {
    let mut leadership = raft.leadership();
    let mut states = raft.watch();
    let mut last_term = None;
    let mut leader_since = Instant::now();

    loop {
        if leadership.wait_for(Option::is_some).await.is_err() {
            // Raft has stopped.
            std::future::pending::<()>().await;
        }
        let term = *leadership.borrow();
        if last_term != term {
            last_term = term;
            leader_since = Instant::now();
        }

        let state = states.borrow_and_update().clone();
        let current = raft.members();
        if let Some(old) = current.iter().find(|old| current.iter().any(|new| new.id.supersedes(old.id))) {
            info!(server = old.name, "removing the former Raft ID of a rejoining server");
            if let Err(error) = remove_superseded(&raft, old.id).await {
                warn!(error = error_chain(&error), "cannot change the control plane membership; retrying");
                sleep(CHECK_INTERVAL).await;
            }
            continue;
        }

        let members = member_statuses(&raft, &current, leader_since.elapsed(), &overview.borrow());
        match voters::next(&state, &members, raft.id().node()) {
            Some(step) => {
                let node_name = |node: NodeId| state.node_name(node);
                info!(step = describe(&step, node_name), "changing the control plane membership");
                match timeout(STEP_TIMEOUT, apply_step(&raft, &current, step, node_name)).await {
                    Ok(Ok(())) => continue,
                    Ok(Err(error)) => {
                        warn!(error = error_chain(&error), "cannot change the control plane membership; retrying")
                    }
                    // A learner is catching up slowly.
                    Err(_) => {}
                }
                sleep(CHECK_INTERVAL).await;
            }
            // No other member can become unreachable.
            None if members.len() <= 1 => drop(states.changed().await),
            None => sleep(CHECK_INTERVAL).await,
        }
    }
}

/// A superseded ID never responds again, so a quorum is no harder to reach without its vote.
async fn remove_superseded(raft: &Raft, id: RaftId) -> Result<(), MembershipError> {
    let mut voters = raft.metrics().voters;
    if voters.remove(&id) {
        raft.set_voters(voters).await?;
    }
    raft.remove(id).await
}

/// The planner's view of each member. `leader_for` is how long this node has been the leader.
fn member_statuses(
    raft: &Raft,
    current: &[Member],
    leader_for: Duration,
    overview: &Overview,
) -> SortedMap<NodeId, voters::Member> {
    let metrics = raft.metrics();
    let last_index = metrics.last_index.unwrap_or(0);
    let awaits_reports = overview.term.is_none() || !overview.view(monotonic_now()).has_initial_reports();

    let statuses = current.iter().cloned().map(|Member { id, address, .. }| {
        let matched = metrics.matched.get(&id).copied().flatten().unwrap_or(0);
        let is_local = id == raft.id();
        let member = voters::Member {
            address,
            votes: metrics.voters.contains(&id),
            entries_behind: if is_local { 0 } else { last_index.saturating_sub(matched) },
            since_last_response: match metrics.since_response.get(&id) {
                _ if is_local => Duration::ZERO,
                Some(unresponsive_for) => *unresponsive_for,
                // The member has not responded to this leader. A voter may have responded to the previous one.
                None if metrics.voters.contains(&id) => leader_for,
                None => Duration::MAX,
            },
            is_disk_full: match overview.inventory.node_report(id.node()) {
                Some(report) => report.facts.disks.iter().any(|disk| disk.has_state && disk.is_full()),
                // It may be the server that has just handed over for this reason.
                None => awaits_reports && !is_local,
            },
        };
        (id.node(), member)
    });
    statuses.collect()
}

fn describe(step: &MembershipStep, node_name: impl Fn(NodeId) -> String) -> String {
    match step {
        MembershipStep::AddLearner { node, address } => format!("add {} at {address} as a learner", node_name(*node)),
        MembershipStep::Move { node, address } => format!("change the address of {} to {address}", node_name(*node)),
        MembershipStep::SetVoters(voters) => {
            let names: Vec<String> = voters.iter().copied().map(node_name).collect();
            format!("set the voters to {}", names.join(", "))
        }
        MembershipStep::TransferLeadership { to } => format!("transfer leadership to {}", node_name(*to)),
        MembershipStep::Remove(node) => format!("remove {}", node_name(*node)),
    }
}

async fn apply_step(
    raft: &Raft,
    current: &[Member],
    step: MembershipStep,
    node_name: impl Fn(NodeId) -> String,
) -> Result<(), MembershipError> {
    let member = |node: NodeId, address| Member { id: raft_id(current, node), name: node_name(node), address };

    match step {
        MembershipStep::AddLearner { node, address } => raft.add_learner(member(node, address)).await,
        MembershipStep::Move { node, address } => raft.update_address(member(node, address)).await,
        MembershipStep::SetVoters(voters) => {
            let voters: SortedSet<RaftId> = voters.into_iter().map(|node| raft_id(current, node)).collect();
            raft.set_voters(voters).await
        }
        MembershipStep::TransferLeadership { to } => {
            raft.transfer_leader_to(raft_id(current, to)).await?;
            Ok(())
        }
        MembershipStep::Remove(node) => raft.remove(raft_id(current, node)).await,
    }
}

/// The Raft ID that a node has as a member, or its first one if it is not a member yet.
fn raft_id(members: &[Member], node: NodeId) -> RaftId {
    members.iter().map(|member| member.id).find(|id| id.node() == node).unwrap_or(RaftId::first(node))
}
