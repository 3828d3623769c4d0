//! Request buffering: the proxy receives a body before it contacts a replica, so that a slow client does not occupy one
//! of the application's workers.
//!
//! Bodies are kept in memory, within a limit for each request and a budget for the node. Neither rejects a request: what
//! was received is sent first, and the rest is streamed. Only received bytes are charged, never an announced length.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};

use bytes::Bytes;
use http::HeaderMap;
use http_body::{Body as _, Frame, SizeHint};

use crate::proxy::protocol::body::{Body, BodyError};

/// The unit of allocation. Frames are copied, because a frame of one byte keeps a whole read buffer alive. The first
/// block of a request is not charged, so that large uploads cannot turn buffering off for forms. The connection limit
/// bounds the number of those blocks.
const BLOCK_BYTES: usize = 16 << 10;

/// The number of blocks that the node can still allocate.
#[derive(Debug)]
pub struct BufferBudget(AtomicUsize);

/// The `request_buffering` rule of a service.
#[derive(Debug)]
pub struct Buffering {
    pub bytes_max: usize,
    pub budget: Arc<BufferBudget>,
}

/// Why the rest of a body is streamed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BufferLimit {
    Request,
    Node,
    /// The proxy is closing and gets no more routing tables, so the replica must be selected now.
    Closing,
}

/// A body that was received completely, or up to a limit. Its memory is released while it is sent.
#[derive(Debug)]
pub struct BufferedBody {
    blocks: VecDeque<Vec<u8>>,
    /// The number of bytes in `blocks`.
    length: usize,
    /// The number of blocks taken from `budget`.
    charged: usize,
    budget: Arc<BufferBudget>,
    trailers: Option<HeaderMap>,
    rest: Option<Rest>,
}

/// The part of a body that is not buffered.
#[derive(Debug)]
struct Rest {
    limit: BufferLimit,
    /// The end of the frame that reached the limit.
    data: Bytes,
    body: Body,
}

impl BufferBudget {
    pub fn new(bytes: usize) -> BufferBudget {
        BufferBudget(AtomicUsize::new(bytes / BLOCK_BYTES))
    }

    fn take_block(&self) -> bool {
        self.0.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |blocks| blocks.checked_sub(1)).is_ok()
    }

    fn release(&self, blocks: usize) {
        self.0.fetch_add(blocks, Ordering::Relaxed);
    }
}

impl Buffering {
    /// Reads a body until it ends or reaches a limit, or until the proxy would wait for it while it `is_closing`.
    pub async fn receive(&self, mut body: Body, is_closing: impl Fn() -> bool) -> Result<BufferedBody, BodyError> {
        let announced = body.size_hint().exact().and_then(|length| usize::try_from(length).ok());
        let block_capacity = announced.map_or(BLOCK_BYTES, |length| length.min(BLOCK_BYTES));
        let mut buffered = BufferedBody {
            blocks: VecDeque::new(),
            length: 0,
            charged: 0,
            budget: Arc::clone(&self.budget),
            trailers: None,
            rest: None,
        };

        loop {
            let next = poll_fn(|context| match Pin::new(&mut body).poll_frame(context) {
                Poll::Pending if is_closing() => Poll::Ready(Err(BufferLimit::Closing)),
                polled => polled.map(Ok),
            });
            let next = next.await;
            let frame = match next {
                Ok(Some(frame)) => frame,
                Ok(None) => break,
                Err(limit) => {
                    buffered.rest = Some(Rest { limit, data: Bytes::new(), body });
                    break;
                }
            };

            match frame?.into_data() {
                Ok(mut data) => {
                    if let Err(limit) = buffered.append(&mut data, self.bytes_max, block_capacity) {
                        buffered.rest = Some(Rest { limit, data, body });
                        break;
                    }
                }
                Err(frame) => buffered.trailers = frame.into_trailers().ok().filter(|trailers| !trailers.is_empty()),
            }
        }
        Ok(buffered)
    }
}

impl BufferedBody {
    /// The limit that ended the buffering, if any.
    pub fn limit(&self) -> Option<BufferLimit> {
        self.rest.as_ref().map(|rest| rest.limit)
    }

    /// The value for `Content-Length`, unless the body is incomplete or needs chunks for its trailers.
    pub fn content_length(&self) -> Option<usize> {
        (self.rest.is_none() && self.trailers.is_none()).then_some(self.length)
    }

