//! A single node whose IPv6 routers are network namespaces inside its machine. They send advertisements only on request,
//! so a route that the node has lost stays lost.

use std::net::Ipv6Addr;

use crate::support::{Cluster, WAIT_TIMEOUT, wait_until};

/// A server behind the first router.
pub const SERVER: &str = "[2001:db8:ffff::1]:9099";
const PREFIX: Ipv6Addr = Ipv6Addr::new(0xfd4f, 0x9c2a, 0x71e3, 0, 0, 0, 0, 0);

const OWN_PROJECT: &str = r#"
project = "it"

[[service]]
name = "web"
image = "orca-test/app:1"
port = 8080
env = { BIND = "::" }

[[service]]
name = "closed"
image = "orca-test/app:1"
port = 8080
internet = false
"#;

const OTHER_PROJECT: &str = r#"
project = "other"

[[service]]
name = "web"
image = "orca-test/app:1"
port = 8080
"#;

pub fn deploy(cluster: &Cluster) {
    cluster.write(1, "/root/apps/services/it/service.toml", OWN_PROJECT);
    cluster.write(1, "/root/apps/services/other/service.toml", OTHER_PROJECT);
    cluster.orca(1, &["deploy", "-y", "-f", "/root/apps"]).assert_success();
}

/// Connects the device `wanNUMBER` to the namespace `routerNUMBER`, which routes all of IPv6 back to the node.
pub fn add_router(cluster: &Cluster, number: u8) {
    cluster.write(1, "/root/outside.py", include_str!("outside.py"));
    cluster.write(1, "/root/advertisement.py", include_str!("../../long/vm/advertisement.py"));
    let script = format!(
        "ip netns add router{number}
         ip link add wan{number} address 02:00:00:00:00:02 type veth peer name lan netns router{number}
         echo 0 > /proc/sys/net/ipv6/conf/wan{number}/accept_dad
         ip link set wan{number} up
         ip netns exec router{number} sh -ec '
             echo 0 > /proc/sys/net/ipv6/conf/lan/accept_dad
             echo 1 > /proc/sys/net/ipv6/conf/lan/forwarding
             ip link set lo up
             ip link set lan up
             ip address add 2001:db8:{number}::1/64 dev lan
             ip address add 2001:db8:ffff::{number}/128 dev lo
             ip route add default via {}
             setsid --fork python3 /root/outside.py > /dev/null 2>&1'",
        node_address(number)
    );
    cluster.shell(1, &script);
}

/// Sends advertisements until the node has a default route through this router.
#[track_caller]
pub fn advertise(cluster: &Cluster, number: u8) {
    let script = format!("ip netns exec router{number} python3 /root/advertisement.py lan 2001:db8:{number}::");
    wait_until("the node to accept a router advertisement", WAIT_TIMEOUT, || {
        // This fails until the router has its link-local address.
        cluster.run(1, &["sh", "-c", &script]).code == 0 && has_default_route(cluster, number)
    });
}

/// The address that the node derives from its MAC address and a router's prefix.
fn node_address(number: u8) -> String {
    format!("2001:db8:{number}::ff:fe00:2")
}

fn has_default_route(cluster: &Cluster, number: u8) -> bool {
    cluster.shell(1, "ip -6 route show default").contains(&format!("dev wan{number} "))
}

/// Containers reach the server with the node's address, and nothing but the node reaches them.
#[track_caller]
pub fn assert_outbound_only(cluster: &Cluster) {
    wait_until("both projects to reach the server", WAIT_TIMEOUT, || {
        ["it/web", "other/web"].iter().all(|service| reach(cluster, service, SERVER) == node_address(1))
    });
    assert!(has_default_route(cluster, 1));
    assert!(reach(cluster, "it/closed", SERVER).starts_with("unreachable"));

    let ipv4 = cluster.container_address(1, &cluster.container(1, "it/web"));
    let web = format!("[{}]:8080", Ipv6Addr::from_bits(PREFIX.to_bits() | u128::from(ipv4.to_bits())));
    wait_until("the node to reach the container", WAIT_TIMEOUT, || fetches(cluster, "", &web));
    assert!(!fetches(cluster, "ip netns exec router1", &web));
    assert!(reach(cluster, "other/web", &web).starts_with("unreachable"));

    // This server listens only on 0.0.0.0, and the client tries only the first address of a name.
    for host in ["localhost:8080", "web:8080"] {
        wait_until(host, WAIT_TIMEOUT, || !reach(cluster, "other/web", host).starts_with("unreachable"));
    }
}

/// The response that a service's container gets, or `unreachable` and the reason.
pub fn reach(cluster: &Cluster, service: &str, host: &str) -> String {
    let container = format!("$(docker ps --quiet --filter label=orca.service={service})");
    let output = cluster.run(1, &["sh", "-c", &format!("docker exec {container} /orca-test-app reach 'tcp:{host}'")]);
    if output.code == 0 { output.stdout.trim().to_owned() } else { format!("unreachable: {output}") }
}

/// `launcher` precedes the client's command.
pub fn fetches(cluster: &Cluster, launcher: &str, host: &str) -> bool {
    cluster.run(1, &["sh", "-c", &format!("{launcher} curl --silent --max-time 1 'http://{host}/'")]).code == 0
}
