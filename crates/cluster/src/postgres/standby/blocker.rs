//! Explains why a database is not protected, and why its standby is not promoted. The explanations use the planner's
//! own conditions, so the two cannot disagree.

use orca_model::id::ServiceName;
use orca_model::postgres::standby::Mode;
use orca_model::postgres::standby::report::{PostgresReport, Problem, ServerState};
use orca_model::state::Availability;
use orca_model::volume::{VolumeRecord, VolumeStatus};

use super::{Facts, NodeStatus, primary_failure};
use crate::view::View;

/// `node` is the name of the standby's node, unless the variant is about the primary.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Blocker {
    #[error("the service is not running")]
    Stopped,
    #[error("the service has no standby")]
    NoStandby,
    #[error("the standby on {node} is still being copied")]
    Copying { node: String },
    #[error("the standby on {node} has not caught up yet")]
    CatchingUp { node: String },
    #[error("the standby on {node} is unavailable")]
    StandbyUnavailable { node: String },
    #[error("the standby on {node} cannot follow the primary: {problem}")]
    StandbyProblem { node: String, problem: Problem },
    #[error("the primary on {node} cannot use a standby: {problem}")]
    PrimaryProblem { node: String, problem: Problem },
    #[error("a switchover is in progress")]
    Switching,

    #[error(
        "the cluster state was recovered or restored, and the copy that was last the primary is unknown until both are found"
    )]
    AwaitsCopies,
    #[error("the primary on {node} is down, and no standby has a complete copy of its data")]
    NoCopy { node: String },
    #[error("the primary is down, and the standby on {node} may lack acknowledged commits")]
    MayLackCommits { node: String },
    #[error("the primary is down, and the standby on {node} is promoted when it is healthy")]
    AwaitsStandby { node: String },

    /// This and the following variants prevent only a switchover.
    #[error("the primary on {node} is not ready")]
    PrimaryNotReady { node: String },
    #[error("the standby's node {node} is drained")]
    StandbyDrained { node: String },
    #[error("the volume is in use by {operation}")]
    Busy { operation: String },
}

impl Blocker {
    /// Whether the database is down, and stays down until a node returns or a user acts.
    pub fn blocks_promotion(&self) -> bool {
        matches!(
            self,
            Blocker::AwaitsCopies
                | Blocker::NoCopy { .. }
                | Blocker::MayLackCommits { .. }
                | Blocker::AwaitsStandby { .. }
        )
    }
}

/// Why a service with the setting would not survive the loss of its primary, or has not survived it.
pub fn blocker(view: View<'_>, service: &ServiceName) -> Option<Blocker> {
    let volume = view.state.standby_volume(service)?;
    let Some(record) = view.state.current_volume(&volume) else { return Some(Blocker::NoStandby) };
    let facts = Facts::of(view, service, record);
    let current = facts.in_epoch(record.standby.epoch);

    if !record.standby.awaited_copies.is_empty() {
        Some(Blocker::AwaitsCopies)
    } else if !facts.is_running {
        Some(Blocker::Stopped)
    } else if primary_failure(record, &current.primary).is_some() {
        Some(promotion_blocker(view, record))
    } else {
        // The reports of the previous epoch are better than none for an explanation.
        protection_blocker(view, record, &facts)
    }
}

