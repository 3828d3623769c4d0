//! `install-service` and `uninstall` on machines with systemd.

use orca_test_bed::Init;

use crate::support::{Cluster, CommandOutput, WAIT_TIMEOUT, container_toml, request, requires_machines, wait_until};

/// Installs Orca as earlier versions did, with the user `orca` and the options that affect its files.
const EARLIER_INSTALLATION: &str = r#"
echo 'u orca - "Orca" /var/lib/orca' | systemd-sysusers -
install -d -m 700 -o orca -g orca /sys/fs/bpf/orca
install -d -m 700 -o orca -g orca /etc/orca
cat > /etc/systemd/system/orca.service <<UNIT
[Service]
Type=notify
ExecStart=/usr/local/bin/orca server --data-dir /var/lib/orca --unseal-key /etc/orca/unseal.key \
  --label "zone=a" --listen $1 --trusted-proxy 10.0.0.0/8
User=orca
Group=orca
SupplementaryGroups=docker
StateDirectory=orca
StateDirectoryMode=0700
BindPaths=-/sys/fs/bpf/orca:/run/orca/bpf
AmbientCapabilities=CAP_NET_BIND_SERVICE CAP_NET_ADMIN CAP_BPF CAP_PERFMON
ReadWritePaths=/etc/orca
RuntimeDirectory=orca
RuntimeDirectoryPreserve=yes
UMask=0077
ProtectSystem=strict
UNIT
systemctl daemon-reload
systemctl start orca
"#;

#[track_caller]
fn sh(machines: &Cluster, number: u8, script: &str) -> CommandOutput {
    machines.run(number, &["sh", "-ec", script])
}

/// The body of a successful response of a service, through the proxy of a machine.
fn get(machines: &Cluster, number: u8, service: &str, path: &str) -> Option<String> {
    let target = machines.target(number, service);
    let response = request(target.address, "GET", path, &[("host", &target.host)], b"").ok()?;
    (response.status == 200).then_some(response.body)
}

#[test]
#[ignore = "full tier"]
fn an_earlier_unit_is_migrated_and_then_supports_backups_file_owners_and_host_mounts() {
    requires_machines!();
    let machines = Cluster::create_machines(1, Init::Systemd);
    let sh = |script: &str| sh(&machines, 1, script);
    let listen = machines.machine(1).control_address();
    machines.run(1, &["sh", "-ec", EARLIER_INSTALLATION, "sh", &listen]).assert_success();
    let web = "expose = [\"7000:8080/tcp\"]\nfile = [{ path = \"/x/f\", content = \"ok\" }]";
    machines.deploy(1, &container_toml("web", "1", web)).assert_success();
    sh("orca doctor")
        .assert_exit_code(1)
        .assert_stdout_contains(&["is outdated", "orca install-service && systemctl restart orca"]);

    let list_containers = "docker ps --quiet --filter label=orca.service=it/web";
    let before = sh(list_containers).assert_success().stdout;
    let kept_options = ["--label 'zone=a'", &format!("--listen {listen}"), "--trusted-proxy 10.0.0.0/8"];
    sh("orca install-service")
        .assert_success()
        .assert_stderr_contains(&kept_options)
        .assert_stderr_contains(&["Kept from", "systemctl restart orca"]);

    // The process of the earlier unit can still write its files.
    sh("echo x | orca secrets set A && orca install-service")
        .assert_success()
        .assert_stderr_contains(&["systemctl restart orca"]);
    sh("systemctl restart orca").assert_success();
    wait_until("a clean report of the doctor", WAIT_TIMEOUT, || sh("orca doctor").code == 0);
    wait_until("eBPF on the exposed port", WAIT_TIMEOUT, || sh("orca dataplane").stdout.contains("in the kernel"));

    sh("orca install-service")
        .assert_success()
        .assert_stderr_contains(&kept_options)
        .assert_stderr_contains(&["nothing has changed"]);
    assert_eq!(sh(list_containers).assert_success().stdout, before);
    assert_eq!(get(&machines, 1, "web", "/file?/x/f").as_deref(), Some("ok"));

    let list_leftovers = "find /var/lib/orca /etc/orca /sys/fs/bpf/orca -user orca";
    assert_eq!(sh(list_leftovers).assert_success().stdout, "");

    sh("install -d -m 750 -o 1000 /home/u && mkdir /home/u/media && printf ok > /home/u/media/f").assert_success();
    deploy_backup_settings(&machines, "/mnt/backups");
    let db = "user = \"999:998\"\nfile = [{ path = \"/x/f\", content = \"ok\", mode = \"0400\", owner = \"999:998\" }]\n\
              volume = [{ name = \"data\", path = \"/data\" }, { host = \"/home/u/media\", path = \"/media\" }]";
    machines.deploy(1, &container_toml("db", "1", db)).assert_success();

    for path in ["/file?/x/f", "/file?/media/f"] {
        assert_eq!(get(&machines, 1, "db", path).as_deref(), Some("ok"), "{path}");
    }
    run_in_volume(
        &machines,
        "mkdir d && echo row > d/f && chown -R 999:998 . && chmod 700 . && chmod 775 d && chmod 664 d/f",
    );
    sh("orca backup create").assert_success();
    deploy_backup_settings(&machines, "/var/backups/orca");
    sh("orca backup create").assert_success();
    run_in_volume(&machines, "rm -r d");
    sh("orca -y backup restore db").assert_success();
    let restored = run_in_volume(&machines, "stat -c '%u:%g %a' . d d/f; cat d/f").stdout;
    assert_eq!(restored, "999:998 700\n999:998 775\n999:998 664\nrow\n");

    let containers = sh("docker ps --quiet").assert_success().stdout;
    sh("orca uninstall --purge").assert_exit_code(2).assert_stderr_contains(&["confirmation is required"]);
    sh("systemctl is-active orca && orca uninstall").assert_success().assert_stdout_contains(&kept_options);
    let list_leftovers =
        "ip route show table local root 10.212.0.0/16; ls /sys/fs/bpf /etc/systemd/system | grep orca || true";
    assert_eq!(sh(list_leftovers).assert_success().stdout, "");
    assert_eq!(sh("docker ps --quiet").assert_success().stdout, containers);

    sh("test -d /var/lib/orca/raft && orca -y uninstall --purge && ls /etc/orca/unseal.key.*").assert_success();
    assert_eq!(sh("ls -A /var/lib/orca").assert_success().stdout, "");
}

