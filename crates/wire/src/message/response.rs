//! The responses to [client requests](super::call). The HTTP API sends the same types, so their comments appear in the
//! OpenAPI document. Other crates import them from [`client`](super::client).
//!
//! The types use these terms:
//!
//! - A *generation* counts the changes to the cluster state, and a *revision* those to one service's specification.
//! - The *target* revision of a service is the desired one. The *settled* one is the newest whose rollout succeeded.
//! - A *receipt* is the record of a finished rollout, and an *attempt* is one run of a job or of a one-off command.
//! - A *preview* is a temporary copy of a project, for example for a pull request.
//! - A *stale* response comes from one server's own copy of the state, which may be out of date.
//! - The *settings scope* contains the secrets to which the cluster settings refer, as opposed to those of a project.
//! - The *unseal key* decrypts the secrets in a snapshot of the cluster state.
//! - The *claims* of a language model are the individual statements of its explanation.
//! - An *infra* webhook deploys the projects in a Git repository. Other webhooks redeploy a service or create previews.
//!
//! A `serde(rename)` or `schemars(rename)` gives the name that clients know, where the name in Rust differs.

use orca_model::ban::Ban;
use orca_model::certificate::status::CertificateStatus;
use orca_model::collections::SortedMap;
use orca_model::command::put::PutOutcome;
use orca_model::diagnosis::Diagnosis;
use orca_model::diagnosis::ask::{AskResult, Claim};
use orca_model::diagnosis::finding::Finding;
use orca_model::diagnosis::health::HealthCheck;
use orca_model::domain::status::DomainStatus;
use orca_model::event::Event;
use orca_model::git::repo::{Branch, Repo};
use orca_model::git::webhook::delivery::Commit;
use orca_model::git::webhook::filter::EventFilter;
use orca_model::git::webhook::record::ProjectResult;
use orca_model::git::webhook::{PushOutcome, PushResult, WebhookTarget};
use orca_model::id::{Generation, Label, NodeId, OperationId, Revision, ServiceName};
use orca_model::image::status::ImageStatus;
use orca_model::operation::deploy::{DeployResult, SourceCommit};
use orca_model::secret::{SecretName, TokenId};
use orca_model::spec::{Service, Update};
use orca_model::state::{NodeRole, Receipt, Role};
use orca_model::status::attempt::ServiceAttempts;
use orca_model::status::disk::NodeDiskUsage;
use orca_model::status::metrics::MetricHistory;
use orca_model::status::moves::{MovePlan, MoveStatus};
use orca_model::status::operation::OperationSummary;
use orca_model::status::rebalance::Rebalance;
use orca_model::status::rollback::RollbackPreview;
use orca_model::status::{NodeStatus, ServiceStatus, Status};
use orca_model::time::Timestamp;
use orca_model::volume::status::ListedVolume;
use serde::{Deserialize, Serialize};

