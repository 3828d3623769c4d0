//! Properties of the TOML parser that hold for arbitrary input: it does not panic, overflow the stack or take unbounded
//! time, each problem has a valid position, and an accepted project survives JSON encoding.

use orca_config::toml;
use orca_config::toml::{FILE_BYTES_MAX, NESTING_MAX, PROBLEMS_MAX};
use orca_model::spec::{Project, Service};
use orca_rules::check::ValidProject;
use proptest::prelude::*;

use crate::{file, label, project};

const VALID_FIXTURE: &str = include_str!("../fixtures/all.toml");
const INVALID_FIXTURE: &str = include_str!("../fixtures/mistakes.toml");
const FIXTURES: [&str; 2] = [VALID_FIXTURE, INVALID_FIXTURE];

/// Parses the text as every kind of file and checks the reported problems.
fn check_parsers(text: &str) {
    let file = file(text);
    let results = [
        toml::project(&file, &label("p")).err(),
        toml::settings(&file).err(),
        // The same text as two projects of one deploy, in which no referenced file exists.
        toml::projects(&[(file.clone(), label("p")), (file.clone(), label("q"))], &|_, _| {
            Err(toml::FileReadError::Absent)
        })
        .err(),
    ];

    let problem_lists = results.into_iter().flatten();
    for problem in problem_lists.flatten() {
        assert!(problem.span.start <= problem.span.end && problem.span.end <= text.len(), "{problem:?}");
        assert!(text.get(problem.span.clone()).is_some(), "{problem:?}");
        assert!(problem.line >= 1 && problem.line <= text.matches('\n').count() + 1, "{problem:?}");
        assert!(problem.column >= 1 && !problem.message.is_empty(), "{problem:?}");
        let rendered = toml::render(&problem, text, false);
        assert!(rendered.contains('^'), "{rendered}");
        assert!(rendered.chars().all(|c| c == '\n' || !c.is_control()), "{rendered:?}");
    }

    if let Ok(project) = toml::project(&file, &label("p")) {
        assert_json_round_trip(&project);
    }
}

fn assert_json_round_trip(project: &Project) {
    let json = serde_json::to_string(project).expect("a project is JSON");
    assert_eq!(serde_json::from_str::<ValidProject>(&json).expect("the JSON can be read back").0, *project);
    for service in project.services.values() {
        let json = serde_json::to_string(service).expect("a service is JSON");
        assert_eq!(serde_json::from_str::<Service>(&json).expect("the JSON can be read back"), *service);
    }
}

/// TOML fragments for building ordinary and malicious input.
fn fragment() -> impl Strategy<Value = String> {
    prop_oneof![
        3 => "[\\[\\]{}.,=\"'#\n a-c0]{1,12}",
        1 => prop::sample::select(vec![
            "[[service]]\n", "[service.env]\n", "[[service.volume]]\n", "name = \"a\"\n", "image = \"b\"\n", "module = ",
            "'''", "\"\"\"", "\\u0000", "\u{1b}[2J", "1979-05-27", "-0x1", "1e999", "nan", "inf", "\u{feff}", "\r\n", "é",
        ]).prop_map(str::to_owned),
        1 => ".*",
    ]
}

proptest! {
    #[test]
    fn no_text_causes_a_panic(pieces in prop::collection::vec(fragment(), 0..40)) {
        check_parsers(&pieces.concat());
    }

    #[test]
    fn no_corruption_of_a_file_causes_a_panic(
        fixture in 0..FIXTURES.len(), index in any::<prop::sample::Index>(), removed_count in 0..30_usize, inserted in fragment(),
    ) {
        let mut chars: Vec<char> = FIXTURES[fixture].chars().collect();
        let index = index.index(chars.len());
        let end = (index + removed_count).min(chars.len());
        chars.splice(index..end, inserted.chars());
        check_parsers(&chars.into_iter().collect::<String>());
    }

    #[test]
    fn any_value_of_any_key_is_accepted_or_refused(key in key(), value in value()) {
        check_parsers(&format!("[[service]]\nname = \"a\"\nimage = \"b\"\nport = 80\n{key} = {value}\n"));
        check_parsers(&format!("[[service]]\nname = \"a\"\nmodule = \"./b.wasm\"\n{key} = {value}\n"));
    }
}

fn key() -> impl Strategy<Value = &'static str> {
    prop::sample::select(vec![
        "project",
        "name",
        "replicas",
        "domain",
        "domains",
        "routes",
        "expose",
        "health",
        "command",
        "depends_on",
        "internal",
        "standby",
        "sticky",
        "protocol",
        "tls",
        "hsts",
        "redirects",
        "strip_prefix",
        "headers",
        "headers.request.set",
        "headers.response.remove",
        "compress",
        "basic_auth",
        "allow",
        "max_body",
        "request_buffering",
        "rate_limit.requests_per_second",
        "env",
        "env.A",
        "resources",
        "resources.memory",
        "resources.cpu",
        "resources.gpu",
        "liveness",
        "liveness.path",
        "liveness.exec",
        "readiness.interval_secs",
        "readiness.timeout_secs",
        "readiness.host",
        "readiness.headers",
        "readiness.scheme",
        "deploy",
        "deploy.strategy",
        "deploy.max_surge",
        "deploy.canary_weight",
        "deploy.auto_promote",
        "deploy.drain_timeout_secs",
        "placement",
        "placement.labels",
        "placement.node",
        "volume",
        "rate_limit",
        "autoscale",
        "build",
        "template",
        "triggers",
        "registry",
        "secrets_as",
        "response_timeout_secs",
        "init",
        "response_head_max",
        "privileged",
        "network",
        "module",
    ])
}

