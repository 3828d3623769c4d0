//! The HTTP/1.1 client for replicas. It runs in the task of the client connection, so a request needs no wake-ups
//! between tasks, and response bytes move directly from one socket to the other.
//!
//! The rest of the request body ([`PendingUpload`]) is still sent while the response arrives, whether or not the client reads
//! the response. When the response is complete, any unsent part of the request is discarded.

use std::cell::RefCell;
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use http::{HeaderMap, StatusCode, header};
use http_body::{Frame, SizeHint};
use orca_model::report::traffic::ResponseDefect;
use tokio_util::io::poll_read_buf;

use super::request;
use super::request::Upload;
use super::response::{BodyLength, Chunks, Head, Piece, take_head};
use super::stream::{Destination, ReadHalf, Stream, WriteHalf, reunite};
use super::target::Target;
use crate::mesh::Lease;
use crate::proxy::protocol::body::BodyError;
use crate::proxy::protocol::header::strip;
use crate::proxy::transport::side_channel::SideChannel;
use crate::proxy::transport::splice;
use crate::proxy::transport::splice::{Bypass, Filled};

/// Enough for a typical response. Larger ones are read in larger chunks or spliced.
const READ_BYTES_MIN: usize = 8 << 10;
/// Enough for a typical head. Body bytes can be spliced only if they have not been read.
const HEAD_BYTES_USUAL: usize = 1 << 10;
const READ_BYTES_MAX: usize = 64 << 10;
/// The first read after a large response that was copied. With the headers that the proxy adds, it fits in rustls's
/// 64 KiB send buffer.
const FIRST_READ_BYTES_MAX: usize = 60 << 10;

/// A connection that carries one request at a time.
#[derive(Debug)]
pub struct H1Connection {
    /// The connection's destination.
    pub target: Target,
    lease: Option<Lease>,
    from: ReadHalf,
    to: WriteHalf,
    /// Read and not yet taken.
    read: BytesMut,
    /// The size of the first read of the next response, estimated from the previous one.
    first_read: usize,
    /// Whether the connection has already served a request.
    pub reused: bool,
}

/// A replica's response.
#[derive(Debug)]
pub enum UpstreamResponse {
    Response(StatusCode, Option<Bytes>, HeaderMap, Box<Incoming>),
    /// The replica switched protocols. Subsequent bytes are opaque.
    Switched(HeaderMap, Stream, Bytes),
}

/// The properties of a request that affect how its response is read.
#[derive(Debug, Clone, Copy)]
pub struct ResponseOptions<'a> {
    /// The request method was `HEAD`.
    pub is_head: bool,
    /// The maximum size of the response head in bytes.
    pub head_bytes_max: usize,
    /// For a large body, if the client's socket supports the bypass.
    pub bypass: Option<&'a Arc<Bypass>>,
    /// The client's channel for interim responses, and the number of this request.
    pub aside: Option<(&'a SideChannel, u64)>,
}

/// Why there was no response.
#[derive(Debug)]
pub enum H1Error {
    /// Nothing of the request was sent.
    Unsent(io::Error),
    /// The request was sent, and the connection failed before any response byte.
    Broken(io::Error),
    Fault(ResponseDefect),
    /// The client aborted the request body.
    Client(BodyError),
}

impl H1Connection {
    pub async fn connect(to: &Destination, time_max: Duration) -> io::Result<H1Connection> {
        let target = to.target;
        let (stream, lease) = match tokio::time::timeout(time_max, to.connect()).await {
            Ok(connected) => connected?,
            Err(_) => return Err(io::ErrorKind::TimedOut.into()),
        };
        let (from, to) = stream.into_split();
        Ok(H1Connection { target, lease, from, to, read: BytesMut::new(), first_read: READ_BYTES_MIN, reused: false })
    }

    /// Whether the connection is reusable: the server has neither closed it nor sent unsolicited data.
    pub fn is_quiet(&mut self) -> bool {
        self.read.is_empty() && !self.lease.as_ref().is_some_and(Lease::is_revoked) && self.from.is_quiet()
    }

