//! The locks that make concurrent requests on this server take turns.

use std::sync::Arc;

use orca_model::collections::SortedMap;
use tokio::sync::Mutex;

#[derive(Debug, Default)]
pub struct Locks {
    /// Held from the check of a change to mounts until the change is applied.
    pub mount_change: Mutex<()>,
    /// Held while a forwarded connection is recorded, so that concurrent connections share one event.
    pub forwarding_event: Mutex<()>,
    builds: parking_lot::Mutex<SortedMap<String, Arc<Mutex<()>>>>,
}

impl Locks {
    /// Lets one build of an image run at a time. Two services with the same source may be built concurrently, each by
    /// its own webhook and on its own node, and the two results could differ.
    pub fn build(&self, image: &str) -> Arc<Mutex<()>> {
        let mut locks = self.builds.lock();
        locks.retain(|_, lock| Arc::strong_count(lock) > 1);
        Arc::clone(locks.entry(image.to_owned()).or_default())
    }
}
