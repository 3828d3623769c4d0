//! Invalid files produce errors with positions.

use std::collections::BTreeMap;

use expect_test::{Expect, expect};
use orca_config::toml::render;

use crate::support::{Texts, notes, read};

fn refused(text: &str, expected: Expect) {
    let problems = read(text, &Texts::default()).expect_err("this is wrong");
    let shown = orca_compose::plain(text.to_owned());
    expected.assert_eq(&problems.iter().map(|problem| render(problem, &shown, false)).collect::<String>());
}

fn service(rest: &str) -> String {
    format!("services:\n  web:\n    image: web:1\n{rest}")
}

#[test]
fn what_is_no_yaml_is_shown_where_it_ends_to_be() {
    refused(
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
    refused(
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
    refused(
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
fn wrong_keys_and_types_are_all_told_at_once() {
    let text =
        service("    prots: ['80:80']\n    ports: 80\n    environment: [[a]]\n    mem_limit: lots\n    init: maybe\n");
    refused(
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
    refused(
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
    refused(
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
    refused(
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
fn a_mark_at_the_beginning_and_the_line_ends_of_windows_change_nothing() {
    let text = "services:\n  web:\n    image: web:1\n    ports:\n      - 80:80\n";
    let plain = read(text, &Texts::default()).unwrap();
    let windows = format!("\u{feff}{}", text.replace('\n', "\r\n"));
    assert_eq!(read(&windows, &Texts::default()).unwrap(), plain);
    refused(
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
fn aliases_that_grow_without_end_are_an_error() {
    let mut text = String::from("x-a0: &a0 [lol, lol, lol, lol, lol, lol, lol, lol, lol]\n");
    for level in 1..12 {
        let below = vec![format!("*a{}", level - 1); 9].join(", ");
        text.push_str(&format!("x-a{level}: &a{level} [{below}]\n"));
    }
    let problems = read(&(text + &service("")), &Texts::default()).unwrap_err();
    assert!(problems[0].message.contains("too large"), "{problems:?}");

    let deep = format!("x: {}\n", "[".repeat(5000));
    let problems = read(&deep, &Texts::default()).unwrap_err();
    assert!(problems[0].message.contains("levels deep"), "{problems:?}");
    let inside = read("x-a: &a [*a]\n", &Texts::default()).unwrap_err();
    assert!(!inside.is_empty());
}

#[test]
fn files_that_refer_to_themselves_are_an_error() {
    let files = Texts(BTreeMap::from([("a.yaml", "include: [a.yaml]\nservices: {}\n")]));
    let problems = read("include: [a.yaml]\nservices: {}\n", &files).unwrap_err();
    assert!(problems[0].message.contains("more than 64 files"), "{problems:?}");
    let circle = "services:\n  a:\n    extends: b\n  b:\n    extends: a\n";
    let problems = read(circle, &Texts::default()).unwrap_err();
    assert!(problems[0].message.contains("extends itself"), "{problems:?}");
}

#[test]
fn included_files_keep_their_own_directory() {
    let files = Texts(BTreeMap::from([
        ("db/compose.yaml", "services:\n  db:\n    image: postgres\n    volumes: [./db.conf:/etc/db.conf]\n"),
        ("db/db.conf", "x"),
    ]));
    let imported = read(&format!("include: [db/compose.yaml]\n{}", service("    depends_on: [db]\n")), &files).unwrap();
    expect![[r#"
        project = "shop"

        [[service]]
        name = "db"
        image = "postgres"
        port = 5432

        [[service.file]]
        path = "/etc/db.conf"
        source = "./db/db.conf"

        [[service]]
        name = "web"
        image = "web:1"
        depends_on = ["db"]
    "#]]
    .assert_eq(&imported.text);
}

#[test]
fn a_secret_of_the_environment_is_named_and_never_shown() {
    let text = service(
        "    environment:\n      API_KEY: very-secret-value\n      OTHER: ${TOKEN:-another-secret-value}\n    command: run \
         --key ${API_TOKEN}\n",
    );
    let imported = read(&text, &Texts::default()).unwrap();
    expect![[r#"
        project = "shop"

        [[service]]
        name = "web"
        image = "web:1"
        command = ["run", "--key", "${secrets.API_TOKEN}"]
        env = { API_KEY = "${secrets.API_KEY}", OTHER = "${secrets.TOKEN}" }
    "#]]
    .assert_eq(&imported.text);
    assert!(!notes(&imported).contains("secret-value"));
    let values: Vec<_> = imported.secrets.into_iter().collect();
    expect![[
        r#"[("API_KEY", Some("very-secret-value")), ("API_TOKEN", None), ("TOKEN", Some("another-secret-value"))]"#
    ]]
    .assert_eq(&format!("{values:?}"));
}
