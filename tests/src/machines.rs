//! Skips tests that create machines when that is not permitted, and prints the reason. As with Docker, `cargo xtask
//! test` detects this.

const SKIP_VARIABLE: &str = "ORCA_TEST_SKIP_MACHINES";

/// Whether the calling test must return immediately.
pub fn is_skipped() -> bool {
    crate::docker::is_skipped_by(SKIP_VARIABLE)
}
