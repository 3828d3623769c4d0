//! Helpers for the Raft tests: a single node, an in-process network, and functions that wait for a condition.

use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use orca_control::raft::{CallError, Lane, Member, PeerTransport, Raft, RaftConfig, RaftId};
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::command::{Announcement, Command, Entry};
use orca_model::event::{Actor, EventKind};
use orca_model::state::State;
use orca_model::time::Timestamp;

/// A timeout that is long enough for a shared two-core machine.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(20);

/// An entry that only adds an event with this text.
pub fn entry(text: impl Into<String>) -> Entry {
    let announcement = Announcement { kind: EventKind::ScheduleRan, service: None, replica: None, text: text.into() };
    Entry { at: Timestamp(1), actor: Actor::Orca, source: None, command: Command::Announce(vec![announcement]) }
}

pub fn event_texts(state: &State) -> Vec<String> {
    state.events.iter().map(|event| event.text.clone()).collect()
}

pub fn member(id: u64) -> Member {
    Member { id: RaftId(id), name: format!("n{id}"), address: format!("address of {id}") }
}

/// The transport of a node that has no peers. Nothing is ever sent.
#[derive(Clone)]
pub struct NoPeers;

impl PeerTransport for NoPeers {
    async fn call(&self, to: RaftId, _: &str, _: Lane, _: Bytes, _: Duration) -> Result<Bytes, CallError> {
        panic!("{to} was called, but the node has no peers")
    }
}

/// Carries calls between the nodes of this process, except those from or to an isolated node.
#[derive(Clone, Default)]
pub struct Network {
    shared: Arc<Mutex<Shared>>,
}

#[derive(Default)]
struct Shared {
    nodes: SortedMap<RaftId, Raft>,
    isolated: SortedSet<RaftId>,
    snapshot_count: u64,
}

impl Network {
    pub fn isolate(&self, id: RaftId) {
        self.shared.lock().unwrap().isolated.insert(id);
    }

    pub fn reconnect(&self, id: RaftId) {
        self.shared.lock().unwrap().isolated.remove(&id);
    }

    pub fn unregister(&self, id: RaftId) -> Option<Raft> {
        self.shared.lock().unwrap().nodes.remove(&id)
    }

    pub fn register(&self, node: Raft) {
        self.shared.lock().unwrap().nodes.insert(node.id(), node);
    }

    /// The number of full snapshot transfers requested.
    pub fn snapshot_count(&self) -> u64 {
        self.shared.lock().unwrap().snapshot_count
    }
}

/// One node's connection to the network.
#[derive(Clone)]
pub struct Transport {
    pub from: RaftId,
    pub network: Network,
}

impl PeerTransport for Transport {
    async fn call(
        &self,
        to: RaftId,
        address: &str,
        lane: Lane,
        request: Bytes,
        _: Duration,
    ) -> Result<Bytes, CallError> {
        assert_eq!(address, member(to.0).address);
        let unreachable = || CallError::Unreachable(format!("{to} is away"));
        let peer = {
            let mut shared = self.network.shared.lock().unwrap();
            shared.snapshot_count += u64::from(lane == Lane::Snapshot);
            if shared.isolated.contains(&to) || shared.isolated.contains(&self.from) {
                return Err(unreachable());
            }
            shared.nodes.get(&to).cloned()
        };

        let response = peer.ok_or_else(unreachable)?.handle(self.from, request).await;
        match self.network.shared.lock().unwrap().isolated.contains(&self.from) {
            true => Err(CallError::TimedOut),
            false => Ok(response),
        }
    }
}

pub async fn start_alone(dir: &Path) -> Raft {
    Raft::start(RaftConfig::new(RaftId(1), "test", dir), NoPeers).await.unwrap()
}

pub async fn bootstrap_alone(dir: &Path) -> Raft {
    let raft = start_alone(dir).await;
    raft.initialise(member(1)).await.unwrap();
    raft
}

/// Waits until `node` has applied a state that meets the condition.
pub async fn wait_until(node: &Raft, description: &str, condition: impl Fn(&State) -> bool) -> Arc<State> {
    let mut states = node.watch();
    let waited = tokio::time::timeout(WAIT_TIMEOUT, states.wait_for(|state| condition(state))).await;
    let state = waited.unwrap_or_else(|_| panic!("{node:?} never saw {description}: {:?}", node.metrics()));
    state.expect("the node runs").clone()
}

pub async fn wait_for_leadership(node: &Raft) {
    let mut leadership = node.leadership();
    let waited = tokio::time::timeout(WAIT_TIMEOUT, leadership.wait_for(Option::is_some)).await;
    waited.unwrap_or_else(|_| panic!("{node:?} never led: {:?}", node.metrics())).expect("the node runs");
}
