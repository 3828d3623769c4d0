//! A UDP socket that can be closed while it is still referenced.
//!
//! quinn keeps its socket open for as long as any handle to the endpoint or to one of its connections exists. In a
//! handover, the successor must bind the same port, and cannot wait for every task that holds such a handle.

use std::io::{self, IoSliceMut};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use parking_lot::RwLock;
use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, UdpPoller};

/// After [`ClosableSocket::close`], it discards what is sent and receives nothing.
#[derive(Debug)]
pub(super) struct ClosableSocket {
    socket: RwLock<Option<Arc<dyn AsyncUdpSocket>>>,
    address: SocketAddr,
}

impl ClosableSocket {
    pub(super) fn new(socket: Arc<dyn AsyncUdpSocket>) -> io::Result<ClosableSocket> {
        Ok(ClosableSocket { address: socket.local_addr()?, socket: RwLock::new(Some(socket)) })
    }

    pub(super) fn close(&self) {
        *self.socket.write() = None;
    }
}

impl AsyncUdpSocket for ClosableSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(Poller { owner: self, waiting: None })
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        self.socket.read().as_ref().map_or(Ok(()), |socket| socket.try_send(transmit))
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        self.socket.read().as_ref().map_or(Poll::Pending, |socket| socket.poll_recv(cx, buffers, meta))
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.address)
    }

    fn max_transmit_segments(&self) -> usize {
        self.socket.read().as_ref().map_or(1, |socket| socket.max_transmit_segments())
    }

    fn max_receive_segments(&self) -> usize {
        self.socket.read().as_ref().map_or(1, |socket| socket.max_receive_segments())
    }

    fn may_fragment(&self) -> bool {
        self.socket.read().as_ref().is_none_or(|socket| socket.may_fragment())
    }
}

#[derive(Debug)]
struct Poller {
    owner: Arc<ClosableSocket>,
    /// The socket's own poller keeps it open, so it exists only while the send buffer is full.
    waiting: Option<Pin<Box<dyn UdpPoller>>>,
}

impl UdpPoller for Poller {
    fn poll_writable(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Some(socket) = self.owner.socket.read().clone() else {
            self.waiting = None;
            return Poll::Ready(Ok(()));
        };

        let result = ready!(self.waiting.get_or_insert_with(|| socket.create_io_poller()).as_mut().poll_writable(cx));
        self.waiting = None;
        Poll::Ready(result)
    }
}
