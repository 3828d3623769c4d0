//! Keeps the sealing key of a joined server outside its data directory.
//!
//! The sealing key is the node's private key. It decrypts the root key that protects the cluster's secrets, so a copy
//! of a data directory that contains it would reveal every secret. It moves to the directory of `--unseal-key`, which
//! is outside the data directory, and a symbolic link replaces it. Earlier versions follow the link, so a node can
//! still be downgraded.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use orca_control::Layout;
use orca_model::time::Timestamp;
use orca_wire::identity::{Identity, Peer, SealingKey, file as private_file};
use tracing::{info, warn};

use super::data_dir::LISTEN_FILE;

/// Moves the key of a joined server if necessary, and returns its path outside the data directory. The caller holds the
/// lock of that directory. `unseal_key` is absent when an environment variable holds that key; no outside location is
/// known then.
pub fn secure_key(data_dir: &Path, unseal_key: Option<&Path>) -> Option<PathBuf> {
    let is_server = |identity: Identity| matches!(identity.peer(), Peer::Node { raft: Some(_), .. });
    let is_joined_server = data_dir.join(LISTEN_FILE).exists()
        && Identity::load(&Layout::new(data_dir).node_dir(), None, Timestamp(0)).is_ok_and(is_server);
    move_key_out(data_dir, unseal_key.filter(|_| is_joined_server))
}

/// A failure leaves the key where it is, because the node works either way.
fn move_key_out(data_dir: &Path, unseal_key: Option<&Path>) -> Option<PathBuf> {
    let link = SealingKey::file(&Layout::new(data_dir).node_dir());
    if let Ok(outside) = fs::read_link(&link) {
        return Some(outside);
    }

    match relocate(&link, data_dir, unseal_key?) {
        Ok(outside) => {
            info!(key = %outside.display(), "moved the sealing key out of the data directory; this node needs both");
            Some(outside)
        }
        Err(error) => {
            warn!(%error, "the sealing key stays in the data directory; choose a writable location with --unseal-key");
            None
        }
    }
}

fn relocate(link: &Path, data_dir: &Path, unseal_key: &Path) -> io::Result<PathBuf> {
    let key = private_file::read(link).map_err(io::Error::other)?;
    let outside = std::path::absolute(external_path(unseal_key, &key))?;
    if outside.starts_with(std::path::absolute(data_dir)?) {
        return Err(io::Error::other(format!("{} is inside the data directory", unseal_key.display())));
    }

    // The copy is durable before the rename replaces the original, so the key can be read after a crash at any point.
    private_file::replace(&outside, &key).map_err(|error| io::Error::other(orca_wire::cause::error_chain(&error)))?;

    let temporary = link.with_extension("link");
    if temporary.is_symlink() {
        fs::remove_file(&temporary)?;
    }
    std::os::unix::fs::symlink(&outside, &temporary)?;
    fs::rename(&temporary, link)?;
    orca_files::sync_parent(link)?;

    Ok(outside)
}

/// The name depends on the key, so that the key of an earlier node on this machine is never overwritten.
fn external_path(unseal_key: &Path, key: &[u8]) -> PathBuf {
    let digest = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, key);
    let id = hex::encode(&digest.as_ref()[..6]);
    unseal_key.with_file_name(format!("orca-sealing-{id}.key"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn moving_the_key_is_idempotent_and_crash_safe_and_never_replaces_it() {
        let root = tempfile::tempdir().unwrap();
        let data_dir = root.path().join("data");
        let unseal = root.path().join("keys/unseal.key");
        let node = Layout::new(&data_dir).node_dir();
        let link = SealingKey::file(&node);
        let load = || SealingKey::load_or_create(&node);
        let public = load().unwrap().public().clone();
        assert_eq!(move_key_out(&data_dir, Some(&data_dir.join("unseal.key"))), None);

        // Left by a crash before the rename.
        let expected = external_path(&unseal, &fs::read(&link).unwrap());
        private_file::replace(&expected, b"incomplete").unwrap();
        std::os::unix::fs::symlink(&expected, link.with_extension("link")).unwrap();
        for _ in 0..2 {
            assert_eq!(move_key_out(&data_dir, Some(&unseal)).as_ref(), Some(&expected));
            assert!(link.is_symlink());
            assert_eq!(load().unwrap().public(), &public);
        }

        fs::remove_file(&expected).unwrap();
        let error = load().unwrap_err().to_string();
        assert!(error.contains(expected.to_str().unwrap()) && error.contains("is missing"), "{error}");
    }
}
