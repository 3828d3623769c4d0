//! The structs that [client requests](super::call) contain. The HTTP API accepts some of them as request bodies, so
//! their comments appear in the OpenAPI document. Other crates import them from [`client`](super::client).
//!
//! A *converted project* is one that the CLI has translated from another format, such as Compose files. A *preview* is
//! a temporary copy of a project, which is then called the *original*. A *rehearsal* is a test of disaster recovery on
//! machines that a firewall isolates. An *attempt* is one run of a job or of a one-off command. A *generation*
//! counts the changes to the cluster state.
//!
//! An *older* server or CLI runs an earlier Orca release, and ignores the fields that it does not know.

use orca_model::collections::SortedSet;
use orca_model::diagnosis::ask::AskResult;
use orca_model::git::repo::{Branch, Repo};
use orca_model::git::webhook::filter::EventFilter;
use orca_model::git::webhook::pull_request::PreviewRules;
use orca_model::id::{Generation, Label, NodeId, ReplicaId, ServiceName};
use orca_model::operation::deploy::{DeployOrigin, SourceCommit};
use orca_model::rights::Projects;
use orca_model::secret::{OpaqueBytes, SealingPublicKey, SecretName};
use orca_model::spec::{Allowance, Project, Service, Settings};
use orca_model::state::preview::PreviewParams;
use orca_model::state::{NodeRole, Role};
use orca_model::time::Timestamp;
use serde::{Deserialize, Serialize};

use super::agent::{ExecEnvironment, Size};

/// The services of one project to plan or deploy, and the options for that.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Deploy {
    /// Not validated here: a server validates it when it decodes the whole request.
    #[serde(deserialize_with = "Project::deserialize")]
    pub project: Project,
    /// The services to deploy. An empty list selects all.
    pub only: Vec<Label>,
    /// Removes the project's deployed services that are no longer in its files.
    pub prune: bool,
    /// Replaces a rollout that is in progress.
    pub replace: bool,
    /// The generation of the cluster state on which the plan was based, to detect a concurrent change.
    pub if_generation: Option<Generation>,
    /// The new cluster settings, which already apply to these services.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub settings: Option<Settings>,
    /// Entries to add to the setting `[policy] allow_host`, which lets services access their host. Adding them requires
    /// permission to change the settings.
    #[serde(default, skip_serializing_if = "SortedSet::is_empty")]
    pub allow_host: SortedSet<Allowance>,
    /// Allows services to start with empty volumes in place of their data.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub allow_empty_volumes: bool,
    /// Allows `settings` to remove backups, notifications, registry logins or ACME.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub remove_settings: bool,
    /// The removals that the client's plan has shown. The deploy is refused if `prune` would remove another service.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub planned_removals: Option<SortedSet<Label>>,
    /// Lets a plan accept a newer major version of PostgreSQL. A deploy accepts it only after the request
    /// `UpgradePostgres` has converted the data.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub upgrade_postgres: bool,
    /// The services that are in the project's files, but that the client has left out of `project`. None of them has a
    /// writable mount. It is absent if the client has no files, and so does not know which other services they declare.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub omitted: Option<SortedSet<Label>>,
    /// Describes the files of a converted project.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub inputs: Option<Box<orca_model::project::DeployInputs>>,
    /// Describes the deploy for the cluster's history.
    #[serde(default)]
    pub context: Box<DeployContext>,
}

impl Deploy {
    /// A deploy of all services of the project, without options.
    pub fn new(project: Project) -> Deploy {
        Deploy {
            project,
            only: Vec::new(),
            prune: false,
            replace: false,
            if_generation: None,
            settings: None,
            allow_host: SortedSet::new(),
            allow_empty_volumes: false,
            remove_settings: false,
            planned_removals: None,
            upgrade_postgres: false,
            omitted: None,
            inputs: None,
            context: Box::default(),
        }
    }

    /// A deploy that leaves the other services of the project unchanged.
    pub fn of_service(name: &ServiceName, service: Service) -> Deploy {
        let project = Project::new(name.project.clone(), [(name.service.clone(), service)].into());
        Deploy { only: vec![name.service.clone()], ..Deploy::new(project) }
    }
}

/// The facts about a deploy that affect only its history and its warnings, and not what is deployed.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct DeployContext {
    /// It is not part of the message. The server that receives the request sets it.
    #[serde(skip)]
    pub origin: DeployOrigin,
    pub commit: Option<SourceCommit>,
    /// The warnings of the client's plan, which may have included services that the deploy omits.
    pub planned_warnings: Vec<String>,
}

/// A preview to create or recreate.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct PreviewRequest {
    #[serde(flatten)]
    pub params: PreviewParams,
    /// Secrets that only the preview has. Their names do not include a project.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub secrets: Vec<SetSecret>,
    /// Secrets of the original that the preview inherits even if they connect the preview to the original's data.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub inherit: Vec<String>,
    /// A new preview starts with copies of the original's volumes. The response follows when they are complete.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub with_data: bool,
}

#[derive(Clone, Serialize, Deserialize)]
pub struct SetSecret {
    pub name: SecretName,
    /// Plaintext, which the server encrypts before it stores it. `Debug` omits it.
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

/// A command to run in a replica of a service.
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
    /// The bytes received so far, of standard output and standard error together.
    pub offset: u64,
}

/// A TCP connection to open to a replica of a service.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Connect {
    pub service: ServiceName,
    pub replica: Option<ReplicaId>,
    /// The container port. It need not be the port of the service.
    pub port: u16,
    /// The node may send the data as raw frames, which need no encoding. A node that does so also accepts them.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub accepts_raw: bool,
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
    /// The public key with which secrets are encrypted for this machine.
    pub sealing_key: SealingPublicKey,
    /// The Orca release that the machine runs.
    pub version: String,
    /// The machine's wall-clock time.
    pub clock: Timestamp,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema), schemars(rename = "NewToken"))]
// A misspelled `project` would otherwise create a token for all projects.
#[serde(deny_unknown_fields)]
pub struct CreateToken {
    #[cfg_attr(feature = "openapi", schemars(with = "orca_model::secret::TokenName"))]
    pub name: String,
    pub role: Role,
    /// The project, or the list of projects, to which the token is limited.
    #[serde(default, rename = "project")]
    #[cfg_attr(feature = "openapi", schemars(schema_with = "orca_model::schema::token_projects"))]
    pub projects: Option<Projects>,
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
