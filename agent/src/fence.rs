//! Stops a node that must not run replicas: one that was removed from the cluster, or a clone of another node.
//!
//! Such a node replaces its desired state with an empty one, on disk too, so that it starts nothing at its next boot.
//! Its volumes are not touched. A clone also writes a marker file, so it stays fenced while the original is offline.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use orca_model::desired::DesiredState;
use orca_model::id::DesiredStateVersion;
use orca_model::route::Tables;
use orca_wire::message::agent::{CLONE_MARKER, CLONE_REFUSAL_REASON, REMOVED_PREFIX};
use tokio::sync::watch;
use tracing::error;

/// Why a server excludes this node from the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Exclusion {
    Clone,
    Removed,
}

impl Exclusion {
    /// Decodes the reason with which a server closed a connection. The two phrases are part of the protocol.
    pub fn of_close_reason(reason: &str) -> Option<Exclusion> {
        let phrases = [(CLONE_REFUSAL_REASON, Exclusion::Clone), (REMOVED_PREFIX, Exclusion::Removed)];
        phrases.into_iter().find(|(phrase, _)| reason.contains(phrase)).map(|(_, exclusion)| exclusion)
    }
}

/// Records whether this node is fenced, which forbids it to run replicas. It is a handle; cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct Fence {
    /// The directory with the node's identity.
    key_directory: Option<PathBuf>,
    is_fenced: Arc<watch::Sender<bool>>,
}

impl Fence {
    pub fn new(key_directory: &Path) -> Fence {
        let fence = Fence { key_directory: Some(key_directory.to_owned()), is_fenced: Arc::default() };
        if fence.is_clone() {
            fence.activate(CLONE_REFUSAL_REASON);
        }
        fence
    }

    /// Identifies this boot of this machine with this data directory. The value stays the same when a new Orca process
    /// takes over from this one.
    pub fn instance_id(&self) -> Option<String> {
        let boot_id = fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
        let network_namespace = fs::metadata("/proc/self/ns/net").ok()?;
        let key_directory = fs::metadata(self.key_directory.as_ref()?).ok()?;
        Some(format!("{}/{}/{}/{}", boot_id.trim(), network_namespace.ino(), key_directory.dev(), key_directory.ino()))
    }

    pub fn is_clone(&self) -> bool {
        self.key_directory.as_ref().is_some_and(|key_directory| key_directory.join(CLONE_MARKER).exists())
    }

    /// Fences the node if a server refused or closed a connection because the node was removed or is a clone.
    pub fn handle_refusal(&self, reason: &str) {
        let Some(exclusion) = Exclusion::of_close_reason(reason) else { return };
        if exclusion == Exclusion::Clone
            && let Some(key_directory) = self.key_directory.as_ref().filter(|_| !self.is_clone())
            && let Err(error) =
                orca_wire::identity::file::replace(&key_directory.join(CLONE_MARKER), CLONE_REFUSAL_REASON.as_bytes())
        {
            error!(%error, "cannot record that this machine is a clone");
        }
        self.activate(reason);
    }

    fn activate(&self, reason: &str) {
        if !self.is_fenced.send_replace(true) {
            error!(reason, "stopping all replicas on this node; their volumes are kept");
        }
    }

    pub fn is_fenced(&self) -> bool {
        *self.is_fenced.borrow()
    }

    /// Completes when the node is fenced.
    pub async fn wait_until_fenced(&self) {
        // This handle holds the sender, so the channel stays open.
        let _ = self.is_fenced.subscribe().wait_for(|is_fenced| *is_fenced).await;
    }
}

/// A desired state without replicas and routes that replaces the one with this number.
pub fn empty_desired_state(previous: DesiredStateVersion) -> DesiredState {
    let number = DesiredStateVersion { count: previous.count + 1, ..previous };
    DesiredState { number, tables: Tables { number, ..Tables::default() }, ..DesiredState::default() }
}
