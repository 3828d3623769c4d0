//! Previews, `orca run`, the HTTP API and both dashboards on three systemd machines. `cargo xtask long operations` runs
//! this test. Its steps share one cluster, and each deploys its own project, so that they run even after a failure.

#![expect(clippy::unwrap_used, reason = "a step that cannot continue fails")]

#[expect(dead_code, unused_imports, unused_macros, reason = "it is shared with the normal suite, which uses all of it")]
mod support;

mod operations {
    pub mod api;
    pub mod install;
    pub mod preview;
    pub mod project;
    pub mod run;
    pub mod tui;
    pub mod web;
}

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Instant;

use crate::operations::install::Installation;
use crate::operations::{api, preview, run, tui, web};

/// Selects the steps whose name contains its value.
const FILTER_VARIABLE: &str = "ORCA_TEST_STEPS";

type Step = (&'static str, fn(&Installation));

/// The steps that stop a server are last, because they are the most likely to affect others.
const STEPS: &[Step] = &[
    ("preview-with-data", preview::with_data),
    ("preview-of-pull-request", preview::of_pull_request),
    ("run-with-input", run::with_input),
    ("run-with-terminal", run::with_terminal),
    ("api-job", api::job),
    ("api-backup-and-restore", api::backup_and_restore),
    ("api-volume-move", api::volume_move),
    ("api-drain", api::drain),
    ("tui-backup-and-restore", tui::backup_and_restore),
    ("tui-findings", tui::findings),
    ("tui-hooks", tui::webhooks),
    ("tui-drain", tui::drain),
    ("web-pages-and-scale", web::pages_and_scale),
    ("web-failover", web::failover),
    ("tui-failover", tui::failover),
];

#[test]
fn every_operation_works_on_three_systemd_machines() {
    let filter = std::env::var(FILTER_VARIABLE).unwrap_or_default();
    let steps: Vec<Step> = STEPS.iter().copied().filter(|(name, _)| name.contains(&filter)).collect();
    assert!(!steps.is_empty(), "the name of no step contains `{filter}`");

    let install = Installation::start();
    let mut results = Vec::new();
    let mut failed = Vec::new();
    for (name, step) in steps {
        eprintln!("=== {name}");
        let started = Instant::now();
        let result = catch_unwind(AssertUnwindSafe(|| {
            install.reset();
            step(&install);
        }));
        let elapsed = started.elapsed();
        if result.is_err() {
            install.print_logs(elapsed);
            failed.push(name);
        }
        results.push(format!("{:<6}  {name} ({elapsed:.1?})", if result.is_ok() { "ok" } else { "FAILED" }));
    }

    eprintln!("{}", results.join("\n"));
    assert!(failed.is_empty(), "these steps failed: {}", failed.join(", "));
}
