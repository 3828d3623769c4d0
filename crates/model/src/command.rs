//! The entries of the Raft log and their results. A command is the only way to change the
//! [`State`](crate::state::State), and `orca_cluster::apply` executes it.
//!
//! Every server applies every entry, and must reach the same state. An [`Entry`] therefore contains all inputs of its
//! command, including the time. A log can contain entries that older versions of Orca wrote ("entries of earlier
//! versions"), so their commands remain here. The *cluster version* determines which commands may be proposed; see
//! [`requirement`]. The serde names that differ from the Rust names are the stored format, and must not change.
//!
//! The *generation* of the state counts its changes. A command with a `parent` was planned for the state of that
//! generation, and does not apply to any other.
//!
//! A secret is *sealed* (encrypted) with a *data key* of its *scope*, such as its project. A rotation adds a new data
//! key, reseals the scope's secrets with it, and then deletes the older keys; see [`secret`](crate::secret).

pub mod claim;
pub mod problem;
pub mod put;
pub mod requirement;
pub mod step;

use serde::{Deserialize, Serialize};

use self::claim::RefusedClaim;
use self::problem::ProblemChange;
use self::put::{PutOutcome, PutPreview, PutServices};
use self::step::Step;
use crate::certificate::CertificateUpdate;
use crate::collections::SortedMap;
use crate::domain::{DomainRefusal, DomainUpdate};
use crate::event::{Actor, DeliveryCursors, EventKind};
use crate::git::webhook::WebhookUpdate;
use crate::id::{Generation, Label, NodeId, ReplicaId, Revision, ServiceName};
use crate::image::command::ImageCommand;
use crate::input::InputMode;
use crate::limit::{LimitExcess, Limits};
use crate::secret::{
    DataKeyId, NodeSealedValue, SealedDataKey, SealedRoot, SealedValue, SealingPublicKey, SecretName, TokenId,
};
use crate::spec::size::TooLong;
use crate::spec::{Allowance, ExposedPort, Exposure, Host, Route, Settings};
use crate::state::preview::PreviewError;
use crate::state::{Availability, JoinToken, NodeRole, Token};
use crate::time::Timestamp;
use crate::version::ClusterVersion;
use crate::volume::command::{VolumeRefusal, VolumeUpdate};

/// A command with the inputs that must be identical on every server: the proposer's time and the actor.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Entry {
    /// The proposer's monotonic clock, which does not jump when the wall clock is set.
    pub at: Timestamp,
    pub actor: Actor,
    /// The address the request came from.
    pub source: Option<String>,
    pub command: Command,
}

