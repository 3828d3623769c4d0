//! Modules that exhaust memory or the compiler must not affect other modules.

mod application;
mod delivery;

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use orca_model::collections::SortedSet;

use crate::support::{
    Node, NodeSetup, WAIT_TIMEOUT, module_toml, probe_module_toml, request, signal, wait_for, wait_until,
};

/// Concurrent requests to the memory-hungry module. Together, their limits exceed the shared budget.
const CONCURRENT_REQUESTS: usize = 32;

fn start_node_with_memory(memory: &str) -> Node {
    Node::start_with(NodeSetup { arguments: vec!["--module-memory".into(), memory.into()], ..NodeSetup::default() })
}

#[test]
fn a_module_that_exhausts_memory_affects_neither_the_node_nor_other_modules() {
    let node = start_node_with_memory("256Mi");
    let hog = "[[service]]\nname = \"hog\"\ndomain = \"hog.test\"\nroutes = [\"/*\"]\n[service.module]\n";
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures/probe.wasm");
    let hog =
        format!("{hog}path = \"{}\"\nmax_concurrent = 64\n[service.resources]\nmemory = \"128Mi\"\n", path.display());

    node.deploy(&format!("{hog}\n{}", probe_module_toml("web", "[service.env]\nVERSION = \"1\"\n"))).assert_success();
    let hogs_running = AtomicBool::new(true);
    let (hogs, served) = std::thread::scope(|scope| {
        let hogs: Vec<_> =
            (0..CONCURRENT_REQUESTS).map(|_| scope.spawn(|| get_status_and_body(&node, "hog", "/eat"))).collect();
        let web = scope.spawn(|| {
            let mut served = 0;
            // Send at least this many, however soon the others finish.
            while hogs_running.load(Ordering::Relaxed) || served < 100 {
                let (status, body) = get_status_and_body(&node, "web", "/version").expect("the other module responds");
                assert_eq!((status, body.trim()), (200, "1"));
                served += 1;
            }
            served
        });
        let hogs: Vec<_> =
            hogs.into_iter().map(|hog| hog.join().unwrap().expect("every request gets a response")).collect();
        hogs_running.store(false, Ordering::Relaxed);
        (hogs, web.join().unwrap())
    });
    let statuses: SortedSet<u16> = hogs.iter().map(|(status, _)| *status).collect();

    // 500 if a request reached its own memory limit.
    assert!(statuses.contains(&503) && statuses.is_subset(&SortedSet::from([500, 503])), "{statuses:?}");
    let (_, page) = hogs.iter().find(|(status, _)| *status == 503).unwrap();
    assert!(page.contains("memory limit for modules is reached"), "{page}");
    assert!(served >= 100);

    // The refusals are reported, and the node survives.
    wait_until("the counter of refused requests", WAIT_TIMEOUT, || {
        node.metric("orca_module_memory_refused_total", "hog") > 0
    });

    let why = node.orca(&["why", "hog"]);
    assert!(why.stdout.contains("the modules on n1 have used up the 256Mi of memory they share"), "{why}");
    assert!(node.log().contains("have used up their shared memory"), "{}", node.log());
    assert_eq!(node.metric("orca_module_memory_refused_total", "web"), 0);

    node.deploy(&probe_module_toml("later", "")).assert_success();
    assert_eq!(get_status_and_body(&node, "hog", "/version").unwrap().0, 200);
}

fn get_status_and_body(node: &Node, service: &str, path: &str) -> std::io::Result<(u16, String)> {
    let host = format!("{service}.test");
    request(node.proxy_address(), "GET", path, &[("host", &host)], b"").map(|response| (response.status, response.body))
}

#[test]
fn an_invalid_module_is_refused_with_the_cause_and_the_fix() {
    let node = Node::start();
    let files = [
        ("page.wasm", &b"<!doctype html><title>404</title>"[..], "a web page, not WebAssembly", "curl --fail"),
        ("core.wasm", b"\0asm\x01\0\0\0", "a core module, not a component", "wasm32-wasip2"),
        // One module in a component, with a memory of 64 bits.
        (
            "wide.wasm",
            b"\0asm\x0d\0\x01\0\x01\x0d\0asm\x01\0\0\0\x05\x03\x01\x04\x01",
            "64-bit memories (memory64)",
            "build it without",
        ),
    ];
    for (name, bytes, cause, fix) in files {
        let path = node.directory().join(name);
        std::fs::write(&path, bytes).unwrap();
        let deployed = node.deploy(&module_toml("odd", &path, ""));
        assert_ne!(deployed.code, 0, "{deployed}");
        let output = format!("{}{}", deployed.stdout, deployed.stderr);
        assert!(output.contains(cause) && output.contains(fix), "{name}: {output}");
    }

    let hello = Path::new(env!("CARGO_MANIFEST_DIR")).join("../examples/hello/hello.wasm");
    let truncated = node.directory().join("cut.wasm");
    std::fs::write(&truncated, &std::fs::read(hello).unwrap()[..10_000]).unwrap();
    let deployed = node.deploy(&module_toml("odd", &truncated, ""));
    let output = format!("{}{}", deployed.stdout, deployed.stderr);
    assert!(output.contains("is truncated after 10000 bytes"), "{output}");
}

