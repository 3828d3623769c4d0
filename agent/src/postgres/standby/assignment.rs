//! The part of a replica's desired state that its monitor needs.

use orca_model::backup::VolumeName;
use orca_model::desired::{DesiredReplica, Workload};
use orca_model::postgres::standby::role::DesiredPostgres;
use orca_model::spec::VolumeSource;
use orca_model::state::postgres::standby::login_variables;
use orca_model::volume::Location;
use zeroize::Zeroizing;

use super::login::{self, Login};
use super::role_directory::RoleSettings;
use crate::docker::{UnsealSecret, resolve_all};
use crate::network::discovery::PEERS_PREFIX;

const DEFAULT_PORT: u16 = 5432;

#[derive(Clone, PartialEq, Eq)]
pub struct Assignment {
    pub desired: DesiredPostgres,
    /// The volume with the data directory.
    pub location: Location,
    /// Absent until a new cluster has created its key.
    pub login: Option<Login>,
    /// The login variables of a container that is created now. The running one may have earlier values.
    credentials: Vec<(String, Zeroizing<String>)>,
    volume_path: String,
    primary_host: String,
    port: u16,
}

impl Assignment {
    pub fn new(replica: &DesiredReplica, cluster_key: Option<&[u8]>, unseal: UnsealSecret<'_>) -> Option<Assignment> {
        let Workload::Container(container) = &replica.workload else { return None };
        let (path, name) = container.volumes.iter().find_map(|volume| match &volume.source {
            VolumeSource::Named(name) => Some((&volume.path, VolumeName::of(&replica.service, name))),
            VolumeSource::Host(_) | VolumeSource::Nfs(_) => None,
        })?;
        let recorded = container.mounts.get(path).map(|mount| mount.location.clone());
        let variables = login_variables(&replica.env, &container.options.files);

        Some(Assignment {
            desired: container.postgres.as_deref()?.clone(),
            location: recorded.unwrap_or_else(|| Location::of_named_volume(&name)),
            login: cluster_key.map(|key| Login::derive(key, &replica.service)),
            // If a secret is missing, no container is created, and that failure has its own report.
            credentials: resolve_all(&variables, replica, unseal).unwrap_or_default(),
            volume_path: path.trim_end_matches('/').to_owned(),
            primary_host: format!("{PEERS_PREFIX}{}", replica.service.service),
            port: replica.port.unwrap_or(DEFAULT_PORT),
        })
    }

    pub fn settings(&self) -> RoleSettings {
        RoleSettings {
            desired: self.desired.clone(),
            volume_path: self.volume_path.clone(),
            service_file: self.service_file(),
        }
    }

    /// The variables that give a command in the running container the credentials of a new one.
    pub fn credential_overrides(&self) -> Vec<String> {
        let variables = self.credentials.iter();
        variables.flat_map(|(name, value)| [format!("{name}={}", value.as_str()), format!("{name}_FILE=")]).collect()
    }

    /// The service file with which libpq connects to the primary. Unlike a password file, it overrides `PGPASSWORD`.
    fn service_file(&self) -> String {
        let Assignment { primary_host, port, .. } = self;
        let password = self.login.as_ref().map(|login| format!("password={}\n", login.password())).unwrap_or_default();
        format!(
            "[orca_standby]\nhost={primary_host}\nport={port}\nuser={}\n{password}connect_timeout=5\n\
             tcp_user_timeout=10000\n",
            login::USER
        )
    }
}