/// A requested change to the cluster state.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Command {
    /// Creates the cluster with its first node.
    #[serde(rename = "found")]
    Bootstrap(Box<BootstrapConfig>),
    /// Adds a node to the cluster.
    Admit(NewNode),
    CreateJoinToken {
        id: TokenId,
        token: JoinToken,
    },
    /// Sets a node's availability. [`Availability::Leave`] results in its removal.
    #[serde(rename = "set_node_duty")]
    SetNodeAvailability {
        node: NodeId,
        #[serde(rename = "duty")]
        availability: Availability,
    },
    /// Removes a node from the cluster and abandons its replicas.
    RemoveNode {
        node: NodeId,
    },
    /// Changes a node's address.
    MoveNode {
        node: NodeId,
        address: String,
    },
    /// Moves replicas to the given nodes, if the state has not changed since planning.
    Rebalance {
        parent: Generation,
        targets: SortedMap<ReplicaId, NodeId>,
    },
    SetSettings(Box<Settings>),
    /// Deploys the services of a project.
    PutServices(PutServices),
    Scale {
        service: ServiceName,
        replicas: u32,
    },
    Stop {
        service: ServiceName,
    },
    Start {
        service: ServiceName,
    },
    /// Wakes a service if it sleeps. Unlike `Start`, it leaves a stopped service alone.
    Wake {
        service: ServiceName,
    },
    /// Turns maintenance mode on or off.
    SetMaintenance {
        service: ServiceName,
        enabled: bool,
    },
    /// Replaces the replicas with the same specification. With `pull`, the image name is resolved again.
    Restart {
        service: ServiceName,
        pull: bool,
    },
    /// Removes a service. With `volumes`, its volumes are deleted too.
    Remove {
        service: ServiceName,
        volumes: bool,
    },
    /// Runs a job, or `command` in a separate container; see [`Attempts`](crate::state::attempt::Attempts).
    RunOnce {
        service: ServiceName,
        command: Vec<String>,
    },
    /// As [`RunOnce`](Command::RunOnce), for a client that receives the output directly.
    RunAttached {
        service: ServiceName,
        command: Vec<String>,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        input: Option<InputMode>,
    },
    /// Stops an attempt, which is one run of a job or a command, before it finishes.
    StopAttempt {
        service: ServiceName,
        attempt: u64,
    },
    /// Shifts all traffic to the canary, or to the new replicas of a blue-green rollout.
    Promote {
        service: ServiceName,
        /// The command is refused if the canary is another revision.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        revision: Option<Revision>,
    },
    /// Cancels the running rollout, or returns to the given revision.
    /// [`DeployedService::rollback_target`](crate::state::DeployedService::rollback_target) selects the default before
    /// the command is proposed.
    Rollback {
        service: ServiceName,
        to: Option<Revision>,
        /// The generation for which the caller was authorized. The command is refused at any other.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        if_generation: Option<Generation>,
    },
    /// Applies the steps that the leader has planned, such as placing or stopping a replica, and records their events.
    /// The state must not have changed since planning.
    #[serde(rename = "adopt")]
    ApplyPlan {
        parent: Generation,
        steps: Vec<Step>,
        announcements: Vec<Announcement>,
    },
    /// The form of `NewDataKey` in entries of earlier versions. It records no event.
    AddDataKey(SealedDataKey),
    /// Adds the next data key of a scope. With `rotates`, values sealed by older keys must be resealed with it.
    NewDataKey {
        key: SealedDataKey,
        rotates: bool,
    },
    SetSecret {
        name: SecretName,
        version: u32,
        value: SealedValue,
    },
    /// Sets all of these secrets or none. Each value has the version that it was sealed for.
    SetSecrets {
        values: SortedMap<SecretName, SealedValue>,
    },
    /// Exchanges the value of a secret and its previous value, unless the secret has changed since this version.
    RestoreSecret {
        name: SecretName,
        version: u32,
    },
    /// Restarts a service so that it gets the value of a secret. If that fails, the previous value is restored.
    RestartForSecret {
        service: ServiceName,
        secret: SecretName,
    },
    RemoveSecret {
        name: SecretName,
        /// Refuse while a service refers to the secret. Entries of earlier versions do not set this.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        if_unused: bool,
    },
    /// Reseals a scope's secrets with a new data key in one step, as in entries of earlier versions. Refused unless it
    /// covers all secrets at their current versions.
    RotateDataKey {
        key: SealedDataKey,
        values: SortedMap<SecretName, SealedValue>,
    },
    /// Reseals some secrets with an existing data key. A secret whose version has changed is skipped.
    ResealSecrets {
        key: DataKeyId,
        values: SortedMap<SecretName, SealedValue>,
    },
    /// Deletes the scope's older data keys. Refused while one of them is in use.
    FinishRotation {
        key: DataKeyId,
    },
    CreateToken {
        id: TokenId,
        token: Token,
    },
    RevokeToken {
        id: TokenId,
    },
    /// Updates the certificate records.
    Certificate(Box<CertificateUpdate>),
    /// Attaches or detaches hosts, or records a check of one.
    Domain(Box<DomainUpdate>),
    /// Stores the address records of a public name.
    UpdatePublicDns(Box<crate::state::public_dns::PublicDnsUpdate>),
    /// Updates the webhook records.
    Webhook(Box<WebhookUpdate>),
    /// Records the start or end of work that every new leader retries, such as a push, so that crashes during it are
    /// counted.
    Work(crate::state::work::WorkUpdate),
    /// Stores a new or changed record of a long-running [operation](crate::operation).
    Operation(Box<crate::operation::OperationUpdate>),
    /// Applies all of these commands or none, and records them as one deploy. Its result is a [`CommandDetail::Put`].
    StartDeploy {
        start: Box<crate::operation::deploy::DeployStart>,
        commands: Vec<Command>,
    },
    /// Records the result of a deploy that [`StartDeploy`](Command::StartDeploy) began.
    FinishDeploy {
        id: crate::id::OperationId,
        result: crate::operation::deploy::DeployResult,
    },
    /// Creates or updates a preview, which is a temporary copy of a project.
    PutPreview(Box<PutPreview>),
    RemovePreview {
        project: Label,
    },
    /// Updates the backup records.
    Backup(Box<crate::backup::BackupUpdate>),
    /// Moves, replaces or deletes copies of volumes.
    Volume(VolumeUpdate),
    /// Only records events, such as a denied request or a replica's exit.
    Announce(Vec<Announcement>),
    /// Records that the receivers of notifications have processed all events up to these cursors.
    Notified(DeliveryCursors),
    /// Records the problems that the monitor has found, and those that have cleared.
    UpdateProblems(Vec<ProblemChange>),
    Image(ImageCommand),
    /// Raises the cluster version to `to`, which every node of the state at `parent` supports.
    RaiseVersion {
        parent: Generation,
        to: ClusterVersion,
    },
    /// Applies the inner command if the result stays within the limits.
    Limited {
        limits: Limits,
        command: Box<Command>,
    },
}

