use super::*;
use crate::why::tests::World;
use orca_model::keys::SERVICE;

/// Output, and a fragment of the expected cause or fix.
const CASES: &[(&str, &str)] = &[
    ("KeyError: 'PORT'", "variable PORT"),
    ("1 validation error for Settings\nsmtp_host\n  Field required [type=missing]", "variable SMTP_HOST"),
    ("Error: connect ECONNREFUSED ::1:5432\n    at connect (node:net:1:2)\nnpm error code 1", "service: db:5432"),
    (
        "PSQLException: Connection to localhost:5432 refused.\nCaused by: ConnectException: Connection refused",
        "db:5432",
    ),
    ("SQLSTATE[HY000] [2002] getaddrinfo for postgres failed: Try again", "host name of shop/db is `db`"),
    ("dial tcp: lookup search on 127.0.0.11:53: no such host", "use search.tools:9200"),
    ("Error 111 connecting to cache:6379. Connection refused.", "orca why shop/cache"),
    ("Can't reach database server at `db:5433`", "use db:5432"),
    ("error: password authentication failed for user \"shop\"", "password is refused"),
    ("FATAL:  database \"orders\" does not exist", "database `orders`"),
    ("sqlite3.OperationalError: no such table: carts", "migrations"),
    ("ERROR 1040: Too many connections", "max_connections"),
    ("# Can't handle RDB format version 12\n# Fatal error loading the DB, exiting.", "another version"),
    ("Error: EACCES: permission denied, mkdir '/data/uploads'", "/data/uploads"),
    ("ERROR: permission denied for schema public", "GRANT"),
    ("open /etc/shop/rules.yml: no such file or directory", "/etc/shop/rules.yml"),
    ("\x1b[31mError: Cannot find module 'pino'\x1b[0m\n  code: 'MODULE_NOT_FOUND',", "`pino`"),
    ("sh: 1: vite: not found", "command that is not in the image"),
    ("java.lang.OutOfMemoryError: Java heap space", "MaxRAMPercentage"),
    ("Invalid HTTP_HOST header: 'shop.test'.", "ALLOWED_HOSTS"),
    ("pq: SSL is not enabled on the server", "sslmode=disable"),
    ("env: 'bash\r': No such file or directory", "Windows line endings"),
    ("nginx: [emerg] unknown directive \"gzipp\" in /etc/nginx/nginx.conf:9", "configuration is invalid"),
    ("[FATAL tini (7)] exec /ls failed: No such file or directory", "`/ls` is in the image"),
    ("/x: error while loading shared libraries: libpq.so.5: cannot open shared object file", "library libpq.so.5,"),
    ("Error loading shared library libz.so.1: No such file or directory (needed by /app)", "library libz.so.1,"),
    ("cannot open /data/x: Read-only file system (os error 30)", "without `read_only`"),
    ("write: No space left on device", "is full"),
    ("runit: fatal: must be run as process no 1.", "init = false"),
    ("Trying to run as user instance, but the system has not been booted with systemd.", "init = false"),
    (
        "TypeError: a is null\n    at f (a.js:1)\nnpm error Lifecycle script failed",
        "recognize: \"TypeError: a is null\"",
    ),
    ("thread 'main' panicked at src/a.rs:4:9:\nrate is zero\nnote: run with RUST_BACKTRACE=1", "4:9: rate is zero\""),
    ("WARN SENTRY_DSN is not set\npanic: empty cart", "recognize: \"panic: empty cart\""),
    ("connect ECONNREFUSED db:5432\nconnected to db\nRangeError: bad index", "recognize: \"RangeError"),
    ("TypeError: a is null\n    at f (a.js:1)\nstatsd: connect ECONNREFUSED 127.0.0.1:8125", "recognize: \"TypeError"),
    (
        "ZeroDivisionError: division by zero\ngeo lookup: dial tcp geo:80: connection refused",
        "recognize: \"ZeroDivision",
    ),
    ("KeyError: 'MAIL_HOST'\nerror: flags server flags:4242: connection refused", "variable MAIL_HOST"),
    ("could not translate host name \"pg\" to address\nRuntimeError: the database is unavailable", "host `pg`"),
    ("dial tcp db:5433: connection refused\nConnectionRefusedError: [Errno 111] Connection refused", "use db:5432"),
];

