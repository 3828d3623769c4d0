//! `--restart`: changes a secret, and restarts the services that run with another value.

use std::process::ExitCode;

use orca_model::command::requirement::PREVIOUS_SECRETS;
use orca_model::id::ServiceName;
use orca_model::secret::SecretName;
use orca_model::status::Status;
use orca_wire::message::client::Request;

use super::list_secrets;
use crate::commands::report_change;
use crate::commands::service::change;
use crate::exit::{Exit, Failure};
use crate::options::GlobalOptions;
use crate::output::Output;
use crate::session::{Session, decode};

/// `request` sets or restores the secret, and `summary` describes that. If a restart with a new value fails, the cluster
/// restores the previous one.
pub async fn change_and_restart(
    session: &Session,
    name: &SecretName,
    request: &Request,
    summary: &str,
    global: &GlobalOptions,
    output: &Output,
) -> Result<ExitCode, Failure> {
    let listed = list_secrets(session, name.project().cloned()).await?.into_iter().find(|secret| secret.name == *name);
    let users = listed.map(|secret| secret.used_by).unwrap_or_default();
    check_restartable(&session.status(None).await?, &users)?;

    let change = decode(session.request(request).await?)?;
    let status = session.status(None).await.map_err(|failure| {
        failure.with_cause(format!("{name} was changed, but no service was restarted")).with_fix("orca restart SERVICE")
    })?;

    let outdated = status.services.into_iter().filter(|service| service.outdated_secrets.contains(name));
    let services: Vec<ServiceName> = outdated.map(|service| service.name).collect();
    if services.is_empty() {
        return report_change(output, change, &format!("{summary}. No service runs with an older value"));
    }

    let service_list = services.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
    report_change(output, change, &format!("{summary}. Restarting {service_list}"))?;
    change::restart_for_secret(session, services, name, global, output).await
}

/// Otherwise, only some of the secret's users would get the new value.
fn check_restartable(status: &Status, users: &[ServiceName]) -> Result<(), Failure> {
    let refused = |message: String| Failure::new(Exit::Conflict, message).with_cause("nothing was changed");
    if let Some(Err(error)) = status.nodes.first().map(|node| PREVIOUS_SECRETS.check(node.cluster_version)) {
        return Err(
            refused(error.to_string()).with_fix("set the secret without --restart, then run `orca restart SERVICE`")
        );
    }

    match status.services.iter().find(|service| service.rollout.is_some() && users.contains(&service.name)) {
        Some(service) => Err(refused(format!("{} cannot be restarted during its rollout", service.name))
            .with_fix(format!("wait for it, or cancel it with `orca rollback {}`", service.name))),
        None => Ok(()),
    }
}
