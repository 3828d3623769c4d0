//! The monitor's notifications when servers fail.

use std::time::Duration;

use crate::support::{Collector, Node, WAIT_TIMEOUT, wait_until};

/// The monitor waits a minute before each notification, and some symptoms take as long to appear or expire.
const NOTIFIED_WITHIN: Duration = Duration::from_secs(240);

/// The number of distinct notifications of a kind whose text contains `part`.
fn count_notifications(webhook_receiver: &Collector, kind: &str, part: &str) -> usize {
    let events = webhook_receiver.requests().into_iter().map(|(_, _, body)| body["event"].clone());
    let mut events: Vec<_> =
        events.filter(|event| event["kind"] == kind && event["text"].as_str().unwrap().contains(part)).collect();
    // A new leader can deliver the last event again. It has the same index and time.
    events.dedup();
    events.len()
}

#[test]
fn a_failed_server_and_a_lost_quorum_are_each_notified_once() {
    let webhook_receiver = Collector::start();
    let mut first = Node::start();
    let mut second = first.join("n2", &[]);
    let mut third = first.join("n3", &[]);
    wait_until("three voters", WAIT_TIMEOUT, || {
        first.json(&["nodes"])["nodes"].as_array().unwrap().iter().all(|node| node["votes"] == true)
    });

    let settings = format!("[[notify]]\nwebhook = \"http://{}/hook\"\n", webhook_receiver.address);
    assert_eq!(first.api("PUT", "/api/v1/settings", &settings).status, 200);
    let count = |kind: &str, part: &str| count_notifications(&webhook_receiver, kind, part);

    third.kill9();
    wait_until("the notification about n3", NOTIFIED_WITHIN, || count("problem_found", "n3") > 0);
    first.terminate();
    first.boot();
    third.boot();
    wait_until("one resolution for each notification", NOTIFIED_WITHIN, || {
        count("problem_cleared", "n3") == count("problem_found", "n3")
    });

    let quorum_lost = "n1 cannot reach a quorum";
    second.kill9();
    third.kill9();
    wait_until("the notification about the quorum", NOTIFIED_WITHIN, || count("problem_found", quorum_lost) > 0);
    second.boot();
    wait_until("its resolution", NOTIFIED_WITHIN, || count("problem_cleared", quorum_lost) > 0);
    assert_eq!((count("problem_found", quorum_lost), count("problem_cleared", quorum_lost)), (1, 1));
}
