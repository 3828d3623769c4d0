//! Detects services without a serving replica, for notifications. The last reported status is replicated, so no leader
//! repeats a notification. The time since a status changed is local to the leader, and a new leader restarts that
//! timer.

use std::time::Duration;

use orca_model::collections::SortedMap;
use orca_model::command::step::Step;
use orca_model::id::ServiceName;
use orca_model::time::Timestamp;

use super::ServiceList;
use crate::view::View;

/// Shorter outages and recoveries are not reported, because a crash-looping replica may be briefly ready each time.
const REPORT_AFTER: Duration = Duration::from_secs(60);

/// The time since which each service's status has differed from its last reported status.
#[derive(Debug, Default)]
pub struct Outages(SortedMap<ServiceName, Timestamp>);

impl Outages {
    /// `services` must include all that are not steady.
    pub fn next(&mut self, view: View<'_>, services: &ServiceList<'_>) -> Vec<Step> {
        let mut previous = std::mem::take(&mut self.0);
        let mut steps = Vec::new();
        for &(name, deployed) in services {
            let has_changed = match deployed.is_down {
                true => deployed.removal.is_none() && has_serving_replica(view, name),
                // A rollout has its own notifications.
                false => {
                    deployed.desired_replicas() > 0 && deployed.rollout.is_none() && !has_serving_replica(view, name)
                }
            };
            if !has_changed {
                continue;
            }
            let since = previous.remove(name).unwrap_or(view.now);
            self.0.insert(name.clone(), since);
            if view.now.since(since) >= REPORT_AFTER {
                let service = name.clone();
                steps.push(if deployed.is_down {
                    Step::MarkServiceUp { service }
                } else {
                    Step::MarkServiceDown { service }
                });
            }
        }

        steps
    }

    /// When the next notification is due. Overdue ones are skipped, because they are not waiting on a timer.
    pub fn deadline(&self, now: Timestamp) -> Option<(Timestamp, &'static str)> {
        let due = self.0.values().map(|since| *since + REPORT_AFTER).filter(|at| *at > now).min();
        due.map(|at| (at, "an outage or a recovery is due to be reported"))
    }
}

fn has_serving_replica(view: View<'_>, service: &ServiceName) -> bool {
    view.state.placements_of(service).any(|(id, placement)| view.is_serving(id, placement))
}
