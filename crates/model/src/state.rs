//! The replicated cluster state. It is a plain value that only [`Command`](crate::command::Command)s change. The same
//! commands in the same order must give the same state on every server, in every release.

mod address;
pub mod attempt;
pub mod backups;
pub mod dependencies;
pub mod gitops;
pub mod moves;
pub mod nodes;
pub mod overlay;
mod placements;
pub mod preview;
pub mod problem;
mod revisions;
pub mod rotation;
mod services;
pub mod verification;
pub mod volume_move;
mod volumes;
mod writers;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;

use serde::{Deserialize, Serialize};

use self::attempt::Attempts;
use self::moves::Move;
use self::overlay::OverlayState;
pub use self::placements::Placements;
use self::preview::Preview;
use self::problem::Problem;
pub use self::services::Services;
use self::verification::Verification;
use self::volume_move::VolumeMove;
use crate::autoscale::Autoscaled;
use crate::backup::{Backups, VolumeName};
use crate::certificate::Certificates;
use crate::event::{Actor, DeliveryCursors, Events};
use crate::gpu::GpuId;
use crate::id::{Generation, Label, NodeId, ReplicaId, Revision, ServiceName};
use crate::report::traffic::{TrafficBaseline, TrafficDelta};
use crate::route::RouteKey;
pub use crate::secret::Role;
use crate::secret::{
    DataKeyId, Sealed, SealedDataKey, SealedRoot, SealedValue, SealingPublicKey, SecretName, TokenHash, TokenId,
};
use crate::shared::CowMap;
use crate::shared::chunked::ChunkedMap;
use crate::spec::{ExposedPort, Route, Service, Settings};
use crate::time::Timestamp;
use crate::version::ClusterVersion;
use crate::volume::VolumeRecord;
use crate::volume::history::VolumeHistory;
use crate::webhook::Webhooks;

/// Revisions kept for each service, besides those still in use.
pub const REVISIONS_KEPT: usize = 20;

#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct State {
    /// Rises by one with every change.
    pub generation: Generation,
    /// Limits what may be stored; see [`version`](crate::version).
    #[serde(default, skip_serializing_if = "ClusterVersion::is_first")]
    pub version: ClusterVersion,
    pub cluster: Option<Cluster>,
    pub settings: Settings,
    pub nodes: BTreeMap<NodeId, Node>,
    pub services: Services,
    pub placements: Placements,
    /// From cluster version 2.
    #[serde(default, skip_serializing_if = "OverlayState::is_empty")]
    pub overlay: OverlayState,
    /// Of the last rebalance, in the order in which they are carried out.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub moves: BTreeMap<ServiceName, Vec<Move>>,
    /// Who holds each route; `orca_cluster::plan::route` says what that means.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub routes: CowMap<RouteKey, ServiceName>,
    pub secrets: CowMap<SecretName, SecretRecord>,
    pub data_keys: BTreeMap<DataKeyId, DataKey>,
    pub tokens: BTreeMap<TokenId, Token>,
    /// A used token is kept until it expires, so that a node can retry if the response was lost.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub join_tokens: BTreeMap<TokenId, JoinToken>,
    #[serde(default, skip_serializing_if = "Certificates::is_empty")]
    pub certificates: Certificates,
    #[serde(default, skip_serializing_if = "Webhooks::is_empty")]
    pub webhooks: Webhooks,
    /// The projects that are copies of others for a while.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub previews: BTreeMap<Label, Preview>,
    /// When the last preview of each name ended, by the wall clock. From cluster version 2.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub ended_previews: BTreeMap<Label, Timestamp>,
    /// Projects of which a service is gone and its volumes are kept.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub kept_volumes: BTreeSet<Label>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub volumes: CowMap<VolumeName, VolumeRecord>,
    /// The last [`VolumeId`](crate::volume::VolumeId) given out.
    #[serde(default, skip_serializing_if = "crate::report::traffic::is_zero")]
    pub volumes_created: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volume_move: Option<VolumeMove>,
    /// From cluster version 3.
    #[serde(default, skip_serializing_if = "VolumeHistory::is_empty")]
    pub volume_history: VolumeHistory,
    #[serde(default, skip_serializing_if = "Backups::is_empty")]
    pub backups: Backups,
    pub events: Events,
    /// How far those who get events outside the cluster are.
    #[serde(default, skip_serializing_if = "DeliveryCursors::is_empty")]
    pub notified: DeliveryCursors,
    /// The problems that the monitor has reported, by the key of their finding. From cluster version 2.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub problems: BTreeMap<String, Problem>,
    /// The last replica number given out.
    pub replicas_made: u64,
    /// By how many milliseconds the wall clock is ahead of the time that entries carry: what people are told is by it.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub clock_ahead: i64,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes it so")]
