//! Messages of the client plane. The HTTP API offers the same requests, and `control/api` implements both.
//!
//! Each request has its own stream. Most receive one [`Response`]. The others receive a stream of their own message type,
//! or [`Response::Refused`]. [`call`](super::call) declares the response type and the permissions of each request.
//!
//! An *attempt* is one run of a job or a one-off command. A *receipt* is the record of a finished rollout. A *drill* is
//! a test restore of the newest backup.

use orca_model::collections::SortedMap;
use orca_model::command::put::PutOutcome;
use orca_model::diagnosis::Diagnosis;
use orca_model::diagnosis::ask::{AskResult, Claim};
use orca_model::diagnosis::finding::Finding;
use orca_model::diagnosis::health::HealthCheck;
use orca_model::event::Event;
use orca_model::id::{Generation, Label, NodeId, OperationId, ReplicaId, Revision, ServiceName};
use orca_model::input::InputMode;
use orca_model::operation::deploy::{DeployOrigin, DeployResult, SourceCommit};
use orca_model::secret::{OpaqueBytes, SealingPublicKey, SecretName, TokenId};
use orca_model::spec::{Project, Service, Settings, Update};
use orca_model::state::preview::PreviewParams;
use orca_model::state::{Availability, NodeRole, Receipt, Role};
use orca_model::status::attempt::ServiceAttempts;
use orca_model::status::certificate::CertificateStatus;
use orca_model::status::metrics::{MetricHistory, MetricPeriod, MetricSubject};
use orca_model::status::moves::{MovePlan, MoveStatus};
use orca_model::status::operation::OperationSummary;
use orca_model::status::rebalance::Rebalance;
use orca_model::status::rollback::RollbackPreview;
use orca_model::status::volume::ListedVolume;
use orca_model::status::{NodeStatus, ServiceStatus, Status};
use orca_model::time::Timestamp;
use orca_model::webhook::delivery::Commit;
use orca_model::webhook::filter::EventFilter;
use orca_model::webhook::pull_request::PreviewRules;
use orca_model::webhook::repo::{Branch, Repo};
use orca_model::webhook::settings::WebhookSettings;
use orca_model::webhook::status::StatusReporting;
use orca_model::webhook::{PushOutcome, PushResult, WebhookTarget};
use serde::{Deserialize, Serialize};

