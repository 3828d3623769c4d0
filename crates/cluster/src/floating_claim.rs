//! Decides what one node does with the floating address.
//!
//! A node's assignment may be outdated: it comes from a checkpoint, or the leader is unreachable. Dropping the address
//! then would turn the loss of a quorum into an outage. Such a node keeps the address until another host responds at it.

use std::time::Duration;

use orca_model::floating_address::{FloatingAssignment, FloatingRole};
use orca_model::time::Timestamp;

use crate::inventory::{DEAD_AFTER, RESTART_GRACE};

/// The interval at which the holder renews the lifetime, and checks for another holder.
pub const RENEWAL_INTERVAL: Duration = Duration::from_secs(3);
/// The kernel removes the address after this time, if Orca hangs. It covers two missed renewals.
const LIFETIME: Duration = Duration::from_secs(10);
/// How long a new holder ignores other hosts. The address expires on a hanging predecessor within this time.
const TAKEOVER_PERIOD: Duration = Duration::from_secs(15);
/// A leader sends the desired state within this time after a node has connected.
const CONFIRMATION_DELAY: Duration = Duration::from_secs(3);
/// How long a release waits for open connections. New clients wait meanwhile.
const DRAIN_TIME_MAX: Duration = Duration::from_secs(5);
/// How long new connections are delayed if the move does not complete.
const PAUSE_TIME_MAX: Duration = Duration::from_secs(10);
/// How long a stopping holder waits for the leader to start a move. There is none if no other node can serve.
const RELEASE_WAIT_MAX: Duration = Duration::from_secs(5);
/// How long a stopping holder waits for a move that has started, including the provider's program.
const MOVE_WAIT_MAX: Duration = Duration::from_secs(30);

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ClaimInputs {
    pub assignment: Option<FloatingAssignment>,
    pub has_leader: bool,
    pub is_isolated: bool,
    /// This process is about to exit, and the address must outlast the start of the next one.
    pub is_restarting: bool,
}

/// The history that the decision needs.
#[derive(Debug, Default)]
pub struct Claim {
    /// `None` before the first input.
    role: Option<FloatingRole>,
    role_since: Timestamp,
    /// The role was received from a leader, and not read from the checkpoint.
    is_role_received: bool,
    leader_since: Option<Timestamp>,
    updated_at: Timestamp,
}

/// How the node holds the addresses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Holding {
    pub on_conflict: ConflictPolicy,
    /// The node has recently received the addresses from another one.
    pub is_taking_over: bool,
    pub lifetime: Duration,
    /// Whether addresses that the node already has are announced again.
    pub repeats_announcement: bool,
    /// Whether new connections are delayed, and keep-alive is disabled.
    pub is_paused: bool,
    /// Whether a release has stopped waiting for open connections.
    pub has_drain_timed_out: bool,
}

/// The response to another host that has the same address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConflictPolicy {
    /// Do not look for one.
    Ignore,
    /// Keep the address, and report the conflict.
    Defend,
    /// Remove the address, and report the conflict.
    Yield,
}

impl Claim {
    /// Returns `None` if the node must not have the addresses.
    pub fn update(&mut self, inputs: &ClaimInputs, now: Timestamp) -> Option<Holding> {
        let role = inputs.assignment.as_ref().map_or(FloatingRole::Standby, |assignment| assignment.role);
        self.record(role, inputs.has_leader, now);

        let assignment = inputs.assignment.as_ref().filter(|_| role != FloatingRole::Standby && !inputs.is_isolated)?;
        let elapsed = now.since(self.role_since);
        let on_conflict = if role == FloatingRole::Hold && assignment.was_active {
            self.conflict_policy(now)
        } else {
            ConflictPolicy::Yield
        };

        Some(Holding {
            // The gateway of a provider's network may respond at every address.
            on_conflict: if assignment.is_routed { ConflictPolicy::Ignore } else { on_conflict },
            is_taking_over: on_conflict == ConflictPolicy::Ignore,
            lifetime: if inputs.is_restarting { RESTART_GRACE } else { LIFETIME },
            repeats_announcement: role == FloatingRole::Hold && inputs.has_leader,
            is_paused: role == FloatingRole::Release && elapsed < PAUSE_TIME_MAX,
            has_drain_timed_out: elapsed >= DRAIN_TIME_MAX,
        })
    }

