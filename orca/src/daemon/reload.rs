//! `systemctl reload`: the unit's `ExecReload=` runs the binary on disk, which starts a new server process (the
//! successor) to take over from the main process, and exits when the successor serves.
//!
//! The main process stops its agent and control plane as soon as a successor requests a handover. If the successor then
//! fails, a process of the previous binary takes over in its place, so that a failed reload leaves a complete node.

use std::ffi::{OsStr, OsString};
use std::io::{self, Read as _};
use std::os::fd::AsRawFd as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::time::{Duration, Instant};
use std::{env, fs, thread};

use clap::{Args as _, FromArgMatches as _};
use orca_client::exit::{Exit, Failure};
use orca_client::host::ServerArgs;
use orca_client::options::GlobalOptions;
use orca_client::output::Output;
use rustix::process::{Pid, Signal, kill_process, test_kill_process};

use super::addresses::check_mesh_port;
use super::supervisor::ControlPlaneState;
use super::{data_dir, general_failure};
use crate::daemon::handover::HandoverListener;
use crate::daemon::systemd;

/// An internal argument, followed by MAINPID and a marker file that is created on success. The unit's next command removes
/// the file, and so fails if the file on disk is some other program that exits with 0.
pub const ARGUMENT: &str = "--reload-service";
/// Set for a successor: [`ROLE_NEW`] or [`ROLE_PREVIOUS`].
const ROLE_VARIABLE: &str = "ORCA_RELOAD";
const ROLE_NEW: &str = "new";
const ROLE_PREVIOUS: &str = "previous";
/// A successor may have to compile all modules. The unit's `TimeoutStartSec` covers two of them.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(80);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The unit's main process.
struct MainProcess {
    /// Its directory in `/proc`.
    proc: PathBuf,
    /// The command line of a successor, beginning with the program's name.
    command_line: Vec<OsString>,
    /// systemd passes it to `ExecStart=` only.
    watchdog: Option<OsString>,
    handover_socket: PathBuf,
}

pub fn run() -> ExitCode {
    match reload(&env::args_os().skip(2).collect::<Vec<_>>()) {
        Ok(()) => Exit::Success.into(),
        Err(failure) => {
            Output::new(&GlobalOptions::default()).print_failure(&failure);
            failure.exit.into()
        }
    }
}

/// A process that was started through `/proc/PID/exe` would be listed as `exe`.
pub(super) fn set_process_name() {
    if env::var_os(ROLE_VARIABLE).is_some_and(|role| role == ROLE_PREVIOUS) {
        // Only `ps` depends on it.
        let _ = rustix::thread::set_name(c"orca");
    }
}

/// A new binary that cannot open the control plane must not replace the running one.
pub(super) fn check_control_plane(state: &ControlPlaneState) -> Result<(), Failure> {
    match state {
        ControlPlaneState::Failed { reason } if env::var_os(ROLE_VARIABLE).is_some_and(|role| role == ROLE_NEW) => {
            Err(Failure::general("the new binary cannot open the control plane").with_cause(reason))
        }
        ControlPlaneState::Opening | ControlPlaneState::Open | ControlPlaneState::Failed { .. } => Ok(()),
    }
}

fn reload(arguments: &[OsString]) -> Result<(), Failure> {
    let [pid, marker] = arguments else { return Err(usage_failure()) };
    let main = MainProcess::inspect(pid.to_str().and_then(|pid| pid.parse().ok()).ok_or_else(usage_failure)?)?;

    let Err(error) = main.replace(&env::current_exe().map_err(|error| general_failure(&error))?, ROLE_NEW) else {
        return fs::write(marker, "").map_err(|error| general_failure(&error));
    };

    let failure = Failure::general("the binary on disk did not take over").with_cause(error.to_string());
    Err(match main.replace(&main.proc.join("exe"), ROLE_PREVIOUS) {
        Ok(()) => {
            failure.with_cause("the previous binary keeps serving").with_fix("find the cause with `journalctl -u orca`")
        }
        Err(error) => failure
            .with_cause(format!("the previous binary did not take over either: {error}"))
            .with_fix("find the cause with `journalctl -u orca`, then run `systemctl restart orca`"),
    })
}

fn usage_failure() -> Failure {
    Failure::invalid_input(format!("{ARGUMENT} is for the systemd unit")).with_fix("run `systemctl reload orca`")
}

impl MainProcess {
    /// The successor gets the arguments of the running process: a drop-in may have replaced those of the unit file.
    fn inspect(pid: u32) -> Result<MainProcess, Failure> {
        let proc = PathBuf::from(format!("/proc/{pid}"));
        let mut command_line = read_process_file(pid, "cmdline")?;
        let args = server_args(&command_line).ok_or_else(|| {
            Failure::general(format!(
                "the command line of process {pid} is not an `orca server` that this binary accepts"
            ))
            .with_fix("run `systemctl restart orca` instead")
        })?;
        if !args.take_over {
            command_line.push("--take-over".into());
        }

        let data_dir = args.data_dir.clone().map_or_else(data_dir::default_data_dir, Ok)?;
        check_mesh_port(data_dir::listen_address(&args, &data_dir))?;

        let watchdog = find_variable(&read_process_file(pid, "environ")?, systemd::WATCHDOG_VARIABLE);

        Ok(MainProcess { proc, command_line, watchdog, handover_socket: HandoverListener::path(&data_dir) })
    }

