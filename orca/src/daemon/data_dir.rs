//! The data directory of a server: its default location, its lock and permissions, its address files and the unseal
//! key.
//!
//! The unseal key is the key that decrypts the cluster's secrets. A witness is a server that votes in Raft but runs no
//! services.

use std::fs::{self, DirBuilder, File, TryLockError};
use std::io::{self, Read as _};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use orca_client::exit::{Exit, Failure};
use orca_client::host::ServerArgs;
use orca_control::UnsealSource;
use orca_control::pki::vault::UNSEAL_KEY_VARIABLE;
use orca_wire::identity::file as private_file;
use tracing::warn;
use zeroize::Zeroizing;

/// Locks the data directory while this process uses it, because two agents would compete for the same containers. The
/// lock is on the directory itself, so it works on a full disk.
pub fn lock(data_dir: &Path) -> Result<File, Failure> {
    let created = DirBuilder::new().recursive(true).mode(0o700).create(data_dir);
    let directory =
        created.and_then(|()| File::open(data_dir)).map_err(|error| unusable_directory(data_dir, &error))?;
    check_permissions(data_dir, &directory)?;

    match directory.try_lock() {
        Ok(()) => {}
        Err(TryLockError::WouldBlock) => {
            let failure = Failure::general(format!("{} is in use by another server", data_dir.display()));
            let address = recorded_address(data_dir).map(|address| format!("it is listening on {address}"));
            return Err(address.into_iter().fold(failure, Failure::with_cause).with_fix(
                "stop that server, take over from it with `orca server --take-over`, or choose another --data-dir DIR",
            ));
        }
        // If the file system cannot lock directories, the store still has its own lock.
        Err(TryLockError::Error(error)) => warn!(%error, "the data directory cannot be locked"),
    }

    Ok(directory)
}

fn unusable_directory(data_dir: &Path, error: &io::Error) -> Failure {
    Failure::general(format!("the data directory {} cannot be used", data_dir.display()))
        .with_cause(error.to_string())
        .with_fix("change its owner to this user, or choose another with --data-dir DIR")
}

/// The file in the data directory with the server addresses that the agent last learned.
pub const SERVERS_FILE: &str = orca_control::SERVERS_FILE;
/// The file with the default listen address, in the data directory of a joined machine.
pub const LISTEN_FILE: &str = "listen";
const DEFAULT_LISTEN: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 6880);

/// An empty file that marks the data directory of a witness.
pub const WITNESS_FILE: &str = "witness";

/// Whether the node of this directory joined as a witness.
pub fn is_witness(data_dir: &Path) -> bool {
    data_dir.join(WITNESS_FILE).exists()
}

/// Stores the address that the node listens on when `--listen` is absent.
pub fn write_listen_address(data_dir: &Path, listen: SocketAddr) -> io::Result<()> {
    private_file::replace(&data_dir.join(LISTEN_FILE), format!("{listen}\n").as_bytes()).map_err(io::Error::other)
}

/// The listen address of this directory's server: the argument if given, otherwise the address stored when it joined.
pub fn listen_address(args: &ServerArgs, data_dir: &Path) -> SocketAddr {
    args.listen.or_else(|| read_address(&data_dir.join(LISTEN_FILE))).unwrap_or(DEFAULT_LISTEN)
}

fn read_address(file: &Path) -> Option<SocketAddr> {
    let mut text = String::new();
    File::open(file).ok()?.take(ADDRESS_BYTES_MAX).read_to_string(&mut text).ok()?;
    text.trim().parse().ok()
}

/// The file in the data directory with the server's listen address, for local commands.
const ADDRESS_FILE: &str = "address";
/// Longer than any address.
const ADDRESS_BYTES_MAX: u64 = 64;

/// Records the local address of this server's control plane. Running services do not depend on the file, so a full disk
/// is not fatal.
pub fn write_address(data_dir: &Path, address: SocketAddr) {
    if let Err(error) = private_file::replace(&data_dir.join(ADDRESS_FILE), format!("{address}\n").as_bytes()) {
        warn!(%error, "cannot write the file `address`: `orca up` will find this server only with the same \
                       --listen");
    }
}

/// The address recorded by the last server of this directory. It may be stale, so the caller must verify which server
/// responds.
pub fn recorded_address(data_dir: &Path) -> Option<SocketAddr> {
    read_address(&data_dir.join(ADDRESS_FILE))
}

/// Removes the recorded address, unless another server has replaced it.
pub fn remove_recorded_address(data_dir: &Path, address: SocketAddr) {
    if recorded_address(data_dir) == Some(address) {
        // A leftover address is detected as stale.
        let _ = fs::remove_file(data_dir.join(ADDRESS_FILE));
    }
}

/// Checks that this user may use the directory, if it exists.
pub fn check_owner(data_dir: &Path) -> Result<(), Failure> {
    File::open(data_dir).map_or(Ok(()), |directory| check_permissions(data_dir, &directory))
}