/// A component that counts as large, with enough functions that compiling it takes a while.
fn large_component() -> Vec<u8> {
    const FUNCTIONS: u32 = 4_000;
    let function = {
        // The function has no locals, and applies about a thousand operations to its argument.
        let mut body = vec![0, 0x20, 0];
        (0..=255u8).chain(0..=255).for_each(|number| body.extend([0x41, number & 0x3f, 0x6a, 0x20, 0, 0x73]));
        body.push(0x0b);
        with_length(&body)
    };
    let module = [
        b"\0asm\x01\0\0\0".to_vec(),
        section(1, vec![1, 0x60, 1, 0x7f, 1, 0x7f]),
        section(3, [leb128(FUNCTIONS), vec![0; FUNCTIONS as usize]].concat()),
        section(10, [leb128(FUNCTIONS), function.repeat(FUNCTIONS as usize)].concat()),
    ];
    [b"\0asm\x0d\0\x01\0".to_vec(), section(1, module.concat())].concat()
}

/// Encodes a section of a WebAssembly binary.
fn section(number: u8, content: Vec<u8>) -> Vec<u8> {
    [vec![number], with_length(&content)].concat()
}

fn with_length(bytes: &[u8]) -> Vec<u8> {
    [leb128(u32::try_from(bytes.len()).unwrap()), bytes.to_vec()].concat()
}

fn leb128(mut number: u32) -> Vec<u8> {
    let mut bytes = Vec::new();
    while number > 0x7f {
        bytes.push((number & 0x7f) as u8 | 0x80);
        number >>= 7;
    }
    bytes.push(number as u8);
    bytes
}

/// The compilers that a server has started.
fn compilers(server: u32) -> Vec<u32> {
    let processes = std::fs::read_dir("/proc").unwrap().flatten();
    let ids = processes.filter_map(|process| process.file_name().to_str()?.parse().ok());
    ids.filter(|id| is_compiler_of(server, id)).collect()
}

fn is_compiler_of(server: u32, id: &u32) -> bool {
    let read = |file: &str| std::fs::read_to_string(format!("/proc/{id}/{file}")).unwrap_or_default();
    read("cmdline").contains("compile-modules") && read("status").contains(&format!("PPid:\t{server}\n"))
}

#[test]
#[ignore = "full tier"]
fn a_compiler_that_hangs_or_is_killed_fails_only_its_own_deploy() {
    let node = Node::start();
    let path = node.directory().join("large.wasm");
    std::fs::write(&path, large_component()).unwrap();
    let large = node.start_deploy(&module_toml("large", &path, ""), &[]);

    // The compiler must be the OOM killer's first victim, since it uses the memory and not the server. Setting this
    // score is its last step before it starts compiling.
    let (compiler, _) = wait_for("a compiler with the highest OOM score", WAIT_TIMEOUT, || {
        compilers(node.pid()).into_iter().find(|id| oom_score(id).trim() == "1000")
    });
    signal(compiler, "STOP");

    node.deploy(&probe_module_toml("web", "")).assert_success();
    assert!(compilers(node.pid()).contains(&compiler), "the other deploy did not wait for it");

    signal(compiler, "KILL");
    // The compiler was stopped during its work, or just before. The retry takes minutes on a busy machine, so it is not awaited.
    let causes = ["the compiler was killed", "the compiler process cannot be started"];
    wait_for("the cause", WAIT_TIMEOUT, || causes.into_iter().find(|cause| large.stderr().contains(cause)));
    let response = request(node.proxy_address(), "GET", "/version", &[("host", "web.test")], b"").unwrap();
    assert_eq!((response.status, response.body.trim()), (200, "1"));
}

fn oom_score(id: &u32) -> String {
    std::fs::read_to_string(format!("/proc/{id}/oom_score_adj")).unwrap_or_default()
}

/// Reads a response head. A module's body may follow immediately.
fn read_head(stream: &mut TcpStream) -> String {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        let mut byte = [0];
        stream.read_exact(&mut byte).unwrap_or_else(|error| panic!("{error} after {head:?}"));
        head.push(byte[0]);
    }
    String::from_utf8(head).unwrap()
}

#[test]
fn a_client_that_expects_100_continue_receives_the_response_of_the_module() {
    let node = Node::start();
    node.deploy(&probe_module_toml("web", "")).assert_success();
    for _ in 0..10 {
        // The module responds without reading the body. The body is not sent, so no further request can follow.
        let (mut stream, head) = send_expect_continue(&node, "/version");
        let mut rest = String::new();
        stream.read_to_string(&mut rest).unwrap();
        assert!(head.starts_with("HTTP/1.1 200 ") && rest.contains('1'), "{head}{rest}");

        // The module reads the body while it responds.
        let (mut stream, head) = send_expect_continue(&node, "/echo");
        stream.write_all(b"hello").unwrap();
        let head = if head.starts_with("HTTP/1.1 100 ") { read_head(&mut stream) } else { head };
        assert!(head.starts_with("HTTP/1.1 200 "), "{head}");
        let mut body = Vec::new();
        while !body.ends_with(b"0\r\n\r\n") {
            let mut byte = [0];
            stream.read_exact(&mut byte).unwrap_or_else(|error| panic!("{error} after {head}{body:?}"));
            body.push(byte[0]);
        }
        let body = String::from_utf8(body).unwrap();
        assert!(body.contains("hello"), "{body}");
    }
}

/// Sends a request head without its body. Returns the connection and the first response head.
fn send_expect_continue(node: &Node, path: &str) -> (TcpStream, String) {
    let mut stream = TcpStream::connect(node.proxy_address()).unwrap();
    stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    let head = format!("POST {path} HTTP/1.1\r\nHost: web.test\r\nContent-Length: 5\r\nExpect: 100-continue\r\n\r\n");
    stream.write_all(head.as_bytes()).unwrap();
    let head = read_head(&mut stream);
    (stream, head)
}
