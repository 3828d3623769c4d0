//! Runs each project of `tests/long/compose` under Docker Compose and under Orca, applies the same edits to both, and
//! compares the responses that a client receives. `tests/long/compose/README.md` describes the steps. `cargo xtask long
//! compose` runs this test.

#![expect(clippy::unwrap_used, reason = "a test that cannot continue fails")]

#[expect(dead_code, unused_imports, unused_macros, reason = "it is shared with the normal suite, which uses all of it")]
mod support;

use std::net::TcpListener;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;
use std::{env, fs, thread};

use orca_test_bed::Init;

use crate::support::{
    Cluster, CommandOutput, RunningCommand, WAIT_TIMEOUT, serve_git, shell_quote, wait_for, wait_until,
};

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/long/compose");
const PROJECTS_MIN: usize = 12;
const IMAGES: [&str; 6] = [
    "orca-test/nginx-php:1",
    "orca-test/gunicorn:1",
    "orca-test/busybox:1",
    "orca-test/postgres:15",
    "orca-example/redis:7",
    "orca-test/rabbitmq:3",
];
/// The first two machines form the cluster. Clients use the one to which the CLI does not connect.
const ORCA_MACHINE: u8 = 2;
const COMPOSE_MACHINE: u8 = 3;
/// The port of a listener on the host, which represents the internet.
const OUTSIDE_PORT: u16 = 8099;
/// The port of the Git server on the host.
const GIT_PORT: u16 = 8098;

/// The two copies of one project.
struct Comparison<'a> {
    machines: &'a Cluster,
    name: &'a str,
    /// On the host, where the CLI runs.
    orca_directory: PathBuf,
    /// The output of the last `up`, `orca` or `refused` step.
    deploy_output: String,
    /// The names under which the project was deployed.
    deployed_names: Vec<String>,
    has_webhook: bool,
}

#[derive(Debug, Clone, Copy)]
enum Side {
    Compose,
    Orca,
}

#[test]
fn clients_receive_the_same_responses_from_orca_and_from_compose() {
    let selection = env::var("ORCA_TEST_PROJECTS").unwrap_or_default();
    let mut names = project_names();
    assert!(names.len() >= PROJECTS_MIN, "{names:?}");
    for selected in selection.split(',').filter(|selected| !selected.is_empty()) {
        assert!(names.iter().any(|name| name == selected), "there is no project `{selected}` among {names:?}");
    }
    names.retain(|name| selection.is_empty() || selection.split(',').any(|selected| selected == name));

    let machines = install();
    let _listener = TcpListener::bind((machines.testbed().host(), OUTSIDE_PORT)).unwrap();
    let git_listener = TcpListener::bind((machines.testbed().host(), GIT_PORT)).unwrap();
    serve_git(git_listener, machines.directory().join("git"), |_, _, _, _| 404);

    let mut failed = Vec::new();
    for name in &names {
        let started = Instant::now();
        let mut comparison = Comparison::new(&machines, name);
        let has_passed = catch_unwind(AssertUnwindSafe(|| comparison.run_steps())).is_ok();
        if !has_passed {
            comparison.print_state();
            failed.push(name);
        }

        comparison.remove();
        eprintln!("{name}: {} after {:.0?}", if has_passed { "passed" } else { "FAILED" }, started.elapsed());
    }
    assert!(failed.is_empty(), "{} of {} projects failed: {failed:?}", failed.len(), names.len());
}

fn project_names() -> Vec<String> {
    let entries = fs::read_dir(ROOT).unwrap().map(Result::unwrap);
    let projects = entries.filter(|entry| entry.path().join("steps").exists());
    let mut names: Vec<String> = projects.map(|entry| entry.file_name().into_string().unwrap()).collect();
    names.sort();
    names
}

