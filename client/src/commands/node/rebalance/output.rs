//! The plan and the progress of `orca rebalance`.

use orca_model::status::moves::{MoveState, MoveStatus};
use orca_model::status::rebalance::Rebalance;

use crate::output::text::{Text, TextStyle, table};

pub fn plan(plan: &Rebalance) -> Vec<Text> {
    let moves = plan.moves.iter().map(|one| {
        let route = format!("{} -> {}", one.from, one.to);
        vec![Text::plain(one.service.to_string()), Text::plain(one.replica.to_string()), Text::plain(route)]
    });
    let fixed = plan.fixed.iter().map(|one| {
        let cells = [one.service.to_string(), one.replica.to_string(), one.node.clone(), one.reason.to_string()];
        cells.map(Text::plain).to_vec()
    });
    let nodes = plan.nodes.iter().map(|node| {
        let after = if node.after == node.before { String::new() } else { format!(" -> {}", node.after) };
        vec![Text::plain(node.name.clone()), Text::plain(format!("{}{after}", node.before))]
    });
    let sections: [(&str, Vec<Vec<Text>>); 3] =
        [("Move:", moves.collect()), ("Cannot move:", fixed.collect()), ("Replicas per node:", nodes.collect())];
    let sections = sections.into_iter().filter(|(_, rows)| !rows.is_empty());
    sections.flat_map(|(title, rows)| [Text::plain(title)].into_iter().chain(table(2, &[], rows))).collect()
}

pub fn progress(status: &MoveStatus) -> Text {
    let MoveStatus { replica, service, from, to, state, successor, reason } = status;
    let successor = successor.map(|id| id.to_string()).unwrap_or_default();
    let (style, text) = match state {
        MoveState::Pending => (TextStyle::Dim, "pending".to_owned()),
        MoveState::Starting => (TextStyle::Plain, format!("starting {successor}")),
        MoveState::Draining => (TextStyle::Plain, format!("{successor} is ready, draining {replica}")),
        MoveState::Done => (TextStyle::Green, "moved".to_owned()),
        MoveState::Failed => (TextStyle::Red, format!("failed: {}", reason.as_deref().unwrap_or_default())),
    };
    Text::plain(format!("{service} {replica}, {from} -> {to}: ")).and(style, text)
}
