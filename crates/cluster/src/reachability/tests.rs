use std::net::IpAddr;
use std::time::Duration;

use ipnet::Ipv4Net;
use orca_model::id::{Revision, ServiceName};
use orca_model::network::overlay::{CONTAINER_CIDR, Overlay, TunnelKind};
use orca_model::report::network::PeerPath;
use orca_model::report::peers::LinkFailure;
use orca_model::route::{Ingress, NoBackendReason, RouteKey, Upstream};
use orca_model::spec::{Protocol, ProxySettings};
use orca_model::time::Timestamp;

use super::isolation::fails_health_path;
use super::primary::Primaries;
use super::withdrawal::{GRACE_PERIOD, Withdrawals};
use super::*;

/// The node that has the tables.
const LOCAL: u8 = 1;
const PEERS: [u8; 2] = [2, 3];
const START: Timestamp = Timestamp(1_000_000);

fn node(number: u8) -> NodeId {
    NodeId(number.into())
}

fn name(service: &str) -> ServiceName {
    format!("shop/{service}").parse().unwrap()
}

fn block(number: u8) -> Ipv4Net {
    format!("10.{}.0.0/16", 223 + number).parse().unwrap()
}

fn address(number: u8, replica: u8) -> SocketAddr {
    SocketAddr::from(([10, 223 + number, 1, replica], 5432))
}

fn link(number: u8, is_up: bool) -> PeerLink {
    let status = match is_up {
        true => LinkStatus::Reachable,
        false => LinkStatus::Unreachable { since: START, failure: LinkFailure::Timeout },
    };
    PeerLink { node: node(number), address: address(number, 0), relay: None, local_port: 6881, status }
}

/// Only the listed peers respond on each path.
fn reachability(mesh: &[u8], tunnel: &[u8]) -> Reachability {
    let links = PEERS.map(|number| link(number, mesh.contains(&number)));
    Reachability::new(&links, Some(tunnel.iter().copied().map(node).collect()))
}

/// Tables with a route for each service. A service has one replica, given as its node and its number.
fn tables(services: &[(&str, u8, u8)]) -> Tables {
    let overlay = Overlay {
        kind: TunnelKind::Vxlan,
        port: 6885,
        vni: 1,
        range: CONTAINER_CIDR,
        block: block(LOCAL),
        projects: SortedMap::new(),
        peers: PEERS.map(|number| (node(number), TunnelPeer { block: block(number), key: None })).into(),
    };
    let mesh_peers = PEERS.map(|number| (node(number), address(number, 0))).into();
    let mut tables = Tables { overlay: Some(Arc::new(overlay)), mesh_peers, ..Tables::default() };

    for &(service, number, replica) in services {
        tables.services.insert(name(service), Arc::new(upstream(number, replica)));
        tables.routes.insert(RouteKey::try_from(format!("*/{service}")).unwrap(), name(service));
    }
    tables
}

fn upstream(number: u8, replica: u8) -> Upstream {
    let address = address(number, replica);
    let backend = Backend {
        replica: ReplicaId(replica.into()),
        revision: Revision(1),
        location: if number == LOCAL { BackendLocation::Local(address) } else { BackendLocation::Remote(node(number)) },
        overlay_address: (number != LOCAL).then_some(address),
        weight: 1,
        protocol: Protocol::default(),
    };

    Upstream {
        backends: vec![backend],
        unready: Vec::new(),
        no_backend_reason: NoBackendReason::Failing,
        response_timeout: Duration::from_secs(5),
        response_head_max: None,
        module: false,
        hold: None,
        leaving: SortedMap::new(),
        edge: Default::default(),
        revision_overrides: SortedMap::new(),
        secrets: SortedMap::new(),
        endpoint: Default::default(),
        dotted_aliases: SortedSet::new(),
        is_canary_measured: false,
        honors_grpc_deadlines: false,
        is_pinned: false,
        has_standby: false,
    }
}

fn service_mut<'a>(tables: &'a mut Tables, service: &str) -> &'a mut Upstream {
    Arc::make_mut(tables.services.get_mut(&name(service)).unwrap())
}

#[test]
fn the_leader_computes_the_same_value_from_a_report() {
    let mut facts = HostFacts { peers: vec![link(2, false), link(3, true)], ..HostFacts::default() };
    facts.network.peers.insert(node(2), PeerPath { kind: PeerPathKind::Vxlan, reason: None });
    facts.network.peers.insert(node(3), PeerPath { kind: PeerPathKind::Mesh, reason: None });

    let reported = Reachability::from_facts(&facts);
    assert_eq!(reported, reachability(&[3], &[2]));
    assert_eq!(reported.peer(node(2)), PeerReachability { mesh: PathStatus::Down, tunnel: PathStatus::Up });
}

