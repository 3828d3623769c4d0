//! `orca update` on machines with systemd, under load.

use std::fs::{self, File};
use std::io::{Cursor, Write as _};
use std::path::{Path, PathBuf};
use std::process::Command;

use minisign::KeyPair;
use orca_model::release::current_platform;
use orca_test_bed::Init;
use tempfile::TempDir;

use crate::support::{
    Cluster, CommandOutput, DiagnosisChecker, Load, Rates, RunningCommand, WAIT_TIMEOUT, container_toml, orca_binary,
    requires_machines, wait_for, wait_until,
};

const MACHINES: [u8; 4] = [1, 2, 3, 4];
const INSTALLATION_RECORD: &str = "/var/lib/orca-update/installation.json";
const VERSION: &str = env!("CARGO_PKG_VERSION");
/// The installed binary is a mount point, which cannot be replaced by a rename.
const MAKE_REPLACEABLE: &str = "cp /usr/local/bin/orca /opt/orca; umount /usr/local/bin/orca; \
                                mv /opt/orca /usr/local/bin/orca";
/// A drop-in that fails the reload after the binary marked `BAD` has taken over.
const REJECT_BAD: &str = "[Service]\nExecReload=/bin/sh -c '! tail -c 3 /usr/local/bin/orca | grep -q BAD'\n";

struct Publisher {
    directory: TempDir,
    keys: KeyPair,
}

/// A release directory, and the SHA-256 of its binary.
struct Release {
    path: String,
    binary_sha256: String,
}

impl Publisher {
    fn new() -> Publisher {
        let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
        Publisher { directory, keys: KeyPair::generate_unencrypted_keypair().unwrap() }
    }

    /// Publishes the binary under test with a suffix appended, which changes its checksum and nothing else.
    fn repackage(&self, suffix: &str) -> Release {
        self.publish(suffix, |binary| {
            run(Command::new("strip").arg("-o").arg(binary).arg(orca_binary()));
            File::options().append(true).open(binary).unwrap().write_all(suffix.as_bytes()).unwrap();
        })
    }

    fn publish(&self, name: &str, write_binary: impl FnOnce(&Path)) -> Release {
        let directory = self.directory.path().join(name);
        let target = current_platform();
        let content = format!("orca-{VERSION}-{target}");
        let binary = directory.join(&content).join("orca");
        let file = format!("{content}.tar.gz");
        fs::create_dir_all(directory.join(&content)).unwrap();
        write_binary(&binary);
        run(Command::new("tar").current_dir(&directory).args(["-I", "gzip -1", "-cf", &file, &content]));

        let index = format!("orca-releases 1\n{VERSION} {target} {} {file}\n", sha256(&directory.join(&file)));
        let signature = minisign::sign(Some(&self.keys.pk), &self.keys.sk, Cursor::new(&index), None, None).unwrap();
        fs::write(directory.join("releases.txt.minisig"), signature.into_string()).unwrap();
        fs::write(directory.join("releases.txt"), index).unwrap();
        Release { path: directory.display().to_string(), binary_sha256: sha256(&binary) }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }
}