fn is_zero(number: &i64) -> bool {
    *number == 0
}

/// The properties that are fixed when the cluster is bootstrapped.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Cluster {
    pub id: String,
    pub name: Label,
    pub founded: Timestamp,
    /// PEM.
    pub ca_certificate: String,
    pub ca_key: SealedValue,
    pub root: SealedRoot,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Node {
    pub name: String,
    /// `host:port` of its QUIC plane.
    pub address: String,
    /// The key to which the secrets in its desired states are sealed.
    pub sealing_key: SealingPublicKey,
    pub admitted: Timestamp,
    /// Its replicas are given up; it comes back as soon as it is heard again.
    pub dead: bool,
    #[serde(default, skip_serializing_if = "NodeRole::is_default")]
    pub role: NodeRole,
    #[serde(default, skip_serializing_if = "Availability::is_default")]
    pub duty: Availability,
    /// The root key of the vault, sealed to this server. One of version 0.1 has none before it was started again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub root: Option<Sealed>,
    /// A server that votes and runs no workloads. It is not a role, because older clients cannot read a new role.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub witness: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum NodeRole {
    /// It has a control plane, and may vote. Its Raft id is its node's number.
    #[default]
    Server,
    /// It only runs services.
    Agent,
}

/// The availability that an operator has set for a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema), schemars(rename = "NodeDuty"))]
#[serde(rename_all = "lowercase")]
pub enum Availability {
    #[default]
    Serve,
    /// Its replicas go elsewhere, and none comes.
    Drain,
    /// The same, and then it goes itself.
    Leave,
}

/// A token that allows one machine to join the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinToken {
    pub hash: TokenHash,
    /// The role of the new node. By default, a server while there are fewer than three, otherwise an agent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub role: Option<NodeRole>,
    pub created: Timestamp,
    pub expires: Timestamp,
    /// Who has joined with it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub used: Option<NodeId>,
}

impl NodeRole {
    pub(crate) fn is_default(&self) -> bool {
        *self == NodeRole::default()
    }
}

impl Availability {
    fn is_default(&self) -> bool {
        *self == Availability::default()
    }
}

/// A service with its history and its current rollout.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Deployed {
    pub revisions: ChunkedMap<Revision, RevisionRecord>,
    /// The desired revision.
    pub target: Revision,
    /// The newest revision whose rollout ended well: what a failed one returns to.
    pub settled: Option<Revision>,
    pub rollout: Option<Rollout>,
    /// `orca stop`: no replicas are wanted, the specification stays.
    pub stopped: bool,
    /// It goes as soon as its replicas are gone.
    pub removal: Option<Removal>,
    pub receipts: VecDeque<Receipt>,
    /// Where its named volumes are, once a replica that writes to them was placed: no other node has what is in them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub home: Option<NodeId>,
    /// Which address of the cluster's `service_cidr` is its own, as long as it exists; see [`network`](crate::network).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address_index: Option<u32>,
    /// Where each of its schedules stands, by its cron expression. Empty while no replicas are wanted: what would have
    /// been due then is not missed.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub schedules: BTreeMap<String, ScheduleRecord>,
    /// Its job runs, release commands and one-off commands.
    #[serde(default, skip_serializing_if = "Attempts::is_empty")]
    pub attempts: Attempts,
    /// People were told that none of its replicas is ready, and not yet that one is again.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub down: bool,
    /// `orca maintenance on`: the replicas run, and external requests get the maintenance page.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub maintenance: bool,
    /// Kept when a revision has no `autoscale`, because its rollout may return to one that has. From cluster version 2.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub autoscaled: Option<Autoscaled>,
}

