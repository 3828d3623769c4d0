//! A PostgreSQL server with accounts, and random transfers between them. Its layout is that of the official image of
//! release 18, and its only role is not `postgres` and needs a password.

use std::process::Command;
use std::time::Duration;

use crate::support::{CommandOutput, RunningCommand, WAIT_TIMEOUT, wait_for, wait_until};

pub const IMAGE: &str = "orca-test/postgres:15";
pub const START_SCRIPT: &str = "if [ ! -s $PGDATA/PG_VERSION ]; then \
        chown postgres $VOLUMES && echo $POSTGRES_PASSWORD >/tmp/password && \
        su postgres -c '/usr/lib/postgresql/15/bin/initdb --no-sync --data-checksums --auth=scram-sha-256 \
            --username=$POSTGRES_USER --pwfile=/tmp/password $INITDB_OPTIONS' || exit; \
    fi; \
    exec su postgres -c 'exec /usr/lib/postgresql/15/bin/postgres'";

/// Four accounts fill a page of 8 KiB.
const ACCOUNTS_PER_MEGABYTE: u64 = 489;
/// Filling, backing up or restoring a large database on a slow machine.
const LONG_COMMAND_TIMEOUT: Duration = Duration::from_secs(3_600);

pub struct Database {
    pub container: String,
}

/// The service `db`, with each volume at `/NAME`.
pub fn service_toml(volumes: &[&str], initdb_options: &str) -> String {
    let command = serde_json::json!(["sh", "-c", START_SCRIPT]);
    let paths = Vec::from_iter(volumes.iter().map(|name| format!("/{name}"))).join(" ");
    let mounts = Vec::from_iter(volumes.iter().map(|name| format!("{{ name = \"{name}\", path = \"/{name}\" }}")));

    format!(
        r#"
[[service]]
name = "db"
image = "{IMAGE}"
command = {command}
port = 5432
stop_signal = "SIGINT"
readiness = {{ exec = ["pg_isready", "--host=127.0.0.1", "--username=shop", "--dbname=postgres"], timeout_secs = 60 }}
volume = [{}]

[service.env]
PGDATA = "/data/18/docker"
POSTGRES_USER = "shop"
POSTGRES_PASSWORD = "test"
INITDB_OPTIONS = "{initdb_options}"
VOLUMES = "{paths}"
"#,
        mounts.join(", ")
    )
}

/// Waits for a command that may take long, and calls `meanwhile` regularly.
pub fn wait_for_exit(mut command: RunningCommand, mut meanwhile: impl FnMut()) -> CommandOutput {
    wait_until("the end of the command", LONG_COMMAND_TIMEOUT, || {
        meanwhile();
        !command.is_running()
    });
    command.wait()
}

impl Database {
    fn start(&self, words: &[&str]) -> RunningCommand {
        let mut command = Command::new("docker");
        command.args(["exec", "--env=PGUSER=shop", "--env=PGPASSWORD=test", "--env=PGDATABASE=postgres"]);
        command.arg(&self.container).args(words);
        RunningCommand::start(command, b"")
    }

    pub fn run_script(&self, script: &str) {
        wait_for_exit(self.start(&["sh", "-c", script]), || {}).assert_success();
    }

    pub fn query(&self, sql: &str) -> String {
        wait_for_exit(self.start(&["psql", "-XAtq", "-c", sql]), || {}).assert_success().stdout.trim().to_owned()
    }

    pub fn number(&self, sql: &str) -> u64 {
        self.query(sql).parse().unwrap()
    }

    pub fn wait_until_ready(&self) {
        wait_until("a server that accepts connections", WAIT_TIMEOUT, || self.start(&["pg_isready"]).wait().code == 0);
    }

    /// The rows are loaded frozen, so that the first scan does not write all of them again.
    pub fn fill(&self, megabytes: u64) {
        let count = megabytes * ACCOUNTS_PER_MEGABYTE;
        self.run_script(&format!(
            "psql -Xc 'COPY (SELECT generate_series(1, {count})) TO STDOUT' | psql -X1 -v ON_ERROR_STOP=1 \
             -c 'CREATE TABLE accounts (id int PRIMARY KEY, balance int DEFAULT 0, \
                 filler text DEFAULT repeat(md5(random()::text), 59))' \
             -c 'COPY accounts (id) FROM STDIN (FREEZE)' \
             -c 'CREATE TABLE transfers (id bigint PRIMARY KEY, source int, target int, at timestamptz)'"
        ));
        self.query("CHECKPOINT");
    }

    /// Commits up to 50 transfers a second, until the server stops. The PL/pgSQL statement `after_commit` can use the
    /// variable `number`.
    pub fn start_transfers(&self, after_commit: &str) -> RunningCommand {
        let procedure = format!(
            "DO $$ DECLARE
                account_count int := (SELECT max(id) FROM accounts);
                number bigint := (SELECT count(*) FROM transfers);
                source_id int;
                target_id int;
            BEGIN LOOP
                number := number + 1;
                source_id := 1 + floor(random() * account_count);
                target_id := 1 + floor(random() * account_count);
                UPDATE accounts SET balance = balance - 1 WHERE id = source_id;
                UPDATE accounts SET balance = balance + 1 WHERE id = target_id;
                INSERT INTO transfers VALUES (number, source_id, target_id, clock_timestamp());
                COMMIT;
                {after_commit}
                PERFORM pg_sleep(0.02);
            END LOOP; END $$"
        );

        self.start(&["psql", "-Xc", &procedure])
    }

    /// Waits for another commit, and returns the number of transfers.
    pub fn wait_for_transfers(&self) -> u64 {
        let sql = "SELECT count(*) FROM transfers";
        let before = self.number(sql);
        wait_for("another transfer", WAIT_TIMEOUT, || Some(self.number(sql)).filter(|count| *count > before)).0
    }

    /// The longest time between two transfers, starting with the one of this number.
    pub fn longest_stall_since(&self, number: u64) -> Duration {
        Duration::from_millis(self.number(&format!(
            "SELECT ceil(1000 * extract(epoch FROM max(gap))) \
             FROM (SELECT at - lag(at) OVER (ORDER BY id) AS gap FROM transfers WHERE id >= {number}) gaps"
        )))
    }

    /// Checks that every balance equals the sum of its transfers, and returns their number. The server verifies the
    /// checksum of each page that it reads, which are all pages of the accounts and the leaves of their index.
    pub fn verify(&self, megabytes: u64) -> u64 {
        let count = megabytes * ACCOUNTS_PER_MEGABYTE;
        let accounts_and_mismatches = self.query(
            "SELECT count(*), count(*) FILTER (WHERE balance <> coalesce(total, 0)) FROM accounts LEFT JOIN (
                SELECT id, sum(amount) AS total
                FROM (SELECT source AS id, -1 AS amount FROM transfers UNION ALL SELECT target, 1 FROM transfers) entries
                GROUP BY id
            ) totals USING (id)",
        );
        assert_eq!(accounts_and_mismatches, format!("{count}|0"));
        assert_eq!(self.number("SET enable_seqscan = off; SELECT count(*) FROM accounts WHERE id > 0"), count);

        assert_eq!(self.query("SELECT count(*) = max(id) FROM transfers"), "t", "a transfer is missing");
        self.number("SELECT count(*) FROM transfers")
    }
}
