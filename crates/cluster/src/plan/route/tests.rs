use std::sync::Arc;
use std::time::Duration;

use orca_model::command::{Applied, Command, Entry, NewNode};
use orca_model::event::Actor;
use orca_model::id::{ReplicaId, Revision};
use orca_model::network::overlay::WireguardKey;
use orca_model::report::replica::{Observed, Phase, ReplicaReport};
use orca_model::route::{Endpoint, Rewrite};
use orca_model::secret::{Opaque, SealingPublicKey};
use orca_model::spec::Protocol;
use orca_model::state::PlacementState;
use orca_model::time::Timestamp;
use orca_model::version::ClusterVersion;

use super::*;
use crate::apply::Apply as _;
use crate::apply::put::tests::put;
use crate::inventory::Inventory;

const NODE: NodeId = NodeId(1);
const OTHER: NodeId = NodeId(2);
const NOW: Timestamp = Timestamp(1_000_000);

#[derive(Default)]
struct World {
    state: State,
    ready: BTreeMap<ReplicaId, Arc<ReplicaReport>>,
    key: Option<WireguardKey>,
}

impl World {
    fn new() -> World {
        let mut world = World::default();
        let sealing_key = SealingPublicKey(Opaque(vec![]));
        world.apply(Command::Admit(NewNode::server("one", "one:1", sealing_key)));
        world
    }

    fn apply(&mut self, command: Command) {
        let entry = Entry { at: NOW, actor: Actor::Orca, source: None, command };
        let applied = self.state.apply(self.state.generation.0 + 1, entry);
        assert!(matches!(applied, Applied::Done { .. }), "{applied:?}");
    }

    /// A project with one service `web` of these routes.
    fn deploy(&mut self, project: &str, routes: &str) {
        let text = format!("[[service]]\nname = \"web\"\nimage = \"web:1\"\nport = 80\n{routes}\n");
        self.apply(Command::PutServices(put(project, &text)));
    }

    /// Gives the service a ready replica of its target and finishes its rollout.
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
        self.ready.insert(id, Arc::new(ready(service, revision, id)));
    }

    /// The service for each route.
    fn routes(&self) -> Vec<(String, String)> {
        let routes = self.tables().routes;
        routes.iter().map(|(route, name)| (String::from(route.clone()), name.to_string())).collect()
    }

    fn tables(&self) -> Tables {
        self.with_view(tables)
    }

    fn tables_of(&self, node: NodeId) -> Tables {
        self.with_view(|view| tables_of(view, &tables(view), node))
    }

    fn with_view<T>(&self, read: impl FnOnce(View<'_>) -> T) -> T {
        let mut inventory = Inventory::new(NOW);
        let mut report = Observed { at: NOW, replicas: self.ready.clone(), ..Observed::default() };
        report.facts.network.key = self.key;
        inventory.record(NODE, report, NOW);
        let (sent, recent) = Default::default();
        read(View { state: &self.state, inventory: &inventory, sent: &sent, recent: &recent, now: NOW })
    }

    /// A cluster of version 2 with a second node, which has no replicas.
    fn with_two_nodes() -> World {
        let mut world = World::new();
        world.state.version = ClusterVersion::V2;
        world.apply(Command::Admit(NewNode::server("two", "two:1", SealingPublicKey(Opaque(vec![])))));
        world
    }

    /// Serves `shop/web` with a new replica at this address.
    fn serve_at(&mut self, address: &str) {
        self.serve("shop/web");
        Arc::make_mut(self.ready.values_mut().next_back().unwrap()).address = address.parse().ok();
    }

    fn backends(&self, node: NodeId) -> Vec<Backend> {
        self.tables_of(node).services[&"shop/web".parse().unwrap()].backends.clone()
    }
}

fn ready(service: ServiceName, revision: Revision, id: ReplicaId) -> ReplicaReport {
    ReplicaReport {
        address: Some(([10, 0, 0, id.0 as u8], 80).into()),
        ..ReplicaReport::minimal(service, revision, Phase::Ready, NOW)
    }
}

