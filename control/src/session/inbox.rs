//! Input from agent sessions to the leader. It keeps only the newest report of each node, so it cannot overflow.

use orca_cluster::inventory::Restart;
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::id::NodeId;
use orca_model::report::replica::NodeReport;
use orca_model::time::Timestamp;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::raft::Term;

#[derive(Debug, Default)]
pub struct Inbox {
    shared: Mutex<Shared>,
    input_added: Notify,
}

#[derive(Debug, Default)]
struct Shared {
    /// The term that `pending` belongs to.
    term: Option<Term>,
    pending: PendingInput,
    /// The last contact with each node, whether or not this server was the leader.
    contacts: SortedMap<NodeId, Timestamp>,
    /// Each node's restart notice, until its next session starts.
    restarts: SortedMap<NodeId, Restart>,
}

#[derive(Debug, Default)]
pub struct PendingInput {
    pub reports: SortedMap<NodeId, NodeReport>,
    pub connected: SortedSet<NodeId>,
}

impl Inbox {
    /// Records a node's report to the leader of this term.
    pub fn record_report(&self, term: Term, node: NodeId, observed: NodeReport) {
        self.update_pending(term, |pending| {
            pending.reports.insert(node, observed);
        });
    }

    /// Records a node's session with the leader of this term. Earlier messages to the node may have been lost.
    pub fn record_connection(&self, term: Term, node: NodeId) {
        self.update_pending(term, |pending| {
            // A report from the previous session may come from another binary.
            pending.reports.remove(&node);
            pending.connected.insert(node);
        });
    }

    /// Records contact with a node at this time of the monotonic clock.
    pub fn record_contact(&self, node: NodeId, at: Timestamp) {
        self.with_shared(|shared| shared.contacts.insert(node, at));
    }

    /// The last contact with each node.
    pub fn contacts(&self) -> SortedMap<NodeId, Timestamp> {
        self.with_shared(|shared| shared.contacts.clone())
    }

    /// Records that the node has announced a restart, at this time of the monotonic clock.
    pub fn record_restart_notice(&self, node: NodeId, at: Timestamp) {
        self.record_restart(node, Restart { announced: at, is_handover: false });
    }

    pub fn record_restart(&self, node: NodeId, restart: Restart) {
        self.with_shared(|shared| shared.restarts.insert(node, restart));
        self.input_added.notify_one();
    }

    /// Records that a node has joined. Its agent has yet to start, so it gets the same grace period as a restarting
    /// node.
    pub fn record_admission(&self, node: NodeId, at: Timestamp) {
        // A running node may repeat its request to join.
        if !self.with_shared(|shared| shared.contacts.contains_key(&node)) {
            self.record_restart_notice(node, at);
        }
    }

    /// Records the start of a node's session, which completes a restart.
    pub fn record_session_start(&self, node: NodeId, at: Timestamp) {
        self.with_shared(|shared| {
            shared.restarts.remove(&node);
            shared.contacts.insert(node, at)
        });
    }

    /// The nodes that are restarting.
    pub fn restarts(&self) -> SortedMap<NodeId, Restart> {
        self.with_shared(|shared| shared.restarts.clone())
    }

    /// Records that a node's last session has closed, which makes its last report stale.
    pub fn record_disconnection(&self, node: NodeId) {
        self.with_shared(|shared| shared.pending.reports.remove(&node));
    }

    /// Waits for pending input.
    pub async fn wait_for_input(&self) {
        self.input_added.notified().await;
    }

    /// Takes the pending input for the leader of this term.
    pub fn take(&self, term: Term) -> PendingInput {
        self.with_shared(|shared| match shared.term == Some(term) {
            true => std::mem::take(&mut shared.pending),
            false => PendingInput::default(),
        })
    }

    /// Updates the input of this term. Input of an earlier term is discarded.
    fn update_pending(&self, term: Term, update: impl FnOnce(&mut PendingInput)) {
        self.with_shared(|shared| {
            if shared.term < Some(term) {
                shared.term = Some(term);
                shared.pending = PendingInput::default();
            }
            if shared.term == Some(term) {
                update(&mut shared.pending);
            }
        });
        self.input_added.notify_one();
    }

    fn with_shared<T>(&self, action: impl FnOnce(&mut Shared) -> T) -> T {
        action(&mut self.shared.lock())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_that_has_joined_is_waited_for_until_its_first_session() {
        let inbox = Inbox::default();
        let node = NodeId(2);
        inbox.record_admission(node, Timestamp(1));
        assert_eq!(
            inbox.restarts(),
            SortedMap::from([(node, Restart { announced: Timestamp(1), is_handover: false })])
        );

        inbox.record_session_start(node, Timestamp(2));
        inbox.record_admission(node, Timestamp(3));
        assert_eq!(inbox.restarts(), SortedMap::new());
    }

    #[test]
    fn input_for_one_term_is_not_taken_in_another() {
        let inbox = Inbox::default();
        let node = NodeId(2);
        inbox.record_report(Term(3), node, NodeReport::default());
        inbox.record_connection(Term(4), node);
        inbox.record_report(Term(3), NodeId(5), NodeReport::default());

        assert!(inbox.take(Term(3)).reports.is_empty());
        let pending = inbox.take(Term(4));
        assert!(pending.reports.is_empty() && pending.connected.contains(&node), "{pending:?}");

        inbox.record_contact(node, Timestamp(7));
        assert_eq!(inbox.contacts().get(&node), Some(&Timestamp(7)), "contacts do not depend on the term");
    }
}
