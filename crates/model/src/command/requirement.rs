//! The cluster version that each command and each step of the leader needs. During an upgrade, an older server could
//! not decode a new command and would drop a new field, so the command is refused until every node supports it.
//!
//! A [`Requirement`] is a cluster version with the name of the feature that needs it, which the refusal shows. Each
//! function returns the requirement of the type that it is named after, which is the strictest requirement of its
//! fields ([`Requirement::all`]). `field: _` means that the field needs no newer version than the type that contains
//! it. `Requirement::all` also accepts an `Option`, and an absent value requires nothing. A function is called as
//! `self::name` where a field of the same name hides it.
//!
//! No pattern here has `..` or a `_` arm, so that a new field or variant stops the build until it is classified; see
//! [`version`](crate::version). This is also the purpose of the functions that always return [`Requirement::NONE`].
//!
//! A *receipt* is the record of a finished rollout. A *trial* is the measurement of a canary. A *drill* is a test
//! restore of the newest backup. A *witness* is a server that runs no workloads. A *preview* is a temporary copy of a
//! project, which `orca env create` makes.

pub mod spec;

use crate::command::image::{ImageCommand, ResolvedImage};
use crate::command::put::{PutPreview, PutServices};
use crate::command::step::Step;
use crate::command::volume::VolumeUpdate;
use crate::command::{Announcement, BootstrapConfig, Command, NewNode};
use crate::limit::Limits;
use crate::operation::OperationKind;
use crate::operation::deploy::DeployOrigin;
use crate::report::traffic::{Counters, ProxyCount, ResponseDefect, TrafficBaseline};
use crate::secret::Role;
use crate::state::attempt::{AttemptPurpose, AttemptResult, CancelReason};
use crate::state::{
    Availability, Baseline, JoinToken, NodeRole, Outcome, Receipt, RolloutFailure, RunOutcome, Token, Trial, Window,
};
use crate::version::{ClusterVersion, Requirement};
use crate::volume::step::VolumeStep;
use crate::{backup, certificate, webhook};

// These requirements have names because several places use them. The others are written where they apply.
pub const ATTACH: Requirement = Requirement::new(ClusterVersion::V2, "attaching to a job or a command");
pub const AUDIT_EVENTS: Requirement =
    Requirement::new(ClusterVersion::V3, "an event for `orca proxy` or a backup request");
