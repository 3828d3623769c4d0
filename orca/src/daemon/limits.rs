//! The resource limits of a server process, and the connection limit that follows from its open file limit.

use orca_client::exit::Failure;
use orca_dataplane::{FILES_PER_WORKER, Limits};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tracing::warn;

/// Files that may be open besides the proxy's connections: the store, the container engine, the CLI.
const FILES_RESERVED: u64 = 256;
/// A connection takes a file for the client and one for the replica.
const FILES_PER_CONNECTION: u64 = 2;
/// The proxy is useless with fewer connections, so this minimum applies even if other components run short of files.
const CONNECTIONS_MIN: u64 = 64;

/// Disables core dumps, which would contain decrypted keys.
pub fn disable_core_dumps() {
    if let Err(error) = setrlimit(Resource::Core, Rlimit { current: Some(0), maximum: Some(0) }) {
        warn!(%error, "cannot disable core dumps: after a crash, a core file may contain keys");
    }
}

/// Raises the soft open file limit to the hard limit. The low default exists for select(2), which Orca does not use.
pub fn raise_open_file_limit() {
    let limit = getrlimit(Resource::Nofile);
    if let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit }) {
        warn!(%error, files = limit.current, "cannot raise the open file limit: the proxy will accept fewer \
                                              connections");
    }
}

/// Fails if the limit is so low that the server could accept a connection but not open a certificate for it.
pub fn check_open_file_limit() -> Result<(), Failure> {
    let files = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    if files >= FILES_RESERVED {
        return Ok(());
    }
    Err(Failure::general(format!(
        "this process may open only {files} files, but the server needs at least {FILES_RESERVED}"
    ))
    .with_cause("the store, the container engine, the CLI and each request use file descriptors")
    .with_fix("raise the limit: `ulimit -n 65536` in the shell, or LimitNOFILE=65536 in the systemd unit"))
}

/// Proxy connections may use four fifths of the unreserved files, up to the proxy's default limit.
pub fn connections_max(workers: usize) -> usize {
    let files = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    connections_for_files(files, workers).min(Limits::default().connections_max)
}

fn connections_for_files(files: u64, workers: usize) -> usize {
    let reserved = FILES_RESERVED + FILES_PER_WORKER * workers as u64;
    let connections = files.saturating_sub(reserved) / 5 * 4 / FILES_PER_CONNECTION;
    usize::try_from(connections.max(CONNECTIONS_MIN)).unwrap_or(usize::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_file_limit_is_raised_and_connections_leave_the_reserved_files_free() {
        raise_open_file_limit();
        let files = getrlimit(Resource::Nofile);
        assert_eq!(files.current, files.maximum);
        for (files, workers) in [(1024, 2), (4096, 64), (524_288, 8), (u64::MAX, 1)] {
            let connections = connections_for_files(files, workers) as u64;
            let reserved = FILES_RESERVED + FILES_PER_WORKER * workers as u64;
            assert!(
                connections == CONNECTIONS_MIN || connections * FILES_PER_CONNECTION + reserved <= files,
                "{files} {workers}"
            );
        }
    }
}
