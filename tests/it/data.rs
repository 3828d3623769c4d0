//! Seeded random operations on PostgreSQL and SQLite under writes, on three systemd machines. No acknowledged row may be
//! lost, and every backup that was reported as good must restore to a consistent database.
//!
//! PostgreSQL has a named volume. SQLite is in a `VOLUME` of its image, which the service file does not mention. The suite
//! runs each operation once; `cargo xtask long data` runs 200.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use orca_test_bed::{Init, Part};
use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;
use rand::{Rng as _, SeedableRng as _};
use serde_json::Value;

use crate::acceptance::clients::{Clients, Request, http};
use crate::support::{Cluster, Ran, Running, WAIT_TIMEOUT, requires_machines, wait_for, wait_until};

const NODES: [u8; 3] = [1, 2, 3];
const PROJECT: &str = "/root/shop";
const DATABASES: [Database; 2] =
    [Database { service: "shop/db", host: "web.test" }, Database { service: "shop/lite", host: "lite.test" }];
/// The minimum share of operations that must complete, and of backups that must be point-in-time.
const PERCENT_MIN: usize = 90;
/// For the cluster to recover from an operation: a machine may have to boot, and PostgreSQL to replay its log.
const RECOVERY_MAX: Duration = Duration::from_secs(180);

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
    rows: BTreeSet<u64>,
}

struct Run {
    /// One for each of [`DATABASES`]. Declared first, so that they stop before the machines.
    writers: Vec<Clients>,
    machines: Cluster,
    rng: StdRng,
    deploys: u32,
    backups: BTreeMap<String, Backup>,
}

