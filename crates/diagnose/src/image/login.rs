//! Describes a pull that the registry denied, according to the credentials that the node used or could not get.

use orca_cluster::view::View;
use orca_model::diagnosis::Code;
use orca_model::id::ServiceName;
use orca_model::image::registry::{RegistryLogin, registry_host};
use orca_model::report::login::LoginProblem;
use orca_model::report::replica::{Cause, NodeReport};
use orca_model::spec::Service;

use crate::finding::Finding;
use crate::line::sanitize;
use orca_model::keys::Keys;

pub fn diagnose_denied_pull(view: View<'_>, name: &ServiceName, spec: &Service, image: &str) -> Finding {
    let keys = Keys::of(view.state, name);
    if spec.registry.is_some() {
        return Finding::new(
            Code::ImageDenied,
            format!("the registry denies {image} to the credentials in [service.registry]"),
            "correct the credentials, and check that the account may read that image",
        );
    }

    let Some(login) = view.state.registry_login(&name.project, image) else {
        return Finding::new(
            Code::ImageDenied,
            format!("the registry requires a login for {image}"),
            format!(
                "set {}, with the password as a secret; or have an admin add the project to a [[registry]] in \
                 cluster.toml",
                keys.credentials
            ),
        );
    };

    let remedy = match login {
        RegistryLogin::Password { password, .. } => {
            format!("renew the password: orca secrets set {} --settings", password.name())
        }
        RegistryLogin::Helper(helper) => format!("check the account of docker-credential-{helper} on the node"),
        RegistryLogin::DockerLogin => format!("repeat `docker login {}` on the node", registry_host(image)),
    };
    Finding::new(
        Code::ImageDenied,
        format!("the registry denies {image} to the credentials of [[registry]] in cluster.toml, or does not have it"),
        format!("check `image`, and that the account may read it; or have an admin {remedy}"),
    )
}

pub fn diagnose_login_problem(view: View<'_>, name: &ServiceName, image: &str, problem: &LoginProblem) -> Finding {
    let host = registry_host(image);
    let nodes = describe_nodes(view, name, problem);

    let fix = match problem {
        LoginProblem::DockerLoginNotGranted => format!(
            "check `image`; to enable the login, have an admin add [[registry]] with `host = \"{host}\"`, \
             `docker_login = true` and `projects = [\"{}\"]` to cluster.toml; or set {}",
            view.state.owner(&name.project),
            Keys::of(view.state, name).registry
        ),
        LoginProblem::DockerLoginMissing { .. } | LoginProblem::DockerLoginUnreadable { .. } => {
            format!("on {nodes}, as the user that runs Orca: docker login {host}")
        }
        LoginProblem::PasswordMissing { secret } => format!("as an admin: orca secrets set {secret} --settings"),
        LoginProblem::HelperMissing { helper } => {
            format!("install docker-credential-{helper} in /usr/local/bin on {nodes}, and on every other node")
        }
        LoginProblem::HelperFailed { helper, .. } | LoginProblem::HelperTimedOut { helper, .. } => format!(
            "on {nodes}, as the user that runs Orca, correct the helper's configuration until this succeeds: \
             echo {host} | docker-credential-{helper} get"
        ),
    };

    let cause = format!("{image} cannot be pulled without a login, and on {nodes}, {problem}");
    Finding::new(Code::ImageDenied, sanitize(&cause), fix)
}

/// The nodes on which a replica of the service reports this problem.
fn describe_nodes(view: View<'_>, name: &ServiceName, problem: &LoginProblem) -> String {
    let mut names = Vec::new();
    for node in view.state.nodes.keys() {
        if view.inventory.node_report(*node).is_some_and(|report| has_problem(report, name, problem)) {
            names.push(view.state.node_name(*node));
        }
    }

    if names.is_empty() { "its node".to_owned() } else { names.join(", ") }
}

fn has_problem(report: &NodeReport, name: &ServiceName, problem: &LoginProblem) -> bool {
    let replicas = report.replicas.values().filter(|replica| replica.service == *name);
    let mut errors = replicas.filter_map(|replica| replica.current_error.as_ref());
    errors.any(|error| matches!(&error.cause, Cause::ImageDenied { login: Some(reported), .. } if reported == problem))
}
