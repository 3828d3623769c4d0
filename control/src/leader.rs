//! Runs the [`Leader`] state machine while this node is the leader, and executes its instructions. One loop handles one
//! term at a time. Inputs that arrive between two decisions are processed as a batch.

use std::sync::Arc;
use std::time::Duration;

use orca_cluster::inventory::Inventory;
use orca_cluster::leader::{Leader, LeaderAction};
use orca_cluster::view::{RecentTraffic, View};
use orca_diagnose::why::explain_failure;
use orca_model::certificate::KeyName;
use orca_model::collections::SortedMap;
use orca_model::command::Entry;
use orca_model::desired::DesiredState;
use orca_model::event::Actor;
use orca_model::id::{ClusterId, DesiredStateVersion, Generation, NodeId, ServiceName};
use orca_model::report::waiting::WaitReason;
use orca_model::secret::{NodeSealedValue, OpaqueBytes, SealedValue, SecretName};
use orca_model::state::State;
use orca_model::time::Timestamp;
use orca_task::SpawnBoxed as _;
use orca_wire::cause::error_chain;
use orca_wire::identity::{SealError, key_context, seal, secret_context};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};
use tracing::{debug, error, info, warn};

use crate::clock::{advance, monotonic_now, now};
use crate::pki::vault::{Vault, VaultError};
use crate::raft::{CommittedEntry, ProposeError, Raft, Term};
use crate::session::Sessions;
use crate::session::inbox::{Inbox, PendingInput};

/// The delay before the state machine learns of a failed proposal and retries: a few heartbeats, so that a persistent
/// failure causes no busy loop.
const PROPOSAL_PAUSE: Duration = Duration::from_millis(300);

/// A read-only view of the state and the nodes' reports. Replaced after every step of the state machine.
#[derive(Debug, Clone)]
pub struct Overview {
    /// The term in which this node leads. If `None`, all fields except the state are empty.
    pub term: Option<Term>,
    /// When this view was taken, on the monotonic clock.
    pub at: Timestamp,
    pub state: Arc<State>,
    /// The nodes' latest reports.
    pub inventory: Arc<Inventory>,
    /// The reasons why each service cannot make progress.
    pub waiting: Arc<SortedMap<ServiceName, Vec<WaitReason>>>,
    /// The version of the desired state that was last sent to each node.
    pub sent_versions: Arc<SortedMap<NodeId, (DesiredStateVersion, Generation)>>,
    /// Each service's traffic in the last minute.
    pub recent_traffic: Arc<dyn RecentTraffic>,
}

impl Overview {
    fn empty(state: Arc<State>) -> Overview {
        Overview {
            term: None,
            at: monotonic_now(),
            state,
            inventory: Arc::new(Inventory::new(monotonic_now())),
            waiting: Arc::default(),
            sent_versions: Arc::default(),
            recent_traffic: Arc::new(SortedMap::new()),
        }
    }

    fn from_leader(node: NodeId, term: Term, state_machine: &Leader) -> Overview {
        Overview {
            term: Some(term),
            at: monotonic_now(),
            state: state_machine.state().clone(),
            inventory: Arc::new(state_machine.inventory().clone().with_leader(node)),
            waiting: Arc::new(state_machine.waiting().clone()),
            sent_versions: Arc::new(state_machine.sent_versions().clone()),
            recent_traffic: state_machine.recent_traffic().clone(),
        }
    }

    /// Whether the leader has seen this generation, and every node that is not dead has acknowledged the generation
    /// `acknowledged`, or else the newest tables that it was sent.
    pub fn is_applied(&self, generation: Generation, acknowledged: Option<Generation>) -> bool {
        self.term.is_some()
            && self.state.generation >= generation
            && self.view(monotonic_now()).nodes_behind(acknowledged).is_empty()
    }

    pub fn view(&self, now: Timestamp) -> View<'_> {
        View {
            state: &self.state,
            inventory: &self.inventory,
            sent_versions: &self.sent_versions,
            recent_traffic: &*self.recent_traffic,
            now,
        }
    }
}