#[test]
fn only_peers_that_the_tunnel_reaches_keep_their_overlay_addresses() {
    let original = Arc::new(tables(&[("db", 2, 1), ("web", 3, 2)]));

    let mut selected = Arc::clone(&original);
    reachability(&PEERS, &PEERS).select_paths(&mut selected);
    assert!(Arc::ptr_eq(&selected, &original));

    reachability(&PEERS, &[3]).select_paths(&mut selected);
    let addresses: Vec<_> = selected.services.values().map(|upstream| upstream.backends[0].overlay_address).collect();
    assert_eq!(addresses, [None, Some(address(3, 2))]);
}

#[test]
fn a_node_is_lost_only_if_its_tunnel_fails_and_it_has_no_replicas() {
    let tables = tables(&[("db", 2, 1)]);
    assert_eq!(reachability(&[], &[]).lost_peers(&tables), [TunnelPeer { block: block(3), key: None }]);
    assert!(reachability(&[], &[3]).lost_peers(&tables).is_empty());
    // Without a tunnel, the blocks may be the addresses of other hosts.
    assert!(Reachability::default().lost_peers(&tables).is_empty());
}

#[test]
fn only_the_addresses_of_remote_pinned_replicas_are_reported() {
    let mut tables = tables(&[("db", 2, 1), ("web", 3, 2), ("cache", LOCAL, 3)]);
    service_mut(&mut tables, "db").is_pinned = true;
    service_mut(&mut tables, "cache").is_pinned = true;
    assert_eq!(pinned_addresses(&tables), [(node(2), [(ReplicaId(1), address(2, 1))].into())].into());
}

fn with_health_path(services: &[(&str, u8, u8)], has_three_voters: bool) -> Tables {
    let settings = ProxySettings { health_path: Some("/up".to_owned()), ..ProxySettings::default() };
    let ingress = Ingress { settings, has_three_voters, ..Ingress::default() };
    Tables { ingress: Some(Arc::new(ingress)), ..tables(services) }
}

#[test]
fn an_isolated_node_fails_its_health_path_if_it_cannot_serve_a_route() {
    let isolated = reachability(&[], &[]);
    let mut tables = with_health_path(&[("db", 2, 1), ("web", LOCAL, 2)], true);
    assert!(fails_health_path(&tables, &isolated, false));
    assert!(!fails_health_path(&tables, &isolated, true), "only the mesh is blocked");

    service_mut(&mut tables, "db").backends.clear();
    assert!(!fails_health_path(&tables, &isolated, false), "no node serves the route");
    assert!(!fails_health_path(&with_health_path(&[("web", LOCAL, 2)], true), &isolated, false));
}

#[test]
fn the_loss_of_the_quorum_alone_does_not_fail_the_health_path() {
    let tables = with_health_path(&[("db", 2, 1)], true);
    for reachability in [reachability(&[3], &[]), reachability(&[], &[2]), Reachability::default()] {
        assert!(!fails_health_path(&tables, &reachability, false), "{reachability:?}");
    }
}

#[test]
fn with_fewer_than_three_voters_only_a_node_that_serves_no_route_fails_its_health_path() {
    let isolated = reachability(&[], &[]);
    assert!(!fails_health_path(&with_health_path(&[("db", 2, 1), ("web", LOCAL, 2)], false), &isolated, false));
    assert!(!fails_health_path(&with_health_path(&[], false), &isolated, false));

    let mut tables = with_health_path(&[("db", 2, 1)], false);
    assert!(fails_health_path(&tables, &isolated, false));
    assert!(fails_health_path(&tables, &isolated, true), "the only server is its own leader");

    tables.mesh_peers.clear();
    assert!(!fails_health_path(&tables, &isolated, true), "a single node is not isolated");
}

/// The resets after a sequence of tables, when the grace period has passed.
fn resets(sequence: &[Tables], reachability: &Reachability) -> Vec<IpAddr> {
    let mut withdrawals = Withdrawals::default();
    for tables in sequence {
        withdrawals.handle_tables(Arc::new(tables.clone()), START);
    }
    assert!(withdrawals.poll_resets(reachability, START + GRACE_PERIOD / 2).is_empty());

    let addresses = withdrawals.poll_resets(reachability, START + GRACE_PERIOD);
    assert!(withdrawals.poll_resets(reachability, START + GRACE_PERIOD * 2).is_empty());
    addresses.into_iter().collect()
}

/// Orca hangs on node 2.
fn hanging() -> Reachability {
    reachability(&[3], &PEERS)
}

fn with_dead_node(services: &[(&str, u8, u8)]) -> Tables {
    Tables { dead_nodes: [node(2)].into(), ..tables(services) }
}

#[test]
fn connections_to_a_replaced_replica_are_reset_only_if_its_node_is_dead() {
    let before = tables(&[("web", 2, 1)]);
    let replaced = with_dead_node(&[("web", 3, 2)]);
    assert_eq!(resets(&[before.clone(), replaced.clone()], &hanging()), [address(2, 1).ip()]);
    assert_eq!(resets(&[before.clone(), replaced], &reachability(&PEERS, &PEERS)), [address(2, 1).ip()]);
    assert_eq!(resets(&[before.clone(), with_dead_node(&[])], &hanging()), [address(2, 1).ip()]);
    assert!(resets(&[before, tables(&[("web", 3, 2)])], &hanging()).is_empty(), "Orca may be restarting");
}

