//! Serves an HTTP/1.1 connection: hyper runs between the strict [`Framing`] check and [`forward`], with timeouts for
//! slow and idle clients.
//!
//! hyper's buffers take 16 KiB, and most connections are idle most of the time. Between requests, neither hyper nor the
//! layers around it have state that a later request needs. They are dropped, and re-created when that request arrives.

use std::convert::Infallible;
use std::future::poll_fn;
use std::io;
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use http::{HeaderValue, Method, Request, StatusCode, Version, header};
use http_body::Body;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead as _, AsyncReadExt as _, AsyncWrite as _, AsyncWriteExt as _, ReadBuf};

use crate::config::Limits;
use crate::now;
use crate::proxy::middleware::error_page;
use crate::proxy::protocol::body::ClientBody;
use crate::proxy::protocol::date::add_date;
use crate::proxy::protocol::framing::Framing;
use crate::proxy::server::connection::{Connection, Security};
use crate::proxy::server::context::{ChannelKind, PendingUpgrade, RequestChannel, RequestContext};
use crate::proxy::server::forward;
use crate::proxy::server::h1_io::{H1Io, READ_AHEAD_BYTES, socket_of};
use crate::proxy::telemetry::access_log::LogEntry;
use crate::proxy::telemetry::metrics::RequestSource;
use crate::proxy::transport::activity::{ActivityTracker, TimeoutKind};
use crate::proxy::transport::side_channel::SideChannel;
use crate::proxy::transport::socket::{PrefixedStream, Socket};

/// Time and size limits for discarding client input after a response that closes the connection. Closing with unread
/// bytes resets the connection, which may lose the response.
const LINGER_TIME_MAX: Duration = Duration::from_secs(1);
const LINGER_BYTES_MAX: usize = 1 << 20;
/// The number of headers that hyper handles without a per-request allocation, and its default limit.
const HYPER_FIELDS: usize = 100;
/// The smallest buffer size that hyper accepts.
const HYPER_BUFFER_MIN: usize = 8 << 10;

/// Why hyper stopped serving a connection.
enum StopReason {
    /// The connection is idle, and hyper's buffers should be freed.
    Idle,
    /// hyper has finished, with or without an error.
    Finished,
    Overdue(TimeoutKind),
    /// The shutdown grace period has expired, or the client is banned.
    Aborted,
}

/// A connection that is ready for its first request, with the bytes already read from it.
pub struct HttpClient {
    pub connection: Rc<Connection>,
    pub transport: PrefixedStream<Socket>,
    pub request_source: RequestSource,
}

/// Serves one connection until it closes. Returns it if it turns out to use HTTP/2.
pub async fn serve(client: Box<HttpClient>) -> Option<Box<HttpClient>> {
    // The block frees the box now, and not when the function returns.
    let HttpClient { connection, mut transport, request_source } = *{ client };
    let activity = Arc::new(ActivityTracker::new(connection.worker.clock()));
    let waker = poll_fn(|context| Poll::Ready(context.waker().clone())).await;
    let _watch = connection.worker.watch(Arc::clone(&activity), waker);

    let mut request_source = Some(request_source);
    // When the buffers were last freed.
    let mut released_at: Option<u64> = None;

    while poll_fn(|context| poll_request(&connection, &activity, &mut transport, released_at.is_some(), context)).await
    {
        // No HTTP/1.1 request has this prefix (RFC 9113, section 3.4).
        let is_new = released_at.is_none() && connection.security == Security::None;
        if is_new && transport.prefix.starts_with(b"PRI * HTTP/2") {
            return Some(Box::new(HttpClient { connection, transport, request_source: request_source.take()? }));
        }

        let worker = &connection.worker;
        let has_frequent_requests =
            released_at.is_some_and(|at| worker.now().saturating_sub(at) < worker.timeouts().buffers);
        // The serving future is boxed, so that an idle connection does not keep its memory.
        let serving =
            Box::pin(serve_requests(&connection, &activity, transport, &mut request_source, has_frequent_requests));
        transport = serving.await?;
        released_at = Some(worker.now());
    }

    if let Socket::Tls(stream) = &mut transport.stream {
        // Some clients treat a close without a shutdown as an error. The shutdown is tried only once, without waiting
        // for the client.
        let _ = poll_fn(|context| Poll::Ready(Pin::new(&mut **stream).poll_shutdown(context))).await;
    }
    None
}

