//! Bounds the size of a configuration while it expands. Variables, referenced files, port ranges and the product of
//! domains and paths can each turn a small file into gigabytes, and the server reads such files from Git. Every reader
//! that multiplies its input therefore charges one budget, which all files of a deploy share.

use std::cell::Cell;
use std::rc::Rc;

/// Four times the maximum size of a cluster's desired state, which leaves room for comments and overridden values.
pub const EXPANDED_BYTES_MAX: usize = 32 << 20;
/// The charge for an entry of a collection in addition to its text, because short entries are mostly overhead.
pub(super) const ENTRY_BYTES: usize = 64;
/// The charge for a route or exposed port, which is also indexed with its position to find conflicts.
pub(super) const ROUTE_BYTES: usize = 256;

/// The bytes charged so far. Clones share the count.
#[derive(Debug, Clone, Default)]
pub(super) struct Budget(Rc<Cell<usize>>);

impl Budget {
    /// Returns whether the bytes fit. If not, the caller skips its value, and the whole file is refused afterwards.
    #[must_use]
    pub fn charge(&self, bytes: usize) -> bool {
        self.0.set(self.0.get().saturating_add(bytes));
        !self.is_exceeded()
    }

    pub fn is_exceeded(&self) -> bool {
        self.0.get() > EXPANDED_BYTES_MAX
    }
}