/// The identity, keys and first node of a new cluster.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct BootstrapConfig {
    pub id: String,
    pub name: Label,
    pub ca_certificate: String,
    pub ca_key: SealedValue,
    pub root: SealedRoot,
    pub data_key: SealedDataKey,
    /// The first administrator's token.
    pub token: (TokenId, Token),
    pub node: NewNode,
    #[serde(default = "ClusterVersion::first", skip_serializing_if = "ClusterVersion::is_first")]
    pub version: ClusterVersion,
}

/// A node that bootstraps or joins the cluster.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct NewNode {
    pub name: String,
    /// The `host:port` of its QUIC listener. For an agent, which has none, the address that it joined from.
    pub address: String,
    pub sealing_key: SealingPublicKey,
    #[serde(default, skip_serializing_if = "NodeRole::is_default")]
    pub role: NodeRole,
    /// The join token. The bootstrap node has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<TokenId>,
    /// The cluster's root key, which seals the data keys. It is itself sealed to `sealing_key`. Only a server needs it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub root: Option<NodeSealedValue>,
    /// A server that runs no workloads.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub witness: bool,
}

impl NewNode {
    pub fn server(name: impl Into<String>, address: impl Into<String>, sealing_key: SealingPublicKey) -> NewNode {
        NewNode {
            name: name.into(),
            address: address.into(),
            sealing_key,
            witness: false,
            role: NodeRole::Server,
            token: None,
            root: None,
        }
    }
}

/// An event to record, without the fields that are filled in when the entry is applied, such as its time.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Announcement {
    pub kind: EventKind,
    pub service: Option<ServiceName>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replica: Option<ReplicaId>,
    pub text: String,
}

/// The result of a command.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CommandResult {
    /// The command changed the state to this generation.
    Done {
        generation: Generation,
        detail: CommandDetail,
    },
    /// The state already matched the request; nothing changed.
    Unchanged {
        generation: Generation,
    },
    Refused(Refusal),
}

/// The value that a command created, if any.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CommandDetail {
    None,
    Node(NodeId),
    Put(Box<PutOutcome>),
    Revision(Revision),
    /// The number of the requested attempt.
    Attempt(u64),
}

