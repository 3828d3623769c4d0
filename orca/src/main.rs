//! The `orca` binary: the client, the server process and the commands that manage a node on this machine. A node
//! needs Linux, so on another system the binary is the client alone.

#![cfg_attr(not(test), warn(clippy::disallowed_methods, clippy::disallowed_types))]

#[cfg(target_os = "linux")]
mod commands;
#[cfg(target_os = "linux")]
mod daemon;
#[cfg(target_os = "linux")]
mod host;

use std::process::ExitCode;

#[cfg(not(target_os = "linux"))]
fn main() -> ExitCode {
    orca_client::main(&orca_client::host::NoHost)
}

#[cfg(target_os = "linux")]
fn main() -> ExitCode {
    use orca_client::log;
    use orca_client::options::LogFormat;

    let first_argument = std::env::args_os().nth(1);

    // A server starts the internal entry points as subprocesses. They are not part of the command-line interface.
    match first_argument.as_ref().and_then(|argument| argument.to_str()) {
        Some(orca_wasm::COMPILER_ARGUMENT) => orca_wasm::compile_modules(),
        Some(orca_control::reader::READER_ARGUMENT) => orca_control::reader::read_checkout(),
        Some(orca_backup::WORKER_ARGUMENT) => orca_backup::run_worker(),
        Some(orca_agent::docker::GUARD_ARGUMENT) => orca_agent::docker::guard(),
        Some(daemon::reload::ARGUMENT) => daemon::reload::run(),
        Some(daemon::isolation::ARGUMENT) => daemon::isolation::run_command(),
        Some(orca_client::host::recovery::STEP_ARGUMENT) => commands::recovery_step::run(),
        Some(orca_agent::update::guard::GUARD_ARGUMENT) => {
            log::init_for_server(LogFormat::Text, tracing::Level::INFO);
            orca_agent::update::guard::run()
        }
        _ => orca_client::main(&host::LinuxHost),
    }
}
