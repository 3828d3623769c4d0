//! The replicated cluster state. It is a plain value that only [`Command`](crate::command::Command)s change. The same
//! commands in the same order must give the same state on every server, in every release.
//!
//! Each change of a service creates a *revision*. The *target* is the revision that the service should run, and the
//! *settled* revision is the newest one whose rollout succeeded. A *template* is the revision from which replicas are
//! created; later revisions that need no new replicas share it. A *receipt* is the record of a finished rollout.
//!
//! A service *claims* the routes of its target. While it may still return to its settled revision, it claims the routes
//! of that revision too, so that no other service takes them in the meantime.
//!
//! A *placement* assigns a replica to a node. A *server* is a node that runs the control plane. A *sealed* value is
//! encrypted; [`secret`](crate::secret) describes the keys.
//!
//! "From cluster version N" marks a field that is only written once every node supports that
//! [version](crate::version).

mod address;
pub mod attempt;
pub mod backup;
pub mod dependencies;
mod exclusive;
pub mod finished;
mod floating_address;
pub mod gitops;
mod host_names;
pub mod image;
pub mod moves;
pub mod nodes;
pub mod overlay;
mod placements;
pub mod postgres;
pub mod preview;
pub mod problem;
pub mod public_dns;
mod removed_projects;
mod revisions;
mod rollout;
pub mod rotation;
mod schedule;
pub mod secrets;
mod services;
pub mod sleep;
pub mod spread;
pub mod verification;
pub mod volume;
pub mod work;
mod writers;

use std::collections::VecDeque;

pub use self::secrets::SecretRecord;
use serde::{Deserialize, Serialize};

use self::attempt::Attempts;
use self::finished::FinishedReplicas;
use self::image::PushedImage;
use self::moves::Move;
use self::overlay::OverlayState;
pub use self::placements::Placements;
use self::preview::Preview;
use self::problem::Problem;
use self::public_dns::PublishedRecords;
pub use self::rollout::{Baseline, Direction, Evidence, Outcome, Receipt, Rollout, RolloutFailure, Trial, Window};
pub use self::schedule::{LastRun, Run, RunOutcome, ScheduleRecord};
pub use self::services::Services;
use crate::autoscale::AutoscaledCount;
use crate::backup::{Backups, VolumeName};
use crate::certificate::Certificates;
use crate::collections::{SortedMap, SortedSet};
use crate::domain::Domains;
use crate::event::{Actor, DeliveryCursors, Events};
use crate::floating_address::FloatingRecord;
use crate::git::webhook::Webhooks;
use crate::gpu::GpuId;
use crate::id::{Generation, Label, NodeId, ReplicaId, Revision, ServiceName};
use crate::operation::Operations;
use crate::rights::Projects;
use crate::route::RouteKey;
pub use crate::secret::Role;
use crate::secret::{
    DataKeyId, NodeSealedValue, SealedDataKey, SealedRoot, SealedValue, SealingPublicKey, SecretName, TokenHash,
    TokenId,
};
use crate::shared::CowMap;
use crate::shared::chunked::ChunkedMap;
use crate::spec::public_dns::RecordType;
use crate::spec::{ExposedPort, Route, Service, Settings};
use crate::time::Timestamp;
use crate::version::ClusterVersion;
use crate::volume::VolumeRecord;
use crate::volume::history::VolumeHistory;
use crate::volume::moving::VolumeMove;

/// The number of revisions that are kept for each service, besides those still in use.
pub const REVISIONS_KEPT: usize = 20;

