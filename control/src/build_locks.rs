//! Lets one build of an image run at a time. Two services with the same source may be built at once, each by its own
//! webhook and on its own node, and the two results could differ.

use std::sync::Arc;

use orca_model::collections::SortedMap;
use parking_lot::Mutex;

type ImageLock = Arc<tokio::sync::Mutex<()>>;

/// The locks of the images that are being built.
#[derive(Debug, Default)]
pub struct BuildLocks(Mutex<SortedMap<String, ImageLock>>);

impl BuildLocks {
    pub fn get(&self, image: &str) -> ImageLock {
        let mut locks = self.0.lock();
        locks.retain(|_, lock| Arc::strong_count(lock) > 1);
        Arc::clone(locks.entry(image.to_owned()).or_default())
    }
}
