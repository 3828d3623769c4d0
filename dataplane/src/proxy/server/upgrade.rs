//! Relays upgraded connections, such as WebSockets, after a replica responds with 101. Bytes are copied in both
//! directions through one buffer for each worker, so an idle connection costs two sockets and no buffer.
//!
//! A connection lasts until either side closes it. A table update affects it only if its replica is draining: a
//! WebSocket is then closed cleanly between two frames, so that the client reconnects to another replica. Other
//! protocols are opaque and stay open.
//!
//! The close code is 1012. The closures are spread over `websocket_drain_secs`, or are immediate if the successor
//! cannot start until the replica has stopped.

use std::cell::Cell;
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Poll, ready};

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, ReadBuf};
use tokio::time::timeout_at;

use super::context::PendingUpgrade;
use super::exchange::Exchange;
use super::h1_io::socket_of;
use super::worker::Worker;
use crate::proxy::protocol::websocket::{Frames, close_to_client, close_to_replica};
use crate::proxy::routing::table::Replica;
use crate::proxy::transport::socket::{End, Socket};
use crate::proxy::upstream::stream::{ReadHalf, Stream, WriteHalf};

/// Which side ended the connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Side {
    Client,
    Replica,
}

/// Relays an upgraded connection until it closes. `websocket_of` is set for a WebSocket, which tracks the side that
/// initiated the close and is closed when that replica drains.
pub async fn run(client: PendingUpgrade, replica: End<Stream>, websocket_of: Option<Rc<Replica>>, exchange: Exchange) {
    let worker = Rc::clone(exchange.turn.worker());
    let _open = worker.open();
    let client = match client {
        PendingUpgrade::Http1(upgrade) => upgrade.await.ok().and_then(socket_of).map(|io| io.into_end()),
        PendingUpgrade::Http2(upgrade) => {
            upgrade.await.ok().map(|stream| End { stream: Socket::Stream(stream), early: Bytes::new() })
        }
    };
    let Some(client) = client else {
        tracing::debug!("a client disconnected after the replica accepted its protocol upgrade");
        return;
    };
    let ended = tokio::select! {
        biased;
        () = worker.cut() => None,
        ended = copy(&worker, client, replica, websocket_of.as_deref()) => Some(ended),
    };
    let is_cut = match ended {
        None => true,
        Some(CloseReason::Moved) => return exchange.moved_on(),
        Some(CloseReason::Late) => true,
        Some(CloseReason::Over { asked, first, clean }) => match (asked.unwrap_or(first), asked) {
            (Side::Client, _) => false,
            // A replica may close a connection normally, but the close is premature if the replica is being stopped.
            (Side::Replica, Some(_)) => exchange.is_draining(),
            (Side::Replica, None) => !clean || exchange.is_draining(),
        },
    };
    if is_cut { exchange.cut() } else { exchange.done() }
}

enum CloseReason {
    Over {
        /// The side whose stream ended first.
        first: Side,
        clean: bool,
        /// The side that sent the first Close frame, if any.
        asked: Option<Side>,
    },
    /// The replica is draining, and the client was asked to reconnect.
    Moved,
    /// The replica is draining, but no frame boundary was reached in time.
    Late,
}

/// The connection state that both directions share.
#[derive(Default)]
struct RelayState {
    /// The side that sent the first Close frame, if any.
    asked: Cell<Option<Side>>,
    /// The proxy must close the connection at the next frame boundary.
    closes: Cell<bool>,
    /// No more replica data is forwarded to the client. The proxy's Close frame is next.
    cuts: Cell<bool>,
    /// The proxy's complete Close frame has been sent to the client.
    told: Cell<bool>,
    /// The data sent to the replica ends on a frame boundary.
    is_between: Cell<bool>,
}

async fn copy(
    worker: &Worker,
    mut client: End<Socket>,
    replica: End<Stream>,
    websocket_of: Option<&Replica>,
) -> CloseReason {
    let talk = RelayState::default();
    let (from_replica, mut to_replica) = replica.stream.into_split();
    let mut replica = Halves { read: from_replica, write: &mut to_replica, early: &replica.early };
    let early = &client.early;
    let ended = match &mut client.stream {
        Socket::Plain(stream) => {
            let (read, write) = stream.split();
            carry(worker, Halves { read, write, early }, &mut replica, websocket_of, &talk).await
        }
        stream @ (Socket::Tls(_) | Socket::Stream(_)) => {
            let (read, write) = tokio::io::split(stream);
            carry(worker, Halves { read, write, early }, &mut replica, websocket_of, &talk).await
        }
    };
    if !talk.told.get() {
        return ended;
    }
    // If the client replied, its Close frame has already been forwarded to the replica.
    if talk.asked.get() != Some(Side::Client) && talk.is_between.get() {
        let [.., a, b, c, d] = worker.random().to_be_bytes();
        // If the write would block, the replica only sees the connection close.
        let _ = to_replica.try_write(&close_to_replica([a, b, c, d]));
    }
    let _ = tokio::join!(client.stream.shutdown(), to_replica.shutdown());
    CloseReason::Moved
}

