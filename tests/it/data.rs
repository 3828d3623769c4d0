//! Seeded random operations on PostgreSQL and SQLite under writes, on three systemd machines. No acknowledged row may be
//! lost, and every backup that was reported as good must restore to a consistent database.
//!
//! PostgreSQL has a named volume. SQLite is in a `VOLUME` of its image, which the service file does not mention.
//! `cargo xtask long data` runs 200 operations. With `--operations 9`, it runs each quick operation once.

#![expect(clippy::unwrap_used, reason = "a test that cannot continue fails")]

#[expect(dead_code, reason = "it is shared with the normal suite, which uses all of it")]
#[path = "acceptance/clients.rs"]
mod clients;
#[path = "data/slow_operations.rs"]
mod slow_operations;
#[expect(dead_code, unused_imports, unused_macros, reason = "it is shared with the normal suite, which uses all of it")]
mod support;

use std::sync::Arc;
use std::time::{Duration, Instant};

use orca_model::collections::{SortedMap, SortedSet};
use orca_test_bed::{Init, MachinePart};
use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;
use rand::{Rng as _, SeedableRng as _};
use serde_json::Value;

use crate::clients::{Clients, Request, http};
use crate::support::{Cluster, CommandOutput, RunningCommand, WAIT_TIMEOUT, requires_machines, wait_for, wait_until};

const NODES: [u8; 3] = [1, 2, 3];
const PROJECT: &str = "/root/shop";
const REPOSITORY: &str = "/srv/shared/backups";
/// The databases with their initial names.
const DATABASES: [Database; 2] =
    [Database { service: "shop/db", host: "web.test" }, Database { service: "shop/lite", host: "lite.test" }];
/// The minimum share of operations that must complete, and of backups that must be point-in-time.
const SUCCESS_PERCENT_MIN: usize = 90;
/// The time for the cluster to recover from an operation. A machine may have to boot, and PostgreSQL to replay its log.
const RECOVERY_TIME_MAX: Duration = Duration::from_secs(180);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Operation {
    Deploy,
    Restart,
    Rollback,
    DownAndUp,
    Drain,
    Move,
    Backup,
    Kill,
    Reboot,
    Rename,
    Recover,
    Corrupt,
    Cancel,
}

#[derive(Debug, Clone, Copy)]
struct Database {
    service: &'static str,
    /// The host name of the application in front of the database.
    host: &'static str,
}

/// A backup that Orca lists, and the rows that were acknowledged before it began.
struct Backup {
    database: usize,
    is_point_in_time: bool,
    rows: SortedSet<u64>,
}

/// The state of one seeded sequence of operations.
struct Run {
    /// One for each of [`DATABASES`]. Declared first, so that they stop before the machines.
    writers: Vec<Clients>,
    machines: Cluster,
    rng: StdRng,
    deploys: u32,
    databases: [Database; 2],
    /// The name of PostgreSQL's volume.
    volume: String,
    backups: SortedMap<String, Backup>,
}

impl Drop for Run {
    /// The logs of the nodes do not show why a service waits.
    fn drop(&mut self) {
        if std::thread::panicking() {
            for command in [&["status"][..], &["volume", "ls"], &["events", "--last", "60"]] {
                eprintln!("{}", self.machines.orca(1, command));
            }
        }
    }
}

impl Operation {
    const QUICK: [Operation; 9] = [
        Operation::Deploy,
        Operation::Restart,
        Operation::Rollback,
        Operation::DownAndUp,
        Operation::Drain,
        Operation::Move,
        Operation::Backup,
        Operation::Kill,
        Operation::Reboot,
    ];
    const SLOW: [Operation; 4] = [Operation::Rename, Operation::Recover, Operation::Corrupt, Operation::Cancel];
}

