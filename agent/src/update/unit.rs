//! The systemd units of an update: the one that runs Orca, and the temporary one that runs the guard.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use super::store::{Store, UpdateError, path_error, sync};

/// The internal argument that starts the guard.
pub const GUARD_ARGUMENT: &str = "--guard-update";
const UNIT_NAMES: [&str; 2] = ["orca", "orca-agent"];
const GUARD_UNIT: &str = "orca-update.service";
const UNIT_DIRECTORY: &str = "/etc/systemd/system";

/// The unit that runs this process.
#[derive(Debug)]
pub struct OwnUnit {
    pub name: String,
    pub program: PathBuf,
}

pub fn own_unit() -> Result<OwnUnit, UpdateError> {
    let name =
        std::env::var_os("INVOCATION_ID").and_then(|_| UNIT_NAMES.into_iter().find(|name| runs_this_process(name)));
    let name = name.ok_or_else(|| unsupported_error("Orca does not run under its systemd unit"))?;
    if !rustix::process::geteuid().is_root() || property(name, "CanReload")? != "yes" {
        return Err(unsupported_error("its systemd unit is outdated"));
    }

    // `current_exe` would name a deleted file after a failed reload, whereas a reload preserves the first argument.
    let program = PathBuf::from(std::env::args_os().next().unwrap_or_default());
    // One of the two names is an alias, under which the journal has no entries.
    let name = property(name, "Id")?;
    Ok(OwnUnit { name, program: fs::canonicalize(&program).map_err(path_error("resolve", &program))? })
}

fn unsupported_error(cause: &str) -> UpdateError {
    UpdateError::Failed(format!("{cause}; run `sudo orca install-service` there, or upgrade the node manually"))
}

/// Installs and starts the guard's unit. The unit is enabled, so that the guard also runs after a reboot.
pub fn start_guard(store: &Store, binary: &Path) -> Result<(), UpdateError> {
    // The unit runs a link, because the path of the binary might need quoting.
    let link = store.directory.join("guard");
    // If it exists and cannot be removed, the next call fails.
    let _ = fs::remove_file(&link);
    symlink(binary, &link).map_err(path_error("create", &link))?;

    let text = format!(
        "# Written by `orca update`, and removed when the update is over.\n\n\
         [Unit]\nDescription=Orca rolls back a failed update\nStartLimitIntervalSec=0\n\n\
         [Service]\nExecStart={} {GUARD_ARGUMENT}\nRestart=on-failure\nRestartSec=2s\n\n\
         [Install]\nWantedBy=multi-user.target\n",
        link.display()
    );
    let file = Path::new(UNIT_DIRECTORY).join(GUARD_UNIT);
    fs::write(&file, text).map_err(path_error("write", &file))?;

    systemctl(&["enable", GUARD_UNIT])?;
    sync(&file)?;
    sync(&Path::new(UNIT_DIRECTORY).join("multi-user.target.wants"))?;
    systemctl(&["restart", GUARD_UNIT]).map(drop)
}

pub fn stop_guard() -> Result<(), UpdateError> {
    if Path::new(UNIT_DIRECTORY).join(GUARD_UNIT).exists() {
        systemctl(&["stop", GUARD_UNIT])?;
    }
    Ok(())
}

/// Removes the guard's unit without stopping the guard.
pub fn remove_guard() -> Result<(), UpdateError> {
    let file = Path::new(UNIT_DIRECTORY).join(GUARD_UNIT);
    if !file.exists() {
        return Ok(());
    }

    systemctl(&["disable", "--no-reload", GUARD_UNIT])?;
    fs::remove_file(&file).map_err(path_error("remove", &file))?;
    // The unit must not outlast its binary, which is deleted next.
    sync(Path::new(UNIT_DIRECTORY))?;
    systemctl(&["daemon-reload"]).map(drop)
}

pub fn property(unit: &str, name: &str) -> Result<String, UpdateError> {
    systemctl(&["show", "--value", "--property", name, unit])
}

pub fn systemctl(arguments: &[&str]) -> Result<String, UpdateError> {
    run(Command::new("systemctl").args(arguments).stdin(Stdio::null()))
}

/// Runs a command and returns its standard output.
pub fn run(command: &mut Command) -> Result<String, UpdateError> {
    let program = PathBuf::from(command.get_program());
    // systemd would attribute the child's notifications to the server.
    let output = command.env_remove("NOTIFY_SOCKET").output().map_err(path_error("run", &program))?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned());
    }

    let stderr = String::from_utf8_lossy(&output.stderr);
    let message = stderr.lines().find(|line| !line.trim().is_empty());
    Err(UpdateError::Failed(message.map_or_else(|| output.status.to_string(), str::to_owned)))
}

fn runs_this_process(unit: &str) -> bool {
    property(unit, "MainPID").is_ok_and(|pid| pid == std::process::id().to_string())
}
