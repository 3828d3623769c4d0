//! The state that the requests of a client connection share: the peer and the worker that serves it. Per-request state
//! is in `RequestContext`.

use std::cell::Cell;
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;

use http::HeaderValue;
use orca_model::id::ServiceName;

use super::admission::Permit;
use super::worker::Worker;
use crate::proxy::tls::handshake::TlsInfo;

/// Whether a client connection uses TLS.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Security {
    None,
    Tls(TlsInfo),
    /// Plain HTTP on a TLS port. Every request is rejected with that reason.
    Missing,
}

#[derive(Debug)]
pub struct Connection {
    pub worker: Rc<Worker>,
    pub peer: IpAddr,
    /// The client's address, formatted for `X-Forwarded-For`.
    pub forwarded_for: HeaderValue,
    /// The peer is a proxy whose client information is trusted.
    pub is_trusted: bool,
    pub security: Security,
    /// The service that the client has called by name. Such requests bypass routes and rules.
    pub callee: Option<Box<ServiceName>>,
    /// When it was accepted, by the worker's clock.
    accepted: u64,
    /// It was accepted while the worker was closing, and has not sent its first request.
    is_owed_a_request: Cell<bool>,
    /// Requests in progress.
    requests: Cell<u32>,
    /// Requests in progress that have no response yet.
    unanswered: Cell<u32>,
    /// Held by an upgraded connection as well, for as long as it lasts.
    pub permit: Permit,
}

impl Connection {
    pub fn new(worker: Rc<Worker>, peer: SocketAddr, permit: Permit) -> Connection {
        let peer = peer.ip().to_canonical();
        Connection {
            peer,
            forwarded_for: address_value(peer),
            is_trusted: worker.trusts(peer),
            security: Security::None,
            callee: None,
            accepted: worker.now(),
            is_owed_a_request: Cell::new(worker.is_closing()),
            worker,
            requests: Cell::new(0),
            unanswered: Cell::new(0),
            permit,
        }
    }

    pub fn secured(&self) -> Option<&TlsInfo> {
        match &self.security {
            Security::Tls(secured) => Some(secured),
            Security::None | Security::Missing => None,
        }
    }

    /// Whether the client is asked to send no further request.
    pub fn is_closing(&self) -> bool {
        self.worker.is_closing() && (!self.is_owed_a_request.get() || self.is_closing_idle())
    }

    /// Whether the connection should be closed now if it is idle.
    pub fn is_closing_idle(&self) -> bool {
        self.worker.is_closing_idle(self.accepted)
    }

    /// Records the start of a request.
    pub fn begin(&self) {
        self.permit.set_busy();
        self.is_owed_a_request.set(false);
        self.requests.set(self.requests.get() + 1);
        self.unanswered.set(self.unanswered.get() + 1);
    }

    /// Records that a request has a response or will get none.
    pub fn answered(&self) {
        self.unanswered.set(self.unanswered.get() - 1);
    }

    pub fn end(&self) {
        self.requests.set(self.requests.get() - 1);
        self.permit.remove_stream();
    }

    /// Whether any request is in progress.
    pub fn is_busy(&self) -> bool {
        self.requests.get() > 0
    }

    /// Whether a request has no response and may still be sent to a replica.
    pub fn is_asking(&self) -> bool {
        self.unanswered.get() > 0
    }
}

fn address_value(address: IpAddr) -> HeaderValue {
    HeaderValue::from_str(&address.to_string()).expect("an address has only visible ASCII")
}