#[test]
fn random_operations_lose_no_acknowledged_row_and_every_backup_restores() {
    requires_machines!();
    let seed = number_from_env("ORCA_TEST_SEED").unwrap_or(1);
    let count = number_from_env("ORCA_TEST_OPERATIONS").unwrap_or(Operation::QUICK.len());
    let start_time = Instant::now();
    let mut run = Run::start(seed as u64, count > Operation::QUICK.len());
    let mut operations: Vec<Operation> =
        Operation::QUICK.into_iter().chain(Operation::SLOW).cycle().take(count).collect();
    operations.shuffle(&mut run.rng);

    let mut completed = 0;
    for (number, operation) in (1..).zip(operations) {
        let result = run.apply(operation);
        run.recover();
        eprintln!("{:>7.1?} seed {seed}, {number} of {count}: {operation:?}", start_time.elapsed());
        match result {
            Ok(()) => completed += 1,
            Err(output) => eprintln!("it did not complete: {output}"),
        }
    }

    let acknowledged: Vec<SortedSet<u64>> =
        run.writers.drain(..).map(|writers| writers.finish().acknowledged).collect();
    for (database, rows) in run.databases.iter().zip(&acknowledged) {
        run.check_rows(*database, rows, "after the last operation");
    }

    run.check_drill_on_other_node();
    for (id, backup) in &run.backups {
        let database = run.databases[backup.database];
        run.orca(&["backup", "restore", database.service, "--snapshot", id]).assert_success();
        run.check_rows(database, &backup.rows, &format!("in backup {id}"));
    }

    let backups = run.backups.len();
    let point_in_time = run.backups.values().filter(|backup| backup.is_point_in_time).count();
    let rows: usize = acknowledged.iter().map(SortedSet::len).sum();
    eprintln!(
        "{completed} of {count} operations completed, {rows} rows, {point_in_time} of {backups} backups point-in-time"
    );
    assert!(completed * 100 >= count * SUCCESS_PERCENT_MIN);
    assert!(backups >= DATABASES.len() && point_in_time * 100 >= backups * SUCCESS_PERCENT_MIN);
}

fn number_from_env(name: &str) -> Option<usize> {
    std::env::var(name).ok().map(|value| value.parse::<usize>().unwrap())
}

fn services(deploy: u32, postgres: &str, volume: &str) -> String {
    format!(
        r#"
[[service]]
name = "{postgres}"
image = "orca-test/postgres:15"
port = 5432
stop_signal = "SIGINT"
readiness = {{ exec = ["pg_isready", "--host=127.0.0.1", "--username=postgres"], timeout_secs = 60 }}
env = {{ POSTGRES_PASSWORD = "test", DEPLOY = "{deploy}" }}
volume = [{{ name = "{volume}", path = "/var/lib/postgresql/data" }}]

[[service]]
name = "web"
image = "orca-test/ledger:1"
port = 8000
domain = "web.test"
tls = "off"
readiness = {{ path = "/healthz", timeout_secs = 60 }}
env = {{ DATABASE_URL = "postgres://postgres:test@{postgres}/postgres" }}

[[service]]
name = "lite"
image = "orca-test/ledger:1"
port = 8000
domain = "lite.test"
tls = "off"
readiness = {{ path = "/healthz", timeout_secs = 60 }}
env = {{ DEPLOY = "{deploy}" }}
"#
    )
}

fn require_success(output: CommandOutput) -> Result<(), CommandOutput> {
    if output.code == 0 { Ok(()) } else { Err(output) }
}