fn value() -> impl Strategy<Value = String> {
    prop_oneof![
        any::<i64>().prop_map(|number| number.to_string()),
        (0..1000_u32).prop_map(|number| number.to_string()),
        any::<f32>().prop_map(|number| format!("{number:?}").to_lowercase()),
        any::<bool>().prop_map(|flag| flag.to_string()),
        "\"[a-z0-9/.:*$\\{\\} -]{0,20}\"",
        prop::collection::vec("\"[a-z0-9/.:*@ -]{0,12}\"", 0..4).prop_map(|items| format!("[{}]", items.join(", "))),
        prop::sample::select(vec![
            "{}",
            "[]",
            "[[]]",
            "{ path = \"/a\" }",
            "{ name = \"a\", path = \"/b\" }",
            "[{ host = \"/a\", path = \"/b\" }]",
            "{ tcp = true }",
            "\"canary\"",
            "\"files\"",
            "\"host\"",
            "[\"cron:* * * * *\"]",
            "[\"http:/a\", \"queue:x\"]",
            "1979-05-27T07:32:00Z",
            "{ strategy = \"blue-green\" }",
            "{ cert = \"${secrets.A}\", key = \"b\" }",
            "[{ from = \"/a/*\", to = \"/b/*\" }, { from = \"/b/*\", to = \"http://a.b/a/*\", status = 9 }]",
            "[{ from = \"a.b\", to = \"https://a.b\" }, { from = \"/\", to = \"//\" }]",
            "{ X-A = \"1\", x-a = \"2\" }",
            "[\"a:${secrets.A}\", \"a:b\", \"${secrets.B}\"]",
            "0xffffffffffffffffffffffffffffffffffffffff",
        ])
        .prop_map(str::to_owned),
    ]
}

#[test]
fn an_oversized_file_is_not_parsed() {
    let problems = project(&"#".repeat(FILE_BYTES_MAX + 1)).expect_err("it is too long");
    assert_eq!(problems.len(), 1);
    assert!(problems[0].message.contains("bytes"), "{problems:?}");
}

/// A parsed TOML tree is dropped recursively, so deep nesting must be refused before such a tree is built. The test
/// runs on a thread with only 512 KiB of stack.
#[test]
fn no_nesting_overflows_the_stack() {
    // Arrays, inline tables and dotted keys nest, also between mismatched brackets. The last four inputs are only long.
    let inputs = [
        "a=".to_owned() + &"[".repeat(100_000),
        "a=".to_owned() + &"{a=".repeat(100_000),
        "a=".to_owned() + &"{a.b.c.d.e.f.g=".repeat(50_000),
        "a.".repeat(200_000) + "a=1",
        "[".to_owned() + &"a.".repeat(200_000) + "a]",
        "a=".to_owned() + &"{a.a.a.a.a.a.a.a=]\n".repeat(20_000),
        "a=".to_owned() + &"[{a.a.a.a.a.a.a.a=}".repeat(20_000),
        "[[a]]\n".repeat(20_000),
        "a=[]]".repeat(50_000),
        "\"".repeat(100_000),
        "=\n".repeat(100_000),
    ];

    let small_stack = std::thread::Builder::new().stack_size(512 << 10);
    let thread = small_stack.spawn(move || {
        for input in inputs {
            let problems = project(&input).expect_err("the text is not a project");
            assert!(problems.len() <= PROBLEMS_MAX);
        }

        // The deepest permitted nesting is parsed and read. The problems are the type of `name` and the missing
        // `image`.
        let deepest = format!("[[service]]\nname = {}1{}", "[".repeat(NESTING_MAX), "]".repeat(NESTING_MAX));
        assert_eq!(project(&deepest).expect_err("an array is not a name").len(), 2);
    });

    thread.expect("a thread can be started").join().expect("the thread does not panic");
}

/// Repeats the text until it almost fills a file. The remaining 200 bytes are for the text that a test adds around it.
fn fill_with(text: &str) -> String {
    text.repeat((FILE_BYTES_MAX - 200) / text.len())
}

/// Concatenates numbered entries until they almost fill a file.
fn fill_numbered(entry: fn(usize) -> String) -> String {
    let mut text = String::new();
    let mut index = 0;
    while text.len() < FILE_BYTES_MAX - 200 {
        text += &entry(index);
        index += 1;
    }
    text
}

