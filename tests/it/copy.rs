//! `orca cp` with a real engine.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown, symlink};
use std::path::PathBuf;

use crate::support::{CommandOutput, Node, container_ids, container_toml, docker, requires_docker};

/// `@` stands for the service and `~` for the node's directory.
fn copy(node: &Node, line: &str) -> CommandOutput {
    let line = line.replace('@', &node.qualified_name("web")).replace('~', node.directory().to_str().unwrap());
    node.orca(&[&["cp"][..], &line.split(' ').collect::<Vec<_>>()].concat())
}

#[test]
fn files_are_copied_to_and_from_an_image_without_tools() {
    requires_docker!();
    let node = Node::start();
    let path = |name: &str| node.directory().join(name);
    let settings = "read_only = true\ntmpfs = [\"/scratch\"]\nvolume = { name = \"data\", path = \"/data\" }";
    node.deploy(&container_toml("web", "1", settings)).assert_success();

    let large: Vec<u8> = (0..3_000_000_u32).map(|index| (index % 251) as u8).collect();
    fs::create_dir_all(path("tree/empty")).unwrap();
    fs::write(path("tree/größe;1.bin"), &large).unwrap();
    fs::write(path("tree/nothing"), "").unwrap();
    symlink("/etc/passwd", path("tree/link")).unwrap();

    let copied = copy(&node, "--json ~/tree @:/data").assert_success().json();
    assert_eq!(
        (&copied["type"], &copied["files"], &copied["bytes"]),
        (&"copied".into(), &3.into(), &large.len().into())
    );
    copy(&node, "@:/data/tree ~/back").assert_success().assert_stdout_contains(&["Copied 3 files", "from"]);
    assert!(fs::read(path("back/größe;1.bin")).unwrap() == large);
    assert!(path("back/empty").is_dir() && path("back/nothing").is_file() && path("back/link").is_symlink());

    // A file gets the given name, or keeps its own in a directory. `/.` copies the entries of a directory.
    fs::write(path("note"), "first").unwrap();
    copy(&node, "~/note @:scratch/renamed").assert_success();
    copy(&node, "~/note @:/scratch/").assert_success();
    copy(&node, "@:/scratch/. ~/back").assert_success();
    assert_eq!(["back/note", "back/renamed"].map(|name| fs::read_to_string(path(name)).unwrap()), ["first"; 2]);

    for (line, code, message) in [
        ("@:/data/missing ~/out", 5, "cannot read"),
        ("~/missing @:/data", 5, "cannot read"),
        ("~/note @:/data/missing/", 5, "cannot write"),
        ("@:/scratch/note ~/missing/out", 5, "cannot write"),
        ("~/tree @:/scratch/note", 1, "it is a file"),
        ("~/tree @:/etc", 1, "Read-only file system"),
        ("@:/proc/1/environ ~/out", 1, "/proc and /sys"),
        ("@:/dev/zero ~/out", 1, "neither a regular file"),
        ("@:/ ~/out", 1, "root directory"),
        ("~/note ~/out", 2, "SERVICE:PATH"),
    ] {
        copy(&node, line).assert_exit_code(code).assert_stderr_contains(&[message]);
    }
    assert!(!path("out").exists());

    let events = node.orca(&["events", &node.qualified_name("web")]).assert_success();
    events.assert_stdout_contains(&["cp to /data", "cp from /data/tree"]);
}

#[test]
#[ignore = "full tier"]
fn copies_belong_to_the_application_and_links_stay_in_its_container() {
    requires_docker!();
    let node = Node::start();
    let path = |name: &str| node.directory().join(name);
    let service = "[[service]]\nname = \"web\"\nimage = \"orca-test/busybox:1\"\nuser = \"1234:1235\"\n\
                   command = [\"sleep\", \"600\"]\n";
    node.deploy(service).assert_success();
    let pid = docker(&["inspect", "--format", "{{.State.Pid}}", &container_ids(&node, "web")[0]]);
    let inside = |name: &str| PathBuf::from(format!("/proc/{pid}/root/{name}"));

    fs::create_dir(path("host")).unwrap();
    fs::write(path("host/secret"), "of the host").unwrap();
    fs::write(path("note"), "new").unwrap();
    fs::set_permissions(path("note"), Permissions::from_mode(0o4700)).unwrap();

    let host = path("host").display().to_string();
    for directory in ["app", "db", &host] {
        fs::create_dir_all(inside(directory)).unwrap();
    }
    fs::write(inside("db/old"), "old").unwrap();
    fs::set_permissions(inside("db/old"), Permissions::from_mode(0o644)).unwrap();
    chown(inside("db"), Some(70), Some(71)).unwrap();
    chown(inside("db/old"), Some(80), Some(81)).unwrap();
    symlink(&host, inside("app/link")).unwrap();

    for (destination, file, owner, mode) in [
        ("/app", "app/note", (1234, 1235), 0o700),
        ("/db", "db/note", (70, 71), 0o700),
        ("/db/old", "db/old", (80, 81), 0o644),
        ("/app/link", &format!("{host}/note"), (1234, 1235), 0o700),
    ] {
        copy(&node, &format!("~/note @:{destination}")).assert_success();
        let metadata = fs::metadata(inside(file)).unwrap();
        assert_eq!(((metadata.uid(), metadata.gid()), metadata.mode() & 0o7777), (owner, mode), "{file}");
        assert_eq!(fs::read_to_string(inside(file)).unwrap(), "new");
    }

    // Without a command, `exec` starts a shell.
    let read = node.orca_with_input(&["exec", &node.qualified_name("web")], "cat /app/note");
    assert_eq!(read.assert_success().stdout, "new");

    assert!(!path("host/note").exists());
    copy(&node, "@:/app/link/secret ~/out").assert_exit_code(5);
}
