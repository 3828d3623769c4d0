//! The load of a node, as a cell of `orca nodes` and `orca top`.

use orca_model::status::NodeStatus;
use orca_presentation::cells::current_facts;

use super::text::Text;

/// Empty unless the node has a current measurement.
pub fn load_text(node: &NodeStatus) -> Text {
    let Some((facts, load)) = current_facts(node).and_then(|facts| Some((facts, facts.load?))) else {
        return Text::new();
    };

    Text::plain(format!(
        "CPU {:>3}%  memory {:>3}%  pressure {}",
        load.cpu.percent_of(facts.cpu),
        facts.memory_used_percent(),
        load.pressure_summary()
    ))
}
