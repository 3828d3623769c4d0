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
    PlainOnTlsPort,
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
    /// A load balancer has reported in a PROXY header that it terminates the client's TLS.
    pub is_tls_offloaded: bool,
    /// Set if the client is another service that connected to this service's DNS name. Such requests bypass routes and
    /// rules.
    pub called_service: Option<Box<ServiceName>>,
    /// When it was accepted, by the worker's clock.
    accepted_at: u64,
    /// When it last had an HTTP/1.1 response in progress while the worker was closing.
    sent_at: Cell<u64>,
    /// It was accepted while the worker was closing, and has not sent its first request.
    awaits_first_request: Cell<bool>,
    /// The value of [`Worker::ban_additions`] at which the peer was last found not to be banned.
    ban_checked_at: Cell<u64>,
    /// Requests in progress.
    requests: Cell<u32>,
    /// Requests in progress that have no response yet.
    awaiting_response: Cell<u32>,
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
            is_tls_offloaded: false,
            called_service: None,
            accepted_at: worker.now(),
            sent_at: Cell::new(0),
            awaits_first_request: Cell::new(worker.is_keep_alive_disabled()),
            ban_checked_at: Cell::new(worker.ban_additions()),
            worker,
            requests: Cell::new(0),
            awaiting_response: Cell::new(0),
            permit,
        }
    }

    pub fn tls_info(&self) -> Option<&TlsInfo> {
        match &self.security {
            Security::Tls(tls_info) => Some(tls_info),
            Security::None | Security::PlainOnTlsPort => None,
        }
    }

    /// Whether the client is asked to send no further request.
    pub fn is_closing(&self) -> bool {
        self.worker.is_keep_alive_disabled() && (!self.awaits_first_request.get() || self.is_closing_idle())
    }

    /// Whether the connection should be closed now if it is idle.
    pub fn is_closing_idle(&self) -> bool {
        self.worker.is_closing_idle(self.accepted_at, self.sent_at.get())
    }

    /// Records that a response is in progress, after which the client may send another request.
    pub fn record_sending(&self) {
        self.sent_at.set(self.worker.now());
    }

    /// Whether the connection must close now, even with requests in progress.
    pub fn is_aborting(&self) -> bool {
        self.worker.is_aborting() || self.is_banned()
    }

    /// Completes when the connection [must close](Connection::is_aborting).
    pub async fn wait_for_abort(&self) {
        while !self.is_aborting() {
            self.worker.wait_for_change().await;
        }
    }

    /// Whether the peer was banned before the worker's last tick. The list is searched only after it has grown.
    pub fn is_banned(&self) -> bool {
        let additions = self.worker.ban_additions();
        let is_banned = self.ban_checked_at.get() != additions && self.worker.bans.is_banned(self.peer);
        if !is_banned {
            self.ban_checked_at.set(additions);
        }
        is_banned
    }

    /// Records the start of a request.
    pub fn start_request(&self) {
        self.permit.set_busy();
        if !self.awaits_first_request.replace(false) {
            self.worker.record_reuse();
        }

        self.requests.set(self.requests.get() + 1);
        self.awaiting_response.set(self.awaiting_response.get() + 1);
    }

    /// Records that a request has a response or will get none.
    pub fn record_response(&self) {
        self.awaiting_response.set(self.awaiting_response.get() - 1);
    }

    pub fn finish_request(&self) {
        self.requests.set(self.requests.get() - 1);
        self.permit.remove_stream();
    }

    /// Whether any request is in progress.
    pub fn is_busy(&self) -> bool {
        self.requests.get() > 0
    }

    /// Whether a request has no response and may still be sent to a replica.
    pub fn awaits_response(&self) -> bool {
        self.awaiting_response.get() > 0
    }
}

fn address_value(address: IpAddr) -> HeaderValue {
    HeaderValue::from_str(&address.to_string()).expect("an address has only visible ASCII")
}
