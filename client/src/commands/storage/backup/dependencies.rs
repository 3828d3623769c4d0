//! Orders the restores of several services. A service that starts before its database has returned may crash, or may
//! write files that do not match the database, so each one is restored after the services in its `depends_on`.

use std::time::Duration;

use orca_model::collections::{SortedMap, SortedSet, StableSort as _};
use orca_model::id::ServiceName;
use orca_wire::message::call;

use crate::exit::{Exit, Failure};
use crate::session::Session;

/// The dependencies of some services, and those of the dependencies.
#[derive(Debug, Default)]
pub struct Dependencies {
    direct: SortedMap<ServiceName, Vec<ServiceName>>,
    /// The `min_healthy_secs` of the services that set it.
    pub min_healthy: SortedMap<ServiceName, Duration>,
}

impl Dependencies {
    pub async fn fetch(session: &Session, services: &SortedSet<ServiceName>) -> Result<Dependencies, Failure> {
        let mut dependencies = Dependencies::default();
        let mut pending = Vec::from_iter(services.iter().cloned());

        while let Some(name) = pending.pop() {
            if dependencies.direct.contains_key(&name) {
                continue;
            }
            let spec = match session.call(call::Spec { service: name.clone() }).await {
                Ok(response) => response.spec,
                // `depends_on` can name a service that has been removed.
                Err(failure) if failure.exit == Exit::NotFound => continue,
                Err(failure) => return Err(failure),
            };

            let direct = spec.depends_on.iter().map(|label| ServiceName::new(name.project.clone(), label.clone()));
            let direct = Vec::from_iter(direct);
            pending.extend(direct.iter().cloned());
            if let Some(period) = spec.deploy.min_healthy {
                dependencies.min_healthy.insert(name.clone(), period);
            }
            dependencies.direct.insert(name, direct);
        }
        Ok(dependencies)
    }

    /// The services that `service` needs, directly or through others.
    pub fn of(&self, service: &ServiceName) -> SortedSet<ServiceName> {
        let mut found = SortedSet::new();
        let mut pending = vec![service];
        while let Some(name) = pending.pop() {
            for dependency in self.direct.get(name).into_iter().flatten() {
                if dependency != service && found.insert(dependency.clone()) {
                    pending.push(dependency);
                }
            }
        }
        found
    }

    /// These services, each after those that it needs.
    pub fn order(&self, services: &SortedSet<ServiceName>) -> Vec<ServiceName> {
        let mut ordered = Vec::from_iter(services.iter().cloned());
        // A service needs everything that its dependency needs, and also that dependency.
        ordered.stable_sort_by_key(|service| self.of(service).len());
        ordered
    }

    /// The reason to skip the restore of `service`, if it needs one of the `failed` services.
    pub fn find_blocker(&self, service: &ServiceName, failed: &SortedSet<ServiceName>) -> Option<Failure> {
        let dependency = self.of(service).into_iter().find(|dependency| failed.contains(dependency))?;
        Some(Failure::general(format!("{service} was not restored, because it depends on {dependency}")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::sample::service_name;

    #[test]
    fn a_service_follows_its_indirect_dependencies_and_only_their_failure_blocks_it() {
        let [admin, api, cache, db] = ["shop/admin", "shop/api", "shop/cache", "shop/db"].map(service_name);
        let direct = SortedMap::from([(admin.clone(), vec![api.clone()]), (api, vec![db.clone()])]);
        let dependencies = Dependencies { direct, ..Dependencies::default() };

        let services = SortedSet::from([admin.clone(), cache.clone(), db.clone()]);
        assert_eq!(dependencies.order(&services), [cache.clone(), db.clone(), admin.clone()]);

        let failed = SortedSet::from([db]);
        assert!(dependencies.find_blocker(&admin, &failed).unwrap().message.ends_with("depends on shop/db"));
        assert!(dependencies.find_blocker(&cache, &failed).is_none());
    }
}
