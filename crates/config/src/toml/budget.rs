//! The size limit of a configuration while it [expands](orca_model::expansion). Variables, referenced files, port ranges
//! and the product of domains and paths all multiply their input. All files of a deploy share one budget.

use orca_model::expansion::Budget;

use super::SourceFile;
use super::position::Positions;
use super::problem::{Kind, Problem};

/// Four times the maximum size of a cluster's desired state, which leaves room for comments and overridden values.
pub const EXPANDED_BYTES_MAX: usize = 32 << 20;
/// The charge for a route or exposed port, which is also indexed with its position to find conflicts.
pub(super) const ROUTE_BYTES: usize = 256;

/// If a charge fails, the reader skips its value, and the whole file is refused afterwards.
pub(super) fn new_budget() -> Budget {
    Budget::new(EXPANDED_BYTES_MAX)
}

/// The only problem of a file that has exceeded the budget.
pub(super) fn limit_problem(file: &SourceFile) -> Problem {
    let message = format!("the configuration exceeds the limit of {} MiB after expansion", EXPANDED_BYTES_MAX >> 20);
    let hint = "every use of a variable or referenced file counts, as does every route and port; move large values \
                into the image or a volume";

    Positions::new([file]).problem(0..0, Kind::Size, &message, Some(hint))
}
