//! Everything a change must pass, cheapest first, with the time each part took.

use std::path::Path;
use std::time::Instant;

use anyhow::{Context as _, Result};

use crate::cargo::{cargo, run};
use crate::{ebpf, lint, test, tidy, wasm};

/// A part: its name, and what is run.
type Part = (&'static str, fn(&Path) -> Result<()>);

const PARTS: [Part; 7] = [
    ("format", |root| run(&mut cargo(root, &["fmt", "--all", "--check"]))),
    ("tidy", tidy::run),
    ("scripts", lint::scripts),
    ("lints", clippy),
    ("components", |root| wasm::verify(root).map(drop)),
    ("kernel programs", ebpf::check),
    ("tests", |root| test::all(root, &test::Arguments::default())),
];

pub fn all(root: &Path) -> Result<()> {
    let mut times = Vec::new();
    for (name, part) in PARTS {
        eprintln!("== {name}");
        let begun = Instant::now();
        part(root).with_context(|| format!("{name} failed; {}", again(name)))?;
        times.push(format!("{name} {:.0} s", begun.elapsed().as_secs_f64()));
    }
    eprintln!("all passed: {}", times.join(", "));
    Ok(())
}

fn clippy(root: &Path) -> Result<()> {
    // `--all-targets` leaves out the tests of `cargo xtask long`.
    ["--all-targets", "--test=upgrade"]
        .into_iter()
        .try_for_each(|targets| run(&mut cargo(root, &["clippy", "--workspace", targets, "--", "--deny", "warnings"])))
}

/// How to see it at a desk.
fn again(name: &str) -> &'static str {
    match name {
        "format" => "`cargo fmt --all` fixes it",
        "tidy" => "`cargo xtask tidy` shows it again",
        "scripts" => "`cargo xtask lint` shows it again",
        "lints" => "`cargo clippy --workspace --all-targets` shows it again",
        "components" => "`cargo xtask wasm build` builds them again",
        "kernel programs" => "`cargo xtask ebpf` builds them again",
        _ => "`cargo xtask test` runs them again",
    }
}
