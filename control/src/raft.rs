//! Consensus between control nodes.
//!
//! [`Raft`] is the handle that the rest of the crate uses. Openraft is confined to this directory, because its types
//! change with every release. It runs on its own small runtime, so that a slow request handler cannot delay a heartbeat
//! and cause an election.
//!
//! Callers must follow two rules. Only [`Raft::leadership`] determines whether this node is the leader: it is set after
//! a majority has confirmed the term. A [`Fatal`] error invalidates the handle: the store rejects further writes, and
//! its contents are unknown until it is reopened.

pub mod admin;
pub mod archive;
mod change;
pub mod codec;
mod fence;
pub mod health;
mod id;
mod log;
mod machine;
pub mod network;
pub mod peers;
pub mod replace;
#[cfg(test)]
mod suite;
mod timer;
mod upgrade;

use std::convert::Infallible;
use std::fmt;
use std::future::Future;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::errors::{ClientWriteError, ForwardReason, ForwardToLeader, LinearizableReadError, RaftError};
use openraft::vote::leader_id_std;
use openraft::{ChangeMembers, Config, Instant as _, ReadPolicy, ServerState, SnapshotPolicy};
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::command::{CommandResult, Entry, requirement};
use orca_model::replication::LAG_MAX;
use orca_model::state::State;
use orca_model::version::Unsupported;
use orca_task::SpawnBoxed as _;
use orca_wire::cause::error_chain;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::runtime::{Handle, Runtime};
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};
use tracing::debug;

pub use self::change::Change;
use self::codec::{CodecError, Identity};
use self::fence::{Fence, RETIRED_FILE};
pub use self::id::RaftId;
use self::log::Log;
use self::machine::{AppliedState, StateMachine};
pub use self::network::{CallError, Lane, PeerTransport};
use crate::store::{OpenError, RecordKey, Store, StoreError, StoredSnapshot};

/// A follower starts an election after the leader's lease (`ELECTION_TIMEOUT_MAX`) plus a random election timeout: 1.05
/// to 1.4 s without a message. A heartbeat may therefore be 800 ms late, which covers the occasional store write that
/// takes 200 ms.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(250);
const ELECTION_TIMEOUT_MIN: Duration = Duration::from_millis(350);
const ELECTION_TIMEOUT_MAX: Duration = Duration::from_millis(700);

/// The delay before a failed read or an ignored request is repeated.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// A leader that no majority has confirmed for this long stops acting as leader. Longer than an election, so that a
/// brief network outage does not end a term.
const QUORUM_TIMEOUT: Duration = Duration::from_millis(1_500);

/// The number of entries after which a snapshot is taken and the log is purged. Startup replays at most about twice as
/// many.
pub const SNAPSHOT_EVERY: u64 = 1_000;

/// How long a whole snapshot may take to reach a peer and be on its disk.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(30);

/// How long a proposal or read may take. It covers two elections and the write itself.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a stopping leader waits for its successor.
const LEADER_TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);

/// The maximum entry size. One oversized entry would burden every peer's memory and every snapshot.
pub const ENTRY_BYTES_MAX: usize = 4 << 20;

/// How often everything on disk is read and checked.
const SCRUB_INTERVAL: Duration = Duration::from_secs(24 * 60 * 60);

/// How long a new member may take to catch up: two snapshot transfers.
const JOIN_TIMEOUT: Duration = Duration::from_secs(60);

/// The number of runtime threads. With one, a long snapshot would delay heartbeats, and more than two are not needed.
const THREADS: usize = 2;

/// How long tasks may take to exit at shutdown. They wait only for the store.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

openraft::declare_raft_types!(
    /// Leaders are identified by term alone (`leader_id_std`), so that each term has at most one. Desired states are
    /// versioned by term, and two leaders must not produce the same version.
    pub Types:
        D = Change,
        R = Option<CommandResult>,
        NodeId = RaftId,
        Node = Peer,
        Term = u64,
        LeaderId = leader_id_std::LeaderId<u64, RaftId>,
);

type LeaderId = leader_id_std::CommittedLeaderId<u64>;
type RaftLogId = openraft::LogId<LeaderId>;
type RaftVote = openraft::Vote<leader_id_std::LeaderId<u64, RaftId>>;
type RaftPayload = openraft::EntryPayload<Change, RaftMembership>;
type RaftEntry = openraft::Entry<LeaderId, RaftPayload>;
type RaftMembership = openraft::Membership<RaftId, Peer>;
type RaftStoredMembership = openraft::StoredMembership<LeaderId, RaftMembership>;
type RaftSnapshotMeta = openraft::SnapshotMeta<LeaderId, RaftMembership>;
type RaftSnapshot = openraft::Snapshot<LeaderId, RaftMembership, Arc<State>>;
type RaftAppend = openraft::raft::AppendEntriesRequest<Types>;
type RaftAppended = openraft::raft::AppendResult<Types>;
type RaftVoteRequest = openraft::raft::VoteRequest<Types>;
type RaftVoteResponse = openraft::raft::VoteResponse<Types>;
type RaftSnapshotResponse = openraft::raft::SnapshotResponse<Types>;
type RaftTransfer = openraft::raft::TransferLeaderRequest<Types>;
type RaftTransferResponse = openraft::raft::TransferLeaderResponse<Types>;
type RaftMetrics = openraft::RaftMetrics<Types>;

/// A Raft term. A later leader has a larger term, and no two leaders share one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Term(pub u64);

