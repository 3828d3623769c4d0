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
use hyper::body::Incoming;
use hyper::upgrade::OnUpgrade;

use super::connection::Connection;
use super::worker::Worker;
use crate::proxy::protocol::body::Body;
use crate::proxy::transport::activity::ActivityTracker;
use crate::proxy::transport::side_channel::{OutputMark, OutputProgress, SideChannel};
use crate::proxy::transport::splice::Bypass;
use crate::proxy::upstream::h1::PendingUpload;

/// The protocol-specific state of a [`RequestChannel`].
#[derive(Debug)]
pub enum ChannelKind {
    /// A connection that speaks HTTP/1.1.
    Http1(Arc<SideChannel>),
    /// A stream of one that speaks HTTP/2, and the task that serves it.
    Http2(Rc<OutputProgress>, Waker),
}

/// An HTTP/1.1 connection or an HTTP/2 stream, which carries requests sequentially. Only the task that serves it uses
/// it.
#[derive(Debug)]
pub struct RequestChannel {
    pub connection: Rc<Connection>,
    pub pulse: Arc<ActivityTracker>,
    /// For large bodies, where the client's socket takes them.
    pub bypass: Option<Arc<Bypass>>,
    wire: ChannelKind,
    /// What is still to be sent of the request whose response is on its way.
    rest: RefCell<Option<PendingUpload>>,
    /// Where the library puts the socket at its end, once a request has asked for another protocol; also if it got none.
    upgrade: RefCell<Option<OnUpgrade>>,
    /// We are ending it: what is in progress is cut by us and not given up by the client.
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

    /// Sends on what there is of a request whose response is on its way. For the task that serves the client, each time it
    /// is woken: the response may be waiting for the client, and the client for the replica.
    pub fn poll_rest(&self, context: &mut Context<'_>) {
        if let Some(rest) = &*self.rest.borrow() {
            rest.poll(context);
        }
    }

    pub fn take_upgrade(&self) -> Option<OnUpgrade> {
        self.upgrade.take()
    }

    /// Whether all responses to requests that were taken up have gone out whole.
    pub fn is_through(&self) -> bool {
        !self.connection.is_busy() && !self.pulse.is_blocked()
    }
}

/// One request, from its head to the end of its response. Cheap to clone.
#[derive(Debug, Clone)]
pub struct RequestContext {
    carrier: Rc<RequestChannel>,
    /// Which of its carrier's requests it is.
    number: u64,
}

impl RequestContext {
    /// Takes a request up. Each is to be [answered](RequestContext::answered) and to [end](RequestContext::end) once.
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

    /// The target as it was sent, if the library was shown another.
    pub fn target(&self) -> Option<Vec<u8>> {
        self.carrier.aside()?.target(self.number)
    }

    /// Where its client can be told something before the response, and which request that is about. Nothing where there is
    /// no way to say it.
    pub fn aside(&self) -> Option<(&SideChannel, u64)> {
        Some((self.carrier.aside()?, self.number))
    }

    pub fn bypass(&self) -> Option<&Arc<Bypass>> {
        self.carrier.bypass.as_ref()
    }

    /// It asks for another protocol: keeps where the library puts the socket then.
    pub fn keep_upgrade(&self, request: &mut Request<Incoming>) {
        self.carrier.upgrade.replace(Some(hyper::upgrade::on(request)));
    }

    /// The same, for the code that goes on with it.
    pub fn take_upgrade(&self) -> Option<OnUpgrade> {
        self.carrier.take_upgrade()
    }

    /// Whether the client waits for the replica, with a body that it has announced.
    pub fn expect(&self, expecting: bool) {
        self.carrier.pulse.expect(expecting);
    }

    /// Whether client and replica may both fall silent for as long as they like.
    pub fn converse(&self, conversing: bool) {
        self.carrier.pulse.converse(conversing);
    }

    /// Whether the client sends nothing more. It may have left, or may still want to read.
    pub fn is_half_closed(&self) -> bool {
        self.carrier.pulse.is_half_closed()
    }

    /// What a replica says, or nothing if it is late: if it took longer than this from the last movement of the request's
    /// body. The worker's tick sees to it that this is polled then.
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

    /// The response begins, while this much of the request is still to be sent.
    pub fn goes_on(&self, rest: Option<PendingUpload>) {
        self.carrier.rest.replace(rest);
    }

    /// The response has ended, and with it the request.
    pub fn let_go(&self) {
        self.carrier.rest.take();
    }

    /// Its response comes now: what should have preceded it does not any more.
    pub fn overtaken(&self) {
        if let Some(aside) = self.carrier.aside() {
            aside.overtaken();
        }
    }

    /// There is a response, or there will be none: it is given to no other replica.
    pub fn answered(&self) {
        self.carrier.is_answered.set(true);
        self.carrier.connection.answered();
    }

    /// What comes on its way now is no longer HTTP.
    pub fn upgraded(&self) {
        self.carrier.pulse.upgraded();
    }

    /// The end of all that its client has been given so far. The task is woken when it is [past](RequestContext::is_past).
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

    /// The body of the request, followed on its way where nobody else knows whose turn it is.
    pub fn follow(&self, body: Body) -> Body {
        match &self.carrier.wire {
            ChannelKind::Http2(..) if !body.is_end_stream() => body.followed(Arc::clone(&self.carrier.pulse)),
            ChannelKind::Http1(_) | ChannelKind::Http2(..) => body,
        }
    }

    /// Whether we have ended it, if it has ended before its end.
    pub fn is_ended_by_us(&self) -> bool {
        self.carrier.is_ended_by_us.get() || self.worker().is_cut()
    }

    /// It is over. What comes behind it is more of HTTP, or is not.
    pub fn end(&self, is_upgraded: bool) {
        let RequestChannel { connection, pulse, .. } = &*self.carrier;
        if let (Some(aside), false) = (self.carrier.aside(), is_upgraded) {
            aside.ended(self.number);
        }
        connection.end();
        pulse.busy.store(connection.is_busy(), Ordering::Relaxed);
    }
}
