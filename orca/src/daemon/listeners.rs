//! The proxy's listening sockets: handed over by the previous process, kept in systemd's file descriptor store, or new.
//!
//! While systemd holds a socket, clients connect and wait in its backlog although no process runs. For the same reason a
//! stored socket must be either served or shut down: the kernel distributes connections over every socket of an
//! `SO_REUSEPORT` set.
//!
//! The default ports have one set of sockets for IPv4 and one for IPv6, so that IPv6 can be added to the sockets of a release
//! that had none.
//!
//! In a handover, a new server process (the successor) takes over the sockets of the running one (the predecessor).

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener};
use std::os::fd::{AsFd, OwnedFd};

use orca_agent::network::discovery::{NamedSockets, SocketStore};
use orca_client::host::{DEFAULT_HTTP_PORT, FALLBACK_HTTP_PORT, ServerArgs, default_https_address};
use orca_dataplane::{DataPlane, Families, Listeners, StartError, listen_on};
use rustix::net::{Shutdown, shutdown, sockopt};
use tokio::sync::mpsc::UnboundedReceiver;
use tracing::{info, warn};

use crate::daemon::handover::SOCKETS_PER_KIND_MAX;
use crate::daemon::systemd;

/// The name of the sockets in the file descriptor store.
const FD_STORE_NAME: &str = "orca-listener";

/// The addresses from the command line.
#[derive(Debug, Clone, Copy, Default)]
pub struct Addresses {
    http: Option<SocketAddr>,
    https: Option<SocketAddr>,
}

/// Stored sockets that no address has claimed.
struct SocketPool {
    stored: Vec<TcpListener>,
    /// The number of new sockets for one address.
    sockets_per_address: usize,
}

impl From<&ServerArgs> for Addresses {
    fn from(args: &ServerArgs) -> Addresses {
        Addresses { http: args.http, https: args.https }
    }
}

/// Sockets that were handed over are used whatever the addresses are. Any number of sockets serves any number of workers.
pub fn open(
    addresses: Addresses,
    handed_over: Option<Listeners>,
    stored: Vec<(String, OwnedFd)>,
    workers: usize,
) -> Result<Listeners, StartError> {
    let stored =
        stored.into_iter().filter(|(name, _)| name == FD_STORE_NAME).map(|(_, socket)| socket.into()).collect();
    // The sockets of both address families must fit into one handover.
    let mut sockets = SocketPool { stored, sockets_per_address: workers.clamp(1, SOCKETS_PER_KIND_MAX / 2) };
    let is_successor = handed_over.is_some();
    let Listeners { mut http, mut https } = handed_over.unwrap_or_default();

    if http.is_empty() {
        http = match sockets.claim(addresses.http.unwrap_or(any_ipv4(DEFAULT_HTTP_PORT)), Families::All) {
            Err(StartError::Denied(_)) if addresses.http.is_none() => {
                sockets.claim(any_ipv4(FALLBACK_HTTP_PORT), Families::All)?
            }
            claimed => claimed?,
        };
    }
    if addresses.http.is_none() {
        sockets.add_ipv6(&mut http);
    }

    if https.is_empty()
        && let Some(address) = addresses.https.or_else(|| default_https_address(http.first()?.local_addr().ok()?))
    {
        match sockets.claim(address, Families::All) {
            Ok(claimed) => https = claimed,
            Err(error) if addresses.https.is_some() && !is_successor => return Err(error),
            // The default port may be intended for another process, and a successor must still serve everything that
            // its predecessor did.
            Err(error) => warn!(%error, "HTTPS is not served; choose another port with --https ADDR:PORT"),
        }
    }
    if addresses.http.is_none() && addresses.https.is_none() {
        sockets.add_ipv6(&mut https);
    }

    sockets.shut_down(|_| true);
    Ok(Listeners { http, https })
}

fn any_ipv4(port: u16) -> SocketAddr {
    SocketAddr::new(Ipv4Addr::UNSPECIFIED.into(), port)
}

/// Stores the proxy's sockets in systemd, which keeps them open for the next process.
pub fn store(dataplane: &DataPlane) {
    match dataplane.listeners() {
        Ok(Listeners { http, https }) => {
            systemd::store(FD_STORE_NAME, &http.iter().chain(&https).map(AsFd::as_fd).collect::<Vec<_>>())
        }
        Err(error) => warn!(%error, "cannot pass the listeners to systemd; a restart will refuse connections"),
    }
}

/// Stores the current sockets of service discovery in systemd, which keeps them open for the next process.
pub async fn store_discovery_sockets(mut updates: UnboundedReceiver<NamedSockets>) {
    while let Some(sockets) = updates.recv().await {
        for name in SocketStore::NAMES {
            let named = sockets.iter().filter(|(socket_name, _)| socket_name == name).map(|(_, socket)| socket.as_fd());
            systemd::replace_stored(name, &named.collect::<Vec<_>>());
        }
    }
}

