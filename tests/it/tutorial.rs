//! Types the commands of the tutorial and of the guides into a terminal, and compares their output with the pages. `cargo
//! xtask long tutorial` runs this test.
//!
//! The tutorial creates a cluster of three systemd machines, and each guide starts on that cluster without any project.
//! Every command must succeed, unless the page shows its exit code next.

#![expect(clippy::unwrap_used, reason = "a test that cannot continue fails")]

#[expect(dead_code, unused_imports, unused_macros, reason = "it is shared with the normal suite, which uses all of it")]
mod support;

#[path = "tutorial/git_host.rs"]
mod git_host;
#[path = "tutorial/machines.rs"]
mod machines;
#[path = "tutorial/output.rs"]
mod output;
#[path = "tutorial/page.rs"]
mod page;
#[path = "tutorial/shell.rs"]
mod shell;
#[expect(dead_code, reason = "it is shared with the tests of `orca node add`, which use all of it")]
#[path = "source/workstation.rs"]
mod workstation;

use std::fs;
use std::path::Path;

use orca_test_bed::Init;

use crate::git_host::GitHost;
use crate::page::{Step, TUTORIAL};
use crate::shell::Shell;
use crate::support::Cluster;

const PAGE_DOMAIN: &str = "example.com";
/// Public DNS has no names in this domain.
const TEST_DOMAIN: &str = "example.test";
/// These commands return the cluster to its state at the end of the tutorial.
const RESET: [&str; 2] = [
    "orca ls --json | jq -r '.projects[].name' | xargs -rn1 orca down --yes --volumes",
    "orca deploy --yes -f ~/guestbook/cluster.toml",
];

#[test]
fn the_commands_of_the_manual_print_the_output_that_it_shows() {
    let selection = std::env::var("ORCA_TEST_GUIDES").unwrap_or_default();
    let mut guides = page::guides();
    guides.retain(|path| selection.split(',').any(|name| path.contains(name)));
    assert!(!guides.is_empty(), "no guide with commands matches `{selection}`");

    let machines = Cluster::create_machines(machines::COUNT, Init::Systemd);
    machines::prepare_servers(&machines);
    let _mirror = machines::start_mirror(&machines);
    let ca = machines::start_ca(&machines);
    let home = machines::prepare_workstation(&machines, &ca).home;
    let git_host = GitHost::start(machines.testbed().host(), &home);

    let mut failures = run_page(TUTORIAL, &home, &ca.directory(), &git_host);
    for guide in guides {
        failures.extend(run_page(&guide, &home, &ca.directory(), &git_host));

        let shell = Shell::open(&home);
        for command in RESET {
            let (code, output) = shell.run(command);
            assert_eq!(code, 0, "`{command}` failed after {guide}: {output:#?}\n\n{}", failures.join("\n\n"));
        }
    }
    assert!(failures.is_empty(), "the manual is out of date\n\n{}", failures.join("\n\n"));
}

/// Runs the steps of a page until a command fails, and describes each result that the page does not show.
fn run_page(path: &str, home: &Path, acme_directory: &str, git_host: &GitHost) -> Vec<String> {
    eprintln!("== {path}");
    let ca_option = format!("--acme-directory {acme_directory} ");
    let text = page::read(path)
        .replace(git_host::PAGE_URL, &git_host.url)
        .replace("[\"git.example.com\"]", &format!("[\"{}\"]", git_host.address))
        .replace(PAGE_DOMAIN, TEST_DOMAIN)
        .replace("--acme-email", &format!("{ca_option}--acme-email"))
        .replace("\nacme_email", &format!("\nacme_directory = \"{acme_directory}\"\nacme_email"));
    let steps = page::steps(&text);

    let shell = Shell::open(home);
    let mut failures = Vec::new();
    for (index, step) in steps.iter().enumerate() {
        let (command, shown) = match step {
            Step::Run { command, output } => (command, output),
            Step::WriteFile { name, content } => {
                let file = shell.directory().join(name);
                fs::create_dir_all(file.parent().unwrap()).unwrap();
                fs::write(file, content).unwrap();
                continue;
            }
        };

        let (code, actual) = shell.run(command);
        git_host.configure_webhook(&actual);
        let actual = Vec::from_iter(actual.iter().map(|line| line.replace(home.to_str().unwrap(), "~")));
        let session = format!("$ {command}\n{}", actual.join("\n"));
        let session = session.trim_end().replace(TEST_DOMAIN, PAGE_DOMAIN).replace(&ca_option, "");
        eprintln!("{session}");

        let shows_code = matches!(steps.get(index + 1), Some(Step::Run { command, .. }) if command == "echo $?");
        if code != 0 && !shows_code {
            failures.push(format!("{path}: a command exited with {code}\n```console\n{session}\n```"));
            break;
        }
        if let Some(line) = output::first_difference(shown, &actual) {
            failures.push(format!("{path}: the output differs at: {line}\n```console\n{session}\n```"));
        }
    }
    failures
}
