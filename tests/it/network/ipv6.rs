//! Tests the outbound IPv6 of containers while the host changes.

use orca_test_bed::{Init, MachinePart};

use super::hosts::create_machines_with_docker_28;
use crate::ipv6_scenario::{SERVER, add_router, advertise, assert_outbound_only, deploy, fetches, reach};
use crate::support::{Cluster, WAIT_TIMEOUT, wait_until};

const FORWARDING: &str = "cat /proc/sys/net/ipv6/conf/all/forwarding";

#[test]
fn running_containers_follow_a_host_that_gains_ipv6_and_changes_its_firewall() {
    let cluster = create_node();
    deploy(&cluster);
    assert_eq!(cluster.shell(1, FORWARDING), "0\n");

    add_router(&cluster, 1);
    advertise(&cluster, 1);
    assert_outbound_only(&cluster);

    cluster.shell(1, "nft flush ruleset");
    assert_outbound_only(&cluster);

    cluster.shell(1, "systemctl restart docker");
    assert_outbound_only(&cluster);

    cluster.shell(1, "ip6tables --policy FORWARD DROP");
    apply_printed_command(&cluster);
    assert_outbound_only(&cluster);
    cluster.shell(1, "ip6tables --policy FORWARD ACCEPT && ip6tables --flush FORWARD");

    cluster.shell(1, "systemctl stop orca");
    assert!(!reach(&cluster, "it/web", SERVER).starts_with("unreachable"));

    cluster.orca(1, &["uninstall"]).assert_success();
    assert_eq!(cluster.shell(1, FORWARDING), "0\n");
    assert!(!cluster.shell(1, "nft list ruleset").contains("fd4f:"));
}

#[test]
fn behind_ufw_containers_have_ipv6_after_the_printed_command() {
    let cluster = create_node();
    add_router(&cluster, 1);
    advertise(&cluster, 1);
    deploy(&cluster);
    assert_outbound_only(&cluster);

    cluster.shell(1, "ufw default allow incoming && ufw default deny routed && ufw --force enable");
    apply_printed_command(&cluster);
    assert_outbound_only(&cluster);
}

/// Checks that Orca leaves the firewall as it is, and runs the command of its finding.
fn apply_printed_command(cluster: &Cluster) {
    let mut report = String::new();
    wait_until("a finding about IPv6", WAIT_TIMEOUT, || {
        assert!(reach(cluster, "it/web", SERVER).starts_with("unreachable"));
        report = cluster.orca(1, &["doctor", "--json"]).stdout;
        report.contains("cannot connect to IPv6 addresses")
    });

    let command = report.split('`').find(|part| part.contains("fd4f:")).expect("the finding has a command");
    cluster.shell(1, command);
}

#[test]
fn the_node_routes_between_its_networks_only_if_the_operator_enables_forwarding() {
    let cluster = create_node();
    add_router(&cluster, 1);
    advertise(&cluster, 1);
    deploy(&cluster);
    assert_outbound_only(&cluster);

    add_router(&cluster, 2);
    advertise(&cluster, 2);
    let first_router = "[2001:db8:1::1]:9099";
    assert!(!fetches(&cluster, "ip netns exec router2", first_router));

    cluster.shell(1, "echo 1 > /proc/sys/net/ipv6/conf/all/forwarding");
    wait_until("the node to route", WAIT_TIMEOUT, || fetches(&cluster, "ip netns exec router2", first_router));
}

#[test]
fn networkd_keeps_its_advertised_routes_also_after_a_reboot() {
    let cluster = create_node();
    cluster.write(1, "/etc/systemd/network/wan.network", "[Match]\nName=wan*\n");
    cluster.shell(1, "systemctl enable --now systemd-networkd");
    add_router(&cluster, 1);
    advertise_to_networkd(&cluster, 1);
    deploy(&cluster);
    assert_outbound_only(&cluster);

    cluster.shell(1, "systemctl restart systemd-networkd");
    advertise_to_networkd(&cluster, 1);
    assert_outbound_only(&cluster);

    cluster.machine(1).kill(MachinePart::Machine).unwrap();
    cluster.machine(1).boot().unwrap();
    add_router(&cluster, 1);
    advertise_to_networkd(&cluster, 1);
    assert_outbound_only(&cluster);

    add_router(&cluster, 2);
    advertise_to_networkd(&cluster, 2);
}

#[test]
fn a_node_without_an_ipv4_default_route_finds_its_interface() {
    let cluster = create_node();
    add_router(&cluster, 1);
    advertise(&cluster, 1);
    cluster.shell(1, "ip -4 route delete default");
    deploy(&cluster);
    assert_outbound_only(&cluster);

    let exposed = "[[service]]\nname = \"db\"\nimage = \"orca-test/app:1\"\nport = 8080\nexpose = [\"8080/tcp\"]\n";
    cluster.deploy(1, exposed).assert_success();
    wait_until("eBPF to use the interface", WAIT_TIMEOUT, || cluster.orca(1, &["dataplane"]).stdout.contains("wan1"));
}

#[test]
fn containers_have_ipv6_with_docker_28() {
    let cluster = create_machines_with_docker_28(1).without_min_healthy();
    cluster.install(1, &[]);
    add_router(&cluster, 1);
    advertise(&cluster, 1);
    deploy(&cluster);
    assert_outbound_only(&cluster);

    cluster.shell(1, "systemctl restart docker");
    assert_outbound_only(&cluster);
}

fn create_node() -> Cluster {
    let cluster = Cluster::create_machines(1, Init::Systemd).without_min_healthy();
    cluster.install(1, &[]);
    cluster
}

fn advertise_to_networkd(cluster: &Cluster, number: u8) {
    let setting = format!("cat /proc/sys/net/ipv6/conf/wan{number}/accept_ra");
    wait_until("networkd to take over from the kernel", WAIT_TIMEOUT, || cluster.shell(1, &setting) == "0\n");
    advertise(cluster, number);
}
