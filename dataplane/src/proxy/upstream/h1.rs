//! The HTTP/1.1 client for replicas. It runs in the task of the client connection, so a request needs no wake-ups
//! between tasks, and response bytes move directly from one socket to the other.
//!
//! The rest of the request body ([`PendingUpload`]) is still sent while the response arrives, whether or not the client reads
//! the response. It can also [continue](Incoming::poll_upload) after the response is complete.

use std::cell::RefCell;
use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use http::{HeaderMap, StatusCode, header};
use http_body::{Frame, SizeHint};
use orca_model::report::traffic::ResponseDefect;
use tokio::io::AsyncWrite as _;
use tokio::time::{sleep, timeout};

use super::reception::Reception;
use super::request;
use super::request::Upload;
use super::response::{BodyLength, Chunks, Head, Piece, take_head};
use super::stream::{Destination, ReadHalf, Stream, WriteHalf, reunite};
use super::target::Target;
use super::tls::ReplicaTls;
use crate::mesh::Lease;
use crate::proxy::protocol::body::BodyError;
use crate::proxy::protocol::header::strip_hop_fields;
use crate::proxy::transport::side_channel::SideChannel;
use crate::proxy::transport::splice;
use crate::proxy::transport::splice::{FillResult, Splicer};
use crate::short_path::{Pairing, Route};

/// The minimum read size, enough for a typical response. Larger ones are read in larger chunks or spliced.
const READ_BYTES_MIN: usize = 8 << 10;
/// The read size for a typical head. Body bytes can be spliced only if they have not been read.
const TYPICAL_HEAD_BYTES: usize = 1 << 10;
const READ_BYTES_MAX: usize = 64 << 10;
/// The first read after a large response that was copied. With the headers that the proxy adds, it fits in rustls's
/// 64 KiB send buffer.
const FIRST_READ_BYTES_MAX: usize = 60 << 10;
/// How long a replica may leave a request on the short path unread.
const UNREAD_TIME_MAX: Duration = Duration::from_millis(500);

/// A connection that carries one request at a time.
#[derive(Debug)]
pub struct H1Connection {
    /// The connection's destination.
    pub target: Target,
    pub tls: Option<ReplicaTls>,
    lease: Option<Lease>,
    /// Declared before the socket, so that it is dropped first.
    reception: Reception,
    reader: ReadHalf,
    writer: WriteHalf,
    /// Bytes that were read but not consumed yet.
    read_buffer: BytesMut,
    /// The size of the first read of the next response, estimated from the previous one.
    first_read_bytes: usize,
    /// Whether the connection has already served a request.
    pub reused: bool,
    /// Whether its last exchange would have gained from the short path.
    pub suits_short_path: bool,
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
    /// Splices a large body, if the client's socket supports that.
    pub splicer: Option<&'a Arc<Splicer>>,
    /// The client's channel for interim responses, and the number of this request.
    pub side_channel: Option<(&'a SideChannel, u64)>,
}

/// Why there was no response.
#[derive(Debug)]
pub enum H1Error {
    /// Nothing of the request was sent.
    Unsent(io::Error),
    /// The request was sent, and the connection failed before any response byte.
    Broken(io::Error),
    /// The request was withdrawn from the short path, because the replica did not read it.
    Unread,
    InvalidResponse(ResponseDefect),
    /// The client aborted the request body.
    Client(BodyError),
}

impl H1Connection {
    /// With a route, the connection takes the short path if it can.
    pub async fn connect(
        destination: &Destination,
        route: Option<&Arc<Route>>,
        time_max: Duration,
    ) -> io::Result<H1Connection> {
        let target = destination.target;
        let connecting = async {
            match route {
                // Boxed, to keep the future small for other requests.
                Some(route) => {
                    Box::pin(destination.connect_paired(route)).await.map(|(it, pairing)| (it, None, pairing))
                }
                None => destination.connect().await.map(|(stream, lease)| (stream, lease, None)),
            }
        };
        let (stream, lease, pairing) = timeout(time_max, connecting).await.map_err(|_| io::ErrorKind::TimedOut)??;

        let (reader, writer) = stream.into_split();
        Ok(H1Connection {
            target,
            tls: destination.tls.clone(),
            lease,
            reception: Reception::new(pairing),
            reader,
            writer,
            read_buffer: BytesMut::new(),
            first_read_bytes: READ_BYTES_MIN,
            reused: false,
            suits_short_path: false,
        })
    }

