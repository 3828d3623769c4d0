//! Completes the help that clap generates: command groups, examples, exit codes and environment variables.
//!
//! clap cannot group subcommands under headings, so the top-level help uses templates. Names and summaries still come
//! from the parser; only the assignment to groups is written here.

use clap::ArgAction;
use orca_model::collections::StableSort as _;

use super::examples::examples;
use crate::exit::Exit;

/// The heading and the commands of each group, in the order of the help.
pub const GROUPS: &[(&str, &[&str])] = &[
    ("Project", &["init", "import", "generate", "up", "push", "plan", "deploy", "ls", "down", "env"]),
    (
        "Service",
        &["scale", "start", "stop", "maintenance", "restart", "redeploy", "promote", "rollback", "domain", "rm"],
    ),
    ("Job and Access", &["run", "job", "exec", "cp", "proxy"]),
    ("Monitoring", &["status", "ps", "logs", "events", "history", "outdated", "export", "top", "tui", "web"]),
    ("Troubleshooting", &["why", "ask", "doctor"]),
    ("Storage", &["volume", "standby", "backup", "operation", "snapshot", "df", "cleanup"]),
    ("Security", &["secrets", "token", "certs", "bans"]),
    ("Integration", &["webhooks", "notify", "mcp"]),
    ("Cluster", &["nodes", "node", "drain", "undrain", "rebalance", "recover", "dataplane"]),
    ("Server", &["server", "join", "witness", "install-service", "uninstall", "update"]),
    ("Client", &["context", "completions", "version"]),
];

/// The commands of daily work. `orca --help` describes these, and only names the others.
const COMMON_COMMANDS: [&str; 15] = [
    "plan", "deploy", "status", "ps", "top", "logs", "why", "history", "rollback", "restart", "scale", "exec", "run",
    "secrets", "backup",
];

/// Commands without JSON output. They reject `--json`, and their help omits it.
pub const COMMANDS_WITHOUT_JSON: [&str; 9] =
    ["server", "join", "witness", "exec", "completions", "man", "mcp", "relay", "tui"];

/// Commands that pass on the exit code of the process in the container.
pub const COMMANDS_WITH_PROCESS_EXIT_CODE: [&str; 3] = ["exec", "run", "job run"];

/// Each environment variable with its description.
pub const ENVIRONMENT: &[(&str, &str)] = &[
    ("ORCA_CONTEXT", "Contexts file to use instead of ~/.config/orca/contexts.toml"),
    ("ORCA_ADDRESS", "Server address (HOST:PORT); overrides the context"),
    ("ORCA_TOKEN", "Access token; overrides the context"),
    ("ORCA_SSH", "Node ([USER@]HOST[:PORT]) to connect through with SSH; overrides the context"),
    ("ORCA_COMPLETION_TIMEOUT", "How long the Tab key waits for the cluster, such as 1s; 300ms by default"),
    ("ORCA_UNSEAL_KEY", "Server only: unseal key to use instead of the key file"),
    ("ORCA_ACME_ROOT", "Server only: PEM file with the CA certificate of a private ACME server"),
    ("ORCA_MIN_HEALTHY_SECS", "Server only: default of min_healthy_secs for containers, instead of 5"),
    ("ORCA_PROXY_IO", "Server only: epoll or io_uring for the proxy, instead of the automatic choice"),
    ("ORCA_LOG", "Log filter, such as debug or info,orca_control=trace"),
    ("COMPOSE_PROJECT_NAME", "Project in which service names are searched first"),
    ("DOCKER_HOST", "Docker socket; unix:///var/run/docker.sock by default"),
    ("NO_COLOR", "Disable coloured output"),
];

const TEMPLATE_START: &str = "{about-with-newline}\n{usage-heading} {usage}\n\n";

/// Adds the help texts to the top-level command and to all commands below it.
pub fn add_help_texts(tree: clap::Command) -> clap::Command {
    let template = summary_template(&tree);
    add_command_help(tree.help_template(template), "")
}

/// The path of a subcommand, such as `job run`. The path of the top-level command is empty.
pub fn subcommand_path(parent: &str, name: &str) -> String {
    if parent.is_empty() { name.to_owned() } else { format!("{parent} {name}") }
}

/// Whether the command can be run without a subcommand.
pub fn is_runnable(command: &clap::Command) -> bool {
    !command.is_subcommand_required_set()
}

/// Makes the top-level help describe all commands, the global options and the environment variables, for `orca help`.
pub fn with_complete_help(tree: clap::Command) -> clap::Command {
    let header = tree.get_styles().get_header();
    let mut text = String::from(TEMPLATE_START);
    for (heading, names) in GROUPS {
        text.push_str(&describe_commands(&tree, heading, names));
    }

    text.push_str(&format!("{header}Options:{header:#}\n{{options}}{{after-help}}"));
    tree.help_template(text)
}