fn lines(output: &str) -> Vec<String> {
    output.split('\n').map(str::to_owned).collect()
}

fn api() -> ServiceName {
    "shop/api".parse().unwrap()
}

#[test]
fn application_faults_are_explained() {
    let others = [
        reachable_service("shop/db", "postgres:17", 5432, true),
        reachable_service("shop/cache", "redis:7", 6379, false),
        reachable_service("tools/search", "opensearch:2", 9200, true),
    ];

    World::new("").with_view(|view| {
        let spec = view.state.services[&api()].spec();
        for (output, expected) in CASES {
            let advice =
                find_decisive_line(&lines(output)).expect(output).explain(&SERVICE, &api(), spec, &others, true);
            assert!(format!("{}; {}", advice.cause, advice.fix).contains(expected), "{output}: {advice:?}");
        }
    });
}

fn reachable_service(name: &str, image: &str, port: u16, is_ready: bool) -> ReachableService {
    ReachableService {
        name: name.parse().unwrap(),
        image: image.to_owned(),
        port: Some(port),
        is_ready,
        is_dependency: false,
    }
}

#[test]
fn a_connection_to_an_undeclared_port_names_the_declared_one() {
    let others = [reachable_service("shop/db", "postgres:18", 5432, true)];
    let cause = |port: u16, reason: &str| {
        let text = format!("connection to server at \"db\" (10.212.0.16), port {port} failed: {reason}");
        line::advice(&SERVICE, &api(), &others, &line::classify(&text).expect(&text), "").cause
    };

    for reason in ["Connection refused", "server closed the connection unexpectedly"] {
        assert_eq!(cause(5433, reason), "it connects to db:5433, but shop/db listens at db:5432");
        assert!(!cause(5432, reason).contains("listens at"), "{reason}");
    }
}

#[test]
fn a_service_is_not_told_to_add_a_dependency_that_it_has() {
    let text = "connection to server at \"db\" (10.212.0.16), port 5432 failed: Connection refused";
    for is_dependency in [false, true] {
        let others = [ReachableService { is_dependency, ..reachable_service("shop/db", "postgres:18", 5432, true) }];
        let fix = line::advice(&SERVICE, &api(), &others, &line::classify(text).unwrap(), "").fix;
        assert_eq!(fix.contains("depends_on"), !is_dependency, "{fix}");
    }
}

#[test]
fn ordinary_output_is_not_a_cause() {
    for output in [
        "[WARN  tini (7)] Tini is not running as PID 1 and isn't registered as a child subreaper.",
        "worker must not share pid 12",
        "started pid 1",
        "10.0.0.9 \"GET /error?EACCES HTTP/1.1\" 404",
        "[error] 9#9: open() \"/srv/ads.txt\" failed (2: No such file or directory)",
        "sh: locale: not found",
        "failed to send metrics to statsd: dial udp 127.0.0.1:8125: connection refused",
        "cannot open /etc/extra.conf: No such file or directory, using defaults",
    ] {
        assert!(find_decisive_line(&lines(output)).is_none(), "{output}");
    }
}

#[test]
fn frequent_messages_do_not_displace_a_traceback() {
    let mut output = lines("Traceback (most recent call last):\nKeyError: 'MAIL_HOST'\nstarted worker");
    output.extend((0..300).map(|number| format!("{number} error: slow query")));
    let texts: Vec<&str> = output.iter().map(String::as_str).collect();

    assert_eq!(relevant_lines(&texts), SortedSet::from([1, 2, 300, 301, 302, 303]));
}

