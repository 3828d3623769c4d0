//! Selects the holder of the floating address. A move interrupts connections, so the holder keeps the address for as long
//! as it can serve, and also when no other node can.
//!
//! A holder that still works, such as a drained one, first *releases* the address: it finishes its connections and delays
//! new ones. One that has failed is replaced immediately.

#[cfg(test)]
mod tests;

use std::fmt::Display;

use orca_model::command::step::Step;
use orca_model::floating_address::{
    FloatingRecord, FloatingReport, FloatingSettings, FloatingStatus, format_addresses,
};
use orca_model::id::NodeId;
use orca_model::state::State;

use crate::serving::{ServingStatus, UnavailableReason, serving_status};
use crate::view::View;

/// After this many failures of the program, another node is tried, because the provider may refuse only this one.
const PROGRAM_FAILURES_MAX: u32 = 3;

/// How well a node would serve the address, best first. A working holder is replaced only by a better node, so moves end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    Ready,
    /// It still runs its proxy.
    Drained,
    /// It cannot write its checkpoint, so its routing tables are outdated.
    Outdated,
    /// It reports a failure, which may affect only one of two addresses.
    Failing,
}

#[derive(Debug)]
struct MoveReason {
    /// Follows the name of the holder.
    text: String,
    /// Whether the holder serves clients, whose connections it must finish first.
    is_working: bool,
    /// The worst successor that is better than the holder.
    rank_max: Rank,
}

impl MoveReason {
    fn planned(text: impl Display, rank_max: Rank) -> MoveReason {
        MoveReason { text: text.to_string(), is_working: true, rank_max }
    }

    fn immediate(text: impl Display, rank_max: Rank) -> MoveReason {
        MoveReason { text: text.to_string(), is_working: false, rank_max }
    }
}

/// The next change to the record, if any.
pub fn next(view: View<'_>) -> Option<Step> {
    let record = &view.state.floating_address;
    let Some(settings) = view.state.floating_settings() else {
        let event = format!("floating address {} was removed", format_addresses(&record.addresses));
        return (!record.is_empty()).then(|| set_record(FloatingRecord::default(), Some(event)));
    };

    if record.addresses != settings.addresses {
        let addresses = settings.addresses.clone();
        return Some(set_record(
            FloatingRecord { addresses, holder: record.holder, ..FloatingRecord::default() },
            None,
        ));
    }

    let Some(holder) = record.holder else {
        let first = successor(view, Rank::Outdated)?;
        let addresses = format_addresses(&record.addresses);
        let event = format!("floating address {addresses} was assigned to {}", view.state.plain_node_name(first));
        return Some(set_record(FloatingRecord { holder: Some(first), ..record.clone() }, Some(event)));
    };

    match pending_move(view, holder) {
        Some((reason, successor)) => advance_move(view, settings, holder, reason, successor),
        None => confirm_holder(view, settings, holder),
    }
}

/// Whether the removal of a node must wait, because it still receives the clients of the address.
pub fn delays_removal(view: View<'_>, node: NodeId) -> bool {
    let record = &view.state.floating_address;
    let is_moving = record.holder == Some(node) && pending_move(view, node).is_some();
    let awaits_program = record.previous == Some(node);

    view.state.floating_settings().is_some() && current_report(view, node).is_some() && (is_moving || awaits_program)
}

/// The step that records that the holder is active, or the error of the program. `None` if that changes nothing.
pub fn record_activation(state: &State, error: Option<String>) -> Option<Step> {
    let record = &state.floating_address;
    let updated = match error {
        None => activated(record),
        Some(error) => FloatingRecord {
            program_error: Some(error),
            program_failures: PROGRAM_FAILURES_MAX.min(record.program_failures + 1),
            ..record.clone()
        },
    };

    (updated != *record).then(|| set_record(updated, None))
}

/// The node's report on the current addresses, if the node is reachable.
pub fn current_report(view: View<'_>, node: NodeId) -> Option<&FloatingReport> {
    let report = view.inventory.node_report(node)?.facts.network.floating_address.as_ref()?;
    let is_current =
        report.addresses == view.state.floating_address.addresses && !view.inventory.is_unreachable(node, view.now);

    is_current.then_some(report)
}

/// The reason for a move and the next holder, if there are both.
fn pending_move(view: View<'_>, holder: NodeId) -> Option<(MoveReason, NodeId)> {
    let reason = move_reason(view, holder)?;
    let successor = successor(view, reason.rank_max)?;

    Some((reason, successor))
}

fn move_reason(view: View<'_>, holder: NodeId) -> Option<MoveReason> {
    match view.state.nodes.get(&holder) {
        None => return Some(MoveReason::immediate(UnavailableReason::Removed, Rank::Failing)),
        Some(node) if node.dead => return Some(MoveReason::immediate(UnavailableReason::Dead, Rank::Failing)),
        Some(_) => {}
    }

    let report = current_report(view, holder);
    if let Some(failure) = report.and_then(|report| failure_text(&report.status)) {
        return Some(MoveReason::immediate(failure, Rank::Outdated));
    }
    if view.inventory.is_shutting_down(holder) {
        return Some(MoveReason::planned(UnavailableReason::ShuttingDown, Rank::Outdated));
    }
    if report.is_some_and(|report| report.is_stopping) {
        return Some(MoveReason::planned("is stopping Orca", Rank::Outdated));
    }
    if is_refused_by_provider(view.state) {
        let is_served = view.state.floating_address.previous.is_some_and(|node| current_report(view, node).is_some());
        let rank_max = if is_served { Rank::Ready } else { Rank::Outdated };
        return Some(MoveReason::immediate("did not receive it from the program", rank_max));
    }
    if has_outdated_tables(view, holder) {
        return Some(MoveReason::planned("cannot write its local state file", Rank::Drained));
    }

    match serving_status(view, holder) {
        ServingStatus::Serving | ServingStatus::Unknown => None,
        ServingStatus::Unavailable(reason @ UnavailableReason::Drained) => {
            Some(MoveReason::planned(reason, Rank::Ready))
        }
        ServingStatus::Unavailable(reason) => Some(MoveReason::immediate(reason, Rank::Outdated)),
    }
}

