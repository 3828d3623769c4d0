//! Events: the history that `orca events` shows, and the audit trail. `apply` writes each event, so an event exists if
//! and only if its change was applied.

pub mod text;

use std::fmt;
use std::iter::Map;
use std::sync::Arc;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::collections::SortedMap;
use crate::id::{ReplicaId, ServiceName};
use crate::shared::chunked::{ChunkedMap, Entries, Entry};
use crate::time::Timestamp;
use crate::version::ClusterVersion;

/// The number of retained events. When it is reached, each new event evicts an old one.
pub const EVENTS_MAX: usize = 6_000;

/// The number of retained events that are not routine. The rest is reserved for routine events, which therefore never
/// evict another kind. Before cluster version 5, this was the limit for all events.
const SIGNIFICANT_EVENTS_MAX: usize = 5_000;
/// The number of user changes that other events cannot evict. Otherwise, a container that crashes all night would erase
/// the record of who changed a secret.
const PROTECTED_CHANGES_MAX: usize = SIGNIFICANT_EVENTS_MAX / 2;

/// The index of the last event that was processed for each external receiver.
pub type DeliveryCursors = SortedMap<String, (u64, u32)>;

/// The retained events, in the order of their indices. Consecutive states share them. They are stored and compared as a
/// plain list.
#[derive(Debug, Clone, Default)]
pub struct Events {
    /// The keys are consecutive numbers, which are not stored.
    all: ChunkedMap<u64, Event>,
    next: u64,
    /// The number of events of each [`Class`].
    counts: [usize; 3],
    /// No event of a class has a lower key, so an eviction does not scan the earlier events again.
    scan_starts: [u64; 3],
}

/// Determines which events can evict an event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Class {
    /// See [`Event::is_change`].
    Change,
    /// Work that Orca repeats, and that has not failed.
    Routine,
    Other,
}

pub type EventIter<'a> = Map<Entries<'a, u64, Event>, fn(&'a Entry<u64, Event>) -> &'a Arc<Event>>;

/// The originator of a change.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Actor {
    /// A client with this token. The token's name is stored too, because tokens can be deleted.
    Token { id: String, name: String },
    /// A commit that was pushed to a repository with a webhook or `[gitops]` polling.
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
    #[serde(rename = "cluster_founded")]
    ClusterBootstrapped,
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
    /// The tag of a service's image has a new digest, which `auto_update` only reports.
    UpdateAvailable,
    /// No replica of a service has been ready for a while, although some should be.
    ServiceDown,
    /// A replica of a service that was down is ready again.
    ServiceRecovered,
    ReplicaExited,
    ReplicaRecovered,
    ScheduleRan,
    /// A scheduled run failed, or its result is unknown.
    ScheduleFailed,
    ScheduleSkipped,
    /// A user requested a run of a job or a one-off command.
    #[serde(rename = "run_asked")]
    RunRequested,
    /// A release command, a job or a one-off command has started.
    RunStarted,
    RunDone,
    RunFailed,
    /// A user ran a command in a replica.
    Executed,
    /// A user connected to a port of a replica with `orca proxy`.
    PortForwarded,
    SecretSet,
    SecretRemoved,
    SecretsRotated,
    #[serde(rename = "data_key_made")]
    DataKeyCreated,
    TokenCreated,
    TokenRevoked,
    ClockSet,
    CertificateIssued,
    CertificateFailed,
    WebhookCreated,
    WebhookRemoved,
    /// A push was deployed, or required no change.
    Pushed,
    PushFailed,
    PreviewCreated,
    /// A preview has expired, or is about to.
    PreviewEnds,
    PreviewRemoved,
    #[serde(rename = "backup_made")]
    BackupCreated,
    /// A user requested a backup, a test restore, a restore or a snapshot of the cluster state.
    BackupRequested,
    /// A user cancelled a long operation, such as a restore or a volume move.
    OperationCancelled,
    /// No backup was created, or the newest one cannot be restored.
    BackupFailed,
    /// A backup is not a point-in-time copy.
    BackupWarning,
    /// A test restore of the newest backup has succeeded.
    BackupDrilled,
    /// A user restored a volume from a backup.
    BackupRestored,
    /// Retention deleted backups.
    BackupDeleted,
    /// The backup repository was repaired.
    BackupRepaired,
    /// A user displayed or replaced the repository's password.
    BackupKeyUsed,
    /// Events cannot be delivered to an external receiver.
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
    /// A node restored a route, a device, an eBPF program or firewall rules that another program had changed.
    HostRepaired,
    /// A node or an admin banned a client.
    ClientBanned,
    /// An admin removed a ban.
    ClientUnbanned,
    /// The DNS records of a public name have changed, or the floating address has moved.
    PublicAddressChanged,
    /// The standby of a database has every commit, and can be promoted.
    StandbyProtected,
    /// The primary of a database no longer waits for its standby, so new commits are on one node.
    StandbyLost,
    /// A standby is being created or removed, or a switchover has started or was abandoned.
    StandbyChanged,
    /// A standby was promoted by a switchover, a failover or an admin.
    PrimaryChanged,
    /// `orca recover` made one server the only voter.
    ClusterRecovered,
    /// A finding of the diagnosis engine has persisted.
    ProblemFound,
    /// A reported finding no longer exists.
    ProblemCleared,
    /// A request was denied.
    Refused,
}

