//! The planner: it computes the next changes from the replicated state and the latest reports. A [`Plan`] names its
//! parent, the generation that it was computed from, and is refused if that is no longer current. Applying a plan
//! requires no decisions. The plan is recomputed after every report, so a change of leader loses no progress.

pub mod backup;
pub mod cause;
pub mod certificate;
pub mod cron;
pub mod job;
mod next;
pub mod outage;
pub mod preview;
pub mod rebalance;
pub mod rollout;
pub mod route;
pub mod schedule;
pub mod version;
pub mod volume;
pub mod volume_move;
pub mod voters;
pub mod webhook;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use self::cause::Explain;
use crate::backup::VolumeName;
use crate::id::{Generation, Label, NodeId, ReplicaId, Revision, ServiceName};
use crate::route::{RouteKey, Tables};
use crate::state::attempt::AttemptResult;
use crate::state::attempt::Cancelled;
use crate::state::attempt::AttemptPurpose;
use crate::state::Baseline;
use crate::state::RolloutFailure;
use crate::state::Receipt;
use crate::state::RunOutcome;
use crate::state::Trial;
use crate::state::Window;
use crate::time::{SET_MIN, Timestamp};
use crate::view::View;
use crate::volume::step::VolumeStep;
use crate::waiting::Waiting;

/// One change to the state, decided by the leader.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Step {
    /// A new replica of the service's target on this node.
    Place {
        service: ServiceName,
        node: NodeId,
    },
    /// The same, of one that starts only when those that are there have ended.
    Prepare {
        service: ServiceName,
        node: NodeId,
    },
    /// A new replica of the settled revision, which still serves during a rollout.
    PlaceSettled {
        service: ServiceName,
        node: NodeId,
    },
    /// What was prepared starts.
    Start {
        replica: ReplicaId,
    },
    Drain {
        replica: ReplicaId,
    },
    Stop {
        replica: ReplicaId,
        erase: bool,
    },
    /// It is stopped while these TCP connections to it are open.
    Cut {
        replica: ReplicaId,
        connections: u32,
    },
    /// Places the successor of a replica that a rebalance moves.
    StartMove {
        service: ServiceName,
        replica: ReplicaId,
    },
    /// The successor is ready, or the move has failed for this reason.
    EndMove {
        service: ServiceName,
        replica: ReplicaId,
        failure: Option<String>,
    },
    /// It is confirmed gone.
    Forget {
        replica: ReplicaId,
    },
    /// The rollout begins, with this to compare with.
    Begin {
        service: ServiceName,
        baseline: Baseline,
    },
    /// The first replica found out which image this revision means.
    Pin {
        service: ServiceName,
        revision: Revision,
        digest: String,
    },
    /// A canary is measured from here on.
    Try {
        service: ServiceName,
        trial: Trial,
    },
    /// A canary was measured and is good.
    Promote {
        service: ServiceName,
        because: String,
    },
    /// The revision does not get ready, or fails its trial: back to the settled one, if there is one.
    GiveUp {
        service: ServiceName,
        failure: RolloutFailure,
        receipt: Option<Box<Receipt>>,
    },
    /// The rollout is over.
    Settle {
        service: ServiceName,
        receipt: Box<Receipt>,
    },
    /// Ten seconds after it.
    Complete {
        service: ServiceName,
        revision: Revision,
        after: Window,
    },
    /// A first deploy that had failed works after all.
    Recover {
        service: ServiceName,
    },
    /// None of its replicas has been ready for a while.
    Down {
        service: ServiceName,
    },
    /// One is again.
    Up {
        service: ServiceName,
    },
    /// Its volumes are on this node, without a replica whose removal would take them along.
    Erase {
        service: ServiceName,
        node: NodeId,
    },
    Volume {
        volume: VolumeName,
        step: VolumeStep,
    },
    /// These are its schedules from here on, and when those that are new are due next.
    Schedule {
        service: ServiceName,
        next: BTreeMap<String, Option<Timestamp>>,
    },
    /// The wall clock was set back: this is the first due time that is not decided.
    Reset {
        service: ServiceName,
        cron: String,
        next: Timestamp,
    },
    /// This due time is a replica's; `next` is the one after it.
    Run {
        service: ServiceName,
        cron: String,
        due: Timestamp,
        replica: ReplicaId,
        next: Option<Timestamp>,
    },
    /// What a replica was given is over.
    Ran {
        service: ServiceName,
        cron: String,
        due: Timestamp,
        ending: RunOutcome,
    },
    /// Nobody gets this due time, nor any other before `next`.
    Skip {
        service: ServiceName,
        cron: String,
        due: Timestamp,
        reason: String,
        next: Option<Timestamp>,
    },
    /// There shall be a container that runs once.
    AddAttempt {
        service: ServiceName,
        purpose: AttemptPurpose,
        tries: u32,
    },
    /// The same of a job, because its schedule says so; `next` is the due time after this one.
    RunDue {
        service: ServiceName,
        cron: String,
        due: Timestamp,
        next: Option<Timestamp>,
    },
    PlaceAttempt {
        service: ServiceName,
        number: u64,
        node: NodeId,
    },
    /// It is to stop before its end.
    CancelAttempt {
        service: ServiceName,
        number: u64,
        cancelled: Cancelled,
    },
    /// Its container does not run any more, or never will.
    EndAttempt {
        service: ServiceName,
        number: u64,
        result: AttemptResult,
    },
    /// By how many milliseconds the wall clock is ahead of the time that entries carry, and what it was set from and to,
    /// if that is known.
    Clock {
        ahead: i64,
        set: Option<(Timestamp, Timestamp)>,
    },
    /// Whose this route is from here on: this service's, or nobody's.
    Route {
        route: RouteKey,
        service: Option<ServiceName>,
    },
    /// Its last replica is gone and `orca rm` was asked.
    Delete {
        service: ServiceName,
    },
    /// A preview is about to end.
    AnnouncePreview {
        project: Label,
    },
    /// Its time is over: its services go, with their volumes.
    EndPreview {
        project: Label,
    },
    /// Its last service is gone.
    ForgetPreview {
        project: Label,
    },
    /// Silent for too long: its replicas are placed elsewhere.
    Bury {
        node: NodeId,
    },
    /// It is heard again.
    Revive {
        node: NodeId,
    },
    /// It was to leave, and nothing is on it any more.
    Remove {
        node: NodeId,
    },
}