    /// Starts a successor and waits until it serves. Every release replaces the handover socket at that moment.
    fn replace(&self, program: &Path, role: &str) -> io::Result<()> {
        let initial_inode = self
            .socket_inode()
            .map_err(|error| io::Error::other(format!("{}: {error}", self.handover_socket.display())))?;

        let mut command = Command::new(program);
        command.arg0(&self.command_line[0]).args(&self.command_line[1..]).env(ROLE_VARIABLE, role);
        command.envs(self.watchdog.iter().map(|value| (systemd::WATCHDOG_VARIABLE, value)));
        let successor = spawn_orphan(command)?;

        let started = Instant::now();
        while self.socket_inode().is_ok_and(|inode| inode == initial_inode) {
            if test_kill_process(successor).is_err() {
                return Err(io::Error::other("the process exited before it started serving"));
            }
            if started.elapsed() > HANDOVER_TIMEOUT {
                kill_process(successor, Signal::KILL)?;
                return Err(io::Error::other(format!(
                    "the process did not start serving within {} s",
                    HANDOVER_TIMEOUT.as_secs()
                )));
            }
            thread::sleep(POLL_INTERVAL);
        }

        systemd::notify_main_pid(successor);
        Ok(())
    }

    fn socket_inode(&self) -> io::Result<u64> {
        fs::metadata(&self.handover_socket).map(|socket| socket.ino())
    }
}

fn read_process_file(pid: u32, name: &str) -> Result<Vec<OsString>, Failure> {
    let bytes = fs::read(format!("/proc/{pid}/{name}"))
        .map_err(|error| Failure::general(format!("cannot inspect process {pid}")).with_cause(error.to_string()))?;
    Ok(split_at_nul(&bytes))
}

/// The value of a variable in a list of `NAME=VALUE` strings.
fn find_variable(environment: &[OsString], name: &str) -> Option<OsString> {
    let prefix = format!("{name}=");
    let value = environment.iter().find_map(|pair| pair.as_bytes().strip_prefix(prefix.as_bytes()))?;
    Some(OsStr::from_bytes(value).to_owned())
}

/// The strings of a file in `/proc`, each of which ends with a zero byte.
fn split_at_nul(bytes: &[u8]) -> Vec<OsString> {
    let strings = bytes.strip_suffix(b"\0").unwrap_or(bytes).split(|byte| *byte == 0);
    strings.map(|string| OsStr::from_bytes(string).to_owned()).collect()
}

fn server_args(command_line: &[OsString]) -> Option<ServerArgs> {
    let server = ServerArgs::augment_args(clap::Command::new("server"));
    let orca = GlobalOptions::augment_args(clap::Command::new("orca")).subcommand(server);
    let matches = orca.try_get_matches_from(command_line).ok()?;
    ServerArgs::from_arg_matches(matches.subcommand_matches("server")?).ok()
}

/// Starts a process through a parent that exits immediately, so that it becomes a child of systemd.
fn spawn_orphan(mut command: Command) -> io::Result<Pid> {
    let (mut reader, writer) = io::pipe()?;
    let pipe = writer.as_raw_fd();
    let fork_again = move || {
        // SAFETY: `fork` is async-signal-safe, and the child only continues to `exec`.
        match unsafe { libc::fork() } {
            -1 => Err(io::Error::last_os_error()),
            0 => Ok(()),
            pid => {
                let bytes = pid.to_ne_bytes();
                // SAFETY: both calls are async-signal-safe, the pipe is open, and `bytes` outlives the write.
                unsafe {
                    libc::write(pipe, bytes.as_ptr().cast(), bytes.len());
                    libc::_exit(0)
                }
            }
        }
    };

    // SAFETY: the closure neither allocates nor takes a lock.
    unsafe { command.pre_exec(fork_again) }.spawn()?.wait()?;
    drop(writer);

    let mut pid = [0; size_of::<libc::pid_t>()];
    reader.read_exact(&mut pid)?;
    Pid::from_raw(libc::pid_t::from_ne_bytes(pid)).ok_or_else(|| io::Error::other("the process has no id"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_of_the_main_process_is_read_word_by_word() {
        let args = server_args(&split_at_nul(b"/usr/bin/orca\0server\0--name\0\0--data-dir\0/my data\0")).unwrap();
        assert_eq!((args.name.as_deref(), args.data_dir), (Some(""), Some("/my data".into())));
        assert!(server_args(&split_at_nul(b"orca\0-v\0server\0--quiet\0")).is_some(), "general options are accepted");
        for other in [&b""[..], b"orca\0status\0", b"orca\0server\0--unknown\0", b"sleep\0\xff\0"] {
            assert!(server_args(&split_at_nul(other)).is_none(), "{other:?}");
        }
    }
}
