//! Events: the history that `orca events` shows, and the audit trail. `apply` writes each event, so an event exists if
//! and only if its change was applied.

use std::collections::BTreeMap;
use std::fmt;
use std::iter::Map;
use std::sync::Arc;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::id::{ReplicaId, ServiceName};
use crate::shared::chunked::{ChunkedMap, Entries, Entry};
use crate::time::Timestamp;

/// How many events are kept; the oldest goes when one more comes.
pub const EVENTS_MAX: usize = 5_000;
/// Of these, how many of what people did stay whatever else happens: a container that crashes all night pushes out no
/// answer to who changed a secret.
const CHANGES_KEPT: usize = EVENTS_MAX / 2;

/// The index of the last event that was processed for each external receiver.
pub type DeliveryCursors = BTreeMap<String, (u64, u32)>;

/// The retained events, in the order of their indices. Consecutive states share them. They are stored and compared as a
/// plain list.
#[derive(Debug, Clone, Default)]
pub struct Events {
    /// The keys are consecutive numbers, which are not stored.
    all: ChunkedMap<u64, Event>,
    next: u64,
    /// The number of events that are [changes](Event::is_change).
    changes: usize,
    /// All events with a lower key are changes, so an eviction does not scan them again.
    others_from: u64,
}

pub type EventIter<'a> = Map<Entries<'a, u64, Event>, fn(&'a Entry<u64, Event>) -> &'a Arc<Event>>;

/// The originator of a change.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Actor {
    /// Somebody with this token; its name is kept too, since tokens are deleted.
    Token { id: String, name: String },
    /// Somebody pushed a commit to a repository that is followed.
    Push { webhook: String, commit: String, author: String },
    /// The cluster itself, carrying out an earlier request.
    Orca,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct Event {
    /// The index of the log entry, and the event's position within that entry.
    pub index: (u64, u32),
    pub at: Timestamp,
    pub actor: Actor,
    /// The actor's network address, if the request came from another machine or process.
    pub source: Option<String>,
    pub kind: EventKind,
    pub service: Option<ServiceName>,
    /// The affected replica, if there is exactly one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schemars(with = "ReplicaId"))]
    pub replica: Option<ReplicaId>,
    pub text: String,
}

/// The type of an event. Notifications and filters match on it, never on the event's text.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum EventKind {
    ClusterFounded,
    NodeAdmitted,
    NodeDead,
    NodeAlive,
    NodeDrained,
    NodeRemoved,
    SettingsChanged,
    Deployed,
    Scaled,
    Stopped,
    Started,
    Restarted,
    Promoted,
    RolledBack,
    ServiceRemoved,
    RolloutStarted,
    RolloutStep,
    RolloutDone,
    RolloutFailed,
    /// No replica of a service has been ready for a while, although some should be.
    ServiceDown,
    /// One is again.
    ServiceRecovered,
    ReplicaExited,
    ReplicaRecovered,
    ScheduleRan,
    /// It failed, or its end is unknown.
    ScheduleFailed,
    ScheduleSkipped,
    /// Somebody asked for a job, or for a single command.
    RunAsked,
    /// Of what runs once: release commands, jobs, single commands.
    RunStarted,
    RunDone,
    RunFailed,
    /// Somebody ran a command in a replica.
    Executed,
    SecretSet,
    SecretRemoved,
    SecretsRotated,
    DataKeyMade,
    TokenCreated,
    TokenRevoked,
    ClockSet,
    CertificateIssued,
    CertificateFailed,
    WebhookCreated,
    WebhookRemoved,
    /// A push was carried out, or there was nothing to do for it.
    Pushed,
    PushFailed,
    PreviewCreated,
    /// It ends, or is about to.
    PreviewEnds,
    PreviewRemoved,
    BackupMade,
    /// None was made, or the newest cannot be restored.
    BackupFailed,
    /// A backup is not a point-in-time copy.
    BackupWarning,
    /// The newest was restored on trial.
    BackupDrilled,
    /// Somebody put a backup in the place of a volume.
    BackupRestored,
    /// Somebody was shown what opens the repository, or replaced it.
    BackupKeyUsed,
    /// Events cannot be sent to somebody outside the cluster who should get them.
    NotifyFailed,
    /// Log lines that a node could not send to a collector were dropped.
    LogsLost,
    /// A rebalance was started, or one of its moves has ended.
    Rebalanced,
    /// A service has data in an image volume or a host directory, and stays on its node from now on.
    VolumePinned,
    /// A volume without a record, or a missing one, was found, or a volume was renamed.
    VolumeAdopted,
    /// A volume no longer exists on its node.
    VolumeMissing,
    /// Data that no service uses was set aside.
    VolumeRetained,
    /// The current copy of a volume is on another node now.
    VolumeMoved,
    /// A move was abandoned, and the volumes stay where they were.
    VolumeMoveFailed,
    /// A user deleted a volume or one of its retained copies.
    VolumeRemoved,
    /// Two machines use the identity of one node.
    NodeCloned,
    /// `orca recover` made one server the only voter.
    ClusterRecovered,
    /// A finding of the diagnosis engine has persisted.
    ProblemFound,
    /// A reported finding no longer exists.
    ProblemCleared,
    Refused,
}