use super::agent::{ExecEnvironment, Size};
use super::backup::BackupList;
pub use super::refused::{Reason, Refused};
use super::restore::{BackupSource, RecoveryTarget, VolumeRestore};
use super::volume::{RestoreTarget, VolumeRequest};
use crate::identity::IssuedCertificate;

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Request {
    /// Returns the changes that a deploy would apply.
    Plan(Deploy),
    Deploy(Deploy),
    /// Lists those of these modules that the cluster lacks, by hex SHA-256.
    MissingModules {
        digests: Vec<String>,
    },
    /// The client is the sender of an [image transfer](super::image).
    PushImage {
        name: String,
        /// The only project that may use the image.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        project: Option<Label>,
    },
    /// Builds an image. The response is a stream of [`BuildMessage`](super::build::BuildMessage)s.
    Build(Box<super::build::BuildRequest>),
    /// Removes unused images. The response is a stream with one [`NodeCleanup`](super::image::NodeCleanup) per node.
    Cleanup {
        dry_run: bool,
        /// Includes images that arrived in the last few minutes.
        recent: bool,
    },
    /// Uploads a module, which follows as `size` raw bytes.
    PutModule {
        digest: String,
        size: u64,
    },
    /// Returns the changes that these settings would cause.
    PlanSettings(Settings),
    SetSettings(Settings),
    Status {
        service: Option<ServiceName>,
    },
    /// Sends a [`Progress`] whenever one of these services changes, until the stream is closed. An empty list selects
    /// all services, including those created later.
    Watch {
        services: Vec<ServiceName>,
        /// After the first message, sends only the services that have changed.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        changes: bool,
    },
    Why {
        service: ServiceName,
    },
    History {
        service: ServiceName,
    },
    /// The history of traffic and resource use. It has no HTTP route.
    Metrics {
        subject: MetricSubject,
        #[serde(default, skip_serializing_if = "MetricPeriod::is_hour")]
        period: MetricPeriod,
    },
    Nodes,
    Events(EventsQuery),
    Logs(LogsQuery),
    SearchLogs(Box<super::logs::LogSearch>),
    Exec(Exec),
    /// A TCP connection to a replica. The stream has the format of [`Request::Exec`], and ends when the replica closes
    /// the connection.
    Connect(Connect),
    /// Copies files into or out of a replica. Both directions have [`CopyMessage`](super::copy::CopyMessage)s.
    CopyFiles(super::copy::CopyRequest),
    Scale {
        service: ServiceName,
        replicas: u32,
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        allow_empty_volumes: bool,
    },
    Stop {
        service: ServiceName,
    },
    Start {
        service: ServiceName,
    },
    /// Turns maintenance mode on or off.
    SetMaintenance {
        service: ServiceName,
        enabled: bool,
    },
    /// Starts to exchange the roles of a database's primary and its standby.
    SwitchOver {
        service: ServiceName,
        /// The epoch in the status on which the caller has decided. The request is refused in any other.
        epoch: u64,
    },
    /// Promotes a standby although it may lack commits.
    ForcePromotion {
        service: ServiceName,
        epoch: u64,
    },
    Restart {
        service: ServiceName,
    },
    /// Like a restart, but pulls the image again.
    Redeploy {
        service: ServiceName,
    },
    Remove {
        service: ServiceName,
        volumes: bool,
    },
    /// Runs a job. With `command`, runs that command in a separate container with the image and settings of the
    /// service.
    RunOnce {
        service: ServiceName,
        command: Vec<String>,
        /// The client will send [`Request::Attach`]. A cluster of version 1 ignores this; the attempt's status shows
        /// whether it took effect.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        attach: bool,
        /// The client will send [`AttachInput`](super::agent::AttachInput)s to the command, if `attach` takes effect.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        input: Option<InputMode>,
    },
    /// The output of an attempt, from its first byte. See [`AttachOutput`](super::agent::AttachOutput).
    Attach {
        service: ServiceName,
        attempt: u64,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        resume: Option<Resume>,
    },
    /// Stops a running attempt.
    StopAttempt {
        service: ServiceName,
        attempt: u64,
    },
    /// Lists the attempts of jobs and one-off commands, for this service or for all.
    Attempts {
        service: Option<ServiceName>,
    },
    Promote {
        service: ServiceName,
    },
    Rollback {
        service: ServiceName,
        to: Option<Revision>,
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        allow_empty_volumes: bool,
    },
    /// Undoes the project's last deploy.
    RollbackProject {
        project: Label,
        allow_empty_volumes: bool,
    },
    /// Returns the changes or the refusal of [`Request::Rollback`], and changes nothing.
    PlanRollback {
        service: ServiceName,
        to: Option<Revision>,
        allow_empty_volumes: bool,
    },
    /// Returns the changes or the refusal of [`Request::RollbackProject`], and changes nothing.
    PlanProjectRollback {
        project: Label,
        allow_empty_volumes: bool,
    },
    SetSecrets {
        secrets: Vec<SetSecret>,
    },
    /// Sets a secret whose value is not UTF-8.
    SetBinarySecret {
        name: SecretName,
        value: OpaqueBytes,
    },
    ListSecrets {
        project: Option<Label>,
    },
    RemoveSecret {
        name: SecretName,
    },
    /// Reseals a scope's secrets under a new data key.
    RotateSecrets {
        project: Option<Label>,
    },
    CreateToken(CreateToken),
    ListTokens,
    RevokeToken {
        id: TokenId,
    },
    /// Adds a machine as a node. The machine authenticates with a join token, which permits no other request.
    Join(Box<Join>),
    /// Creates a token with which one machine can join.
    CreateJoinToken {
        role: Option<NodeRole>,
        expires: Timestamp,
    },
    /// Sets whether a node, given by name or ID, accepts replicas, is drained, or is drained and then removed.
    #[serde(rename = "set_node_duty")]
    SetNodeAvailability {
        node: String,
        #[serde(rename = "duty")]
        availability: Availability,
    },
    /// The moves that would even out the nodes' load.
    PlanRebalance,
    /// Starts these moves. The request is refused unless they match the current plan.
    Rebalance {
        targets: SortedMap<ReplicaId, NodeId>,
    },
    /// The progress of the last rebalance.
    Moves,
    /// Enables or disables eBPF load balancing of exposed ports on a node. The setting persists until it is changed.
    #[serde(rename = "turn_data_plane")]
    SetDataPlane {
        node: String,
        on: bool,
    },
    /// Removes a node immediately, regardless of its replicas.
    RemoveNode {
        node: String,
    },
    /// Downloads the cluster state as one file. The response is [`Response::Snapshot`], then that many raw bytes.
    SaveSnapshot,
    /// Like [`Request::SaveSnapshot`], but reads a backup: the newest, or the one with this ID prefix.
    ReadStateBackup {
        backup: Option<String>,
    },
    /// Lists the TLS certificates of the HTTP proxy.
    Certificates,
    /// Orders a host's certificate now. Without a host, retries all certificates whose last order failed.
    RetryCertificates {
        host: Option<String>,
    },
    /// Adds a webhook that deploys the pushes to a repository.
    AddWebhook(Box<NewWebhook>),
    ListWebhooks,
    /// Changes a webhook, by its name or ID. Its URL and secret stay valid. It has no HTTP route.
    EditWebhook {
        webhook: String,
        settings: Box<WebhookSettings>,
    },
    /// Lets a service's admin webhook deploy it as an admin of the cluster.
    ConfirmWebhook {
        webhook: String,
    },
    /// Selects how a webhook reports commit statuses. It has no HTTP route.
    SetStatusReporting {
        webhook: String,
        reporting: StatusReporting,
        /// The Git host to which the token belongs, if the user has named it.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        host: Option<String>,
    },
    /// Removes a webhook, by its name or ID.
    RemoveWebhook {
        webhook: String,
    },
    /// Returns the changes that a push would apply now. With `deploy`, also applies them.
    TestWebhook {
        webhook: String,
        deploy: bool,
    },
    /// Returns the source of new Orca releases.
    UpdateSource,
    /// Lists the preview environments.
    Previews,
    /// Creates a preview, or recreates it and extends its lifetime.
    PutPreview(PreviewRequest),
    /// Removes a preview, by the name of its project.
    RemovePreview {
        project: Label,
    },
    /// Sends a test message to all notification channels. The response is [`Response::Doctor`].
    TestNotify,
    /// A read that the receiving server serves from its own state; see [`Request::allows_stale`]. The server sends
    /// [`Response::Stale`], and then the ordinary response.
    Stale(Box<Request>),
    Whoami,
    /// The results of the server's own health checks, for `orca doctor`.
    Doctor,
    /// The specification of a service's current revision.
    Spec {
        service: ServiceName,
    },
    /// The specification of any stored revision.
    RevisionSpec {
        service: ServiceName,
        revision: Revision,
    },
    /// The services and the record of a project, which need not exist.
    DeployedProject {
        project: Label,
    },
    /// A natural-language question about the cluster.
    Ask(Box<Ask>),
    /// Generates a service.toml from a description.
    Generate(Generate),
    Volume(VolumeRequest),
    /// Lists the active and the recently finished long operations.
    Operations,
    /// Sends an [`OperationSummary`] whenever the operation changes. The last one has its result.
    WatchOperation {
        id: OperationId,
    },
    /// Starts to undo an operation, and responds without waiting for that.
    CancelOperation {
        id: OperationId,
    },
    /// A step of `orca update`. It has no HTTP route.
    Update(super::update::UpdateRequest),
    /// Lists the backups.
    Backups,
    /// The response to this request and the next two is a stream of [`BackupStep`](super::backup::BackupStep)s. All
    /// three continue if the client disconnects.
    CreateBackup {
        service: Option<ServiceName>,
        /// Volumes to skip, as `VOLUME` or `PROJECT/VOLUME`.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        exclude: Vec<String>,
    },
    /// Replaces a service's volumes with a backup: the newest, or the one with this ID prefix.
    RestoreBackup {
        service: ServiceName,
        snapshot: Option<String>,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        target: Option<RestoreTarget>,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        at: Option<RecoveryTarget>,
    },
    /// Restores one volume or one path. The response is as for [`Request::RestoreBackup`].
    RestoreVolume(Box<VolumeRestore>),
    /// Sends the files of a volume's backup; see [`DownloadMessage`](super::restore::DownloadMessage).
    DownloadBackup(Box<BackupSource>),
    /// Tests the newest backups by restoring them temporarily.
    DrillBackups {
        service: Option<ServiceName>,
    },
    /// Reads the whole backup repository, and sets aside what is corrupt.
    RepairBackups,
    /// Returns the key of the backup repository. With `set`, uses that key from now on.
    BackupKey {
        set: Option<OpaqueBytes>,
    },
    /// Like [`Request::RestoreBackup`], but only for the volumes that have no data. It is safe to repeat.
    RestoreLostVolumes {
        service: ServiceName,
    },
    /// Returns the keys and the repository's credentials, which restore the cluster without any of its machines.
    RecoveryFile,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Deploy {
    pub project: Project,
    /// The services to deploy. An empty list selects all.
    pub only: Vec<Label>,
    pub prune: bool,
    /// Replaces a rollout that is in progress.
    pub replace: bool,
    pub if_generation: Option<Generation>,
    /// The new cluster settings, which already apply to these services.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub settings: Option<Settings>,
    /// Entries to add to `[policy] allow_host`, which requires permission to change the settings. An older server
    /// ignores them, and refuses the services that need them.
    #[serde(default, skip_serializing_if = "orca_model::collections::SortedSet::is_empty")]
    pub allow_host: orca_model::collections::SortedSet<orca_model::spec::Allowance>,
    /// Accepts that services start without their data. An older server ignores it, and accepts that anyway.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub allow_empty_volumes: bool,
    /// The services that are in the files but not in `project`; none of them has a writable mount. An older CLI omits
    /// any unchanged service without listing it here, after a plan of all services.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub omitted: Option<orca_model::collections::SortedSet<Label>>,
    /// Describes the files of a converted project. It needs cluster version 3.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub inputs: Option<Box<orca_model::project::DeployInputs>>,
    /// An older server ignores it.
    #[serde(default)]
    pub context: Box<DeployContext>,
}

/// The facts about a deploy that only its record needs.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct DeployContext {
    /// The server that receives the request sets it.
    #[serde(skip)]
    pub origin: DeployOrigin,
    pub commit: Option<SourceCommit>,
    /// The warnings of the client's plan, which may have included services that the deploy omits.
    pub planned_warnings: Vec<String>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct PreviewRequest {
    #[serde(flatten)]
    pub params: PreviewParams,
    /// Values for the preview alone. Their names have no scope.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub secrets: Vec<SetSecret>,
    /// Secrets that are inherited even if they connect the preview to the original's data.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub inherit: Vec<String>,
    /// A new preview starts with copies of the original's volumes. The response follows when they are complete.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub with_data: bool,
}

#[derive(Clone, Serialize, Deserialize)]
pub struct SetSecret {
    pub name: SecretName,
    /// Plaintext, on its way from the CLI to the vault.
    pub value: String,
}

impl std::fmt::Debug for SetSecret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SetSecret").field("name", &self.name).finish_non_exhaustive()
    }
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct EventsQuery {
    pub service: Option<ServiceName>,
    pub project: Option<Label>,
    pub since: Option<Timestamp>,
    /// Selects at most this many of the newest events.
    pub last: Option<u32>,
    pub follow: bool,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct LogsQuery {
    pub service: ServiceName,
    pub replica: Option<ReplicaId>,
    pub since: Option<Timestamp>,
    pub tail: Option<u32>,
    pub follow: bool,
    /// Selects the lines that contain this text.
    pub grep: Option<String>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Exec {
    pub service: ServiceName,
    pub replica: Option<ReplicaId>,
    pub command: Vec<String>,
    pub terminal: Option<Size>,
    pub stdin: bool,
    /// `USER[:GROUP]`, by name or ID, instead of the container's user.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    #[serde(flatten)]
    pub environment: ExecEnvironment,
}

/// Where the output of an attempt continues after a lost connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Resume {
    /// The node that ran the attempt. The cluster state no longer records it once the attempt has finished.
    pub node: NodeId,
    /// The bytes received so far, of both streams together.
    pub offset: u64,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Connect {
    pub service: ServiceName,
    pub replica: Option<ReplicaId>,
    /// The container port. It need not be the port of the service.
    pub port: u16,
}

/// The details of a machine that requests to join the cluster.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Join {
    pub name: String,
    /// The `host:port` at which other servers reach the machine if it becomes a server. It is tested before the
    /// response is sent.
    pub address: String,
    pub role: Option<NodeRole>,
    /// Join as a server that runs no workloads.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub witness: bool,
    /// The machine has the firewall rules of a rehearsal.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_isolated: bool,
    /// The certificate request; see [`KeyRequest`](crate::identity::KeyRequest).
    pub key: OpaqueBytes,
    pub sealing_key: SealingPublicKey,
    pub version: String,
    /// The machine's wall-clock time.
    pub clock: Timestamp,
}

/// The identity and cluster details that a machine needs after it has joined.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct JoinResponse {
    pub node: NodeId,
    pub role: NodeRole,
    /// The node is a server that runs no workloads.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub witness: bool,
    pub issued: IssuedCertificate,
    /// The cluster's name.
    pub cluster: String,
    /// `host:port` of each server, by node.
    pub servers: SortedMap<NodeId, String>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema), schemars(rename = "NewToken"))]
