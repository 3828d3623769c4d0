//! Probes that run a command in the container.

use std::time::Duration;

use orca_agent::docker::{Config, Docker};
use orca_cluster::reconciler::ActionResult;
use orca_model::desired::Workload;
use orca_model::id::ReplicaId;
use orca_model::report::replica::ProbeFailure;

use super::bed::{TestBed, WAIT_TIMEOUT, eventually, run};

const R1: ReplicaId = ReplicaId(1);

fn shell(script: &str) -> Vec<String> {
    ["sh", "-c", script].map(str::to_owned).to_vec()
}

async fn start_busybox(name: &str) -> TestBed {
    let bed = TestBed::new(name);
    let mut desired = bed.desired();
    if let Workload::Container(container) = &mut desired.workload {
        container.image = "orca-test/busybox:1".to_owned();
        container.command = shell("exec sleep 600");
    }

    assert_eq!(bed.create(R1, &desired).await, ActionResult::Created);
    assert!(matches!(bed.start(R1, &desired).await, ActionResult::Started { .. }));
    bed
}

#[tokio::test]
async fn a_command_passes_or_fails_by_its_exit_code_and_has_no_result_without_an_engine() {
    requires_docker!();
    let bed = start_busybox("exec-probe").await;
    assert_eq!(bed.docker.containers().run_probe(R1, &shell("true"), WAIT_TIMEOUT).await, Some(Ok(())));

    let failure = ProbeFailure::Exit { code: 7, output: "broken".to_owned() };
    assert_eq!(
        bed.docker.containers().run_probe(R1, &shell("echo broken; exit 7"), WAIT_TIMEOUT).await,
        Some(Err(failure))
    );

    let missing = bed.docker.containers().run_probe(R1, &["/nope".to_owned()], WAIT_TIMEOUT).await;
    assert!(matches!(&missing, Some(Err(failure)) if format!("{failure:?}").contains("/nope")), "{missing:?}");

    let stopped = Docker::new(Config { socket: "/nonexistent/docker.sock".into(), ..bed.config.clone() });
    assert_eq!(stopped.containers().run_probe(R1, &shell("true"), WAIT_TIMEOUT).await, None);
}

#[tokio::test]
async fn a_command_that_times_out_leaves_no_process() {
    requires_docker!();
    let bed = start_busybox("exec-timeout").await;
    // The script starts an orphan, a process in a session of its own, and an ordinary child.
    let script = shell("(sleep 7777 &); setsid sleep 7777 & sleep 7777 || exit 1");

    // The shorter timeout expires before the engine has started the command.
    for timeout in [Duration::from_secs(1), Duration::from_millis(1)] {
        assert_eq!(bed.docker.containers().run_probe(R1, &script, timeout).await, Some(Err(ProbeFailure::TimedOut)));
    }

    // All of the probe's processes exit, and the container's main process keeps running.
    eventually(async || match run("docker", &["top", &bed.container(R1)]).unwrap() {
        processes if processes.contains("7777") || !processes.contains("sleep 600") => Err(processes),
        _ => Ok(()),
    })
    .await;
}