/// The contact information of a control node. It is replicated through Raft.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Peer {
    pub name: String,
    pub address: String,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    pub id: RaftId,
    pub name: String,
    pub address: String,
}

/// The location of the current leader.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LeaderLocation {
    Local,
    At(Member),
}

#[derive(Debug, Clone)]
pub struct RaftConfig {
    /// The ID for a new store. An existing store may have a later ID of the same node.
    pub id: RaftId,
    /// The cluster ID. A store created for another cluster is refused.
    pub cluster: String,
    /// The store's directory.
    pub dir: PathBuf,
    /// The number of entries between snapshots, usually [`SNAPSHOT_EVERY`].
    pub snapshot_every: u64,
}

impl RaftConfig {
    pub fn new(id: RaftId, cluster: impl Into<String>, dir: impl Into<PathBuf>) -> RaftConfig {
        RaftConfig { id, cluster: cluster.into(), dir: dir.into(), snapshot_every: SNAPSHOT_EVERY }
    }
}

#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error(transparent)]
    Store(#[from] OpenError),
    #[error(
        "the store in {} belongs to {} of cluster {}, but this is {id} of cluster {cluster}; give orca its own data \
         directory",
        dir.display(), found.id, found.cluster
    )]
    IdentityMismatch { dir: PathBuf, found: Identity, id: RaftId, cluster: String },
    #[error(transparent)]
    Corrupt(#[from] CodecError),
    #[error(transparent)]
    Fatal(#[from] Fatal),
    #[error("cannot start the Raft threads")]
    Threads(#[source] std::io::Error),
    #[error("the store in {} is retired: {reason}", dir.display())]
    Retired { dir: PathBuf, reason: String },
    #[error(
        "{cause}; this server rejoins automatically when the other servers have a quorum and the cluster is at \
         version 2; if they cannot form a quorum, run `orca recover` on one of them"
    )]
    Rejoin { cause: String },
    #[error("cannot replace the store")]
    Replace(#[source] replace::ReplaceError),
}

impl StartError {
    /// Whether the store's contents are unusable, as opposed to inaccessible or written by a newer release.
    pub fn needs_new_store(&self) -> bool {
        matches!(
            self,
            StartError::Retired { .. }
                | StartError::Store(OpenError::Corrupt { .. })
                | StartError::Corrupt(CodecError::Corrupt { .. } | CodecError::Contradiction { .. })
                | StartError::Fatal(Fatal::Store(StoreError::Corrupt(_)))
        )
    }
}

/// An unrecoverable Raft error. The store must be reopened to determine its contents.
#[derive(Debug, Clone, thiserror::Error)]
pub enum Fatal {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("raft failed: {0}")]
    Failed(Arc<str>),
    #[error("raft was shut down")]
    Shutdown,
}

/// The index of a committed entry and the result of applying it.
#[derive(Debug, Clone, PartialEq)]
pub struct CommittedEntry {
    pub index: u64,
    pub applied: CommandResult,
}

#[derive(Debug, thiserror::Error)]
pub enum ProposeError {
    /// Nothing was proposed; retry on the leader.
    #[error("{}", NotLeaderText(.leader))]
    NotLeader { leader: Option<Member> },
    /// Nothing was proposed; a later attempt may succeed.
    #[error("a majority of the control nodes cannot be reached; nothing was changed")]
    NoQuorum,
    /// The entry may be in the log or may still be added. Check the state before proposing again.
    #[error("{0}; the change may still have been applied, so check before trying again")]
    Unknown(UnknownOutcome),
    #[error("the change has {bytes} bytes, and the limit is {ENTRY_BYTES_MAX}")]
    TooLarge { bytes: usize },
    /// Nothing was proposed: some node may not understand the entry.
    #[error(transparent)]
    Unsupported(#[from] Unsupported),
    #[error(transparent)]
    Fatal(#[from] Fatal),
}

/// Why the outcome of a proposal is unknown.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum UnknownOutcome {
    #[error("a majority did not respond in time")]
    TimedOut,
    #[error("the leader changed in the meantime")]
    LeaderChanged,
}

#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    #[error("{}", NotLeaderText(.leader))]
    NotLeader { leader: Option<Member> },
    #[error("a majority of the control nodes cannot be reached")]
    NoQuorum,
    #[error(transparent)]
    Fatal(#[from] Fatal),
}

#[derive(Debug, thiserror::Error)]
pub enum MembershipError {
    #[error("{}", NotLeaderText(.leader))]
    NotLeader { leader: Option<Member> },
    #[error("{id} is {behind} entries behind and cannot vote yet; wait until it has caught up")]
    Lagging { id: RaftId, behind: u64 },
    #[error("the membership change was rejected: {0}")]
    Refused(String),
    #[error("{0}; the membership may still have changed, so check before trying again")]
    Unknown(UnknownOutcome),
    #[error(transparent)]
    Fatal(#[from] Fatal),
}

#[derive(Debug, thiserror::Error)]
pub enum InitialiseError {
    #[error("this control node already has a log; create a cluster only once, in an empty data directory")]
    NotEmpty,
    #[error("the first member is {requested}, but this is {id}")]
    WrongNode { id: RaftId, requested: RaftId },
    #[error(transparent)]
    Fatal(#[from] Fatal),
}

struct NotLeaderText<'a>(&'a Option<Member>);

impl fmt::Display for NotLeaderText<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Some(leader) => write!(f, "not the leader; send the request to {} at {}", leader.name, leader.address),
            None => f.write_str("not the leader, and no leader is known; try again in a moment"),
        }
    }
}

