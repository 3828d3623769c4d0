//! Tests how much memory malicious clients can make the proxy hold. The allocator measures it, so the tests have their
//! own process. Each attack is a short form of a known one, and other clients must be served during and after it.

#![allow(clippy::unwrap_used, reason = "a test may")]

use std::alloc::{GlobalAlloc, Layout, System};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use http::Response;
use http_body_util::Full;
use orca_dataplane::{Config, DataPlane, Limits, NoModules};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

#[allow(dead_code, reason = "most of it is for the other tests")]
#[path = "it/proxy/fixtures.rs"]
mod fixtures;

use fixtures::*;

/// The memory limit for an attack by one client, including both ends and the replica's responses.
const BYTES_MAX: usize = 24 << 20;
/// The memory limit for an incomplete handshake. All those allowed from one address (`connections_per_source_max`) use
/// at most 64 MiB.
const HANDSHAKE_BYTES_MAX: usize = (64 << 20) / 4096;

struct CountingAllocator;

static ALLOCATED: AtomicUsize = AtomicUsize::new(0);
static PEAK: AtomicUsize = AtomicUsize::new(0);

// SAFETY: every call is forwarded to the system allocator with unchanged arguments.
unsafe impl GlobalAlloc for CountingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        let now = ALLOCATED.fetch_add(layout.size(), Ordering::Relaxed) + layout.size();
        PEAK.fetch_max(now, Ordering::Relaxed);
        // SAFETY: the caller upholds the contract of `alloc`, which is the same for the system allocator.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        ALLOCATED.fetch_sub(layout.size(), Ordering::Relaxed);
        // SAFETY: every pointer of this allocator came from the system allocator.
        unsafe { System.dealloc(pointer, layout) }
    }
}

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator;