const AUTO_UPDATE: Requirement = Requirement::new(ClusterVersion::V4, "`auto_update`");
pub const AUTOSCALE: Requirement = Requirement::new(ClusterVersion::V2, "`autoscale`");
pub const BACKUP_READERS: Requirement = Requirement::new(ClusterVersion::V3, "the nodes that can read a backup");
pub const BANS: Requirement = Requirement::new(ClusterVersion::V4, "banning clients");
pub const BUILDS: Requirement = Requirement::new(ClusterVersion::V2, "building images");
pub const CONDITIONAL_PROMOTION: Requirement = Requirement::new(ClusterVersion::V5, "promoting a given revision");
pub const CONDITIONAL_ROLLBACK: Requirement = Requirement::new(ClusterVersion::V3, "a rollback for one generation");
pub const DEPLOY_RECORDS: Requirement = Requirement::new(ClusterVersion::V3, "the record of a deploy");
pub const GPUS: Requirement = Requirement::new(ClusterVersion::V2, "`resources.gpu`");
pub const IMAGE_COMMANDS: Requirement = Requirement::new(ClusterVersion::V2, "copying and removing images");
pub const IMAGE_UPDATES: Requirement = Requirement::new(ClusterVersion::V5, "updating several services together");
pub const IMAGE_OWNERS: Requirement = Requirement::new(ClusterVersion::V3, "an image that belongs to a project");
pub const MAINTENANCE: Requirement = Requirement::new(ClusterVersion::V2, "`orca maintenance`");
pub const MODULE_BUILDS: Requirement = Requirement::new(ClusterVersion::V3, "building a module");
pub const MODULE_RUNS: Requirement = Requirement::new(ClusterVersion::V3, "starting a scheduled module");
pub const DISK_USAGE: Requirement = Requirement::new(ClusterVersion::V5, "`orca df`");
pub const OUTDATED: Requirement = Requirement::new(ClusterVersion::V4, "`orca outdated`");
pub const POSTGRES_UPGRADE: Requirement = Requirement::new(ClusterVersion::V4, "`--upgrade-postgres`");
pub const PREVIOUS_SECRETS: Requirement = Requirement::new(ClusterVersion::V5, "restoring the value of a secret");
pub const PROJECT_RECORDS: Requirement = Requirement::new(ClusterVersion::V3, "recording the inputs of a deploy");
pub const PULL_REQUESTS: Requirement = Requirement::new(ClusterVersion::V2, "a webhook for pull requests");
pub const REBALANCE: Requirement = Requirement::new(ClusterVersion::V2, "`orca rebalance`");
pub const RECOVERY_EXPORTS: Requirement = Requirement::new(ClusterVersion::V5, "recording a recovery file");
pub const REPOSITORY_REPAIR: Requirement = Requirement::new(ClusterVersion::V3, "`orca backup repair`");
pub const RETENTION_REPORTS: Requirement = Requirement::new(ClusterVersion::V3, "reporting deleted backups");
pub const SECRET_BATCH: Requirement = Requirement::new(ClusterVersion::V3, "setting several secrets in one step");
pub const STANDBY: Requirement = Requirement::new(ClusterVersion::V3, "a standby");
const VERIFICATION: Requirement = Requirement::new(ClusterVersion::V3, "verifying a new revision");
pub const VOLUME_COMMANDS: Requirement = Requirement::new(ClusterVersion::V2, "managing volumes");
pub const VOLUME_RESTORE: Requirement = Requirement::new(ClusterVersion::V3, "restoring a single volume or path");
pub const VOLUME_COPIES: Requirement = Requirement::new(ClusterVersion::V3, "selecting a copy of a volume");
pub const VOLUME_RENAME: Requirement = Requirement::new(ClusterVersion::V3, "`orca volume rename`");
pub const WEBHOOK_CONFIRMATION: Requirement = Requirement::new(ClusterVersion::V3, "confirming a webhook");
pub const WEBHOOK_EDIT: Requirement = Requirement::new(ClusterVersion::V2, "editing a webhook");

/// The format version of a log entry with this command, which is the oldest version whose nodes can read it.
///
/// It differs from [`command`] only for the commands that set the version. For example, a raise to version 3 is
/// proposed while the cluster has version 2, but only a node that supports version 3 can read it.
pub fn format(value: &Command) -> ClusterVersion {
    if let Command::RaiseVersion { parent: _, to } = value {
        return *to;
    }
    if let Command::Bootstrap(config) = value {
        return config.version;
    }
    command(value).version
}

