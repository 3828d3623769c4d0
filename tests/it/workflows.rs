//! Pushes to a repository with several projects on three systemd machines, while servers restart and crash. `cargo xtask
//! long workflows` runs this test.

#![expect(clippy::unwrap_used, reason = "a test that cannot continue fails")]

#[expect(dead_code, unused_imports, unused_macros, reason = "it is shared with the normal suite, which uses all of it")]
mod support;

use std::fs;
use std::net::TcpListener;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use orca_test_bed::Init;
use serde_json::{Value, json};

use crate::support::{Cluster, CommandOutput, RunningCommand, serve_git, signature, wait_for};

const SECRET: &str = "the repository signs with this";
const BUILD_TIMEOUT: Duration = Duration::from_secs(180);
const IMAGE: &str = "orca-test/busybox:1";
/// The cause of the broken build, which is followed by more lines than an error includes.
const CAUSE: &str = "missing-library";
const RESTART: &str = "systemctl restart orca";
/// The unit starts Orca again.
const CRASH: &str = "systemctl kill --signal=KILL orca";

struct Repository {
    machines: Cluster,
    directory: PathBuf,
    /// The URL of the Git host.
    host: String,
    webhook_path: String,
}

#[test]
fn a_push_reports_each_project_and_survives_the_loss_of_its_leader_and_its_builder() {
    let repository = Repository::create();
    for project in ["good", "broken", "unchanged"] {
        repository.write_project(project, "first", "true");
    }
    repository.watch(&repository.push()).wait().assert_success();

    let mut builder = 0;
    for (round, (fault, hits_leader)) in [(RESTART, true), (CRASH, true), (RESTART, false)].into_iter().enumerate() {
        // A service keeps its builder.
        if !hits_leader && repository.leader() == builder {
            repository.change_leader();
        }

        let version = format!("version-{round}");
        // The build continues when the Git host has a repository with the name of the version.
        let gate = format!("{}/{version}.git/info/refs?service=git-upload-pack", repository.host);
        let wait = format!("echo waiting-$((1+1)); until wget -qO/dev/null '{gate}' 2>&-; do usleep 200000; done");
        repository.write_project("good", &version, &wait);
        repository.write_project("broken", &version, &format!("echo {CAUSE}-$((1+1)); seq 40; exit 1"));
        let deploys_before = repository.deploy_count("good");

        let commit = repository.push();
        let watching = repository.watch(&commit);
        builder = repository.wait_for_build(&commit);
        let machine = if hits_leader { repository.leader() } else { builder };
        eprintln!("=== {fault} on n{machine}, while n{builder} builds");
        repository.machines.shell(machine, fault);
        repository.git(&["init", "--quiet", "--bare", &format!("{version}.git")]);

        let followed = watching.wait();
        eprintln!("{followed}");
        assert_results(&followed);
        assert_eq!(repository.deploy_count("good"), deploys_before + 1);
        assert_eq!((repository.served("good"), repository.served("broken")), (version, "first".to_owned()));
        repository.machines.wait_for_voters(machine, 3);
    }

    // The next leader fetches the output from the one that has deployed the push.
    repository.change_leader();
    assert_results(&repository.machines.orca_on_host(&["webhooks", "watch"], ""));
    assert_eq!(repository.deploy_count("unchanged"), 1);
}

#[track_caller]
fn assert_results(output: &CommandOutput) {
    assert_eq!(output.code, 1, "{output}");
    for line in ["good: deployed good/web", "broken: the build of broken/web failed", "unchanged: nothing to change"] {
        assert!(output.stdout.contains(line), "{output}");
    }
    assert!(output.stderr.contains(&format!("{CAUSE}-2")), "{output}");
}

impl Repository {
    fn create() -> Repository {
        let machines = Cluster::create_machines(3, Init::Systemd);
        machines.load_images(&[IMAGE]);
        (1..=3).for_each(|machine| machines.install(machine, &[]));
        machines.wait_for_voters(1, 3);

        let address = machines.testbed().host();
        let listener = TcpListener::bind((address, 0)).unwrap();
        let host = format!("http://{}", listener.local_addr().unwrap());
        let directory = machines.directory().join("git");
        fs::create_dir_all(&directory).unwrap();
        serve_git(listener, directory.clone(), |_, _, _, _| 404);

        machines.write(1, "/root/cluster.toml", format!("[gitops]\nallow_hosts = ['{address}']\n"));
        machines.orca(1, &["deploy", "-y", "-f", "/root/cluster.toml"]).assert_success();
        let add = ["webhooks", "add", &format!("{host}/infra.git"), "--infra", "--own-secret", "--json"];
        let id = machines.orca_on_host(&add, SECRET).assert_success().json()["id"].as_str().unwrap().to_owned();

        let webhook_path = format!("/api/v1/webhooks/{id}/deliveries");
        let repository = Repository { machines, directory, host, webhook_path };
        repository.git(&["init", "--quiet", "--bare", "infra.git"]);
        repository.git(&["init", "--quiet", "work"]);
        repository
    }

