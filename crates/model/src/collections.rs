//! Ordered collections and sorts that compile to little code.
//!
//! The compiler generates a new copy of a standard B-tree for each pair of key and value types, and a new copy of a
//! standard sort for each comparison. Collecting into a B-tree also sorts. With hundreds of such types, these copies
//! would be a fifth of Orca's code, so Clippy requires the replacements in this module.

pub mod iter;
pub mod map;
pub mod set;
mod sort;

pub use self::map::SortedMap;
pub use self::set::SortedSet;
pub use self::sort::StableSort;
