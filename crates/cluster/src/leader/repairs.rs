//! Turns the repairs of host state that nodes report into events. The text has the time of the repair, so the history
//! shows which have been announced, also by an earlier leader.

use orca_model::command::Announcement;
use orca_model::event::EventKind;
use orca_model::report::host_network::Repair;
use orca_model::state::State;

use crate::inventory::Inventory;

/// More than a node reports in its five minutes.
const REPAIRS_PER_NODE_MAX: usize = 32;

/// The repairs that have no event yet.
pub(super) fn announcements(state: &State, inventory: &Inventory) -> Vec<Announcement> {
    let mut announcements = Vec::new();
    // The last report of a dead node may outlast its events.
    for (id, node) in state.nodes.iter().filter(|(_, node)| !node.dead) {
        let Some(symptoms) = inventory.node_report(*id).and_then(|report| report.symptoms.as_deref()) else { continue };

        for Repair { subject, at } in symptoms.host_network.repairs.iter().take(REPAIRS_PER_NODE_MAX) {
            let text = format!(
                "node {} restored {subject} at {}, after a change by another program",
                node.name,
                at.format_utc_second()
            );
            if !state.events.iter().rev().any(|event| event.kind == EventKind::HostRepaired && event.text == text) {
                announcements.push(Announcement { kind: EventKind::HostRepaired, service: None, replica: None, text });
            }
        }
    }

    announcements
}
