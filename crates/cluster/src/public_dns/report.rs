//! Converts the result of an attempt to update records into the command that stores it, with the text of its event.

use std::net::IpAddr;

use orca_model::collections::SortedSet;
use orca_model::command::Command;
use orca_model::id::NodeId;
use orca_model::state::public_dns::{PublicDnsUpdate, PublishedRecords};

use super::addresses::NodeAddresses;
use super::{RecordSet, Target};
use crate::serving::{ServingStatus, serving_status};
use crate::view::View;

/// The readings of one attempt. A failure ends it at any step.
#[derive(Debug, Clone, Default)]
pub struct Attempt {
    pub before: Option<RecordSet>,
    /// The records after a change. Absent if none was needed.
    pub after: Option<RecordSet>,
    pub error: Option<String>,
}

/// Finds the nodes of addresses, also of those that no node has any longer.
struct Owners<'a> {
    view: View<'a>,
    nodes: &'a NodeAddresses,
    stored: &'a PublishedRecords,
}

impl Attempt {
    pub fn last_reading(&self) -> Option<&RecordSet> {
        self.after.as_ref().or(self.before.as_ref())
    }
}

impl Owners<'_> {
    fn owner(&self, address: IpAddr) -> Option<NodeId> {
        self.nodes.owner(address).or_else(|| *self.stored.addresses.get(&address)?)
    }

    fn describe_addition(&self, address: IpAddr) -> String {
        match self.nodes.owner(address) {
            Some(node) => format!("added {address} ({})", self.view.state.plain_node_name(node)),
            None => format!("added {address}"),
        }
    }

    fn describe_removal(&self, address: IpAddr) -> String {
        let Some(node) = self.owner(address) else { return format!("removed {address} (no node has it)") };

        let name = self.view.state.plain_node_name(node);
        if let Some(impairment) = self.nodes.0.get(&node).and_then(|node| node.impairment) {
            return format!("removed {address} ({name} {impairment})");
        }
        match serving_status(self.view, node) {
            ServingStatus::Unavailable(reason) => format!("removed {address} ({name} {reason})"),
            ServingStatus::Serving | ServingStatus::Unknown => format!("removed {address} (formerly {name})"),
        }
    }
}

/// `None` if the state already has this result, so that an unchanged reading writes nothing to the log.
pub fn command(view: View<'_>, nodes: &NodeAddresses, target: &Target, attempt: &Attempt) -> Option<Command> {
    let stored = view.state.published_records(&target.name, target.record_type);
    let empty = PublishedRecords::default();
    let owners = Owners { view, nodes, stored: stored.unwrap_or(&empty) };

    let addresses = match attempt.last_reading() {
        Some(records) => records.addresses.iter().map(|address| (*address, owners.owner(*address))).collect(),
        None => owners.stored.addresses.clone(),
    };
    let records = PublishedRecords { addresses, error: attempt.error.clone() };
    let event_text = event_text(&owners, target, attempt);
    if stored == Some(&records) && event_text.is_none() {
        return None;
    }

    let update = PublicDnsUpdate { name: target.name.clone(), record_type: target.record_type, records, event_text };
    Some(Command::UpdatePublicDns(Box::new(update)))
}

fn event_text(owners: &Owners<'_>, target: &Target, attempt: &Attempt) -> Option<String> {
    let before = attempt.before.as_ref()?;
    let mut parts = Vec::new();

    // Another program has changed them, or a leader that could not record its change.
    let stored: SortedSet<IpAddr> = owners.stored.addresses.keys().copied().collect();
    if !stored.is_empty() && stored != before.addresses {
        parts.push(format!("found {} instead of {}", list(&before.addresses), list(&stored)));
    }

    if let Some(after) = &attempt.after {
        let added = after.addresses.difference(&before.addresses);
        parts.extend(added.map(|address| owners.describe_addition(*address)));
        let removed = before.addresses.difference(&after.addresses);
        parts.extend(removed.map(|address| owners.describe_removal(*address)));

        if before.has_other_ttl(target.ttl_secs) && !after.has_other_ttl(target.ttl_secs) {
            parts.push(format!("set the TTL to {} s", target.ttl_secs));
        }
    }

    (!parts.is_empty()).then(|| format!("{} records of {}: {}", target.record_type, target.name, parts.join("; ")))
}

/// The addresses as a comma-separated list, or `none`.
pub fn list(addresses: &SortedSet<IpAddr>) -> String {
    if addresses.is_empty() {
        return "none".to_owned();
    }
    addresses.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}
