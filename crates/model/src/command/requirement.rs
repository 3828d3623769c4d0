//! What the previous release lacks, in commands and in configuration files. During an upgrade, its servers could not
//! decode a new command and would drop a new field, so these are refused until every node supports them.
//!
//! A test compares the types with the samples of that release (`tests/it/compat/additions.rs`), and fails for an
//! addition that has not been classified; see [`version`](crate::version).

use crate::backup::{BackupUpdate, Snapshot};
use crate::command::Command;
use crate::command::put::PutServices;
use crate::command::step::Step;
use crate::git::webhook::WebhookUpdate;
use crate::git::webhook::filter::EventFilter;
use crate::image::command::ImageCommand;
use crate::operation::OperationKind;
use crate::operation::deploy::DeployOrigin;
use crate::rights::Projects;
use crate::secret::Role;
use crate::spec::{Service, Settings};
use crate::version::{ClusterVersion, Requirement};

pub const ATTACHED_DOMAINS: Requirement = Requirement::newest("attaching domains");
pub const CONDITIONAL_PROMOTION: Requirement = Requirement::newest("promoting a given revision");
pub const SECRET_SEARCH: Requirement = Requirement::newest("`orca mcp`");
pub const DISK_USAGE: Requirement = Requirement::newest("`orca df`");
pub const IMAGE_UPDATES: Requirement = Requirement::newest("updating several services together");
pub const PREVIOUS_SECRETS: Requirement = Requirement::newest("restoring the value of a secret");
pub const PUSH_RECORDS: Requirement = Requirement::newest("the record of a push");
pub const RECOVERY_EXPORTS: Requirement = Requirement::newest("recording a recovery file");
pub const SLEEP: Requirement = Requirement::newest("`sleep_after`");

/// The format version of a log entry with this command, which is the oldest version whose nodes can read it.
///
/// It differs from [`command`] only for the commands that set the version. A raise is proposed while the cluster has
/// the lower version, but only a node that supports the higher one can read it.
pub fn format(value: &Command) -> ClusterVersion {
    match value {
        Command::RaiseVersion { to, .. } => *to,
        Command::Bootstrap(config) => config.version,
        _ => command(value).version,
    }
}

/// The version that the cluster must have before this command is proposed.
pub fn command(value: &Command) -> Requirement {
    match value {
        Command::SetSettings(value) => settings(value),
        Command::PutServices(put) => put_services(put),
        Command::PutPreview(preview) => put_services(&preview.put),
        Command::ApplyPlan { steps, .. } => Requirement::all(steps.iter().map(step)),
        Command::RestoreSecret { .. } | Command::RestartForSecret { .. } => PREVIOUS_SECRETS,
        Command::Operation(update) => {
            IMAGE_UPDATES.when(matches!(update.operation.kind, OperationKind::ImageUpdate { .. }))
        }
        Command::StartDeploy { start, commands } => {
            let record = IMAGE_UPDATES.when(start.origin == DeployOrigin::AutoUpdate);
            Requirement::all(commands.iter().map(command)).max(record)
        }
        Command::CreateToken { token: value, .. } => token(value.role, value.projects.as_ref()),
        Command::Wake { .. } => SLEEP,
        Command::Domain(_) => ATTACHED_DOMAINS,
        Command::Limited { command, .. } => self::command(command),
        Command::Image(ImageCommand::Update(_)) => IMAGE_UPDATES,
        Command::Promote { revision: Some(_), .. } => CONDITIONAL_PROMOTION,
        Command::Webhook(update) => match &**update {
            WebhookUpdate::Add { webhook, .. } => webhook_filter(&webhook.filter),
            WebhookUpdate::StartPush { .. } => PUSH_RECORDS,
            WebhookUpdate::Finish { projects, end, .. } => PUSH_RECORDS.when(projects.is_some() || end.is_some()),
            _ => Requirement::NONE,
        },
        Command::Backup(update) => match &**update {
            BackupUpdate::KeyExported(_) => RECOVERY_EXPORTS,
            BackupUpdate::Created(created) => snapshot(created),
            BackupUpdate::Restored { snapshots, .. } => Requirement::all(snapshots.iter().map(snapshot)),
            _ => Requirement::NONE,
        },
        _ => Requirement::NONE,
    }
}

/// The requirement of `cluster.toml`.
pub fn settings(value: &Settings) -> Requirement {
    let is_unscheduled = value.backup.as_ref().is_some_and(|backup| backup.is_unscheduled);
    Requirement::newest("`[backup] schedule = false`").when(is_unscheduled)
}

/// The requirement of a service in `service.toml`.
pub fn service(value: &Service) -> Requirement {
    let allows_inconsistent = value.backup.as_ref().is_some_and(|backup| backup.allow_inconsistent);
    Requirement::all([
        Requirement::newest("`exclusive`").when(value.exclusive),
        SLEEP.when(value.sleep_after.is_some()),
        Requirement::newest("`selinux_labels`").when(!value.container.selinux_labels.is_empty()),
        Requirement::newest("`[service.backup] allow_inconsistent`").when(allows_inconsistent),
    ])
}

pub fn token(role: Role, projects: Option<&Projects>) -> Requirement {
    let has_several_projects = projects.is_some_and(|projects| projects.single().is_none());
    Requirement::all([
        Requirement::newest("a token with several projects").when(has_several_projects),
        Requirement::newest("the role `domains`").when(role == Role::Domains),
    ])
}

pub fn webhook_filter(value: &EventFilter) -> Requirement {
    Requirement::newest("limiting a webhook to projects").when(!value.projects.is_empty())
}

fn step(value: &Step) -> Requirement {
    match value {
        Step::ForgetPreviousSecret { .. } | Step::RevertSecretUser { .. } => PREVIOUS_SECRETS,
        Step::SetSleep { .. } => SLEEP,
        _ => Requirement::NONE,
    }
}

fn put_services(put: &PutServices) -> Requirement {
    let restores_secrets = put.secrets.as_ref().is_some_and(|secrets| !secrets.restorable.is_empty());
    let mut secret_records = put.record.iter().flat_map(|record| record.inputs.secrets.values());
    let records_earlier_secrets = secret_records.any(|secret| !secret.earlier.is_empty());
    Requirement::all([
        PREVIOUS_SECRETS.when(restores_secrets || records_earlier_secrets),
        Requirement::newest("accepting a changed data path").when(put.may_move_data),
        Requirement::newest("locating host directories").when(!put.host_nodes.is_empty()),
        Requirement::all(put.services.values().map(service)),
        Requirement::all(put.settings.as_deref().map(settings)),
    ])
}

fn snapshot(value: &Snapshot) -> Requirement {
    Requirement::newest("the record of a failed backup").when(value.has_failed)
}