/// This node's Raft status, for display and monitoring. Decisions must use [`Raft::leadership`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Metrics {
    pub id: RaftId,
    pub term: Term,
    pub leader: Option<RaftId>,
    pub last_index: Option<u64>,
    pub committed_index: Option<u64>,
    pub applied_index: Option<u64>,
    pub snapshot_index: Option<u64>,
    pub purged_index: Option<u64>,
    pub voters: SortedSet<RaftId>,
    pub learners: SortedSet<RaftId>,
    /// On the leader, the index up to which each member's log matches its own.
    pub matched: SortedMap<RaftId, Option<u64>>,
    /// On the leader, the time since each member last responded.
    pub since_response: SortedMap<RaftId, Duration>,
}

/// A handle to this node's Raft instance. Clones share the instance.
#[derive(Clone)]
pub struct Raft {
    inner: Arc<Inner>,
}

impl fmt::Debug for Raft {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Raft").field("id", &self.inner.id).finish_non_exhaustive()
    }
}

struct Inner {
    id: RaftId,
    node: openraft::Raft<Types, StateMachine>,
    state: watch::Receiver<Arc<State>>,
    leadership: watch::Receiver<Option<Term>>,
    store_failure: watch::Receiver<Option<StoreError>>,
    applied: watch::Receiver<AppliedState>,
    /// Stops this server if its store turns out to be an outdated copy.
    fence: Arc<Fence>,
    /// The servers whose state differed from this one's at the last comparison, with the applied index.
    mismatches: Mutex<SortedMap<RaftId, u64>>,
    runtime: Mutex<Option<Runtime>>,
    handle: Handle,
}

impl Drop for Inner {
    fn drop(&mut self) {
        // A runtime must not be dropped in an async context, where handles are usually dropped.
        if let Some(runtime) = take_runtime(&self.runtime) {
            runtime.shutdown_background();
        }
    }
}

fn take_runtime(runtime: &Mutex<Option<Runtime>>) -> Option<Runtime> {
    runtime.lock().take()
}

impl Raft {
    /// Opens the store and resumes the membership recorded in it. With a new store, waits to be
    /// [initialised](Raft::initialise) or added by a leader.
    pub async fn start(config: RaftConfig, transport: impl PeerTransport) -> Result<Raft, StartError> {
        let dir = config.dir.clone();
        if let Ok(reason) = std::fs::read(dir.join(RETIRED_FILE)) {
            return Err(StartError::Retired { dir, reason: String::from_utf8_lossy(&reason).into_owned() });
        }

        // Opening reads the whole store, which can be slow.
        let opened = orca_task::spawn_blocking(move || Store::open(&dir)).await;
        let store = opened.expect("opening a store does not panic")?;
        Raft::start_on(config, store, transport).await
    }

    /// Starts on a store that is already open. `config.dir` only names it.
    pub async fn start_on(config: RaftConfig, store: Store, transport: impl PeerTransport) -> Result<Raft, StartError> {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(THREADS)
            .thread_name("orca-raft")
            .enable_all()
            .build()
            .map_err(StartError::Threads)?;

        let failures = store.failures();
        let fence = Arc::new(Fence::new(&config.dir));
        let started = runtime.handle().spawn_boxed(start_node(config, store, transport, fence.clone())).await;
        // The task cannot be cancelled, and its panics are propagated.
        let StartedNode { id, node, store_failure, state, applied } =
            match started.expect("starting raft does not panic") {
                Ok(started) => started,
                Err(error) => {
                    runtime.shutdown_background();
                    // Release the file before the next attempt. If that times out, the next attempt reports the error.
                    let _ = tokio::time::timeout(SHUTDOWN_TIMEOUT, wait_until_released(failures)).await;
                    return Err(error);
                }
            };

        let (confirmed, leadership) = watch::channel(None);
        runtime.handle().spawn_boxed(confirm_leadership(node.clone(), state.clone(), confirmed));
        runtime.handle().spawn_boxed(timer::run(node.clone()));

        let handle = runtime.handle().clone();
        let runtime = Mutex::new(Some(runtime));
        let mismatches = Mutex::default();
        let inner = Inner { id, node, state, leadership, store_failure, applied, fence, mismatches, runtime, handle };

        Ok(Raft { inner: Arc::new(inner) })
    }

    pub fn id(&self) -> RaftId {
        self.inner.id
    }

    /// Whether the entry that added this ID is applied here. Until then, a new store shows an early part of the history.
    pub fn is_admitted(&self) -> bool {
        self.inner.applied.borrow().as_ref().is_some_and(|(_, _, members)| members.contains(&self.inner.id))
    }

    /// Bootstraps a single-node cluster. Returns when this node is the leader.
    pub async fn initialise(&self, first: Member) -> Result<(), InitialiseError> {
        if first.id != self.inner.id {
            return Err(InitialiseError::WrongNode { id: self.inner.id, requested: first.id });
        }

        let peer = Peer { name: first.name, address: first.address };
        #[expect(clippy::disallowed_types, reason = "openraft requires it")]
        let members = std::collections::BTreeMap::from([(first.id, peer)]);
        match self.inner.node.initialize(members).await {
            Ok(()) => {}
            Err(RaftError::APIError(_)) => return Err(InitialiseError::NotEmpty),
            Err(RaftError::Fatal(fatal)) => return Err(self.convert_fatal(&fatal).into()),
        }

        let mut leadership = self.leadership();
        tokio::select! {
            // The sender lives as long as the runtime. If that stops, `fatal` reports it.
            Ok(_) = leadership.wait_for(Option::is_some) => Ok(()),
            fatal = self.fatal() => Err(fatal.into()),
        }
    }

