//! The short path, with a replica on the loopback device. The replica recognizes a redirected request by the fact that
//! `splice` does not see it.

use std::fs::File;
use std::io::{self, Read as _};
use std::sync::Arc;

use orca_dataplane::DataPlane;
use orca_ebpf::short_path::CREDIT_BYTES;
use orca_model::report::network::ReplicaPath;
use orca_model::route::Tables;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};
use rustix::pipe::{SpliceFlags, splice};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::fixtures::*;
use crate::skip;

/// More requests than a replica needs to earn a connection on the short path.
const EARNING_REQUESTS: usize = 70;

#[derive(Debug, Default)]
struct ReplicaState {
    /// The replica reads only with `splice`, like a relay.
    only_splices: bool,
    /// The request line of each request that it has read, and whether it was redirected.
    requests: Vec<(String, bool)>,
}

struct Setup {
    dataplane: DataPlane,
    tables: Arc<Tables>,
    replica: Arc<Mutex<ReplicaState>>,
    client: Client,
}

impl Setup {
    /// Returns after the replica's probe. `None` if this machine cannot use the short path.
    async fn start(only_splices: bool) -> Option<Setup> {
        if skip::should_skip_without_root() {
            return None;
        }

        let replica = Arc::new(Mutex::new(ReplicaState { only_splices, ..ReplicaState::default() }));
        let shared = Arc::clone(&replica);
        let address = spawn_tcp_server(move |stream| serve(stream, Arc::clone(&shared))).await;
        let dataplane = start_proxy(&[(1, address)]).await;
        dataplane.short_paths().set_enabled(true);
        let client = Client::connect(&dataplane).await;

        let mut setup = Setup { dataplane, tables: routing_tables(&[(1, address)]), replica, client };
        assert_eq!(setup.path(), ReplicaPath::FewRequests);
        setup.earn_connection().await;
        let candidate = setup.dataplane.short_paths().next_candidate().await;
        setup.dataplane.short_paths().probe(candidate, File::open("/proc/self/ns/net")).await;

        if let ReplicaPath::Unavailable { reason } = setup.path() {
            skip::record(&reason);
            return None;
        }
        setup.earn_connection().await;
        Some(setup)
    }

    async fn earn_connection(&mut self) {
        for _ in 0..EARNING_REQUESTS {
            self.fetch(&[1]).await;
        }
    }

    /// Requests a body that the replica writes in parts of these sizes. Returns whether the request was redirected.
    async fn fetch(&mut self, sizes: &[usize]) -> bool {
        let path: String = sizes.iter().map(|size| format!("/{size}")).collect();
        let reply = self.client.get(&path).await;
        assert!(reply.status == 200 && reply.body == content(sizes.iter().sum()), "{path}: {}", reply.head);
        self.was_redirected()
    }

    fn was_redirected(&self) -> bool {
        self.replica.lock().requests.last().unwrap().1
    }

    fn path(&self) -> ReplicaPath {
        self.dataplane.short_paths().paths(&self.tables)[&test_service_name()].clone()
    }
}

fn content(length: usize) -> Vec<u8> {
    (0..length).map(|offset| (offset % 251) as u8).collect()
}

async fn serve(mut stream: TcpStream, state: Arc<Mutex<ReplicaState>>) {
    stream.set_nodelay(true).unwrap();
    let mut buffer = vec![0; 16 << 10];

    while stream.peek(&mut buffer).await.is_ok_and(|length| length > 0) {
        let spliced = splice_request(&stream);
        let is_redirected = spliced.is_none();
        if is_redirected && state.lock().only_splices {
            return std::future::pending().await;
        }

        let request = match spliced {
            Some(request) => request,
            None => {
                let length = stream.read(&mut buffer).await.unwrap();
                String::from_utf8_lossy(&buffer[..length]).into_owned()
            }
        };
        let line = request.lines().next().unwrap().to_owned();
        state.lock().requests.push((line.clone(), is_redirected));

        let sizes = line.split(' ').nth(1).unwrap().split('/').filter_map(|size| size.parse().ok());
        if respond(&mut stream, &sizes.collect::<Vec<usize>>()).await.is_err() {
            return;
        }
    }
}

fn splice_request(stream: &TcpStream) -> Option<String> {
    let (mut reader, writer) = io::pipe().unwrap();
    splice(stream, None, &writer, None, 16 << 10, SpliceFlags::NONBLOCK).ok()?;
    drop(writer);

    let mut request = String::new();
    reader.read_to_string(&mut request).unwrap();
    Some(request)
}

async fn respond(stream: &mut TcpStream, sizes: &[usize]) -> io::Result<()> {
    let body = content(sizes.iter().sum());
    stream.write_all(format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n", body.len()).as_bytes()).await?;

    let mut rest = body.as_slice();
    for size in sizes {
        stream.write_all(rest.split_off(..*size).unwrap()).await?;
    }
    Ok(())
}

#[tokio::test]
async fn responses_of_any_size_and_in_any_parts_arrive_whole() {
    let Some(mut setup) = Setup::start(false).await else { return };
    let credit = CREDIT_BYTES as usize;
    let mut rng = StdRng::seed_from_u64(1);

    for round in 0..60 {
        let sizes: Vec<usize> = match round % 4 {
            0 => vec![rng.random_range(credit - 3000..credit + 100)],
            // The overhead of each part counts too, so the end of a small body takes TCP.
            1 => (0..rng.random_range(25..45)).map(|_| rng.random_range(1..100)).collect(),
            2 => vec![rng.random_range(1..credit), rng.random_range(1..credit), 1],
            _ => vec![rng.random_range(1..2000), rng.random_range(credit..300_000), 1],
        };
        assert!(setup.fetch(&sizes).await, "{sizes:?}");
        setup.earn_connection().await;
    }
    assert_eq!(setup.path(), ReplicaPath::Short);
}

#[tokio::test]
async fn a_request_that_cannot_be_repeated_takes_tcp() {
    let Some(mut setup) = Setup::start(false).await else { return };
    assert!(setup.fetch(&[1]).await);

    setup.client.send("POST /1 HTTP/1.1\r\nHost: a\r\nContent-Length: 0\r\n\r\n").await;
    assert_eq!(setup.client.read_reply().await.unwrap().status, 200);
    assert!(!setup.was_redirected());
}

#[tokio::test]
async fn a_replica_that_starts_to_splice_gets_the_request_once_over_tcp() {
    let Some(mut setup) = Setup::start(false).await else { return };
    assert!(setup.fetch(&[1]).await);

    setup.replica.lock().only_splices = true;
    assert!(!setup.fetch(&[777]).await);
    assert_eq!(setup.replica.lock().requests.iter().filter(|(line, _)| line.contains("/777")).count(), 1);

    setup.earn_connection().await;
    assert_eq!(setup.path(), ReplicaPath::UnreadRequest);
}

#[tokio::test]
#[ignore = "full tier"]
async fn a_relay_that_splices_fails_the_probe() {
    let Some(setup) = Setup::start(true).await else { return };
    assert_eq!(setup.path(), ReplicaPath::FailedProbe);
}

#[tokio::test]
async fn disabling_ends_the_path_also_for_pooled_connections() {
    let Some(mut setup) = Setup::start(false).await else { return };
    assert!(setup.fetch(&[1]).await);

    setup.dataplane.short_paths().set_enabled(false);
    assert!(!setup.fetch(&[1]).await);
    setup.earn_connection().await;
    assert_eq!((setup.path(), setup.was_redirected()), (ReplicaPath::Disabled, false));
}
