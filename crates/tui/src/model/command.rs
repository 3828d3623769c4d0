//! Parses and completes the commands that are typed after a colon, such as `:logs api`. Parsing has no side effects: a
//! command that changes the cluster results in a prompt, and is executed only if the user confirms.

use orca_model::id::ServiceName;
use orca_model::state::Availability;
use orca_model::status::metrics::MetricSubject;
use orca_presentation::Change;

use crate::action::{ActionError, BackupAction};
use crate::log::LogSelector;
use crate::model::{Mode, Model};
use crate::page::Page;
use crate::view::{ReplicaScope, View};

/// A parsed command line.
#[derive(Debug, PartialEq, Eq)]
pub enum Command {
    Nothing,
    Quit,
    Open(View),
    /// A confirmation prompt for a change.
    Prompt(Mode),
    /// A service, and the directory for its TOML.
    Export(ServiceName, String),
    SwitchContext(String),
    Invalid(ActionError),
}

/// A command word with its aliases and argument type.
struct CommandSpec {
    name: &'static str,
    aliases: &'static [&'static str],
    argument: Argument,
}

/// What completion offers after a command, and which role the user needs for the command to be offered at all.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Argument {
    /// Nothing is completed, although the command may take an argument, as `write` does.
    Nothing,
    /// The argument is a service.
    Service,
    /// Like `Service`, but requires permission to change the service.
    ServiceToChange,
    /// The argument is a node, and defaults to the selected one. The command requires the admin role.
    Node,
}

