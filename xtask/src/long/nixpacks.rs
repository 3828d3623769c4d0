//! Tests builds without a Dockerfile against the real `nixpacks` program.

use std::path::Path;
use std::{env, fs};

use anyhow::{Context as _, Result};

use crate::cargo::{cargo, run};
use crate::test::target;
use crate::{conda, image};

const VERSION: &str = "1.41.0";

pub fn test(root: &Path) -> Result<()> {
    image::build(root)?;

    // Neither Debian nor conda-forge has a package.
    let prefix = root.join(target(root)).join(format!("nixpacks-{VERSION}"));
    let program = prefix.join("bin/nixpacks");
    if !program.is_file() {
        run(cargo(root, &["install", "nixpacks", "--version", VERSION, "--locked", "--debug", "--root"]).arg(&prefix))?;
    }

    // Docker clients from version 23 cannot build without this plugin.
    let buildx = conda::program(&root.join(target(root)).join("docker-buildx"), "docker-buildx", "docker-buildx")?;
    let configuration = prefix.join("docker");
    let plugins = configuration.join("cli-plugins");
    fs::create_dir_all(&plugins).with_context(|| format!("cannot create {}", plugins.display()))?;
    fs::copy(buildx, plugins.join("docker-buildx")).context("cannot copy buildx")?;

    // For a Git checkout, the program runs as the user `nobody`, who may have no access to the repository.
    let public_directory = env::temp_dir().join(format!("orca-test-nixpacks-{}", std::process::id()));
    fs::create_dir(&public_directory).with_context(|| format!("cannot create {}", public_directory.display()))?;
    fs::copy(&program, public_directory.join("nixpacks")).context("cannot copy nixpacks")?;
    let inherited = env::var_os("PATH").unwrap_or_default();
    let path = env::join_paths(std::iter::once(public_directory.clone()).chain(env::split_paths(&inherited)))?;

    let mut test = cargo(root, &["test", "--workspace", "--test", "nixpacks"]);
    let result = run(test.env("PATH", path).env("DOCKER_CONFIG", configuration));
    fs::remove_dir_all(&public_directory).with_context(|| format!("cannot remove {}", public_directory.display()))?;
    result
}
