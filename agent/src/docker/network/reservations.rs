//! Keeps a network from being removed, and an address from being assigned again, while Docker creates the container that
//! will have them. Several containers can then be created at the same time.

use std::net::Ipv4Addr;
use std::sync::{Arc, Weak};

#[derive(Debug, Default)]
pub(crate) struct Reservations(Vec<Weak<Reservation>>);

#[derive(Debug)]
pub(crate) struct Reservation {
    network: String,
    /// [`None`] if Docker assigns it.
    address: Option<Ipv4Addr>,
}

impl Reservations {
    /// The reservation ends when the result is dropped.
    pub(crate) fn add(&mut self, network: &str, address: Option<Ipv4Addr>) -> Arc<Reservation> {
        let reservation = Arc::new(Reservation { network: network.to_owned(), address });
        self.0.retain(|other| other.strong_count() > 0);
        self.0.push(Arc::downgrade(&reservation));
        reservation
    }

    /// The address of each reservation in a network. Call it before listing the network's containers: in the other order,
    /// a container that is created in between is in neither result.
    pub(super) fn in_network(&self, network: &str) -> Vec<Option<Ipv4Addr>> {
        let current = self.0.iter().filter_map(Weak::upgrade);
        current.filter(|reservation| reservation.network == network).map(|reservation| reservation.address).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reservation_applies_to_its_network_until_it_is_dropped() {
        let address = Some(Ipv4Addr::new(10, 224, 7, 2));
        let mut reservations = Reservations::default();
        let first = reservations.add("shop", address);
        let _others = [reservations.add("shop", None), reservations.add("blog", None)];
        assert_eq!(reservations.in_network("shop"), [address, None]);

        drop(first);
        assert_eq!(reservations.in_network("shop"), [None]);
    }
}
