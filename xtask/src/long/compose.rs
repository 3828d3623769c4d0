//! Compares the Compose importer with `docker-compose config`, and measures it on a corpus of public projects.

use std::env;
use std::path::{Path, PathBuf};

use anyhow::Result;

use crate::cargo::{cargo, run};
use crate::conda;
use crate::test::{ORCA_BINARY_VARIABLE, target};

pub fn test(root: &Path, corpus: &[PathBuf]) -> Result<()> {
    if corpus.is_empty() {
        let mut test = cargo(root, &["test", "--workspace", "--test", "differential"]);
        return run(test.env("ORCA_TEST_COMPOSE", docker_compose(root)?));
    }

    let directories = corpus.iter().map(std::path::absolute).collect::<Result<Vec<_>, _>>()?;
    run(&mut cargo(root, &["build", "--workspace", "--bin", "orca", "--test", "compose_corpus"]))?;
    let mut test = cargo(root, &["test", "--workspace", "--test", "compose_corpus", "--", "--nocapture"]);
    test.env("ORCA_TEST_CORPUS", env::join_paths(directories)?);
    run(test.env(ORCA_BINARY_VARIABLE, target(root).join("debug/orca")))
}

/// Installs Compose from conda-forge. Debian's package is version 1, which has other rules.
fn docker_compose(root: &Path) -> Result<PathBuf> {
    conda::program(&root.join(target(root)).join("docker-compose"), "docker-compose", "docker-compose")
}