#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct State {
    /// Increases by one with every change.
    pub generation: Generation,
    /// Limits what may be stored; see [`version`](crate::version).
    #[serde(default = "ClusterVersion::first", skip_serializing_if = "ClusterVersion::is_first")]
    pub version: ClusterVersion,
    pub cluster: Option<Cluster>,
    pub settings: Settings,
    pub nodes: SortedMap<NodeId, Node>,
    /// The names of the most recently removed nodes.
    #[serde(default, skip_serializing_if = "VecDeque::is_empty")]
    pub removed_nodes: VecDeque<(NodeId, String)>,
    pub services: Services,
    pub placements: Placements,
    /// The container address blocks and tunnel keys.
    #[serde(default, skip_serializing_if = "OverlayState::is_empty")]
    pub overlay: OverlayState,
    #[serde(default, skip_serializing_if = "FloatingRecord::is_empty")]
    pub floating_address: FloatingRecord,
    /// The replica moves of the last rebalance, for each service in the order in which they run.
    #[serde(default, skip_serializing_if = "SortedMap::is_empty")]
    pub moves: SortedMap<ServiceName, Vec<Move>>,
    /// The services that were placed while a node was unavailable, and may be spread again when it returns.
    #[serde(default, skip_serializing_if = "SortedMap::is_empty")]
    pub spread_records: SortedMap<ServiceName, spread::SpreadRecord>,
    /// The service that currently serves each route. `orca_cluster::plan::route` decides when a route changes hands.
    #[serde(default, skip_serializing_if = "SortedMap::is_empty")]
    pub routes: CowMap<RouteKey, ServiceName>,
    pub secrets: CowMap<SecretName, SecretRecord>,
    pub data_keys: SortedMap<DataKeyId, DataKey>,
    pub tokens: SortedMap<TokenId, Token>,
    /// A used token is kept until it expires, so that a node can retry if the response was lost.
    #[serde(default, skip_serializing_if = "SortedMap::is_empty")]
    pub join_tokens: SortedMap<TokenId, JoinToken>,
    #[serde(default, skip_serializing_if = "Certificates::is_empty")]
    pub certificates: Certificates,
    /// From cluster version 5.
    #[serde(default, skip_serializing_if = "Domains::is_empty")]
    pub domains: Domains,
    /// The address records of each name in `[public_dns]`.
    #[serde(default, skip_serializing_if = "SortedMap::is_empty")]
    pub public_dns: SortedMap<String, SortedMap<RecordType, PublishedRecords>>,
    #[serde(default, skip_serializing_if = "Webhooks::is_empty")]
    pub webhooks: Webhooks,
    /// The projects that are temporary copies of other projects.
    #[serde(default, skip_serializing_if = "SortedMap::is_empty")]
    pub previews: SortedMap<Label, Preview>,
    /// When the last preview of each name ended, by the wall clock.
    #[serde(default, skip_serializing_if = "SortedMap::is_empty")]
    pub ended_previews: SortedMap<Label, Timestamp>,
    /// When the last service of each removed project was deleted, by the wall clock.
    #[serde(default, skip_serializing_if = "SortedMap::is_empty")]
    pub removed_projects: SortedMap<Label, Timestamp>,
    /// The projects in which a service was removed without its volumes.
    #[serde(default, skip_serializing_if = "SortedSet::is_empty")]
    #[serde(rename = "kept_volumes")]
    pub projects_with_kept_volumes: SortedSet<Label>,
    #[serde(default, skip_serializing_if = "SortedMap::is_empty")]
    pub volumes: CowMap<VolumeName, VolumeRecord>,
    /// The last allocated [`VolumeId`](crate::volume::VolumeId).
    #[serde(default, skip_serializing_if = "crate::report::traffic::is_zero")]
    pub volumes_created: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volume_move: Option<VolumeMove>,
    /// Former names and mounts of volumes.
    #[serde(default, skip_serializing_if = "VolumeHistory::is_empty")]
    pub volume_history: VolumeHistory,
    /// The pushes of each image name, oldest first.
    #[serde(default, skip_serializing_if = "SortedMap::is_empty")]
    pub pushed_images: CowMap<String, Vec<PushedImage>>,
    #[serde(default, skip_serializing_if = "Backups::is_empty")]
    pub backups: Backups,
    #[serde(default, skip_serializing_if = "backup::recovery::RecoveryRecord::is_empty")]
    pub recovery: backup::recovery::RecoveryRecord,
    pub events: Events,
    /// The last event that was delivered to each receiver of notifications.
    #[serde(default, skip_serializing_if = "DeliveryCursors::is_empty")]
    pub notified: DeliveryCursors,
    /// The problems that the monitor has reported, by the key of their finding.
    #[serde(default, skip_serializing_if = "SortedMap::is_empty")]
    pub problems: SortedMap<String, Problem>,
    /// The retried work, such as a push, that a leader has started and not finished.
    #[serde(default, skip_serializing_if = "work::StartedWork::is_empty")]
    pub started_work: work::StartedWork,
    /// Backups, restores, moves and other long operations.
    #[serde(default, skip_serializing_if = "Operations::is_empty")]
    pub operations: Operations,
    /// What each project was last deployed from. A record ends with the project's last service.
    #[serde(default, skip_serializing_if = "SortedMap::is_empty")]
    pub projects: CowMap<Label, crate::project::ProjectRecord>,
    /// The last allocated replica number.
    #[serde(rename = "replicas_made")]
    pub replicas_created: u64,
    /// The number of milliseconds by which the wall clock is ahead of the timestamps of log entries. Times that are
    /// shown to users include this offset.
    #[serde(default, skip_serializing_if = "is_zero")]
    #[serde(rename = "clock_ahead")]
    pub wall_clock_offset_ms: i64,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes the field by reference")]