/// Whether a switchover can start now.
pub fn check_switchover(view: View<'_>, service: &ServiceName) -> Result<(), Blocker> {
    let (volume, record) = view.state.standby_record(service).ok_or(Blocker::NoStandby)?;
    if let Some(blocker) = blocker(view, service) {
        return Err(blocker);
    }

    let copy = record.standby.copy.as_ref().ok_or(Blocker::NoStandby)?;
    let Facts { primary, standby, .. } = Facts::of(view, service, record);
    let node = view.state.node_name(copy.node);
    let is_primary_ready = matches!(primary.node, NodeStatus::Up | NodeStatus::ShuttingDown)
        && primary.report.is_some_and(PostgresReport::accepts_clients);
    if !is_primary_ready {
        return Err(Blocker::PrimaryNotReady { node: view.state.node_name(record.node) });
    }
    if !matches!(standby.state(), ServerState::Standby { is_streaming: true, .. }) {
        return Err(Blocker::StandbyUnavailable { node });
    }

    // A shutdown ends the primary anyway, so any standby is better, and a backup would fail.
    if primary.node == NodeStatus::ShuttingDown {
        return Ok(());
    }
    if view.state.nodes.get(&copy.node).is_some_and(|node| node.availability != Availability::Serve) {
        return Err(Blocker::StandbyDrained { node });
    }
    let pause = primary.report.filter(|report| report.is_paused).map(|_| "a backup".to_owned());
    view.state.operation_holding(&volume).or(pause).map_or(Ok(()), |operation| Err(Blocker::Busy { operation }))
}

/// Whether a forced promotion would result in a running primary.
pub fn check_forced_promotion(view: View<'_>, service: &ServiceName) -> Result<(), Blocker> {
    let (_, record) = view.state.standby_record(service).ok_or(Blocker::NoStandby)?;
    if !record.standby.awaited_copies.is_empty() {
        let standby = &record.standby;
        return if standby.copy_to_force(&record.location).is_some() {
            Ok(())
        } else if standby.copy.is_some() && standby.awaited_copies.contains(&record.location) {
            Err(Blocker::AwaitsCopies)
        } else if record.status == VolumeStatus::Ready {
            Ok(())
        } else {
            Err(Blocker::NoCopy { node: view.state.node_name(record.node) })
        };
    }

    let copy = record.standby.copy.as_ref().ok_or(Blocker::NoStandby)?;
    let Facts { is_running, standby, .. } = Facts::of(view, service, record);
    let node = view.state.node_name(copy.node);
    if !is_running {
        return Err(Blocker::Stopped);
    }
    if !copy.has_data {
        return Err(Blocker::Copying { node });
    }
    if standby.node != NodeStatus::Up || !standby.is_placed {
        return Err(Blocker::StandbyUnavailable { node });
    }
    match standby.problem() {
        Some(problem @ (Problem::DataMissing | Problem::OtherDatabase)) => {
            Err(Blocker::StandbyProblem { node, problem: problem.clone() })
        }
        Some(_) | None => Ok(()),
    }
}

fn promotion_blocker(view: View<'_>, record: &VolumeRecord) -> Blocker {
    let Some(copy) = record.standby.copy.as_ref().filter(|copy| copy.has_data) else {
        return Blocker::NoCopy { node: view.state.node_name(record.node) };
    };

    let node = view.state.node_name(copy.node);
    if record.standby.mode.is_protected() { Blocker::AwaitsStandby { node } } else { Blocker::MayLackCommits { node } }
}

fn protection_blocker(view: View<'_>, record: &VolumeRecord, facts: &Facts<'_>) -> Option<Blocker> {
    let Facts { primary, standby, .. } = facts;
    if let Some(problem) = primary.problem().cloned() {
        return Some(Blocker::PrimaryProblem { node: view.state.node_name(record.node), problem });
    }

    let Some(copy) = &record.standby.copy else { return Some(Blocker::NoStandby) };
    let node = view.state.node_name(copy.node);
    let is_placed = standby.node == NodeStatus::Up && standby.is_placed;
    let last_problem = standby.report.and_then(|report| report.problem.clone());
    let is_working = record.standby.mode.is_protected() && standby.is_promotable();

    Some(match (record.standby.mode, last_problem) {
        (Mode::Switching, _) => Blocker::Switching,
        _ if is_working => return None,
        _ if !is_placed => Blocker::StandbyUnavailable { node },
        (_, Some(problem)) => Blocker::StandbyProblem { node, problem },
        _ if !copy.has_data => Blocker::Copying { node },
        _ if standby.is_promotable() => Blocker::CatchingUp { node },
        _ => Blocker::StandbyUnavailable { node },
    })
}