impl Run {
    /// The run in the normal test suite must not depend on the machine's speed, so it has fewer writers, lets
    /// backups pause a database for longer, and leaves the images out of them.
    fn start(seed: u64, is_long: bool) -> Run {
        let (writers, pause) = if is_long { (NODES.len(), "") } else { (1, "pause_secs = 120\nimages = false\n") };
        let machines = Cluster::create_machines(3, Init::Systemd).without_min_healthy();
        machines.load_images(&["orca-test/postgres:15", "orca-test/ledger:1"]);
        NODES.into_iter().for_each(|node| machines.install(node, &[]));

        for node in NODES {
            let settings = format!("[backup]\nrepository = \"{REPOSITORY}\"\n{pause}");
            machines.write(node, &format!("{PROJECT}/cluster.toml"), settings);
        }

        let rng = StdRng::seed_from_u64(seed);
        let mut run = Run {
            writers: Vec::new(),
            machines,
            rng,
            deploys: 0,
            databases: DATABASES,
            volume: "data".to_owned(),
            backups: SortedMap::new(),
        };
        run.machines.wait_for_voters(1, NODES.len());
        run.deploy().assert_success();
        let addresses = NODES.map(|node| run.machines.machine(node).address());
        for Database { host, .. } in DATABASES {
            http(addresses[0], 80, host, "POST /schema").unwrap();
            let write: Arc<Request> = Arc::new(move |node, id| http(node, 80, host, &format!("POST /entries/{id}")));
            run.writers.push(Clients::start(&addresses[..writers], &write));
        }

        run.recover();
        run
    }

    /// An operation may fail, but must lose nothing either way.
    fn apply(&mut self, operation: Operation) -> Result<(), CommandOutput> {
        let database = self.rng.random_range(0..DATABASES.len());
        let service = self.databases[database].service;
        let current_node = self.node_of(service);
        let other_node = (current_node + self.rng.random_range(0..2_u8)) % 3 + 1;
        let from = format!("n{current_node}");
        let to = format!("n{other_node}");

        match operation {
            Operation::Deploy => require_success(self.deploy()),
            Operation::Restart => require_success(self.orca(&["restart", service])),
            Operation::Rollback => {
                // A service that was just created has no revision to return to.
                require_success(self.deploy())?;
                require_success(self.orca(&["rollback", service]))
            }
            Operation::DownAndUp => {
                let down = require_success(self.orca(&["down", "shop"]));
                down.and(require_success(self.deploy()))
            }
            Operation::Drain => {
                let drained = require_success(self.orca(&["drain", &from, "--move-volumes"]));
                self.orca(&["undrain", &from]).assert_success();
                drained.map(|()| assert_ne!(self.node_of(service), current_node))
            }
            Operation::Move => require_success(self.orca(&["volume", "move", service, "--to", &to]))
                .map(|()| assert_eq!(self.node_of(service), other_node)),
            Operation::Backup => self.back_up(|run| require_success(run.orca(&["backup", "create"]))),
            Operation::Kill => {
                let victim = [current_node, other_node][self.rng.random_range(0..2_usize)];
                let interrupted: &[&str] = match self.rng.random_bool(0.5) {
                    true => &["volume", "move", service, "--to", &to],
                    false => &["backup", "create", service],
                };
                self.back_up(|run| {
                    run.kill_during(interrupted, victim);
                    Ok(())
                })
            }
            Operation::Reboot => {
                let machine = self.machines.machine(current_node);
                machine.kill(MachinePart::Machine).unwrap();
                machine.restart().unwrap();
                Ok(())
            }
            Operation::Rename => self.rename(),
            Operation::Recover => self.recover_from_stale_server(database, current_node, other_node),
            Operation::Corrupt => self.corrupt_repository(),
            Operation::Cancel => self.back_up(|run| {
                run.cancel_operation(service, &to);
                Ok(())
            }),
        }
    }

    /// Kills Orca on a node after a random number of writes, unless the command has ended by then.
    fn kill_during(&mut self, arguments: &[&str], victim: u8) {
        let mut command = self.machines.machine(victim % 3 + 1).command("orca").unwrap();
        command.arg("-y").args(arguments);
        let mut running = RunningCommand::start(command, b"");
        let until = acknowledged_writes(self) + self.rng.random_range(0..100_usize);
        wait_until("more writes", RECOVERY_TIME_MAX, || acknowledged_writes(self) >= until || !running.is_running());
        self.machines.run(victim, &["systemctl", "kill", "--signal=KILL", "orca"]).assert_success();
        running.wait();
    }

