//! Images on two machines with their own engines: `n1` has the classic store, and `n2` Docker 28 with the containerd
//! store and buildx. The engine of this machine pushes. `cargo xtask long images` runs the test.

#![expect(clippy::unwrap_used, reason = "a test that cannot continue fails")]

#[expect(dead_code, unused_imports, unused_macros, reason = "it is shared with the normal suite, which uses all of it")]
mod support;

use std::io::{self, BufRead as _, BufReader, Write as _};
use std::net::{IpAddr, TcpListener, TcpStream};
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::{Duration, Instant};
use std::{fs, thread};

use orca_model::image::is_rate_limit;
use orca_test_bed::{Init, MachinePart};
use serde_json::json;

use crate::support::{Cluster, CommandOutput, Registry, RunningCommand, WAIT_TIMEOUT, docker, wait_until};

/// The directory with the unpacked Debian packages of Docker and containerd.
const DOCKER_ROOT_VARIABLE: &str = "ORCA_TEST_DOCKER_ROOT";
const DOCKER_PROGRAMS: [&str; 6] = [
    "usr/sbin/dockerd",
    "usr/sbin/docker-proxy",
    "usr/bin/containerd",
    "usr/bin/containerd-shim-runc-v2",
    "usr/bin/docker",
    "usr/libexec/docker/cli-plugins/docker-buildx",
];
const NODES: [u8; 2] = [1, 2];
/// No registry listens there.
const IMAGE: &str = "127.0.0.1:1/web:latest";
const BASE: &str = "orca-test/images-base:1";
/// Marks the images that the test creates.
const LABEL: &str = "orca.test=images";
const BASE_BYTES: u64 = 8_000_000;

/// Removes the test's images from the engine of this machine.
struct HostImages;

impl Drop for HostImages {
    fn drop(&mut self) {
        let script = format!("docker images --quiet --filter label={LABEL} | sort -u | xargs -r docker rmi --force");
        // A leftover image does not affect the next run.
        drop(Command::new("sh").args(["-c", &script]).output());
    }
}

/// Forwards to a registry, unless `status` is set. The tag `main` is `11` for `n1` and `12` for `n2`, as if it had moved
/// between their pulls.
#[derive(Clone)]
struct RegistryProxy {
    upstream: String,
    first_node: IpAddr,
    status: Arc<AtomicU16>,
}

impl RegistryProxy {
    /// Returns the address for the machines.
    fn listen(&self, cluster: &Cluster) -> String {
        let listener = TcpListener::bind((cluster.testbed().host(), 0)).unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let proxy = self.clone();
        thread::spawn(move || {
            for client in listener.incoming() {
                let proxy = proxy.clone();
                // The engine reports a broken connection.
                thread::spawn(move || drop(client.and_then(|client| proxy.respond(client))));
            }
        });
        address
    }

    fn respond(&self, mut client: TcpStream) -> io::Result<()> {
        const TLS_HANDSHAKE: u8 = 0x16;
        let mut reader = BufReader::new(client.try_clone()?);
        // An engine tries TLS first, and uses plain HTTP if it gets an HTTP response.
        if reader.fill_buf()?.first() == Some(&TLS_HANDSHAKE) {
            return client.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n");
        }
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") && reader.read_line(&mut head)? > 0 {}
        let status = match self.status.load(Ordering::Relaxed) {
            401 => "401 Unauthorized\r\nwww-authenticate: Basic realm=\"test\"",
            429 => "429 Too Many Requests",
            _ => {
                let tag = if client.peer_addr()?.ip() == self.first_node { "/manifests/11" } else { "/manifests/12" };
                let head = format!("{}\r\nconnection: close\r\n\r\n", head.replace("/manifests/main", tag).trim_end());
                let mut upstream = TcpStream::connect(&self.upstream)?;
                upstream.write_all(head.as_bytes())?;
                return io::copy(&mut upstream, &mut client).map(drop);
            }
        };
        client.write_all(format!("HTTP/1.1 {status}\r\ncontent-length: 0\r\nconnection: close\r\n\r\n").as_bytes())
    }
}