impl Event {
    /// Whether it records a change by a person or program: the audit trail.
    pub fn is_change(&self) -> bool {
        matches!(self.actor, Actor::Token { .. } | Actor::Push { .. }) && self.kind != EventKind::Refused
    }
}

impl Events {
    /// Oldest first.
    pub fn iter(&self) -> EventIter<'_> {
        self.all.entries().map(|(_, event)| event)
    }

    /// The events with a greater index than this one, oldest first.
    pub fn after(&self, index: (u64, u32)) -> EventIter<'_> {
        let older = self.all.iter().rev().find(|(_, event)| event.index <= index);
        let start = older.map_or(0, |(number, _)| number + 1);
        self.all.entries_in(start..).map(|(_, event)| event)
    }

    pub fn back(&self) -> Option<&Arc<Event>> {
        self.iter().next_back()
    }

    pub fn len(&self) -> usize {
        self.all.len()
    }

    pub fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    pub fn clear(&mut self) {
        *self = Events::default();
    }

    /// Adds an event regardless of [`EVENTS_MAX`]; see [`keep`].
    pub fn push_back(&mut self, event: Arc<Event>) {
        self.changes += usize::from(event.is_change());
        self.all.insert_shared(self.next, event);
        self.next += 1;
    }

    /// The oldest event that is not a change, with its number.
    fn oldest_other(&self) -> Option<(&u64, &Event)> {
        self.all.range(self.others_from..).find(|(_, event)| !event.is_change())
    }

    fn evict(&mut self) {
        let other = if self.changes > CHANGES_KEPT { None } else { self.oldest_other().map(|(number, _)| *number) };
        self.others_from = other.unwrap_or(self.others_from);
        let Some(number) = other.or_else(|| self.all.keys().next().copied()) else { return };
        self.changes -= usize::from(self.all.remove(&number).is_some_and(|event| event.is_change()));
    }
}

/// Adds the newest event, for which an old one goes.
pub fn keep(events: &mut Events, event: Event) {
    if events.len() >= EVENTS_MAX {
        events.evict();
    }
    events.push_back(Arc::new(event));
}

/// Since when all that happened by itself is there; all of it ever, if none of it had to go yet.
pub fn complete_since(events: &Events) -> Option<Timestamp> {
    let oldest = events.oldest_other().or_else(|| events.all.iter().next());
    oldest.filter(|_| events.len() >= EVENTS_MAX).map(|(_, event)| event.at)
}

impl PartialEq for Events {
    fn eq(&self, other: &Events) -> bool {
        self.iter().eq(other.iter())
    }
}

impl Serialize for Events {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.iter())
    }
}

impl<'de> Deserialize<'de> for Events {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Events, D::Error> {
        let mut events = Events::default();
        for event in Vec::<Arc<Event>>::deserialize(deserializer)? {
            events.push_back(event);
        }
        Ok(events)
    }
}

