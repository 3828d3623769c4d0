//! The query for the digest of a service's tag. It has the credentials with which the service would pull the image.

use std::time::Duration;

use orca_model::id::{Label, ServiceName};
use orca_model::image::registry::{RegistryLogin, registry_host};
use orca_model::spec::Registry;
use orca_model::state::{DeployedService, State};
use orca_model::time::Timestamp;

/// How long a registry is left alone after it has reported its rate limit. The engine does not pass on `Retry-After`.
const LIMIT_PAUSE: Duration = Duration::from_secs(60 * 60);

/// Services with equal queries share one request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Query {
    pub image: String,
    pub login: Login,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Login {
    /// The `[[registry]]` of the project, if it has one.
    Granted(Option<RegistryLogin>),
    /// A `[service.registry]`, whose secrets are those of this project.
    Own { project: Label, registry: Registry },
}

impl Query {
    /// Returns `None` unless the service runs an image from a tag in a registry.
    pub fn of(state: &State, name: &ServiceName, deployed: &DeployedService) -> Option<Query> {
        let (image, _) = deployed.followed_image()?;
        let login = match &deployed.spec().registry {
            Some(registry) => Login::Own { project: name.project.clone(), registry: registry.clone() },
            None => Login::Granted(state.registry_login(&name.project, image).cloned()),
        };
        Some(Query { image: image.to_owned(), login })
    }

    /// Whether the registry counts both queries against the same limit.
    pub fn shares_limit_with(&self, other: &Query) -> bool {
        self.login == other.login && registry_host(&self.image) == registry_host(&other.image)
    }

    /// Whether the registry has recently reported that limit to any service.
    pub fn is_limited(&self, state: &State, now: Timestamp) -> bool {
        state.services.iter().any(|(name, deployed)| {
            let limited_at = deployed.updates.as_ref().and_then(|record| record.limited_at);
            limited_at.is_some_and(|at| (at..at + LIMIT_PAUSE).contains(&now))
                && Query::of(state, name, deployed).is_some_and(|other| self.shares_limit_with(&other))
        })
    }
}
