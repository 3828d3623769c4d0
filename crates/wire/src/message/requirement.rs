//! The cluster version that each client request needs. An older server drops the fields that it does not know and
//! reports success, so a request is never sent or forwarded to a server that lacks its version. The rules for new
//! requests and fields are in [`orca_model::version`].

use orca_model::command::requirement::{
    ATTACH, BUILDS, IMAGE_COMMANDS, REBALANCE, VOLUME_COMMANDS, VOLUME_RENAME, spec,
};
use orca_model::input::InputMode;
use orca_model::spec::Project;
use orca_model::version::Requirement;

use super::client::{Deploy, Request};
use super::volume::VolumeRequest;

impl Request {
    /// The cluster version that a server must support to understand this request.
    pub fn requirement(&self) -> Requirement {
        match self {
            Request::Plan(deploy) | Request::Deploy(deploy) => deploy.requirement(),
            Request::PlanSettings(settings) | Request::SetSettings(settings) => spec::settings(settings),
            Request::PlanRebalance | Request::Rebalance { targets: _ } | Request::Moves => REBALANCE,
            Request::Volume(VolumeRequest::Rename { volume: _, to: _ }) => VOLUME_RENAME,
            Request::Volume(_) | Request::RestoreBackup { service: _, snapshot: _, target: Some(_) } => VOLUME_COMMANDS,
            Request::Attach { service: _, attempt: _, resume: _ }
            | Request::RunOnce { service: _, command: _, attach: _, input: Some(InputMode::Pipe) } => ATTACH,
            Request::PushImage { name: _ } | Request::Cleanup { dry_run: _, recent: _ } => IMAGE_COMMANDS,
            Request::Build(_) => BUILDS,
            Request::Metrics { subject: _ } => {
                Requirement::new(orca_model::version::ClusterVersion::V2, "the metric history")
            }
            Request::SetMaintenance { service: _, enabled: _ } => orca_model::command::requirement::MAINTENANCE,
            Request::EditWebhook { webhook: _, settings: _ } => orca_model::command::requirement::WEBHOOK_EDIT,
            Request::SetSecrets { secrets } => {
                Requirement::all(secrets.iter().map(|secret| spec::secret_scope(&secret.name.scope())))
            }
            Request::SetBinarySecret { name: _, value: _ } => orca_model::command::requirement::BINARY_SECRET,
            Request::Join(join) => orca_model::command::requirement::witness(join.witness),
            Request::Update(_) => Requirement::new(orca_model::version::ClusterVersion::V2, "`orca update`"),
            Request::RemoveSecret { name } => spec::secret_scope(&name.scope()),
            Request::PutPreview(request) => {
                orca_model::command::requirement::preview_secrets(!request.secrets.is_empty())
                    .max(orca_model::command::requirement::preview_data(request.with_data))
            }
            Request::CreateBackup { service: _, exclude } => {
                Requirement::when(!exclude.is_empty(), orca_model::version::ClusterVersion::V2, "`--exclude`")
            }
            Request::AddWebhook(new) => match new.previews {
                Some(_) => orca_model::command::requirement::PULL_REQUESTS,
                None => Requirement::NONE,
            },
            Request::Stale(_) => Requirement::when(true, orca_model::version::ClusterVersion::V2, "a stale read"),
            Request::MissingModules { digests: _ }
            | Request::PutModule { digest: _, size: _ }
            | Request::Status { service: _ }
            | Request::Watch { services: _, changes: _ }
            | Request::Why { service: _ }
            | Request::History { service: _ }
            | Request::Nodes
            | Request::Events(_)
            | Request::Logs(_)
            | Request::Exec(_)
            | Request::Connect(_)
            | Request::Scale { service: _, replicas: _, allow_empty_volumes: _ }
            | Request::Stop { service: _ }
            | Request::Start { service: _ }
            | Request::Restart { service: _ }
            | Request::Redeploy { service: _ }
            | Request::Remove { service: _, volumes: _ }
            | Request::RunOnce { service: _, command: _, attach: _, input: _ }
            | Request::StopAttempt { service: _, attempt: _ }
            | Request::Attempts { service: _ }
            | Request::Promote { service: _ }
            | Request::Rollback { service: _, to: _, allow_empty_volumes: _ }
            | Request::ListSecrets { project: _ }
            | Request::RotateSecrets { project: _ }
            | Request::CreateToken(_)
            | Request::ListTokens
            | Request::RevokeToken { id: _ }
            | Request::CreateJoinToken { role: _, expires: _ }
            | Request::SetNodeAvailability { node: _, availability: _ }
            | Request::SetDataPlane { node: _, on: _ }
            | Request::RemoveNode { node: _ }
            | Request::SaveSnapshot
            | Request::ReadStateBackup { backup: _ }
            | Request::Certificates
            | Request::RetryCertificates { host: _ }
            | Request::ListWebhooks
            | Request::RemoveWebhook { webhook: _ }
            | Request::TestWebhook { webhook: _, deploy: _ }
            | Request::UpdateSource
            | Request::Previews
            | Request::RemovePreview { project: _ }
            | Request::TestNotify
            | Request::Whoami
            | Request::Doctor
            | Request::Spec { service: _ }
            | Request::Ask(_)
            | Request::Generate(_)
            | Request::Backups
            | Request::RestoreBackup { service: _, snapshot: _, target: None }
            | Request::DrillBackups { service: _ }
            | Request::BackupKey { set: _ } => Requirement::NONE,
        }
    }
}

impl Deploy {
    /// The cluster version that the services and settings need.
    pub fn requirement(&self) -> Requirement {
        let Deploy {
            project,
            only: _,
            prune: _,
            replace: _,
            if_generation: _,
            settings,
            allow_host: _,
            allow_empty_volumes: _,
            omitted: _,
        } = self;

        let Project { name: _, services } = project;
        Requirement::all(services.values().map(spec::service).chain(settings.iter().map(spec::settings)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_sent_to_v1(input: Option<InputMode>) -> bool {
        let service = "shop/db".parse().unwrap();
        let command = vec!["psql".to_owned()];
        Request::RunOnce { service, command, attach: true, input }.requirement().version.is_first()
    }

    #[test]
    fn an_older_server_may_omit_a_terminal_but_not_piped_input() {
        assert!(is_sent_to_v1(None) && is_sent_to_v1(Some(InputMode::Terminal { columns: 80, rows: 24 })));
        assert!(!is_sent_to_v1(Some(InputMode::Pipe)));
    }
}