    /// Whether it takes the short path.
    pub fn is_paired(&self) -> bool {
        self.reception.pairing.is_some()
    }

    /// Whether the connection is reusable: the server has neither closed it nor sent unsolicited data.
    pub fn is_open_and_idle(&mut self) -> bool {
        self.read_buffer.is_empty()
            && !self.lease.as_ref().is_some_and(Lease::is_revoked)
            && self.reception.pairing.as_ref().is_none_or(Pairing::is_usable)
            && self.reader.is_open_and_idle()
    }

    /// Sends the next request without batching, so that a failed write is reported as [`H1Error::Unsent`].
    pub fn write_directly(&self) {
        if let Some(socket) = self.reader.socket() {
            socket.write_directly();
        }
    }

    /// Sends a request and waits for the response head. The request is consumed only if there is a response.
    pub async fn exchange(
        self,
        upload: &mut Option<Upload>,
        options: ResponseOptions<'_>,
    ) -> Result<UpstreamResponse, H1Error> {
        let mut read_deadline = pin!(self.is_paired().then(|| sleep(UNREAD_TIME_MAX)));
        let mut connection = Some(self);
        let mut sending = Ok(());
        // Marks the replica's interim responses that are being sent to the client.
        let mut interim_mark = None;
        poll_fn(|context| {
            let head = loop {
                let (Some(this), Some(request)) = (&mut connection, &mut *upload) else {
                    unreachable!("polled after its end");
                };

                // The client is sending the body without waiting, so forward it.
                if request.is_held()
                    && let Some((side_channel, number)) = options.side_channel
                    && side_channel.has_received_body(number)
                {
                    side_channel.suppress_continue(true);
                    request.release();
                }

                if sending.is_ok() {
                    match request.poll(&mut this.writer, context) {
                        Poll::Ready(Err(request::UploadError::Reading(error))) => {
                            return Poll::Ready(Err(H1Error::Client(error)));
                        }
                        Poll::Ready(Err(request::UploadError::Writing(error))) if !request.has_started => {
                            return Poll::Ready(Err(H1Error::Unsent(error)));
                        }
                        // The replica may have sent a response before closing.
                        Poll::Ready(Err(request::UploadError::Writing(error))) => sending = Err(error),
                        Poll::Ready(Ok(())) | Poll::Pending => {}
                    }
                }

                if let Some(mark) = interim_mark
                    && let Some((side_channel, _)) = options.side_channel
                {
                    if !side_channel.is_flushed_to(mark) {
                        return Poll::Pending;
                    }
                    interim_mark = None;
                }

                let Poll::Ready(result) = this.read_head(&options, context) else {
                    let Some(deadline) = read_deadline.as_mut().as_pin_mut() else { return Poll::Pending };
                    ready!(deadline.poll(context));
                    read_deadline.set(None);

                    let is_withdrawn = Pairing::withdraw_if_unread(&mut this.reception.pairing);
                    return if is_withdrawn { Poll::Ready(Err(H1Error::Unread)) } else { Poll::Pending };
                };

                let mut head = match result {
                    Err(H1Error::Broken(error)) if request.has_no_body() && this.has_lost_output() => {
                        request.rewind();
                        return Poll::Ready(Err(H1Error::Unsent(error)));
                    }
                    result => result?,
                };

                match head.status {
                    // hyper sends `100 Continue` to the client as soon as the body is polled.
                    StatusCode::CONTINUE => request.release(),
                    status if !status.is_informational() || status == StatusCode::SWITCHING_PROTOCOLS => break head,
                    status => {
                        if let Some((side_channel, _)) = options.side_channel {
                            strip_hop_fields(&mut head.headers);
                            head.headers.remove(header::CONTENT_LENGTH);
                            interim_mark = Some(side_channel.queue_interim(status, &head.headers));
                        }
                    }
                }
            };

            let (Some(connection), Some(upload)) = (connection.take(), upload.take()) else {
                unreachable!("the loop above checked both");
            };

            Poll::Ready(connection.build_response(head, upload, options.splicer))
        })
        .await
    }

    fn has_lost_output(&self) -> bool {
        self.reader.socket().is_some_and(|socket| socket.has_lost_output())
    }

