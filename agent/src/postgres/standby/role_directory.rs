//! Gives a PostgreSQL container its role as a primary or a standby, through a directory that it mounts.
//!
//! The directory has a start script, which precedes the image's entry point, and the settings of the role. It survives
//! a reboot, so a primary that starts without Orca still waits for its standby to confirm each commit. The settings are
//! not in PostgreSQL's data directory, because a server that is restored from a backup of it would wait forever.
//!
//! ```text
//!   start.sh          the start script
//!   role              the input of that script
//!   defaults.conf     server settings that are the same for every role
//!   role.conf         server settings of the current role
//!   pg_service.conf   the connection to the primary
//!   accepted          lets Orca remember across its own restarts that the running server may accept clients
//! ```

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use bollard::models::ContainerCreateBody;
use orca_model::backup::spec::is_postgres_command;
use orca_model::id::ReplicaId;
use orca_model::postgres::standby::StandbyName;
use orca_model::postgres::standby::role::{DesiredPostgres, DesiredRole};
use orca_model::report::replica::Cause;

use crate::docker::Containers;
use crate::docker::spec::bind_mount;

pub const ROLE_DIRECTORY_IN_CONTAINER: &str = "/run/orca-standby";
const START_SCRIPT: &str = include_str!("role_directory/start.sh");
/// Keeps enough write-ahead log for a standby to catch up after a restart. Unlike a replication slot, it cannot fill
/// the disk.
const DEFAULT_SETTINGS: &str = "wal_keep_size = 512MB\n";
const STANDBY_SETTINGS: &str = "wal_retrieve_retry_interval = 500ms\nwal_receiver_timeout = 10s\n";
/// Has the start time of the server that last accepted clients.
const ACCEPTED_START_FILE: &str = "accepted";

/// The directory of one replica on the node.
#[derive(Debug, Clone)]
pub struct RoleDirectory {
    path: PathBuf,
}

/// The content of a [`RoleDirectory`].
#[expect(missing_debug_implementations, reason = "the service file has a password")]
pub struct RoleSettings {
    pub desired: DesiredPostgres,
    /// The path in the container of the volume that the standby replicates.
    pub volume_path: String,
    /// How libpq connects to the primary.
    pub service_file: String,
}

impl RoleDirectory {
    /// Writes the files that have changed. Returns whether a running server must reload its settings.
    pub fn write(&self, settings: &RoleSettings) -> io::Result<bool> {
        // `role` is written last, so the directory is complete if it exists.
        if !self.path.join("role").exists() {
            self.create()?;
        }

        self.write_if_changed("start.sh", START_SCRIPT)?;
        self.write_if_changed("defaults.conf", DEFAULT_SETTINGS)?;
        self.write_if_changed("pg_service.conf", &settings.service_file)?;
        let has_changed = self.write_if_changed("role.conf", &server_settings(&settings.desired))?;
        self.write_if_changed("role", &script_settings(settings))?;
        Ok(has_changed)
    }

    /// The start time of the server that last accepted clients.
    pub fn accepted_start(&self) -> Option<String> {
        fs::read_to_string(self.path.join(ACCEPTED_START_FILE)).ok()
    }

    pub fn write_accepted_start(&self, started_at: &str) -> io::Result<()> {
        self.write_if_changed(ACCEPTED_START_FILE, started_at).map(drop)
    }

    pub fn remove(&self) -> io::Result<()> {
        match fs::remove_dir_all(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            result => result,
        }
    }

    /// The files are public, because the server's user is unknown. The parent keeps other users of the node out.
    fn create(&self) -> io::Result<()> {
        let parent = self.path.parent().unwrap_or(&self.path);
        for (directory, mode) in [(parent, 0o700), (self.path.as_path(), 0o755)] {
            fs::create_dir_all(directory)?;
            fs::set_permissions(directory, Permissions::from_mode(mode))?;
            orca_files::sync_parent(directory)?;
        }
        Ok(())
    }

    fn write_if_changed(&self, name: &str, text: &str) -> io::Result<bool> {
        let path = self.path.join(name);
        if fs::read_to_string(&path).is_ok_and(|current| current == text) {
            return Ok(false);
        }

        orca_files::replace(&path, orca_files::PUBLIC, text.as_bytes()).map(|()| true)
    }
}

