//! Keeps stores that cannot be trusted out of Raft.
//!
//! A server retires its store (marks it as unusable) and stops when a peer reports one of these facts:
//!
//! - Its log lacks an entry that it had acknowledged, so it was restored from an older copy.
//! - The cluster has a later Raft ID (incarnation) for its node.
//! - The cluster is in a later *epoch*. The epoch is the high half of the term, and only `orca recover` raises it.
//!   Logs of different epochs may differ in committed entries, so no Raft message is accepted across epochs.
//!
//! A leader knows the acknowledgements of its own term. For earlier terms it has each member's *floor*: a committed
//! entry that the member has flushed, and therefore keeps for the rest of the epoch. Leaders share the floors
//! periodically. An older store that contains its floor is indistinguishable from a slow follower.
//!
//! Floors go only to servers that have those entries, so Raft itself denies their votes to a candidate below its floor.

use std::path::{Path, PathBuf};

use orca_model::collections::{SortedMap, SortedSet};
use orca_wire::cause::error_chain;
use orca_wire::identity::file;
use parking_lot::Mutex;
use tokio::sync::watch;
use tracing::warn;

use super::RaftId;
use super::codec::{self, Floors, LogId};

/// The file that marks a retired store. It is beside the store and contains the reason.
pub const RETIRED_FILE: &str = "retired";

/// The file beside the store that contains the [`Floors`]. It is deleted when the store is replaced.
pub const FLOORS_FILE: &str = "floors";

/// Servers that a recovery dropped would need decades of continuous elections to reach the next epoch.
const EPOCH_SHIFT: u32 = 32;

pub fn epoch(term: u64) -> u64 {
    term >> EPOCH_SHIFT
}

/// The first term of the epoch after that of `term`.
pub fn next_epoch(term: u64) -> u64 {
    (epoch(term) + 1) << EPOCH_SHIFT
}

#[derive(Debug)]
pub struct Fence {
    dir: PathBuf,
    /// The reason why this server no longer sends or accepts Raft messages.
    closed: watch::Sender<Option<&'static str>>,
    followers: Mutex<Followers>,
}

#[derive(Debug, Default)]
struct Followers {
    /// The leader's term, and the highest index that the follower has acknowledged in it.
    acknowledged: SortedMap<RaftId, (u64, u64)>,
    reverted: SortedSet<RaftId>,
    floors: Floors,
}

impl Fence {
    pub fn new(dir: &Path) -> Fence {
        Fence { dir: dir.to_owned(), closed: watch::Sender::new(None), followers: Mutex::default() }
    }

    /// The store's directory.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    pub fn close_reason(&self) -> Option<&'static str> {
        *self.closed.borrow()
    }

    pub fn watch(&self) -> watch::Receiver<Option<&'static str>> {
        self.closed.subscribe()
    }

    /// Stops this server's Raft instance. Returns whether it was running.
    pub fn close(&self, reason: &'static str) -> bool {
        self.closed.send_replace(Some(reason)).is_none()
    }

    /// Stops this server's Raft instance, and prevents later starts on the same store.
    pub fn retire(&self, reason: &'static str) {
        if self.close(reason)
            && let Err(error) = file::replace(&self.dir.join(RETIRED_FILE), reason.as_bytes())
        {
            // If the marker is not saved, the leader reports the problem again after the next start.
            warn!(error = error_chain(&error), "cannot mark the store as retired");
        }
    }

    pub fn acknowledged_index(&self, follower: RaftId, term: u64) -> Option<u64> {
        self.followers
            .lock()
            .acknowledged
            .get(&follower)
            .filter(|(known_term, _)| *known_term == term)
            .map(|(_, index)| *index)
    }

    pub fn note_acknowledged(&self, follower: RaftId, term: u64, index: u64) {
        let mut followers = self.followers.lock();
        let known = followers.acknowledged.entry(follower).or_default();
        *known = (term, index).max(*known);
    }

    /// The member's floor, if it applies to a leader of `term`.
    pub fn floor(&self, member: RaftId, term: u64) -> Option<LogId> {
        let floor = self.followers.lock().floors.0.get(&member).copied();
        floor.filter(|floor| floor.term <= term && epoch(floor.term) == epoch(term))
    }

    /// A missing or corrupt file only delays detection until the leader shares the floors again.
    pub fn load_floors(&self) {
        let file = std::fs::read(self.dir.join(FLOORS_FILE)).ok();
        self.followers.lock().floors = file.and_then(|bytes| codec::decode(&bytes).ok()).unwrap_or_default();
    }

    /// Keeps the highest floor of each of `members`, and returns the result.
    pub async fn raise_floors(&self, new: Floors, members: SortedSet<RaftId>) -> Floors {
        let (floors, has_changed) = {
            let mut followers = self.followers.lock();
            let highest = members.into_iter().filter_map(|id| Some((id, highest_floor(id, &followers.floors, &new)?)));
            let floors = Floors(highest.collect());
            let has_changed = floors != followers.floors;
            followers.floors = floors.clone();
            (floors, has_changed)
        };

        if has_changed {
            let path = self.dir.join(FLOORS_FILE);
            let bytes = codec::encode(&floors);
            if let Ok(Err(error)) = orca_task::spawn_blocking(move || file::replace(&path, &bytes)).await {
                warn!(error = error_chain(&error), "cannot save the log positions of the servers");
            }
        }
        floors
    }

    pub fn note_reverted(&self, follower: RaftId) {
        self.followers.lock().reverted.insert(follower);
    }

    /// Whether the follower has lost entries that it had acknowledged.
    pub fn is_reverted(&self, follower: RaftId) -> bool {
        self.followers.lock().reverted.contains(&follower)
    }
}

fn highest_floor(member: RaftId, old: &Floors, new: &Floors) -> Option<LogId> {
    let known = [old, new].into_iter().filter_map(|floors| floors.0.get(&member));
    known.max_by_key(|floor| (floor.term, floor.index)).copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_log_floor_never_decreases_and_applies_only_to_its_raft_id_and_epoch() {
        let dir = tempfile::tempdir().unwrap();
        let id = RaftId(2);
        let floor = LogId { term: 3, index: 40 };
        let fence = Fence::new(dir.path());
        for floor in [floor, LogId { term: 3, index: 39 }] {
            fence.raise_floors(Floors(SortedMap::from([(id, floor)])), SortedSet::from([id])).await;
        }

        let fence = Fence::new(dir.path());
        fence.load_floors();
        assert_eq!([2, 3, 4, next_epoch(3)].map(|term| fence.floor(id, term)), [None, Some(floor), Some(floor), None]);
        assert_eq!(fence.floor(id.next(), 4), None);
        assert_eq!(fence.raise_floors(Floors::default(), SortedSet::new()).await, Floors::default());
    }
}