    fn read_head(&mut self, options: &ResponseOptions<'_>, context: &mut Context<'_>) -> Poll<Result<Head, H1Error>> {
        // Leave a large body in the socket if it can be spliced.
        let bytes_max =
            if options.splicer.is_some() { self.first_read_bytes.min(READ_BYTES_MIN) } else { self.first_read_bytes };

        loop {
            if !self.read_buffer.is_empty()
                && let Some(head) = take_head(&mut self.read_buffer, options.head_bytes_max, options.is_head)
                    .map_err(H1Error::InvalidResponse)?
            {
                return Poll::Ready(Ok(head));
            }

            // The previous body may still be queued for an HTTP/2 client. It is usually sent before this response arrives,
            // and until then the rest of the buffer avoids allocating another.
            let spare = self.read_buffer.capacity() - self.read_buffer.len();
            let should_use_spare = spare > bytes_max / 2 && !self.read_buffer.try_reclaim(bytes_max);
            let read_bytes = if should_use_spare { spare } else { bytes_max };

            let error =
                match ready!(self.reception.poll_read(&mut self.reader, &mut self.read_buffer, read_bytes, context)) {
                    Ok(0) => io::ErrorKind::UnexpectedEof.into(),
                    Ok(_) => continue,
                    Err(error) => error,
                };

            let received_nothing = self.read_buffer.is_empty();
            return Poll::Ready(Err(if received_nothing {
                H1Error::Broken(error)
            } else {
                H1Error::InvalidResponse(ResponseDefect::HeadTruncated)
            }));
        }
    }

    fn build_response(
        self,
        head: Head,
        upload: Upload,
        splicer: Option<&Arc<Splicer>>,
    ) -> Result<UpstreamResponse, H1Error> {
        let Head { status, reason, headers, body_length, keeps_alive } = head;
        let H1Connection { target, tls, lease, reception, reader, writer, read_buffer, reused, .. } = self;
        if status == StatusCode::SWITCHING_PROTOCOLS {
            let stream = reunite(reader, writer).map_err(H1Error::Broken)?;
            return Ok(UpstreamResponse::Switched(headers, stream, read_buffer.freeze()));
        }

        let remaining = match body_length {
            BodyLength::Sized(size) => Remaining::Sized(size),
            BodyLength::Chunked => Remaining::Chunked(Chunks::default()),
            BodyLength::UntilClose => Remaining::UntilClose,
        };

        let is_large = matches!(remaining, Remaining::Sized(size) if size >= splice::SPLICE_BYTES_MIN);
        let can_splice = reader.socket().is_some() && is_large;
        let splicer = splicer.filter(|_| can_splice).cloned();

        // A body that the replica did not request is never sent, and the replica may wait for it.
        let is_body_withheld = upload.is_held();
        let keeps_alive = keeps_alive && !is_body_withheld;
        // TLS may still buffer the end of a body.
        let is_upload_over = (upload.is_done() && (tls.is_none() || upload.has_no_body())) || is_body_withheld;
        let may_suit_short_path = reused && upload.has_no_body() && !is_large;
        let request =
            if is_upload_over { Request::Sent(writer) } else { Request::Sending(PendingUpload::new(upload, writer)) };
        let incoming = Incoming {
            target,
            tls,
            lease,
            reception,
            reader,
            read_buffer,
            request,
            remaining,
            keeps_alive,
            is_large,
            may_suit_short_path,
            splicer,
            is_body_withheld,
        };

        Ok(UpstreamResponse::Response(status, reason, headers, Box::new(incoming)))
    }
}

fn malformed(defect: ResponseDefect) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, defect)
}

/// The unsent part of a request whose response has started. It is sent even while the client is not reading, because
/// both sides would otherwise deadlock. Only the client's task uses it.
#[derive(Debug, Clone)]
pub struct PendingUpload(Rc<RefCell<(Upload, Option<WriteHalf>)>>);

impl PendingUpload {
    fn new(upload: Upload, writer: WriteHalf) -> PendingUpload {
        PendingUpload(Rc::new(RefCell::new((upload, Some(writer)))))
    }

    /// Sends the available data.
    pub fn poll(&self, context: &mut Context<'_>) {
        let (upload, writer) = &mut *self.0.borrow_mut();
        let Some(open) = writer.as_mut().filter(|_| !upload.is_done()) else { return };
        match upload.poll(open, context) {
            // Signal EOF. Otherwise the replica would wait for the rest, and the client for the replica.
            Poll::Ready(Err(request::UploadError::Reading(_))) => *writer = None,
            // Only the response matters now, and it reports its own failures.
            Poll::Ready(Ok(()) | Err(request::UploadError::Writing(_))) | Poll::Pending => {}
        }
    }

