//! Relates a refused login to a secret that was changed.

use std::time::Duration;

use orca_cluster::view::View;
use orca_model::diagnosis::Code;
use orca_model::id::ServiceName;
use orca_model::state::Evidence;

use crate::finding::Finding;

/// An older change to a secret does not explain a current login failure.
const CHANGE_AGE_MAX: Duration = Duration::from_secs(7 * 24 * 60 * 60);

/// Names the secret that was changed last, if the service uses one. Returns whether it does.
pub(super) fn annotate(view: View<'_>, name: &ServiceName, diagnosis: &mut Finding) -> bool {
    let Some(deployed) = view.state.services.get(name) else { return false };
    let secrets = deployed.spec().secrets().into_iter().filter_map(|secret| view.state.secret(&name.project, secret));
    let changed =
        secrets.filter(|(_, record)| record.version > 1 && view.wall_time().since(record.at) < CHANGE_AGE_MAX);
    let Some((secret, record)) = changed.max_by_key(|(_, record)| record.at) else { return false };

    let at = record.at.format_utc_minute();
    diagnosis.evidence.push(Evidence::Observation(format!("secret {secret} was set by {}", record.by)));

    // A rollout that was abandoned had the new value, although the replicas that remain have the old one.
    if diagnosis.code != Code::RolledBack && view.state.outdated_secrets(name).contains(&secret) {
        diagnosis.add_clause(&format!("it still uses the old value of {secret}, which was changed {at}"));
        diagnosis.fix = Some(format!("orca restart {name}"));
    } else {
        diagnosis.add_clause(&format!("{secret} was changed {at}"));
        let flag = if secret.is_global() { " --global" } else { "" };
        diagnosis.fix = Some(format!(
            "change the password in the database too, or return to the old value: orca secrets restore {secret}{flag} \
             --restart; a database image takes its password from the variables only while its volume is empty"
        ));
    }
    true
}
