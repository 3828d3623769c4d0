//! The load of a node, as a cell of `orca nodes` and `orca top`.

use orca_model::status::{NodeCondition, NodeStatus};

use super::Screen;
use super::text::{Text, TextStyle};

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

/// In piped output, the load follows each node's row regardless of the width. As a column, it would move or hide the
/// columns that scripts read.
pub fn append_piped_loads(screen: &Screen, rows: Vec<Text>, loads: impl Iterator<Item = Text>) -> Vec<Text> {
    if !screen.is_piped {
        return rows;
    }

    let width = rows.iter().map(Text::width).max().unwrap_or(0);
    let append = |(row, load): (Text, Text)| {
        let padding = " ".repeat(width - row.width() + 2);
        if load.width() == 0 { row } else { row.append(TextStyle::Plain, padding + &load.render(false)) }
    };
    rows.into_iter().zip(loads).map(append).collect()
}
