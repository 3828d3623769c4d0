//! The permissions that client requests need. The server decides whether a token has them.

use std::fmt;

use orca_model::id::{Label, ServiceName};
use orca_model::rights::Projects;
use orca_model::secret::TokenId;
use orca_model::state::Role;

/// The permission to perform an action on a target.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Permission<'a> {
    pub action: Action,
    pub target: Target<'a>,
}

/// A verb, and the words with which a refusal names it. Several commands share a verb, whose own words may not
/// describe them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Action {
    pub verb: Verb,
    /// Precedes the object, such as "the cluster".
    phrase: Option<&'static str>,
}

/// A class of actions that require the same permission.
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
    ListDomains,
    /// The role `domains` has it too, although that is lower than its [minimum role](Verb::minimum_role).
    ChangeDomains,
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
    pub const ALL: [Verb; 19] = [
        Verb::See,
        Verb::Logs,
        Verb::Plan,
        Verb::Deploy,
        Verb::UploadModule,
        Verb::Operate,
        Verb::Remove,
        Verb::Exec,
        Verb::ReachHost,
        Verb::ListDomains,
        Verb::ChangeDomains,
        Verb::ListSecrets,
        Verb::ChangeSecrets,
        Verb::ListTokens,
        Verb::ChangeTokens,
        Verb::ChangeSettings,
        Verb::ChangeNodes,
        Verb::Diagnose,
        Verb::Whoami,
    ];

    pub fn is_allowed_for(self, role: Role) -> bool {
        role >= self.minimum_role() || (self, role) == (Verb::ChangeDomains, Role::Domains)
    }

    /// The role from which all higher ones are allowed this verb.
    pub fn minimum_role(self) -> Role {
        match self {
            Verb::ListDomains | Verb::Whoami => Role::Domains,
            Verb::See | Verb::Logs | Verb::Plan | Verb::Diagnose => Role::Viewer,
            Verb::Deploy
            | Verb::ChangeDomains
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
        Action::from(self).on(target)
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
            Verb::ListDomains => "list domains of",
            Verb::ChangeDomains => "change domains of",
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

impl Action {
    pub const CANCEL_OPERATIONS: Action = Action::new(Verb::Operate, "cancel operations of");
    pub const CHANGE_BANS: Action = Action::new(Verb::ChangeNodes, "change bans of");
    pub const CHANGE_WEBHOOKS: Action = Action::new(Verb::ChangeTokens, "change webhooks of");
    pub const CLEAN_UP: Action = Action::new(Verb::ChangeNodes, "clean up images of");
    pub const CONFIRM_WEBHOOKS: Action = Action::new(Verb::ReachHost, "confirm webhooks of");
    pub const CONTROL_HOST_SERVICE: Action = Action::new(Verb::ReachHost, "control a service with access to a host of");
    pub const COPY_NODE_VOLUME: Action = Action::new(Verb::ReachHost, "copy a Docker volume from a node of");
    pub const CREATE_BACKUPS: Action = Action::new(Verb::Operate, "create backups of");
    pub const CREATE_JOIN_TOKENS: Action = Action::new(Verb::ChangeNodes, "create join tokens for");
    pub const DRILL_BACKUPS: Action = Action::new(Verb::Operate, "test backups of");
    pub const EXPORT_SERVICES: Action = Action::new(Verb::Deploy, "export services of");
    pub const FORCE_PROMOTION: Action = Action::new(Verb::ChangeTokens, "force the promotion of a standby of");
    pub const LIST_WEBHOOKS: Action = Action::new(Verb::ListTokens, "list or test webhooks of");
    pub const MANAGE_BACKUP_KEY: Action = Action::new(Verb::ChangeNodes, "read or set the backup key of");
    pub const MOVE_VOLUMES: Action = Action::new(Verb::Operate, "move volumes of");
    pub const PUSH_IMAGES: Action = Action::new(Verb::ChangeNodes, "push images to");
    pub const READ_BACKUPS: Action = Action::new(Verb::Exec, "read the files in backups of");
    pub const READ_NODE_LOGS: Action = Action::new(Verb::ChangeNodes, "read node logs of");
    pub const READ_REMOVED_BACKUPS: Action = Action::new(Verb::ChangeNodes, "use backups of removed projects of");
    pub const READ_SNAPSHOTS: Action = Action::new(Verb::ChangeNodes, "read snapshots of");
    pub const REMOVE_PREVIEWS: Action = Action::new(Verb::Remove, "remove previews of");
    pub const REMOVE_VOLUMES: Action = Action::new(Verb::Remove, "remove volumes of");
    pub const RENAME_VOLUMES: Action = Action::new(Verb::Deploy, "rename volumes of");
    pub const RENEW_CERTIFICATES: Action = Action::new(Verb::ChangeSettings, "renew valid certificates of");
    pub const REPAIR_BACKUPS: Action = Action::new(Verb::ChangeNodes, "repair the backup repository of");
    pub const RESTORE_BACKUPS: Action = Action::new(Verb::Remove, "restore backups of");
    pub const RETRY_CERTIFICATES: Action = Action::new(Verb::Operate, "order certificates for");
    pub const SWITCH_OVER: Action = Action::new(Verb::Operate, "switch over databases of");
    pub const SWITCH_VOLUMES: Action = Action::new(Verb::Remove, "select copies of volumes of");
    pub const TEST_NOTIFICATIONS: Action = Action::new(Verb::ChangeSettings, "test notifications of");
    pub const TRIGGER_CONFIRMED_WEBHOOKS: Action =
        Action::new(Verb::ReachHost, "trigger a webhook that acts as an admin of");
    pub const TRIGGER_WEBHOOKS: Action = Action::new(Verb::ChangeTokens, "trigger webhooks of");
    pub const UPDATE_ORCA: Action = Action::new(Verb::ChangeNodes, "update Orca on");

    pub const fn new(verb: Verb, phrase: &'static str) -> Action {
        Action { verb, phrase: Some(phrase) }
    }

    pub(super) fn on<'a>(self, target: impl Into<Target<'a>>) -> Permission<'a> {
        Permission { action: self, target: target.into() }
    }
}

impl From<Verb> for Action {
    fn from(verb: Verb) -> Action {
        Action { verb, phrase: None }
    }
}

impl fmt::Display for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.phrase {
            Some(phrase) => f.write_str(phrase),
            None => fmt::Display::fmt(&self.verb, f),
        }
    }
}

/// The object of a permission, as far as the request alone determines it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Target<'a> {
    Cluster,
    /// A project. A preview environment counts as the project from which it was created.
    Project(&'a Label),
    /// Project names, taken literally even if one now names a preview environment. Used for credentials, which remain
    /// valid after the preview is deleted and its name is reused.
    ProjectNames(&'a Projects),
    /// The projects to which the caller is limited, or the cluster if there are none.
    CallerScope,
    /// The projects to which this token is limited, or the cluster if there are none.
    TokenScope(&'a TokenId),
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
