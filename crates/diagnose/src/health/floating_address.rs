//! Whether the floating address is on a node that serves it, and could move to another.

use orca_cluster::plan::floating_address::current_report;
use orca_cluster::view::View;
use orca_model::diagnosis::health::HealthCode;
use orca_model::floating_address::{FloatingStatus, format_addresses};
use orca_model::id::NodeId;

use crate::check::{Check, Inputs, warning};
use crate::finding::{Finding, Impact};

const SETTINGS_FIX: &str =
    "correct the node's network, or the address, interface or program under [floating_address] in cluster.toml";

pub(super) fn check(inputs: &Inputs<'_>) -> Option<Check> {
    let view = inputs.view;
    view.state.floating_settings()?;

    let mut check = Check::new("floating address", "one node holds it, and the others could take it over");
    check.findings.extend(program_finding(view));
    check.findings.extend(view.state.nodes.keys().filter_map(|node| node_finding(view, *node)));

    let holder = view.state.floating_address.holder;
    if let Some(dead) = holder.filter(|node| view.state.nodes.get(node).is_none_or(|record| record.dead)) {
        check.findings.insert(0, lost_holder_finding(view, dead));
    } else if !view.state.floating_address.is_active || holder.and_then(|node| current_report(view, node)).is_none() {
        check.unknown_reason = Some("no node has confirmed that it holds the address".to_owned());
    }

    Some(check)
}

fn lost_holder_finding(view: View<'_>, holder: NodeId) -> Finding {
    let addresses = format_addresses(&view.state.floating_address.addresses);
    let name = view.state.plain_node_name(holder);
    let cause = format!("floating address {addresses} was on {name}, and no other node can take it over");
    let fix = "start that node or add another one; `orca nodes` shows their status".to_owned();

    Finding {
        impact: Impact::Critical,
        nodes: vec![name],
        ..warning(HealthCode::FloatingAddress, "holder", cause, fix)
    }
}

fn program_finding(view: View<'_>) -> Option<Finding> {
    let record = &view.state.floating_address;
    let error = record.program_error.as_ref()?;
    let name = view.state.plain_node_name(record.holder?);

    let addresses = format_addresses(&record.addresses);
    let cause = format!("floating address {addresses} cannot be routed to {name}: {error}");
    let fix = "correct the program or its credentials on every server; Orca retries it automatically".to_owned();
    let is_served = record.is_active || record.previous.is_some_and(|node| current_report(view, node).is_some());

    Some(Finding {
        impact: Impact::critical_if(!is_served),
        nodes: vec![name],
        ..warning(HealthCode::FloatingAddress, "program", cause, fix)
    })
}

fn node_finding(view: View<'_>, node: NodeId) -> Option<Finding> {
    let holder = view.state.floating_address.holder;
    let name = view.state.plain_node_name(node);

    let (cause, fix) = match &current_report(view, node)?.status {
        FloatingStatus::Failed { reason } => {
            (format!("{name} cannot hold the floating address: {reason}"), SETTINGS_FIX)
        }
        FloatingStatus::Isolated if holder == Some(node) => (
            format!("{name} has removed the floating address, because it reaches no other node"),
            "restore the network between the nodes",
        ),
        FloatingStatus::InUse { address, mac_address, is_held } if holder == Some(node) => {
            let effect = if *is_held { "also has it" } else { "has not taken it" };
            (
                format!(
                    "floating address {address} is in use by the host with MAC address {mac_address}; {name} {effect}"
                ),
                "remove the address from that host, or select an unused one in cluster.toml",
            )
        }
        FloatingStatus::Available
        | FloatingStatus::Held
        | FloatingStatus::Released
        | FloatingStatus::Isolated
        | FloatingStatus::InUse { .. } => return None,
    };

    let finding = warning(HealthCode::FloatingAddress, format!("node:{name}"), cause, fix.to_owned());
    Some(Finding {
        impact: Impact::critical_if(holder.is_none_or(|holder| holder == node)),
        nodes: vec![name],
        ..finding
    })
}
