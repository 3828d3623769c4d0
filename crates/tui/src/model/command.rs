//! Parses and completes the commands that are typed after a colon.

use orca_model::id::ServiceName;
use orca_model::state::Availability;
use orca_model::status::metrics::MetricSubject;

use crate::action::{BackupAction, Change};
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
    Wrong(String),
}

/// A command word with its aliases and argument type.
struct Word {
    word: &'static str,
    also: &'static [&'static str],
    takes: Takes,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Takes {
    Nothing,
    /// A service; the selected one unless it is named.
    Service,
    /// Like `Service`, but requires permission to change the service.
    Changes,
    /// A node; the selected one unless it is named. Requires the admin role.
    Node,
}

const fn word(word: &'static str, also: &'static [&'static str], takes: Takes) -> Word {
    Word { word, also, takes }
}

/// In the order in which they are offered.
const WORDS: &[Word] = &[
    word("services", &["svc", "status"], Takes::Nothing),
    word("replicas", &["ps", "pods"], Takes::Nothing),
    word("rollouts", &["deploys"], Takes::Nothing),
    word("nodes", &["no"], Takes::Nothing),
    word("events", &["ev"], Takes::Nothing),
    word("logs", &[], Takes::Service),
    word("why", &["describe"], Takes::Service),
    word("history", &["revisions"], Takes::Service),
    word("secrets", &["sec"], Takes::Nothing),
    word("certs", &["certificates"], Takes::Nothing),
    word("webhooks", &["hooks"], Takes::Nothing),
    word("findings", &["health"], Takes::Nothing),
    word("charts", &["metrics"], Takes::Service),
    word("jobs", &["cronjobs"], Takes::Nothing),
    word("volumes", &["vol"], Takes::Nothing),
    word("backups", &[], Takes::Nothing),
    word("contexts", &["context", "ctx"], Takes::Nothing),
    word("restart", &[], Takes::Changes),
    word("redeploy", &[], Takes::Changes),
    word("scale", &[], Takes::Changes),
    word("stop", &[], Takes::Changes),
    word("start", &[], Takes::Changes),
    word("promote", &[], Takes::Changes),
    word("rollback", &["undo"], Takes::Changes),
    word("rm", &["remove", "delete"], Takes::Changes),
    word("run", &[], Takes::Changes),
    word("backup", &[], Takes::Changes),
    word("drill", &[], Takes::Changes),
    word("restore", &[], Takes::Changes),
    word("write", &["w"], Takes::Nothing),
    word("drain", &[], Takes::Node),
    word("undrain", &[], Takes::Node),
    word("help", &["?"], Takes::Nothing),
    word("quit", &["q", "exit", "q!"], Takes::Nothing),
];

impl Model {
    pub(crate) fn parse(&self, line: &str) -> Command {
        let mut words = line.split_whitespace();
        let Some(first) = words.next() else { return Command::Nothing };
        let rest: Vec<&str> = words.collect();
        let Some(word) = WORDS.iter().find(|word| word.word == first || word.also.contains(&first)) else {
            // A service is opened by its name.
            return match self.named(first) {
                Ok(service) => Command::Open(View::Page(Page::Service(service))),
                Err(_) => {
                    let known = WORDS.iter().map(|word| word.word).filter(|word| self.offers(word));
                    let hint = orca_model::spec::suggest::suggestion(first, known);
                    Command::Wrong(format!(
                        "unknown command `{first}`: {}",
                        hint.unwrap_or_else(|| "press ? for help".to_owned())
                    ))
                }
            };
        };
        let service = || match rest.first().filter(|text| text.parse::<u32>().is_err()) {
            Some(name) => self.named(name),
            None => self.target().map(|(service, _)| service).ok_or_else(|| format!("usage: {first} SERVICE")),
        };
        let prompt = |mode: Result<Mode, String>| mode.map_or_else(Command::Wrong, Command::Prompt);
        let change = |change: Change| prompt(service().map(|service| self.change_prompt(service, change)));
        // These commands apply to the whole cluster unless a service is named.
        let named = || rest.first().map(|name| self.named(name)).transpose();
        let backup = |action: Result<BackupAction, String>| prompt(action.and_then(|it| self.backup_prompt(it)));
        let open =
            |view: fn(ServiceName) -> View| service().map_or_else(Command::Wrong, |name| Command::Open(view(name)));
        match word.word {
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
            "contexts" => match rest.first() {
                Some(name) => Command::SwitchContext((*name).to_owned()),
                None => Command::Open(View::Contexts),
            },
            "charts" => named().map_or_else(Command::Wrong, |service| {
                Command::Open(View::Charts(service.map_or(MetricSubject::Cluster, MetricSubject::Service)))
            }),
            "logs" => open(|service| View::Logs(LogSelector { service, replica: None, past: false })),
            "why" => open(|service| View::Page(Page::Why(service))),
            "history" => open(|service| View::Page(Page::Service(service))),
            "restart" => change(Change::Restart),
            "redeploy" => change(Change::Redeploy),
            "stop" => change(Change::Stop),
            "start" => change(Change::Start),
            "promote" => change(Change::Promote),
            "rollback" => change(Change::Rollback),
            "rm" => change(Change::Remove),
            "run" => change(Change::Run),
            "backup" => backup(named().map(BackupAction::Create)),
            "drill" => backup(named().map(BackupAction::Drill)),
            "restore" => match rest.as_slice() {
                [name] => backup(self.named(name).map(|service| BackupAction::Restore(service, None))),
                _ => Command::Wrong("usage: restore SERVICE; select an older backup in :backups".to_owned()),
            },
            "drain" => prompt(self.node_prompt(rest.first().copied(), Availability::Drain)),
            "undrain" => prompt(self.node_prompt(rest.first().copied(), Availability::Serve)),
            "write" => match self.page() {
                Some(Page::Spec(service)) if !rest.is_empty() => Command::Export(service.clone(), rest.join(" ")),
                Some(_) | None => Command::Wrong("usage: press y on a service, then type :write DIRECTORY".to_owned()),
            },
            "scale" => match rest.last().and_then(|last| last.parse().ok()) {
                Some(replicas) => change(Change::Scale(replicas)),
                None => Command::Wrong("usage: scale NUMBER, or scale SERVICE NUMBER".to_owned()),
            },
            "help" => Command::Open(View::Help),
            "quit" => Command::Quit,
            _ => Command::Wrong(format!("`{first}` is not available here")),
        }
    }

    fn offers(&self, word: &str) -> bool {
        let takes = WORDS.iter().find(|known| known.word == word).map(|known| known.takes);
        match takes {
            Some(Takes::Changes) => self.may_change(),
            Some(Takes::Node) => self.is_admin(),
            Some(Takes::Nothing | Takes::Service) | None => true,
        }
    }

    /// The only service with this name, given with or without its project.
    fn named(&self, text: &str) -> Result<ServiceName, String> {
        let is_meant = |name: &&ServiceName| name.service.as_str() == text || name.to_string() == text;
        let found: Vec<&ServiceName> = self.services.iter().map(|service| &service.name).filter(is_meant).collect();
        match found.as_slice() {
            [one] => Ok((*one).clone()),
            [] => Err(format!("there is no service `{text}`")),
            [first, ..] => Err(format!("several projects have a service `{text}`; use a full name such as {first}")),
        }
    }

    /// The completion of the line: the rest of a command, service or node name.
    pub(crate) fn completion(&self, line: &str) -> Option<String> {
        let rest = |whole: &str, typed: &str| {
            whole.strip_prefix(typed).filter(|rest| !rest.is_empty() && !typed.is_empty()).map(str::to_owned)
        };
        match line.split_once(' ') {
            None => {
                let mut known = WORDS.iter().map(|word| word.word).filter(|word| self.offers(word));
                known.find_map(|word| rest(word, line)).or_else(|| self.complete_service(line))
            }
            Some((first, typed)) => {
                match WORDS.iter().find(|word| word.word == first || word.also.contains(&first))?.takes {
                    Takes::Nothing => None,
                    Takes::Service | Takes::Changes => self.complete_service(typed),
                    Takes::Node => self.nodes.iter().find_map(|node| rest(&node.name, typed)),
                }
            }
        }
    }

    fn complete_service(&self, typed: &str) -> Option<String> {
        if typed.is_empty() {
            return None;
        }
        let names = || self.services.iter().map(|service| &service.name);
        let by_own = names().find_map(|name| name.service.as_str().strip_prefix(typed).map(str::to_owned));
        let whole = || names().find_map(|name| name.to_string().strip_prefix(typed).map(str::to_owned));
        by_own.or_else(whole).filter(|rest| !rest.is_empty())
    }
}
