//! The table of client requests. Each entry declares a variant of [`Request`] or [`VolumeRequest`], and a *typed
//! request*: a struct with the same fields, whose type determines the type of the response. For example, the entry
//! `Scale { .. }` declares `Request::Scale` and [`Scale`], and `List as ListVolumes` declares `VolumeRequest::List` and
//! [`ListVolumes`]. An entry has these properties:
//!
//! - `response`, the output of a [`Call`], or `items`, the message type of a [`StreamingCall`].
//! - `permissions`, in the order in which the handler checks them. A caller whose role is too low for one of them is
//!   refused before the handler runs. The handler also checks those that depend on the cluster's state, such as host
//!   access.
//! - `effect`, which determines whether the request may be repeated and whether shutdown waits for it.
//! - `routing`, which determines the server that handles it.
//!
//! The properties are expressions that can use the fields of the request by reference.
//!
//! A permission is written `VERB.on(TARGET)`, as in `Verb::Deploy.on(project)`. A [`Verb`] is a class of actions that
//! need the same role, and an [`Action`] is a verb with more specific words for the refusal. [`Target::CallerScope`] is
//! the project to which the caller is limited, or the cluster if there is none.
//!
//! What the previous release lacks is listed in [`Request::requirement`].
//!
//! The entries use these terms:
//!
//! - The *client plane* is the protocol between a client, such as the CLI, and a server.
//! - A *module* is a WebAssembly workload.
//! - *Host access* lets a service use resources of its node, such as a directory.
//! - A *revision* is a numbered version of a service's specification.
//! - The *record* of a project is what the cluster remembers about the files from which it was deployed.
//! - An *attempt* is one run of a job or of a one-off command.
//! - A *preview* is a temporary copy of a project, for example for a pull request.
//! - An *operation* is long-running work that can be watched, such as a restore or the move of a volume.
//! - A *drill* is a test restore of the newest backups.
//! - A *seed* creates a volume with initial content.
//! - The *scope* of a secret determines who can read it: one project, all projects, the settings, or Orca itself.

mod table_macros;

use orca_model::backup::VolumeName;
use orca_model::ban::{Ban, BanChange};
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::diagnosis::finding::Finding;
use orca_model::domain::status::DomainStatus;
use orca_model::event::Event;
use orca_model::git::webhook::settings::WebhookSettings;
use orca_model::git::webhook::status::StatusReporting;
use orca_model::id::{Label, NodeId, OperationId, ReplicaId, Revision, ServiceName};
use orca_model::image;
use orca_model::input::InputMode;
use orca_model::secret::{OpaqueBytes, SecretName, TokenId};
use orca_model::spec::{self, Settings};
use orca_model::state::{Availability, NodeRole, Role};
use orca_model::status::attempt::ServiceAttempts;
use orca_model::status::metrics::{MetricHistory, MetricPeriod, MetricSubject};
use orca_model::status::moves::{MovePlan, MoveStatus};
use orca_model::status::operation::OperationSummary;
use orca_model::status::rollback::RollbackPreview;
use orca_model::status::{self, NodeStatus};
use orca_model::time::Timestamp;
use orca_model::volume::command::Deletion;
use orca_model::volume::label::CopyId;
use orca_model::volume::status::ListedVolume;
use serde::{Deserialize, Serialize};

use self::table_macros::{request_kind, request_struct, requests, typed_request};
use super::agent::{AttachOutput, ExecOutput, LogLine};
use super::backup::{BackupList, BackupStep};
use super::build::{BuildMessage, BuildRequest};
use super::copy::{CopyMessage, CopyRequest};
use super::image::{ImageMessage, NodeCleanup};
use super::logs::{LogRecord, LogSearch, LogSource};
use super::output::{
    self, Change, CreatedToken, CreatedWebhook, DataPlane, Deployed, Explanation, FromResponse, Planned, Previewed,
    RequestedAttempt, Secrets, SnapshotHeader, WebhookTested,
};
use super::parameters::{self, EventsQuery, LogsQuery, NewWebhook, PreviewRequest, Resume, SetSecret};
use super::permission::{Action, Permission, Target, Verb};
use super::push::PushEntry;
use super::response::{AskResponse, Generated, JoinResponse, PreviewInfo, Progress, Staleness, WebhookInfo};
use super::restore::{BackupSource, DownloadMessage, RecoveryTarget, RestoreTarget, VolumeRestore};
use super::seed::{FoundVolumes, Seed, SeedMessage};
use super::transfer::MoveStep;
use super::update::{UpdateRequest, UpdateResponse};

/// A request that has one response.
pub trait Call: Into<Request> {
    type Output: FromResponse;
}

/// A request whose response is a stream.
pub trait StreamingCall: Into<Request> {
    type Item;
}

/// The message type of a streaming request.
pub type ItemOf<C> = <C as StreamingCall>::Item;

/// The kind of work that a request causes.
enum Effect {
    /// Reads, and has one response.
    Reads,
    /// Reads, and streams responses while the client is connected.
    Streams,
    /// Runs an operation, and streams its progress while the client is connected.
    Runs,
    /// May change something, and has one response.
    Changes,
}

/// The server that handles a request.
enum Routing {
    Leader,
    /// The leader or, in a cluster without quorum, any server from its own copy of the state. The client must request
    /// that with [`Request::Stale`], so it never receives stale data in place of current data. Plans and streams that
    /// follow changes do not qualify.
    LeaderOrStale,
    /// The server that receives the request.
    Local,
}

