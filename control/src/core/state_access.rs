//! The methods of [`Core`] through which handlers check permissions, read the replicated state and propose changes.
//! Reads and proposals need the leader, so they wait briefly for an election to finish before they fail.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use orca_cluster::apply::limited::exceeded_limit;
use orca_cluster::inventory::FIRST_REPORT_TIMEOUT;
use orca_model::command::{Command, CommandResult, Entry, Refusal};
use orca_model::id::Generation;
use orca_model::id::NodeId;
use orca_model::limit::Limits;
use orca_model::secret::TokenId;
use orca_model::state::State;
use orca_wire::Stream;
use orca_wire::message::agent::AgentRpc;
use orca_wire::message::client::{Reason, Refused};
use tokio::time::timeout;

use super::{AppliedChange, Core, stale, version};
use crate::auth::{self, Action, Caller, Object};
use crate::clock::{monotonic_now, now};
use crate::leader::Overview;
use crate::raft::{LeaderLocation, ProposeError, ReadError, UnknownOutcome};
use crate::refusal::{
    control_plane_stopped, invalid_request, new_refusal, no_quorum, operation_failed, refusal_to_error,
};
use crate::session::AgentRpcError;

/// How long a request waits for this node to become the leader, just after a start or during an election.
const LEADERSHIP_TIMEOUT: Duration = Duration::from_secs(3);

/// How long a proposal is awaited after this node has lost leadership.
const LEADERSHIP_LOSS_GRACE: Duration = Duration::from_millis(500);

/// The longest interval between checks of a token's expiry, however distant it is.
const EXPIRY_CHECK_INTERVAL: Duration = Duration::from_secs(60 * 60);

impl Core {
    /// Opens an RPC stream to the agent of a node.
    pub async fn call_agent(&self, node: NodeId, request: &AgentRpc) -> Result<Stream, AgentRpcError> {
        let name = self.raft.state().node_name(node);
        self.sessions.rpc(node, &name, request).await
    }

    /// Checks the caller's permission. A denial is also recorded in [`Auth::refusals`](super::Auth::refusals).
    pub fn authorize(&self, caller: &Caller, action: impl Into<Action>, object: Object<'_>) -> Result<(), Refused> {
        let state = self.raft.state();
        // A preview requires the same permissions as its original project, because it has that project's secrets.
        let object = match object {
            Object::Project(project) => Object::Project(state.owner(project)),
            // Only a token has several projects, and its names are taken literally.
            Object::Cluster | Object::Projects(_) => object,
        };
        self.authorize_name(caller, action, object)
    }

    /// As [`authorize`](Core::authorize), but a preview environment is not mapped to the project that it was copied
    /// from. Used for credentials, which outlive a preview and would then apply to the next project with its name.
    pub fn authorize_name(
        &self,
        caller: &Caller,
        action: impl Into<Action>,
        object: Object<'_>,
    ) -> Result<(), Refused> {
        auth::authorize(caller, action, object).map_err(|denied| {
            self.auth.refusals.record_denied(caller, &denied, now());
            Refused {
                reason: Reason::Unauthorised,
                message: denied.to_string(),
                hint: Some("`orca token create` creates a token with another role or project".to_owned()),
                conflicts: Vec::new(),
            }
        })
    }

    /// The cluster state together with the nodes' reports, which only the leader has. A [stale] read gets the local
    /// state without reports.
    pub async fn overview(&self) -> Result<Overview, Refused> {
        if stale::is_active() {
            return Ok(stale::overview(self));
        }

        let mut overviews = self.overview.clone();
        let leader_overview = timeout(LEADERSHIP_TIMEOUT, overviews.wait_for(|overview| overview.term.is_some())).await;
        let overview = match leader_overview {
            Ok(Ok(overview)) => Overview::clone(&overview),
            Ok(Err(_)) | Err(_) => return Err(self.not_leader_error()),
        };

        // The overview dates from the leader's last planning step; a change that was just acknowledged may be newer.
        Ok(Overview { state: self.raft.state(), ..overview })
    }

