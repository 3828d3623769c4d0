//! The halves of a stream that one task reads and writes, never concurrently.

use std::cell::{Ref, RefCell};
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

#[derive(Debug)]
pub struct Reader<S>(Rc<RefCell<S>>);

/// Dropping it ends the stream. Holds `None` after the halves are reunited.
#[derive(Debug)]
pub struct Writer<S: AsyncWrite + Unpin>(Option<Rc<RefCell<S>>>);

pub fn split<S: AsyncWrite + Unpin>(stream: S) -> (Reader<S>, Writer<S>) {
    let stream = Rc::new(RefCell::new(stream));
    (Reader(Rc::clone(&stream)), Writer(Some(stream)))
}

impl<S: AsyncWrite + Unpin> Reader<S> {
    pub fn stream(&self) -> Ref<'_, S> {
        self.0.borrow()
    }

    /// `None` if the halves belong to different streams.
    pub fn reunite(self, mut writer: Writer<S>) -> Option<S> {
        drop(writer.0.take());
        Rc::into_inner(self.0).map(RefCell::into_inner)
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Reader<S> {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.0.borrow_mut()).poll_read(context, buffer)
    }
}

impl<S: AsyncWrite + Unpin> Writer<S> {
    fn with<T>(&self, operation: impl FnOnce(Pin<&mut S>) -> Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        match &self.0 {
            Some(stream) => operation(Pin::new(&mut *stream.borrow_mut())),
            None => Poll::Ready(Err(io::ErrorKind::BrokenPipe.into())),
        }
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Writer<S> {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.with(|stream| stream.poll_write(context, bytes))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.with(|stream| stream.poll_write_vectored(context, slices))
    }

    fn is_write_vectored(&self) -> bool {
        self.0.as_ref().is_some_and(|stream| stream.borrow().is_write_vectored())
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.with(|stream| stream.poll_flush(context))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.with(|stream| stream.poll_shutdown(context))
    }
}

impl<S: AsyncWrite + Unpin> Drop for Writer<S> {
    fn drop(&mut self) {
        // If the shutdown cannot complete immediately, the stream is closed when the other half is dropped.
        let _ = self.with(|stream| stream.poll_shutdown(&mut Context::from_waker(Waker::noop())));
    }
}