requests! {
    /// A request of the client plane.
    #[derive(Debug, Clone, Serialize, Deserialize)]
    #[serde(rename_all = "snake_case")]
    pub enum Request {
        // Deploys and settings

        /// Returns the changes that a deploy would apply.
        Plan(deploy: parameters::Deploy) => {
            response: Planned,
            permissions: [Verb::Plan.on(&deploy.project.name)],
            effect: Effect::Reads,
            routing: Routing::Leader,
        }
        Deploy(deploy: parameters::Deploy) => {
            response: Deployed,
            permissions: [Verb::Deploy.on(&deploy.project.name)],
            effect: Effect::Changes,
            routing: Routing::Leader,
        }
        /// Converts the data of each service of a deploy that has a newer major version of PostgreSQL, and deploys that
        /// service. A dry run only tests the conversions.
        UpgradePostgres { deploy: Box<parameters::Deploy>, is_dry_run: bool } => {
            items: BackupStep,
            permissions: [Verb::Deploy.on(&deploy.project.name)],
            effect: Effect::Runs,
            routing: Routing::Leader,
        }
        /// The services and the record of a project, which need not exist.
        DeployedProject { project: Label } => {
            response: orca_model::project::DeployedProject,
            permissions: [Verb::Plan.on(project)],
            effect: Effect::Reads,
            routing: Routing::Leader,
        }
        /// Returns the changes that these settings would cause.
        PlanSettings(settings: Settings) => {
            response: Planned,
            permissions: [Verb::Plan.on(Target::Cluster)],
            effect: Effect::Reads,
            routing: Routing::Leader,
        }
        SetSettings(settings: Settings) => {
            response: Change,
            permissions: [Verb::ChangeSettings.on(Target::Cluster)],
            effect: Effect::Changes,
            routing: Routing::Leader,
        }
        /// Like [`Request::PlanSettings`], for [`Request::RemoveSettings`].
        PlanSettingsRemoval(settings: Settings) => {
            response: Planned,
            permissions: [Verb::Plan.on(Target::Cluster)],
            effect: Effect::Reads,
            routing: Routing::Leader,
        }
        /// Like [`Request::SetSettings`], but may remove backups, notifications, registry logins or ACME.
        RemoveSettings(settings: Settings) => {
            response: Change,
            permissions: [Verb::ChangeSettings.on(Target::Cluster)],
            effect: Effect::Changes,
            routing: Routing::Leader,
        }

        // Modules and images

        /// Lists those of these modules that the cluster lacks, by hex SHA-256.
        MissingModules { digests: Vec<String> } => {
            response: output::MissingModules,
            permissions: [Verb::UploadModule.on(Target::Cluster)],
            effect: Effect::Reads,
            routing: Routing::Leader,
        }
        /// Uploads a module, which follows as `size` raw bytes.
        PutModule { digest: String, size: u64 } => {
            response: Change,
            permissions: [Verb::UploadModule.on(Target::Cluster)],
            effect: Effect::Changes,
            routing: Routing::Leader,
        }
        /// The client is the sender of an [image transfer](super::image).
        PushImage {
            name: String,
            /// The only project that may use the image.
            #[serde(default, skip_serializing_if = "Option::is_none")]
            project: Option<Label>,
        } => {
            items: ImageMessage,
            permissions: [Action::PUSH_IMAGES.on(Target::Cluster)],
            effect: Effect::Runs,
            routing: Routing::Leader,
        }
        /// Builds an image. The response is a stream of [`BuildMessage`]s.
        Build(build: Box<BuildRequest>) => {
            items: BuildMessage,
            permissions: [build_permission(build)],
            effect: Effect::Runs,
            routing: Routing::Leader,
        }
        /// Compares the images of services with the digests of their tags. It has no HTTP route.
        Outdated { project: Option<Label> } => {
            response: Vec<image::status::ImageStatus>,
            permissions: [Verb::See.on(Target::or_caller_scope(project.as_ref()))],
            effect: Effect::Reads,
            routing: Routing::Leader,
        }
        /// Measures what uses the disks of the nodes. It has no HTTP route.
        DiskUsage { project: Option<Label>, node: Option<String> } => {
            response: Vec<status::disk::NodeDiskUsage>,
            permissions: [Verb::See.on(Target::or_caller_scope(project.as_ref()))],
            effect: Effect::Reads,
            routing: Routing::Leader,
        }
        /// Removes unused images. The response is a stream with one [`NodeCleanup`] per node.
        Cleanup {
            dry_run: bool,
            /// Includes images that arrived in the last few minutes.
            recent: bool,
        } => {
            items: NodeCleanup,
            permissions: [Action::CLEAN_UP.on(Target::Cluster)],
            effect: Effect::Runs,
            routing: Routing::Leader,
        }

        // Status and diagnosis

        Status { service: Option<ServiceName> } => {
            response: status::Status,
            permissions: [Verb::See.on(Target::or_caller_scope(service.as_ref()))],
            effect: Effect::Reads,
            routing: Routing::LeaderOrStale,
        }
        /// Sends a [`Progress`] whenever one of these services changes, until the stream is closed. An empty list
        /// selects all services, including those created later.
        Watch {
            services: Vec<ServiceName>,
            /// After the first message, sends only the services that have changed.
            #[serde(default, skip_serializing_if = "std::ops::Not::not")]
            changes: bool,
        } => {
            items: Progress,
            permissions: watch_permissions(services),
            effect: Effect::Streams,
            routing: Routing::Leader,
        }
        Why { service: ServiceName } => {
            response: Explanation,
            permissions: [Verb::See.on(service)],
            effect: Effect::Reads,
            routing: Routing::LeaderOrStale,
        }
        History { service: ServiceName } => {
            response: output::History,
            permissions: [Verb::See.on(service)],
            effect: Effect::Reads,
            routing: Routing::LeaderOrStale,
        }
        /// The specification of a service's current revision.
        Spec { service: ServiceName } => {
            response: output::Spec,
            permissions: [Action::EXPORT_SERVICES.on(service)],
            effect: Effect::Reads,
            routing: Routing::LeaderOrStale,
        }
        /// The specification of any stored revision.
        RevisionSpec { service: ServiceName, revision: Revision } => {
            response: output::Spec,
            permissions: [Action::EXPORT_SERVICES.on(service)],
            effect: Effect::Reads,
            routing: Routing::LeaderOrStale,
        }
        /// The history of traffic and resource use. It has no HTTP route.
        Metrics {
            subject: MetricSubject,
            #[serde(default, skip_serializing_if = "MetricPeriod::is_hour")]
            period: MetricPeriod,
        } => {
            response: MetricHistory,
            permissions: match subject {
                MetricSubject::Service(service) => [Verb::See.on(service)],
                MetricSubject::Cluster | MetricSubject::Node(_) => [Verb::See.on(Target::Cluster)],
            },
            effect: Effect::Reads,
            routing: Routing::Leader,
        }
        Events(query: EventsQuery) => {
            items: Event,
            permissions: match &query.service {
                Some(service) => [Verb::See.on(service)],
                None => [Verb::See.on(Target::or_caller_scope(query.project.as_ref()))],
            },
            effect: Effect::Streams,
            routing: if query.follow { Routing::Leader } else { Routing::LeaderOrStale },
        }
        Logs(query: LogsQuery) => {
            items: LogLine,
            permissions: [Verb::Logs.on(&query.service)],
            effect: Effect::Streams,
            routing: if query.follow { Routing::Leader } else { Routing::LeaderOrStale },
        }
        SearchLogs(search: Box<LogSearch>) => {
            items: LogRecord,
            permissions: log_permissions(&search.source),
            effect: Effect::Streams,
            routing: if search.selection.follow { Routing::Leader } else { Routing::LeaderOrStale },
        }
        /// The results of the server's own health checks, for `orca doctor`.
        Doctor => {
            response: Vec<Finding>,
            permissions: [Verb::Diagnose.on(Target::Cluster)],
            effect: Effect::Reads,
            routing: Routing::Local,
        }
        /// A natural-language question about the cluster.
        Ask(question: Box<parameters::Ask>) => {
            response: AskResponse,
            permissions: [Verb::See.on(Target::CallerScope)],
            effect: Effect::Reads,
            routing: Routing::LeaderOrStale,
        }
        /// Generates a service.toml from a description.
        Generate(generate: parameters::Generate) => {
            response: Generated,
            permissions: [Verb::Plan.on(&generate.project)],
            effect: Effect::Reads,
            routing: Routing::Leader,
        }
        /// A read that the receiving server serves from its own state; see [`Request::allows_stale`]. The server sends
        /// [`Response::Stale`](super::client::Response::Stale), and then the ordinary response.
        Stale(read: Box<Request>) => {
            response: Staleness,
            // The permissions of the enclosed read are checked when it is dispatched.
            permissions: [],
            effect: Effect::Reads,
            routing: Routing::Local,
        }
        /// A read whose result is searched for the values of secrets; it must be one that [`Request::allows_stale`]. The
        /// server sends the values that the result contains, and then the ordinary response.
        FindSecrets(read: Box<Request>) => {
            response: output::FoundSecrets,
            // The permissions of the enclosed read are checked when it is dispatched.
            permissions: [],
            effect: Effect::Reads,
            routing: Routing::Leader,
        }

        // Services and jobs

        Exec(exec: parameters::Exec) => {
            items: ExecOutput,
            permissions: [Verb::Exec.on(&exec.service)],
            effect: Effect::Runs,
            routing: Routing::Leader,
        }
        /// A TCP connection to a replica. The stream has the format of [`Request::Exec`], and ends when the replica
        /// closes the connection.
        Connect(connect: parameters::Connect) => {
            items: ExecOutput,
            permissions: [Verb::Exec.on(&connect.service)],
            effect: Effect::Runs,
            routing: Routing::Leader,
        }
        /// Copies files into or out of a replica. Both directions have [`CopyMessage`]s.
        CopyFiles(copy: CopyRequest) => {
            items: CopyMessage,
            permissions: [Verb::Exec.on(&copy.service)],
            effect: Effect::Runs,
            routing: Routing::Leader,
        }
        Scale {
            service: ServiceName,
            replicas: u32,
            #[serde(default, skip_serializing_if = "std::ops::Not::not")]
            allow_empty_volumes: bool,
        } => {
            response: Change,
            permissions: [Verb::Operate.on(service)],
            effect: Effect::Changes,
            routing: Routing::Leader,
        }
        Stop { service: ServiceName } => {
            response: Change,
            permissions: [Verb::Operate.on(service)],
            effect: Effect::Changes,
            routing: Routing::Leader,
        }
        Start { service: ServiceName } => {
            response: Change,
            permissions: [Verb::Operate.on(service)],
            effect: Effect::Changes,
            routing: Routing::Leader,
        }
        Restart { service: ServiceName } => {
            response: Change,
            permissions: [Verb::Operate.on(service)],
            effect: Effect::Changes,
            routing: Routing::Leader,
        }
        /// Like a restart, but pulls the image again.
        Redeploy {
            service: ServiceName,
            /// Further services of its project. Those with the same image name get the same image, and the response lists
            /// them. The client redeploys the rest with further requests.
            #[serde(default, skip_serializing_if = "SortedSet::is_empty")]
            also: SortedSet<Label>,
        } => {
            response: Change,
            permissions: [Verb::Operate.on(service)],
            effect: Effect::Changes,
            routing: Routing::Leader,
        }
        Promote {
            service: ServiceName,
            /// The service's revision when the user confirmed. The request is refused if it has another one.
            #[serde(default, skip_serializing_if = "Option::is_none")]
            confirmed: Option<Revision>,
        } => {
            response: Change,
            permissions: [Verb::Operate.on(service)],
            effect: Effect::Changes,
            routing: Routing::Leader,
        }
        Rollback {
            service: ServiceName,
            to: Option<Revision>,
            #[serde(default, skip_serializing_if = "std::ops::Not::not")]
            allow_empty_volumes: bool,
            /// As in [`Request::Promote`].
            #[serde(default, skip_serializing_if = "Option::is_none")]
            confirmed: Option<Revision>,
        } => {
            response: Change,
            permissions: [Verb::Operate.on(service)],
            effect: Effect::Changes,
            routing: Routing::Leader,
        }
        /// Undoes the project's last deploy.
        RollbackProject { project: Label, allow_empty_volumes: bool } => {
            response: Deployed,
            permissions: [Verb::Operate.on(project)],
            effect: Effect::Changes,
            routing: Routing::Leader,
        }
        /// Returns the changes or the refusal of [`Request::Rollback`], and changes nothing.
        PlanRollback { service: ServiceName, to: Option<Revision>, allow_empty_volumes: bool } => {
            response: RollbackPreview,
            permissions: [Verb::Operate.on(service)],
            effect: Effect::Reads,
            routing: Routing::Leader,
        }
        /// Returns the changes or the refusal of [`Request::RollbackProject`], and changes nothing.
        PlanProjectRollback { project: Label, allow_empty_volumes: bool } => {
            response: RollbackPreview,
            permissions: [Verb::Operate.on(project)],
            effect: Effect::Reads,
            routing: Routing::Leader,
        }
        /// Turns maintenance mode on or off.
        SetMaintenance { service: ServiceName, enabled: bool } => {
            response: Change,
            permissions: [Verb::Operate.on(service)],
            effect: Effect::Changes,
            routing: Routing::Leader,
        }
        /// Starts to exchange the roles of a database's primary and its standby.
        SwitchOver {
            service: ServiceName,
            /// The epoch in the status on which the caller has decided. The request is refused in any other.
            epoch: u64,
        } => {
            response: Change,
            permissions: [Action::SWITCH_OVER.on(service)],
            effect: Effect::Changes,
            routing: Routing::Leader,
        }
        /// Promotes a standby although it may lack commits.
        ForcePromotion { service: ServiceName, epoch: u64 } => {
            response: Change,
            permissions: [Action::FORCE_PROMOTION.on(service)],
            effect: Effect::Changes,
            routing: Routing::Leader,
        }
        Remove { service: ServiceName, volumes: bool } => {
            response: Change,
            permissions: [Verb::Remove.on(service)],
            effect: Effect::Changes,
            routing: Routing::Leader,
        }
        /// Runs a job. With `command`, runs that command in a separate container with the image and settings of the
        /// service.
        RunOnce {
            service: ServiceName,
            command: Vec<String>,
            /// The client will send [`Request::Attach`].
            #[serde(default, skip_serializing_if = "std::ops::Not::not")]
            attach: bool,
            /// The client will send [`AttachInput`](super::agent::AttachInput)s to the command, if `attach` takes
            /// effect.
            #[serde(default, skip_serializing_if = "Option::is_none")]
            input: Option<InputMode>,
        } => {
            response: RequestedAttempt,
            permissions: if command.is_empty() { [Verb::Operate.on(service)] } else { [Verb::Exec.on(service)] },
            effect: Effect::Changes,
            routing: Routing::Leader,
        }
        /// The output of an attempt, from its first byte. See [`AttachOutput`].
        Attach {
            service: ServiceName,
            attempt: u64,
            #[serde(default, skip_serializing_if = "Option::is_none")]
            resume: Option<Resume>,
        } => {
            items: AttachOutput,
            permissions: [Verb::Operate.on(service)],
            effect: Effect::Streams,
            routing: Routing::Leader,
        }
        /// Stops a running attempt.
        StopAttempt { service: ServiceName, attempt: u64 } => {
            response: Change,
            permissions: [Verb::Operate.on(service)],
            effect: Effect::Changes,
            routing: Routing::Leader,
        }
        /// Lists the attempts of jobs and one-off commands, for this service or for all.
        Attempts { service: Option<ServiceName> } => {
            response: Vec<ServiceAttempts>,
            permissions: [Verb::See.on(Target::or_caller_scope(service.as_ref()))],
            effect: Effect::Reads,
            routing: Routing::LeaderOrStale,
        }

        // Secrets and tokens

        SetSecrets {
            secrets: Vec<SetSecret>,
            /// Refuses the request if one of the secrets exists.
            #[serde(default, skip_serializing_if = "std::ops::Not::not")]
            only_new: bool,
        } => {
            response: Change,
            permissions: secrets.iter().map(|secret| secret_permission(&secret.name)),
            effect: Effect::Changes,
            routing: Routing::Leader,
        }
        /// Sets a secret whose value is not UTF-8.
        SetBinarySecret { name: SecretName, value: OpaqueBytes } => {
            response: Change,
            permissions: [secret_permission(name)],
            effect: Effect::Changes,
            routing: Routing::Leader,
        }
        ListSecrets { project: Option<Label> } => {
            response: Secrets,
            permissions: [Verb::ListSecrets.on(Target::or_caller_scope(project.as_ref()))],
            effect: Effect::Reads,
            routing: Routing::LeaderOrStale,
        }
        /// Exchanges the value of a secret and its previous value.
        RestoreSecret { name: SecretName } => {
            response: Change,
            permissions: [secret_permission(name)],
            effect: Effect::Changes,
            routing: Routing::Leader,
        }
        /// Like [`Request::Restart`], but a failed restart restores the previous value of the secret.
        RestartForSecret { service: ServiceName, secret: SecretName } => {
            response: Change,
            permissions: [Verb::Operate.on(service), secret_permission(secret)],
            effect: Effect::Changes,
            routing: Routing::Leader,
        }
        RemoveSecret { name: SecretName } => {
            response: Change,
            permissions: [secret_permission(name)],
            effect: Effect::Changes,
            routing: Routing::Leader,
        }
        /// Reseals a scope's secrets under a new data key.
        RotateSecrets { project: Option<Label> } => {
            response: Change,
            permissions: [Verb::ChangeSecrets.on(Target::or_cluster(project.as_ref()))],
            effect: Effect::Changes,
            routing: Routing::Leader,
        }
        CreateToken(token: parameters::CreateToken) => {
            response: CreatedToken,
            permissions: [Verb::ChangeTokens.on(token.projects.as_ref().map_or(Target::Cluster, Target::ProjectNames))],
            effect: Effect::Changes,
            routing: Routing::Leader,
        }
        ListTokens => {
            response: output::Tokens,
            permissions: [Verb::ListTokens.on(Target::CallerScope)],
            effect: Effect::Reads,
            routing: Routing::LeaderOrStale,
        }
        RevokeToken { id: TokenId } => {
            response: Change,
            permissions: [Verb::ChangeTokens.on(Target::TokenScope(id))],
            effect: Effect::Changes,
            routing: Routing::Leader,
        }
        Whoami => {
            response: output::Whoami,
            permissions: [Verb::Whoami.on(Target::Cluster)],
            effect: Effect::Reads,
            routing: Routing::Local,
        }

        // Nodes

        Nodes => {
            response: Vec<NodeStatus>,
            permissions: [Verb::See.on(Target::CallerScope)],
            effect: Effect::Reads,
            routing: Routing::LeaderOrStale,
        }
        /// Adds a machine as a node. The machine authenticates with a join token, which permits no other request.
        Join(join: Box<parameters::Join>) => {
            response: JoinResponse,
            // `Join` is authenticated by a join token, which has no role and therefore no permissions.
            permissions: [],
            effect: Effect::Changes,
            routing: Routing::Leader,
        }
        /// Creates a token with which one machine can join.
        CreateJoinToken { role: Option<NodeRole>, expires: Timestamp } => {
            response: CreatedToken,
            permissions: [Action::CREATE_JOIN_TOKENS.on(Target::Cluster)],
            effect: Effect::Changes,
            routing: Routing::Leader,
        }
        /// Sets whether a node, given by name or ID, accepts replicas, is drained, or is drained and then removed.
        #[serde(rename = "set_node_duty")]
        SetNodeAvailability {
            node: String,
            #[serde(rename = "duty")]
            availability: Availability,
        } => {
            response: Change,
            permissions: [Verb::ChangeNodes.on(Target::Cluster)],
            effect: Effect::Changes,
            routing: Routing::Leader,
        }
        /// Enables or disables eBPF load balancing of exposed ports on a node. The setting persists until it is
        /// changed.
        #[serde(rename = "turn_data_plane")]
        SetDataPlane { node: String, on: bool } => {
            response: DataPlane,
            permissions: [Verb::ChangeNodes.on(Target::Cluster)],
            effect: Effect::Changes,
            routing: Routing::Leader,
        }
        /// The banned clients of one node. The lists of all nodes may not fit into one message. It has no HTTP route.
        ListBans { node: String } => {
            response: Vec<Ban>,
            permissions: [Verb::See.on(Target::Cluster)],
            effect: Effect::Reads,
            routing: Routing::Leader,
        }
        /// Adds or removes bans on all nodes. It has no HTTP route.
        ChangeBans(change: BanChange) => {
            response: output::BansChanged,
            permissions: [Action::CHANGE_BANS.on(Target::Cluster)],
            effect: Effect::Changes,
            routing: Routing::Leader,
        }
        /// Removes a node immediately, regardless of its replicas.
        RemoveNode { node: String } => {
            response: Change,
            permissions: [Verb::ChangeNodes.on(Target::Cluster)],
            effect: Effect::Changes,
            routing: Routing::Leader,
        }
        /// The moves that would even out the nodes' load.
        PlanRebalance => {
            response: status::rebalance::Rebalance,
            permissions: [Verb::See.on(Target::Cluster)],
            effect: Effect::Reads,
            routing: Routing::Leader,
        }
        /// Starts these moves. The request is refused unless they match the current plan.
        Rebalance { targets: SortedMap<ReplicaId, NodeId> } => {
            response: Change,
            permissions: [Verb::ChangeNodes.on(Target::Cluster)],
            effect: Effect::Changes,
            routing: Routing::Leader,
        }
        /// The progress of the last rebalance.
        Moves => {
            response: Vec<MoveStatus>,
            permissions: [Verb::See.on(Target::Cluster)],
            effect: Effect::Reads,
            routing: Routing::Leader,
        }
        /// Returns the source of new Orca releases.
        UpdateSource => {
            response: Option<spec::Update>,
            permissions: [Verb::See.on(Target::CallerScope)],
            effect: Effect::Reads,
            routing: Routing::Leader,
        }
        /// A step of `orca update`. It has no HTTP route.
        Update(step: UpdateRequest) => {
            // The response to `UpdateRequest::Record` is a `Change` instead.
            response: UpdateResponse,
            permissions: [Action::UPDATE_ORCA.on(Target::Cluster)],
            effect: if step.is_upload() { Effect::Runs } else { Effect::Changes },
            routing: Routing::Leader,
        }

        // Certificates, webhooks, previews and notifications

        /// Lists the TLS certificates of the HTTP proxy.
        Certificates => {
            response: output::Certificates,
            permissions: [Verb::See.on(Target::CallerScope)],
            effect: Effect::Reads,
            routing: Routing::LeaderOrStale,
        }
        /// Orders a host's certificate now. Without a host, retries all certificates whose last order failed.
        RetryCertificates { host: Option<String> } => {
            response: Change,
            permissions: [Action::RETRY_CERTIFICATES.on(Target::CallerScope)],
            effect: Effect::Changes,
            routing: Routing::Leader,
        }
        /// Lists the attached domains, of one service or of all. With `host`, it fails unless that one is attached.
        ListDomains { service: Option<ServiceName>, host: Option<String> } => {
            response: Vec<DomainStatus>,
            permissions: [Verb::ListDomains.on(Target::or_caller_scope(service.as_ref()))],
            effect: Effect::Reads,
            routing: Routing::Leader,
        }
        /// Attaches all of these hosts or none. With `may_move`, a host is detached from a service of the project that
        /// serves the same path.
        AddDomains { service: ServiceName, hosts: Vec<String>, may_move: bool } => {
            response: Vec<DomainStatus>,
            permissions: [Verb::ChangeDomains.on(service)],
            effect: Effect::Changes,
            routing: Routing::Leader,
        }
        /// Detaches all of these hosts or none.
        RemoveDomains { service: ServiceName, hosts: Vec<String> } => {
            response: Change,
            permissions: [Verb::ChangeDomains.on(service)],
            effect: Effect::Changes,
            routing: Routing::Leader,
        }
        /// Adds a webhook that deploys the pushes to a repository.
        AddWebhook(webhook: Box<NewWebhook>) => {
            response: CreatedWebhook,
            permissions: [Action::CHANGE_WEBHOOKS.on(Target::CallerScope)],
            effect: Effect::Changes,
            routing: Routing::Leader,
        }
        ListWebhooks => {
            response: Vec<WebhookInfo>,
            permissions: [Action::LIST_WEBHOOKS.on(Target::CallerScope)],
            effect: Effect::Reads,
            routing: Routing::LeaderOrStale,
        }
        /// Changes a webhook, by its name or ID. Its URL and secret stay valid. It has no HTTP route.
        EditWebhook { webhook: String, settings: Box<WebhookSettings> } => {
            response: Change,
            permissions: [Action::CHANGE_WEBHOOKS.on(Target::CallerScope)],
            effect: Effect::Changes,
            routing: Routing::Leader,
        }
        /// Lets a service's admin webhook deploy it as an admin of the cluster.
        ConfirmWebhook { webhook: String } => {
            response: Change,
            permissions: [Action::CONFIRM_WEBHOOKS.on(Target::Cluster)],
            effect: Effect::Changes,
            routing: Routing::Leader,
        }
        /// Selects how a webhook reports commit statuses. It has no HTTP route.
        SetStatusReporting {
            webhook: String,
            reporting: StatusReporting,
            /// The Git host to which the token belongs, if the user has named it.
            #[serde(default, skip_serializing_if = "Option::is_none")]
            host: Option<String>,
        } => {
            response: Change,
            permissions: [Action::CHANGE_WEBHOOKS.on(Target::CallerScope)],
            effect: Effect::Changes,
            routing: Routing::Leader,
        }
        /// Removes a webhook, by its name or ID.
        RemoveWebhook { webhook: String } => {
            response: Change,
            permissions: [Action::CHANGE_WEBHOOKS.on(Target::CallerScope)],
            effect: Effect::Changes,
            routing: Routing::Leader,
        }
        /// Returns the changes that a push would apply now. With `deploy`, also applies them.
        TestWebhook { webhook: String, deploy: bool } => {
            response: WebhookTested,
            permissions: if *deploy {
                [Action::TRIGGER_WEBHOOKS.on(Target::CallerScope)]
            } else {
                [Action::LIST_WEBHOOKS.on(Target::CallerScope)]
            },
            effect: if *deploy { Effect::Changes } else { Effect::Reads },
            routing: Routing::Leader,
        }
        /// Sends the output of a push so far. With `follow`, it continues until the push has finished.
        PushOutput { id: OperationId, follow: bool } => {
            items: PushEntry,
            permissions: [Verb::See.on(Target::CallerScope)],
            effect: Effect::Streams,
            routing: Routing::Leader,
        }
        /// Lists the preview environments.
        Previews => {
            response: Vec<PreviewInfo>,
            permissions: [Verb::See.on(Target::CallerScope)],
            effect: Effect::Reads,
            routing: Routing::LeaderOrStale,
        }
        /// Creates a preview, or recreates it and extends its lifetime.
        PutPreview(preview: PreviewRequest) => {
            response: Previewed,
            permissions: [Verb::Deploy.on(&preview.params.from)],
            effect: if preview.with_data { Effect::Runs } else { Effect::Changes },
            routing: Routing::Leader,
        }
        /// Removes a preview, by the name of its project.
        RemovePreview { project: Label } => {
            response: Change,
            permissions: [Action::REMOVE_PREVIEWS.on(project)],
            effect: Effect::Changes,
            routing: Routing::Leader,
        }
        /// Sends a test message to all notification channels. The response is
        /// [`Response::Doctor`](super::client::Response::Doctor).
        TestNotify => {
            response: Vec<Finding>,
            permissions: [Action::TEST_NOTIFICATIONS.on(Target::Cluster)],
            effect: Effect::Changes,
            routing: Routing::Leader,
        }

        // Long operations

        /// Lists the active and the recently finished long operations.
        Operations => {
            response: Vec<OperationSummary>,
            permissions: [Verb::See.on(Target::CallerScope)],
            effect: Effect::Reads,
            routing: Routing::Leader,
        }
        /// Sends an [`OperationSummary`] whenever the operation changes. The last one has its result.
        WatchOperation { id: OperationId } => {
            items: OperationSummary,
            permissions: [Verb::See.on(Target::CallerScope)],
            effect: Effect::Streams,
            routing: Routing::Leader,
        }
        /// Starts to undo an operation, and responds without waiting for that.
        CancelOperation { id: OperationId } => {
            response: Change,
            permissions: [Action::CANCEL_OPERATIONS.on(Target::CallerScope)],
            effect: Effect::Changes,
            routing: Routing::Leader,
        }

        // Backups and snapshots

        /// Lists the backups.
        Backups => {
            response: BackupList,
            permissions: [Verb::See.on(Target::CallerScope)],
            effect: Effect::Reads,
            routing: Routing::LeaderOrStale,
        }
        /// The response is a stream of [`BackupStep`]s. A backup, a restore or a drill continues if the client
        /// disconnects.
        CreateBackup {
            service: Option<ServiceName>,
            /// Volumes to skip, as `VOLUME` or `PROJECT/VOLUME`.
            #[serde(default, skip_serializing_if = "Vec::is_empty")]
            exclude: Vec<String>,
        } => {
            items: BackupStep,
            permissions: [Action::CREATE_BACKUPS.on(Target::or_cluster(service.as_ref()))],
            effect: Effect::Runs,
            routing: Routing::Leader,
        }
        /// Replaces a service's volumes with a backup: the newest, or the one with this ID prefix.
        RestoreBackup {
            service: ServiceName,
            snapshot: Option<String>,
            #[serde(default, skip_serializing_if = "Option::is_none")]
            target: Option<RestoreTarget>,
            #[serde(default, skip_serializing_if = "Option::is_none")]
            at: Option<RecoveryTarget>,
        } => {
            items: BackupStep,
            permissions: [Action::RESTORE_BACKUPS.on(service)],
            effect: Effect::Runs,
            routing: Routing::Leader,
        }
        /// Restores one volume or one path. The response is as for [`Request::RestoreBackup`].
        RestoreVolume(restore: Box<VolumeRestore>) => {
            items: BackupStep,
            permissions: [
                Action::RESTORE_BACKUPS.on(&restore.into.project),
                Action::READ_BACKUPS.on(&restore.source.volume.project),
            ],
            effect: Effect::Runs,
            routing: Routing::Leader,
        }
        /// Sends the files of a volume's backup; see [`DownloadMessage`].
        DownloadBackup(source: Box<BackupSource>) => {
            items: DownloadMessage,
            permissions: [Action::READ_BACKUPS.on(&source.volume.project)],
            effect: Effect::Runs,
            routing: Routing::Leader,
        }
        /// Tests the newest backups by restoring them temporarily.
        DrillBackups { service: Option<ServiceName> } => {
            items: BackupStep,
            permissions: [Action::DRILL_BACKUPS.on(Target::or_cluster(service.as_ref()))],
            effect: Effect::Runs,
            routing: Routing::Leader,
        }
        /// Reads the whole backup repository, and sets aside what is corrupt.
        RepairBackups => {
            items: BackupStep,
            permissions: [Action::REPAIR_BACKUPS.on(Target::Cluster)],
            effect: Effect::Runs,
            routing: Routing::Leader,
        }
        /// Returns the key of the backup repository. With `set`, uses that key from now on.
        BackupKey { set: Option<OpaqueBytes> } => {
            response: output::BackupKey,
            permissions: [Action::MANAGE_BACKUP_KEY.on(Target::Cluster)],
            effect: Effect::Changes,
            routing: Routing::Leader,
        }
        /// Like [`Request::RestoreBackup`], but only for the volumes that have no data. It is safe to repeat.
        RestoreLostVolumes { service: ServiceName } => {
            items: BackupStep,
            permissions: [Action::RESTORE_BACKUPS.on(service)],
            effect: Effect::Runs,
            routing: Routing::Leader,
        }
        /// Returns the keys and the repository's credentials, which restore the cluster without any of its machines.
        RecoveryFile => {
            response: super::recovery::RecoveryFile,
            permissions: [Action::MANAGE_BACKUP_KEY.on(Target::Cluster)],
            effect: Effect::Changes,
            routing: Routing::Leader,
        }
        /// Records that the recovery file has been saved outside the cluster.
        RecordRecoveryFile => {
            response: Change,
            permissions: [Action::MANAGE_BACKUP_KEY.on(Target::Cluster)],
            effect: Effect::Changes,
            routing: Routing::Leader,
        }
        /// Downloads the cluster state as one file. The response is
        /// [`Response::Snapshot`](super::client::Response::Snapshot), then that many raw bytes.
        SaveSnapshot => {
            response: SnapshotHeader,
            permissions: [Action::READ_SNAPSHOTS.on(Target::Cluster)],
            effect: Effect::Reads,
            routing: Routing::LeaderOrStale,
        }
        /// Like [`Request::SaveSnapshot`], but reads a backup: the newest, or the one with this ID prefix.
        ReadStateBackup { backup: Option<String> } => {
            response: SnapshotHeader,
            permissions: [Action::READ_SNAPSHOTS.on(Target::Cluster)],
            effect: Effect::Reads,
            routing: Routing::Leader,
        }
    }

    nested: Volume(VolumeRequest),
}