#[test]
fn connections_are_kept_until_a_replacement_is_ready() {
    let mut withdrawals = Withdrawals::default();
    let mut without_replica = with_dead_node(&[("web", 2, 1)]);
    service_mut(&mut without_replica, "web").backends.clear();
    withdrawals.handle_tables(Arc::new(tables(&[("web", 2, 1)])), START);
    withdrawals.handle_tables(Arc::new(without_replica), START);

    let later = START + GRACE_PERIOD * 10;
    assert!(withdrawals.poll_resets(&hanging(), later).is_empty());
    withdrawals.handle_tables(Arc::new(with_dead_node(&[("web", 3, 2)])), later);
    assert_eq!(withdrawals.poll_resets(&hanging(), later), [address(2, 1).ip()].into());
}

#[test]
fn a_replica_that_its_node_has_stopped_is_forgotten() {
    let mut withdrawals = Withdrawals::default();
    withdrawals.handle_tables(Arc::new(tables(&[("web", 2, 1)])), START);
    withdrawals.handle_tables(Arc::new(tables(&[("web", 3, 2)])), START);

    let later = START + GRACE_PERIOD;
    assert!(withdrawals.poll_resets(&reachability(&PEERS, &PEERS), later).is_empty());
    withdrawals.handle_tables(Arc::new(with_dead_node(&[("web", 3, 2)])), later);
    assert!(withdrawals.poll_resets(&hanging(), later).is_empty());
}

#[test]
fn a_replica_that_returns_or_reuses_an_address_keeps_its_connections() {
    let before = tables(&[("db", 2, 1)]);
    let returned = with_dead_node(&[("db", 2, 1)]);
    assert!(resets(&[before.clone(), tables(&[]), returned.clone()], &hanging()).is_empty());

    let mut reused = returned;
    service_mut(&mut reused, "db").backends[0].replica = ReplicaId(9);
    assert!(resets(&[before, reused], &hanging()).is_empty());
}

#[test]
fn connections_are_reset_when_an_alias_leaves_a_dead_node() {
    let services = [("primary", 2, 1), ("standby", 3, 2)];
    let labels = ["primary", "standby"]
        .map(|target| Tables { aliases: [(name("db"), name(target))].into(), ..with_dead_node(&services) });
    assert_eq!(resets(&labels, &hanging()), [address(2, 1).ip()]);

    let dotted = ["primary", "standby"].map(|target| {
        let mut tables = with_dead_node(&services);
        service_mut(&mut tables, target).dotted_aliases.insert("db.internal".to_owned().try_into().unwrap());
        tables
    });
    assert_eq!(resets(&dotted, &hanging()), [address(2, 1).ip()]);
}

/// The tables of a database with a standby, whose primary is given as its node and its number.
fn with_primary(primary: Option<(u8, u8)>) -> Tables {
    let mut tables = tables(&[("db", 2, 1)]);
    let database = service_mut(&mut tables, "db");
    database.has_standby = true;
    database.backends = primary.map(|(number, replica)| upstream(number, replica).backends).unwrap_or_default();
    tables
}

/// The addresses that the last of these tables resets. The earlier ones must reset none.
fn primary_resets(earlier: &[Tables], last: &Tables) -> Vec<IpAddr> {
    let mut primaries = Primaries::default();
    for tables in earlier {
        assert!(primaries.handle_tables(tables).is_empty());
    }

    let addresses = primaries.handle_tables(last);
    assert!(primaries.handle_tables(last).is_empty());
    addresses.into_iter().collect()
}

#[test]
fn connections_to_a_primary_are_reset_when_its_successor_is_ready() {
    let promoted = with_primary(Some((3, 2)));
    for number in [LOCAL, 2] {
        let before = with_primary(Some((number, 1)));
        assert_eq!(primary_resets(&[before, with_primary(None)], &promoted), [address(number, 1).ip()]);
    }

    let mut through_mesh = with_primary(Some((2, 1)));
    service_mut(&mut through_mesh, "db").backends[0].overlay_address = None;
    assert_eq!(primary_resets(&[with_primary(Some((2, 1))), through_mesh], &promoted), [address(2, 1).ip()]);
}

#[test]
fn a_primary_that_returns_or_whose_address_is_reused_keeps_its_connections() {
    let before = with_primary(Some((2, 1)));
    assert!(primary_resets(&[before.clone(), with_primary(None)], &before).is_empty());

    let mut reused = before.clone();
    service_mut(&mut reused, "db").backends[0].replica = ReplicaId(9);
    assert!(primary_resets(&[before], &reused).is_empty());

    assert!(primary_resets(&[tables(&[("db", 2, 1)])], &tables(&[("db", 3, 2)])).is_empty(), "it has no standby");
}
