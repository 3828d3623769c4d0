//! The running application. Every command that changes it is followed by all checks.

use std::cell::OnceCell;
use std::net::Ipv4Addr;
use std::time::Instant;

use orca_model::collections::SortedMap;
use orca_test_bed::Init;
use rand::rngs::StdRng;

use super::files;
use super::git::Repository;
use super::project::{Project, Role, Service};
use super::traffic::Traffic;
use super::versions::{self, VISITOR_PORT};
use crate::support::{Cluster, CommandOutput, WAIT_TIMEOUT, wait_for, wait_until};

pub const NODES: [u8; 3] = [1, 2, 3];
pub const IMAGES: [&str; 5] = [
    "orca-test/nginx-php:1",
    "orca-test/gunicorn:1",
    "orca-test/node:1",
    "orca-test/postgres:15",
    "orca-example/redis:7",
];
const DEPLOY: [&str; 3] = ["deploy", "-f", "/srv/shared/shop"];

/// The expected result of a command.
#[derive(Debug, Clone, Copy)]
pub struct Outcome {
    exit_code: i32,
    interrupted_role: Option<Role>,
}

pub struct Shop {
    /// Declared first, so that it stops before the machines.
    pub traffic: Traffic,
    pub machines: Cluster,
    pub rng: StdRng,
    /// The configuration that `orca rollback` returns to, where that is known and still works.
    pub rollback_targets: SortedMap<Role, Service>,
    /// Whether a machine has replaced a lost node under its name.
    pub has_replacement: bool,
    /// The state of the application that clients must currently observe.
    serving: Project,
    last_number: u32,
    /// Created by the first step that needs it.
    repository: OnceCell<Repository>,
}

impl Outcome {
    pub const COMPLETE: Outcome = Outcome { exit_code: 0, interrupted_role: None };
    pub const REFUSED: Outcome = Outcome { exit_code: 6, interrupted_role: None };
    pub const ROLLED_BACK: Outcome = Outcome { exit_code: 7, interrupted_role: None };

    /// Allows requests that need this service to fail until the command exits.
    pub fn allow_failures_of(self, role: Role) -> Outcome {
        Outcome { interrupted_role: Some(role), ..self }
    }
}

impl Shop {
    /// Installs the cluster, deploys the application and starts the traffic.
    pub fn install(rng: StdRng) -> Shop {
        let machines = Cluster::create_machines(3, Init::Systemd);
        machines.load_images(&IMAGES);
        for node in NODES {
            install_node(&machines, node);
        }
        machines.wait_for_voters(1, NODES.len());

        let serving = Project::initial();
        let secrets = Role::ALL.map(|role| format!("{}={}\n", role.secret_name(), serving[role].secret_value()));
        machines.write(1, "/root/secrets", secrets.concat());
        machines.orca(1, &["secrets", "import", "/root/secrets", "--project", "shop"]).assert_success();
        machines.orca(1, &["secrets", "generate", "DB_PASSWORD", "--project", "shop"]).assert_success();

        files::write(&serving, &machines.shared_directory().join("shop"));
        let deployed = machines.orca(1, &DEPLOY).assert_success();
        start_socket_io_client(&machines, 1);

        let traffic = Traffic::start(addresses(&machines));
        let mut shop = Shop {
            traffic,
            machines,
            rng,
            rollback_targets: SortedMap::new(),
            has_replacement: false,
            serving,
            last_number: 0,
            repository: OnceCell::new(),
        };
        shop.check(&deployed, Outcome::COMPLETE, &[]);
        shop
    }

    /// A copy of the current state, from which a step derives its request.
    pub fn project(&self) -> Project {
        self.serving.clone()
    }

    /// A number for a version or a name that has not been used yet.
    pub fn next_number(&mut self) -> u32 {
        self.last_number += 1;
        self.last_number
    }

    /// Writes the files for `requested` and deploys them.
    pub fn deploy(&mut self, flags: &[&str], requested: &Project, outcome: Outcome) -> CommandOutput {
        files::write(requested, &self.machines.shared_directory().join("shop"));
        self.run(&[&DEPLOY, flags].concat(), requested, outcome)
    }

    /// Runs an `orca` command that results in `requested` if it succeeds.
    ///
    /// The expected state follows from the actual exit code. A false success is therefore reported with its effect on
    /// the clients.
    pub fn run(&mut self, arguments: &[&str], requested: &Project, outcome: Outcome) -> CommandOutput {
        let output = self.machines.orca(1, &[&["-y"], arguments].concat());
        self.check_result(output, requested, outcome)
    }

