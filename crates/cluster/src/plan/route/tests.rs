//! Tests the routing tables that the leader derives from the state and the reports.
//!
//! Changing `env` gives a service a new *template*, so that it needs new containers. The tests do this to start a
//! rollout in which old and new replicas coexist. A *general* route is one such as `/*` that also matches the requests
//! of a more specific route.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use orca_model::command::{Command, NewNode};
use orca_model::id::{Generation, ReplicaId, Revision};
use orca_model::network::overlay::WireguardKey;
use orca_model::report::replica::{NodeReport, Phase, ReplicaReport};
use orca_model::report::symptoms::Symptoms;
use orca_model::route::{Endpoint, RevisionOverrides, RouteKey};
use orca_model::secret::{OpaqueBytes, SealingPublicKey};
use orca_model::spec::Protocol;
use orca_model::state::{Placement, PlacementState};
use orca_model::time::Timestamp;

use super::*;
use crate::apply::put::tests::put;
use crate::inventory::Inventory;
use crate::plan::changes::ChangeTracker;
use crate::testing;

const NODE: NodeId = NodeId(1);
const OTHER_NODE: NodeId = NodeId(2);
const NOW: Timestamp = Timestamp(1_000_000);

#[derive(Default)]
struct TestCluster {
    state: State,
    /// The replicas that `NODE` reports.
    reports: SortedMap<ReplicaId, Arc<ReplicaReport>>,
    /// The WireGuard key that `NODE` reports.
    key: Option<WireguardKey>,
}

/// The leader's incrementally updated tables, and the tracker that tells the cache what has changed.
#[derive(Default)]
struct CachedTables {
    tracker: ChangeTracker,
    cache: cache::TableCache,
}

impl TestCluster {
    fn new() -> TestCluster {
        let mut cluster = TestCluster::default();
        let sealing_key = SealingPublicKey(OpaqueBytes(vec![]));
        cluster.apply(Command::Admit(NewNode::server("one", "one:1", sealing_key)));
        cluster
    }

    fn apply(&mut self, command: Command) {
        testing::apply_change(&mut self.state, NOW, command);
    }

    /// Deploys a project with one service, `web`, which has these additional TOML settings.
    fn deploy(&mut self, project: &str, settings: &str) {
        let text = format!("[[service]]\nname = \"web\"\nimage = \"web:1\"\nport = 80\n{settings}\n");
        self.apply(Command::PutServices(put(project, &text)));
    }

    /// Gives the service a ready replica of its newest revision on `NODE`, and finishes its rollout.
    fn serve(&mut self, name: &str) {
        let service: ServiceName = name.parse().unwrap();
        let deployed = self.state.services.get_mut(&service).unwrap();
        deployed.settled = Some(deployed.target);
        deployed.rollout = None;
        let revision = deployed.template();
        self.state.replicas_created += 1;
        let id = ReplicaId(self.state.replicas_created);
        let state = PlacementState::Serve;
        let placement =
            Placement { service: service.clone(), revision, node: NODE, since: NOW, state, gpus: Vec::new() };
        self.state.placements.insert(id, placement);
        self.reports.insert(id, Arc::new(ready_report(service, revision, id)));
    }

    /// The service for each route.
    fn routes(&self) -> Vec<(String, String)> {
        let routes = self.tables().routes;
        routes.iter().map(|(route, name)| (String::from(route.clone()), name.to_string())).collect()
    }

    fn tables(&self) -> Tables {
        self.with_view(tables)
    }

    fn tables_for_node(&self, node: NodeId) -> Tables {
        self.with_view(|view| tables_for_node(view, &tables(view), node))
    }

