//! The queue of log lines from a node to one collector. It selects the next lines to send, drops lines when the
//! collector is unreachable or too slow, and schedules retries. Memory is bounded, so lines may be lost. Lost lines are
//! counted, and the count is sent to the collector as soon as it responds.
//!
//! Every enqueued line is always in exactly one state: acknowledged, lost or queued. An acknowledged or lost line is
//! *settled*. A [`Loss`] is the number and time range of lost lines.
//!
//! Lines are stored in batches, which are sent or dropped whole. A batch keeps its text in one allocation, so allocator
//! overhead does not distort the memory accounting.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use orca_model::collections::SortedMap;
use orca_model::id::{ReplicaId, ServiceName};
use orca_model::report::log_export::{ExportPosition, ExportResult, LogStream, Loss, retry_delay};
use orca_model::time::Timestamp;

/// The maximum size of a batch, unless it is a single line.
pub const BATCH_BYTES: usize = 256 << 10;
/// The memory overhead per line.
pub const LINE_BYTES: usize = size_of::<Entry>();
/// How long the first line of a batch waits for others.
pub const LINGER: Duration = Duration::from_millis(500);

/// One log line.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Line<'a> {
    pub at: Timestamp,
    pub service: &'a ServiceName,
    pub replica: ReplicaId,
    pub stream: LogStream,
    pub text: &'a str,
}

/// A line within a [`Batch`].
#[derive(Debug, Clone, Copy)]
struct Entry {
    at: Timestamp,
    replica: ReplicaId,
    /// The end offset of its text, which starts at the end of the previous line's.
    end: u32,
    stream: LogStream,
}

/// Consecutive lines that are sent in one request.
#[derive(Debug, Default)]
pub struct Batch {
    /// The sequence number of the first line.
    first: u64,
    text: String,
    entries: Vec<Entry>,
    services: SortedMap<ReplicaId, ServiceName>,
}

impl Batch {
    /// Each line with its sequence number, which distinguishes otherwise identical lines.
    pub fn lines(&self) -> impl Iterator<Item = (u64, Line<'_>)> {
        let mut start = 0;
        (self.first..).zip(&self.entries).filter_map(move |(number, entry)| {
            let text = &self.text[start..entry.end as usize];
            start = entry.end as usize;
            let Entry { at, replica, stream, .. } = *entry;
            Some((number, Line { at, service: self.services.get(&replica)?, replica, stream, text }))
        })
    }

    fn bytes(&self) -> usize {
        self.text.len() + self.entries.len() * LINE_BYTES
    }

    fn count(&self) -> u64 {
        self.entries.len() as u64
    }
}

/// The content of the next export request.
#[derive(Debug, Clone)]
pub struct ExportBatch {
    pub batch: Arc<Batch>,
    /// A loss that has not been reported to the collector yet. If present, the batch may be empty.
    pub loss: Option<Loss>,
}

/// The number of lines in each state. `put` counts all lines, and is the sum of the other fields.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Counts {
    pub put: u64,
    pub acknowledged: u64,
    pub lost: u64,
    pub queued: u64,
}

/// The bounded queue of log lines for one collector.
#[derive(Debug)]
pub struct Outbox {
    bytes_max: usize,
    /// The complete batches, oldest first. The first one may be in flight.
    full_batches: VecDeque<Arc<Batch>>,
    /// The batch that is being filled.
    open_batch: Batch,
    /// When the first line of `open_batch` arrived.
    opened_at: Timestamp,
    /// The size of all batches, including the open one.
    bytes: usize,
    /// Whether the first of `full_batches` is in flight.
    is_sending: bool,
    /// The number of consecutive failed requests.
    failures: u32,
    /// The earliest time of the next retry.
    retry_at: Option<Timestamp>,
    /// The loss that was sent with a request. It is sent again with each request until one is accepted.
    loss_in_flight: Option<Loss>,
    /// The loss that has not been sent yet. The next request merges it into `loss_in_flight`.
    pending_loss: Option<Loss>,
    counts: Counts,
    /// The position of each replica up to which its lines are acknowledged or lost.
    settled: SortedMap<ReplicaId, ExportPosition>,
}

