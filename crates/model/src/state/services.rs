//! The services and their histories. Every log entry creates a new state while readers keep the previous one, and
//! changes only one or two services. The two states share all other services, which avoids copying hundreds of
//! histories per entry.
//!
//! The type is stored and compared as a plain map.

use std::ops::Index;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::DeployedService;
use crate::id::{Label, ServiceName};
use crate::shared::chunked::{ChunkedMap, Entries, Iter, Keys, Values};

#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Services(ChunkedMap<ServiceName, DeployedService>);

type Pair<'a> = (&'a ServiceName, &'a DeployedService);
type Pairs<'a> = Iter<'a, ServiceName, DeployedService>;

impl Services {
    pub fn get(&self, service: &ServiceName) -> Option<&DeployedService> {
        self.0.get(service)
    }

    /// The value that states share. If two states have the same pointer, the service is unchanged.
    pub fn shared(&self, service: &ServiceName) -> Option<&Arc<DeployedService>> {
        self.0.shared(service)
    }

    pub fn get_key_value(&self, service: &ServiceName) -> Option<Pair<'_>> {
        self.0.get_key_value(service)
    }

    /// Changes affect only this state.
    pub fn get_mut(&mut self, service: &ServiceName) -> Option<&mut DeployedService> {
        self.0.get_mut(service)
    }

    pub fn contains_key(&self, service: &ServiceName) -> bool {
        self.0.contains_key(service)
    }

    pub fn iter(&self) -> Pairs<'_> {
        self.0.iter()
    }

    /// The services with the values that states share.
    pub fn entries(&self) -> Entries<'_, ServiceName, DeployedService> {
        self.0.entries()
    }

    pub fn keys(&self) -> Keys<'_, ServiceName, DeployedService> {
        self.0.keys()
    }

    /// The projects that have services, in order. It does not visit each service.
    pub fn projects(&self) -> impl Iterator<Item = &Label> {
        let first = self.0.keys().next();
        let first_of_each =
            std::iter::successors(first, |last| self.0.first_key_not(|name| name.project <= last.project));
        first_of_each.map(|name| &name.project)
    }

    pub fn values(&self) -> Values<'_, ServiceName, DeployedService> {
        self.0.values()
    }

    /// Whether both have services of the same names.
    pub fn has_names_of(&self, other: &Services) -> bool {
        self.0.has_keys_of(&other.0)
    }

    /// The services that were added, removed or written to between the two. Most others are not visited.
    pub fn changed_since<'a>(&'a self, before: &'a Services) -> Vec<&'a ServiceName> {
        self.0.unshared_keys(&before.0)
    }

    pub fn len(&self) -> usize {
        self.0.len()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn insert(&mut self, service: ServiceName, deployed: DeployedService) {
        self.0.insert(service, deployed);
    }

    /// Returns whether the service existed.
    pub fn remove(&mut self, service: &ServiceName) -> bool {
        self.0.remove(service).is_some()
    }
}

/// The service must exist.
impl Index<&ServiceName> for Services {
    type Output = DeployedService;

    fn index(&self, service: &ServiceName) -> &DeployedService {
        &self.0[service]
    }
}

impl<'a> IntoIterator for &'a Services {
    type Item = Pair<'a>;
    type IntoIter = Pairs<'a>;

    fn into_iter(self) -> Pairs<'a> {
        self.iter()
    }
}