    /// As [`overview`](Core::overview), for decisions about nodes, replicas or volumes. A new leader first waits for the
    /// nodes' reports, because a node without one counts as unreachable.
    pub async fn overview_after_reports(&self) -> Result<Overview, Refused> {
        let is_complete = |overview: &Overview| overview.view(monotonic_now()).has_initial_reports();
        let overview = self.overview().await?;
        if is_complete(&overview) {
            return Ok(overview);
        }

        let mut overviews = self.overview.clone();
        let reports = overviews.wait_for(|overview| overview.term.is_none() || is_complete(overview));
        // After the timeout, the request continues with the reports that have arrived, as the planner does.
        let now = monotonic_now();
        let remaining = FIRST_REPORT_TIMEOUT.saturating_sub(now.since(overview.view(now).inventory.term_started_at()));
        let _ = timeout(remaining, reports).await;
        self.overview().await
    }

    /// The state, including every change acknowledged before this call. A [stale] read gets the local state.
    pub async fn read(&self) -> Result<Arc<State>, Refused> {
        if stale::is_active() {
            return Ok(self.raft.state());
        }

        self.wait_for_leadership().await?;
        let mut leadership = self.raft.leadership();
        let state = tokio::select! {
            biased;
            state = self.raft.read() => state,
            // The other servers have probably elected a leader by now. The refusal sends the client to them.
            Ok(_) = leadership.wait_for(Option::is_none) => return Err(self.not_leader_error()),
        };

        state.map_err(|error| match error {
            ReadError::NotLeader { .. } | ReadError::NoQuorum => no_quorum(error.to_string()),
            ReadError::Fatal(fatal) => control_plane_stopped(&fatal),
        })
    }

    /// Commits a command through Raft and returns its result.
    pub async fn propose(&self, caller: &Caller, command: Command) -> Result<AppliedChange, Refused> {
        // Unboxed, this large future would be part of most handlers.
        let applied = Box::pin(self.apply(caller, command)).await?;
        applied.map_err(refusal_to_error)
    }

    /// As [`propose`](Core::propose), for callers that act on some refusals.
    pub async fn apply(&self, caller: &Caller, command: Command) -> Result<Result<AppliedChange, Refusal>, Refused> {
        self.wait_for_leadership().await?;
        self.check_space(&command)?;
        self.metrics.proposal_count.fetch_add(1, Ordering::Relaxed);

        // A change from a Git push is attributed to its commit instead of an IP address.
        let source = caller.push.is_none().then(|| caller.source.to_string());
        // All other refusals are decided when the command is applied from the log.
        if let Err(refusal) = self.check_limits(&self.raft.state(), &command) {
            return Ok(Err(refusal));
        }

        let command = Limits::IN_ENTRIES.wrap_command(command);
        let entry = Entry { at: monotonic_now(), actor: caller.actor(), source, command };
        let proposed = tokio::select! {
            proposed = self.raft.propose(entry) => proposed,
            () = self.leadership_lost() => Err(ProposeError::Unknown(UnknownOutcome::LeaderChanged)),
        };

        let committed = proposed.map_err(|error| match &error {
            ProposeError::NotLeader { .. } | ProposeError::NoQuorum => no_quorum(error.to_string()),
            ProposeError::Unknown(_) => new_refusal(Reason::TimedOut, error.to_string(), None),
            ProposeError::TooLarge { .. } => {
                invalid_request(error.to_string(), Some("deploy fewer services at a time"))
            }
            ProposeError::Unsupported(error) => version::unsupported(self, *error),
            ProposeError::Fatal(fatal) => control_plane_stopped(fatal),
        })?;

        Ok(match committed.applied {
            CommandResult::Done { generation, detail } => Ok(AppliedChange { generation, detail: Some(detail) }),
            CommandResult::Unchanged { generation } => Ok(AppliedChange { generation, detail: None }),
            CommandResult::Refused(refusal) => Err(refusal),
        })
    }