    /// Moves as much of `data` into blocks as the limits allow.
    fn append(&mut self, data: &mut Bytes, bytes_max: usize, block_capacity: usize) -> Result<(), BufferLimit> {
        while !data.is_empty() {
            if self.length == bytes_max {
                return Err(BufferLimit::Request);
            }

            match self.blocks.back_mut() {
                Some(block) if block.len() < BLOCK_BYTES => {
                    let count = data.len().min(BLOCK_BYTES - block.len()).min(bytes_max - self.length);
                    block.extend_from_slice(&data.split_to(count));
                    self.length += count;
                }
                Some(_) if !self.budget.take_block() => return Err(BufferLimit::Node),
                full_block => {
                    self.charged += usize::from(full_block.is_some());
                    self.blocks.push_back(Vec::with_capacity(block_capacity));
                }
            }
        }
        Ok(())
    }
}

impl Drop for BufferedBody {
    fn drop(&mut self) {
        self.budget.release(self.charged);
    }
}

impl http_body::Body for BufferedBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let this = self.get_mut();
        if let Some(block) = this.blocks.pop_front() {
            let released = this.charged.min(1);
            this.budget.release(released);
            this.charged -= released;
            this.length -= block.len();
            return Poll::Ready(Some(Ok(Frame::data(block.into()))));
        }

        match &mut this.rest {
            Some(rest) if rest.data.is_empty() => Pin::new(&mut rest.body).poll_frame(context),
            Some(rest) => Poll::Ready(Some(Ok(Frame::data(std::mem::take(&mut rest.data))))),
            None => Poll::Ready(this.trailers.take().map(|trailers| Ok(Frame::trailers(trailers)))),
        }
    }

    fn is_end_stream(&self) -> bool {
        let is_rest_sent = self.rest.as_ref().is_none_or(|rest| rest.data.is_empty() && rest.body.is_end_stream());
        self.blocks.is_empty() && self.trailers.is_none() && is_rest_sent
    }

    fn size_hint(&self) -> SizeHint {
        let rest = match &self.rest {
            Some(rest) => rest.body.size_hint().exact().and_then(|unread| unread.checked_add(rest.data.len() as u64)),
            None => self.trailers.is_none().then_some(0),
        };
        rest.and_then(|rest| rest.checked_add(self.length as u64)).map_or_else(SizeHint::default, SizeHint::with_exact)
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::Waker;

    use http_body_util::BodyExt as _;
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    struct Frames(VecDeque<Bytes>);

    impl http_body::Body for Frames {
        type Data = Bytes;
        type Error = BodyError;

        fn poll_frame(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
            Poll::Ready(self.get_mut().0.pop_front().map(|data| Ok(Frame::data(data))))
        }
    }

    fn complete<T>(future: impl Future<Output = Result<T, BodyError>>) -> T {
        match pin!(future).poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(result) => result.unwrap(),
            Poll::Pending => panic!("the body has arrived completely"),
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn a_body_is_unchanged_and_stays_within_both_limits(
            sizes in vec(prop_oneof![0..3_usize, Just(BLOCK_BYTES), 0..2 * BLOCK_BYTES], 0..6),
            bytes_max in prop_oneof![Just(BLOCK_BYTES), 1..6 * BLOCK_BYTES],
            budget_blocks in 0..5_usize,
            is_sent in any::<bool>(),
        ) {
            let frames: Vec<Bytes> = sizes.iter().zip(0_u8..).map(|(size, byte)| vec![byte; *size].into()).collect();
            let original = frames.concat();
            let budget = Arc::new(BufferBudget::new(budget_blocks * BLOCK_BYTES));
            let buffering = Buffering { bytes_max, budget: Arc::clone(&budget) };

            let buffered = complete(buffering.receive(Body::stream(Frames(frames.into())), || false));

            let node_bytes = (budget_blocks + 1) * BLOCK_BYTES;
            let limit = if bytes_max <= node_bytes { BufferLimit::Request } else { BufferLimit::Node };
            let expected = original.len().min(bytes_max).min(node_bytes);
            prop_assert_eq!(buffered.length, expected);
            prop_assert_eq!(buffered.limit(), (expected < original.len()).then_some(limit));
            prop_assert_eq!(buffered.content_length(), (expected == original.len()).then_some(expected));
            let charged = expected.div_ceil(BLOCK_BYTES).saturating_sub(1);
            prop_assert_eq!(budget.0.load(Ordering::Relaxed), budget_blocks - charged);

            if is_sent {
                prop_assert!(complete(buffered.collect()).to_bytes() == original);
            } else {
                drop(buffered);
            }
            prop_assert_eq!(budget.0.load(Ordering::Relaxed), budget_blocks);
        }
    }
}
