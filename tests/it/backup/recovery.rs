//! Runs the manual steps of docs/guides/disaster-recovery.md on three machines with systemd.

use orca_test_bed::Init;

use crate::support::{
    Cluster, CommandOutput, RunningCommand, WAIT_TIMEOUT, container_toml, module_toml, request, requires_machines,
    wait_until,
};

const RUNBOOK: &str = include_str!("../../../docs/guides/disaster-recovery.md");

/// Leaves a machine with its images and its backup disk.
const WIPE_SCRIPT: &str =
    "systemctl disable --now orca; rm -f /etc/systemd/system/orca*.service; systemctl daemon-reload
docker ps -aq | xargs -r docker rm -f; docker volume ls -q | xargs -r docker volume rm
find /var/lib/orca -mindepth 1 -delete; rm -rf /etc/orca /root/.config/orca";

fn get(machines: &Cluster, service: &str, path: &str) -> Option<String> {
    let target = machines.target(1, service);
    let response = request(target.address, "GET", path, &[("host", &target.host)], b"").ok()?;
    (response.status == 200).then_some(response.body)
}

#[test]
#[ignore = "full tier"]
fn the_runbook_restores_three_lost_servers() {
    requires_machines!();
    let machines = Cluster::create_machines(3, Init::Systemd);
    machines.machine(1).bootstrap().unwrap();
    for other in [2, 3] {
        machines.machine(other).join(&machines.machine(1), "--server").unwrap();
    }
    wait_for_three_nodes(&machines);

    // The database has no placement rule. Only n2 has its image, and so its volume and its backup.
    run_shell(&machines, 2, "docker tag orca-test/app:1 orca-test/app:local");
    machines.write(1, "/root/shop/probe.wasm", include_bytes!("../../fixtures/probe.wasm"));
    machines.write(1, "/root/shop/cluster.toml", "[backup]\nrepository = \"/mnt/backups\"\n");
    let db = container_toml("db", "local", "volume = { name = \"data\", path = \"/data\" }");
    let api = module_toml("api", "probe.wasm".as_ref(), "env = { VERSION = \"${secrets.WORD}\" }");
    machines.write(1, "/root/shop/service.toml", db + &api);
    run_shell(&machines, 1, "printf kept | orca secrets set WORD --project shop; orca deploy -y -f /root/shop");
    run_shell(&machines, 2, "printf precious > $(docker volume inspect -f '{{.Mountpoint}}' orca-shop.data)/row");
    run_shell(&machines, 1, "orca backup create; cp /etc/orca/unseal.key /root/unseal.key; rm -r /root/shop");
    let key = run_shell(&machines, 1, "orca backup key").stdout;
    for machine in 1..=3 {
        run_shell(&machines, machine, WIPE_SCRIPT);
    }

    let (_, steps) = RUNBOOK.split_once("## Recover manually").unwrap();
    let blocks: Vec<&str> = steps.split("```sh\n").skip(1).map(|rest| rest.split("```").next().unwrap()).collect();
    let [extract, create, start, token, join, restore, finish] = blocks[..] else { panic!("{blocks:?}") };
    run_runbook_step(&machines, &key, 1, extract, "");
    run_runbook_step(&machines, &key, 1, create, "");

    // The step can be repeated if it was killed just before its final rename, and also after it has completed.
    run_shell(&machines, 1, "mv /var/lib/orca/raft /var/lib/orca/raft.restoring");
    run_runbook_step(&machines, &key, 1, create, "");
    run_runbook_step(&machines, &key, 1, create, "")
        .assert_stderr_contains(&["orca backup restore shop/db", "orca-test/app:local"]);
    run_runbook_step(&machines, &key, 1, start, "");

    for other in [2, 3] {
        let line = run_runbook_step(&machines, &key, 1, token, "").stdout;
        run_runbook_step(&machines, &key, other, join, line.split_whitespace().last().unwrap());
    }

    wait_for_three_nodes(&machines);
    wait_until("the module", WAIT_TIMEOUT, || {
        get(&machines, "api", "/version").is_some_and(|text| text.trim() == "kept")
    });

    for machine in 1..=3 {
        assert_eq!(run_shell(&machines, machine, "docker volume ls -q").stdout, "", "the database waits for its data");
    }
    run_runbook_step(&machines, &key, 1, restore, "");
    wait_until("the database", WAIT_TIMEOUT, || get(&machines, "db", "/file?/data/row").as_deref() == Some("precious"));

    // A repeated restore keeps newer data.
    run_shell(&machines, 1, "orca exec shop/db -- /orca-test-app write /data/new");
    run_runbook_step(&machines, &key, 1, restore, "");
    assert_eq!(get(&machines, "db", "/file?/data/new").as_deref(), Some("a line\n"));

    run_runbook_step(&machines, &key, 1, finish, "");
    let tokens = run_shell(&machines, 2, "orca token list").stdout;
    assert!(tokens.contains("restorer") && tokens.lines().count() == 1, "{tokens}");
}

/// Runs a block of the runbook with the variables that it expects. `key` is the repository's password.
fn run_runbook_step(machines: &Cluster, key: &str, machine: u8, script: &str, token: &str) -> CommandOutput {
    let mut command = machines.machine(machine).command("env").unwrap();
    command.args(["RESTIC_REPOSITORY=/mnt/backups", "UNSEAL_KEY_FILE=/root/unseal.key"]);
    command.arg(format!("RESTIC_PASSWORD={}", key.trim())).arg(format!("JOIN_TOKEN={token}"));
    command.arg(format!("FIRST_SERVER={}", machines.machine(1).control_address())).args(["sh", "-ec", script]);
    RunningCommand::start(command, b"").wait().assert_success()
}

fn wait_for_three_nodes(machines: &Cluster) {
    let alive = || machines.orca(1, &["nodes", "--json"]).stdout.matches("\"condition\":\"alive\"").count();
    wait_until("three nodes", WAIT_TIMEOUT, || alive() == 3);
}

fn run_shell(machines: &Cluster, machine: u8, script: &str) -> CommandOutput {
    machines.run(machine, &["sh", "-ec", script]).assert_success()
}
