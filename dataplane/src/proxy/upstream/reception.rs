//! Reads the responses of an HTTP/1.1 connection, with the care that the [short path](crate::short_path) needs.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::BytesMut;
use orca_ebpf::short_path::CREDIT_BYTES;
use tokio::net::TcpStream;
use tokio_util::io::poll_read_buf;

use super::stream::ReadHalf;
use crate::proxy::transport::tcp::TcpSocket;
use crate::short_path::Pairing;

/// A replica that responds without reading would let redirected requests accumulate, so it is checked at this interval.
const EXCHANGES_PER_CHECK: u32 = 64;

#[derive(Debug)]
pub struct Reception {
    /// Present while the connection takes the short path. It must be dropped before the connection ends, because a replica
    /// could otherwise still read a request that was withdrawn.
    pub pairing: Option<Pairing>,
    /// The bytes of the current response that have been read.
    received_bytes: usize,
    exchange_count: u32,
    /// The connection has left the short path, which may have discarded the end of a request.
    has_left_path: bool,
}

impl Reception {
    pub fn new(pairing: Option<Pairing>) -> Reception {
        Reception { pairing, received_bytes: 0, exchange_count: 0, has_left_path: false }
    }

    /// Whether the response so far is small enough to be redirected.
    pub fn is_small(&self) -> bool {
        self.received_bytes < CREDIT_BYTES as usize
    }

    /// Prepares for the next response, and returns whether the connection may carry one.
    pub fn finish_exchange(&mut self) -> bool {
        self.received_bytes = 0;
        self.exchange_count = self.exchange_count.wrapping_add(1);

        let is_check_due = self.exchange_count.is_multiple_of(EXCHANGES_PER_CHECK);
        !self.has_left_path
            && !self.pairing.as_ref().is_some_and(|pairing| is_check_due && pairing.has_unread_request())
    }

    /// Reads the available bytes, up to the given limit or slightly more.
    pub fn poll_read(
        &mut self,
        reader: &mut ReadHalf,
        buffer: &mut BytesMut,
        bytes_max: usize,
        context: &mut Context<'_>,
    ) -> Poll<io::Result<usize>> {
        buffer.reserve(bytes_max);
        let length = match self.pairing {
            Some(_) => ready!(self.poll_read_paired(reader, buffer, context))?,
            None => ready!(poll_read_buf(Pin::new(reader), context, buffer))?,
        };
        self.received_bytes = self.received_bytes.saturating_add(length);

        // All redirected data has been read. Outside the map, both sides can move the rest without copying it.
        if !self.is_small() && self.pairing.take().is_some() {
            self.has_left_path = true;
        }
        Poll::Ready(Ok(length))
    }

    /// A read stops at the end of the redirected data, so a short one does not show that the socket is empty.
    fn poll_read_paired(
        &self,
        reader: &mut ReadHalf,
        buffer: &mut BytesMut,
        context: &mut Context<'_>,
    ) -> Poll<io::Result<usize>> {
        match reader.socket().as_deref() {
            Some(TcpSocket::Epoll(stream)) => return poll_read_keeping_readiness(stream, buffer, context),
            Some(socket) if self.received_bytes > 0 => socket.expect_input(),
            Some(_) | None => {}
        }
        poll_read_buf(Pin::new(reader), context, buffer)
    }
}

fn poll_read_keeping_readiness(
    stream: &TcpStream,
    buffer: &mut BytesMut,
    context: &mut Context<'_>,
) -> Poll<io::Result<usize>> {
    loop {
        ready!(stream.poll_read_ready(context))?;
        match stream.try_read_buf(buffer) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            result => return Poll::Ready(result),
        }
    }
}
