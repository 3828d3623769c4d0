//! Schedules the DNS checks of attached domains: until the first one passes, and again when a certificate order is due. A
//! customer usually creates the record within minutes or never, so the interval grows with the time since the domain was
//! added.

use std::time::Duration;

use orca_model::collections::SortedMap;
use orca_model::domain::DnsCheck;
use orca_model::state::State;
use orca_model::time::Timestamp;

use crate::certificate::attached;

const INTERVAL_MIN: Duration = Duration::from_secs(5);
const INTERVAL_MAX: Duration = Duration::from_secs(15 * 60);
/// The interval is the age of the domain, divided by this number.
const AGE_DIVISOR: u32 = 20;
/// The limit on concurrent checks. A name server that does not respond occupies one for seconds.
const CHECKS_MAX: usize = 16;
/// Repeated checks leave room for those of new domains.
const REPEATED_CHECKS_MAX: usize = 12;

/// The checks of one term of leadership. Times are those of the wall clock.
#[derive(Debug, Default)]
pub struct DnsChecks {
    checks: SortedMap<String, Check>,
    running_count: usize,
    /// When the order of another domain becomes due.
    next_order_at: Option<Timestamp>,
}

#[derive(Debug, Clone, Copy)]
struct Check {
    added: Timestamp,
    progress: Progress,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Progress {
    First,
    RepeatAt(Timestamp),
    Running,
}

impl DnsChecks {
    /// Must be called for every new state, and when [`needs_state`](Self::needs_state) returns true.
    pub fn handle_state(&mut self, state: &State, now: Timestamp) {
        let mut checks = Vec::new();
        self.next_order_at = None;

        for (host, domain) in state.domains.iter().filter(|(host, _)| !is_loopback_name(host)) {
            if domain.dns == Some(DnsCheck::ReachedCluster) {
                let Some(order_at) = attached::order_at(state, host, domain, now) else { continue };
                if order_at > now {
                    self.next_order_at = Some(self.next_order_at.map_or(order_at, |at| at.min(order_at)));
                    continue;
                }
            }

            let previous = self.checks.get(host).map(|check| check.progress);
            let progress = match (domain.dns, previous) {
                (Some(DnsCheck::ReachesCluster), _) => continue,
                (_, Some(Progress::Running)) => Progress::Running,
                (None | Some(DnsCheck::ReachedCluster), _) => Progress::First,
                // The clock may have been set back.
                (Some(_), Some(progress)) => progress.min(Progress::RepeatAt(now + INTERVAL_MAX)),
                (Some(_), None) => Progress::RepeatAt(now),
            };
            checks.push((host.clone(), Check { added: domain.added, progress }));
        }
        self.checks = checks.into_iter().collect();
    }

    pub fn needs_state(&self, now: Timestamp) -> bool {
        self.next_order_at.is_some_and(|at| at <= now)
    }

    /// The next host to check now.
    pub fn poll_check(&mut self, now: Timestamp) -> Option<String> {
        let (host, check) = self.checks.iter_mut().min_by_key(|(_, check)| check.progress)?;
        let may_start = match check.progress {
            Progress::First => self.running_count < CHECKS_MAX,
            Progress::RepeatAt(at) => at <= now && self.running_count < REPEATED_CHECKS_MAX,
            Progress::Running => false,
        };
        if !may_start {
            return None;
        }

        check.progress = Progress::Running;
        self.running_count += 1;
        Some(host.clone())
    }

    /// Records the end of a check. A result that differs from the stored one must already be in the state.
    pub fn handle_end(&mut self, host: &str, now: Timestamp) {
        self.running_count -= 1;
        if let Some(check) = self.checks.get_mut(host) {
            let interval = (now.since(check.added) / AGE_DIVISOR).clamp(INTERVAL_MIN, INTERVAL_MAX);
            check.progress = Progress::RepeatAt(now + interval);
        }
    }

    pub fn poll_timeout(&self) -> Option<Timestamp> {
        let repeats = self.checks.values().filter_map(|check| match check.progress {
            Progress::RepeatAt(at) => Some(at),
            Progress::First | Progress::Running => None,
        });
        let repeat_at = repeats.min().filter(|_| self.running_count < REPEATED_CHECKS_MAX);
        repeat_at.into_iter().chain(self.next_order_at).min()
    }
}

/// Clients resolve the names below `localhost` themselves (RFC 6761), and the cluster's own CA certifies them.
pub(super) fn is_loopback_name(host: &str) -> bool {
    host.ends_with(".localhost")
}
