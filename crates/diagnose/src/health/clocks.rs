//! Nodes whose wall clock differs from the leader's.

use orca_model::diagnosis::health::HealthCode;
use orca_model::report::symptoms::Symptoms;

use crate::check::{Check, Inputs, warning};
use crate::finding::Finding;

/// A larger difference affects certificates and schedules.
const SKEW_MAX_MS: u64 = 5_000;
const FIX: &str = "synchronize both clocks with NTP: timedatectl set-ntp true";

pub(super) fn check(inputs: &Inputs<'_>) -> Check {
    let inventory = inputs.view.inventory;
    let mut check = Check::new("clocks", "every clock is within 5 s of the leader's");
    // For a node that reports no measurements, only the clock difference at its start is known.
    let unmeasured = Symptoms::default();

    let mut skewed = Vec::new();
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
            skewed.push((name.clone(), skew));
        }
    }

    // If most nodes differ in the same direction, the wrong clock is the leader's.
    let ahead_count = skewed.iter().filter(|(_, skew)| *skew > 0).count();
    let is_leader_wrong = ahead_count.max(skewed.len() - ahead_count) * 2 > inputs.view.state.nodes.len();
    if let Some((_, skew)) = skewed.last().filter(|_| is_leader_wrong && skewed.len() > 1) {
        let cause = format!("the clock of the leader is {} those of most other nodes", describe(skew.saturating_neg()));
        check.findings.push(warning(HealthCode::ClockSkew, "leader", cause, FIX.to_owned()));
        return check;
    }

    for (name, skew) in skewed {
        let cause = format!("the clock of {name} is {} the leader's", describe(skew));
        check
            .findings
            .push(Finding { nodes: vec![name.clone()], ..warning(HealthCode::ClockSkew, name, cause, FIX.to_owned()) });
    }
    check
}

fn describe(skew_ms: i64) -> String {
    format!("{} s {}", skew_ms.unsigned_abs() / 1000, if skew_ms > 0 { "ahead of" } else { "behind" })
}
