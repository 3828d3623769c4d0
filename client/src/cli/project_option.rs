//! Adds `-p` to the commands that take a service or list something of a project, and have no such option of their own. Its value is part of the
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
    "certs",
    "cp",
    "domain add",
    "domain ls",
    "domain rm",
    "down",
    "env list",
    "exec",
    "export",
    "history",
    "job history",
    "job logs",
    "job ls",
    "job run",
    "maintenance off",
    "maintenance on",
    "operation ls",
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
    "volume ls",
    "volume move",
    "volume rename",
    "volume rm",
    "volume use",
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
        "down" => option.conflicts_with("projects"),
        "backup restore" => option.conflicts_with_all(["state", "lost_node"]),
        "backup create" | "backup drill" | "backup list" => option.requires("service"),
        "certs" | "domain ls" | "env list" | "job ls" | "operation ls" | "volume ls" => {
            option.help("Show only this project")
        }
        _ => option,
    }
}

/// The value of the option, if the command has it.
pub fn value(matches: &ArgMatches) -> Option<Label> {
    let own = matches.try_get_one::<Label>(ID).ok().flatten().cloned();
    own.or_else(|| value(matches.subcommand()?.1))
}

#[cfg(test)]
mod tests {
    use clap::ArgAction;
    use orca_model::collections::StableSort as _;

    use super::*;
    use crate::options::ServiceArg;

    #[test]
    fn every_listed_command_exists_and_has_the_option() {
        let tree = super::super::command();
        for path in COMMANDS {
            let command = path.split(' ').fold(&tree, |command, name| command.find_subcommand(name).expect(path));
            assert!(command.get_arguments().any(|argument| argument.get_id() == ID), "{path}");
        }
    }

    /// The commands that take exactly one name, because they open one session, pass one result or option to it, or take
    /// further arguments.
    const WITH_ONE_NAME: &[&str] = &[
        "backup create",
        "backup drill",
        "backup list",
        "backup restore",
        "domain add",
        "domain rm",
        "events",
        "exec",
        "export",
        "job history",
        "job logs",
        "job run",
        "promote",
        "proxy",
        "rollback",
        "run",
        "scale",
        "standby promote",
        "standby switchover",
    ];
    /// The lists whose rows do not belong to one project.
    const LISTS_OF_THE_CLUSTER: &[&str] = &["ls", "bans ls", "context list", "token list", "webhooks list"];

    #[test]
    fn every_command_accepts_names_in_the_same_way() {
        let mut tree = super::super::command();
        tree.build();
        let mut unvisited = vec![(String::new(), &tree)];
        let mut with_one_name = Vec::new();

        while let Some((path, command)) = unvisited.pop() {
            let subcommands = command.get_subcommands();
            unvisited.extend(subcommands.map(|sub| (super::super::help::subcommand_path(&path, sub.get_name()), sub)));

            let names = command.get_positionals().find(|arg| arg.get_value_names().is_some_and(|is| is == ["SERVICE"]));
            let is_list = ["ls", "list"].contains(&command.get_name()) && !LISTS_OF_THE_CLUSTER.contains(&&*path);
            if names.is_some() || is_list {
                assert!(command.get_arguments().any(|arg| arg.get_short() == Some('p')), "`{path}` lacks -p");
            }

            // The argument of `webhooks add` may also be the name of the webhook.
            let Some(names) = names.filter(|_| path != "webhooks add") else { continue };
            assert!(names.get_value_parser().type_id() == TypeId::of::<ServiceArg>(), "`{path}` parses its own names");
            if !matches!(names.get_action(), ArgAction::Append) {
                with_one_name.push(path);
            }
        }

        with_one_name.stable_sort();
        assert_eq!(with_one_name, WITH_ONE_NAME);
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