    fn with_view<T>(&self, read: impl FnOnce(View<'_>) -> T) -> T {
        let mut inventory = Inventory::new(NOW);
        let mut report = NodeReport { at: NOW, replicas: self.reports.clone().into(), ..NodeReport::default() };
        report.facts.network.key = self.key;
        inventory.record(NODE, report, NOW);
        read(testing::view(&self.state, &inventory, NOW))
    }

    /// A cluster of version 2 with a second node, which has no replicas.
    fn with_two_nodes() -> TestCluster {
        let mut cluster = TestCluster::new();
        cluster.apply(Command::Admit(NewNode::server("two", "two:1", SealingPublicKey(OpaqueBytes(vec![])))));
        cluster
    }

    /// Serves `shop/web` with a new replica at this address.
    fn serve_at(&mut self, address: &str) {
        self.serve("shop/web");
        Arc::make_mut(self.reports.values_mut().next_back().unwrap()).address = address.parse().ok();
    }

    /// Updates the cache, asserts that it agrees with a complete computation, and returns the tables of `NODE`.
    fn update_cache(&self, CachedTables { tracker, cache }: &mut CachedTables) -> Tables {
        let state = Arc::new(self.state.clone());
        let cached = self.with_view(|view| {
            cache.update(view, &tracker.advance(&state, view));
            tables_for_node(view, cache.tables(), NODE)
        });
        assert_eq!(cached, self.tables_for_node(NODE));
        cached
    }

    /// The entry of `shop/web` in the tables.
    fn upstream(&self) -> Arc<Upstream> {
        Arc::clone(&self.tables().services[&"shop/web".parse().unwrap()])
    }

    fn protocols(&self) -> Vec<Protocol> {
        self.upstream().backends.iter().map(|backend| backend.protocol).collect()
    }

    /// Whether the proxies measure the internal requests of every service for a canary.
    fn is_measured(&self) -> bool {
        self.tables().services.values().all(|upstream| upstream.is_canary_measured)
    }

    /// The nodes that have not acknowledged this generation.
    fn nodes_behind(&self, generation: u64) -> Vec<NodeId> {
        self.with_view(|view| view.nodes_behind(Some(Generation(generation))))
    }

    /// The cluster-wide address of each backend, as this node sees it.
    fn routed_addresses(&self, node: NodeId) -> Vec<Option<SocketAddr>> {
        self.backends(node).iter().map(|backend| backend.overlay_address).collect()
    }

    fn backends(&self, node: NodeId) -> Vec<Backend> {
        self.tables_for_node(node).services[&"shop/web".parse().unwrap()].backends.clone()
    }
}

fn ready_report(service: ServiceName, revision: Revision, id: ReplicaId) -> ReplicaReport {
    ReplicaReport {
        address: Some(([10, 0, 0, id.0 as u8], 80).into()),
        ..ReplicaReport::minimal(service, revision, Phase::Ready, NOW)
    }
}

/// The settings of a new revision that routes `/ws` to this port.
fn port_route_toml(port: u16) -> String {
    format!("domain = \"a.test\"\nenv = {{ V = \"{port}\" }}\nport_routes = [{{ path = \"/ws\", port = {port} }}]")
}

fn pairs(all: &[(&str, &str)]) -> Vec<(String, String)> {
    all.iter().map(|(route, name)| ((*route).to_owned(), (*name).to_owned())).collect()
}

#[test]
fn cached_tables_follow_changes_and_keep_the_entries_of_other_services() {
    let mut cached = CachedTables::default();

    let blog: ServiceName = "blog/web".parse().unwrap();
    let shop: ServiceName = "shop/web".parse().unwrap();
    let mut cluster = TestCluster::with_two_nodes();
    cluster.deploy("blog", "domain = \"blog.test\"");
    cluster.deploy("shop", "domain = \"shop.test\"");
    cluster.serve("blog/web");
    cluster.update_cache(&mut cached);
    let blog_entry = Arc::clone(&cached.cache.tables().services[&blog]);

    // `shop/web` gets a replica.
    cluster.serve_at("10.224.1.2:80");
    assert_eq!(cluster.update_cache(&mut cached).services[&shop].backends.len(), 1);

    // Only the report changes.
    let address: SocketAddr = "10.224.1.3:80".parse().unwrap();
    Arc::make_mut(cluster.reports.values_mut().next_back().unwrap()).address = Some(address);
    assert_eq!(cluster.update_cache(&mut cached).services[&shop].backends[0].location, BackendLocation::Local(address));
    cluster.reports.pop_last();
    assert!(cluster.update_cache(&mut cached).services[&shop].backends.is_empty());

    // The service is removed. None of the changes has rebuilt the entry of `blog/web`.
    assert!(cluster.state.services.remove(&shop));
    let last = cluster.update_cache(&mut cached);
    assert_eq!((last.services.len(), last.routes.len()), (1, 1));
    assert!(Arc::ptr_eq(&blog_entry, &cached.cache.tables().services[&blog]));
}

#[test]
fn other_nodes_get_a_replicas_address_only_if_it_is_in_its_subnet() {
    let mut cluster = TestCluster::with_two_nodes();
    cluster.deploy("shop", "");
    // The addresses are in the project's subnet on `NODE`, in Docker's default subnet, in the subnet of another
    // project, and in that of another node.
    for address in ["10.224.1.2:80", "172.18.0.2:80", "10.224.2.2:80", "10.225.1.2:80"] {
        cluster.serve_at(address);
    }

    assert_eq!(cluster.routed_addresses(OTHER_NODE), ["10.224.1.2:80".parse().ok(), None, None, None]);

    // The replicas are local to `NODE`, so it needs no cluster-wide addresses.
    assert_eq!(cluster.routed_addresses(NODE), [None; 4]);
}

#[test]
fn replicas_without_a_port_are_listed_unless_traffic_could_be_routed_to_them() {
    let mut cluster = TestCluster::with_two_nodes();
    cluster.apply(Command::PutServices(put("shop", "[[service]]\nname = \"web\"\nimage = \"web:1\"\n")));

    // A replica without a port is reported with port 0.
    cluster.serve_at("10.224.1.2:0");
    let address = "10.224.1.2:0".parse().unwrap();
    assert_eq!(cluster.backends(NODE)[0].location, BackendLocation::Local(address));
    assert_eq!(cluster.backends(OTHER_NODE)[0].overlay_address, Some(address));
    let Endpoint { address, port, .. } = cluster.tables().services[&"shop/web".parse().unwrap()].endpoint;
    assert_eq!((address.is_some(), port), (true, None));

    // In each of the following cases, a proxy could connect to port 0, so the replica is not listed.
    cluster.state.routes.insert(RouteKey::try_from("a.test/".to_owned()).unwrap(), "shop/web".parse().unwrap());
    assert!(cluster.backends(OTHER_NODE).is_empty(), "it still holds a route");
    cluster.state.routes.clear();
    cluster.deploy("shop", "domain = \"a.test\"");
    assert!(cluster.backends(OTHER_NODE).is_empty(), "it is getting a port");
}

#[test]
fn a_running_replica_is_listed_as_unready_until_it_is_ready() {
    let mut cluster = TestCluster::with_two_nodes();
    cluster.deploy("shop", "");
    cluster.serve_at("10.224.1.2:80");

    let name: ServiceName = "shop/web".parse().unwrap();
    let address = "10.224.1.2:80".parse().unwrap();
    let mut cached = CachedTables::default();

    // The expected values are the numbers of ready and of unready backends.
    for (phase, expected) in
        [(Phase::Creating, (0, 0)), (Phase::Starting, (0, 1)), (Phase::Ready, (1, 0)), (Phase::Unready, (0, 1))]
    {
        Arc::make_mut(cluster.reports.values_mut().next().unwrap()).phase = phase;
        let tables = cluster.update_cache(&mut cached);

        let upstream = &tables.services[&name];
        assert_eq!((upstream.backends.len(), upstream.unready.len()), expected, "{phase:?}");
    }

    assert_eq!(cluster.tables_for_node(NODE).services[&name].unready[0].location, BackendLocation::Local(address));
    assert_eq!(cluster.tables_for_node(OTHER_NODE).services[&name].unready[0].overlay_address, Some(address));
}

#[test]
fn every_node_has_the_canary_weights_of_all_replicas_behind_an_exposed_port() {
    const SETTINGS: &str =
        "domain = \"a.test\"\nexpose = [\"9001/tcp\"]\ndeploy = { strategy = \"canary\", canary_weight = 20 }";
    let mut cluster = TestCluster::with_two_nodes();
    cluster.deploy("shop", SETTINGS);
    cluster.serve("shop/web");
    cluster.serve("shop/web");
    cluster.deploy("shop", &format!("{SETTINGS}\nenv = {{ V = \"2\" }}"));
    let name: ServiceName = "shop/web".parse().unwrap();
    let before = cluster.state.services[&name].clone();
    cluster.serve("shop/web");

    // `serve` has also finished the rollout, so restore the service with its canary in progress.
    cluster.state.services.insert(name, before);

    // The canary receives 20 % of the total weight, and the two stable replicas share the rest.
    for node in [NODE, OTHER_NODE] {
        assert_eq!(cluster.backends(node).iter().map(|backend| backend.weight).collect::<Vec<_>>(), [400, 400, 200]);
    }
}

#[test]
fn aliases_apply_immediately_and_never_hide_a_service() {
    let mut cluster = TestCluster::with_two_nodes();

    // `web` has the aliases `www` and `db`, but `db` then becomes the name of a service.
    cluster.deploy("shop", "aliases = [\"www\", \"db\"]");
    cluster.apply(Command::PutServices(put("shop", "[[service]]\nname = \"db\"\nimage = \"db:1\"\n")));
    let expected = SortedMap::from([("shop/www".parse().unwrap(), "shop/web".parse().unwrap())]);
    assert_eq!(cluster.tables_for_node(OTHER_NODE).aliases, expected);
}

#[test]
fn a_reported_wireguard_key_reaches_the_peers_and_is_replaced_only_by_a_new_key() {
    let mut cluster = TestCluster::with_two_nodes();
    let first = Some(WireguardKey([1; 32]));
    let second = Some(WireguardKey([2; 32]));

    // Each case has the key that the node reports, the number of planned steps, and the key that its peer then has.
    for (reported, proposed, stored) in [(first, 1, first), (first, 0, first), (None, 0, first), (second, 1, second)] {
        cluster.key = reported;
        let plan = cluster.with_view(|view| {
            crate::plan::plan(view, &tables(view), crate::plan::cause::debug_explanation, Duration::ZERO)
        });
        assert_eq!(plan.steps.len(), proposed, "{:?}", plan.steps);
        cluster.apply(Command::ApplyPlan { parent: plan.parent, steps: plan.steps, announcements: Vec::new() });
        let overlay = cluster.tables_for_node(OTHER_NODE).overlay.unwrap();
        assert_eq!((overlay.peers.len(), overlay.peers[&NODE].key), (1, stored));
    }
}

#[test]
fn a_named_host_is_never_served_by_a_general_route_of_another_project() {
    for general in ["routes = [\"/*\"]", "domain = \"*.test\"", "routes = [\"/*\", \"/api/*\"]"] {
        let mut cluster = TestCluster::new();
        cluster.deploy("blog", general);
        cluster.serve("blog/web");
        let before = cluster.routes();
        cluster.deploy("shop", "domain = \"first.test\"");

        // The new service has no replica yet, but gets its route immediately.
        let mut expected = [before, pairs(&[("first.test/", "shop/web")])].concat();
        let mut routes = cluster.routes();
        expected.sort();
        routes.sort();
        assert_eq!(routes, expected, "the new service serves its own error page");
    }
}

#[test]
fn each_replica_keeps_its_own_protocol_during_a_change() {
    let mut cluster = TestCluster::new();
    cluster.deploy("shop", "");
    cluster.serve("shop/web");
    // Correcting only the protocol replaces no replicas.
    cluster.deploy("shop", "protocol = \"h2c\"");
    assert_eq!(cluster.protocols(), [Protocol::H2c]);

    cluster.deploy("shop", "protocol = \"http1\"");
    assert_eq!(cluster.protocols(), [Protocol::Http1]);

    // With a new template, the old replicas keep their protocol.
    cluster.deploy("shop", "protocol = \"h2c\"\nenv = { VERSION = \"2\" }");
    assert_eq!(cluster.protocols(), [Protocol::Http1]);

    cluster.serve("shop/web");
    assert_eq!(cluster.protocols(), [Protocol::Http1, Protocol::H2c]);
}

#[test]
fn rewrite_settings_follow_the_revision_and_access_rules_apply_immediately() {
    const NEW: &str = "routes = [\"/api/*\"]\nstrip_prefix = \"/api\"\ndeny = [\"10.0.0.0/8\"]";
    for strategy in ["rolling", "recreate", "blue-green", "canary"] {
        let mut cluster = TestCluster::new();
        cluster.deploy("shop", "routes = [\"/api/*\"]");
        cluster.serve("shop/web");
        let old = cluster.upstream().backends[0].revision;
        cluster.deploy("shop", &format!("{NEW}\nenv = {{ V = \"2\" }}\ndeploy.strategy = \"{strategy}\""));

        // The old revision overrides `strip_prefix` with its own default, while `deny` applies to all replicas.
        let during = cluster.upstream();
        assert_eq!(during.revision_overrides, SortedMap::from([(old, RevisionOverrides::default())]), "{strategy}");
        assert_eq!((during.edge.strip_prefix.as_deref(), during.edge.deny.len()), (Some("/api"), 1));
    }

    // Without new replicas, the change applies to the running ones.
    let mut cluster = TestCluster::new();
    cluster.deploy("shop", "routes = [\"/api/*\"]");
    cluster.serve("shop/web");
    cluster.deploy("shop", NEW);
    assert!(cluster.upstream().revision_overrides.is_empty());
}

#[test]
fn internal_requests_are_measured_only_during_a_canary_with_auto_promote() {
    const AUTO: &str = "deploy = { strategy = \"canary\", auto_promote = {} }";
    for (deploy, expected) in [(AUTO, true), ("deploy.strategy = \"canary\"", false)] {
        let mut cluster = TestCluster::new();
        let deploy = format!("domain = \"shop.example.com\"\n{deploy}");
        cluster.deploy("shop", &deploy);
        assert!(!cluster.is_measured(), "a first deploy is not a canary");
        cluster.serve("shop/web");
        cluster.deploy("shop", &format!("{deploy}\nenv = {{ V = \"2\" }}"));
        assert_eq!(cluster.is_measured(), expected, "{deploy}");
        cluster.serve("shop/web");
        assert!(!cluster.is_measured());
    }
}

#[test]
fn the_proxy_header_follows_the_revision() {
    const PLAIN: &str = "expose = [\"9001/tcp\"]";
    const HEADER: &str = "expose = [{ port = \"9001/tcp\", proxy_protocol = \"v2\" }]";
    for (old, new) in [(PLAIN, HEADER), (HEADER, PLAIN)] {
        let mut cluster = TestCluster::new();
        cluster.deploy("shop", old);
        cluster.serve("shop/web");
        cluster.deploy("shop", &format!("{new}\nenv = {{ V = \"2\" }}"));
        cluster.serve("shop/web");
        let tables = cluster.tables();
        let port = *tables.exposed.keys().next().unwrap();
        let backends = tables.services[&"shop/web".parse().unwrap()].backends.iter();
        let expects_header: Vec<_> =
            backends.map(|backend| tables.expects_proxy_header(port, backend.revision)).collect();
        assert_eq!(expects_header, [Some(old == HEADER), Some(new == HEADER)]);
        assert!(tables.needs_proxy_header(port));
    }
}

#[test]
fn a_general_route_of_the_same_project_or_host_serves_until_the_new_route_is_ready() {
    // Each case has the project and the route of the existing service, and the route of the new `shop/web`.
    for (project, general, route) in [
        ("shop", "routes = [\"/*\"]", "domain = \"first.test\""),
        ("blog", "domain = \"first.test\"", "domain = \"first.test\"\nroutes = [\"/api/*\"]"),
    ] {
        let mut cluster = TestCluster::new();
        let text = format!("[[service]]\nname = \"old\"\nimage = \"web:1\"\nport = 80\n{general}\n");
        cluster.apply(Command::PutServices(put(project, &text)));
        cluster.serve(&format!("{project}/old"));
        let before = cluster.routes();
        cluster.deploy("shop", route);
        assert_eq!(cluster.routes(), before);
        cluster.serve("shop/web");
        assert_eq!(cluster.routes().len(), before.len() + 1);
    }
}

#[test]
fn a_manual_ban_makes_the_public_addresses_of_nodes_known() {
    let cluster = TestCluster::new();
    let mut symptoms = Symptoms::default();
    symptoms.bans.active = 1;
    let mut report = NodeReport { at: NOW, symptoms: Some(Arc::new(symptoms)), ..NodeReport::default() };
    report.facts.public_address = Some("192.0.2.8".to_owned());
    let mut inventory = Inventory::new(NOW);
    inventory.record(NODE, report, NOW);

    let ingress = tables(testing::view(&cluster.state, &inventory, NOW)).ingress.unwrap();
    assert_eq!(ingress.node_addresses, [IpAddr::from([192, 0, 2, 8])].into());
}

#[test]
fn maintenance_mode_survives_a_deploy() {
    let mut cluster = TestCluster::new();
    cluster.deploy("shop", "domain = \"a.test\"");
    let service: ServiceName = "shop/web".parse().unwrap();
    cluster.apply(Command::SetMaintenance { service: service.clone(), enabled: true });
    cluster.deploy("shop", "domain = \"b.test\"");
    assert!(cluster.tables().ingress.unwrap().maintenance.contains(&service));
    cluster.apply(Command::SetMaintenance { service, enabled: false });
    assert_eq!(cluster.tables().ingress, None);
}

#[test]
fn old_replicas_keep_their_port_routes_during_a_rollout() {
    let mut cluster = TestCluster::with_two_nodes();
    cluster.deploy("shop", &port_route_toml(81));
    cluster.serve("shop/web");
    cluster.deploy("shop", &port_route_toml(82));
    let upstream = cluster.upstream();
    let old = upstream.revision_overrides[&upstream.backends[0].revision].port_routes.as_ref().unwrap();
    assert_eq!((old[0].port, upstream.edge.port_routes[0].port), (81, 82));
}

#[test]
fn deadlines_override_the_timeout_only_if_the_service_does_not_set_it() {
    let mut cluster = TestCluster::with_two_nodes();
    for (timeout, expected) in [("", true), ("response_timeout_secs = 60", false), ("", true)] {
        cluster.deploy("shop", &format!("protocol = \"h2c\"\n{timeout}"));
        assert_eq!(
            cluster.tables().services[&"shop/web".parse().unwrap()].honors_grpc_deadlines,
            expected,
            "{timeout}"
        );
    }
}

#[test]
fn a_node_is_behind_until_it_acknowledges_a_change_or_is_dead() {
    let mut cluster = TestCluster::with_two_nodes();
    // `NODE` has acknowledged generation 0, and `OTHER_NODE` has never reported.
    assert_eq!(cluster.nodes_behind(1), [NODE, OTHER_NODE]);
    assert_eq!(cluster.nodes_behind(0), [OTHER_NODE]);
    assert_eq!(cluster.with_view(|view| view.nodes_behind(None)), [NODE, OTHER_NODE], "nothing was sent yet");

    cluster.state.nodes.get_mut(&OTHER_NODE).unwrap().dead = true;
    assert!(cluster.nodes_behind(0).is_empty());
}

#[test]
fn only_a_drained_node_fails_its_health_path() {
    let mut cluster = TestCluster::new();
    cluster.state.settings.proxy.get_or_insert_default().health_path = Some("/up".to_owned());
    assert!(!cluster.tables_for_node(NODE).ingress.unwrap().is_draining);
    cluster.state.nodes.get_mut(&NODE).unwrap().availability = Availability::Drain;
    assert!(cluster.tables_for_node(NODE).ingress.unwrap().is_draining);
    assert!(!cluster.tables_for_node(OTHER_NODE).ingress.unwrap().is_draining);
}
