//! What the code that applies a command works with. Each feature adds its methods to [`StateChange`], and
//! [`apply`](crate::apply) calls them.

use orca_model::command::{CommandResult, Entry, Refusal};
use orca_model::event::text::ChangeText;
use orca_model::event::{self, Actor, Event, EventKind};
use orca_model::id::{ReplicaId, ServiceName};
use orca_model::state::{Rollout, State};
use orca_model::time::Timestamp;

/// The application of one command to the state. Collects the resulting events.
pub(crate) struct StateChange<'a> {
    pub state: &'a mut State,
    /// The index of the entry in the log.
    pub index: u64,
    /// The time of the entry. See [`StateChange::wall_time`] for the time that users see.
    pub at: Timestamp,
    pub actor: Actor,
    /// Copied from the entry into each event, like `actor`.
    pub source: Option<String>,
    /// The number of events emitted so far, which orders the events of one entry.
    pub events: u32,
}

/// Adds `apply` to the model's [`State`].
pub trait Apply {
    /// Applies the entry at this index of the log.
    fn apply(&mut self, index: u64, entry: Entry) -> CommandResult;
}

impl StateChange<'_> {
    pub(crate) fn new(
        state: &mut State,
        index: u64,
        at: Timestamp,
        actor: Actor,
        source: Option<String>,
    ) -> StateChange<'_> {
        StateChange { state, index, at, actor, source, events: 0 }
    }

    /// The time of the entry by the wall clock, which is shown to users. It jumps when that clock is set, so deadlines
    /// and durations use [`StateChange::at`] instead.
    pub(crate) fn wall_time(&self) -> Timestamp {
        Timestamp(self.at.0.saturating_add_signed(self.state.wall_clock_offset_ms))
    }

    /// Appends an event to the cluster's history.
    pub(crate) fn emit(&mut self, kind: EventKind, service: Option<&ServiceName>, text: String) {
        // Each sleep would otherwise add the steps of its replicas to the history, and displace the deploys.
        let deployed = service.and_then(|service| self.state.services.get(service));
        let is_sleeping = deployed.is_some_and(|deployed| deployed.sleep.is_some() && deployed.rollout.is_none());
        if kind != EventKind::RolloutStep || !is_sleeping {
            self.emit_for_replica(kind, service, None, text);
        }
    }

    /// Appends an event about a secret or a node, in the format that [`ChangeText`] decodes.
    pub(crate) fn emit_change(&mut self, kind: EventKind, name: &str, change: &str) {
        self.emit(kind, None, ChangeText { kind, name, change }.to_string());
    }

    pub(crate) fn emit_for_replica(
        &mut self,
        kind: EventKind,
        service: Option<&ServiceName>,
        replica: Option<ReplicaId>,
        text: String,
    ) {
        let event = Event {
            index: (self.index, self.events),
            at: self.wall_time(),
            actor: self.actor.clone(),
            source: self.source.clone(),
            kind,
            service: service.cloned(),
            replica,
            text,
        };

        self.events += 1;
        event::append(&mut self.state.events, event, self.state.version);
    }
}

pub(crate) fn busy_refusal(name: &ServiceName, rollout: &Rollout) -> Refusal {
    Refusal::RolloutInProgress { service: name.clone(), to: rollout.to, since: rollout.started }
}
