//! Command-line options and value types that several commands share. The arguments of a single command are defined in
//! the module that executes it.

use std::fmt;
use std::str::FromStr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{ArgAction, Args, ValueEnum};
use orca_model::id::{Label, LabelError, ReplicaId, ServiceName};
use orca_model::state::{NodeRole, Role};
use orca_wire::message::client::Staleness;
use parking_lot::Mutex;

use crate::context::ClusterTarget;
use crate::time;

// No doc comment: clap would use it as the description of the top-level command.
#[derive(Debug, Clone, Default, Args)]
#[command(next_help_heading = "General options")]
pub struct GlobalOptions {
    /// Context to use; `orca context list` lists the contexts
    #[arg(long, global = true, value_name = "NAME")]
    pub context: Option<String>,
    /// Print JSON, including its schema version
    #[arg(long, global = true)]
    pub json: bool,
    /// Print only results and errors
    #[arg(short, long, global = true)]
    pub quiet: bool,
    /// Print more detail; -vv also logs network traffic
    #[arg(short, long, global = true, action = ArgAction::Count)]
    pub verbose: u8,
    /// Skip confirmation prompts
    #[arg(short, long, global = true)]
    pub yes: bool,
    /// Maximum time to wait, such as 30s or 10m
    #[arg(long, global = true, value_name = "SPAN", value_parser = time::parse_duration)]
    pub timeout: Option<Duration>,
    /// The value of `-p`, which only the commands that take a service have.
    #[arg(skip)]
    pub selected_project: Option<Label>,
    /// Present if the command may read stale data. It is not a command-line option.
    #[arg(skip)]
    pub stale: Option<StaleMarker>,
    /// Present if the results of reads are searched for secrets. It is not a command-line option.
    #[arg(skip)]
    pub found_secrets: Option<FoundSecrets>,
    /// Finds the server on this machine, if the binary contains one. It is not a command-line option.
    #[arg(skip)]
    pub locate_server: Option<fn() -> Option<ClusterTarget>>,
}

/// Set by the session when it receives stale data, and read by the output.
pub type StaleMarker = Arc<OnceLock<Staleness>>;

/// The values of secrets that the responses of a session have contained.
pub type FoundSecrets = Arc<Mutex<Vec<String>>>;

#[derive(Debug, Clone, Copy, Default, Args)]
pub struct Wait {
    /// Wait until the change is complete (the default)
    #[arg(long, conflicts_with = "detach")]
    pub wait: bool,
    /// Return immediately; the change continues in the cluster
    #[arg(long)]
    pub detach: bool,
}

#[derive(Debug, Clone, Args)]
pub struct ServiceArgs {
    /// Service, as `service` or `project/service`
    pub service: ServiceArg,
}

#[derive(Debug, Clone, Args)]
pub struct ServiceListArgs {
    /// Services, as `service` or `project/service`, or `project/` for all services of a project
    #[arg(required = true, value_name = "SERVICE")]
    pub services: Vec<ServiceArg>,
}

#[derive(Debug, Clone, Default, Args)]
pub struct ServiceFilterArgs {
    /// Show only these services, as `service` or `project/service`, or `project/` for all services of a project
    #[arg(value_name = "SERVICE")]
    pub services: Vec<ServiceArg>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum LogFormat {
    Text,
    Json,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum RoleArg {
    /// May only attach, list and detach domains
    Domains,
    /// May see everything except the values of secrets
    Viewer,
    /// May change services and secrets
    Deployer,
    /// May do everything
    Admin,
}

impl RoleArg {
    /// Only a token can have the role `domains`.
    pub fn parser_without_domains() -> impl TypedValueParser<Value = RoleArg> {
        let roles = RoleArg::value_variants().iter().filter(|role| **role != RoleArg::Domains);
        PossibleValuesParser::new(roles.filter_map(RoleArg::to_possible_value))
            .try_map(|name| <RoleArg as ValueEnum>::from_str(&name, false))
    }
}

impl From<RoleArg> for Role {
    fn from(role: RoleArg) -> Role {
        match role {
            RoleArg::Domains => Role::Domains,
            RoleArg::Viewer => Role::Viewer,
            RoleArg::Deployer => Role::Deployer,
            RoleArg::Admin => Role::Admin,
        }
    }
}

/// A service, project or replica as written on the command line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ServiceArg {
    Bare(Label),
    Full(ServiceName),
    /// All services of a project: `shop/`.
    Project(Label),
    Replica {
        project: Option<Label>,
        service: Label,
        replica: ReplicaId,
    },
}

impl ServiceArg {
    /// The name, if it is written without a project.
    pub fn short_name(&self) -> Option<&Label> {
        match self {
            ServiceArg::Bare(service) | ServiceArg::Replica { project: None, service, .. } => Some(service),
            ServiceArg::Full(_) | ServiceArg::Project(_) | ServiceArg::Replica { project: Some(_), .. } => None,
        }
    }

