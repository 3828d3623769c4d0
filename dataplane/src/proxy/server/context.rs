//! The client-side context of one request. It hides whether the connection carries requests sequentially (HTTP/1.1) or
//! concurrently (HTTP/2). Forwarding code uses the [`RequestContext`] and never the connection's socket.

use std::cell::{Cell, RefCell};
use std::future::{Future, poll_fn};
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use http::Request;
use http_body::Body as _;
use hyper::upgrade::OnUpgrade;
use tokio::sync::oneshot;

use super::connection::Connection;
use super::worker::Worker;
use crate::proxy::protocol::body::{Body, ClientBody};
use crate::proxy::transport::activity::ActivityTracker;
use crate::proxy::transport::h2_stream::H2Stream;
use crate::proxy::transport::side_channel::{OutputMark, OutputProgress, SideChannel};
use crate::proxy::transport::splice::Bypass;
use crate::proxy::upstream::h1::PendingUpload;

/// The protocol-specific state of a [`RequestChannel`].
#[derive(Debug)]
pub enum ChannelKind {
    /// An HTTP/1.1 connection.
    Http1(Arc<SideChannel>),
    /// An HTTP/2 stream and the task that serves it.
    Http2(Rc<OutputProgress>, Waker),
}

/// Receives the client's side of an upgraded connection once the response head has been sent.
#[derive(Debug)]
pub enum PendingUpgrade {
    Http1(OnUpgrade),
    Http2(oneshot::Receiver<Box<H2Stream>>),
}

/// An HTTP/1.1 connection or an HTTP/2 stream, which carries requests sequentially. Only the task that serves it uses
/// it.
#[derive(Debug)]
pub struct RequestChannel {
    pub connection: Rc<Connection>,
    pub pulse: Arc<ActivityTracker>,
    /// For large bodies, if the client's socket supports the bypass.
    pub bypass: Option<Arc<Bypass>>,
    wire: ChannelKind,
    /// The unsent remainder of the request whose response has started.
    rest: RefCell<Option<PendingUpload>>,
    /// Receives the socket when hyper finishes after an upgrade request, even if the upgrade was refused.
    upgrade: RefCell<Option<PendingUpgrade>>,
    /// The proxy is closing the channel, so requests in progress count as aborted by the proxy, not by the client.
    pub is_ended_by_us: Cell<bool>,
    /// Its last request has a response, or will get none.
    is_answered: Cell<bool>,
}

impl RequestChannel {
    pub fn new(
        connection: Rc<Connection>,
        pulse: Arc<ActivityTracker>,
        bypass: Option<Arc<Bypass>>,
        wire: ChannelKind,
    ) -> RequestChannel {
        let (rest, upgrade, is_ended_by_us, is_answered) = Default::default();
        RequestChannel { connection, pulse, bypass, wire, rest, upgrade, is_ended_by_us, is_answered }
    }

    fn aside(&self) -> Option<&Arc<SideChannel>> {
        match &self.wire {
            ChannelKind::Http1(aside) => Some(aside),
            ChannelKind::Http2(..) => None,
        }
    }

    pub fn is_answered(&self) -> bool {
        self.is_answered.get()
    }

    /// Continues uploading a request whose response has started. The client's task calls this on every wake-up, because
    /// the response may be waiting for the client, and the client for the replica.
    pub fn poll_rest(&self, context: &mut Context<'_>) {
        if let Some(rest) = &*self.rest.borrow() {
            rest.poll(context);
        }
    }

    pub fn set_upgrade(&self, upgrade: PendingUpgrade) {
        self.upgrade.replace(Some(upgrade));
    }

    pub fn take_upgrade(&self) -> Option<PendingUpgrade> {
        self.upgrade.take()
    }

    /// Whether the responses to all started requests have been sent completely.
    pub fn is_through(&self) -> bool {
        !self.connection.is_busy() && !self.pulse.is_blocked()
    }
}

/// One request, from its head to the end of its response. Cheap to clone.
#[derive(Debug, Clone)]
pub struct RequestContext {
    carrier: Rc<RequestChannel>,
    /// The request's sequence number on its channel.
    number: u64,
}

impl RequestContext {
    /// Starts a request. Call [answered](RequestContext::answered) and [end](RequestContext::end) once each.
    pub fn begin(carrier: Rc<RequestChannel>) -> RequestContext {
        let number = carrier.aside().map_or(1, |aside| aside.begin());
        carrier.connection.begin();
        carrier.pulse.busy.store(true, Ordering::Relaxed);
        RequestContext { carrier, number }
    }

    pub fn connection(&self) -> &Connection {
        &self.carrier.connection
    }

    pub fn worker(&self) -> &Rc<Worker> {
        &self.carrier.connection.worker
    }

