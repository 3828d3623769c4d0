//! A server checks a token against its own copy of the state, which may lack a token that was just created. Before it
//! refuses an unknown token, it therefore applies all entries that the leader has committed.
//!
//! Anyone can present an unknown token, so all waiting callers share one *round*, which is one query to the leader, and
//! rounds are spaced. A caller's wait is limited, so that a server without a quorum still responds.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use orca_model::secret::TokenId;
use orca_model::state::State;
use orca_model::version::ClusterVersion;
use orca_task::BoxFuture;
use orca_wire::message::peer::PeerRequest;
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout};

use crate::raft::peers::Peers;
use crate::raft::{LeaderLocation, Raft};

/// How long a caller or a round waits. It covers an election, and is shorter than the deadline of a QUIC handshake.
pub const WAIT_MAX: Duration = Duration::from_secs(2);

/// The pause after each query, which limits a server to 20 in a second.
const QUERY_PAUSE: Duration = Duration::from_millis(50);

/// Lets callers with an unknown token wait for the next round.
#[derive(Debug)]
pub struct CatchUp {
    states: watch::Receiver<Arc<State>>,
    requested: Notify,
    started_count: AtomicU64,
    finished_count: watch::Sender<u64>,
}

impl CatchUp {
    pub fn new(states: watch::Receiver<Arc<State>>) -> CatchUp {
        let finished_count = watch::Sender::new(0);
        CatchUp { states, requested: Notify::new(), started_count: AtomicU64::new(0), finished_count }
    }

    /// Returns when the local state has this token or join token, when it would have it if the token existed, or after
    /// [`WAIT_MAX`].
    pub async fn wait_for_token(&self, token: &TokenId) {
        let has_token = |state: &Arc<State>| state.tokens.contains_key(token) || state.join_tokens.contains_key(token);
        if has_token(&self.states.borrow()) {
            return;
        }

        // A round that is in progress may have queried the leader before the token was created.
        let round = self.started_count.load(Ordering::SeqCst) + 1;
        self.requested.notify_one();

        let mut states = self.states.clone();
        let mut finished_count = self.finished_count.subscribe();
        tokio::select! {
            _ = states.wait_for(has_token) => {}
            _ = finished_count.wait_for(|count| *count >= round) => {}
            () = sleep(WAIT_MAX) => {}
        }
    }

    /// Runs the rounds that callers request, until dropped.
    pub async fn run(&self, raft: &Raft, peers: &Peers) -> Infallible {
        self.run_rounds(&|| Box::pin(apply_committed(raft, peers))).await
    }

    async fn run_rounds<'a>(&self, round: &(dyn Fn() -> BoxFuture<'a, ()> + Sync)) -> Infallible {
        loop {
            self.requested.notified().await;
            let count = self.started_count.fetch_add(1, Ordering::SeqCst) + 1;
            // After a timeout, the callers of this round have stopped waiting.
            let _ = timeout(WAIT_MAX, round()).await;
            self.finished_count.send_replace(count);
            sleep(QUERY_PAUSE).await;
        }
    }
}

async fn apply_committed(raft: &Raft, peers: &Peers) {
    loop {
        if let Some(index) = committed_index(raft, peers).await {
            return raft.wait_until_applied(index).await;
        }
        sleep(QUERY_PAUSE).await;
    }
}

async fn committed_index(raft: &Raft, peers: &Peers) -> Option<u64> {
    // A new leader may not have applied the entries of its predecessor yet.
    let LeaderLocation::At(leader) = raft.leader().await? else { return raft.read_index().await };
    if peers.cluster_version(&leader).await.ok()? < ClusterVersion::V5 {
        return None;
    }

    let mut stream = peers.open_request(&leader, &PeerRequest::ReadIndex).await.ok()?;
    stream.next_with_timeout(WAIT_MAX).await.ok()?
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;
    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn unknown_tokens_share_spaced_rounds() {
        let states = watch::Sender::new(Arc::new(State::default()));
        let catch_up = CatchUp::new(states.subscribe());
        let token = "abcdefgh".parse().unwrap();
        let start = Instant::now();

        let callers = join_all((0..50).map(|_| async {
            for _ in 0..10 {
                catch_up.wait_for_token(&token).await;
            }
        }));
        let round = || Box::pin(async {}) as BoxFuture<'_, ()>;
        tokio::select! {
            _ = callers => {}
            never = catch_up.run_rounds(&round) => match never {},
        }

        let rounds = u32::try_from(catch_up.started_count.load(Ordering::SeqCst)).unwrap();
        assert!((10..=11).contains(&rounds), "{rounds}");
        assert!((QUERY_PAUSE * (rounds - 1)..WAIT_MAX).contains(&start.elapsed()), "{:?}", start.elapsed());
    }
}