/// The progress of a schedule. The leader decides each due time once, by assigning it to a replica or skipping it. That
/// decision advances `next`, so no other leader repeats it.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ScheduleRecord {
    /// The first due time that is not decided; none if there will be no more.
    pub next: Option<Timestamp>,
    /// The run that is assigned to a replica and is not known to have finished.
    pub run: Option<Run>,
    pub last: Option<LastRun>,
    /// When an event last told how a run ended, and how many have ended in the same way since.
    pub told: Timestamp,
    pub untold: u32,
    /// The clock was set back: due times before this one were decided before.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub decided: Option<Timestamp>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Run {
    pub due: Timestamp,
    pub replica: ReplicaId,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastRun {
    pub due: Timestamp,
    /// Absent if no replica was given it.
    pub replica: Option<ReplicaId>,
    pub ending: RunOutcome,
}

/// The result of a scheduled run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RunOutcome {
    Done,
    Failed {
        reason: String,
    },
    /// It was not begun, and will not be.
    Skipped {
        reason: String,
    },
    /// A replica had it, but it is unknown how far it came.
    Unknown {
        reason: String,
    },
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct RevisionRecord {
    pub spec: Service,
    /// The revision whose replicas do for this one too: an earlier one where only the number of replicas, the
    /// routes or the like changed, else itself. Placements name templates.
    pub template: Revision,
    /// Of the image, once the first replica has resolved it.
    pub digest: Option<String>,
    /// Its image, if no registry has it. From cluster version 2.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub local: Option<crate::spec::image::LocalSource>,
    /// The nodes that had its image at the deploy, if no registry has it. Without `local`, only these can run it.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub built_on: BTreeSet<NodeId>,
    /// Ask the registry even if an image of that name is present.
    pub pull: bool,
    pub at: Timestamp,
    pub by: Actor,
    /// How it came about, in a few words: `deploy`, `rollback to v3`.
    pub note: String,
    /// Of a template: its release command has to end well before a replica is made from it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unreleased: bool,
    /// Its replica count was set by `orca scale`, and survives a rollback. From cluster version 2.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub scaled: bool,
    /// Of a template: it was promoted, so it is not a canary again after a stop. From cluster version 2.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub promoted: bool,
    /// The templates of dependencies in the same deploy, which must settle before this revision starts. From cluster
    /// version 2.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub awaits: BTreeMap<Label, Revision>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Rollout {
    pub to: Revision,
    pub from: Option<Revision>,
    pub started: Timestamp,
    pub direction: Direction,
    /// A canary that was promoted goes on as a rolling update.
    pub promoted: bool,
    /// The service had no replicas when it started, so the old revision is not started just for a release command or a
    /// blue-green switch. From cluster version 2.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub from_zero: bool,
    /// The service's traffic when the rollout began; [`None`] until it was read.
    pub baseline: Option<Baseline>,
    /// Replicas that a new one took the place of.
    pub replaced: u32,
    /// TCP connections that were open when their replicas were stopped.
    #[serde(default, skip_serializing_if = "crate::report::traffic::is_zero")]
    pub cut: u64,
    /// When the first old replica was told to go that has to end before a new one starts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub left: Option<Timestamp>,
    /// From when a canary is measured, if it is to be promoted by that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trial: Option<Trial>,
    /// Set when the first new replicas are ready. From cluster version 3.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub verification: Option<Box<Verification>>,
}

/// The traffic counters at the time when the first replica of a canary started to serve.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Trial {
    pub since: Timestamp,
    /// Of the canary.
    pub tried: TrafficBaseline,
    /// Of the revision it is to take the place of.
    pub settled: TrafficBaseline,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Direction {
    Forward,
    /// Going back to the settled revision.
    Back {
        why: RolloutFailure,
    },
}

/// Why a revision was abandoned: a one-sentence cause and the last output of its replica.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema), schemars(rename = "Failure"))]
pub struct RolloutFailure {
    pub cause: String,
    pub evidence: Vec<Evidence>,
    pub fix: Option<String>,
    /// Whether a user requested the rollback.
    pub asked: bool,
}

/// One observation that supports a diagnosis. It is serialized as one line, in which replica output has the prefix
/// `log: `.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "String", into = "String")]
pub enum Evidence {
    Seen(String),
    /// A line that the replica wrote.
    Printed(String),
}

/// Before a line that a replica wrote.
const PRINTED: &str = "log: ";