fn summary_template(tree: &clap::Command) -> String {
    let header = tree.get_styles().get_header();
    let literal = tree.get_styles().get_literal();
    let width = name_width(tree);

    let mut text = format!("{TEMPLATE_START}{}", describe_commands(tree, "Common", &COMMON_COMMANDS));
    text.push_str(&format!("{header}Other Commands:{header:#}\n"));
    for (heading, names) in GROUPS {
        let others: Vec<&str> = names.iter().copied().filter(|name| !COMMON_COMMANDS.contains(name)).collect();
        text.push_str(&format!("  {heading:<width$}  {literal}{}{literal:#}\n", others.join(" ")));
    }

    text + "\n`orca help` describes all commands and options, and `orca COMMAND --help` one.\n"
}

fn describe_commands(tree: &clap::Command, heading: &str, names: &[&str]) -> String {
    let header = tree.get_styles().get_header();
    let literal = tree.get_styles().get_literal();
    let width = name_width(tree);

    let mut text = format!("{header}{heading} Commands:{header:#}\n");
    for command in names.iter().filter_map(|name| tree.find_subcommand(name)) {
        let name = command.get_name();
        let summary = command.get_about().cloned().unwrap_or_default();
        text.push_str(&format!("  {literal}{name:<width$}{literal:#}  {summary}\n"));
    }
    text + "\n"
}

fn name_width(tree: &clap::Command) -> usize {
    tree.get_subcommands().map(|command| command.get_name().len()).max().unwrap_or_default()
}

fn add_command_help(command: clap::Command, path: &str) -> clap::Command {
    let names: Vec<String> = command.get_subcommands().map(|subcommand| subcommand.get_name().to_owned()).collect();
    let text = after_help(&command, path);
    let command = command.after_help(text);
    let command = if COMMANDS_WITHOUT_JSON.contains(&path) { hide_json(command) } else { command };

    names.into_iter().fold(command, |command, name| {
        let path = subcommand_path(path, &name);
        command.mut_subcommand(name, |subcommand| add_command_help(subcommand, &path))
    })
}

/// Replaces the inherited `--json` with a hidden one, because clap cannot hide a global option for one command.
fn hide_json(command: clap::Command) -> clap::Command {
    let json = clap::Arg::new("json").long("json").action(ArgAction::SetTrue);
    command.arg(json.help("Not supported: this command has no JSON output").hide(true))
}

fn after_help(command: &clap::Command, path: &str) -> String {
    let mut text = String::from("Examples:\n");
    for example in shown_examples(command, path) {
        text.push_str(&format!("  {example}\n"));
    }

    if path.is_empty() {
        text.push_str("\nEnvironment:\n");
        for (name, description) in ENVIRONMENT {
            text.push_str(&format!("  {name:<21}  {description}\n"));
        }
    }

    if is_runnable(command) {
        text.push_str("\nExit codes:\n");
        for exit in exit_codes(path) {
            text.push_str(&format!("  {:>3}  {}\n", exit.code(), exit.description()));
        }
    }
    if COMMANDS_WITH_PROCESS_EXIT_CODE.contains(&path) {
        text.push_str("  else the exit code of the process in the container\n");
    }

    text
}

/// The examples of a command. A command that has none shows the first example of each subcommand.
pub fn shown_examples(command: &clap::Command, path: &str) -> Vec<&'static str> {
    let first_example =
        |subcommand: &clap::Command| examples(&subcommand_path(path, subcommand.get_name())).first().copied();
    match examples(path) {
        [] => command.get_subcommands().filter_map(first_example).collect(),
        own_examples => own_examples.to_vec(),
    }
}