/// The next changes, and the reason why each unfinished service is waiting.
#[derive(Debug, Clone, Default)]
pub struct Plan {
    pub parent: Generation,
    pub steps: Vec<Step>,
    pub waiting: BTreeMap<ServiceName, Vec<Waiting>>,
    /// Services were not planned, so `waiting` says nothing about them.
    pub is_partial: bool,
}

pub fn plan(view: View<'_>, tables: &Tables, explain: Explain) -> Plan {
    let mut plan = Plan { parent: view.state.generation, ..Plan::default() };
    plan.nodes(view);
    if !plan.steps.is_empty() {
        // What a node's fate means for services is for the next plan, made from the state that has it.
        return plan;
    }
    plan.clock(view);
    let mut volume_steps = volume::next(view);
    if !volume_steps.is_empty() {
        plan.steps.append(&mut volume_steps);
        plan.is_partial = true;
        return plan;
    }
    let mut room = schedule::Capacity::new(view);
    for (name, deployed) in &view.state.services {
        let mut next = rollout::next(view, name, deployed, tables, &mut room, explain);
        let drained = |step: &Step| if let Step::Drain { replica } = step { Some(*replica) } else { None };
        let leaving: BTreeSet<ReplicaId> = next.steps.iter().filter_map(drained).collect();
        // How its runs ended is told of a service before it is deleted.
        plan.steps.append(&mut cron::next(view, name, deployed, &leaving, explain));
        let mut once = job::next(view, name, deployed, &mut room, explain);
        plan.steps.append(&mut once.steps);
        plan.steps.append(&mut next.steps);
        next.waiting.append(&mut once.waiting);
        if !next.waiting.is_empty() {
            plan.waiting.insert(name.clone(), next.waiting);
        }
    }
    plan.steps.append(&mut route::next(view, tables));
    // Last: what is removed has no rollout any more that a step could be about.
    plan.steps.append(&mut preview::next(view));
    plan
}

impl Plan {
    fn clock(&mut self, view: View<'_>) {
        let clock = view.inventory.clock();
        if Duration::from_millis(clock.ahead().abs_diff(view.state.clock_ahead)) >= SET_MIN {
            self.steps.push(Step::Clock { ahead: clock.ahead(), set: clock.set() });
        }
    }

    fn nodes(&mut self, view: View<'_>) {
        for (id, node) in &view.state.nodes {
            let is_heard = view.inventory.heard(*id).is_some() && !view.inventory.is_silent(*id, view.now);
            if node.dead && is_heard {
                self.steps.push(Step::Revive { node: *id });
            }
            if !node.dead && view.is_lost(*id) {
                self.steps.push(Step::Bury { node: *id });
            }
        }
        // One at a time: the last server stays, whatever was asked of it.
        let leaving = view.state.nodes.keys().find(|node| view.may_go(**node));
        self.steps.extend(leaving.map(|node| Step::Remove { node: *node }));
    }
}
