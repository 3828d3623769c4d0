//! The requests that the previous release lacks, in whole or in part. Its servers drop the fields that they do not know
//! and report success, so such a request is never sent or forwarded to one. See [`orca_model::version`].

use orca_model::command::requirement;
use orca_model::project::inputs::SecretUpdate;
use orca_model::version::Requirement;

use super::call::Request;
use super::parameters::Deploy;

impl Request {
    /// The cluster version that a server must support to understand this request.
    pub fn requirement(&self) -> Requirement {
        match self {
            Request::Plan(deploy) | Request::Deploy(deploy) => deploy.requirement(),
            Request::UpgradePostgres { deploy, .. } => deploy.requirement(),
            Request::PlanSettings(settings) | Request::SetSettings(settings) => requirement::settings(settings),
            Request::PlanSettingsRemoval(_) | Request::RemoveSettings(_) => Requirement::newest("`--remove-settings`"),
            Request::AddWebhook(webhook) => requirement::webhook_filter(&webhook.filter),
            Request::CreateToken(token) => requirement::token(token.role, token.projects.as_ref()),
            Request::ListDomains { .. } | Request::AddDomains { .. } | Request::RemoveDomains { .. } => {
                requirement::ATTACHED_DOMAINS
            }
            Request::PutPreview(preview) => requirement::SLEEP.when(preview.params.sleep_after.is_some()),
            Request::DiskUsage { .. } => requirement::DISK_USAGE,
            Request::FindSecrets(_) => requirement::SECRET_SEARCH,
            Request::PushOutput { .. } => requirement::PUSH_RECORDS,
            Request::RestoreSecret { .. } | Request::RestartForSecret { .. } => requirement::PREVIOUS_SECRETS,
            Request::RecordRecoveryFile => requirement::RECOVERY_EXPORTS,
            _ => Requirement::NONE,
        }
    }
}

impl Deploy {
    /// The cluster version that the services and settings need.
    pub fn requirement(&self) -> Requirement {
        let keeps_secrets = self.inputs.as_ref().is_some_and(|inputs| inputs.secrets.update == SecretUpdate::Keep);
        Requirement::all([
            Requirement::newest("`--keep-secrets`").when(keeps_secrets),
            Requirement::newest("inheriting a secret with `extends`").when(!self.project.inherited_secrets.is_empty()),
            Requirement::all(self.project.services.values().map(requirement::service)),
            Requirement::all(self.settings.iter().map(requirement::settings)),
        ])
    }
}