fn install() -> Cluster {
    let machines = Cluster::create_machines(3, Init::Systemd);
    machines.load_images(&IMAGES);
    for machine in 1..=COMPOSE_MACHINE {
        // Lookups of unknown names must not leave the machine.
        machines.shell(machine, "rm -f /etc/resolv.conf; echo nameserver 127.0.0.1 >/etc/resolv.conf");
    }
    (1..=ORCA_MACHINE).for_each(|machine| machines.install(machine, &[]));

    let compose = env::var_os("ORCA_TEST_COMPOSE").expect("ORCA_TEST_COMPOSE is the path of docker-compose");
    fs::copy(compose, machines.shared_directory().join("docker-compose")).unwrap();
    machines
}

/// Runs a script on the host.
fn run_script(directory: &Path, script: &str, variables: &[(&str, String)]) -> CommandOutput {
    let mut command = Command::new("sh");
    command.args(["-ec", script]).current_dir(directory).envs(variables.iter().cloned());
    RunningCommand::start(command, b"").wait()
}

impl<'a> Comparison<'a> {
    fn new(machines: &'a Cluster, name: &'a str) -> Comparison<'a> {
        let orca_directory = machines.directory().join(name);
        let comparison = Comparison {
            machines,
            name,
            orca_directory,
            deploy_output: String::new(),
            deployed_names: vec![name.to_owned()],
            has_webhook: false,
        };
        for directory in [&comparison.orca_directory, &comparison.compose_directory()] {
            run_script(Path::new(ROOT), &format!("cp -r {name} {}", directory.display()), &[]).assert_success();
        }
        comparison
    }

    fn compose_directory(&self) -> PathBuf {
        self.machines.shared_directory().join(self.name)
    }

    fn run_steps(&mut self) {
        let steps = fs::read_to_string(Path::new(ROOT).join(self.name).join("steps")).unwrap();
        for line in steps.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
            eprintln!("{}: {line}", self.name);
            let (step, argument) = line.split_once(' ').unwrap_or((line, ""));
            match step {
                "edit" => self.edit(argument),
                "up" => self.deploy(argument),
                "reload" => drop(self.compose(&format!("restart {argument}")).assert_success()),
                "recreate" => self.recreate(argument),
                "restart" | "stop" | "start" => self.run_on_both_sides(line),
                "compose" => drop(self.compose(argument).assert_success()),
                "orca" => self.deploy_output = self.orca(argument).assert_success().to_string(),
                "refused" => self.deploy_output = self.orca(argument).assert_exit_code(2).to_string(),
                "push" => self.push(),
                "move" => self.move_volumes(argument),
                "exec" | "run" => self.compare_commands(step, argument),
                "clone" => self.use_clone(argument),
                "expect" => self.compare_responses(argument, false),
                "eventually" => self.compare_responses(argument, true),
                "output" => assert!(self.deploy_output.contains(argument), "{}", self.deploy_output),
                "no-output" => assert!(!self.deploy_output.contains(argument), "{}", self.deploy_output),
                "url" => self.open_printed_url(argument),
                _ => panic!("unknown step `{step}`"),
            }
        }
    }

    fn edit(&self, script: &str) {
        for directory in [&self.orca_directory, &self.compose_directory()] {
            run_script(directory, script, &[("PROGRAMS", format!("{ROOT}/programs"))]).assert_success();
        }
    }

    /// The options after `--` are for Orca only.
    fn deploy(&mut self, options: &str) {
        let (shared, orca_only) = options.split_once("-- ").unwrap_or((options, ""));
        let directory = self.orca_directory.display().to_string();
        let orca_options = format!("{shared} {orca_only}").replace("./", &format!("{directory}/"));
        let mut arguments = vec!["deploy", "-y", "-f", &directory];
        arguments.extend(orca_options.split_whitespace());

        let name = shared.split_whitespace().skip_while(|word| *word != "-p").nth(1);
        self.deployed_names.extend(name.map(str::to_owned));
        let deployed = thread::scope(|scope| {
            scope.spawn(|| self.compose(&format!("{shared} up --detach --build --remove-orphans")).assert_success());
            self.machines.orca_on_host(&arguments, "")
        });

        self.deploy_output = deployed.assert_success().to_string();
        if env::var_os("ORCA_TEST_VERBOSE").is_some() {
            eprintln!("{}", self.deploy_output);
        }
    }

    fn recreate(&self, service: &str) {
        self.compose(&format!("up --detach --force-recreate --no-deps {service}")).assert_success();
        self.machines.orca_on_host(&["restart", "-y", &format!("{}/{service}", self.name)], "").assert_success();
    }

    fn run_on_both_sides(&self, arguments: &str) {
        thread::scope(|scope| {
            scope.spawn(|| self.compose(arguments).assert_success());
            self.orca(&format!("{arguments} -y")).assert_success();
        });
    }

    /// Commits Orca's copy, and deploys it through a webhook.
    fn push(&mut self) {
        let name = self.name;
        let host = self.machines.testbed().host();
        let script = format!(
            "git add -A; git -c user.name=test -c user.email=test@example.com commit -q -m Push; git branch -M main; \
             git clone -q --bare . ../git/test/{name}.git"
        );
        run_script(&self.orca_directory, &script, &[]).assert_success();

        let settings = self.machines.directory().join("git/cluster.toml");
        fs::write(&settings, format!("[gitops]\nallow_hosts = ['{host}']\n")).unwrap();
        self.machines.orca_on_host(&["deploy", "-y", "-f", settings.to_str().unwrap()], "").assert_success();
        self.orca(&format!("webhooks add http://{host}:{GIT_PORT}/test/{name}.git {name} --infra")).assert_success();
        self.has_webhook = true;

        self.orca(&format!("webhooks test {name} --deploy")).assert_success();
        wait_until("the result of the push", WAIT_TIMEOUT, || {
            let list = self.orca("webhooks list").assert_success().stdout;
            !list.contains("no push yet") && !list.contains("being deployed")
        });
        eprintln!("{}", self.orca("webhooks list"));
    }

    /// Moves the service of the project's only volume to the other node.
    fn move_volumes(&self, service: &str) {
        let listed = self.machines.json_on_host(&["volume", "ls"]);
        let prefix = format!("{}/", self.name);
        let mut volumes = listed["volumes"].as_array().unwrap().iter();
        let volume = volumes.find(|volume| volume["name"].as_str().unwrap().starts_with(&prefix)).unwrap();

        let nodes = [1, ORCA_MACHINE].map(|machine| self.machines.machine(machine).name());
        let target = nodes.iter().find(|node| volume["node"] != node.as_str()).unwrap();
        self.orca(&format!("volume move -y {service} --to {target}")).assert_success();
    }

    /// Later deploys of Orca use a copy without these files. Compose has one copy, on the server.
    fn use_clone(&mut self, ignored: &str) {
        let clone = self.machines.directory().join("clones").join(self.name);
        let script = format!(
            "umask 002; mkdir -p {0}; cp -r --no-preserve=mode . {0}; cd {0}; rm -r {ignored}",
            clone.display()
        );
        run_script(&self.orca_directory, &script, &[]).assert_success();
        self.orca_directory = clone;
    }

    fn compare_responses(&self, step: &str, may_be_delayed: bool) {
        let (script, expected) = step.split_once(" => ").unwrap();
        self.compare(expected, may_be_delayed, |side| self.request(side, script));
    }

    /// `command` is `exec` or `run`.
    fn compare_commands(&self, command: &str, step: &str) {
        let (invocation, expected) = step.split_once(" => ").unwrap();
        let (service, script) = invocation.split_once(' ').unwrap();
        let compose_options = if command == "run" { "--rm --no-deps -T" } else { "-T" };

        self.compare(expected, false, |side| match side {
            Side::Compose => {
                self.compose(&format!("{command} {compose_options} {service} sh -c {}", shell_quote(script))).stdout
            }
            Side::Orca => {
                self.orca_with_words(&[command, "-T", service, "--", "sh", "-c", script]).assert_success().stdout
            }
        });
    }

    /// Compose returns before its containers are ready. Orca's first response must be the right one.
    fn compare(&self, expected: &str, may_be_delayed: bool, respond: impl Fn(Side) -> String) {
        let (reference, _) = wait_for(&format!("Compose to respond with `{expected}`"), WAIT_TIMEOUT, || {
            Some(respond(Side::Compose)).filter(|text| text.contains(expected))
        });

        let (response, _) = wait_for(&format!("Orca to respond with `{reference}`"), WAIT_TIMEOUT, || {
            let response = respond(Side::Orca);
            (!may_be_delayed || response == reference).then_some(response)
        });
        assert_eq!(response, reference, "Orca (left) differs from Compose\n{}", self.deploy_output);
    }

    /// Runs a client script, in which `get PORT/PATH [OPTION...]` prints a response's body and status.
    fn request(&self, side: Side, script: &str) -> String {
        let (machine, directory) = match side {
            Side::Compose => (COMPOSE_MACHINE, self.compose_directory()),
            Side::Orca => (ORCA_MACHINE, self.orca_directory.clone()),
        };
        let get = r#"get() { url=$1; shift; curl -s -m 10 -w ' [%{http_code}]' "$@" "http://$HOST:$url" || true; }"#;
        let variables = [
            ("HOST", self.machines.machine(machine).address().to_string()),
            ("OUTSIDE", format!("{}:{OUTSIDE_PORT}", self.machines.testbed().host())),
        ];
        run_script(&directory, &format!("{get}; {script}"), &variables).stdout
    }

    /// The deploy printed a URL that responds with this text.
    fn open_printed_url(&self, expected: &str) {
        let addresses = [1, ORCA_MACHINE].map(|machine| format!("http://{}", self.machines.machine(machine).address()));
        let urls =
            self.deploy_output.split_whitespace().filter(|word| addresses.iter().any(|url| word.starts_with(url)));
        let mut responses =
            urls.map(|url| run_script(Path::new(ROOT), "curl -s -m 10 \"$URL\"", &[("URL", url.to_owned())]));
        assert!(responses.any(|response| response.stdout.contains(expected)), "{}", self.deploy_output);
    }

    /// Runs the CLI in the project's directory.
    fn orca(&self, arguments: &str) -> CommandOutput {
        self.orca_with_words(&Vec::from_iter(arguments.split_whitespace()))
    }

    fn orca_with_words(&self, words: &[&str]) -> CommandOutput {
        let mut command = self.machines.command_on_host();
        command.current_dir(&self.orca_directory).args(words);
        RunningCommand::start(command, b"").wait()
    }

    fn compose(&self, arguments: &str) -> CommandOutput {
        let script = format!("cd /srv/shared/{} && DOCKER_BUILDKIT=0 ../docker-compose {arguments}", self.name);
        self.machines.run(COMPOSE_MACHINE, &["sh", "-c", &script])
    }

    fn print_state(&self) {
        eprintln!("{}", self.compose("logs --tail 10"));
        eprintln!("{}", self.machines.orca_on_host(&["ps"], ""));
        eprintln!("{}", self.machines.orca_on_host(&["events", "--last", "15"], ""));
    }

    /// Frees the ports for the next project.
    fn remove(mut self) {
        if self.has_webhook {
            self.orca(&format!("webhooks rm -y {}", self.name)).assert_success();
        }

        self.deployed_names.sort();
        self.deployed_names.dedup();
        for name in &self.deployed_names {
            self.compose(&format!("-p {name} --profile '*' down --volumes --timeout 0")).assert_success();
            // A project whose first deploy was refused does not exist.
            let removed = self.machines.orca_on_host(&["rm", "-y", "--volumes", &format!("{name}/")], "");
            assert!(matches!(removed.code, 0 | 5), "{removed}");
        }
    }
}
