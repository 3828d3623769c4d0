//! The socket of a shared HTTP/2 connection to a replica. Between reads, it moves the frames that clients have not read
//! into the [buffers of their responses](crate::proxy::transport::h2_buffer).

use std::cell::RefCell;
use std::io;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};

use h2::RecvStream;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::proxy::transport::h2_buffer::{ReadQuota, ReceiveBuffer};
use crate::proxy::upstream::stream::Stream;

/// The input between two collections of unread frames. One output batch to a client has the same size.
const READ_BYTES_MAX: usize = 64 << 10;

pub type SharedBuffer = Rc<RefCell<ReceiveBuffer>>;

/// The bodies of the responses in progress on one connection.
#[derive(Debug, Default)]
pub struct ResponseBuffers(RefCell<Vec<SharedBuffer>>);

#[derive(Debug)]
pub struct ReplicaSocket {
    stream: Stream,
    quota: ReadQuota,
    responses: Rc<ResponseBuffers>,
}

impl ResponseBuffers {
    pub fn add(&self, stream: RecvStream) -> SharedBuffer {
        let buffer = Rc::new(RefCell::new(ReceiveBuffer::new(stream)));
        self.0.borrow_mut().push(Rc::clone(&buffer));
        buffer
    }

    pub fn remove(&self, buffer: &SharedBuffer) {
        self.0.borrow_mut().retain(|other| !Rc::ptr_eq(other, buffer));
    }
}

impl ReplicaSocket {
    pub fn new(stream: Stream, responses: Rc<ResponseBuffers>) -> ReplicaSocket {
        ReplicaSocket { stream, quota: ReadQuota::new(READ_BYTES_MAX), responses }
    }
}

impl AsyncRead for ReplicaSocket {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let ReplicaSocket { stream, quota, responses } = self.get_mut();

        // `h2` holds no lock while it reads.
        if quota.is_unused() {
            for response in responses.0.borrow().iter() {
                response.borrow_mut().collect_frames();
            }
        }

        quota.poll_read(context, buffer, |context, buffer| Pin::new(stream).poll_read(context, buffer))
    }
}

impl AsyncWrite for ReplicaSocket {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