    /// Remembers every backup that is listed after this action and was not before.
    fn back_up(&mut self, action: impl FnOnce(&mut Run) -> Result<(), CommandOutput>) -> Result<(), CommandOutput> {
        let rows: Vec<SortedSet<u64>> = self.writers.iter().map(|writers| writers.results().acknowledged).collect();
        let result = action(self);
        self.recover();
        for (database, rows) in rows.into_iter().enumerate() {
            let listed = self.json(&["backup", "list", self.databases[database].service]);
            for snapshot in listed["volumes"][0]["snapshots"].as_array().into_iter().flatten() {
                let is_point_in_time = matches!(snapshot["copied"].as_str(), Some("frozen" | "at-rest"));
                let backup = || Backup { database, is_point_in_time, rows: rows.clone() };
                self.backups.entry(snapshot["id"].as_str().unwrap().to_owned()).or_insert_with(backup);
            }
        }
        result
    }

    fn deploy(&mut self) -> CommandOutput {
        self.deploys += 1;
        let postgres = self.databases[0].service.trim_start_matches("shop/");
        self.machines.write(1, &format!("{PROJECT}/service.toml"), services(self.deploys, postgres, &self.volume));
        self.orca(&["deploy", "--prune", "-f", PROJECT])
    }

    /// Waits until all nodes are alive and both databases accept writes again.
    fn recover(&self) {
        self.machines.wait_for_voters(1, NODES.len());
        for (writers, database) in self.writers.iter().zip(self.databases) {
            let before = writers.results().acknowledged.len();
            wait_until(&format!("writes to {}", database.service), RECOVERY_TIME_MAX, || {
                let is_running = || self.json(&["status", database.service])["services"][0]["ready"] == 1;
                writers.results().acknowledged.len() > before + NODES.len() && is_running()
            });
        }
    }

    #[track_caller]
    fn check_rows(&self, database: Database, expected: &SortedSet<u64>, context: &str) {
        let body = http(self.machines.machine(1).address(), 80, database.host, "GET /entries")
            .unwrap_or_else(|error| panic!("{} is inconsistent {context}: {error}", database.service));
        let stored: SortedSet<u64> = body.split_whitespace().map(|id| id.parse().unwrap()).collect();
        let lost: Vec<&u64> = expected.difference(&stored).collect();
        assert!(lost.is_empty(), "{} lacks acknowledged rows {context}: {lost:?}", database.service);
    }

    /// All nodes share the repository, so the backup of a volume counts as protected and is tested on another node.
    fn check_drill_on_other_node(&self) {
        let service = self.databases[1].service;
        let drilled = self.orca(&["backup", "drill", service]).assert_success().to_string();
        let note = drilled.lines().find(|line| line.contains("testing shop/")).unwrap_or_else(|| panic!("{drilled}"));
        assert!(!note.ends_with(&format!(" on n{}", self.node_of(service))), "{drilled}");

        self.orca(&["backup", "key", "--recovery-file", "-"]).assert_success();
        let status = self.json(&["status", service]);
        assert!(status["services"][0]["unprotected_volumes"].is_null(), "{status}");
    }

    /// The machine that runs the service's replica.
    fn node_of(&self, service: &str) -> u8 {
        let status = self.json(&["status", service]);
        let name = status["services"][0]["replicas"][0]["node_name"].as_str().unwrap_or_else(|| panic!("{status}"));
        name.trim_start_matches('n').parse().unwrap()
    }

    fn json(&self, arguments: &[&str]) -> Value {
        let run = || self.orca(&[arguments, &["--json"]].concat());
        // There is no response during an election.
        wait_for("a response", WAIT_TIMEOUT, || Some(run()).filter(|output| output.code == 0)).0.json()
    }

    #[track_caller]
    fn orca(&self, arguments: &[&str]) -> CommandOutput {
        self.machines.orca(1, &[&["-y"], arguments].concat())
    }
}

fn acknowledged_writes(run: &Run) -> usize {
    run.writers.iter().map(|writers| writers.results().acknowledged.len()).sum::<usize>()
}
