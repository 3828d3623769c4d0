//! The command-line client. It parses the command line, sets up logging, runs one command and returns its exit code.
//! The commands that need a node on this machine are delegated to a [`Host`].

#![cfg_attr(not(test), warn(clippy::disallowed_methods, clippy::disallowed_types))]

pub mod build_marker;
mod cli;
pub mod commands;
pub mod context;
pub mod exit;
pub mod files;
pub mod host;
pub mod log;
pub mod options;
pub mod output;
mod public_address;
mod release_source;
pub mod scope;
pub mod session;
pub mod shell;
pub mod signals;
pub mod ssh;
mod stale;
pub mod time;

use std::ffi::OsString;
use std::process::ExitCode;

use clap::FromArgMatches as _;

use self::cli::{Cli, Command, completion, dispatch, help, hints, project_option, spelling};
use self::exit::{Exit, Failure};
use self::host::Host;
use self::options::{GlobalOptions, StaleMarker};
use self::output::Output;
use self::stale::StalePolicy;

pub fn main(host: &dyn Host) -> ExitCode {
    std::hint::black_box(build_marker::VERSION);

    completion::respond(host);

    let arguments: Vec<OsString> = std::env::args_os().collect();
    let mut command_tree = match arguments.as_slice() {
        [_, word] if word == "help" => help::with_complete_help(cli::command()),
        _ => cli::command(),
    };
    let arguments = spelling::normalize(arguments, &command_tree);
    let matches = match command_tree.try_get_matches_from_mut(&arguments) {
        Ok(matches) => matches,
        Err(error) => return report_usage_error(&error, &arguments, &command_tree),
    };
    let mut cli = Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
    cli.global.selected_project = project_option::value(&matches);
    // A server runs for a long time, and does not need the definitions and help texts of all commands.
    drop((matches, arguments, command_tree));

    let policy = StalePolicy::of(&cli.command);
    cli.global.stale = (policy != StalePolicy::Refuse).then(StaleMarker::default);
    cli.global.locate_server = host.server_locator();
    let output = Output::new(&cli.global);

    let result = if cli.global.json && !cli.command.supports_json() {
        Err(Failure::invalid_input("this command has no JSON output").with_fix("run it without --json"))
    } else {
        run(cli, host, &output)
    };

    output.warn_if_stale();
    let result = if output.staleness().is_some() { policy.apply_to_result(result) } else { result };
    match result {
        Ok(code) => code,
        Err(failure) => {
            output.print_failure(&failure);
            failure.exit.into()
        }
    }
}

/// Reports a usage error, with a specific hint if there is one and with clap's message otherwise.
fn report_usage_error(error: &clap::Error, arguments: &[OsString], command_tree: &clap::Command) -> ExitCode {
    let arguments: Vec<String> = arguments.iter().map(|word| word.to_string_lossy().into_owned()).collect();
    let json = arguments.iter().take_while(|word| *word != "--").any(|word| word == "--json");
    let failure = match hints::explain_usage_error(error, &arguments, command_tree) {
        Some(failure) => failure,
        None if json && error.use_stderr() => Failure::invalid_input(error.to_string().trim_end()),
        None => error.exit(),
    };
    let global = GlobalOptions { json, ..GlobalOptions::default() };

    Output::new(&global).print_failure(&failure);
    failure.exit.into()
}

fn run(cli: Cli, host: &dyn Host, output: &Output) -> Result<ExitCode, Failure> {
    let command = match cli.command {
        Command::Server(command) => return host.serve(command, &cli.global, output),
        Command::Client(command) => command,
    };

    log::init_for_command(output.verbose);
    // One thread is enough and starts faster. A client waits for one response at a time.
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| Failure::from_error(Exit::General, &error))?;

    let result = runtime.block_on(dispatch::run(command, host, &cli.global, output));
    runtime.block_on(session::announce_closed_connections());

    // A thread may be reading the terminal, and cannot be interrupted.
    runtime.shutdown_background();
    result
}
