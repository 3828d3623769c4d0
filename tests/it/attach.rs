//! The output of `orca run` and `orca job run` arrives unchanged, or the command reports the loss. So does the input of
//! `orca run`.
//!
//! The words after `--` are commands of the test application (tests/app). `bytes COUNT [MILLISECONDS]` writes COUNT
//! bytes of a repeating pattern, sleeps, and then writes `done` to standard error.

use std::io::{Read as _, Write as _};
use std::process::{Child, Command, Stdio};

use crate::support::{
    Node, RunningCommand, WAIT_TIMEOUT, container_toml, orca_binary, requires_docker, shell_quote, signal, wait_until,
};

// The exit codes of `orca`.
const EXIT_TIMED_OUT: i32 = 9;
const EXIT_INTERRUPTED: i32 = 130;

/// Overrides the length of the stream, for `cargo xtask long stream`.
const LENGTH_VARIABLE: &str = "ORCA_TEST_STREAM_BYTES";
const MEMORY_GROWTH_BYTES_MAX: u64 = 32_000_000;
/// In the output of `bytes`, the byte at offset N is N modulo this number.
const PATTERN_PERIOD: u8 = 251;

/// A node with the service `web`, and a job `slow` that writes one byte and then sleeps.
fn start_node_with_services() -> Node {
    let node = Node::start();
    let job = "[[job]]\nname = \"slow\"\nimage = \"orca-test/app:1\"\ncommand = [\"bytes\", \"1\", \"600000\"]\n";
    let web = container_toml("web", "1", "volume = [{ name = \"data\", path = \"/data\" }]");
    node.deploy(&format!("{web}\n{job}")).assert_success();
    node
}

/// Starts `orca run web -- bytes LENGTH`, whose output is not read yet.
fn start_bytes(node: &Node, length: u64) -> Child {
    let mut command = node.command();
    command.args(["run", &node.qualified_name("web"), "--", "bytes", &length.to_string()]);
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
}

/// Reads the output and compares every byte. `observe` gets the number of bytes read so far.
fn check_bytes(mut client: Child, length: u64, mut observe: impl FnMut(u64)) {
    let period = usize::from(PATTERN_PERIOD);
    let mut chunk = vec![0; period * 256];
    // A chunk may start anywhere in the pattern, so the expected bytes are one period longer.
    let pattern: Vec<u8> = (0..PATTERN_PERIOD).cycle().take(chunk.len() + period).collect();

    let mut stdout = client.stdout.take().unwrap();
    let mut offset = 0;
    while let count @ 1.. = stdout.read(&mut chunk).unwrap() {
        let start = (offset % u64::from(PATTERN_PERIOD)) as usize;
        assert!(chunk[..count] == pattern[start..start + count], "wrong bytes after offset {offset}");
        offset += count as u64;
        observe(offset);
    }
    let output = client.wait_with_output().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_eq!((output.status.code(), offset), (Some(0), length), "{stderr}");
    assert_eq!(stderr, "done");
}

/// The resident memory of a process in bytes, without the pages of its binary. `None` if it has exited.
fn resident_memory(pid: u32) -> Option<u64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let kibibytes = status.lines().find_map(|line| line.strip_prefix("RssAnon:"))?;
    Some(kibibytes.trim_end_matches("kB").trim().parse::<u64>().unwrap() << 10)
}

/// Whether the first command or job that was run for this service has a result.
fn has_finished(node: &Node, service: &str) -> bool {
    node.json(&["job", "history", &node.qualified_name(service)])["attempts"][0]["result"].is_object()
}

/// Starts `orca`, and returns when the container's first byte has arrived.
fn start_until_first_byte(node: &Node, arguments: &[&str]) -> RunningCommand {
    let running = node.start_orca(arguments);
    wait_until("the first byte", WAIT_TIMEOUT, || !running.stdout().is_empty());
    running
}

