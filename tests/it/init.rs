//! `orca init`: the files that it writes, and the files that it must not change.

use std::fs;

use serde_json::{Value, json};

use crate::support::{Node, NodeSetup};

#[test]
fn the_hello_template_serves_a_request_as_written() {
    let node = Node::start();
    let written = node.json(&["init", "hello", "--file", "demo/service.toml"]);
    assert_eq!(written["file"], "demo/service.toml");
    assert_eq!(written["next"], json!(["orca up demo/service.toml"]));
    let data = node.data_dir();
    let control = node.control_address().to_string();
    node.orca(&["up", "demo/service.toml", "--no-follow", "--data-dir", data.to_str().unwrap(), "--listen", &control])
        .assert_success();
    assert!(node.get_body("any", "/").contains("Hello from Orca"));
    node.orca(&["deploy", "-f", "demo"]).assert_success();
}

#[test]
fn every_template_passes_plan_after_the_printed_steps() {
    let node = Node::start();
    let listed = node.json(&["init"]);
    let templates = listed["templates"].as_array().unwrap();
    let names: Vec<&str> = templates.iter().map(|template| template["name"].as_str().unwrap()).collect();
    assert!(names.contains(&"supabase"), "{listed}");

    // The module that `cargo build` would write.
    let release = node.directory().join("demo-wasm/target/wasm32-wasip2/release");
    fs::create_dir_all(&release).unwrap();
    fs::write(release.join("web.wasm"), include_bytes!("../../examples/hello/hello.wasm")).unwrap();

    for name in names {
        let file = format!("demo-{name}/service.toml");
        let written = node.json(&["init", name, "--file", &file]);
        let steps = written["next"].as_array().unwrap().iter().map(|step| step.as_str().unwrap());
        for step in steps.filter(|step| step.starts_with("orca secrets ")) {
            node.orca(&step.split(' ').skip(1).collect::<Vec<_>>()).assert_success();
        }
        let plan = node.orca(&["plan", "--exit-code", "-f", &file]).assert_exit_code(3);
        let mut ineffective = plan.stdout.lines().chain(plan.stderr.lines()).filter(|line| line.contains("no effect"));
        assert!(ineffective.all(|line| line.contains("[service.backup]")), "{plan}");
    }
}

#[test]
fn a_generated_secret_is_kept_when_the_command_is_repeated() {
    let node = Node::start();
    assert_eq!(generate_secrets(&node, &["A"])["generated"], json!(["shop/A"]));
    let repeated = generate_secrets(&node, &["A", "B"]);
    assert_eq!((&repeated["kept"], &repeated["generated"]), (&json!(["shop/A"]), &json!(["shop/B"])));
    assert_eq!(node.json(&["secrets", "list", "--project", "shop"])["secrets"][0]["version"], 1);

    node.orca(&["secrets", "generate", "shop/A", "--jwt", "shop/C=anon"])
        .assert_exit_code(6)
        .assert_stderr_contains(&["already set: shop/A"]);
    node.orca(&["secrets", "generate", "shop/D", "--jwt", "shop/C"])
        .assert_exit_code(2)
        .assert_stderr_contains(&["has no role"]);
    node.orca(&["secrets", "generate", "shop/D", "--length", "8"]).assert_exit_code(2);
}

fn generate_secrets(node: &Node, names: &[&str]) -> Value {
    node.json(&[&["secrets", "generate", "--project", "shop"], names].concat())
}

#[test]
fn the_hello_template_does_not_replace_a_different_module() {
    let node = Node::prepare(NodeSetup::default());
    let module = node.directory().join("hello.wasm");
    let service = node.directory().join("service.toml");
    fs::write(&module, "mine").unwrap();
    node.orca(&["init", "hello", "--force"]).assert_exit_code(2).assert_stderr_contains(&["hello.wasm already exists"]);
    assert_eq!(fs::read_to_string(&module).unwrap(), "mine");
    assert!(!service.exists());

    fs::remove_file(&module).unwrap();
    fs::write(&service, "mine").unwrap();
    node.orca(&["init", "hello"]).assert_exit_code(2).assert_stderr_contains(&["service.toml already exists"]);
    assert_eq!(fs::read_to_string(&service).unwrap(), "mine");
    assert!(!module.exists());

    node.orca(&["init", "hello", "--force"])
        .assert_success()
        .assert_stdout_contains(&["Wrote service.toml.", "Wrote hello.wasm."]);
    assert!(fs::read_to_string(&service).unwrap().contains("./hello.wasm"));
    node.orca(&["init", "hello", "--force"]).assert_success();
}

#[test]
fn the_wasm_template_writes_a_rust_project_and_keeps_an_existing_one() {
    let node = Node::prepare(NodeSetup::default());
    let written = node.json(&["init", "wasm", "--file", "app/service.toml"]);
    assert_eq!(written["files"], json!(["app/service.toml", "app/Cargo.toml", "app/src/lib.rs"]));
    assert_eq!(written["next"][0], "cargo build --release --target wasm32-wasip2 --manifest-path app/Cargo.toml");

    let manifest = node.directory().join("Cargo.toml");
    fs::write(&manifest, "mine").unwrap();
    node.orca(&["init", "wasm", "--force"]).assert_success().assert_stderr_contains(&["Cargo.toml already exists"]);
    assert_eq!(fs::read_to_string(&manifest).unwrap(), "mine");
    assert!(node.directory().join("service.toml").is_file());
    assert!(!node.directory().join("src").exists());
}

#[test]
fn a_failed_init_leaves_no_files() {
    let node = Node::prepare(NodeSetup::default());
    let app = node.directory().join("app");
    fs::create_dir_all(app.join("service.toml")).unwrap();
    node.orca(&["init", "wasm", "--force", "--file", "app/service.toml"])
        .assert_exit_code(2)
        .assert_stderr_contains(&["cannot be written"]);
    assert_eq!(fs::read_dir(app).unwrap().count(), 1);
}