/// The version that the cluster must have before this command is proposed.
pub fn command(value: &Command) -> Requirement {
    match value {
        Command::Bootstrap(value) => bootstrap_config(value),
        Command::Admit(node) => new_node(node),
        Command::CreateJoinToken { id: _, token } => join_token(token),
        Command::SetNodeAvailability { node: _, availability } => node_availability(availability),
        Command::Rebalance { parent: _, targets: _ } => REBALANCE,
        Command::SetSettings(settings) => spec::settings(settings),
        Command::PutServices(put) => put_services(put),
        Command::ApplyPlan { parent: _, steps, announcements } => Requirement::all([
            Requirement::all(steps.iter().map(step)),
            Requirement::all(announcements.iter().map(announcement)),
        ]),
        Command::CreateToken { id: _, token } => self::token(token),
        Command::NewDataKey { key, rotates: _ } => spec::secret_scope(&key.id.scope),
        Command::ResealSecrets { key, values: _ } | Command::FinishRotation { key } => spec::secret_scope(&key.scope),
        Command::SetSecret { name, version: _, value: _ } | Command::RemoveSecret { name, if_unused: _ } => {
            spec::secret_scope(&name.scope())
        }
        Command::SetSecrets { values: _ } => SECRET_BATCH,
        Command::RestoreSecret { name: _, version: _ } | Command::RestartForSecret { service: _, secret: _ } => {
            PREVIOUS_SECRETS
        }
        Command::Certificate(update) => certificate_update(update),
        Command::UpdatePublicDns(_) => spec::PUBLIC_DNS,
        Command::Webhook(update) => webhook_update(update),
        Command::Work(_) => Requirement::new(ClusterVersion::V3, "the record of started work"),
        Command::Operation(update) if matches!(update.operation.kind, OperationKind::PostgresUpgrade { .. }) => {
            POSTGRES_UPGRADE
        }
        Command::Operation(update) if matches!(update.operation.kind, OperationKind::ImageUpdate { .. }) => {
            IMAGE_UPDATES
        }
        Command::Operation(_) => Requirement::new(ClusterVersion::V3, "the record of an operation"),
        Command::StartDeploy { start, commands } => {
            let record = if start.origin == DeployOrigin::AutoUpdate { IMAGE_UPDATES } else { DEPLOY_RECORDS };
            Requirement::all(commands.iter().map(command)).max(record)
        }
        Command::FinishDeploy { id: _, result: _ } => DEPLOY_RECORDS,
        Command::PutPreview(preview) => put_preview(preview),
        Command::Backup(update) => backup_update(update),
        Command::Volume(VolumeUpdate::Rename { volume: _, to: _ }) => VOLUME_RENAME,
        Command::Volume(VolumeUpdate::Use(_) | VolumeUpdate::DeleteUnrecorded(_)) => VOLUME_COPIES,
        Command::Volume(VolumeUpdate::Create { volume: _, node: _, location: _ }) => VOLUME_RESTORE,
        Command::Volume(VolumeUpdate::Standby { volume: _, epoch: _, request: _ }) => STANDBY,
        Command::Volume(VolumeUpdate::Upgrade { service: _, volume: _, copy: _ }) => POSTGRES_UPGRADE,
        Command::Volume(
            VolumeUpdate::Switch { node: _, copies: _, reason: _, expires: _ }
            | VolumeUpdate::Seed { volume: _, node: _, location: _, is_complete: _ }
            | VolumeUpdate::Delete(_)
            | VolumeUpdate::BeginMove { id: _, to: _, destinations: _ }
            | VolumeUpdate::StopForMove { id: _ }
            | VolumeUpdate::FinishMove { id: _ }
            | VolumeUpdate::AbortMove { id: _, reason: _ }
            | VolumeUpdate::ForgetMove { id: _ },
        ) => VOLUME_COMMANDS,
        Command::SetMaintenance { service: _, enabled: _ } => MAINTENANCE,
        Command::UpdateProblems(_) => Requirement::new(ClusterVersion::V2, "the monitor"),
        Command::RunAttached { service: _, command: _, input: _ } => ATTACH,
        Command::Announce(announcements) => Requirement::all(announcements.iter().map(announcement)),
        Command::Limited { limits, command } => self::limits(limits).max(self::command(command)),
        Command::Image(value) => image_command(value),
        Command::Promote { service: _, revision: Some(_) } => CONDITIONAL_PROMOTION,
        Command::Rollback { service: _, to: _, if_generation: Some(_) } => CONDITIONAL_ROLLBACK,
        // A raise must be allowed at the old version; see `format`.
        Command::RaiseVersion { parent: _, to: _ } => Requirement::NONE,
        Command::RemoveNode { node: _ }
        | Command::MoveNode { node: _, address: _ }
        | Command::Scale { service: _, replicas: _ }
        | Command::Stop { service: _ }
        | Command::Start { service: _ }
        | Command::Restart { service: _, pull: _ }
        | Command::Remove { service: _, volumes: _ }
        | Command::RunOnce { service: _, command: _ }
        | Command::StopAttempt { service: _, attempt: _ }
        | Command::Promote { service: _, revision: None }
        | Command::Rollback { service: _, to: _, if_generation: None }
        | Command::AddDataKey(_)
        | Command::RotateDataKey { key: _, values: _ }
        | Command::RevokeToken { id: _ }
        | Command::RemovePreview { project: _ }
        | Command::Notified(_) => Requirement::NONE,
    }
}

