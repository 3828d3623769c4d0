//! Everything that a deploy, a rollback, a restore or a change of the settings reports while it continues.
//!
//! The comment on each variant says why continuing does no harm. A condition for which that cannot be said is not a
//! warning, but a refusal of the [guard](crate::guard). The text is rendered last, when a response or a record is built.

mod text;

use orca_model::backup::VolumeName;
use orca_model::event::{Actor, EventKind};
use orca_model::id::{Label, ServiceName};
use orca_model::secret::SecretName;
use orca_model::spec::ExposedPort;
use orca_model::time::Timestamp;
use orca_rules::backup_set::SelectionWarning;

use crate::forward_auth::UnusableAuthService;
use crate::hazard::Hazard;
use crate::quorum_risk::QuorumRisk;

/// The fix for any conflict of a merge.
pub const MERGE_CONFLICT_HINT: &str = "to use the deployed version, delete the container's with `orca exec` and \
                                       restart the service; to keep the container's, copy it into the project";

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Warning {
    /// A client has rendered it: a warning of its earlier plan, or a note of the Compose conversion, which refuses the
    /// differences that affect storage or isolation.
    FromClient(String),

    /// The user has accepted it with `--allow-empty-volumes`, and the data stays on its node.
    AcceptedLoss(Hazard),
    /// The user has requested it with `--upgrade-postgres`, and the old copy is retained.
    PostgresUpgrade { service: ServiceName, change: String },
    /// The data stays where it is, and no service that has used it starts without it.
    UnusedData { new_service: ServiceName, volumes: Vec<VolumeName> },
    /// The user has deleted the earlier volume, and its backups are kept.
    RecreatedVolume { service: ServiceName, volume: VolumeName, backup: String, at: Timestamp },
    /// The volumes are new, so nothing can be lost yet, and `orca status` keeps listing them.
    NoBackups { volumes: Vec<String>, has_repository: bool },
    /// The service keeps its image, and each cancelled update is reported.
    UpdatesCancelled { service: ServiceName, cause: String },
    /// The replicas run on the node of the directory and share it, as they would under Compose.
    ConcurrentWriters { service: ServiceName, host: String, path: String },
    /// Both versions of the files are kept: the container's in the volume, and the other in the project.
    MergeConflict { description: String },
    /// The user has asked to move the primary, and PostgreSQL does not replicate unlogged tables or slots. Committed data
    /// in all other tables is on the standby.
    SwitchoverLoss { service: ServiceName, losses: String },
    /// Both copies still get every commit. Only the automatic failover needs a quorum.
    NoFailover { service: ServiceName, risk: QuorumRisk },

    /// A restore is confirmed, and retains the data that it replaces. That also applies to the variants that follow.
    SelectedBackup(SelectionWarning),
    /// The volume is lost, so an older backup is better than none.
    OlderBackup { cause: String },
    /// Only a copy is written or downloaded, and the backups stay as they are.
    UnreadableRepository { cause: String },
    /// The standby's copy is retained.
    NewerStandby { volume: VolumeName, copy: String },
    /// The WAL stays archived, so a later restore can replay it.
    UnusedWal { volume: VolumeName, until: Timestamp },
    /// The WAL stays on its node, and is archived when the repository accepts it.
    UnarchivedWal { volume: VolumeName, cause: String },
    /// The volume is lost, and no copy of those commits exists.
    MissingWal(VolumeName),
    /// The newer backup is kept, and the volume stays consistent with the database.
    NewerThanBase { volume: VolumeName, backup: String },
    /// The other volumes stay as they are, as the user has requested.
    PartOfSet { backup: String },
    /// A wrong password fails visibly, and changes no data.
    SecretsSetLater { volume: VolumeName, backup: String, names: Vec<String> },

    /// The stored value stays: the user has passed `--keep-secrets`, or this is a plan of a deploy that is refused.
    KeptSecret { conflict: String },
    /// The stored value stays.
    MissingSecretValue { origin: String, secret: SecretName },
    /// The secret has had no value, or the user has passed `--drop-missing`. Compose uses an empty value too.
    EmptySecret { origin: String, secret: SecretName },
    /// The service keeps the value with which it has worked so far.
    OutdatedSecrets { service: ServiceName, names: Vec<String> },
    /// As above, for a value that this deploy changes.
    UnselectedSecretUser { service: ServiceName, secret: SecretName },
    /// A pair that does not match fails the rollout, and no value is disclosed.
    IncompleteKeyPair { service: Label, origin: String },
    /// A wrong URL fails to connect, and no value is disclosed.
    UnencodedSecret { service: ServiceName, secret: String },
    /// No certificate is ordered until the secret is set, and the existing ones stay.
    MissingAcmeSecret { name: String },

    /// Only an admin can deploy this, and the value cannot be changed by others afterwards.
    UnprotectedSecret { service: ServiceName, secret: SecretName, by: Actor },
    /// Only an admin can deploy this, and the writer cannot be changed by others afterwards.
    UnprotectedWriter { service: ServiceName, volume: String, writer: ServiceName },
    /// The Compose file publishes the port, and either Compose also bypassed the rules or `publish: true` accepts it.
    PublishedRestrictedPort { service: ServiceName, port: ExposedPort },
    /// The proxy refuses every request, so none passes unchecked. Projects can be deployed in any order.
    UnusableAuthService { service: ServiceName, auth: UnusableAuthService },
    /// As above. `user` is absent if the caller may not see its project.
    BrokenAuthService { user: Option<ServiceName>, auth: ServiceName },

    /// Nothing is opened, and the current owner of the port keeps it.
    PortOmitted { service: ServiceName, port: ExposedPort, cause: String },
    /// As above.
    MorePortsOmitted { service: ServiceName, count: usize },
    /// As above.
    PortOfOrca { service: ServiceName, port: ExposedPort, purpose: String },
    /// As above.
    PortOfProcess { service: ServiceName, port: ExposedPort, node: String },
    /// The current owner keeps its requests.
    CatchAllOmitted { service: ServiceName, cause: String },
    /// The current owner keeps its requests.
    HostOmitted { service: ServiceName, host: String, cause: String },
    /// Replicas that do not start fail their rollout, and nodes may be added later.
    TooManyContainers { project: Label, count: usize, limit: ContainerLimit },

    /// The less trusted image is not run.
    IgnoredAgentImage { node: String, image: String },
    /// The image that the user has pushed or built runs, instead of a stranger's image with the same name.
    LocalImageNotPulled { image: String },
    /// As above, for an image that may have been built on a node.
    ImageOfUnknownOrigin { description: String },
    /// The service keeps the image that it runs.
    KeptImage { description: String },

    /// The user has confirmed it with `--remove-settings`. Existing backups are kept.
    BackupsRemoved,
    /// The user has written `schedule = false`. Existing backups are kept.
    BackupScheduleRemoved,
    /// Backups are still taken, and a restore test changes no data.
    DrillsRemoved,
    /// Existing backups are kept, and new ones are taken.
    RepositoryChanged { old: String },
    /// The user has confirmed it with `--remove-settings`.
    RegistryRemoved { host: String, projects: String },
    /// The user has confirmed it with `--remove-settings`.
    ReceiversRemoved { is_last: bool },
    /// The user has edited the list of a receiver that stays, and the events are still recorded.
    EventsRemoved(Vec<EventKind>),

    /// The key changes nothing. Without `service`, it is in `cluster.toml`.
    IgnoredKey { service: Option<ServiceName>, key: String, reason: String },
    /// A combination of values that is applied as written, and that affects neither data nor access.
    Advice { service: Option<ServiceName>, text: String },
    /// The user has stopped it.
    StaysStopped(ServiceName),
    /// The canary runs as configured, and the old revision serves the other requests.
    AwaitsPromotion(ServiceName),
    /// A job that has not run has changed nothing.
    JobNotRun(ServiceName),
    /// The rollback leaves the service and its data as they are.
    NotRolledBack { service: ServiceName, reason: KeptReason },
}

/// What limits the number of a project's containers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ContainerLimit {
    NodeCount(usize),
    PinnedTo(String),
}

/// Why the rollback of a project omits a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeptReason {
    DataUpgraded,
    Created,
    Removed,
    JobHasRun,
}

pub fn render<'a>(warnings: impl IntoIterator<Item = &'a Warning>) -> Vec<String> {
    warnings.into_iter().map(Warning::to_string).collect()
}
