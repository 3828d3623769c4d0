//! Shows the warnings about a service's data after `orca redeploy`.
//!
//! A redeploy pulls the service's image tag again, which may now name an image that stores its data at another path. A
//! deploy warns about that in its plan, which is a dry run, but a redeploy has no plan. The unchanged service is
//! therefore planned after the rollout, when a node has the image.

use std::time::Duration;

use orca_model::id::ServiceName;
use orca_wire::message::call;
use orca_wire::message::client::Deploy;
use tokio::time::timeout;

use crate::output::Output;
use crate::session::Session;

/// The redeploy has succeeded, so an unreachable cluster must not delay its result for long.
const PLAN_TIMEOUT: Duration = Duration::from_secs(5);

/// Prints the warnings. A failed plan is ignored, because the next `orca plan` or `orca deploy` shows them too.
pub(super) async fn show(session: &Session, output: &Output, name: &ServiceName) {
    if let Ok(Some(warnings)) = timeout(PLAN_TIMEOUT, plan_warnings(session, name)).await {
        warnings.iter().for_each(|warning| output.warn(warning));
    }
}

/// Returns `None` if a request fails, or if the service has no mounts with data.
async fn plan_warnings(session: &Session, name: &ServiceName) -> Option<Vec<String>> {
    let spec = session.call(call::Spec { service: name.clone() }).await.ok()?.spec;
    if spec.data_mounts().count() == 0 {
        return None;
    }

    let deploy = Deploy::of_service(name, *spec);
    let planned = session.call(call::Plan(deploy)).await.ok()?;

    Some(planned.outcome.warnings)
}