    /// Sends a request and waits for the response head. The request is consumed only if there is a response.
    pub async fn exchange(
        self,
        upload: &mut Option<Upload>,
        ask: ResponseOptions<'_>,
    ) -> Result<UpstreamResponse, H1Error> {
        let mut link = Some(self);
        let mut sending = Ok(());
        // Marks the replica's interim responses that are being sent to the client.
        let mut said = None;
        poll_fn(|context| {
            let head = loop {
                let (Some(this), Some(request)) = (&mut link, &mut *upload) else {
                    unreachable!("polled after its end");
                };
                // The client is sending the body without waiting, so forward it.
                if request.is_held()
                    && let Some((aside, number)) = ask.aside
                    && aside.has_body_of(number)
                {
                    aside.mute(true);
                    request.release();
                }
                if sending.is_ok() {
                    match request.poll(&mut this.to, context) {
                        Poll::Ready(Err(request::UploadError::Reading(error))) => {
                            return Poll::Ready(Err(H1Error::Client(error)));
                        }
                        Poll::Ready(Err(request::UploadError::Writing(error))) if !request.has_begun => {
                            return Poll::Ready(Err(H1Error::Unsent(error)));
                        }
                        // The replica may have sent a response before closing.
                        Poll::Ready(Err(request::UploadError::Writing(error))) => sending = Err(error),
                        Poll::Ready(Ok(())) | Poll::Pending => {}
                    }
                }
                if let (Some(mark), Some((aside, _))) = (said, ask.aside) {
                    if !aside.is_past(mark) {
                        return Poll::Pending;
                    }
                    said = None;
                }
                let mut head = ready!(this.read_head(&ask, context))?;
                match head.status {
                    // hyper sends `100 Continue` to the client as soon as the body is polled.
                    StatusCode::CONTINUE => request.release(),
                    status if !status.is_informational() || status == StatusCode::SWITCHING_PROTOCOLS => break head,
                    status => {
                        if let Some((aside, _)) = ask.aside {
                            strip(&mut head.headers);
                            head.headers.remove(header::CONTENT_LENGTH);
                            said = Some(aside.say(status, &head.headers));
                        }
                    }
                }
            };
            let (Some(link), Some(upload)) = (link.take(), upload.take()) else {
                unreachable!("both were there a moment ago");
            };
            Poll::Ready(link.answer(head, upload, ask.bypass))
        })
        .await
    }

    fn read_head(&mut self, ask: &ResponseOptions<'_>, context: &mut Context<'_>) -> Poll<Result<Head, H1Error>> {
        // Leave a large body in the socket if it can be spliced.
        let most = if ask.bypass.is_some() { self.first_read.min(READ_BYTES_MIN) } else { self.first_read };
        loop {
            if !self.read.is_empty()
                && let Some(head) =
                    take_head(&mut self.read, ask.head_bytes_max, ask.is_head).map_err(H1Error::Fault)?
            {
                return Poll::Ready(Ok(head));
            }
            let error = match ready!(poll_read(&mut self.from, &mut self.read, most, context)) {
                Ok(0) => io::ErrorKind::UnexpectedEof.into(),
                Ok(_) => continue,
                Err(error) => error,
            };
            let is_silent = self.read.is_empty();
            return Poll::Ready(Err(if is_silent {
                H1Error::Broken(error)
            } else {
                H1Error::Fault(ResponseDefect::HeadCut)
            }));
        }
    }

    fn answer(self, head: Head, upload: Upload, bypass: Option<&Arc<Bypass>>) -> Result<UpstreamResponse, H1Error> {
        let Head { status, reason, headers, extent, keeps_alive } = head;
        let H1Connection { target, lease, from, to, read, .. } = self;
        if status == StatusCode::SWITCHING_PROTOCOLS {
            let stream = reunite(from, to).map_err(H1Error::Broken)?;
            return Ok(UpstreamResponse::Switched(headers, stream, read.freeze()));
        }
        let left = match extent {
            BodyLength::Sized(size) => Left::Sized(size),
            BodyLength::Chunked => Left::Chunked(Chunks::default()),
            BodyLength::Open => Left::Open,
        };
        let is_large = matches!(left, Left::Sized(size) if size >= splice::WORTH_IT);
        let is_worth_it = from.socket().is_some() && is_large;
        let bypass = bypass.filter(|_| is_worth_it).cloned();
        // A body that the replica did not ask for is never sent, and the replica may wait for it.
        let is_unasked = upload.is_held();
        let keeps_alive = keeps_alive && !is_unasked;
        let is_over = upload.is_done() || is_unasked;
        let request = if is_over { Request::Sent(to) } else { Request::Going(PendingUpload::new(upload, to)) };
        let incoming = Incoming { target, lease, from, read, request, left, keeps_alive, is_large, bypass, is_unasked };
        Ok(UpstreamResponse::Response(status, reason, headers, Box::new(incoming)))
    }
}

fn malformed(fault: ResponseDefect) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, fault)
}

/// Reads the available bytes, up to the given limit or slightly more.
fn poll_read(
    from: &mut ReadHalf,
    read: &mut BytesMut,
    most: usize,
    context: &mut Context<'_>,
) -> Poll<io::Result<usize>> {
    read.reserve(most);
    poll_read_buf(Pin::new(from), context, read)
}