impl Outbox {
    /// Holds at most `bytes_max`, but always keeps the batch being sent and the one being filled. `settled` and
    /// `pending_loss` are the final values of a previous outbox.
    pub fn new(bytes_max: usize, settled: SortedMap<ReplicaId, ExportPosition>, pending_loss: Option<Loss>) -> Outbox {
        Outbox {
            bytes_max,
            full_batches: VecDeque::new(),
            open_batch: Batch::default(),
            opened_at: Timestamp::default(),
            bytes: 0,
            is_sending: false,
            failures: 0,
            retry_at: None,
            loss_in_flight: None,
            pending_loss,
            counts: Counts::default(),
            settled,
        }
    }

    pub fn counts(&self) -> Counts {
        self.counts
    }

    pub fn settled(&self) -> &SortedMap<ReplicaId, ExportPosition> {
        &self.settled
    }

    /// The loss that the collector is not known to have been notified of.
    pub fn unreported_loss(&self) -> Option<Loss> {
        let Some(pending_loss) = self.pending_loss else { return self.loss_in_flight };
        Some(pending_loss.with(self.loss_in_flight))
    }

    /// Drops the positions of replicas that no longer exist.
    pub fn retain_settled(&mut self, keep: impl Fn(ReplicaId) -> bool) {
        self.settled.retain(|replica, _| keep(*replica));
    }

    /// Takes effect with the next line.
    pub fn set_bytes_max(&mut self, bytes_max: usize) {
        self.bytes_max = bytes_max;
    }

    /// Enqueues a line. If the queue is then too large, its oldest batches are dropped and counted as lost.
    pub fn put(&mut self, line: Line<'_>, now: Timestamp) {
        let Line { at, service, replica, stream, text } = line;
        if self.open_batch.count() > 0 && self.open_batch.bytes() + LINE_BYTES + text.len() > BATCH_BYTES {
            self.seal();
        }
        if self.open_batch.count() == 0 {
            self.opened_at = now;
            self.open_batch.first = self.counts.put;
        }

        self.open_batch.text.push_str(text);
        // The offset fits, because a line has at most 256 KiB, and so has a batch of several lines.
        let end = u32::try_from(self.open_batch.text.len()).unwrap_or(u32::MAX);
        self.open_batch.entries.push(Entry { at, replica, end, stream });
        self.open_batch.services.entry(replica).or_insert_with(|| service.clone());
        self.bytes += LINE_BYTES + text.len();
        self.counts.put += 1;
        self.counts.queued += 1;

        while self.bytes > self.bytes_max {
            // The batch in flight is not dropped, because it may have arrived.
            let oldest_index = if self.is_sending { 1 } else { 0 };
            let Some(oldest) = self.full_batches.remove(oldest_index) else { break };
            self.settle(&oldest);
            self.record_loss(&oldest, oldest.count());
        }
    }

    /// Records lines that were lost before they could be enqueued. The collector is notified as for any other loss.
    pub fn put_loss(&mut self, loss: Loss) {
        self.counts.put += loss.lines;
        self.counts.lost += loss.lines;
        self.pending_loss = Some(loss.with(self.pending_loss));
    }

    /// The next batch to send, if any. The caller must then report the result of the request.
    pub fn poll(&mut self, now: Timestamp) -> Option<ExportBatch> {
        if self.poll_timeout().is_none_or(|at| at > now) {
            return None;
        }

        if self.full_batches.is_empty() {
            // Either the open batch has waited for `LINGER`, or there is a loss to report. In the second case, the
            // batch may be empty.
            self.seal();
        }

        let batch = Arc::clone(self.full_batches.front()?);
        self.is_sending = true;
        if let Some(pending_loss) = self.pending_loss.take() {
            self.loss_in_flight = Some(pending_loss.with(self.loss_in_flight));
        }

        Some(ExportBatch { batch, loss: self.loss_in_flight })
    }

    /// When the next batch is due, unless a line arrives first.
    pub fn poll_timeout(&self) -> Option<Timestamp> {
        if self.is_sending {
            return None;
        }
        let has_loss = self.pending_loss.is_some() || self.loss_in_flight.is_some();
        let ready = if !self.full_batches.is_empty() || has_loss {
            // The default timestamp is in the past, so these are due immediately.
            Timestamp::default()
        } else if self.open_batch.count() > 0 {
            self.opened_at + LINGER
        } else {
            return None;
        };
        Some(self.retry_at.map_or(ready, |retry_at| retry_at.max(ready)))
    }

