//! Detects two machines that use the identity of one node.
//!
//! A node whose agent connects with a new instance ID (from another boot or data directory) has usually restarted.
//! It is a clone only if the session that it would replace still responds.

use std::time::Duration;

use orca_model::collections::SortedSet;
use orca_model::command::{Announcement, Command, Entry};
use orca_model::event::{Actor, EventKind};
use orca_model::id::NodeId;
use orca_wire::Connection;
use orca_wire::message::agent::{AgentRpc, Attach, CLONE_REFUSAL_REASON, Images};
use tracing::{debug, warn};

use super::{AgentServer, REFUSAL_PAUSE};
use crate::clock::monotonic_now;

/// The timeout for probing the old session. It delays a node that has rebooted before its old connection timed out.
const PROBE_TIMEOUT: Duration = Duration::from_millis(1_500);

impl AgentServer {
    pub(super) async fn is_clone(&self, node: NodeId, attach: &Attach) -> bool {
        if attach.is_clone {
            return true;
        }
        let previous_connection = self.sessions.with_table(|table| {
            let session = table.sessions.get(&node)?;
            (session.instance.as_ref()? != attach.instance.as_ref()?).then(|| session.connection.clone())
        });
        is_responsive(previous_connection).await
    }

    /// Whether the node has a session with this server that still responds.
    pub(super) async fn is_online(&self, node: NodeId) -> bool {
        let session =
            self.sessions.with_table(|table| table.sessions.get(&node).map(|session| session.connection.clone()));
        is_responsive(session).await
    }

    pub(super) async fn refuse_clone(&self, node: NodeId, attach: &Attach, connection: &Connection) {
        if attach.is_clone {
            // The agent already knows that it is a clone, and reconnects immediately.
            tokio::time::sleep(REFUSAL_PAUSE).await;
        }

        let state = self.raft.state();
        let address = connection.remote_address().ip().to_canonical();
        let name = state.node_name(node);
        connection.close(CLONE_REFUSAL_REASON);

        let is_leader = self.raft.leadership().borrow().is_some();
        if !is_leader || !self.sessions.with_table(|table| table.reported_clones.insert((node, address))) {
            debug!(node = %name, %address, "rejected a clone of a node");
            return;
        }

        warn!(node = name, %address, "rejected a second machine that uses the identity of a node");
        let text = format!(
            "the machine at {address} is a clone of node {name} and was refused; stop Orca there, delete its data \
             directory, and join it under another name"
        );
        let kind = EventKind::NodeCloned;
        let command = Command::Announce(vec![Announcement { kind, service: None, replica: None, text }]);

        let raft = self.raft.clone();
        let sessions = self.sessions.clone();
        // Closing the connection stops the calling task.
        orca_task::spawn(async move {
            if raft.propose(Entry { at: monotonic_now(), actor: Actor::Orca, source: None, command }).await.is_err() {
                sessions.with_table(|table| table.reported_clones.remove(&(node, address)));
            }
        });
    }
}

async fn is_responsive(session: Option<Connection>) -> bool {
    let Some(session) = session else { return false };
    // An agent responds to this request without querying Docker.
    let probed: Result<Images, _> = session.request(&AgentRpc::Images(SortedSet::new()), PROBE_TIMEOUT).await;
    probed.is_ok()
}
