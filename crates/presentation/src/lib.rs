//! What the CLI, `orca tui` and `orca web` have in common: labels, the values of table cells, styles and actions. Each of
//! them only adds its layout, so that they cannot disagree about a state.

#![cfg_attr(not(test), warn(clippy::disallowed_methods, clippy::disallowed_types))]

pub mod cells;
mod change;
pub mod labels;
mod style;

pub use self::change::Change;
pub use self::style::TextStyle;
