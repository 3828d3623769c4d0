//! Stores the secrets that each replica was created with. A container's variables are fixed at creation, but its files
//! are written at every start, its probes are resolved at every run, and the desired state has only the newest values.
//! The node therefore stores each replica's set until the replica is removed. The values stay sealed to the node's key,
//! as in the checkpoint.

use std::io;
use std::path::{Path, PathBuf};

use orca_cluster::reconciler::Secrets;
use orca_model::desired::DesiredReplica;
use orca_model::id::{ClusterId, NodeId, ReplicaId};
use orca_model::report::replica::Cause;
use orca_wire::cause::error_chain;
use orca_wire::codec::MESSAGE_LENGTH_MAX;
use orca_wire::identity::file::{self, PrivateFileError};
use serde::{Deserialize, Serialize};
use tracing::warn;

use crate::write_error;

/// One file for each replica that has secrets.
#[derive(Debug, Clone)]
pub struct SecretSets {
    directory: PathBuf,
    cluster: ClusterId,
    node: NodeId,
}

#[derive(Serialize, Deserialize)]
struct StoredSecretSet {
    /// The cluster, node, service and revision, because a cluster restored from a snapshot reuses replica numbers.
    owner: String,
    secrets: Secrets,
}

impl SecretSets {
    pub fn new(directory: &Path, cluster: ClusterId, node: NodeId) -> SecretSets {
        SecretSets { directory: directory.to_owned(), cluster, node }
    }

    /// Returns the replica's stored set. It is empty if none was stored or the file is unusable, and the replica then
    /// runs with the current values.
    pub fn read(&self, replica: ReplicaId, desired: &DesiredReplica) -> Secrets {
        if desired.secrets.is_empty() {
            return Secrets::new();
        }

        let stored = match file::read_with_limit(&self.path(replica), MESSAGE_LENGTH_MAX as u64) {
            Ok(bytes) => serde_json::from_slice::<StoredSecretSet>(&bytes).map_err(|error| error.to_string()),
            Err(PrivateFileError::Missing { .. }) => return Secrets::new(),
            Err(error) => Err(error_chain(&error)),
        };

        match stored {
            Ok(stored) if stored.owner == self.owner(desired) => stored.secrets,
            Ok(_) => Secrets::new(),
            Err(error) => {
                warn!(%replica, error, "cannot read the secrets of a replica; using the current values");
                Secrets::new()
            }
        }
    }

    /// Stores the current values as the replica's set, and returns when they are on disk.
    pub fn write(&self, replica: ReplicaId, desired: &DesiredReplica, current: &Secrets) -> Result<(), Cause> {
        let used = desired.replica_secrets().into_iter();
        let secrets: Secrets = used.filter_map(|name| Some((name.clone(), current.get(name)?.clone()))).collect();
        if secrets.is_empty() {
            return Ok(());
        }

        let bytes = serde_json::to_vec(&StoredSecretSet { owner: self.owner(desired), secrets })
            .expect("secret names are text");
        let path = self.path(replica);
        file::replace(&path, &bytes).map_err(|error| write_error::to_cause(&path, &error))
    }

    pub fn remove(&self, replica: ReplicaId) {
        match std::fs::remove_file(self.path(replica)) {
            Ok(()) => {}
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => warn!(%replica, %error, "cannot remove the sealed secrets of a replica"),
        }
    }

    fn path(&self, replica: ReplicaId) -> PathBuf {
        self.directory.join(replica.to_string())
    }

    fn owner(&self, desired: &DesiredReplica) -> String {
        format!("{} {} {} {}", self.cluster, self.node, desired.service, desired.revision)
    }
}
