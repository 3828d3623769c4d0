//! The mounted files of a Compose project over several deploys, on a real engine.

use std::fs;

use crate::support::{Node, requires_docker};

fn write_file(node: &Node, name: &str, content: &[u8]) {
    let path = node.directory().join(name);
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, content).unwrap();
}

fn run_script(node: &Node, script: &str) -> String {
    node.orca(&["exec", &node.qualified_name("app"), "--", "sh", "-c", script]).assert_success().stdout
}

#[test]
fn edits_are_deployed_and_rolled_back_while_the_writes_of_the_container_stay() {
    requires_docker!();
    let node = Node::start();
    let text = format!(
        "name: {}
services:
  app:
    image: orca-test/busybox:1
    command: sleep 1000
    volumes: ['./code:/code', './logo.png:/logo.png', './settings.json:/settings.json', './app.db:/app.db', './conf:/etc/nginx']
",
        node.project()
    );
    write_file(&node, "compose.yaml", text.as_bytes());
    for name in ["code/index.php", "code/config.php", "settings.json", "conf/nginx.conf"] {
        write_file(&node, name, b"1 ");
    }
    write_file(&node, "logo.png", b"\xff1");
    let file = node.directory().join("compose.yaml");
    let deploy = ["deploy", "-y", "-q", "-f", file.to_str().unwrap()];
    node.orca(&deploy).assert_success();

    run_script(&node, "printf 'saved ' | tee /code/config.php /code/upload /app.db && ! touch /etc/nginx/lost");
    for name in ["code/index.php", "code/config.php", "settings.json", "app.db"] {
        write_file(&node, name, b"2 ");
    }
    write_file(&node, "logo.png", b"\xff2");
    node.orca(&deploy).assert_success().assert_stderr_contains(&["warning", "/code/config.php"]);

    let read = "cat /code/index.php /settings.json /code/config.php /code/upload /app.db && tail -c 1 /logo.png";
    assert_eq!(run_script(&node, read), "2 2 saved saved saved 2");

    node.orca(&["rollback", &node.qualified_name("app")]).assert_success();
    assert_eq!(run_script(&node, read), "1 1 saved saved saved 1");

    node.orca(&["env", "create", "pr", "--from", node.project()]).assert_success();
    let preview = format!("{}-pr/app", node.project());
    let read = "cat /code/* /settings.json /app.db && tail -c 1 /logo.png";
    assert_eq!(node.orca(&["exec", &preview, "--", "sh", "-c", read]).assert_success().stdout, "1 1 1 1");
}