impl fmt::Display for EventKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            EventKind::ClusterFounded => "cluster-founded",
            EventKind::NodeAdmitted => "node-admitted",
            EventKind::NodeDead => "node-dead",
            EventKind::NodeAlive => "node-alive",
            EventKind::NodeDrained => "node-drained",
            EventKind::NodeRemoved => "node-removed",
            EventKind::SettingsChanged => "settings-changed",
            EventKind::Deployed => "deployed",
            EventKind::Scaled => "scaled",
            EventKind::Stopped => "stopped",
            EventKind::Started => "started",
            EventKind::Restarted => "restarted",
            EventKind::Promoted => "promoted",
            EventKind::RolledBack => "rolled-back",
            EventKind::ServiceRemoved => "service-removed",
            EventKind::RolloutStarted => "rollout-started",
            EventKind::RolloutStep => "rollout-step",
            EventKind::RolloutDone => "rollout-done",
            EventKind::RolloutFailed => "rollout-failed",
            EventKind::ServiceDown => "service-down",
            EventKind::ServiceRecovered => "service-recovered",
            EventKind::ReplicaExited => "replica-exited",
            EventKind::ReplicaRecovered => "replica-recovered",
            EventKind::ScheduleRan => "schedule-ran",
            EventKind::ScheduleFailed => "schedule-failed",
            EventKind::ScheduleSkipped => "schedule-skipped",
            EventKind::RunAsked => "run-asked",
            EventKind::RunStarted => "run-started",
            EventKind::RunDone => "run-done",
            EventKind::RunFailed => "run-failed",
            EventKind::Executed => "executed",
            EventKind::SecretSet => "secret-set",
            EventKind::SecretRemoved => "secret-removed",
            EventKind::SecretsRotated => "secrets-rotated",
            EventKind::DataKeyMade => "data-key-made",
            EventKind::TokenCreated => "token-created",
            EventKind::ClockSet => "clock-set",
            EventKind::CertificateIssued => "certificate-issued",
            EventKind::CertificateFailed => "certificate-failed",
            EventKind::BackupMade => "backup-made",
            EventKind::BackupFailed => "backup-failed",
            EventKind::BackupWarning => "backup-warning",
            EventKind::BackupDrilled => "backup-drilled",
            EventKind::BackupRestored => "backup-restored",
            EventKind::BackupKeyUsed => "backup-key-used",
            EventKind::NotifyFailed => "notify-failed",
            EventKind::Rebalanced => "rebalanced",
            EventKind::VolumePinned => "volume-pinned",
            EventKind::VolumeAdopted => "volume-adopted",
            EventKind::VolumeMissing => "volume-missing",
            EventKind::VolumeRetained => "volume-retained",
            EventKind::VolumeMoved => "volume-moved",
            EventKind::VolumeMoveFailed => "volume-move-failed",
            EventKind::VolumeRemoved => "volume-removed",
            EventKind::NodeCloned => "node-cloned",
            EventKind::ClusterRecovered => "cluster-recovered",
            EventKind::ProblemFound => "problem-found",
            EventKind::ProblemCleared => "problem-cleared",
            EventKind::LogsLost => "logs-lost",
            EventKind::TokenRevoked => "token-revoked",
            EventKind::WebhookCreated => "webhook-created",
            EventKind::WebhookRemoved => "webhook-removed",
            EventKind::Pushed => "pushed",
            EventKind::PushFailed => "push-failed",
            EventKind::PreviewCreated => "preview-created",
            EventKind::PreviewEnds => "preview-ends",
            EventKind::PreviewRemoved => "preview-removed",
            EventKind::Refused => "refused",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_happens_by_itself_pushes_out_nothing_that_people_did() {
        let at = |index: u64, actor: Actor, kind: EventKind| Event {
            index: (index, 0),
            at: Timestamp(index),
            actor,
            source: None,
            kind,
            service: None,
            replica: None,
            text: String::new(),
        };
        let alice = || Actor::Token { id: "1".to_owned(), name: "alice".to_owned() };
        let mut events = Events::default();
        keep(&mut events, at(0, alice(), EventKind::SecretSet));
        assert_eq!(complete_since(&events), None);
        for index in 1..=20_000 {
            let noise =
                if index % 2 == 0 { (alice(), EventKind::Refused) } else { (Actor::Orca, EventKind::ReplicaExited) };
            keep(&mut events, at(index, noise.0, noise.1));
        }
        let kept: Vec<_> = events.iter().collect();
        assert_eq!((kept.len(), kept[0].kind, kept[1].index.0), (EVENTS_MAX, EventKind::SecretSet, 15_002));
        assert_eq!(complete_since(&events), Some(Timestamp(15_002)));
        // Frequent user changes evict older user changes and leave room for other events.
        for index in 20_001..=40_000 {
            let what =
                if index % 4 == 0 { (Actor::Orca, EventKind::ReplicaExited) } else { (alice(), EventKind::Deployed) };
            keep(&mut events, at(index, what.0, what.1));
        }
        let changes = events.iter().filter(|event| event.is_change()).count();
        assert!(changes > CHANGES_KEPT && changes < EVENTS_MAX, "{changes}");
        assert!(events.iter().all(|event| event.index.0 > 20_000));
    }

    #[test]
    fn eviction_matches_a_plain_list_also_after_the_events_are_stored() {
        let (mut events, mut list) = (Events::default(), Vec::<Event>::new());
        let mut changes = 0;
        for index in 0..20_000_u64 {
            // Changes are alternately the majority and a minority.
            let is_change = index.is_multiple_of(5) == (index / 4_000).is_multiple_of(2);
            let actor = if is_change { Actor::Token { id: String::new(), name: String::new() } } else { Actor::Orca };
            let (kind, at, text) = (EventKind::Deployed, Timestamp(index), String::new());
            let event = Event { index: (index, 0), at, actor, source: None, kind, service: None, replica: None, text };
            if list.len() == EVENTS_MAX {
                let oldest = if changes > CHANGES_KEPT { None } else { list.iter().position(|it| !it.is_change()) };
                changes -= usize::from(list.remove(oldest.unwrap_or(0)).is_change());
            }
            changes += usize::from(is_change);
            list.push(event.clone());
            keep(&mut events, event);
            if (index + 1).is_multiple_of(EVENTS_MAX as u64) {
                let stored = serde_json::to_string(&events).unwrap();
                assert!(stored == serde_json::to_string(&list).unwrap(), "after event {index}");
                let read: Events = serde_json::from_str(&stored).unwrap();
                assert!(read == events);
                events = read;
            }
        }
        let newer: Vec<u64> = events.after((19_997, 0)).map(|event| event.index.0).collect();
        assert_eq!(newer, [19_998, 19_999]);
    }
}
