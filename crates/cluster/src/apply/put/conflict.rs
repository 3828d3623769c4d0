//! Finds the conflicts between the services of a `PutServices` command (a "put") and the cluster: routes, ports and
//! hosts that are taken, and secrets, dependencies and certificates that are missing.

use orca_model::command::Refusal;
use orca_model::command::put::PutServices;
use orca_model::id::ServiceName;
use orca_model::rights::Rights;
use orca_model::secret::SealedValue;
use orca_model::state::State;
use orca_rules::size;

use super::passthrough::find_shared_hosts;
use super::secrets::value_after;
use crate::apply::ownership::Claimant;
use crate::apply::ownership::domains::DomainOwners;
use crate::certificate::deploy::uncertified_wildcards;

/// The rule set used to check services for conflicts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ConflictRules {
    /// The rules of Orca's first release. A replayed log entry must be accepted or refused as it originally was.
    FirstRelease,
    /// All rules of this release, which are checked before the command is proposed for the log.
    Current,
}

/// Returns all conflicts with the cluster, so that they can be reported together.
pub(super) fn find_conflicts(rules: ConflictRules, state: &State, put: &PutServices, rights: &Rights) -> Vec<Refusal> {
    let mut conflicts = Vec::new();
    let mut missing_secrets = Vec::new();

    // The owners of routes and domains are indexed once, because a scan for each of hundreds of services would be slow.
    let route_owners = state.claimed_routes(&Vec::from_iter(put.services.values()));
    let domain_owners =
        (rules == ConflictRules::Current).then(|| DomainOwners::new(Claimant::of_put(state, put, rights)));

    for (label, spec) in &put.services {
        let name = ServiceName::new(put.project.clone(), label.clone());

        // Each secret must have a value after the put, and substituting it must not make a value too long.
        let secrets = match rules {
            ConflictRules::FirstRelease => spec.env_and_registry_secrets(),
            ConflictRules::Current => spec.secrets().into_iter().chain(spec.build_secrets()).collect(),
        };
        for secret in secrets {
            if value_after(state, put, secret).is_none() {
                missing_secrets.push((name.clone(), secret.to_owned()));
            }
        }

        let secret_length = |secret: &str| value_after(state, put, secret).map_or(0, SealedValue::length);
        if rules == ConflictRules::Current
            && let Some(too_long) = size::find_too_long(spec, secret_length)
        {
            conflicts.push(Refusal::TooLong { service: name.clone(), too_long });
        }

        // A route or port is not taken if this put changes or removes its owner.
        for route in &spec.routes {
            if let Some(owner) = route_owners.owner(route, &name)
                && !changes_or_removes(put, owner)
            {
                conflicts.push(Refusal::RouteTaken {
                    service: name.clone(),
                    route: route.clone(),
                    owner: owner.clone(),
                });
            }
        }
        for port in spec.expose.keys() {
            if let Some(owner) = state.port_owner(*port, &name)
                && !changes_or_removes(put, owner)
            {
                conflicts.push(Refusal::PortTaken { service: name.clone(), port: *port, owner: owner.clone() });
            }
        }

        // A wildcard host needs a way to get its certificate, and no domain may belong to another project.
        if rules == ConflictRules::Current {
            let uncertified = uncertified_wildcards(state, put, &name, spec).into_iter();
            conflicts.extend(uncertified.map(|host| Refusal::NoCertificate { service: name.clone(), host }));
        }
        if let Some(owners) = &domain_owners
            && let Err(conflict) = owners.check(&name, spec)
        {
            conflicts.push(conflict);
        }

        // Each dependency must exist after the put.
        for dependency in &spec.depends_on {
            let dependency_name = ServiceName::new(put.project.clone(), dependency.clone());
            let is_in_put = put.services.contains_key(dependency);
            let stays_deployed = !put.prune && state.services.contains_key(&dependency_name);
            if !is_in_put && !stays_deployed {
                conflicts.push(Refusal::NoDependency { service: name.clone(), needs: dependency.clone() });
            }
        }
    }

    // A host with TLS passthrough cannot be shared with another service.
    if rules == ConflictRules::Current {
        conflicts.extend(find_shared_hosts(state, put));
        conflicts.extend(crate::apply::ownership::attached::find_deploy_conflicts(state, put));
    }

    if !missing_secrets.is_empty() {
        conflicts.push(Refusal::SecretsMissing { missing: missing_secrets });
    }
    conflicts
}

/// The individual conflicts, if a put was refused because of conflicts.
pub fn conflicts_of(refusal: &Refusal) -> &[Refusal] {
    match refusal {
        Refusal::Several(all) => all,
        Refusal::RouteTaken { .. }
        | Refusal::PortTaken { .. }
        | Refusal::HostTaken { .. }
        | Refusal::HostReservedForApi { .. }
        | Refusal::ClaimRefused(_)
        | Refusal::HostForbidden { .. }
        | Refusal::NoDependency { .. }
        | Refusal::TooLong { .. }
        | Refusal::NoCertificate { .. }
        | Refusal::SecretsMissing { .. } => std::slice::from_ref(refusal),
        Refusal::NoService(_)
        | Refusal::Domain(_)
        | Refusal::NoRevision { .. }
        | Refusal::NoEarlierRevision(_)
        | Refusal::NoSecret(_)
        | Refusal::SecretInUse { .. }
        | Refusal::NoToken(_)
        | Refusal::NoNode(_)
        | Refusal::NodeNameTaken { .. }
        | Refusal::JoinTokenUsed { .. }
        | Refusal::JoinTokenExpired
        | Refusal::LastServer(_)
        | Refusal::StalePlan { .. }
        | Refusal::RolloutInProgress { .. }
        | Refusal::CannotScale { .. }
        | Refusal::CannotRun { .. }
        | Refusal::Removing(_)
        | Refusal::NothingToPromote(_)
        | Refusal::SecretVersionConflict { .. }
        | Refusal::NoDataKey(_)
        | Refusal::DataKeyTaken(_)
        | Refusal::NoOrder { .. }
        | Refusal::AlreadyBootstrapped
        | Refusal::LimitExceeded(_)
        | Refusal::LastAdmin
        | Refusal::NoWebhook(_)
        | Refusal::WebhookTaken(_)
        | Refusal::Volume(_)
        | Refusal::TooManyWebhooks
        | Refusal::Preview(_) => &[],
    }
}

/// Whether this put changes or removes `owner`, which may then release its routes and ports.
pub(super) fn changes_or_removes(put: &PutServices, owner: &ServiceName) -> bool {
    owner.project == put.project && (put.services.contains_key(&owner.service) || put.prune)
}
