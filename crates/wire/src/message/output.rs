//! The outputs of [typed requests](super::call), and their extraction from a [`Response`]. The fields have the meaning
//! that is documented on the response's variant.

use orca_model::ban::Ban;
use orca_model::certificate::status::CertificateStatus;
use orca_model::collections::SortedMap;
use orca_model::command::put::PutOutcome;
use orca_model::diagnosis::Diagnosis;
use orca_model::diagnosis::finding::Finding;
use orca_model::diagnosis::health::HealthCheck;
use orca_model::domain::status::DomainStatus;
use orca_model::git::webhook::delivery::Commit;
use orca_model::id::{Generation, Label, OperationId, Revision, ServiceName};
use orca_model::image::status::ImageStatus;
use orca_model::operation::deploy::DeployResult;
use orca_model::project::DeployedProject;
use orca_model::rights::Projects;
use orca_model::secret::{SecretName, TokenId};
use orca_model::spec::{Service, Update};
use orca_model::state::{Receipt, Role};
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

use super::backup::BackupList;
use super::recovery::RecoveryFile;
use super::response::{
    AskResponse, Generated, JoinResponse, JoinTokenInfo, PreviewInfo, Response, RevisionInfo, SecretInfo, Staleness,
    TokenInfo, WebhookInfo,
};
use super::update::UpdateResponse;

/// The content of a successful response.
pub trait FromResponse: Sized {
    /// The error is the response itself, if it is of another kind.
    fn from_response(response: Response) -> Result<Self, Box<Response>>;
}

/// The result of a request that changes the cluster's state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Change {
    Done { generation: Generation },
    Unchanged { generation: Generation },
    Revised { generation: Generation, revision: Revision },
    AttemptRequested { generation: Generation, attempt: u64 },
}

impl Change {
    /// The generation of the state after the request.
    pub fn generation(self) -> Generation {
        match self {
            Change::Done { generation }
            | Change::Unchanged { generation }
            | Change::Revised { generation, .. }
            | Change::AttemptRequested { generation, .. } => generation,
        }
    }

    pub fn is_changed(self) -> bool {
        !matches!(self, Change::Unchanged { .. })
    }

    /// The revision that the request created.
    pub fn revision(self) -> Option<Revision> {
        match self {
            Change::Revised { revision, .. } => Some(revision),
            Change::Done { .. } | Change::Unchanged { .. } | Change::AttemptRequested { .. } => None,
        }
    }
}

/// Implements [`FromResponse`] for each type, from the responses that match its patterns.
macro_rules! from_response {
    ($($output:ty { $($pattern:pat => $value:expr),+ $(,)? })*) => {$(
        impl FromResponse for $output {
            fn from_response(response: Response) -> Result<Self, Box<Response>> {
                match response {
                    $($pattern => Ok($value),)+
                    other => Err(Box::new(other)),
                }
            }
        }
    )*};
}

/// Defines structs that have exactly the fields of a variant of [`Response`]. For example, `Explanation = Why { .. }`
/// defines the struct `Explanation`, which is extracted from `Response::Why`.
macro_rules! output_structs {
    ($($name:ident = $variant:ident { $($field:ident: $field_type:ty),* $(,)? })*) => {$(
        #[doc = concat!("The fields of [`Response::", stringify!($variant), "`].")]
        #[derive(Debug, Clone)]
        pub struct $name { $(pub $field: $field_type),* }

        from_response! { $name { Response::$variant { $($field),* } => $name { $($field),* } } }
    )*};
}