fn pairs(all: &[(&str, &str)]) -> Vec<(String, String)> {
    all.iter().map(|(route, name)| ((*route).to_owned(), (*name).to_owned())).collect()
}

#[test]
fn cached_tables_follow_changes_and_keep_the_entries_of_other_services() {
    let mut cache = cache::TableCache::default();
    let mut cached = |world: &World| {
        let state = Arc::new(world.state.clone());
        let own = world.with_view(|view| {
            let tables = cache.tables(&state, view);
            cache.tables_of(view, &tables, NODE)
        });
        assert_eq!(own, world.tables_of(NODE));
        own
    };
    let blog: ServiceName = "blog/web".parse().unwrap();
    let shop: ServiceName = "shop/web".parse().unwrap();
    let mut world = World::with_two_nodes();
    world.deploy("blog", "domain = \"blog.test\"");
    world.deploy("shop", "domain = \"shop.test\"");
    world.serve("blog/web");
    let first = cached(&world);
    world.serve_at("10.224.1.2:80");
    assert_eq!(cached(&world).services[&shop].backends.len(), 1);

    // Only the report changes.
    let address: SocketAddr = "10.224.1.3:80".parse().unwrap();
    Arc::make_mut(world.ready.values_mut().next_back().unwrap()).address = Some(address);
    assert_eq!(cached(&world).services[&shop].backends[0].reach, BackendLocation::Local(address));
    world.ready.pop_last();
    assert!(cached(&world).services[&shop].backends.is_empty());

    assert!(world.state.services.remove(&shop));
    let last = cached(&world);
    assert_eq!((last.services.len(), last.routes.len()), (1, 1));
    assert!(Arc::ptr_eq(&first.services[&blog], &last.services[&blog]));
}

#[test]
fn other_nodes_get_a_replicas_address_only_if_it_is_in_its_subnet() {
    let mut world = World::with_two_nodes();
    world.deploy("shop", "");
    // Its own subnet, Docker's, that of another project, and that of another node.
    for address in ["10.224.1.2:80", "172.18.0.2:80", "10.224.2.2:80", "10.225.1.2:80"] {
        world.serve_at(address);
    }

    let routed = |node| world.backends(node).iter().map(|backend| backend.routed).collect::<Vec<_>>();
    assert_eq!(routed(OTHER), ["10.224.1.2:80".parse().ok(), None, None, None]);
    assert_eq!(routed(NODE), [None; 4]);
}

#[test]
fn replicas_without_a_port_are_listed_unless_a_port_or_route_could_lead_to_them() {
    let mut world = World::with_two_nodes();
    world.apply(Command::PutServices(put("shop", "[[service]]\nname = \"web\"\nimage = \"web:1\"\n")));
    world.serve_at("10.224.1.2:0");
    let address = "10.224.1.2:0".parse().unwrap();
    assert_eq!(world.backends(NODE)[0].reach, BackendLocation::Local(address));
    assert_eq!(world.backends(OTHER)[0].routed, Some(address));
    let Endpoint { address, port, .. } = world.tables().services[&"shop/web".parse().unwrap()].endpoint;
    assert_eq!((address.is_some(), port), (true, None));

    world.state.version = ClusterVersion::V1;
    assert!(world.backends(OTHER).is_empty(), "an older node would connect to port 0");
    world.state.version = ClusterVersion::V2;
    world.state.routes.insert(RouteKey::try_from("a.test/".to_owned()).unwrap(), "shop/web".parse().unwrap());
    assert!(world.backends(OTHER).is_empty(), "it still holds a route");
    world.state.routes.clear();
    world.deploy("shop", "domain = \"a.test\"");
    assert!(world.backends(OTHER).is_empty(), "it is getting a port");
}