fn is_zero(number: &i64) -> bool {
    *number == 0
}

/// The properties that are fixed when the cluster is bootstrapped.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Cluster {
    pub id: String,
    pub name: Label,
    #[serde(rename = "founded")]
    pub created_at: Timestamp,
    /// The CA certificate in PEM format.
    pub ca_certificate: String,
    pub ca_key: SealedValue,
    /// The root key, which seals the data keys, which in turn seal the secrets.
    pub root: SealedRoot,
}

/// A member of the cluster.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Node {
    pub name: String,
    /// The `host:port` of the node's QUIC listener.
    pub address: String,
    /// The key to which the secrets in its desired states are sealed.
    pub sealing_key: SealingPublicKey,
    pub admitted: Timestamp,
    /// The node has been unreachable for so long that its replicas are placed elsewhere. Its next report clears this.
    pub dead: bool,
    #[serde(default, skip_serializing_if = "NodeRole::is_default")]
    pub role: NodeRole,
    #[serde(default, skip_serializing_if = "Availability::is_default")]
    #[serde(rename = "duty")]
    pub availability: Availability,
    /// The cluster's root key, sealed to this server. A server of Orca 0.1 has none until it is restarted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub root: Option<NodeSealedValue>,
    /// A server that votes and runs no workloads.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub witness: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum NodeRole {
    /// The node runs the control plane, and may vote. Its Raft ID is its node number.
    #[default]
    Server,
    /// The node only runs services.
    Agent,
}