    fn git(&self, arguments: &[&str]) -> String {
        let mut command = Command::new("git");
        command.current_dir(&self.directory).env("GIT_CONFIG_GLOBAL", "/dev/null");
        command.args(["-c", "user.name=test", "-c", "user.email=test@example.com"]).args(arguments);
        RunningCommand::start(command, b"").wait().assert_success().stdout.trim().to_owned()
    }

    /// The service responds with `version`, and its build runs `step`.
    fn write_project(&self, project: &str, version: &str, step: &str) {
        let directory = self.directory.join("work/services").join(project);
        fs::create_dir_all(&directory).unwrap();
        let service =
            format!("[[service]]\nname = 'web'\nbuild = '.'\nport = 80\ndomain = '{project}.test'\ntls = 'off'\n");
        fs::write(directory.join("service.toml"), service).unwrap();
        let dockerfile = format!(
            "FROM {IMAGE}\nRUN mkdir -p /srv && echo {version} >/srv/index.html\nRUN {step}\nSTOPSIGNAL SIGKILL\n\
             CMD [\"httpd\", \"-f\", \"-h\", \"/srv\"]\n"
        );
        fs::write(directory.join("Dockerfile"), dockerfile).unwrap();
    }

    /// Commits and pushes all changes, and sends the delivery. Returns the commit.
    fn push(&self) -> String {
        self.git(&["-C", "work", "add", "."]);
        self.git(&["-C", "work", "commit", "--quiet", "--message", "Change the projects"]);
        self.git(&["-C", "work", "push", "--quiet", "../infra.git", "HEAD:refs/heads/main"]);
        let commit = self.git(&["-C", "work", "rev-parse", "HEAD"]);

        let body = json!({"ref": "refs/heads/main", "after": commit}).to_string();
        let header = format!("x-signature-256: {}", signature(SECRET, body.as_bytes()));
        let url = format!("https://{}{}", self.machines.machine(1).control_address(), self.webhook_path);
        // The cluster's own authority has issued the certificate.
        self.machines
            .run(1, &["curl", "--fail-with-body", "--insecure", "-H", &header, "--json", &body, &url])
            .assert_success();
        commit
    }

    fn watch(&self, commit: &str) -> RunningCommand {
        let mut command = self.machines.command_on_host();
        command.args(["webhooks", "watch", "--commit", commit]);
        RunningCommand::start(command, b"")
    }

    /// Waits until the build of `good` has reached its last step, and returns the machine that runs it.
    fn wait_for_build(&self, commit: &str) -> u8 {
        let watch = ["webhooks", "watch", "--commit", commit, "--timeout", "1s"];
        let (builder, _) = wait_for("the last step of the build", BUILD_TIMEOUT, || {
            let output = self.machines.orca_on_host(&watch, "");
            assert_eq!(output.code, 9, "{output}");
            let (_, after) = output.stderr.split_once("Building good/web on n")?;
            after.contains("waiting-2").then(|| after[..1].parse().unwrap())
        });
        builder
    }

    fn list(&self, command: &[&str], key: &str) -> Vec<Value> {
        self.machines.json_on_host(command)[key].as_array().unwrap().clone()
    }

    fn leader(&self) -> u8 {
        let nodes = self.list(&["nodes"], "nodes");
        nodes.iter().find(|node| node["leads"] == true).unwrap()["name"].as_str().unwrap()[1..].parse().unwrap()
    }

    fn change_leader(&self) {
        let leader = self.leader();
        self.machines.shell(leader, RESTART);
        self.machines.wait_for_voters(leader, 3);
        assert_ne!(self.leader(), leader);
    }

    fn deploy_count(&self, project: &str) -> usize {
        self.list(&["operation", "ls"], "operations").iter().filter(|operation| operation["project"] == project).count()
    }

    fn served(&self, project: &str) -> String {
        self.machines
            .shell(1, &format!("curl --silent --fail -H 'Host: {project}.test' http://localhost/"))
            .trim()
            .to_owned()
    }
}