/// The exit codes of the command at `path`, in ascending order.
pub fn exit_codes(path: &str) -> Vec<Exit> {
    let mut exits = vec![Exit::Success, Exit::General, Exit::InvalidInput];
    let connection_exits = [Exit::Unauthorised, Exit::Unreachable];
    let lookup_exits = [Exit::NotFound];
    let change_exits = [Exit::Conflict, Exit::TimedOut, Exit::NoQuorum];
    let rollout_exits = [Exit::RolledBack, Exit::Degraded];

    match path {
        "init" | "completions" | "man" | "mcp" | "relay" | "version" | "server" | "doctor" => {}
        "recover" => exits.push(Exit::Conflict),
        "generate" => exits.extend(connection_exits),
        "update" => {
            exits.extend(connection_exits.into_iter().chain(lookup_exits).chain(change_exits).chain([Exit::RolledBack]))
        }
        "import compose" => exits.push(Exit::Changes),
        "install-service" | "join" | "witness" | "tui" | "web" => exits.extend(connection_exits),
        "uninstall" => exits.extend([Exit::Unauthorised, Exit::NotFound]),
        "context add" => exits.extend(connection_exits.into_iter().chain([Exit::Conflict])),
        "cp" | "node add" | "volume rename" | "standby switchover" | "standby promote" => {
            exits.extend(connection_exits.into_iter().chain(lookup_exits).chain(change_exits))
        }
        "rebalance" | "secrets generate" | "bans add" | "bans rm" => {
            exits.extend(connection_exits.into_iter().chain(change_exits))
        }
        "secrets set" | "secrets restore" => exits
            .extend(connection_exits.iter().chain(&lookup_exits).chain(&change_exits).chain(&rollout_exits).copied()),
        "operation ls" | "bans ls" => {
            exits.extend(connection_exits.into_iter().chain(lookup_exits).chain([Exit::NoQuorum]))
        }
        "operation watch" | "operation cancel" => {
            exits.extend(connection_exits.into_iter().chain(lookup_exits).chain(change_exits))
        }
        "backup recover" | "backup restore" => {
            exits.extend(connection_exits.into_iter().chain(lookup_exits).chain(change_exits).chain([Exit::Degraded]))
        }
        "context rename" => exits.extend([Exit::NotFound, Exit::Conflict]),
        "context use" | "context list" | "context rm" => exits.extend(lookup_exits),
        "plan" => {
            exits.extend(connection_exits.iter().chain(&lookup_exits).copied().chain([Exit::Changes, Exit::Conflict]))
        }
        "deploy" | "volume move" | "volume use" | "env create" | "up" | "redeploy" | "restart" | "scale"
        | "rollback" | "promote" | "start" | "webhooks test" | "webhooks watch" => {
            exits.extend(
                connection_exits.iter().chain(&lookup_exits).chain(&change_exits).chain(&rollout_exits).copied(),
            );
        }
        "stop" | "rm" | "env rm" | "down" | "run" | "job run" | "secrets rm" | "secrets import" | "secrets rotate"
        | "token create" | "token revoke" | "webhooks add" | "webhooks confirm" | "webhooks rm"
        | "webhooks statuses" | "certs retry" | "volume rm" | "drain" | "undrain" | "node rm" | "dataplane off"
        | "dataplane on" | "backup create" | "backup drill" | "backup repair" | "backup key" | "maintenance on"
        | "maintenance off" | "domain add" | "domain rm" => {
            exits.extend(connection_exits.iter().chain(&lookup_exits).chain(&change_exits).copied())
        }
        "status" | "ps" | "top" | "ls" | "nodes" | "why" | "ask" | "history" | "events" | "logs" | "job ls"
        | "job logs" | "job history" | "env list" | "secrets list" | "token list" | "certs" | "webhooks list"
        | "volume ls" | "backup list" | "export" | "domain ls" => {
            exits.extend(connection_exits.iter().chain(&lookup_exits).copied().chain([Exit::NoQuorum]))
        }
        _ => exits.extend(connection_exits.iter().chain(&lookup_exits).copied()),
    }

    exits.push(Exit::Interrupted);
    exits.stable_sort();
    exits
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_visible_command_is_in_exactly_one_group() {
        let tree = super::super::command();
        let visible = tree.get_subcommands().filter(|command| !command.is_hide_set());
        let mut visible: Vec<&str> = visible.map(clap::Command::get_name).collect();
        let mut grouped: Vec<&str> = GROUPS.iter().flat_map(|(_, names)| names.iter().copied()).collect();
        visible.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, visible);
    }

    #[test]
    fn the_summary_names_every_command_on_one_screen() {
        let help = super::super::command().render_long_help().to_string();
        assert!(help.lines().count() <= 36 && help.lines().all(|line| line.len() <= 80), "{help}");

        let described: Vec<&str> = help.lines().skip(5).filter_map(|line| line.split_whitespace().next()).collect();
        assert!(described.starts_with(&COMMON_COMMANDS), "{help}");
        for name in GROUPS.iter().flat_map(|(_, names)| *names) {
            assert!(help.split_whitespace().any(|word| word == *name), "{name}");
        }
    }

    #[test]
    fn the_complete_help_lists_each_command_on_one_line_of_80_columns() {
        let help = with_complete_help(super::super::command()).render_help().to_string();
        for (heading, names) in GROUPS {
            let (_, rest) = help.split_once(&format!("\n{heading} Commands:\n")).expect(heading);
            let lines: Vec<&str> = rest.lines().take_while(|line| !line.is_empty()).collect();
            let listed: Vec<&str> = lines.iter().filter_map(|line| line.split_whitespace().next()).collect();
            assert_eq!(listed, *names);
            assert!(lines.iter().all(|line| line.len() <= 80), "{lines:#?}");
        }
    }
}
