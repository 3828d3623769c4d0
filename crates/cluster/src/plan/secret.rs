//! Deletes the previous values of secrets when they expire, and restarts the services that run with a value that a
//! failed rollout has withdrawn.

use orca_model::command::step::Step;
use orca_model::time::Timestamp;

use crate::view::View;

pub fn next(view: View<'_>) -> Vec<Step> {
    let mut steps = Vec::new();
    for (name, record) in view.state.secrets.iter().filter(|(_, record)| record.previous.is_some()) {
        // A rollout in progress may replace the replicas, and cannot be interrupted by a restart.
        for service in &record.pending_restarts {
            if view.state.services.get(service).is_none_or(|deployed| deployed.rollout.is_none()) {
                steps.push(Step::RevertSecretUser { secret: name.clone(), service: service.clone() });
            }
        }

        if record.previous_expires_at().is_some_and(|expiry| expiry <= view.confirmed_time()) {
            steps.push(Step::ForgetPreviousSecret { secret: name.clone() });
        }
    }
    steps
}

/// When the result of [`next`] would change with time alone, and why.
pub fn deadline(view: View<'_>) -> Option<(Timestamp, &'static str)> {
    let now = view.confirmed_time();
    let expiries = view.state.secrets.values().filter_map(|record| record.previous_expires_at());
    let next_expiry = expiries.filter(|expiry| *expiry > now).min()?;
    Some((view.now + next_expiry.since(now), "the previous value of a secret expires"))
}
