//! The output of `orca run` and `orca job run` arrives unchanged, or the command reports the loss. So does the input of
//! `orca run`.

use std::io::{Read as _, Write as _};
use std::process::{Child, Command, Stdio};

use crate::support::{Node, Running, WAIT_TIMEOUT, container, orca_binary, requires_docker, signal, wait_until};

/// Overrides the length of the stream, for `cargo xtask long stream`.
const LENGTH: &str = "ORCA_TEST_STREAM_BYTES";
const GROWTH_MAX: u64 = 32_000_000;

/// A node with the service `web`, and a job `slow` that writes one byte and then sleeps.
fn deployed() -> Node {
    let node = Node::start();
    let job = "[[job]]\nname = \"slow\"\nimage = \"orca-test/app:1\"\ncommand = [\"bytes\", \"1\", \"600000\"]\n";
    let web = container("web", "1", "volume = [{ name = \"data\", path = \"/data\" }]");
    node.deploy(&format!("{web}\n{job}")).succeeded();
    node
}

/// Starts `orca run web -- bytes LENGTH`, whose output is not read yet.
fn start_bytes(node: &Node, length: u64) -> Child {
    let mut command = node.command();
    command.args(["run", &node.name("web"), "--", "bytes", &length.to_string()]);
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
}

/// Reads the output and compares every byte. `observe` gets the number of bytes read so far.
fn check_bytes(mut client: Child, length: u64, mut observe: impl FnMut(u64)) {
    let expected: Vec<u8> = (0..251).cycle().take(251 * 257).collect();
    let (mut stdout, mut chunk, mut offset) = (client.stdout.take().unwrap(), vec![0; 251 * 256], 0);
    while let count @ 1.. = stdout.read(&mut chunk).unwrap() {
        assert!(chunk[..count] == expected[(offset % 251) as usize..][..count], "wrong bytes after offset {offset}");
        offset += count as u64;
        observe(offset);
    }
    let ended = client.wait_with_output().unwrap();
    let stderr = String::from_utf8_lossy(&ended.stderr);
    assert_eq!((ended.status.code(), offset), (Some(0), length), "{stderr}");
    assert!(stderr.ends_with("\ndone"), "{stderr}");
}

/// The resident memory of a process in bytes, without the pages of its binary. `None` if it has exited.
fn memory(pid: u32) -> Option<u64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let kibibytes = status.lines().find_map(|line| line.strip_prefix("RssAnon:"))?;
    Some(kibibytes.trim_end_matches("kB").trim().parse::<u64>().unwrap() << 10)
}

fn has_finished(node: &Node, service: &str, attempt: usize) -> bool {
    node.json(&["job", "history", &node.name(service)])["attempts"][attempt - 1]["result"].is_object()
}

/// Starts `orca`, and returns when the container's first byte has arrived.
fn started(node: &Node, arguments: &[&str]) -> Running {
    let running = node.start_orca(arguments);
    wait_until("the first byte", WAIT_TIMEOUT, || !running.stdout().is_empty());
    running
}

#[test]
fn a_binary_stream_is_exact_and_uses_bounded_memory() {
    requires_docker!();
    let length: u64 = std::env::var(LENGTH).map_or(8 << 20, |length| length.parse().unwrap());
    let node = deployed();
    let server_before = memory(node.pid()).unwrap();
    let client = start_bytes(&node, length);
    let (pid, mut sampled) = (client.id(), 0);
    let (mut server_peak, mut client_peak, mut client_before) = (0, 0, None);
    check_bytes(client, length, |offset| {
        if client_before.is_none() || offset - sampled >= 1 << 20 {
            sampled = offset;
            server_peak = memory(node.pid()).unwrap().max(server_peak);
            client_peak = memory(pid).unwrap_or(0).max(client_peak);
            client_before.get_or_insert(client_peak);
        }
    });
    let growth = [server_peak.saturating_sub(server_before), client_peak - client_before.unwrap()];
    eprintln!("{length} bytes: the server grew by {} bytes, the client by {}", growth[0], growth[1]);
    assert!(growth.iter().all(|growth| *growth <= GROWTH_MAX), "{growth:?}");
}

#[test]
fn a_reader_that_starts_after_the_command_has_exited_gets_every_byte() {
    requires_docker!();
    let node = deployed();
    // More than the client's pipe holds, and less than the buffers between the container and the client.
    let length = 2 << 20;
    let client = start_bytes(&node, length);
    wait_until("the command to exit", WAIT_TIMEOUT, || has_finished(&node, "web", 1));
    check_bytes(client, length, |_| {});
}

#[test]
fn a_command_cannot_write_to_the_volume_of_a_replica() {
    requires_docker!();
    let node = deployed();
    let ran = node.orca(&["run", &node.name("web"), "--", "write", "/data/file"]);
    assert_eq!(ran.code, 1, "{ran}");
    assert!(ran.stderr.contains("a replica uses the volume `data`") && ran.stderr.contains("Read-only"), "{ran}");
}