fn step(value: &Step) -> Requirement {
    match value {
        Step::StartRollout { service: _, baseline } => self::baseline(baseline),
        Step::StartMove { service: _, replica: _ } | Step::EndMove { service: _, replica: _, failure: _ } => REBALANCE,
        Step::Spread { service: _, record: _, moves: _ } => {
            Requirement::new(ClusterVersion::V3, "spreading replicas automatically")
        }
        Step::AssignGpus { gpus: _ } => GPUS,
        Step::ForgetPreviousSecret { secret: _ } | Step::RevertSecretUser { secret: _, service: _ } => PREVIOUS_SECRETS,
        Step::Autoscale { service: _, replicas: _, load: _ } => AUTOSCALE,
        Step::CutConnections { replica: _, connections: _ } => {
            Requirement::new(ClusterVersion::V2, "counting cut connections")
        }
        Step::Volume { volume: _, step: VolumeStep::Copy(_) } => VOLUME_COPIES,
        Step::Volume { volume: _, step: VolumeStep::Standby(_) } | Step::PlaceStandby { service: _, node: _ } => {
            STANDBY
        }
        Step::Volume { volume: _, step: _ } => Requirement::new(ClusterVersion::V2, "volume records"),
        Step::RecordHostName { service: _, host_name: _ } => Requirement::new(ClusterVersion::V4, "stored host names"),
        Step::FinishReplica { replica: _, failure: _ } => Requirement::new(ClusterVersion::V3, "`restart`"),
        Step::SetTunnelKey { node: _, key: _ } => Requirement::new(ClusterVersion::V2, "tunnel keys"),
        Step::SetFloatingAddress { record: _, event: _ } => Requirement::new(ClusterVersion::V3, "a floating address"),
        Step::RecordNodeLabels { node: _, labels: _ } => Requirement::new(ClusterVersion::V3, "stored node labels"),
        Step::PlaceSettled { service: _, node: _ } => {
            Requirement::new(ClusterVersion::V2, "replacing an old replica during a rollout")
        }
        Step::StartVerification { service: _, verification: _ } | Step::PassVerification { service: _ } => VERIFICATION,
        Step::StartTrial { service: _, trial } => self::trial(trial),
        Step::AbortRollout { service: _, failure, receipt } => {
            Requirement::all([self::failure(failure), Requirement::all(receipt.as_deref().map(self::receipt))])
        }
        Step::Settle { service: _, receipt } => self::receipt(receipt),
        Step::Complete { service: _, revision: _, after } => window(after),
        Step::FinishRun { service: _, cron: _, due: _, end_reason } => run_outcome(end_reason),
        Step::AddAttempt { service: _, purpose, tries: _ } => self::purpose(purpose),
        Step::CancelAttempt { service: _, number: _, cancelled } => cancel_reason(cancelled),
        Step::EndAttempt { service: _, number: _, result } => attempt_result(result),
        Step::Place { service: _, node: _ }
        | Step::Prepare { service: _, node: _ }
        | Step::Start { replica: _ }
        | Step::Drain { replica: _ }
        | Step::Stop { replica: _, erase: _ }
        | Step::Forget { replica: _ }
        | Step::PinImage { service: _, revision: _, digest: _ }
        | Step::Promote { service: _, reason: _ }
        | Step::Recover { service: _ }
        | Step::MarkServiceDown { service: _ }
        | Step::MarkServiceUp { service: _ }
        | Step::Erase { service: _, node: _ }
        | Step::Schedule { service: _, next: _ }
        | Step::ResetSchedule { service: _, cron: _, next: _ }
        | Step::Run { service: _, cron: _, due: _, replica: _, next: _ }
        | Step::Skip { service: _, cron: _, due: _, reason: _, next: _ }
        | Step::RunDue { service: _, cron: _, due: _, next: _ }
        | Step::PlaceAttempt { service: _, number: _, node: _ }
        | Step::RecordClock { offset_ms: _, clock_step: _ }
        | Step::AssignRoute { route: _, service: _ }
        | Step::Delete { service: _ }
        | Step::AnnouncePreview { project: _ }
        | Step::EndPreview { project: _ }
        | Step::ForgetPreview { project: _ }
        | Step::MarkNodeDead { node: _ }
        | Step::MarkNodeAlive { node: _ }
        | Step::Remove { node: _ } => Requirement::NONE,
    }
}