    /// Adds the project to a name that has none.
    pub fn in_project(self, project: &Label) -> ServiceArg {
        match self {
            ServiceArg::Bare(service) => ServiceArg::Full(ServiceName::new(project.clone(), service)),
            ServiceArg::Replica { project: None, service, replica } => {
                ServiceArg::Replica { project: Some(project.clone()), service, replica }
            }
            ServiceArg::Full(_) | ServiceArg::Project(_) | ServiceArg::Replica { project: Some(_), .. } => self,
        }
    }
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum ServiceArgError {
    #[error(transparent)]
    Label(#[from] LabelError),
    #[error("`{0}` is not a replica ID; expected an ID such as r12")]
    InvalidReplica(String),
    #[error("expected `service`, `project/service` or `project/service/r12`")]
    TooManySegments,
}

impl FromStr for ServiceArg {
    type Err = ServiceArgError;

    fn from_str(text: &str) -> Result<ServiceArg, ServiceArgError> {
        let parts: Vec<&str> = text.split('/').collect();
        match parts.as_slice() {
            [service] => Ok(ServiceArg::Bare(Label::new(service)?)),
            [project, ""] => Ok(ServiceArg::Project(Label::new(project)?)),
            [first, second] => match parse_replica_id(second) {
                Some(replica) => Ok(ServiceArg::Replica { project: None, service: Label::new(first)?, replica }),
                None => Ok(ServiceArg::Full(ServiceName::new(Label::new(first)?, Label::new(second)?))),
            },
            [project, service, last] => match parse_replica_id(last) {
                Some(replica) => Ok(ServiceArg::Replica {
                    project: Some(Label::new(project)?),
                    service: Label::new(service)?,
                    replica,
                }),
                None => Err(ServiceArgError::InvalidReplica((*last).to_owned())),
            },
            _ => Err(ServiceArgError::TooManySegments),
        }
    }
}

fn parse_replica_id(part: &str) -> Option<ReplicaId> {
    let digits = part.strip_prefix('r')?;
    digits.parse().ok().filter(|_| !digits.starts_with('+')).map(ReplicaId)
}

impl fmt::Display for ServiceArg {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ServiceArg::Bare(service) => write!(f, "{service}"),
            ServiceArg::Full(name) => write!(f, "{name}"),
            ServiceArg::Project(project) => write!(f, "{project}/"),
            ServiceArg::Replica { project: Some(project), service, replica } => {
                write!(f, "{project}/{service}/{replica}")
            }
            ServiceArg::Replica { project: None, service, replica } => write!(f, "{service}/{replica}"),
        }
    }
}

/// Parses the name of a project. It may end with a slash, as where a service is accepted too.
pub fn parse_project(text: &str) -> Result<Label, LabelError> {
    Label::new(text.strip_suffix('/').unwrap_or(text))
}

/// The role selected by `--server` or `--agent`, if any.
pub fn node_role(server: bool, agent: bool) -> Option<NodeRole> {
    match (server, agent) {
        (true, _) => Some(NodeRole::Server),
        (false, true) => Some(NodeRole::Agent),
        (false, false) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn services_are_named_alone_with_their_project_or_with_a_replica() {
        for text in ["api", "shop/api", "api/r12", "shop/api/r12", "shop/"] {
            assert_eq!(text.parse::<ServiceArg>().unwrap().to_string(), text);
        }
        assert!(matches!("api/r12".parse(), Ok(ServiceArg::Replica { project: None, .. })));
        assert!(matches!("shop/rest".parse(), Ok(ServiceArg::Full(_))));
        assert!(matches!("shop/".parse(), Ok(ServiceArg::Project(_))));
        for text in ["", "/", "a/b/c", "a/b/c/d", "Api", "A/", "a//"] {
            assert!(text.parse::<ServiceArg>().is_err(), "{text}");
        }
    }
}
