//! The agents that have yet to connect to a server that has just started. The server can be the leader before they do,
//! so a request that needs an agent waits for it instead of treating its node as unreachable.

use std::time::Duration;

use orca_model::collections::SortedSet;
use orca_model::id::NodeId;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

/// How long requests wait for agents. An agent detects a server's crash within 5 s and redials every second, and a
/// client waits 15 s for a response.
pub const RECONNECT_WAIT: Duration = Duration::from_secs(8);

#[derive(Debug, Clone)]
pub struct ExpectedAgents {
    nodes: watch::Sender<SortedSet<NodeId>>,
    /// Counted from the server's start, so a node that is down delays only the first requests.
    deadline: Instant,
}

impl ExpectedAgents {
    pub fn new(nodes: SortedSet<NodeId>, wait: Duration) -> ExpectedAgents {
        ExpectedAgents { nodes: watch::Sender::new(nodes), deadline: Instant::now() + wait }
    }

    pub fn note_connected(&self, node: NodeId) {
        self.nodes.send_if_modified(|nodes| nodes.remove(&node));
    }

    pub async fn wait_for(&self, node: NodeId) {
        self.wait(|nodes| !nodes.contains(&node)).await;
    }

    pub async fn wait_for_all(&self) {
        self.wait(SortedSet::is_empty).await;
    }

    async fn wait(&self, is_done: impl FnMut(&SortedSet<NodeId>) -> bool) {
        // After the deadline, the caller reports the nodes that are missing.
        let _ = timeout_at(self.deadline, self.nodes.subscribe().wait_for(is_done)).await;
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    const NODES: [NodeId; 2] = [NodeId(1), NodeId(2)];

    #[tokio::test(start_paused = true)]
    async fn a_request_waits_only_for_the_nodes_that_it_needs() {
        let expected = ExpectedAgents::new(NODES.into(), RECONNECT_WAIT);
        assert!(expected.wait_for(NODES[0]).now_or_never().is_none());
        assert!(expected.wait_for(NodeId(3)).now_or_never().is_some());

        expected.note_connected(NODES[0]);
        assert!(expected.wait_for(NODES[0]).now_or_never().is_some());
        assert!(expected.wait_for_all().now_or_never().is_none());
        expected.note_connected(NODES[1]);
        assert!(expected.wait_for_all().now_or_never().is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_that_is_down_delays_requests_only_once() {
        let started = Instant::now();
        let expected = ExpectedAgents::new(NODES.into(), RECONNECT_WAIT);
        expected.wait_for_all().await;
        assert_eq!(started.elapsed(), RECONNECT_WAIT);
        expected.wait_for(NODES[0]).await;
        assert_eq!(started.elapsed(), RECONNECT_WAIT);
    }
}