impl From<String> for Evidence {
    fn from(line: String) -> Evidence {
        match line.strip_prefix(PRINTED) {
            Some(printed) => Evidence::Printed(printed.to_owned()),
            None => Evidence::Seen(line),
        }
    }
}

impl From<Evidence> for String {
    fn from(evidence: Evidence) -> String {
        evidence.to_string()
    }
}

impl fmt::Display for Evidence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Evidence::Seen(line) => f.write_str(line),
            Evidence::Printed(line) => write!(f, "{PRINTED}{line}"),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Baseline {
    pub at: Timestamp,
    /// By then.
    #[serde(default)]
    pub tally: TrafficBaseline,
    /// In the minute before.
    pub before: Window,
}

/// The proxy's counts over a time interval.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct Window {
    pub from: Timestamp,
    pub to: Timestamp,
    pub requests: u64,
    /// Responses with a status of 5xx.
    pub errors: u64,
    /// The errors that occurred because no replica was available.
    #[serde(default, skip_serializing_if = "crate::report::traffic::is_zero")]
    pub unserved: u64,
    /// Connections that closed before their response or WebSocket ended. During a rollout, this includes TCP
    /// connections that were open when their replica was stopped.
    pub cut: u64,
    /// WebSockets that were closed with 1012 because their replica left, so that their clients connect again.
    #[serde(default, skip_serializing_if = "crate::report::traffic::is_zero")]
    pub moved: u64,
    pub p99_us: Option<u64>,
    /// Whether the counts are lower bounds, because a proxy was restarted or killed before it reported.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub at_least: bool,
}

/// The permanent record of a finished rollout.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct Receipt {
    pub revision: Revision,
    pub from: Option<Revision>,
    pub outcome: Outcome,
    pub started: Timestamp,
    pub ended: Timestamp,
    pub replaced: u32,
    pub before: Window,
    pub during: Window,
    /// The ten seconds after the rollout; null until they have passed.
    pub after: Option<Window>,
    pub failure: Option<RolloutFailure>,
    /// The downtime, if the old replica had to stop before the new one started.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gap_ms: Option<u64>,
    /// Whether the revision was abandoned after its replicas had become ready.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub was_ready: bool,
    /// The counters at the end of `during`. They are kept until `after` has been computed from them.
    #[serde(default, skip_serializing_if = "TrafficBaseline::is_empty")]
    pub tally: TrafficBaseline,
}

/// How a rollout ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema), schemars(rename = "RolloutOutcome"))]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    Done,
    /// The old revision serves as before.
    RolledBack,
    /// There was nothing to go back to.
    Failed,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Removal {
    pub volumes: bool,
    /// It was left out of its project's file, and goes when the new holder of its routes is ready. `orca rm` does not wait.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub hands_over: bool,
}

/// The assignment of a replica to a node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Placement {
    pub service: ServiceName,
    /// The template it is made from.
    pub revision: Revision,
    pub node: NodeId,
    pub since: Timestamp,
    pub state: PlacementState,
    /// Two placements have the same GPU only while one of them is prepared or has never run. From cluster version 2.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub gpus: Vec<GpuId>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PlacementState {
    /// Gets requests as soon as it is ready.
    Serve,
    /// Is made ready to start, while a replica that has to end first still serves.
    Prepare,
    /// Gets no new requests; `since` is the generation that said so, which every proxy must have acknowledged
    /// before it is stopped.
    Drain {
        since: Generation,
        at: Timestamp,
    },
    Stop {
        erase: bool,
    },
    /// An attempt runs to its end, or is to be stopped before. Its end is not known yet.
    Once {
        stop: bool,
    },
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct SecretRecord {
    pub version: u32,
    pub value: SealedValue,
    pub at: Timestamp,
    pub by: Actor,
    /// The last replica that was placed before this value was set. From cluster version 2.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_replica: Option<ReplicaId>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct DataKey {
    pub key: SealedDataKey,
    /// Values it has sealed.
    pub uses: u64,
    /// A rotation to this key is in progress: the values of its scope are being resealed with it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub rotating: bool,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Token {
    pub name: String,
    pub hash: TokenHash,
    pub role: Role,
    /// Limits it to one project.
    pub project: Option<Label>,
    pub created: Timestamp,
    pub expires: Option<Timestamp>,
}

