//! Runs linters and type checkers on the shell, Python and Node.js scripts, and on the pages of `orca web`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;

use crate::cargo::run;
use crate::packages::ensure_package;
use crate::tidy;

/// Scripts that predate these checks.
const EXEMPT: [&str; 11] = [
    "bench/backup.sh",
    "bench/direct.sh",
    "bench/figures.sh",
    "bench/forward.sh",
    "bench/kitchen.sh",
    "bench/mesh.sh",
    "bench/module.sh",
    "crates/compose/tests/fixtures/invoices/add-clerk.sh",
    "install.sh",
    "tests/bed/src/machine.sh",
    "tests/programs/clients",
];

/// The extension of the files, a program from the Debian package of the same name, and its options.
const CHECKS: [(&str, &str, &[&str]); 3] = [
    ("sh", "shellcheck", &[]),
    ("py", "flake8", &["--max-line-length=120"]),
    ("py", "mypy", &["--strict", "--ignore-missing-imports", "--no-site-packages", "--cache-dir=target/mypy"]),
];

/// The npm project with the pages of `orca web`.
const WEB: &str = "client/web";
/// The npm project with the libraries that the scripts in `tests/long/lifecycle` import.
const NODE_LIBRARIES: &str = "tests/programs/source/node";
/// The npm project with the application of `cargo xtask long wasm`.
const WASM_APPLICATION: &str = "tests/long/wasm";

pub fn check_scripts(root: &Path) -> Result<()> {
    let mut files = tidy::files(root)?;
    files.retain(|file| !EXEMPT.iter().any(|exempt| file.starts_with(exempt)));
    for (extension, program, options) in CHECKS {
        let files: Vec<&PathBuf> =
            files.iter().filter(|file| file.extension().is_some_and(|actual| actual == extension)).collect();
        if !files.is_empty() {
            ensure_package(program, program)?;
            run(Command::new(program).current_dir(root).args(options).args(files))?;
        }
    }

    ensure_web_tools(root)?;
    let web = root.join(WEB);
    ["lint", "typecheck"].into_iter().try_for_each(|script| npm(&web, &["run", "--silent", script]))?;

    ensure_packages(&root.join(NODE_LIBRARIES))?;
    npm(&web, &["run", "--silent", "typecheck", "--", "--project", "../../tests/long/lifecycle"])?;

    let application = root.join(WASM_APPLICATION);
    ensure_packages(&application)?;
    npm(&web, &["run", "--silent", "typecheck", "--", "--project", "../../tests/long/wasm"])?;
    let mut eslint = Command::new(std::path::absolute(web.join("node_modules/.bin/eslint"))?);
    run(eslint.current_dir(application).args([
        "--max-warnings",
        "0",
        "--config",
        "../../../client/web/eslint.config.js",
        ".",
    ]))
}

/// Installs ESLint, TypeScript and Playwright.
pub fn ensure_web_tools(root: &Path) -> Result<()> {
    ensure_packages(&root.join(WEB))
}

/// Installs the packages of an npm project, unless they were installed after the last change of the lock file.
fn ensure_packages(project: &Path) -> Result<()> {
    ensure_package("npm", "npm")?;
    let modified = |file: &str| fs::metadata(project.join(file)).and_then(|file| file.modified()).ok();
    if modified("node_modules/.package-lock.json") > modified("package-lock.json") {
        return Ok(());
    }
    npm(project, &["ci", "--ignore-scripts", "--no-audit", "--no-fund"])
}

fn npm(project: &Path, arguments: &[&str]) -> Result<()> {
    run(Command::new("npm").current_dir(project).args(arguments))
}
