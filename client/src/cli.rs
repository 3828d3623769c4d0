//! The top-level parser and the list of commands. The arguments of each command are defined in the module that executes
//! it, so this module depends on the commands and never the reverse.

pub mod completion;
pub mod dispatch;
mod examples;
pub mod help;
pub mod hints;
pub mod project_option;
pub mod spelling;

use clap::{CommandFactory as _, Parser, Subcommand};

use crate::commands::client::completions::CompletionsArgs;
use crate::commands::client::context::ContextCommand;
use crate::commands::client::man::ManArgs;
use crate::commands::client::update::UpdateArgs;
use crate::commands::diagnostics::ask::{AskArgs, GenerateArgs};
use crate::commands::diagnostics::doctor::DoctorArgs;
use crate::commands::image::{CleanupArgs, PushArgs};
use crate::commands::integrations::notifications::NotifyCommand;
use crate::commands::integrations::webhooks::WebhookCommand;
use crate::commands::node::dataplane::DataPlaneCommand;
use crate::commands::node::rebalance::RebalanceArgs;
use crate::commands::node::{DrainArgs, NodeArgs, NodeCommand};
use crate::commands::project::DownArgs;
use crate::commands::project::deploy::{DeployArgs, PlanArgs};
use crate::commands::project::import::ImportCommand;
use crate::commands::project::init::InitArgs;
use crate::commands::project::preview::EnvCommand;
use crate::commands::recovery::BackupRecoverArgs;
use crate::commands::security::bans::BansCommand;
use crate::commands::security::certs::CertsCommand;
use crate::commands::security::secrets::SecretsCommand;
use crate::commands::security::token::TokenCommand;
use crate::commands::service::change::{ChangeArgs, PromoteArgs, RedeployArgs, RmArgs, RollbackArgs, ScaleArgs};
use crate::commands::service::copy::CopyArgs;
use crate::commands::service::domain::DomainCommand;
use crate::commands::service::events::EventsArgs;
use crate::commands::service::exec::ExecArgs;
use crate::commands::service::export::ExportArgs;
use crate::commands::service::job::{JobCommand, RunArgs};
use crate::commands::service::logs::LogsArgs;
use crate::commands::service::maintenance::MaintenanceCommand;
use crate::commands::service::outdated::OutdatedArgs;
use crate::commands::service::proxy::ProxyArgs;
use crate::commands::service::status::{StatusArgs, TopArgs};
use crate::commands::storage::backup::BackupCommand;
use crate::commands::storage::disk_usage::DfArgs;
use crate::commands::storage::operation::OperationCommand;
use crate::commands::storage::snapshot::SnapshotCommand;
use crate::commands::storage::standby::StandbyCommand;
use crate::commands::storage::volume::VolumeCommand;
use crate::commands::web::WebArgs;
use crate::host::{InstallArgs, RecoverArgs, ServerCommand, UninstallArgs};
use crate::options::{GlobalOptions, ServiceFilterArgs, ServiceListArgs};

#[derive(Debug, Parser)]
#[command(
    name = "orca",
    version,
    about = "Run containers and Wasm services on your own servers",
    arg_required_else_help = true,
    disable_help_subcommand = true,
    max_term_width = 100
)]
pub struct Cli {
    #[command(flatten)]
    pub global: GlobalOptions,
    #[command(subcommand)]
    pub command: Command,
}

// No doc comment on these enums: it would become the first line of `orca --help`.
#[derive(Debug, Subcommand)]
pub enum Command {
    #[command(flatten)]
    Server(ServerCommand),
    #[command(flatten)]
    Client(ClientCommand),
}

