//! The operations that only `cargo xtask long data` applies.

use orca_model::collections::SortedSet;
use orca_test_bed::MachinePart;
use rand::Rng as _;
use serde_json::Value;

use super::{NODES, RECOVERY_TIME_MAX, REPOSITORY, Run, require_success};
use crate::support::{CommandOutput, RunningCommand, wait_until};

/// The number of rows that must be written to a moved volume before its old copy could be used again.
const ROWS_AFTER_MOVE: usize = 10;

fn replica_id(status: &Value) -> u64 {
    status["services"][0]["replicas"][0]["id"].as_u64().unwrap_or_else(|| panic!("{status}"))
}

impl Run {
    /// Renames PostgreSQL's service or its volume.
    pub(super) fn rename(&mut self) -> Result<(), CommandOutput> {
        if self.rng.random_bool(0.5) {
            let postgres = &mut self.databases[0];
            postgres.service = if postgres.service == "shop/db" { "shop/postgres" } else { "shop/db" };
        } else {
            let name = format!("data{}", self.deploys);
            require_success(self.orca(&["volume", "rename", &format!("shop/{}", self.volume), &name]))?;
            self.volume = name;
        }
        require_success(self.deploy())
    }

    /// Moves a database while the third server is stopped, cuts the power of the other two, and runs `orca recover` on
    /// the third. Its state names the old copy, which lacks the rows that were written after the move.
    pub(super) fn recover_from_stale_server(&mut self, database: usize, from: u8, to: u8) -> Result<(), CommandOutput> {
        let stale = NODES.into_iter().find(|node| ![from, to].contains(node)).unwrap();
        let service = self.databases[database].service;
        self.machines.shell(stale, "systemctl stop orca");
        wait_until("a leader", RECOVERY_TIME_MAX, || self.machines.orca(to, &["undrain", &format!("n{to}")]).code == 0);

        let current_copies = self.count_current_copies(from);
        let moved = self.machines.orca(to, &["-y", "volume", "move", service, "--to", &format!("n{to}")]);
        if moved.code != 0 {
            self.machines.shell(stale, "systemctl start orca");
            return Err(moved);
        }

        let writers = &self.writers[database];
        let expected_rows = writers.results().acknowledged.len() + ROWS_AFTER_MOVE;
        wait_until("writes to the new copy", RECOVERY_TIME_MAX, || {
            writers.results().acknowledged.len() >= expected_rows
        });
        // Until the old copy has its new label, both copies appear current, and Orca would wait for a user's selection.
        wait_until("the label of the old copy", RECOVERY_TIME_MAX, || self.count_current_copies(from) < current_copies);
        let lost_replica = replica_id(&self.machines.orca(to, &["status", service, "--json"]).assert_success().json());
        for node in [from, to] {
            self.machines.machine(node).kill(MachinePart::Machine).unwrap();
        }

        self.machines.shell(stale, "systemctl start orca");
        wait_until("the prompt", RECOVERY_TIME_MAX, || {
            self.machines.orca(stale, &["recover"]).stderr.contains("pass -y")
        });
        self.machines.orca(stale, &["recover", "-y"]).assert_success();

        let boot_order = if self.rng.random_bool(0.5) { [from, to] } else { [to, from] };
        for node in boot_order {
            self.machines.machine(node).restart().unwrap();
        }

        let rows = self.writers[database].results().acknowledged;
        self.recover();
        self.check_rows(self.databases[database], &rows, "after `orca recover`");
        // A node would mistake a container of the lost state for a new replica with the same ID.
        assert!(replica_id(&self.json(&["status", service])) > lost_replica, "a replica ID was allocated again");
        Ok(())
    }