impl Operation {
    const ALL: [Operation; 9] = [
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
}

#[test]
fn random_operations_lose_no_acknowledged_row_and_every_backup_restores() {
    requires_machines!();
    let setting = |name: &str| std::env::var(name).ok().map(|value| value.parse::<usize>().unwrap());
    let seed = setting("ORCA_TEST_SEED").unwrap_or(1);
    let count = setting("ORCA_TEST_OPERATIONS").unwrap_or(Operation::ALL.len());
    let begun = Instant::now();
    let mut run = Run::start(seed as u64, count > Operation::ALL.len());
    let mut operations: Vec<Operation> = Operation::ALL.into_iter().cycle().take(count).collect();
    operations.shuffle(&mut run.rng);

    let mut completed = 0;
    for (number, operation) in (1..).zip(operations) {
        let result = run.apply(operation);
        run.recover();
        eprintln!("{:>7.1?} seed {seed}, {number} of {count}: {operation:?}", begun.elapsed());
        match result {
            Ok(()) => completed += 1,
            Err(ran) => eprintln!("it did not complete: {ran}"),
        }
    }

    let acknowledged: Vec<BTreeSet<u64>> = run.writers.drain(..).map(|writers| writers.finish().acknowledged).collect();
    for (database, rows) in DATABASES.iter().zip(&acknowledged) {
        run.check_rows(*database, rows, "after the last operation");
    }
    for (id, backup) in &run.backups {
        let database = DATABASES[backup.database];
        run.orca(&["backup", "restore", database.service, "--snapshot", id]).succeeded();
        run.check_rows(database, &backup.rows, &format!("in backup {id}"));
    }
    let (backups, exact) = (run.backups.len(), run.backups.values().filter(|it| it.is_point_in_time).count());
    let rows: usize = acknowledged.iter().map(BTreeSet::len).sum();
    eprintln!("{completed} of {count} operations completed, {rows} rows, {exact} of {backups} backups point-in-time");
    assert!(completed * 100 >= count * PERCENT_MIN);
    assert!(backups >= DATABASES.len() && exact * 100 >= backups * PERCENT_MIN);
}

fn services(deploy: u32) -> String {
    format!(
        r#"
[[service]]
name = "db"
image = "orca-test/postgres:15"
port = 5432
stop_signal = "SIGINT"
readiness = {{ exec = ["pg_isready", "--host=127.0.0.1"], timeout_secs = 60 }}
env = {{ POSTGRES_PASSWORD = "test", DEPLOY = "{deploy}" }}
volume = [{{ name = "data", path = "/var/lib/postgresql/data" }}]

[[service]]
name = "web"
image = "orca-test/ledger:1"
port = 8000
domain = "web.test"
tls = "off"
readiness = {{ path = "/healthz", timeout_secs = 60 }}
env = {{ DATABASE_URL = "postgres://postgres:test@db/postgres" }}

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

fn completed(ran: Ran) -> Result<(), Ran> {
    if ran.code == 0 { Ok(()) } else { Err(ran) }
}

impl Run {
    /// The short form must not depend on the machine's speed, so it has fewer writers and a generous pause limit.
    fn start(seed: u64, is_long: bool) -> Run {
        let (writers, pause) = if is_long { (NODES.len(), "") } else { (1, "pause_secs = 120\n") };
        let machines = Cluster::machines(3, Init::Systemd).without_min_healthy();
        machines.load_images(&["orca-test/postgres:15", "orca-test/ledger:1"]);
        NODES.into_iter().for_each(|node| machines.install(node, &[]));
        for node in NODES {
            let settings = format!("[backup]\nrepository = \"/srv/shared/backups\"\n{pause}");
            machines.write(node, &format!("{PROJECT}/cluster.toml"), settings);
        }
        let rng = StdRng::seed_from_u64(seed);
        let mut run = Run { writers: Vec::new(), machines, rng, deploys: 0, backups: BTreeMap::new() };
        run.machines.wait_for_voters(1, NODES.len());
        run.deploy().succeeded();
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
    fn apply(&mut self, operation: Operation) -> Result<(), Ran> {
        let service = DATABASES[self.rng.random_range(0..DATABASES.len())].service;
        let home = self.node_of(service);
        let other = (home + self.rng.random_range(0..2_u8)) % 3 + 1;
        let (from, to) = (format!("n{home}"), format!("n{other}"));
        match operation {
            Operation::Deploy => completed(self.deploy()),
            Operation::Restart => completed(self.orca(&["restart", service])),
            Operation::Rollback => {
                // A service that was just created has no revision to return to.
                completed(self.deploy())?;
                completed(self.orca(&["rollback", service]))
            }
            Operation::DownAndUp => {
                let down = completed(self.orca(&["down", "shop"]));
                down.and(completed(self.deploy()))
            }
            Operation::Drain => {
                let drained = completed(self.orca(&["drain", &from, "--move-volumes"]));
                self.orca(&["undrain", &from]).succeeded();
                drained.map(|()| assert_ne!(self.node_of(service), home))
            }
            Operation::Move => completed(self.orca(&["volume", "move", service, "--to", &to]))
                .map(|()| assert_eq!(self.node_of(service), other)),
            Operation::Backup => self.back_up(|run| completed(run.orca(&["backup", "create"]))),
            Operation::Kill => {
                let victim = [home, other][self.rng.random_range(0..2_usize)];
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
                let machine = self.machines.machine(home);
                machine.kill(Part::Machine).unwrap();
                machine.restart().unwrap();
                Ok(())
            }
        }
    }

    /// Kills Orca on a node after a random number of writes, unless the command has ended by then.
    fn kill_during(&mut self, arguments: &[&str], victim: u8) {
        let mut command = self.machines.machine(victim % 3 + 1).command("orca").unwrap();
        command.arg("-y").args(arguments);
        let mut running = Running::start(command, b"");
        let written = |run: &Run| run.writers.iter().map(|writers| writers.results().acknowledged.len()).sum::<usize>();
        let until = written(self) + self.rng.random_range(0..100_usize);
        wait_until("more writes", RECOVERY_MAX, || written(self) >= until || !running.is_running());
        self.machines.run(victim, &["systemctl", "kill", "--signal=KILL", "orca"]).succeeded();
        running.end();
    }

    /// Remembers every backup that is listed after this action and was not before.
    fn back_up(&mut self, action: impl FnOnce(&mut Run) -> Result<(), Ran>) -> Result<(), Ran> {
        let rows: Vec<BTreeSet<u64>> = self.writers.iter().map(|writers| writers.results().acknowledged).collect();
        let result = action(self);
        self.recover();
        for (database, rows) in rows.into_iter().enumerate() {
            let listed = self.json(&["backup", "list", DATABASES[database].service]);
            for snapshot in listed["volumes"][0]["snapshots"].as_array().into_iter().flatten() {
                let is_point_in_time = matches!(snapshot["copied"].as_str(), Some("frozen" | "at-rest"));
                let backup = || Backup { database, is_point_in_time, rows: rows.clone() };
                self.backups.entry(snapshot["id"].as_str().unwrap().to_owned()).or_insert_with(backup);
            }
        }
        result
    }

    fn deploy(&mut self) -> Ran {
        self.deploys += 1;
        self.machines.write(1, &format!("{PROJECT}/service.toml"), services(self.deploys));
        self.orca(&["deploy", "-f", PROJECT])
    }

    /// Waits until all nodes are alive and both databases accept writes again.
    fn recover(&self) {
        self.machines.wait_for_voters(1, NODES.len());
        for (writers, database) in self.writers.iter().zip(DATABASES) {
            let before = writers.results().acknowledged.len();
            wait_until(&format!("writes to {}", database.service), RECOVERY_MAX, || {
                let is_running = || self.json(&["status", database.service])["services"][0]["ready"] == 1;
                writers.results().acknowledged.len() > before + NODES.len() && is_running()
            });
        }
    }

    #[track_caller]
    fn check_rows(&self, database: Database, expected: &BTreeSet<u64>, place: &str) {
        let body = http(self.machines.machine(1).address(), 80, database.host, "GET /entries")
            .unwrap_or_else(|error| panic!("{} is inconsistent {place}: {error}", database.service));
        let stored: BTreeSet<u64> = body.split_whitespace().map(|id| id.parse().unwrap()).collect();
        let lost: Vec<&u64> = expected.difference(&stored).collect();
        assert!(lost.is_empty(), "{} lacks acknowledged rows {place}: {lost:?}", database.service);
    }

    /// The machine that runs the service's replica.
    fn node_of(&self, service: &str) -> u8 {
        let status = self.json(&["status", service]);
        let name = status["services"][0]["replicas"][0]["node_name"].as_str().unwrap_or_else(|| panic!("{status}"));
        name.trim_start_matches('n').parse().unwrap()
    }

    fn json(&self, arguments: &[&str]) -> Value {
        let ran = || self.orca(&[arguments, &["--json"]].concat());
        // There is no response during an election.
        wait_for("a response", WAIT_TIMEOUT, || Some(ran()).filter(|ran| ran.code == 0)).0.json()
    }

    #[track_caller]
    fn orca(&self, arguments: &[&str]) -> Ran {
        self.machines.orca(1, &[&["-y"], arguments].concat())
    }
}
