//! Records the phases of a service's [sleep](crate::plan::sleep).

use orca_model::command::{CommandDetail, Refusal};
use orca_model::event::EventKind;
use orca_model::id::{Generation, ServiceName};
use orca_model::state::sleep::{Sleep, SleepPhase};

use crate::state_change::StateChange;

impl StateChange<'_> {
    pub(super) fn set_sleep(&mut self, service: &ServiceName, phase: Option<SleepPhase>) -> Option<()> {
        let since = self.at;
        let generation = Generation(self.state.generation.0 + 1);
        let current_nodes = self.state.placements_of(service).map(|(_, placement)| placement.node).collect();

        let deployed = self.state.services.get_mut(service)?;
        let previous = deployed.sleep.take();
        let was_asleep = previous.as_ref().is_some_and(|sleep| sleep.phase == SleepPhase::Asleep);
        let nodes = previous.map_or(current_nodes, |sleep| sleep.nodes);
        deployed.sleep = phase.map(|phase| Box::new(Sleep { phase, since, generation, nodes }));

        match phase {
            Some(SleepPhase::Asleep) => {
                self.emit(EventKind::Scaled, Some(service), "sleeps, because it is idle".to_owned())
            }
            Some(SleepPhase::Waking) if was_asleep => {
                self.emit(EventKind::Scaled, Some(service), "wakes up".to_owned())
            }
            Some(SleepPhase::Pending | SleepPhase::Waking) | None => {}
        }
        Some(())
    }

    pub(super) fn wake(&mut self, service: &ServiceName) -> Result<Option<CommandDetail>, Refusal> {
        let deployed = self.state.services.get(service).ok_or_else(|| Refusal::NoService(service.clone()))?;
        if !matches!(deployed.sleep_phase(), Some(SleepPhase::Pending | SleepPhase::Asleep)) {
            return Ok(None);
        }
        Ok(self.set_sleep(service, Some(SleepPhase::Waking)).map(|()| CommandDetail::None))
    }
}
