//! The negative control of the linearizability check: a client with a seeded bug must fail it.

use orca_test_bed::Direction;
use orca_tests::history::Violation;

use crate::support::{Cluster, LinearizabilityRecorder, WAIT_TIMEOUT, requires_machines, wait_until};

#[test]
fn a_client_that_accepts_stale_reads_as_current_is_not_linearizable() {
    requires_machines!();
    let cluster = Cluster::start(3, 0);
    cluster.wait_for_voters(1, 3);
    let recorder = LinearizabilityRecorder::start(&cluster, &[1, 2, 3]);

    cluster.testbed().partition(3, &[1, 2], Direction::Both).unwrap();
    recorder.write_and_read();
    // On the host, the CLI would switch to a server with a quorum.
    wait_until("a stale read on the isolated server", WAIT_TIMEOUT, || {
        recorder.read_with(|arguments| cluster.orca(3, arguments)).stdout.contains(r#""stale":true"#)
    });
    cluster.testbed().heal(3).unwrap();

    for mut history in recorder.finish() {
        // The seeded bug: the client ignores the `stale` field and the exit code.
        for read in &mut history.reads {
            read.is_stale = false;
        }
        let result = history.check();
        let is_detected = matches!(result, Err(Violation::WentBackwards { .. } | Violation::MissedWrite { .. }));
        assert!(is_detected, "{result:?} for {history:?}");
    }
}
