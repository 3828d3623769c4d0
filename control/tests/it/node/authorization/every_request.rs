//! The minimum role of every request. The roles here are the specification. They are written out, and not derived from
//! [`Request::minimum_role`], so that an accidental change of that function fails a test.
//!
//! A sample only has to reach the permission check. Most samples therefore name a service, node or volume that does not
//! exist, and leave the test node unchanged.

use std::time::Duration;

use orca_model::backup::VolumeName;
use orca_model::ban::BanChange;
use orca_model::git::repo::{Branch, Repo};
use orca_model::git::webhook::filter::EventFilter;
use orca_model::git::webhook::settings::WebhookSettings;
use orca_model::git::webhook::status::StatusReporting;
use orca_model::id::{Label, OperationId, Revision, ServiceName};
use orca_model::secret::{OpaqueBytes, SealingPublicKey, SecretName};
use orca_model::spec::{BuildSpec, Placement, Settings};
use orca_model::state::Role::{Admin, Deployer, Viewer};
use orca_model::state::preview::PreviewParams;
use orca_model::state::{Availability, Role};
use orca_model::status::metrics::MetricSubject;
use orca_model::volume::VolumeId;
use orca_model::volume::command::Deletion;
use orca_wire::message::build::BuildRequest;
use orca_wire::message::client::{
    Ask, Connect, CreateToken, EventsQuery, Generate, Join, LogsQuery, NewWebhook, PreviewRequest, Reason, Refused,
    Request, SetSecret,
};
use orca_wire::message::copy::{CopyOperation, CopyRequest};
use orca_wire::message::logs::{LogSearch, LogSelection, LogSource, LogTarget};
use orca_wire::message::restore::{BackupSource, VolumeRestore};
use orca_wire::message::update::{UpdateEvent, UpdateRequest};
use orca_wire::message::volume::{NodeVolume, Seed, VolumeRequest};
use serde_json::Value;
use tokio::time::timeout;

use crate::node::support::{Client, Node, WAIT_TIMEOUT, deploy_request, exec_request, now, web_service_file};

/// Collects the samples of all arms. The patterns also form a `match`, so a new request does not compile until it has
/// an arm with at least one sample. An arm is written as `PATTERN => (ROLE, SAMPLE) and (ROLE, SAMPLE)`.
macro_rules! samples {
    ($($pattern:pat => $(($role:expr, $sample:expr))and+,)*) => {{
        fn matching_pattern(request: &Request) -> &'static str {
            match request {
                $($pattern => stringify!($pattern),)*
            }
        }

        let mut samples = Vec::new();
        $($(
            let sample = $sample;
            assert_eq!(matching_pattern(&sample), stringify!($pattern), "the sample is in the wrong arm");
            samples.push(($role, sample));
        )+)*
        samples
    }};
}

