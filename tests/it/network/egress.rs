//! Tests `internet = false` on two nodes. A web server on the second machine represents the internet.

use orca_model::network::overlay::CONTAINER_CIDR;
use orca_test_bed::{Init, MachinePart};

use crate::support::{Cluster, WAIT_TIMEOUT, wait_until};

const IMAGE: &str = "orca-test/busybox:1";
/// Serves the host name on port 81.
const SERVER: &str = "httpd -f -p 81 -h /etc";

#[test]
fn a_container_without_internet_access_reaches_only_its_project() {
    let cluster = Cluster::create_machines(2, Init::Systemd).without_min_healthy();
    cluster.load_images(&[IMAGE]);
    cluster.install(1, &[]);
    cluster.install(2, &[]);
    cluster.shell(2, &format!("docker run --detach --network host {IMAGE} {SERVER}"));

    let services =
        [service(&cluster, "closed", 1), service(&cluster, "open", 1), service(&cluster, "remote", 2)].concat();
    cluster.deploy(1, &services).assert_success();
    assert_confined(&cluster);
    wait_until("the other node to reach the service", WAIT_TIMEOUT, || fetches(&cluster, 2, "remote", "closed"));
    assert!(!fetches(&cluster, 2, "remote", &outside(&cluster)), "the node itself is reachable");

    wait_until("the lookup of an outside name to be refused", WAIT_TIMEOUT, || {
        let lookup = exec(&cluster, 1, "closed", "nslookup outside.test. 2>&1; true");
        lookup.is_some_and(|output| output.contains("NXDOMAIN"))
    });

    cluster.shell(1, "systemctl stop orca");
    assert!(!fetches(&cluster, 1, "closed", &outside(&cluster)));
    cluster.shell(1, "systemctl start orca");
    assert_confined(&cluster);

    assert_survives_a_firewall_reload(&cluster);

    cluster.shell(1, "systemctl restart docker");
    assert_confined(&cluster);

    cluster.machine(1).kill(MachinePart::Machine).unwrap();
    cluster.machine(1).boot().unwrap();
    assert_confined(&cluster);

    cluster.orca(1, &["dataplane", "off"]).assert_success();
    assert_confined(&cluster);
}

#[test]
fn the_restriction_also_holds_in_a_subnet_that_docker_chose() {
    let cluster = Cluster::create_machines(2, Init::Systemd).without_min_healthy();
    cluster.load_images(&[IMAGE]);
    // This route overlaps the range of the overlay.
    cluster.shell(1, "ip link add lan type bridge; ip address add 10.255.0.1/24 dev lan; ip link set lan up");
    cluster.install(1, &[]);
    cluster.install(2, &[]);
    cluster.shell(2, &format!("docker run --detach --network host {IMAGE} {SERVER}"));

    let services =
        [service(&cluster, "closed", 1), service(&cluster, "open", 1), service(&cluster, "remote", 2)].concat();
    cluster.deploy(1, &services).assert_success();
    let address = cluster.container_address(1, &cluster.container(1, "it/closed"));
    assert!(!CONTAINER_CIDR.contains(&address), "{address}");
    assert_confined(&cluster);

    // The new containers reuse the addresses of the old ones.
    cluster.orca(1, &["restart", "it/closed"]).assert_success();
    cluster.orca(1, &["restart", "it/open"]).assert_success();
    assert_confined(&cluster);
}

/// The reload deletes the rules and the chains of Docker too.
fn assert_survives_a_firewall_reload(cluster: &Cluster) {
    cluster.shell(1, "nft flush ruleset; ip route flush table local type local root 10.212.0.0/16");
    assert_confined(cluster);

    let project = format!("project = \"new\"\n{}", service(cluster, "late", 1));
    cluster.write(1, "/root/new/service.toml", project);
    cluster.orca(1, &["deploy", "-y", "-f", "/root/new/service.toml"]).assert_success();
    let address = cluster.container_address(1, &cluster.container(1, "new/late"));
    assert!(!fetches(cluster, 1, "open", &address.to_string()), "another project is reachable");

    wait_until("the events of the repairs", WAIT_TIMEOUT, || {
        let events = cluster.orca(1, &["events"]).stdout;
        events.contains("restored its firewall rules") && events.contains("restored the route")
    });
}

/// A service that first tries to reach the outside. Only `open` has internet access.
fn service(cluster: &Cluster, name: &str, machine: u8) -> String {
    format!(
        "[[service]]\nname = \"{name}\"\nimage = \"{IMAGE}\"\nport = 81\ninternet = {}\nplacement.node = \"{}\"\n\
         command = [\"sh\", \"-c\", \"timeout 1 wget -O /escaped http://{}:81/hostname; exec {SERVER}\"]\n",
        name == "open",
        cluster.machine(machine).name(),
        outside(cluster),
    )
}

fn outside(cluster: &Cluster) -> String {
    cluster.machine(2).address().to_string()
}

#[track_caller]
fn assert_confined(cluster: &Cluster) {
    let outside = outside(cluster);
    wait_until("the services to reach their peers", WAIT_TIMEOUT, || {
        fetches(cluster, 1, "closed", "open")
            && fetches(cluster, 1, "closed", "remote")
            && fetches(cluster, 1, "open", "closed")
            && fetches(cluster, 1, "open", &outside)
    });

    assert!(!fetches(cluster, 1, "closed", &outside));
    assert!(exec(cluster, 1, "closed", "test ! -s /escaped").is_some(), "the first connection was not blocked");
}

fn fetches(cluster: &Cluster, machine: u8, service: &str, host: &str) -> bool {
    exec(cluster, machine, service, &format!("timeout 2 wget -O - http://{host}:81/hostname")).is_some()
}

/// The output of a script in a service's container, if it succeeds.
fn exec(cluster: &Cluster, machine: u8, service: &str, script: &str) -> Option<String> {
    let command = format!("docker exec $(docker ps --quiet --filter label=orca.service=it/{service}) sh -c '{script}'");
    let output = cluster.run(machine, &["sh", "-c", &command]);
    (output.code == 0).then_some(output.stdout)
}