/// The availability that an operator has set for a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema), schemars(rename = "NodeDuty"))]
#[serde(rename_all = "lowercase")]
pub enum Availability {
    /// The node accepts replicas.
    #[default]
    Serve,
    /// The node accepts no new replicas, and its replicas are moved to other nodes.
    Drain,
    /// The node is drained, and then removed from the cluster.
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
    /// The node that has joined with this token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "used")]
    pub used_by: Option<NodeId>,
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
pub struct DeployedService {
    pub revisions: ChunkedMap<Revision, RevisionRecord>,
    /// The desired revision.
    pub target: Revision,
    /// The newest revision whose rollout succeeded. A failed rollout returns to it.
    pub settled: Option<Revision>,
    pub rollout: Option<Rollout>,
    /// Set by `orca stop`: the service has no replicas, and keeps its specification.
    pub stopped: bool,
    /// If set, the service is deleted as soon as its replicas have been removed.
    pub removal: Option<Removal>,
    pub receipts: VecDeque<Receipt>,
    /// The node that has the service's named volumes, once a replica that writes to them was placed. No other node has
    /// their data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "home")]
    pub data_node: Option<NodeId>,
    /// The offset of the service's virtual address in `service_cidr`. It never changes; see
    /// [`network`](crate::network).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address_index: Option<u32>,
    /// The progress of each schedule, by cron expression. It is empty while the desired replica count is zero, so that
    /// the due times of that period do not count as missed.
    #[serde(default, skip_serializing_if = "SortedMap::is_empty")]
    pub schedules: SortedMap<String, ScheduleRecord>,
    /// Its job runs, release commands and one-off commands. An *attempt* is one container that runs to completion.
    #[serde(default, skip_serializing_if = "Attempts::is_empty")]
    pub attempts: Attempts,
    /// An event has reported that no replica is ready, and none has reported a recovery yet.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[serde(rename = "down")]
    pub is_down: bool,
    /// `orca maintenance on`: the replicas run, and external requests get the maintenance page.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub maintenance: bool,
    /// The replica count that the autoscaler has chosen. It is kept when a revision has no `autoscale`, because its
    /// rollout may return to one that has.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub autoscaled: Option<AutoscaledCount>,
    /// The replicas that have exited and are not restarted, by template.
    #[serde(default, skip_serializing_if = "SortedMap::is_empty")]
    pub finished: SortedMap<Revision, FinishedReplicas>,
    /// The last failed revision that a later deploy withdrew, by requesting the serving configuration again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub withdrawn: Option<Revision>,
    /// The progress of its automatic image updates.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub updates: Option<Box<image::auto_update::UpdateRecord>>,
    /// From cluster version 5.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sleep: Option<Box<sleep::Sleep>>,
}

/// One revision of a service.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct RevisionRecord {
    pub spec: Service,
    /// The revision from which this revision's replicas are created. It is an earlier revision if the change needs no
    /// new replicas, as for the replica count or the routes, and otherwise this revision. Placements refer to
    /// templates.
    pub template: Revision,
    /// The digest of the image, once the first replica has resolved it.
    pub digest: Option<String>,
    /// Its image, if no registry has it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "local")]
    pub local_image: Option<crate::image::LocalSource>,
    /// The nodes that had its image at the deploy, if no registry has it. Without `local_image`, only these can run it.
    #[serde(default, skip_serializing_if = "SortedSet::is_empty")]
    pub built_on: SortedSet<NodeId>,
    /// Absent if no node had its host directories, or if that is unknown. From cluster version 5.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host_nodes: Option<crate::volume::host_directory::HostNodes>,
    /// Only for a template: the earlier template whose data its replicas must find. From cluster version 5.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub predecessor: Option<Revision>,
    /// Query the registry even if the node has an image of that name.
    pub pull: bool,
    pub at: Timestamp,
    pub by: Actor,
    /// A short description of its cause, such as `deploy` or `rollback to v3`.
    pub note: String,
    /// Only for a template: its release command must succeed before a replica is created from it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[serde(rename = "unreleased")]
    pub awaits_release_command: bool,
    /// Its replica count was set by `orca scale`, and survives a rollback.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub scaled: bool,
    /// Only for a template: it was promoted, so it is not a canary again after a stop.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub promoted: bool,
    /// The templates of dependencies in the same deploy, which must settle before this revision starts.
    #[serde(default, skip_serializing_if = "SortedMap::is_empty")]
    #[serde(rename = "awaits")]
    pub awaited_dependencies: SortedMap<Label, Revision>,
    /// The services that get their image in the same update, including this one. Empty if it is the only one. From
    /// cluster version 5.
    #[serde(default, skip_serializing_if = "SortedMap::is_empty")]
    pub update_group: SortedMap<Label, image::auto_update::UpdateMember>,
    /// The commit from which it was deployed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub commit: Option<crate::operation::deploy::SourceCommit>,
}

/// A pending removal of a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Removal {
    /// Whether the service's volumes are deleted with it.
    pub volumes: bool,
    /// The service was pruned from its project's file, and is removed when the new owner of its routes is ready. `orca
    /// rm` does not wait.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[serde(rename = "hands_over")]
    pub awaits_route_handover: bool,
}