    /// Proposes an entry, and returns when it is committed, applied here, and found in [`Raft::state`]. Every proposal
    /// passes through here, so this is where the cluster version is enforced.
    pub async fn propose(&self, entry: Entry) -> Result<CommittedEntry, ProposeError> {
        // The cluster version never decreases, so a stale state can only cause a rejection.
        requirement::command(&entry.command).check(self.state().version)?;

        let change = Change::from(entry);
        let bytes = change.bytes();
        if bytes > ENTRY_BYTES_MAX {
            return Err(ProposeError::TooLarge { bytes });
        }

        match with_timeout(REQUEST_TIMEOUT, self.inner.node.client_write(change)).await {
            Some(Ok(written)) => Ok(CommittedEntry {
                index: written.log_id.index,
                applied: written.data.expect("applying a change returns a result"),
            }),
            Some(Err(RaftError::APIError(error))) => Err(match error {
                ClientWriteError::ForwardToLeader(ForwardToLeader { reason: ForwardReason::LeaseExpired, .. }) => {
                    ProposeError::NoQuorum
                }
                ClientWriteError::ForwardToLeader(leader) => ProposeError::NotLeader { leader: leader_member(leader) },
                ClientWriteError::LogEntryDiscarded(_) => ProposeError::Unknown(UnknownOutcome::LeaderChanged),
                // The request had neither a membership change nor a precondition.
                ClientWriteError::ChangeMembershipError(_) | ClientWriteError::PreconditionFailed(_) => {
                    ProposeError::Unknown(UnknownOutcome::LeaderChanged)
                }
            }),
            Some(Err(RaftError::Fatal(fatal))) => Err(self.convert_fatal(&fatal).into()),
            None => Err(ProposeError::Unknown(UnknownOutcome::TimedOut)),
        }
    }

