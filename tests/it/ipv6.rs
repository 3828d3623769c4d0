//! Outbound IPv6 of containers. `cargo xtask long network` also changes the host under them.

mod scenario;

use orca_test_bed::Init;

use crate::support::{Cluster, requires_machines};

#[test]
fn containers_reach_ipv6_servers_and_the_node_keeps_its_advertised_routes() {
    requires_machines!();
    let cluster = Cluster::create_machines(1, Init::Idle);
    scenario::add_router(&cluster, 1);
    scenario::advertise(&cluster, 1);
    cluster.machine(1).bootstrap().unwrap();

    scenario::deploy(&cluster);
    scenario::assert_outbound_only(&cluster);

    scenario::add_router(&cluster, 2);
    scenario::advertise(&cluster, 2);
}
