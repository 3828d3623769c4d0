use std::time::Duration;

use orca_config::toml::{self, SourceFile};
use orca_model::command::{Command, NewNode};
use orca_model::id::NodeId;
use orca_model::report::replica::NodeReport;
use orca_model::secret::{OpaqueBytes, Role, SealingPublicKey};
use orca_model::spec::ExposedPort;
use orca_model::state::preview::Preview;
use orca_model::time::Timestamp;

use super::ports::PortOwners;
use super::*;
use crate::apply::put::dry_run;
use crate::apply::put::tests::put;
use crate::apply::service::tests::{apply, deploy};
use crate::inventory::Inventory;

const DEPLOYER: Rights = Rights { role: Role::Deployer, projects: None };
const NOW: Timestamp = Timestamp(1_000);

fn limited(role: Role) -> Rights {
    Rights { role, projects: orca_model::rights::Projects::new(vec!["blog".parse().unwrap()]) }
}

fn service_file(keys: &str) -> String {
    format!("[[service]]\nname = 'web'\nimage = 'web:1'\nport = 80\n{keys}\n")
}

fn domain(name: &str) -> String {
    format!("domain = '{name}'")
}

/// A cluster with one node, these settings, and a service `web` with these keys in each project.
fn cluster(settings: &str, projects: &[(&str, &str)]) -> State {
    let mut state = State::default();
    let node = NewNode::server("one", "one.lan:7000".to_owned(), SealingPublicKey(OpaqueBytes(vec![])));
    apply(&mut state, Command::Admit(node));
    for (project, keys) in projects {
        deploy(&mut state, project, &service_file(keys));
    }

    let file = SourceFile { name: "cluster.toml".to_owned(), text: settings.to_owned() };
    state.settings = toml::settings(&file).unwrap();
    state
}

/// The refusal of the deploy, or an empty text.
fn plan(state: &State, project: &str, keys: &str, rights: &Rights) -> String {
    let result = dry_run(state, &put(project, &service_file(keys)), rights);
    result.err().map(|refusal| refusal.to_string()).unwrap_or_default()
}

/// An empty `cause` means that the claim is accepted.
#[track_caller]
fn assert_cause(refusal: &str, cause: &str, claim: &str) {
    assert!(refusal.contains(cause) && refusal.is_empty() == cause.is_empty(), "{claim}: `{refusal}`");
}

#[test]
fn only_a_cluster_admin_adds_routes_on_the_domain_of_the_api() {
    let state = cluster("cluster.domain = 'orca.test'", &[("blog", "domain = 'orca.test'\nroutes = ['/docs']")]);

    for rights in [DEPLOYER, limited(Role::Deployer), limited(Role::Admin)] {
        assert_cause(&plan(&state, "blog", "domain = 'orca.test'", &rights), "this cluster's API", "a new path");
        assert_eq!(plan(&state, "blog", "domain = 'orca.test'\nroutes = ['/docs']\nreplicas = 2", &rights), "");
    }
    assert_eq!(plan(&state, "blog", "domain = 'orca.test'", &Rights::CLUSTER_ADMIN), "");
}

