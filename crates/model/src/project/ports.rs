//! The domains of a project, and the ports that it publishes.

use serde::{Deserialize, Serialize};

use crate::collections::SortedSet;
use crate::id::Label;

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ProjectPorts {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub domains: Vec<AssignedDomain>,
    /// The cluster had an `apps_domain` when the project was created.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub uses_apps_domain: bool,
    /// The service that has the project's own name below `apps_domain`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub main_service: Option<Label>,
}

/// A domain from `orca deploy --domain`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AssignedDomain {
    pub name: String,
    pub service: Label,
    /// The container port, if the option named one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
    /// The option named no service, so the domain follows the project's web entry if `service` is renamed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_for_project: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ServicePorts {
    /// False if an earlier release converted the service with its web ports closed.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub publishes_by_default: bool,
    /// The entries of `ports`, as `HOST:CONTAINER`, that were closed. Only stored records have it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub withheld_ports: Option<SortedSet<String>>,
    /// Its exposed ports come from `ports`, so one that is unavailable stays closed and does not fail the deploy.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_optional_ports: bool,
    /// Present if the user chose no host for the service. Its routes have this host, or else match every host and fall
    /// back to this one. They are omitted if it is unavailable.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub default_host: Option<String>,
    /// The node ports that a browser can open.
    #[serde(skip_serializing_if = "SortedSet::is_empty")]
    pub http_ports: SortedSet<u16>,
    #[serde(skip_serializing_if = "SortedSet::is_empty")]
    pub https_ports: SortedSet<u16>,
}