#[test]
#[ignore = "full tier"]
fn a_binary_stream_is_exact_and_uses_bounded_memory() {
    requires_docker!();
    let length: u64 = std::env::var(LENGTH_VARIABLE).map_or(8 << 20, |length| length.parse().unwrap());
    let node = start_node_with_services();
    let server_before = resident_memory(node.pid()).unwrap();
    let client = start_bytes(&node, length);
    let client_pid = client.id();

    // Sample both processes after each MiB. The client's baseline is its first sample, when it has fully started.
    let mut sampled_offset = 0;
    let mut server_peak = 0;
    let mut client_peak = 0;
    let mut client_before = None;
    check_bytes(client, length, |offset| {
        if client_before.is_none() || offset - sampled_offset >= 1 << 20 {
            sampled_offset = offset;
            server_peak = resident_memory(node.pid()).unwrap().max(server_peak);
            client_peak = resident_memory(client_pid).unwrap_or(0).max(client_peak);
            client_before.get_or_insert(client_peak);
        }
    });

    let server_growth = server_peak.saturating_sub(server_before);
    let client_growth = client_peak - client_before.unwrap();
    eprintln!("{length} bytes: the server grew by {server_growth} bytes, the client by {client_growth}");
    let growth = [server_growth, client_growth];
    assert!(growth.iter().all(|growth| *growth <= MEMORY_GROWTH_BYTES_MAX), "{growth:?}");
}

#[test]
#[ignore = "full tier"]
fn a_reader_that_starts_after_the_command_has_exited_gets_every_byte() {
    requires_docker!();
    let node = start_node_with_services();
    // More than the client's pipe holds, and less than the buffers between the container and the client.
    let length = 2 << 20;
    let client = start_bytes(&node, length);
    wait_until("the command to exit", WAIT_TIMEOUT, || has_finished(&node, "web"));
    check_bytes(client, length, |_| {});
}

#[test]
#[ignore = "full tier"]
fn a_command_cannot_write_to_the_volume_of_a_replica() {
    requires_docker!();
    let node = start_node_with_services();
    let output = node.orca(&["run", &node.qualified_name("web"), "--", "write", "/data/file"]);
    assert_eq!(output.code, 1, "{output}");
    assert!(output.stderr.contains("orca exec") && output.stderr.contains("Read-only"), "{output}");
}

#[test]
#[ignore = "full tier"]
fn a_client_that_stops_waiting_reports_whether_the_work_continues() {
    requires_docker!();
    let node = start_node_with_services();
    let web = node.qualified_name("web");
    let slow = node.qualified_name("slow");
    let command = start_until_first_byte(&node, &["run", &web, "--", "bytes", "1", "600000"]);
    signal(command.id(), "TERM");
    let output = command.wait();
    assert!(output.code == EXIT_INTERRUPTED && output.stderr.contains("the command is being stopped"), "{output}");
    wait_until("the command to stop", WAIT_TIMEOUT, || has_finished(&node, "web"));

    let job = start_until_first_byte(&node, &["job", "run", &slow]);
    signal(job.id(), "TERM");
    let output = job.wait();
    assert!(output.code == EXIT_TIMED_OUT && output.stderr.contains("the job continues"), "{output}");
    assert!(!has_finished(&node, "slow"));

    let output = node.orca(&["run", "--timeout", "1s", &web, "--", "sleep", "600000"]);
    assert!(output.code == EXIT_TIMED_OUT && output.stderr.contains("the command continues"), "{output}");
}

#[test]
#[ignore = "full tier"]
fn output_that_a_restart_of_its_node_interrupts_is_reported_as_incomplete() {
    requires_docker!();
    let mut node = start_node_with_services();
    let mut command =
        start_until_first_byte(&node, &["run", &node.qualified_name("web"), "--", "bytes", "1", "600000"]);
    node.terminate();
    node.boot();
    wait_until("the warning", WAIT_TIMEOUT, || command.stderr().contains("output may be missing from here on"));
    assert!(command.is_running(), "it still waits for the result: {}", command.stderr());
}

#[test]
#[ignore = "full tier"]
fn a_command_receives_all_of_its_input_and_may_exit_without_reading_it() {
    requires_docker!();
    let node = start_node_with_services();
    // More than the client sends without a confirmation.
    let input: Vec<u8> = (0..PATTERN_PERIOD).cycle().take(3 << 20).collect();
    let echoed = run_with_input(&node, &["cat"], input.clone());
    assert!(echoed.status.success() && echoed.stdout == input, "{}", String::from_utf8_lossy(&echoed.stderr));
    let unread = run_with_input(&node, &["echo", "done"], input);
    assert!(unread.status.success() && unread.stdout == b"done\n", "{}", String::from_utf8_lossy(&unread.stderr));
}

