//! Finds the changes that a PostgreSQL [standby](orca_model::postgres::standby) cannot follow. The checks of a specification cannot
//! find them, because they depend on the deployed services and on existing data.

use orca_model::id::ServiceName;
use orca_model::spec::Service;

use crate::hazard::Hazard;
use crate::proposal::Proposal;

pub fn conflicts(proposal: &Proposal<'_>) -> Vec<Hazard> {
    let mut hazards = Vec::new();
    for (name, spec) in proposal.specs() {
        hazards.extend(shared_volume(proposal, &name, spec));
        if proposal.state.standby_volume_in(&name, spec).is_some() {
            hazards.extend(other_volume(proposal, &name, spec));
        }
    }
    hazards
}

/// A deployed service that is not part of this change shares a replicated volume with this one.
fn shared_volume(proposal: &Proposal<'_>, name: &ServiceName, spec: &Service) -> Option<Hazard> {
    let mut others = proposal.state.services.iter().filter(|(other, deployed)| {
        let is_removed = deployed.removal.is_some() || proposal.removes(other);
        other.project == name.project && !proposal.services.contains_key(&other.service) && !is_removed
    });

    others.find_map(|(other, deployed)| {
        let orders = [((name, spec), (other, deployed.spec())), ((other, deployed.spec()), (name, spec))];
        orders.into_iter().find_map(|((database, database_spec), (user, user_spec))| {
            let volume = proposal.state.standby_volume_in(database, database_spec)?;
            user_spec.named_volumes().any(|mounted| *mounted == volume.volume).then(|| Hazard {
                message: format!("{user} mounts volume {volume}, and cannot follow a failover of {database}"),
                hint: "remove that mount first; if you renamed the service, run `orca deploy --prune`".to_owned(),
            })
        })
    })
}

fn other_volume(proposal: &Proposal<'_>, name: &ServiceName, spec: &Service) -> Option<Hazard> {
    let (volume, record) = proposal.state.detected_volumes(name, spec).next()?;
    let path = record.kind.path()?;
    Some(Hazard {
        message: format!("the standby of {name} would lack the data at {path}, which is in volume {volume}"),
        hint: record.kind.unpin_hint()?,
    })
}
