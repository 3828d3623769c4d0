//! Binds the proxy's listening sockets and distributes them among the workers.

use std::io;
use std::net::{SocketAddr, TcpListener};

use crate::proxy::server::listen;
use crate::proxy::server::listen::Families;

/// Sockets to accept clients' connections from.
#[derive(Debug, Default)]
pub struct Listeners {
    pub http: Vec<TcpListener>,
    pub https: Vec<TcpListener>,
}

/// Why the proxy failed to start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error("{0} is in use by another process; stop that process or choose another port for the proxy")]
    InUse(SocketAddr),
    #[error("listening on {0} is not permitted; ports below 1024 need CAP_NET_BIND_SERVICE")]
    Denied(SocketAddr),
    #[error("{0} is not an address of this machine")]
    NotLocal(SocketAddr),
    #[error("cannot listen on {address}")]
    Listen {
        address: SocketAddr,
        #[source]
        source: io::Error,
    },
    #[error("the proxy has no address to listen on")]
    NoListener,
    #[error("cannot use the inherited listening sockets")]
    Inherited(#[source] io::Error),
    #[error("cannot open the access log")]
    AccessLog(#[source] io::Error),
    #[error("cannot start a proxy worker")]
    Worker(#[source] io::Error),
}

/// Binds `count` listeners to a free address, for `DataPlane::start_with`.
pub fn listen_on(address: SocketAddr, families: Families, count: usize) -> Result<Vec<TcpListener>, StartError> {
    if listen::is_taken(address, families).map_err(|error| bind_error(address, error))? {
        return Err(StartError::InUse(address));
    }
    listen::bind(address, families, count).map_err(|error| bind_error(address, error))
}

pub fn ensure_free(addresses: &[SocketAddr]) -> Result<(), StartError> {
    for &address in addresses {
        if listen::is_taken(address, Families::All).map_err(|error| bind_error(address, error))? {
            return Err(StartError::InUse(address));
        }
    }
    Ok(())
}

pub fn bind(addresses: &[SocketAddr], workers: usize) -> Result<Vec<TcpListener>, StartError> {
    let mut listeners = Vec::new();
    for &address in addresses {
        listeners.extend(listen::bind(address, Families::All, workers).map_err(|error| bind_error(address, error))?);
    }
    Ok(listeners)
}

fn bind_error(address: SocketAddr, source: io::Error) -> StartError {
    match source.kind() {
        io::ErrorKind::AddrInUse => StartError::InUse(address),
        io::ErrorKind::PermissionDenied => StartError::Denied(address),
        io::ErrorKind::AddrNotAvailable => StartError::NotLocal(address),
        _ => StartError::Listen { address, source },
    }
}

/// The distinct addresses of the listeners.
pub fn addresses_of(listeners: &[TcpListener]) -> io::Result<Vec<SocketAddr>> {
    let mut addresses = Vec::new();
    for listener in listeners {
        listener.set_nonblocking(true)?;
        let address = listener.local_addr()?;
        if !addresses.contains(&address) {
            addresses.push(address);
        }
    }
    Ok(addresses)
}

/// A worker's listeners: its share of each address, or a duplicate if an address has fewer listeners than workers.
pub fn worker_share(
    listeners: &[TcpListener],
    addresses: &[SocketAddr],
    worker: usize,
    workers: usize,
) -> io::Result<Vec<TcpListener>> {
    let mut share = Vec::new();
    for address in addresses {
        let mut matching = Vec::new();
        for listener in listeners {
            if listener.local_addr()? == *address {
                matching.push(listener);
            }
        }

        // Every listener needs a worker, and every worker needs a listener.
        let positions = (worker..matching.len().max(workers)).step_by(workers);
        let mut chosen: Vec<usize> = positions.map(|position| position % matching.len()).collect();
        chosen.dedup();

        for index in chosen {
            share.push(matching[index].try_clone()?);
        }
    }
    Ok(share)
}