fn run_with_input(node: &Node, words: &[&str], input: Vec<u8>) -> std::process::Output {
    let mut command = node.command();
    command.args(["run", "-i", &node.qualified_name("web"), "--"]).args(words);
    let mut client = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut stdin = client.stdin.take().unwrap();
    // A command may exit before it has read everything.
    std::thread::spawn(move || drop(stdin.write_all(&input)));
    client.wait_with_output().unwrap()
}

#[test]
#[ignore = "full tier"]
fn piped_input_is_left_for_the_calling_script_unless_it_is_requested() {
    requires_docker!();
    let node = start_node_with_services();
    let (mut reader, mut writer) = std::io::pipe().unwrap();
    writer.write_all(b"next line\n").unwrap();

    // The pipe stays open until the command has exited.
    let output = {
        let mut command = node.command();
        command.args(["run", "--timeout", "60s", &node.qualified_name("web"), "--", "cat"]);
        command.stdin(reader.try_clone().unwrap()).stdout(Stdio::piped()).stderr(Stdio::piped()).output().unwrap()
    };
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && output.stdout.is_empty() && stderr.contains("add -i"), "{stderr}");
    drop(writer);
    let mut rest = String::new();
    reader.read_to_string(&mut rest).unwrap();
    assert_eq!(rest, "next line\n");
}

#[test]
#[ignore = "full tier"]
fn a_command_is_stopped_if_its_client_leaves_before_the_end_of_the_input() {
    requires_docker!();
    let node = start_node_with_services();
    let mut command = node.command();
    command.args(["run", "-i", "--timeout", "1s", &node.qualified_name("web"), "--", "cat"]);
    let mut client = command.stdin(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    // The input stays open, so the timeout expires before its end.
    let _open = client.stdin.take();
    let output = client.wait_with_output().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(
        output.status.code() == Some(EXIT_TIMED_OUT) && stderr.contains("the command is being stopped"),
        "{stderr}"
    );
    wait_until("the command to stop", WAIT_TIMEOUT, || has_finished(&node, "web"));
}

#[test]
#[ignore = "full tier"]
fn a_command_gets_a_terminal_and_its_keys() {
    requires_docker!();
    let node = start_node_with_services();

    // `script` provides the terminal. Its shell waits for one line, and then runs two commands in containers.
    let command = node.command();
    let mut script = Command::new("script");
    script.env_clear().envs(command.get_envs().filter_map(|(name, value)| Some((name, value?))));
    let run = format!("{} run {}", shell_quote(orca_binary()), node.qualified_name("web"));
    let line = format!("stty cols 91 rows 33; read -r first; {run} -- cat; {run} -- size");
    script.current_dir(node.directory()).args(["--quiet", "--return", "--command", &line, "/dev/null"]);
    let transcript = node.directory().join("terminal");
    let mut script = script.stdin(Stdio::piped()).stdout(std::fs::File::create(&transcript).unwrap()).spawn().unwrap();
    let mut keyboard = script.stdin.take().unwrap();

    // The second line is typed before the client starts. Both terminals echo it, and `cat` prints it.
    keyboard.write_all(b"first\ntyped-ahead\n").unwrap();
    wait_until("the line that was typed ahead", WAIT_TIMEOUT, || count_occurrences(&transcript, "typed-ahead") == 3);
    // Ctrl-D ends `cat`. The next command prints the size of its terminal, and keeps running.
    keyboard.write_all(b"\x04").unwrap();
    wait_until("the size", WAIT_TIMEOUT, || count_occurrences(&transcript, "91x33") > 0);

    // Ctrl-C reaches the container's terminal, so the command fails and the client is not interrupted.
    keyboard.write_all(b"\x03").unwrap();
    let status = script.wait().unwrap();
    let text = std::fs::read_to_string(&transcript).unwrap();
    assert!(status.code() == Some(130) && text.contains("failed with exit code 130"), "{status}: {text}");
}

fn count_occurrences(transcript: &std::path::Path, word: &str) -> usize {
    std::fs::read_to_string(transcript).map_or(0, |text| text.matches(word).count())
}
