//! Validation of `standby`, which gives a PostgreSQL service a streaming replica on a second node. The standby replaces
//! the primary after a failure (a *failover*) or on request (a *switchover*).
//!
//! The database must therefore be able to run on either node with only its data directory, and no setting may
//! acknowledge a commit that the standby lacks.

use orca_model::spec::{Service, VolumeSource};

use super::wal::{DATA_VOLUME_HINT, server_command, server_setting};
use super::{KeyPath, SpecValidator, ValidationError};

/// The reason for a refusal, and the fix.
type Conflict = (String, &'static str);

/// The settings that Orca changes while the server runs, or that would change what a standby replays. The command line
/// would override Orca's values.
const MANAGED_SETTINGS: [&str; 6] = [
    "synchronous_standby_names",
    "primary_conninfo",
    "primary_slot_name",
    "recovery_min_apply_delay",
    "promote_trigger_file",
    "cluster_name",
];

/// The settings that move a file which Orca edits or copies out of the data directory.
const LOCATION_SETTINGS: [&str; 2] = ["hba_file", "data_directory"];

const REMOVE_SETTING: &str = "remove it from the command";

impl SpecValidator {
    pub(super) fn check_standby(&mut self, service: &Service) {
        let conflict =
            workload_conflict(service).or_else(|| storage_conflict(service)).or_else(|| command_conflict(service));
        if let Some((message, hint)) = conflict {
            self.add("standby", message).with_hint(hint).related_to(&["volume", "port", "command", "replicas"]);
        }
    }
}

/// Finds the services with a standby whose volume another service mounts too. That other service would keep the old
/// copy after a failover. Each error has the index in `services` of the service with the standby.
pub(super) fn find_shared_volumes(services: &[&Service]) -> Vec<(usize, ValidationError)> {
    let mut errors = Vec::new();
    for (index, service) in services.iter().enumerate() {
        let Some(volume) = service.standby_volume() else { continue };
        let mut others = services.iter().filter(|other| other.name != service.name);
        if let Some(other) = others.find(|other| other.named_volumes().any(|name| name == volume)) {
            let message = format!("`{}` also mounts the volume `{volume}`, and cannot follow a failover", other.name);
            let hint = "remove that mount, and connect to the database by its service name";
            errors.push((index, ValidationError::conflict(KeyPath::of("standby"), message, hint)));
        }
    }

    errors
}

fn workload_conflict(service: &Service) -> Option<Conflict> {
    let (message, hint) = if service.job.is_some() || service.is_module() {
        ("only a PostgreSQL server can have a standby", "remove this key")
    } else if service.replicas > 1 || service.autoscale.is_some() {
        ("a service with a standby has one primary", "remove `replicas` and `autoscale`; the standby is not counted")
    } else if service.placement.node.is_some() {
        (
            "the standby needs a second node, but `placement.node` allows only one",
            "select nodes with `placement.labels`",
        )
    } else if service.host.network {
        ("connections on the host network cannot follow a failover", "remove `network = \"host\"`")
    } else if !service.container.restart.is_always() {
        ("a switchover must be able to restart the server", "remove `restart`")
    } else if service.release.is_some() {
        ("a release command would stop the database in every deploy", "move `release` to the application's service")
    } else if service.port.is_none() {
        ("the standby needs the port of the server", "add `port = 5432`")
    } else {
        return None;
    };
    Some((message.to_owned(), hint))
}

fn storage_conflict(service: &Service) -> Option<Conflict> {
    let Some(data) = service.data_directory_volume() else {
        return Some(("no named volume has PostgreSQL's data directory".to_owned(), DATA_VOLUME_HINT));
    };
    if data.shared {
        return Some((format!("several replicas may write to {}", data.path), "remove its `shared = true`"));
    }
    if service.env.contains_key("POSTGRES_INITDB_WALDIR") {
        let message = "the standby needs the WAL inside the data directory".to_owned();
        return Some((message, "move `pg_wal` there, and remove `POSTGRES_INITDB_WALDIR`"));
    }

    // Any other data that is stored on the primary's node would be missing after a failover.
    let mut other_volumes = service.volumes.iter().filter(|volume| volume.path != data.path);
    let local = other_volumes.find(|volume| match volume.source {
        VolumeSource::Named(_) => true,
        VolumeSource::Host(_) => !volume.read_only,
        VolumeSource::Nfs(_) => false,
    })?;
    let message = format!("the standby copies only the data directory, and would lack the volume at {}", local.path);
    Some((message, "remove that volume; for configuration files, use `[[service.file]]`"))
}

fn command_conflict(service: &Service) -> Option<Conflict> {
    let Some(words) = server_command(service) else {
        let hint = "write it as `command = [\"postgres\", \"-c\", \"NAME=VALUE\"]`, without a shell";
        return Some(("Orca cannot add PostgreSQL's replication settings to this command".to_owned(), hint));
    };
    // `-F` is the short form of `fsync=off`.
    if words.iter().any(|word| word == "-F") {
        return Some(("with `-F`, a power failure can lose commits on both copies".to_owned(), REMOVE_SETTING));
    }

    words.iter().filter_map(|word| server_setting(word)).find_map(|(name, value)| {
        let consequence = setting_consequence(&name, &value.to_ascii_lowercase())?;
        Some((format!("the command sets `{name}`, {consequence}"), REMOVE_SETTING))
    })
}

/// Why a setting of the server is unsuitable, as the end of a sentence. The value is in lower case.
fn setting_consequence(name: &str, value: &str) -> Option<&'static str> {
    let is_on = matches!(value, "on" | "true" | "yes" | "1");
    match name {
        "synchronous_commit" if !is_on && value != "remote_apply" => {
            Some("so commits would not wait until the standby has stored them")
        }
        "fsync" if !is_on => Some("so a power failure can lose commits on both copies"),
        "hot_standby" if !is_on => Some("so Orca could not query the standby"),
        "wal_level" if value == "minimal" => Some("so the WAL is insufficient for replication"),
        "max_wal_senders" if matches!(value, "0" | "1") => Some("but creating a standby needs at least 2"),
        _ if MANAGED_SETTINGS.contains(&name) => Some("which Orca manages"),
        _ if LOCATION_SETTINGS.contains(&name) => Some("but Orca needs the default location"),
        _ => None,
    }
}
