//! Generates `docs/reference/metrics.md` from the catalog. The test fails if the file is out of date; run it with
//! `UPDATE_EXPECT=1` to rewrite the file.

use super::catalog::{Metric, SECTIONS};

const INTRODUCTION: &str = "# Metrics

Servers export these metrics at `/metrics` for [Prometheus](../guides/monitoring.md#prometheus). Only the leader has samples,
except for the metrics of [each server](#each-server). A histogram has the series `_bucket` (with the label `le`), `_sum` and `_count`.

This page is generated. To update it, run `UPDATE_EXPECT=1 cargo test -p orca-control --lib metrics::reference`.
";

#[test]
fn the_metrics_reference_is_up_to_date() {
    let mut text = INTRODUCTION.to_owned();
    for (heading, metrics) in SECTIONS {
        text.push_str(&format!("\n## {heading}\n\n| Metric | Type | Labels | Description |\n|---|---|---|---|\n"));
        for Metric { name, kind, labels, help } in *metrics {
            let labels: Vec<String> = labels.iter().map(|label| format!("`{label}`")).collect();
            text.push_str(&format!("| `{name}` | {kind} | {} | {help} |\n", labels.join(", ")));
        }
    }

    expect_test::expect_file![concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference/metrics.md")].assert_eq(&text);
}