    fn count_current_copies(&self, node: u8) -> usize {
        let labels = self.machines.shell(node, "cat /var/lib/docker/volumes/*/orca-copy.json");
        labels.matches(r#""role":"current""#).count()
    }

    /// Flips one bit of a repository file. A backup that is created after the drill must survive the repair, and so must
    /// every backup that does not need the file.
    pub(super) fn corrupt_repository(&mut self) -> Result<(), CommandOutput> {
        if self.backups.is_empty() {
            self.back_up(|run| require_success(run.orca(&["backup", "create"])))?;
        }

        let directory = ["data", "index", "snapshots"][self.rng.random_range(0..3_usize)];
        let file = self.flip_bit(directory);
        let earlier: SortedSet<String> = self.backups.keys().cloned().collect();
        self.orca(&["backup", "drill"]);
        let created = self.back_up(|run| require_success(run.orca(&["backup", "create"])));

        let repaired = self.orca(&["backup", "repair"]);
        let listed = self.listed_backups();
        let lost: SortedSet<String> = self.backups.keys().filter(|id| !listed.contains(*id)).cloned().collect();
        eprintln!("corrupted {file}, which cost {} of {} backups", lost.len(), self.backups.len());
        let is_loss_expected = match directory {
            "data" => lost.is_subset(&earlier),
            "snapshots" => lost.iter().all(|id| file.ends_with(id)),
            _ => lost.is_empty(),
        };
        assert!(is_loss_expected, "after the corruption of {file}, these backups are lost: {lost:?}\n{repaired}");
        self.backups.retain(|id, _| !lost.contains(id));

        let check =
            format!("RESTIC_PASSWORD=$(orca -q backup key) restic --no-cache -r {REPOSITORY} check --read-data");
        self.machines.shell(1, &check);
        created
    }

    /// The IDs of the backups of all volumes. The result of a drill may also name a backup that no longer exists.
    fn listed_backups(&self) -> SortedSet<String> {
        let listed = self.json(&["backup", "list"]);
        let volumes = listed["volumes"].as_array().unwrap().iter();
        let snapshots = volumes.flat_map(|volume| volume["snapshots"].as_array().into_iter().flatten());
        snapshots.map(|snapshot| snapshot["id"].as_str().unwrap().to_owned()).collect()
    }

    /// Returns the path of the file, which is selected at random.
    fn flip_bit(&mut self, directory: &str) -> String {
        const SCRIPT: &str = "
import sys
with open(sys.argv[1], 'r+b') as file:
    content = bytearray(file.read())
    content[int(sys.argv[2]) % len(content)] ^= 1
    file.seek(0)
    file.write(content)
";
        let listing =
            self.machines.shell(1, &format!("find {REPOSITORY}/{directory} -type f | grep -E '/[0-9a-f]{{64}}$'"));
        let files: Vec<&str> = listing.lines().collect();
        let file = files[self.rng.random_range(0..files.len())];

        let position = self.rng.random::<u32>().to_string();
        self.machines.run(1, &["python3", "-c", SCRIPT, file, &position]).assert_success();
        file.to_owned()
    }

    /// Cancels a move, a backup or a drill as soon as it is listed, unless it has finished by then.
    pub(super) fn cancel_operation(&mut self, service: &str, to: &str) {
        let commands: [&[&str]; 3] =
            [&["volume", "move", service, "--to", to], &["backup", "create", service], &["backup", "drill", service]];
        let mut command = self.machines.machine(1).command("orca").unwrap();
        command.arg("-y").args(commands[self.rng.random_range(0..commands.len())]);
        let mut running = RunningCommand::start(command, b"");

        let mut active = None;
        wait_until("the operation", RECOVERY_TIME_MAX, || {
            active = self.active_operation();
            active.is_some() || !running.is_running()
        });
        let cancelled = active.map(|id| self.orca(&["operation", "cancel", &id]));
        let output = running.wait();

        if cancelled.is_some_and(|cancelled| cancelled.code == 0) {
            eprintln!("cancelled");
            assert!(output.code != 0 && output.stderr.contains("cancelled"), "{output}");
        }
        wait_until("the end of the operation", RECOVERY_TIME_MAX, || self.active_operation().is_none());
    }

    fn active_operation(&self) -> Option<String> {
        let listed = self.json(&["operation", "ls"]);
        let operations = listed["operations"].as_array().unwrap();
        operations
            .iter()
            .find(|operation| operation["finished_at"].is_null())
            .map(|operation| operation["id"].to_string())
    }
}
