//! Socket-level load balancing. When a container connects or sends to the virtual address of a service, the destination
//! of its socket is replaced with the address of a replica, in its own network or behind the tunnel. No packet is
//! rewritten. A destination without an entry is not changed, so it reaches the forwarder at the virtual address.
//!
//! Addresses and ports are in network order, as in sockets. A change here needs a new [`LAYOUT`](crate::LAYOUT). The loader
//! also adopts the callers and the peers of an earlier layout, so it must be updated if their meaning changes.

use crate::{Plain, hash};

/// The number of network namespaces whose sockets are redirected; the kernel evicts the least recently used one. Cookies
/// are never reused, so the entry of a deleted namespace is harmless.
pub const CALLERS_MAX: u32 = 8192;
/// The number of service entries: one for each network of the service's project, and one more if it is `internal`.
pub const SERVICES_MAX: u32 = 8192;
/// The number of sockets whose requested destination is remembered.
pub const PEERS_MAX: u32 = 65_536;
/// The number of replicas in one entry. A service with more is left to the forwarder.
pub const REPLICAS_MAX: usize = 64;

/// In place of a network: the entry of an `internal` service, for the callers of all other projects.
pub const ANY_NETWORK: u32 = 0;
/// Set in a caller's network address, whose last bit is otherwise 0, if the caller is attached to the tunnel.
pub const ATTACHED: u32 = 1_u32.to_be();

/// In [`Replicas::flags`]: the forwarder receives the declared port, because it must count or divide the traffic.
pub const SHARED: u32 = 1;
/// In [`Replicas::flags`]: only [attached](ATTACHED) callers can reach all of the replicas.
pub const NEEDS_TUNNEL: u32 = 2;

/// A service as seen from one network.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
#[repr(C)]
pub struct Service {
    /// The address of the callers' network, or [`ANY_NETWORK`].
    pub network: u32,
    /// The virtual address.
    pub address: u32,
}

/// The destination of a socket or a datagram.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
#[repr(C)]
pub struct Remote {
    pub address: u32,
    /// The lower half is the port.
    pub port: u32,
}

/// The replicas that receive a service's connections directly.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(C)]
pub struct Replicas {
    /// The declared port, or 0. It is translated to the port of the replica; other ports are not translated.
    pub port: u32,
    /// [`SHARED`] and [`NEEDS_TUNNEL`].
    pub flags: u32,
    /// Unused elements at the end repeat the last [`cumulative_weight`](Replica::cumulative_weight).
    pub list: [Replica; REPLICAS_MAX],
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[repr(C)]
pub struct Replica {
    pub remote: Remote,
    /// The sum of its weight and those before it.
    pub cumulative_weight: u32,
}

/// A socket and the replica that was selected for it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
#[repr(C)]
pub struct Peer {
    pub socket: u64,
    pub replica: Remote,
}

// SAFETY: each is `repr(C)`, contains only integers, and has no padding: the sizes below are the sums of the fields.
unsafe impl Plain for Service {}
// SAFETY: as above.
unsafe impl Plain for Remote {}
// SAFETY: as above.
unsafe impl Plain for Replicas {}
// SAFETY: as above.
unsafe impl Plain for Peer {}

const _: () = {
    assert!(size_of::<Service>() == 2 * 4);
    assert!(size_of::<Remote>() == 2 * 4);
    assert!(size_of::<Replicas>() == 2 * 4 + REPLICAS_MAX * 3 * 4);
    assert!(size_of::<Peer>() == 8 + 8);
};

/// The maps that the selection reads.
pub trait Tables {
    /// The network address of the container in this namespace, possibly with [`ATTACHED`]; `None` if it is not Orca's.
    fn caller(&self, namespace: u64) -> Option<u32>;
    fn replicas(&self, service: &Service) -> Option<&Replicas>;
}

/// Selects the replica for a requested destination; `None` leaves the destination unchanged. While the replicas stay the
/// same, a socket always gets the same one, so that the datagrams of one flow stay together.
#[inline(always)]
pub fn select(tables: &impl Tables, namespace: u64, socket: impl Fn() -> u64, requested: Remote) -> Option<Remote> {
    let caller = tables.caller(namespace)?;
    let network = caller & !ATTACHED;
    let address = requested.address;
    let is_attached = caller & ATTACHED != 0;
    let replicas = match tables.replicas(&Service { network, address }) {
        Some(replicas) => replicas,
        None if is_attached => {
            let internal = tables.replicas(&Service { network: ANY_NETWORK, address })?;
            if requested.port != internal.port {
                return None;
            }
            internal
        }
        None => return None,
    };

    let is_declared = requested.port == replicas.port;
    if (is_declared && replicas.flags & SHARED != 0) || (!is_attached && replicas.flags & NEEDS_TUNNEL != 0) {
        return None;
    }

    let Remote { address, port } = replicas.pick(hash::mix(socket()) as u32)?.remote;
    Some(Remote { address, port: if is_declared { port } else { requested.port } })
}

impl Replicas {
    /// A weight of 0 counts as 1. Returns `None` if there are more than [`REPLICAS_MAX`] replicas.
    pub fn new(port: u16, flags: u32, weighted: impl IntoIterator<Item = (Remote, u16)>) -> Option<Replicas> {
        let mut list = [Replica::default(); REPLICAS_MAX];
        let mut cumulative_weight = 0;
        let mut slots = list.iter_mut();
        for (remote, weight) in weighted {
            cumulative_weight += u32::from(weight.max(1));
            *slots.next()? = Replica { remote, cumulative_weight };
        }
        slots.for_each(|unused| unused.cumulative_weight = cumulative_weight);
        Some(Replicas { port: port.to_be().into(), flags, list })
    }