// Commands that send requests to a server, or need none.
#[derive(Debug, Subcommand)]
pub enum ClientCommand {
    /// Create a service.toml from a template
    Init(InitArgs),
    /// Convert the project of another tool to a service.toml
    Import {
        #[command(subcommand)]
        command: ImportCommand,
    },
    /// Deploy services from configuration files
    Deploy(DeployArgs),
    /// Show the changes that a deploy would apply
    Plan(PlanArgs),
    /// Copy a local image to the cluster without a registry
    ///
    /// Sends only the layers that are missing, and stores the image on two nodes
    Push(PushArgs),
    /// Remove unused images and build cache from the nodes
    ///
    /// Removes only images that Orca pulled, received, built or ran, and keeps those that a rollback needs
    Cleanup(CleanupArgs),
    /// Show what uses the disks of each node
    ///
    /// Lists volumes, retained copies, container layers, images, build cache, logs and local backups. `other` is what Orca
    /// does not manage. `orca cleanup` frees images and build cache
    Df(DfArgs),
    /// Pull the image again and replace all replicas
    Redeploy(RedeployArgs),
    /// List services whose image tag has a new digest
    ///
    /// Queries the registries, and pulls and changes nothing
    Outdated(OutdatedArgs),
    /// Show the status of services and the cause of any problem
    Status(StatusArgs),
    /// List replicas
    Ps(ServiceFilterArgs),
    /// List projects
    Ls,
    /// Show or search the logs of services, requests or a node
    Logs(LogsArgs),
    /// Run a command or a shell in a running replica
    Exec(ExecArgs),
    /// Copy files between this machine and a replica
    ///
    /// The image needs no tools. Only one replica is changed, and files outside its volumes are lost when it is replaced
    Cp(CopyArgs),
    /// Forward a local port to a service
    Proxy(ProxyArgs),
    /// Run a one-off command in a new container
    ///
    /// The container uses the image and settings of the service
    Run(RunArgs),
    /// Run jobs and show their history and logs
    Job {
        #[command(subcommand)]
        command: JobCommand,
    },
    /// Change the number of replicas
    Scale(ScaleArgs),
    /// Stop a service or project and keep its specification
    Stop(ChangeArgs),
    /// Start a stopped service or project
    Start(ChangeArgs),
    /// Show a maintenance page instead of a service
    Maintenance {
        #[command(subcommand)]
        command: MaintenanceCommand,
    },
    /// Attach domains to a service without a deploy
    Domain {
        #[command(subcommand)]
        command: DomainCommand,
    },
    /// Replace all replicas with a rolling restart
    Restart(ChangeArgs),
    /// Remove a service or a project
    Rm(RmArgs),
    /// Remove a project
    Down(DownArgs),
    /// Promote a canary revision and complete its rollout
    Promote(PromoteArgs),
    /// Roll back to an earlier revision
    Rollback(RollbackArgs),
    /// List the revisions of a service with changes and statistics
    History(ServiceListArgs),
    /// Print the running configuration as a service.toml
    ///
    /// Deploying the result changes nothing. Secrets remain references, and a service is followed by those that it depends on
    Export(ExportArgs),
    /// Manage preview environments (temporary project copies)
    Env {
        #[command(subcommand)]
        command: EnvCommand,
    },
    /// Manage secrets; their values are never shown
    Secrets {
        #[command(subcommand)]
        command: SecretsCommand,
    },
    /// Manage access tokens and join tokens
    Token {
        #[command(subcommand)]
        command: TokenCommand,
    },
    /// List TLS certificates and issuance errors
    ///
    /// `orca domain ls` lists those of attached domains
    Certs {
        #[command(subcommand)]
        command: Option<CertsCommand>,
    },
    /// List, add and remove bans of HTTP clients
    Bans {
        #[command(subcommand)]
        command: BansCommand,
    },
    /// Manage webhooks that deploy on a Git push
    Webhooks {
        #[command(subcommand)]
        command: WebhookCommand,
    },
    /// Test notification channels
    Notify {
        #[command(subcommand)]
        command: NotifyCommand,
    },
    /// Show the event log of the cluster
    Events(EventsArgs),
    /// List nodes with their role and status
    Nodes,
    /// Manage the nodes of the cluster
    Node {
        #[command(subcommand)]
        command: NodeCommand,
    },
    /// Move all replicas off a node for maintenance
    Drain(DrainArgs),
    /// Allow replicas on a drained node again
    Undrain(NodeArgs),
    /// Move replicas to less loaded nodes
    ///
    /// Shows the plan and prompts for confirmation first
    Rebalance(RebalanceArgs),
    /// Restore the quorum after most servers are lost
    ///
    /// Run it as root on a surviving server, which becomes the only voter. Prompts for confirmation first
    Recover(RecoverArgs),
    /// Show, enable or disable eBPF forwarding on a node
    Dataplane {
        #[command(subcommand)]
        command: Option<DataPlaneCommand>,
    },
    /// List, move and delete volumes
    Volume {
        #[command(subcommand)]
        command: VolumeCommand,
    },
    /// Make the standby of a PostgreSQL service its primary
    Standby {
        #[command(subcommand)]
        command: StandbyCommand,
    },
    /// Back up and restore volumes and the cluster state
    Backup {
        #[command(subcommand)]
        command: BackupSubcommand,
    },
    /// List, watch and cancel deploys, backups, restores and moves
    Operation {
        #[command(subcommand)]
        command: OperationCommand,
    },
    /// Save or restore a snapshot of the cluster state
    Snapshot {
        #[command(subcommand)]
        command: SnapshotCommand,
    },
    /// Show live resource usage and traffic
    Top(TopArgs),
    /// Diagnose a service and suggest a fix
    Why(ServiceListArgs),
    /// Diagnose the cluster from a question in plain language
    ///
    /// Without a question, reports the current problems
    Ask(AskArgs),
    /// Generate a service.toml from a description
    Generate(GenerateArgs),
    /// Check this machine and the cluster for problems
    Doctor(DoctorArgs),
    /// Manage connections to clusters
    Context {
        #[command(subcommand)]
        command: ContextCommand,
    },
    /// Install Orca as a systemd service on this machine
    InstallService(Box<InstallArgs>),
    /// Remove the systemd service and its network configuration
    ///
    /// The network configuration consists of routes, eBPF programs and firewall rules
    Uninstall(UninstallArgs),
    /// Print a shell completion script
    ///
    /// The script completes commands and flags, and the names of projects, services, nodes, volumes, secrets and contexts
    Completions(CompletionsArgs),
    /// Write the manual pages to a directory
    #[command(hide = true)]
    Man(ManArgs),
    /// Pass the traffic of a context that connects through SSH to the servers
    #[command(hide = true)]
    Relay,
    /// Print the client and server versions
    Version,
    /// Open a live dashboard of services, logs, events and rollouts
    Tui,
    /// Serve a dashboard for the browser on this machine
    ///
    /// Prints a one-time link. The dashboard has the permissions of the current context
    Web(WebArgs),
    /// Serve read-only tools to a coding agent
    ///
    /// Speaks the Model Context Protocol on standard input and output, with the permissions of the current context
    Mcp,
    /// Upgrade Orca on all nodes, or check for a newer version
    Update(UpdateArgs),
}

