//! Records tests that cannot run, so that `cargo xtask test` counts them as skipped. The unit tests of `l4` include this file.

use std::fs::OpenOptions;
use std::io::Write as _;

/// The environment variable that names the file to which each skipped test adds a line.
const SKIPPED_FILE_VARIABLE: &str = "ORCA_TEST_SKIPPED";

/// Whether the calling test must return because it does not run as root.
pub fn should_skip_without_root() -> bool {
    let is_skipped = !rustix::process::geteuid().is_root();
    if is_skipped {
        let is_ci = std::env::var("CI").is_ok_and(|value| value == "true" || value == "1");
        assert!(!is_ci, "this test requires root, and no test may be skipped in continuous integration");
        record("network namespaces and eBPF require root");
    }
    is_skipped
}

pub fn record(reason: &str) {
    eprintln!("{} skipped: {reason}", test_name());
    add_test_to_file(SKIPPED_FILE_VARIABLE);
}

/// Adds the name of the calling test to the file that this environment variable names, if it is set.
pub fn add_test_to_file(variable: &str) {
    let Ok(file) = std::env::var(variable) else { return };
    let mut file = OpenOptions::new().append(true).create(true).open(file).expect("xtask names a file of its own");
    // One write, because other tests append concurrently.
    file.write_all(format!("{}\n", test_name()).as_bytes()).expect("a line can be added to it");
}

fn test_name() -> String {
    std::thread::current().name().unwrap_or("a test").to_owned()
}
