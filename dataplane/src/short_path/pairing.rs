//! Opens the connections of the short path, and finds the requests that a replica leaves unread on them.

use std::fs::File;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use tokio::net::{TcpSocket, TcpStream};

use super::programs::Programs;
use crate::l4::namespace::{namespace_cookie, run_in};
use crate::socket_diagnostics::SocketInspector;

/// The short path to one address of a replica.
#[derive(Debug)]
pub struct Route {
    programs: Arc<Programs>,
    /// The address that the kernel would choose for a connection to the replica.
    source: Ipv4Addr,
    replica: SocketAddrV4,
    /// The cookie of the replica's network namespace, and access to its sockets.
    namespace: u64,
    inspector: Mutex<SocketInspector>,
    is_usable: AtomicBool,
}

/// Keeps the two sockets of a connection in the map. Dropping it discards the redirected data that has not been read.
#[derive(Debug)]
pub struct Pairing {
    route: Arc<Route>,
    proxy: SocketAddrV4,
}

impl Route {
    pub(super) fn open(programs: Arc<Programs>, replica: SocketAddrV4, namespace: &File) -> io::Result<Arc<Route>> {
        let (namespace, inspector) = run_in(namespace, || Ok((namespace_cookie()?, SocketInspector::open()?)))?;

        // Connecting a UDP socket selects an address, and sends nothing.
        let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
        socket.connect(replica)?;
        let IpAddr::V4(source) = socket.local_addr()?.ip() else { unreachable!("the socket is an IPv4 socket") };

        let inspector = Mutex::new(inspector);
        Ok(Arc::new(Route { programs, source, replica, namespace, inspector, is_usable: AtomicBool::new(true) }))
    }

    pub fn replica(&self) -> SocketAddr {
        self.replica.into()
    }

    pub fn is_usable(&self) -> bool {
        self.is_usable.load(Ordering::Relaxed)
    }

    /// No further request takes this route.
    pub(super) fn close(&self) {
        self.is_usable.store(false, Ordering::Relaxed);
    }

    /// Connects a new IPv4 socket. The connection is an ordinary one if it cannot be paired, for example because the maps are full.
    pub async fn connect(self: &Arc<Route>, socket: TcpSocket) -> io::Result<(TcpStream, Option<Pairing>)> {
        let bound = socket.bind((self.source, 0).into()).and_then(|()| socket.local_addr());
        let pairing = match bound {
            Ok(SocketAddr::V4(proxy)) if self.programs.add_connection(proxy, self.replica, self.namespace).is_ok() => {
                Some(Pairing { route: Arc::clone(self), proxy })
            }
            Ok(_) | Err(_) => None,
        };

        let stream = socket.connect(self.replica.into()).await?;
        let pairing = pairing.filter(|pairing| self.programs.add_proxy_socket(pairing.proxy, &stream).is_ok());
        Ok((stream, pairing))
    }
}

impl Pairing {
    pub fn is_usable(&self) -> bool {
        self.route.is_usable()
    }

    /// Whether the kernel has redirected all requests so far.
    pub(super) fn is_redirecting(&self) -> bool {
        self.route.programs.connection(self.proxy).is_some_and(|connection| connection.is_redirecting())
    }

    /// Whether the replica has yet to read redirected data. A socket that cannot be inspected has been closed.
    pub fn has_unread_request(&self) -> bool {
        let Route { inspector, replica, .. } = &*self.route;
        self.is_redirecting() && inspector.lock().has_unread_data(*replica, self.proxy).unwrap_or(false)
    }

    /// Takes back the request and closes the route, if the replica has not read it. Returns whether it has done so.
    pub fn withdraw_if_unread(pairing: &mut Option<Pairing>) -> bool {
        let Some(Pairing { route, .. }) = &pairing.take_if(|pairing| pairing.has_unread_request()) else {
            return false;
        };
        if route.is_usable.swap(false, Ordering::Relaxed) {
            tracing::info!(replica = %route.replica, "a replica has not read a request on the short path; using TCP");
        }
        true
    }
}

impl Drop for Pairing {
    fn drop(&mut self) {
        self.route.programs.remove_connection(self.proxy);
    }
}