/// The services that have claimed each route, in the order of their names.
#[derive(Debug)]
pub struct ClaimedRoutes<'a>(BTreeMap<&'a Route, Vec<&'a ServiceName>>);

impl<'a> ClaimedRoutes<'a> {
    /// The service that has claimed a route, other than `except`.
    pub fn owner(&self, route: &Route, except: &ServiceName) -> Option<&'a ServiceName> {
        self.0.get(route)?.iter().find(|name| **name != except).copied()
    }
}

impl State {
    /// The newest time that anything here which has a length counts from: time goes on from there, also in a process that
    /// is started after the clock was set back.
    pub fn newest(&self) -> Timestamp {
        let placements = self.placements.values().flat_map(|placement| {
            let drained = match placement.state {
                PlacementState::Drain { at, .. } => Some(at),
                PlacementState::Prepare
                | PlacementState::Serve
                | PlacementState::Stop { .. }
                | PlacementState::Once { .. } => None,
            };
            [Some(placement.since), drained]
        });
        let services = self.services.values().flat_map(|deployed| {
            let rollout = deployed.rollout.as_ref();
            let told = deployed.schedules.values().map(|record| Some(record.told));
            [rollout.map(|rollout| rollout.started), rollout.and_then(|rollout| Some(rollout.trial.as_ref()?.since))]
                .into_iter()
                .chain([rollout.and_then(|rollout| Some(rollout.verification.as_ref()?.started))])
                .chain(told)
                .chain(deployed.attempts.all.iter().map(|attempt| Some(attempt.asked)))
        });
        let previews = self.previews.values().map(|preview| Some(preview.since));
        placements.chain(services).chain(previews).flatten().max().unwrap_or_default()
    }

    /// The secret that `name` means in this project: its own, else that of the project it is a preview of, else the global
    /// one.
    pub fn secret(&self, project: &Label, name: &str) -> Option<(SecretName, &SecretRecord)> {
        let original = self.previews.get(project).map(|preview| Some(preview.from.clone()));
        let scopes = [Some(project.clone())].into_iter().chain(original).chain([None]);
        scopes.into_iter().find_map(|scope| {
            let name = SecretName::new(scope, name).ok()?;
            self.secrets.get(&name).map(|record| (name, record))
        })
    }

    /// Services that refer to this secret: in what is wanted of them, or in what a rollout that fails returns to.
    pub fn secret_users(&self, name: &SecretName) -> Vec<ServiceName> {
        let uses = |service: &ServiceName, deployed: &Deployed| {
            let means = self.secret(&service.project, name.name()).is_some_and(|(meant, _)| meant == *name);
            let mut records = deployed.records_at_stake();
            let refers = |record: &RevisionRecord| {
                record.spec.secrets().contains(name.name()) || record.spec.build_secrets().contains(name.name())
            };
            means && deployed.removal.is_none() && records.any(refers)
        };
        let using = self.services.iter().filter(|(service, deployed)| uses(service, deployed));
        using.map(|(service, _)| service.clone()).collect()
    }

    /// The secrets that were set after a replica of this service was placed. A replica that was not yet created at that time
    /// has the new value, but is counted too.
    pub fn outdated_secrets(&self, service: &ServiceName) -> BTreeSet<SecretName> {
        let mut outdated = BTreeSet::new();
        let Some(deployed) = self.services.get(service) else { return outdated };
        // The oldest replica of each template decides.
        let mut templates = BTreeSet::new();
        for (replica, placement) in self.placements_of(service) {
            let stays = matches!(placement.state, PlacementState::Serve | PlacementState::Prepare);
            if !stays || !templates.insert(placement.revision) {
                continue;
            }
            let Some(template) = deployed.revisions.get(&placement.revision) else { continue };
            let placed = Timestamp(placement.since.0.saturating_add_signed(self.clock_ahead));
            for name in template.spec.replica_secrets() {
                let Some((name, record)) = self.secret(&service.project, name) else { continue };
                if record.last_replica.map_or(placed < record.at, |last| replica <= last) {
                    outdated.insert(name);
                }
            }
        }
        outdated
    }

    /// The secret that a reference in `cluster.toml` or in a webhook means. A name without a scope is looked up in the
    /// settings scope first, then in the global one.
    pub fn credential(&self, reference: &SecretName) -> Option<(&SecretName, &SecretRecord)> {
        let in_settings = reference.is_global().then(|| self.secrets.get_key_value(&reference.in_settings()));
        in_settings.flatten().or_else(|| self.secrets.get_key_value(reference))
    }