use super::backup::BackupList;
use super::refused::Refused;
use crate::identity::IssuedCertificate;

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
        /// The new revisions of the services that were redeployed with it.
        #[serde(default, skip_serializing_if = "SortedMap::is_empty")]
        others: SortedMap<ServiceName, Revision>,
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
    #[cfg_attr(feature = "openapi", schemars(skip))]
    Outdated {
        images: Vec<ImageStatus>,
    },
    #[cfg_attr(feature = "openapi", schemars(skip))]
    DiskUsage {
        nodes: Vec<NodeDiskUsage>,
    },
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
    #[cfg_attr(feature = "openapi", schemars(skip))]
    Bans {
        bans: Vec<Ban>,
    },
    /// By node name: the number of bans that were added or removed, or the reason for a failure.
    #[cfg_attr(feature = "openapi", schemars(skip))]
    BansChanged {
        changed: SortedMap<String, usize>,
        failed: SortedMap<String, String>,
    },
    /// A description of how the node now serves exposed ports.
    DataPlane {
        #[serde(rename = "how")]
        description: Option<String>,
    },
    Secrets {
        secrets: Vec<SecretInfo>,
        /// The secrets of the settings scope.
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
    Domains {
        domains: Vec<DomainStatus>,
    },
    Whoami {
        name: String,
        role: Role,
        /// The first of `projects`; null if the token has no limit.
        project: Option<Label>,
        /// All projects to which the token is limited.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        projects: Vec<Label>,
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
        /// The push that `deploy` has requested. Previews have none.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        operation: Option<OperationId>,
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
    /// Precedes the response to the read in a [`Request::Stale`](super::call::Request::Stale).
    #[cfg_attr(feature = "openapi", schemars(skip))]
    Stale(Staleness),
    /// Precedes the response to the read in a [`Request::FindSecrets`](super::call::Request::FindSecrets).
    #[cfg_attr(feature = "openapi", schemars(skip))]
    FoundSecrets {
        values: Vec<String>,
    },
    #[cfg_attr(feature = "openapi", schemars(skip))]
    Refused(Refused),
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
        // Only a message that contains changes has `removed`. Any other message is already complete.
        let (Some(removed), Some(previous)) = (&self.removed, previous) else {
            return Progress { removed: None, ..self };
        };

        let mut changed: SortedMap<ServiceName, ServiceStatus> =
            self.services.into_iter().map(|service| (service.name.clone(), service)).collect();

        let mut services = Vec::new();
        for service in previous.services {
            if removed.contains(&service.name) {
                continue;
            }
            let update = changed.remove(&service.name);
            services.push(update.unwrap_or(service));
        }

        // The changed services that remain were not in the previous status.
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
    /// The time until which the previous value can be restored. Absent if there is none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub previous_until: Option<Timestamp>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct TokenInfo {
    pub id: TokenId,
    pub name: String,
    pub role: Role,
    /// The first of `projects`; null if the token has no limit.
    pub project: Option<Label>,
    /// All projects to which the token is limited.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub projects: Vec<Label>,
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
    /// The result of the last push for each project of an infra repository.
    #[serde(default, skip_serializing_if = "SortedMap::is_empty")]
    pub projects: SortedMap<Label, ProjectResult>,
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
    /// Whether a push is being deployed and has no result yet. Unlike `busy`, this excludes a push that waits for the
    /// repository to become readable.
    pub fn is_deploying(&self) -> bool {
        // If the last push failed before it had a commit to deploy, the repository could not be read.
        let deploys_projects = matches!(self.target, WebhookTarget::Infra { .. });
        let failed_without_commit =
            self.last.as_ref().is_some_and(|last| last.status == PushOutcome::Failed && last.commit.is_none());
        let is_repository_unreadable = deploys_projects && failed_without_commit;

        self.busy && !is_repository_unreadable
    }

    /// A description of the effect of a push to the repository.
    pub fn describe_action(&self) -> String {
        let action = match &self.target {
            WebhookTarget::Infra { path: None } => "deploys its projects".to_owned(),
            WebhookTarget::Infra { path: Some(path) } => format!("deploys the projects in {path}"),
            // Only a webhook with the admin role has a value for `confirmed`.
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

    /// A service with one desired replica, and this number of ready ones.
    pub(in crate::message) fn service(name: &str, ready: u32) -> ServiceStatus {
        ServiceStatus {
            is_sleeping: false,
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
            source_commit: None,
            outdated_secrets: Vec::new(),
            diagnosis: None,
            severity: None,
            recent_traffic: Window::default(),
            requests: None,
            last_receipt: None,
        }
    }

    /// A message with these services and their ready counts. It contains only changes if `removed` is given.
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
        // The first message has nothing to be merged into, so it is the complete status.
        let merged = progress(&[("a/x", 0), ("a/y", 0), ("a/z", 0)], Some(&[])).after(None);
        assert_eq!(merged, progress(&[("a/x", 0), ("a/y", 0), ("a/z", 0)], None));

        // `a/y` becomes ready, `a/new` is added and `a/z` is removed. `a/x` is unchanged.
        let merged = progress(&[("a/y", 1), ("a/new", 0)], Some(&["a/z"])).after(Some(merged));
        assert_eq!(merged, progress(&[("a/x", 0), ("a/y", 1), ("a/new", 0)], None));

        // An older server sends the full progress each time.
        assert_eq!(progress(&[("a/y", 2)], None).after(Some(merged)), progress(&[("a/y", 2)], None));
    }
}