/// The secrets sealed to one node, each with the unique nonce of its source value.
type SealedSecrets = SortedMap<SecretName, (OpaqueBytes, NodeSealedValue)>;

/// Like [`SealedSecrets`], for private keys.
type SealedKeys = SortedMap<KeyName, (OpaqueBytes, NodeSealedValue)>;

/// The resources that the leader needs to execute the instructions of its state machine.
#[derive(Debug)]
pub struct LeaderDriver {
    pub raft: Raft,
    pub vault: Arc<Vault>,
    pub cluster: ClusterId,
    pub inbox: Arc<Inbox>,
    pub sessions: Sessions,
    pub overview_sender: watch::Sender<Arc<Overview>>,
    pub default_min_healthy: Duration,
}

impl LeaderDriver {
    /// Creates the overview channel with an initial value.
    pub fn overview_channel(raft: &Raft) -> watch::Sender<Arc<Overview>> {
        watch::Sender::new(Arc::new(Overview::empty(raft.state())))
    }

    /// Leads whenever this node is the leader, until it is dropped.
    pub async fn run(self) {
        let mut leadership = self.raft.leadership();
        let mut states = self.raft.watch();
        let mut previous_term = None;
        loop {
            let Some(term) = *leadership.borrow_and_update() else {
                // Another server makes the decisions, but the state is still readable here.
                self.overview_sender.send_replace(Arc::new(Overview::empty(states.borrow_and_update().clone())));
                let has_stopped = tokio::select! {
                    changed = leadership.changed() => changed.is_err(),
                    changed = states.changed() => changed.is_err(),
                };
                if has_stopped {
                    return;
                }
                continue;
            };

            info!(term = term.0, "this node is now the leader");
            tokio::select! {
                () = self.lead(term, previous_term == Some(term)) => return,
                changed = leadership.changed() => {
                    info!(term = term.0, "this node is no longer the leader");
                    previous_term = Some(term);
                    if changed.is_err() {
                        return;
                    }
                }
            }
        }
    }

    /// Runs for one term, or for its remainder after leadership was in doubt. Stops when dropped or when Raft stops.
    async fn lead(&self, term: Term, is_resumed: bool) {
        let mut states = self.raft.watch();
        // If the clock was set back before this process started, stored timestamps are in the future.
        advance(states.borrow_and_update().latest_timestamp());
        let mut state_machine =
            Leader::new(term.0, states.borrow_and_update().clone(), monotonic_now(), explain_failure);
        state_machine.set_default_min_healthy(self.default_min_healthy);
        if is_resumed {
            // Desired states were already sent in this term, and nodes reject lower version numbers. The clock's
            // milliseconds are certain to exceed the number that were sent.
            state_machine.continue_version_numbers_from(monotonic_now().0);
        }
        read_clock(&mut state_machine);

        let mut proposals = JoinSet::new();
        let mut sealed: SortedMap<NodeId, (SealedSecrets, SealedKeys)> = SortedMap::new();
        // Agents may have learned of the term before this loop did.
        self.handle_inbox(term, &mut state_machine);
        self.record_voters(&mut state_machine);
        state_machine.handle_timeout(monotonic_now());

        loop {
            while let Some(action) = state_machine.poll_action() {
                match action {
                    LeaderAction::Propose(command) => {
                        let entry = Entry { at: monotonic_now(), actor: Actor::Orca, source: None, command };
                        proposals.spawn_boxed(propose(self.raft.clone(), entry));
                    }
                    LeaderAction::SendDesiredState(node, desired) => {
                        let (secrets, keys) = sealed.entry(node).or_default();
                        let desired = self.with_secrets(state_machine.state(), node, *desired, secrets);
                        let desired = self.with_keys(state_machine.state(), node, desired, keys);
                        self.sessions.send_desired_state(node, desired);
                    }
                }
            }
            let overview = Overview::from_leader(self.raft.id().node(), term, &state_machine);
            self.overview_sender.send_replace(Arc::new(overview));

            read_clock(&mut state_machine);
            let timeout = state_machine
                .poll_timeout(monotonic_now())
                .map(|(at, reason)| (Instant::now() + at.since(monotonic_now()), reason));
            tokio::select! {
                // The state of a proposal is published just before its result. One decision handles both.
                changed = states.changed(), if proposals.is_empty() => {
                    if changed.is_err() {
                        return;
                    }
                    self.handle_state_change(&mut states, &mut state_machine);
                }
                () = self.inbox.wait_for_input() => {
                    self.handle_pending_state(&mut states, &mut state_machine);
                    self.handle_inbox(term, &mut state_machine);
                }
                Some(result) = proposals.join_next() => {
                    result.expect("a proposal neither panics nor is cancelled");
                    // The state machine must see the applied state before it is notified of the result.
                    self.handle_state_change(&mut states, &mut state_machine);
                    state_machine.handle_proposed(monotonic_now());
                }
                () = wait_for_timeout(timeout) => {
                    self.handle_pending_state(&mut states, &mut state_machine);
                    read_clock(&mut state_machine);
                    // A node that has nothing to report is not unreachable.
                    self.note_contacts(&mut state_machine);
                    state_machine.handle_timeout(monotonic_now());
                }
            }
        }
    }

