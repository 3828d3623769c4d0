//! Events: the history that `orca events` shows, and the audit trail. `apply` writes each event, so an event exists if
//! and only if its change was applied.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::id::{ReplicaId, ServiceName};
use crate::time::Timestamp;

/// How many events are kept; the oldest goes when one more comes.
pub const EVENTS_MAX: usize = 5_000;
/// Of these, how many of what people did stay whatever else happens: a container that crashes all night pushes out no
/// answer to who changed a secret.
const CHANGES_KEPT: usize = EVENTS_MAX / 2;

/// The index of the last event that was processed for each external receiver.
pub type Progress = BTreeMap<String, (u64, u32)>;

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
pub struct Event {
    /// Log index of the entry that it came with, then its place among that entry's events.
    pub index: (u64, u32),
    pub at: Timestamp,
    pub actor: Actor,
    /// The address the actor spoke from, if it was another machine or process.
    pub source: Option<String>,
    pub kind: Kind,
    pub service: Option<ServiceName>,
    /// Whom it happened to, where that is one replica.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replica: Option<ReplicaId>,
    pub text: String,
}

/// The type of an event. Notifications and filters match on it, never on the event's text.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Kind {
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
    /// A volume without a record, or a missing one, was found.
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
    Refused,
}

impl Event {
    /// Whether it records a change by a person or program: the audit trail.
    pub fn is_change(&self) -> bool {
        matches!(self.actor, Actor::Token { .. } | Actor::Push { .. }) && self.kind != Kind::Refused
    }
}

/// Adds the newest event, for which an old one goes.
pub fn keep(events: &mut VecDeque<Arc<Event>>, event: Event) {
    if events.len() >= EVENTS_MAX {
        let changes = events.iter().filter(|event| event.is_change()).count();
        let oldest = if changes > CHANGES_KEPT { None } else { events.iter().position(|event| !event.is_change()) };
        events.remove(oldest.unwrap_or(0));
    }
    events.push_back(Arc::new(event));
}

/// Since when all that happened by itself is there; all of it ever, if none of it had to go yet.
pub fn complete_since(events: &VecDeque<Arc<Event>>) -> Option<Timestamp> {
    let oldest = events.iter().find(|event| !event.is_change()).or(events.front());
    oldest.filter(|_| events.len() >= EVENTS_MAX).map(|event| event.at)
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Kind::ClusterFounded => "cluster-founded",
            Kind::NodeAdmitted => "node-admitted",
            Kind::NodeDead => "node-dead",
            Kind::NodeAlive => "node-alive",
            Kind::NodeDrained => "node-drained",
            Kind::NodeRemoved => "node-removed",
            Kind::SettingsChanged => "settings-changed",
            Kind::Deployed => "deployed",
            Kind::Scaled => "scaled",
            Kind::Stopped => "stopped",
            Kind::Started => "started",
            Kind::Restarted => "restarted",
            Kind::Promoted => "promoted",
            Kind::RolledBack => "rolled-back",
            Kind::ServiceRemoved => "service-removed",
            Kind::RolloutStarted => "rollout-started",
            Kind::RolloutStep => "rollout-step",
            Kind::RolloutDone => "rollout-done",
            Kind::RolloutFailed => "rollout-failed",
            Kind::ServiceDown => "service-down",
            Kind::ServiceRecovered => "service-recovered",
            Kind::ReplicaExited => "replica-exited",
            Kind::ReplicaRecovered => "replica-recovered",
            Kind::ScheduleRan => "schedule-ran",
            Kind::ScheduleFailed => "schedule-failed",
            Kind::ScheduleSkipped => "schedule-skipped",
            Kind::RunAsked => "run-asked",
            Kind::RunStarted => "run-started",
            Kind::RunDone => "run-done",
            Kind::RunFailed => "run-failed",
            Kind::Executed => "executed",
            Kind::SecretSet => "secret-set",
            Kind::SecretRemoved => "secret-removed",
            Kind::SecretsRotated => "secrets-rotated",
            Kind::DataKeyMade => "data-key-made",
            Kind::TokenCreated => "token-created",
            Kind::ClockSet => "clock-set",
            Kind::CertificateIssued => "certificate-issued",
            Kind::CertificateFailed => "certificate-failed",
            Kind::BackupMade => "backup-made",
            Kind::BackupFailed => "backup-failed",
            Kind::BackupWarning => "backup-warning",
            Kind::BackupDrilled => "backup-drilled",
            Kind::BackupRestored => "backup-restored",
            Kind::BackupKeyUsed => "backup-key-used",
            Kind::NotifyFailed => "notify-failed",
            Kind::Rebalanced => "rebalanced",
            Kind::VolumePinned => "volume-pinned",
            Kind::VolumeAdopted => "volume-adopted",
            Kind::VolumeMissing => "volume-missing",
            Kind::VolumeRetained => "volume-retained",
            Kind::VolumeMoved => "volume-moved",
            Kind::VolumeMoveFailed => "volume-move-failed",
            Kind::VolumeRemoved => "volume-removed",
            Kind::NodeCloned => "node-cloned",
            Kind::LogsLost => "logs-lost",
            Kind::TokenRevoked => "token-revoked",
            Kind::WebhookCreated => "webhook-created",
            Kind::WebhookRemoved => "webhook-removed",
            Kind::Pushed => "pushed",
            Kind::PushFailed => "push-failed",
            Kind::PreviewCreated => "preview-created",
            Kind::PreviewEnds => "preview-ends",
            Kind::PreviewRemoved => "preview-removed",
            Kind::Refused => "refused",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_happens_by_itself_pushes_out_nothing_that_people_did() {
        let at = |index: u64, actor: Actor, kind: Kind| Event {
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
        let mut events = VecDeque::new();
        keep(&mut events, at(0, alice(), Kind::SecretSet));
        assert_eq!(complete_since(&events), None);
        for index in 1..=20_000 {
            let noise = if index % 2 == 0 { (alice(), Kind::Refused) } else { (Actor::Orca, Kind::ReplicaExited) };
            keep(&mut events, at(index, noise.0, noise.1));
        }
        assert_eq!((events.len(), events[0].kind, events[1].index.0), (EVENTS_MAX, Kind::SecretSet, 15_002));
        assert_eq!(complete_since(&events), Some(Timestamp(15_002)));
        // People who do much push out what they did long ago, and leave room for what happens.
        for index in 20_001..=40_000 {
            let what = if index % 4 == 0 { (Actor::Orca, Kind::ReplicaExited) } else { (alice(), Kind::Deployed) };
            keep(&mut events, at(index, what.0, what.1));
        }
        let changes = events.iter().filter(|event| event.is_change()).count();
        assert!(changes > CHANGES_KEPT && changes < EVENTS_MAX && events[0].index.0 > 20_000, "{changes}");
    }
}