#[test]
fn the_most_informative_line_of_a_serving_process_is_selected() {
    let diagnosis = Finding::new(Code::Errors, "requests fail", "read its log");
    for (output, expected) in [
        ("jinja2.exceptions.TemplateNotFound: cart.html\nERROR request failed", "TemplateNotFound"),
        ("[error] rewrite cycle\n[error] open() \"/srv/a\" failed (2: No such file or directory)", "rewrite cycle"),
        ("INFO started\nWARNING: [pool www] server reached pm.max_children setting (5)", "max_children"),
        (
            "a.OperationalError: server closed the connection unexpectedly\na.InterfaceError: connection already closed",
            "already closed",
        ),
        (
            "a.OperationalError: server closed the connection unexpectedly\na.InterfaceError: cursor already closed",
            "cursor already closed",
        ),
        (
            "[error] FastCGI sent in stderr: \"PHP message: PHP Deprecated:  trim(): null; PHP message: PHP Fatal error:  \
             Uncaught TypeError: total(); PHP message: PHP Notice:  session\" while reading response header",
            "stderr: \"PHP message: PHP Fatal error",
        ),
        ("ERROR invalid coupon\nERROR telemetry: cannot export spans", "invalid coupon"),
        ("Error: read ECONNRESET\nValueError: no cart\nValueError: no cart\nValueError: no cart", "no cart"),
        ("INFO started\nWARN the token was issued in the future\nINFO request", "in the future"),
        ("ERROR job 1 is stuck\nERROR job 2 is stuck\nERROR job 3 is stuck\nERROR unknown coupon", "job 3"),
    ] {
        let line = decisive_line_of(&diagnosis, &lines(output)).expect(output);
        assert!(line.text.contains(expected), "{output}: {line:?}");
    }
}

#[test]
fn only_a_repeated_line_that_clients_cannot_cause_confirms_a_suspicion() {
    use Confirmation::{AnyFailure, Bug, Exception, Fault, Limit, Rejection};

    let others = [reachable_service("shop/cache", "redis:7", 6379, true)];
    for (confirmation, output, is_confirmed) in [
        (Limit, "WARN accept: too many open files", true),
        (Limit, "ERROR:  relation \"carts\" does not exist", false),
        (Fault, "ERROR cannot send mail: connect ECONNREFUSED 127.0.0.1:25", true),
        (Fault, "WARN dial tcp cache:6380: connection refused", true),
        (Fault, "WARN dial tcp geo.example.com:443: connection refused", false),
        (Fault, "ERROR geo.example.com:443: connection refused, using the fallback", false),
        (Fault, "ERROR hook.example.com:443: connection refused\nINFO webhook delivered", false),
        (Fault, "ERROR invalid password for ann", false),
        (Fault, "TypeError: a is null", false),
        (Bug, "TypeError: a is null", true),
        (Bug, "BrokenPipeError: [Errno 32] Broken pipe", false),
        (Bug, "ERROR invalid coupon code", false),
        (AnyFailure, "WARN job 71 was rejected by the bank", true),
        (AnyFailure, "WARN job 71 was rejected by the bank\nINFO job 72 done", false),
        (Exception, "KeyError: 'price'", true),
        (Exception, "Error: the cart is gone\n    at f (a.js:1)", true),
        (Exception, "ValueError: the address is not valid\nINFO order 7 done", false),
        (Exception, "BrokenPipeError: [Errno 32] Broken pipe", false),
        (Exception, "ERROR:  relation \"carts\" does not exist", false),
        (Exception, "FATAL:  password authentication failed for user \"guest\"", false),
        (Exception, "FATAL:  sorry, too many clients already", true),
        (Rejection, "WARNING Forbidden (Origin checking failed - https://shop.test): /login/", true),
        (Rejection, "WARNING Forbidden (CSRF token missing.): /login/", false),
    ] {
        assert!(confirming_line(confirmation, &lines(output), &others).is_none(), "once: {output}");
        let repeated = lines(&[output; 3].join("\n"));
        assert_eq!(confirming_line(confirmation, &repeated, &others).is_some(), is_confirmed, "{output}");
    }
}

#[test]
fn a_lack_of_output_is_a_problem_only_after_the_end_of_a_thread_or_a_connection() {
    for (output, expected) in [
        ("Exception in thread consumer:\nTraceback (most recent call last):\nKeyError: 'id'", true),
        ("ERROR amqp: connection lost", true),
        ("ERROR dial tcp db:5432: connection refused, retrying", false),
        ("ValueError: the address is not valid", false),
    ] {
        assert_eq!(confirming_line(Confirmation::Halt, &lines(output), &[]).is_some(), expected, "{output}");
    }
}