fn run_in_volume(machines: &Cluster, script: &str) -> CommandOutput {
    sh(machines, 1, &format!("cd $(docker volume inspect -f '{{{{.Mountpoint}}}}' $(docker volume ls -q)); {script}"))
        .assert_success()
}

fn deploy_backup_settings(machines: &Cluster, repository: &str) {
    let text = format!("[policy]\nallow_host = [\"/home/u/media\"]\n[backup]\nrepository = \"{repository}\"\n");
    sh(machines, 1, &format!("echo '{text}' > cluster.toml && orca deploy -y -f cluster.toml")).assert_success();
}

#[test]
#[ignore = "full tier"]
fn a_user_installs_a_cluster_behind_ufw() {
    requires_machines!();
    let machines = Cluster::create_machines(3, Init::Systemd);
    let sh = |number, script: &str| sh(&machines, number, script);
    for number in 1..=3 {
        let sudo = "printf 'Defaults logfile=/root/sudo.log\\nanna ALL=(ALL) NOPASSWD: ALL\\n' > /etc/sudoers.d/anna";
        sh(number, &format!("useradd -m anna && {sudo} && ufw allow 80/tcp && ufw --force enable")).assert_success();
    }

    run_as_user(&machines, 1, "orca install-service").assert_success().assert_stderr_contains(&[
        "ufw allow 6880:6884/udp",
        "ufw allow 6885/udp",
        "ufw allow to 10.212.0.0/16",
    ]);
    sh(1, "orca doctor").assert_exit_code(1).assert_stdout_contains(&["ufw allow 443/tcp"]);
    run_as_user(&machines, 1, "orca install-service --open-firewall").assert_success();
    let (command, token) = join_command(&machines, "--server");
    run_as_user(&machines, 2, &command).assert_success();
    let logged =
        sh(2, "tr -d ' \\n' < /root/sudo.log").assert_success().assert_stdout_contains(&["install-service"]).stdout;
    assert!(!logged.contains(&token), "{logged}");

    run_as_user(&machines, 3, &format!("sudo {}", join_command(&machines, "--agent").0))
        .assert_success()
        .assert_stderr_contains(&["No context was saved"]);

    for number in [1, 2] {
        assert_eq!(sh(number, "find /home/anna ! -user anna").assert_success().stdout, "");
        run_as_user(&machines, number, "orca token list && sudo orca token list")
            .assert_success()
            .assert_stdout_contains(&["anna"]);
    }

    let key = "grep -rl 'ORCA SEALING KEY' /var/lib/orca /etc/orca";
    let key = sh(2, key).assert_success().stdout;
    assert!(key.starts_with("/etc/orca/") && key.lines().count() == 1, "{key}");
    for number in 1..=3 {
        wait_until("a clean report of the doctor", WAIT_TIMEOUT, || sh(number, "orca doctor").code == 0);
    }

    machines
        .deploy(2, &[pinned_service("db", 1), pinned_service("two", 2), pinned_service("three", 3)].concat())
        .assert_success();
    for caller in ["db", "two", "three"] {
        machines.orca(2, &["exec", caller, "--", "/orca-test-app", "fetch", "db:8080", "/version"]).assert_success();
    }

    run_as_user(&machines, 3, "orca uninstall").assert_success().assert_stdout_contains(&["orca node rm"]);
    let rules = sh(3, "ufw show added | grep ^ufw").assert_success().stdout;
    assert_eq!(rules, "ufw allow 80/tcp\n", "only the operator's rule remains");
}

fn pinned_service(name: &str, node: u8) -> String {
    container_toml(name, "1", &format!("[service.placement]\nnode = \"n{node}\""))
}

fn run_as_user(machines: &Cluster, number: u8, script: &str) -> CommandOutput {
    machines.run(number, &["runuser", "-u", "anna", "--", "sh", "-ec", script])
}

/// Returns the command that joins a machine with this role, and the token in it.
fn join_command(machines: &Cluster, role: &str) -> (String, String) {
    let created = run_as_user(machines, 1, &format!("orca token create --join {role} --json")).assert_success().json();
    let leader = machines.machine(1).control_address();
    let token = created["token"].as_str().unwrap().to_owned();
    (format!("orca install-service --open-firewall --leader {leader} --token {token}"), token)
}
