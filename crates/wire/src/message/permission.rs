//! The permissions that client requests need. The server decides whether a token has them.

use std::fmt;

use orca_model::id::{Label, ServiceName};
use orca_model::secret::TokenId;
use orca_model::state::Role;

/// The permission to apply a verb to a target.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Permission<'a> {
    pub verb: Verb,
    pub target: Target<'a>,
}

/// An action that requires authorization.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Verb {
    /// Read status, diagnoses, history, events, nodes, metrics.
    See,
    Logs,
    Plan,
    Deploy,
    UploadModule,
    /// Scale, stop, start, restart, redeploy, promote, roll back.
    Operate,
    Remove,
    /// Run a command inside a replica, with the same access as the workload, including secrets.
    Exec,
    /// Deploy a service with host access; see [`requested_host_access`](orca_model::spec::Service::requested_host_access).
    ReachHost,
    ListSecrets,
    ChangeSecrets,
    ListTokens,
    ChangeTokens,
    ChangeSettings,
    /// Join, drain, rebalance or remove nodes; export the whole cluster state.
    ChangeNodes,
    Diagnose,
    /// Query the caller's own identity.
    Whoami,
}

impl Verb {
    pub const ALL: [Verb; 17] = [
        Verb::See,
        Verb::Logs,
        Verb::Plan,
        Verb::Deploy,
        Verb::UploadModule,
        Verb::Operate,
        Verb::Remove,
        Verb::Exec,
        Verb::ReachHost,
        Verb::ListSecrets,
        Verb::ChangeSecrets,
        Verb::ListTokens,
        Verb::ChangeTokens,
        Verb::ChangeSettings,
        Verb::ChangeNodes,
        Verb::Diagnose,
        Verb::Whoami,
    ];

    /// The lowest role that is allowed this verb.
    pub fn minimum_role(self) -> Role {
        match self {
            Verb::See | Verb::Logs | Verb::Plan | Verb::Diagnose | Verb::Whoami => Role::Viewer,
            Verb::Deploy
            | Verb::UploadModule
            | Verb::Operate
            | Verb::Remove
            | Verb::Exec
            | Verb::ListSecrets
            | Verb::ChangeSecrets => Role::Deployer,
            Verb::ReachHost | Verb::ListTokens | Verb::ChangeTokens | Verb::ChangeSettings | Verb::ChangeNodes => {
                Role::Admin
            }
        }
    }

    pub(super) fn on<'a>(self, target: impl Into<Target<'a>>) -> Permission<'a> {
        Permission { verb: self, target: target.into() }
    }
}

impl fmt::Display for Verb {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Verb::See => "see",
            Verb::Logs => "read logs of",
            Verb::Plan => "plan",
            Verb::Deploy => "deploy",
            Verb::UploadModule => "upload modules to",
            Verb::Operate => "operate",
            Verb::Remove => "remove services of",
            Verb::Exec => "run commands in",
            Verb::ReachHost => "give a service access to the host of",
            Verb::ListSecrets => "list secrets of",
            Verb::ChangeSecrets => "change secrets of",
            Verb::ListTokens => "list tokens of",
            Verb::ChangeTokens => "create or revoke tokens of",
            Verb::ChangeSettings => "change settings of",
            Verb::ChangeNodes => "change nodes of",
            Verb::Diagnose => "examine",
            Verb::Whoami => "identify itself to",
        })
    }
}

/// The object of a permission, as far as the request alone determines it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Target<'a> {
    Cluster,
    /// A project. A preview environment counts as the project from which it was created.
    Project(&'a Label),
    /// A project name, taken literally even if it now names a preview environment. Used for credentials, which remain
    /// valid after the preview is deleted and its name is reused.
    ProjectName(&'a Label),
    /// The project to which the caller is limited, or the cluster if there is none.
    CallerScope,
    /// The project to which this token is limited, or the cluster if there is none.
    TokenScope(&'a TokenId),
    /// The handler finds the object while it validates the request, so only the handler can check the permission.
    ResolvedByHandler,
}

impl<'a> Target<'a> {
    pub(super) fn or_cluster(target: Option<impl Into<Target<'a>>>) -> Target<'a> {
        target.map_or(Target::Cluster, Into::into)
    }

    pub(super) fn or_caller_scope(target: Option<impl Into<Target<'a>>>) -> Target<'a> {
        target.map_or(Target::CallerScope, Into::into)
    }
}

impl<'a> From<&'a Label> for Target<'a> {
    fn from(project: &'a Label) -> Target<'a> {
        Target::Project(project)
    }
}

impl<'a> From<&'a ServiceName> for Target<'a> {
    fn from(service: &'a ServiceName) -> Target<'a> {
        Target::Project(&service.project)
    }
}
