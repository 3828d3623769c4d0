//! The `X-Forwarded-*` and `X-Request-Id` headers that the proxy adds to a request, and the values that it accepts from a
//! trusted proxy.

use http::header::{HeaderMap, HeaderName, HeaderValue};

use crate::proxy::middleware::https::forwarded_scheme;
use crate::proxy::protocol::header::{X_FORWARDED_FOR, X_FORWARDED_HOST, X_FORWARDED_PROTO, X_REQUEST_ID};
use crate::proxy::server::connection::Connection;

/// The headers that the proxy adds. They are merged into the header map only for a Wasm module; otherwise they are
/// encoded directly.
pub(super) struct ProxyHeaders {
    pub(super) forwarded_for: HeaderValue,
    pub(super) proto: HeaderValue,
    pub(super) id: HeaderValue,
    pub(super) host: Option<HeaderValue>,
}

/// The client information that a trusted proxy reports.
#[derive(Default)]
pub(super) struct ForwardedInfo {
    /// The addresses that the request has passed through, nearest last.
    chain: Vec<u8>,
    /// `http` or `https`.
    pub(super) proto: Option<&'static str>,
    pub(super) host: Option<HeaderValue>,
}

impl ProxyHeaders {
    pub(super) fn fields(&self) -> impl Iterator<Item = (&HeaderName, &HeaderValue)> {
        let always =
            [(&X_FORWARDED_FOR, &self.forwarded_for), (&X_FORWARDED_PROTO, &self.proto), (&X_REQUEST_ID, &self.id)];
        always.into_iter().chain(self.host.iter().map(|host| (&X_FORWARDED_HOST, host)))
    }
}

impl ForwardedInfo {
    /// The headers of a trusted proxy take precedence over a PROXY header, whose sender is further from the client.
    pub(super) fn new(connection: &Connection, headers: &HeaderMap) -> ForwardedInfo {
        let offloaded = connection.is_tls_offloaded.then_some("https");
        if !connection.is_trusted {
            return ForwardedInfo { proto: offloaded, ..ForwardedInfo::default() };
        }

        let chains: Vec<&[u8]> = headers.get_all(&X_FORWARDED_FOR).iter().map(HeaderValue::as_bytes).collect();
        ForwardedInfo {
            chain: chains.join(&b", "[..]),
            proto: forwarded_scheme(headers).or(offloaded),
            host: headers.get(&X_FORWARDED_HOST).cloned(),
        }
    }

    /// The address chain with the reporting peer appended.
    pub(super) fn chain_with(&self, peer: &HeaderValue) -> HeaderValue {
        if self.chain.is_empty() {
            return peer.clone();
        }
        let chain = [self.chain.as_slice(), peer.as_bytes()].join(&b", "[..]);
        HeaderValue::from_bytes(&chain).expect("valid header values joined by a comma are valid")
    }
}
