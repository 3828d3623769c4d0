//! The allowed dependencies between our crates. A new one is a design change, and must be added here.

use std::path::Path;
use std::process::Stdio;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use super::Finding;
use crate::cargo::cargo;

/// The workspace crates that a crate may depend on.
struct Allowlist {
    package: &'static str,
    /// The dependencies allowed in all of its code.
    dependencies: &'static [&'static str],
    /// Additional dependencies allowed in its tests.
    dev_dependencies: &'static [&'static str],
}

const ALLOWLISTS: [Allowlist; 30] = [
    Allowlist { package: "orca-model", dependencies: &[], dev_dependencies: &[] },
    // `wire`, `logs`, `transfer`, `dataplane` and `wasm` may not depend on `rules`, or a changed rule rebuilds them.
    Allowlist { package: "orca-rules", dependencies: &["orca-model"], dev_dependencies: &[] },
    Allowlist { package: "orca-config", dependencies: &["orca-model", "orca-rules"], dev_dependencies: &[] },
    Allowlist {
        package: "orca-cluster",
        dependencies: &["orca-model", "orca-rules"],
        dev_dependencies: &["orca-config"],
    },
    Allowlist {
        package: "orca-diagnose",
        dependencies: &["orca-cluster", "orca-model"],
        dev_dependencies: &["orca-config"],
    },
    Allowlist {
        package: "orca-compose",
        dependencies: &["orca-config", "orca-model", "orca-rules"],
        dev_dependencies: &[],
    },
    Allowlist { package: "orca-source", dependencies: &["orca-config", "orca-model"], dev_dependencies: &[] },
    Allowlist { package: "orca-files", dependencies: &[], dev_dependencies: &[] },
    Allowlist { package: "orca-task", dependencies: &[], dev_dependencies: &[] },
    Allowlist { package: "orca-wire", dependencies: &["orca-files", "orca-model", "orca-task"], dev_dependencies: &[] },
    Allowlist {
        package: "orca-logs",
        dependencies: &["orca-files", "orca-model", "orca-task", "orca-wire"],
        dev_dependencies: &[],
    },
    Allowlist {
        package: "orca-transfer",
        dependencies: &["orca-model", "orca-task", "orca-wire"],
        dev_dependencies: &[],
    },
    Allowlist { package: "orca-dataplane", dependencies: &["orca-ebpf", "orca-model"], dev_dependencies: &[] },
    Allowlist {
        package: "orca-wasm",
        dependencies: &["orca-dataplane", "orca-files", "orca-logs", "orca-model", "orca-source", "orca-wire"],
        dev_dependencies: &["orca-config"],
    },
    Allowlist { package: "orca-outbound", dependencies: &[], dev_dependencies: &[] },
    Allowlist {
        package: "orca-backup",
        dependencies: &["orca-files", "orca-model", "orca-outbound", "orca-rules", "orca-transfer"],
        dev_dependencies: &[],
    },
    Allowlist { package: "orca-presentation", dependencies: &["orca-model"], dev_dependencies: &[] },
    Allowlist {
        package: "orca-tui",
        dependencies: &["orca-model", "orca-presentation", "orca-rules"],
        dev_dependencies: &[],
    },
    Allowlist { package: "orca-ebpf", dependencies: &[], dev_dependencies: &[] },
    // `control` and `agent` are independent of each other. The types that they share belong in `model` or `wire`.
    Allowlist {
        package: "orca-control",
        dependencies: &[
            "orca-cluster",
            "orca-compose",
            "orca-config",
            "orca-diagnose",
            "orca-files",
            "orca-logs",
            "orca-model",
            "orca-outbound",
            "orca-rules",
            "orca-source",
            "orca-task",
            "orca-transfer",
            "orca-wire",
        ],
        dev_dependencies: &["orca-tests"],
    },
    Allowlist {
        package: "orca-agent",
        dependencies: &[
            "orca-backup",
            "orca-cluster",
            "orca-dataplane",
            "orca-files",
            "orca-logs",
            "orca-model",
            "orca-outbound",
            "orca-rules",
            "orca-task",
            "orca-transfer",
            "orca-wasm",
            "orca-wire",
        ],
        dev_dependencies: &["orca-tests"],
    },
    // The client must build without the server: it may not depend on `agent`, `backup`, `control`, `dataplane` or `wasm`.
    Allowlist {
        package: "orca-client",
        dependencies: &[
            "orca-cluster",
            "orca-compose",
            "orca-config",
            "orca-diagnose",
            "orca-files",
            "orca-model",
            "orca-outbound",
            "orca-presentation",
            "orca-rules",
            "orca-source",
            "orca-task",
            "orca-transfer",
            "orca-tui",
            "orca-wire",
        ],
        dev_dependencies: &[],
    },
    Allowlist {
        package: "orca",
        dependencies: &[
            "orca-agent",
            "orca-backup",
            "orca-client",
            "orca-cluster",
            "orca-control",
            "orca-dataplane",
            "orca-diagnose",
            "orca-files",
            "orca-model",
            "orca-task",
            "orca-wasm",
            "orca-wire",
        ],
        dev_dependencies: &[],
    },
    Allowlist {
        package: "orca-tests",
        dependencies: &["orca-cluster", "orca-config", "orca-diagnose", "orca-model"],
        dev_dependencies: &["orca-test-bed", "orca-wire"],
    },
    Allowlist {
        package: "orca-bench",
        dependencies: &[],
        dev_dependencies: &[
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
    Allowlist {
        package: "orca-fuzz",
        dependencies: &[
            "orca-compose",
            "orca-config",
            "orca-dataplane",
            "orca-ebpf",
            "orca-model",
            "orca-rules",
            "orca-wire",
        ],
        dev_dependencies: &[],
    },
    Allowlist { package: "orca-test-app", dependencies: &[], dev_dependencies: &[] },
    Allowlist { package: "orca-test-bed", dependencies: &[], dev_dependencies: &[] },
    Allowlist { package: "xtask", dependencies: &["orca-test-bed"], dev_dependencies: &[] },
    Allowlist { package: "xtask-launcher", dependencies: &[], dev_dependencies: &[] },
];

/// Reports each crate that has no allowlist, and each dependency between our crates that its allowlist lacks.
pub fn check(root: &Path) -> Result<Vec<Finding>> {
    let mut command = cargo(root, &["metadata", "--no-deps", "--format-version", "1"]);
    let output = command.stderr(Stdio::inherit()).output().context("cannot run cargo")?;
    ensure!(output.status.success(), "cargo metadata failed");
    let metadata: Value = serde_json::from_slice(&output.stdout).context("cargo metadata printed no JSON")?;
    let packages = metadata["packages"].as_array().context("cargo metadata lists no packages")?;
    let workspace_crates: Vec<&str> = packages.iter().filter_map(|package| package["name"].as_str()).collect();

    let mut findings = Vec::new();
    for package in packages {
        let name = package["name"].as_str().context("a package has a name")?;
        let manifest = package["manifest_path"].as_str().context("a package has a manifest")?;
        let finding = |message| Finding {
            file: Path::new(manifest).strip_prefix(root).unwrap_or(Path::new(manifest)).to_owned(),
            line: 0,
            message,
        };
        let Some(allowlist) = ALLOWLISTS.iter().find(|allowlist| allowlist.package == name) else {
            findings.push(finding(format!("`{name}` is not in the list of xtask/src/tidy/edges.rs")));
            continue;
        };
        for dependency in package["dependencies"].as_array().into_iter().flatten() {
            let dependency_name = dependency["name"].as_str().unwrap_or_default();
            if !workspace_crates.contains(&dependency_name) {
                continue;
            }

            let in_tests = dependency["kind"] == "dev";
            let is_allowed = allowlist.dependencies.contains(&dependency_name)
                || (in_tests && allowlist.dev_dependencies.contains(&dependency_name));
            if is_allowed {
                continue;
            }

            let subject_prefix = if in_tests { "the tests of " } else { "" };
            findings.push(finding(format!(
                "{subject_prefix}`{name}` may not depend on `{dependency_name}`; a new edge changes the design \
                 (ARCHITECTURE.md, xtask/src/tidy/edges.rs)"
            )));
        }
    }
    Ok(findings)
}
