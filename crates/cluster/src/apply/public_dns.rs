//! Stores the address records that the leader has read from a DNS provider.

use orca_model::command::CommandDetail;
use orca_model::event::EventKind;
use orca_model::state::public_dns::PublicDnsUpdate;

use crate::state_change::StateChange;

impl StateChange<'_> {
    /// Also deletes the records of the names and types that are no longer configured.
    pub(super) fn update_public_dns(&mut self, update: PublicDnsUpdate) -> Option<CommandDetail> {
        let PublicDnsUpdate { name, record_type, records, event_text } = update;
        let settings = self.state.settings.public_dns.clone().unwrap_or_default();

        self.state.public_dns.entry(name).or_default().insert(record_type, records);
        self.state.public_dns.retain(|name, types| {
            types.retain(|record_type, _| settings.types.contains(record_type));
            settings.names.contains(name)
        });

        if let Some(text) = event_text {
            self.emit(EventKind::PublicAddressChanged, None, text);
        }
        Some(CommandDetail::None)
    }
}