    /// A linearizable read: the state includes every write that was acknowledged on any server before this call.
    /// Requires the leader.
    pub async fn read(&self) -> Result<Arc<State>, ReadError> {
        let confirmed = with_timeout(REQUEST_TIMEOUT, async {
            loop {
                match self.inner.node.ensure_linearizable(ReadPolicy::ReadIndex).await {
                    Ok(_) => return Ok(()),
                    Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(leader))) => {
                        return Err(match leader.reason {
                            ForwardReason::LeaseExpired => ReadError::NoQuorum,
                            ForwardReason::NotLeader | ForwardReason::LeadershipTransfer => {
                                ReadError::NotLeader { leader: leader_member(leader) }
                            }
                        });
                    }
                    // One lost heartbeat can cause this, so retry until the deadline.
                    Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_))) => {
                        tokio::time::sleep(RETRY_PAUSE).await;
                    }
                    Err(RaftError::Fatal(fatal)) => return Err(self.convert_fatal(&fatal).into()),
                }
            }
        });
        confirmed.await.unwrap_or(Err(ReadError::NoQuorum))?;
        Ok(self.state())
    }

    /// The log index of a [linearizable read](Raft::read), or `None` if that fails.
    pub async fn read_index(&self) -> Option<u64> {
        self.read().await.ok()?;
        self.inner.applied.borrow().as_ref().map(|(index, ..)| *index)
    }

    /// Resolves when [`Raft::state`] includes the entry with this index, or when Raft has stopped.
    pub async fn wait_until_applied(&self, index: u64) {
        let mut applied = self.inner.applied.clone();
        // An error means that Raft has stopped.
        let _ = applied.wait_for(|applied| applied.as_ref().is_some_and(|(last, ..)| *last >= index)).await;
    }

    /// The latest state applied here. It may be stale, and right after startup older than a state returned before the
    /// restart.
    pub fn state(&self) -> Arc<State> {
        self.inner.state.borrow().clone()
    }

    /// Serializes the locally applied state as a file.
    pub async fn snapshot(&self) -> Result<Vec<u8>, Fatal> {
        let node = &self.inner.node;
        let applied = self.metrics().applied_index;
        let mut metrics = node.metrics();
        while metrics.borrow_watched().snapshot.as_ref().map(|last| last.index) < applied {
            // The trigger is ignored if a snapshot is already being built.
            node.trigger().snapshot().await.map_err(|fatal| self.convert_fatal(&fatal))?;
            if let Some(Err(_)) = with_timeout(RETRY_PAUSE, metrics.changed()).await {
                return Err(Fatal::Shutdown);
            }
        }

        match node.get_snapshot().await.map_err(|error| Fatal::Failed(error.to_string().into()))? {
            Some(snapshot) => Ok(codec::encode(&codec::Snapshot::new(&snapshot.meta, &*snapshot.snapshot))),
            None => Err(Fatal::Failed("the snapshot is missing after it was created".into())),
        }
    }

    /// Watches the locally applied state. Intermediate states may be skipped.
    pub fn watch(&self) -> watch::Receiver<Arc<State>> {
        self.inner.state.clone()
    }

    /// The term in which this node leads. Set once a majority has confirmed it, and cleared when another node leads or
    /// leadership is in doubt.
    pub fn leadership(&self) -> watch::Receiver<Option<Term>> {
        self.inner.leadership.clone()
    }

    /// Runs `work` once for each term in which this node leads, after all earlier committed entries are applied.
    /// Unfinished work is dropped, at any point, when the term ends.
    pub async fn while_leading<Work: Future<Output = ()>>(&self, work: impl Fn() -> Work) -> Infallible {
        let mut leadership = self.leadership();
        loop {
            let is_leader = leadership.borrow_and_update().is_some();
            let term_work = async {
                while let Err(error) = self.read().await {
                    debug!(error = error_chain(&error), "the state cannot be read yet");
                    tokio::time::sleep(RETRY_PAUSE).await;
                }
                work().await;
            };

            let is_finished = tokio::select! {
                () = Box::pin(term_work), if is_leader => true,
                changed = leadership.changed() => changed.is_err(),
            };
            if is_finished {
                std::future::pending::<()>().await;
            }
        }
    }

    /// Waits for a known leader. This node counts only once a majority has confirmed it. Returns `None` if Raft stops,
    /// or if this node was the leader and is partitioned from the others.
    pub async fn leader(&self) -> Option<LeaderLocation> {
        let mut leadership = self.leadership();
        let mut metrics = self.inner.node.metrics();
        loop {
            if leadership.borrow_and_update().is_some() {
                return Some(LeaderLocation::Local);
            }

            let (leader, is_partitioned) = {
                let metrics = metrics.borrow_watched();
                (metrics.current_leader.filter(|id| *id != self.inner.id), is_partitioned(&metrics))
            };
            if is_partitioned {
                return None;
            }

            if let Some(leader) = self.members().into_iter().find(|member| Some(member.id) == leader) {
                return Some(LeaderLocation::At(leader));
            }

            tokio::select! {
                changed = leadership.changed() => changed.ok()?,
                changed = metrics.changed() => changed.ok()?,
            }
        }
    }

    /// Resolves when this node knows of a leader other than `leader`.
    pub async fn wait_for_leader_change(&self, leader: RaftId) {
        let mut metrics = self.inner.node.server_metrics();
        while metrics.borrow_watched().current_leader.is_none_or(|current| current == leader) {
            if metrics.changed().await.is_err() {
                return;
            }
        }
    }

    /// Resolves when Raft has stopped permanently. The handle is then unusable, but the process may reopen the store.
    pub fn fatal(&self) -> impl Future<Output = Fatal> + Send + 'static {
        let mut store = self.inner.store_failure.clone();
        let metrics = self.inner.node.metrics();
        // The full metrics change on every tick and would wake the caller's runtime each time. This channel rarely
        // changes, and it closes after openraft has published the reason for its exit.
        let mut server_metrics = self.inner.node.server_metrics();
        let mut fenced = self.inner.fence.watch();

        async move {
            let mut has_exited = false;
            loop {
                if let Some(reason) = *fenced.borrow_and_update() {
                    return Fatal::Failed(reason.into());
                }
                if let Some(error) = store.borrow_and_update().clone() {
                    return Fatal::Store(error);
                }
                if let Err(fatal) = &metrics.borrow_watched().running_state {
                    return convert_fatal(fatal, None);
                }
                if has_exited {
                    return Fatal::Shutdown;
                }
                tokio::select! {
                    // The store's writer exits after openraft releases the store, which the metrics indicate.
                    Ok(()) = store.changed() => {}
                    Ok(()) = fenced.changed() => {}
                    changed = server_metrics.changed() => has_exited = changed.is_err(),
                }
            }
        }
    }

    /// The store failure that stopped Raft, if any.
    pub fn store_failure(&self) -> Option<Fatal> {
        self.inner.store_failure.borrow().clone().map(Fatal::Store)
    }

    /// Returns a getter for the applied index, for callers that must not keep this handle alive.
    pub fn applied_index_getter(&self) -> Box<dyn Fn() -> Option<u64> + Send + Sync> {
        let metrics = self.inner.node.metrics();
        Box::new(move || metrics.borrow_watched().last_applied.as_ref().map(|last| last.index))
    }

    /// Serves a request from the peer `from`, which the transport has authenticated. It can be called on the
    /// connection's runtime; the work runs on Raft's own.
    pub async fn handle(&self, from: RaftId, request: Bytes) -> Bytes {
        let raft = self.clone();
        let response = self.inner.handle.spawn_boxed(async move { network::serve(&raft, from, &request).await });
        response.await.unwrap_or_else(|_stopped| network::refuse("raft has stopped")).into()
    }

    pub fn members(&self) -> Vec<Member> {
        let metrics = self.inner.node.metrics();
        let metrics = metrics.borrow_watched();
        metrics
            .membership_config
            .nodes()
            .map(|(id, peer)| Member { id: *id, name: peer.name.clone(), address: peer.address.clone() })
            .collect()
    }

    pub fn metrics(&self) -> Metrics {
        let metrics = self.inner.node.metrics();
        let metrics = metrics.borrow_watched();

        let voters: SortedSet<RaftId> = metrics.membership_config.voter_ids().collect();
        let nodes = metrics.membership_config.nodes().map(|(id, _)| *id);
        Metrics {
            id: metrics.id,
            term: Term(metrics.current_term),
            leader: metrics.current_leader,
            last_index: metrics.last_log_index,
            committed_index: log_index(&metrics.local_committed),
            applied_index: log_index(&metrics.last_applied),
            snapshot_index: log_index(&metrics.snapshot),
            purged_index: log_index(&metrics.purged),
            learners: nodes.filter(|id| !voters.contains(id)).collect(),
            voters,
            matched: matched_indexes(&metrics),
            since_response: time_since_response(&metrics),
        }
    }

    /// Adds a node that receives the log and does not vote. Returns when it has caught up.
    pub async fn add_learner(&self, member: Member) -> Result<(), MembershipError> {
        let peer = Peer { name: member.name, address: member.address };
        self.membership_result(with_timeout(JOIN_TIMEOUT, self.inner.node.add_learner(member.id, peer, true)).await)
    }

    /// Updates a member's address and nothing else.
    pub async fn update_address(&self, member: Member) -> Result<(), MembershipError> {
        let peer = Peer { name: member.name, address: member.address };
        self.change_members(ChangeMembers::SetNodes([(member.id, peer)].into())).await
    }

    /// Removes a non-voting member and stops replicating to it.
    pub async fn remove(&self, id: RaftId) -> Result<(), MembershipError> {
        self.change_members(ChangeMembers::RemoveNodes([id].into())).await
    }

    async fn change_members(&self, change: ChangeMembers<RaftId, Peer>) -> Result<(), MembershipError> {
        self.membership_result(with_timeout(REQUEST_TIMEOUT, self.inner.node.change_membership(change, true)).await)
    }

    /// Sets the voters, which must already be members. Former voters remain as learners.
    pub async fn set_voters(&self, voters: SortedSet<RaftId>) -> Result<(), MembershipError> {
        let metrics = self.metrics();
        for id in voters.difference(&metrics.voters) {
            let matched = metrics.matched.get(id).copied().flatten().map_or(0, |index| index + 1);
            let behind = metrics.last_index.map_or(0, |index| index + 1).saturating_sub(matched);
            // Only a leader knows a member's lag. On other nodes, the call below fails.
            if metrics.leader == Some(self.inner.id) && behind > LAG_MAX {
                return Err(MembershipError::Lagging { id: *id, behind });
            }
        }

        self.change_members(ChangeMembers::ReplaceAllVoters(voters.into_iter().collect())).await
    }

    fn membership_result<T>(
        &self,
        result: Option<Result<T, RaftError<Types, ClientWriteError<Types>>>>,
    ) -> Result<(), MembershipError> {
        match result {
            Some(Ok(_)) => Ok(()),
            Some(Err(RaftError::APIError(ClientWriteError::ForwardToLeader(leader)))) => {
                Err(MembershipError::NotLeader { leader: leader_member(leader) })
            }
            Some(Err(RaftError::APIError(ClientWriteError::LogEntryDiscarded(_)))) => {
                Err(MembershipError::Unknown(UnknownOutcome::LeaderChanged))
            }
            Some(Err(RaftError::APIError(error))) => Err(MembershipError::Refused(error.to_string())),
            Some(Err(RaftError::Fatal(fatal))) => Err(self.convert_fatal(&fatal).into()),
            None => Err(MembershipError::Unknown(UnknownOutcome::TimedOut)),
        }
    }

    /// If this node leads, transfers leadership to the voter with the most complete log, if any. Returns whether
    /// another node leads now.
    pub async fn transfer_leader(&self) -> Result<bool, Fatal> {
        let metrics = self.metrics();
        let id = self.inner.id;
        if metrics.leader != Some(id) {
            return Ok(metrics.leader.is_some());
        }

        let others = metrics.voters.iter().filter(|voter| **voter != id);
        match others.max_by_key(|voter| metrics.matched.get(voter).copied().flatten()) {
            Some(next) => self.transfer_leader_to(*next).await,
            None => Ok(false),
        }
    }

    /// If this node leads, transfers leadership to this voter. Returns whether another node leads now.
    pub async fn transfer_leader_to(&self, to: RaftId) -> Result<bool, Fatal> {
        let id = self.inner.id;
        self.inner.node.trigger().transfer_leader(to).await.map_err(|fatal| self.convert_fatal(&fatal))?;

        let mut metrics = self.inner.node.metrics();
        let deadline = Instant::now() + LEADER_TRANSFER_TIMEOUT;
        loop {
            if metrics.borrow_watched().current_leader.is_some_and(|leader| leader != id) {
                return Ok(true);
            }
            match timeout_at(deadline, metrics.changed()).await {
                Ok(Ok(())) => {}
                Ok(Err(_)) => return Err(Fatal::Shutdown),
                Err(_) => return Ok(false),
            }
        }
    }

    /// Transfers leadership if possible, and stops. The store is closed when this returns.
    pub async fn shutdown(&self) {
        if let Err(fatal) = self.transfer_leader().await {
            tracing::warn!(%fatal, "raft stopped before shutdown was requested");
        }

        // The only possible error is a task panic, which `fatal` has reported.
        let _ = self.inner.node.shutdown().await;
        if let Some(runtime) = take_runtime(&self.inner.runtime) {
            let stopped = orca_task::spawn_blocking(move || runtime.shutdown_timeout(SHUTDOWN_TIMEOUT));
            stopped.await.expect("shutting a runtime down does not panic");
        }

        wait_until_released(self.inner.store_failure.clone()).await;
    }

    fn convert_fatal(&self, fatal: &openraft::errors::Fatal<Types>) -> Fatal {
        convert_fatal(fatal, self.inner.store_failure.borrow().clone())
    }
}