impl Event {
    /// Whether it records a change by a person or program: the audit trail.
    pub fn is_change(&self) -> bool {
        matches!(self.actor, Actor::Token { .. } | Actor::Push { .. }) && self.kind != EventKind::Refused
    }

    fn class(&self) -> Class {
        const ROUTINE: [EventKind; 8] = [
            EventKind::ScheduleRan,
            EventKind::RunRequested,
            EventKind::RunStarted,
            EventKind::RunDone,
            EventKind::RolloutStep,
            EventKind::BackupCreated,
            EventKind::BackupDrilled,
            EventKind::ClientBanned,
        ];

        if self.is_change() {
            Class::Change
        } else if ROUTINE.contains(&self.kind) {
            Class::Routine
        } else {
            Class::Other
        }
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

    /// Adds an event without evicting another, even if that exceeds [`EVENTS_MAX`].
    pub fn push_back(&mut self, event: Arc<Event>) {
        self.counts[event.class() as usize] += 1;
        self.all.insert_shared(self.next, event);
        self.next += 1;
    }

    /// The key of the oldest event of a class.
    fn oldest(&self, class: Class) -> Option<u64> {
        let mut candidates = self.all.range(self.scan_starts[class as usize]..);
        candidates.find(|(_, event)| event.class() == class).map(|(key, _)| *key)
    }

    /// Removes the oldest event of these classes.
    fn evict(&mut self, classes: &[Class]) {
        for class in classes {
            self.scan_starts[*class as usize] = self.oldest(*class).unwrap_or(self.next);
        }

        let oldest = classes.iter().map(|class| self.scan_starts[*class as usize]).min();
        if let Some(event) = oldest.and_then(|key| self.all.remove(&key)) {
            self.counts[event.class() as usize] -= 1;
        }
    }

    /// Removes the oldest event of these classes, or an older change if there are more than [`PROTECTED_CHANGES_MAX`].
    fn evict_with_excess_changes(&mut self, classes: &[Class]) {
        let has_excess = self.counts[Class::Change as usize] > PROTECTED_CHANGES_MAX;
        self.evict(&Vec::from_iter(classes.iter().copied().chain(has_excess.then_some(Class::Change))));
    }
}

/// Appends an event, and evicts an old one if the list is full.
pub fn append(events: &mut Events, event: Event, version: ClusterVersion) {
    let significant_count = events.len() - events.counts[Class::Routine as usize];
    if version < ClusterVersion::V5 {
        if events.len() >= SIGNIFICANT_EVENTS_MAX {
            events.evict_with_excess_changes(&[Class::Routine, Class::Other]);
        }
    } else if event.class() != Class::Routine && significant_count >= SIGNIFICANT_EVENTS_MAX {
        events.evict_with_excess_changes(&[Class::Other]);
    } else if events.len() >= EVENTS_MAX {
        events.evict(&[Class::Routine]);
    }
    events.push_back(Arc::new(event));
}

/// The time since which no event has been evicted, apart from user changes and routine events. `None` if the list has
/// never been full.
pub fn complete_since(events: &Events) -> Option<Timestamp> {
    let oldest = events.oldest(Class::Other).and_then(|key| events.all.get(&key)).or(events.all.values().next());
    oldest.filter(|_| events.len() >= SIGNIFICANT_EVENTS_MAX).map(|event| event.at)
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
            EventKind::ClusterBootstrapped => "cluster-founded",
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
            EventKind::UpdateAvailable => "update-available",
            EventKind::ServiceDown => "service-down",
            EventKind::ServiceRecovered => "service-recovered",
            EventKind::ReplicaExited => "replica-exited",
            EventKind::ReplicaRecovered => "replica-recovered",
            EventKind::ScheduleRan => "schedule-ran",
            EventKind::ScheduleFailed => "schedule-failed",
            EventKind::ScheduleSkipped => "schedule-skipped",
            EventKind::RunRequested => "run-asked",
            EventKind::RunStarted => "run-started",
            EventKind::RunDone => "run-done",
            EventKind::RunFailed => "run-failed",
            EventKind::Executed => "executed",
            EventKind::PortForwarded => "port-forwarded",
            EventKind::SecretSet => "secret-set",
            EventKind::SecretRemoved => "secret-removed",
            EventKind::SecretsRotated => "secrets-rotated",
            EventKind::DataKeyCreated => "data-key-made",
            EventKind::TokenCreated => "token-created",
            EventKind::ClockSet => "clock-set",
            EventKind::CertificateIssued => "certificate-issued",
            EventKind::CertificateFailed => "certificate-failed",
            EventKind::BackupCreated => "backup-made",
            EventKind::BackupRequested => "backup-requested",
            EventKind::OperationCancelled => "operation-cancelled",
            EventKind::BackupFailed => "backup-failed",
            EventKind::BackupWarning => "backup-warning",
            EventKind::BackupDrilled => "backup-drilled",
            EventKind::BackupRestored => "backup-restored",
            EventKind::BackupDeleted => "backup-deleted",
            EventKind::BackupRepaired => "backup-repaired",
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
            EventKind::HostRepaired => "host-repaired",
            EventKind::ClientBanned => "client-banned",
            EventKind::ClientUnbanned => "client-unbanned",
            EventKind::PublicAddressChanged => "public-address-changed",
            EventKind::StandbyProtected => "standby-protected",
            EventKind::StandbyLost => "standby-lost",
            EventKind::StandbyChanged => "standby-changed",
            EventKind::PrimaryChanged => "primary-changed",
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

    fn event(index: u64, actor: Actor, kind: EventKind) -> Event {
        Event {
            index: (index, 0),
            at: Timestamp(index),
            actor,
            source: None,
            kind,
            service: None,
            replica: None,
            text: String::new(),
        }
    }

    fn alice() -> Actor {
        Actor::Token { id: "1".to_owned(), name: "alice".to_owned() }
    }

    #[test]
    fn automatic_events_do_not_evict_user_changes() {
        let mut events = Events::default();
        append(&mut events, event(0, alice(), EventKind::SecretSet), ClusterVersion::NEWEST);
        assert_eq!(complete_since(&events), None);

        for index in 1..=20_000 {
            let (actor, kind) =
                if index % 2 == 0 { (alice(), EventKind::Refused) } else { (Actor::Orca, EventKind::ReplicaExited) };
            append(&mut events, event(index, actor, kind), ClusterVersion::NEWEST);
        }
        let retained: Vec<_> = events.iter().collect();
        assert_eq!(
            (retained.len(), retained[0].kind, retained[1].index.0),
            (SIGNIFICANT_EVENTS_MAX, EventKind::SecretSet, 15_002)
        );
        assert_eq!(complete_since(&events), Some(Timestamp(15_002)));

        // Frequent user changes evict older user changes and leave room for other events.
        for index in 20_001..=40_000 {
            let (actor, kind) =
                if index % 4 == 0 { (Actor::Orca, EventKind::ReplicaExited) } else { (alice(), EventKind::Deployed) };
            append(&mut events, event(index, actor, kind), ClusterVersion::NEWEST);
        }
        let changes = events.iter().filter(|event| event.is_change()).count();
        assert!(changes > PROTECTED_CHANGES_MAX && changes < SIGNIFICANT_EVENTS_MAX, "{changes}");
        assert!(events.iter().all(|event| event.index.0 > 20_000));
    }

    #[test]
    fn eviction_matches_a_plain_list_also_after_the_events_are_stored() {
        let mut events = Events::default();
        let mut list = Vec::<Event>::new();
        let mut changes = 0;
        for index in 0..20_000_u64 {
            // Changes are alternately the majority and a minority.
            let is_change = index.is_multiple_of(5) == (index / 4_000).is_multiple_of(2);
            let actor = if is_change { Actor::Token { id: String::new(), name: String::new() } } else { Actor::Orca };
            let event =
                event(index, actor, if index.is_multiple_of(3) { EventKind::RunDone } else { EventKind::Deployed });

            if list.len() == SIGNIFICANT_EVENTS_MAX {
                let oldest = if changes > PROTECTED_CHANGES_MAX {
                    None
                } else {
                    list.iter().position(|event| !event.is_change())
                };
                changes -= usize::from(list.remove(oldest.unwrap_or(0)).is_change());
            }
            changes += usize::from(is_change);
            list.push(event.clone());
            append(&mut events, event, ClusterVersion::V4);

            if (index + 1).is_multiple_of(SIGNIFICANT_EVENTS_MAX as u64) {
                let stored = serde_json::to_string(&events).unwrap();
                assert!(stored == serde_json::to_string(&list).unwrap(), "after event {index}");
                let restored: Events = serde_json::from_str(&stored).unwrap();
                assert!(restored == events);
                events = restored;
            }
        }

        let newer: Vec<u64> = events.after((19_997, 0)).map(|event| event.index.0).collect();
        assert_eq!(newer, [19_998, 19_999]);
    }

    #[test]
    fn routine_events_evict_only_each_other() {
        let mut events = Events::default();
        for index in 0..20_000 {
            let kind = if index < 5_000 { EventKind::RunFailed } else { EventKind::RunDone };
            append(&mut events, event(index, Actor::Orca, kind), ClusterVersion::NEWEST);
        }

        let retained: Vec<u64> = events.iter().map(|event| event.index.0).collect();
        assert!(retained.into_iter().eq((0..5_000).chain(19_000..20_000)));
    }
}