impl Containers<'_> {
    /// Sets the parent of the role directories. Only the first call has an effect.
    pub(crate) fn set_roles_directory(self, directory: &Path) {
        self.docker
            .features()
            .postgres
            .roles_directory
            .get_or_init(|| std::path::absolute(directory).unwrap_or_else(|_| directory.into()));
    }

    pub fn role_directory(self, replica: ReplicaId) -> Option<RoleDirectory> {
        Some(RoleDirectory { path: self.docker.features().postgres.roles_directory.get()?.join(replica.to_string()) })
    }

    /// Makes a container run its command through the start script.
    pub(crate) async fn add_start_script(
        self,
        replica: ReplicaId,
        image: &str,
        body: &mut ContainerCreateBody,
    ) -> Result<(), Cause> {
        // The script becomes the entry point, and receives the original entry point and command as its arguments. An
        // empty word in the entry point only serves to clear that of the image.
        let command = body.cmd.take().unwrap_or_default();
        let command_line = match body.entrypoint.take() {
            Some(entrypoint) => entrypoint.into_iter().filter(|word| !word.is_empty()).chain(command).collect(),
            None => self.docker.images().command_line(image, &command).await?.unwrap_or_default(),
        };
        if !is_postgres_command(&command_line) {
            let reason = "`standby` needs a PostgreSQL server, but the container runs another program; use the official \
                          `postgres` image, or remove `standby`";
            return Err(Cause::Refused { reason: reason.to_owned() });
        }

        let Some(directory) = self.role_directory(replica) else {
            return Err(Cause::Refused { reason: "this node has no directory for the role of a server".to_owned() });
        };
        let mounts = body.host_config.get_or_insert_default().mounts.get_or_insert_default();
        let read_only = true;
        mounts.push(bind_mount(&directory.path, ROLE_DIRECTORY_IN_CONTAINER, read_only));

        body.entrypoint = Some(vec!["/bin/sh".to_owned(), format!("{ROLE_DIRECTORY_IN_CONTAINER}/start.sh")]);
        body.cmd = Some(command_line);
        // After SIGTERM, the server would wait for its clients, of which Orca is one.
        body.stop_signal = Some("SIGINT".to_owned());
        Ok(())
    }
}

/// The value of `synchronous_standby_names` for a role: the standby that must confirm each commit, or empty for none.
pub fn standby_names(role: &DesiredRole) -> String {
    match role {
        DesiredRole::Primary { standby: Some(name), waits: true } | DesiredRole::Demoting { standby: name } => {
            plain_name(name)
        }
        DesiredRole::Primary { .. } | DesiredRole::Standby { .. } => String::new(),
    }
}

/// The value of `primary_conninfo` for a role. The password is in the service file, because a reload logs this value.
pub fn primary_conninfo(role: &DesiredRole) -> String {
    let DesiredRole::Standby { name, .. } = role else { return String::new() };
    format!("service=orca_standby application_name={} options=-cwal_sender_timeout=10s", plain_name(name))
}

/// The name in a form that needs no quoting in settings and statements.
pub fn plain_name(name: &StandbyName) -> String {
    name.0.replace(|character: char| !character.is_ascii_alphanumeric(), "_")
}

/// The content of `role.conf`. Orca can query the custom setting `orca.epoch` to see whether a server has loaded this
/// version of the file.
fn server_settings(desired: &DesiredPostgres) -> String {
    let is_standby = matches!(desired.role, DesiredRole::Standby { .. });
    format!(
        "orca.epoch = '{}'\nsynchronous_standby_names = '{}'\nprimary_conninfo = '{}'\nprimary_slot_name = ''\n\
         hot_standby = on\nrecovery_min_apply_delay = 0\n{}",
        desired.epoch,
        standby_names(&desired.role),
        primary_conninfo(&desired.role),
        if is_standby { STANDBY_SETTINGS } else { "" }
    )
}