/// One side's connection and the bytes already read from it.
struct Halves<'a, R, W> {
    read: R,
    write: W,
    early: &'a [u8],
}

async fn carry<R: AsyncRead + Unpin, W: AsyncWrite + Unpin>(
    worker: &Worker,
    client: Halves<'_, R, W>,
    replica: &mut Halves<'_, ReadHalf, &mut WriteHalf>,
    websocket_of: Option<&Replica>,
    talk: &RelayState,
) -> CloseReason {
    let Halves { read: from_replica, write: to_replica, early } = replica;
    let lane = |side| Direction { side, talk, frames: websocket_of.map(|_| Frames::default()) };
    let up = pump(worker, client.read, &mut **to_replica, client.early, lane(Side::Client));
    let down = pump(worker, from_replica, client.write, early, lane(Side::Replica));
    let left = async {
        match websocket_of {
            Some(replica) => replica.left(worker.random() as f64 / u64::MAX as f64).await,
            None => std::future::pending().await,
        }
    };
    tokio::pin!(up, down);
    // After one direction closes cleanly, the other continues, because that side may have more to send.
    let both = async {
        let (first, result) = tokio::select! {
            result = &mut up => (Side::Client, result),
            result = &mut down => (Side::Replica, result),
        };
        let broken = match result {
            Ok(()) => {
                let _ = match first {
                    Side::Client => down.await,
                    Side::Replica => up.await,
                };
                return CloseReason::Over { first, clean: true, asked: talk.asked.get() };
            }
            Err(broken) => broken,
        };
        let (at, error) = match (first, broken) {
            (Side::Client, RelayError::Reading(error)) | (Side::Replica, RelayError::Writing(error)) => {
                (Side::Client, error)
            }
            (Side::Replica, RelayError::Reading(error)) | (Side::Client, RelayError::Writing(error)) => {
                (Side::Replica, error)
            }
        };
        tracing::debug!(?at, %error, "an upgraded connection failed");
        CloseReason::Over { first: at, clean: false, asked: talk.asked.get() }
    };
    tokio::pin!(both);
    let until = tokio::select! {
        ended = &mut both => return ended,
        until = left => until,
    };
    talk.closes.set(true);
    timeout_at(until, both).await.unwrap_or(CloseReason::Late)
}

/// One direction of a connection.
struct Direction<'a> {
    /// The source of the bytes.
    side: Side,
    talk: &'a RelayState,
    /// Set for a WebSocket.
    frames: Option<Frames>,
}

impl Direction<'_> {
    /// Tracks received bytes and returns how many to forward.
    fn see(&mut self, bytes: &[u8]) -> usize {
        let RelayState { asked, closes, cuts, .. } = self.talk;
        let Some(frames) = &mut self.frames else { return bytes.len() };
        let passed_on = match self.side {
            Side::Replica if cuts.get() => return 0,
            Side::Replica if closes.get() && asked.get().is_none() => frames.read_rest(bytes),
            Side::Client | Side::Replica => {
                frames.read(bytes);
                bytes.len()
            }
        };
        if frames.is_closed() {
            // The reply to a Close frame is also a Close frame.
            asked.set(asked.get().or(Some(self.side)));
            return bytes.len();
        }
        // This holds regardless of later client input, because the client would misparse bytes that follow a dropped
        // frame.
        cuts.set(cuts.get() || passed_on < bytes.len());
        passed_on
    }

    /// Records that all pending bytes were forwarded.
    fn passed(&self) {
        if let (Side::Client, Some(frames)) = (self.side, &self.frames) {
            self.talk.is_between.set(frames.is_between());
        }
    }

    /// Whether to send the client a Close frame now.
    fn tells(&self) -> bool {
        let RelayState { asked, closes, cuts, told, .. } = self.talk;
        let is_due = || {
            let is_between = self.frames.as_ref().is_some_and(Frames::is_between);
            closes.get() && asked.get().is_none() && is_between
        };
        self.side == Side::Replica && !told.get() && (cuts.get() || is_due())
    }

    /// Whether the client has replied to the Close frame.
    fn is_answered(&self) -> bool {
        self.side == Side::Client && self.talk.told.get() && self.frames.as_ref().is_some_and(Frames::is_over)
    }
}