    /// The original request target, if hyper was given a different one.
    pub fn target(&self) -> Option<Vec<u8>> {
        self.carrier.aside()?.target(self.number)
    }

    /// The channel for interim responses and the request's number. `None` if they cannot be sent.
    pub fn aside(&self) -> Option<(&SideChannel, u64)> {
        Some((self.carrier.aside()?, self.number))
    }

    pub fn bypass(&self) -> Option<&Arc<Bypass>> {
        self.carrier.bypass.as_ref()
    }

    /// Stores the handle that receives the socket after an upgrade request. An HTTP/2 stream already has one.
    pub fn keep_upgrade(&self, request: &mut Request<ClientBody>) {
        if let ChannelKind::Http1(_) = self.carrier.wire {
            self.carrier.set_upgrade(PendingUpgrade::Http1(hyper::upgrade::on(request)));
        }
    }

    /// Takes the stored upgrade handle.
    pub fn take_upgrade(&self) -> Option<PendingUpgrade> {
        self.carrier.take_upgrade()
    }

    /// Sets whether the client waits for the replica before sending its announced body.
    pub fn expect(&self, expecting: bool) {
        self.carrier.pulse.expect(expecting);
    }

    /// Sets whether client and replica may both stay idle indefinitely.
    pub fn converse(&self, conversing: bool) {
        self.carrier.pulse.converse(conversing);
    }

    /// Whether the client has stopped sending. It may have disconnected or may still be reading.
    pub fn is_half_closed(&self) -> bool {
        self.carrier.pulse.is_half_closed()
    }

    /// Awaits a replica's response. Returns `None` if `time_max` passes after the last progress of the request body.
    /// The worker's tick ensures that this is polled then.
    pub async fn in_time<F: Future>(&self, time_max: Duration, response: F) -> Option<F::Output> {
        let pulse = &self.carrier.pulse;
        let mut response = pin!(response);
        pulse.wait(time_max);
        let in_time = poll_fn(|context| match response.as_mut().poll(context) {
            Poll::Ready(output) => Poll::Ready(Some(output)),
            Poll::Pending if pulse.is_late() => Poll::Ready(None),
            Poll::Pending => Poll::Pending,
        })
        .await;
        pulse.wait_is_over();
        in_time
    }

    /// Records the part of the request that is still unsent when the response starts.
    pub fn goes_on(&self, rest: Option<PendingUpload>) {
        self.carrier.rest.replace(rest);
    }

    /// Releases the request once its response has finished.
    pub fn let_go(&self) {
        self.carrier.rest.take();
    }

    /// Discards pending interim responses, because the final response is ready.
    pub fn overtaken(&self) {
        if let Some(aside) = self.carrier.aside() {
            aside.overtaken();
        }
    }

    /// Records that the request has a response or will get none, so it is not sent to another replica.
    pub fn answered(&self) {
        self.carrier.is_answered.set(true);
        self.carrier.connection.answered();
    }

    /// Records that subsequent bytes are no longer HTTP.
    pub fn upgraded(&self) {
        self.carrier.pulse.upgraded();
    }

    /// Marks the end of the output so far. The task is woken when the mark is [past](RequestContext::is_past).
    pub fn mark(&self) -> OutputMark {
        match &self.carrier.wire {
            ChannelKind::Http1(aside) => aside.mark(),
            ChannelKind::Http2(outflow, waker) => outflow.mark(waker.clone()),
        }
    }

    pub fn is_past(&self, mark: OutputMark) -> bool {
        match &self.carrier.wire {
            ChannelKind::Http1(aside) => aside.is_past(mark),
            ChannelKind::Http2(outflow, _) => outflow.is_past(mark),
        }
    }

    /// Wraps the request body to track which side is being waited for, unless that is tracked elsewhere.
    pub fn follow(&self, body: Body) -> Body {
        match &self.carrier.wire {
            ChannelKind::Http2(..) if !body.is_end_stream() => body.followed(Arc::clone(&self.carrier.pulse)),
            ChannelKind::Http1(_) | ChannelKind::Http2(..) => body,
        }
    }

    /// Whether the proxy aborted the request, if it ended early.
    pub fn is_ended_by_us(&self) -> bool {
        self.carrier.is_ended_by_us.get() || self.worker().is_cut()
    }

    /// Finishes the request. Subsequent bytes are HTTP unless `is_upgraded`.
    pub fn end(&self, is_upgraded: bool) {
        let RequestChannel { connection, pulse, .. } = &*self.carrier;
        if let (Some(aside), false) = (self.carrier.aside(), is_upgraded) {
            aside.ended(self.number);
        }
        connection.end();
        pulse.busy.store(connection.is_busy(), Ordering::Relaxed);
    }
}