#[derive(Debug, Subcommand)]
pub enum BackupSubcommand {
    #[command(flatten)]
    Cluster(BackupCommand),
    /// Rebuild a lost cluster on new machines over SSH, from its backups and its recovery file
    Recover(BackupRecoverArgs),
}

impl Command {
    /// Whether the command supports `--json`.
    pub fn supports_json(&self) -> bool {
        let command = match self {
            Command::Server(ServerCommand::Server(_) | ServerCommand::Join(_) | ServerCommand::Witness(_)) => {
                return false;
            }
            Command::Server(ServerCommand::Up(_)) => return true,
            Command::Client(command) => command,
        };

        match command {
            ClientCommand::Exec(_)
            | ClientCommand::Completions(_)
            | ClientCommand::Man(_)
            | ClientCommand::Mcp
            | ClientCommand::Relay
            | ClientCommand::Tui => false,
            ClientCommand::Init(_)
            | ClientCommand::Import { .. }
            | ClientCommand::Deploy(_)
            | ClientCommand::Plan(_)
            | ClientCommand::Push(_)
            | ClientCommand::Cleanup(_)
            | ClientCommand::Df(_)
            | ClientCommand::Redeploy(_)
            | ClientCommand::Outdated(_)
            | ClientCommand::Status(_)
            | ClientCommand::Ps(_)
            | ClientCommand::Standby { .. }
            | ClientCommand::Ls
            | ClientCommand::Down(_)
            | ClientCommand::Cp(_)
            | ClientCommand::Proxy(_)
            | ClientCommand::Logs(_)
            | ClientCommand::Run(_)
            | ClientCommand::Job { .. }
            | ClientCommand::Scale(_)
            | ClientCommand::Stop(_)
            | ClientCommand::Start(_)
            | ClientCommand::Maintenance { .. }
            | ClientCommand::Domain { .. }
            | ClientCommand::Restart(_)
            | ClientCommand::Rm(_)
            | ClientCommand::Promote(_)
            | ClientCommand::Rollback(_)
            | ClientCommand::History(_)
            | ClientCommand::Export(_)
            | ClientCommand::Env { .. }
            | ClientCommand::Secrets { .. }
            | ClientCommand::Token { .. }
            | ClientCommand::Certs { .. }
            | ClientCommand::Bans { .. }
            | ClientCommand::Webhooks { .. }
            | ClientCommand::Notify { .. }
            | ClientCommand::Events(_)
            | ClientCommand::Nodes
            | ClientCommand::Node { .. }
            | ClientCommand::Drain(_)
            | ClientCommand::Undrain(_)
            | ClientCommand::Rebalance(_)
            | ClientCommand::Recover(_)
            | ClientCommand::Volume { .. }
            | ClientCommand::Operation { .. }
            | ClientCommand::Dataplane { .. }
            | ClientCommand::Backup { .. }
            | ClientCommand::Snapshot { .. }
            | ClientCommand::Top(_)
            | ClientCommand::Why(_)
            | ClientCommand::Ask(_)
            | ClientCommand::Generate(_)
            | ClientCommand::Doctor(_)
            | ClientCommand::Context { .. }
            | ClientCommand::InstallService(_)
            | ClientCommand::Uninstall(_)
            | ClientCommand::Version
            | ClientCommand::Web(_)
            | ClientCommand::Update(_) => true,
        }
    }
}