/// At least one sample of each request, with its minimum role.
pub(super) fn samples() -> Vec<(Role, Request)> {
    samples! {
        Request::Plan(_) => (Viewer, Request::Plan(deploy_request(&web_service_file("web:1")))),
        Request::Deploy(_) => (Deployer, Request::Deploy(deploy_request(&web_service_file("web:1")))),
        Request::UpgradePostgres { .. } => (Deployer, Request::UpgradePostgres {
            deploy: Box::new(deploy_request(&web_service_file("web:1"))),
            is_dry_run: false,
        }),
        Request::DeployedProject { .. } => (Viewer, Request::DeployedProject { project: service().project }),
        Request::PlanSettings(_) => (Viewer, Request::PlanSettings(Settings::default())),
        Request::PlanSettingsRemoval(_) => (Viewer, Request::PlanSettingsRemoval(Settings::default())),
        Request::RemoveSettings(_) => (Admin, Request::RemoveSettings(Settings::default())),
        Request::RecordRecoveryFile => (Admin, Request::RecordRecoveryFile),
        Request::SetSettings(_) => (Admin, Request::SetSettings(Settings::default())),

        Request::MissingModules { .. } => (Deployer, Request::MissingModules { digests: Vec::new() }),
        Request::PutModule { .. } => (Deployer, Request::PutModule { digest: unknown_name(), size: 0 }),
        Request::PushImage { .. } =>
            (Admin, Request::PushImage { name: "orca.invalid/web:1".to_owned(), project: None }),
        // A viewer may request a build only as a dry run, which the argument selects.
        Request::Build(_) => (Viewer, build(true)) and (Deployer, build(false)),
        Request::Cleanup { .. } => (Admin, Request::Cleanup { dry_run: true, recent: false }),

        Request::Status { .. } => (Viewer, Request::Status { service: None }),
        Request::Watch { .. } => (Viewer, Request::Watch { services: Vec::new(), changes: false }),
        Request::Why { .. } => (Viewer, Request::Why { service: service() }),
        Request::DiskUsage { .. } => (Viewer, Request::DiskUsage { project: Some(unknown_label()), node: None }),
        Request::Outdated { .. } => (Viewer, Request::Outdated { project: Some(unknown_label()) }),
        Request::History { .. } => (Viewer, Request::History { service: service() }),
        Request::Spec { .. } => (Deployer, Request::Spec { service: service() }),
        Request::RevisionSpec { .. } => (Deployer, Request::RevisionSpec { service: service(), revision: Revision(1) }),
        Request::Metrics { .. } =>
            (Viewer, Request::Metrics { subject: MetricSubject::Cluster, period: Default::default() }),
        Request::Events(_) => (Viewer, events()),
        Request::Logs(_) => (Viewer, logs()),
        Request::SearchLogs(_) =>
            (Viewer, search_logs(LogSource::Output(vec![LogTarget::Service(service())])))
            and (Viewer, search_logs(LogSource::Requests(vec![LogTarget::Project(unknown_label())])))
            and (Admin, search_logs(LogSource::Node(unknown_name()))),
        Request::Doctor => (Viewer, Request::Doctor),
        Request::Ask(_) => (Viewer, Request::Ask(Box::new(Ask { without_model: true, ..Ask::default() }))),
        Request::Generate(_) => (Viewer, generate()),
        // `Stale` wraps a read that may use an outdated state. It requires the role of that read.
        Request::Stale(_) =>
            (Viewer, Request::Stale(Box::new(Request::Nodes)))
            and (Admin, Request::Stale(Box::new(Request::SaveSnapshot))),
        Request::FindSecrets(_) =>
            (Viewer, Request::FindSecrets(Box::new(Request::Nodes)))
            and (Deployer, Request::FindSecrets(Box::new(Request::Spec { service: service() }))),

        Request::Exec(_) => (Deployer, exec_request(service(), &["sh"])),
        Request::CopyFiles(_) => (Deployer, copy_files()),
        Request::Connect(_) => (Deployer, Request::Connect(Connect { service: service(), replica: None, port: 80, accepts_raw: true })),
        Request::Scale { .. } =>
            (Deployer, Request::Scale { service: service(), replicas: 1, allow_empty_volumes: false }),
        Request::Stop { .. } => (Deployer, Request::Stop { service: service() }),
        Request::Start { .. } => (Deployer, Request::Start { service: service() }),
        Request::Restart { .. } => (Deployer, Request::Restart { service: service() }),
        Request::Redeploy { .. } => (Deployer, Request::Redeploy { service: service(), also: Default::default() }),
        Request::Promote { .. } => (Deployer, Request::Promote { service: service(), confirmed: None }),
        Request::RollbackProject { .. } =>
            (Deployer, Request::RollbackProject { project: unknown_label(), allow_empty_volumes: false }),
        Request::Rollback { .. } =>
            (Deployer, Request::Rollback { service: service(), to: None, allow_empty_volumes: false, confirmed: None }),
        Request::PlanRollback { .. } =>
            (Deployer, Request::PlanRollback { service: service(), to: None, allow_empty_volumes: false }),
        Request::PlanProjectRollback { .. } =>
            (Deployer, Request::PlanProjectRollback { project: unknown_label(), allow_empty_volumes: false }),
        Request::SetMaintenance { .. } => (Deployer, Request::SetMaintenance { service: service(), enabled: true }),
        Request::SwitchOver { .. } => (Deployer, Request::SwitchOver { service: service(), epoch: 1 }),
        Request::ForcePromotion { .. } => (Admin, Request::ForcePromotion { service: service(), epoch: 1 }),
        Request::Remove { .. } => (Deployer, Request::Remove { service: service(), volumes: false }),
        Request::RunOnce { .. } => (Deployer, run_once(Vec::new())) and (Deployer, run_once(vec!["sh".to_owned()])),
        Request::Attach { .. } => (Deployer, Request::Attach { service: service(), attempt: 1, resume: None }),
        Request::StopAttempt { .. } => (Deployer, Request::StopAttempt { service: service(), attempt: 1 }),
        Request::Attempts { .. } => (Viewer, Request::Attempts { service: None }),

        // A deployer manages the secrets of projects. Those of the settings require an admin.
        Request::SetSecrets { .. } =>
            (Deployer, set_secrets([project_secret()]))
            and (Admin, set_secrets([project_secret(), settings_secret()])),
        Request::SetBinarySecret { .. } =>
            (Deployer, Request::SetBinarySecret { name: project_secret(), value: OpaqueBytes(vec![0xff]) })
            and (Admin, Request::SetBinarySecret { name: settings_secret(), value: OpaqueBytes(vec![0xff]) }),
        Request::ListSecrets { .. } => (Deployer, Request::ListSecrets { project: None }),
        Request::RestoreSecret { .. } =>
            (Deployer, Request::RestoreSecret { name: project_secret() })
            and (Admin, Request::RestoreSecret { name: settings_secret() }),
        Request::RestartForSecret { .. } =>
            (Deployer, Request::RestartForSecret { service: service(), secret: project_secret() }),
        Request::RemoveSecret { .. } =>
            (Deployer, Request::RemoveSecret { name: project_secret() })
            and (Admin, Request::RemoveSecret { name: settings_secret() }),
        Request::RotateSecrets { .. } => (Deployer, Request::RotateSecrets { project: None }),
        Request::CreateToken(_) => (Admin, create_token()),
        Request::ListTokens => (Admin, Request::ListTokens),
        Request::RevokeToken { .. } => (Admin, Request::RevokeToken { id: "aaaaaaaa".parse().unwrap() }),
        Request::Whoami => (Role::Domains, Request::Whoami),

        Request::Nodes => (Viewer, Request::Nodes),
        // No role is refused as unauthorized: without a join token, the request is refused as invalid instead.
        Request::Join(_) => (Role::Domains, join()),
        Request::CreateJoinToken { .. } =>
            (Admin, Request::CreateJoinToken { role: None, expires: now() + Duration::from_secs(60) }),
        Request::SetNodeAvailability { .. } =>
            (Admin, Request::SetNodeAvailability { node: unknown_name(), availability: Availability::Drain }),
        Request::SetDataPlane { .. } => (Admin, Request::SetDataPlane { node: unknown_name(), on: false }),
        Request::ListBans { .. } => (Viewer, Request::ListBans { node: unknown_name() }),
        Request::ChangeBans(_) => (Admin, Request::ChangeBans(BanChange::Remove { clients: Default::default() })),
        Request::RemoveNode { .. } => (Admin, Request::RemoveNode { node: unknown_name() }),
        Request::PlanRebalance => (Viewer, Request::PlanRebalance),
        Request::Rebalance { .. } => (Admin, Request::Rebalance { targets: Default::default() }),
        Request::Moves => (Viewer, Request::Moves),
        Request::UpdateSource => (Viewer, Request::UpdateSource),
        Request::Update(_) =>
            (Admin, Request::Update(UpdateRequest::Record(UpdateEvent::Started { version: "2.0.0".to_owned() }))),

        Request::Certificates => (Viewer, Request::Certificates),
        Request::ListDomains { .. } => (Role::Domains, Request::ListDomains { service: Some(service()), host: None }),
        Request::AddDomains { .. } => (Deployer, Request::AddDomains { service: service(), hosts: Vec::new(), may_move: false }),
        Request::RemoveDomains { .. } => (Deployer, Request::RemoveDomains { service: service(), hosts: Vec::new() }),
        Request::RetryCertificates { .. } => (Deployer, Request::RetryCertificates { host: None }),
        Request::AddWebhook(_) => (Admin, add_webhook()),
        Request::ListWebhooks => (Admin, Request::ListWebhooks),
        Request::EditWebhook { .. } => (Admin, edit_webhook()),
        Request::ConfirmWebhook { .. } => (Admin, Request::ConfirmWebhook { webhook: unknown_name() }),
        Request::SetStatusReporting { .. } =>
            (Admin, Request::SetStatusReporting { webhook: unknown_name(), reporting: StatusReporting::Off, host: None }),
        Request::RemoveWebhook { .. } => (Admin, Request::RemoveWebhook { webhook: unknown_name() }),
        Request::TestWebhook { .. } =>
            (Admin, Request::TestWebhook { webhook: unknown_name(), deploy: false })
            and (Admin, Request::TestWebhook { webhook: unknown_name(), deploy: true }),
        Request::PushOutput { .. } => (Viewer, Request::PushOutput { id: OperationId(u64::MAX), follow: false }),
        Request::Previews => (Viewer, Request::Previews),
        Request::PutPreview(_) => (Deployer, put_preview()),
        Request::RemovePreview { .. } => (Deployer, Request::RemovePreview { project: unknown_label() }),
        Request::TestNotify => (Admin, Request::TestNotify),

        Request::Operations => (Viewer, Request::Operations),
        Request::WatchOperation { .. } => (Viewer, Request::WatchOperation { id: OperationId(u64::MAX) }),
        Request::CancelOperation { .. } => (Deployer, Request::CancelOperation { id: OperationId(u64::MAX) }),

        Request::Volume(VolumeRequest::List) => (Viewer, Request::Volume(VolumeRequest::List)),
        Request::Volume(VolumeRequest::Remove(_)) => (Deployer, remove_volume()),
        Request::Volume(VolumeRequest::Rename { .. }) =>
            (Deployer, Request::Volume(VolumeRequest::Rename { volume: volume(), to: unknown_label() })),
        Request::Volume(VolumeRequest::Use { .. }) =>
            (Deployer, Request::Volume(VolumeRequest::Use { volume: volume(), copies: Vec::new() })),
        Request::Volume(VolumeRequest::PlanMove { .. }) =>
            (Deployer, Request::Volume(VolumeRequest::PlanMove { volume: volume(), to: None })),
        Request::Volume(VolumeRequest::Move { .. }) =>
            (Deployer, Request::Volume(VolumeRequest::Move { volume: volume(), to: unknown_name() })),
        Request::Volume(VolumeRequest::Find { .. }) =>
            (Viewer, Request::Volume(VolumeRequest::Find { names: [unknown_name()].into() })),
        // Filling a volume from data that is already on a node requires an admin.
        Request::Volume(VolumeRequest::Seed(_)) =>
            (Deployer, seed_volume(None))
            and (Admin, seed_volume(Some(NodeVolume { node: unknown_name(), name: unknown_name(), subpath: String::new() }))),

        Request::Backups => (Viewer, Request::Backups),
        Request::CreateBackup { .. } =>
            (Deployer, Request::CreateBackup { service: Some(service()), exclude: Vec::new() }),
        Request::RestoreBackup { .. } =>
            (Deployer, Request::RestoreBackup { service: service(), snapshot: None, target: None, at: None }),
        Request::RestoreVolume(_) =>
            (Deployer, Request::RestoreVolume(Box::new(VolumeRestore { source: backup_source(), into: volume(), target: None, at: None }))),
        Request::DownloadBackup(_) => (Deployer, Request::DownloadBackup(Box::new(backup_source()))),
        Request::DrillBackups { .. } => (Deployer, Request::DrillBackups { service: Some(service()) }),
        Request::RepairBackups => (Admin, Request::RepairBackups),
        Request::BackupKey { .. } => (Admin, Request::BackupKey { set: None }),
        Request::RestoreLostVolumes { .. } => (Deployer, Request::RestoreLostVolumes { service: service() }),
        Request::RecoveryFile => (Admin, Request::RecoveryFile),
        Request::SaveSnapshot => (Admin, Request::SaveSnapshot),
        Request::ReadStateBackup { .. } => (Admin, Request::ReadStateBackup { backup: None }),
    }
}