/// The unsent part of a request whose response has started. It is sent even while the client is not reading, because
/// both sides would otherwise deadlock. Only the client's task uses it.
#[derive(Debug, Clone)]
pub struct PendingUpload(Rc<RefCell<(Upload, Option<WriteHalf>)>>);

impl PendingUpload {
    fn new(upload: Upload, to: WriteHalf) -> PendingUpload {
        PendingUpload(Rc::new(RefCell::new((upload, Some(to)))))
    }

    /// Sends the available data.
    pub fn poll(&self, context: &mut Context<'_>) {
        let (upload, to) = &mut *self.0.borrow_mut();
        let Some(open) = to.as_mut().filter(|_| !upload.is_done()) else { return };
        match upload.poll(open, context) {
            // Signal EOF. Otherwise the replica would wait for the rest, and the client for the replica.
            Poll::Ready(Err(request::UploadError::Reading(_))) => *to = None,
            // Only the response matters now, and it reports its own failures.
            Poll::Ready(Ok(()) | Err(request::UploadError::Writing(_))) | Poll::Pending => {}
        }
    }

    /// The write half, if the upload is complete and has no other reference.
    fn sent(self) -> Option<WriteHalf> {
        let (upload, to) = Rc::try_unwrap(self.0).ok()?.into_inner();
        to.filter(|_| upload.is_done())
    }
}

/// A response's body as it comes from a replica.
#[derive(Debug)]
pub struct Incoming {
    target: Target,
    lease: Option<Lease>,
    from: ReadHalf,
    /// Read and not yet taken.
    read: BytesMut,
    request: Request,
    left: Left,
    keeps_alive: bool,
    /// The body has a known length that is worth splicing or reading in large chunks.
    is_large: bool,
    /// Set if the body is large enough to splice.
    bypass: Option<Arc<Bypass>>,
    /// The replica responded without requesting the body that the client was withholding.
    pub is_unasked: bool,
}

#[derive(Debug)]
enum Request {
    Sent(WriteHalf),
    Going(PendingUpload),
}

#[derive(Debug)]
enum Left {
    Sized(u64),
    Chunked(Chunks),
    /// Until the connection ends.
    Open,
    Nothing,
}

impl Incoming {
    /// The unsent remainder of the request, for the caller that drives the upload.
    pub fn rest(&self) -> Option<PendingUpload> {
        match &self.request {
            Request::Sent(_) => None,
            Request::Going(rest) => Some(rest.clone()),
        }
    }

    /// Disables splicing, because all body bytes will be inspected.
    pub fn pass_through_us(&mut self) {
        self.bypass = None;
    }

    /// The connection, if it is reusable. No other reference to the pending upload may remain.
    pub fn into_link(self) -> Option<H1Connection> {
        let is_revoked = self.lease.as_ref().is_some_and(Lease::is_revoked);
        if is_revoked || !self.keeps_alive || !self.is_at_end() || !self.read.is_empty() {
            return None;
        }
        let to = match self.request {
            Request::Sent(to) => to,
            Request::Going(rest) => rest.sent()?,
        };
        // Keep capacity for a typical response, not the largest so far. A read fills the whole buffer, so a buffer for
        // heads only is reallocated.
        let (read, first_read) = match self.bypass {
            Some(_) => (BytesMut::new(), HEAD_BYTES_USUAL),
            None if self.is_large => (BytesMut::new(), FIRST_READ_BYTES_MAX),
            None if self.read.capacity() <= READ_BYTES_MIN => (self.read, READ_BYTES_MIN),
            None => (BytesMut::new(), READ_BYTES_MIN),
        };
        Some(H1Connection {
            target: self.target,
            lease: self.lease,
            from: self.from,
            to,
            read,
            first_read,
            reused: true,
        })
    }

    fn is_at_end(&self) -> bool {
        match &self.left {
            Left::Nothing | Left::Sized(0) => true,
            Left::Chunked(chunks) => chunks.is_at_end(),
            Left::Sized(_) | Left::Open => false,
        }
    }