#[test]
fn a_limited_caller_claims_only_domains_that_no_other_project_owns() {
    let state = cluster(
        "",
        &[
            ("shop", "domains = ['*.a.test', 'api.corp.test', 'localhost', 'own.test', 'shop.own.test']"),
            ("blog", "domains = ['blog.test', '*.own.test', 'blog.a.test']"),
        ],
    );

    for (name, cause) in [
        ("api.corp.test", "belongs to shop/web"),
        ("*.a.test", "belongs to shop/web"),
        ("www.a.test", "which has `*.a.test`"),
        ("*.b.a.test", "which has `*.a.test`"),
        ("pr-1.api.corp.test", "which has `api.corp.test`"),
        ("*.api.corp.test", "which has `api.corp.test`"),
        ("demo.shop.own.test", "which has `shop.own.test`"),
        ("pr-1.own.test", "which has `own.test`"),
        ("*.corp.test", "covers `api.corp.test`"),
        ("*.com", "top-level"),
        ("*.test", "top-level"),
        ("*.co.uk", "public suffix"),
        ("*.com.au", "public suffix"),
        ("10.0.0.5", "address a node"),
        ("*.0.5", "address a node"),
        ("one.lan", "address a node"),
        ("a.test", ""),
        ("blog.corp.test", ""),
        ("blog.localhost", ""),
        ("blog.test", ""),
        ("blog.a.test", ""),
        ("www.blog.test", ""),
        ("www.own.test", ""),
        ("*.blog.co.uk", ""),
    ] {
        let keys = format!("{}\nroutes = ['/longer']", domain(name));
        assert_cause(&plan(&state, "blog", &keys, &limited(Role::Admin)), cause, name);
        assert_eq!(plan(&state, "blog", &keys, &DEPLOYER), "", "{name}");
    }
}

#[test]
fn a_new_domain_beside_a_catch_all_route_needs_the_grant_that_the_refusal_names() {
    let projects = [("shop", "routes = ['/*']")];
    let keys = "domain = 'blog.test'\nredirects = [{ from = 'www.blog.test', to = 'https://blog.test' }]";
    let rights = limited(Role::Deployer);
    let state = cluster("", &projects);

    assert_eq!(
        plan(&state, "blog", keys, &rights),
        "blog/web: `blog.test` would take requests from `shop/web`, a service of another project, which has no domain \
         and serves every host; use another domain, or ask an administrator to add `domains = [\"blog.test\", \
         \"www.blog.test\"]` under `[project.blog]` in cluster.toml and to deploy it"
    );
    assert_cause(&plan(&state, "blog", "routes = ['/login/*']", &rights), "has no domain", "a longer path");

    let granted = cluster("[project.blog]\ndomains = [\"blog.test\", \"www.blog.test\"]", &projects);
    assert_eq!(plan(&granted, "blog", keys, &rights), "");
}

#[test]
fn a_project_keeps_its_routes_through_a_rename_and_a_grant_to_another_project() {
    let keys = "domains = ['*.test', 'blog.test']";
    let state = cluster("project.shop.domains = ['blog.test']", &[("shop", "routes = ['/*']"), ("blog", keys)]);
    let mut renamed = put("blog", &service_file(keys).replace("'web'", "'site'"));
    renamed.prune = true;

    assert_eq!(plan(&state, "blog", keys, &limited(Role::Deployer)), "");
    assert_eq!(dry_run(&state, &renamed, &limited(Role::Deployer)).err(), None);
}

#[test]
fn the_most_specific_grant_or_route_owns_a_domain() {
    let settings = "project.blog.domains = ['*.corp.test', 'both.test']\n\
                    project.wiki.domains = ['wiki.corp.test', 'both.test', 'wiki.test']";
    let state = cluster(settings, &[("shop", "domain = 'api.corp.test'")]);

    for (name, cause) in [
        ("new.corp.test", ""),
        ("*.corp.test", ""),
        ("both.test", ""),
        ("api.corp.test", "belongs to shop/web"),
        ("wiki.corp.test", "reserved for project wiki"),
        ("pr-1.wiki.test", "reserved for project wiki"),
    ] {
        let keys = format!("{}\nroutes = ['/longer']", domain(name));
        assert_cause(&plan(&state, "blog", &keys, &limited(Role::Deployer)), cause, name);
    }

    let admin_plan = plan(&state, "shop", &domain("new.corp.test"), &Rights::CLUSTER_ADMIN);
    assert_cause(&admin_plan, "reserved for project blog", "an admin");
    assert_eq!(plan(&state, "shop", "domain = 'api.corp.test'\nroutes = ['/v2']", &Rights::CLUSTER_ADMIN), "");
}

