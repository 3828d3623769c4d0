//! The limit on open files of a container whose service sets none.
//!
//! A container inherits the limits of containerd. With the packages of Docker 29, its soft limit is 1,024, which a
//! database or a proxy soon exceeds. Orca raises it to containerd's hard limit, because an engine without privileges
//! cannot start a container with a higher one. If that limit is unknown, or the engine has a default, Orca sets none.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use orca_model::spec::container::Ulimit;
use orca_task::spawn_blocking;
use serde_json::Value;

use super::{Containers, pid_namespace};

/// The name of the limit in `ulimits`.
pub const NOFILE: &str = "nofile";
/// The traditional default of Docker. With systemd's `infinity`, programs that close every possible descriptor hang.
const OPEN_FILES_MAX: u64 = 1 << 20;
const ENGINE_CONFIG_DEFAULT: &str = "/etc/docker/daemon.json";

impl Containers<'_> {
    pub(crate) async fn default_open_files(self) -> Option<Ulimit> {
        let engine_pid = pid_namespace::find_engine(self.docker.socket()).await?;
        let reading = spawn_blocking(move || read_default(Path::new("/proc"), engine_pid));
        let Ok(Some(limit)) = reading.await else { return None };
        Some(Ulimit { soft: limit, hard: limit })
    }
}

fn read_default(proc: &Path, engine_pid: i32) -> Option<u64> {
    let engine = proc.join(engine_pid.to_string());
    if has_own_default(&fs::read_to_string(engine.join("cmdline")).ok()?) {
        return None;
    }

    // A host can have several instances of containerd. The lowest limit is safe for each.
    let engine_user = fs::metadata(&engine).ok()?.uid();
    let processes = fs::read_dir(proc).ok()?.flatten().map(|entry| entry.path());
    let runtimes = processes.filter(|process| is_containerd(process, engine_user));
    let hard_limit = runtimes.filter_map(|process| read_hard_limit(&process)).min()?;
    Some(hard_limit.min(OPEN_FILES_MAX))
}

/// Whether dockerd has `nofile` in `--default-ulimit`, or in `default-ulimits` of its configuration file.
fn has_own_default(command_line: &str) -> bool {
    let words: Vec<&str> = command_line.split(['\0', '=']).collect();
    if words.windows(2).any(|pair| pair == ["--default-ulimit", NOFILE]) {
        return true;
    }

    let path = words.windows(2).find(|pair| pair[0] == "--config-file").map_or(ENGINE_CONFIG_DEFAULT, |pair| pair[1]);
    let config = fs::read(path).ok().and_then(|bytes| serde_json::from_slice::<Value>(&bytes).ok());
    config.is_some_and(|config| config["default-ulimits"][NOFILE].is_object())
}

/// Processes of other users and of containers can have any name, so the user and the PID namespace are checked too.
fn is_containerd(process: &Path, engine_user: u32) -> bool {
    fs::read(process.join("comm")).is_ok_and(|name| name == b"containerd\n")
        && fs::metadata(process).is_ok_and(|metadata| metadata.uid() == engine_user)
        && fs::read_to_string(process.join("status"))
            .is_ok_and(|status| pid_namespace::is_in_namespace_of_proc(&status))
}

fn read_hard_limit(process: &Path) -> Option<u64> {
    let limits = fs::read_to_string(process.join("limits")).ok()?;
    let values = limits.lines().find_map(|line| line.strip_prefix("Max open files"))?;
    // The soft limit comes first.
    values.split_whitespace().nth(1)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    const ENGINE_PID: i32 = 10;

    /// `pids` is the `NSpid` field: the PID on the host, which names the directory, and then any PID in a container.
    fn write_process(proc: &Path, pids: &str, name: &str, hard_limit: u64) {
        let directory = proc.join(pids.split('\t').next().unwrap());
        fs::create_dir_all(&directory).unwrap();
        fs::write(directory.join("comm"), format!("{name}\n")).unwrap();
        fs::write(directory.join("status"), format!("NSpid:\t{pids}\n")).unwrap();
        fs::write(
            directory.join("limits"),
            format!("Max processes  7  7\nMax open files  1024  {hard_limit}  files\n"),
        )
        .unwrap();
    }

    fn write_engine(proc: &Path, arguments: &str, config: &str) {
        write_process(proc, "10", "dockerd", 2_048);
        let path = proc.join("daemon.json");
        fs::write(&path, config).unwrap();
        fs::write(proc.join("10/cmdline"), format!("dockerd\0--config-file={}\0{arguments}", path.display())).unwrap();
    }

    #[test]
    fn the_default_is_the_hard_limit_of_containerd_up_to_a_maximum() {
        let directory = tempfile::tempdir().unwrap();
        let proc = directory.path();
        write_engine(proc, "", "{}");
        // A process named containerd that runs in a container is ignored.
        write_process(proc, "30\t1", "containerd", 100);
        assert_eq!(read_default(proc, ENGINE_PID), None);

        for (hard_limit, expected) in [(524_288, 524_288), (4_096, 4_096), (1_073_741_816, 1_048_576)] {
            write_process(proc, "20", "containerd", hard_limit);
            assert_eq!(read_default(proc, ENGINE_PID), Some(expected));
        }
    }

    #[test]
    fn a_default_of_the_engine_is_kept() {
        let directory = tempfile::tempdir().unwrap();
        let proc = directory.path();
        write_process(proc, "20", "containerd", 524_288);

        for (arguments, config, expected) in [
            ("--default-ulimit\0nofile=32768:65536", "{}", None),
            ("--default-ulimit=nofile=4096", "{}", None),
            ("", r#"{"default-ulimits": {"nofile": {"Name": "nofile", "Soft": 1, "Hard": 2}}}"#, None),
            ("--default-ulimit\0nproc=100", "[]", Some(524_288)),
        ] {
            write_engine(proc, arguments, config);
            assert_eq!(read_default(proc, ENGINE_PID), expected, "{arguments:?} {config}");
        }
    }
}
