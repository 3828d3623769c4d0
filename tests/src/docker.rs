//! What a test does that drives a Docker engine where there is none: it ends, having said so.
//!
//! Whether there is one is not for a test to find out. `cargo xtask test` sets it up, and only where that is
//! impossible, and never in continuous integration, sets these variables. Anywhere else a missing engine is a failure.

use std::fs::OpenOptions;
use std::io::Write as _;

/// Why tests of Docker are to be skipped.
const SKIP: &str = "ORCA_TEST_SKIP_DOCKER";
/// The file in which each leaves a line, so that they can be counted.
const SKIPPED: &str = "ORCA_TEST_SKIPPED";

/// Whether the calling test is to return at once.
pub fn is_skipped() -> bool {
    skips(SKIP)
}

/// Whether there is an engine. Unlike [`is_skipped`], this does not count the calling test as skipped.
pub fn has_engine() -> bool {
    std::env::var_os(SKIP).is_none()
}

/// Whether this variable has a reason for the calling test not to run; it is told, and the test counted.
pub(crate) fn skips(variable: &str) -> bool {
    std::env::var(variable).map(|reason| record_skip(&reason)).is_ok()
}

/// Prints the reason why the calling test is skipped, and counts the test.
pub fn record_skip(reason: &str) {
    let thread = std::thread::current();
    let test = thread.name().unwrap_or("a test");
    eprintln!("{test} skipped: {reason}");
    if let Ok(file) = std::env::var(SKIPPED) {
        let mut file = OpenOptions::new().append(true).create(true).open(file).expect("xtask names a file of its own");
        writeln!(file, "{test}").expect("a line can be added to it");
    }
}
