//! Runs the test targets that need a recent Docker, which is cached in the target directory.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};

use crate::cargo::{cargo, run};
use crate::directory::recreate_directory;
use crate::packages::ensure_machine_programs;
use crate::test::{ORCA_BINARY_VARIABLE, target};
use crate::{debian, docker, image};

/// Debian's stable releases have no Docker 28.
const UNSTABLE: &str = "sid";

pub fn test(root: &Path, name: &str, filter: &str) -> Result<()> {
    let output = std::path::absolute(root.join(target(root)))?;
    ensure_machine_programs()?;
    docker::ensure_engine()?;
    docker::build_app(root)?;
    if name == "network" {
        image::build_lookup(root)?;
    }

    let engine = unpack_docker(&output.join("long-network"))?;
    let orca = super::orca_under_test(root, name)?;

    let mut test = cargo(root, &["test", "--workspace", "--test", name, "--", "--nocapture", "--test-threads=1"]);
    run(test.arg(filter).env(ORCA_BINARY_VARIABLE, orca).env("ORCA_TEST_DOCKER_ROOT", engine))
}

/// Unpacks Docker, buildx and containerd from Debian unstable, without changing the host's package lists. They run with
/// the C library and the runc of Debian 12.
fn unpack_docker(cache: &Path) -> Result<PathBuf> {
    let unpacked = cache.join("docker");
    let work = cache.join("download");
    if unpacked.join("usr/libexec/docker/cli-plugins/docker-buildx").is_file() {
        return Ok(unpacked);
    }

    recreate_directory(&unpacked)?;
    let files = debian::unpack(UNSTABLE, &["docker.io", "containerd", "docker-cli", "docker-buildx"], &work)?;
    fs::rename(&files, &unpacked).with_context(|| format!("cannot create {}", unpacked.display()))?;
    fs::remove_dir_all(&work).with_context(|| format!("cannot remove {}", work.display()))?;
    Ok(unpacked)
}
