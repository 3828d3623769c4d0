//! The TCP and UDP sockets of an instance. They are sockets of this process, so each name and address is checked first.
//!
//! The name of a service resolves to an address that has a meaning only in this instance. A connection to it is made to a
//! loopback listener instead, which passes it to the node's forwarder. The forwarder then treats it like a container's
//! connection by name: it selects and drains replicas, holds the connection during a restart, and follows a failover.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use orca_model::collections::SortedMap;
use orca_model::id::{Label, ServiceName};
use parking_lot::Mutex;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use wasmtime_wasi::sockets::SocketAddrUse;

use super::{Access, Denial, normalize_host};

/// The address of an instance's first service. Its range is reserved, so no other host has such an address.
const FIRST_SERVICE_ADDRESS: Ipv4Addr = Ipv4Addr::new(240, 0, 0, 1);
/// The ports that an entry of `outbound` without a port allows.
const DEFAULT_PORTS: [u16; 2] = [80, 443];
/// The results of lookups that an instance remembers. A wildcard entry allows any number of names.
const RESOLVED_MAX: usize = 4096;
/// How long a listener waits for an instance to poll the connection that it has started.
const ACCEPT_TIMEOUT: Duration = Duration::from_secs(10);
/// Limits the listeners of the node whose connections were abandoned before they were made.
static LISTENER_PERMITS: Semaphore = Semaphore::const_new(4096);

/// Forwards the connections of modules to services.
pub trait ServicePorts: Send + Sync {
    /// The receiver of one connection; `None` if this project may not use the port.
    fn admit(&self, project: &Label, service: &ServiceName, port: u16) -> Option<ConnectionHandler>;
}

/// Takes over an accepted connection. It is called on a Tokio runtime.
pub type ConnectionHandler = Box<dyn FnOnce(TcpStream) + Send>;

/// The names and addresses that one instance has obtained. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Sockets(Arc<Shared>);

struct Shared {
    access: Arc<Access>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// In the order of their addresses.
    services: Vec<ServiceName>,
    /// The name of each lookup of WASI 0.2, by its handle.
    lookups: SortedMap<u32, String>,
    resolved: Vec<(IpAddr, String)>,
    /// The listeners that wait for a connection from this instance.
    listeners: Vec<SocketAddr>,
}

impl State {
    fn service_at(&self, address: IpAddr) -> Option<&ServiceName> {
        let IpAddr::V4(address) = address else { return None };
        self.services.get(address.to_bits().checked_sub(FIRST_SERVICE_ADDRESS.to_bits())? as usize)
    }
}

impl Sockets {
    pub(crate) fn new(access: Arc<Access>) -> Sockets {
        Sockets(Arc::new(Shared { access, state: Mutex::default() }))
    }

    /// The name or address that is looked up in place of `name`; `None` if the lookup is refused.
    pub(crate) fn name_to_resolve(&self, name: &str) -> Option<String> {
        let Shared { access, state } = &*self.0;
        let host = normalize_host(name);

        if let Some(service) = access.find_service(&host) {
            let services = &mut state.lock().services;
            let index = services.iter().position(|known| *known == service).unwrap_or_else(|| {
                services.push(service);
                services.len() - 1
            });
            return Some(Ipv4Addr::from_bits(FIRST_SERVICE_ADDRESS.to_bits() + index as u32).to_string());
        }
        if host.parse::<IpAddr>().is_ok() || access.is_host_listed(&host) {
            return Some(host);
        }

        access.report(&format!("lookup of {} refused: {}", host.escape_debug(), Denial::Unlisted));
        None
    }

    pub(crate) fn record_lookup(&self, handle: u32, name: String) {
        self.0.state.lock().lookups.insert(handle, name);
    }

    pub(crate) fn record_result(&self, lookup: u32, address: IpAddr) {
        let name = self.0.state.lock().lookups.get(&lookup).cloned();
        name.into_iter().for_each(|name| self.record_address(&name, address));
    }

    /// Lets the instance connect to this address as it may to the name.
    pub(crate) fn record_address(&self, name: &str, address: IpAddr) {
        let resolved = &mut self.0.state.lock().resolved;
        let entry = (address, name.to_owned());
        if resolved.len() < RESOLVED_MAX && !resolved.contains(&entry) {
            resolved.push(entry);
        }
    }