#[test]
fn a_client_that_stops_waiting_says_whether_the_work_continues() {
    requires_docker!();
    let node = deployed();
    let (web, slow) = (node.name("web"), node.name("slow"));
    let command = started(&node, &["run", &web, "--", "bytes", "1", "600000"]);
    signal(command.id(), "TERM");
    let ran = command.end();
    assert!(ran.code == 130 && ran.stderr.contains("the command is being stopped"), "{ran}");
    wait_until("the command to stop", WAIT_TIMEOUT, || has_finished(&node, "web", 1));

    let job = started(&node, &["job", "run", &slow]);
    signal(job.id(), "TERM");
    let ran = job.end();
    assert!(ran.code == 9 && ran.stderr.contains("the job continues"), "{ran}");
    assert!(!has_finished(&node, "slow", 1));

    let ran = node.orca(&["run", "--timeout", "1s", &web, "--", "sleep", "600000"]);
    assert!(ran.code == 9 && ran.stderr.contains("the command continues"), "{ran}");
}

#[test]
fn output_that_a_restart_of_its_node_interrupts_is_reported_as_incomplete() {
    requires_docker!();
    let mut node = deployed();
    let mut command = started(&node, &["run", &node.name("web"), "--", "bytes", "1", "600000"]);
    node.terminate();
    node.boot();
    wait_until("the warning", WAIT_TIMEOUT, || command.stderr().contains("output may be missing from here on"));
    assert!(command.is_running(), "it still waits for the result: {}", command.stderr());
}

#[test]
fn a_command_receives_all_of_its_input_and_may_exit_without_reading_it() {
    requires_docker!();
    let node = deployed();
    let run = |words: &[&str], input: Vec<u8>| {
        let mut command = node.command();
        command.args(["run", "-i", &node.name("web"), "--"]).args(words);
        let mut client = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let mut stdin = client.stdin.take().unwrap();
        // A command may exit before it has read everything.
        std::thread::spawn(move || drop(stdin.write_all(&input)));
        client.wait_with_output().unwrap()
    };
    // More than the client sends without a confirmation.
    let input: Vec<u8> = (0..251).cycle().take(3 << 20).collect();
    let echoed = run(&["cat"], input.clone());
    assert!(echoed.status.success() && echoed.stdout == input, "{}", String::from_utf8_lossy(&echoed.stderr));
    let unread = run(&["echo", "done"], input);
    assert!(unread.status.success() && unread.stdout == b"done\n", "{}", String::from_utf8_lossy(&unread.stderr));
}

#[test]
fn piped_input_is_left_for_the_calling_script_unless_it_is_requested() {
    requires_docker!();
    let node = deployed();
    let (mut reader, mut writer) = std::io::pipe().unwrap();
    writer.write_all(b"next line\n").unwrap();
    // The pipe stays open until the command has exited.
    let ended = {
        let mut command = node.command();
        command.args(["run", "--timeout", "60s", &node.name("web"), "--", "cat"]);
        command.stdin(reader.try_clone().unwrap()).stdout(Stdio::piped()).stderr(Stdio::piped()).output().unwrap()
    };
    let stderr = String::from_utf8_lossy(&ended.stderr);
    assert!(ended.status.success() && ended.stdout.is_empty() && stderr.contains("add -i"), "{stderr}");
    drop(writer);
    let mut rest = String::new();
    reader.read_to_string(&mut rest).unwrap();
    assert_eq!(rest, "next line\n");
}

#[test]
fn a_command_is_stopped_if_its_client_leaves_before_the_end_of_the_input() {
    requires_docker!();
    let node = deployed();
    let mut command = node.command();
    command.args(["run", "-i", "--timeout", "1s", &node.name("web"), "--", "cat"]);
    let mut client = command.stdin(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let _open = client.stdin.take();
    let ended = client.wait_with_output().unwrap();
    let stderr = String::from_utf8_lossy(&ended.stderr);
    assert!(ended.status.code() == Some(9) && stderr.contains("the command is being stopped"), "{stderr}");
    wait_until("the command to stop", WAIT_TIMEOUT, || has_finished(&node, "web", 1));
}

#[test]
fn a_command_gets_a_terminal_and_its_keys() {
    requires_docker!();
    let node = deployed();
    let command = node.command();
    let mut script = Command::new("script");
    script.env_clear().envs(command.get_envs().filter_map(|(name, value)| Some((name, value?))));
    let run = format!("{} run {}", orca_binary().display(), node.name("web"));
    let line = format!("stty cols 91 rows 33; read -r first; {run} -- cat; {run} -- size");
    script.current_dir(node.directory()).args(["--quiet", "--return", "--command", &line, "/dev/null"]);
    let shown = node.directory().join("terminal");
    let mut script = script.stdin(Stdio::piped()).stdout(std::fs::File::create(&shown).unwrap()).spawn().unwrap();
    let mut keyboard = script.stdin.take().unwrap();
    let count = |word: &str| std::fs::read_to_string(&shown).map_or(0, |text| text.matches(word).count());
    // The second line is typed before the client starts. Both terminals echo it, and `cat` prints it.
    keyboard.write_all(b"first\ntyped-ahead\n").unwrap();
    wait_until("the line that was typed ahead", WAIT_TIMEOUT, || count("typed-ahead") == 3);
    keyboard.write_all(b"\x04").unwrap();
    wait_until("the size", WAIT_TIMEOUT, || count("91x33") > 0);
    // Ctrl-C reaches the container's terminal, so the command fails and the client is not interrupted.
    keyboard.write_all(b"\x03").unwrap();
    let status = script.wait().unwrap();
    let text = std::fs::read_to_string(&shown).unwrap();
    assert!(status.code() == Some(130) && text.contains("failed with exit code 130"), "{status}: {text}");
}
