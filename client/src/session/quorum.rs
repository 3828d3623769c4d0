//! Distinguishes a change of leader from a missing quorum, before a command fails or falls back to stale data.

use std::time::Duration;

use orca_task::SpawnBoxed as _;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

use crate::exit::{Exit, Failure};

/// How long the server in use is probed before the other servers are probed too.
const OTHER_PROBES_DELAY: Duration = Duration::from_millis(500);
/// The shortest search that ends without quorum. It is longer than two elections.
const SEARCH_TIME_MIN: Duration = Duration::from_secs(3);
/// The pause before a server without quorum is probed again.
const PROBE_INTERVAL: Duration = Duration::from_millis(200);

/// The result of probing one server.
#[derive(Debug, Clone, Copy)]
pub enum ProbeResult {
    Quorum,
    /// The server has no quorum and can serve stale reads.
    NoQuorum,
    /// The server cannot be used for either kind of read.
    Failed,
}

#[derive(Debug, PartialEq, Eq)]
pub enum Outcome<S> {
    Quorum(S),
    /// No server has a quorum, and this one reported that first.
    NoQuorum(S),
    Failed,
    TimedOut,
}

/// Probes `first`, and after a short delay also `others`. A slow response is never taken for a missing quorum.
pub async fn search_for_quorum<S, F>(
    first: S,
    others: impl Fn() -> Vec<S>,
    probe: impl Fn(S) -> F,
    limit: Duration,
) -> Outcome<S>
where
    S: Clone + Send + 'static,
    F: Future<Output = ProbeResult> + Send + 'static,
{
    let start = Instant::now();
    let task = |server: S, is_repeated: bool| run_probe(server.clone(), probe(server), is_repeated);

    let mut probes = JoinSet::new();
    probes.spawn_boxed(task(first, false));
    let mut without_quorum: Option<S> = None;
    let mut is_probing_all = false;

    loop {
        let end = start + if without_quorum.is_some() { SEARCH_TIME_MIN } else { limit };
        tokio::select! {
            biased;
            Some(probed) = probes.join_next() => match probed {
                Ok((server, ProbeResult::Quorum)) => return Outcome::Quorum(server),
                Ok((server, ProbeResult::NoQuorum)) => {
                    without_quorum = without_quorum.or_else(|| Some(server.clone()));
                    probes.spawn_boxed(task(server, true));
                }
                Ok((_, ProbeResult::Failed)) | Err(_) => {
                    if probes.is_empty() && without_quorum.is_none() {
                        return Outcome::Failed;
                    }
                }
            },
            () = sleep_until(start + OTHER_PROBES_DELAY), if !is_probing_all => {
                is_probing_all = true;
                for server in others() {
                    probes.spawn_boxed(task(server, false));
                }
            }
            () = sleep_until(end) => return without_quorum.map_or(Outcome::TimedOut, Outcome::NoQuorum),
        }
    }
}

/// Repeats a request that was refused for lack of a leader, and therefore had no effect. A leader that is transferring
/// its leadership refuses requests immediately, although its successor accepts them a moment later.
pub async fn retry_during_leader_change<T, F>(limit: Duration, request: impl Fn() -> F) -> Result<T, Failure>
where
    F: Future<Output = Result<T, Failure>>,
{
    let until = Instant::now() + SEARCH_TIME_MIN.min(limit);
    loop {
        match request().await {
            Err(failure) if failure.exit == Exit::NoQuorum && Instant::now() + PROBE_INTERVAL < until => {
                sleep(PROBE_INTERVAL).await
            }
            result => return result,
        }
    }
}

async fn run_probe<S, F: Future<Output = ProbeResult>>(server: S, probing: F, is_repeated: bool) -> (S, ProbeResult) {
    if is_repeated {
        sleep(PROBE_INTERVAL).await;
    }
    (server, probing.await)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Searches servers 1 and 2. `respond` maps a server and the elapsed milliseconds to a delay and a result.
    async fn run_search(respond: fn(u8, u128) -> (u64, ProbeResult)) -> (Outcome<u8>, u64) {
        let start = Instant::now();
        let probe = move |server: u8| async move {
            let (delay, result) = respond(server, start.elapsed().as_millis());
            sleep(Duration::from_millis(delay)).await;
            result
        };
        let outcome = search_for_quorum(1, || vec![2], probe, Duration::from_secs(15)).await;
        (outcome, start.elapsed().as_secs())
    }

    #[tokio::test(start_paused = true)]
    async fn a_server_with_quorum_is_preferred_to_one_that_is_cut_off() {
        let found =
            run_search(|server, _| (1, if server == 1 { ProbeResult::NoQuorum } else { ProbeResult::Quorum })).await;
        assert_eq!(found, (Outcome::Quorum(2), 0));
    }

    #[tokio::test(start_paused = true)]
    async fn an_election_and_a_slow_leader_are_waited_for() {
        let election = run_search(|server, at| match (server, at) {
            (1, ..2_000) => (1, ProbeResult::NoQuorum),
            (1, _) => (1, ProbeResult::Quorum),
            _ => (1, ProbeResult::Failed),
        });
        assert_eq!(election.await, (Outcome::Quorum(1), 2));
        assert_eq!(run_search(|_, _| (8_000, ProbeResult::Quorum)).await, (Outcome::Quorum(1), 8));
    }

    #[tokio::test(start_paused = true)]
    async fn an_unreachable_server_does_not_delay_the_fallback() {
        let found = run_search(
            |server, _| if server == 1 { (1, ProbeResult::NoQuorum) } else { (60_000, ProbeResult::Failed) },
        );
        assert_eq!(found.await, (Outcome::NoQuorum(1), 3));
    }

    /// Sends a request that fails with `exit` for this many milliseconds. Returns the result and the number of attempts.
    async fn run_request(exit: Exit, fails_for: u128, limit_secs: u64) -> (Result<(), Exit>, u32) {
        let start = Instant::now();
        let attempts = std::cell::Cell::new(0);
        let request = || async {
            attempts.set(attempts.get() + 1);
            if start.elapsed().as_millis() < fails_for { Err(Failure::new(exit, "refused")) } else { Ok(()) }
        };
        let result = retry_during_leader_change(Duration::from_secs(limit_secs), request).await;
        (result.map_err(|failure| failure.exit), attempts.get())
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_is_repeated_during_a_change_of_leader_only() {
        assert_eq!(run_request(Exit::NoQuorum, 500, 15).await, (Ok(()), 4));
        assert_eq!(run_request(Exit::NoQuorum, 60_000, 15).await, (Err(Exit::NoQuorum), 15));
        assert_eq!(run_request(Exit::NoQuorum, 60_000, 1).await, (Err(Exit::NoQuorum), 5));
        // This request may have been applied.
        assert_eq!(run_request(Exit::TimedOut, 500, 15).await, (Err(Exit::TimedOut), 1));
    }

    #[tokio::test(start_paused = true)]
    async fn there_is_no_fallback_without_a_refusal() {
        assert_eq!(run_search(|_, _| (1, ProbeResult::Failed)).await, (Outcome::Failed, 0));
        assert_eq!(run_search(|_, _| (60_000, ProbeResult::Quorum)).await, (Outcome::TimedOut, 15));
    }
}
