//! Nodes whose wall clock differs from the leader's.

use orca_model::diagnosis::health::{CLOCK_SKEW, HealthFinding};
use orca_model::report::symptoms::Symptoms;

use super::check::{Check, Inputs, warning};

/// A larger difference affects certificates and schedules.
const SKEW_MAX_MS: u64 = 5_000;

pub(super) fn check(inputs: &Inputs<'_>) -> Check {
    let inventory = inputs.view.inventory;
    let mut check = Check::new("clocks", "every clock is within 5 s of the leader's");
    // For a node that reports no measurements, only the clock difference at its start is known.
    let unmeasured = Symptoms::default();

    for (id, node) in &inputs.view.state.nodes {
        let name = &node.name;
        let Some((node_report, reported_at)) =
            inventory.node_report(*id).zip(inventory.last_report_at(*id)).filter(|_| inputs.is_reporting(*id))
        else {
            check.unknown_reason = Some(format!("no current report from {name}"));
            continue;
        };

        let skew = node_report
            .symptoms
            .as_deref()
            .unwrap_or(&unmeasured)
            .clock_skew_ms(node_report.at, inventory.clock().at(reported_at));
        if skew.unsigned_abs() > SKEW_MAX_MS {
            let direction = if skew > 0 { "ahead of" } else { "behind" };
            let cause = format!("the clock of {name} is {} s {direction} the leader's", skew.unsigned_abs() / 1000);
            let fix = "synchronize both clocks with NTP: timedatectl set-ntp true".to_owned();
            check.findings.push(HealthFinding { nodes: vec![name.clone()], ..warning(CLOCK_SKEW, name, cause, fix) });
        }
    }
    check
}
