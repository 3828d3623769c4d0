//! The refusal of a domain or node port that a service may not claim. It is never the result of a log entry: ownership
//! is checked before a command is proposed.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::id::{Label, ServiceName};
use crate::spec::{ExposedPort, Exposure, Host};

/// A name that all projects share.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SharedName {
    Domain(Host),
    Port(ExposedPort),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RefusedClaim {
    pub service: ServiceName,
    /// The project that needs the grant. For a preview, this is its original.
    pub project: Label,
    pub name: SharedName,
    pub conflict: ClaimConflict,
    /// The entries that an admin must grant: this name, and the service's other refused names of the same kind.
    pub missing_grants: Vec<String>,
}

/// Why a name cannot be claimed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ClaimConflict {
    /// A service of another project has this wildcard or catch-all route, or this parent domain.
    Below { owner: ServiceName, owner_host: Host },
    /// The wildcard matches this domain of another project.
    Covers { owner_host: Host },
    /// The wildcard matches the domains of unrelated owners, as `*.com` does.
    PublicSuffix,
    /// An IP address, or the host name of a node.
    NodeAddress,
    /// `cluster.toml` grants the name to this project.
    Reserved { project: Label },
    /// A process of this node listens on the port, or did so recently.
    HostProcess { node: String },
    /// Orca uses the port. No grant overrides this.
    OrcaPort { purpose: String },
    /// This service has the same domain, and one of the two has `tls_passthrough`.
    SharedPassthrough { other: ServiceName },
    /// The service has `tls_passthrough`, and the cluster's API has the same domain.
    PassthroughOnApiHost,
}

impl RefusedClaim {
    pub fn cause(&self) -> String {
        let name = &self.name;
        match &self.conflict {
            ClaimConflict::Below { owner, owner_host: Host::Any } => format!(
                "`{name}` would take requests from `{owner}`, a service of another project, which has no domain and \
                 serves every host"
            ),
            ClaimConflict::Below { owner, owner_host } => {
                format!("`{name}` belongs to `{owner}`, a service of another project, which has `{owner_host}`")
            }
            ClaimConflict::Covers { owner_host } => {
                format!("`{name}` covers `{owner_host}`, a domain of another project")
            }
            ClaimConflict::PublicSuffix => format!("`{name}` covers a whole top-level domain or public suffix"),
            ClaimConflict::NodeAddress => format!("`{name}` can address a node, so it belongs to no project"),
            ClaimConflict::Reserved { project } => format!("`{name}` is reserved for project {project}"),
            ClaimConflict::HostProcess { node } => {
                format!("`{name}` is in use by a process on node {node}, or was in the last few minutes")
            }
            ClaimConflict::OrcaPort { purpose } => format!("`{name}` is reserved for Orca's {purpose}"),
            ClaimConflict::SharedPassthrough { other } => format!(
                "`{name}` cannot be shared with `{other}`: with `tls_passthrough`, one service receives all TLS \
                 connections for a domain"
            ),
            ClaimConflict::PassthroughOnApiHost => {
                format!("`{name}` cannot have `tls_passthrough`, because the cluster's API is served there")
            }
        }
    }

    /// The next step, with the lines for `cluster.toml`.
    pub fn hint(&self) -> String {
        if matches!(self.conflict, ClaimConflict::OrcaPort { .. }) {
            return Exposure::PORT_CONFLICT_HINT.to_owned();
        }
        if matches!(self.conflict, ClaimConflict::SharedPassthrough { .. } | ClaimConflict::PassthroughOnApiHost) {
            return "use another domain, or remove `tls_passthrough`".to_owned();
        }

        let noun = match self.name {
            SharedName::Domain(_) => "domain",
            SharedName::Port(_) => "port",
        };
        let entries: Vec<String> = self.missing_grants.iter().map(|entry| format!("\"{entry}\"")).collect();
        format!(
            "use another {noun}, or ask an administrator to add `{noun}s = [{}]` under `[project.{}]` in cluster.toml \
             and to deploy it",
            entries.join(", "),
            self.project
        )
    }
}

impl fmt::Display for RefusedClaim {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}; {}", self.service, self.cause(), self.hint())
    }
}

impl fmt::Display for SharedName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            SharedName::Domain(host) => write!(f, "{host}"),
            SharedName::Port(port) => write!(f, "{port}"),
        }
    }
}