    /// The secret that `${secrets.NAME}` means in `cluster.toml`.
    pub fn settings_secret(&self, name: &str) -> Option<(&SecretName, &SecretRecord)> {
        self.credential(&SecretName::new(None, name).ok()?)
    }

    /// The tables of `cluster.toml` and the webhooks that read this secret.
    pub fn secret_settings(&self, name: &SecretName) -> Vec<String> {
        let references = [Some(name.clone()), SecretName::new(None, name.name()).ok().filter(|global| global != name)];
        let means_it =
            |reference: &SecretName| self.credential(reference).map_or(reference, |(meant, _)| meant) == name;
        references.into_iter().flatten().filter(means_it).flat_map(|reference| self.settings_with(&reference)).collect()
    }

    /// The tables of `cluster.toml` and the webhooks that contain this reference.
    pub fn settings_with(&self, name: &SecretName) -> Vec<String> {
        let webhooks = self.webhooks.hooks.values().filter(|webhook| webhook.credential.as_ref() == Some(name));
        let webhooks = webhooks.map(|webhook| format!("webhook {}", webhook.name));
        self.settings.tables_with(name).into_iter().map(str::to_owned).chain(webhooks).collect()
    }

    /// The secrets of a data key's scope that an older one sealed.
    pub fn older_secrets<'a>(&'a self, key: &'a DataKeyId) -> impl Iterator<Item = (&'a SecretName, &'a SecretRecord)> {
        let scope = self.secrets.iter().filter(move |(name, _)| name.scope() == key.scope);
        scope.filter(move |(_, record)| record.value.key.version < key.version)
    }

    pub fn placements_of<'a>(&'a self, service: &'a ServiceName) -> impl Iterator<Item = (ReplicaId, &'a Placement)> {
        self.placements.of(service)
    }

    /// The node's name, or its ID if the node is unknown.
    pub fn node_name(&self, id: NodeId) -> String {
        self.nodes.get(&id).map_or_else(|| id.to_string(), |node| node.name.clone())
    }

    /// The services whose volumes are on this node and nowhere else: they keep their replicas there whatever the node is
    /// to do.
    pub fn kept_on(&self, node: NodeId) -> impl Iterator<Item = &ServiceName> {
        self.services.keys().filter(move |name| self.is_pinned(name) && self.data_node(name) == Some(node))
    }

    /// The services of a project that have this volume.
    fn users_of_volume<'a>(
        &'a self,
        project: &'a Label,
        volume: &'a Label,
    ) -> impl Iterator<Item = (&'a ServiceName, &'a Deployed)> {
        let has_it = move |deployed: &Deployed| deployed.spec().named_volumes().any(|name| name == volume);
        self.services.iter().filter(move |(name, deployed)| name.project == *project && has_it(deployed))
    }

    /// Where another service is that only reads this volume, and was placed before one that writes to it.
    pub fn reader_of_volume(&self, service: &ServiceName, volume: &Label) -> Option<NodeId> {
        let mut others = self.users_of_volume(&service.project, volume).filter(|(name, _)| *name != service);
        others.find_map(|(name, _)| self.placements_of(name).next().map(|(_, placement)| placement.node))
    }

    /// Whether a volume of this service must stay when the service goes: another one has it, too, and does not go with it.
    pub fn is_volume_shared(&self, service: &ServiceName, volume: &Label) -> bool {
        let keeps = |deployed: &Deployed| deployed.removal.as_ref().is_none_or(|removal| !removal.volumes);
        self.users_of_volume(&service.project, volume).any(|(name, deployed)| name != service && keeps(deployed))
    }

    /// Who has claimed which route.
    pub fn claimed_routes(&self) -> ClaimedRoutes<'_> {
        let mut claimed: BTreeMap<&Route, Vec<&ServiceName>> = BTreeMap::new();
        for (name, deployed) in self.services.iter().filter(|(_, deployed)| deployed.removal.is_none()) {
            for route in deployed.claimed() {
                let owners = claimed.entry(route).or_default();
                if owners.last() != Some(&name) {
                    owners.push(name);
                }
            }
        }
        ClaimedRoutes(claimed)
    }

    /// Which other service has this port of the nodes, or had it in the revision that its rollout may return to.
    pub fn exposes(&self, port: ExposedPort, except: &ServiceName) -> Option<&ServiceName> {
        let mut others = self.services.iter().filter(|(name, deployed)| *name != except && deployed.removal.is_none());
        let has_it =
            |deployed: &Deployed| deployed.records_at_stake().any(|record| record.spec.expose.contains_key(&port));
        others.find(|(_, deployed)| has_it(deployed)).map(|(name, _)| name)
    }

    /// Asserts the invariants of a state. Tests and the simulator call it after each command.
    pub fn invariants(&self) {
        for (replica, placement) in &self.placements {
            assert!(replica.0 <= self.replicas_made, "{replica} was never given out");
            let Some(deployed) = self.services.get(&placement.service) else {
                panic!("{replica} is of {}, which does not exist", placement.service);
            };
            assert!(
                deployed.revisions.contains_key(&placement.revision),
                "{replica} is of {} {}, which is forgotten",
                placement.service,
                placement.revision
            );
        }
        for (name, deployed) in &self.services {
            assert!(deployed.revisions.contains_key(&deployed.target), "{name} has no target");
            for record in deployed.revisions.values() {
                assert!(deployed.revisions.contains_key(&record.template), "{name} lost {}", record.template);
            }
            if let Some(rollout) = &deployed.rollout {
                assert!(deployed.revisions.contains_key(&rollout.to), "{name} rolls out nothing");
            }
        }
        assert!(self.events.len() <= crate::event::EVENTS_MAX);
    }
}

