//! Sends the output of a push to a client. A token that is limited to projects receives only their entries.

use std::sync::Arc;
use std::time::Duration;

use orca_model::git::webhook::record::PushRecord;
use orca_model::id::OperationId;
use orca_wire::message::client::Refused;
use orca_wire::message::push::PushEntry;
use tokio::sync::mpsc;
use tokio::time::sleep;

use super::file;
use crate::auth::{Caller, Verb};
use crate::core::{Core, ItemStream, STREAM_QUEUE_CAPACITY};
use crate::operation::push::{is_visible, sees_whole_push};
use crate::refusal::{no_quorum, not_found};

/// How often a reader looks for the output of a push that has not started.
const START_CHECK_INTERVAL: Duration = Duration::from_millis(20);

struct Reader {
    core: Arc<Core>,
    caller: Caller,
    id: OperationId,
    follows: bool,
    sender: mpsc::Sender<Result<PushEntry, Refused>>,
}

pub async fn open(
    core: &Arc<Core>,
    caller: &Caller,
    id: OperationId,
    follows: bool,
) -> Result<ItemStream<PushEntry>, Refused> {
    core.authorize(caller, Verb::See, caller.scope())?;
    let state = core.read().await?;
    if !state.operations.pushes.get(&id).is_some_and(|record| is_visible(&state, caller, record)) {
        return Err(not_found(format!("there is no push {id}"), Some("`orca operation ls` lists the recent pushes")));
    }

    let (sender, items) = mpsc::channel(STREAM_QUEUE_CAPACITY);
    let reader = Reader { core: Arc::clone(core), caller: caller.clone(), id, follows, sender };
    orca_task::spawn(async move {
        tokio::select! {
            () = Box::pin(reader.run()) => {}
            () = reader.sender.closed() => {}
            () = reader.core.leadership_lost() => {
                // The client may have disconnected.
                let _ = reader.sender.send(Err(no_quorum("this server is no longer the leader".to_owned()))).await;
            }
        }
    });
    Ok(items)
}

impl Reader {
    async fn run(&self) {
        let mut states = self.core.raft.watch();
        let mut running = None;
        let mut sent_count = 0;
        loop {
            // The record is read first, so that no entry follows the last ones that are sent.
            let Some(record) = states.borrow_and_update().operations.pushes.get(&self.id).cloned() else { return };
            running = running.or_else(|| self.core.caches.running_pushes.lock().get(&self.id).cloned());

            match &mut running {
                Some(entries) => {
                    let new_entries = entries.borrow_and_update()[sent_count..].to_vec();
                    sent_count += new_entries.len();
                    self.send(&record, new_entries).await;
                }
                None if record.result.is_some() => self.send(&record, self.stored_entries(&record).await).await,
                None => {}
            }
            if record.result.is_some() || !self.follows {
                return;
            }

            match &mut running {
                Some(entries) => tokio::select! {
                    // Without a writer, the record gets its result, or this server is no longer the leader.
                    Ok(()) = entries.changed() => {}
                    changed = states.changed() => if changed.is_err() {
                        return;
                    },
                },
                None => sleep(START_CHECK_INTERVAL).await,
            }
        }
    }

    async fn stored_entries(&self, record: &PushRecord) -> Vec<PushEntry> {
        let Some(start) = record.start else { return Vec::new() };
        Box::pin(file::read(&self.core, record, start.server)).await.unwrap_or_else(|reason| {
            let server = self.core.raft.state().node_name(start.server);
            let text = format!("the output is unavailable, because {server} has deployed this push, and {reason}");
            vec![PushEntry::Notice { project: None, text }]
        })
    }

    async fn send(&self, record: &PushRecord, entries: Vec<PushEntry>) {
        let sees_all = sees_whole_push(&self.caller, record);
        for mut entry in entries {
            let is_other_project = entry.project().is_some_and(|project| !self.caller.can_see(project));
            if !sees_all && (is_other_project || matches!(entry, PushEntry::RepositoryNotice { .. })) {
                continue;
            }
            // These may name other projects and the cluster's settings.
            if !sees_all && let PushEntry::Applied { outcome, .. } = &mut entry {
                outcome.settings.clear();
                outcome.warnings.clear();
                outcome.unapplied.clear();
                outcome.revoked_host_access.clear();
            }
            // The task ends when the client has disconnected.
            let _ = self.sender.send(Ok(entry)).await;
        }
    }
}
