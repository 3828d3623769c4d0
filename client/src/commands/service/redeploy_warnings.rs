//! A redeploy has no plan, and its tag may now name an image that stores its data at another path. The service is therefore
//! planned after the rollout, when a node has the image.

use std::time::Duration;

use orca_model::id::ServiceName;
use orca_wire::message::call;
use orca_wire::message::client::Deploy;
use tokio::time::timeout;

use crate::output::Output;
use crate::session::Session;

/// The redeploy has succeeded, so an unreachable cluster must not delay its result for long.
const PLAN_TIMEOUT: Duration = Duration::from_secs(5);

/// If the plan fails, the next `orca plan` or `orca deploy` shows the warnings.
pub(super) async fn show(session: &Session, output: &Output, name: &ServiceName) {
    if let Ok(Some(warnings)) = timeout(PLAN_TIMEOUT, plan_warnings(session, name)).await {
        warnings.iter().for_each(|warning| output.warn(warning));
    }
}

/// `None` for a service without writable mounts.
async fn plan_warnings(session: &Session, name: &ServiceName) -> Option<Vec<String>> {
    let spec = session.call(call::Spec { service: name.clone() }).await.ok()?.spec;
    spec.data_mounts().next()?;

    let deploy = Deploy::of_service(name, *spec);
    let planned = session.call(call::Plan(deploy)).await.ok()?;

    Some(planned.outcome.warnings)
}
