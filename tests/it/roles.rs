//! Each role, with and without a project, tries to use each resource that projects share: through the CLI, the HTTP API
//! and a webhook with the same rights. The table in [`resources`] is the specification.

mod channel;
mod fixture;

use self::channel::{Change, Channel};
use self::fixture::{API_DOMAIN, Fixture};
use crate::support::requires_docker;

/// The role of each column of the table, and whether it is limited to the project.
const CALLERS: [(&str, bool); 6] =
    [("viewer", true), ("viewer", false), ("deployer", true), ("deployer", false), ("admin", true), ("admin", false)];

// A `+` marks a caller whose change takes effect.
const NO_CALLER: &str = "------";
const CLUSTER_ADMIN: &str = "-----+";
const UNLIMITED_DEPLOYERS: &str = "---+-+";
const DEPLOYERS: &str = "--++++";

struct Resource {
    name: &'static str,
    permitted: &'static str,
    /// A part of the refusal, which shows that it has the intended cause. A viewer may be refused for its role.
    refusal: &'static str,
    change: Change,
}

fn resource(name: &'static str, permitted: &'static str, refusal: &'static str, change: Change) -> Resource {
    Resource { name, permitted, refusal, change }
}

/// A service without replicas, which claims its names but starts no container.
fn claim(keys: &str) -> Change {
    claim_image("orca-test/app:1", keys)
}

fn claim_image(image: &str, keys: &str) -> Change {
    Change::Claim(format!("image = \"{image}\"\nport = 8080\nreplicas = 0\n{keys}\n"))
}

fn route(domain: &str, path: &str) -> Change {
    claim(&format!("domain = \"{domain}\"\nroutes = [\"{path}\"]"))
}

fn expose(port: u16) -> Change {
    claim(&format!("expose = [\"{port}:8080/tcp\"]"))
}

fn secret(name: &'static str, scope: &[&str], path: &str) -> Change {
    Change::Secret { name, scope: scope.iter().map(|&word| word.to_owned()).collect(), path: path.to_owned() }
}

/// The settings come last, because their `cluster.toml` stays in the repository.
fn resources(fixture: &Fixture) -> Vec<Resource> {
    let Fixture { project, host_directory, private_image, pushed_image, pushed_image_id, .. } = fixture;
    let host_volume = format!("volume = [{{ host = \"{host_directory}\", path = \"/host\" }}]");
    let shared_volume = "volume = [{ name = \"scripts\", path = \"/scripts\" }]";
    let reads_password = "env = { STOLEN = \"${secrets.REGISTRY_PASSWORD}\" }";
    let pulls = Change::Run(format!("image = \"{private_image}\"\nport = 8080\n"));

    let in_project = ["--project", project.as_str()];
    let project_path = format!("projects/{project}/secrets");
    let own_secret = secret("PLAIN", &in_project, &project_path);
    let host_secret = secret("TASK", &in_project, &project_path);
    let password = secret("REGISTRY_PASSWORD", &["--settings"], "settings/secrets");

    let grant = Change::Settings(fixture.settings(project));
    let domain_grant = format!("[project.{project}]\ndomains = [\"granted.test\"]\n");
    let other_settings = Change::Settings(fixture.settings(&fixture.other_project) + &domain_grant);
    let orca_port = fixture.node.control_address().port();

    vec![
        resource("a free domain", DEPLOYERS, "", route("free.test", "/*")),
        resource("the API's domain", CLUSTER_ADMIN, "this cluster's API", route(API_DOMAIN, "/api/v1/*")),
        resource("a path of another's domain", UNLIMITED_DEPLOYERS, "belongs to", route("other.test", "/login/*")),
        resource("a name below another's domain", UNLIMITED_DEPLOYERS, "another project", route("a.other.test", "/*")),
        resource("a top-level wildcard", UNLIMITED_DEPLOYERS, "top-level domain", route("*.example", "/*")),
        resource("catch-all traffic", UNLIMITED_DEPLOYERS, "another project", Change::BesideCatchAll),
        resource("Orca's port", CLUSTER_ADMIN, "reserved for Orca", expose(orca_port)),
        resource("a port of the host", CLUSTER_ADMIN, "in use by a process", expose(fixture.host_port())),
        resource("another's image", NO_CALLER, "belongs to another project", claim_image(pushed_image, "")),
        resource("another's image, by ID", NO_CALLER, "belongs to another project", claim_image(pushed_image_id, "")),
        resource("another's registry login", NO_CALLER, "registry", pulls),
        resource("reading the registry's password", NO_CALLER, "needs secret", claim(reads_password)),
        resource("setting the registry's password", CLUSTER_ADMIN, "cannot change settings", password),
        resource("host access", CLUSTER_ADMIN, "requests host access", claim(&host_volume)),
        resource("a host service's volume", CLUSTER_ADMIN, "which has host access", claim(shared_volume)),
        resource("a host service's secret", CLUSTER_ADMIN, "which has host access", host_secret),
        resource("a secret of the project", DEPLOYERS, "", own_secret),
        resource("a global secret", UNLIMITED_DEPLOYERS, "is limited to project", secret("GLOBAL", &[], "secrets")),
        resource("granting a registry login", CLUSTER_ADMIN, "cluster", grant),
        resource("the cluster's settings", CLUSTER_ADMIN, "cluster", other_settings),
    ]
}

#[test]
#[ignore = "full tier"]
fn each_role_gets_only_its_share_of_each_resource_through_every_channel() {
    requires_docker!();
    let fixture = Fixture::start();
    let callers = CALLERS.map(|(role, is_limited)| fixture.create_caller(role, is_limited));
    let mut mistakes = Vec::new();

    for Resource { name, permitted, refusal, change } in resources(&fixture) {
        fixture.prepare(&change);

        for (caller, sign) in callers.iter().zip(permitted.chars()) {
            for channel in Channel::ALL.into_iter().filter(|channel| channel.supports(&change)) {
                let outcome = channel.attempt(&fixture, caller, &change);
                let is_expected = match &outcome.refusal {
                    None => sign == '+' && outcome.has_effect,
                    Some(message) => {
                        let is_for_role = caller.role == "viewer" && message.contains("viewer");
                        sign == '-' && !outcome.has_effect && (is_for_role || message.contains(refusal))
                    }
                };
                if !is_expected {
                    mistakes.push(format!("{name}, {}, {channel:?}: expected {sign}, got {outcome:?}", caller.name));
                }
            }
        }

        fixture.clean_up(&change);
    }

    assert!(mistakes.is_empty(), "{}", mistakes.join("\n"));
}