/// A saved state that is being restored into a new store.
#[derive(Debug)]
pub struct RestoredStore {
    pub state: State,
    last: codec::LogId,
}

impl RestoredStore {
    /// Decodes the output of [`Raft::snapshot`].
    pub fn read(bytes: &[u8]) -> Result<RestoredStore, CodecError> {
        let codec::Snapshot { last, state, .. } = codec::decode::<codec::Snapshot>(bytes)?;
        let last = last.ok_or(CodecError::Contradiction { subject: "snapshot", reason: "it covers no entry" })?;
        Ok(RestoredStore { state, last })
    }

    /// An ID that is unused in the state and will never be assigned, because the next entry is the new leader's blank
    /// one.
    pub fn fresh_id(&self) -> u64 {
        self.last.index + 1
    }

    /// Creates a store with this state and a single member. Log indexes continue from the old log.
    pub async fn write(self, dir: &Path, member: Member) -> Result<(), RestoreStoreError> {
        let RestoredStore { state, last } = self;
        let peer = Peer { name: member.name, address: member.address };
        let membership = codec::Membership {
            voters: vec![SortedSet::from([member.id])],
            nodes: SortedMap::from([(member.id, peer)]),
        };
        let snapshot = codec::Snapshot { last: Some(last), membership_at: Some(last), membership, state };

        let store = Store::open(dir)?;
        let failures = store.failures();

        let vote = codec::Vote { term: last.term, node: member.id, committed: false };
        store.save(RecordKey::Vote, codec::encode(&vote)).await?;
        store.save_snapshot(StoredSnapshot { up_to: Some(last.index), frame: codec::encode(&snapshot) }).await?;
        store.purge(last.index, codec::encode(&codec::Purged(last))).await?;

        drop(store);
        wait_until_released(failures).await;
        Ok(())
    }
}

