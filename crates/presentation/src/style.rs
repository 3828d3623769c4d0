//! The styles of text, independent of the medium that shows it.

/// A style that every client can show: as a terminal style, an escape code or a CSS class.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TextStyle {
    Plain,
    Bold,
    Dim,
    Red,
    Green,
    Yellow,
    Blue,
    Magenta,
    Cyan,
}