#[test]
fn the_trace_of_an_optional_task_is_not_evidence() {
    for (header, is_kept) in [("ERROR failed to export spans", false), ("ERROR failed to send the order", true)] {
        let output = [header, "Traceback (most recent call last):", "  File \"a.py\"", "OSError: Connection refused"];
        assert_eq!(relevant_lines(&output).contains(&3), is_kept, "{header}");

        let output = [header, "    at connect (node:net:1:2) {", "  code: 'ECONNREFUSED',", "}"];
        assert_eq!(relevant_lines(&output).contains(&2), is_kept, "{header}");
    }
}

#[test]
fn a_connection_that_succeeded_later_is_no_error_of_the_start() {
    let output = lines("WARN no mail host is set\nERROR db:5432: connection refused\nconnected to db\nlistening on 80");
    assert_eq!(startup_line(&output).unwrap().text, "WARN no mail host is set");
}

#[test]
fn credentials_are_masked() {
    let text = "Error: postgres://app:a/b@c@db/app Password=hunter2;Port=1 {\"token\":\"x y\"}";
    assert_eq!(line::sanitize(text), "Error: postgres://app:***@db/app Password=***;Port=1 {\"token\":\"***\"}");
}

#[test]
fn the_log_explains_server_errors() {
    let mut diagnosis = Finding::new(Code::Errors, "requests fail", "read its log");
    assert!(diagnosis.needs_logs());
    let world = World::new("[service.env]\nDB_HOST = \"localhost\"\n");
    let output = lines("SQLSTATE[HY000] [2002] Connection refused");
    let line = decisive_line_of(&diagnosis, &output).unwrap();
    world.with_view(|view| line.annotate(view, &api(), &mut diagnosis));
    assert_eq!(diagnosis.code, Code::Errors);
    assert_eq!(diagnosis.cause, "requests fail");
    let explanation = diagnosis.explanation.unwrap();
    assert!(explanation.ends_with("DB_HOST points to localhost, which is its own container"), "{explanation}");
    assert_eq!(diagnosis.evidence, [Evidence::LogLine(output[0].clone())]);
}

#[test]
fn a_credential_after_a_colon_is_masked_and_an_explanation_is_not() {
    for (text, expected) in [
        ("login failed, password: hunter22 for app", "login failed, password: *** for app"),
        ("X-Api-Key: abcdef", "X-Api-Key: ***"),
        ("Authorization: Basic dXNlcjpwYXNz", "Authorization: Basic ***"),
        ("Cookie: session=abc", "Cookie: ***"),
    ] {
        assert_eq!(line::sanitize(text), expected);
    }

    for text in ["denied (using password: NO)", "DB_PASSWORD: unbound variable", "missing secret: STRIPE_KEY"] {
        assert_eq!(line::sanitize(text), text);
    }
}

#[test]
fn advice_for_a_job_names_the_tables_of_the_job() {
    let text = "[[job]]\nname = 'api'\nimage = 'api:1'\ncommand = ['run']\n".to_owned();
    let file = orca_config::toml::SourceFile { name: "service.toml".to_owned(), text };
    let job = orca_config::toml::project(&file, &api().project).unwrap().services.into_values().next().unwrap();
    let mut world = World::new("");
    world.api().revisions.values_mut().for_each(|record| record.spec = job.clone());

    let line = find_decisive_line(&lines("KeyError: 'PORT'")).unwrap();
    let advice = line.explain(Keys::of(&world.state, &api()), &api(), &job, &[], true);
    assert!(advice.fix.starts_with("set it in [job.env] and deploy"), "{}", advice.fix);
}

#[test]
fn a_line_that_may_contain_a_secret_is_not_quoted() {
    let mut world = World::new("");
    let spec = world.api().spec();
    for text in ["panic: hunter2 is wrong", "error: password authentication failed for user hunter2"] {
        let line = find_decisive_line(&lines(text)).unwrap();
        for may_quote in [true, false] {
            let cause = line.explain(&SERVICE, &api(), spec, &[], may_quote).cause;
            assert_eq!(cause.contains("hunter2"), may_quote, "{cause}");
        }
    }
}