pub struct CreateToken {
    #[cfg_attr(feature = "openapi", schemars(with = "orca_model::secret::TokenName"))]
    pub name: String,
    pub role: Role,
    pub project: Option<Label>,
    pub expires: Option<Timestamp>,
}

/// The parameters of a new webhook.
#[derive(Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct NewWebhook {
    pub repo: Repo,
    /// The name of the webhook. Without `infra`, it is also the service that a push redeploys. With `previews`, it is
    /// the project.
    pub service_name: String,
    #[serde(default)]
    pub branch: Branch,
    /// The secret with which the Git host signs deliveries. It is generated if omitted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret: Option<String>,
    /// Deploy the projects that are in the repository.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub infra: bool,
    /// The directory of the repository to use instead of its root.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub path: Option<String>,
    /// The secret with which a private repository is read.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub credential: Option<SecretName>,
    /// The role with which pushes are deployed. The default is `deployer`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub role: Option<Role>,
    /// Create a preview for each pull request into `branch`, instead of deploying pushes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub previews: Option<PreviewRules>,
    /// The authors, labels and workflows to which the webhook is limited.
    #[serde(default, skip_serializing_if = "EventFilter::is_empty")]
    pub filter: EventFilter,
}

impl std::fmt::Debug for NewWebhook {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("NewWebhook").field("repo", &self.repo).field("name", &self.service_name).finish_non_exhaustive()
    }
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum Response {
    /// The request succeeded, and resulted in this generation.
    Done {
        generation: Generation,
    },
    Unchanged {
        generation: Generation,
    },
    /// `generation` is the generation on which the plan is based or, for a deploy, the resulting one.
    Planned {
        generation: Generation,
        outcome: PutOutcome,
    },
    Deployed {
        generation: Generation,
        outcome: PutOutcome,
        /// Only after `wait=true`, and only if the deploy finished during the wait.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        result: Option<Box<DeployResult>>,
    },
    Revised {
        generation: Generation,
        revision: Revision,
    },
    /// The number of the requested attempt.
    #[serde(rename = "asked")]
    AttemptRequested {
        generation: Generation,
        attempt: u64,
    },
    Attempts {
        services: Vec<ServiceAttempts>,
    },
    MissingModules {
        #[cfg_attr(feature = "openapi", schemars(with = "Vec<orca_model::schema::Digest>"))]
        digests: Vec<String>,
    },
    Status(Box<Status>),
    Why {
        service: Box<ServiceStatus>,
        diagnosis: Option<Diagnosis>,
        /// The checks that ran for the service.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        checks: Vec<HealthCheck>,
    },
    History {
        service: ServiceName,
        revisions: Vec<RevisionInfo>,
        receipts: Vec<Receipt>,
    },
    #[cfg_attr(feature = "openapi", schemars(skip))]
    Metrics(Box<MetricHistory>),
    Nodes {
        nodes: Vec<NodeStatus>,
    },
    #[cfg_attr(feature = "openapi", schemars(skip))]
    RebalancePlan(Box<Rebalance>),
    #[cfg_attr(feature = "openapi", schemars(skip))]
    RollbackPreview(Box<RollbackPreview>),
    Volumes {
        volumes: Vec<ListedVolume>,
    },
    #[cfg_attr(feature = "openapi", schemars(skip))]
    MovePlan(Box<MovePlan>),
    #[cfg_attr(feature = "openapi", schemars(skip))]
    Moves {
        moves: Vec<MoveStatus>,
    },
    /// Newest first.
    Operations {
        operations: Vec<OperationSummary>,
    },
    /// A description of how the node now serves exposed ports.
    DataPlane {
        #[serde(rename = "how")]
        description: Option<String>,
    },
    Secrets {
        secrets: Vec<SecretInfo>,
        /// The secrets of the settings scope. An older CLI cannot decode their names, and ignores this field.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        settings_secrets: Vec<SecretInfo>,
    },
    /// A new token. Its text is returned only this once.
    Token {
        id: TokenId,
        text: String,
    },
    Tokens {
        tokens: Vec<TokenInfo>,
        /// The join tokens that are unused and have not expired. Empty for a caller that is limited to a project.
        #[serde(default)]
        join_tokens: Vec<JoinTokenInfo>,
    },
    #[cfg_attr(feature = "openapi", schemars(skip))]
    Joined(Box<JoinResponse>),
    Snapshot {
        size: u64,
        /// A description of the location of the unseal key, which is required to restore the snapshot.
        #[serde(default, skip_serializing_if = "String::is_empty")]
        unseal_key: String,
        /// The time of the backup, if the snapshot comes from one.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        at: Option<Timestamp>,
    },
    Certificates {
        certificates: Vec<CertificateStatus>,
        /// The PEM certificate of the proxy's internal CA.
        authority: Option<String>,
        /// The PEM certificate of the cluster CA, which signs the certificates of nodes and of the HTTP API.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        #[cfg_attr(feature = "openapi", schemars(with = "String"))]
        api_authority: Option<String>,
    },
    Whoami {
        name: String,
        role: Role,
        project: Option<Label>,
        cluster: String,
        cluster_id: String,
        version: String,
        /// The `host:port` of each server.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        servers: Vec<String>,
    },
    #[cfg_attr(feature = "openapi", schemars(skip))]
    UpdateSource {
        update: Option<Update>,
    },
    Previews {
        previews: Vec<PreviewInfo>,
    },
    Previewed {
        generation: Generation,
        preview: PreviewInfo,
        outcome: PutOutcome,
        /// How the preview differs from the original project.
        notes: Vec<String>,
        #[serde(default)]
        inherited_secrets: Vec<SecretName>,
    },
    Doctor {
        findings: Vec<Finding>,
    },
    /// The URL to which the Git host must send deliveries. The secret is returned only if the server generated it, and
    /// only this once.
    Webhook {
        id: TokenId,
        name: String,
        url: String,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        #[cfg_attr(feature = "openapi", schemars(with = "String"))]
        secret: Option<String>,
    },
    Webhooks {
        webhooks: Vec<WebhookInfo>,
    },
    WebhookTested {
        /// The latest commit of the branch; null if the webhook reads no repository.
        commit: Option<Commit>,
        /// One line for each change that a push would apply, and for each problem that would block it.
        #[serde(rename = "would")]
        planned_changes: Vec<String>,
    },
    Spec {
        service: ServiceName,
        revision: Revision,
        spec: Box<Service>,
    },
    #[cfg_attr(feature = "openapi", schemars(skip))]
    DeployedProject(Box<orca_model::project::DeployedProject>),
    #[serde(rename = "answered")]
    AskResponse(Box<AskResponse>),
    Generated(Generated),
    Backups(Box<BackupList>),
    #[cfg_attr(feature = "openapi", schemars(skip))]
    Update(super::update::UpdateResponse),
    BackupKey {
        repository: Option<String>,
        /// The repository key. It is absent until one is created.
        key: Option<String>,
    },
    #[cfg_attr(feature = "openapi", schemars(skip))]
    RecoveryFile(Box<super::recovery::RecoveryFile>),
    /// Precedes the response to the read in a [`Request::Stale`].
    #[cfg_attr(feature = "openapi", schemars(skip))]
    Stale(Staleness),
    #[cfg_attr(feature = "openapi", schemars(skip))]
    Refused(Refused),
}

