//! Steers TCP connections and UDP datagrams for virtual addresses to sockets of this process, with an `sk_lookup` program.
//! The sockets are not bound to the ports of services, so host processes can use those ports on all addresses.
//!
//! Each process loads its own program and tables. The link is pinned, so the program stays attached after the process exits.
//! It then has no sockets and refuses all traffic to the range, which would otherwise reach wildcard listeners of the host.
//! The next process replaces the pin. A process also keeps its own link open: it serves again if its successor fails.
//!
//! The pin is in a subdirectory of the [direct connection](super::direct) pins. Earlier versions remove subdirectories that
//! they do not know, so a downgrade does not leave the range blocked.

use std::fs::{self, File};
use std::io;
use std::net::Ipv4Addr;
use std::os::fd::BorrowedFd;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use aya::EbpfLoader;
use aya::maps::{Array, HashMap, MapData, MapError, SockMap};
use aya::programs::SkLookup;
use aya::programs::links::{FdLink, PinnedLink};
use ipnet::Ipv4Net;
use orca_ebpf::lookup::{self, ANY_PORT};
use orca_model::collections::SortedMap;

use super::direct::{LOOKUP_PINS, OBJECT};
use super::pins::{Pins, ignore_missing};
use super::{Unavailable, load_error, map_error, rejection_error};

/// An attached program. Dropping it leaves the program attached; [`Lookup::remove`] unpins it.
pub struct Lookup {
    table: HashMap<MapData, u64, u32>,
    destinations: SortedMap<Destination, Listener>,
    _link: PinnedLink,
}

/// A virtual address, and one port or all ports of it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Destination {
    pub address: Ipv4Addr,
    /// `None` matches every port that has no destination of its own.
    pub port: Option<u16>,
}

/// The receiver of a destination's traffic.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Listener {
    Resolver,
    Forwarder,
}

/// The sockets of a listener. Both must be bound, to any port, and the TCP socket must be listening.
#[derive(Debug, Clone, Copy)]
pub struct Sockets<'a> {
    pub listener: Listener,
    pub tcp: BorrowedFd<'a>,
    pub udp: BorrowedFd<'a>,
}

impl std::fmt::Debug for Lookup {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Lookup").field("destinations", &self.destinations).finish_non_exhaustive()
    }
}

impl Lookup {
    /// Attaches the program to the network namespace of this thread. Traffic to other destinations in `range` is refused.
    pub fn attach(
        pins: &Path,
        range: Ipv4Net,
        sockets: &[Sockets<'_>],
        destinations: SortedMap<Destination, Listener>,
    ) -> Result<Lookup, Unavailable> {
        // Mounts the BPF file system if necessary.
        Pins::open(pins)?;
        // The object also has the tables of direct connections, which are large and are not used here.
        let loaded = EbpfLoader::new().map_max_entries("CALLERS", 1).map_max_entries("PEERS", 1).load(OBJECT);
        let mut object = loaded.map_err(map_error)?;

        let mut map = |name| object.take_map(name).expect("the object has all tables");
        let mut bounds: Array<_, [u32; 2]> = map("RANGE").try_into().map_err(rejection_error)?;
        let mut socket_table: SockMap<_> = map("SOCKETS").try_into().map_err(rejection_error)?;
        let mut table: HashMap<_, u64, u32> = map("DESTINATIONS").try_into().map_err(rejection_error)?;

        bounds.set(0, [range.network(), range.broadcast()].map(u32::from), 0).map_err(rejection_error)?;
        for Sockets { listener, tcp, udp } in sockets {
            socket_table.set(lookup::socket(*listener as u32, false), tcp, 0).map_err(rejection_error)?;
            socket_table.set(lookup::socket(*listener as u32, true), udp, 0).map_err(rejection_error)?;
        }
        for (destination, listener) in &destinations {
            table.insert(destination.key(), *listener as u32, 0).map_err(rejection_error)?;
        }

        let program = object.program_mut("steer").expect("the object has the program");
        let program: &mut SkLookup = program.try_into().expect("it is an sk_lookup program");
        program.load().map_err(load_error)?;

        let namespace = File::open("/proc/thread-self/ns/net").map_err(rejection_error)?;
        let link = program.attach(namespace).and_then(|link| program.take_link(link)).map_err(rejection_error)?;
        let link = pin(link.into(), &pins.join(LOOKUP_PINS), range).map_err(rejection_error)?;
        Ok(Lookup { table, destinations, _link: link })
    }

    /// Replaces the set of destinations. After an error, calling it again completes the change.
    pub fn apply(&mut self, desired: &SortedMap<Destination, Listener>) -> Result<(), MapError> {
        for (destination, listener) in desired {
            if self.destinations.get(destination) != Some(listener) {
                self.table.insert(destination.key(), *listener as u32, 0)?;
                self.destinations.insert(*destination, *listener);
            }
        }

        let removed: Vec<_> = self.destinations.keys().filter(|known| !desired.contains_key(known)).copied().collect();
        for destination in removed {
            self.table.remove(&destination.key())?;
            self.destinations.remove(&destination);
        }
        Ok(())
    }

    /// Whether the kernel steers traffic for this destination.
    pub fn contains(&self, destination: &Destination) -> bool {
        self.destinations.contains_key(destination)
    }

    /// Unpins the program of this node. It is detached when no process has a [`Lookup`] for it.
    pub fn remove(pins: &Path) -> io::Result<()> {
        ignore_missing(fs::remove_dir_all(pins.join(LOOKUP_PINS)))
    }

    /// Unpins the programs that Orca instances with other data directories have left for this range. No other running
    /// process may serve the range.
    pub fn remove_abandoned(pins: &Path, range: Ipv4Net) -> io::Result<()> {
        let Some(Ok(nodes)) = pins.parent().map(fs::read_dir) else { return Ok(()) };
        let name = pin_name(range)?;
        for node in nodes {
            let node = node?.path();
            if node != pins {
                ignore_missing(fs::remove_file(node.join(LOOKUP_PINS).join(&name)))?;
            }
        }
        Ok(())
    }
}

impl Destination {
    fn key(self) -> u64 {
        lookup::destination(self.address.into(), self.port.unwrap_or(ANY_PORT))
    }
}

/// Pins the link in place of all others in the directory. One program is pinned at every moment.
fn pin(link: FdLink, directory: &Path, range: Ipv4Net) -> io::Result<PinnedLink> {
    let path = directory.join(pin_name(range)?);
    let new = directory.join("new");
    fs::create_dir_all(directory)?;
    ignore_missing(fs::remove_file(&new))?;
    let link = link.pin(&new).map_err(io::Error::other)?;
    fs::rename(new, &path)?;

    for entry in fs::read_dir(directory)? {
        let other = entry?.path();
        if other != path {
            ignore_missing(fs::remove_file(other))?;
        }
    }
    Ok(link)
}

/// Identifies the network namespace and the range. The BPF file system allows no dots in names.
fn pin_name(range: Ipv4Net) -> io::Result<PathBuf> {
    let namespace = fs::metadata("/proc/thread-self/ns/net")?.ino();
    Ok(format!("steer-at-{namespace}-{:08x}-{}", u32::from(range.network()), range.prefix_len()).into())
}