    fn record(&mut self, role: FloatingRole, has_leader: bool, now: Timestamp) {
        // The leader may have moved the address while this process was suspended.
        if now.since(self.updated_at) >= DEAD_AFTER {
            self.leader_since = None;
            self.is_role_received = false;
        }
        self.updated_at = now;
        self.leader_since = has_leader.then(|| self.leader_since.unwrap_or(now));

        if self.role != Some(role) {
            self.is_role_received = self.role.is_some();
            self.role = Some(role);
            self.role_since = now;
        }
    }

    fn conflict_policy(&self, now: Timestamp) -> ConflictPolicy {
        match self.leader_since {
            Some(_) if self.is_role_received && now.since(self.role_since) < TAKEOVER_PERIOD => ConflictPolicy::Ignore,
            Some(since) if now.since(since) >= CONFIRMATION_DELAY => ConflictPolicy::Defend,
            Some(_) | None => ConflictPolicy::Yield,
        }
    }
}

/// Whether a node that began to stop `elapsed` ago still waits for the address to move.
pub fn delays_stop(role: FloatingRole, elapsed: Duration) -> bool {
    match role {
        FloatingRole::Hold => elapsed < RELEASE_WAIT_MAX,
        FloatingRole::Release | FloatingRole::Retain => elapsed < MOVE_WAIT_MAX,
        FloatingRole::Standby => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn inputs(role: FloatingRole, has_leader: bool) -> ClaimInputs {
        let addresses = [[192, 0, 2, 10].into()].into();
        let assignment = FloatingAssignment { addresses, interface: None, is_routed: false, was_active: true, role };
        ClaimInputs { assignment: Some(assignment), has_leader, ..ClaimInputs::default() }
    }

    fn second(number: u64) -> Timestamp {
        Timestamp(1_000_000 + number * 1_000)
    }

    fn policy(claim: &mut Claim, inputs: &ClaimInputs, at: u64) -> Option<ConflictPolicy> {
        claim.update(inputs, second(at)).map(|holding| holding.on_conflict)
    }

    #[test]
    fn only_an_assignment_that_a_leader_has_confirmed_overrides_another_host() {
        let hold = inputs(FloatingRole::Hold, true);
        let mut claim = Claim::default();

        assert_eq!(policy(&mut claim, &hold, 0), Some(ConflictPolicy::Yield), "it comes from the checkpoint");
        assert_eq!(policy(&mut claim, &hold, 3), Some(ConflictPolicy::Defend));
        assert_eq!(policy(&mut claim, &inputs(FloatingRole::Standby, true), 4), None);
        assert_eq!(policy(&mut claim, &hold, 5), Some(ConflictPolicy::Ignore));
        assert_eq!(policy(&mut claim, &hold, 12), Some(ConflictPolicy::Yield), "the process was suspended");
    }

    #[test]
    fn an_address_that_was_never_active_is_not_taken_from_another_host() {
        let mut hold = inputs(FloatingRole::Hold, true);
        hold.assignment.as_mut().unwrap().was_active = false;
        let mut claim = Claim::default();
        claim.update(&inputs(FloatingRole::Standby, true), second(0));

        for at in 1..30 {
            assert_eq!(policy(&mut claim, &hold, at), Some(ConflictPolicy::Yield));
        }
    }

    #[test]
    fn a_routed_address_is_not_probed() {
        let mut hold = inputs(FloatingRole::Hold, false);
        hold.assignment.as_mut().unwrap().is_routed = true;

        assert_eq!(policy(&mut Claim::default(), &hold, 0), Some(ConflictPolicy::Ignore));
    }

    #[test]
    fn a_holder_keeps_the_address_without_a_leader_but_not_in_isolation() {
        let leaderless = inputs(FloatingRole::Hold, false);
        let mut claim = Claim::default();

        for at in 0..100 {
            let holding = claim.update(&leaderless, second(at)).unwrap();
            assert_eq!((holding.on_conflict, holding.repeats_announcement), (ConflictPolicy::Yield, false));
        }
        assert_eq!(claim.update(&ClaimInputs { is_isolated: true, ..leaderless }, second(100)), None);
    }

    #[test]
    fn a_release_that_no_leader_completes_accepts_connections_again() {
        let release = inputs(FloatingRole::Release, false);
        let mut claim = Claim::default();

        let paused: Vec<u64> = (0..60).filter(|at| claim.update(&release, second(*at)).unwrap().is_paused).collect();

        assert_eq!(paused, Vec::from_iter(0..10));
    }
}