    #[inline(always)]
    fn pick(&self, random: u32) -> Option<&Replica> {
        let total = self.list[REPLICAS_MAX - 1].cumulative_weight;
        // The high half of the product is uniform below `total`.
        let point = ((u64::from(random) * u64::from(total)) >> 32) as u32;
        self.list.iter().find(|replica| point < replica.cumulative_weight)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const SHOP: u32 = 0x0ae0_0100_u32.to_be();
    const BLOG: u32 = 0x0ae0_0200_u32.to_be();
    const DB: u32 = 100;

    /// The entry of `DB` for one network. A namespace's cookie is its entry in the map of callers, and 0 has none.
    struct FakeMaps(u32, Replicas);

    impl Tables for FakeMaps {
        fn caller(&self, namespace: u64) -> Option<u32> {
            (namespace != 0).then_some(namespace as u32)
        }

        fn replicas(&self, service: &Service) -> Option<&Replicas> {
            (*service == Service { network: self.0, address: DB }).then_some(&self.1)
        }
    }

    impl FakeMaps {
        /// Port 5432 is declared, and the only replica listens on port 5433 of address 7.
        fn new(network: u32, flags: u32) -> FakeMaps {
            FakeMaps(network, Replicas::new(5432, flags, [(remote(7, 5433), 1)]).unwrap())
        }

        fn connect(&self, caller: u32, port: u16) -> Option<Remote> {
            select(self, caller.into(), || 9, remote(DB, port))
        }
    }

    fn remote(address: u32, port: u16) -> Remote {
        Remote { address, port: port.to_be().into() }
    }

    #[test]
    fn callers_in_the_project_reach_every_port() {
        let maps = FakeMaps::new(SHOP, 0);
        for caller in [SHOP, SHOP | ATTACHED] {
            assert_eq!(maps.connect(caller, 5432), Some(remote(7, 5433)));
            assert_eq!(maps.connect(caller, 9187), Some(remote(7, 9187)));
            assert_eq!(select(&maps, caller.into(), || 9, remote(DB + 1, 5432)), None);
        }
        assert_eq!([BLOG, BLOG | ATTACHED, 0].map(|caller| maps.connect(caller, 5432)), [None; 3]);
        let without_port = FakeMaps(SHOP, Replicas::new(0, 0, [(remote(7, 0), 1)]).unwrap());
        assert_eq!(without_port.connect(SHOP, 9187), Some(remote(7, 9187)));
    }

    #[test]
    fn only_attached_callers_are_sent_through_the_tunnel() {
        let maps = FakeMaps::new(SHOP, NEEDS_TUNNEL);
        assert_eq!(maps.connect(SHOP | ATTACHED, 9187), Some(remote(7, 9187)));
        assert_eq!([5432, 9187].map(|port| maps.connect(SHOP, port)), [None; 2]);
    }

    #[test]
    fn other_projects_reach_only_the_declared_port_of_an_internal_service() {
        let maps = FakeMaps::new(ANY_NETWORK, NEEDS_TUNNEL);
        assert_eq!(maps.connect(BLOG | ATTACHED, 5432), Some(remote(7, 5433)));
        assert_eq!([5433, 9187].map(|port| maps.connect(BLOG | ATTACHED, port)), [None; 2]);
        assert_eq!([BLOG, 0].map(|caller| maps.connect(caller, 5432)), [None; 2]);
    }

    #[test]
    fn a_shared_port_and_a_service_without_replicas_are_left_to_the_forwarder() {
        let shared = FakeMaps::new(SHOP, SHARED);
        assert_eq!(shared.connect(SHOP, 5432), None);
        assert_eq!(shared.connect(SHOP, 81), Some(remote(7, 81)));
        assert_eq!(FakeMaps(SHOP, Replicas::new(80, 0, []).unwrap()).connect(SHOP, 80), None);
        let too_many = (0..=REPLICAS_MAX as u32).map(|address| (remote(address, 80), 1));
        assert_eq!(Replicas::new(80, 0, too_many), None);
    }

    proptest! {
        #[test]
        fn each_replica_gets_its_share(weights in prop::collection::vec(1..20_u16, 1..=REPLICAS_MAX)) {
            let weighted = (0..).zip(&weights).map(|(address, weight)| (remote(address, 80), *weight));
            let maps = FakeMaps(SHOP, Replicas::new(80, 0, weighted).unwrap());
            let mut counts = vec![0_u32; weights.len()];
            const SOCKETS: u32 = 20_000;
            for socket in 0..SOCKETS {
                let selected = select(&maps, SHOP.into(), || socket.into(), remote(DB, 80)).unwrap();
                counts[selected.address as usize] += 1;
            }
            let total: u32 = weights.iter().copied().map(u32::from).sum();
            for (count, weight) in counts.into_iter().zip(weights) {
                let share = f64::from(weight) / f64::from(total);
                let mean = share * f64::from(SOCKETS);
                let deviation = mean.sqrt();
                prop_assert!((f64::from(count) - mean).abs() < 7.0 * deviation + 1.0, "{count} instead of {mean}");
            }
        }
    }
}