/// Why a command changed nothing.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
pub enum Refusal {
    #[error("there is no service {0}")]
    NoService(ServiceName),
    #[error("{service} has no revision {revision}; `orca history {service}` lists them")]
    NoRevision { service: ServiceName, revision: Revision },
    #[error("{0} has no earlier revision to roll back to")]
    #[serde(rename = "nothing_before")]
    NoEarlierRevision(ServiceName),
    #[error("there is no secret {0}")]
    NoSecret(SecretName),
    #[error("there is no token {0}")]
    NoToken(TokenId),
    #[error("there is no node {0}")]
    NoNode(NodeId),
    #[error(
        "a node named {name} already exists; choose another name with --name, or remove that node first: orca node rm \
         {name}"
    )]
    NodeNameTaken { name: String },
    #[error(
        "this join token was used by node {by} and is valid only once; create another with `orca token create --join`"
    )]
    JoinTokenUsed { by: String },
    #[error("this join token has expired; create another with `orca token create --join`")]
    JoinTokenExpired,
    #[error("{0} is the last server and cannot be removed")]
    LastServer(String),
    #[error(
        "the cluster has changed since the plan was created: it is at index {current}, and the plan is for index \
         {planned}"
    )]
    #[serde(rename = "moved")]
    StalePlan {
        planned: Generation,
        #[serde(rename = "now")]
        current: Generation,
    },
    #[error(
        "{service} is being rolled out to {to}; wait for it, undo it with `orca rollback {service}`, or replace it \
         with `orca deploy --replace`"
    )]
    #[serde(rename = "busy")]
    RolloutInProgress { service: ServiceName, to: Revision, since: Timestamp },
    #[error("{service} cannot be scaled to {replicas}: {reason}")]
    CannotScale { service: ServiceName, replicas: u32, reason: String },
    #[error("{service} cannot run this: {reason}")]
    CannotRun { service: ServiceName, reason: String },
    #[error("{0} is being removed; deploy it again when the removal is done")]
    Removing(ServiceName),
    #[error("{route} is already routed to {owner}; give {service} another domain or path")]
    RouteTaken { service: ServiceName, route: Route, owner: ServiceName },
    #[error("{port} is already exposed by {owner}; {}", Exposure::PORT_CONFLICT_HINT)]
    PortTaken { service: ServiceName, port: ExposedPort, owner: ServiceName },
    #[error("{}", MissingSecrets(.missing))]
    SecretsMissing { missing: Vec<(ServiceName, String)> },
    #[error("{service} cannot be started: {too_long}; {}", TooLong::HINT)]
    TooLong { service: ServiceName, too_long: TooLong },
    #[error(
        "{service} cannot get a certificate for {host}: a wildcard requires a DNS provider, and its zone has none; \
         {WILDCARD_HINT}"
    )]
    NoCertificate { service: ServiceName, host: Box<Host> },
    #[error("{service} depends on `{needs}`, which is not a service of its project")]
    NoDependency { service: ServiceName, needs: Label },
    #[error("{0} is not waiting for a promotion")]
    NothingToPromote(ServiceName),
    #[error("secret {name} is used by {}; first deploy these services without it", Joined(.by, ", "))]
    SecretInUse { name: SecretName, by: Vec<ServiceName> },
    #[error("{}", describe_host_conflict(.service, .host, .owner, .owner_host))]
    HostTaken {
        service: ServiceName,
        host: Box<Host>,
        owner: ServiceName,
        #[serde(rename = "held")]
        owner_host: Box<Host>,
    },
    #[error(
        "{host} is the host name of this cluster's API; only a cluster admin can route it: give {service} another \
         domain"
    )]
    #[serde(rename = "host_of_cluster")]
    HostReservedForApi { service: ServiceName, host: Box<Host> },
    #[error("{0}")]
    ClaimRefused(Box<RefusedClaim>),
    #[error(transparent)]
    Domain(Box<DomainRefusal>),
    /// Never the result of a log entry: host access is checked before a command is proposed.
    #[error("{service} needs {}, which this cluster does not allow", .required_access.describe())]
    HostForbidden {
        service: ServiceName,
        #[serde(rename = "wanted")]
        required_access: Allowance,
    },
    #[error("another client changed secret {name} at the same time; try again")]
    #[serde(rename = "secret_moved")]
    SecretVersionConflict { name: SecretName },
    #[error("the data key {0} is unknown")]
    NoDataKey(DataKeyId),
    #[error("another client created data key {0} at the same time; try again")]
    DataKeyTaken(DataKeyId),
    #[error("no certificate for {host} is being ordered")]
    NoOrder { host: String },
    #[error("the cluster already exists")]
    #[serde(rename = "founded")]
    AlreadyBootstrapped,
    #[error("{0}")]
    #[serde(rename = "too_much")]
    LimitExceeded(LimitExcess),
    #[error("the last administrator's token cannot be revoked; create another one first")]
    LastAdmin,
    #[error("there is no webhook {0}")]
    NoWebhook(String),
    #[error("webhook {0} already exists; remove it first: orca webhooks rm {0}")]
    WebhookTaken(String),
    #[error(
        "a cluster can have at most {} webhooks; remove one with `orca webhooks rm`",
        crate::git::webhook::WEBHOOKS_MAX
    )]
    TooManyWebhooks,
    #[error("{0}")]
    Preview(PreviewError),
    #[error("{0}")]
    Volume(VolumeRefusal),
    /// Several independent refusals.
    #[error("{}", Joined(.0, "; "))]
    Several(Vec<Refusal>),
}

impl From<VolumeRefusal> for Refusal {
    fn from(refusal: VolumeRefusal) -> Refusal {
        Refusal::Volume(refusal)
    }
}

/// The hint for a wildcard domain whose certificate would have to come from a CA.
pub const WILDCARD_HINT: &str =
    "add the zone to [[acme.dns]] in cluster.toml, list each host in `domains`, or give `tls` your own certificate";