/// The command tree with its complete help and its alternative spellings.
pub fn command() -> clap::Command {
    spelling::add_synonyms(help::add_help_texts(project_option::add(Cli::command(), "")))
}

#[cfg(test)]
mod advice_tests;
#[cfg(test)]
mod reference;

#[cfg(test)]
mod tests {
    use clap::FromArgMatches as _;

    use super::examples::EXAMPLES;
    use super::help::{COMMANDS_WITHOUT_JSON, is_runnable, shown_examples, subcommand_path};
    use super::*;

    /// Every command and subcommand with its path, including the top-level command.
    fn all_commands() -> Vec<(String, clap::Command)> {
        let mut tree = help::with_complete_help(command());
        tree.build();

        let mut unvisited = vec![(String::new(), tree)];
        let mut found = Vec::new();

        while let Some((path, command)) = unvisited.pop() {
            unvisited.extend(
                command
                    .get_subcommands()
                    .map(|subcommand| (subcommand_path(&path, subcommand.get_name()), subcommand.clone())),
            );
            found.push((path, command));
        }

        found
    }

    fn parse(line: &str) -> Result<Cli, clap::Error> {
        let matches = command().try_get_matches_from(line.split_whitespace())?;
        Cli::from_arg_matches(&matches)
    }

    #[test]
    fn every_command_has_examples_in_its_help_and_each_example_parses() {
        let all = all_commands();
        for (path, _) in EXAMPLES {
            assert!(all.iter().any(|(known, _)| known == path), "`{path}` has examples, but is not a command");
        }

        for (path, mut command) in all {
            let examples = shown_examples(&command, &path);
            assert!(!examples.is_empty(), "`{path}` has no example");
            // The width of the terminal determines where lines are wrapped.
            let help = command.render_long_help().to_string().split_whitespace().collect::<Vec<_>>().join(" ");
            for example in examples {
                assert!(example.starts_with(&format!("orca {path}")), "`{example}` is not an example of `{path}`");
                assert!(help.contains(example), "the help of `{path}` lacks `{example}`");
                parse(example).unwrap_or_else(|error| panic!("{example}: {error}"));
            }
        }
    }

