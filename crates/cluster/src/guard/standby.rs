//! Finds the changes that a PostgreSQL [standby](orca_model::standby) cannot follow. The checks of a specification cannot
//! find them, because they depend on the deployed services and on existing data.

use orca_model::id::ServiceName;
use orca_model::spec::{Service, Source};

use super::Hazard;
use super::proposal::Proposal;

pub fn conflicts(proposal: &Proposal<'_>) -> Vec<Hazard> {
    let mut hazards = Vec::new();
    for (name, spec) in proposal.specs() {
        hazards.extend(shared_volume(proposal, &name, spec));
        if proposal.state.standby_volume_in(&name, spec).is_some() {
            hazards.extend(other_volume(proposal, &name, spec));
            hazards.extend(new_major_version(proposal, &name, spec));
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

/// Other images are refused by the standby's node, before the primary is replaced.
fn new_major_version(proposal: &Proposal<'_>, name: &ServiceName, spec: &Service) -> Option<Hazard> {
    let current = &proposal.state.services.get(name)?.settled_record()?.spec;
    let from = major_version(current)?;
    let to = major_version(spec)?;

    // Another volume starts a new database, which the check for lost data covers.
    let has_same_data = current.named_volumes().any(|volume| Some(volume) == spec.standby_volume());
    (from != to && has_same_data).then(|| Hazard {
        message: format!("{name} has data of PostgreSQL {from}, which a standby of PostgreSQL {to} cannot use"),
        hint: format!(
            "keep version {from}; to upgrade, deploy without `standby`, convert the data with `pg_upgrade` or a dump, \
             and then add `standby` again"
        ),
    })
}

/// The major version in the tag of the official image or of a mirror of it, such as 17 in `postgres:17.2-alpine`.
fn major_version(spec: &Service) -> Option<u32> {
    let Source::Image(image) = &spec.source else { return None };
    let name = image.split('@').next()?.rsplit('/').next()?;
    let tag = name.strip_prefix("postgres:")?;
    tag.split(|character: char| !character.is_ascii_digit()).next()?.parse().ok()
}
