//! Scheduled backups and drills.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use orca_cluster::backup::{Schedulable, Update};
use tokio::sync::mpsc;
use tokio::time::sleep;
use tracing::warn;

use super::create::create;
use super::drill::drill;
use super::restore::resume;
use super::{PAUSE, batches, note};
use crate::api::Core;
use crate::clock::now;

/// The longest sleep: a clock that is set meanwhile is noticed within it.
const CLOCK_CHECK: Duration = Duration::from_secs(60 * 60);

/// Does what `[backup]` has a schedule for, whenever this node leads.
pub async fn keep(core: Arc<Core>) -> Infallible {
    core.raft.while_leading(|| lead(&core)).await
}

/// One term. Ends by being dropped, or when Raft is over.
async fn lead(core: &Core) {
    resume(core).await;
    let mut states = core.raft.watch();
    loop {
        let state = states.borrow_and_update().clone();
        let wall = now();
        if let Some(due) = state.due_backup(wall) {
            // Nobody reads along, and it waits for its turn all the same.
            let (tell, mut unread) = mpsc::channel(1);
            tokio::spawn(async move { while unread.recv().await.is_some() {} });
            let done = match due {
                Schedulable::Backup => create(core, None, &tell).await,
                Schedulable::Drill => drill(core, None, &tell).await,
            };
            if let Err(refused) = done {
                warn!(error = refused.message, ?due, "scheduled backups were not made");
                for batch in batches(core, None).await.unwrap_or_default() {
                    for volume in batch.volumes {
                        note(core, Update::Failed { volume, why: refused.message.clone() }).await;
                    }
                }
                note(core, Update::StateFailed { why: refused.message.clone() }).await;
                sleep(PAUSE).await;
            }
            // Not before: if this leader is lost on the way, the next one does it again, which is harmless.
            while !note(core, Update::Begin { what: due, at: wall }).await {
                sleep(PAUSE).await;
            }
            continue;
        }
        let next = state.next_backup(wall).map_or(CLOCK_CHECK, |at| at.since(wall).min(CLOCK_CHECK));
        tokio::select! {
            changed = states.changed() => if changed.is_err() {
                return;
            },
            () = sleep(next) => {}
        }
    }
}