#[test]
fn images_are_copied_pinned_and_removed_in_both_stores() {
    let start_time = Instant::now();
    let _images = HostImages;
    let cluster = start();
    log_step(start_time, "started");
    check_push(&cluster);
    log_step(start_time, "push");
    check_copies_between_stores(&cluster);
    log_step(start_time, "copies between the stores");
    check_registry(&cluster);
    log_step(start_time, "a registry");
    check_cleanup(&cluster);
    log_step(start_time, "cleanup");
    check_build(&cluster);
    log_step(start_time, "a build with buildx");
}

fn log_step(start_time: Instant, step: &str) {
    eprintln!("{:>6.1?} {step}", start_time.elapsed());
}

fn start() -> Cluster {
    let packages = std::env::var(DOCKER_ROOT_VARIABLE).expect("`cargo xtask long images` sets the variable");
    let cluster = Cluster::create_machines(2, Init::Idle);
    let first = cluster.machine(1);
    let second = cluster.machine(2);
    let mut config = json!({"live-restore": true, "insecure-registries": [format!("{}/32", cluster.testbed().host())]});
    cluster.write(1, "/etc/docker/daemon.json", config.to_string());
    cluster.run(1, &["sh", "-ec", "kill -HUP $(cat /run/docker.pid)"]).assert_success();
    config["features"] = json!({"containerd-snapshotter": true});
    cluster.write(2, "/etc/docker/daemon.json", config.to_string());
    cluster.shell(2, "mkdir -p /usr/libexec/docker/cli-plugins");
    second.kill(MachinePart::Machine).unwrap();

    for program in DOCKER_PROGRAMS {
        second.replace_file(program, &Path::new(&packages).join(program)).unwrap();
    }
    second.boot().unwrap();
    cluster.run(2, &["docker", "info"]).assert_success().assert_stdout_contains(&["io.containerd.snapshotter.v1"]);
    first.bootstrap().unwrap();
    second.join(&first, "--agent").unwrap();
    wait_until("both nodes", WAIT_TIMEOUT, || {
        let nodes = cluster.orca(1, &["nodes", "--json"]).assert_success().json();
        nodes["nodes"].as_array().unwrap().iter().filter(|node| node["condition"] == "alive").count() == NODES.len()
    });
    cluster
}

fn check_push(cluster: &Cluster) {
    run_on_host(&commit_script("orca-test/app:1", BASE, 0, BASE_BYTES));
    for version in [1, 2] {
        run_on_host(&commit_script(BASE, IMAGE, version, 100));
        let before = received_bytes(cluster);
        let pushed = cluster.orca_on_host(&["push", IMAGE, "--json"], "").assert_success().json();
        assert_eq!(pushed["nodes"], json!(["n1", "n2"]));
        let after = received_bytes(cluster);
        for bytes in [pushed["bytes_sent"].as_u64().unwrap(), after[0] - before[0], after[1] - before[1]] {
            let expected = if version == 1 { BASE_BYTES..u64::MAX } else { 1..BASE_BYTES / 20 };
            assert!(expected.contains(&bytes), "version {version}: {bytes} bytes");
        }
        cluster.deploy(1, &service("web", IMAGE, "replicas = 2")).assert_success();
        assert_eq!(running_versions(cluster, "web"), [[version], [version]]);
        cluster
            .orca(1, &["status", "it/web", "--json"])
            .assert_success()
            .assert_stdout_contains(&[pushed["content"].as_str().unwrap()]);
        assert_eq!(received_bytes(cluster), after, "both nodes had the image");
    }
}

fn check_copies_between_stores(cluster: &Cluster) {
    for (builder, receiver, version) in [(2, 0, 3), (1, 1, 4)] {
        cluster.run(builder, &["sh", "-ec", &commit_script(IMAGE, IMAGE, version, 100)]).assert_success();
        let before = received_bytes(cluster)[receiver];
        cluster.deploy(1, &service("web", IMAGE, "replicas = 2")).assert_success();
        assert_eq!(running_versions(cluster, "web"), [[version], [version]]);
        let bytes = received_bytes(cluster)[receiver] - before;
        assert!((1..BASE_BYTES / 20).contains(&bytes), "version {version}: {bytes} bytes");
    }

    let redeployed = cluster.orca(1, &["redeploy", "it/web"]).assert_success();
    assert!(redeployed.to_string().contains("using the node's cached image"), "{redeployed}");
    assert_eq!(running_versions(cluster, "web"), [[4], [4]]);
}

