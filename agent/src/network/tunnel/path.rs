//! Decides from probes whether the tunnel to one peer works. This module performs no I/O.
//!
//! A probe is evaluated when the next one is due, after the caller has read all responses. The peer's kernel sends those,
//! so a process that stalls on either node loses none, and a stall of any length is at most one round. The state
//! changes only after several consecutive results.

use std::time::Duration;

use orca_model::time::Timestamp;

/// The interval while the results agree with the state.
const STABLE_INTERVAL: Duration = Duration::from_secs(2);
/// The interval while a change is being confirmed. A later response counts for the next round.
const FAST_INTERVAL: Duration = Duration::from_millis(500);
/// The interval before the first decision, during which traffic uses the mesh.
const INITIAL_INTERVAL: Duration = Duration::from_millis(250);
/// The consecutive losses that move traffic to the mesh, 4 to 6 seconds after the tunnel failed.
const LOSSES_TO_FAIL: u8 = 5;
/// The consecutive responses that move traffic back.
const RESPONSES_TO_RECOVER: u8 = 3;
/// Longer than the 5 seconds after which WireGuard repeats a handshake.
const INITIAL_LOSSES_MAX: u8 = 24;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PathState {
    Undecided,
    Working,
    /// No probe returns.
    Blocked,
    /// Only small probes get a response.
    MtuExceeded,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ProbeSize {
    Small,
    /// The probe is as large as the tunnel's MTU.
    Full,
}

#[derive(Debug)]
pub struct PathMonitor {
    state: PathState,
    /// The consecutive results that count towards another state.
    streak: u8,
    /// When the current round ends; `None` before the first.
    round_ends_at: Option<Timestamp>,
    /// The largest probe that has returned in this round.
    largest_response: Option<ProbeSize>,
}

impl PathMonitor {
    /// `was_working` is the last result of the previous process.
    pub fn new(was_working: bool) -> PathMonitor {
        let state = if was_working { PathState::Working } else { PathState::Undecided };
        PathMonitor { state, streak: 0, round_ends_at: None, largest_response: None }
    }

    pub fn state(&self) -> PathState {
        self.state
    }

    pub fn handle_response(&mut self, size: ProbeSize) {
        self.largest_response = self.largest_response.max(Some(size));
    }

    /// When [`poll_probes`](PathMonitor::poll_probes) has work to do.
    pub fn poll_timeout(&self) -> Timestamp {
        self.round_ends_at.unwrap_or(Timestamp(0))
    }

    /// Ends the round if it is due, and returns the probes to send.
    pub fn poll_probes(&mut self, now: Timestamp) -> &'static [ProbeSize] {
        if now < self.poll_timeout() {
            return &[];
        }
        let response = self.largest_response.take();
        if self.round_ends_at.is_some() {
            self.record_result(response);
        }

        let interval = match (self.state, self.streak) {
            (PathState::Undecided, _) => INITIAL_INTERVAL,
            (_, 0) => STABLE_INTERVAL,
            (_, _) => FAST_INTERVAL,
        };
        // The nearest multiple of the interval, so that the process wakes once for all peers.
        let interval = interval.as_millis() as u64;
        self.round_ends_at = Some(Timestamp((now.0 + interval * 3 / 2) / interval * interval));

        match (self.state, self.streak) {
            (PathState::Working, 0) => &[ProbeSize::Full],
            (_, _) => &[ProbeSize::Full, ProbeSize::Small],
        }
    }

    fn record_result(&mut self, response: Option<ProbeSize>) {
        let result = match response {
            Some(ProbeSize::Full) => PathState::Working,
            Some(ProbeSize::Small) => PathState::MtuExceeded,
            None => PathState::Blocked,
        };

        let required = match (self.state, result == PathState::Working) {
            (PathState::Undecided, false) => INITIAL_LOSSES_MAX,
            (PathState::Working, false) => LOSSES_TO_FAIL,
            (PathState::Blocked | PathState::MtuExceeded, true) => RESPONSES_TO_RECOVER,
            // The first response, or a result that selects the same path as the state.
            (PathState::Undecided | PathState::Working, true)
            | (PathState::Blocked | PathState::MtuExceeded, false) => 1,
        };

        self.streak += 1;
        if self.streak >= required {
            self.state = result;
            self.streak = 0;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs one round for each character: `F` returns every probe, `s` only small ones, and `-` none. Returns the first
    /// letter of the state after each round, and the time at the end.
    fn run(was_working: bool, rounds: &str) -> (String, u64) {
        let mut path = PathMonitor::new(was_working);
        let mut now = Timestamp(0);
        let mut sent = path.poll_probes(now);
        let mut states = String::new();
        for round in rounds.chars() {
            sent.iter()
                .filter(|size| round == 'F' || (round == 's' && **size == ProbeSize::Small))
                .for_each(|size| path.handle_response(*size));
            now = path.poll_timeout();
            assert!(path.poll_probes(Timestamp(now.0 - 1)).is_empty());
            sent = path.poll_probes(now);
            states.push_str(&format!("{:?}", path.state())[..1]);
        }

        (states, now.0)
    }

    #[test]
    fn the_first_response_selects_the_tunnel() {
        assert_eq!(run(false, "--F"), ("UUW".to_owned(), 750));
        let (states, elapsed) = run(false, &"-".repeat(24));
        assert_eq!((&states[22..], elapsed), ("UB", 6000));
    }

    #[test]
    fn only_consecutive_results_change_the_path() {
        assert_eq!(run(true, "----F----F").0, "WWWWWWWWWW");
        assert_eq!(run(true, "-----"), ("WWWWB".to_owned(), 4000));
        assert_eq!(run(true, "-----FF-FFF").0, "WWWWBBBBBBW");
    }

    #[test]
    fn a_path_that_drops_large_packets_is_not_used() {
        assert_eq!(run(true, "sssss-s").0, "WWWWMBM");
    }

    #[test]
    fn a_working_path_costs_one_probe_every_two_seconds() {
        assert_eq!(run(true, "FFFFF").1, 10_000);
        assert_eq!(PathMonitor::new(true).poll_probes(Timestamp(0)), [ProbeSize::Full]);
    }

    #[test]
    fn a_stalled_process_keeps_the_path() {
        let mut path = PathMonitor::new(true);
        for minute in 0..10 {
            path.poll_probes(Timestamp(minute * 60_000));
            path.handle_response(ProbeSize::Full);
        }
        path.poll_probes(Timestamp(3_600_000));
        assert_eq!(path.state(), PathState::Working);
    }
}