#[tokio::test]
async fn every_request_is_refused_exactly_for_the_roles_below_its_minimum() {
    let node = Node::bootstrap().await;
    let _agent = node.agent().await;
    node.admin().await.deploy(&web_service_file("web:1")).await;
    node.wait_settled("shop/web").await;

    for role in [Role::Domains, Viewer, Deployer, Admin] {
        let (client, _) = node.create_user(role, None).await;
        for (minimum_role, request) in samples() {
            let refusal = first_refusal(&client, &request).await;
            let is_denied = refusal.as_ref().is_some_and(|refused| refused.reason == Reason::Unauthorised);
            let is_exempt =
                role == Role::Domains && matches!(request, Request::AddDomains { .. } | Request::RemoveDomains { .. });
            assert_eq!(is_denied, role < minimum_role && !is_exempt, "{role:?} {request:?}: {refusal:?}");
        }
    }
    node.stop().await;
}

/// If a request declared too low a role, its handler would still refuse the caller, and the test above would pass.
#[test]
fn every_request_declares_its_minimum_role() {
    for (minimum_role, request) in samples() {
        let dispatched = if let Request::Stale(read) | Request::FindSecrets(read) = request { *read } else { request };
        assert_eq!(dispatched.minimum_role(), minimum_role, "{dispatched:?}");
    }
}