fn bootstrap_config(value: &BootstrapConfig) -> Requirement {
    let BootstrapConfig {
        id: _,
        name: _,
        ca_certificate: _,
        ca_key: _,
        root: _,
        data_key: _,
        token: _,
        node,
        version: _,
    } = value;

    new_node(node)
}

fn new_node(value: &NewNode) -> Requirement {
    let NewNode { name: _, address: _, sealing_key: _, role, token: _, root: _, witness } = value;
    node_role(role).max(self::witness(*witness))
}

/// An older leader would place replicas on a witness.
pub const fn witness(is_used: bool) -> Requirement {
    Requirement::when(is_used, ClusterVersion::V2, "a witness")
}

fn node_role(value: &NodeRole) -> Requirement {
    match value {
        NodeRole::Server | NodeRole::Agent => Requirement::NONE,
    }
}

fn node_availability(value: &Availability) -> Requirement {
    match value {
        Availability::Serve | Availability::Drain | Availability::Leave => Requirement::NONE,
    }
}

fn join_token(value: &JoinToken) -> Requirement {
    let JoinToken { hash: _, role, created: _, expires: _, used_by: _ } = value;
    Requirement::all(role.iter().map(node_role))
}

fn token(value: &Token) -> Requirement {
    let Token { name: _, hash: _, role, project: _, created: _, expires: _ } = value;
    self::role(role)
}

fn role(value: &Role) -> Requirement {
    match value {
        Role::Viewer | Role::Deployer | Role::Admin => Requirement::NONE,
    }
}

fn put_services(value: &PutServices) -> Requirement {
    let PutServices {
        project: _,
        services,
        prune: _,
        replace: _,
        if_generation: _,
        settings,
        cancels_removal: _,
        images: _,
        built_images: _,
        resolved_images,
        allocates_addresses: _,
        record,
        secrets,
        may_move_data,
        host_nodes,
    } = value;

    // The inputs of a deploy are the description of its files, and the secrets that it sets.
    let records_inputs = record.is_some() || secrets.is_some();
    let records_files = record.as_ref().is_some_and(|record| record.selection.compose_files.is_some());
    let service_records = record.iter().flat_map(|record| record.services.values());
    let mut mounts = service_records.flat_map(|service| service.mounts.targets.values());
    let records_permissions = mounts.any(|mount| !mount.permissions.is_empty());
    let records_notes = record.as_ref().is_some_and(|record| !record.shown_notes.is_empty());
    let restores_secrets = secrets.as_ref().is_some_and(|secrets| !secrets.restorable.is_empty());
    let mut secret_records = record.iter().flat_map(|record| record.inputs.secrets.values());
    let records_earlier_secrets = secret_records.any(|secret| !secret.earlier.is_empty());
    Requirement::all([
        if restores_secrets || records_earlier_secrets { PREVIOUS_SECRETS } else { Requirement::NONE },
        if records_inputs { PROJECT_RECORDS } else { Requirement::NONE },
        Requirement::when(*may_move_data, ClusterVersion::V5, "accepting a changed data path"),
        Requirement::when(!host_nodes.is_empty(), ClusterVersion::V5, "locating host directories"),
        Requirement::when(records_files, ClusterVersion::V4, "recording the Compose files of a deploy"),
        Requirement::when(records_permissions, ClusterVersion::V4, "recording the permissions of mounted files"),
        Requirement::when(records_notes, ClusterVersion::V4, "recording the notes of a deploy"),
        Requirement::all(resolved_images.values().map(resolved_image)),
        Requirement::all(services.values().map(spec::service)),
        Requirement::all(settings.as_deref().map(spec::settings)),
    ])
}

