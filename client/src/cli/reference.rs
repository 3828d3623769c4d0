//! Generates `docs/reference/cli.md` from the command tree. The test fails if the file is out of date; run it with
//! `UPDATE_EXPECT=1` to rewrite the file.

use clap::{Arg, Command};

use super::help::{
    COMMANDS_WITH_PROCESS_EXIT_CODE, COMMANDS_WITHOUT_JSON, ENVIRONMENT, GROUPS, exit_codes, is_runnable,
    shown_examples, subcommand_path,
};
use crate::exit::Exit;

const INTRODUCTION: &str = "# CLI reference

This page is generated from `orca help`. To update it, run `UPDATE_EXPECT=1 cargo test -p orca-client cli::reference`.

";

const SPELLINGS: &str = "
## Alternative spellings

| Spelling | Also accepted |
|---|---|
| `ls`, `list` | Either, also after `node`, `certs` and `project` |
| `rm`, `token revoke` | `rm`, `remove`, `delete` |
| `create`, `add` | Either, or `new` |
| `secrets`, `volume` and other objects | The singular or the plural. A plural alone lists the objects: `orca volumes` |
| `env` | `preview` |
| `drain`, `undrain` | `node drain`, `node undrain` |
| `--tail`, `--last` | Either |
| `--expires`, `--ttl` | Either |
| `orca COMMAND --help` | `orca help COMMAND` |
";

fn reference(tree: &Command) -> String {
    let find = |name: &str| tree.find_subcommand(name).expect(name);
    let mut text = format!("{INTRODUCTION}| Group | Commands |\n|---|---|\n");
    for (heading, names) in GROUPS {
        let links: Vec<String> = names.iter().map(|name| format!("[{name}](#orca-{name})")).collect();
        text.push_str(&format!("| {heading} | {} |\n", links.join(", ")));
    }

    text.push_str("\n## Global options\n");
    text.push_str(&table(tree.get_arguments().filter(|arg| arg.is_global_set())));

    text.push_str(SPELLINGS);

    text.push_str("\n## Environment variables\n\n| Variable | Description |\n|---|---|\n");
    for (name, description) in ENVIRONMENT {
        text.push_str(&format!("| `{name}` | {description} |\n"));
    }

    text.push_str("\n## Exit codes\n\n| Code | Meaning |\n|---|---|\n");
    for exit in Exit::ALL {
        text.push_str(&format!("| {} | {} |\n", exit.code(), exit.description()));
    }

    for (heading, names) in GROUPS {
        text.push_str(&format!("\n## {heading} commands\n"));
        for name in *names {
            text.push_str(&section(find(name), name, find("server")));
        }
    }

    text
}

/// The section of a command, followed by the sections of its subcommands.
fn section(command: &Command, path: &str, server: &Command) -> String {
    let level = if path.contains(' ') { "####" } else { "###" };
    let description = command.get_long_about().or(command.get_about()).expect(path).to_string();
    let mut text = format!("\n{level} orca {path}\n\n{}.\n", description.trim_end_matches('.').replace("\n\n", ". "));
    if is_runnable(command) {
        text.push_str(&details(command, path, server));
    }
    for subcommand in command.get_subcommands().filter(|subcommand| !subcommand.is_hide_set()) {
        text.push_str(&section(subcommand, &subcommand_path(path, subcommand.get_name()), server));
    }
    text
}

fn details(command: &Command, path: &str, server: &Command) -> String {
    let usage = command.clone().render_usage().to_string();
    let mut text = format!("\n```text\n{usage}\n\n{}\n```\n", shown_examples(command, path).join("\n"));

    // Several commands accept all options of `server`. These are listed only once.
    let extends_server = path != "server" && own_arguments(server).all(|arg| has_argument(command, arg));
    text.push_str(&table(own_arguments(command).filter(|arg| !(extends_server && has_argument(server, arg)))));
    text.push('\n');

    if extends_server {
        text.push_str("Also accepts the options of [orca server](#orca-server). ");
    }
    if COMMANDS_WITHOUT_JSON.contains(&path) {
        text.push_str("Does not support `--json`. ");
    }

    let codes: Vec<String> = exit_codes(path).iter().map(|exit| exit.code().to_string()).collect();
    let other = if COMMANDS_WITH_PROCESS_EXIT_CODE.contains(&path) { ", or the exit code of the process" } else { "" };
    text.push_str(&format!("Exit codes: {}{other}.\n", codes.join(", ")));
    text
}

fn has_argument(command: &Command, arg: &Arg) -> bool {
    own_arguments(command).any(|candidate| candidate.get_id() == arg.get_id())
}

fn own_arguments(command: &Command) -> impl Iterator<Item = &Arg> {
    command.get_arguments().filter(|arg| !arg.is_global_set() && !arg.is_hide_set() && arg.get_id() != "help")
}

/// A table with one row per argument, or nothing if there are no arguments.
fn table<'a>(arguments: impl Iterator<Item = &'a Arg>) -> String {
    let rows: String = arguments.map(row).collect();
    if rows.is_empty() { rows } else { format!("\n| Argument | Description |\n|---|---|\n{rows}") }
}

fn row(arg: &Arg) -> String {
    let short = arg.get_short().map(|short| format!("-{short}, ")).unwrap_or_default();
    let mut description = arg.get_help().map(ToString::to_string).unwrap_or_default();
    if arg.get_action().takes_values() {
        let values: Vec<String> = arg.get_possible_values().iter().map(|value| value.get_name().to_owned()).collect();
        if !values.is_empty() {
            description.push_str(&format!(" [values: {}]", values.join(", ")));
        }
        if let Some(default) = arg.get_default_values().first() {
            description.push_str(&format!(" [default: {}]", default.to_string_lossy()));
        }
    }
    format!("| `{short}{arg}` | {} |\n", description.replace('|', "\\|"))
}

#[test]
fn the_cli_reference_is_up_to_date() {
    let mut tree = super::command();
    tree.build();
    expect_test::expect_file![concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference/cli.md")]
        .assert_eq(&reference(&tree));
}
