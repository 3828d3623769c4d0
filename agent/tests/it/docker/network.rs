//! Project networks with the subnets of the overlay: address assignment, migration, and the fallback to Docker's
//! subnets.
//!
//! The overlay is the network between the containers of all nodes. Each node has a block of its addresses, and each
//! project has a subnet of that block. A project whose network has a subnet that Docker chose *migrates*: its new
//! replicas join a second network with the overlay's subnet, and the old network is removed with its last replica.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use ipnet::Ipv4Net;
use orca_agent::docker::{DnsMode, Docker, StartedContainer};
use orca_cluster::reconciler::ActionResult;
use orca_model::id::{Label, ReplicaId, ServiceName};
use orca_model::network::overlay::{self, DEFAULT_TUNNEL_PORT, Overlay, TunnelKind};
use orca_model::route::{Endpoint, NoBackendReason, Tables, Upstream};

use super::bed::{TestBed, WAIT_TIMEOUT, eventually, get, run};

/// Reserved for benchmarks, so that it overlaps neither the routes of the host nor the clusters of other tests.
const BLOCK: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(198, 19, 0, 0), 16);
const RESOLVER: DnsMode = DnsMode::Resolver(Ipv4Addr::LOCALHOST);
/// The value of the `erase` argument of `remove`.
const KEEP_VOLUMES: bool = false;

/// Enables the overlay and returns the project's subnet, which is `198.19.INDEX.0/24`. Each test has its own index,
/// because all share one engine. The routing tables have the test service, without a port and without ready replicas.
fn enable_overlay(bed: &TestBed, index: u8) -> Ipv4Net {
    let upstream = Upstream {
        backends: Vec::new(),
        no_backend_reason: NoBackendReason::Failing,
        response_timeout: Duration::from_secs(5),
        response_head_max: None,
        module: false,
        hold: None,
        leaving: Default::default(),
        edge: Default::default(),
        revision_overrides: Default::default(),
        secrets: Default::default(),
        endpoint: Endpoint {
            can_sleep: false,
            address: Some(Ipv4Addr::new(10, 212, 0, 16)),
            port: None,
            internal: false,
        },
        is_canary_measured: false,
        honors_grpc_deadlines: false,
        is_pinned: false,
        has_standby: false,
        unready: Vec::new(),
        dotted_aliases: Default::default(),
    };
    let services = [(bed.desired().service, Arc::new(upstream))].into();

    let overlay = Overlay {
        kind: TunnelKind::Vxlan,
        port: DEFAULT_TUNNEL_PORT,
        vni: 1,
        range: BLOCK,
        block: BLOCK,
        projects: [(bed.project.clone(), index)].into(),
        peers: Default::default(),
    };

    bed.docker.networks().set_dns_mode(RESOLVER);
    bed.docker.networks().set_overlay(&Tables { overlay: Some(Arc::new(overlay)), services, ..Tables::default() });
    overlay::subnet(BLOCK, index)
}

fn is_in_subnet(subnet: Ipv4Net, address: SocketAddr) -> bool {
    matches!(address.ip(), IpAddr::V4(ip) if subnet.contains(&ip))
}

#[tokio::test]
async fn addresses_are_assigned_round_robin_and_survive_restarts() {
    requires_docker!();
    let mut bed = TestBed::new("round-robin");
    let desired = bed.desired();
    enable_overlay(&bed, 201);

    // The network's gateway has the first address, so the containers start at 2.
    let address = |octet: u8| SocketAddr::from(([198, 19, 201, octet], 8080));
    let (first, second) =
        tokio::join!(bed.create_and_start(ReplicaId(1), &desired), bed.create_and_start(ReplicaId(2), &desired));
    assert_eq!((first.min(second), first.max(second)), (address(2), address(3)));
    let options = run("docker", &["network", "inspect", "--format", "{{.Options}}", &desired.network()]).unwrap();
    assert!(options.contains(&format!("mtu:{}", bed.docker.networks().container_mtu())), "{options}");

    // The address of a removed container is not reused immediately.
    assert_eq!(bed.docker.containers().remove(ReplicaId(1), &desired, KEEP_VOLUMES).await, ActionResult::Removed);
    assert_eq!(bed.create_and_start(ReplicaId(3), &desired).await, address(4));
    assert_eq!(bed.docker.containers().remove(ReplicaId(2), &desired, KEEP_VOLUMES).await, ActionResult::Removed);

    // A new agent process respects the address of a stopped container, even if its network was pruned.
    assert_eq!(bed.docker.containers().stop(ReplicaId(3), WAIT_TIMEOUT).await, ActionResult::Stopped);
    run("docker", &["network", "rm", &desired.network()]).unwrap();
    bed.docker = Docker::new(bed.config.clone());
    enable_overlay(&bed, 201);
    assert_eq!(bed.create_and_start(ReplicaId(4), &desired).await, address(5));
    assert_eq!(bed.create_and_start(ReplicaId(3), &desired).await, address(4));
}

