//! The text of each warning. It names the next step, and never contains a part of a secret's value.

use std::fmt::{self, Display, Formatter};

use orca_model::id::ServiceName;
use orca_model::network::overlay::SUBNET_CONTAINERS_MAX;

use super::{ContainerLimit, KeptReason, MERGE_CONFLICT_HINT, Warning};

impl Display for Warning {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Warning::FromClient(text)
            | Warning::ImageOfUnknownOrigin { description: text }
            | Warning::KeptImage { description: text } => f.write_str(text),
            Warning::AcceptedLoss(loss) => f.write_str(&loss.message),
            Warning::PostgresUpgrade { service, change } => {
                write!(f, "{service} stops while its data is converted from {change}")
            }
            Warning::UnusedData { new_service, volumes } => write!(
                f,
                "{new_service} is new and starts empty, while no service in the files uses the data in {}; if you \
                 renamed a service or a volume, restore the previous name or use `orca volume rename`",
                join(volumes)
            ),
            Warning::RecreatedVolume { service, volume, backup, at } => write!(
                f,
                "volume {volume} was deleted and starts empty; to restore its backup of {} after the deploy, run `orca \
                 backup restore {service} --snapshot {backup}`",
                at.format_utc_minute()
            ),
            Warning::NoBackups { volumes, has_repository: false } => {
                write!(f, "no backups are taken of {}; add [backup] with a `repository` to cluster.toml", join(volumes))
            }
            Warning::NoBackups { volumes, has_repository: true } => write!(
                f,
                "no backups are taken of {}; set `backup = true` on the volume, or `backup = false` if it needs none",
                join(volumes)
            ),
            Warning::ConcurrentWriters { service, host, path } => write!(
                f,
                "{service} has several replicas, which write to {host} concurrently and stay on the nodes that have it; \
                 use one replica, or list {path} in `shared_paths` if any node will do"
            ),
            Warning::UpdatesCancelled { service, cause } => {
                write!(f, "every automatic update of {service} will be cancelled, because it needs a backup: {cause}")
            }
            Warning::MergeConflict { description } => write!(f, "{description}; {MERGE_CONFLICT_HINT}"),
            Warning::SwitchoverLoss { service, losses } => write!(f, "a switchover or failover of {service} {losses}"),
            Warning::NoFailover { service, risk } => {
                write!(f, "{service} is not protected by its standby: {}; {}", risk.cause(), risk.fix())
            }

            Warning::SelectedBackup(warning) => warning.fmt(f),
            Warning::OlderBackup { cause } => write!(f, "{cause}; an older one is used"),
            Warning::UnreadableRepository { cause } => write!(f, "a newer backup may be unreadable on {cause}"),
            Warning::NewerStandby { volume, copy } => write!(
                f,
                "the standby of {volume} may have newer data than the backup; the restore retains it as {copy}"
            ),
            Warning::UnusedWal { volume, until } => write!(
                f,
                "the WAL of {volume} up to {} is archived, but not replayed without `--at`",
                until.format_utc_second()
            ),
            Warning::UnarchivedWal { volume, cause } => {
                write!(f, "the most recent WAL of {volume} may not be archived: {cause}")
            }
            Warning::MissingWal(volume) => {
                write!(f, "no archived WAL continues this backup of {volume}, so later commits are lost")
            }
            Warning::NewerThanBase { volume, backup } => write!(
                f,
                "{volume} has a newer backup than the base of the database; unless it has files of the database, \
                 restore it with: orca backup restore --volume {volume} --snapshot {backup}"
            ),
            Warning::PartOfSet { backup } => {
                write!(f, "backup {backup} was taken together with those of other volumes, which are not restored")
            }
            Warning::SecretsSetLater { volume, backup, names } => {
                let (noun, verb) = if names.len() == 1 { ("secret", "was") } else { ("secrets", "were") };
                write!(
                    f,
                    "{noun} {} {verb} set after backup {backup} was taken. If {volume} stores a password, it has the \
                     earlier one again: change it in the restored data, or set the secret to its earlier value",
                    join(names)
                )
            }

            Warning::KeptSecret { conflict } => write!(f, "{conflict}; the stored value stays"),
            Warning::MissingSecretValue { origin, secret } => {
                write!(f, "{origin} is not set, so secret {secret} keeps its value; `--drop-missing` empties it")
            }
            Warning::EmptySecret { origin, secret } => write!(f, "{origin} is not set, so secret {secret} is empty"),
            Warning::OutdatedSecrets { service, names } => {
                write!(
                    f,
                    "{service} runs with an outdated value of secret {}; run `orca restart {service}`",
                    join(names)
                )
            }
            Warning::UnselectedSecretUser { service, secret } => write!(
                f,
                "{service} is not part of this deploy, so it has the old value of secret {secret} until it restarts"
            ),
            Warning::IncompleteKeyPair { service, origin } => write!(
                f,
                "{service} gets a new certificate or key, but {origin} is missing and stays as it is; if the two no \
                 longer match, deploy from a directory that has both"
            ),
            Warning::UnencodedSecret { service, secret } => write!(
                f,
                "{service} uses secret {secret} in a URL, and its value has characters that must be encoded there; \
                 write ${{secrets.{secret}|urlencode}}"
            ),
            Warning::MissingAcmeSecret { name } => write!(
                f,
                "cluster.toml: [acme] needs the secret {name}, which is not set: `orca secrets set {name} --settings`"
            ),

