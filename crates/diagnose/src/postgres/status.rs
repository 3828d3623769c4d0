//! The roles, the lag and the protection of a database that has a standby.

use orca_cluster::postgres::standby::blocker;
use orca_cluster::postgres::standby::local_state::switchover_warning;
use orca_cluster::quorum_risk::QuorumRisk;
use orca_cluster::view::View;
use orca_model::id::{ReplicaId, ServiceName};
use orca_model::postgres::standby::Mode;
use orca_model::postgres::standby::report::{Link, PostgresReport, ServerState};
use orca_model::postgres::status::{DatabaseRole, StandbyStatus};
use orca_model::state::{Placement, PlacementState, State};

/// `None` for a service without a standby, and until its volume exists.
pub fn status(view: View<'_>, name: &ServiceName) -> Option<StandbyStatus> {
    let state = view.state;
    let (_, record) = state.standby_record(name)?;
    let blocker = blocker(view, name);
    let risk = QuorumRisk::of(view, name);
    let primary = current_report(view, state.primary_replica(name));
    let standby = current_report(view, state.standby_replica(name));

    let mode = record.standby.mode;
    let survives_node_loss = blocker.is_none() && risk.is_none();
    Some(StandbyStatus {
        state: mode,
        protected: survives_node_loss,
        failover_possible: Some(survives_node_loss),
        serving: mode != Mode::Switching && is_primary_working(view, name) && view.all_nodes_use_latest_tables(),
        epoch: record.standby.epoch,
        primary_node: state.plain_node_name(record.node),
        standby_node: record.standby.copy.as_ref().map(|copy| state.plain_node_name(copy.node)),
        lag_bytes: primary.and_then(|report| report.lag_bytes),
        copied_bytes: standby
            .filter(|report| report.state == ServerState::Copying)
            .and_then(|report| report.copied_bytes),
        switchover_warning: switchover_warning(view, name).map(|warning| warning.to_string()),
        reason: blocker.as_ref().map(ToString::to_string).or_else(|| risk.as_ref().map(QuorumRisk::cause)),
    })
}

/// Whether the primary is listed in the routing tables, and finishes commits.
pub fn is_primary_working(view: View<'_>, name: &ServiceName) -> bool {
    let replica = view.state.primary_replica(name);
    let is_routed = replica.is_some_and(|(id, placement)| view.serving_report(id, placement).is_some());

    is_routed
        && current_report(view, replica).is_some_and(|report| {
            !report.is_unresponsive && !matches!(report.state, ServerState::Primary { link: Link::Stalled, .. })
        })
}

pub(crate) fn role(state: &State, placement: &Placement) -> Option<DatabaseRole> {
    match placement.state {
        PlacementState::Standby => Some(DatabaseRole::Standby),
        PlacementState::Serve => state.standby_volume(&placement.service).map(|_| DatabaseRole::Primary),
        PlacementState::Prepare
        | PlacementState::Drain { .. }
        | PlacementState::Stop { .. }
        | PlacementState::RunOnce { .. } => None,
    }
}

/// The last report of a replica's server, unless its node is unreachable.
pub(crate) fn current_report<'a>(
    view: View<'a>,
    replica: Option<(ReplicaId, &Placement)>,
) -> Option<&'a PostgresReport> {
    let (id, placement) = replica.filter(|(_, placement)| !view.inventory.is_unreachable(placement.node, view.now))?;
    view.inventory.replica(placement.node, id)?.postgres.as_deref()
}