    /// Records the result of the request in flight, and schedules a retry if it failed.
    pub fn handle_result(&mut self, result: ExportResult, now: Timestamp) {
        self.is_sending = false;
        let requested_delay = match result {
            ExportResult::Accepted { rejected } => {
                let Some(batch) = self.full_batches.pop_front() else { return };
                let rejected = rejected.min(batch.count());
                self.loss_in_flight = None;
                self.settle(&batch);
                self.record_loss(&batch, rejected);
                self.counts.acknowledged += batch.count() - rejected;
                self.counts.queued -= batch.count() - rejected;
                self.failures = 0;
                self.retry_at = None;
                return;
            }
            // A refusal is permanent, so the batch is dropped. The next batch is delayed as after any other failure.
            ExportResult::Refused => {
                let Some(batch) = self.full_batches.pop_front() else { return };
                self.settle(&batch);
                self.record_loss(&batch, batch.count());
                None
            }
            ExportResult::RetryLater { after } => after,
        };

        self.failures = self.failures.saturating_add(1);
        self.retry_at = Some(now + retry_delay(self.failures, requested_delay));
    }

    /// Moves the open batch to the queue.
    fn seal(&mut self) {
        let mut batch = std::mem::take(&mut self.open_batch);
        batch.text.shrink_to_fit();
        batch.entries.shrink_to_fit();
        self.full_batches.push_back(Arc::new(batch));
    }

    /// Releases the bytes of a batch that has left the queue, and advances its replicas' positions past its lines.
    fn settle(&mut self, batch: &Batch) {
        self.bytes -= batch.bytes();
        for entry in &batch.entries {
            self.settled.entry(entry.replica).or_default().pass(entry.at);
        }
    }

    /// Records that `lines` lines of the batch were not delivered.
    fn record_loss(&mut self, batch: &Batch, lines: u64) {
        let times = batch.entries.iter().map(|entry| entry.at);
        let Some(from) = times.clone().min() else { return };
        let Some(until) = times.max() else { return };

        if lines > 0 {
            self.counts.lost += lines;
            self.counts.queued -= lines;
            self.pending_loss = Some(Loss { lines, is_count_incomplete: false, from, until }.with(self.pending_loss));
        }
    }
}

#[cfg(test)]
mod tests {
    use orca_model::collections::SortedSet;
    use proptest::prelude::*;

    use super::*;

    #[derive(Debug, Clone)]
    enum Step {
        Put { replica: u64, length: usize, delay_ms: u64 },
        Wait(u64),
        Poll,
        Respond(ExportResult),
    }

    fn step() -> impl Strategy<Value = Step> {
        let result = prop_oneof![
            4 => (0..3u64).prop_map(|rejected| ExportResult::Accepted { rejected }),
            1 => Just(ExportResult::Refused),
            3 => prop::option::of(0..400u64)
                .prop_map(|after| ExportResult::RetryLater { after: after.map(Duration::from_secs) }),
        ];
        prop_oneof![
            // Lines have up to a third of a batch's size, so that a few steps fill the outbox.
            12 => (0..4u64, 0..90_000usize, 0..3u64)
                .prop_map(|(replica, length, delay_ms)| Step::Put { replica, length, delay_ms }),
            2 => (0..40_000u64).prop_map(Step::Wait),
            6 => Just(Step::Poll),
            5 => result.prop_map(Step::Respond),
        ]
    }

