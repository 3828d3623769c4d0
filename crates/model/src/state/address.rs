//! The virtual addresses of services, stored as offsets into the [range](crate::network).

use super::State;
use crate::collections::SortedSet;
use crate::id::ServiceName;
use crate::network::FIRST_SERVICE_OFFSET;

impl State {
    /// Gives every service that has no address the lowest free one.
    pub fn allocate_addresses(&mut self) {
        let unassigned = self.services.iter().filter(|(_, deployed)| deployed.address_index.is_none());
        let names: Vec<ServiceName> = unassigned.map(|(name, _)| name.clone()).collect();
        if names.is_empty() {
            return;
        }

        let taken: SortedSet<u32> = self.services.values().filter_map(|deployed| deployed.address_index).collect();
        let mut free = (FIRST_SERVICE_OFFSET..).filter(|index| !taken.contains(index));
        for name in names {
            if let Some(deployed) = self.services.get_mut(&name) {
                deployed.address_index = free.next();
            }
        }
    }
}