/// The operation that failed in one direction.
enum RelayError {
    Reading(io::Error),
    Writing(io::Error),
}

/// The next action in one direction.
enum Step {
    /// The client is to be sent a close frame.
    Tell,
    /// The source has ended.
    End,
    /// All bytes except these were forwarded.
    Left(Vec<u8>),
}

/// Copies one direction until EOF, then propagates the EOF to the other side.
async fn pump<R: AsyncRead + Unpin, W: AsyncWrite + Unpin>(
    worker: &Worker,
    mut from: R,
    mut to: W,
    early: &[u8],
    mut lane: Direction<'_>,
) -> Result<(), RelayError> {
    let passed_on = lane.see(early);
    to.write_all(&early[..passed_on]).await.map_err(RelayError::Writing)?;
    to.flush().await.map_err(RelayError::Writing)?;
    lane.passed();
    loop {
        let step = poll_fn(|context| {
            if lane.tells() {
                return Poll::Ready(Ok(Step::Tell));
            }
            let mut scratch = worker.scratch();
            let mut buffer = ReadBuf::new(&mut scratch);
            // Unlike `try_read`, this treats a short read as an empty socket and saves a system call.
            ready!(Pin::new(&mut from).poll_read(context, &mut buffer)).map_err(RelayError::Reading)?;
            let read = buffer.filled();
            if read.is_empty() {
                return Poll::Ready(Ok(Step::End));
            }
            let passed_on = lane.see(read);
            let written = match Pin::new(&mut to).poll_write(context, &read[..passed_on]) {
                Poll::Ready(written) => written.map_err(RelayError::Writing)?,
                Poll::Pending => 0,
            };
            // Rare: the destination is slower. Reading pauses until it has accepted these bytes.
            Poll::Ready(Ok(Step::Left(read[written..passed_on].to_vec())))
        });
        let left = match step.await? {
            Step::Tell => {
                lane.talk.cuts.set(true);
                to.write_all(&close_to_client()).await.map_err(RelayError::Writing)?;
                to.flush().await.map_err(RelayError::Writing)?;
                lane.talk.told.set(true);
                continue;
            }
            Step::End => break,
            Step::Left(left) => left,
        };
        if !left.is_empty() {
            lane.talk.is_between.set(lane.side == Side::Replica && lane.talk.is_between.get());
            to.write_all(&left).await.map_err(RelayError::Writing)?;
        }
        // With TLS, the data may still be buffered.
        to.flush().await.map_err(RelayError::Writing)?;
        lane.passed();
        if lane.is_answered() {
            return Ok(());
        }
    }
    if lane.talk.told.get() {
        return Ok(());
    }
    to.shutdown().await.map_err(RelayError::Writing)
}

#[cfg(test)]
mod tests {
    use super::*;

    const FRAME: &[u8] = &[0x82, 3, 1, 2, 3];
    const CLOSE_OF_CLIENT: &[u8] = &[0x88, 0x80, 0, 0, 0, 0];

    #[test]
    fn nothing_is_passed_on_behind_what_was_left_out() {
        let talk = RelayState::default();
        let mut down = Direction { side: Side::Replica, talk: &talk, frames: Some(Frames::default()) };
        let mut up = Direction { side: Side::Client, talk: &talk, frames: Some(Frames::default()) };
        assert_eq!(down.see(&FRAME[..3]), 3);
        talk.closes.set(true);
        // The end of a frame, and the beginning of one that the client is not to get.
        assert_eq!(down.see(&[&FRAME[3..], &FRAME[..3]].concat()), 2);
        // The client sends a Close frame while the first frame is in transit.
        assert_eq!(up.see(CLOSE_OF_CLIENT), CLOSE_OF_CLIENT.len());
        assert_eq!(down.see(&FRAME[3..]), 0);
        assert!(down.tells(), "the client gets its answer from us");
        assert_eq!(down.see(FRAME), 0);
    }

    #[test]
    fn a_close_frame_of_the_replica_is_passed_on_and_no_other_behind_it() {
        let close = [0x88, 2, 3, 0xe8];
        for cut in 1..close.len() {
            let talk = RelayState::default();
            let mut down = Direction { side: Side::Replica, talk: &talk, frames: Some(Frames::default()) };
            assert_eq!(down.see(&close[..cut]), cut);
            talk.closes.set(true);
            assert!(!down.tells());
            assert_eq!(down.see(&close[cut..]), close.len() - cut);
            assert_eq!((talk.asked.get(), down.tells()), (Some(Side::Replica), false));
        }
    }
}