/// The content of `role`: the role, the database's system identifier or `-`, and the path of the volume. Only a
/// `new-standby` may copy its data from the primary.
fn script_settings(settings: &RoleSettings) -> String {
    let RoleSettings { desired, volume_path, .. } = settings;
    let role = match desired.role {
        DesiredRole::Primary { .. } | DesiredRole::Demoting { .. } => "primary",
        DesiredRole::Standby { may_copy: true, .. } => "new-standby",
        DesiredRole::Standby { may_copy: false, .. } => "standby",
    };
    let system_id = desired.system_id.map_or_else(|| "-".to_owned(), |id| id.to_string());
    format!("{role} {system_id} {volume_path}\n")
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use orca_cluster::reconciler::start_script;

    use super::*;

    /// Shell scripts that stand in for the programs of PostgreSQL 18. The primary and its copy have the system
    /// identifier 7. The copy has `max_connections = 150`, while the local setting is 100. The server prints its
    /// arguments and exits.
    const PROGRAMS: [(&str, &str); 4] = [
        ("postgres", "case $1 in --version) echo 'postgres (PostgreSQL) 18.1';; -C) echo 100;; *) echo \"$@\";; esac"),
        ("psql", "echo '7|1|0/0|'; echo 180001"),
        (
            "pg_basebackup",
            "copy=${2#*=}; mkdir \"$copy\" \"$copy/global\" && echo 18 | tee \"$copy/global/pg_control\" >\"$copy/PG_VERSION\"",
        ),
        (
            "pg_controldata",
            "echo 'Database system identifier: 7'; echo 'max_connections setting: 150'; \
             printf 'max_%s setting: 0\\n' worker_processes wal_senders prepared_xacts locks_per_xact",
        ),
    ];

    /// Runs the start script on `root/data`, and returns the server's options or the exit code.
    fn start(root: &Path, role: &DesiredRole, system_id: Option<u64>) -> Result<String, i64> {
        for (name, body) in PROGRAMS {
            // A shell writes the file. If this process did, a child of another test could inherit the open descriptor,
            // and executing the file would fail with ETXTBSY.
            let install = "printf '#!/bin/sh\\n%s\\n' \"$2\" >\"$1\" && chmod 755 \"$1\"";
            let status = Command::new("sh").args(["-c", install, "sh"]).arg(root.join(name)).arg(body).status();
            assert!(status.unwrap().success());
        }
        let directory = RoleDirectory { path: root.join("roles/r1") };
        let desired = DesiredPostgres { epoch: 1, system_id, role: role.clone(), password_test: None };
        let volume_path = root.display().to_string();
        directory.write(&RoleSettings { desired, volume_path, service_file: String::new() }).unwrap();

        let mut script = Command::new("sh");
        script.arg(directory.path.join("start.sh")).arg("postgres").env("PGDATA", root.join("data"));
        script.env("PATH", format!("{}:/usr/bin:/bin", root.display())).env("ORCA_CONFIGURATION", root.join("main"));
        let output = script.output().unwrap();
        match output.status.code().unwrap() {
            0 => Ok(String::from_utf8(output.stdout).unwrap()),
            code => Err(code.into()),
        }
    }

    fn standby(may_copy: bool) -> DesiredRole {
        DesiredRole::Standby { name: StandbyName("orca_1".to_owned()), may_copy, reports_position: false }
    }

    #[test]
    fn only_a_new_primary_reaches_the_entry_point_without_data() {
        let root = tempfile::tempdir().unwrap();
        let primary = DesiredRole::Primary { standby: None, waits: false };

        // The data directory is empty. A known system identifier means that the database has existed before.
        assert!(start(root.path(), &primary, None).is_ok());
        assert_eq!(start(root.path(), &primary, Some(7)), Err(start_script::DATA_MISSING));
        assert_eq!(start(root.path(), &standby(false), None), Err(start_script::DATA_MISSING));
    }

    #[test]
    fn only_a_standby_drops_its_slots_and_reverts_the_configuration_of_a_failed_start() {
        let root = tempfile::tempdir().unwrap();
        let data = root.path().join("data");
        let (slot, settings) = (data.join("pg_replslot/cdc"), data.join("postgresql.auto.conf"));
        start(root.path(), &standby(true), Some(7)).unwrap();
        fs::create_dir_all(&slot).unwrap();
        fs::write(data.join(".orca-working-postgresql.auto.conf"), "working").unwrap();
        fs::write(&settings, "new").unwrap();

        start(root.path(), &DesiredRole::Primary { standby: None, waits: false }, Some(7)).unwrap();
        assert!(slot.exists());

        // The monitor records that this start has succeeded, but not the next one.
        fs::remove_file(data.join(".orca-starting")).unwrap();
        for expected in ["new", "working"] {
            start(root.path(), &standby(false), Some(7)).unwrap();
            assert_eq!(fs::read_to_string(&settings).unwrap(), expected);
            assert_eq!(data.join(".orca-reverted").exists(), expected == "working");
        }
        assert!(!slot.exists());
    }

    #[test]
    fn an_interrupted_copy_is_repeated_or_completed_and_checked_at_every_start() {
        let root = tempfile::tempdir().unwrap();
        let data = root.path().join("data");
        // A copy from the primary was interrupted, so it is discarded and repeated.
        fs::create_dir_all(data.join(".orca-copy/stale")).unwrap();

        // The standby also raises its `max_connections` to that of the copy.
        assert!(start(root.path(), &standby(true), Some(7)).unwrap().ends_with(" --max_connections=150\n"));
        assert!(data.join("standby.signal").exists() && !data.join("stale").exists());

        // The copy is complete, but only some of its files were moved into place, so the move is finished.
        fs::create_dir(data.join(".orca-copied")).unwrap();
        fs::rename(data.join("global"), data.join(".orca-copied/global")).unwrap();
        fs::remove_file(data.join("standby.signal")).unwrap();
        assert!(start(root.path(), &standby(false), Some(7)).is_ok());
        assert!(data.join("standby.signal").exists() && !data.join(".orca-copied").exists());

        // Data with another system identifier, or of another major version, is refused.
        assert_eq!(start(root.path(), &standby(false), Some(8)), Err(start_script::OTHER_DATABASE));
        fs::write(data.join("PG_VERSION"), "17\n").unwrap();
        assert_eq!(start(root.path(), &standby(false), Some(7)), Err(start_script::UNSUITABLE));
    }
}