    /// On a full disk, the store's reserve is kept for the commands that free space.
    fn check_space(&self, command: &Command) -> Result<(), Refused> {
        let enlarges_state = matches!(
            command,
            Command::PutServices(_)
                | Command::StartDeploy { .. }
                | Command::PutPreview(_)
                | Command::SetSecret { .. }
                | Command::SetSecrets { .. }
        );
        if !enlarges_state || !self.disk.is_full() {
            return Ok(());
        }

        let hint = "`orca df` shows what uses it; `orca exec`, `orca stop`, `orca rm` and `orca cleanup` still work";
        let refused = operation_failed("there is no space left on the control node's disk".to_owned());
        Err(Refused { hint: Some(hint.to_owned()), ..refused })
    }

    /// Refuses a command that would exceed one of the cluster's limits.
    pub fn check_limits(&self, state: &State, command: &Command) -> Result<(), Refusal> {
        let mut sizes = self.caches.service_sizes.lock();
        match exceeded_limit(&Limits::CURRENT, state, command, &mut sizes) {
            Some(refusal @ Refusal::LimitExceeded(_)) => Err(refusal),
            Some(_) | None => Ok(()),
        }
    }

    /// Returns the first overview that [is applied](Overview::is_applied), or the latest one after `limit`.
    pub async fn wait_for_nodes(
        &self,
        generation: Generation,
        acknowledged: Option<Generation>,
        limit: Duration,
    ) -> Arc<Overview> {
        let mut overviews = self.overview.clone();
        match timeout(limit, overviews.wait_for(|overview| overview.is_applied(generation, acknowledged))).await {
            Ok(Ok(overview)) => Arc::clone(&overview),
            Ok(Err(_)) | Err(_) => Arc::clone(&self.overview.borrow()),
        }
    }

    /// Resolves shortly after this node has lost leadership. The next leader then commits or discards its proposals.
    pub async fn leadership_lost(&self) {
        let mut leadership = self.raft.leadership();
        loop {
            // If Raft stops, the proposal reports the error.
            if leadership.wait_for(Option::is_none).await.is_err() {
                std::future::pending::<()>().await;
            }
            if timeout(LEADERSHIP_LOSS_GRACE, leadership.wait_for(Option::is_some)).await.is_err() {
                return;
            }
        }
    }

    /// The location of the leader; waits briefly for one.
    pub async fn leader(&self) -> Result<LeaderLocation, Refused> {
        let leader = timeout(LEADERSHIP_TIMEOUT, self.raft.leader()).await;
        leader.ok().flatten().ok_or_else(|| self.not_leader_error())
    }

    /// Waits briefly for this node to become the leader.
    pub async fn wait_for_leadership(&self) -> Result<(), Refused> {
        let mut leadership = self.raft.leadership();
        match timeout(LEADERSHIP_TIMEOUT, leadership.wait_for(Option::is_some)).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) | Err(_) => Err(self.not_leader_error()),
        }
    }

    fn not_leader_error(&self) -> Refused {
        if let Some(fatal) = self.raft.store_failure() {
            return control_plane_stopped(&fatal);
        }

        let leader = self.raft.metrics().leader;
        let leader_member = self.raft.members().into_iter().find(|member| Some(member.id) == leader);
        match leader_member {
            Some(leader) if leader.id != self.raft.id() => no_quorum(format!(
                "this node is not the leader; send the request to {} at {}",
                leader.name, leader.address
            )),
            Some(_) | None => no_quorum("the control nodes currently have no leader; try again".to_owned()),
        }
    }

    /// Resolves when the caller's token is no longer valid.
    pub async fn wait_for_revocation(&self, token: &TokenId) {
        let mut states = self.raft.watch();
        loop {
            let expires = {
                let state = states.borrow_and_update();
                let join_token_expiry = state.join_tokens.get(token).map(|record| Some(record.expires));
                let valid_token = state.tokens.get(token).filter(|record| auth::is_unexpired(record, now()));
                match join_token_expiry.or(valid_token.map(|record| record.expires)) {
                    Some(expires) => expires,
                    None => return,
                }
            };

            let delay = expires.map_or(EXPIRY_CHECK_INTERVAL, |at| at.since(now()).min(EXPIRY_CHECK_INTERVAL));
            tokio::select! {
                changed = states.changed() => if changed.is_err() {
                    // Raft has stopped, which does not invalidate the token.
                    std::future::pending::<()>().await;
                },
                () = tokio::time::sleep(delay) => {}
            }
        }
    }
}