/// The source of a stale response.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Staleness {
    /// The name of the responding server.
    pub server: String,
    /// The last log entry that it has applied.
    pub index: u64,
    /// The number of later entries in its log. It does not know whether they were committed.
    pub unapplied: u64,
}

/// A request for a diagnosis. Without a question, it asks for the current problems.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema), schemars(rename = "Question"))]
#[serde(deny_unknown_fields)]
pub struct Ask {
    #[serde(default)]
    pub question: String,
    /// The conversation that this question continues. Its evidence is reused.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "before")]
    pub conversation: Option<Conversation>,
    /// Do not use the language model, even if one is configured.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub without_model: bool,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Conversation {
    pub answer: AskResult,
    /// Pairs of a question and the model's reply, oldest first.
    pub turns: Vec<(String, String)>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema), schemars(rename = "Answered"))]
pub struct AskResponse {
    pub answer: AskResult,
    /// The language model's explanation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "prose")]
    pub explanation: Option<ModelExplanation>,
    /// Why the configured language model gave no explanation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "model_failed")]
    pub model_error: Option<String>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema), schemars(rename = "Prose"))]
pub struct ModelExplanation {
    pub model: String,
    pub claims: Vec<Claim>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema), schemars(rename = "Wanted"))]
#[serde(deny_unknown_fields)]
pub struct Generate {
    /// A natural-language description of the services.
    #[serde(rename = "wanted")]
    pub description: String,
    /// The project to generate the file for.
    pub project: Label,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub without_model: bool,
}