    /// Deploys the files for `requested` with a Git push.
    pub fn push(&mut self, requested: &Project, outcome: Outcome) {
        let output = self.repository().push(&self.machines, requested);
        self.check_result(output, requested, outcome);
    }

    /// Lets requests enter only at these machines from now on.
    pub fn send_requests_to(&mut self, machines: &[u8]) {
        self.traffic.nodes = machines.iter().map(|machine| self.machines.machine(*machine).address()).collect();

        let violations = self.traffic.check_requests(&[]);
        if !violations.is_empty() {
            self.fail(&self.machines.orca(machines[0], &["status"]), &violations);
        }
    }

    /// Waits until all replicas respond after a change of a host, and runs all checks. Until then, requests that need
    /// an `unavailable` service may fail.
    pub fn check_after_host_change(&mut self, unavailable: &[Role]) {
        let deadline = Instant::now() + 2 * WAIT_TIMEOUT;
        wait_for("all replicas to respond", 5 * WAIT_TIMEOUT, || {
            let violations = versions::check(&self.serving, &addresses(&self.machines));
            (violations.is_empty() || Instant::now() > deadline).then_some(())
        });

        let nodes = self.machines.orca(1, &["nodes"]);
        self.check(&nodes, Outcome::COMPLETE, unavailable);
    }

    pub fn repository(&self) -> &Repository {
        self.repository.get_or_init(|| Repository::create(&self.machines))
    }

    fn check_result(&mut self, output: CommandOutput, requested: &Project, outcome: Outcome) -> CommandOutput {
        let mut unavailable = self.removed_roles();
        unavailable.extend(outcome.interrupted_role);

        match self.serving.after_exit(output.code, requested) {
            Some(project) => self.serving = project,
            None => self.fail(&output, &[format!("expected exit code {}", outcome.exit_code)]),
        }

        self.check(&output, outcome, &unavailable);
        output
    }

    fn check(&mut self, output: &CommandOutput, outcome: Outcome, unavailable: &[Role]) {
        let mut violations = self.traffic.check_requests(unavailable);
        violations.extend(versions::check(&self.serving, &addresses(&self.machines)));

        let late_failures = self.traffic.check_requests(&self.removed_roles());
        violations.extend(late_failures.iter().map(|failure| format!("after the command, {failure}")));
        violations.extend(self.traffic.check_rows(&self.serving));

        if output.code != outcome.exit_code {
            violations.push(format!("expected exit code {}", outcome.exit_code));
        }
        if !violations.is_empty() {
            self.fail(output, &violations);
        }

        eprintln!("        exit {} after {:.1?}, {} rows", output.code, output.elapsed, self.traffic.row_count());
    }

    fn removed_roles(&self) -> Vec<Role> {
        Role::ALL.into_iter().filter(|role| !self.serving[*role].is_deployed).collect()
    }

    fn fail(&self, output: &CommandOutput, violations: &[String]) -> ! {
        self.print_output(&["ps"]);
        self.print_output(&["events", "--last", "40"]);
        for role in Role::ALL {
            self.print_output(&["logs", &self.serving[role].qualified_name(), "--tail", "10"]);
        }

        panic!("{output}--- violations after exit code {}\n{}", output.code, violations.join("\n"));
    }

    fn print_output(&self, arguments: &[&str]) {
        let output = self.machines.orca(1, arguments);
        eprintln!("--- orca {}\n{}{}", arguments.join(" "), output.stdout, output.stderr);
    }
}

pub fn install_node(machines: &Cluster, node: u8) {
    // Lookups of removed services must not leave the machine.
    machines.shell(node, "rm -f /etc/resolv.conf; echo nameserver 127.0.0.1 >/etc/resolv.conf");
    machines.install(node, &[]);
}

/// Starts the Socket.IO client on a machine. It connects through the next one.
pub fn start_socket_io_client(machines: &Cluster, machine: u8) {
    machines.write(machine, "/root/visitor/visitor.mjs", include_str!("../../long/lifecycle/visitor.mjs"));
    let command = format!(
        "docker run --detach --name=visitor --restart=always --network=host --add-host=chat.test:{} \
         --volume=/root/visitor:/srv orca-test/node:1 node visitor.mjs http://chat.test {VISITOR_PORT}",
        machines.machine(machine + 1).address()
    );
    machines.shell(machine, &command);

    wait_until("the Socket.IO client to start", WAIT_TIMEOUT, || {
        machines.shell(machine, "docker logs visitor").contains("listening")
    });
}

fn addresses(machines: &Cluster) -> [Ipv4Addr; 3] {
    NODES.map(|node| machines.machine(node).address())
}