/// Sends a request without further input, and returns the first message of the response if that is a refusal.
pub(super) async fn first_refusal(client: &Client, request: &Request) -> Option<Refused> {
    let mut stream = client.open(request.clone()).await;
    // This fails if the server has already responded and stopped reading.
    let _ = stream.finish().await;

    // The response to a stale read follows a message about the age of the state.
    if matches!(request, Request::Stale(_)) {
        let staleness: Value = stream.next_with_timeout(WAIT_TIMEOUT).await.unwrap();
        assert!(staleness.get("stale").is_some(), "{staleness}");
    }

    let received = timeout(WAIT_TIMEOUT, stream.next::<Value>()).await;
    // The outer error is the timeout, and the inner one a failure of the stream.
    let Ok(Ok(message)) = received else { panic!("no response to {request:?}: {received:?}") };

    // A stream that ends without a message was not refused.
    let refused = message?.get("refused")?.clone();
    Some(serde_json::from_value(refused).unwrap())
}

/// A name that nothing in the cluster has.
fn unknown_name() -> String {
    "missing".to_owned()
}

fn unknown_label() -> Label {
    unknown_name().parse().unwrap()
}

fn service() -> ServiceName {
    "shop/missing".parse().unwrap()
}

fn backup_source() -> BackupSource {
    BackupSource { volume: volume(), snapshot: None, path: None }
}

