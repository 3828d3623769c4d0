//! Logs that Docker rotates while their consumer is not reading.

use std::net::SocketAddr;

use futures_util::{Stream, StreamExt as _};
use orca_agent::docker::{Docker, Error, LogEntry, LogRequest};
use orca_model::desired::Workload;
use orca_model::id::ReplicaId;
use orca_model::resource::Memory;
use orca_model::spec::container::LogLimits;

use super::bed::{Relay, TestBed, WAIT_TIMEOUT, eventually, get, run};

const R1: ReplicaId = ReplicaId(1);
const FOLLOW: LogRequest = LogRequest { since: None, tail: None, follow: true };

/// Starts the test application with small log files, and makes it print line 1. `/say?N` prints the next N lines.
async fn start(bed: &TestBed, max_files: u32) -> SocketAddr {
    let mut desired = bed.desired();
    let Workload::Container(container) = &mut desired.workload else { unreachable!() };
    container.options.log = LogLimits { max_size: Memory(64 << 10), max_files };
    let address = bed.create_and_start(R1, &desired).await;
    eventually(async || get(address, "/say?1").await).await;
    address
}

/// A client of the same engine that cannot open the log files, and therefore reads logs through the API.
fn client_without_log_files(bed: &TestBed) -> (Docker, Relay) {
    let mut inspected: serde_json::Value = serde_json::from_str(&bed.inspect(R1)).unwrap();
    inspected[0]["LogPath"] = "/nonexistent/0-json.log".into();
    let path = format!("{}/json", inspected[0]["Id"].as_str().unwrap());
    let body = inspected[0].to_string();
    bed.with_relay(move |request| {
        let length = body.len();
        request
            .contains(&path)
            .then(|| format!("HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: {length}\r\n\r\n{body}"))
    })
}

/// The numbers of the lines up to `last`, with 0 for a gap.
async fn read_line_numbers(entries: &mut (impl Stream<Item = Result<LogEntry, Error>> + Unpin), last: u64) -> Vec<u64> {
    let mut numbers = Vec::new();
    while numbers.last() != Some(&last) {
        let next = tokio::time::timeout(WAIT_TIMEOUT, entries.next()).await.expect("an entry arrives in time");
        let entry = next.expect("the stream is still open");
        match entry.unwrap() {
            LogEntry::Line(line) if line.text.starts_with("line ") => {
                numbers.push(line.text.split(' ').nth(1).unwrap().parse().unwrap());
            }
            LogEntry::Line(_) => {}
            LogEntry::Lost(_) => numbers.push(0),
        }
    }
    numbers
}

/// Makes the application print `count` lines, and waits until Docker has stored line number `last`. The wait blocks the
/// test's runtime on purpose, so that no log reader makes progress meanwhile.
fn write_while_blocked(bed: &TestBed, address: SocketAddr, count: u64, last: u64) {
    let container = bed.container(R1);
    let write = move || {
        tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
            get(address, &format!("/say?{count},100")).await.unwrap();
            eventually(async || match run("docker", &["logs", "--tail", "1", &container]) {
                Ok(tail) if tail.contains(&format!("line {last} ")) => Ok(()),
                other => Err(other),
            })
            .await;
        });
    };
    std::thread::spawn(write).join().unwrap();
}

#[tokio::test]
#[ignore = "full tier"]
async fn a_stalled_consumer_gets_every_line_that_is_still_in_a_file() {
    requires_docker!();
    let bed = TestBed::new("rotation");
    let address = start(&bed, 100).await;
    let (api_only, _relay) = client_without_log_files(&bed);

    let mut followers = Vec::new();
    for docker in [&bed.docker, &api_only] {
        let mut entries = Box::pin(docker.containers().log_entries(R1, FOLLOW).await.unwrap());
        assert_eq!(read_line_numbers(&mut entries, 1).await, [1]);
        followers.push(entries);
    }

    // About 50 files, and several times the 4,096 records that Docker buffers for a follower.
    write_while_blocked(&bed, address, 20_000, 20_001);
    for entries in &mut followers {
        assert!(read_line_numbers(entries, 20_001).await.into_iter().eq(2..=20_001));
    }

    get(address, "/say?1").await.unwrap();
    for entries in &mut followers {
        assert_eq!(read_line_numbers(entries, 20_002).await, [20_002]);
    }
}

#[tokio::test]
async fn lines_that_were_rotated_away_are_reported() {
    requires_docker!();
    let bed = TestBed::new("gap");
    // Docker keeps only two files, so most of the 3,000 lines are deleted before they are read.
    let address = start(&bed, 2).await;
    let (api_only, _relay) = client_without_log_files(&bed);
    let mut follower = Box::pin(api_only.containers().log_entries(R1, FOLLOW).await.unwrap());
    assert_eq!(read_line_numbers(&mut follower, 1).await, [1]);
    write_while_blocked(&bed, address, 3_000, 3_001);

    let mut results = vec![read_line_numbers(&mut follower, 3_001).await];
    for docker in [&bed.docker, &api_only] {
        let entries = docker.containers().log_entries(R1, LogRequest::default()).await.unwrap();
        results.push(read_line_numbers(&mut Box::pin(entries), 3_001).await);
    }

    // The follower reports one gap, and then every remaining line. The readers that start later report the same.
    let followed = &results[0];
    let first_remaining = followed[1];
    assert!(followed[0] == 0 && followed[1..].iter().copied().eq(first_remaining..=3_001), "{followed:?}");
    assert!(results.iter().all(|numbers| numbers == followed), "{results:?}");
}