fn is_refused_by_provider(state: &State) -> bool {
    let record = &state.floating_address;
    let has_program = state.floating_settings().is_some_and(|settings| settings.program.is_some());

    has_program && !record.is_active && record.program_failures >= PROGRAM_FAILURES_MAX
}

fn has_outdated_tables(view: View<'_>, node: NodeId) -> bool {
    view.inventory.node_report(node).is_some_and(|report| report.facts.error_message.is_some())
}

/// An address that is in use is no reason to move, because every node would find the same conflict.
fn failure_text(status: &FloatingStatus) -> Option<String> {
    match status {
        FloatingStatus::Isolated => Some("reaches no other node".to_owned()),
        FloatingStatus::Failed { reason } => Some(format!("cannot hold it: {reason}")),
        FloatingStatus::Available | FloatingStatus::Held | FloatingStatus::Released | FloatingStatus::InUse { .. } => {
            None
        }
    }
}

/// Among equal nodes, the next one after the holder is selected, so that repeated moves reach all of them.
fn successor(view: View<'_>, rank_max: Rank) -> Option<NodeId> {
    let holder = view.state.floating_address.holder;
    let others = view.state.nodes.keys().copied().filter(|node| Some(*node) != holder);
    let ranked = others.filter_map(|node| Some((rank(view, node)?, Some(node) < holder, node)));

    ranked.min().filter(|(rank, ..)| *rank <= rank_max).map(|(.., node)| node)
}

/// `None` if the node cannot take the address over.
fn rank(view: View<'_>, node: NodeId) -> Option<Rank> {
    let report = current_report(view, node).filter(|report| !report.is_stopping)?;
    let is_leaving = view.inventory.is_shutting_down(node) || view.inventory.is_restarting(node);
    if is_leaving || view.state.nodes.get(&node)?.dead {
        return None;
    }

    let rank = match serving_status(view, node) {
        ServingStatus::Serving => Rank::Ready,
        ServingStatus::Unavailable(UnavailableReason::Drained) => Rank::Drained,
        ServingStatus::Unavailable(_) | ServingStatus::Unknown => return None,
    };

    if failure_text(&report.status).is_some() {
        Some(Rank::Failing)
    } else if has_outdated_tables(view, node) {
        Some(Rank::Outdated)
    } else {
        Some(rank)
    }
}

fn advance_move(
    view: View<'_>,
    settings: &FloatingSettings,
    holder: NodeId,
    reason: MoveReason,
    successor: NodeId,
) -> Option<Step> {
    let record = &view.state.floating_address;
    let MoveReason { text, is_working, rank_max: _ } = reason;
    if is_working && !has_released(view, holder) {
        return (!record.is_releasing)
            .then(|| set_record(FloatingRecord { is_releasing: true, ..record.clone() }, None));
    }

    let routed_to = if record.is_active { is_working.then_some(holder) } else { record.previous };
    let moved = FloatingRecord {
        holder: Some(successor),
        is_releasing: false,
        is_active: false,
        previous: routed_to.filter(|_| settings.program.is_some()),
        // The previous holder would otherwise delay its clients again for each attempt.
        program_error: record.program_error.clone().filter(|_| !record.is_active),
        program_failures: 0,
        ..record.clone()
    };

    let addresses = format_addresses(&record.addresses);
    let from = view.state.plain_node_name(holder);
    let to = view.state.plain_node_name(successor);
    Some(set_record(moved, Some(format!("floating address {addresses} moved to {to}, because {from} {text}"))))
}

/// A holder that stops reporting during a release will not finish it.
fn has_released(view: View<'_>, holder: NodeId) -> bool {
    let is_finished = match current_report(view, holder) {
        Some(report) => matches!(report.status, FloatingStatus::Released | FloatingStatus::InUse { .. }),
        None => view.is_suspect(holder),
    };

    view.state.floating_address.is_releasing && is_finished
}

/// Cancels a release that has lost its reason or its successor, and records that the holder has added the addresses.
fn confirm_holder(view: View<'_>, settings: &FloatingSettings, holder: NodeId) -> Option<Step> {
    let record = &view.state.floating_address;
    if record.is_releasing {
        return Some(set_record(FloatingRecord { is_releasing: false, ..record.clone() }, None));
    }

    let is_held = current_report(view, holder).is_some_and(|report| report.status == FloatingStatus::Held);
    if is_held && settings.program.is_none() { record_activation(view.state, None) } else { None }
}

fn activated(record: &FloatingRecord) -> FloatingRecord {
    FloatingRecord {
        is_active: true,
        was_active: true,
        previous: None,
        program_error: None,
        program_failures: 0,
        ..record.clone()
    }
}

fn set_record(record: FloatingRecord, event: Option<String>) -> Step {
    Step::SetFloatingAddress { record: Box::new(record), event }
}
