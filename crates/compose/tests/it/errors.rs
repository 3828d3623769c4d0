//! Invalid files produce errors with positions.

use expect_test::{Expect, expect};
use orca_config::toml::render;
use orca_model::collections::SortedMap;

use crate::support::{MemoryFiles, import_text, notes};

fn assert_errors(text: &str, expected: Expect) {
    let problems = import_text(text, &MemoryFiles::default()).expect_err("the file is invalid");
    let normalized = orca_compose::normalize_text(text.to_owned());
    expected.assert_eq(&problems.iter().map(|problem| render(problem, &normalized, false)).collect::<String>());
}

fn service(rest: &str) -> String {
    format!("services:\n  web:\n    image: web:1\n{rest}")
}

#[test]
fn a_yaml_syntax_error_is_reported_at_its_position() {
    assert_errors(
        "services:\n\tweb:\n",
        expect![[r#"
        error: invalid YAML: tabs disallowed within this context (block indentation)
         --> compose.yaml:2:2
          |
        2 |  web:
          |  ^
          = hint: indent with spaces: YAML does not allow tabs for indentation
    "#]],
    );

    assert_errors(
        "services:\n  web:\n    image: a: b\n",
        expect![[r#"
        error: invalid YAML: mapping values are not allowed in this context
         --> compose.yaml:3:13
          |
        3 |     image: a: b
          |             ^
          = hint: check the indentation; a value that contains `: ` must be quoted
    "#]],
    );

    assert_errors(
        "services: [\n",
        expect![[r#"
        error: invalid YAML: while parsing a node, did not find expected node content
         --> compose.yaml:2:1
          |
        2 | 
          | ^
    "#]],
    );
}

#[test]
fn a_no_break_space_at_a_key_is_named() {
    for lines in ["image:\u{a0}a\n    init: true", "image:\u{a0}a", "image\u{a0}: a", "image: a\n    init:\u{a0}true"] {
        let problems = import_text(&format!("services:\n  web:\n    {lines}\n"), &MemoryFiles::default()).unwrap_err();
        assert!(problems.iter().any(|problem| problem.message.contains("U+00A0")), "{lines}: {problems:?}");
    }
}

#[test]
fn all_invalid_keys_and_types_are_reported_together() {
    let text =
        service("    prots: ['80:80']\n    ports: 80\n    environment: [[a]]\n    mem_limit: lots\n    init: maybe\n");
    assert_errors(
        &text,
        expect![[r#"
            error: `prots` is not a Compose key
             --> compose.yaml:4:5
              |
            4 |     prots: ['80:80']
              |     ^^^^^
              = hint: did you mean `ports`?
            error: expected a list of ports, not a string
             --> compose.yaml:5:12
              |
            5 |     ports: 80
              |            ^^
            error: expected a mapping or a list of strings, not a list
             --> compose.yaml:6:18
              |
            6 |     environment: [[a]]
              |                  ^
            error: `lots` is not a size such as 512m
             --> compose.yaml:7:16
              |
            7 |     mem_limit: lots
              |                ^^^^
            error: expected `true` or `false`
             --> compose.yaml:8:11
              |
            8 |     init: maybe
              |           ^^^^^
        "#]],
    );

    assert_errors(
        "services:\n  web:\n    image: a\n    image: b\n",
        expect![[r#"
        error: `image` is given twice
         --> compose.yaml:4:5
          |
        4 |     image: b
          |     ^^^^^
          = hint: keep one of them
    "#]],
    );

    assert_errors(
        "- a\n- b\n",
        expect![[r#"
        error: expected a mapping with `services`, not a list
         --> compose.yaml:1:1
          |
        1 | - a
          | ^
          = hint: check that this is a Compose file
    "#]],
    );

    assert_errors(
        "",
        expect![[r#"
        error: there are no `services` in this file
         --> compose.yaml:1:1
          |
        1 | 
          | ^
          = hint: check that this is a Compose file
    "#]],
    );
}

#[test]
fn windows_line_endings_are_ignored() {
    let text = "services:\n  web:\n    image: web:1\n    ports:\n      - 80:80\n";
    let unix = import_text(text, &MemoryFiles::default()).unwrap();
    let windows = text.replace('\n', "\r\n");
    assert_eq!(import_text(&windows, &MemoryFiles::default()).unwrap(), unix);

    assert_errors(
        &windows.replace("80:80", "x"),
        expect![[r#"
            error: `x` is not a port
             --> compose.yaml:5:9
              |
            5 |       - x
              |         ^
              = hint: for example "8080:80" or "5353:53/udp"
        "#]],
    );
}

#[test]
fn aliases_that_expand_exponentially_are_an_error() {
    let mut text = String::from("x-a0: &a0 [lol, lol, lol, lol, lol, lol, lol, lol, lol]\n");
    for level in 1..12 {
        let aliases = vec![format!("*a{}", level - 1); 9].join(", ");
        text.push_str(&format!("x-a{level}: &a{level} [{aliases}]\n"));
    }

    let problems = import_text(&(text + &service("")), &MemoryFiles::default()).unwrap_err();
    assert!(problems[0].message.contains("too large"), "{problems:?}");

    let deep = format!("x: {}\n", "[".repeat(5000));
    let problems = import_text(&deep, &MemoryFiles::default()).unwrap_err();
    assert!(problems[0].message.contains("levels deep"), "{problems:?}");

    let self_reference = import_text("x-a: &a [*a]\n", &MemoryFiles::default()).unwrap_err();
    assert!(!self_reference.is_empty());
}

#[test]
fn files_that_refer_to_themselves_are_an_error() {
    let files = MemoryFiles(SortedMap::from([("a.yaml", "include: [a.yaml]\nservices: {}\n")]));
    let problems = import_text("include: [a.yaml]\nservices: {}\n", &files).unwrap_err();
    assert!(problems[0].message.contains("more than 64 files"), "{problems:?}");
    let cycle = "services:\n  a:\n    extends: b\n  b:\n    extends: a\n";
    let problems = import_text(cycle, &MemoryFiles::default()).unwrap_err();
    assert!(problems[0].message.contains("extends itself"), "{problems:?}");
}

#[test]
fn included_files_keep_their_own_directory() {
    let files = MemoryFiles(SortedMap::from([
        ("db/compose.yaml", "services:\n  db:\n    image: postgres\n    volumes: [./db.conf:/etc/db.conf]\n"),
        ("db/db.conf", "x"),
    ]));
    let imported =
        import_text(&format!("include: [db/compose.yaml]\n{}", service("    depends_on: [db]\n")), &files).unwrap();

    expect![[r#"
        project = "shop"

        [[service]]
        name = "db"
        image = "postgres"
        port = 5432
        restart = "on-failure"
        deploy = { port_wait_secs = 30 }

        [[service.file]]
        path = "/etc/db.conf"
        source = "./db/db.conf"

        [[service]]
        name = "web"
        image = "web:1"
        restart = "on-failure"
        depends_on = ["db"]
    "#]]
    .assert_eq(&imported.text);
}

#[test]
fn a_secret_in_the_environment_becomes_a_reference_and_its_value_is_never_shown() {
    let text = service(
        "    environment:\n      API_KEY: very-secret-value\n      OTHER: ${TOKEN:-another-secret-value}\n    command: run \
         --key ${API_TOKEN}\n",
    );
    let imported = import_text(&text, &MemoryFiles::default()).unwrap();

    expect![[r#"
        project = "shop"

        [[service]]
        name = "web"
        image = "web:1"
        restart = "on-failure"
        command = ["run", "--key", "${secrets.API_TOKEN}"]
        env = { API_KEY = "${secrets.WEB__API_KEY}", OTHER = "${secrets.TOKEN}" }
    "#]]
    .assert_eq(&imported.text);

    assert!(!notes(&imported).contains("secret-value"));
    let values: Vec<_> = imported.secrets.into_iter().collect();
    expect![[
        r#"[("API_TOKEN", None), ("TOKEN", Some("another-secret-value")), ("WEB__API_KEY", Some("very-secret-value"))]"#
    ]]
    .assert_eq(&format!("{values:?}"));
}
