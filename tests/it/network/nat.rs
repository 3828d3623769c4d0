//! Tests a cluster in which every node is behind NAT. The server n1 is behind 1:1 NAT. The agents n2 and n3 share a home
//! router, and n4 has its own. A router forwards no port, rewrites source ports and forgets idle flows after 5 s.

use std::net::Ipv4Addr;

use orca_test_bed::Init;
use serde_json::Value;

use crate::support::{Cluster, WAIT_TIMEOUT, wait_until};

const NODES: [u8; 4] = [1, 2, 3, 4];

/// `$PUBLIC` is the machine's address on the test network `$NETWORK.0/24`.
const ONE_TO_ONE_NAT: &str = "
sysctl -qw net.ipv4.conf.all.arp_ignore=1 net.ipv4.conf.all.arp_announce=2
ip addr add 192.168.1.1/32 dev lo
ip route replace $NETWORK.0/24 dev eth0 src 192.168.1.1
ip route replace default via $NETWORK.250 src 192.168.1.1
iptables -t nat -I POSTROUTING -o eth0 -s 192.168.1.1 -j SNAT --to $PUBLIC
iptables -t nat -I PREROUTING -i eth0 -d $PUBLIC -j DNAT --to 192.168.1.1";

/// The router is a namespace of the machine. Its LAN shares the switch, so that another machine can join it. With
/// bridge netfilter, responses to that machine would be bridged to their ingress port, and dropped.
const HOME_ROUTER: &str = "
ip netns add router
ip link set eth0 netns router
ip link add eth0 type veth peer name lan netns router
ip netns exec router sh -ec \"
    ip link add br0 address 02:0a:4d:ff:00:0$LAN type bridge
    ip link set eth0 master br0 up
    ip link set lan master br0 up
    ip link set br0 up
    ip addr add $PUBLIC/24 dev br0
    ip addr add 192.168.$LAN.254/24 dev br0
    iptables -t nat -A POSTROUTING -s 192.168.$LAN.0/24 -d $NETWORK.0/24 -j MASQUERADE --random
    iptables -A INPUT -j DROP
    sysctl -eqw net.bridge.bridge-nf-call-iptables=0
    sysctl -qw net.ipv4.ip_forward=1 net.netfilter.nf_conntrack_udp_timeout=5 net.netfilter.nf_conntrack_udp_timeout_stream=5\"
ip link set eth0 up";

const JOIN_LAN: &str = "
ip addr flush dev eth0
ip addr add 192.168.$LAN.$NODE/24 dev eth0
ip route replace default via 192.168.$LAN.254";

/// The kernel removes the mappings of a deleted address.
const CHANGE_PUBLIC_ADDRESS: &str = "
ip -n router addr del $PUBLIC/24 dev br0
ip -n router addr add $NETWORK.144/24 dev br0";

#[test]
fn nodes_behind_nat_reach_each_other_also_after_handovers_and_a_new_public_address() {
    let machines = Cluster::create_machines(4, Init::Systemd).without_min_healthy();
    install(&machines);
    machines.deploy(1, &NODES.map(service).concat()).assert_success();
    wait_for_all_links(&machines);

    let public_address = machines.machine(2).address().to_string();
    assert_eq!([2, 3].map(|node| node_status(&machines, node)["public_address"] == *public_address), [true, true]);
    assert_eq!([3, 4].map(|peer| is_relayed(&machines, 2, peer)), [false, true]);
    machines.orca(1, &["exec", "it/s4", "--", "/orca-test-app", "echo", "hello"]).assert_stdout_contains(&["hello"]);
    machines.orca(1, &["logs", "it/s4"]).assert_success();

    for node in [1, 4] {
        machines.run(node, &["systemctl", "reload", "orca"]).assert_success();
        wait_for_all_links(&machines);
    }

    run_script(&machines, 4, 4, CHANGE_PUBLIC_ADDRESS);
    wait_until("the new public address", WAIT_TIMEOUT, || {
        node_status(&machines, 4)["public_address"].as_str().is_some_and(|address| address.ends_with(".144"))
    });
    wait_for_all_links(&machines);
}

fn install(machines: &Cluster) {
    run_script(machines, 1, 1, ONE_TO_ONE_NAT);
    run_script(machines, 2, 2, &[HOME_ROUTER, JOIN_LAN].concat());
    run_script(machines, 3, 2, JOIN_LAN);
    run_script(machines, 4, 4, &[HOME_ROUTER, JOIN_LAN].concat());

    machines.install(1, &["--advertise", &machines.machine(1).control_address()]);
    for node in [2, 3, 4] {
        machines.machine(node).join(&machines.machine(1), "--agent").unwrap();
    }
    wait_until("all nodes to be alive", WAIT_TIMEOUT, || {
        NODES.into_iter().all(|node| node_status(machines, node)["condition"] == "alive")
    });
}

fn run_script(machines: &Cluster, node: u8, lan: u8, script: &str) {
    let public: Ipv4Addr = machines.machine(node).address();
    let [first, second, third, _] = public.octets();
    machines.shell(node, &format!("NODE={node} LAN={lan} PUBLIC={public} NETWORK={first}.{second}.{third}{script}"));
}

fn service(node: u8) -> String {
    format!(
        "[[service]]\nname = \"s{node}\"\nimage = \"orca-test/app:1\"\nport = 8080\ndomain = \"s{node}.test\"\n\
         tls = \"off\"\nenv = {{ VERSION = \"s{node}\" }}\nexpose = [\"900{node}:8080/tcp\"]\nplacement.node = \"n{node}\"\n"
    )
}

/// `Null` while the cluster does not respond.
fn node_status(machines: &Cluster, node: u8) -> Value {
    let listed = machines.orca(1, &["nodes", "--json"]);
    let nodes = if listed.code == 0 { listed.json()["nodes"].clone() } else { Value::Null };
    let name = machines.machine(node).name();
    nodes.as_array().into_iter().flatten().find(|status| status["name"] == *name).cloned().unwrap_or_default()
}

fn link(machines: &Cluster, from: u8, to: u8) -> Value {
    let id = node_status(machines, to)["id"].clone();
    let links = node_status(machines, from)["facts"]["peers"].clone();
    links.as_array().into_iter().flatten().find(|link| link["node"] == id).cloned().unwrap_or_default()
}

fn is_relayed(machines: &Cluster, from: u8, to: u8) -> bool {
    !link(machines, from, to)["relay"].is_null()
}

fn wait_for_all_links(machines: &Cluster) {
    for from in NODES {
        for to in NODES.into_iter().filter(|to| *to != from) {
            wait_until(&format!("all traffic from n{from} to n{to}"), WAIT_TIMEOUT, || {
                link(machines, from, to)["status"] == "reachable" && carries_traffic(machines, from, to)
            });
        }
    }
}

/// Tests the proxy, the exposed port, and a call between services.
fn carries_traffic(machines: &Cluster, from: u8, to: u8) -> bool {
    let container = machines.container(from, &format!("it/s{from}"));
    [
        format!("curl -sf -m 3 -H 'Host: s{to}.test' http://127.0.0.1/version"),
        format!("curl -sf -m 3 http://127.0.0.1:900{to}/version"),
        format!("docker exec {container} /orca-test-app fetch s{to}:8080 /version"),
    ]
    .iter()
    .all(|command| machines.run(from, &["sh", "-c", command]).stdout.contains(&format!("s{to}")))
}
