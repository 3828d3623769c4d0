//! Determines whether the Docker engine runs in this process's PID namespace.

use std::fs;
use std::path::Path;

use tokio::net::UnixStream;

/// The engine's default PID file.
const PID_FILE: &str = "/run/docker.pid";

/// False if it cannot be determined, for example because a proxy listens on the socket.
pub(super) async fn is_shared(socket: &Path) -> bool {
    find_engine(socket).await.is_some()
}

/// The engine's process, if it runs in this PID namespace.
pub(super) async fn find_engine(socket: &Path) -> Option<i32> {
    let stream = UnixStream::connect(socket).await.ok()?;
    let listener = stream.peer_cred().ok()?.pid()?;
    find_local_engine(listener, Path::new("/proc"), Path::new(PID_FILE))
}

fn find_local_engine(listener: i32, proc: &Path, pid_file: &Path) -> Option<i32> {
    let engine_pid: i32 = match listener {
        // With socket activation, the socket was opened by systemd.
        1 => fs::read_to_string(pid_file).ok()?.trim().parse().ok()?,
        _ => listener,
    };
    let engine_status = read_status(proc, &engine_pid.to_string())?;
    let own_status = read_status(proc, "self")?;

    let is_local = field_values(&engine_status, "Name:") == ["dockerd"]
        && is_in_namespace_of_proc(&engine_status)
        && is_in_namespace_of_proc(&own_status);
    is_local.then_some(engine_pid)
}

fn read_status(proc: &Path, process: &str) -> Option<String> {
    fs::read_to_string(proc.join(process).join("status")).ok()
}

/// Whether the process with this `status` file is in the PID namespace of `/proc`, and not in a nested one. `NSpid`
/// lists one PID for each namespace, from that of `/proc` down to its own.
pub(super) fn is_in_namespace_of_proc(status: &str) -> bool {
    field_values(status, "NSpid:").len() == 1
}

fn field_values<'a>(status: &'a str, field: &str) -> Vec<&'a str> {
    status.lines().find_map(|line| line.strip_prefix(field)).unwrap_or_default().split_whitespace().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write_status(proc: &Path, process: &str, name: &str, pids: &str) {
        fs::create_dir_all(proc.join(process)).unwrap();
        fs::write(proc.join(process).join("status"), format!("Name:\t{name}\nNSpid:\t{pids}\n")).unwrap();
    }

    #[test]
    fn only_an_engine_in_the_same_namespace_is_local() {
        let directory = tempfile::tempdir().unwrap();
        let proc = directory.path();
        let pid_file = directory.path().join("docker.pid");
        write_status(proc, "self", "orca", "70");
        write_status(proc, "1", "systemd", "1");
        write_status(proc, "20", "dockerd", "20");
        write_status(proc, "30", "dockerd", "30\t7");
        write_status(proc, "40", "socat", "40");

        let is_local = |listener| find_local_engine(listener, proc, &pid_file).is_some();
        // The kernel reports 0 for a listener in an outer namespace.
        assert_eq!([20, 30, 40, 50, 0, 1].map(is_local), [true, false, false, false, false, false]);

        for (content, expected) in [("20\n", true), ("30", false), ("40", false), ("", false)] {
            fs::write(&pid_file, content).unwrap();
            assert_eq!(is_local(1), expected, "{content:?}");
        }
        write_status(proc, "self", "orca", "70\t2");
        assert!(!is_local(20));
    }
}
