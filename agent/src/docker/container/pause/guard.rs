//! A process that resumes the containers if the server is killed while a backup has paused them. Without it they would stay
//! paused until the server starts again, which may not happen.

use std::io;
use std::path::{Path, PathBuf};
use std::process::{ExitCode, Stdio};

use tokio::process::{Child, Command};

use crate::docker::{Config, Containers, Docker};

/// The first argument of the guard. The engine's socket, the cluster's ID and the runtime directory follow.
pub const GUARD_ARGUMENT: &str = "--resume-containers";

impl Containers<'_> {
    /// Starts a guard, which is killed when the result is dropped.
    pub fn start_guard(self, program: &Path) -> io::Result<Child> {
        let Config { socket, cluster, runtime_directory, .. } = self.docker.config();
        let mut command = Command::new(program);
        command.arg(GUARD_ARGUMENT).arg(socket).arg(cluster).arg(runtime_directory).env_clear();
        // A signal to the server's process group must not reach it.
        command.process_group(0).kill_on_drop(true);
        command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null()).spawn()
    }
}

/// The guard's main function. Its standard input closes when the server exits.
pub fn guard() -> ExitCode {
    let mut arguments = std::env::args_os().skip(2);
    let Some(socket) = arguments.next() else { return ExitCode::FAILURE };
    let Some(cluster) = arguments.next() else { return ExitCode::FAILURE };
    let Some(runtime_directory) = arguments.next() else { return ExitCode::FAILURE };

    // A read error also means that the server has exited.
    let _ = io::copy(&mut io::stdin().lock(), &mut io::sink());

    let Ok(runtime) = tokio::runtime::Builder::new_current_thread().enable_all().build() else {
        return ExitCode::FAILURE;
    };
    runtime.block_on(async {
        let docker = Docker::new(Config {
            socket: socket.into(),
            cluster: cluster.to_string_lossy().into_owned(),
            runtime_directory: runtime_directory.into(),
            state_directories: Vec::new(),
            restore_journal: PathBuf::new(),
        });

        // The next server deletes the list of paused containers when it takes over.
        let containers = docker.containers();
        let pause_list_path = containers.pause_list_path();
        containers.resume_when_paused(containers.recorded_pauses(), || pause_list_path.exists()).await;
    });
    ExitCode::SUCCESS
}