/// The assignment of a replica to a node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Placement {
    pub service: ServiceName,
    /// The template that the replica is created from.
    pub revision: Revision,
    pub node: NodeId,
    pub since: Timestamp,
    pub state: PlacementState,
    /// Two placements have the same GPU only while one of them is prepared or has never run.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub gpus: Vec<GpuId>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PlacementState {
    /// The replica receives requests as soon as it is ready.
    Serve,
    /// The replica is a PostgreSQL [standby](crate::postgres::standby), which receives no requests.
    Standby,
    /// The replica is prepared but not started, because a predecessor that must exit first still serves.
    Prepare,
    /// The replica receives no new requests. `since` is the generation that started the drain, which every proxy must
    /// acknowledge before the replica is stopped.
    Drain { since: Generation, at: Timestamp },
    /// The replica is being stopped. With `erase`, the service's volumes are erased too.
    Stop { erase: bool },
    /// The replica runs an attempt whose result is not known yet. With `stop`, it is stopped before it finishes.
    #[serde(rename = "once")]
    RunOnce { stop: bool },
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct DataKey {
    pub key: SealedDataKey,
    /// The number of values that the key has sealed.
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
    /// Limits the token to these projects.
    #[serde(rename = "project")]
    pub projects: Option<Projects>,
    pub created: Timestamp,
    pub expires: Option<Timestamp>,
}

/// The services that have claimed each of some routes, in the order of their names.
#[derive(Debug)]
pub struct ClaimedRoutes<'a>(RouteOwners<'a>);

#[expect(clippy::disallowed_types, reason = "it is never iterated, and is searched for every route of the cluster")]
type RouteOwners<'a> = std::collections::HashMap<&'a Route, Vec<&'a ServiceName>>;

impl<'a> ClaimedRoutes<'a> {
    /// The service that has claimed a route, other than `except`.
    pub fn owner(&self, route: &Route, except: &ServiceName) -> Option<&'a ServiceName> {
        self.0.get(route)?.iter().find(|name| **name != except).copied()
    }
}

impl State {
    /// The latest timestamp from which a duration in the state is measured. A process may start after the wall clock
    /// was set back. Its monotonic clock resumes from this timestamp, so that no such duration starts in the future.
    pub fn latest_timestamp(&self) -> Timestamp {
        let mut latest = Timestamp::default();

        for placement in self.placements.values() {
            latest = latest.max(placement.since);
            if let PlacementState::Drain { at, .. } = placement.state {
                latest = latest.max(at);
            }
        }

        for deployed in self.services.values() {
            latest = latest.max(deployed.latest_timestamp());
        }
        for preview in self.previews.values() {
            latest = latest.max(preview.since);
        }
        for volume in self.volumes.values() {
            latest = latest.max(volume.standby.since);
        }

        latest
    }