#[derive(Debug, thiserror::Error)]
pub enum RestoreStoreError {
    #[error(transparent)]
    Open(#[from] OpenError),
    #[error(transparent)]
    Store(#[from] StoreError),
}

struct StartedNode {
    id: RaftId,
    node: openraft::Raft<Types, StateMachine>,
    store_failure: watch::Receiver<Option<StoreError>>,
    state: watch::Receiver<Arc<State>>,
    applied: watch::Receiver<AppliedState>,
}

async fn start_node(
    config: RaftConfig,
    store: Store,
    transport: impl PeerTransport,
    fence: Arc<Fence>,
) -> Result<StartedNode, StartError> {
    let failures = store.failures();
    let id = match check_identity(&store, &config).await {
        Ok(id) => id,
        Err(error) => {
            drop(store);
            wait_until_released(failures).await;
            return Err(error);
        }
    };

    fence.load_floors();
    let (published, state) = watch::channel(Arc::default());
    let machine = StateMachine::new(store.clone(), published);
    let applied = machine.watch_applied();

    let network = network::Network::new(id, transport, fence);
    let addresses = network.addresses();
    orca_task::spawn(scrub_daily(store.clone()));

    let node = openraft::Raft::new(id, openraft_config(&config), network, Log::new(store), machine).await.map_err(
        |error| match error.fatal() {
            Some(fatal) => convert_fatal(fatal, failures.borrow().clone()),
            None => Fatal::Failed(error.to_string().into()),
        },
    )?;

    let metrics = node.metrics();
    addresses.set_lookup(move |id| {
        let metrics = metrics.borrow_watched();
        metrics.membership_config.membership().get_node(&id).map(|peer| peer.address.clone())
    });

    // This also waits until openraft is running, after which its metrics are accurate.
    let is_only_voter =
        node.with_raft_state(move |state| state.membership_state.effective().voter_ids().eq([id])).await;
    if is_only_voter.map_err(|fatal| convert_fatal(&fatal, failures.borrow().clone()))? {
        // There is no other leader to wait for, so the election starts immediately.
        node.trigger().elect(false).await.map_err(|fatal| convert_fatal(&fatal, failures.borrow().clone()))?;
    }

    Ok(StartedNode { id, node, store_failure: failures, state, applied })
}

/// Corruption in unread pages can go unnoticed for years, until they are needed after the loss of another node.
async fn scrub_daily(store: Store) {
    let mut interval = tokio::time::interval(SCRUB_INTERVAL);
    // The first tick is now, and opening the store has just read all of it.
    interval.tick().await;

    loop {
        interval.tick().await;
        let store = store.clone();
        // Errors are reported as a store failure. The scrub does not panic, and this task stops with the runtime.
        let _ = orca_task::spawn_blocking(move || store.scrub()).await;
    }
}

fn openraft_config(config: &RaftConfig) -> Arc<Config> {
    let options = Config {
        cluster_name: config.cluster.clone(),
        heartbeat_interval: millis(HEARTBEAT_INTERVAL),
        election_timeout_min: millis(ELECTION_TIMEOUT_MIN),
        election_timeout_max: millis(ELECTION_TIMEOUT_MAX),
        install_snapshot_timeout: millis(SNAPSHOT_TIMEOUT),
        snapshot_policy: SnapshotPolicy::LogsSinceLast(config.snapshot_every),
        // Must exceed the snapshot interval, or a snapshot would never resolve a follower's lag.
        replication_lag_threshold: config.snapshot_every * 2,
        max_in_snapshot_log_to_keep: config.snapshot_every,
        enable_pre_vote: Some(true),
        // A leader that was down must be re-elected, because it may have missed changes.
        enable_leader_restore: Some(false),
        allow_log_reversion: Some(false),
        ..Config::default()
    };
    Arc::new(options.validate().expect("the heartbeat interval is below the election timeout range"))
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).expect("our constants are small")
}

/// Waits until the store's writer has released the file, which is when the failure channel closes.
async fn wait_until_released(mut failures: watch::Receiver<Option<StoreError>>) {
    while failures.changed().await.is_ok() {}
}

/// Records or verifies the store's identity. Returns the store's ID.
async fn check_identity(store: &Store, config: &RaftConfig) -> Result<RaftId, StartError> {
    let identity = Identity { cluster: config.cluster.clone(), id: config.id };
    match store.record(RecordKey::Identity).map_err(Fatal::from)? {
        None => {
            // A new or restored store starts a different log.
            replace::remove_floors(&config.dir).map_err(|error| StartError::Replace(error.into()))?;
            store.save(RecordKey::Identity, codec::encode(&identity)).await.map_err(Fatal::from)?;
            Ok(identity.id)
        }
        Some(record) => {
            let found: Identity = codec::decode(&record)?;
            if found.cluster == identity.cluster && found.id.node() == identity.id.node() {
                return Ok(found.id);
            }
            Err(StartError::IdentityMismatch {
                dir: config.dir.clone(),
                found,
                id: identity.id,
                cluster: identity.cluster,
            })
        }
    }
}

/// Openraft's metrics report leadership before a majority confirms it and after that majority is lost. This publishes
/// leadership once a majority has responded in this term, and withdraws it when none has for a while.
/// Requests and tasks wait for leadership, so they never see a state that has yet to be [upgraded](upgrade).
async fn confirm_leadership(
    node: openraft::Raft<Types, StateMachine>,
    state: watch::Receiver<Arc<State>>,
    confirmed: watch::Sender<Option<Term>>,
) {
    let mut metrics = node.metrics();
    loop {
        let (claimed, is_only_member) = {
            let metrics = metrics.borrow_watched();
            (claimed_term(&metrics), is_alone(&metrics))
        };

        let current = *confirmed.borrow();
        if current.is_some() && current != claimed {
            confirmed.send_replace(None);
        }

        if let Some(term) = claimed
            && current != Some(term)
            && node.ensure_linearizable(ReadPolicy::ReadIndex).await.is_ok()
            && upgrade::raise_to_oldest(&node, &state).await
            && claimed_term(&metrics.borrow_watched()) == Some(term)
        {
            confirmed.send_replace(Some(term));
        }

        let is_confirmed = claimed.is_some() && *confirmed.borrow() == claimed;
        let since_quorum = metrics.borrow_watched().last_quorum_acked.as_ref().map(|at| at.elapsed());
        let until_timeout = since_quorum.and_then(|since_quorum| QUORUM_TIMEOUT.checked_sub(since_quorum));
        let pause = until_timeout.filter(|_| is_confirmed).unwrap_or(RETRY_PAUSE);
        let changed = match claimed.is_none() || (is_confirmed && is_only_member) {
            true => metrics.changed().await,
            // The metrics do not change when a majority stops responding, so also wait for that deadline.
            false => tokio::time::timeout(pause, metrics.changed()).await.unwrap_or(Ok(())),
        };
        if changed.is_err() {
            break;
        }
    }

    confirmed.send_replace(None);
}

/// The term in which openraft reports this node as leader, if it is the only voter or a majority responded recently.
fn claimed_term(metrics: &RaftMetrics) -> Option<Term> {
    let is_leader = metrics.running_state.is_ok() && metrics.state == ServerState::Leader;
    let is_only_voter = metrics.membership_config.voter_ids().eq([metrics.id]);
    let has_quorum = metrics.last_quorum_acked.as_ref().is_some_and(|at| at.elapsed() < QUORUM_TIMEOUT);
    (is_leader && (is_only_voter || has_quorum)).then_some(Term(metrics.current_term))
}

/// Whether this node was the leader and no majority has responded for too long.
fn is_partitioned(metrics: &RaftMetrics) -> bool {
    let has_lost_quorum = metrics.last_quorum_acked.as_ref().is_some_and(|at| at.elapsed() >= QUORUM_TIMEOUT);
    metrics.state == ServerState::Leader && has_lost_quorum && !metrics.membership_config.voter_ids().eq([metrics.id])
}

/// Whether there is no other member, voter or not.
fn is_alone(metrics: &RaftMetrics) -> bool {
    metrics.membership_config.nodes().all(|(id, _)| *id == metrics.id)
}

fn log_index(id: &Option<RaftLogId>) -> Option<u64> {
    id.as_ref().map(|id| id.index)
}

fn matched_indexes(metrics: &RaftMetrics) -> SortedMap<RaftId, Option<u64>> {
    let replication = metrics.replication.iter().flatten();
    replication.map(|(id, matched)| (*id, matched.as_ref().map(|id| id.index))).collect()
}

fn time_since_response(metrics: &RaftMetrics) -> SortedMap<RaftId, Duration> {
    let heartbeats = metrics.heartbeat.iter().flatten();
    heartbeats.filter_map(|(id, at)| Some((*id, at.as_ref()?.elapsed()))).collect()
}

fn leader_member(leader: ForwardToLeader<Types>) -> Option<Member> {
    let (id, peer) = leader.leader_id.zip(leader.leader_node)?;
    Some(Member { id, name: peer.name, address: peer.address })
}

/// Prefers the store's error, which has the cause. Openraft reports only that the store failed.
fn convert_fatal(fatal: &openraft::errors::Fatal<Types>, store_error: Option<StoreError>) -> Fatal {
    match (store_error, fatal) {
        (Some(error), _) => Fatal::Store(error),
        (None, openraft::errors::Fatal::Stopped) => Fatal::Shutdown,
        (None, other) => Fatal::Failed(other.to_string().into()),
    }
}

async fn with_timeout<T>(timeout: Duration, work: impl Future<Output = T>) -> Option<T> {
    tokio::time::timeout(timeout, work).await.ok()
}
