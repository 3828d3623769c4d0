//! Adds `-p` to the commands that take a service and have no such option of their own. Its value is part of the
//! session, which resolves all service names. Every argument that names a project also accepts `project/`.

use std::any::TypeId;

use clap::{Arg, ArgMatches, Command, value_parser};
use orca_model::id::Label;

use crate::options::parse_project;

const ID: &str = "selected_project";

const COMMANDS: &[&str] = &[
    "backup create",
    "backup drill",
    "backup list",
    "backup restore",
    "cp",
    "domain add",
    "domain ls",
    "domain rm",
    "down",
    "exec",
    "export",
    "history",
    "job history",
    "job logs",
    "job run",
    "maintenance off",
    "maintenance on",
    "promote",
    "proxy",
    "ps",
    "redeploy",
    "restart",
    "rm",
    "rollback",
    "run",
    "scale",
    "standby promote",
    "standby switchover",
    "start",
    "status",
    "stop",
    "top",
    "volume move",
    "volume rename",
    "volume rm",
    "volume use",
    "webhooks add",
    "why",
];

/// Adds the option to the command at `path` and to the commands below it.
pub fn add(command: Command, path: &str) -> Command {
    let command = if COMMANDS.contains(&path) { command.arg(option(path)) } else { command };
    let command = command.mut_args(|argument| match names_project(&argument) {
        true => argument.value_parser(parse_project),
        false => argument,
    });
    command.mut_subcommands(|subcommand| {
        let path = super::help::subcommand_path(path, subcommand.get_name());
        add(subcommand, &path)
    })
}

fn names_project(argument: &Arg) -> bool {
    argument.get_value_names().is_some_and(|names| names == ["PROJECT"])
        && argument.get_value_parser().type_id() == TypeId::of::<Label>()
}

fn option(path: &str) -> Arg {
    let option = Arg::new(ID)
        .short('p')
        .long("project")
        .alias("project-name")
        .value_name("PROJECT")
        .value_parser(value_parser!(Label))
        .help("Project to use instead of that of the current directory");

    // The option is refused where it would have no effect.
    match path {
        "down" => option.conflicts_with("project"),
        "backup restore" => option.conflicts_with_all(["state", "lost_node"]),
        "webhooks add" => option.conflicts_with_all(["infra", "previews"]),
        "backup create" | "backup drill" | "backup list" => option.requires("service"),
        _ => option,
    }
}

/// The value of the option, if the command has it.
pub fn value(matches: &ArgMatches) -> Option<Label> {
    match matches.subcommand() {
        Some((_, subcommand)) => value(subcommand),
        None => matches.try_get_one::<Label>(ID).ok().flatten().cloned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_listed_command_exists_and_has_the_option() {
        let tree = super::super::command();
        for path in COMMANDS {
            let command = path.split(' ').fold(&tree, |command, name| command.find_subcommand(name).expect(path));
            assert!(command.get_arguments().any(|argument| argument.get_id() == ID), "{path}");
        }
    }

    #[test]
    fn a_project_may_end_with_a_slash() {
        for line in ["orca down shop/", "orca stop -p shop/", "orca secrets list -p shop/", "orca df -p shop/"] {
            assert!(super::super::command().try_get_matches_from(line.split(' ')).is_ok(), "{line}");
        }
    }

    #[test]
    fn other_options_of_the_same_name_keep_their_meaning() {
        for (line, expected) in [
            ("orca stop -p shop", Some("shop")),
            ("orca job logs report --project shop", Some("shop")),
            ("orca exec -p shop db psql -p 5432", Some("shop")),
            ("orca webhooks add myorg/api api -p shop", Some("shop")),
            ("orca volume use copy-ce61ea59 -p shop", Some("shop")),
            ("orca backup restore --volume data -p shop", Some("shop")),
            ("orca exec db psql -p 5432", None),
            ("orca secrets list -p shop", None),
        ] {
            let matches = super::super::command().try_get_matches_from(line.split(' ')).unwrap();
            assert_eq!(value(&matches).as_ref().map(Label::as_str), expected, "{line}");
        }
    }
}
