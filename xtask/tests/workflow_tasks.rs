//! The nightly workflow names its tasks in a list, so a renamed task or option would otherwise fail only at night.

use std::process::Command;

const NIGHTLY_WORKFLOW: &str = include_str!("../../.github/workflows/nightly.yml");

#[test]
fn every_task_of_the_nightly_workflow_exists() {
    let (_, matrix) = NIGHTLY_WORKFLOW.split_once("task:\n").expect("the workflow has a matrix of tasks");
    let tasks: Vec<&str> = matrix.lines().map_while(|line| line.trim_start().strip_prefix("- ")).collect();
    assert!(!tasks.is_empty());

    for task in tasks {
        let task = task.replace("${{ github.run_number }}", "1");
        let mut command = Command::new(env!("CARGO_BIN_EXE_xtask"));
        let output = command.args(task.split(' ')).arg("--help").output().expect("xtask has been built");
        assert!(output.status.success(), "`cargo xtask {task}`: {}", String::from_utf8_lossy(&output.stderr));
    }
}