    #[test]
    fn every_command_and_argument_has_a_description() {
        for (path, command) in all_commands() {
            assert!(command.get_about().is_some(), "`{path}` has no summary");
            for argument in command.get_arguments() {
                assert!(argument.get_help().is_some(), "{} of `{path}` has no help", argument.get_id());
            }
        }
    }

    #[test]
    fn every_runnable_command_documents_its_exit_codes_and_its_json_support() {
        for (path, mut command) in all_commands().into_iter().filter(|(_, command)| is_runnable(command)) {
            let has_json = !COMMANDS_WITHOUT_JSON.contains(&path.as_str());
            let help = command.render_long_help().to_string();
            assert!(help.contains("Exit codes:\n    0  "), "`{path}` does not list its exit codes");
            assert_eq!(help.contains("--json"), has_json, "{path}: {help}");
            for example in shown_examples(&command, &path) {
                let with_json = match example.split_once(" -- ") {
                    Some((before, after)) => format!("{before} --json -- {after}"),
                    None if example.contains("--json") => example.to_owned(),
                    None => format!("{example} --json"),
                };
                let parsed = parse(&with_json).unwrap_or_else(|error| panic!("{with_json}: {error}"));
                assert!(parsed.global.json, "`{path}` ignores --json");
                assert_eq!(parsed.command.supports_json(), has_json, "{path}");
            }
        }
    }

    #[test]
    fn no_command_has_two_options_of_the_same_name() {
        // clap checks this only with debug assertions, which dependencies do not have.
        for (path, command) in all_commands() {
            let mut names = orca_model::collections::SortedSet::new();
            for argument in command.get_arguments() {
                let short = argument.get_short().map(|short| format!("-{short}"));
                for name in short.into_iter().chain(argument.get_long().map(|long| format!("--{long}"))) {
                    assert!(names.insert(name.clone()), "`{path}` has {name} twice");
                }
            }
        }
    }

    #[test]
    fn every_visible_command_has_a_manual_page() {
        let temporary = tempfile::tempdir().unwrap();
        let args = ManArgs { directory: temporary.path().join("man/man1") };
        assert!(crate::commands::client::man::run(&args, command()).is_ok());
        let read = |name: &str| std::fs::read_to_string(args.directory.join(name)).expect(name);

        for (path, command) in all_commands() {
            let name = format!("{}.1", format!("orca {path}").trim_end().replace(' ', "-"));
            if command.is_hide_set() {
                assert!(!args.directory.join(name).exists(), "`{path}` is hidden");
            } else {
                assert!(read(&name).contains("\n.SH EXAMPLES\n.nf\norca "), "{name}");
            }
        }

        let page = read("orca-job-run.1");
        for part in [".TH orca-job-run 1 \"\" \"Orca ", r"\fBorca job run\fR", r"\-\-json", ".SH \"EXIT CODES\""] {
            assert!(page.contains(part), "no {part} in {page}");
        }
        assert!(!page.contains(".SH EXTRA"), "{page}");
    }

