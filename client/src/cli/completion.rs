//! Responds to the script of `orca completions`. clap completes commands, flags and paths. An argument that names an
//! object is recognized by its placeholder, such as `SERVICE`, so a new command needs no entry here.

use std::ffi::{OsStr, OsString};

use clap::{Arg, ArgMatches, Command, ValueHint};
use clap_complete::{ArgValueCompleter, CompleteEnv, CompletionCandidate};
use orca_model::id::Label;

use super::help::subcommand_path;
use super::project_option;
use crate::commands::client::completions::SHELL_VARIABLE;
use crate::commands::client::completions::names::{NameKind, NameSource};
use crate::commands::security::secrets::SecretScopeArgs;
use crate::host::Host;
use crate::options::GlobalOptions;

/// Prints the completions and exits, if a shell has asked for them. No other thread may be running.
pub fn respond(host: &dyn Host) {
    let command_tree = || {
        // The script passes the command line after `--`.
        let words: Vec<OsString> = std::env::args_os().skip(2).collect();
        let mut source = name_source(&words);
        source.global.locate_server = host.server_locator();

        let tree = add_completers(super::command(), "", &source);
        if words.iter().any(|word| word.is_empty()) { hide_flags(tree) } else { tree }
    };
    CompleteEnv::with_factory(command_tree).var(SHELL_VARIABLE).complete();
}

fn name_source(words: &[OsString]) -> NameSource {
    let typed = words.iter().filter(|word| !word.is_empty());
    let matches = super::command().ignore_errors(true).try_get_matches_from(typed).unwrap_or_default();
    let project = project_option::value(&matches).or_else(|| option::<Label>(&matches, "project"));

    NameSource {
        global: GlobalOptions {
            context: option(&matches, "context"),
            selected_project: project.clone(),
            ..GlobalOptions::default()
        },
        secret_scope: SecretScopeArgs {
            project,
            global: option(&matches, "global").unwrap_or_default(),
            settings: option(&matches, "settings").unwrap_or_default(),
        },
    }
}

/// The value of an option of the innermost command, if it has that option.
fn option<T: Clone + Send + Sync + 'static>(matches: &ArgMatches, id: &str) -> Option<T> {
    match matches.subcommand() {
        Some((_, subcommand)) => option(subcommand, id),
        None => matches.try_get_one::<T>(id).ok().flatten().cloned(),
    }
}

fn add_completers(command: Command, path: &str, source: &NameSource) -> Command {
    let command = command.mut_args(|argument| match name_kinds(path, &argument) {
        [] if path == "cp" && argument.is_positional() => argument.value_hint(ValueHint::AnyPath),
        [] => argument,
        kinds => {
            let source = source.clone();
            argument.add(ArgValueCompleter::new(move |word: &OsStr| {
                // clap also asks for the values of a positional argument when a flag is typed in its place.
                let word = word.to_str().filter(|word| !word.starts_with('-'));
                let names = word.map(|word| source.complete(kinds, word)).unwrap_or_default();
                names.into_iter().map(CompletionCandidate::new).collect::<Vec<_>>()
            }))
        }
    });

    command.mut_subcommands(|subcommand| {
        let path = subcommand_path(path, subcommand.get_name());
        add_completers(subcommand, &path, source)
    })
}

/// The kinds of existing objects that an argument of the command at `path` can name.
fn name_kinds(path: &str, argument: &Arg) -> &'static [NameKind] {
    let placeholder = argument.get_value_names().and_then(<[_]>::first).map_or("", |name| name.as_str());
    match (path, placeholder) {
        (_, "SERVICE") => &[NameKind::Service],
        (_, "PROJECT") => &[NameKind::Project],
        (_, "NODE") => &[NameKind::Node],
        (_, "VOLUME") => &[NameKind::Volume],
        (_, "SERVICE_OR_VOLUME") => &[NameKind::Service, NameKind::Volume],
        ("secrets set" | "secrets restore" | "secrets rm", "NAME") => &[NameKind::Secret],
        ("" | "context use" | "context rename" | "context rm", "NAME") => &[NameKind::Context],
        ("df", "NAME") => &[NameKind::Node, NameKind::Project],
        _ => &[],
    }
}

/// For an empty word, dozens of flags would obscure the names.
fn hide_flags(command: Command) -> Command {
    command
        .mut_args(|argument| if argument.is_positional() { argument } else { argument.hide(true) })
        .mut_subcommands(hide_flags)
}