#[track_caller]
fn run(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

fn sha256(file: &Path) -> String {
    run(Command::new("sha256sum").arg(file))[..64].to_owned()
}

#[track_caller]
fn shell(cluster: &Cluster, machine: u8, script: &str) -> String {
    cluster.run(machine, &["sh", "-ec", script]).assert_success().stdout
}

fn leader(cluster: &Cluster) -> u8 {
    let (leader, _) = wait_for("a leader", WAIT_TIMEOUT, || {
        let listing = cluster.json_on_host(&["nodes"]);
        let node = listing["nodes"].as_array()?.iter().find(|node| node["leads"] == true)?;
        node["name"].as_str()?[1..].parse::<u8>().ok()
    });
    leader
}

/// Every machine runs this binary, has it installed, and has no files of an update left.
#[track_caller]
fn assert_installed(cluster: &Cluster, binary: &str) {
    let script = "sha256sum /usr/local/bin/orca /proc/$(systemctl show --value --property=MainPID orca)/exe; \
                  test ! -e /usr/local/bin/orca.previous; test ! -e /etc/systemd/system/orca-update.service";
    for machine in MACHINES {
        let sums = shell(cluster, machine, script);
        assert_eq!(sums.matches(binary).count(), 2, "machine {machine}: {sums}");
    }
}

fn nodes_with_step(output: &CommandOutput, step: &str) -> Vec<String> {
    let lines = output.json_lines();
    lines.iter().filter(|line| line["step"] == step).map(|line| line["node"].as_str().unwrap().to_owned()).collect()
}

/// Whether the update record of a machine shows that the new binary has taken over.
fn runs_new_binary(cluster: &Cluster, machine: u8) -> bool {
    cluster.run(machine, &["grep", "-qE", "trial|confirmed", INSTALLATION_RECORD]).code == 0
}

fn update_command(cluster: &Cluster, publisher: &Publisher, token: &str) -> Command {
    let mut command = Command::new(orca_binary());
    command.env("ORCA_CONTEXT", publisher.path("contexts.toml"));
    command.env("ORCA_ADDRESS", cluster.machine(1).control_address()).env("ORCA_TOKEN", token.trim());
    command.args(["update", "-y"]);
    command
}

/// Starts `orca update` on the host. `snapshot` is the file name for the snapshot that it saves first.
fn start_update(
    cluster: &Cluster,
    publisher: &Publisher,
    token: &str,
    release: &Release,
    snapshot: &str,
) -> RunningCommand {
    let mut command = update_command(cluster, publisher, token);
    command.args(["--json", "--from", &release.path, "--snapshot"]).arg(publisher.path(snapshot));
    RunningCommand::start(command, b"")
}

#[test]
fn an_update_and_its_rollback_fail_no_request() {
    requires_machines!();
    let cluster = Cluster::create_machines(4, Init::Systemd);
    for machine in MACHINES {
        shell(&cluster, machine, MAKE_REPLACEABLE);
    }
    for machine in [1, 2, 3] {
        cluster.install(machine, &[]);
    }

    let join = cluster.orca(1, &["token", "create", "--join", "--json"]).assert_success().json();
    let address = cluster.machine(1).control_address();
    let join_token = join["token"].as_str().unwrap();
    cluster.orca(4, &["install-service", "--agent", "--leader", &address, "--token", join_token]).assert_success();
    shell(&cluster, 4, "systemctl start orca-agent");
    wait_until("the agent", WAIT_TIMEOUT, || cluster.json_on_host(&["nodes"])["nodes"][3]["condition"] == "alive");
    cluster.wait_for_voters(1, 3);
    cluster.deploy(1, &container_toml("web", "1", "replicas = 4")).assert_success();

    let publisher = Publisher::new();
    let good = publisher.repackage("GOOD");
    let bad = publisher.repackage("BAD");
    let crashing = publisher.publish("crashing", |binary| {
        fs::write(binary, format!("#!/bin/sh\n[ \"$1\" = --version ] && echo orca {VERSION}\n")).unwrap();
    });

    let token = cluster.orca(1, &["--quiet", "token", "create", "laptop", "--role", "admin"]).assert_success().stdout;
    let start = |release: &Release, snapshot: &str| start_update(&cluster, &publisher, &token, release, snapshot);

    // The nodes do not trust the publisher yet.
    start(&crashing, "untrusted")
        .wait()
        .assert_exit_code(1)
        .assert_stderr_contains(&["not signed by a key that this node trusts"]);
    for machine in MACHINES {
        cluster.write(machine, "/etc/orca/release.pub", publisher.keys.pk.to_base64());
    }
    let loads = MACHINES.map(|machine| {
        Load::start(
            cluster.target(machine, "web"),
            Rates { keep_alive_rps: 5, new_connection_rps: 5, ..Rates::http_only() },
        )
    });

    // A good release, with a second command and a leader change during the update.
    let running = start(&good, "before");
    wait_until("the first node", WAIT_TIMEOUT * 4, || running.stdout().contains("staged"));
    start(&good, "concurrent").wait().assert_stderr_contains(&["another `orca update` is in progress"]);
    wait_until("the new binary on a server", WAIT_TIMEOUT * 5, || {
        [1, 2, 3].into_iter().any(|machine| runs_new_binary(&cluster, machine))
    });
    let first_leader = leader(&cluster);
    shell(&cluster, first_leader, "systemctl reload orca");
    assert_ne!(leader(&cluster), first_leader);

    let updated = running.wait().assert_success();
    let order = nodes_with_step(&updated, "healthy");
    assert_eq!((order.len(), &order[0]), (4, &cluster.machine(4).name()), "{updated}");
    assert!(publisher.path("before").is_file());
    assert_installed(&cluster, &good.binary_sha256);

    // A binary that exits immediately.
    let failed = start(&crashing, "before-crashing").wait();
    assert!(failed.code != 0 && failed.stderr.contains("the new binary failed to take over"), "{failed}");
    assert_installed(&cluster, &good.binary_sha256);

    // A release that fails on the servers, after the agent was updated.
    for machine in [1, 2, 3] {
        cluster.write(machine, "/etc/systemd/system/orca.service.d/reject.conf", REJECT_BAD);
        shell(&cluster, machine, "systemctl daemon-reload");
    }
    let failed = start(&bad, "before-bad").wait();
    assert!(failed.code != 0 && failed.stderr.contains("all nodes run their previous binary"), "{failed}");
    assert_eq!(nodes_with_step(&failed, "reverting"), [cluster.machine(4).name()], "{failed}");
    assert_installed(&cluster, &good.binary_sha256);

    for load in loads {
        load.wait_for_responses(10);
        let tally = load.stop();
        assert_eq!(tally.failure_count(), 0, "{tally}");
    }

    let completed = format!("update to Orca {VERSION} completed");
    cluster
        .orca(1, &["events", "--json"])
        .assert_success()
        .assert_stdout_contains(&[&completed, "update of Orca failed"]);
    let mut diagnosis = DiagnosisChecker::default();
    diagnosis.check_healthy(&cluster, "after the rollback", &[1, 2, 3]);
    diagnosis.finish(&[]);
    shell(&cluster, 4, "test -d /var/lib/orca-update; orca uninstall; test ! -e /var/lib/orca-update");
}

/// Runs a command while machine 1 delays its update requests for longer than their timeout.
fn run_with_slow_node(cluster: &Cluster, start: impl FnOnce() -> RunningCommand) -> CommandOutput {
    const STORE: &str = "/var/lib/orca-update";

    shell(cluster, 1, &format!("mkdir -p {STORE}; systemd-run --collect --unit=lock flock {STORE} sleep infinity"));
    wait_until("the lock", WAIT_TIMEOUT, || cluster.run(1, &["flock", "--nonblock", STORE, "true"]).code != 0);

    let running = start();
    // One of the requests may renew the lease. Of the others, the second is sent after the first has timed out.
    wait_until("three blocked requests", WAIT_TIMEOUT * 2, || {
        shell(cluster, 1, "cat /proc/locks").matches("-> FLOCK").count() >= 3
    });
    shell(cluster, 1, "systemctl stop lock");
    running.wait()
}

#[test]
fn an_update_and_a_rollback_wait_for_a_slow_node() {
    requires_machines!();
    let cluster = Cluster::create_machines(1, Init::Systemd);
    shell(&cluster, 1, MAKE_REPLACEABLE);
    cluster.install(1, &[]);
    let token = cluster.orca(1, &["--quiet", "token", "create", "laptop", "--role", "admin"]).assert_success().stdout;
    let publisher = Publisher::new();
    let release = publisher.publish("untrusted", |binary| fs::write(binary, "#!/bin/sh\n").unwrap());

    // The signature is checked after the lease has been acquired.
    run_with_slow_node(&cluster, || start_update(&cluster, &publisher, &token, &release, "snapshot"))
        .assert_stderr_contains(&["not signed by a key that this node trusts"]);

    let mut rollback = update_command(&cluster, &publisher, &token);
    rollback.arg("--rollback");
    let output = run_with_slow_node(&cluster, || RunningCommand::start(rollback, b""));
    assert!(output.stderr.contains("no unfinished update") && !output.stderr.contains("is skipped"), "{output}");
}
