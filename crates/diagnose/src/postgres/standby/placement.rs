//! Why no node gets the standby of a database, or why its node cannot run it.

use orca_cluster::schedule::Capacity;
use orca_cluster::schedule::space::standby_shortage;
use orca_cluster::view::View;
use orca_model::diagnosis::Code;
use orca_model::id::{NodeId, ServiceName};

use crate::finding::Finding;

/// `None` if a node can take a new standby.
pub(super) fn diagnose_missing_standby(view: View<'_>, name: &ServiceName) -> Option<Finding> {
    diagnose_other_volume(view, name).or_else(|| diagnose_placement(view, name))
}

/// The cause and the fix if the node with the standby's copy is dead, is too full, or cannot run its replica.
pub(super) fn diagnose_standby_node(view: View<'_>, name: &ServiceName) -> Option<(String, String)> {
    let (_, record) = view.state.standby_record(name)?;
    let copy = record.standby.copy.as_ref()?;
    let node = view.state.node_name(copy.node);

    if view.inventory.is_unreachable(copy.node, view.now) {
        let fix = format!(
            "start Orca on {node}; if that machine is lost, run `orca node rm {node} --force`, and `orca node add \
             USER@HOST` unless another node can run the standby"
        );
        return Some((format!("{node} is unreachable"), fix));
    }
    if !copy.has_data
        && let Some(shortage) = standby_shortage(view, name, copy.node, 0)
    {
        return Some((format!("{node} {shortage}"), space_advice(view, name, copy.node)));
    }
    if view.state.placements_of(name).any(|(_, placement)| placement.node == copy.node) {
        return None;
    }

    let spec = view.state.services.get(name)?.spec();
    let rejection = Capacity::new(view).place_standby_on(copy.node, name, spec).err()?;
    let fix = rejection.next_step(&node).unwrap_or_else(|| {
        format!("correct that on {node} or in the service; `orca drain {node}` moves the standby if another node fits")
    });
    Some((format!("{node} cannot run it: {rejection}"), fix))
}

/// The server has written to a volume that its image declares, and that a standby would lack.
fn diagnose_other_volume(view: View<'_>, name: &ServiceName) -> Option<Finding> {
    let spec = view.state.services.get(name)?.spec();
    let (volume, record) = view.state.detected_volumes(name, spec).next()?;

    let cause =
        format!("it gets no standby, because that would lack the data at {} (volume {volume})", record.kind.path()?);
    Some(Finding::new(Code::StandbyUnsuitable, cause, record.kind.unpin_hint()?))
}

/// Lists the reason why each other node cannot take the standby.
fn diagnose_placement(view: View<'_>, name: &ServiceName) -> Option<Finding> {
    let (_, record) = view.state.standby_record(name)?;
    let spec = view.state.services.get(name)?.spec();
    let capacity = Capacity::new(view);
    let rejections = capacity.node_for_standby(name, spec, record.node).err()?;

    let mut reasons = Vec::new();
    for (node, reason) in &rejections {
        let node = view.state.node_name(*node);
        let step = reason.next_step(&node).map(|step| format!(" ({step})")).unwrap_or_default();
        reasons.push(format!("{node}: {reason}{step}"));
    }

    // Deleting a retained copy is the easiest fix, so a node that has one is preferred.
    let shortages = capacity.nodes_without_space(name, spec, record.node);
    let best = shortages
        .iter()
        .min_by_key(|(node, shortage)| (record.retained.iter().all(|copy| copy.node != *node), shortage.missing.0));
    let Some((best, shortage)) = best else {
        let cause = "it has only one copy of its data, because no other node can run its standby";
        let fix = "make another node available, or add one with `orca node add`; a witness runs no services";
        return Some(Finding::new(Code::NoStandbyNode, cause, fix).with_observations(reasons));
    };

    for (node, shortage) in shortages.iter().filter(|(node, _)| node != best) {
        reasons.push(format!("{}: it {shortage}", view.state.node_name(*node)));
    }
    let node = view.state.node_name(*best);
    let cause = format!("it has only one copy of its data, because a standby fits on no other node: {node} {shortage}");
    Some(Finding::new(Code::NoStandbyNode, cause, space_advice(view, name, *best)).with_observations(reasons))
}

/// Names a retained copy on the node, preferably of the database's own volume. Other projects are not disclosed.
fn space_advice(view: View<'_>, name: &ServiceName, node: NodeId) -> String {
    let own = view.state.standby_volume(name);
    let volumes = view.state.volumes.iter().filter(|(volume, record)| {
        volume.project == name.project && record.retained.iter().any(|copy| copy.node == node && !copy.deleting)
    });
    let node_name = view.state.node_name(node);
    let Some((volume, record)) = volumes.max_by_key(|(volume, _)| Some(*volume) == own.as_ref()) else {
        return format!(
            "free some space on {node_name}, and the standby is copied automatically; `orca volume ls` lists \
             retained copies"
        );
    };

    // Orca sets no expiry on a copy that may have data of its own, as after a forced promotion.
    let may_have_own_data = record.retained.iter().any(|copy| copy.node == node && copy.expires.is_none());
    let caution = if may_have_own_data { ", which may have data that the current copy lacks" } else { "" };
    format!(
        "{node_name} has a retained copy of {volume}{caution}; free other space or delete it, and the standby is \
         copied automatically: orca volume rm {volume} --retained --node {node_name}"
    )
}