#[test]
fn a_running_replica_is_listed_as_unready_until_it_is_ready() {
    let mut world = World::with_two_nodes();
    world.deploy("shop", "");
    world.serve_at("10.224.1.2:80");

    let name: ServiceName = "shop/web".parse().unwrap();
    let address = "10.224.1.2:80".parse().unwrap();
    let mut cache = cache::TableCache::default();

    for (phase, expected) in
        [(Phase::Creating, (0, 0)), (Phase::Starting, (0, 1)), (Phase::Ready, (1, 0)), (Phase::Unready, (0, 1))]
    {
        Arc::make_mut(world.ready.values_mut().next().unwrap()).phase = phase;
        let state = Arc::new(world.state.clone());
        let tables = world.with_view(|view| cache.tables(&state, view));

        let upstream = &tables.services[&name];
        assert_eq!((upstream.backends.len(), upstream.unready.len()), expected, "{phase:?}");
    }

    assert_eq!(world.tables_of(NODE).services[&name].unready[0].reach, BackendLocation::Local(address));
    assert_eq!(world.tables_of(OTHER).services[&name].unready[0].routed, Some(address));
}

#[test]
fn every_node_has_the_canary_weights_of_all_replicas_behind_an_exposed_port() {
    const KEYS: &str =
        "domain = \"a.test\"\nexpose = [\"9001/tcp\"]\ndeploy = { strategy = \"canary\", canary_weight = 20 }";
    let mut world = World::with_two_nodes();
    world.deploy("shop", KEYS);
    world.serve("shop/web");
    world.serve("shop/web");
    world.deploy("shop", &format!("{KEYS}\nenv = {{ V = \"2\" }}"));
    let name: ServiceName = "shop/web".parse().unwrap();
    let before = world.state.services[&name].clone();
    world.serve("shop/web");

    // `serve` has also finished the rollout.
    world.state.services.insert(name, before);
    for node in [NODE, OTHER] {
        assert_eq!(world.backends(node).iter().map(|backend| backend.weight).collect::<Vec<_>>(), [400, 400, 200]);
    }
}

#[test]
fn aliases_apply_immediately_and_never_hide_a_service() {
    let mut world = World::with_two_nodes();
    world.deploy("shop", "aliases = [\"www\", \"db\"]");
    world.apply(Command::PutServices(put("shop", "[[service]]\nname = \"db\"\nimage = \"db:1\"\n")));
    let expected = BTreeMap::from([("shop/www".parse().unwrap(), "shop/web".parse().unwrap())]);
    assert_eq!(world.tables_of(OTHER).aliases, expected);
}

#[test]
fn a_reported_key_reaches_the_peers_and_is_replaced_only_by_another() {
    let mut world = World::with_two_nodes();
    let first = Some(WireguardKey([1; 32]));
    let second = Some(WireguardKey([2; 32]));

    for (reported, proposed, stored) in [(first, 1, first), (first, 0, first), (None, 0, first), (second, 1, second)] {
        world.key = reported;
        let plan = world.with_view(|view| {
            crate::plan::plan(view, &tables(view), crate::plan::cause::explain_by_debug, Duration::ZERO)
        });
        assert_eq!(plan.steps.len(), proposed, "{:?}", plan.steps);
        world.apply(Command::Adopt { parent: plan.parent, steps: plan.steps, announcements: Vec::new() });
        let overlay = world.tables_of(OTHER).overlay.unwrap();
        assert_eq!((overlay.peers.len(), overlay.peers[&NODE].key), (1, stored));
    }
}

#[test]
fn a_named_host_is_never_served_by_a_general_route_of_another_project() {
    for general in ["routes = [\"/*\"]", "domain = \"*.test\"", "routes = [\"/*\", \"/api/*\"]"] {
        let mut world = World::new();
        world.deploy("blog", general);
        world.serve("blog/web");
        let before = world.routes();
        world.deploy("shop", "domain = \"first.test\"");
        let mut all = [before, pairs(&[("first.test/", "shop/web")])].concat();
        let mut routes = world.routes();
        all.sort();
        routes.sort();
        assert_eq!(routes, all, "the new service serves its own error page");
    }
}