fn volume() -> VolumeName {
    "shop/missing".parse().unwrap()
}

fn repo() -> Repo {
    "https://git.invalid/shop/web".parse().unwrap()
}

fn project_secret() -> SecretName {
    "shop/A".parse().unwrap()
}

fn settings_secret() -> SecretName {
    "@settings/A".parse().unwrap()
}

/// A build that has neither files nor a repository.
fn build(dry_run: bool) -> Request {
    Request::Build(Box::new(BuildRequest {
        module: None,
        service: service(),
        spec: BuildSpec::default(),
        placement: Placement::default(),
        manifest: None,
        dry_run,
        rebuild: false,
        allow_hosts: Default::default(),
    }))
}

fn events() -> Request {
    Request::Events(EventsQuery { service: None, project: None, since: None, last: Some(1), follow: false })
}

fn logs() -> Request {
    Request::Logs(LogsQuery { service: service(), replica: None, since: None, tail: None, follow: false, grep: None })
}

fn search_logs(source: LogSource) -> Request {
    Request::SearchLogs(Box::new(LogSearch { source, selection: LogSelection::default() }))
}

fn generate() -> Request {
    Request::Generate(Generate { description: "redis".to_owned(), project: unknown_label(), without_model: true })
}

fn run_once(command: Vec<String>) -> Request {
    Request::RunOnce { service: service(), command, attach: false, input: None }
}

fn set_secrets(names: impl IntoIterator<Item = SecretName>) -> Request {
    Request::SetSecrets {
        secrets: names.into_iter().map(|name| SetSecret { name, value: "a".to_owned() }).collect(),
        only_new: false,
    }
}

fn create_token() -> Request {
    Request::CreateToken(CreateToken { name: "sample".to_owned(), role: Viewer, projects: None, expires: None })
}

fn join() -> Request {
    Request::Join(Box::new(Join {
        is_isolated: false,
        name: "two".to_owned(),
        address: String::new(),
        role: None,
        witness: false,
        key: OpaqueBytes(Vec::new()),
        sealing_key: SealingPublicKey(OpaqueBytes(Vec::new())),
        version: "test".to_owned(),
        clock: now(),
    }))
}

fn add_webhook() -> Request {
    Request::AddWebhook(Box::new(NewWebhook {
        repo: repo(),
        service_name: unknown_name(),
        branch: Branch::default(),
        secret: None,
        infra: false,
        path: None,
        credential: None,
        role: None,
        previews: None,
        filter: EventFilter::default(),
    }))
}

fn edit_webhook() -> Request {
    let settings =
        WebhookSettings { repo: repo(), branch: Branch::default(), path: None, credential: None, role: Deployer };
    Request::EditWebhook { webhook: unknown_name(), settings: Box::new(settings) }
}

fn put_preview() -> Request {
    let params = PreviewParams {
        sleep_after: None,
        from: unknown_label(),
        name: unknown_label(),
        lifetime: Duration::from_secs(60 * 60),
        images: Default::default(),
        schedules: false,
    };
    Request::PutPreview(PreviewRequest { params, secrets: Vec::new(), inherit: Vec::new(), with_data: false })
}

fn remove_volume() -> Request {
    let deletion = Deletion { volume: volume(), id: VolumeId(1), generation: 1, current: None, copies: Vec::new() };
    Request::Volume(VolumeRequest::Remove(deletion))
}

fn seed_volume(source: Option<NodeVolume>) -> Request {
    Request::Volume(VolumeRequest::Seed(Box::new(Seed { volume: volume(), services: Vec::new(), source })))
}

fn copy_files() -> Request {
    let operation = CopyOperation::Download { path: "/etc/hosts".to_owned() };
    Request::CopyFiles(CopyRequest { service: service(), replica: None, operation })
}
