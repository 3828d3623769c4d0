//! The load of a node, as a cell of `orca nodes` and `orca top`.

use orca_model::status::{NodeCondition, NodeStatus};

use super::text::Text;

/// Empty unless the node has a current measurement.
pub fn load_text(node: &NodeStatus) -> Text {
    let facts = node.facts.as_ref().filter(|_| node.condition == NodeCondition::Alive);
    let Some((facts, load)) = facts.and_then(|facts| Some((facts, facts.load?))) else { return Text::new() };

    Text::plain(format!(
        "CPU {:>3}%  memory {:>3}%  pressure {}",
        load.cpu.percent_of(facts.cpu),
        facts.memory_used_percent(),
        load.pressure_summary()
    ))
}