const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;
/// `GET http://a/`, HPACK-encoded.
const GET: &[u8] = &[0x82, 0x86, 0x84, 0x41, 1, b'a'];

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).unwrap().to_be_bytes();
    [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

/// An attacker's connection, after it has sent the preface and these settings.
async fn attacker(dataplane: &DataPlane, settings: &[u8]) -> TcpStream {
    let mut stream = TcpStream::connect(dataplane.addresses()[0]).await.unwrap();
    stream.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await.unwrap();
    stream.write_all(&frame(4, 0, 0, settings)).await.unwrap();
    stream
}

/// Writes up to `times` messages. Returns whether the proxy ended the flood early.
async fn flood(stream: &mut TcpStream, times: usize, mut next: impl FnMut(u32) -> Vec<u8>) -> bool {
    let (mut read, mut write) = stream.split();
    let writing = async {
        for number in 0..times {
            if write.write_all(&next(u32::try_from(number).unwrap())).await.is_err() {
                return true;
            }
        }
        false
    };
    let reading = async {
        let mut scratch = vec![0; 16 << 10];
        while matches!(read.read(&mut scratch).await, Ok(1..)) {}
    };
    tokio::select! {
        was_ended = writing => was_ended,
        () = reading => true,
    }
}

/// The peak memory use above `before`.
fn peak_above(baseline: usize) -> usize {
    PEAK.load(Ordering::Relaxed).saturating_sub(baseline)
}

/// Resets the peak, and returns the current memory use.
fn reset_peak() -> usize {
    let baseline = ALLOCATED.load(Ordering::Relaxed);
    PEAK.store(baseline, Ordering::Relaxed);
    baseline
}

fn open_and_reset_stream(number: u32) -> Vec<u8> {
    [frame(1, END_HEADERS | END_STREAM, 2 * number + 1, GET), frame(3, 0, 2 * number + 1, &[0, 0, 0, 8])].concat()
}

#[tokio::test]
async fn attacks_use_bounded_memory_and_other_clients_are_still_served() {
    static LARGE: [u8; 1 << 20] = [7; 1 << 20];
    let large_responses = Counter::default();
    let large = large_responses.clone();
    let server = spawn_http_server(move |request| {
        let is_small = request.uri().path() == "/small";
        large.add(u64::from(!is_small));
        async move { Response::new(Full::new(Bytes::from_static(if is_small { b"ok" } else { &LARGE }))) }
    })
    .await;

    let any_port = "127.0.0.1:0".parse().unwrap();
    let config =
        Config { http: vec![any_port], https: vec![any_port], workers: 1, limits: test_limits(), ..Config::default() };
    let dataplane = DataPlane::start(config, Arc::new(NoModules)).unwrap();
    dataplane.apply(routing_tables(&[(1, server)])).await;
    let mut other = Client::connect(&dataplane).await;
    assert_eq!(other.get("/small").await.text(), "ok");

    let baseline = reset_peak();
    let mut stream = attacker(&dataplane, &[]).await;
    assert!(flood(&mut stream, 1_000_000, open_and_reset_stream).await, "streams that are opened and reset at once");
    assert!(peak_above(baseline) < BYTES_MAX, "resets: {}", peak_above(baseline));
    assert_eq!(traffic(&dataplane).refused["http2_flood_limit"], 1);
    assert_eq!(other.get("/small").await.text(), "ok");

    let baseline = reset_peak();
    let mut stream = attacker(&dataplane, &[]).await;
    stream.write_all(&frame(1, END_STREAM, 1, GET)).await.unwrap();
    let continuation = [0, 1, b'x', 127, 0x81, 0x7c].into_iter().chain([b'y'; 16_000]).collect::<Vec<u8>>();
    assert!(flood(&mut stream, 10_000, |_| frame(9, 0, 1, &continuation)).await, "a head that does not end");
    assert!(peak_above(baseline) < BYTES_MAX, "continuations: {}", peak_above(baseline));
    assert_eq!(other.get("/small").await.text(), "ok");

    // A 4,000-byte field is indexed and then referenced by one byte many thousands of times. The same is repeated with
    // cookies.
    for name in [&b"bomb"[..], b"cookie"] {
        let baseline = reset_peak();
        let mut stream = attacker(&dataplane, &[]).await;
        let field = [&[0x40, name.len() as u8], name, &[127, 0xa1, 0x1e], &[b'z'; 4000]].concat();
        let heads = |number: u32| {
            let packed = if number == 0 { [GET, &field].concat() } else { [&GET[..3], &[0xbe; 16_000]].concat() };
            frame(1, END_HEADERS | END_STREAM, 2 * number + 1, &packed)
        };
        flood(&mut stream, 2000, heads).await;
        assert!(peak_above(baseline) < BYTES_MAX, "a bomb of fields: {}", peak_above(baseline));
        assert_eq!(other.get("/small").await.text(), "ok");
    }

    let baseline = reset_peak();
    // The client has no receive window and requests a lot of data.
    let earlier = large_responses.get();
    let mut stream = attacker(&dataplane, &[0, 4, 0, 0, 0, 0]).await;
    flood(&mut stream, 128, |number| frame(1, END_HEADERS | END_STREAM, 2 * number + 1, GET)).await;
    wait_until("the replica has responded to all", || large_responses.get() == earlier + 128).await;
    flood(&mut stream, 10_000, |number| frame(1, END_HEADERS | END_STREAM, 2 * number + 257, GET)).await;
    assert!(peak_above(baseline) < BYTES_MAX, "windows that never open: {}", peak_above(baseline));
    assert_eq!(other.get("/small").await.text(), "ok");
    drop(stream);

    let baseline = reset_peak();
    let mut stream = attacker(&dataplane, &[]).await;
    let priority = frame(2, 0, 1, &[0, 0, 0, 3, 9]);
    flood(&mut stream, 2000, |_| priority.repeat(100)).await;
    assert!(peak_above(baseline) < BYTES_MAX, "priorities: {}", peak_above(baseline));
    assert_eq!(other.get("/small").await.text(), "ok");
    drop(stream);

    send_tiny_frames().await;
    send_incomplete_handshakes(&dataplane).await;
    assert_eq!(other.get("/small").await.text(), "ok");
}

/// Fills the window with frames of one byte, for a request whose body is not read because it waits for a replica.
async fn send_tiny_frames() {
    const POST: &[u8] = &[0x83, 0x86, 0x84, 0x41, 1, b'a'];
    let dataplane = start_dataplane(1, Limits { hold_time_max: DEADLINE, ..test_limits() });
    dataplane.apply(routing_tables(&[])).await;
    let ping = frame(6, 0, 0, b"all sent");
    let frames = [frame(1, END_HEADERS, 1, POST), frame(0, 0, 1, b"x").repeat(65_535), ping].concat();

    let baseline = reset_peak();
    let mut stream = attacker(&dataplane, &[]).await;
    stream.write_all(&frames).await.unwrap();
    let mut received = Vec::new();
    while !received.ends_with(b"all sent") {
        received.push(stream.read_u8().await.unwrap());
    }

    assert!(peak_above(baseline) < 2 << 20, "tiny frames: {}", peak_above(baseline));
}

async fn send_incomplete_handshakes(dataplane: &DataPlane) {
    const HANDSHAKES: usize = 500;
    let roots = rustls::RootCertStore::empty();
    let client_config = Arc::new(rustls::ClientConfig::builder().with_root_certificates(roots).with_no_client_auth());
    let mut hello = Vec::new();
    let mut client = rustls::ClientConnection::new(client_config, "a.test".try_into().unwrap()).unwrap();
    client.write_tls(&mut hello).unwrap();

    let mut clients = Vec::with_capacity(HANDSHAKES);
    let baseline = reset_peak();
    for _ in 0..HANDSHAKES {
        let mut stream = TcpStream::connect(dataplane.secure_addresses()[0]).await.unwrap();
        stream.write_all(&hello).await.unwrap();
        // The proxy responds and waits.
        assert_eq!(stream.read_u8().await.unwrap(), 22);
        clients.push(stream);
    }

    let bytes_per_handshake = ALLOCATED.load(Ordering::Relaxed).saturating_sub(baseline) / HANDSHAKES;
    assert!(bytes_per_handshake < HANDSHAKE_BYTES_MAX, "a half handshake: {bytes_per_handshake}");
    // The handshakes time out and are counted.
    wait_until("all are given up", || traffic(dataplane).refused.get("tls_slow") == Some(&(HANDSHAKES as u64))).await;
}