requests! {
    /// A request about volumes. It is sent as [`Request::Volume`].
    #[derive(Debug, Clone, Serialize, Deserialize)]
    #[serde(rename_all = "snake_case")]
    pub enum VolumeRequest {
        List as ListVolumes => {
            response: Vec<ListedVolume>,
            permissions: [Verb::See.on(Target::CallerScope)],
            effect: Effect::Reads,
            routing: Routing::LeaderOrStale,
        }
        Remove(deletion: Deletion) as RemoveVolume => {
            response: Change,
            permissions: [Action::REMOVE_VOLUMES.on(&deletion.volume.project)],
            effect: Effect::Changes,
            routing: Routing::Leader,
        }
        Rename { volume: VolumeName, to: Label } as RenameVolume => {
            response: Change,
            permissions: [Action::RENAME_VOLUMES.on(&volume.project)],
            effect: Effect::Changes,
            routing: Routing::Leader,
        }
        /// Makes a copy of `volume` current, with any copies of the project's other volumes.
        Use { volume: VolumeName, copies: Vec<CopyId> } as UseVolumeCopies => {
            response: Change,
            permissions: [Action::SWITCH_VOLUMES.on(&volume.project)],
            effect: Effect::Changes,
            routing: Routing::Leader,
        }
        /// Without a node, the server chooses one.
        PlanMove { volume: VolumeName, to: Option<String> } as PlanVolumeMove => {
            response: MovePlan,
            permissions: [Action::MOVE_VOLUMES.on(&volume.project)],
            effect: Effect::Reads,
            routing: Routing::Leader,
        }
        /// The response is a stream of [`MoveStep`]s. Closing the stream cancels the move unless its services are
        /// already stopped.
        Move { volume: VolumeName, to: String } as MoveVolume => {
            items: MoveStep,
            permissions: [Action::MOVE_VOLUMES.on(&volume.project)],
            effect: Effect::Runs,
            routing: Routing::Leader,
        }
        /// Looks for Docker volumes with these names. The response is a stream of [`FoundVolumes`], one for each node.
        Find { names: SortedSet<String> } as FindVolumes => {
            items: FoundVolumes,
            permissions: [Verb::Plan.on(Target::CallerScope)],
            effect: Effect::Runs,
            routing: Routing::Leader,
        }
        /// The response is a stream of [`SeedMessage`]s.
        Seed(seed: Box<Seed>) as SeedVolume => {
            items: SeedMessage,
            permissions: seed_permissions(seed),
            effect: Effect::Runs,
            routing: Routing::Leader,
        }
    }
}