/// A user with write access could replace the store, a module or the identity, and so control every workload on this
/// node.
fn check_permissions(data_dir: &Path, directory: &File) -> Result<(), Failure> {
    let Ok(metadata) = directory.metadata() else { return Ok(()) };
    let mode = metadata.mode() & 0o7777;
    let owner = metadata.uid();
    let own_uid = rustix::process::geteuid().as_raw();
    let path = data_dir.display();

    // Ownership by root is accepted, because root has full access anyway.
    if owner != own_uid && owner != 0 {
        return Err(Failure::general(format!("the data directory {path} belongs to another user (uid {owner})"))
            .with_cause("its owner could replace everything this server runs")
            .with_fix(format!("chown {own_uid} {path}, or choose another with --data-dir DIR")));
    }
    if mode & 0o022 != 0 {
        return Err(Failure::general(format!("other users can write to the data directory {path} (mode {mode:o})"))
            .with_cause("they could replace everything this server runs")
            .with_fix(format!("chmod go-w {path}, and check that nothing in it was changed")));
    }
    Ok(())
}

fn is_root() -> bool {
    rustix::process::geteuid().is_root()
}

fn home() -> Result<PathBuf, Failure> {
    std::env::var_os("HOME").map(PathBuf::from).ok_or_else(|| {
        Failure::invalid_input("HOME is not set, so there is no default data directory")
            .with_fix("choose one with --data-dir DIR")
    })
}

pub fn default_data_dir() -> Result<PathBuf, Failure> {
    if is_root() {
        return Ok(PathBuf::from("/var/lib/orca"));
    }
    let share = std::env::var_os("XDG_DATA_HOME").map(PathBuf::from);
    Ok(share.map_or_else(|| home().map(|home| home.join(".local/share")), Ok)?.join("orca"))
}

/// The source of the unseal key: the variable, the flag, or a file next to the data directory. The file is never inside
/// it, or every copy of the data would contain its key.
pub fn unseal_source(args: &ServerArgs, data_dir: &Path) -> Result<UnsealSource, Failure> {
    if let Ok(value) = std::env::var(UNSEAL_KEY_VARIABLE) {
        return Ok(UnsealSource::Variable(Zeroizing::new(value)));
    }
    if let Some(path) = &args.unseal_key {
        return Ok(UnsealSource::File(path.clone()));
    }
    if is_root() && args.data_dir.is_none() {
        return Ok(UnsealSource::File(PathBuf::from("/etc/orca/unseal.key")));
    }

    let absolute = std::path::absolute(data_dir).map_err(|error| Failure::from_error(Exit::General, &error))?;
    let mut name = absolute.file_name().unwrap_or_default().to_owned();
    name.push(".unseal-key");
    Ok(UnsealSource::File(absolute.with_file_name(name)))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn only_one_server_can_lock_a_data_directory() {
        let data_dir = tempfile::tempdir().unwrap();
        // With a umask of 002, the group could write to the directory.
        fs::set_permissions(data_dir.path(), fs::Permissions::from_mode(0o700)).unwrap();
        let guard = lock(data_dir.path()).unwrap();
        let failure = lock(data_dir.path()).unwrap_err();
        assert!(failure.message.contains(data_dir.path().to_str().unwrap()), "{failure}");
        drop(guard);
        lock(data_dir.path()).unwrap();
    }

    #[test]
    fn a_recorded_address_is_found_and_removed_only_by_its_own_server() {
        let data_dir = tempfile::tempdir().unwrap();
        let [ours, other]: [SocketAddr; 2] = ["127.0.0.1:7001", "[::1]:7002"].map(|text| text.parse().unwrap());
        assert_eq!(recorded_address(data_dir.path()), None);
        write_address(data_dir.path(), ours);
        assert_eq!(recorded_address(data_dir.path()), Some(ours));
        write_address(data_dir.path(), other);
        remove_recorded_address(data_dir.path(), ours);
        assert_eq!(recorded_address(data_dir.path()), Some(other));
        remove_recorded_address(data_dir.path(), other);
        assert_eq!(recorded_address(data_dir.path()), None);
        fs::write(data_dir.path().join(ADDRESS_FILE), "nonsense").unwrap();
        assert_eq!(recorded_address(data_dir.path()), None);
    }

    #[test]
    fn a_data_directory_that_others_can_write_is_refused_with_a_fix() {
        let data_dir = tempfile::tempdir().unwrap();
        for mode in [0o777, 0o720, 0o1777, 0o702] {
            fs::set_permissions(data_dir.path(), fs::Permissions::from_mode(mode)).unwrap();
            let failure = lock(data_dir.path()).unwrap_err();
            assert!(failure.message.contains(&format!("(mode {mode:o})")), "{failure}");
            assert!(failure.fixes.iter().any(|fix| fix.starts_with("chmod go-w ")), "{failure}");
        }

        fs::set_permissions(data_dir.path(), fs::Permissions::from_mode(0o755)).unwrap();
        drop(lock(data_dir.path()).unwrap());
        if is_root() {
            std::os::unix::fs::chown(data_dir.path(), Some(12_345), None).unwrap();
            let failure = lock(data_dir.path()).unwrap_err();
            assert!(failure.message.contains("uid 12345"), "{failure}");
        }
    }
}
