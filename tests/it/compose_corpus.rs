//! Measures how many Compose files of a corpus pass `orca plan` unedited. `cargo xtask long compose` runs it. Nothing
//! is deployed.

#![expect(clippy::unwrap_used, reason = "a test that cannot continue fails")]

#[expect(dead_code, unused_imports, unused_macros, reason = "it is shared with the normal suite, which uses all of it")]
mod support;

use std::path::PathBuf;
use std::{env, fs};

use support::Node;

const COMPOSE_FILE_NAMES: [&str; 4] = ["compose.yaml", "compose.yml", "docker-compose.yaml", "docker-compose.yml"];
const PASSED_PERCENT_MIN: usize = 90;

#[test]
fn most_compose_files_pass_plan_unedited() {
    let corpus = env::var_os("ORCA_TEST_CORPUS").expect("ORCA_TEST_CORPUS lists the directories of the corpus");
    let mut pending: Vec<PathBuf> = env::split_paths(&corpus).collect();
    let mut files = Vec::new();
    while let Some(directory) = pending.pop() {
        for entry in fs::read_dir(directory).unwrap() {
            let entry = entry.unwrap();
            let kind = entry.file_type().unwrap();
            if kind.is_dir() {
                pending.push(entry.path());
            } else if kind.is_file() && COMPOSE_FILE_NAMES.iter().any(|name| entry.file_name() == *name) {
                files.push(entry.path());
            }
        }
    }
    files.sort();
    assert!(!files.is_empty(), "the corpus has no Compose files");

    let node = Node::start();
    let mut passed = 0;
    for file in &files {
        let plan = node.orca(&["plan", "-f", file.to_str().unwrap()]);
        if plan.code == 0 {
            passed += 1;
        } else {
            let reason = plan.stderr.lines().find(|line| line.starts_with("error")).unwrap_or_default();
            eprintln!("{}: {reason}", file.display());
        }
    }
    eprintln!("{passed} of {} files pass `orca plan`", files.len());
    assert!(passed * 100 >= files.len() * PASSED_PERCENT_MIN, "fewer than {PASSED_PERCENT_MIN} % pass");
}