#[tokio::test]
async fn a_project_migrates_to_its_subnet_as_replicas_are_replaced() {
    requires_docker!();
    let bed = TestBed::new("migration");
    let desired = bed.desired();
    let portless = bed.desired_with(|desired, _| desired.port = None);
    bed.docker.networks().set_dns_mode(RESOLVER);
    let old = bed.create_and_start(ReplicaId(1), &desired).await;
    let subnet = enable_overlay(&bed, 202);

    // The new replica joins the overlay's subnet, while the old one keeps serving in the old network.
    // A start is announced to this receiver, and completes only when the announcement's `done` is dropped.
    let mut started = bed.docker.containers().started_containers();
    let acknowledge = async {
        let StartedContainer { container, done: _ } = started.recv().await.unwrap();
        container
    };
    let (new, announced) = tokio::join!(bed.create_and_start(ReplicaId(2), &portless), acknowledge);
    assert!(!is_in_subnet(subnet, old) && is_in_subnet(subnet, new), "{old}, {new}");
    assert_eq!(new, SocketAddr::from((announced.address, 0)));
    let running = bed.docker.containers().running_containers().await.unwrap();
    assert!(running.len() == 2 && running.contains(&announced), "{running:?}");
    assert_eq!(bed.docker.networks().project_subnets().await.unwrap().len(), 2);
    assert_eq!(eventually(async || get(old, "/version").await).await, "1\n");

    // Each network is removed with its last replica.
    assert_eq!(bed.docker.containers().remove(ReplicaId(1), &desired, KEEP_VOLUMES).await, ActionResult::Removed);
    assert_eq!(bed.docker.networks().project_subnets().await.unwrap(), [(bed.project.clone(), subnet)]);
    assert_eq!(bed.docker.containers().remove(ReplicaId(2), &portless, KEEP_VOLUMES).await, ActionResult::Removed);
    assert!(bed.docker.networks().project_subnets().await.unwrap().is_empty());
}

#[tokio::test]
async fn a_project_stays_in_one_network_while_the_tunnel_reaches_no_peer() {
    requires_docker!();
    let bed = TestBed::new("postponed");
    let desired = bed.desired();
    bed.docker.networks().set_dns_mode(RESOLVER);
    bed.create_and_start(ReplicaId(1), &desired).await;
    let subnet = enable_overlay(&bed, 204);

    // A migration is worthwhile only while the overlay's tunnel reaches another node, and is postponed otherwise.
    bed.docker.networks().postpone_migration(true);
    assert!(!is_in_subnet(subnet, bed.create_and_start(ReplicaId(2), &desired).await));
    assert_eq!(bed.docker.networks().project_subnets().await.unwrap().len(), 1);
}

#[tokio::test]
async fn docker_does_not_resolve_the_name_of_a_service_without_a_port() {
    requires_docker!();
    let bed = TestBed::new("portless");
    enable_overlay(&bed, 205);
    bed.create_and_start(ReplicaId(1), &bed.desired_with(|desired, _| desired.port = None)).await;
    let inspected = bed.inspect(ReplicaId(1));
    assert!(!inspected.contains("\"web\""), "{inspected}");
}

#[tokio::test]
async fn docker_resolves_aliases_if_there_is_no_resolver() {
    requires_docker!();
    let bed = TestBed::new("aliases");
    let desired = bed.desired();
    let alias = ServiceName::new(bed.project.clone(), Label::new("www").unwrap());
    bed.docker
        .networks()
        .set_overlay(&Tables { aliases: [(alias, desired.service.clone())].into(), ..Tables::default() });
    bed.create_and_start(ReplicaId(1), &desired).await;
    let inspected = bed.inspect(ReplicaId(1));
    assert!(inspected.contains("\"www\""), "{inspected}");
}

#[tokio::test]
async fn docker_chooses_the_subnet_if_another_cluster_has_taken_it() {
    requires_docker!();
    let owner = TestBed::new("owner");
    let other = TestBed::new("taken");
    let subnet = enable_overlay(&owner, 203);
    enable_overlay(&other, 203);
    assert_eq!(owner.create(ReplicaId(1), &owner.desired()).await, ActionResult::Created);
    assert!(!is_in_subnet(subnet, other.create_and_start(ReplicaId(1), &other.desired()).await));
    assert!(other.network_exists());
}

#[tokio::test]
async fn docker_chooses_the_subnet_if_a_bridge_of_another_engine_has_it() {
    const BRIDGE: &str = "br-000000000206";

    requires_docker!();
    // Creating a bridge needs root, as do the tests with several machines, so it is skipped together with those.
    if orca_tests::machines::is_skipped() {
        return;
    }

    let bed = TestBed::new("bridge");
    let subnet = enable_overlay(&bed, 206);
    // This fails if a killed run of the test has left the bridge behind, which is then reused.
    let _ = run("ip", &["link", "add", BRIDGE, "up", "type", "bridge"]);
    run("ip", &["address", "replace", "198.19.206.1/24", "dev", BRIDGE]).unwrap();

    let address = bed.create_and_start(ReplicaId(1), &bed.desired()).await;
    run("ip", &["link", "delete", BRIDGE]).unwrap();
    assert!(!is_in_subnet(subnet, address), "{address}");
}