#[test]
fn each_replica_keeps_its_own_protocol_during_a_change() {
    let mut world = World::new();
    world.deploy("shop", "");
    world.serve("shop/web");
    let protocols = |world: &World| {
        let backends = &world.tables().services[&"shop/web".parse().unwrap()].backends;
        backends.iter().map(|backend| backend.protocol).collect::<Vec<_>>()
    };

    // Correcting only the protocol replaces no replicas.
    world.deploy("shop", "protocol = \"h2c\"");
    assert_eq!(protocols(&world), [Protocol::H2c]);

    world.deploy("shop", "protocol = \"http1\"");
    assert_eq!(protocols(&world), [Protocol::Http1]);

    // With a new template, the old replicas keep their protocol.
    world.deploy("shop", "protocol = \"h2c\"\nenv = { VERSION = \"2\" }");
    assert_eq!(protocols(&world), [Protocol::Http1]);

    world.serve("shop/web");
    assert_eq!(protocols(&world), [Protocol::Http1, Protocol::H2c]);
}

#[test]
fn keys_that_rewrite_requests_follow_the_revision_and_access_rules_apply_immediately() {
    const NEW: &str = "routes = [\"/api/*\"]\nstrip_prefix = \"/api\"\ndeny = [\"10.0.0.0/8\"]";
    let upstream = |world: &World| Arc::clone(&world.tables().services[&"shop/web".parse().unwrap()]);
    for strategy in ["rolling", "recreate", "blue-green", "canary"] {
        let mut world = World::new();
        world.state.version = ClusterVersion::V2;
        world.deploy("shop", "routes = [\"/api/*\"]");
        world.serve("shop/web");
        let old = upstream(&world).backends[0].revision;
        world.deploy("shop", &format!("{NEW}\nenv = {{ V = \"2\" }}\ndeploy.strategy = \"{strategy}\""));
        let during = upstream(&world);
        assert_eq!(during.rewrites, BTreeMap::from([(old, Rewrite::default())]), "{strategy}");
        assert_eq!((during.edge.strip_prefix.as_deref(), during.edge.deny.len()), (Some("/api"), 1));
        world.state.version = ClusterVersion::V1;
        assert!(upstream(&world).rewrites.is_empty());
    }

    // Without new replicas, the change is meant for those that run.
    let mut world = World::new();
    world.state.version = ClusterVersion::V2;
    world.deploy("shop", "routes = [\"/api/*\"]");
    world.serve("shop/web");
    world.deploy("shop", NEW);
    assert!(upstream(&world).rewrites.is_empty());
}

#[test]
fn calls_by_name_are_measured_only_during_a_canary_with_auto_promote() {
    const AUTO: &str = "deploy = { strategy = \"canary\", auto_promote = {} }";
    let is_measured = |world: &World| world.tables().services.values().all(|upstream| upstream.measured);
    for (deploy, version, expected) in [
        (AUTO, ClusterVersion::V2, true),
        (AUTO, ClusterVersion::V1, false),
        ("deploy.strategy = \"canary\"", ClusterVersion::V2, false),
    ] {
        let mut world = World::new();
        world.state.version = version;
        let deploy = format!("domain = \"shop.example.com\"\n{deploy}");
        world.deploy("shop", &deploy);
        assert!(!is_measured(&world), "a first deploy is no canary");
        world.serve("shop/web");
        world.deploy("shop", &format!("{deploy}\nenv = {{ V = \"2\" }}"));
        assert_eq!(is_measured(&world), expected, "{deploy} at version {version}");
        world.serve("shop/web");
        assert!(!is_measured(&world));
    }
}