    pub fn placements_of<'a>(&'a self, service: &'a ServiceName) -> impl Iterator<Item = (ReplicaId, &'a Placement)> {
        self.placements.of(service)
    }

    /// The node's name, or its ID if the node is unknown. A removed node is marked, because another may have its name.
    pub fn node_name(&self, id: NodeId) -> String {
        match self.removed_node_name(id) {
            Some(name) => format!("{name} (removed)"),
            None => self.plain_node_name(id),
        }
    }

    /// The services whose volumes exist only on this node. Their replicas stay on it even if it is drained.
    pub fn services_pinned_to(&self, node: NodeId) -> impl Iterator<Item = &ServiceName> {
        self.services.keys().filter(move |name| self.is_pinned(name) && self.data_node(name) == Some(node))
    }

    /// The services of a project whose target mounts this named volume.
    fn users_of_volume<'a>(
        &'a self,
        project: &'a Label,
        volume: &'a Label,
    ) -> impl Iterator<Item = (&'a ServiceName, &'a DeployedService)> {
        self.services.iter().filter(move |(name, deployed)| {
            name.project == *project && deployed.spec().named_volumes().any(|mounted| mounted == volume)
        })
    }

    /// The node on which another service already reads this volume, which must not have a node of its own yet. A volume
    /// gets its node when a replica that writes to it is placed, so any service that already has a replica is a reader.
    pub fn reader_of_volume(&self, service: &ServiceName, volume: &Label) -> Option<NodeId> {
        for (name, _) in self.users_of_volume(&service.project, volume) {
            if name == service {
                continue;
            }
            if let Some((_, placement)) = self.placements_of(name).next() {
                return Some(placement.node);
            }
        }
        None
    }

    /// Whether a volume must be kept when this service is removed, because another service uses it and is not being
    /// removed with its volumes.
    pub fn is_volume_shared(&self, service: &ServiceName, volume: &Label) -> bool {
        self.users_of_volume(&service.project, volume).any(|(name, deployed)| {
            let is_removed_with_volumes = deployed.removal.is_some_and(|removal| removal.volumes);
            name != service && !is_removed_with_volumes
        })
    }

    /// The services that claim the routes of these specifications, except those that are being removed.
    pub fn claimed_routes<'a>(&'a self, specs: &[&'a Service]) -> ClaimedRoutes<'a> {
        let routes = specs.iter().flat_map(|spec| &spec.routes);
        let mut claimed: RouteOwners<'a> = routes.map(|route| (route, Vec::new())).collect();

        for (name, deployed) in self.services.iter().filter(|(_, deployed)| deployed.removal.is_none()) {
            for route in deployed.claimed() {
                // A route appears twice if both the target and the settled revision have it.
                if let Some(owners) = claimed.get_mut(route).filter(|owners| owners.last() != Some(&name)) {
                    owners.push(name);
                }
            }
        }
        ClaimedRoutes(claimed)
    }

    /// The service other than `except` that exposes this port, in its target revision or in the one that a failed
    /// rollout returns to.
    pub fn port_owner(&self, port: ExposedPort, except: &ServiceName) -> Option<&ServiceName> {
        for (name, deployed) in &self.services {
            if name == except || deployed.removal.is_some() {
                continue;
            }

            let mut revisions = deployed.target_and_fallback_records();
            if revisions.any(|record| record.spec.expose.contains_key(&port)) {
                return Some(name);
            }
        }
        None
    }

    /// Asserts the invariants of a state. Tests and the simulator call it after each command.
    pub fn assert_invariants(&self) {
        for (replica, placement) in &self.placements {
            assert!(replica.0 <= self.replicas_created, "{replica} was never given out");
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

impl DeployedService {
    /// The specification of the target revision.
    pub fn spec(&self) -> &Service {
        &self.target_record().spec
    }

    pub fn target_record(&self) -> &RevisionRecord {
        self.revisions.get(&self.target).expect("the target is kept as long as it is the target")
    }

    /// Whether the service claims this route: its target has the route, or will have it again if the rollout that
    /// removes it fails.
    pub fn claims(&self, route: &Route) -> bool {
        self.claimed().any(|claimed| claimed == route)
    }

    /// All routes that the service claims. A route may appear twice.
    fn claimed(&self) -> impl Iterator<Item = &Route> {
        // The service may return to its settled revision during a rollout, and also without one while the replicas of
        // the target are not known to become ready. `target_and_fallback_records` covers only the first case.
        let may_return = self.rollout.is_some() || !self.target_uses_settled_template();
        let fallback = if may_return { self.settled_record() } else { None };
        let fallback_routes = fallback.into_iter().flat_map(|record| &record.spec.routes);

        self.spec().routes.iter().chain(fallback_routes)
    }

    /// The target, and the revision to which the current rollout returns if it fails.
    pub fn target_and_fallback_records(&self) -> impl Iterator<Item = &RevisionRecord> {
        let fallback = if self.rollout.is_some() { self.settled_record() } else { None };
        std::iter::once(self.target_record()).chain(fallback)
    }

    /// Whether any revision has [host access](crate::spec::host), such as a privileged container. A user would gain
    /// that access by running a command in a replica or by changing its image.
    pub fn has_revision_with_host_access(&self) -> bool {
        self.revisions.values().any(|record| !record.spec.requested_host_access().is_empty())
    }

    /// The specifications whose host access must be checked before a rollback to the revision `to`, or to any revision
    /// if `to` is `None`. The host access of the target is already allowed, so revisions with the same are omitted.
    pub fn rollback_specs_with_other_host_access(&self, to: Option<Revision>) -> impl Iterator<Item = &Service> {
        let candidates = self.revisions.iter().filter(move |(revision, _)| to.is_none_or(|to| to == **revision));
        let specs = candidates.map(|(_, record)| &record.spec);
        specs.filter(|spec| spec.requested_host_access() != self.spec().requested_host_access())
    }

    pub fn settled_record(&self) -> Option<&RevisionRecord> {
        self.settled.and_then(|settled| self.revisions.get(&settled))
    }

    /// The revision that a user last requested. Its rollout may have been aborted since.
    pub fn newest_record(&self) -> &RevisionRecord {
        self.revisions.values().next_back().expect("the target is kept as long as it is the target")
    }

    /// The template that new replicas are created from.
    pub fn template(&self) -> Revision {
        self.target_record().template
    }

    /// The revision whose probes, timeouts and schedules apply to replicas of this template. These settings can change
    /// without new replicas, so the target takes precedence, and then the settled revision. If neither has this
    /// template, it is the newest revision that does, which may have been abandoned.
    pub fn revision_for_template(&self, template: Revision) -> Option<&RevisionRecord> {
        let target = self.target_record();
        if target.template == template {
            return Some(target);
        }

        if let Some(settled) = self.settled_record()
            && settled.template == template
        {
            return Some(settled);
        }

        self.revisions.values().rev().find(|record| record.template == template)
    }

    /// The desired number of replicas, without those that have completed and are not restarted.
    pub fn desired_replicas(&self) -> u32 {
        if self.is_stopped_or_being_removed() || self.is_asleep() {
            return 0;
        }
        // A job runs as attempts, and has no permanent replicas.
        if self.spec().job.is_some() {
            return 0;
        }

        self.replicas_of(self.spec()).saturating_sub(self.completed_replicas())
    }

    fn is_stopped_or_being_removed(&self) -> bool {
        self.stopped || self.removal.is_some()
    }

    /// The replica count of one of its revisions, after autoscaling.
    pub fn replicas_of(&self, spec: &Service) -> u32 {
        match (&spec.autoscale, self.autoscaled) {
            (Some(autoscale), Some(autoscaled)) => autoscale.clamp_replicas(autoscaled.replicas),
            (None, _) | (_, None) => spec.replicas,
        }
    }

    /// Whether the service's schedules are active.
    pub fn is_scheduled(&self) -> bool {
        match self.spec().job {
            Some(_) => !self.is_stopped_or_being_removed(),
            None => self.desired_replicas() > 0,
        }
    }

    /// Whether the target's release command, which runs once before its replicas start, has not succeeded yet.
    pub fn is_release_pending(&self) -> bool {
        self.revisions.get(&self.template()).is_some_and(|record| record.awaits_release_command)
    }

    /// Whether a job has succeeded since its template last changed.
    pub fn is_completed(&self) -> bool {
        self.attempts.completed == Some(self.template())
    }

    /// Whether the target has the template of the settled revision, whose replicas are known to become ready.
    pub fn target_uses_settled_template(&self) -> bool {
        self.settled_record().is_some_and(|record| record.template == self.template())
    }

    /// This service's part of [`State::latest_timestamp`].
    fn latest_timestamp(&self) -> Timestamp {
        let mut latest = Timestamp::default();

        if let Some(rollout) = &self.rollout {
            latest = latest.max(rollout.started);
            if let Some(trial) = &rollout.trial {
                latest = latest.max(trial.since);
            }
            if let Some(verification) = &rollout.verification {
                latest = latest.max(verification.started);
            }
        }

        if let Some(sleep) = &self.sleep {
            latest = latest.max(sleep.since);
        }
        for schedule in self.schedules.values() {
            latest = latest.max(schedule.last_reported_at);
        }
        for attempt in &self.attempts.all {
            latest = latest.max(attempt.requested_at);
        }

        latest
    }
}

impl Placement {
    pub fn shares_gpu_with(&self, other: &Placement) -> bool {
        self.node == other.node && self.gpus.iter().any(|gpu| other.gpus.contains(gpu))
    }
}
