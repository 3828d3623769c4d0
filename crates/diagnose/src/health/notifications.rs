//! Receivers to which events cannot be delivered.

use std::time::Duration;

use orca_cluster::notify::{Delivery, targets};
use orca_model::diagnosis::health::HealthCode;
use orca_model::event::EventKind;
use orca_model::event::text::NotifyFailureText;

use crate::check::{Check, Inputs, warning};
use crate::finding::{Finding, observations};

/// A receiver that rejects an event leaves no backlog, so the state does not show whether it works again.
const UNKNOWN_STATE_PERIOD: Duration = Duration::from_secs(15 * 60);

pub(super) fn check(inputs: &Inputs<'_>) -> Option<Check> {
    let view = inputs.view;
    let state = inputs.view.state;
    targets(&state.settings).next()?;

    let mut check = Check::new("notifications", "no receiver has a backlog of failed deliveries");
    for target in targets(&state.settings) {
        let target_name = target.to_string();
        let mut failures = state.events.iter().rev().filter(|event| event.kind == EventKind::NotifyFailed);
        let Some(failure) = failures.find(|event| NotifyFailureText::decode(&event.text, &target_name).is_some())
        else {
            continue;
        };
        let Some(delivered) = state.notified.get(&target.key()) else { continue };

        let backlog = Delivery::after(*delivered).poll(state, target, view.now, view.wall_time());
        let at = failure.at.format_utc_minute();
        if backlog.first().is_some_and(|oldest| oldest.index < failure.index) {
            let fix = "correct the receiver or its entry in cluster.toml, then run `orca notify test`".to_owned();
            check.findings.push(Finding {
                evidence: observations([format!("deliveries fail since {at}")]),
                ..warning(HealthCode::NotificationFailed, target, failure.text.clone(), fix)
            });
        } else if *delivered < failure.index && view.wall_time().since(failure.at) < UNKNOWN_STATE_PERIOD {
            check.unknown_reason = Some(format!("a delivery to {target} failed at {at}; `orca notify test` checks it"));
        }
    }
    Some(check)
}
