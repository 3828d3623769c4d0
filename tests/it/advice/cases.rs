//! The faults of `cargo xtask long advice`. Each has the advice that `orca why` must give, and the change that this
//! advice names. Real programs produce the error messages, except where a comment says otherwise.

use orca_model::diagnosis::Code;

/// The server that the cases with a database client share.
pub const DATABASE: &str = r#"[[service]]
name = "db"
image = "orca-test/postgres:15"
port = 5432
env = { POSTGRES_PASSWORD = "correct" }
readiness = { exec = ["pg_isready", "--host=127.0.0.1", "--username=postgres"], timeout_secs = 10 }
"#;

const DATABASE_URL: &str = "postgres://postgres:correct@db:5432/postgres";
/// Every server of the cases responds to this path.
const SERVED_PATH: &str = "/hostname";
const SHELL_SERVER: &str = "exec httpd -f -p 8080 -h /etc";
const PYTHON_SERVER: &str = "import http.server as h, os\nos.chdir('/etc')\n\
                             h.ThreadingHTTPServer(('', 8080), h.SimpleHTTPRequestHandler).serve_forever()";
const NODE_SERVER: &str = "require('http').createServer((_, response) => response.end()).listen(8080)";

/// A request for /deadlock never releases the lock that all requests need.
const DEADLOCKING_SERVER: &str = "import http.server as h, os, threading
os.chdir('/etc')
lock = threading.Lock()
class Handler(h.SimpleHTTPRequestHandler):
    def do_GET(self):
        with lock:
            if self.path == '/deadlock':
                lock.acquire()
            super().do_GET()
h.ThreadingHTTPServer(('', 8080), Handler).serve_forever()";

/// One connection writes for a second, while the other does not wait.
const SQLITE_WRITERS: &str = "import sqlite3, threading
first = sqlite3.connect('/tmp/db', check_same_thread=False)
first.execute('BEGIN EXCLUSIVE')
threading.Timer(1, first.commit).start()
second = sqlite3.connect('/tmp/db', timeout=0)
second.execute('BEGIN EXCLUSIVE')";

#[derive(Debug)]
pub struct Case {
    /// The name of the case, and of its service.
    pub name: &'static str,
    /// The service file with the fault.
    pub file: String,
    pub trigger: Trigger,
    pub code: Option<Code>,
    /// A part of the cause.
    pub cause: &'static str,
    /// A part of the advice.
    pub advice: &'static str,
    pub remedies: Vec<Remedy>,
    /// The variant of `LineError` that the log line has.
    pub line_error: Option<&'static str>,
    /// The path that must respond with 200 afterwards. Without one, the service must complete.
    pub working_path: Option<&'static str>,
}

