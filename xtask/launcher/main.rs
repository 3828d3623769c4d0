//! Builds and runs xtask. The alias `cargo xtask` runs this program, which has no dependencies.
//!
//! `cargo run --package xtask` would build xtask's dependencies with fewer features than the tests need, and the tests
//! would then build them again. Selecting the workspace and any test gives them their final features.

use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Command, ExitCode, Stdio};
use std::{env, io};

fn main() -> ExitCode {
    launch().unwrap_or_else(|error| {
        eprintln!("error: cannot run xtask: {error}");
        ExitCode::FAILURE
    })
}

/// Returns only if xtask did not start.
fn launch() -> io::Result<ExitCode> {
    let xtask = env::current_exe()?.with_file_name("xtask");
    let own_directory = env::var_os("CARGO_MANIFEST_DIR").unwrap_or_else(|| env!("CARGO_MANIFEST_DIR").into());
    let xtask_directory = Path::new(&own_directory).parent().expect("the launcher is in xtask's directory");

    let mut build = Command::new(env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    build.args(["build", "--workspace", "--bin", "xtask", "--test", "workflow_tasks"]).stdin(Stdio::null());
    // Only the first build takes long enough to show its progress.
    if xtask.exists() {
        build.arg("--quiet");
    }
    if !build.env("CARGO_MANIFEST_DIR", xtask_directory).status()?.success() {
        return Ok(ExitCode::FAILURE);
    }

    let mut task = Command::new(xtask);
    task.args(env::args_os().skip(1)).env("CARGO_MANIFEST_DIR", xtask_directory);
    // Orca ignores the user's Docker context, so the `docker` commands of the tests must ignore it too.
    task.env("DOCKER_CONTEXT", "default");
    Err(task.exec())
}
