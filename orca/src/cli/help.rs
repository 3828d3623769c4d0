//! Adds examples, exit codes and environment variables to the help that clap generates.

use clap::ArgAction;

use super::examples::examples;
use crate::exit::Exit;

/// Commands that print no data: `--json` is refused, and not in their help.
pub const WITHOUT_DATA: [&str; 5] = ["server", "join", "exec", "completions", "tui"];

const ENVIRONMENT: &str = "Environment:
  ORCA_CONTEXT     the file with the contexts, instead of ~/.config/orca/contexts.toml
  ORCA_ADDRESS     HOST:PORT of a server, instead of a context's
  ORCA_TOKEN       a token, instead of a context's
  ORCA_UNSEAL_KEY  for a server: the unseal key, instead of a file
  ORCA_ACME_ROOT   for a server: a PEM file with the authority that certifies your own ACME server
  ORCA_LOG         what is logged, such as debug or info,orca_control=trace
  DOCKER_HOST      the Docker engine's socket, unix:///var/run/docker.sock unless it is set
  NO_COLOR         no colours";

pub fn complete(tree: clap::Command) -> clap::Command {
    complete_help(tree.after_help(ENVIRONMENT), "")
}

fn complete_help(command: clap::Command, path: &str) -> clap::Command {
    let names: Vec<String> = command.get_subcommands().map(|leaf| leaf.get_name().to_owned()).collect();
    // One that others are below may do something by itself.
    let command = if examples(path).is_empty() { command } else { command.after_help(after_help(path)) };
    if names.is_empty() {
        return if WITHOUT_DATA.contains(&path) { hide_json(command) } else { command };
    }
    names.into_iter().fold(command, |command, name| {
        let below = if path.is_empty() { name.clone() } else { format!("{path} {name}") };
        command.mut_subcommand(name, |leaf| complete_help(leaf, &below))
    })
}

/// An argument of its own in the place of the one that every command inherits, which cannot be hidden for one of them.
fn hide_json(command: clap::Command) -> clap::Command {
    let refused =
        clap::Arg::new("json").long("json").action(ArgAction::SetTrue).help("Refused: there is no data to print");
    command.arg(refused.hide(true))
}

fn after_help(path: &str) -> String {
    let mut text = String::from("Examples:\n");
    for example in examples(path) {
        text.push_str(&format!("  {example}\n"));
    }
    text.push_str("\nExit codes:\n");
    for exit in exits(path) {
        text.push_str(&format!("  {:>3}  {}\n", exit.code(), exit.meaning()));
    }
    if matches!(path, "exec" | "run" | "job run") {
        text.push_str("  else the command's own\n");
    }
    text
}

/// How a command can end, besides what every command can.
fn exits(path: &str) -> Vec<Exit> {
    let mut exits = vec![Exit::Done, Exit::General, Exit::Input];
    let asks = [Exit::Unauthorised, Exit::Unreachable];
    let names = [Exit::NotFound];
    let changes = [Exit::Conflict, Exit::TimedOut, Exit::NoQuorum];
    let rolls = [Exit::RolledBack, Exit::Degraded];
    match path {
        "init" | "completions" | "version" | "server" | "doctor" => {}
        "generate" => exits.extend(asks),
        "import compose" => exits.push(Exit::Changes),
        "install-service" | "join" | "tui" => exits.extend(asks),
        "uninstall" => exits.extend([Exit::Unauthorised, Exit::NotFound]),
        "context add" => exits.extend(asks.into_iter().chain([Exit::Conflict])),
        "rebalance" => exits.extend(asks.into_iter().chain(changes)),
        "secrets set" => exits.extend(asks.iter().chain(&names).chain(&changes).chain(&rolls).copied()),
        "context use" | "context list" => exits.extend(names),
        "plan" => exits.extend(asks.iter().chain(&names).copied().chain([Exit::Changes, Exit::Conflict])),
        "deploy" | "volume move" | "env create" | "up" | "redeploy" | "restart" | "scale" | "rollback" | "promote"
        | "start" => {
            exits.extend(asks.iter().chain(&names).chain(&changes).chain(&rolls).copied());
        }
        "stop" | "rm" | "env rm" | "down" | "run" | "job run" | "secrets rm" | "secrets import" | "secrets rotate"
        | "token create" | "token revoke" | "webhooks add" | "webhooks rm" | "webhooks test" | "certs retry"
        | "volume rm" | "drain" | "undrain" | "node rm" | "dataplane off" | "dataplane on" | "backup create"
        | "backup restore" | "backup drill" | "backup key" => {
            exits.extend(asks.iter().chain(&names).chain(&changes).copied())
        }
        _ => exits.extend(asks.iter().chain(&names).copied()),
    }
    exits.push(Exit::Interrupted);
    exits.sort();
    exits
}
