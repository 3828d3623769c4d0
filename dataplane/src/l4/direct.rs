//! Direct connections between containers. [`Direct`] loads programs that intercept `connect` and fills their maps, so
//! that the virtual address of a service resolves to a replica in the caller's own network or behind the tunnel. The
//! programs keep working while this process is down, including for new connections.
//!
//! The programs are attached to the root cgroup, so they run for every socket on the host. They act only on sockets in
//! [admitted](Direct::admit) network namespaces. Unlike the userspace forwarder, they do not retry a refused connection
//! on another replica: the maps contain only ready replicas, and callers are expected to reconnect.

use std::fs::{self, File};
use std::io;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::path::{Path, PathBuf};

use aya::Ebpf;
use aya::maps::{HashMap, MapData, MapError};
use aya::programs::CgroupSockAddr;
use orca_ebpf::direct::{
    ANY_NETWORK, ATTACHED, CALLERS_MAX, NEEDS_TUNNEL, PEERS_MAX, Peer, Remote, Replicas, SERVICES_MAX, SHARED,
};
use orca_model::collections::SortedMap;

use super::namespace::{cgroup_root, namespace_cookie, run_in};
use super::pins::Pins;
use super::tables::{Layout, Raw, wait_for_running_programs};
use super::{Unavailable, load, load_error, rejection_error};

/// The programs, as `cargo xtask ebpf` built them.
pub(super) static OBJECT: &[u8] = aya::include_bytes_aligned!("direct.o");
const PROGRAMS: [&str; 7] =
    ["connect4", "connect6", "sendmsg4", "recvmsg4", "recvmsg6", "getpeername4", "getpeername6"];
const LAYOUTS: [Layout; 3] = [
    ("CALLERS", 8, 4, CALLERS_MAX),
    ("REPLICAS", size_of::<Key>(), size_of::<Replicas>(), SERVICES_MAX),
    ("PEERS", size_of::<Peer>(), size_of::<Remote>(), PEERS_MAX),
];
/// The maps that are taken over from an earlier version of the map layout. Without them, running containers would lose
/// their admission, and connected UDP sockets would receive from an address that they did not connect to.
const INHERITED_MAPS: [&str; 2] = ["CALLERS", "PEERS"];
/// The earlier layout in which those maps have the same format and meaning.
const INHERITED_LAYOUT: u32 = 2;

/// The subdirectory of the pins that belongs to the [socket lookup](super::lookup) program.
pub(super) const LOOKUP_PINS: &str = "lookup";

type Key = orca_ebpf::direct::Service;

/// The loaded eBPF programs and the only writer of their maps. Dropping it does not affect sockets.
pub struct Direct {
    callers: HashMap<MapData, u64, u32>,
    services: HashMap<MapData, Raw<Key>, Raw<Replicas>>,
    contents: SortedMap<Key, Replicas>,
    pins: Pins,
    _programs: Ebpf,
}

/// A service as the containers of one network see it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Service {
    /// The address of the callers' network, or [`Service::OTHER_PROJECTS`].
    pub network: Ipv4Addr,
    /// The virtual address and the declared port, which is 0 if the service has none.
    pub address: SocketAddrV4,
    /// Whether connections to the declared port go to the userspace forwarder, which counts or divides them.
    pub is_shared: bool,
    /// Whether the entry applies only to callers that are [attached](Direct::admit_attached) to the tunnel.
    pub needs_tunnel: bool,
    /// The ready replicas, with their weights.
    pub replicas: Vec<(SocketAddrV4, u16)>,
}

impl Service {
    /// A placeholder network for callers that are attached to the tunnel and whose network has no entry for the
    /// service. They reach only its declared port.
    pub const OTHER_PROJECTS: Ipv4Addr = Ipv4Addr::from_bits(ANY_NETWORK);
}

impl std::fmt::Debug for Direct {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Direct").field("pins", &self.pins).finish_non_exhaustive()
    }
}

