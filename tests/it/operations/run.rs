//! `orca run` with its client on one Raft follower and its container on the other.

use super::install::{Installation, json_array, machine_number};
use super::project::Project;
use crate::support::{Terminal, WAIT_TIMEOUT, orca_binary, shell_quote, wait_for, wait_until};

pub fn with_input(install: &Installation) {
    let [client, node] = install.followers();
    let project = Project::pinned(install, "import", node);
    let script = format!(
        "head -c 5000000 /dev/urandom >input; cat input | orca run -i {} -- cat >output; \
         wc -c <output; sha256sum <input; sha256sum <output",
        project.service
    );
    let stdout = install.cluster.shell(client, &script);
    let lines: Vec<&str> = stdout.lines().collect();
    assert!(matches!(lines[..], ["5000000", sent, received] if sent == received), "{stdout}");
}

pub fn with_terminal(install: &Installation) {
    let [client, node] = install.followers();
    let project = Project::pinned(install, "console", node);
    let terminal = Terminal::open(install.client(client));

    run_in_terminal(&terminal, &project, "cat");
    let (command_node, _) = wait_for("the node of the command", WAIT_TIMEOUT, || {
        let history = install.cluster.orca(1, &["job", "history", &project.service, "--json"]);
        let attempts = json_array(Some(history).filter(|output| output.code == 0)?.json().get("attempts")?);
        attempts.last()?.get("node").map(machine_number)
    });
    assert_eq!(command_node, node);

    terminal.run_line("typed-line");
    wait_until("the echo and the output", WAIT_TIMEOUT, || terminal.screen().matches("typed-line").count() >= 2);
    terminal.press_key("C-d");
    terminal.wait_for_text("cat ended with 0");

    run_in_terminal(&terminal, &project, "size");
    terminal.wait_for_text("100x30");
    terminal.wait_for_text("size ended with 0");
}

/// Enters an `orca run` command, followed by an `echo` of its exit code.
fn run_in_terminal(terminal: &Terminal, project: &Project<'_>, command: &str) {
    let orca = orca_binary();
    terminal.run_line(&format!(
        "{} run {} -- {command}; echo {command} ended with $?",
        shell_quote(orca),
        project.service
    ));
}
