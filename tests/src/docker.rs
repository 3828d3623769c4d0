//! Skips tests that need a Docker engine when there is none, and prints the reason. Also removes the image tags that
//! test clusters create.
//!
//! Tests do not detect the engine themselves. `cargo xtask test` sets it up, and sets these variables only if that is
//! impossible, and never in continuous integration. Otherwise a missing engine is a failure.

use std::fs::OpenOptions;
use std::io::Write as _;
use std::process::Command;

/// The variable with the reason to skip Docker tests.
const SKIP_VARIABLE: &str = "ORCA_TEST_SKIP_DOCKER";
/// The variable that names the file to which each skipped test adds a line, for counting.
const SKIPPED_FILE_VARIABLE: &str = "ORCA_TEST_SKIPPED";
/// The same for each test that needs Docker or machines. `cargo xtask ci` limits their number.
const CONTAINER_TESTS_FILE_VARIABLE: &str = "ORCA_TEST_CONTAINER_TESTS";

/// Whether the calling test must return immediately.
pub fn is_skipped() -> bool {
    is_skipped_by(SKIP_VARIABLE)
}

/// Whether there is an engine. Unlike [`is_skipped`], this does not count the calling test as skipped.
pub fn has_engine() -> bool {
    std::env::var_os(SKIP_VARIABLE).is_none()
}

/// Removes the tags with which a cluster records its images. They would keep every test's images in the shared engine.
pub fn remove_image_tags(cluster: &str) {
    let cluster: String = cluster.chars().filter(char::is_ascii_alphanumeric).collect();
    let filter = format!("reference=orca.invalid/c{}/*", cluster.to_ascii_lowercase());
    let script = "docker images --format '{{.Repository}}:{{.Tag}}' --filter \"$0\" | xargs -r docker rmi";
    // A leftover tag affects no other test.
    drop(Command::new("sh").args(["-c", script, &filter]).output());
}

/// Whether this variable holds a reason to skip the calling test. If so, prints the reason and counts the test.
pub(crate) fn is_skipped_by(variable: &str) -> bool {
    add_test_to_file(CONTAINER_TESTS_FILE_VARIABLE);
    std::env::var(variable).map(|reason| record_skip(&reason)).is_ok()
}

/// Prints the reason why the calling test is skipped, and counts the test.
pub fn record_skip(reason: &str) {
    eprintln!("{} skipped: {reason}", test_name());
    add_test_to_file(SKIPPED_FILE_VARIABLE);
}

fn add_test_to_file(variable: &str) {
    let Ok(file) = std::env::var(variable) else { return };
    let mut file = OpenOptions::new().append(true).create(true).open(file).expect("xtask names a file of its own");
    // One write, because other tests append concurrently.
    file.write_all(format!("{}\n", test_name()).as_bytes()).expect("a line can be added to it");
}

fn test_name() -> String {
    std::thread::current().name().unwrap_or("a test").to_owned()
}
