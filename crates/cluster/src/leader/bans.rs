//! Turns the automatic bans that nodes report into events. The text has the expiry time, so the history shows which have
//! been announced, also by an earlier leader.

use orca_model::ban::{Ban, RECENT_MAX};
use orca_model::command::Announcement;
use orca_model::event::EventKind;
use orca_model::state::State;

use crate::inventory::Inventory;

/// The recent bans that have no event yet.
pub(super) fn announcements(state: &State, inventory: &Inventory) -> Vec<Announcement> {
    let mut announcements = Vec::new();
    // The last report of a dead node may outlast its events.
    for (id, node) in state.nodes.iter().filter(|(_, node)| !node.dead) {
        let Some(symptoms) = inventory.node_report(*id).and_then(|report| report.symptoms.as_deref()) else { continue };

        for Ban { client, since: _, until, service } in symptoms.bans.recent.iter().take(RECENT_MAX) {
            let kind = EventKind::ClientBanned;
            let text = format!("node {} banned {client} until {}", node.name, until.format_utc_second());
            if !state.events.iter().rev().any(|event| event.kind == kind && event.text == text) {
                announcements.push(Announcement { kind, service: service.clone(), replica: None, text });
            }
        }
    }

    announcements
}
