//! Several names, `project/` and `-p` in the commands that change and list services.

use serde_json::Value;

use crate::support::{Node, probe_module_toml};

/// Deploys `shop` and `blog` from one repository, and returns its directory.
fn deploy_repository(node: &Node) -> String {
    let repository = node.directory().join("repository");
    for (project, services) in [("shop", ["web", "worker"]), ("blog", ["web", "cache"])] {
        let directory = repository.join("services").join(project);
        std::fs::create_dir_all(&directory).unwrap();
        let tables = services.map(|name| probe_module_toml(name, "").replace(".test", &format!(".{project}.test")));
        std::fs::write(directory.join("service.toml"), tables.concat()).unwrap();
    }

    let repository = repository.to_str().unwrap().to_owned();
    node.orca(&["deploy", "-y", "-f", &repository]).assert_success();
    repository
}

/// The value of `key` in each object of a list, separated by spaces.
fn column(list: &Value, key: &str) -> String {
    list.as_array().unwrap().iter().map(|row| row[key].as_str().unwrap()).collect::<Vec<_>>().join(" ")
}

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

#[test]
fn a_change_applies_to_all_names_or_to_none() {
    let node = Node::start();
    deploy_repository(&node);
    let states = || column(&node.json(&["status"])["services"], "state");

    for line in ["stop shop/web shop/wbe", "stop shop/web news/", "rm -y shop/web absent", "down -y shop news"] {
        node.orca(&words(line)).assert_exit_code(5);
        assert_eq!(states(), "running running running running", "{line}");
    }

    node.orca(&words("stop shop/ shop/web cache")).assert_success();
    assert_eq!(states(), "stopped running stopped stopped");
    node.orca(&words("start -p shop web worker blog/cache")).assert_success();
    assert_eq!(states(), "running running running running");

    // `shop/web` has the same short name as a service of the other project.
    node.orca(&words("redeploy blog/cache shop/web")).assert_success();
    let revisions = node.json_lines(&words("history blog/ shop/web"));
    assert_eq!(Vec::from_iter(revisions.iter().map(|line| line["revisions"].as_array().unwrap().len())), [2, 1, 2]);

    node.orca(&words("down -y shop blog/")).assert_success();
    assert_eq!(states(), "");
}

#[test]
fn lists_and_plans_select_the_same_services() {
    let node = Node::start();
    let repository = deploy_repository(&node);

    for (names, expected) in [
        ("shop", "shop/web shop/worker"),
        ("-p shop", "shop/web shop/worker"),
        ("-p shop/ web", "shop/web"),
        ("cache shop/", "blog/cache shop/web shop/worker"),
    ] {
        let json = |command: &str| node.json(&words(&format!("{command} {names}")));
        assert_eq!(column(&json("status")["services"], "name"), expected, "{names}");
        assert_eq!(column(&json("ps")["replicas"], "service"), expected, "{names}");

        let plan = json(&format!("plan -f {repository}"));
        let planned = Vec::from_iter(plan["services"].as_object().unwrap().keys().map(String::as_str));
        assert_eq!(planned.join(" "), expected, "{names}");
    }

    node.orca(&words("domain add blog/web customer.invalid")).assert_success();
    for (project, expected) in [("blog", "customer.invalid"), ("shop", "")] {
        assert_eq!(column(&node.json(&["domain", "ls", "-p", project])["domains"], "host"), expected);
        let certs = node.orca(&["certs", "-p", project]).assert_success();
        assert_eq!(certs.stderr.contains("`orca domain ls` lists 1 attached domain"), !expected.is_empty());
    }
    assert_eq!(column(&node.json(&words("operation ls -p shop"))["operations"], "project"), "shop");
    for command in ["job ls", "volume ls", "certs", "env list", "logs --grep error"] {
        node.orca(&words(&format!("{command} -p shop"))).assert_success();
    }

    node.orca(&words("logs --grep error")).assert_success();
    let unknown = node.orca(&words("frobnicate --json")).assert_exit_code(2);
    assert_eq!(serde_json::from_str::<Value>(&unknown.stderr).unwrap()["type"], "error");
}