            Warning::UnprotectedSecret { service, secret, by } => {
                write!(
                    f,
                    "{service} has host access and uses secret {secret}, which {by} set; set it again if in doubt"
                )
            }
            Warning::UnprotectedWriter { service, volume, writer } => write!(
                f,
                "{service} has host access and mounts volume {volume}, to which {writer} writes; from now on only an \
                 admin can change {writer}"
            ),
            Warning::PublishedRestrictedPort { service, port } => write!(
                f,
                "{service}: clients of the published port {port} do not pass the access rules of its routes; to close \
                 it, set `x-orca: {{publish: false}}`"
            ),
            Warning::UnusableAuthService { service, auth } => write!(f, "{service}: {}; {}", auth.cause(), auth.fix()),
            Warning::BrokenAuthService { user, auth } => write!(
                f,
                "{} uses {auth} for `forward_auth`, and its requests will get status 502; keep that service, with \
                 `internal = true`",
                user.as_ref().map_or("a service of another project".to_owned(), ToString::to_string)
            ),

            Warning::PortOmitted { service, port, cause } => {
                write!(f, "{service}: port {port} stays closed: {cause}; use another host port in `ports`")
            }
            Warning::MorePortsOmitted { service, count } => write!(f, "{service}: {count} more ports stay closed"),
            Warning::PortOfOrca { service, port, purpose } => write!(
                f,
                "{service}: {port} is a port of Orca's {purpose}, and stays closed where Orca uses it; expose another port"
            ),
            Warning::PortOfProcess { service, port, node } => write!(
                f,
                "{service}: {port} is or was recently in use by a process on node {node}, and stays closed there while \
                 it is; stop the process or expose another port"
            ),
            Warning::CatchAllOmitted { service, cause } => write!(
                f,
                "{service}: port 80 of the nodes' addresses does not lead to it: {cause}; give it a domain with `orca \
                 deploy --domain DOMAIN`, or use another host port in `ports`"
            ),
            Warning::HostOmitted { service, host, cause } => write!(
                f,
                "{service} is not served at {host}: {cause}; choose a domain with `orca deploy --domain DOMAIN`"
            ),
            Warning::TooManyContainers { project, count, limit } => {
                let (place, fix) = match limit {
                    ContainerLimit::NodeCount(1) => ("1 node".to_owned(), "add a node"),
                    ContainerLimit::NodeCount(nodes) => (format!("{nodes} nodes"), "add a node"),
                    ContainerLimit::PinnedTo(node) => (format!("the node {node}"), "remove `placement.node`"),
                };
                write!(
                    f,
                    "{project} has up to {count} containers on {place}, but a project can have at most \
                     {SUBNET_CONTAINERS_MAX} on one node, so the others will not start; reduce the replicas, or {fix}"
                )
            }

            Warning::IgnoredAgentImage { node, image } => write!(
                f,
                "the agent {node} has another image named {image}, which is ignored; to run it, `orca push` it; to run \
                 the registry's newest image, use `orca redeploy`"
            ),
            Warning::LocalImageNotPulled { image } => {
                write!(f, "{image} was pushed or built on a node, so `pull_policy = \"always\"` does not pull it")
            }

            Warning::BackupsRemoved => f.write_str(
                "cluster.toml turns off backups: it has no [backup] table, and replaces all current settings",
            ),
            Warning::BackupScheduleRemoved => f.write_str("cluster.toml turns off scheduled backups"),
            Warning::DrillsRemoved => f.write_str("cluster.toml turns off scheduled restore tests: `drill` is missing"),
            Warning::RepositoryChanged { old } => {
                write!(f, "cluster.toml changes the backup repository: existing backups stay in {old}")
            }
            Warning::RegistryRemoved { host, projects } => write!(
                f,
                "cluster.toml removes the credentials of {projects} for {host}: nodes can no longer pull private images \
                 with them"
            ),
            Warning::ReceiversRemoved { is_last: true } => f.write_str(
                "cluster.toml turns off notifications: it has no [[notify]] table, and replaces all current settings",
            ),
            Warning::ReceiversRemoved { is_last: false } => f.write_str("cluster.toml removes a notification receiver"),
            Warning::EventsRemoved(events) => write!(f, "cluster.toml turns off notifications of {}", join(events)),

            Warning::IgnoredKey { service, key, reason } => {
                write!(f, "{}: `{key}` has no effect: {reason}", subject(service.as_ref()))
            }
            Warning::Advice { service, text } => write!(f, "{}: {text}", subject(service.as_ref())),
            Warning::StaysStopped(name) => write!(f, "{name} is stopped: nothing runs until `orca start {name}`"),
            Warning::AwaitsPromotion(name) => write!(f, "{name} waits for the promotion of a canary: `orca promote`"),
            Warning::JobNotRun(name) => {
                write!(f, "the job {name} has not run since this change; see `orca job history {name}`")
            }
            Warning::NotRolledBack { service, reason } => write_kept(f, service, *reason),
        }
    }
}

fn write_kept(f: &mut Formatter<'_>, name: &ServiceName, reason: KeptReason) -> fmt::Result {
    match reason {
        KeptReason::DataUpgraded => write!(
            f,
            "{name} is kept, because its earlier revision may be unable to use its data; to check that: orca rollback \
             {name} --dry-run"
        ),
        KeptReason::Created => {
            write!(f, "{name} did not run before the last deploy, and is kept; to remove it: orca rm {name}")
        }
        KeptReason::Removed => write!(f, "{name} was removed, and is not restored; deploy files that define it"),
        KeptReason::JobHasRun => write!(
            f,
            "the job {name} has already run, and is not rolled back; to run its earlier revision: orca rollback {name}"
        ),
    }
}

fn subject(service: Option<&ServiceName>) -> String {
    service.map_or("cluster.toml".to_owned(), ToString::to_string)
}

fn join(items: &[impl Display]) -> String {
    Vec::from_iter(items.iter().map(ToString::to_string)).join(", ")
}