fn check_registry(cluster: &Cluster) {
    let registry = Registry::start(None);
    for version in [11, 12] {
        let name = format!("{}/api:{version}", registry.address);
        run_on_host(&commit_script(BASE, &name, version, 100));
        docker(&["push", &name]);
    }

    let first_node = cluster.machine(1).address().into();
    let proxy = RegistryProxy { upstream: registry.address.clone(), first_node, status: Arc::default() };
    let address = proxy.listen(cluster);

    cluster.deploy(1, &service("api", &format!("{address}/api:main"), "replicas = 2")).assert_success();
    let [first, second] = running_versions(cluster, "api");
    assert!(first.len() == 1 && first == second, "one revision runs {first:?} and {second:?}");

    // n2 had the base layers in another compression, so it reads the image's command from a temporary container.
    let temporary = cluster.run(2, &["docker", "ps", "--all", "--quiet", "--filter", "label=orca.inspection"]);
    assert_eq!(temporary.assert_success().stdout.trim(), "");

    let image = format!("{address}/api:11");
    let pinned = NODES.map(|node| service(&format!("on-n{node}"), &image, &format!("placement.node = \"n{node}\"")));
    cluster.deploy(1, &pinned.concat()).assert_success();

    // Both stores record the digest that the registry reports.
    let listed = cluster.orca(1, &["outdated", "--json"]).assert_success().json();
    let images = listed["images"].as_array().unwrap().iter();
    let current = images.filter(|listed| listed["image"] == image.as_str() && listed["state"] == "current");
    assert_eq!(current.count(), NODES.len(), "{listed}");

    for (status, causes) in [(401, ["requires a login", "denies access"]), (429, ["429", "could not be pulled"])] {
        proxy.status.store(status, Ordering::Relaxed);
        for node in NODES {
            let redeployed = cluster.orca(1, &["redeploy", &format!("it/on-n{node}")]);
            let output = format!("{}{}", redeployed.stdout, redeployed.stderr);
            assert!(redeployed.code != 0 && causes.iter().any(|cause| output.contains(cause)), "{redeployed}");
            assert!(redeployed.elapsed < Duration::from_secs(30), "{redeployed}");
            assert_eq!(running_versions(cluster, &format!("on-n{node}")).concat(), [11]);
        }
    }

    let limited = cluster.orca(1, &["outdated"]);
    assert!(limited.code == 1 && is_rate_limit(&limited.stderr), "{limited}");
}

fn check_cleanup(cluster: &Cluster) {
    cluster.orca(1, &["cleanup", "--recent"]).assert_success();
    cluster.orca(1, &["rollback", "it/web"]).assert_success();
    assert_eq!(running_versions(cluster, "web"), [[3], [3]]);

    for name in ["it/web", "it/api"] {
        cluster.orca(1, &["rm", "-y", name]).assert_success();
    }
    cluster.orca(1, &["cleanup", "--recent", "--dry-run"]).assert_success().assert_stdout_contains(&["would remove"]);
    assert!(has_image(cluster, 1, 1) && has_image(cluster, 2, 1));

    // The image that was built on n1 loses its name, so Orca's tag is its last one.
    cluster.run(1, &["docker", "rmi", IMAGE]).assert_success();
    cluster.orca(1, &["cleanup", "--recent"]).assert_success();
    for (node, version) in [(1, 1), (2, 1), (1, 3), (2, 4), (1, 12), (2, 12)] {
        assert!(!has_image(cluster, node, version), "n{node} still has version {version}, which Orca brought");
    }

    for (node, version) in [(2, 3), (1, 4), (1, 11), (2, 11)] {
        assert!(has_image(cluster, node, version), "n{node} has lost version {version}");
    }

    let tags = cluster.run(1, &["docker", "images", "--format", "{{.Repository}}:{{.Tag}}"]).assert_success().stdout;
    assert!(tags.contains("orca-test/app:1") && !tags.contains("/used:"), "{tags}");
}