    fn poll_sized(&mut self, left: u64, context: &mut Context<'_>) -> Poll<io::Result<Bytes>> {
        let data = if !self.read.is_empty() {
            let here = self.read.len().min(usize::try_from(left).unwrap_or(usize::MAX));
            self.read.split_to(here).freeze()
        } else if left >= splice::WORTH_IT
            && let (Some(bypass), Some(socket)) = (&self.bypass, self.from.socket())
        {
            match ready!(bypass.poll_fill(socket, left, context))? {
                Filled::With(stand_in) => stand_in,
                Filled::Ended => return Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into())),
                Filled::Unavailable => {
                    self.bypass = None;
                    return self.poll_sized(left, context);
                }
            }
        } else {
            let most = usize::try_from(left).unwrap_or(usize::MAX).clamp(READ_BYTES_MIN, READ_BYTES_MAX);
            if ready!(poll_read(&mut self.from, &mut self.read, most, context))? == 0 {
                return Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into()));
            }
            return self.poll_sized(left, context);
        };
        self.left = Left::Sized(left - data.len() as u64);
        Poll::Ready(Ok(data))
    }

    fn poll_chunked(&mut self, context: &mut Context<'_>) -> Poll<io::Result<Option<Frame<Bytes>>>> {
        let Left::Chunked(chunks) = &mut self.left else {
            return Poll::Ready(Ok(None));
        };
        loop {
            match chunks.next(&mut self.read).map_err(malformed)? {
                Some(Piece::Data(data)) => return Poll::Ready(Ok(Some(Frame::data(data)))),
                Some(Piece::Trailers(trailers)) => return Poll::Ready(Ok(Some(Frame::trailers(trailers)))),
                Some(Piece::End) => return Poll::Ready(Ok(None)),
                None if ready!(poll_read(&mut self.from, &mut self.read, READ_BYTES_MAX, context))? == 0 => {
                    return Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into()));
                }
                None => {}
            }
        }
    }

    fn poll_open(&mut self, context: &mut Context<'_>) -> Poll<io::Result<Option<Bytes>>> {
        if self.read.is_empty() && ready!(poll_read(&mut self.from, &mut self.read, READ_BYTES_MAX, context))? == 0 {
            self.left = Left::Nothing;
            return Poll::Ready(Ok(None));
        }
        Poll::Ready(Ok(Some(self.read.split().freeze())))
    }
}

impl http_body::Body for Incoming {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let this = &mut *self;
        if let Request::Going(rest) = &this.request {
            rest.poll(context);
        }
        let frame = match this.left {
            Left::Nothing | Left::Sized(0) => return Poll::Ready(None),
            Left::Sized(left) => ready!(this.poll_sized(left, context)).map(|data| Some(Frame::data(data))),
            Left::Chunked(_) => ready!(this.poll_chunked(context)),
            Left::Open => ready!(this.poll_open(context)).map(|data| data.map(Frame::data)),
        };
        Poll::Ready(frame.map_err(BodyError::Replica).transpose())
    }

    fn is_end_stream(&self) -> bool {
        self.is_at_end()
    }

    fn size_hint(&self) -> SizeHint {
        match self.left {
            Left::Nothing => SizeHint::with_exact(0),
            Left::Sized(left) => SizeHint::with_exact(left),
            Left::Chunked(_) | Left::Open => SizeHint::default(),
        }
    }
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt as _;
    use tokio::io::AsyncWriteExt as _;
    use tokio::net::{TcpListener, TcpStream};

    use super::*;
    use crate::proxy::protocol::body::Body;

    /// Receives a response with a body of `size` bytes, without splicing, and returns the connection.
    async fn receive(mut link: H1Connection, server: &mut TcpStream, size: usize) -> H1Connection {
        let response = format!("HTTP/1.1 200 OK\r\ncontent-length: {size}\r\n\r\n{}", "x".repeat(size));
        let receiving = async {
            let ask = ResponseOptions { is_head: false, head_bytes_max: 1 << 10, bypass: None, aside: None };
            let head = poll_fn(|context| link.read_head(&ask, context)).await.unwrap();
            let headers = HeaderMap::new();
            let mut upload = Upload::new(&http::Method::GET, b"/", &headers, std::iter::empty(), Body::empty(), false);
            poll_fn(|context| upload.poll(&mut link.to, context)).await.unwrap();
            let Ok(UpstreamResponse::Response(.., mut body)) = link.answer(head, upload, None) else {
                panic!("no response");
            };
            assert_eq!((&mut *body).collect().await.unwrap().to_bytes().len(), size);
            body.into_link().unwrap()
        };
        let (link, sent) = tokio::join!(receiving, server.write_all(response.as_bytes()));
        sent.unwrap();
        link
    }

    #[tokio::test]
    async fn the_first_read_follows_the_size_of_the_previous_response() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (from, to) = Stream::Socket(TcpStream::connect(address).await.unwrap()).into_split();
        let (mut server, _) = listener.accept().await.unwrap();
        let (target, read) = (Target::Address(address), BytesMut::new());
        let mut link = H1Connection { target, lease: None, from, to, read, first_read: READ_BYTES_MIN, reused: false };
        for (size, next) in [(100_000, FIRST_READ_BYTES_MAX), (40_000, FIRST_READ_BYTES_MAX), (10, READ_BYTES_MIN)] {
            link = receive(link, &mut server, size).await;
            assert_eq!(link.first_read, next);
            assert!(link.read.capacity() <= READ_BYTES_MIN, "an idle connection keeps no large buffer");
        }
    }
}