fn resolved_image(value: &ResolvedImage) -> Requirement {
    match value {
        ResolvedImage::Local(_) | ResolvedImage::Registry(_) => IMAGE_COMMANDS,
        ResolvedImage::Pinned(_) | ResolvedImage::Current => IMAGE_OWNERS,
    }
}

fn image_command(value: &ImageCommand) -> Requirement {
    match value {
        ImageCommand::Redeploy { service: _, local: _ }
        | ImageCommand::Replicated { service: _, content: _, error: _ } => IMAGE_COMMANDS,
        ImageCommand::RedeployPinned { service: _, local: _ }
        | ImageCommand::RecordPush { name: _, project: _, content: _, architecture: _ }
        | ImageCommand::ExpirePushes => IMAGE_OWNERS,
        ImageCommand::AutoUpdate { service: _, step: _ } => AUTO_UPDATE,
        ImageCommand::Update(_) => IMAGE_UPDATES,
    }
}

/// An older agent cannot give a binary secret to a replica.
pub const BINARY_SECRET: Requirement = Requirement::new(ClusterVersion::V2, "a secret that is not UTF-8 text");

pub const fn preview_secrets(is_used: bool) -> Requirement {
    Requirement::when(is_used, ClusterVersion::V2, "`orca env create --secrets`")
}

pub const fn preview_data(is_used: bool) -> Requirement {
    Requirement::when(is_used, ClusterVersion::V2, "`orca env create --with-data`")
}

fn put_preview(value: &PutPreview) -> Requirement {
    let PutPreview { name: _, from: _, lifetime: _, limit: _, put, secrets, volumes } = value;
    Requirement::all([put_services(put), preview_secrets(!secrets.is_empty()), preview_data(!volumes.is_empty())])
}

fn announcement(value: &Announcement) -> Requirement {
    let Announcement { kind, service: _, replica: _, text: _ } = value;
    spec::event_kind(kind)
}

fn limits(value: &Limits) -> Requirement {
    let Limits {
        projects: _,
        services: _,
        tokens: _,
        secrets: _,
        secret_bytes: _,
        scope_secrets: _,
        scope_secret_bytes: _,
        desired_state_bytes: _,
    } = value;
    Requirement::NONE
}

fn certificate_update(value: &certificate::CertificateUpdate) -> Requirement {
    match value {
        certificate::CertificateUpdate::SetInternalCredentials(_)
        | certificate::CertificateUpdate::Account(_)
        | certificate::CertificateUpdate::StartOrder { host: _ }
        | certificate::CertificateUpdate::PublishChallenge { host: _, challenge: _ }
        | certificate::CertificateUpdate::Issue { host: _, issued: _ }
        | certificate::CertificateUpdate::RenewAt { host: _, at: _ }
        | certificate::CertificateUpdate::Fail { host: _, failure: _ }
        | certificate::CertificateUpdate::Retry { host: _ }
        | certificate::CertificateUpdate::Forget { host: _ } => Requirement::NONE,
    }
}