impl Request {
    /// The lowest role that has all the [`permissions`](Request::permissions) of the request.
    pub fn minimum_role(&self) -> Role {
        let permissions = self.permissions();
        let roles = permissions.iter().map(|permission| permission.action.verb.minimum_role());
        roles.max().unwrap_or(Role::Domains)
    }

    /// Whether the request may have side effects, so that it must not be repeated after a lost response.
    pub fn may_change(&self) -> bool {
        matches!(self.effect(), Effect::Changes | Effect::Runs)
    }

    /// Whether the response is a stream that stays open while the client is connected.
    pub fn is_streaming(&self) -> bool {
        matches!(self.effect(), Effect::Streams | Effect::Runs)
    }

    /// Whether the receiving server handles the request itself instead of forwarding it to the leader.
    pub fn is_local(&self) -> bool {
        matches!(self.routing(), Routing::Local)
    }

    /// Whether [`Request::Stale`] may contain this request.
    pub fn allows_stale(&self) -> bool {
        matches!(self.routing(), Routing::LeaderOrStale)
    }
}

/// A build needs the permission to deploy. A dry run needs only the permission to plan, unless the Git repository has a
/// credential, because even a dry run sends that credential to a host of the caller's choice.
fn build_permission(build: &BuildRequest) -> Permission<'_> {
    let has_credential = build.spec.repo.as_ref().is_some_and(|repo| repo.credential.is_some());
    let verb = if build.dry_run && !has_credential { Verb::Plan } else { Verb::Deploy };
    verb.on(&build.service)
}