impl Deployed {
    /// The specification that is wanted now.
    pub fn spec(&self) -> &Service {
        &self.target_record().spec
    }

    pub fn target_record(&self) -> &RevisionRecord {
        self.revisions.get(&self.target).expect("the target is kept as long as it is the target")
    }

    /// Whether requests of this route are its own: now, or again if what gives it away does not get ready.
    pub fn claims(&self, route: &Route) -> bool {
        self.claimed().any(|claimed| claimed == route)
    }

    /// All those routes; one may come twice.
    fn claimed(&self) -> impl Iterator<Item = &Route> {
        let may_return = self.rollout.is_some() || !self.is_proven();
        let before = self.settled_record().filter(|_| may_return);
        self.spec().routes.iter().chain(before.into_iter().flat_map(|record| &record.spec.routes))
    }

    /// The target, and the revision to which the current rollout returns if it fails.
    pub fn records_at_stake(&self) -> impl Iterator<Item = &RevisionRecord> {
        let before = self.settled_record().filter(|_| self.rollout.is_some());
        [Some(self.target_record()), before].into_iter().flatten()
    }

    /// Whether any revision has host access, which a caller would gain by entering a replica or changing its image.
    pub fn reaches_host(&self) -> bool {
        self.revisions.values().any(|record| !record.spec.host_demands().is_empty())
    }

    /// The revisions that a rollback, to this revision or to any, could restore and whose host access differs from that
    /// of the target, which is already allowed.
    pub fn specs_to_allow(&self, to: Option<Revision>) -> impl Iterator<Item = &Service> {
        let candidates = self.revisions.iter().filter(move |(revision, _)| to.is_none_or(|to| to == **revision));
        candidates.map(|(_, record)| &record.spec).filter(|spec| spec.host_demands() != self.spec().host_demands())
    }

    pub fn settled_record(&self) -> Option<&RevisionRecord> {
        self.settled.and_then(|settled| self.revisions.get(&settled))
    }

    /// The revision that a user last requested. Its rollout may have been aborted since.
    pub fn newest_record(&self) -> &RevisionRecord {
        self.revisions.values().next_back().expect("the target is kept as long as it is the target")
    }

    /// The template that replicas should be made from.
    pub fn template(&self) -> Revision {
        self.target_record().template
    }

    /// The revision whose probes, times and schedules hold for replicas of this template, since those may change without
    /// new replicas: what is wanted, else what was settled; only for a template of neither it is the newest revision
    /// that has it, which may have been given up.
    pub fn record_for(&self, template: Revision) -> Option<&RevisionRecord> {
        let mut records = [Some(self.target_record()), self.settled_record()]
            .into_iter()
            .flatten()
            .chain(self.revisions.values().rev());
        records.find(|record| record.template == template)
    }

