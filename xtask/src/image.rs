//! Builds the container images for the tests and examples.

mod debian;

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result};

use crate::cargo::cargo;
use crate::docker;

pub fn build(root: &Path) -> Result<()> {
    docker::ensure_engine()?;
    docker::build_app(root)?;
    debian::build(root)?;
    build_catalog(root)
}

/// Builds `orca-test/lookup:1`: the test application, which must have been built, and two static programs that resolve
/// names with musl and with Go.
pub fn build_lookup(root: &Path) -> Result<()> {
    const TAG: &str = "orca-test/lookup:1";
    let (app, sources) = (root.join("target/images/app/orca-test-app"), root.join("tests/acceptance/lookup"));
    let (musl, go) = (sources.join("musl.c"), sources.join("main.go"));
    let inputs = docker::hash_of(&app)? ^ docker::hash_of(&musl)? ^ docker::hash_of(&go)?;
    let changes = [docker::entry_point("/orca-test-app")];
    if docker::is_current(TAG, inputs, &changes) {
        return Ok(());
    }
    docker::ensure_package("musl-gcc", "musl-tools")?;
    docker::ensure_package("go", "golang-go")?;
    let files = root.join("target/images/lookup");
    docker::renew(&files)?;
    fs::copy(&app, files.join("orca-test-app")).context("cannot copy orca-test-app")?;
    docker::run(Command::new("musl-gcc").args(["-static", "-o"]).arg(files.join("lookup-musl")).arg(musl))?;
    let mut build = Command::new("go");
    docker::run(build.env("CGO_ENABLED", "0").args(["build", "-o"]).arg(files.join("lookup-go")).arg(go))?;
    docker::import(&files, TAG, inputs, &changes)
}

/// Builds the image of the shop's own application, which contains only one static binary.
fn build_catalog(root: &Path) -> Result<()> {
    let built = root.join("target/examples");
    let mut build = cargo(root, &["build", "--quiet", "--release", "--locked"]);
    build.arg("--manifest-path").arg(root.join("examples/shop/catalog/Cargo.toml")).arg("--target-dir").arg(&built);
    docker::run(build.env("RUSTFLAGS", "-C target-feature=+crt-static"))?;

    let files = root.join("target/images/catalog");
    docker::renew(&files)?;
    let program = files.join("catalog");
    fs::copy(built.join("release/catalog"), &program).context("cannot copy catalog")?;
    let changes = [docker::entry_point("/catalog"), "EXPOSE 8080".to_owned()];
    docker::import(&files, "orca-example/catalog:1", docker::hash_of(&program)?, &changes)
}