/// Displays items with a separator.
struct Joined<'a, T>(&'a [T], &'a str);

impl<T: std::fmt::Display> std::fmt::Display for Joined<'_, T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Joined(items, separator) = self;
        for (index, item) in items.iter().enumerate() {
            if index > 0 {
                f.write_str(separator)?;
            }
            write!(f, "{item}")?;
        }
        Ok(())
    }
}

impl From<DomainRefusal> for Refusal {
    fn from(refusal: DomainRefusal) -> Refusal {
        Refusal::Domain(Box::new(refusal))
    }
}

/// Displays each missing secret with the command that sets it.
struct MissingSecrets<'a>(&'a [(ServiceName, String)]);

impl std::fmt::Display for MissingSecrets<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        for (index, (service, name)) in self.0.iter().enumerate() {
            if index > 0 {
                f.write_str("; ")?;
            }
            let project = &service.project;
            write!(
                f,
                "{service} needs secret {name}, which is not set: `orca secrets set {name} --project {project}`"
            )?;
        }
        Ok(())
    }
}

impl Limits {
    /// Wraps a user's command in these limits if it can increase usage, so that the limits are checked when the command
    /// is applied. Any other command is returned unchanged.
    pub fn wrap_command(&self, command: Command) -> Command {
        match command {
            Command::PutServices(_)
            | Command::StartDeploy { .. }
            | Command::PutPreview(_)
            | Command::Scale { .. }
            | Command::Restart { .. }
            | Command::Image(
                ImageCommand::Redeploy { .. } | ImageCommand::RedeployPinned { .. } | ImageCommand::Update(_),
            )
            | Command::Rollback { .. }
            | Command::SetSecret { .. }
            | Command::SetSecrets { .. }
            | Command::RestoreSecret { .. }
            | Command::RestartForSecret { .. }
            | Command::CreateToken { .. } => Command::Limited { limits: *self, command: Box::new(command) },
            Command::Bootstrap(_)
            | Command::Admit(_)
            | Command::CreateJoinToken { .. }
            | Command::SetNodeAvailability { .. }
            | Command::RemoveNode { .. }
            | Command::MoveNode { .. }
            | Command::Rebalance { .. }
            | Command::SetSettings(_)
            | Command::Stop { .. }
            | Command::Start { .. }
            | Command::Wake { .. }
            | Command::SetMaintenance { .. }
            | Command::Remove { .. }
            | Command::Promote { .. }
            | Command::ApplyPlan { .. }
            | Command::AddDataKey(_)
            | Command::NewDataKey { .. }
            | Command::RemoveSecret { .. }
            | Command::RotateDataKey { .. }
            | Command::ResealSecrets { .. }
            | Command::FinishRotation { .. }
            | Command::RevokeToken { .. }
            | Command::Certificate(_)
            | Command::Domain(_)
            | Command::UpdatePublicDns(_)
            | Command::Webhook(_)
            | Command::Work(_)
            | Command::Operation(_)
            | Command::FinishDeploy { .. }
            | Command::Backup(_)
            | Command::Volume(_)
            | Command::Announce(_)
            | Command::Notified(_)
            | Command::UpdateProblems(_)
            | Command::RunOnce { .. }
            | Command::RunAttached { .. }
            | Command::StopAttempt { .. }
            | Command::RemovePreview { .. }
            | Command::Image(
                ImageCommand::Replicated { .. }
                | ImageCommand::RecordPush { .. }
                | ImageCommand::ExpirePushes
                | ImageCommand::AutoUpdate { .. },
            )
            | Command::RaiseVersion { .. }
            | Command::Limited { .. } => command,
        }
    }
}

/// The message of [`Refusal::HostTaken`]: `service` may not claim `host`, because `owner` already has `owner_host`.
pub(super) fn describe_host_conflict(
    service: &ServiceName,
    host: &Host,
    owner: &ServiceName,
    owner_host: &Host,
) -> String {
    let restriction = format!("a token limited to {} cannot claim", service.project);
    match host {
        Host::Any => format!(
            "{service} has no domain, and {owner} already serves requests to any host; {restriction} them: give \
             {service} a domain"
        ),
        Host::Exact(_) | Host::Wildcard(_) => {
            format!(
                "{host} belongs to {owner}, which has {owner_host}; {restriction} it: give {service} another domain"
            )
        }
    }
}