/// Ready when the client has sent data, or with `false` if the connection should be closed instead. It can be evicted only
/// if it `is_reused`, because clients do not retry the first request of a connection.
fn poll_request(
    connection: &Connection,
    activity: &ActivityTracker,
    transport: &mut PrefixedStream<Socket>,
    is_reused: bool,
    context: &mut Context<'_>,
) -> Poll<bool> {
    if connection.is_aborting() {
        return Poll::Ready(false);
    }

    match poll_prefix(transport, context) {
        Poll::Ready(read) => Poll::Ready(read.is_ok() && !transport.prefix.is_empty()),
        // Checked after the read, because newly arrived data means that the connection is not idle.
        Poll::Pending if connection.is_closing_idle() => Poll::Ready(false),
        Poll::Pending if activity.expired_timeout(connection.worker.timeouts()).is_some() => Poll::Ready(false),
        Poll::Pending if connection.permit.is_evicted() => Poll::Ready(false),
        Poll::Pending => {
            if is_reused {
                connection.permit.set_idle(context.waker());
            }
            Poll::Pending
        }
    }
}

/// Reads into an empty prefix. It stays empty at the end of the stream.
fn poll_prefix(transport: &mut PrefixedStream<Socket>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
    if transport.prefix.is_empty() {
        let mut bytes = [MaybeUninit::uninit(); READ_AHEAD_BYTES];
        let mut buffer = ReadBuf::uninit(&mut bytes);
        ready!(Pin::new(&mut transport.stream).poll_read(context, &mut buffer))?;
        transport.prefix = Bytes::copy_from_slice(buffer.filled());
    }
    Poll::Ready(Ok(()))
}