#[test]
fn wildcards_and_catch_all_routes_do_not_block_the_previews_of_another_project() {
    let projects = [
        ("shop", "domains = ['*.corp.test', '*.b.test', 'pr-9.b.test', '*.localhost']"),
        ("hello", "routes = ['/*']"),
        ("blog", "domains = ['blog.corp.test', 'blog.test', 'b.test', 'blog.wiki.test', 'lan']"),
    ];

    for (label, name, cause) in [
        ("pr-1", "pr-1.blog.corp.test", ""),
        ("demo", "demo.blog.corp.test", ""),
        ("demo", "demo.blog.test", ""),
        ("demo", "demo.blog.wiki.test", ""),
        ("demo", "blog-demo.localhost", ""),
        ("pr-1", "pr-1.b.test", ""),
        ("pr-9", "pr-9.b.test", "already routed"),
        ("www", "www.b.test", "under `[project.blog]`"),
        ("www", "www.lan", "would take requests from `hello/web`"),
    ] {
        let mut state = cluster("project.wiki.domains = ['*.wiki.test']", &projects);
        let project = format!("blog-{label}");
        let preview = Preview {
            name: label.parse().unwrap(),
            from: "blog".parse().unwrap(),
            since: NOW,
            lifetime: Duration::from_secs(60),
            announced: false,
        };
        state.previews.insert(project.parse().unwrap(), preview);

        assert_cause(&plan(&state, &project, &domain(name), &limited(Role::Deployer)), cause, name);
    }
}

#[test]
fn ports_of_orca_of_a_host_and_of_another_project_are_refused() {
    let settings = "project.blog.ports = ['25/tcp', '443/tcp']\nproject.shop.ports = ['5432/tcp']";
    let state = cluster(settings, &[("blog", "expose = ['3000/tcp', '6880/udp']")]);
    let mut report = NodeReport { at: NOW, ..NodeReport::default() };
    report.facts.http_addresses = vec!["0.0.0.0:8080".parse().unwrap()];
    report.facts.network.host_ports =
        ["2222/tcp", "25/tcp", "3000/tcp"].map(|port| ExposedPort::try_from(port.to_owned()).unwrap()).into();
    let mut inventory = Inventory::new(NOW);
    inventory.record(NodeId(1), report, NOW);
    let service: ServiceName = "blog/web".parse().unwrap();

    for (port, cause, admin_cause, warning_count) in [
        ("80/tcp", "Orca's proxy", "", 1),
        ("443/tcp", "Orca's proxy", "", 1),
        ("8080/tcp", "Orca's proxy", "", 1),
        ("6880/tcp", "Orca's API", "", 1),
        ("7000/udp", "Orca's API", "", 1),
        ("6881/udp", "Orca's mesh", "", 1),
        ("7004/udp", "Orca's mesh", "", 1),
        ("6885/udp", "Orca's tunnel", "Orca's tunnel", 1),
        ("2222/tcp", "`ports = [\"2222/tcp\"]` under `[project.blog]`", "", 1),
        ("5432/tcp", "reserved for project shop", "reserved for project shop", 0),
        ("25/tcp", "", "", 1),
        ("3000/tcp", "", "", 0),
        ("6880/udp", "", "", 0),
        ("443/udp", "", "", 0),
        ("2222/udp", "", "", 0),
        ("6885/tcp", "", "", 0),
    ] {
        let request = put("blog", &service_file(&format!("expose = ['{port}']")));
        let spec = &request.services[&service.service];

        for (rights, cause) in [(limited(Role::Admin), cause), (DEPLOYER, cause), (Rights::CLUSTER_ADMIN, admin_cause)]
        {
            let claimant =
                Claimant { state: &state, settings: &state.settings, project: &service.project, rights: &rights };
            let owners = PortOwners::new(claimant, &inventory);
            let refusal = owners.check(&service, spec).err().map(|refusal| refusal.to_string());

            assert_cause(&refusal.unwrap_or_default(), cause, port);
            assert_eq!(owners.warnings(&service, spec).len(), warning_count, "{port}");
        }
    }
}
