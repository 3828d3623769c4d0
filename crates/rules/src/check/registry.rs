//! Validation of `[[registry]]` in cluster.toml.
//!
//! Each table gives some projects the credentials for one image registry. They are a user name with a password, the
//! result of `docker login`, or the output of a Docker *credential helper*, such as `docker-credential-ecr-login`.

use orca_model::collections::SortedSet;
use orca_model::image::is_registry;
use orca_model::image::registry::{
    ClusterRegistry, RegistryLogin, RegistryProjects, canonical_host, is_helper_name, is_host_component,
};

use super::{KeyPath, SpecValidator};

/// The number is limited because a build runs the credential helpers of all registries of its project.
const REGISTRIES_MAX: usize = 32;
const PROJECTS_MAX: usize = 1_000;
/// The length is limited because the desired state has a copy of the name for each replica.
const USERNAME_LENGTH_MAX: usize = 256;

pub fn check_registries(validator: &mut SpecValidator, registries: &[ClusterRegistry]) {
    validator.check_count("registry", registries.len(), REGISTRIES_MAX, "registries");

    // Each pair of a host and a project may appear only once.
    let mut seen = SortedSet::new();
    for (index, registry) in registries.iter().enumerate().take(REGISTRIES_MAX) {
        let ClusterRegistry { host, login, projects } = registry;
        let key_path = KeyPath::of("registry").index(index);

        if !is_registry(host) || !is_host_component(host) || *host != canonical_host(host) {
            validator.add_at(key_path.key("host"), "this is not the host of a registry").with_hint(
                "write it as in image names, without a scheme or a path: \"ghcr.io\", \"registry.example.com:5000\" or \
                 \"docker.io\"",
            );
        }
        check_login(validator, &key_path, login);

        let names = projects.names();
        if !(1..=PROJECTS_MAX).contains(&names.len()) {
            validator
                .add_at(key_path.key("projects"), format!("a registry needs between 1 and {PROJECTS_MAX} projects"))
                .with_hint(format!("for all projects, write [\"{}\"]", RegistryProjects::WILDCARD));
        }
        for name in names.into_iter().take(PROJECTS_MAX) {
            let is_new = seen.insert((host, name));
            if !is_new {
                validator
                    .add_at(key_path.key("projects"), format!("`{name}` already has credentials for this host"))
                    .with_hint("remove it from one of the two tables");
                break;
            }
        }
    }
}

fn check_login(validator: &mut SpecValidator, key_path: &KeyPath, login: &RegistryLogin) {
    match login {
        RegistryLogin::Password { username, password } => {
            let has_valid_length = (1..=USERNAME_LENGTH_MAX).contains(&username.len());
            if !has_valid_length || username.contains(':') || username.contains(char::is_control) {
                let problem = format!("a user name has 1 to {USERNAME_LENGTH_MAX} bytes, and no colon or line break");
                validator.add_at(key_path.key("username"), problem);
            } else if username.contains("${") {
                validator
                    .add_at(key_path.key("username"), "a user name cannot contain a reference")
                    .with_hint("write the name itself; only `password` is a secret");
            }

            if !password.is_in_settings_scope() {
                validator.add_at(key_path.key("password"), "this is not a secret of the settings scope");
            }
        }
        RegistryLogin::Helper(name) => {
            if !is_helper_name(name) || name.starts_with("docker-credential-") {
                validator
                    .add_at(key_path.key("helper"), "this is not the name of a credential helper")
                    .with_hint("for the program docker-credential-ecr-login, write \"ecr-login\"");
            }
        }
        RegistryLogin::DockerLogin => {}
    }
}
