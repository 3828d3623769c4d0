//! Skips tests that need simulated machines (network namespaces, which require root) when those are unavailable, and
//! prints the reason. `cargo xtask test` detects that and sets the variable below.

const SKIP_VARIABLE: &str = "ORCA_TEST_SKIP_MACHINES";

/// Whether the calling test must return immediately.
pub fn is_skipped() -> bool {
    crate::docker::is_skipped_by(SKIP_VARIABLE)
}