const fn command(name: &'static str, aliases: &'static [&'static str], argument: Argument) -> CommandSpec {
    CommandSpec { name, aliases, argument }
}

/// All commands, in the order in which completion offers them.
const COMMANDS: &[CommandSpec] = &[
    command("services", &["svc", "status"], Argument::Nothing),
    command("replicas", &["ps", "pods"], Argument::Nothing),
    command("rollouts", &["deploys"], Argument::Nothing),
    command("nodes", &["no"], Argument::Nothing),
    command("events", &["ev"], Argument::Nothing),
    command("logs", &[], Argument::Service),
    command("why", &["describe"], Argument::Service),
    command("history", &["revisions"], Argument::Service),
    command("secrets", &["sec"], Argument::Nothing),
    command("certs", &["certificates"], Argument::Nothing),
    command("webhooks", &["hooks"], Argument::Nothing),
    command("findings", &["health"], Argument::Nothing),
    command("charts", &["metrics"], Argument::Service),
    command("jobs", &["cronjobs"], Argument::Nothing),
    command("volumes", &["vol"], Argument::Nothing),
    command("backups", &[], Argument::Nothing),
    command("operations", &["ops"], Argument::Nothing),
    command("contexts", &["context", "ctx"], Argument::Nothing),
    command("restart", &[], Argument::ServiceToChange),
    command("redeploy", &[], Argument::ServiceToChange),
    command("scale", &[], Argument::ServiceToChange),
    command("stop", &[], Argument::ServiceToChange),
    command("start", &[], Argument::ServiceToChange),
    command("promote", &[], Argument::ServiceToChange),
    command("rollback", &["undo"], Argument::ServiceToChange),
    command("rm", &["remove", "delete"], Argument::ServiceToChange),
    command("run", &[], Argument::ServiceToChange),
    command("backup", &[], Argument::ServiceToChange),
    command("drill", &[], Argument::ServiceToChange),
    command("restore", &[], Argument::ServiceToChange),
    command("write", &["w"], Argument::Nothing),
    command("drain", &[], Argument::Node),
    command("undrain", &[], Argument::Node),
    command("help", &["?"], Argument::Nothing),
    command("quit", &["q", "exit", "q!"], Argument::Nothing),
];

impl Model {
    pub(crate) fn parse(&self, line: &str) -> Command {
        let mut words = line.split_whitespace();
        let Some(first) = words.next() else { return Command::Nothing };
        let arguments: Vec<&str> = words.collect();
        let Some(spec) = find_command(first) else {
            // A service is opened by its name.
            return match self.find_service(first) {
                Ok(service) => Command::Open(View::Page(Page::Service(service))),
                Err(_) => Command::Invalid(self.unknown_command(first)),
            };
        };

        // Most commands take the named service, or else the selected one. This lookup and the next may fail, but only
        // a command that uses the result reports the error.
        let service = self.service_argument(first, &arguments);

        // `charts`, `backup` and `drill` apply to the whole cluster unless a service is named.
        let scope: Result<Option<ServiceName>, ActionError> =
            arguments.first().map(|name| self.find_service(name)).transpose();

        match spec.name {
            "services" => Command::Open(View::Services),
            "replicas" => Command::Open(View::Replicas(ReplicaScope::All)),
            "rollouts" => Command::Open(View::Rollouts),
            "nodes" => Command::Open(View::Nodes),
            "events" => Command::Open(View::Events),
            "secrets" => Command::Open(View::Secrets),
            "certs" => Command::Open(View::Certificates),
            "webhooks" => Command::Open(View::Webhooks),
            "findings" => Command::Open(View::Findings),
            "jobs" => Command::Open(View::Jobs),
            "volumes" => Command::Open(View::Volumes),
            "backups" => Command::Open(View::Backups),
            "operations" => Command::Open(View::Operations),
            "contexts" => match arguments.first() {
                Some(name) => Command::SwitchContext((*name).to_owned()),
                None => Command::Open(View::Contexts),
            },
            "charts" => match scope {
                Ok(Some(service)) => Command::Open(View::Charts(MetricSubject::Service(service))),
                Ok(None) => Command::Open(View::Charts(MetricSubject::Cluster)),
                Err(error) => Command::Invalid(error),
            },
            "logs" => open_view(service, |service| {
                View::Logs(LogSelector { service, replica: None, includes_past_replicas: false })
            }),
            "why" => open_view(service, |service| View::Page(Page::Why(service))),
            // The page of a service includes its revisions.
            "history" => open_view(service, |service| View::Page(Page::Service(service))),
            "restart" => self.change_command(service, Change::Restart),
            "redeploy" => self.change_command(service, Change::Redeploy),
            "stop" => self.change_command(service, Change::Stop),
            "start" => self.change_command(service, Change::Start),
            "promote" => self.change_command(service, Change::Promote { shown: None }),
            "rollback" => self.change_command(service, Change::Rollback { to: None, shown: None }),
            "rm" => self.change_command(service, Change::Remove),
            "run" => self.change_command(service, Change::Run),
            "backup" => self.backup_command(scope.map(BackupAction::Create)),
            "drill" => self.backup_command(scope.map(BackupAction::Drill)),
            "restore" => match arguments.as_slice() {
                [name] => {
                    self.backup_command(self.find_service(name).map(|service| BackupAction::Restore(service, None)))
                }
                _ => Command::Invalid(ActionError::new("usage: restore SERVICE; select an older backup in :backups")),
            },
            "drain" => prompt(self.node_prompt(arguments.first().copied(), Availability::Drain)),
            "undrain" => prompt(self.node_prompt(arguments.first().copied(), Availability::Serve)),
            // This saves the TOML that the page of a service's specification shows. The directory may contain spaces.
            "write" => match self.page() {
                Some(Page::Spec(service)) if !arguments.is_empty() => {
                    Command::Export(service.clone(), arguments.join(" "))
                }
                Some(_) | None => {
                    Command::Invalid(ActionError::new("usage: press y on a service, then type :write DIRECTORY"))
                }
            },
            "scale" => match arguments.last().and_then(|last| last.parse().ok()) {
                Some(replicas) => self.change_command(service, Change::Scale(replicas)),
                None => Command::Invalid(ActionError::new("usage: scale NUMBER, or scale SERVICE NUMBER")),
            },
            "help" => Command::Open(View::Help),
            "quit" => Command::Quit,
            // Every name in `COMMANDS` has an arm above, but the compiler cannot check that.
            _ => Command::Invalid(ActionError(format!("`{first}` is not available here"))),
        }
    }

    fn unknown_command(&self, name: &str) -> ActionError {
        let hint = orca_rules::suggest::suggestion(name, self.permitted_commands());
        ActionError(format!("unknown command `{name}`: {}", hint.unwrap_or_else(|| "press ? for help".to_owned())))
    }

    /// The service that the first argument names, or else the selected one. A number is not taken as a name, because it
    /// is the replica count in `scale 3`.
    fn service_argument(&self, command: &str, arguments: &[&str]) -> Result<ServiceName, ActionError> {
        match arguments.first().filter(|text| text.parse::<u32>().is_err()) {
            Some(name) => self.find_service(name),
            None => self
                .selected_target()
                .map(|(service, _)| service)
                .ok_or_else(|| ActionError(format!("usage: {command} SERVICE"))),
        }
    }

    fn change_command(&self, service: Result<ServiceName, ActionError>, change: Change) -> Command {
        prompt(service.map(|service| self.change_prompt(service, change)))
    }

    fn backup_command(&self, action: Result<BackupAction, ActionError>) -> Command {
        prompt(action.and_then(|action| self.backup_prompt(action)))
    }

    /// The names of the commands that the user's role allows.
    fn permitted_commands(&self) -> impl Iterator<Item = &'static str> {
        let permitted = COMMANDS.iter().filter(|spec| match spec.argument {
            Argument::ServiceToChange => self.may_change(),
            Argument::Node => self.is_admin(),
            Argument::Nothing | Argument::Service => true,
        });
        permitted.map(|spec| spec.name)
    }

    /// The only service with this name, given with or without its project.
    fn find_service(&self, text: &str) -> Result<ServiceName, ActionError> {
        let names = self.services.iter().map(|service| &service.name);
        let matches: Vec<&ServiceName> =
            names.filter(|name| name.service.as_str() == text || name.to_string() == text).collect();
        match matches.as_slice() {
            [name] => Ok((*name).clone()),
            [] => Err(ActionError(format!("there is no service `{text}`"))),
            [first, ..] => {
                Err(ActionError(format!("several projects have a service `{text}`; use a full name such as {first}")))
            }
        }
    }

    /// The completion of the line: the rest of a command, service or node name.
    pub(crate) fn completion(&self, line: &str) -> Option<String> {
        match line.split_once(' ') {
            // The first word is a command, or a service to open.
            None => {
                self.permitted_commands().find_map(|name| remainder(name, line)).or_else(|| self.complete_service(line))
            }
            Some((first, typed)) => match find_command(first)?.argument {
                Argument::Nothing => None,
                Argument::Service | Argument::ServiceToChange => self.complete_service(typed),
                Argument::Node => self.nodes.iter().find_map(|node| remainder(&node.name, typed)),
            },
        }
    }

    /// Prefers a match of the name without its project, such as `api`, to one of the full name, such as `shop/api`.
    fn complete_service(&self, typed: &str) -> Option<String> {
        if typed.is_empty() {
            return None;
        }

        let mut short_names = self.services.iter().map(|service| service.name.service.as_str());
        let mut full_names = self.services.iter().map(|service| service.name.to_string());
        let rest = short_names
            .find_map(|name| name.strip_prefix(typed).map(str::to_owned))
            .or_else(|| full_names.find_map(|name| name.strip_prefix(typed).map(str::to_owned)))?;

        // If the first match is already complete, no longer name is offered in its place.
        if rest.is_empty() { None } else { Some(rest) }
    }
}

fn find_command(name: &str) -> Option<&'static CommandSpec> {
    COMMANDS.iter().find(|spec| spec.name == name || spec.aliases.contains(&name))
}

fn prompt(mode: Result<Mode, ActionError>) -> Command {
    mode.map_or_else(Command::Invalid, Command::Prompt)
}

fn open_view(service: Result<ServiceName, ActionError>, view: fn(ServiceName) -> View) -> Command {
    service.map_or_else(Command::Invalid, |name| Command::Open(view(name)))
}

/// The part of `candidate` that completes a non-empty prefix.
fn remainder(candidate: &str, typed: &str) -> Option<String> {
    if typed.is_empty() {
        return None;
    }
    candidate.strip_prefix(typed).filter(|rest| !rest.is_empty()).map(str::to_owned)
}