    /// Other inputs must not be handled with an older state than is known: a new node's report would be ignored.
    fn handle_pending_state(&self, states: &mut watch::Receiver<Arc<State>>, state_machine: &mut Leader) {
        if states.has_changed().unwrap_or(false) {
            self.handle_state_change(states, state_machine);
        }
    }

    fn handle_state_change(&self, states: &mut watch::Receiver<Arc<State>>, state_machine: &mut Leader) {
        read_clock(state_machine);
        let state = Arc::clone(&states.borrow_and_update());
        self.record_voters(state_machine);
        state_machine.handle_state(state, monotonic_now());
    }

    /// A change of voters is a log entry, so it always comes with a new state.
    fn record_voters(&self, state_machine: &mut Leader) {
        let voters = self.raft.metrics().voters;
        state_machine.handle_voters(voters.into_iter().map(crate::raft::RaftId::node).collect(), monotonic_now());
    }

    fn note_contacts(&self, state_machine: &mut Leader) {
        // Restarts first: one that finishes after this has its contact recorded below.
        state_machine.handle_restarts(self.inbox.restarts());
        for (node, at) in self.inbox.contacts() {
            state_machine.handle_contact(node, at);
        }
    }

    fn handle_inbox(&self, term: Term, state_machine: &mut Leader) {
        let PendingInput { reports, connected } = self.inbox.take(term);
        read_clock(state_machine);
        self.note_contacts(state_machine);

        for node in connected {
            state_machine.handle_connected(node);
        }
        for (node, observed) in reports {
            state_machine.handle_report(node, observed, monotonic_now());
        }
    }

    /// The desired state with every secret that its replicas reference, sealed to the node. Previously sealed values
    /// are reused, because resealing would produce different bytes and a spurious change.
    fn with_secrets(
        &self,
        state: &State,
        node: NodeId,
        mut desired: DesiredState,
        cache: &mut SealedSecrets,
    ) -> DesiredState {
        let mut previous = std::mem::take(cache);
        for name in desired.secret_names() {
            let nonce = state.secrets.get(name).map(|record| &record.value.value.nonce);
            let reusable = previous.remove(name).filter(|(cached_nonce, _)| Some(cached_nonce) == nonce);
            match reusable.map_or_else(|| self.seal_secret(state, node, name), Ok) {
                Ok(sealed) => drop(cache.insert(name.clone(), sealed)),
                // Left out, so that the node reports it missing and `orca why` names it.
                Err(error) => {
                    error!(node = %state.node_name(node), secret = %name, why = error_chain(&error), "a secret cannot be sent to its replicas")
                }
            }
        }

        desired.secrets = cache.iter().map(|(name, (_, sealed))| (name.clone(), sealed.clone())).collect();
        desired
    }

