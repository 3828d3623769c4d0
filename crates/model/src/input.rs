//! The standard input of a one-off command.

use serde::{Deserialize, Serialize};

/// How a container receives the input of its client. Docker fixes this when it creates the container.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum InputMode {
    Pipe,
    /// A terminal with this initial size. It also carries both output streams.
    Terminal {
        columns: u16,
        rows: u16,
    },
}

impl InputMode {
    pub fn is_terminal(self) -> bool {
        matches!(self, InputMode::Terminal { .. })
    }
}
