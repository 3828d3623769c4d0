//! Checks whether this node sees the same repository directory as the node that wrote a backup. That needs no key,
//! because a snapshot's file is named after its ID.

use std::fs::File;
use std::path::Path;

use orca_model::backup::Snapshot;
use orca_model::backup::spec::Repository;
use orca_model::collections::SortedSet;
use tokio::sync::oneshot;

/// The IDs of those snapshots whose files this node can open.
pub(super) async fn readable_snapshots(repository: &Repository, mut snapshots: SortedSet<String>) -> SortedSet<String> {
    let Repository::Directory(root) = repository else { return SortedSet::new() };
    let directory = Path::new(root).join("snapshots");

    // A share that hangs must not occupy a thread of the runtime, which would delay its shutdown.
    let (sender, receiver) = oneshot::channel();
    std::thread::spawn(move || {
        snapshots.retain(|id| Snapshot::is_id(id) && File::open(directory.join(id)).is_ok());
        let _ = sender.send(snapshots);
    });
    receiver.await.unwrap_or_default()
}