fn webhook_update(value: &webhook::WebhookUpdate) -> Requirement {
    match value {
        webhook::WebhookUpdate::AcceptPullRequest { id: _, event } => PULL_REQUESTS.max(event.change.requirement()),
        webhook::WebhookUpdate::FinishPullRequest { id: _, number: _, since: _, handled: _ } => PULL_REQUESTS,
        webhook::WebhookUpdate::Add { id: _, webhook } => Requirement::all([
            if webhook.target.targets_previews() { PULL_REQUESTS } else { Requirement::NONE },
            Requirement::all(webhook.credential.iter().map(|name| spec::secret_scope(&name.scope()))),
            webhook.branch.requirement(),
            webhook.filter.requirement(),
            if webhook.is_confirmed { WEBHOOK_CONFIRMATION } else { Requirement::NONE },
        ]),
        webhook::WebhookUpdate::Publish { id: _, fingerprint: _ } => {
            Requirement::new(ClusterVersion::V2, "a delivery from a registry")
        }
        webhook::WebhookUpdate::SetStatusReporting { id: _, reporting: _ } => webhook::status::STATUS_REPORTING,
        webhook::WebhookUpdate::Confirm { id: _ }
        | webhook::WebhookUpdate::Edit { id: _, settings: _, keeps_confirmation: true } => WEBHOOK_CONFIRMATION,
        webhook::WebhookUpdate::Edit { id: _, settings, keeps_confirmation: false } => {
            WEBHOOK_EDIT.max(settings.branch.requirement())
        }
        webhook::WebhookUpdate::Remove { id: _ }
        | webhook::WebhookUpdate::AcceptPush { id: _, delivery: _, push: _ }
        | webhook::WebhookUpdate::RequestSync { id: _ } => Requirement::NONE,
        webhook::WebhookUpdate::Finish { id: _, since: _, handled } => {
            if handled.failed_after_apply {
                DEPLOY_RECORDS
            } else {
                Requirement::NONE
            }
        }
    }
}

fn backup_update(value: &backup::BackupUpdate) -> Requirement {
    match value {
        backup::BackupUpdate::Created(created) => snapshot(created),
        backup::BackupUpdate::VolumeRestored { volume: _, description: _ } => VOLUME_RESTORE,
        backup::BackupUpdate::Restored { service: _, snapshots } => Requirement::all(snapshots.iter().map(snapshot)),
        backup::BackupUpdate::Readers { volume: _, nodes: _ } => BACKUP_READERS,
        backup::BackupUpdate::KeyExported(_) => RECOVERY_EXPORTS,
        backup::BackupUpdate::Image(_) => Requirement::new(ClusterVersion::V3, "the backup of an image"),
        backup::BackupUpdate::Wal { volume: _, update: _ } => Requirement::new(ClusterVersion::V3, "WAL archiving"),
        backup::BackupUpdate::Key(_)
        | backup::BackupUpdate::MarkHandled { operation: _, at: _ }
        | backup::BackupUpdate::Written { node: _, repository: _ }
        | backup::BackupUpdate::Stopping(_)
        | backup::BackupUpdate::Resume
        | backup::BackupUpdate::Failed { volume: _, reason: _ }
        | backup::BackupUpdate::Drilled { volume: _, drill: _ }
        | backup::BackupUpdate::StateCreated(_)
        | backup::BackupUpdate::StateFailed { reason: _ }
        | backup::BackupUpdate::StateDrilled(_) => Requirement::NONE,
    }
}

fn snapshot(value: &backup::Snapshot) -> Requirement {
    let backup::Snapshot {
        id: _,
        volume: _,
        at: _,
        bytes: _,
        added_bytes: _,
        resized_files: _,
        consistency: _,
        has_failed,
        is_misdated: _,
        reason: _,
        origin,
    } = value;
    Requirement::all([
        Requirement::when(*has_failed, ClusterVersion::V5, "the record of a failed backup"),
        Requirement::when(origin.is_some(), ClusterVersion::V2, "the origin of a backup"),
        Requirement::when(value.wal_base().is_some(), ClusterVersion::V3, "WAL archiving"),
    ])
}

fn baseline(value: &Baseline) -> Requirement {
    let Baseline { at: _, proxy_counters, before } = value;
    Requirement::all([traffic_baseline(proxy_counters), window(before)])
}

