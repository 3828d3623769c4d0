//! A replica's logs, exec commands and resource usage.
//!
//! The containers run the test application. It logs `told to be unready` for a request to `/unready`, and likewise for
//! `/ready`. Its subcommands, such as `echo` and `cat`, are the exec commands.

use std::time::Duration;

use futures_util::StreamExt as _;
use orca_agent::docker::{Error, ExecRequest, LogLine, LogRequest, Size, Source};
use orca_agent::log_store::Collector;
use orca_logs::{LogName, Logs, Query};
use orca_model::id::ReplicaId;
use orca_model::resource::Cpu;
use orca_model::time::Timestamp;
use tokio::io::AsyncWriteExt as _;

use super::bed::{TestBed, WAIT_TIMEOUT, eventually, get};

const R1: ReplicaId = ReplicaId(1);
/// A replica that has no container.
const UNKNOWN: ReplicaId = ReplicaId(9);

fn argv(words: &[&str]) -> Vec<String> {
    words.iter().map(|word| (*word).to_owned()).collect()
}

fn exec_request(words: &[&str]) -> ExecRequest {
    ExecRequest { argv: argv(words), ..Default::default() }
}

async fn read_logs(bed: &TestBed, request: LogRequest) -> Vec<LogLine> {
    bed.docker.containers().logs(R1, request).await.unwrap().map(Result::unwrap).collect().await
}

fn texts(lines: &[LogLine]) -> Vec<&str> {
    lines.iter().map(|line| line.text.as_str()).collect()
}

#[tokio::test]
async fn logs_can_be_read_since_a_time_tailed_and_followed() {
    requires_docker!();
    let bed = TestBed::new("logs");
    let desired = bed.desired();
    let address = bed.create_and_start(R1, &desired).await;
    eventually(async || get(address, "/unready").await).await;

    // The application has logged its start and the request above.
    let request = LogRequest::default();
    let first = eventually(async || match read_logs(&bed, request).await {
        lines if lines.len() == 2 => Ok(lines),
        other => Err(other),
    })
    .await;
    assert_eq!(texts(&first), ["version 1 listening on http://0.0.0.0:8080", "told to be unready"]);
    assert!(first.iter().all(|line| line.source == Source::Stdout && line.at > Timestamp(0)));

    // A follower gets the last line, and then each new one.
    let mut follow = Box::pin(
        bed.docker.containers().logs(R1, LogRequest { follow: true, tail: Some(1), since: None }).await.unwrap(),
    );
    let text_of = |line: Option<Result<LogLine, Error>>| line.unwrap().unwrap().text;
    assert_eq!(text_of(follow.next().await), "told to be unready");
    get(address, "/ready").await.unwrap();
    let line = tokio::time::timeout(WAIT_TIMEOUT, follow.next()).await.unwrap();
    assert_eq!(text_of(line), "told to be ready");

    // `tail` and `since` select from the three lines so far.
    let all = read_logs(&bed, request).await;
    assert_eq!(texts(&all).len(), 3);
    assert_eq!(read_logs(&bed, LogRequest { tail: Some(2), ..request }).await, all[1..]);
    let since = read_logs(&bed, LogRequest { since: Some(all[2].at), ..request }).await;
    assert_eq!(texts(&since).last(), Some(&"told to be ready"));
    assert!(since.iter().all(|line| line.at >= all[2].at));

    // A running collector copies new output to the log store. `/say?N` makes the application print N lines.
    let directory = tempfile::tempdir().unwrap();
    let name = LogName::Output(desired.service.clone());
    let first_logs = Logs::open(directory.path());
    let first_collector = Collector::new(bed.docker.clone(), first_logs.clone());
    let first_process = first_collector.run();
    first_collector.catch_up_replica(&desired.service, R1, WAIT_TIMEOUT).await.unwrap();
    get(address, "/say?3").await.unwrap();
    let followed = first_logs.follow(name.clone(), Query::default()).take(all.len() + 3).count();
    assert_eq!(tokio::time::timeout(WAIT_TIMEOUT, followed).await.unwrap(), all.len() + 3);

    // A second collector of the same directory stands for a new agent process. It continues after the first one's last
    // line, so the store has every line exactly once.
    let second_logs = Logs::open(directory.path());
    let second_collector = Collector::new(bed.docker.clone(), second_logs.clone());
    second_collector.notify(&desired.service, R1);
    // The first collector is stopped right after a burst of output, so it may have stored only a part of it.
    get(address, "/say?500").await.unwrap();
    drop(first_process);

    bed.docker.containers().stop(R1, Duration::from_secs(10)).await;
    second_collector.catch_up_replica(&desired.service, R1, WAIT_TIMEOUT).await.unwrap();
    let stored: Vec<String> =
        second_logs.read(&name, Query::default()).unwrap().into_iter().map(|line| line.text).collect();
    assert_eq!(stored, texts(&read_logs(&bed, request).await));

    // The follower's stream ends with the container.
    let rest =
        tokio::time::timeout(WAIT_TIMEOUT, follow.map(|line| line.unwrap().text).collect::<Vec<_>>()).await.unwrap();
    assert_eq!(rest.last().map(String::as_str), Some("stopped, 0 connections unfinished"));
    assert!(matches!(bed.docker.containers().logs(UNKNOWN, request).await.err(), Some(Error::NoReplica(_))));
}

