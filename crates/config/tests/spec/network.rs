//! Tests the keys of `[network]` that configure the network between containers, and the `aliases` of a service.

use orca_config::toml;
use orca_model::spec::change::{Effect, change};
use orca_model::spec::{Service, Settings};

use crate::{file, project};

fn settings(keys: &str) -> Result<Settings, Vec<toml::Problem>> {
    toml::settings(&file(&format!("[network]\n{keys}\n")))
}

fn web(keys: &str) -> Service {
    let project = project(&format!("[[service]]\nname = \"web\"\nimage = \"a\"\n{keys}\n")).expect("it is valid");
    project.services.into_values().next().expect("one service")
}

#[track_caller]
fn assert_only_problem(problems: &[toml::Problem], line: usize, message: &str) {
    let [problem] = problems else { panic!("{problems:#?}") };
    assert!(problem.line == line && problem.message.contains(message), "{problem:#?}");
}

#[test]
fn only_values_other_than_the_defaults_are_stored() {
    let defaults = "tunnel = \"wireguard\"\ntunnel_port = 6885\ncontainer_cidr = \"10.224.0.0/11\"";
    assert_eq!(settings(defaults).expect("it is valid"), Settings::default());

    for keys in
        ["tunnel = \"vxlan\"", "tunnel_port = 4789", "container_cidr = \"10.96.0.0/11\"", "connections_per_second = 50"]
    {
        let settings = settings(keys).expect("it is valid");
        let changes = orca_rules::settings_change::describe(&Settings::default(), &settings);
        // The description of the change starts with the name of the key.
        assert_eq!(changes[0].split(' ').next(), keys.split(' ').next());
    }
}

#[test]
fn an_invalid_setting_is_reported_at_its_line() {
    for (keys, message) in [
        ("tunnel = \"ipsec\"", "one of \"wireguard\", \"vxlan\""),
        ("tunnel_port = 0", "0 is out of range: 1 to 65535"),
        ("tunnel_port = 70000", "70000 is out of range: 1 to 65535"),
        ("connections_per_second = 0", "0 is out of range"),
        ("container_cidr = \"10.96.0.0/20\"", "each node needs a /16"),
        ("container_cidr = \"11.0.0.0/11\"", "not a private range"),
        ("container_cidr = \"10.192.0.0/11\"", "overlaps `service_cidr` (10.212.0.0/16)"),
        ("container_cidr = \"10.224.0.0/11\"\nservice_cidr = \"10.230.0.0/16\"", "overlaps `service_cidr`"),
    ] {
        assert_only_problem(&settings(keys).expect_err(keys), 2, message);
    }
}

#[test]
fn changing_aliases_replaces_no_replica() {
    let old = web("");
    let new = web("aliases = [\"www\"]");
    let change = change(&old, &new);
    assert_eq!(change.describe(), ["alias www added"]);
    assert!(change.has(Effect::Reroute) && !change.needs_new_replicas());
}

#[test]
fn an_invalid_or_taken_alias_is_reported_at_its_line() {
    const OTHER_SERVICES: &str = "[[service]]\nname = \"db\"\nimage = \"a\"\naliases = [\"my_sql\", \"db.local\"]\n\
                          [[job]]\nname = \"seed\"\nimage = \"a\"\n";
    for (alias, message) in [
        ("db", "already the name of a service or job"),
        ("seed", "already the name of a service or job"),
        ("web", "already the name of a service or job"),
        ("my-sql", "already an alias of `db`"),
        ("www", "given twice"),
        ("a..b", "cannot be empty"),
        ("db.local", "already an alias of `db`"),
    ] {
        // The other services take 7 lines, and the alias is on the fifth line of `web`, which is line 12.
        let text =
            format!("{OTHER_SERVICES}[[service]]\nname = \"web\"\nimage = \"a\"\naliases = [\"www\",\n\"{alias}\"]\n");
        assert_only_problem(&project(&text).expect_err(alias), 12, message);
    }
}