/// A generated, valid service.toml.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct Generated {
    pub file: String,
    /// Notes on the file, including the parts of the request that it omits.
    pub notes: Vec<String>,
    /// The language model that wrote the file; absent if it was built from templates.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub model: Option<String>,
    /// Why the configured language model did not write the file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "model_failed")]
    pub model_error: Option<String>,
}

/// The status of the watched services. It is sent immediately, and again whenever it changes.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct Progress {
    pub generation: Generation,
    pub at: Timestamp,
    /// The services in the requested order, without those that were removed.
    pub services: Vec<ServiceStatus>,
    /// Events for these services since the previous message.
    pub events: Vec<Event>,
    /// The removed services. Present if the message contains only changes, in which case other omitted services are
    /// unchanged.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "gone")]
    pub removed: Option<Vec<ServiceName>>,
}

impl Progress {
    /// Merges this message into the previous complete status, and returns the new complete status.
    pub fn after(self, previous: Option<Progress>) -> Progress {
        let (Some(removed), Some(previous)) = (&self.removed, previous) else {
            return Progress { removed: None, ..self };
        };

        let mut changed: SortedMap<ServiceName, ServiceStatus> =
            self.services.into_iter().map(|service| (service.name.clone(), service)).collect();
        let remaining = previous.services.into_iter().filter(|service| !removed.contains(&service.name));
        let mut services: Vec<ServiceStatus> =
            remaining.map(|service| changed.remove(&service.name).unwrap_or(service)).collect();
        services.extend(changed.into_values());
        Progress { services, removed: None, ..self }
    }
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct RevisionInfo {
    pub revision: Revision,
    pub at: Timestamp,
    pub by: String,
    pub note: String,
    pub source: String,
    pub digest: Option<String>,
    pub replicas: u32,
    pub is_target: bool,
    pub is_settled: bool,
    /// The earlier revision that differs from this one at most in the number of replicas.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schemars(with = "Revision"))]
    pub rescale_of: Option<Revision>,
    /// The commit from which it was deployed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub commit: Option<SourceCommit>,
    /// The revision that it replaced. Absent for the first revision, and if that revision is no longer stored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schemars(with = "Revision"))]
    pub compared_with: Option<Revision>,
    /// The differences from the revision that it replaced, without the values of variables and secrets.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub changes: Vec<String>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct SecretInfo {
    pub name: SecretName,
    pub version: u32,
    pub at: Timestamp,
    pub by: String,
    /// The services whose current specification refers to the secret.
    #[cfg_attr(feature = "openapi", schemars(with = "Vec<String>"))]
    pub used_by: Vec<ServiceName>,
    /// Other users of the secret: webhooks, and tables of `cluster.toml` such as `[ai]`.
    #[serde(default)]
    pub settings: Vec<String>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct TokenInfo {
    pub id: TokenId,
    pub name: String,
    pub role: Role,
    pub project: Option<Label>,
    pub created: Timestamp,
    pub expires: Option<Timestamp>,
}

/// A token with which a machine can still join the cluster.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct JoinTokenInfo {
    pub id: TokenId,
    /// The only role that the machine can have. Without one, the holder of the token chooses it.
    pub role: Option<NodeRole>,
    pub created: Timestamp,
    pub expires: Timestamp,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct WebhookInfo {
    pub id: TokenId,
    pub name: String,
    pub repo: Repo,
    pub branch: Branch,
    pub target: WebhookTarget,
    /// The authors, labels and workflows to which the webhook is limited.
    #[serde(default, skip_serializing_if = "EventFilter::is_empty")]
    pub filter: EventFilter,
    /// The secret with which a private repository is read.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schemars(with = "SecretName"))]
    pub credential: Option<SecretName>,
    /// The delivery URL; null if the repository is polled.
    pub url: Option<String>,
    pub role: Role,
    pub project: Option<Label>,
    /// Only for a service's webhook with the admin role: whether it deploys the service as an admin of the cluster,
    /// instead of as an admin of `project`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schemars(with = "bool"))]
    pub confirmed: Option<bool>,
    pub created: Timestamp,
    pub by: String,
    /// Whether a push is being deployed, or is waiting for the repository to become readable.
    pub busy: bool,
    pub last: Option<PushResult>,
    /// The secret with whose token commit statuses are reported.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schemars(with = "SecretName"))]
    pub status_credential: Option<SecretName>,
    /// Why the last commit status was not reported, and the next step.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schemars(with = "String"))]
    pub status_error: Option<String>,
}

impl WebhookInfo {
    /// Whether a push is being deployed and has no result yet. A push that waits for an unreadable repository does not
    /// count.
    pub fn is_deploying(&self) -> bool {
        let is_repository_unreadable = matches!(self.target, WebhookTarget::Infra { .. })
            && self.last.as_ref().is_some_and(|last| last.status == PushOutcome::Failed && last.commit.is_none());
        self.busy && !is_repository_unreadable
    }

    /// A description of the effect of a push to the repository.
    pub fn describe_action(&self) -> String {
        let action = match &self.target {
            WebhookTarget::Infra { path: None } => "deploys its projects".to_owned(),
            WebhookTarget::Infra { path: Some(path) } => format!("deploys the projects in {path}"),
            WebhookTarget::Redeploy(service) => match self.confirmed {
                None => format!("redeploys {service}"),
                Some(true) => format!("redeploys {service} as a cluster admin"),
                Some(false) => format!("redeploys {service} as a project admin (not confirmed)"),
            },
            WebhookTarget::Previews { project, .. } => format!("creates previews of {project}"),
        };
        action + &self.filter.describe()
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema), schemars(rename = "Preview"))]
pub struct PreviewInfo {
    pub name: Label,
    pub from: Label,
    /// The name of the preview's own project.
    pub project: Label,
    /// When the preview expires, in wall-clock time.
    #[serde(rename = "ends")]
    pub expires_at: Timestamp,
    /// Whether the preview is being removed.
    #[serde(rename = "ending")]
    pub is_being_removed: bool,
    /// The domains of the preview's services.
    pub hosts: Vec<String>,
}

#[cfg(test)]
pub(super) mod tests {
    use orca_model::spec::Strategy;
    use orca_model::state::Window;
    use orca_model::status::ServiceState;

