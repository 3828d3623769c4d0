//! Tests full disks, a lack of memory and wrong clocks on systemd machines, with
//! `tests/long/year/disks-memory-clocks.sh`.

use std::path::Path;

use anyhow::Result;

use super::script::Scripts;
use crate::cluster::run_script;
use crate::packages::ensure_package;

pub fn test(root: &Path, seed: u32, only: &str) -> Result<()> {
    let scripts = Scripts::prepare(root, "long-year")?;
    for (program, package) in [
        ("docker-registry", "docker-registry"),
        ("faketime", "faketime"),
        ("jq", "jq"),
        ("mkfs.ext4", "e2fsprogs"),
        ("psql", "postgresql-client"),
    ] {
        ensure_package(program, package)?;
    }

    run_script(
        root,
        scripts.command("tests/long/year/disks-memory-clocks.sh").env("SEED", seed.to_string()).env("ONLY", only),
    )
}