/// Serves requests until the connection closes or becomes idle. Returns the socket if it is idle.
async fn serve_requests(
    connection: &Rc<Connection>,
    activity: &Arc<ActivityTracker>,
    transport: PrefixedStream<Socket>,
    request_source: &mut Option<RequestSource>,
    has_frequent_requests: bool,
) -> Option<PrefixedStream<Socket>> {
    let worker = &connection.worker;
    let splicer = matches!(transport.stream, Socket::Plain(_)).then(|| Arc::new(worker.splicer()));
    let side_channel = Arc::new(SideChannel::default());
    let framing = Framing::new(worker.head_limits());
    // Boxed, because it is moved many times, and every future that takes it keeps a copy.
    let h1_io =
        Box::new(H1Io::new(transport, framing, Arc::clone(activity), splicer.clone(), Arc::clone(&side_channel)));
    let kind = ChannelKind::Http1(side_channel);
    let channel = Rc::new(RequestChannel::new(Rc::clone(connection), Arc::clone(activity), splicer, kind));

    let service = service_fn({
        let channel = Rc::clone(&channel);
        move |request: Request<Incoming>| {
            let is_last = is_last_request(&request);
            let has_trailers = !request.body().is_end_stream() && request.headers().contains_key(header::TRAILER);
            let channel = Rc::clone(&channel);
            let request = request.map(ClientBody::Http1);
            async move {
                channel.end_module_upload();
                poll_fn(|context| channel.poll_upload_task(context)).await;
                let request_context = RequestContext::begin(Rc::clone(&channel));
                // This must follow `begin`, because hyper may still be writing the previous response until then.
                if is_last && let Some((side_channel, _)) = request_context.side_channel() {
                    side_channel.set_last();
                }
                let mut response = forward::serve(request_context, request).await;
                add_date(response.headers_mut());
                // On a connection that stays open, hyper does not deliver trailers that follow the response.
                if has_trailers && channel.is_response_early() {
                    response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
                }
                Ok::<_, Infallible>(response)
            }
        }
    });

    let buffer_guard = worker.buffer_guard();
    activity.has_hyper_instance.store(true, Ordering::Relaxed);
    let mut connection = http_builder(&worker.limits).serve_connection(TokioIo::new(h1_io), service).with_upgrades();

    let mut is_closing = false;
    let mut is_rejected_by_hyper = false;
    let stop_reason = poll_fn(|context| {
        if channel.connection.is_aborting() {
            return Poll::Ready(StopReason::Aborted);
        }

        // hyper would stop reading a request whose response has ended with `Connection: close`.
        let may_close = !is_closing && worker.is_keep_alive_disabled() && !channel.is_finishing_upload();
        // A response that has started has promised keep-alive, so the close is announced with the next one.
        if may_close && channel.connection.awaits_response() {
            is_closing = true;
            Pin::new(&mut connection).graceful_shutdown();
        } else if may_close && !channel.is_fully_sent() {
            channel.connection.record_sending();
        }

        let mut polled = Pin::new(&mut connection).poll(context);
        // Checked after the poll, because a newly arrived request means that the connection is not idle.
        if polled.is_pending() && !is_closing && channel.connection.is_closing_idle() && !channel.is_finishing_upload()
        {
            is_closing = true;
            Pin::new(&mut connection).graceful_shutdown();
            polled = Pin::new(&mut connection).poll(context);
        }

        channel.poll_upload(context);
        // No new request will arrive, and existing ones will not be sent to another replica.
        if is_closing && !channel.connection.awaits_response() {
            *request_source = None;
        }

        // An upload that outlasts its response has its own timeout, and hyper may still have part of it.
        let expired = activity.expired_timeout(worker.timeouts()).filter(|_| !channel.is_finishing_upload());
        match (polled, expired) {
            // `Framing` should reject everything that hyper rejects. Report any exception.
            (Poll::Ready(Err(error)), _) if error.is_parse() && !error.is_incomplete_message() => {
                is_rejected_by_hyper = true;
                Poll::Ready(StopReason::Finished)
            }
            (Poll::Ready(_), _) => Poll::Ready(StopReason::Finished),
            (Poll::Pending, Some(overdue)) => Poll::Ready(StopReason::Overdue(overdue)),
            (Poll::Pending, None) => {
                let permit = &channel.connection.permit;
                if !activity.is_idle() {
                    permit.set_busy();
                    return Poll::Pending;
                }

                permit.set_idle(context.waker());
                let should_release = activity.should_free_buffers(worker.timeouts())
                    || buffer_guard.should_free_buffers(has_frequent_requests)
                    || permit.is_evicted();
                // The next request must wait for an upload that is still being sent, which only this channel knows.
                let may_release = !is_closing && !channel.is_finishing_upload();
                if should_release && may_release { Poll::Ready(StopReason::Idle) } else { Poll::Pending }
            }
        }
    })
    .await;

    drop(buffer_guard);
    activity.has_hyper_instance.store(false, Ordering::Relaxed);
    if !matches!(stop_reason, StopReason::Idle) {
        *request_source = None;
    }

    // A client that has disconnected does not count as cut off, even if that is detected late.
    let has_disconnected = activity.is_half_closed();
    channel.is_aborted_by_proxy.set(
        matches!(stop_reason, StopReason::Aborted)
            || matches!(stop_reason, StopReason::Overdue(_)) && !has_disconnected,
    );

    // Read before the connection is dismantled, which aborts requests in progress.
    let is_fully_sent = channel.is_fully_sent();
    let is_upload_unanswered = activity.is_upload_unanswered();
    let mut h1_io: Box<H1Io> = match connection.into_parts() {
        Some(parts) if matches!(stop_reason, StopReason::Idle) => {
            // Empty lines between requests are ignored. Other bytes are not expected here and would misalign the next
            // request.
            let is_at_boundary = parts.read_buf.iter().all(|byte| matches!(byte, b'\r' | b'\n'));
            return is_at_boundary.then(|| parts.io.into_inner().into_prefixed_stream());
        }
        Some(parts) => parts.io.into_inner(),
        // The socket has been taken over, and the connection continues in another protocol.
        None => {
            let PendingUpgrade::Http1(upgrade) = channel.take_upgrade()? else { return None };
            upgrade.await.ok().and_then(socket_of)?
        }
    };

    // A violation inside a body belongs to a request, which has its own log line.
    let is_outside_request = !h1_io.framing.is_in_body() || h1_io.violation.is_some_and(|_| !activity.is_uploading());
    let refused = match (&stop_reason, h1_io.violation) {
        (StopReason::Finished, Some(violation)) if is_outside_request => Some((violation.status(), violation.reason())),
        (StopReason::Finished, None) if is_rejected_by_hyper => Some((StatusCode::BAD_REQUEST, "bad_request")),
        (StopReason::Overdue(TimeoutKind::Head), _) if h1_io.framing.is_in_head() => {
            Some((StatusCode::REQUEST_TIMEOUT, "slow_head"))
        }
        (StopReason::Idle | StopReason::Finished | StopReason::Overdue(_) | StopReason::Aborted, _) => None,
    };

    if let Some((status, reason)) = refused {
        record_rejection(&channel.connection, h1_io.framing.request_line(), status, reason);
    }

    let response = match (stop_reason, h1_io.violation) {
        (StopReason::Overdue(TimeoutKind::Body), _) if is_upload_unanswered => Some(error_page::body_timed_out()),
        (StopReason::Idle | StopReason::Aborted, _)
        | (StopReason::Overdue(TimeoutKind::Idle | TimeoutKind::Body), _) => return None,
        (StopReason::Overdue(TimeoutKind::Head), _) if h1_io.framing.is_in_head() => Some(error_page::timed_out()),
        (StopReason::Overdue(TimeoutKind::Head), _) => return None,
        // Close without an error page. It would be mistaken for part of the current response, or for the response to an
        // earlier, valid request.
        (StopReason::Finished, Some(_)) if !is_fully_sent => return None,
        // The request with the invalid body already has a response.
        (StopReason::Finished, Some(_)) if activity.is_uploading() => None,
        (StopReason::Finished, Some(violation)) => Some(error_page::violation(violation)),
        (StopReason::Finished, None) if h1_io.framing.is_in_body() => None,
        (StopReason::Finished, None) => return None,
    };

    // The connection closes whether or not the client receives the page.
    let _ = tokio::time::timeout(LINGER_TIME_MAX, linger(&mut h1_io.stream, response)).await;
    None
}

