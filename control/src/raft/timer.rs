//! Sends the leader's heartbeats, and stops openraft's ticker while no election can be due.
//!
//! The ticker wakes five times in each heartbeat interval, only to check the heartbeat and election deadlines.

use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::{Instant as _, ServerState};

use super::machine::StateMachine;
use super::{ELECTION_TIMEOUT_MAX, HEARTBEAT_INTERVAL, RaftMetrics, Types, is_alone, with_timeout};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Role {
    /// The leader of a cluster with no other member.
    Alone,
    Leader,
    /// A voter or learner that knows the leader.
    Follower,
    Leaderless,
}

impl Role {
    fn from_metrics(metrics: &RaftMetrics) -> Role {
        if metrics.state == ServerState::Leader {
            if is_alone(metrics) { Role::Alone } else { Role::Leader }
        } else if metrics.current_leader.is_some_and(|leader| leader != metrics.id) {
            Role::Follower
        } else {
            Role::Leaderless
        }
    }
}

#[derive(Debug, PartialEq, Eq)]
struct Schedule {
    runs_ticker: bool,
    /// How long the schedule applies if the role does not change. `None` means indefinitely.
    duration: Option<Duration>,
}

/// `since_contact` is the time since the last message from the leader.
fn schedule(role: Role, since_contact: Option<Duration>) -> Schedule {
    // The leader's lease lasts `ELECTION_TIMEOUT_MAX`, and a follower's election timeout starts only after it.
    let lease = since_contact
        .map(|since_contact| ELECTION_TIMEOUT_MAX.saturating_sub(since_contact))
        .filter(|remaining| !remaining.is_zero());
    match (role, lease) {
        (Role::Alone, _) => Schedule { runs_ticker: false, duration: None },
        (Role::Leader, _) => Schedule { runs_ticker: false, duration: Some(HEARTBEAT_INTERVAL) },
        (Role::Follower, Some(remaining)) => Schedule { runs_ticker: false, duration: Some(remaining) },
        (Role::Follower, None) => Schedule { runs_ticker: true, duration: Some(HEARTBEAT_INTERVAL) },
        (Role::Leaderless, _) => Schedule { runs_ticker: true, duration: None },
    }
}

/// Runs until Raft stops.
pub(super) async fn run(node: openraft::Raft<Types, StateMachine>) {
    let mut metrics = node.metrics();
    loop {
        let role = Role::from_metrics(&metrics.borrow_watched());
        let since_contact = match role {
            Role::Leader => node.trigger().heartbeat().await.map(|()| None),
            Role::Follower => node.with_raft_state(|state| state.vote_last_modified().map(|at| at.elapsed())).await,
            Role::Alone | Role::Leaderless => Ok(None),
        };
        let Ok(since_contact) = since_contact else { return };

        let Schedule { runs_ticker, duration } = schedule(role, since_contact);
        node.runtime_config().tick(runs_ticker);

        let role_change = async {
            loop {
                let current = Role::from_metrics(&metrics.borrow_watched());
                if current != role {
                    return true;
                }
                if metrics.changed().await.is_err() {
                    return false;
                }
            }
        };

        let is_running = match duration {
            Some(duration) => with_timeout(duration, role_change).await.unwrap_or(true),
            None => role_change.await,
        };
        if !is_running {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_follower_runs_the_ticker_only_after_the_lease_expires() {
        let paused =
            Schedule { runs_ticker: false, duration: Some(ELECTION_TIMEOUT_MAX.saturating_sub(HEARTBEAT_INTERVAL)) };
        assert_eq!(schedule(Role::Follower, Some(HEARTBEAT_INTERVAL)), paused);
        for since_contact in [Some(ELECTION_TIMEOUT_MAX), Some(Duration::MAX), None] {
            assert_eq!(
                schedule(Role::Follower, since_contact),
                Schedule { runs_ticker: true, duration: Some(HEARTBEAT_INTERVAL) }
            );
        }
    }

    #[test]
    fn a_node_without_a_leader_always_runs_the_ticker() {
        assert!(schedule(Role::Leaderless, Some(Duration::ZERO)).runs_ticker);
    }

    #[test]
    fn a_leader_wakes_only_for_heartbeats() {
        assert_eq!(schedule(Role::Leader, None), Schedule { runs_ticker: false, duration: Some(HEARTBEAT_INTERVAL) });
        assert_eq!(schedule(Role::Alone, None), Schedule { runs_ticker: false, duration: None });
    }
}