impl SocketPool {
    /// The stored sockets of this address, or new ones.
    fn claim(&mut self, address: SocketAddr, families: Families) -> Result<Vec<TcpListener>, StartError> {
        let claimed: Vec<TcpListener> =
            self.stored.extract_if(.., |socket| is_bound_to(socket, address, families)).collect();
        if !claimed.is_empty() {
            return Ok(claimed);
        }

        self.shut_down(|bound| bound.port() == address.port());
        listen_on(address, families, self.sockets_per_address)
    }

    /// Adds sockets for IPv6 to those for all IPv4 addresses, if the machine has IPv6.
    fn add_ipv6(&mut self, listeners: &mut Vec<TcpListener>) {
        let addresses: Vec<SocketAddr> = listeners.iter().filter_map(|socket| socket.local_addr().ok()).collect();
        let is_ipv4_only = addresses.iter().all(|address| address.ip() == Ipv4Addr::UNSPECIFIED);
        let free_slots = SOCKETS_PER_KIND_MAX.saturating_sub(listeners.len());
        let Some(ipv4) = addresses.first().filter(|_| is_ipv4_only && free_slots > 0) else { return };

        self.sockets_per_address = self.sockets_per_address.min(free_slots);
        match self.claim(SocketAddr::new(Ipv6Addr::UNSPECIFIED.into(), ipv4.port()), Families::Ipv6Only) {
            Ok(claimed) => listeners.extend(claimed),
            Err(error @ StartError::InUse(_)) => warn!(%error, "this port is served for IPv4 only"),
            Err(_) => info!(port = ipv4.port(), "IPv6 is not available; this port is served for IPv4 only"),
        }
    }

    /// Closing would leave systemd's copy listening. A shutdown frees the port immediately, and systemd then drops its copy.
    fn shut_down(&mut self, is_stale: impl Fn(SocketAddr) -> bool) {
        for socket in self.stored.extract_if(.., |socket| socket.local_addr().is_ok_and(&is_stale)) {
            // It fails only for a socket that no longer listens.
            let _ = shutdown(&socket, Shutdown::Both);
        }
    }
}

fn is_bound_to(socket: &TcpListener, address: SocketAddr, families: Families) -> bool {
    socket.local_addr().is_ok_and(|bound| bound == address)
        && (address.is_ipv4() || sockopt::ipv6_v6only(socket) == Ok(families == Families::Ipv6Only))
}

#[cfg(test)]
mod tests {
    use std::net::TcpStream;

    use super::*;

    fn http_addresses(http: SocketAddr) -> Addresses {
        Addresses { http: Some(http), https: None }
    }

    /// The descriptors that systemd passes while it keeps its own copies of `stored`.
    fn passed_descriptors(stored: &[TcpListener]) -> Vec<(String, OwnedFd)> {
        stored.iter().map(|socket| (FD_STORE_NAME.to_owned(), socket.try_clone().unwrap().into())).collect()
    }

    #[test]
    fn stored_sockets_are_all_reused_or_all_shut_down() {
        let any_port = http_addresses(([127, 0, 0, 1], 0).into());
        let stored = open(any_port, None, Vec::new(), 4).unwrap().http;
        let address = stored[0].local_addr().unwrap();
        let waiting = TcpStream::connect(address).unwrap();
        for workers in [1, 8] {
            assert_eq!(
                open(http_addresses(address), None, passed_descriptors(&stored), workers).unwrap().http.len(),
                4
            );
        }
        let accepted = stored.iter().find_map(|socket| socket.accept().ok()).unwrap();
        assert_eq!(accepted.1, waiting.local_addr().unwrap());

        let moved = SocketAddr::from(([127, 0, 0, 2], address.port()));
        let listeners = open(http_addresses(moved), None, passed_descriptors(&stored), 2).unwrap();
        assert_eq!(listeners.http[0].local_addr().unwrap(), moved);
        assert_eq!(TcpStream::connect(address).unwrap_err().kind(), std::io::ErrorKind::ConnectionRefused);
    }

    #[test]
    fn ipv6_is_added_once_to_sockets_that_were_handed_over() {
        let has_ipv6 = std::net::UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)).is_ok();
        let http = listen_on((Ipv4Addr::UNSPECIFIED, 0).into(), Families::All, 2).unwrap();
        let mut listeners = Listeners { http, https: Vec::new() };
        for _ in 0..2 {
            listeners = open(Addresses::default(), Some(listeners), Vec::new(), 1).unwrap();
            let is_ipv6: Vec<bool> =
                listeners.http.iter().map(|socket| socket.local_addr().unwrap().is_ipv6()).collect();
            assert_eq!(is_ipv6, [false, false, true][..2 + usize::from(has_ipv6)]);
        }
    }
}
