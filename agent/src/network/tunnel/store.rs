//! The tunnel's files in the agent's directory: the private key, and the peers as the last process knew them.

use std::net::IpAddr;
use std::path::{Path, PathBuf};

use orca_model::collections::SortedMap;
use orca_model::id::NodeId;
use orca_task::spawn_blocking;
use orca_wire::cause::error_chain;
use orca_wire::identity::file::{self, PrivateFileError};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tracing::debug;
use zeroize::Zeroizing;

const KEY_FILE: &str = "tunnel.key";
const PEERS_FILE: &str = "tunnel-peers.json";

pub type PrivateKey = Zeroizing<[u8; 32]>;
pub type KnownPeers = SortedMap<NodeId, KnownPeer>;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct KnownPeer {
    /// The tables omit the address while Orca is down on the peer, although its containers keep using the tunnel.
    pub underlay: IpAddr,
    pub is_reachable: bool,
}

/// Loads the key, or generates it. A corrupt key is replaced, because peers get the new one from the node's reports.
pub fn private_key(directory: &Path) -> Result<PrivateKey, PrivateFileError> {
    let path = directory.join(KEY_FILE);
    match file::read(&path).map(|bytes| <[u8; 32]>::try_from(bytes.as_slice())) {
        Ok(Ok(key)) => return Ok(Zeroizing::new(key)),
        Ok(Err(_)) | Err(PrivateFileError::Missing { .. }) => {}
        Err(error) => return Err(error),
    }
    let key: PrivateKey = Zeroizing::new(rand::random());
    file::replace(&path, key.as_slice())?;
    Ok(key)
}

/// Without a valid file, traffic uses the mesh until the first probes pass.
pub fn known_peers(directory: &Path) -> KnownPeers {
    let bytes = file::read(&directory.join(PEERS_FILE)).ok();
    bytes.and_then(|bytes| serde_json::from_slice(&bytes).ok()).unwrap_or_default()
}

/// Writes each new value until the sender is dropped. A slow disk delays nothing else.
pub async fn save_peers(directory: PathBuf, mut peers: watch::Receiver<KnownPeers>) {
    while peers.changed().await.is_ok() {
        let bytes = serde_json::to_vec(&*peers.borrow_and_update()).expect("peers can be written as JSON");
        let path = directory.join(PEERS_FILE);
        if let Ok(Err(error)) = spawn_blocking(move || file::replace(&path, &bytes)).await {
            debug!(error = error_chain(&error), "cannot store the tunnel's peers");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn the_key_is_private_and_stable() {
        let directory = tempfile::tempdir().unwrap();
        let key = private_key(directory.path()).unwrap();
        let path = directory.path().join(KEY_FILE);
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(*private_key(directory.path()).unwrap(), *key);
        fs::write(&path, "corrupt").unwrap();
        assert_ne!(*private_key(directory.path()).unwrap(), *key);
    }

    #[tokio::test]
    async fn reachable_peers_are_persisted_for_the_next_process() {
        let directory = tempfile::tempdir().unwrap();
        assert_eq!(known_peers(directory.path()), KnownPeers::new());
        let peers = KnownPeers::from([(NodeId(2), KnownPeer { underlay: [192, 0, 2, 2].into(), is_reachable: true })]);
        let (sender, receiver) = watch::channel(KnownPeers::new());
        sender.send_replace(peers.clone());
        drop(sender);
        save_peers(directory.path().to_owned(), receiver).await;
        assert_eq!(known_peers(directory.path()), peers);
    }
}