/// Whether hyper is certain to shut the socket down as soon as it has written the response.
fn is_last_request(request: &Request<impl Body>) -> bool {
    let headers = request.headers();
    headers.get(header::CONNECTION).is_some_and(|value| value.as_bytes().eq_ignore_ascii_case(b"close"))
        && request.body().is_end_stream()
        && !headers.contains_key(header::UPGRADE)
        && request.method() != Method::CONNECT
}

/// hyper's connection settings.
fn http_builder(limits: &Limits) -> http1::Builder {
    let mut http = http1::Builder::new();
    // Leave room for the first body chunk after the largest head. hyper's header timeout stays off: the activity
    // tracker enforces one and distinguishes a slow head from an idle connection.
    http.max_buf_size((limits.head_bytes_max * 2).max(HYPER_BUFFER_MIN)).header_read_timeout(None);
    // Otherwise hyper would allocate a buffer and read during each request to detect a disconnect. The I/O layer
    // detects it without that cost.
    http.half_close(true);
    if limits.fields_max > HYPER_FIELDS {
        http.max_headers(limits.fields_max);
    }
    http
}

/// Counts and logs input that was rejected before it became a request.
fn record_rejection(connection: &Connection, request_line: &[u8], status: StatusCode, reason: &'static str) {
    connection.worker.metrics.record_refusal(reason);
    let Some(log) = &connection.worker.log else { return };
    let mut words = request_line.split(|byte| *byte == b' ').map(|word| String::from_utf8_lossy(word).into_owned());
    let method = words.next().unwrap_or_default();
    let target = words.next().unwrap_or_default();
    let path = target.split('?').next().unwrap_or_default().to_owned();
    let line = LogEntry::new(now(), connection.peer, Version::HTTP_11, method, path);
    log.write(Box::new(LogEntry { tls: connection.tls_info().cloned(), ..line }.with_refusal(status, reason)));
}

async fn linger(stream: &mut Socket, response: Option<Vec<u8>>) -> io::Result<()> {
    if let Some(response) = response {
        stream.write_all(&response).await?;
    }

    stream.shutdown().await?;
    let mut discarded = BytesMut::with_capacity(16 << 10);
    let mut total = 0;

    while total < LINGER_BYTES_MAX {
        discarded.clear();
        match stream.read_buf(&mut discarded).await? {
            0 => break,
            read => total += read,
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_last(method: &str, fields: &[(&str, &str)], body: &str) -> bool {
        let request = Request::builder().method(method);
        let request = fields.iter().fold(request, |request, (name, value)| request.header(*name, *value));
        is_last_request(&request.body(body.to_owned()).unwrap())
    }

    #[test]
    fn only_a_complete_request_with_connection_close_is_known_to_be_the_last() {
        let close = ("connection", "Close");
        assert!(is_last("GET", &[close], ""));
        assert!(!is_last("GET", &[], ""));
        assert!(!is_last("GET", &[("connection", "keep-alive")], ""));
        assert!(!is_last("POST", &[close], "body"));
        assert!(!is_last("GET", &[close, ("upgrade", "websocket")], ""));
        assert!(!is_last("CONNECT", &[close], ""));
    }
}
