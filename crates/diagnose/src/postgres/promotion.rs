//! Why the standby of a database does not replace its failed primary. The advice that loses no commit comes first.

use orca_cluster::postgres::standby::{Blocker, blocker};
use orca_cluster::view::View;
use orca_cluster::volume::copy_selection::{alternative_copies, use_command};
use orca_model::diagnosis::Code;
use orca_model::diagnosis::health::HealthCode;
use orca_model::id::ServiceName;
use orca_model::state::{Evidence, Placement};
use orca_model::volume::VolumeStatus;

use crate::finding::Finding;
use crate::replica::replica;

/// Explains why a database waits. `outage` is the diagnosis that it would have without a standby.
pub(crate) fn with_blocked_promotion(view: View<'_>, name: &ServiceName, outage: Option<Finding>) -> Option<Finding> {
    let Some(blocker) = blocker(view, name).filter(Blocker::blocks_promotion) else { return outage };
    let Some((volume, record)) = view.state.standby_record(name) else { return outage };
    // A restore and diverged copies have their own advice.
    if outage.as_ref().is_some_and(|outage| outage.has_code(&[Code::Stopped, Code::VolumeElsewhere])) {
        return outage;
    }

    let primary = view.state.node_name(record.node);
    let repair = repair_advice(name, &primary, outage.as_ref());
    let force = format!("orca standby promote {name} --force");
    let fix = match &blocker {
        Blocker::AwaitsCopies => {
            let forced = record.standby.copy_to_force(&record.location);
            // After a restore of the state, the standby's copy is a retained one.
            let is_primary_lost = forced.is_none() && record.status == VolumeStatus::Lost;
            let (found, force) = match alternative_copies(view, &volume).first().filter(|_| is_primary_lost) {
                Some(copy) => (copy.node, use_command(view, copy)),
                None => (forced.map_or(record.node, |copy| copy.node), force),
            };
            let found = view.state.node_name(found);
            let fix = format!(
                "start or join the nodes of both copies; only if the other is lost, use the copy on {found}, which \
                 may lack commits: {force}; or, if both are lost: orca backup restore {name}"
            );
            return Some(Finding::new(Code::PromotionBlocked, blocker.to_string(), fix));
        }
        Blocker::MayLackCommits { .. } => {
            format!("{repair}; only if its data is lost, accept the loss of the latest commits: {force}")
        }
        Blocker::AwaitsStandby { node } => {
            let standby = diagnose_standby_replica(view, name).and_then(|diagnosis| diagnosis.fix);
            let standby = standby.unwrap_or_else(|| format!("check {node} with `orca nodes`"));
            format!("either copy has every commit; for the primary, {repair}; for the standby, {standby}")
        }
        _ => {
            let outage = outage.unwrap_or_else(|| Finding::new(Code::NotAlive, blocker.to_string(), repair));
            return Some(outage.with_observations(["no standby has a complete copy of its data".to_owned()]));
        }
    };

    let mut diagnosis = Finding::new(Code::PromotionBlocked, blocker.to_string(), fix);
    if let Some(outage) = outage {
        diagnosis.evidence.push(Evidence::Observation(format!("the primary: {}", outage.cause)));
        diagnosis.evidence.extend(outage.evidence);
        diagnosis.replica = outage.replica;
    }
    Some(diagnosis)
}

/// The problem of the standby's container, such as a failed pull or an exit.
pub(crate) fn diagnose_standby_replica(view: View<'_>, name: &ServiceName) -> Option<Finding> {
    let (id, placement) = view.state.standby_replica(name)?;
    let deployed = view.state.services.get(name)?;
    let spec = deployed.revision_for_template(placement.revision).map_or(deployed.spec(), |record| &record.spec);
    if view.inventory.is_unreachable(placement.node, view.now) {
        return None;
    }

    let report = view.inventory.replica(placement.node, id)?;
    replica(view, name, spec, id, report).filter(|diagnosis| diagnosis.code != Code::Starting)
}

/// Whether this is a former primary or standby on an unreachable node. The database runs without it.
pub(crate) fn is_replaced(view: View<'_>, placement: &Placement) -> bool {
    view.inventory.is_unreachable(placement.node, view.now)
        && view.state.standby_record(&placement.service).is_some_and(|(_, record)| record.node != placement.node)
}

/// The usual advice for a lost node or volume would restore a backup, although the standby has newer data.
fn repair_advice(name: &ServiceName, primary: &str, outage: Option<&Finding>) -> String {
    match outage.map(|outage| (outage.code, &outage.fix)) {
        Some((HealthCode::Service(Code::NodeUnreachable), _)) => format!("bring {primary} back, which loses nothing"),
        Some((HealthCode::Service(Code::VolumeMissing), _)) => format!("make its volume available on {primary} again"),
        Some((code, Some(fix))) if code != Code::Starting => fix.clone(),
        Some(_) | None => format!("find out why it accepts no connections: orca logs {name}"),
    }
}
