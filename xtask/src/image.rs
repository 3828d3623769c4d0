//! Builds the container images for the tests and examples.

mod debian;

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result};

pub use self::debian::{build_proxy_peers, build_rabbitmq};
use crate::cargo::cargo;
use crate::directory::recreate_directory;
use crate::docker;
use crate::packages::ensure_package;
use crate::process::run_quietly;
use crate::tier::Tier;

/// Builds all images, including those that only the long tests and the examples use.
pub fn build(root: &Path) -> Result<()> {
    docker::ensure_engine()?;
    build_for_tier(root, Tier::Full)?;
    debian::build_ledger(root)?;
    build_catalog(root)
}

pub fn build_for_tier(root: &Path, tier: Tier) -> Result<()> {
    docker::ensure_engine_only()?;
    docker::build_app(root)?;
    debian::build(root, tier)
}

/// Builds `orca-test/postgres-conda:MAJOR`, which has the layout of the official image of that release.
pub fn build_postgres_release(root: &Path, major: &str) -> Result<()> {
    ensure_package("busybox", "busybox-static")?;
    run_quietly(Command::new(root.join("tests/programs/postgres/image.sh")).arg(major).arg(root.join("target/images")))
}

/// Builds `orca-test/lookup:1`: the test application, which must have been built, and two static programs that resolve
/// names with musl and with Go.
pub fn build_lookup(root: &Path) -> Result<()> {
    const TAG: &str = "orca-test/lookup:1";
    let app = root.join("target/images/app/orca-test-app");
    let sources = root.join("tests/programs/acceptance/lookup");
    let musl = sources.join("musl.c");
    let go = sources.join("main.go");
    let inputs = docker::hash_file(&app)? ^ docker::hash_file(&musl)? ^ docker::hash_file(&go)?;
    let changes = [docker::entry_point("/orca-test-app")];
    if docker::is_current(TAG, inputs, &changes) {
        return Ok(());
    }

    ensure_package("musl-gcc", "musl-tools")?;
    ensure_package("go", "golang-go")?;
    let files = root.join("target/images/lookup");
    recreate_directory(&files)?;

    fs::copy(&app, files.join("orca-test-app")).context("cannot copy orca-test-app")?;
    run_quietly(Command::new("musl-gcc").args(["-static", "-o"]).arg(files.join("lookup-musl")).arg(musl))?;
    let mut build = Command::new("go");
    run_quietly(build.env("CGO_ENABLED", "0").args(["build", "-o"]).arg(files.join("lookup-go")).arg(go))?;

    docker::import(&files, TAG, inputs, &changes)
}

/// Builds the image of the `catalog` service of `examples/shop`, which contains only one static binary.
fn build_catalog(root: &Path) -> Result<()> {
    let output = root.join("target/examples");
    let mut build = cargo(root, &["build", "--quiet", "--release", "--locked"]);
    build.arg("--manifest-path").arg(root.join("examples/shop/catalog/Cargo.toml")).arg("--target-dir").arg(&output);
    run_quietly(build.env("RUSTFLAGS", "-C target-feature=+crt-static"))?;

    let files = root.join("target/images/catalog");
    recreate_directory(&files)?;
    let program = files.join("catalog");
    fs::copy(output.join("release/catalog"), &program).context("cannot copy catalog")?;
    let changes = [docker::entry_point("/catalog"), "EXPOSE 8080".to_owned()];
    docker::import(&files, "orca-example/catalog:1", docker::hash_file(&program)?, &changes)
}