    /// How many replicas are wanted now.
    pub fn wanted(&self) -> u32 {
        if self.stopped || self.removal.is_some() || self.spec().job.is_some() {
            0
        } else {
            self.replicas_of(self.spec())
        }
    }

    /// The replica count of one of its revisions, after autoscaling.
    pub fn replicas_of(&self, spec: &Service) -> u32 {
        match (&spec.autoscale, self.autoscaled) {
            (Some(autoscale), Some(autoscaled)) => autoscale.bound(autoscaled.replicas),
            (None, _) | (_, None) => spec.replicas,
        }
    }

    /// Whether its schedules count.
    pub fn is_scheduled(&self) -> bool {
        match self.spec().job {
            Some(_) => !self.stopped && self.removal.is_none(),
            None => self.wanted() > 0,
        }
    }

    /// Whether the release command of what is wanted now is yet to end well.
    pub fn is_unreleased(&self) -> bool {
        self.revisions.get(&self.template()).is_some_and(|record| record.unreleased)
    }

    /// Whether a job has ended well since what it runs was last changed.
    pub fn is_completed(&self) -> bool {
        self.attempts.completed == Some(self.template())
    }

    /// Whether what is wanted now would run as replicas of the settled revision, which are known to get ready.
    pub fn is_proven(&self) -> bool {
        self.settled_record().is_some_and(|record| record.template == self.template())
    }
}

impl Placement {
    pub fn shares_gpu_with(&self, other: &Placement) -> bool {
        self.node == other.node && self.gpus.iter().any(|gpu| other.gpus.contains(gpu))
    }
}

impl Outcome {
    pub fn is_done(self) -> bool {
        self == Outcome::Done
    }
}

impl Receipt {
    /// The responses with a status of 5xx during and just after the rollout.
    pub fn failed_requests(&self) -> u64 {
        self.during.errors.saturating_add(self.after.as_ref().map_or(0, |after| after.errors))
    }

    /// As it is shown: without what is only counted on from.
    #[must_use]
    pub fn told(&self) -> Receipt {
        Receipt { tally: TrafficBaseline::default(), ..self.clone() }
    }
}

impl Window {
    pub fn between(from: Timestamp, to: Timestamp, counted: &TrafficDelta) -> Window {
        let TrafficDelta { counters, at_least } = counted;
        Window {
            from,
            to,
            requests: counters.requests,
            errors: counters.server_errors(),
            unserved: counters.unserved,
            cut: counters.cut,
            moved: counters.moved,
            p99_us: counters.latency.quantile(0.99).map(|t| u64::try_from(t.as_micros()).unwrap_or(u64::MAX)),
            at_least: *at_least,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn evidence_is_stored_as_the_line_it_was() {
        let lines = r#"["status 500","log: ready","log: log: ready"]"#;
        let read: Vec<Evidence> = serde_json::from_str(lines).unwrap();
        let printed = |line: &str| Evidence::Printed(line.to_owned());
        assert_eq!(read, [Evidence::Seen("status 500".to_owned()), printed("ready"), printed("log: ready")]);
        assert_eq!(serde_json::to_string(&read).unwrap(), lines);
    }

    #[test]
    fn what_was_stored_before_proxies_were_told_apart_is_read() {
        let window = r#"{"from":1,"to":2,"requests":3,"errors":0,"cut":0,"p99_us":null}"#;
        let totals = r#"{"requests":3,"statuses":[0,3,0,0,0],"cut":0,"latency":[]}"#;
        let baseline = format!(r#"{{"at":2,"totals":{totals},"before":{window}}}"#);
        let rollout = format!(
            r#"{{"to":2,"from":1,"started":2,"direction":"forward","promoted":false,"baseline":{baseline},"replaced":0}}"#
        );
        let receipt = format!(
            r#"{{"revision":1,"from":null,"outcome":"done","started":1,"ended":2,"replaced":0,"before":{window},
            "during":{window},"after":null,"failure":null,"totals":{totals}}}"#
        );
        let rollout: Rollout = serde_json::from_str(&rollout).unwrap();
        assert!(rollout.baseline.is_some_and(|baseline| baseline.tally.is_empty()) && rollout.trial.is_none());
        let receipt: Receipt = serde_json::from_str(&receipt).unwrap();
        assert!(receipt.tally.is_empty() && !receipt.during.at_least);
    }
}
