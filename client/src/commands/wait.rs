//! The rules that all waiting commands share: `--timeout`, Ctrl-C and SIGTERM end the wait, and a lost leader does not.

pub mod rollout;

use std::convert::Infallible;
use std::time::Duration;

use orca_model::human::age;
use orca_wire::message::client::Request;
use tokio::time::{Instant, sleep, timeout};

use crate::exit::{Exit, Failure};
use crate::output::Output;
use crate::output::text::{Text, TextStyle};
use crate::session::Session;
use crate::signals::Signals;

/// The pause between reconnection attempts.
pub const RECONNECT_PAUSE: Duration = Duration::from_millis(500);
/// How long [`reconnect`] waits for a leader: many elections, or the restart of a single server.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(30);
/// How many times a command starts an operation that a leader change aborts. Further failures have another cause.
pub const ATTEMPTS_MAX: u32 = 3;
/// A step that takes this long says that it continues. Each later message follows after twice the previous interval.
const FIRST_PROGRESS: Duration = Duration::from_secs(5);
const PROGRESS_INTERVAL_MAX: Duration = Duration::from_secs(30);

/// Runs a step that reports no progress of its own, and shows for how long it has run.
pub async fn with_progress<T>(output: &Output, step: &str, work: impl Future<Output = T>) -> T {
    tokio::select! {
        biased;
        result = work => result,
        never = show_elapsed_time(output, step) => match never {},
    }
}

async fn show_elapsed_time(output: &Output, step: &str) -> Infallible {
    let started = Instant::now();
    let mut interval = FIRST_PROGRESS;
    loop {
        sleep(interval).await;
        output.print_notice(&Text::styled(TextStyle::Dim, format!("{step} ({} so far)", age(started.elapsed()))));
        interval = (interval * 2).min(PROGRESS_INTERVAL_MAX);
    }
}

/// Ends the wait of one command. A command that waits several times uses one limit, so `--timeout` covers all of them
/// and no signal between them is missed.
#[derive(Debug)]
pub struct WaitLimit {
    started: Instant,
    timeout: Option<Duration>,
    signals: Option<Signals>,
}

/// Why a command stopped waiting.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StopReason {
    TimedOut(Duration),
    Interrupted,
}

impl WaitLimit {
    /// From now on the signals no longer terminate the process, so call it after the last prompt.
    pub fn start(timeout: Option<Duration>) -> WaitLimit {
        WaitLimit { signals: Some(Signals::install()), ..WaitLimit::without_signals(timeout) }
    }

    /// For a caller that handles the signals itself.
    pub fn without_signals(timeout: Option<Duration>) -> WaitLimit {
        WaitLimit { started: Instant::now(), timeout, signals: None }
    }

    /// Counts the timeout from now. Signals that have already arrived stay pending.
    pub fn restart_timeout(&mut self) {
        self.started = Instant::now();
    }

    pub fn has_timeout(&self) -> bool {
        self.timeout.is_some()
    }

    /// Cancel safe.
    pub async fn reached(&mut self) -> StopReason {
        let timeout_or_max = self.timeout.unwrap_or(Duration::MAX);
        let remaining = timeout_or_max.saturating_sub(self.started.elapsed());

        let signals = self.signals.as_mut();
        let interrupted = async move {
            match signals {
                Some(signals) => signals.recv().await,
                None => std::future::pending().await,
            }
        };

        tokio::select! {
            () = sleep(remaining) => StopReason::TimedOut(timeout_or_max),
            () = interrupted => StopReason::Interrupted,
        }
    }

    pub async fn run<T>(&mut self, work: impl Future<Output = T>) -> Result<T, StopReason> {
        tokio::select! {
            output = work => Ok(output),
            reason = self.reached() => Err(reason),
        }
    }
}

impl StopReason {
    /// `consequence` states whether the work continues without the command.
    pub fn failure(self, consequence: &str) -> Failure {
        match self {
            StopReason::TimedOut(after) => {
                Failure::new(Exit::TimedOut, format!("not finished after {}; {consequence}", age(after)))
            }
            StopReason::Interrupted => Failure::new(Exit::Interrupted, format!("interrupted; {consequence}")),
        }
    }
}

/// Waits until a leader responds. Returns the failure if it is not transient, or if no leader responds in time.
pub async fn reconnect(session: &Session, output: &Output, failure: Failure) -> Result<(), Failure> {
    if !failure.is_transient() {
        return Err(failure);
    }
    output.print_notice(&Text::styled(TextStyle::Yellow, format!("{failure}; reconnecting")));

    let leader = async {
        loop {
            session.reset_failover();
            sleep(RECONNECT_PAUSE).await;
            if !session.request(&Request::Nodes).await.is_err_and(|failure| failure.is_transient()) {
                break;
            }
        }
    };
    timeout(RECONNECT_TIMEOUT, Box::pin(leader)).await.map_err(|_| failure)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_wait_ends_with_its_work_or_at_the_timeout() {
        let hour = Duration::from_secs(3600);
        let mut limit = WaitLimit::without_signals(Some(hour));
        assert_eq!(limit.run(async { 7 }).await, Ok(7));

        let second = Duration::from_secs(1);
        let mut limit = WaitLimit { started: Instant::now() - second, ..WaitLimit::without_signals(Some(second)) };
        let reason = limit.run(std::future::pending::<()>()).await.unwrap_err();
        let failure = reason.failure("the cluster continues");
        assert_eq!(
            (failure.exit, failure.message.as_str()),
            (Exit::TimedOut, "not finished after 1s; the cluster continues")
        );
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_slow_step_shows_its_progress() {
        for (seconds, expected) in [(4, ""), (20, "copy (5s so far)\ncopy (15s so far)\n")] {
            let capture = std::sync::Arc::default();
            let output = Output::captured(std::sync::Arc::clone(&capture));
            let step = timeout(Duration::from_secs(seconds), std::future::pending::<()>());
            with_progress(&output, "copy", step).await.unwrap_err();
            assert_eq!(capture.lock().messages, expected);
        }
    }
}
