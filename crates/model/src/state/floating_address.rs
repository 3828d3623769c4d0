//! Queries on the floating address.

use crate::floating_address::{FloatingAssignment, FloatingSettings};
use crate::id::NodeId;
use crate::state::State;

impl State {
    /// The settings in effect. A rehearsal has none, because the address belongs to the original cluster.
    pub fn floating_settings(&self) -> Option<&FloatingSettings> {
        self.settings.floating_address.as_deref().filter(|_| !self.recovery.is_rehearsal)
    }

    pub fn floating_assignment(&self, node: NodeId) -> Option<FloatingAssignment> {
        let settings = self.floating_settings()?;
        let record = &self.floating_address;

        Some(FloatingAssignment {
            addresses: settings.addresses.clone(),
            interface: settings.interface.clone(),
            is_routed: settings.program.is_some(),
            was_active: record.was_active && record.addresses == settings.addresses,
            role: record.role_of(node),
        })
    }
}
