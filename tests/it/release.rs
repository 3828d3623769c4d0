//! A release from the user's perspective: built by `cargo xtask dist`, served by a plain web server, installed by its
//! script and found by `orca update`.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{fs, thread};

use crate::support::{CommandOutput, Node, RunningCommand, orca_binary};

/// Serves the files of a directory for as long as the test's process lives.
fn serve(directory: &Path) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let directory = directory.to_owned();
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let mut lines = BufReader::new(&stream).lines().map_while(Result::ok);
            let first = lines.next().unwrap_or_default();
            lines.take_while(|line| !line.is_empty()).for_each(drop);
            let name = first.split(' ').nth(1).unwrap_or_default().trim_start_matches('/').to_owned();
            let (status, body) = match fs::read(directory.join(&name)) {
                Ok(body) if !name.contains('/') => ("200 OK", body),
                Ok(_) | Err(_) => ("404 Not Found", Vec::new()),
            };
            let head = format!("HTTP/1.1 {status}\r\ncontent-length: {}\r\nconnection: close\r\n\r\n", body.len());
            // The client may have disconnected.
            drop((&stream).write_all(head.as_bytes()).and_then(|()| (&stream).write_all(&body)));
        }
    });
    address
}

/// Runs the binary behind `cargo xtask`, which is built next to Orca's.
fn build_release(out: &Path) {
    let binary = orca_binary();
    let mut command = Command::new(binary.with_file_name("xtask"));
    command.args(["dist", "--binary"]).arg(&binary).arg("--out").arg(out);
    // At the default level, compressing a debug binary is most of this test.
    command.env("GZIP", "-1").env("DPKG_DEB_COMPRESSOR_TYPE", "none");
    let output = RunningCommand::start(command, b"").wait().assert_success();
    assert!(output.stderr.contains("NOT FOR PUBLICATION"), "{output}");
}

fn install(script: &Path, from: &str, prefix: &Path) -> CommandOutput {
    let mut command = Command::new("sh");
    command.arg(script).args(["--from", from, "--prefix"]).arg(prefix).env("no_proxy", "*");
    RunningCommand::start(command, b"").wait()
}

/// Changes one byte in the middle of a file.
fn tamper(file: &Path) {
    let mut bytes = fs::read(file).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(file, bytes).unwrap();
}

#[test]
#[ignore = "full tier"]
fn a_release_is_installed_and_found_and_refused_once_it_was_tampered_with() {
    let node = Node::start();
    let out = node.directory().join("dist");
    build_release(&out);
    let from = format!("http://{}", serve(&out));
    let prefix = node.directory().join("prefix");

    let installed = install(&out.join("install.sh"), &from, &prefix).assert_success();
    let program: PathBuf = prefix.join("bin/orca");
    assert_eq!(version_output(&program), version_output(&orca_binary()), "{installed}");

    let list = format!("{from}/releases.txt");
    let key = out.join("orca.pub").display().to_string();
    let found = node.orca(&["update", "--check", "--from", &list, "--key", &key]).assert_success();
    assert!(found.stdout.contains("is up to date") && found.stdout.contains("n1"), "{found}");

    // The directory is sufficient, as it is for the install script.
    let found = node.json(&["update", "--check", "--from", &from, "--key", &key]);
    assert_eq!((&found["outdated"], &found["nodes"][0]["node"]), (&false.into(), &"n1".into()), "{found}");
    let public = fs::read_to_string(out.join("orca.pub")).unwrap();
    let install_command = found["install"].as_str().unwrap();
    assert!(install_command.ends_with(&format!("--from {from} --key {}", public.lines().next_back().unwrap())));

    // In a list of several, the script skips older versions, pre-releases and other architectures.
    let several = node.directory().join("several");
    fs::create_dir(&several).unwrap();
    let file = found["newest"]["file"].as_str().unwrap();
    fs::copy(out.join(file), several.join(file)).unwrap();
    let releases = fs::read_to_string(out.join("releases.txt")).unwrap();
    let (head, release) = releases.split_once('\n').unwrap();
    let (_, rest) = release.split_once(' ').unwrap();
    let foreign = release_line(rest, file, "98.0.0").replace(std::env::consts::ARCH, "s390x");
    let releases = format!(
        "{head}\n{}{}{foreign}{release}",
        release_line(rest, file, "0.0.9"),
        release_line(rest, file, "99.0.0-rc.1")
    );
    fs::write(several.join("releases.txt"), releases).unwrap();
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../install.sh");
    install(&script, &format!("http://{}", serve(&several)), &several).assert_success();

    let archive = out.join(found["newest"]["file"].as_str().unwrap());
    tamper(&archive);
    let elsewhere = node.directory().join("elsewhere");
    let refused = install(&out.join("install.sh"), &from, &elsewhere);
    assert!(refused.code == 1 && refused.stderr.contains("is corrupt"), "{refused}");
    assert!(!elsewhere.exists(), "a failed installation leaves no files");

    tamper(&out.join("releases.txt"));
    let refused = node.orca(&["update", "--check", "--from", &list, "--key", &key]);
    assert!(refused.code == 1 && refused.stderr.contains("not signed by the expected key"), "{refused}");
}

fn version_output(program: &Path) -> Result<String, std::string::FromUtf8Error> {
    String::from_utf8(Command::new(program).arg("--version").output().unwrap().stdout)
}

/// A line of `releases.txt` for another version, whose archive does not exist. `fields` is the rest of the line of `file`.
fn release_line(fields: &str, file: &str, version: &str) -> String {
    format!("{version} {}", fields.replace(file, "orca-gone"))
}
