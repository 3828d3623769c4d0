//! Loads the programs of the short path, and changes their maps.

use std::net::SocketAddrV4;
use std::os::fd::AsRawFd as _;

use aya::Ebpf;
use aya::maps::{HashMap, MapData, MapError, SockHash};
use aya::programs::{CgroupAttachMode, SkMsg, SockOps};
use orca_ebpf::short_path::{Connection, endpoint, replica_key};
use parking_lot::Mutex;
use tokio::net::TcpStream;

use crate::l4::namespace::cgroup_root;
use crate::l4::tables::Raw;
use crate::l4::unavailable::{Unavailable, load_error, map_error, rejection_error};

/// The programs, as `cargo xtask ebpf` built them.
static OBJECT: &[u8] = aya::include_bytes_aligned!("short_path.o");
/// The flag of an update that must not replace an element.
const BPF_NOEXIST: u64 = 1;

/// Dropping it detaches the programs, and discards the redirected data that has not been read.
pub struct Programs {
    connections: Mutex<HashMap<MapData, u64, Raw<Connection>>>,
    sockets: Mutex<SockHash<MapData, u64>>,
    _object: Ebpf,
}

impl std::fmt::Debug for Programs {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Programs").finish_non_exhaustive()
    }
}

impl Programs {
    pub fn load() -> Result<Programs, Unavailable> {
        let mut object = Ebpf::load(OBJECT).map_err(map_error)?;
        let [connections, sockets] =
            ["CONNECTIONS", "SOCKETS"].map(|name| object.take_map(name).expect("the object has all tables"));
        let connections: HashMap<_, _, _> = connections.try_into().map_err(rejection_error)?;
        let sockets: SockHash<_, _> = sockets.try_into().map_err(rejection_error)?;

        let redirect = object.program_mut("redirect").expect("the object has the program");
        let redirect: &mut SkMsg = redirect.try_into().expect("it is an sk_msg program");
        redirect.load().map_err(load_error)?;
        redirect.attach(sockets.fd()).map_err(rejection_error)?;

        let pair = object.program_mut("pair").expect("the object has the program");
        let pair: &mut SockOps = pair.try_into().expect("it is a sock_ops program");
        pair.load().map_err(load_error)?;
        pair.attach(cgroup_root()?, CgroupAttachMode::Single).map_err(rejection_error)?;

        Ok(Programs { connections: Mutex::new(connections), sockets: Mutex::new(sockets), _object: object })
    }

    /// Announces a connection before it is opened. It fails while an earlier connection from that address is known.
    pub fn add_connection(&self, proxy: SocketAddrV4, replica: SocketAddrV4, namespace: u64) -> Result<(), MapError> {
        let connection = Connection { replica: key(replica), namespace, ..Connection::default() };
        self.connections.lock().insert(key(proxy), Raw(connection), BPF_NOEXIST)
    }

    pub fn add_proxy_socket(&self, proxy: SocketAddrV4, socket: &TcpStream) -> Result<(), MapError> {
        self.sockets.lock().insert(key(proxy), socket.as_raw_fd(), BPF_NOEXIST)
    }

    pub fn connection(&self, proxy: SocketAddrV4) -> Option<Connection> {
        self.connections.lock().get(&key(proxy), 0).ok().map(|Raw(connection)| connection)
    }

    /// Returns both sockets to TCP, and discards the redirected data that they have not read.
    pub fn remove_connection(&self, proxy: SocketAddrV4) {
        for socket in [replica_key(key(proxy)), key(proxy)] {
            // The kernel has removed a socket that was closed.
            let _ = self.sockets.lock().remove(&socket);
        }
        // This comes last, because it frees the keys for another connection. It fails only for an unknown one.
        let _ = self.connections.lock().remove(&key(proxy));
    }
}

fn key(address: SocketAddrV4) -> u64 {
    endpoint(address.ip().to_bits(), address.port())
}
