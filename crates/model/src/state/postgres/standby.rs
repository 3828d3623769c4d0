//! Queries on the services that have a [standby](crate::postgres::standby).

use crate::backup::VolumeName;
use crate::collections::SortedMap;
use crate::id::{ReplicaId, ServiceName};
use crate::postgres::standby::password::PasswordTest;
use crate::spec::Service;
use crate::spec::container::File;
use crate::state::{Placement, PlacementState, State};
use crate::template::Template;
use crate::volume::VolumeRecord;

impl State {
    /// The volume that the target revision of a service replicates.
    pub fn standby_volume(&self, service: &ServiceName) -> Option<VolumeName> {
        self.standby_volume_in(service, self.services.get(service)?.spec())
    }

    /// The volume that a replica with this specification replicates. Previews and rehearsals have no standby.
    pub fn standby_volume_in(&self, service: &ServiceName, spec: &Service) -> Option<VolumeName> {
        let volume = spec.standby_volume()?;
        let is_copy = self.recovery.is_rehearsal || self.is_temporary_preview(&service.project);
        (!is_copy).then(|| VolumeName::of(service, volume))
    }

    /// The [replicated volume](State::standby_volume) of a service and its record, once it exists.
    pub fn standby_record(&self, service: &ServiceName) -> Option<(VolumeName, &VolumeRecord)> {
        let volume = self.standby_volume(service)?;
        let record = self.current_volume(&volume)?;
        Some((volume, record))
    }

    /// The serving replica of a service that has a standby.
    pub fn primary_replica(&self, service: &ServiceName) -> Option<(ReplicaId, &Placement)> {
        self.placements.of(service).find(|(_, placement)| placement.state == PlacementState::Serve)
    }

    pub fn standby_replica(&self, service: &ServiceName) -> Option<(ReplicaId, &Placement)> {
        self.placements.of(service).find(|(_, placement)| placement.state == PlacementState::Standby)
    }
}

impl PasswordTest {
    /// The test whose result applies to a container that is created now.
    pub fn current(state: &State, service: &ServiceName) -> Option<PasswordTest> {
        let deployed = state.services.get(service)?;
        let variables = login_variables(&deployed.spec().env, &deployed.spec().container.files);

        let names = variables.values().flat_map(Template::secrets);
        let secrets = names.filter_map(|name| state.secret(&service.project, name));
        let secret_versions = secrets.map(|(name, record)| (name, record.version)).collect();
        Some(PasswordTest { template: deployed.template(), secret_versions })
    }
}

/// The variables from which Orca takes the credentials of a superuser.
const LOGIN_VARIABLES: [&str; 6] = [
    "POSTGRES_USER",
    "POSTGRES_PASSWORD",
    "POSTGRESQL_PASSWORD",
    "POSTGRESQL_POSTGRES_PASSWORD",
    "PGUSER",
    "PGPASSWORD",
];

/// The credentials of a container. The content of a file counts as the variable `NAME` if `NAME_FILE` has its path.
pub fn login_variables(env: &SortedMap<String, Template>, files: &[File]) -> SortedMap<String, Template> {
    let mut variables = SortedMap::new();
    for name in LOGIN_VARIABLES {
        let path = env.get(&format!("{name}_FILE")).map(Template::to_string);
        let file = files.iter().find(|file| Some(&file.path) == path.as_ref());
        if let Some(value) = file.map(File::template).or_else(|| env.get(name).cloned()) {
            variables.insert(name.to_owned(), value);
        }
    }
    variables
}

/// Whether a test of one revision applies to the other, because they have the same credentials and access rules.
pub fn has_same_login(first: &Service, second: &Service) -> bool {
    let variables = |spec: &Service| {
        let is_relevant = |name: &str| {
            name == "POSTGRES_HOST_AUTH_METHOD" || LOGIN_VARIABLES.contains(&name.trim_end_matches("_FILE"))
        };
        let relevant = spec.env.iter().filter(|(name, _)| is_relevant(name));
        Vec::from_iter(relevant.map(|(name, value)| (name.clone(), value.clone())))
    };
    let arguments = |spec: &Service| {
        let options = ["hba_file", "hba-file", "config_file", "config-file"];
        let relevant = spec.command.iter().filter(|argument| options.iter().any(|option| argument.contains(option)));
        Vec::from_iter(relevant.cloned())
    };

    variables(first) == variables(second)
        && arguments(first) == arguments(second)
        && first.container.files == second.container.files
}
