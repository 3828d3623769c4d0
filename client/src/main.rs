//! The client alone, for a machine that runs no node.

use std::process::ExitCode;

use orca_client::host::NoHost;

fn main() -> ExitCode {
    orca_client::main(&NoHost)
}
