//! Tests components from the JavaScript and Python toolchains on two systemd machines, with PostgreSQL.

use std::path::Path;

use anyhow::Result;

use super::script::Scripts;
use crate::cargo::run;
use crate::cluster::run_script;
use crate::{conda, image};

const POSTGRES_MAJOR: &str = "18";
/// The oldest major version that jco supports. Debian 12 has version 18.
const NODE_PACKAGE: &str = "nodejs=20";

pub fn test(root: &Path) -> Result<()> {
    // An unoptimized build takes minutes to compile an interpreter.
    let mut scripts = Scripts::prepare_with(root, "long-wasm", || super::optimized_orca(root))?;
    let node = scripts.output.join("node");
    conda::program(&node, NODE_PACKAGE, "node")?;
    scripts.prepend_search_path(node.join("bin"))?;
    image::build_postgres_release(root, POSTGRES_MAJOR)?;

    let components = scripts.output.join("components");
    run(scripts.command("tests/long/wasm/build.sh").arg(&components))?;
    run_script(
        root,
        scripts.command("tests/long/wasm/cluster.sh").arg(&components).env("POSTGRES_MAJOR", POSTGRES_MAJOR),
    )
}