from_response! {
    Change {
        Response::Done { generation } => Change::Done { generation },
        Response::Unchanged { generation } => Change::Unchanged { generation },
        Response::Revised { generation, revision, others: _ } => Change::Revised { generation, revision },
        Response::AttemptRequested { generation, attempt } => Change::AttemptRequested { generation, attempt },
    }
    AskResponse { Response::AskResponse(response) => *response }
    BackupList { Response::Backups(list) => *list }
    DeployedProject { Response::DeployedProject(project) => *project }
    Generated { Response::Generated(generated) => generated }
    JoinResponse { Response::Joined(joined) => *joined }
    MetricHistory { Response::Metrics(history) => *history }
    MovePlan { Response::MovePlan(plan) => *plan }
    Option<Update> { Response::UpdateSource { update } => update }
    Rebalance { Response::RebalancePlan(plan) => *plan }
    RecoveryFile { Response::RecoveryFile(file) => *file }
    RollbackPreview { Response::RollbackPreview(preview) => *preview }
    Staleness { Response::Stale(staleness) => staleness }
    Status { Response::Status(status) => *status }
    UpdateResponse { Response::Update(response) => response }
    Vec<Ban> { Response::Bans { bans } => bans }
    Vec<DomainStatus> { Response::Domains { domains } => domains }
    Vec<Finding> { Response::Doctor { findings } => findings }
    Vec<NodeDiskUsage> { Response::DiskUsage { nodes } => nodes }
    Vec<ImageStatus> { Response::Outdated { images } => images }
    Vec<ListedVolume> { Response::Volumes { volumes } => volumes }
    Vec<MoveStatus> { Response::Moves { moves } => moves }
    Vec<NodeStatus> { Response::Nodes { nodes } => nodes }
    Vec<OperationSummary> { Response::Operations { operations } => operations }
    Vec<PreviewInfo> { Response::Previews { previews } => previews }
    Vec<ServiceAttempts> { Response::Attempts { services } => services }
    Vec<WebhookInfo> { Response::Webhooks { webhooks } => webhooks }
}

output_structs! {
    BackupKey = BackupKey { repository: Option<String>, key: Option<String> }
    BansChanged = BansChanged { changed: SortedMap<String, usize>, failed: SortedMap<String, String> }
    Certificates = Certificates {
        certificates: Vec<CertificateStatus>,
        authority: Option<String>,
        api_authority: Option<String>,
    }
    CreatedToken = Token { id: TokenId, text: String }
    CreatedWebhook = Webhook { id: TokenId, name: String, url: String, secret: Option<String> }
    DataPlane = DataPlane { description: Option<String> }
    FoundSecrets = FoundSecrets { values: Vec<String> }
    Deployed = Deployed { generation: Generation, outcome: PutOutcome, result: Option<Box<DeployResult>> }
    Explanation = Why { service: Box<ServiceStatus>, diagnosis: Option<Diagnosis>, checks: Vec<HealthCheck> }
    History = History { service: ServiceName, revisions: Vec<RevisionInfo>, receipts: Vec<Receipt> }
    MissingModules = MissingModules { digests: Vec<String> }
    Planned = Planned { generation: Generation, outcome: PutOutcome }
    Previewed = Previewed {
        generation: Generation,
        preview: PreviewInfo,
        outcome: PutOutcome,
        notes: Vec<String>,
        inherited_secrets: Vec<SecretName>,
    }
    RequestedAttempt = AttemptRequested { generation: Generation, attempt: u64 }
    Secrets = Secrets { secrets: Vec<SecretInfo>, settings_secrets: Vec<SecretInfo> }
    SnapshotHeader = Snapshot { size: u64, unseal_key: String, at: Option<Timestamp> }
    Spec = Spec { service: ServiceName, revision: Revision, spec: Box<Service> }
    Tokens = Tokens { tokens: Vec<TokenInfo>, join_tokens: Vec<JoinTokenInfo> }
    WebhookTested = WebhookTested { commit: Option<Commit>, planned_changes: Vec<String>, operation: Option<OperationId> }
    Whoami = Whoami {
        name: String,
        role: Role,
        project: Option<Label>,
        projects: Vec<Label>,
        cluster: String,
        cluster_id: String,
        version: String,
        servers: Vec<String>,
    }
}

/// The limit of a token, from the two fields of a response. The previous release sends only the first.
pub fn token_projects(project: Option<Label>, mut projects: Vec<Label>) -> Option<Projects> {
    projects.extend(project);
    Projects::new(projects)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_response_of_another_kind_is_returned_as_the_error() {
        let revised =
            Response::Revised { generation: Generation(7), revision: Revision(2), others: Default::default() };
        let change = Change::from_response(revised.clone()).unwrap();
        assert_eq!(change, Change::Revised { generation: Generation(7), revision: Revision(2) });

        let other = Planned::from_response(revised).unwrap_err();
        assert!(matches!(*other, Response::Revised { .. }), "{other:?}");
    }
}
