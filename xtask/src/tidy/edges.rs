//! The allowed dependencies between our crates. A new one is a design change, and must be added here.

use std::path::Path;
use std::process::Stdio;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use super::Finding;
use crate::cargo::cargo;

/// The workspace crates that a crate may depend on.
struct Edges {
    of: &'static str,
    to: &'static [&'static str],
    /// Additional dependencies allowed in its tests.
    in_tests: &'static [&'static str],
}

const EDGES: [Edges; 27] = [
    Edges { of: "orca-model", to: &[], in_tests: &[] },
    Edges { of: "orca-config", to: &["orca-model"], in_tests: &[] },
    Edges { of: "orca-cluster", to: &["orca-model"], in_tests: &["orca-config"] },
    Edges { of: "orca-diagnose", to: &["orca-cluster", "orca-model"], in_tests: &["orca-config"] },
    Edges { of: "orca-compose", to: &["orca-config", "orca-model"], in_tests: &[] },
    Edges { of: "orca-source", to: &["orca-model"], in_tests: &[] },
    Edges { of: "orca-files", to: &[], in_tests: &[] },
    Edges { of: "orca-wire", to: &["orca-files", "orca-model"], in_tests: &[] },
    Edges { of: "orca-logs", to: &["orca-files", "orca-model", "orca-wire"], in_tests: &[] },
    Edges { of: "orca-transfer", to: &["orca-model", "orca-wire"], in_tests: &[] },
    Edges { of: "orca-dataplane", to: &["orca-ebpf", "orca-model"], in_tests: &[] },
    Edges {
        of: "orca-wasm",
        to: &["orca-dataplane", "orca-files", "orca-logs", "orca-model", "orca-source", "orca-wire"],
        in_tests: &["orca-config"],
    },
    Edges { of: "orca-outbound", to: &[], in_tests: &[] },
    Edges { of: "orca-backup", to: &["orca-files", "orca-model", "orca-outbound"], in_tests: &[] },
    Edges { of: "orca-tui", to: &["orca-model"], in_tests: &[] },
    Edges { of: "orca-ebpf", to: &[], in_tests: &[] },
    Edges { of: "base2histogram", to: &[], in_tests: &[] },
    // `control` and `agent` are independent of each other. The types that they share belong in `model` or `wire`.
    Edges {
        of: "orca-control",
        to: &[
            "orca-cluster",
            "orca-config",
            "orca-diagnose",
            "orca-files",
            "orca-model",
            "orca-outbound",
            "orca-source",
            "orca-wire",
        ],
        in_tests: &["orca-tests"],
    },
    Edges {
        of: "orca-agent",
        to: &[
            "orca-backup",
            "orca-cluster",
            "orca-dataplane",
            "orca-files",
            "orca-logs",
            "orca-model",
            "orca-outbound",
            "orca-transfer",
            "orca-wasm",
            "orca-wire",
        ],
        in_tests: &["orca-tests"],
    },
    // The client must build without the server: it may not depend on `agent`, `backup`, `control`, `dataplane` or `wasm`.
    Edges {
        of: "orca-client",
        to: &[
            "orca-cluster",
            "orca-compose",
            "orca-config",
            "orca-diagnose",
            "orca-files",
            "orca-model",
            "orca-outbound",
            "orca-source",
            "orca-transfer",
            "orca-tui",
            "orca-wire",
        ],
        in_tests: &[],
    },
    Edges {
        of: "orca",
        to: &[
            "orca-agent",
            "orca-backup",
            "orca-client",
            "orca-cluster",
            "orca-control",
            "orca-dataplane",
            "orca-diagnose",
            "orca-files",
            "orca-model",
            "orca-wasm",
            "orca-wire",
        ],
        in_tests: &[],
    },
    Edges {
        of: "orca-tests",
        to: &["orca-cluster", "orca-config", "orca-diagnose", "orca-model"],
        in_tests: &["orca-test-bed", "orca-wire"],
    },
    Edges {
        of: "orca-bench",
        to: &[],
        in_tests: &[
            "orca-cluster",
            "orca-config",
            "orca-dataplane",
            "orca-diagnose",
            "orca-ebpf",
            "orca-logs",
            "orca-model",
            "orca-tui",
            "orca-wasm",
        ],
    },
    Edges { of: "orca-fuzz", to: &["orca-dataplane", "orca-ebpf", "orca-wire"], in_tests: &[] },
    Edges { of: "orca-test-app", to: &[], in_tests: &[] },
    Edges { of: "orca-test-bed", to: &[], in_tests: &[] },
    Edges { of: "xtask", to: &["orca-test-bed"], in_tests: &[] },
];

pub fn check(root: &Path) -> Result<Vec<Finding>> {
    let mut command = cargo(root, &["metadata", "--no-deps", "--format-version", "1"]);
    let output = command.stderr(Stdio::inherit()).output().context("cannot run cargo")?;
    ensure!(output.status.success(), "cargo metadata failed");
    let metadata: Value = serde_json::from_slice(&output.stdout).context("cargo metadata printed no JSON")?;
    let packages = metadata["packages"].as_array().context("cargo metadata lists no packages")?;
    let ours: Vec<&str> = packages.iter().filter_map(|package| package["name"].as_str()).collect();

    let mut findings = Vec::new();
    for package in packages {
        let name = package["name"].as_str().context("a package has a name")?;
        let manifest = package["manifest_path"].as_str().context("a package has a manifest")?;
        let found = |message| Finding {
            file: Path::new(manifest).strip_prefix(root).unwrap_or(Path::new(manifest)).to_owned(),
            line: 0,
            message,
        };
        let Some(edges) = EDGES.iter().find(|edges| edges.of == name) else {
            findings.push(found(format!("`{name}` is not in the list of xtask/src/tidy/edges.rs")));
            continue;
        };
        for dependency in package["dependencies"].as_array().into_iter().flatten() {
            let to = dependency["name"].as_str().unwrap_or_default();
            let in_tests = dependency["kind"] == "dev";
            let is_allowed = edges.to.contains(&to) || in_tests && edges.in_tests.contains(&to);
            if ours.contains(&to) && !is_allowed {
                let which = if in_tests { "the tests of " } else { "" };
                findings.push(found(format!(
                    "{which}`{name}` may not depend on `{to}`; a new edge changes the design (ARCHITECTURE.md, \
                     xtask/src/tidy/edges.rs)"
                )));
            }
        }
    }
    Ok(findings)
}