fn trial(value: &Trial) -> Requirement {
    let Trial { since: _, canary_counters, settled } = value;
    Requirement::all([traffic_baseline(canary_counters), traffic_baseline(settled)])
}

fn receipt(value: &Receipt) -> Requirement {
    let Receipt {
        revision: _,
        from: _,
        outcome,
        started: _,
        ended: _,
        replaced: _,
        before,
        during,
        after,
        failure,
        downtime_ms: _,
        was_ready,
        proxy_counters,
    } = value;

    Requirement::all([
        self::outcome(outcome),
        // `was_ready` marks a revision that was abandoned after it became ready, which is part of verification.
        if *was_ready { VERIFICATION } else { Requirement::NONE },
        window(before),
        window(during),
        Requirement::all(after.iter().map(window)),
        Requirement::all(failure.iter().map(self::failure)),
        traffic_baseline(proxy_counters),
    ])
}

fn outcome(value: &Outcome) -> Requirement {
    match value {
        Outcome::Done | Outcome::RolledBack | Outcome::Failed => Requirement::NONE,
    }
}

fn window(value: &Window) -> Requirement {
    let Window {
        from: _,
        to: _,
        requests: _,
        errors: _,
        unserved: _,
        interrupted: _,
        drained_websockets: _,
        terminated: _,
        p99_us: _,
        is_lower_bound: _,
    } = value;
    Requirement::NONE
}

fn failure(value: &RolloutFailure) -> Requirement {
    let RolloutFailure { cause: _, evidence: _, fix: _, is_user_requested: _ } = value;
    Requirement::NONE
}

fn traffic_baseline(value: &TrafficBaseline) -> Requirement {
    Requirement::all(value.0.values().map(proxy_count))
}

fn proxy_count(value: &ProxyCount) -> Requirement {
    let ProxyCount { started: _, gaps: _, counted } = value;
    counters(counted)
}

fn counters(value: &Counters) -> Requirement {
    let Counters {
        requests: _,
        statuses: _,
        interrupted: _,
        drained_websockets: _,
        terminated: _,
        latency: _,
        latency_total_us: _,
        unserved: _,
        defects,
    } = value;
    Requirement::all(defects.keys().map(response_defect))
}

fn response_defect(value: &ResponseDefect) -> Requirement {
    match value {
        ResponseDefect::NoResponse
        | ResponseDefect::Late
        | ResponseDefect::Syntax
        | ResponseDefect::SpaceBeforeColon
        | ResponseDefect::HeadTooLarge
        | ResponseDefect::Length
        | ResponseDefect::LengthAndEncoding
        | ResponseDefect::Encoding
        | ResponseDefect::HeadTruncated
        | ResponseDefect::Switch
        | ResponseDefect::Chunk
        | ResponseDefect::BodyTruncated => Requirement::NONE,
    }
}

fn run_outcome(value: &RunOutcome) -> Requirement {
    match value {
        RunOutcome::Done
        | RunOutcome::Failed { reason: _ }
        | RunOutcome::Skipped { reason: _ }
        | RunOutcome::Unknown { reason: _ } => Requirement::NONE,
    }
}

fn purpose(value: &AttemptPurpose) -> Requirement {
    match value {
        AttemptPurpose::Release | AttemptPurpose::Job { due: _ } | AttemptPurpose::Command { command: _ } => {
            Requirement::NONE
        }
    }
}

fn cancel_reason(value: &CancelReason) -> Requirement {
    match value {
        CancelReason::TimedOut { after_secs: _ } | CancelReason::Aborted { reason: _ } => Requirement::NONE,
    }
}

fn attempt_result(value: &AttemptResult) -> Requirement {
    match value {
        AttemptResult::Cancelled(reason) => cancel_reason(reason),
        AttemptResult::Exited { code: _, out_of_memory: _, last_lines: _ }
        | AttemptResult::NotStarted { reason: _ }
        | AttemptResult::Unknown { reason: _ } => Requirement::NONE,
    }
}
