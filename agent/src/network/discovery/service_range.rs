//! Opens the service range (`service_cidr`, the virtual addresses of services) on this node: adds its route, checks
//! that no other Orca server uses it, and starts the listeners.

use std::io;
use std::net::Ipv4Addr;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::sync::Arc;

use ipnet::Ipv4Net;
use orca_dataplane::l4::lookup::Lookup;
use orca_model::network;
use orca_wire::cause::error_chain;
use tracing::warn;

use super::virtual_port::{Listeners, SteeringUnavailable};
use super::{DiscoveryError, DiscoveryState, route};
use crate::docker::listening;

/// A range that this node serves until the value is dropped.
#[derive(Debug)]
pub struct ServiceRange {
    pub range: Ipv4Net,
    /// Whether eBPF was disabled when the range was opened.
    pub is_ebpf_disabled: bool,
    pub listeners: Listeners,
}

impl ServiceRange {
    /// Opens the range, or changes the listeners of `previous` after eBPF was enabled or disabled. The new listeners are ready
    /// before the previous ones close. Also returns the reason if the `sk_lookup` program was considered and is not used.
    pub async fn new(
        range: Ipv4Net,
        previous: Option<ServiceRange>,
        state: &Arc<DiscoveryState>,
    ) -> (Result<ServiceRange, DiscoveryError>, Option<SteeringUnavailable>) {
        let is_ebpf_disabled = state.switch.is_ebpf_disabled();
        let pins = state.switch.direct_connection_pins();
        let previous = previous.filter(|previous| previous.range == range);
        let _lock = match previous.is_none().then(|| claim(range, state)).transpose() {
            Ok(lock) => lock,
            Err(error) => {
                remove_lookup_program(state);
                return (Err(error), None);
            }
        };

        let steered = match is_ebpf_disabled {
            true => Err(SteeringUnavailable::Disabled),
            false => Listeners::steer(range, pins.clone(), state).await,
        };
        let (listeners, steering_failure) = match (steered, previous) {
            (Ok(listeners), _) => (Ok(listeners), None),
            (Err(reason), Some(previous)) if !previous.listeners.is_steered() => (Ok(previous.listeners), Some(reason)),
            (Err(reason), _previous) => {
                let mut listeners =
                    Listeners::bind(range, state).await.map_err(|source| DiscoveryError::from_io(range, source));
                if let Ok(listeners) = &mut listeners {
                    let tables = Arc::clone(&state.tables.borrow());
                    listeners.apply(range, &tables, state);
                }
                remove_lookup_program(state);
                (listeners, Some(reason))
            }
        };

        if let Err(error) = Lookup::remove_abandoned(&pins, range) {
            warn!(%error, %range, "cannot remove the eBPF program that another data directory left for the range");
        }

        (listeners.map(|listeners| ServiceRange { range, is_ebpf_disabled, listeners }), steering_failure)
    }
}

/// Removes the program of an earlier process, which refuses all traffic to its range.
pub fn remove_lookup_program(state: &DiscoveryState) {
    match Lookup::remove(&state.switch.direct_connection_pins()) {
        // An unprivileged process cannot even see whether there is one.
        Err(error) if error.kind() != io::ErrorKind::PermissionDenied => {
            warn!(error = error_chain(&error), "cannot remove the eBPF program for service addresses");
        }
        Ok(()) | Err(_) => {}
    }
}

/// Makes the range local and checks that it is free. The returned socket excludes other servers until this one listens.
fn claim(range: Ipv4Net, state: &DiscoveryState) -> Result<UnixDatagram, DiscoveryError> {
    // Loopback addresses are already local.
    if !range.network().is_loopback() {
        if let Some(existing_route) = route::overlapping_route(range) {
            return Err(DiscoveryError::Overlap { range, existing_route });
        }
        route::make_local(range).map_err(|source| DiscoveryError::from_io(range, source))?;
    }

    let resolver = network::resolver(range);
    let lock = match state.is_successor {
        true => UnixDatagram::unbound(),
        false => SocketAddr::from_abstract_name(format!("orca-names-{resolver}"))
            .and_then(|name| UnixDatagram::bind_addr(&name)),
    };
    let lock = lock.map_err(|source| DiscoveryError::from_io(range, source))?;

    if !state.is_successor && has_listener(resolver, state) {
        return Err(DiscoveryError::Taken(resolver));
    }

    Ok(lock)
}

/// A server that serves a range listens on the resolver's address, with or without the `sk_lookup` program. The sockets
/// that this process has inherited do not count.
fn has_listener(resolver: Ipv4Addr, state: &DiscoveryState) -> bool {
    let table = std::fs::read_to_string("/proc/thread-self/net/tcp").unwrap_or_default();
    listening::parse_listening_addresses(&table)
        .any(|listener| listener.ip() == resolver && !state.sockets.contains(listener))
}
