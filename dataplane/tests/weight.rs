//! Tests the memory use of an idle connection. The allocator measures it, so the test has its own process.

#![allow(clippy::unwrap_used, reason = "a test may")]

use std::alloc::{GlobalAlloc, Layout, System};
use std::sync::atomic::{AtomicUsize, Ordering};

#[allow(dead_code, reason = "most of it is for the other tests")]
#[path = "it/proxy/fixtures.rs"]
mod fixtures;

use fixtures::*;

/// Exceeds the number of connections that may keep hyper's buffers concurrently.
const CONNECTIONS: usize = 400;
/// The memory limit per connection, including both ends. hyper's two buffers alone take 16 KiB.
const BYTES_MAX: usize = 2 << 10;

struct CountingAllocator;

static ALLOCATED: AtomicUsize = AtomicUsize::new(0);

// SAFETY: every call is forwarded to the system allocator with unchanged arguments.
unsafe impl GlobalAlloc for CountingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        ALLOCATED.fetch_add(layout.size(), Ordering::Relaxed);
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

/// Waits until the memory use per connection is low.
async fn wait_for_low_memory_use(baseline: usize, description: &str) {
    wait_until(description, || ALLOCATED.load(Ordering::Relaxed).saturating_sub(baseline) / CONNECTIONS <= BYTES_MAX)
        .await;
}

#[tokio::test]
async fn an_idle_connection_takes_little_memory_and_serves_again() {
    let dataplane = start_proxy(&[(1, spawn_named_server("one").await)]).await;
    // Warm up: allocations left by the first connection are not per-connection costs.
    assert_eq!(Client::connect(&dataplane).await.get("/").await.text(), "one");

    let baseline = ALLOCATED.load(Ordering::Relaxed);
    let mut clients = Vec::with_capacity(CONNECTIONS);
    for _ in 0..CONNECTIONS {
        clients.push(Client::connect(&dataplane).await);
    }
    wait_for_low_memory_use(baseline, "little memory before the first request").await;

    for _ in 0..2 {
        for client in &mut clients {
            // A connection that kept a copy of this request would exceed the limit.
            client.send(format!("GET / HTTP/1.1\r\nHost: a\r\nCookie: {}\r\n\r\n", "x".repeat(BYTES_MAX))).await;
            assert_eq!(client.read_reply().await.unwrap().text(), "one");
        }
        wait_for_low_memory_use(baseline, "little memory between two requests").await;
    }
}