    use super::*;

    pub(in crate::message) fn service(name: &str, ready: u32) -> ServiceStatus {
        ServiceStatus {
            name: name.parse().unwrap(),
            state: ServiceState::Running,
            source: String::new(),
            module: true,
            job: false,
            revision: Revision(1),
            digest: None,
            strategy: Strategy::Rolling,
            desired_replicas: 1,
            completed_replicas: 0,
            ready,
            replicas: Vec::new(),
            routes: Vec::new(),
            https_routes: Vec::new(),
            ports: SortedMap::new(),
            schedules: SortedMap::new(),
            backups: Vec::new(),
            unprotected_volumes: Vec::new(),
            rollout: None,
            waiting: Vec::new(),
            pinned_by: Vec::new(),
            standby: None,
            autoscale: None,
            outdated_secrets: Vec::new(),
            diagnosis: None,
            severity: None,
            recent_traffic: Window::default(),
            requests: None,
            last_receipt: None,
        }
    }

    fn progress(services: &[(&str, u32)], removed: Option<&[&str]>) -> Progress {
        Progress {
            generation: Generation(1),
            at: Timestamp(1),
            services: services.iter().map(|(name, ready)| service(name, *ready)).collect(),
            events: Vec::new(),
            removed: removed.map(|removed| removed.iter().map(|name| name.parse().unwrap()).collect()),
        }
    }

    #[test]
    fn a_delta_is_merged_into_the_previous_progress() {
        let merged = progress(&[("a/x", 0), ("a/y", 0), ("a/z", 0)], Some(&[])).after(None);
        assert_eq!(merged, progress(&[("a/x", 0), ("a/y", 0), ("a/z", 0)], None));
        let merged = progress(&[("a/y", 1), ("a/new", 0)], Some(&["a/z"])).after(Some(merged));
        assert_eq!(merged, progress(&[("a/x", 0), ("a/y", 1), ("a/new", 0)], None));
        // An older server sends the full progress each time.
        assert_eq!(progress(&[("a/y", 2)], None).after(Some(merged)), progress(&[("a/y", 2)], None));
    }
}