#[tokio::test]
async fn a_command_has_its_streams_and_its_exit_code() {
    requires_docker!();
    let bed = TestBed::new("exec");
    bed.create_and_start(R1, &bed.desired()).await;
    for (words, source, text, code) in [
        (&["/orca-test-app", "echo", "a b"][..], Source::Stdout, "a b\n", 0),
        (&["/orca-test-app", "complain", "c"], Source::Stderr, "c\n", 0),
        (&["/orca-test-app", "exit", "42"], Source::Stdout, "exit 42\n", 42),
    ] {
        let mut exec = bed.docker.containers().exec(R1, exec_request(words)).await.unwrap();
        let mut written = Vec::new();
        while let Some(output) = exec.output.next().await {
            let output = output.unwrap();
            assert_eq!(output.source, source);
            written.extend_from_slice(&output.bytes);
        }
        assert_eq!(written, text.as_bytes());
        assert_eq!(exec.control.exit_code().await, Ok(code));
    }

    let env = ExecRequest { env: argv(&["GIVEN=yes"]), ..exec_request(&["/orca-test-app", "env", "GIVEN"]) };
    let mut exec = bed.docker.containers().exec(R1, env).await.unwrap();
    assert_eq!(&exec.output.next().await.unwrap().unwrap().bytes[..], b"yes\n");

    let mut exec = bed
        .docker
        .containers()
        .exec(R1, ExecRequest { stdin: true, ..exec_request(&["/orca-test-app", "cat"]) })
        .await
        .unwrap();
    // The second text starts like a frame header of Docker's multiplexed stream.
    for text in ["one\n", "\u{1}\u{0} two"] {
        exec.input.write_all(text.as_bytes()).await.unwrap();
        assert_eq!(exec.output.next().await.unwrap().unwrap().bytes, text.as_bytes());
    }
    exec.input.shutdown().await.unwrap();
    assert!(exec.output.next().await.is_none(), "the command exits at the end of its input");
    assert_eq!(exec.control.exit_code().await, Ok(0));

    assert!(matches!(bed.docker.containers().exec(UNKNOWN, exec_request(&["x"])).await, Err(Error::NoReplica(_))));
    bed.docker.containers().stop(R1, Duration::from_secs(10)).await;
    assert!(matches!(bed.docker.containers().exec(R1, exec_request(&["x"])).await, Err(Error::NotRunning(_))));
}

#[tokio::test]
async fn a_terminal_can_be_resized() {
    requires_docker!();
    let bed = TestBed::new("terminal");
    bed.create_and_start(R1, &bed.desired()).await;
    let request = ExecRequest {
        argv: argv(&["/orca-test-app", "size"]),
        terminal: Some(Size { columns: 100, rows: 30 }),
        stdin: true,
        ..Default::default()
    };
    let mut exec = bed.docker.containers().exec(R1, request).await.unwrap();

    let mut text = String::new();
    // The command may read the terminal size before it is first set, which then also appears as a change.
    while !text.contains("100x30") {
        let output = tokio::time::timeout(WAIT_TIMEOUT, exec.output.next()).await.unwrap().unwrap().unwrap();
        text.push_str(&String::from_utf8_lossy(&output.bytes));
    }

    // The command exits after one change of the size, so it can be resized only if it has not seen a change yet.
    if text == "100x30\r\n" {
        exec.control.resize(Size { columns: 120, rows: 40 }).await.unwrap();
        let output = tokio::time::timeout(WAIT_TIMEOUT, exec.output.next()).await.unwrap().unwrap().unwrap();
        assert_eq!(&output.bytes[..], b"120x40\r\n");
    }

    assert!(exec.output.next().await.is_none());
    assert_eq!(exec.control.exit_code().await, Ok(0));
    // Resizing the terminal of a finished command is not an error.
    exec.control.resize(Size { columns: 1, rows: 1 }).await.unwrap();
}

#[tokio::test]
async fn usage_is_memory_without_file_pages_and_cpu_between_readings() {
    requires_docker!();
    let bed = TestBed::new("usage");
    let address = bed.create_and_start(R1, &bed.desired()).await;
    eventually(async || get(address, "/healthz").await).await;

    // As in the agent, one sampler provides consecutive readings.
    let mut usage = bed.docker.containers().measure(Duration::from_millis(50));
    let before = usage.next().await[&R1];
    assert_eq!(before.cpu, Cpu(0), "CPU usage needs two readings");

    // The test application allocates 50 MiB. The check below allows for 5 MiB of other changes.
    get(address, "/eat?50").await.unwrap();
    let mut has_used_cpu = false;
    let usage_increased = async {
        loop {
            let current = usage.next().await[&R1];
            has_used_cpu |= current.cpu > Cpu(0);
            if has_used_cpu && current.memory.0 >= before.memory.0 + (45 << 20) {
                return;
            }
        }
    };
    tokio::time::timeout(WAIT_TIMEOUT, usage_increased).await.expect("the increased usage is reported");

    bed.docker.containers().stop(R1, Duration::from_secs(10)).await;
    let usage_cleared = async { while !usage.next().await.is_empty() {} };
    tokio::time::timeout(WAIT_TIMEOUT, usage_cleared).await.expect("a stopped container has no usage");
}
