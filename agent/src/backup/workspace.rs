//! Keeps the temporary data of concurrent operations apart.
//!
//! A request claims a Docker volume or a host directory before it writes temporary data there, and a cleanup deletes
//! only what is not claimed. Claims are in memory, so everything that a previous process left is deleted. Requests of
//! one operation run one at a time. Those without an operation count as one operation.

use std::sync::{Arc, Weak};
use std::time::Duration;

use orca_model::collections::SortedMap;
use orca_model::id::OperationId;
use parking_lot::Mutex;
use tokio::sync::{Mutex as AsyncMutex, OwnedMutexGuard};
use tokio::time::Instant;

/// How long a claim outlasts its last request, in case the operation's end does not reach this node. A restore waits
/// at most 15 minutes between two requests.
const IDLE_CLAIM_LIFETIME: Duration = Duration::from_secs(60 * 60);

/// Held while temporary data is deleted.
pub static CLEANUP_LOCK: AsyncMutex<()> = AsyncMutex::const_new(());

static REQUEST_LOCKS: Mutex<SortedMap<Option<OperationId>, Weak<AsyncMutex<()>>>> = Mutex::new(SortedMap::new());
/// By the name of a Docker volume, or the path of a host directory.
static CLAIMS: Mutex<SortedMap<String, Claim>> = Mutex::new(SortedMap::new());

struct Claim {
    operation: Option<OperationId>,
    /// Absent while a request of the operation runs.
    expires: Option<Instant>,
}

/// One request's access to the temporary data of its operation.
pub struct Workspace {
    operation: Option<OperationId>,
    _request_lock: OwnedMutexGuard<()>,
}

impl Workspace {
    /// Waits for the operation's previous request to end.
    pub async fn open(operation: Option<OperationId>) -> Workspace {
        let workspace = Workspace { operation, _request_lock: request_lock(operation).lock_owned().await };
        workspace.set_expiry(None);
        workspace
    }

    /// Claims a volume that was just created, and that has no temporary data yet.
    pub fn claim_new(&self, name: String) {
        CLAIMS.lock().insert(name, Claim { operation: self.operation, expires: None });
    }

    /// Claims a location that a running cleanup may be deleting. The leader lets one operation use it at a time, so an
    /// earlier claim is obsolete.
    pub async fn claim_existing(&self, name: String) {
        let _cleanup = CLEANUP_LOCK.lock().await;
        self.claim_new(name);
    }

    /// Lets the next cleanup delete the operation's temporary data.
    pub fn release_claims(&self) {
        CLAIMS.lock().retain(|_, claim| claim.operation != self.operation);
    }

    fn set_expiry(&self, expires: Option<Instant>) {
        for claim in CLAIMS.lock().values_mut().filter(|claim| claim.operation == self.operation) {
            claim.expires = expires;
        }
    }
}

impl Drop for Workspace {
    fn drop(&mut self) {
        self.set_expiry(Some(Instant::now() + IDLE_CLAIM_LIFETIME));
    }
}

pub fn is_claimed(name: &str) -> bool {
    let mut claims = CLAIMS.lock();
    claims.retain(|_, claim| claim.expires.is_none_or(|expires| Instant::now() < expires));
    claims.contains_key(name)
}

fn request_lock(operation: Option<OperationId>) -> Arc<AsyncMutex<()>> {
    let mut locks = REQUEST_LOCKS.lock();
    locks.retain(|_, lock| lock.strong_count() > 0);

    let lock = locks.get(&operation).and_then(Weak::upgrade).unwrap_or_default();
    locks.insert(operation, Arc::downgrade(&lock));
    lock
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn staged_data_outlasts_its_request_and_the_end_of_other_operations() {
        let restore = Workspace::open(Some(OperationId(1))).await;
        restore.claim_new("staged".to_owned());
        assert!(Workspace::open(Some(OperationId(1))).now_or_never().is_none(), "its requests run one at a time");

        let drill = Workspace::open(Some(OperationId(2))).await;
        drill.claim_new("tested".to_owned());
        drop(restore);
        drill.release_claims();
        assert!(is_claimed("staged") && !is_claimed("tested"));

        let restore = Workspace::open(Some(OperationId(1))).await;
        restore.set_expiry(Some(Instant::now()));
        assert!(!is_claimed("staged"), "an abandoned claim expires");
    }
}