/// An empty list selects all services that the caller can see.
fn watch_permissions(services: &[ServiceName]) -> Vec<Permission<'_>> {
    if services.is_empty() {
        return vec![Verb::See.on(Target::CallerScope)];
    }
    services.iter().map(|service| Verb::See.on(service)).collect()
}

/// A search needs a permission for the project of each target. Without targets, it covers the caller's whole scope.
fn log_permissions(source: &LogSource) -> Vec<Permission<'_>> {
    let targets = match source {
        LogSource::Output(targets) | LogSource::Requests(targets) => targets,
        LogSource::Node(_) => return vec![Action::READ_NODE_LOGS.on(Target::Cluster)],
    };

    if targets.is_empty() {
        return vec![Verb::Logs.on(Target::CallerScope)];
    }
    targets.iter().map(|target| Verb::Logs.on(target.project())).collect()
}

/// A secret in the settings scope is part of the settings.
fn secret_permission(name: &SecretName) -> Permission<'_> {
    let verb = if name.is_in_settings_scope() { Verb::ChangeSettings } else { Verb::ChangeSecrets };
    verb.on(Target::or_cluster(name.project()))
}

/// A seed with a `source` reads a Docker volume of a node. That is host access, so it needs a second permission.
fn seed_permissions(seed: &Seed) -> Vec<Permission<'_>> {
    let mut permissions = vec![Verb::Deploy.on(&seed.volume.project)];
    if seed.source.is_some() {
        permissions.push(Action::COPY_NODE_VOLUME.on(Target::Cluster));
    }
    permissions
}

