//! The packages of the workspace and their dependencies, as reported by `cargo metadata`.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use serde_json::Value;

use crate::cargo::cargo;
use crate::process::run_for_text;

/// The platforms that Orca is released for. Dependencies of other platforms are never compiled.
const PLATFORMS: [&str; 2] = ["x86_64-unknown-linux-gnu", "aarch64-unknown-linux-gnu"];

/// A workspace member or one of its direct or indirect dependencies.
#[derive(Debug, Default)]
pub struct Package {
    pub id: String,
    pub name: String,
    pub version: String,
    pub authors: Vec<String>,
    /// An SPDX expression.
    pub licence: Option<String>,
    /// The registry or Git repository; `None` for a package in this repository.
    pub source: Option<String>,
    pub directory: PathBuf,
    /// The root files of its library and binaries.
    pub crate_roots: Vec<PathBuf>,
    /// Whether `cargo test` runs any of its targets.
    pub has_test_target: bool,
    /// The ids of its dependencies, without development and build dependencies.
    pub dependencies: Vec<String>,
}

/// Lists all packages. All features are enabled, because the eBPF programs and their dependencies are behind one.
pub fn packages(root: &Path) -> Result<Vec<Package>> {
    let mut command = cargo(root, &["metadata", "--format-version", "1", "--locked", "--all-features"]);
    command.args(PLATFORMS.iter().flat_map(|platform| ["--filter-platform", platform]));
    parse(&run_for_text(&mut command)?).context("cannot parse the output of `cargo metadata`")
}

/// The direct and indirect dependencies of a workspace member, and the member itself.
pub fn dependency_closure<'a>(packages: &'a [Package], member: &str) -> Vec<&'a Package> {
    let mut pending: Vec<&Package> =
        packages.iter().filter(|package| package.source.is_none() && package.name == member).collect();
    let mut visited = BTreeSet::new();
    while let Some(package) = pending.pop() {
        if visited.insert(&package.id) {
            pending.extend(packages.iter().filter(|other| package.dependencies.contains(&other.id)));
        }
    }
    packages.iter().filter(|package| visited.contains(&package.id)).collect()
}

fn parse(json: &str) -> Result<Vec<Package>> {
    let metadata: Value = serde_json::from_str(json)?;
    let nodes = metadata["resolve"]["nodes"].as_array().context("the dependency graph is missing")?;

    let mut packages = Vec::new();
    for package in metadata["packages"].as_array().context("the package list is missing")? {
        let required = |key: &str| text(&package[key]).with_context(|| format!("a package has no `{key}`"));
        let targets = items(&package["targets"]).filter(|target| items(&target["kind"]).any(is_library_or_binary));
        let edges = nodes.iter().filter(|node| node["id"] == package["id"]).flat_map(|node| items(&node["deps"]));
        let normal_edges = edges.filter(|edge| items(&edge["dep_kinds"]).any(|kind| kind["kind"].is_null()));

        let mut directory = PathBuf::from(required("manifest_path")?);
        directory.pop();
        packages.push(Package {
            id: required("id")?,
            name: required("name")?,
            version: required("version")?,
            authors: items(&package["authors"]).filter_map(text).collect(),
            licence: text(&package["license"]),
            source: text(&package["source"]),
            directory,
            crate_roots: targets.filter_map(|target| text(&target["src_path"])).map(PathBuf::from).collect(),
            has_test_target: items(&package["targets"]).any(|target| target["test"] == true),
            dependencies: normal_edges.filter_map(|edge| text(&edge["pkg"])).collect(),
        });
    }
    Ok(packages)
}

fn is_library_or_binary(kind: &Value) -> bool {
    ["lib", "rlib", "cdylib", "proc-macro", "bin"].iter().any(|name| kind == name)
}

fn items(array: &Value) -> impl Iterator<Item = &Value> {
    array.as_array().into_iter().flatten()
}

fn text(value: &Value) -> Option<String> {
    value.as_str().map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_closure_has_indirect_dependencies_but_no_development_dependencies() {
        let package = |name| json!({"id": name, "name": name, "version": "1.0.0", "manifest_path": "/p/Cargo.toml"});
        let edge = |to, kind: Option<&str>| json!({"pkg": to, "dep_kinds": [{"kind": kind}]});
        let metadata = json!({
            "packages": (["app", "direct", "indirect", "mock", "unrelated"].map(package)),
            "resolve": {"nodes": [
                {"id": "app", "deps": [edge("direct", None), edge("mock", Some("dev"))]},
                {"id": "direct", "deps": [edge("indirect", None)]},
            ]},
        });
        let packages = parse(&metadata.to_string()).unwrap();
        let names: Vec<&str> =
            dependency_closure(&packages, "app").iter().map(|package| package.name.as_str()).collect();
        assert_eq!(names, ["app", "direct", "indirect"]);
    }
}