    /// Sends the available data. Ready with whether the request is complete, once no more of it can be sent.
    fn poll_end(&self, context: &mut Context<'_>) -> Poll<bool> {
        self.poll(context);

        let (upload, writer) = &mut *self.0.borrow_mut();
        let Some(writer) = writer.as_mut().filter(|_| !upload.is_broken()) else { return Poll::Ready(false) };
        match ready!(Pin::new(writer).poll_flush(context)) {
            Ok(()) if !upload.is_done() => Poll::Pending,
            flushed => Poll::Ready(flushed.is_ok()),
        }
    }

    /// The write half, if the upload is complete and has no other reference.
    fn into_writer(self) -> Option<WriteHalf> {
        let (upload, writer) = Rc::try_unwrap(self.0).ok()?.into_inner();
        writer.filter(|_| upload.is_done())
    }
}

/// A response's body as it comes from a replica.
#[derive(Debug)]
pub struct Incoming {
    target: Target,
    tls: Option<ReplicaTls>,
    lease: Option<Lease>,
    /// Declared before the socket, so that it is dropped first.
    reception: Reception,
    reader: ReadHalf,
    /// Bytes that were read but not consumed yet.
    read_buffer: BytesMut,
    request: Request,
    remaining: Remaining,
    keeps_alive: bool,
    /// The body has a known length that is worth splicing or reading in large chunks.
    is_large: bool,
    /// Only the size of the body can still make the exchange unsuitable.
    may_suit_short_path: bool,
    /// Set if the body is large enough to splice.
    splicer: Option<Arc<Splicer>>,
    /// The replica responded without requesting the body that the client was withholding.
    pub is_body_withheld: bool,
}

#[derive(Debug)]
enum Request {
    Sent(WriteHalf),
    Sending(PendingUpload),
}

#[derive(Debug)]
enum Remaining {
    Sized(u64),
    Chunked(Chunks),
    /// Until the connection ends.
    UntilClose,
    Finished,
}

impl Incoming {
    /// The unsent remainder of the request, for the caller that drives the upload.
    pub fn pending_upload(&self) -> Option<PendingUpload> {
        match &self.request {
            Request::Sent(_) => None,
            Request::Sending(pending_upload) => Some(pending_upload.clone()),
        }
    }

    /// Sends the rest of the request after the response. Ready with whether all of it was sent.
    pub fn poll_upload(&self, context: &mut Context<'_>) -> Poll<bool> {
        match &self.request {
            Request::Sent(_) => Poll::Ready(true),
            Request::Sending(pending_upload) => pending_upload.poll_end(context),
        }
    }

    /// Disables splicing, because all body bytes will be inspected.
    pub fn disable_splice(&mut self) {
        self.splicer = None;
    }

    /// The connection, if it is reusable. No other reference to the pending upload may remain.
    pub fn into_connection(mut self) -> Option<H1Connection> {
        let is_revoked = self.lease.as_ref().is_some_and(Lease::is_revoked);
        if is_revoked || !self.keeps_alive || !self.is_at_end() || !self.read_buffer.is_empty() {
            return None;
        }

        let suits_short_path = self.may_suit_short_path && self.reception.is_small();
        if !self.reception.finish_exchange() {
            return None;
        }

        let writer = match self.request {
            Request::Sent(writer) => writer,
            Request::Sending(pending_upload) => pending_upload.into_writer()?,
        };

        // Keep capacity for a typical response, not the largest so far. A read fills the whole buffer, so a buffer for
        // heads only is reallocated.
        let (read_buffer, first_read_bytes) = match self.splicer {
            Some(_) => (BytesMut::new(), TYPICAL_HEAD_BYTES),
            None if self.is_large => (BytesMut::new(), FIRST_READ_BYTES_MAX),
            None if self.read_buffer.capacity() <= READ_BYTES_MIN => (self.read_buffer, READ_BYTES_MIN),
            None => (BytesMut::new(), READ_BYTES_MIN),
        };

        if let Some(socket) = self.reader.socket() {
            socket.watch();
        }

        Some(H1Connection {
            target: self.target,
            tls: self.tls,
            lease: self.lease,
            reception: self.reception,
            reader: self.reader,
            writer,
            read_buffer,
            first_read_bytes,
            reused: true,
            suits_short_path,
        })
    }

    fn is_at_end(&self) -> bool {
        match &self.remaining {
            Remaining::Finished | Remaining::Sized(0) => true,
            Remaining::Chunked(chunks) => chunks.is_at_end(),
            Remaining::Sized(_) | Remaining::UntilClose => false,
        }
    }