#[cfg(test)]
mod tests {
    use super::*;

    fn events(follow: bool) -> Request {
        Request::Events(EventsQuery { service: None, project: None, since: None, last: None, follow })
    }

    #[test]
    fn only_reads_that_finish_may_be_stale() {
        for request in [Request::Nodes, Request::SaveSnapshot, events(false)] {
            assert!(request.allows_stale(), "{request:?}");
        }

        // These follow changes, are already a stale read, compute a plan, or change the state.
        let watch = Request::Watch { services: Vec::new(), changes: false };
        let nested = Request::Stale(Box::new(Request::Nodes));
        for request in [events(true), watch, nested, Request::PlanRebalance, Request::RotateSecrets { project: None }] {
            assert!(!request.allows_stale(), "{request:?}");
        }
    }

    #[test]
    fn a_typed_request_converts_to_its_variant() {
        let scale = Scale { service: "shop/web".parse().unwrap(), replicas: 3, allow_empty_volumes: false };
        for (request, kind, json) in [
            (Request::from(Nodes), "Nodes", r#""nodes""#),
            (Request::from(scale), "Scale", r#"{"scale":{"service":"shop/web","replicas":3}}"#),
            (Request::from(ListVolumes), "ListVolumes", r#"{"volume":"list"}"#),
            (Request::from(Stale(Box::new(Request::Nodes))), "Stale", r#"{"stale":"nodes"}"#),
        ] {
            assert_eq!(request.kind(), kind);
            assert_eq!(serde_json::to_string(&request).unwrap(), json);
        }
    }
}
