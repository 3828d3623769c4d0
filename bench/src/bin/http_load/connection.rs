//! Buffered reading from a TCP or TLS stream.

use std::io;

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

/// Also the limit for an HTTP head or a frame.
pub const BUFFER_BYTES: usize = 64 << 10;

pub trait Stream: AsyncRead + AsyncWrite + Unpin {}

pub struct Connection {
    stream: Box<dyn Stream>,
    buffer: Vec<u8>,
    consumed: usize,
}

impl<T: AsyncRead + AsyncWrite + Unpin> Stream for T {}

impl Connection {
    pub fn new(stream: impl Stream + 'static) -> Connection {
        Connection { stream: Box::new(stream), buffer: Vec::with_capacity(BUFFER_BYTES), consumed: 0 }
    }

    pub async fn send(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.stream.write_all(bytes).await?;
        self.stream.flush().await
    }

    pub fn unread(&self) -> &[u8] {
        &self.buffer[self.consumed..]
    }

    pub fn consume(&mut self, bytes: usize) {
        self.consumed += bytes;
    }

    /// Adds at least one byte to `unread`.
    pub async fn receive(&mut self) -> io::Result<()> {
        self.buffer.drain(..self.consumed);
        self.consumed = 0;
        if self.buffer.len() >= BUFFER_BYTES {
            return Err(io::Error::other("a head or a frame is too long"));
        }

        match self.stream.read_buf(&mut self.buffer).await? {
            0 => Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the peer closed the connection")),
            _ => Ok(()),
        }
    }

    pub async fn skip(&mut self, mut bytes: usize) -> io::Result<()> {
        while bytes > self.unread().len() {
            bytes -= self.unread().len();
            self.consumed = self.buffer.len();
            self.receive().await?;
        }

        self.consume(bytes);
        Ok(())
    }
}
