//! Opening the service range on this node: the route, the check that no other Orca server uses the range, and the listeners.

use std::io;
use std::net::Ipv4Addr;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::sync::Arc;

use ipnet::Ipv4Net;
use orca_dataplane::l4::lookup::Lookup;
use orca_model::network;
use orca_wire::cause::chain;
use tracing::warn;

use super::virtual_port::{Listeners, NotSteered};
use super::{DiscoveryError, DiscoveryState, route};
use crate::docker::listening;

/// A range that this node serves until the value is dropped.
#[derive(Debug)]
pub struct ServiceRange {
    pub range: Ipv4Net,
    /// Whether eBPF was disabled when the range was opened.
    pub is_off: bool,
    pub listeners: Listeners,
}

impl ServiceRange {
    /// Opens the range, or changes the listeners of `previous` after eBPF was enabled or disabled. The new listeners are ready
    /// before the previous ones close. Also returns the reason if the `sk_lookup` program was considered and is not used.
    pub async fn new(
        range: Ipv4Net,
        previous: Option<ServiceRange>,
        world: &Arc<DiscoveryState>,
    ) -> (Result<ServiceRange, DiscoveryError>, Option<NotSteered>) {
        let (is_off, pins) = (world.switch.is_off(), world.switch.pins_of_containers());
        let previous = previous.filter(|previous| previous.range == range);
        let _lock = match previous.is_none().then(|| claim(range, world)).transpose() {
            Ok(lock) => lock,
            Err(fault) => {
                unpin(world);
                return (Err(fault), None);
            }
        };
        let steered = match is_off {
            true => Err(NotSteered::Disabled),
            false => Listeners::steer(range, pins.clone(), world).await,
        };
        let (listeners, not_steered) = match (steered, previous) {
            (Ok(listeners), _) => (Ok(listeners), None),
            (Err(why), Some(previous)) if !previous.listeners.is_steered() => (Ok(previous.listeners), Some(why)),
            (Err(why), _previous) => {
                let mut listeners =
                    Listeners::bind(range, world).await.map_err(|source| DiscoveryError::of(range, source));
                if let Ok(listeners) = &mut listeners {
                    let tables = Arc::clone(&world.tables.borrow());
                    listeners.follow(range, &tables, world);
                }
                unpin(world);
                (listeners, Some(why))
            }
        };
        if let Err(error) = Lookup::remove_abandoned(&pins, range) {
            warn!(%error, %range, "cannot remove the eBPF program that another data directory left for the range");
        }
        (listeners.map(|listeners| ServiceRange { range, is_off, listeners }), not_steered)
    }
}

/// Removes the program of an earlier process, which refuses all traffic to its range.
pub fn unpin(world: &DiscoveryState) {
    match Lookup::remove(&world.switch.pins_of_containers()) {
        // An unprivileged process cannot even see whether there is one.
        Err(error) if error.kind() != io::ErrorKind::PermissionDenied => {
            warn!(error = chain(&error), "cannot remove the eBPF program for service addresses");
        }
        Ok(()) | Err(_) => {}
    }
}

/// Makes the range local and checks that it is free. The returned socket excludes other servers until this one listens.
fn claim(range: Ipv4Net, world: &DiscoveryState) -> Result<UnixDatagram, DiscoveryError> {
    // Loopback addresses are already local.
    if !range.network().is_loopback() {
        if let Some(taken) = route::overlapping(range) {
            return Err(DiscoveryError::Overlap { range, taken });
        }
        route::make_local(range).map_err(|source| DiscoveryError::of(range, source))?;
    }
    let resolver = network::resolver(range);
    let lock = match world.is_successor {
        true => UnixDatagram::unbound(),
        false => SocketAddr::from_abstract_name(format!("orca-names-{resolver}"))
            .and_then(|name| UnixDatagram::bind_addr(&name)),
    };
    let lock = lock.map_err(|source| DiscoveryError::of(range, source))?;
    if !world.is_successor && has_listener(resolver, world) {
        return Err(DiscoveryError::Taken(resolver));
    }
    Ok(lock)
}

/// A server that serves a range listens on the resolver's address, with or without the `sk_lookup` program. The sockets
/// that this process has inherited do not count.
fn has_listener(resolver: Ipv4Addr, world: &DiscoveryState) -> bool {
    let table = std::fs::read_to_string("/proc/thread-self/net/tcp").unwrap_or_default();
    listening::listening(&table).any(|listener| listener.ip() == resolver && !world.sockets.contains(listener))
}
