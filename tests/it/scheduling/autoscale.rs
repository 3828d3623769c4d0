//! Autoscaling and bin-packing on three machines with the systemd unit.

use std::time::Duration;

use orca_model::collections::SortedSet;
use orca_test_bed::Init;
use serde_json::Value;

use crate::support::{Cluster, Load, Rates, WAIT_TIMEOUT, container_toml, wait_until};

const SCALE_UP_WITHIN: Duration = Duration::from_secs(30);
/// Requests per second before and after the step. The target is 14, so they need one replica and four.
const LOW_RATE: u32 = 5;
const HIGH_RATE: u32 = 10 * LOW_RATE;
const REPLICAS_AT_HIGH_RATE: u64 = 4;

fn status(cluster: &Cluster, service: &str) -> Value {
    cluster.orca(1, &["status", service, "--json"]).assert_success().json()["services"][0].clone()
}

#[test]
fn a_tenfold_load_adds_replicas_within_30_seconds_and_their_removal_drops_no_request() {
    let cluster = Cluster::create_machines(3, Init::Systemd);
    for machine in 1..=3 {
        cluster.install(machine, &[]);
    }

    cluster.wait_for_voters(1, 3);
    cluster.deploy(1, &services("1")).assert_success();
    let packed = status(&cluster, "it/packed");
    let nodes = packed["replicas"].as_array().unwrap().iter().map(|replica| replica["node_name"].as_str().unwrap());
    assert_eq!(SortedSet::from_iter(nodes).len(), 1, "{packed}");

    let web = || status(&cluster, "it/web");
    let base = start_load(&cluster, 1, LOW_RATE);
    wait_until("a measurement", WAIT_TIMEOUT, || !web()["autoscale"]["evaluation"].is_null());
    assert_eq!(web()["wanted"], 1);

    let step = start_load(&cluster, 2, HIGH_RATE - LOW_RATE);
    let elapsed =
        wait_until("the replicas for the tenfold load", SCALE_UP_WITHIN, || web()["ready"] == REPLICAS_AT_HIGH_RATE);
    eprintln!("{REPLICAS_AT_HIGH_RATE} replicas were ready {elapsed:.1?} after the step");
    cluster
        .orca(1, &["why", "it/web"])
        .assert_success()
        .assert_stdout_contains(&["requests/s per replica (target 14)"]);
    cluster.orca(1, &["scale", "it/web", "2"]).assert_stderr_contains(&["[service.autoscale]"]);

    cluster.deploy(1, &services("2")).assert_success();
    // The load continues for longer than the scale-down window.
    step.wait_for_responses(30 * (HIGH_RATE - LOW_RATE) as usize);
    assert_eq!(web()["wanted"], REPLICAS_AT_HIGH_RATE);

    let step = step.stop();
    wait_until("one replica", 2 * WAIT_TIMEOUT, || web()["replicas"].as_array().unwrap().len() == 1);
    for tally in [step, base.stop()] {
        assert_eq!(tally.failure_count(), 0, "{tally}");
    }

    let events = cluster.orca(1, &["events", "it/web", "--last", "500"]).assert_success().stdout;
    let counts: Vec<u64> = events.lines().filter_map(autoscaled_count).collect();
    let peak = counts.iter().position(|replicas| *replicas == REPLICAS_AT_HIGH_RATE).unwrap();
    assert!(counts[..=peak].is_sorted() && counts[peak..].is_sorted_by(|a, b| a > b), "{events}");
}

/// The new replica count in an autoscaling event.
fn autoscaled_count(line: &str) -> Option<u64> {
    line.split_once("autoscaled from ")?.1.split(' ').nth(2)?.parse::<u64>().ok()
}

fn start_load(cluster: &Cluster, machine: u8, rate: u32) -> Load {
    Load::start(
        cluster.target(machine, "web"),
        Rates { keep_alive_rps: rate, new_connection_rps: 0, ..Rates::http_only() },
    )
}

fn services(version: &str) -> String {
    container_toml("web", version, "autoscale = { max = 8, requests_per_second = 14, scale_down_after_secs = 20 }")
        + &container_toml("packed", "1", "replicas = 3\nresources.memory = \"32Mi\"\nplacement.strategy = \"binpack\"")
}