    /// The address to which a TCP socket connects in place of `address`. That of a service stays unchanged if the
    /// connection is refused, and then fails the check.
    pub(crate) fn address_to_connect(&self, address: SocketAddr) -> SocketAddr {
        let Shared { access, state } = &*self.0;
        let Some(service) = state.lock().service_at(address.ip()).cloned() else { return address };
        let port = address.port();

        let handler = access.service_ports.as_ref().and_then(|ports| ports.admit(&access.project, &service, port));
        let problem = match handler.map(listen_once) {
            Some(Ok(listener)) => {
                state.lock().listeners.push(listener);
                return listener;
            }
            Some(Err(error)) => error.to_string(),
            None => "a module, or a service of another project, is reachable only at its `port`".to_owned(),
        };

        access.report(&format!("connection to {service} at port {port} refused: {problem}"));
        address
    }

    /// Wasmtime's check of each address that a socket uses. A refusal is logged.
    pub(crate) fn is_permitted(&self, address: SocketAddr, purpose: SocketAddrUse) -> bool {
        let Shared { access, state } = &*self.0;
        let mut state = state.lock();
        let is_service = state.service_at(address.ip()).is_some();

        let refusal = match purpose {
            // A socket is bound before it connects or sends.
            SocketAddrUse::TcpBind | SocketAddrUse::UdpBind if address.port() == 0 => return true,
            SocketAddrUse::TcpBind | SocketAddrUse::UdpBind | SocketAddrUse::TcpListen | SocketAddrUse::TcpAccept => {
                format!("listening at {address} refused: a module receives requests only through its HTTP handler")
            }
            SocketAddrUse::TcpConnect if is_service => return false,
            SocketAddrUse::TcpConnect if state.listeners.contains(&address) => {
                state.listeners.retain(|listener| *listener != address);
                return true;
            }
            SocketAddrUse::UdpSend if is_service => {
                "datagram refused: a module reaches services only by TCP".to_owned()
            }
            SocketAddrUse::UdpReceive => return check_external(access, &state, address).is_ok(),
            SocketAddrUse::TcpConnect | SocketAddrUse::UdpSend => match check_external(access, &state, address) {
                Ok(()) => return true,
                Err(denial) => format!("connection to {address} refused: {denial}"),
            },
        };

        access.report(&refusal);
        false
    }
}

/// Checks that the address itself, or a name that has resolved to it, is listed with the port.
fn check_external(access: &Access, state: &State, address: SocketAddr) -> Result<(), Denial> {
    let ip = address.ip().to_canonical();
    let names = state.resolved.iter().filter(|(resolved, _)| *resolved == ip).map(|(_, name)| name);

    let mut result = access.check_listed(&ip.to_string(), address.port(), &DEFAULT_PORTS);
    for name in names {
        result = result.or_else(|_| access.check_listed(name, address.port(), &DEFAULT_PORTS));
    }
    result.and_then(|()| access.check_address(ip))
}

/// Opens a listener for one connection, and returns its address. The listener outlives the instance, which may write and
/// exit before its connection is accepted.
fn listen_once(handler: ConnectionHandler) -> io::Result<SocketAddr> {
    let permit =
        LISTENER_PERMITS.try_acquire().map_err(|_| io::Error::other("too many connections are being opened"))?;

    // A random address cannot be guessed, and its ports are not held by closed connections.
    let mut octets = [127; 4];
    aws_lc_rs::rand::fill(&mut octets[1..]).map_err(|_| io::Error::other("no random bytes are available"))?;
    octets[3] = octets[3].clamp(2, 254);

    let listener = std::net::TcpListener::bind((Ipv4Addr::from(octets), 0))?;
    listener.set_nonblocking(true)?;
    let address = listener.local_addr()?;
    let listener = TcpListener::from_std(listener)?;

    tokio::spawn(async move {
        if let Ok(Ok((connection, _))) = tokio::time::timeout(ACCEPT_TIMEOUT, listener.accept()).await {
            handler(connection);
        }
        drop(permit);
    });
    Ok(address)
}