/// The elements of an array of 200 strings with this prefix. As domains and paths, two such lists yield 40,000 routes.
fn quoted_list(prefix: &str) -> String {
    (0..200).map(|n| format!("\"{prefix}{n}\"")).collect::<Vec<_>>().join(", ")
}

/// Fills a file with each construct, so that a quadratic algorithm would not finish.
#[test]
#[ignore = "full tier"]
fn a_file_of_maximum_size_is_checked_in_bounded_time() {
    let web = "[[service]]\nname = \"web\"\nimage = \"nginx\"\nport = 80\n";
    let texts = [
        fill_with("="),
        fill_with("=\n"),
        fill_with("[[service]]\n"),
        fill_with("\n") + "x = 1",
        format!("{web}domains = [{}]\n", fill_numbered(|index| format!("\"a{index}\",")).trim_end_matches(',')),
        format!("{web}routes = [{}]\n", fill_numbered(|index| format!("\"/{index}\",")).trim_end_matches(',')),
        fill_numbered(|index| {
            let domains = quoted_list("d");
            let routes = quoted_list("/");
            format!("[[service]]\nname = \"a{index}\"\nimage = \"a\"\ndomains = [{domains}]\nroutes = [{routes}]\n")
        }),
        format!("{web}depends_on = [{}]\n", fill_numbered(|index| format!("\"a{index}\",")).trim_end_matches(',')),
        format!("{web}{}", fill_numbered(|index| format!("a{index} = 1\n"))),
        format!(
            "{web}{}",
            fill_numbered(|index| format!("[[service.volume]]\nname = \"a{index}\"\npath = \"/a{index}\"\n"))
        ),
        format!("{web}env = {{ {} }}\n", fill_numbered(|index| format!("a{index} = 1, "))),
        fill_numbered(|index| {
            format!("[[service]]\nname = \"a{index}\"\nimage = \"a\"\ndepends_on = [\"a{}\"]\n", index + 1)
        }),
    ];

    for text in texts {
        let problems = project(&text).expect_err("the text exceeds a limit");
        assert!(problems.len() <= PROBLEMS_MAX);

        // A rendered problem stays short even if its source line fills the file.
        for problem in problems.iter().take(3) {
            assert!(toml::render(problem, &text, false).len() < 2_000);
        }
    }
}

#[test]
fn an_invalid_project_in_json_is_refused() {
    let valid = project(VALID_FIXTURE).expect("the fixture is valid");
    let json = serde_json::to_value(&valid).expect("a project is JSON");

    // The API accepts projects as JSON, which bypasses the TOML reader. Each case has the JSON pointer of a value in
    // the valid project, a part of the expected error, and the value that replaces it.
    let refusals = [
        ("/services/api/source/image", "lower case", serde_json::json!("UPPER/x")),
        ("/services/api/replicas", "replicas", serde_json::json!(1_000_000)),
        ("/services/api/port", "needs `port`", serde_json::json!(null)),
        ("/services/api/routes/0/path", "not a valid route", serde_json::json!("/a/../b")),
        ("/services/api/routes/0/host", "not a valid route", serde_json::json!({ "exact": "UPPER" })),
        ("/services/api/deploy/strategy", "percent", serde_json::json!({ "canary": { "weight": 100 } })),
        ("/services/api/name", "has the name", serde_json::json!("web")),
        ("/services/api/depends_on", "no service", serde_json::json!(["nobody"])),
        ("/services/api/depends_on", "depend on itself", serde_json::json!(["api"])),
        ("/services/db/depends_on", "dependency cycle", serde_json::json!(["api"])),
        ("/services/db/replicas", "volume `data`", serde_json::json!(2)),
        ("/services/db/volumes/1/source/host", "absolute", serde_json::json!("etc")),
        ("/services/db/volumes/1/source/host", "`..`", serde_json::json!("/srv/../etc")),
        ("/services/hello/source/module/digest", "64", serde_json::json!("abc")),
        ("/services/hello/schedules/0/cron", "five fields", serde_json::json!("@reboot")),
        ("/services/hello/limits/outbound", "lower case", serde_json::json!(["UPPER"])),
        ("/services/hello/port", "cannot have `port`", serde_json::json!(80)),
        ("/services/exporter/env", "variable", serde_json::json!({ "A=B": "x" })),
    ];

    for (pointer, expected, value) in refusals {
        let mut json = json.clone();
        *json.pointer_mut(pointer).expect(pointer) = value;
        let error = serde_json::from_value::<ValidProject>(json).expect_err(pointer).to_string();
        assert!(error.contains(expected), "{pointer}: {error}");
    }
}

#[test]
fn a_problem_survives_json_encoding() {
    let text = INVALID_FIXTURE;
    for problem in project(text).expect_err("it is full of mistakes") {
        let json = serde_json::to_string(&problem).expect("a problem is JSON");
        assert_eq!(serde_json::from_str::<toml::Problem>(&json).expect("it was just written"), problem);
    }
}
