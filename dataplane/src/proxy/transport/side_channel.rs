//! A side channel between requests and the socket of their connection. It carries information that hyper does not:
//! interim responses (103), the original bytes of a non-conforming request target, whether the client sends a body
//! without waiting for `100 Continue`, and when all output has been written.
//!
//! Only the connection's task uses it. The atomics and locks exist because hyper requires its I/O object to be
//! [`Send`].

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::Waker;

use http::{HeaderMap, StatusCode};
use parking_lot::{Mutex, MutexGuard};

/// The response that hyper writes automatically when a body announced with `Expect` is read.
pub const CONTINUE: &[u8] = b"HTTP/1.1 100 Continue\r\n\r\n";

#[derive(Debug, Default)]
pub struct SideChannel {
    /// Interim responses, written as soon as hyper has no pending output.
    interim: Mutex<Vec<u8>>,
    /// An interim response is partly written. Nothing else may be written until it is complete.
    is_interim_partial: AtomicBool,
    /// There is output to write, or a task is waiting for hyper to flush.
    needs_flush: AtomicBool,
    /// The number of flushes completed while `needs_flush` was set.
    flushes: AtomicU64,
    /// The number of complete request heads received.
    heads: AtomicU64,
    /// The number of the latest started request.
    latest_request: AtomicU64,
    /// The latest request for which body bytes have arrived.
    last_body_request: AtomicU64,
    /// Suppresses hyper's `100 Continue`, because the client has already started sending.
    is_continue_suppressed: AtomicBool,
    /// The connection closes after the response to the latest started request.
    is_last: AtomicBool,
    /// The originals of targets that were altered for hyper, with their request numbers.
    targets: Mutex<VecDeque<(u64, Vec<u8>)>>,
    has_targets: AtomicBool,
    /// The request, if any, after which reading is paused until it finishes.
    paused_after_request: AtomicU64,
    /// The end of that request's response. Reading stays paused until it is written, because the next input may close
    /// the connection.
    resume_mark: Mutex<Option<OutputMark>>,
}

/// A position in the output to the client.
#[derive(Debug, Clone, Copy)]
pub struct OutputMark(u64);

impl SideChannel {
    /// Queues an interim response. No other output may follow until it is [flushed](SideChannel::is_flushed_to).
    pub fn queue_interim(&self, status: StatusCode, headers: &HeaderMap) -> OutputMark {
        let mut interim = self.interim.lock();
        interim.extend_from_slice(b"HTTP/1.1 ");
        interim.extend_from_slice(status.as_str().as_bytes());
        interim.push(b' ');
        interim.extend_from_slice(status.canonical_reason().unwrap_or_default().as_bytes());
        interim.extend_from_slice(b"\r\n");

        for (name, value) in headers {
            interim.extend_from_slice(name.as_str().as_bytes());
            interim.extend_from_slice(b": ");
            interim.extend_from_slice(value.as_bytes());
            interim.extend_from_slice(b"\r\n");
        }

        interim.extend_from_slice(b"\r\n");
        drop(interim);
        self.mark()
    }

    /// Marks the end of the output given to hyper so far. The task is woken when it has been written.
    pub fn mark(&self) -> OutputMark {
        self.needs_flush.store(true, Ordering::Relaxed);
        OutputMark(self.flushes.load(Ordering::Relaxed))
    }

    pub fn is_flushed_to(&self, OutputMark(mark): OutputMark) -> bool {
        self.flushes.load(Ordering::Relaxed) > mark
    }

    pub fn needs_flush(&self) -> bool {
        self.needs_flush.load(Ordering::Relaxed)
    }

