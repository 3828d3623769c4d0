//! Input from agent sessions to the leader. It keeps only the newest report of each node, so it cannot overflow.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, PoisonError};

use orca_cluster::inventory::Restart;
use orca_model::id::NodeId;
use orca_model::report::replica::Observed;
use orca_model::time::Timestamp;
use tokio::sync::Notify;

use crate::raft::Term;

#[derive(Debug, Default)]
pub struct Inbox {
    shared: Mutex<Shared>,
    filled: Notify,
}

#[derive(Debug, Default)]
struct Shared {
    /// The term that `pending` belongs to.
    term: Option<Term>,
    pending: PendingInput,
    /// The last contact with each node, whether or not this server was the leader.
    contacts: BTreeMap<NodeId, Timestamp>,
    /// Each node's restart notice, until its next session starts.
    restarts: BTreeMap<NodeId, Restart>,
}

#[derive(Debug, Default)]
pub struct PendingInput {
    pub reports: BTreeMap<NodeId, Observed>,
    pub connected: BTreeSet<NodeId>,
}

impl Inbox {
    /// Records a node's report to the leader of this term.
    pub fn report(&self, term: Term, node: NodeId, observed: Observed) {
        self.update_pending(term, |pending| {
            pending.reports.insert(node, observed);
        });
    }

    /// Records a node's session with the leader of this term. Earlier messages to the node may have been lost.
    pub fn connected(&self, term: Term, node: NodeId) {
        self.update_pending(term, |pending| {
            // A report from the previous session may come from another binary.
            pending.reports.remove(&node);
            pending.connected.insert(node);
        });
    }

    /// Records contact with a node at this time of the steady clock.
    pub fn contact(&self, node: NodeId, at: Timestamp) {
        self.with_shared(|shared| shared.contacts.insert(node, at));
    }

    /// The last contact with each node.
    pub fn contacts(&self) -> BTreeMap<NodeId, Timestamp> {
        self.with_shared(|shared| shared.contacts.clone())
    }

    /// The node has announced a restart, at this time of the steady clock.
    pub fn restarting(&self, node: NodeId, at: Timestamp) {
        self.record_restart(node, Restart { announced: at, is_handover: false });
    }

    pub fn record_restart(&self, node: NodeId, restart: Restart) {
        self.with_shared(|shared| shared.restarts.insert(node, restart));
        self.filled.notify_one();
    }

    /// A node has joined. Its service has yet to start, so it gets the same time as for a restart.
    pub fn admitted(&self, node: NodeId, at: Timestamp) {
        // A running node may repeat its request to join.
        if !self.with_shared(|shared| shared.contacts.contains_key(&node)) {
            self.restarting(node, at);
        }
    }

    /// Records the start of a node's session, which completes a restart.
    pub fn attached(&self, node: NodeId, at: Timestamp) {
        self.with_shared(|shared| {
            shared.restarts.remove(&node);
            shared.contacts.insert(node, at)
        });
    }

    /// The nodes that are restarting.
    pub fn restarts(&self) -> BTreeMap<NodeId, Restart> {
        self.with_shared(|shared| shared.restarts.clone())
    }

    /// Records that a node's last session has closed, which makes its last report stale.
    pub fn disconnected(&self, node: NodeId) {
        self.with_shared(|shared| shared.pending.reports.remove(&node));
    }

    /// Waits for pending input.
    pub async fn filled(&self) {
        self.filled.notified().await;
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
        self.filled.notify_one();
    }

    fn with_shared<T>(&self, action: impl FnOnce(&mut Shared) -> T) -> T {
        // Values are only inserted and removed whole, so poisoning is harmless.
        action(&mut self.shared.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_that_has_joined_is_waited_for_until_its_first_session() {
        let inbox = Inbox::default();
        let node = NodeId(2);
        inbox.admitted(node, Timestamp(1));
        assert_eq!(inbox.restarts(), BTreeMap::from([(node, Restart { announced: Timestamp(1), is_handover: false })]));

        inbox.attached(node, Timestamp(2));
        inbox.admitted(node, Timestamp(3));
        assert_eq!(inbox.restarts(), BTreeMap::new());
    }

    #[test]
    fn input_for_one_term_is_not_taken_in_another() {
        let inbox = Inbox::default();
        let node = NodeId(2);
        inbox.report(Term(3), node, Observed::default());
        inbox.connected(Term(4), node);
        inbox.report(Term(3), NodeId(5), Observed::default());

        assert!(inbox.take(Term(3)).reports.is_empty());
        let pending = inbox.take(Term(4));
        assert!(pending.reports.is_empty() && pending.connected.contains(&node), "{pending:?}");

        inbox.contact(node, Timestamp(7));
        assert_eq!(inbox.contacts().get(&node), Some(&Timestamp(7)), "contacts do not depend on the term");
    }
}