    /// The desired state with every private key that its proxy needs, sealed to the node.
    fn with_keys(
        &self,
        state: &State,
        node: NodeId,
        mut desired: DesiredState,
        cache: &mut SealedKeys,
    ) -> DesiredState {
        let mut previous = std::mem::take(cache);
        let certificates = &desired.tables.certificates;
        for (name, value) in state.certificates.keys().into_iter().filter(|(name, _)| certificates.needs_key(name)) {
            let reusable = previous.remove(&name).filter(|(cached_nonce, _)| *cached_nonce == value.value.nonce);
            match reusable.map_or_else(|| self.seal_key(state, node, &name, value), Ok) {
                Ok(sealed) => drop(cache.insert(name, sealed)),
                Err(error) => {
                    error!(node = %state.node_name(node), key = %name, why = error_chain(&error), "cannot send a private key to a proxy")
                }
            }
        }

        desired.keys = cache.iter().map(|(name, (_, sealed))| (name.clone(), sealed.clone())).collect();
        desired
    }

    fn seal_key(
        &self,
        state: &State,
        node: NodeId,
        name: &KeyName,
        value: &SealedValue,
    ) -> Result<(OpaqueBytes, NodeSealedValue), ResealError> {
        let key = self.vault.open_key(state, &name.to_string(), value)?.ok_or(ResealError::NoDataKey)?;
        let recipient = state.nodes.get(&node).ok_or(ResealError::NoNode)?;

        let context = key_context(self.cluster, node, name);
        let sealed = seal(&recipient.sealing_key, context.as_bytes(), key.expose())?;
        Ok((value.value.nonce.clone(), sealed))
    }

    fn seal_secret(
        &self,
        state: &State,
        node: NodeId,
        name: &SecretName,
    ) -> Result<(OpaqueBytes, NodeSealedValue), ResealError> {
        let record = state.secrets.get(name).ok_or(ResealError::NoSecret)?;
        let secret = self.vault.open_secret(state, name)?.ok_or(ResealError::NoDataKey)?;
        let recipient = state.nodes.get(&node).ok_or(ResealError::NoNode)?;

        let context = secret_context(self.cluster, node, name);
        let sealed = seal(&recipient.sealing_key, context.as_bytes(), secret.expose())?;
        Ok((record.value.value.nonce.clone(), sealed))
    }
}

/// The reason that a stored secret or private key cannot be sealed to a node.
#[derive(Debug, thiserror::Error)]
enum ResealError {
    #[error("it no longer exists")]
    NoSecret,
    #[error("its data key no longer exists")]
    NoDataKey,
    #[error("the node no longer exists")]
    NoNode,
    #[error(transparent)]
    Open(#[from] VaultError),
    #[error(transparent)]
    Seal(#[from] SealError),
}

/// Called before each decision, because the clock may have been set while the loop slept.
fn read_clock(state_machine: &mut Leader) {
    state_machine.handle_clock(now(), monotonic_now());
}

async fn wait_for_timeout(timeout: Option<(Instant, &'static str)>) {
    match timeout {
        Some((at, reason)) => {
            sleep_until(at).await;
            debug!(why = reason, "a deadline was reached");
        }
        None => std::future::pending().await,
    }
}

/// Returns when the outcome is known, or when it is time to re-evaluate.
async fn propose(raft: Raft, entry: Entry) {
    match raft.propose(entry).await {
        Ok(CommittedEntry { index, applied }) => debug!(index, ?applied, "decided"),
        Err(error @ (ProposeError::NotLeader { .. } | ProposeError::NoQuorum | ProposeError::Unknown(_))) => {
            warn!(error = error_chain(&error), "cannot commit a leader decision");
            sleep(PROPOSAL_PAUSE).await;
        }
        Err(error @ (ProposeError::TooLarge { .. } | ProposeError::Unsupported(_) | ProposeError::Fatal(_))) => {
            error!(error = error_chain(&error), "cannot commit a leader decision");
            sleep(PROPOSAL_PAUSE).await;
        }
    }
}