    /// The pending interim output, for the writer.
    pub fn interim(&self) -> MutexGuard<'_, Vec<u8>> {
        self.interim.lock()
    }

    /// Sets whether an interim response is partly written.
    pub fn set_interim_partial(&self, is_interim_partial: bool) {
        self.is_interim_partial.store(is_interim_partial, Ordering::Relaxed);
    }

    pub fn is_interim_partial(&self) -> bool {
        self.is_interim_partial.load(Ordering::Relaxed)
    }

    /// Discards unstarted interim responses when the final response is ready. Sent after it, they would be attributed
    /// to the next request.
    pub fn discard_interim(&self) {
        if self.needs_flush() && !self.is_interim_partial() {
            self.interim.lock().clear();
        }
    }

    /// Records that all output is written.
    pub fn record_flush(&self) {
        self.needs_flush.store(false, Ordering::Relaxed);
        self.flushes.fetch_add(1, Ordering::Relaxed);
    }

    /// Starts a request and returns its number.
    pub fn start_request(&self) -> u64 {
        self.suppress_continue(false);
        self.latest_request.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// The number of the latest started request.
    pub fn request(&self) -> u64 {
        self.latest_request.load(Ordering::Relaxed)
    }

    /// Records that the connection closes after the response to the latest started request.
    pub fn set_last(&self) {
        self.is_last.store(true, Ordering::Relaxed);
    }

    pub fn is_last(&self) -> bool {
        self.is_last.load(Ordering::Relaxed)
    }

    /// Pauses reading after this request, because the following bytes may not be HTTP.
    pub fn pause(&self, request: u64) {
        self.paused_after_request.store(request, Ordering::Relaxed);
    }

    /// Records that this request has finished without an upgrade.
    pub fn finish_request(&self, request: u64) {
        if self.paused_after_request.load(Ordering::Relaxed) == request {
            *self.resume_mark.lock() = Some(self.mark());
        }
    }

    /// Whether reading can resume after it was [paused](SideChannel::pause). The task is woken when it can.
    pub fn can_resume(&self) -> bool {
        let mut resume_mark = self.resume_mark.lock();
        resume_mark.take_if(|mark| self.is_flushed_to(*mark)).is_some()
    }

    pub fn record_progress(&self, heads: u64, last_body_request: u64) {
        self.heads.store(heads, Ordering::Relaxed);
        self.last_body_request.store(last_body_request, Ordering::Relaxed);
    }

    /// Whether some of a request's body has arrived.
    pub fn has_received_body(&self, request: u64) -> bool {
        // The next head can only arrive after this request's body.
        self.last_body_request.load(Ordering::Relaxed) >= request || self.heads.load(Ordering::Relaxed) > request
    }

    /// Suppresses hyper's `100 Continue` for this request.
    pub fn suppress_continue(&self, is_continue_suppressed: bool) {
        self.is_continue_suppressed.store(is_continue_suppressed, Ordering::Relaxed);
    }

    /// Whether these bytes start with the suppressed `100 Continue`. Returns `true` only once.
    pub fn suppresses(&self, bytes: &[u8]) -> bool {
        self.is_continue_suppressed.load(Ordering::Relaxed)
            && bytes.starts_with(CONTINUE)
            && self.is_continue_suppressed.swap(false, Ordering::Relaxed)
    }

    pub fn put_target(&self, request: u64, target: Vec<u8>) {
        self.targets.lock().push_back((request, target));
        self.has_targets.store(true, Ordering::Relaxed);
    }

    /// The original request target, if it had bytes that hyper rejects and that were replaced for parsing.
    pub fn target(&self, request: u64) -> Option<Vec<u8>> {
        if !self.has_targets.load(Ordering::Relaxed) {
            return None;
        }
        let mut targets = self.targets.lock();
        let (_, target) = targets.pop_front_if(|(number, _)| *number == request)?;
        self.has_targets.store(!targets.is_empty(), Ordering::Relaxed);
        Some(target)
    }
}

/// The output progress of an HTTP/2 connection. Each stream has its own task, and a separate task writes for all.
#[derive(Debug, Default)]
pub struct OutputProgress {
    /// The waker of the writer task.
    writer: RefCell<Option<Waker>>,
    /// The wakers of tasks that wait for a flush.
    waiting: RefCell<Vec<Waker>>,
    flushes: Cell<u64>,
    /// The client is not reading the pending output.
    pub is_blocked: Cell<bool>,
}

impl OutputProgress {
    pub fn set_writer(&self, writer: Waker) {
        self.writer.replace(Some(writer));
    }

    /// Marks the end of the output queued so far.
    pub fn mark(&self, waker: Waker) -> OutputMark {
        self.waiting.borrow_mut().push(waker);
        if let Some(writer) = &*self.writer.borrow() {
            writer.wake_by_ref();
        }
        OutputMark(self.flushes.get())
    }

    pub fn is_flushed_to(&self, OutputMark(mark): OutputMark) -> bool {
        self.flushes.get() > mark
    }

    /// Records that all output for which the client has room is written.
    pub fn record_flush(&self) {
        self.flushes.set(self.flushes.get() + 1);
        self.waiting.take().into_iter().for_each(Waker::wake);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_target_belongs_to_its_request() {
        let channel = SideChannel::default();
        channel.put_target(2, b"/\"".to_vec());
        channel.put_target(4, b"/<".to_vec());
        let found: Vec<Option<Vec<u8>>> = (1..=5).map(|request| channel.target(request)).collect();
        assert_eq!(found, [None, Some(b"/\"".to_vec()), None, Some(b"/<".to_vec()), None]);
    }

    #[test]
    fn an_interim_response_is_discarded_unless_partly_written() {
        let channel = SideChannel::default();
        for is_interim_partial in [false, true] {
            channel.queue_interim(StatusCode::EARLY_HINTS, &HeaderMap::new());
            channel.set_interim_partial(is_interim_partial);
            channel.discard_interim();
            assert_eq!(!channel.interim().is_empty(), is_interim_partial);
        }
    }

    #[test]
    fn a_body_counts_as_arrived_after_its_first_bytes_or_the_next_head() {
        let channel = SideChannel::default();
        channel.record_progress(1, 0);
        assert!(!channel.has_received_body(1));
        channel.record_progress(1, 1);
        assert!(channel.has_received_body(1));
        channel.record_progress(2, 1);
        assert!(channel.has_received_body(1) && !channel.has_received_body(2));
    }
}
