//! What the cluster remembers about the files from which a project was deployed. A later deploy compares its own files
//! with this record, so that it can tell an edit from a missing file, and a new service from a deployed one.

pub mod inputs;
pub mod mounts;
pub mod ports;
pub mod runtime;

use serde::{Deserialize, Serialize};

use self::inputs::{ProjectInputs, SecretInputs, ServiceInputs};
use self::mounts::ServiceMounts;
use self::ports::{ProjectPorts, ServicePorts};
use self::runtime::ServiceRuntime;
use crate::collections::{SortedMap, SortedSet};
use crate::id::Label;
use crate::spec::{Check, Service};
use crate::version::ClusterVersion;

/// The maximum size of a [`ProjectRecord`] as JSON.
pub const RECORD_BYTES_MAX: usize = 1 << 20;

/// The record of one project.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ProjectRecord {
    pub selection: FileSelection,
    pub inputs: ProjectInputs,
    pub ports: ProjectPorts,
    /// A service that was last deployed without a record has no entry.
    pub services: SortedMap<Label, ServiceRecord>,
    /// The digests of the notes about differences from Compose that a deploy has shown.
    #[serde(skip_serializing_if = "SortedSet::is_empty")]
    pub shown_notes: SortedSet<u32>,
}

/// The options that selected the project's files. They apply to later deploys that do not have these options.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct FileSelection {
    /// The files that replace `.env`.
    pub env_files: Vec<String>,
    pub profiles: Vec<String>,
    /// Whether `${COMPOSE_PROJECT_NAME}` defaults to the project's name. In projects of earlier releases it is empty.
    pub defines_project_name: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub compose_files: Option<ComposeFiles>,
}

/// The Compose files from which a project was deployed.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ComposeFiles {
    /// Relative to the directory of the first file. Later files take precedence.
    pub paths: Vec<String>,
    /// Whether `-f`, `COMPOSE_FILE` or a webhook listed the files. Otherwise, they were found by their default names.
    pub are_listed: bool,
    /// The directory of the first file within its Git repository, if the files are listed and in a repository.
    pub directory: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ServiceRecord {
    pub inputs: ServiceInputs,
    pub mounts: ServiceMounts,
    pub ports: ServicePorts,
    pub runtime: ServiceRuntime,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub shared_image: Option<SharedImage>,
}

/// The `image` of a Compose service that another service has built.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SharedImage {
    pub name: String,
    /// The Compose name of the service with the build.
    pub builder: String,
}

/// A project as the cluster has it now. The default is a new project in a current cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeployedProject {
    pub cluster_version: ClusterVersion,
    /// The cluster's `apps_domain`, below which a project without a domain gets one.
    pub apps_domain: Option<String>,
    /// The specification that each service runs or is rolling out.
    pub services: SortedMap<Label, Service>,
    pub record: ProjectRecord,
}

/// The part of a deploy that describes its files.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct DeployInputs {
    /// Only the entries of the deploy's services are stored.
    pub record: ProjectRecord,
    #[serde(skip_serializing_if = "SecretInputs::is_empty")]
    pub secrets: SecretInputs,
    /// The warnings that reading the files produced. They become part of the plan and of the deploy's result.
    pub warnings: Vec<String>,
    /// Those of the `warnings` that name an edit which the deploy does not apply.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unapplied: Vec<String>,
}

impl Default for DeployedProject {
    fn default() -> DeployedProject {
        DeployedProject {
            cluster_version: ClusterVersion::NEWEST,
            apps_domain: None,
            services: SortedMap::new(),
            record: ProjectRecord::default(),
        }
    }
}

impl DeployedProject {
    /// Whether an earlier release may have ignored keys of this deployed service. They cannot be told from edits.
    pub fn has_earlier_conversion(&self, name: &str) -> bool {
        self.service(name).is_some()
            && !self.service_record(name).is_some_and(|record| record.runtime.is_converted_as_new)
    }

    pub fn is_new(&self) -> bool {
        self.services.is_empty()
    }

    pub fn service(&self, name: &str) -> Option<&Service> {
        self.services.get(&Label::new(name).ok()?)
    }

    pub fn service_record(&self, name: &str) -> Option<&ServiceRecord> {
        self.record.services.get(&Label::new(name).ok()?)
    }

    /// Removes the values that may be passwords, for a caller who may plan the project but not export its services.
    pub fn redact(&mut self) {
        self.record.inputs = ProjectInputs::default();
        for record in self.record.services.values_mut().flat_map(|service| service.mounts.targets.values_mut()) {
            record.baseline.clear();
        }

        for service in self.services.values_mut() {
            service.env.retain(|_, value| value.as_secret().is_some());
            service.command.clear();
            service.build = None;
            service.release = None;
            service.registry = None;
            service.backup = None;
            service.edge.basic_auth.clear();
            service.edge.headers = Default::default();
            service.container.entrypoint = None;
            service.container.labels.clear();
            service.container.files.iter_mut().for_each(|file| file.content.clear());
            for probe in service.liveness.iter_mut().chain(&mut service.readiness) {
                probe.http.headers.clear();
                if let Check::Exec(command) = &mut probe.check {
                    command.clear();
                }
            }
        }
    }
}

impl ProjectRecord {
    /// The record after a deploy with this `update`. Services that the update does not describe keep their entries.
    #[must_use]
    pub fn updated(&self, update: &ProjectRecord) -> ProjectRecord {
        let mut record = update.clone();
        // An older CLI does not report its Compose files.
        if record.selection.compose_files.is_none() {
            record.selection.compose_files.clone_from(&self.selection.compose_files);
        }
        // Only a CLI that has shown a new note sends the digests.
        if record.shown_notes.is_empty() {
            record.shown_notes.clone_from(&self.shown_notes);
        }
        for (name, service) in &self.services {
            record.services.entry(name.clone()).or_insert_with(|| service.clone());
        }
        record
    }
}