#[test]
fn the_proxy_header_follows_the_revision() {
    const PLAIN: &str = "expose = [\"9001/tcp\"]";
    const HEADER: &str = "expose = [{ port = \"9001/tcp\", proxy_protocol = \"v2\" }]";
    for (old, new) in [(PLAIN, HEADER), (HEADER, PLAIN)] {
        let mut world = World::new();
        world.state.version = ClusterVersion::V2;
        world.deploy("shop", old);
        world.serve("shop/web");
        world.deploy("shop", &format!("{new}\nenv = {{ V = \"2\" }}"));
        world.serve("shop/web");
        let tables = world.tables();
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
    for (project, general, route) in [
        ("shop", "routes = [\"/*\"]", "domain = \"first.test\""),
        ("blog", "domain = \"first.test\"", "domain = \"first.test\"\nroutes = [\"/api/*\"]"),
    ] {
        let mut world = World::new();
        let text = format!("[[service]]\nname = \"old\"\nimage = \"web:1\"\nport = 80\n{general}\n");
        world.apply(Command::PutServices(put(project, &text)));
        world.serve(&format!("{project}/old"));
        let before = world.routes();
        world.deploy("shop", route);
        assert_eq!(world.routes(), before);
        world.serve("shop/web");
        assert_eq!(world.routes().len(), before.len() + 1);
    }
}

#[test]
fn maintenance_mode_survives_a_deploy() {
    let mut world = World::new();
    world.deploy("shop", "domain = \"a.test\"");
    let service: ServiceName = "shop/web".parse().unwrap();
    world.apply(Command::SetMaintenance { service: service.clone(), enabled: true });
    world.deploy("shop", "domain = \"b.test\"");
    assert!(world.tables().ingress.unwrap().maintenance.contains(&service));
    world.apply(Command::SetMaintenance { service, enabled: false });
    assert_eq!(world.tables().ingress, None);
}

#[test]
fn old_replicas_keep_their_port_routes_during_a_rollout() {
    let keys = |port: u16| {
        format!("domain = \"a.test\"\nenv = {{ V = \"{port}\" }}\nport_routes = [{{ path = \"/ws\", port = {port} }}]")
    };
    let mut world = World::with_two_nodes();
    world.deploy("shop", &keys(81));
    world.serve("shop/web");
    world.deploy("shop", &keys(82));
    let upstream = Arc::clone(&world.tables().services[&"shop/web".parse().unwrap()]);
    let old = upstream.rewrites[&upstream.backends[0].revision].port_routes.as_ref().unwrap();
    assert_eq!((old[0].port, upstream.edge.port_routes[0].port), (81, 82));
}

#[test]
fn deadlines_override_the_timeout_only_if_the_service_does_not_set_it() {
    let mut world = World::with_two_nodes();
    for (timeout, expected) in [("", true), ("response_timeout_secs = 60", false), ("", true)] {
        world.deploy("shop", &format!("protocol = \"h2c\"\n{timeout}"));
        assert_eq!(world.tables().services[&"shop/web".parse().unwrap()].follows_deadlines, expected, "{timeout}");
    }
}

#[test]
fn a_node_is_behind_until_it_acknowledges_a_change_or_is_dead() {
    let mut world = World::with_two_nodes();
    let behind = |world: &World, generation: u64| {
        world.with_view(|view| view.nodes_behind(Some(orca_model::id::Generation(generation))))
    };

    // `NODE` has acknowledged generation 0, and `OTHER` has never reported.
    assert_eq!(behind(&world, 1), [NODE, OTHER]);
    assert_eq!(behind(&world, 0), [OTHER]);
    assert_eq!(world.with_view(|view| view.nodes_behind(None)), [NODE, OTHER], "nothing was sent yet");

    world.state.nodes.get_mut(&OTHER).unwrap().dead = true;
    assert!(behind(&world, 0).is_empty());
}

#[test]
fn only_a_drained_node_fails_its_health_path() {
    let mut world = World::new();
    world.state.settings.proxy.get_or_insert_default().health_path = Some("/up".to_owned());
    assert!(!world.tables_of(NODE).ingress.unwrap().is_draining);
    world.state.nodes.get_mut(&NODE).unwrap().availability = Availability::Drain;
    assert!(world.tables_of(NODE).ingress.unwrap().is_draining);
    assert!(!world.tables_of(OTHER).ingress.unwrap().is_draining);
}