    fn poll_sized(&mut self, remaining: u64, context: &mut Context<'_>) -> Poll<io::Result<Bytes>> {
        let data = if !self.read_buffer.is_empty() {
            let count = self.read_buffer.len().min(usize::try_from(remaining).unwrap_or(usize::MAX));
            self.read_buffer.split_to(count).freeze()
        } else if let Some(filled) = ready!(self.poll_splice(remaining, context))? {
            match filled {
                FillResult::Data(placeholder) => placeholder,
                FillResult::Ended => return Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into())),
                FillResult::Unavailable => {
                    self.splicer = None;
                    return self.poll_sized(remaining, context);
                }
            }
        } else {
            let bytes_max = usize::try_from(remaining).unwrap_or(usize::MAX).clamp(READ_BYTES_MIN, READ_BYTES_MAX);
            if ready!(self.reception.poll_read(&mut self.reader, &mut self.read_buffer, bytes_max, context))? == 0 {
                return Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into()));
            }
            return self.poll_sized(remaining, context);
        };

        self.remaining = Remaining::Sized(remaining - data.len() as u64);
        Poll::Ready(Ok(data))
    }

    /// `None` if the next bytes must be copied.
    fn poll_splice(&self, remaining: u64, context: &mut Context<'_>) -> Poll<io::Result<Option<FillResult>>> {
        match (&self.splicer, self.reader.socket()) {
            // `splice` does not see redirected data.
            _ if self.reception.pairing.is_some() => Poll::Ready(Ok(None)),
            (Some(splicer), Some(socket)) if remaining >= splice::SPLICE_BYTES_MIN && socket.can_splice() => {
                splicer.poll_fill(&*socket, remaining, context).map_ok(Some)
            }
            _ => Poll::Ready(Ok(None)),
        }
    }

    fn poll_chunked(&mut self, context: &mut Context<'_>) -> Poll<io::Result<Option<Frame<Bytes>>>> {
        let Remaining::Chunked(chunks) = &mut self.remaining else {
            return Poll::Ready(Ok(None));
        };

        loop {
            match chunks.next(&mut self.read_buffer).map_err(malformed)? {
                Some(Piece::Data(data)) => return Poll::Ready(Ok(Some(Frame::data(data)))),
                Some(Piece::Trailers(trailers)) => return Poll::Ready(Ok(Some(Frame::trailers(trailers)))),
                Some(Piece::End) => return Poll::Ready(Ok(None)),
                None if ready!(self.reception.poll_read(
                    &mut self.reader,
                    &mut self.read_buffer,
                    READ_BYTES_MAX,
                    context
                ))? == 0 =>
                {
                    return Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into()));
                }
                None => {}
            }
        }
    }

    fn poll_until_close(&mut self, context: &mut Context<'_>) -> Poll<io::Result<Option<Bytes>>> {
        if self.read_buffer.is_empty()
            && ready!(self.reception.poll_read(&mut self.reader, &mut self.read_buffer, READ_BYTES_MAX, context))? == 0
        {
            self.remaining = Remaining::Finished;
            return Poll::Ready(Ok(None));
        }
        Poll::Ready(Ok(Some(self.read_buffer.split().freeze())))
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
        if let Request::Sending(pending_upload) = &this.request {
            pending_upload.poll(context);
        }

        let frame = match this.remaining {
            Remaining::Finished | Remaining::Sized(0) => return Poll::Ready(None),
            Remaining::Sized(remaining) => {
                ready!(this.poll_sized(remaining, context)).map(|data| Some(Frame::data(data)))
            }
            Remaining::Chunked(_) => ready!(this.poll_chunked(context)),
            Remaining::UntilClose => ready!(this.poll_until_close(context)).map(|data| data.map(Frame::data)),
        };

        Poll::Ready(frame.map_err(BodyError::Replica).transpose())
    }

    fn is_end_stream(&self) -> bool {
        self.is_at_end()
    }

    fn size_hint(&self) -> SizeHint {
        match self.remaining {
            Remaining::Finished => SizeHint::with_exact(0),
            Remaining::Sized(remaining) => SizeHint::with_exact(remaining),
            Remaining::Chunked(_) | Remaining::UntilClose => SizeHint::default(),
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
    use crate::proxy::transport::ring::{IoMode, Ring, new_runtime};
    use crate::proxy::transport::tcp::TcpSocket;

    fn connection(socket: TcpSocket, address: std::net::SocketAddr) -> H1Connection {
        let (reader, writer) = Stream::Socket(socket).into_split();
        H1Connection {
            target: Target::Address(address),
            tls: None,
            lease: None,
            reception: Reception::new(None),
            reader,
            writer,
            read_buffer: BytesMut::new(),
            first_read_bytes: READ_BYTES_MIN,
            reused: false,
            suits_short_path: false,
        }
    }

    /// Receives a response with a body of `size` bytes, without splicing, and returns the connection.
    async fn receive(mut connection: H1Connection, server: &mut TcpStream, size: usize) -> H1Connection {
        let response = format!("HTTP/1.1 200 OK\r\ncontent-length: {size}\r\n\r\n{}", "x".repeat(size));
        let receiving = async {
            let options =
                ResponseOptions { is_head: false, head_bytes_max: 1 << 10, splicer: None, side_channel: None };
            let head = poll_fn(|context| connection.read_head(&options, context)).await.unwrap();
            let headers = HeaderMap::new();
            let mut upload = Upload::new(&http::Method::GET, b"/", &headers, std::iter::empty(), Body::empty(), false);
            poll_fn(|context| upload.poll(&mut connection.writer, context)).await.unwrap();
            let Ok(UpstreamResponse::Response(.., mut body)) = connection.build_response(head, upload, None) else {
                panic!("no response");
            };
            assert_eq!((&mut *body).collect().await.unwrap().to_bytes().len(), size);
            body.into_connection().unwrap()
        };

        let (connection, sent) = tokio::join!(receiving, server.write_all(response.as_bytes()));
        sent.unwrap();
        connection
    }

    async fn connect() -> (H1Connection, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let socket = TcpSocket::Epoll(TcpStream::connect(address).await.unwrap());
        let (server, _) = listener.accept().await.unwrap();
        (connection(socket, address), server)
    }

    #[test]
    fn a_request_that_the_kernel_refuses_is_unsent_on_both_paths() {
        for mode in [IoMode::Epoll, IoMode::Auto] {
            new_runtime().unwrap().block_on(async {
                let _ring = Ring::start(mode);
                let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
                let address = listener.local_addr().unwrap();
                let stream = TcpStream::connect(address).await.unwrap();
                let (server, _) = listener.accept().await.unwrap();
                socket2::SockRef::from(&server).set_linger(Some(Duration::ZERO)).unwrap();
                drop(server);
                stream.readable().await.unwrap();

                let connection = connection(TcpSocket::from_tokio(stream).unwrap(), address);
                let headers = HeaderMap::new();
                let mut upload =
                    Some(Upload::new(&http::Method::GET, b"/", &headers, std::iter::empty(), Body::empty(), false));
                let options =
                    ResponseOptions { is_head: false, head_bytes_max: 1 << 10, splicer: None, side_channel: None };

                let result = connection.exchange(&mut upload, options).await;
                assert!(matches!(result, Err(H1Error::Unsent(_))), "{mode:?}: {result:?}");
                assert!(!upload.unwrap().has_started);
            });
        }
    }

    #[tokio::test]
    async fn the_read_buffer_is_kept_while_the_previous_body_is_queued() {
        let (mut connection, _server) = connect().await;
        let options = ResponseOptions { is_head: false, head_bytes_max: 1 << 10, splicer: None, side_channel: None };
        let mut context = Context::from_waker(std::task::Waker::noop());

        connection.read_buffer = BytesMut::with_capacity(READ_BYTES_MIN);
        connection.read_buffer.extend_from_slice(&[0; 1024]);
        let body = connection.read_buffer.split().freeze();
        let allocation = body.as_ptr_range();

        assert!(connection.read_head(&options, &mut context).is_pending());
        assert_eq!(connection.read_buffer.as_ptr(), allocation.end);

        drop(body);
        assert!(connection.read_head(&options, &mut context).is_pending());
        assert_eq!(connection.read_buffer.as_ptr(), allocation.start);
    }

    #[tokio::test]
    async fn the_first_read_follows_the_size_of_the_previous_response() {
        let (mut connection, mut server) = connect().await;
        for (size, next) in [(100_000, FIRST_READ_BYTES_MAX), (40_000, FIRST_READ_BYTES_MAX), (10, READ_BYTES_MIN)] {
            connection = receive(connection, &mut server, size).await;
            assert_eq!(connection.first_read_bytes, next);
            assert!(connection.read_buffer.capacity() <= READ_BYTES_MIN, "an idle connection keeps no large buffer");
        }
    }
}