impl Direct {
    /// Adopts the state that an earlier process left in this pin directory, or creates it.
    pub fn open(pins: &Path) -> Result<Direct, Unavailable> {
        namespace_cookie()
            .map_err(|source| Unavailable::Unsupported { feature: "SO_NETNS_COOKIE (Linux 5.14)", source })?;
        let root = cgroup_root()?;

        let pins = Pins::open(pins)?;
        pins.inherit(INHERITED_LAYOUT, INHERITED_MAPS).map_err(rejection_error)?;
        let mut programs = load(&pins, OBJECT, &LAYOUTS)?;

        let mut map = |name| programs.take_map(name).expect("the object has all tables");
        let callers = map("CALLERS").try_into().map_err(rejection_error)?;
        let services: HashMap<_, Raw<Key>, Raw<Replicas>> = map("REPLICAS").try_into().map_err(rejection_error)?;
        let contents = services.iter().map(|entry| entry.map(|(Raw(key), Raw(replicas))| (key, replicas)));
        let contents = contents.collect::<Result<_, MapError>>().map_err(rejection_error)?;

        for name in PROGRAMS {
            let program = programs.program_mut(name).expect("the object contains the program");
            let program: &mut CgroupSockAddr = program.try_into().expect("the program has this type");
            program.load().map_err(load_error)?;
            pins.attach_to_sockets(name, &root, program).map_err(rejection_error)?;
        }

        Ok(Direct { callers, services, contents, pins, _programs: programs })
    }

    /// Replaces the contents of the maps. After it returns, no program uses the old contents.
    pub fn apply(&mut self, services: &[Service]) -> Result<(), MapError> {
        let desired: SortedMap<Key, Replicas> = services.iter().filter_map(map_entry).collect();
        if self.contents != desired {
            for (key, replicas) in &desired {
                if self.contents.get(key) != Some(replicas) {
                    self.services.insert(Raw(*key), Raw(*replicas), 0)?;
                    self.contents.insert(*key, *replicas);
                }
            }

            let removed_keys: Vec<Key> =
                self.contents.keys().filter(|key| !desired.contains_key(key)).copied().collect();
            for key in removed_keys {
                self.services.remove(&Raw(key))?;
                self.contents.remove(&key);
            }
            wait_for_running_programs();
        }

        // The pins of other versions are no longer needed.
        let current_directory = self.pins.path("");
        let all_directories = current_directory.parent().map(directories).unwrap_or_default();
        all_directories
            .iter()
            .filter(|other| **other != current_directory)
            .try_for_each(fs::remove_dir_all)
            .map_err(MapError::IoError)
    }

    /// Enables direct connections for processes in this network namespace, which must belong to a container.
    pub fn admit(&mut self, namespace: File, network: Ipv4Addr) -> io::Result<()> {
        self.add_caller(namespace, to_network_order(network))
    }

    /// As [`admit`](Direct::admit), for a container that is attached to the tunnel.
    pub fn admit_attached(&mut self, namespace: File, network: Ipv4Addr) -> io::Result<()> {
        self.add_caller(namespace, to_network_order(network) | ATTACHED)
    }

    fn add_caller(&mut self, namespace: File, caller: u32) -> io::Result<()> {
        let container_cookie = run_in(&namespace, namespace_cookie)?;
        if container_cookie == namespace_cookie()? {
            return Err(io::Error::other("the container uses the host's network namespace"));
        }
        self.callers.insert(container_cookie, caller, 0).map_err(io::Error::other)
    }

    /// Whether a process has left programs for direct connections under these pins.
    pub fn is_pinned(pins: &Path) -> bool {
        directories(pins).iter().any(|directory| fs::read_dir(directory).is_ok_and(|mut files| files.next().is_some()))
    }

    /// Removes the programs for direct connections, and keeps the [socket lookup](super::lookup) program.
    pub fn detach(pins: &Path) -> io::Result<()> {
        directories(pins).iter().try_for_each(fs::remove_dir_all)?;
        match fs::remove_dir(pins) {
            Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::DirectoryNotEmpty) => Ok(()),
            removed => removed,
        }
    }

    /// Removes all kernel objects under these pins, including the socket lookup program.
    pub fn remove(pins: &Path) -> io::Result<()> {
        Pins::remove(pins, |_| {})
    }
}

/// The pin directories of all table layouts and network namespaces.
fn directories(pins: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(pins).into_iter().flatten().flatten();
    entries.filter(|entry| entry.file_name() != LOOKUP_PINS).map(|entry| entry.path()).collect()
}

/// The map entry of a service. Returns `None` if the service has more replicas than an entry can hold.
fn map_entry(service: &Service) -> Option<(Key, Replicas)> {
    let replicas = service.replicas.iter().map(|(address, weight)| (to_remote(address), *weight));
    let flags = (u32::from(service.is_shared) * SHARED) | (u32::from(service.needs_tunnel) * NEEDS_TUNNEL);
    let replicas = Replicas::new(service.address.port(), flags, replicas)?;

    let key = Key { network: to_network_order(service.network), address: to_network_order(*service.address.ip()) };
    Some((key, replicas))
}

fn to_remote(address: &SocketAddrV4) -> Remote {
    Remote { address: to_network_order(*address.ip()), port: address.port().to_be().into() }
}

fn to_network_order(address: Ipv4Addr) -> u32 {
    u32::from(address).to_be()
}