fn has_image(cluster: &Cluster, node: u8, version: u32) -> bool {
    let filter = format!("label=version={version}");
    !cluster
        .run(node, &["docker", "images", "--all", "--quiet", "--filter", &filter])
        .assert_success()
        .stdout
        .is_empty()
}

fn check_build(cluster: &Cluster) {
    cluster.load_images(&["orca-test/busybox:1"]);
    cluster.orca_on_host(&["secrets", "set", "TOKEN", "--project", "it"], "a build secret").assert_success();

    deploy_with_build_step(
        cluster,
        "--mount=type=secret,id=token echo $GREETING $(wc -c </run/secrets/token) >/tmp/index.html",
    )
    .assert_success();
    assert_eq!(fetch_page(cluster).trim(), "hello 14");
    assert_eq!(running_versions(cluster, "built"), [vec![], vec![20]]);
    assert_ne!(cluster.shell(1, "docker images --quiet --filter label=version=20"), "", "n1 has no copy");

    for (step, cause) in [("false", "exit code: 1"), ("--network=host true", "network")] {
        let failed = deploy_with_build_step(cluster, step);
        assert!(failed.code != 0 && failed.stderr.contains(cause), "{failed}");
        assert_eq!(fetch_page(cluster).trim(), "hello 14");
    }

    cluster.orca(1, &["cleanup", "--recent"]).assert_success();
    assert_eq!(fetch_page(cluster).trim(), "hello 14");
}

fn fetch_page(cluster: &Cluster) -> String {
    cluster.shell(1, "curl -fsS --noproxy '*' -H 'Host: built.test' http://127.0.0.1/")
}

fn deploy_with_build_step(cluster: &Cluster, step: &str) -> CommandOutput {
    let service = r#"
            project = "it"
            [[service]]
            name = "built"
            port = 80
            domain = "built.test"
            placement.node = "n2"
            build = { target = "site", args = { GREETING = "hello" }, secrets = { token = "${secrets.TOKEN}" } }
        "#;
    let dockerfile = format!(
        "FROM orca-test/busybox:1 AS site\nARG GREETING\nLABEL version=20\nRUN {step}\n\
             CMD [\"httpd\", \"-f\", \"-h\", \"/tmp\"]\nFROM orca-test/busybox:1\nRUN false\n"
    );
    cluster.write(1, "/srv/built/service.toml", service);
    cluster.write(1, "/srv/built/Dockerfile", dockerfile);
    cluster.orca(1, &["deploy", "-y", "-f", "/srv/built"])
}

/// A script that adds a layer of random bytes to an image, and labels the result with its version.
fn commit_script(base: &str, name: &str, version: u32, bytes: u64) -> String {
    format!(
        "file=$(mktemp); head -c {bytes} /dev/urandom >$file; container=$(docker create {base})
         docker cp $file $container:/layer-{version}; rm $file
         docker commit --change 'LABEL version={version} {LABEL}' $container {name}; docker rm $container"
    )
}

#[track_caller]
fn run_on_host(script: &str) {
    let mut command = Command::new("sh");
    command.args(["-ec", script]);
    RunningCommand::start(command, b"").wait().assert_success();
}

fn service(name: &str, image: &str, keys: &str) -> String {
    format!("[[service]]\nname = \"{name}\"\nimage = \"{image}\"\nport = 8080\n{keys}\n")
}

/// The versions of a service's containers on each node.
fn running_versions(cluster: &Cluster, service: &str) -> [Vec<u32>; 2] {
    let filter = format!("label=orca.service=it/{service}");
    NODES.map(|node| {
        let listed = cluster.run(node, &["docker", "ps", "--filter", &filter, "--format", "{{.Label \"version\"}}"]);
        listed.assert_success().stdout.lines().map(|version| version.parse().unwrap()).collect()
    })
}

/// The bytes of all images that each node has received, according to its log.
fn received_bytes(cluster: &Cluster) -> [u64; 2] {
    NODES.map(|node| {
        let log = fs::read_to_string(cluster.machine(node).orca_log()).unwrap();
        let words = log.lines().filter(|line| line.contains("received an image")).flat_map(str::split_whitespace);
        words.filter_map(|word| word.strip_prefix("bytes=")).map(|bytes| bytes.parse::<u64>().unwrap()).sum()
    })
}