/// The action that causes the fault in a running service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Trigger {
    None,
    /// Requests for this path, until the fault is reported.
    Request(&'static str),
    /// These arguments of `orca`, with the name of the service for `NAME`.
    Command(&'static str),
    /// Docker disconnects the container from its network.
    Disconnection,
}

#[derive(Debug, Clone, Copy)]
pub enum Remedy {
    /// Runs the `orca` command in the advice.
    Command,
    /// Deploys the `key = value` in the advice.
    Setting,
    /// Deploys the file with the first text replaced by the second.
    Edit(&'static str, &'static str),
}

impl Case {
    /// A service that is routed as `NAME.test`. `keys` contains no table headers.
    fn new(name: &'static str, image: &str, keys: &str) -> Case {
        let file = format!(
            "[[service]]\nname = \"{name}\"\nimage = \"orca-test/{image}\"\nport = 8080\ndomain = \"{name}.test\"\n\
             deploy.drain_timeout_secs = 1\ndeploy.stop_grace_secs = 1\n{keys}\n"
        );
        Case::from_file(name, file)
    }

    fn from_file(name: &'static str, file: String) -> Case {
        Case {
            name,
            file,
            trigger: Trigger::None,
            code: None,
            cause: "",
            advice: "",
            remedies: Vec::new(),
            line_error: None,
            working_path: Some(SERVED_PATH),
        }
    }

    fn app(name: &'static str, keys: &str) -> Case {
        Case::new(name, "app:1", keys).serving("/version")
    }

    /// Serves if the shell script succeeds.
    fn shell(name: &'static str, script: &str, keys: &str) -> Case {
        let command = ["sh", "-c", &format!("{script} && {SHELL_SERVER}")];
        Case::new(name, "busybox:1", &format!("command = {command:?}\n{keys}"))
    }

    /// Serves if the Python script succeeds.
    fn python(name: &'static str, script: &str, keys: &str) -> Case {
        let command = ["python3", "-c", &format!("{script}\n{PYTHON_SERVER}")];
        Case::new(name, "gunicorn:1", &format!("command = {command:?}\n{keys}"))
    }

    /// Serves if the JavaScript succeeds.
    fn node(name: &'static str, script: &str, keys: &str) -> Case {
        let command = ["node", "-e", &format!("{script}; {NODE_SERVER}")];
        Case::new(name, "node:1", &format!("command = {command:?}\n{keys}"))
    }

    /// Serves if it can run the query on the database at `url`.
    fn database_client(name: &'static str, url: &str, query: &str) -> Case {
        let script = format!("import os, psycopg2\npsycopg2.connect(os.environ['URL']).cursor().execute('{query}')");
        Case::python(name, &script, &format!("env.URL = \"{url}\""))
    }

    /// A database client whose URL has `wrong` instead of `correct`.
    fn wrong_url(name: &'static str, correct: &'static str, wrong: &'static str) -> Case {
        Case::database_client(name, &DATABASE_URL.replace(correct, wrong), "SELECT 1").edit(wrong, correct)
    }

    /// A service without a port, whose command exits with 0.
    fn task(name: &'static str) -> Case {
        let file = format!("[[service]]\nname = \"{name}\"\nimage = \"orca-test/busybox:1\"\ncommand = [\"true\"]\n");
        Case { working_path: None, ..Case::from_file(name, file) }
    }

    fn serving(self, path: &'static str) -> Case {
        Case { working_path: Some(path), ..self }
    }

    fn triggered_by(self, trigger: Trigger) -> Case {
        Case { trigger, ..self }
    }

    fn advises(self, cause: &'static str, advice: &'static str) -> Case {
        Case { cause, advice, ..self }
    }

    fn with_code(self, code: Code) -> Case {
        Case { code: Some(code), ..self }
    }

    fn with_line_error(self, variant: &'static str) -> Case {
        Case { line_error: Some(variant), ..self }
    }

    fn apply(mut self, remedy: Remedy) -> Case {
        self.remedies.push(remedy);
        self
    }

    fn edit(self, from: &'static str, to: &'static str) -> Case {
        self.apply(Remedy::Edit(from, to))
    }
}

pub fn all() -> Vec<Case> {
    let groups = [
        storage_cases(),
        permission_cases(),
        command_cases(),
        exit_cases(),
        configuration_cases(),
        database_cases(),
        listener_cases(),
        probe_cases(),
        response_cases(),
        placement_cases(),
        operation_cases(),
    ];
    groups.into_iter().flatten().collect()
}

fn storage_cases() -> Vec<Case> {
    let read_only_volume = "volume = [{ name = \"settings\", path = \"/data\", read_only = true }]";
    // The script imitates the check and the message of Rails.
    let pid_check = "if [ -e /data/server.pid ]; then echo 'A server is already running' >&2; exit 1; fi; \
                     [ -e /data/killed ] || { touch /data/server.pid /data/killed; exit 1; }";

    vec![
        Case::shell("read-only-root", "echo 1 >/tmp/pid", "read_only = true")
            .advises("a file system that is read-only", "`tmpfs = [\"/tmp\"]`")
            .with_code(Code::ReadOnly)
            .apply(Remedy::Setting),
        Case::shell("read-only-volume", "echo 1 >/data/x", read_only_volume)
            .advises("a file system that is read-only", "remove `read_only` from the volume at /data")
            .edit(", read_only = true", ""),
        Case::shell("shm-full", "dd if=/dev/zero of=/dev/shm/x bs=1M count=80", "")
            .advises("its shared memory (/dev/shm) is full", "`shm_size = ")
            .with_code(Code::DiskFull)
            .apply(Remedy::Setting),
        Case::shell("tmpfs-full", "dd if=/dev/zero of=/tmp/x bs=1M count=2", "tmpfs = [\"/tmp:size=1m\"]")
            .advises("its tmpfs at /tmp is full", "raise the size of /tmp in `tmpfs`")
            .edit("size=1m", "size=8m"),
        Case::python("sqlite-locked", SQLITE_WRITERS, "")
            .advises("holds the lock of its SQLite database", "PRAGMA busy_timeout=5000")
            .edit("second.execute(", "second.execute('PRAGMA busy_timeout=5000'); second.execute("),
        Case::shell("stale-pid-file", pid_check, "volume = [{ name = \"state\", path = \"/data\" }]")
            .advises("was left by an earlier run", "remove the stale file in the entry point")
            .edit("if [ -e", "rm -f /data/server.pid; if [ -e"),
        Case::shell("missing-file", "cat /etc/app.conf", "file = []")
            .advises("a file or directory that it needs does not exist", "or mount it")
            .edit("file = []", "file = [{ path = \"/etc/app.conf\", content = \"a\" }]"),
    ]
}

fn permission_cases() -> Vec<Case> {
    vec![
        Case::python("file-owner", "open('/srv/x', 'w')", "user = \"1000\"")
            .advises("denied permission to access a file", "set `user` to the owner")
            .with_code(Code::PermissionDenied)
            .edit("user = \"1000\"", "user = \"0\""),
        Case::shell("script-mode", "/run.sh", &script_file("#!/bin/sh\n", "0644"))
            .advises("to run or write a file from a script", "make the file executable")
            .edit("0644", "0755"),
        Case::shell("dropped-capability", "chown 1000 /tmp", "cap_drop = [\"ALL\"]")
            .advises("denied permission to access a file", "`cap_add = ")
            .apply(Remedy::Setting),
        Case::node("socket-directory", "require('net').createServer().listen('/app.sock')", "user = \"1000\"")
            .advises("to create its Unix socket", "such as /tmp")
            .edit("/app.sock", "/tmp/app.sock"),
    ]
}

fn script_file(content: &str, mode: &str) -> String {
    format!("file = [{{ path = \"/run.sh\", content = {content:?}, mode = \"{mode}\" }}]")
}

fn command_cases() -> Vec<Case> {
    let needs_pid_one = "read pid rest </proc/self/stat; [ $pid = 1 ] || exec init";

    vec![
        Case::shell("crlf", "sh /run.sh", &script_file("true\r\n", "0755"))
            .advises("a script has Windows line endings", "convert the script to LF")
            .edit("\\r", ""),
        Case::shell("no-interpreter", "/run.sh", &script_file("#!/bin/env bash\n", "0755"))
            .advises("the interpreter or loader is missing", "name an interpreter that the image has")
            .edit("env bash", "env sh"),
        Case::shell("unknown-program", "prepare", "")
            .advises("it runs a command that is not in the image", "correct `command`")
            .edit("prepare", "true"),
        Case::shell("unknown-option", "cat --everything", "")
            .advises("does not accept its command-line arguments", "correct `command`")
            .edit("--everything", "/etc/hosts"),
        Case::new("no-such-command", "busybox:1", r#"command = ["serve", "-f", "-p", "8080", "-h", "/etc"]"#)
            .advises("`serve` cannot be run", "correct `command`")
            .with_code(Code::NoSuchCommand)
            .edit("\"serve\"", "\"httpd\""),
        Case::new("no-such-script", "gunicorn:1", r#"command = ["python3", "server.py", "8080", "-d", "/etc"]"#)
            .advises("names a file, script or module that the image does not have", "correct `command`")
            .edit("\"server.py\"", "\"-m\", \"http.server\""),
        Case::shell("not-pid-one", needs_pid_one, "")
            .advises("it must be process 1", "`init = false`")
            .with_code(Code::NotPidOne)
            .with_line_error("Startup")
            .apply(Remedy::Setting),
    ]
}

fn exit_cases() -> Vec<Case> {
    let allocation = "const kept = []; for (let i = 0; i < 60; i++) kept.push(new Array(131072).fill(i))";
    let job = r#"[[job]]
name = "job-variable"
image = "orca-test/gunicorn:1"
command = ["python3", "-c", "import os; os.environ['REPORT_DAY']"]
run_on_deploy = true
# end"#;

    vec![
        Case::task("task-as-job")
            .advises("a service must keep running", "define it as a [[job]]")
            .with_code(Code::CrashLooping)
            .edit("[[service]]", "[[job]]"),
        Case::task("task-completes").advises("a service must keep running", "`restart = ").apply(Remedy::Setting),
        Case::new("daemon", "busybox:1", r#"command = ["sh", "-c", "httpd -p 8080 -h /etc"]"#)
            .advises("a service must keep running", "keep its command in the foreground")
            .edit("httpd -p", "httpd -f -p"),
        Case::python("memory-limit", "kept = b'x' * (96 << 20)", "resources.memory = \"48Mi\"")
            .advises("its limit of 48Mi of memory", "raise `memory` in [service.resources]")
            .with_code(Code::OutOfMemory)
            .edit("48Mi", "256Mi"),
        Case::node("heap-limit", allocation, "env.NODE_OPTIONS = \"--max-old-space-size=16\"")
            .advises("its runtime's heap limit", "NODE_OPTIONS=--max-old-space-size=")
            .with_line_error("HeapExhausted")
            .edit("size=16", "size=256"),
        Case::python("open-files", "kept = [open('/etc/hosts') for _ in range(100)]", "ulimits.nofile = 64")
            .advises("its limit on open files", "raise nofile in `ulimits` (now 64)")
            .with_line_error("TooManyFiles")
            .edit("nofile = 64", "nofile = 1024"),
        Case::from_file("job-variable", job.to_owned())
            .advises("the variable REPORT_DAY", "set it in [job.env]")
            .with_code(Code::JobFailed)
            .edit("# end", "[job.env]\nREPORT_DAY = \"1\""),
    ]
}

fn configuration_cases() -> Vec<Case> {
    let library = "file = [{ path = \"/usr/lib/python3/dist-packages/shop.py\", content = \"\" }]";

    vec![
        Case::python("missing-variable", "import os\nos.environ['API_KEY']", "env = {}")
            .advises("it requires the variable API_KEY", "set it in [service.env]")
            .with_line_error("MissingVariable")
            .edit("env = {}", "[service.env]\nAPI_KEY = \"1\""),
        Case::python("not-a-number", "import os\nint(os.environ['WAIT'])", "env.WAIT = \"30s\"")
            .advises("it cannot parse a value as a number", "units")
            .edit("30s", "30"),
        Case::node("invalid-url", "new URL(process.env.API)", "env.API = \"api.test/v1\"")
            .advises("a URL or connection string in its configuration is invalid", "correct its scheme")
            .edit("api.test/v1", "http://api.test/v1"),
        // The mounted file stands for a package that is copied into the image.
        Case::python("missing-package", "import shop", &format!("# {library}"))
            .advises("it loads `shop`", "install or copy it")
            .with_line_error("NoPackage")
            .edit("# file", "file"),
    ]
}

fn database_cases() -> Vec<Case> {
    let migration = r#"[service.release]
command = ["python3", "-c", """
import os, psycopg2
with psycopg2.connect(os.environ['URL']) as connection:
    connection.cursor().execute('CREATE TABLE orders ()')
"""]"#;
    let mut missing_table = Case::database_client("missing-table", DATABASE_URL, "SELECT * FROM orders");
    missing_table.file.push_str("# end");

    vec![
        Case::wrong_url("wrong-password", ":correct@", ":wrong@")
            .advises("its user name or password is refused", "use the credentials that the server has")
            .with_line_error("LoginRefused"),
        Case::wrong_url("no-password", "postgres:correct@db", "postgres@db")
            .advises("it sends no password", "pass the password in [service.env]"),
        Case::wrong_url("wrong-database", "5432/postgres", "5432/shop")
            .advises("the database `shop`, which does not exist", "correct the name")
            .with_line_error("NoDatabase"),
        Case::wrong_url("own-container", "@db:5432", "@127.0.0.1:5432")
            .advises("which is its own container", "use the name of the service: db:5432")
            .with_line_error("Unreachable"),
        Case::wrong_url("wrong-port", "@db:5432", "@db:5433").advises("listens at db:5432", "use db:5432"),
        Case::wrong_url("local-socket", "@db:5432/", "@/").advises("through a local socket", "set the database host"),
        Case::database_client("needless-tls", &format!("{DATABASE_URL}?sslmode=require"), "SELECT 1")
            .advises("it uses TLS with a server that does not", "`sslmode=disable`")
            .edit("sslmode=require", "sslmode=disable"),
        missing_table
            .advises("does not have the tables", "`command` in [service.release]")
            .with_line_error("SchemaMismatch")
            .edit("# end", migration),
    ]
}

fn listener_cases() -> Vec<Case> {
    let slow_start = "env.START_DELAY_MS = \"8000\"\ndeploy.ready_timeout_secs = 3";

    vec![
        Case::app("loopback", "env.BIND = \"127.0.0.1\"")
            .advises("listens on 127.0.0.1:8080", "make it listen on 0.0.0.0:8080")
            .with_code(Code::ListensOnLoopback)
            .edit("127.0.0.1", "0.0.0.0"),
        Case::shell("other-port", "httpd -p 127.0.0.1:2019 && exec httpd -f -p 9090 -h /etc", "")
            .advises("not on 8080", "`port = 9090`")
            .with_code(Code::ListensElsewhere)
            .apply(Remedy::Setting),
        Case::shell("port-in-use", "httpd -p 127.0.0.1:8080", "")
            .advises("the port it tries to listen on is in use", "make it listen on another port")
            .with_code(Code::PortTaken)
            .edit("127.0.0.1:8080", "127.0.0.1:8081"),
        Case::shell("foreign-address", "exec httpd -f -p 192.0.2.1:8080 -h /etc", "")
            .advises("an address that its container does not have", "make it listen on 0.0.0.0")
            .edit("192.0.2.1", "0.0.0.0"),
        Case::app("slow-start", slow_start)
            .advises("listens on no port", "raise `ready_timeout_secs` in [service.deploy]")
            .with_code(Code::NotListening)
            .edit("ready_timeout_secs = 3", "ready_timeout_secs = 60"),
    ]
}

fn probe_cases() -> Vec<Case> {
    let slow_liveness = "liveness = { path = \"/slow?20000\", interval_secs = 1, timeout_secs = 1 }";

    vec![
        Case::app("probe-path", "health = \"/health\"")
            .advises("the service answers 404", "correct the path")
            .with_code(Code::ProbeStatus)
            .edit("\"/health\"", "\"/healthz\""),
        Case::app("probe-timeout", "readiness = { path = \"/slow?20000\", timeout_secs = 1 }")
            .advises("within 1 s", "raise `timeout_secs` in [service.readiness]")
            .with_code(Code::ProbeTimeout)
            .edit("timeout_secs = 1 }", "timeout_secs = 30 }"),
        Case::app("probe-program", "readiness.exec = [\"/check\", \"echo\"]")
            .advises("cannot be run in the container", "correct `exec` in [service.readiness]")
            .with_code(Code::ProbeCommand)
            .edit("/check", "/orca-test-app"),
        Case::app("probe-grpc", "readiness.grpc = true")
            .advises("its gRPC health check fails", "use `path` or `tcp`")
            .with_code(Code::ProbeGrpc)
            .edit("grpc = true", "tcp = true"),
        Case::app("slow-liveness", slow_liveness)
            .advises("its liveness probe failed", "`failure_threshold` in [service.liveness]")
            .with_code(Code::NotAlive)
            .edit("timeout_secs = 1 }", "timeout_secs = 30 }"),
    ]
}

fn response_cases() -> Vec<Case> {
    let deadlocking =
        format!("command = {:?}\nresponse_timeout_secs = 1\n# end", ["python3", "-c", DEADLOCKING_SERVER]);

    vec![
        Case::new("deadlock", "gunicorn:1", &deadlocking)
            .triggered_by(Trigger::Request("/deadlock"))
            .advises("", "set `health`")
            .apply(Remedy::Command)
            .edit("# end", "health = \"/hostname\""),
        Case::app("slow-response", "response_timeout_secs = 1")
            .triggered_by(Trigger::Request("/slow?2000"))
            .advises("", "raise `response_timeout_secs`")
            .with_code(Code::BadResponse)
            .edit("response_timeout_secs = 1", "response_timeout_secs = 10")
            .serving("/slow?2000"),
    ]
}

fn placement_cases() -> Vec<Case> {
    vec![
        Case::app("no-memory", "resources.memory = \"900Gi\"")
            .advises("of unreserved memory", "lower [service.resources]")
            .with_code(Code::NoCapacity)
            .edit("900Gi", "32Mi"),
        Case::app("no-such-node", "placement.node = \"n99\"")
            .advises("which does not exist", "known nodes: `n1`")
            .with_code(Code::NoSuchNode)
            .edit("n99", "n1"),
        Case::app("no-such-label", "placement.labels = { zone = \"eu-9\" }")
            .advises("no node has the label", "correct `labels` in [service.placement]")
            .with_code(Code::NoSuchLabel)
            .edit("zone = \"eu-9\"", ""),
    ]
}

fn operation_cases() -> Vec<Case> {
    vec![
        Case::app("stopped", "")
            .triggered_by(Trigger::Command("stop NAME"))
            .advises("it was stopped", "orca start")
            .with_code(Code::Stopped)
            .apply(Remedy::Command),
        Case::app("maintenance", "")
            .triggered_by(Trigger::Command("maintenance on NAME"))
            .advises("maintenance mode", "orca maintenance off")
            .apply(Remedy::Command),
        Case::app("scaled-to-zero", "")
            .triggered_by(Trigger::Command("scale NAME 0"))
            .advises("scaled to 0 replicas", "orca scale")
            .apply(Remedy::Command),
        Case::app("disconnected", "")
            .triggered_by(Trigger::Disconnection)
            .advises("disconnected from its network", "orca restart")
            .with_code(Code::Disconnected)
            .apply(Remedy::Command),
    ]
}