    /// The commands that a text mentions. Only those after a backtick, a colon or a bracket count, so that prose about
    /// Orca is not mistaken for a command.
    fn mentioned_commands(text: &str) -> Vec<&str> {
        let prefixes = ["`orca ", ": orca ", "(orca "];
        let starts =
            prefixes.iter().flat_map(|prefix| text.match_indices(prefix).map(|(at, prefix)| at + prefix.len()));

        starts
            .map(|at| {
                let rest = &text[at..];
                let end = rest.find(['`', '"', '\n', ')', ';', ',', '\\']).unwrap_or(rest.len());
                rest[..end].trim_end_matches(['.', ':'])
            })
            .collect()
    }

    /// Describes the first word that is neither a command nor a flag of its command.
    fn find_unknown_word(tree: &clap::Command, words: &str) -> Option<String> {
        let mut command = tree.clone();
        let mut globals: Vec<clap::Arg> = tree.get_arguments().cloned().collect();
        let mut words = words.split_whitespace();
        let mut path = "orca".to_owned();

        for word in words.by_ref() {
            if word == "--" {
                break;
            }
            if let Some(flag) = word.strip_prefix("--") {
                let flag = flag.split(['=', '{']).next().unwrap_or_default();
                let is_known =
                    |arg: &clap::Arg| arg.get_long_and_visible_aliases().is_some_and(|names| names.contains(&flag));
                let is_accepted = command.get_arguments().chain(&globals).any(is_known);
                if !is_accepted && !flag.is_empty() && flag != "help" {
                    return Some(format!("`{path}` has no --{flag}"));
                }
                continue;
            }
            if let Some(flag) = word.strip_prefix('-') {
                let is_accepted =
                    command.get_arguments().chain(&globals).any(|arg| arg.get_short() == flag.chars().next());
                if !is_accepted {
                    return Some(format!("`{path}` has no -{flag}"));
                }
                continue;
            }
            match command.find_subcommand(word).cloned() {
                Some(subcommand) => {
                    path = format!("{path} {word}");
                    globals.extend(subcommand.get_arguments().filter(|arg| arg.is_global_set()).cloned());
                    command = subcommand;
                }
                None if command.has_subcommands() => return Some(format!("`{path}` has no `{word}`")),
                None => {}
            }
        }
        None
    }

    #[test]
    fn every_command_that_a_message_names_exists() {
        let tree = Cli::command();
        assert_eq!(find_unknown_word(&tree, "token frob").unwrap(), "`orca token` has no `frob`");
        assert_eq!(find_unknown_word(&tree, "deploy --frob").unwrap(), "`orca deploy` has no --frob");

        let root = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
        let mut unvisited = Vec::new();
        for parent in [root.join("crates"), root] {
            let entries = std::fs::read_dir(parent).unwrap().map(|entry| entry.unwrap().path());
            unvisited.extend(entries.filter(|path| path.join("Cargo.toml").is_file()).map(|path| path.join("src")));
        }

        let mut count = 0;
        let mut problems = Vec::new();
        while let Some(path) = unvisited.pop() {
            if path.is_dir() {
                unvisited.extend(std::fs::read_dir(path).unwrap().map(|entry| entry.unwrap().path()));
                continue;
            }
            let text = std::fs::read_to_string(&path).unwrap_or_default();
            // Tests invent commands, and the usage hints in `cli/` contain placeholders for commands.
            let text = text.split("#[cfg(test)]").next().unwrap_or_default();
            if path.ends_with("tests.rs") || path.parent().is_some_and(|parent| parent.ends_with("src/cli")) {
                continue;
            }
            for words in mentioned_commands(text) {
                count += 1;
                if let Some(problem) = find_unknown_word(&tree, words) {
                    problems.push(format!("{}: {problem}: `orca {words}`", path.display()));
                }
            }
        }

        assert!(count > 100, "{count} commands were found");
        assert!(problems.is_empty(), "{}", problems.join("\n"));
    }
}
