//! The decisions of the short path, which passes the messages of an HTTP/1.1 exchange directly between the proxy's socket and
//! that of a local replica. A *message* is the data of one system call.
//!
//! A socket returns its redirected data before its TCP data, and a redirect never blocks the sender. In each direction,
//! nothing is therefore redirected while earlier TCP data may be unread, and a response is redirected only up to a credit.
//! The proxy sends only request heads on these connections, each after it has read the whole previous response.
//!
//! The maps are not pinned, so their format does not depend on [`LAYOUT`](crate::LAYOUT).

use crate::Plain;

pub const CONNECTIONS_MAX: u32 = 4096;
/// The limit on the kernel memory of the redirected part of one response.
pub const CREDIT_BYTES: u32 = 32 << 10;
/// The memory that the kernel needs for a message besides its data.
const MESSAGE_OVERHEAD_BYTES: u32 = 1 << 10;
/// Distinguishes the key of the replica's socket from that of the proxy's.
const REPLICA_SIDE: u64 = 1 << 48;

/// The state of a connection, whose key is the [`endpoint`] of the proxy.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[repr(C)]
pub struct Connection {
    /// The [`endpoint`] of the replica.
    pub replica: u64,
    /// The cookie of the replica's network namespace. Other namespaces can have the same addresses.
    pub namespace: u64,
    /// Not zero once the replica's socket is in the map.
    pub is_paired: u16,
    /// Not zero once a request has taken TCP.
    pub has_used_tcp: u16,
    pub credit: u32,
}

// SAFETY: it consists of integers, without padding.
unsafe impl Plain for Connection {}

/// An IPv4 address and a port, both in host order, as one number.
#[inline(always)]
pub fn endpoint(address: u32, port: u16) -> u64 {
    (u64::from(address) << 16) | u64::from(port)
}

/// The key of the replica's socket. That of the proxy's socket is its endpoint.
#[inline(always)]
pub fn replica_key(proxy: u64) -> u64 {
    proxy | REPLICA_SIDE
}

impl Connection {
    /// Whether a socket that has accepted a connection from the proxy's endpoint is the one that the proxy meant.
    #[inline(always)]
    pub fn awaits(&self, local: u64, namespace: u64) -> bool {
        self.is_paired == 0 && self.replica == local && self.namespace == namespace
    }

    /// Whether all requests so far have been redirected.
    #[inline(always)]
    pub fn is_redirecting(&self) -> bool {
        self.is_paired != 0 && self.has_used_tcp == 0
    }

    /// Passes a message of the proxy to `redirect` if that keeps the order. `redirect` returns whether it has succeeded.
    #[inline(always)]
    pub fn send_request(&mut self, redirect: impl FnOnce() -> bool) {
        if self.is_redirecting() && redirect() {
            self.credit = CREDIT_BYTES;
        } else {
            self.has_used_tcp = 1;
            self.credit = 0;
        }
    }

    /// The same for a message of the replica. After one has taken TCP, so does the rest of the response.
    #[inline(always)]
    pub fn send_response(&mut self, bytes: u32, redirect: impl FnOnce() -> bool) {
        self.credit = match self.credit.checked_sub(bytes.saturating_add(MESSAGE_OVERHEAD_BYTES)) {
            Some(remaining) if redirect() => remaining,
            Some(_) | None => 0,
        };
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Whether each message of one response is redirected. A message is its size, and whether the peer is in the map.
    fn respond(connection: &mut Connection, messages: &[(u32, bool)]) -> Vec<bool> {
        let mut redirected = vec![false; messages.len()];
        for ((bytes, has_peer), is_redirected) in messages.iter().zip(&mut redirected) {
            connection.send_response(*bytes, || {
                *is_redirected = *has_peer;
                *has_peer
            });
        }
        redirected
    }

    proptest! {
        #[test]
        fn only_a_bounded_start_of_each_response_is_redirected(
            responses in prop::collection::vec(prop::collection::vec((1..20_000_u32, prop::bool::weighted(0.9)), 1..40), 1..4),
        ) {
            let mut connection = Connection { is_paired: 1, ..Connection::default() };
            for messages in responses {
                connection.send_request(|| true);
                let redirected = respond(&mut connection, &messages);

                let count = redirected.iter().take_while(|is_redirected| **is_redirected).count();
                prop_assert_eq!(count > 0, messages[0].1);
                prop_assert!(!redirected[count..].contains(&true));
                prop_assert!(messages[..count].iter().map(|(bytes, _)| bytes).sum::<u32>() < CREDIT_BYTES);
            }
        }
    }

    #[test]
    fn a_request_never_overtakes_one_that_took_tcp() {
        let mut connection = Connection::default();
        connection.send_request(|| panic!("the replica's socket is not in the map yet"));
        connection.is_paired = 1;
        connection.send_request(|| panic!("the first request may be unread"));
        assert_eq!(respond(&mut connection, &[(1, true)]), [false]);
    }

    #[test]
    fn only_the_replicas_namespace_can_pair_a_socket() {
        let connection = Connection { replica: endpoint(1, 80), namespace: 7, ..Connection::default() };
        let sockets = [(endpoint(1, 80), 7), (endpoint(1, 80), 8), (endpoint(1, 81), 7)];
        assert_eq!(sockets.map(|(local, namespace)| connection.awaits(local, namespace)), [true, false, false]);
    }
}
