//! Container traffic between nodes, through the tunnel and through the mesh. `cargo xtask long network` repeats the
//! scenario with Docker 28 and behind ufw.

mod scenario;

use orca_test_bed::Init;

use crate::support::{Cluster, requires_machines};

#[test]
#[ignore = "full tier"]
fn containers_on_two_nodes_use_the_tunnel_and_fall_back_to_the_mesh() {
    requires_machines!();
    scenario::run(&Cluster::create_machines(2, Init::Systemd).without_min_healthy());
}
