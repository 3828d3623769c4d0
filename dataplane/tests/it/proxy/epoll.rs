//! The other tests use io_uring where it is available. This one repeats a selection with epoll, and
//! `cargo xtask long proxy` repeats all of them.

use std::process::Command;

/// Forwarding, clients that leave, early responses, TLS passthrough, the short path, upgrades, a shutdown and a handover.
const FILTERS: [&str; 8] = [
    "proxy::departure::",
    "proxy::early_response::",
    "proxy::forward::",
    "proxy::passthrough::",
    "proxy::short_path::",
    "proxy::upgrade::",
    "proxy::change::a_shutdown_completes_the_requests_in_flight",
    "proxy::change::one_proxy_takes_over_from_another_without_losing_a_request",
];

#[test]
fn a_selection_of_tests_passes_without_io_uring() {
    let mut tests = Command::new(std::env::current_exe().unwrap());
    let output = tests.args(FILTERS).arg("--test-threads=4").env("ORCA_PROXY_IO", "epoll").output().unwrap();

    let report = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{report}{}", String::from_utf8_lossy(&output.stderr));
    for filter in FILTERS {
        assert!(report.contains(&format!("test {filter}")), "no test matches {filter}: {report}");
    }
}