    proptest! {
        #[test]
        fn every_line_is_acknowledged_or_lost_or_queued(steps in prop::collection::vec(step(), 0..300)) {
            const MAX: usize = 1 << 20;
            let service: ServiceName = "shop/web".parse().unwrap();
            let mut outbox = Outbox::new(MAX, SortedMap::new(), None);
            let mut now = Timestamp(1_000);
            // The request in flight, and what the simulated collector has accepted so far.
            let mut sent = None::<ExportBatch>;
            let mut reported_lost = 0;
            let mut delivered = SortedSet::new();
            // The position of each replica's last enqueued line.
            let mut positions: SortedMap<ReplicaId, ExportPosition> = SortedMap::new();

            for step in steps {
                match step {
                    Step::Put { replica, length, delay_ms } => {
                        now = now + Duration::from_millis(delay_ms);
                        let replica = ReplicaId(replica);
                        let text = "x".repeat(length);
                        let line = Line { at: now, service: &service, replica, stream: LogStream::Stdout, text: &text };
                        outbox.put(line, now);
                        positions.entry(replica).or_default().pass(now);
                    }
                    Step::Wait(span) => now = now + Duration::from_millis(span),
                    Step::Poll => {
                        let polled = outbox.poll(now);
                        prop_assert!(sent.is_none() || polled.is_none(), "one at a time");
                        sent = sent.or(polled);
                    }
                    Step::Respond(result) => {
                        let Some(ExportBatch { batch, loss }) = sent.take() else { continue };
                        if let ExportResult::Accepted { .. } = result {
                            reported_lost += loss.map_or(0, |loss| loss.lines);
                            for (number, _) in batch.lines() {
                                prop_assert!(delivered.insert(number), "line {number} came twice");
                            }
                        }
                        outbox.handle_result(result, now);
                    }
                }

                let Counts { put, acknowledged, lost, queued } = outbox.counts();
                prop_assert_eq!(put, acknowledged + lost + queued);
                let losses = [outbox.loss_in_flight, outbox.pending_loss].into_iter().flatten();
                let unreported_lost = losses.map(|loss| loss.lines).sum::<u64>();
                prop_assert_eq!(lost, reported_lost + unreported_lost, "each lost line is reported once");
                // The batch in flight and the open batch are never dropped, so they may exceed the limit.
                prop_assert!(outbox.bytes <= MAX + 2 * BATCH_BYTES);
                let queued: u64 =
                    outbox.full_batches.iter().map(|batch| batch.count()).sum::<u64>() + outbox.open_batch.count();
                prop_assert_eq!(outbox.counts().queued, queued);
            }

            // A recovered collector receives the rest, and no loss remains to be reported.
            if sent.take().is_some() {
                outbox.handle_result(ExportResult::Accepted { rejected: 0 }, now);
            }
            while let Some(at) = outbox.poll_timeout() {
                now = now.max(at);
                prop_assert!(outbox.poll(now).is_some());
                outbox.handle_result(ExportResult::Accepted { rejected: 0 }, now);
            }
            prop_assert_eq!((outbox.counts().queued, outbox.bytes, outbox.pending_loss), (0, 0, None));
            prop_assert_eq!(outbox.settled(), &positions, "and a restart reads none of them again");
        }
    }

    #[test]
    fn a_loss_is_reported_after_a_restart() {
        let loss = Loss { lines: 3, is_count_incomplete: false, from: Timestamp(1), until: Timestamp(2) };
        let mut outbox = Outbox::new(1 << 20, SortedMap::new(), Some(loss));
        assert_eq!(outbox.poll(Timestamp(5)).unwrap().loss, Some(loss));
        assert_eq!(outbox.unreported_loss(), Some(loss), "it may not arrive");
        outbox.handle_result(ExportResult::Accepted { rejected: 0 }, Timestamp(5));
        assert_eq!((outbox.unreported_loss(), outbox.poll_timeout()), (None, None));
    }

    #[test]
    fn retries_back_off_unless_the_collector_requests_a_delay() {
        let service: ServiceName = "shop/web".parse().unwrap();
        let mut outbox = Outbox::new(1 << 20, SortedMap::new(), None);
        let line =
            Line { at: Timestamp(5), service: &service, replica: ReplicaId(1), stream: LogStream::Stderr, text: "a" };
        outbox.put(line, Timestamp(0));
        assert!(outbox.poll(Timestamp(0)).is_none(), "others may come");

        let mut now = Timestamp(0) + LINGER;
        let mut delays = Vec::new();
        for after in [None, None, None, None, None, None, None, Some(7), Some(9_999)] {
            assert!(outbox.poll(now).is_some());
            outbox.handle_result(ExportResult::RetryLater { after: after.map(Duration::from_secs) }, now);
            let next = outbox.poll_timeout().unwrap();
            delays.push(next.since(now).as_secs());
            now = next;
        }
        // The delay doubles up to 30 s. A delay that the collector requests replaces it, up to 300 s.
        assert_eq!(delays, [1, 2, 4, 8, 16, 30, 30, 7, 300]);
        let export = outbox.poll(now).unwrap();
        assert_eq!(export.batch.lines().collect::<Vec<_>>(), [(0, line)]);
    }
}
