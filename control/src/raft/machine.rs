//! Openraft's state machine: [`State`] in memory, with snapshots in the [`Store`].
//!
//! Applying an entry writes nothing to disk, because the log already has it (see [`store`](crate::store)). Readers
//! watch an immutable [`Arc`], which is replaced after every batch.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use futures_util::{Stream, StreamExt};
use openraft::OptionalSend;
use openraft::entry::RaftEntry as _;
use openraft::storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine};
use orca_cluster::apply::Apply as _;
use orca_model::collections::SortedSet;
use orca_model::state::State;
use tokio::sync::watch;

use super::codec::{self, Snapshot};
use super::log::invalid_data;
use super::{RaftId, RaftLogId, RaftPayload, RaftSnapshot, RaftSnapshotMeta, RaftStoredMembership, Types};
use crate::store::{Store, StoredSnapshot};

/// The last applied index, with the state and the members at that index.
pub type AppliedState = Option<(u64, Arc<State>, SortedSet<RaftId>)>;

#[derive(Debug)]
pub struct StateMachine {
    store: Store,
    state: Arc<State>,
    last_applied: Option<RaftLogId>,
    membership: RaftStoredMembership,
    state_sender: watch::Sender<Arc<State>>,
    applied_sender: watch::Sender<AppliedState>,
}

impl StateMachine {
    /// Creates an empty state machine. Openraft installs the stored snapshot and replays the log.
    pub fn new(store: Store, state_sender: watch::Sender<Arc<State>>) -> StateMachine {
        let state = state_sender.borrow().clone();
        let applied_sender = watch::Sender::new(None);
        StateMachine {
            store,
            state,
            last_applied: None,
            membership: RaftStoredMembership::default(),
            state_sender,
            applied_sender,
        }
    }

    pub fn watch_applied(&self) -> watch::Receiver<AppliedState> {
        self.applied_sender.subscribe()
    }

    fn publish(&self) {
        let members: SortedSet<RaftId> = self.membership.nodes().map(|(id, _)| *id).collect();
        // The state comes first, so that it includes every index that has been published.
        self.state_sender.send_replace(self.state.clone());
        self.applied_sender.send_replace(self.last_applied.map(|last| (last.index, self.state.clone(), members)));
    }

    fn meta(&self) -> RaftSnapshotMeta {
        RaftSnapshotMeta { last_log_id: self.last_applied, last_membership: self.membership.clone() }
    }
}

impl RaftStateMachine<Types> for StateMachine {
    type SnapshotData = Arc<State>;
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> io::Result<(Option<RaftLogId>, RaftStoredMembership)> {
        Ok((self.last_applied, self.membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + OptionalSend,
    {
        let mut responses = Vec::new();
        while let Some(next) = entries.next().await {
            let (entry, responder) = next?;
            let log_id = entry.log_id();
            let applied = match entry.payload {
                RaftPayload::Blank => None,
                RaftPayload::Normal(change) => {
                    let state = Arc::make_mut(&mut self.state);
                    // A panic would stop openraft's worker unnoticed and leave every proposer waiting. An error stops
                    // the process visibly.
                    let applied = catch_unwind(AssertUnwindSafe(|| state.apply(log_id.index, change.into_entry())));
                    Some(applied.map_err(|_| {
                        io::Error::other(format!("applying entry {} panicked; this is a bug in Orca", log_id.index))
                    })?)
                }
                RaftPayload::Membership(membership) => {
                    self.membership = RaftStoredMembership::new(Some(log_id), membership);
                    None
                }
            };

            self.last_applied = Some(log_id);
            if let Some(responder) = responder {
                responses.push((responder, applied));
            }
        }

        // Publish the state before responding, so that a proposer always sees the effect of its entry.
        self.publish();
        for (responder, applied) in responses {
            responder.send(applied);
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        Builder { store: self.store.clone(), meta: self.meta(), state: self.state.clone() }
    }

    async fn install_snapshot(&mut self, meta: &RaftSnapshotMeta, state: Arc<State>) -> io::Result<()> {
        save_snapshot(&self.store, meta, &state).await?;
        self.last_applied = meta.last_log_id;
        self.membership = meta.last_membership.clone();
        self.state = state;
        self.publish();
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<RaftSnapshot>> {
        let Some(stored) = self.store.snapshot()? else { return Ok(None) };
        let snapshot: Snapshot = codec::decode(&stored.frame).map_err(invalid_data)?;
        if snapshot.last.map(|last| last.index) != stored.up_to {
            let reason = "its last index differs from the index it is stored under";
            return Err(invalid_data(codec::CodecError::Contradiction { subject: "snapshot", reason }));
        }

        let (meta, state) = snapshot.open().map_err(invalid_data)?;
        Ok(Some(RaftSnapshot { meta, snapshot: Arc::new(state) }))
    }
}

/// A view of the state machine at one index, from which a snapshot is built while later entries are applied.
#[derive(Debug)]
pub struct Builder {
    store: Store,
    meta: RaftSnapshotMeta,
    state: Arc<State>,
}

impl RaftSnapshotBuilder<Types> for Builder {
    type SnapshotData = Arc<State>;

    async fn build_snapshot(&mut self) -> io::Result<RaftSnapshot> {
        save_snapshot(&self.store, &self.meta, &self.state).await?;
        Ok(RaftSnapshot { meta: self.meta.clone(), snapshot: self.state.clone() })
    }
}

async fn save_snapshot(store: &Store, meta: &RaftSnapshotMeta, state: &State) -> io::Result<()> {
    let frame = codec::encode(&Snapshot::new(meta, state));
    let up_to = meta.last_log_id.map(|last| last.index);
    Ok(store.save_snapshot(StoredSnapshot { up_to, frame }).await?)
}
